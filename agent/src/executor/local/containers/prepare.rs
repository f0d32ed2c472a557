//! Prepares a task: pulls and unpacks its image, and builds its container spec.

use std::sync::Arc;

use swarm_agent_core::{Check, Event, PrepareFailure};
use swarm_errors::chain;
use swarm_model::{Assignment, TaskId};
use tokio_util::sync::CancellationToken;

use super::{Containers, LocalNode};
use crate::container::{ContainerError, MountError, NodeFacts, container_spec, health_check, stop_signal};

pub fn prepare(containers: Arc<Containers>, assignment: Arc<Assignment>) {
    let task = assignment.task;
    let cancel = CancellationToken::new();
    containers.node.tasks.upsert(task, |local| local.cancel = Some(cancel.clone()));
    containers.node.task_tracker.clone().spawn(async move {
        let result = tokio::select! {
            biased;
            result = prepare_task(&containers, &assignment) => result,
            () = cancel.cancelled() => Err(PrepareFailure::Permanent("the task was cancelled before it started".to_owned())),
            () = containers.node.stopping.cancelled() => return,
        };
        containers.node.events.send(Event::Prepared { task, result }).await;
    });
}

/// Resolves the paths of a container that an earlier agent has started.
pub fn adopt(node: Arc<LocalNode>, assignment: Arc<Assignment>) {
    node.task_tracker
        .clone()
        .spawn(async move { node.stopping.run_until_cancelled(resolve_paths(&node, &assignment)).await });
}

pub fn cancel(node: &LocalNode, task: TaskId) {
    if let Some(cancel) = node.tasks.with_task(task, |local| local.cancel.take()).flatten() {
        cancel.cancel();
    }
}

async fn prepare_task(
    containers: &Containers,
    assignment: &Assignment,
) -> Result<Option<Check>, PrepareFailure> {
    let task = assignment.task;
    let image_ref = &assignment.spec.container.image;
    let progress = |message| containers.node.events.post_or_drop(Event::Progress { task, message });
    let image =
        containers.node.images.ensure_ready(image_ref, progress).await.map_err(|error| {
            match error.denied_registry() {
                Some(registry) => {
                    PrepareFailure::Denied { registry: registry.to_owned(), error: error.to_string() }
                }
                None if error.is_transient() => PrepareFailure::Transient(error.to_string()),
                None => PrepareFailure::Permanent(error.to_string()),
            }
        })?;
    let permanent = |error: &dyn std::error::Error| PrepareFailure::Permanent(chain(error));
    stop_signal(&assignment.spec.container, Some(&image.manifest.config))
        .map_err(|error| permanent(&error))?;
    let facts = node_facts(containers, task);
    let spec = container_spec(assignment, &image.manifest.config, image.layers.clone(), &facts);
    let check = health_check(assignment, &image.manifest.config).map_err(|error| permanent(&error))?;
    let spec = spec.map_err(|error| match error {
        // A volume error is retried, because the disk that holds the volumes may not be mounted yet.
        ContainerError::Mount(MountError::Volume { .. }) => PrepareFailure::Transient(chain(&error)),
        error => permanent(&error),
    })?;
    containers.node.tasks.upsert(task, |local| {
        local.prepared_spec = Some(spec);
        local.image = Some(image);
        local.cancel = None;
    });
    resolve_paths(&containers.node, assignment).await;
    Ok(check)
}

/// A path on a hung file system keeps only its name.
async fn resolve_paths(node: &LocalNode, assignment: &Assignment) {
    const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);
    let written =
        Vec::from_iter(assignment.written_sources().filter(|it| it.is_absolute()).map(ToOwned::to_owned));
    if written.is_empty() {
        return;
    }
    // Unlike a blocking task, a thread that hangs does not delay the daemon's exit.
    let (sender, resolved) = tokio::sync::oneshot::channel();
    drop(
        std::thread::Builder::new()
            .spawn(move || sender.send(written.iter().flat_map(std::fs::canonicalize).collect())),
    );
    if let Ok(Ok(paths)) = tokio::time::timeout(TIMEOUT, resolved).await {
        node.events.send(Event::PathsResolved { task: assignment.task, paths }).await;
    }
}

pub(super) fn node_facts(containers: &Containers, task: TaskId) -> NodeFacts {
    NodeFacts {
        node: containers.node.config.node,
        engine: containers.node.config.engine.clone(),
        volumes: containers.storage.volumes().clone(),
        device_directories: containers.node.config.device_directories.clone(),
        docker_socket: containers.docker_sockets.path(task),
    }
}
