//! Idle containers, which give `cp` the files and mounts of a container that is not running.
//!
//! An idle container runs no program of the image. It and the real container never use the writable layer together.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use swarm_errors::chain;
use swarm_model::{Assignment, SINGLE_REPLICA_SLOT, ServiceId, SystemFields};
use swarm_network::loopback_only_netns;
use swarm_runtime::{Container, ContainerSpec, Mount, Network};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::prepare::node_facts;
use super::{Containers, LocalNode};
use crate::container::container_spec;
use crate::executor::IdleContainer;
use crate::images::ReadyImage;

pub(super) const NAME_PREFIX: &str = "files-";
/// How long a start or a copy waits for an earlier copy.
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);

type ServiceSlot = (ServiceId, u32);

/// One lock for the kept layer of each slot. It is held while an idle container exists, and while the real container starts.
#[derive(Default)]
pub(super) struct LayerLocks(parking_lot::Mutex<HashMap<ServiceSlot, Weak<Mutex<()>>>>);

impl LayerLocks {
    fn get(&self, assignment: &Assignment) -> Arc<Mutex<()>> {
        let (mut locks, slot) = (self.0.lock(), (assignment.service, assignment.slot));
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(&slot).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(slot, Arc::downgrade(&lock));
        lock
    }
}

/// Waits until no copy uses the task's kept layer. A copy that takes too long is killed, and its client gets an error.
pub(super) async fn lock_for_start(
    containers: &Containers,
    assignment: &Assignment,
) -> Option<OwnedMutexGuard<()>> {
    if !assignment.keeps_container_files() && !assignment.keeps_files {
        return None;
    }
    let mut locking = std::pin::pin!(containers.layer_locks.get(assignment).lock_owned());
    loop {
        if let Ok(guard) = timeout(LOCK_TIMEOUT, &mut locking).await {
            return Some(guard);
        }
        let (runtime, name) =
            (Arc::clone(&containers.node.runtime), idle_name(assignment.service, assignment.slot));
        let _ = spawn_blocking(move || runtime.kill_container(&name)).await;
    }
}

pub async fn open(containers: Arc<Containers>, assignment: Arc<Assignment>) -> Result<IdleContainer, String> {
    let (node, service) = (Arc::clone(&containers.node), assignment.service);
    if assignment.is_fenced {
        return Err("the container must be running, because its storage needs a lease".to_owned());
    }
    let image = node.images.ensure_ready(&assignment.spec.container.image, |_| {}).await;
    let image = image.map_err(|error| error.to_string())?;
    let lock = timeout(LOCK_TIMEOUT, containers.layer_locks.get(&assignment).lock_owned()).await;
    let lock = lock.map_err(|_| "timed out waiting for another copy from or to this container")?;
    if node.tasks.count(|local| local.layer_owner == Some(service) && local.container.is_some()) > 0 {
        return Err("the container has just started; try again".to_owned());
    }
    let name = idle_name(service, assignment.slot);
    let started = spawn_blocking(move || start(&containers, &assignment, &image)).await;
    let dropped = CancellationToken::new();
    let _removal = dropped.clone().drop_guard();
    tokio::spawn(async move {
        dropped.cancelled().await;
        // If this fails, the next copy or the removal of the layer tries again.
        let _ = spawn_blocking(move || node.runtime.remove(&name)).await;
        drop(lock);
    });
    Ok(IdleContainer { container: Arc::new(started.map_err(|error| error.to_string())??), _removal })
}

fn start(containers: &Containers, assignment: &Assignment, image: &ReadyImage) -> Result<Container, String> {
    let runtime = &containers.node.runtime;
    let volumes = assignment.spec.container.volumes().map(str::to_owned).collect();
    let _start_guard = containers.storage.locks().mark_starting(volumes);
    let task = assignment.task.to_string();
    if assignment.service_labels.has_containers() && !runtime.exists(&task) {
        let first = ContainerSpec { id: task.clone(), ..idle_spec(containers, assignment, image)? };
        runtime.create_exited(first).map_err(|error| chain(&error))?;
    }
    let spec = idle_spec(containers, assignment, image)?;
    runtime.remove(&spec.id).map_err(|error| chain(&error))?;
    let started = match assignment.keeps_container_files() {
        true => runtime.start_idle(spec, &assignment.service.to_string()),
        false => runtime.start_idle_on(spec, &task),
    };
    started.map_err(|error| chain(&error))
}

fn idle_spec(
    containers: &Containers,
    assignment: &Assignment,
    image: &ReadyImage,
) -> Result<ContainerSpec, String> {
    let facts = node_facts(containers, assignment.task);
    let real = container_spec(assignment, &image.manifest.config, image.layers.clone(), &facts);
    let real = real.map_err(|error| chain(&error))?;
    let outlives_container = |mount: &Mount| match mount {
        Mount::Bind { source, .. } => *source != facts.docker_socket,
        Mount::Nfs { .. } => true,
        Mount::Tmpfs { .. } | Mount::Layers { .. } => false,
    };
    Ok(ContainerSpec {
        id: idle_name(assignment.service, assignment.slot),
        network: Network::Netns(loopback_only_netns().map_err(|error| chain(&error))?),
        mounts: real.mounts.into_iter().filter(outlives_container).collect(),
        layers: real.layers,
        args: real.args,
        cwd: real.cwd,
        hostname: real.hostname,
        shared: real.shared,
        host_paths: real.host_paths,
        read_only_root: real.read_only_root,
        private_users: real.private_users,
        ..ContainerSpec::default()
    })
}

/// Deletes a service's kept layer, and aborts a copy that uses it. Blocks.
pub(super) fn remove_layer(node: &LocalNode, service: ServiceId) -> Result<(), String> {
    node.runtime.remove(&idle_name(service, SINGLE_REPLICA_SLOT)).map_err(|error| chain(&error))?;
    let removed = node.runtime.remove_kept_layer(&service.to_string());
    removed.map_err(|error| format!("cannot remove the container's files: {error}"))
}

fn idle_name(service: ServiceId, slot: u32) -> String {
    format!("{NAME_PREFIX}{service}-{slot}")
}
