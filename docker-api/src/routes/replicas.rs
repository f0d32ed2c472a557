//! Stops, starts and removes one replica of a service as a Compose container.

use std::collections::BTreeSet;

use swarm_client::container::{exit_code, is_up};
use swarm_client::first_placement::PLACEMENT_TIMEOUT;
use swarm_client::{ContainerState, Watch, control};
use swarm_model::SystemFields;
use swarm_proto::v1;

use super::lifecycle::{START_TIMEOUT, edit_service};
use crate::cluster::Cluster;
use crate::container::{Container, compose};
use crate::error::{Error, Result};

/// Docker's client removes several containers at once, and each removal depends on the replicas that are left.
static REMOVAL_LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// Includes the replicas on nodes that the caller does not see.
async fn slots(cluster: &Cluster, container: &Container) -> Result<(Watch, BTreeSet<u32>)> {
    let watch = Watch::service(cluster, &container.service.id).await?;
    let service = watch.services.get(&container.service.id).unwrap_or(&container.service);
    let state = compose::state_of(service, &Vec::from_iter(watch.tasks.values().cloned()));
    let slots = BTreeSet::from_iter(state.containers_of(service).iter().map(|it| it.slot));
    Ok((watch, slots))
}

pub async fn stop(cluster: &Cluster, container: &Container) -> Result<()> {
    let (_, slots) = slots(cluster, container).await?;
    edit_service(cluster, &container.service.id, |spec| {
        control::set_slot_stopped(spec, &slots, container.slot, true)
    })
    .await
}

/// Marks the replicas that have exited by themselves as stopped, so that a new restart policy does not start them.
pub async fn stop_exited(cluster: &Cluster, container: &Container) -> Result<()> {
    let (watch, _) = slots(cluster, container).await?;
    let state = compose::state_of(&container.service, &Vec::from_iter(watch.tasks.into_values()));
    for it in state.containers_of(&container.service) {
        if it.state == ContainerState::Exited
            && it.task.is_some_and(|it| it.desired() == v1::DesiredState::Running)
        {
            stop(cluster, &Container { slot: it.slot, ..container.clone() }).await?;
        }
    }
    Ok(())
}

pub async fn start(cluster: &Cluster, container: &Container) -> Result<()> {
    let ((mut watch, slots), slot) = (slots(cluster, container).await?, container.slot);
    // A container that exited by itself starts again only after a stop.
    let has_exited =
        |it: &v1::Task| it.slot == slot && it.has_ended() && it.desired() == v1::DesiredState::Running;
    if watch.tasks.values().any(has_exited) {
        stop(cluster, container).await?;
        watch.wait_for_tasks(PLACEMENT_TIMEOUT, has_exited).await?;
    }
    let earlier =
        BTreeSet::from_iter(watch.tasks.values().filter(|it| it.has_ended()).map(|it| it.id.clone()));
    let services = cluster.list_services().await?;
    edit_service(cluster, &container.service.id, |spec| {
        control::set_slot_stopped(spec, &slots, slot, false);
        // Docker knows no dependencies. The next `up` restores them.
        spec.depends_on
            .retain(|needed| services.iter().any(|it| it.name() == needed.service && !it.is_stopped()));
    })
    .await?;
    let pending = watch.wait(START_TIMEOUT, |watch| {
        let mut new = watch.tasks.values().filter(|it| it.slot == slot && !earlier.contains(&it.id));
        match new.find(|it| is_up(it) || it.has_ended()) {
            Some(task) if is_up(task) || exit_code(task).is_some() => Ok(None),
            Some(task) => Err(Error::invalid(format!(
                "cannot start the container: {}",
                task.status.clone().unwrap_or_default().error
            ))),
            None if watch.services.is_empty() => {
                Err(Error::not_found("the container was removed while it was starting"))
            }
            None => Ok(Some(())),
        }
    });
    pending.await?.map_or(Ok(()), |()| Err(Error::failed("timed out waiting for the container to start")))
}

/// Scales the service down by this replica, or removes the service with its last one.
pub async fn remove(cluster: &Cluster, container: &Container) -> Result<()> {
    let _lock = REMOVAL_LOCK.lock().await;
    let ((mut watch, mut slots), slot) = (slots(cluster, container).await?, container.slot);
    if watch.tasks.values().any(|it| {
        it.slot == slot
            && it.is_live()
            && it.desired() == v1::DesiredState::Running
            && it.id != container.task_id()
    }) {
        return Err(Error::conflict(format!(
            "cannot remove container {}: it was started again",
            container.name()
        )));
    }
    slots.remove(&slot);
    if slots.is_empty() {
        cluster.remove_service(&container.service.id).await?;
    } else {
        edit_service(cluster, &container.service.id, |spec| {
            control::set_slot_stopped(spec, &slots, slot, false);
            spec.labels.set_removed_slot(Some(slot.into()));
            if let Some(v1::service_mode::Mode::Replicated(it)) = &mut spec.mode.get_or_insert_default().mode
            {
                it.replicas = slots.len() as u32;
            }
        })
        .await?;
    }
    watch.wait_for_tasks(PLACEMENT_TIMEOUT, |it| it.slot == slot).await?;
    Ok(())
}
