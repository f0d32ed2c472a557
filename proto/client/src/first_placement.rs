//! Gives a created container a node, so that it can have files before its first start.
//!
//! The service is started with a label that holds its task back, and stopped again once the task has a node. That
//! task's assignment then describes the container to the node, and the container later starts there.

use std::time::Duration;

use swarm_model::{STATE_FORMAT, SystemFields};
use swarm_proto::v1;
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::container::is_outdated;
use crate::standalone::{is_standalone, newest_task};
use crate::{Api, ContainerState, Watch, control};

pub const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// Keeps a container on the node that has its files. Containers that an older version created have no such policy.
pub fn pin_to_node(spec: &mut v1::ServiceSpec) {
    if spec.on_node_loss() == v1::OnNodeLoss::Unspecified {
        spec.set_on_node_loss(v1::OnNodeLoss::Wait);
    }
}

/// Returns a task of the slot whose node has the container's files.
///
/// Each step depends only on the current state, so concurrent copies and a concurrent start do not interfere.
pub async fn place(api: Api, id: String, slot: u32) -> Result<v1::Task, Status> {
    let deadline = Instant::now() + PLACEMENT_TIMEOUT;
    let mut watch = Watch::service(&api, &id).await?;
    loop {
        let service =
            watch.services.get(&id).ok_or_else(|| Status::not_found(format!("No such container: {id}")))?;
        let current =
            || watch.tasks.values().filter(|it| is_standalone(service) || !is_outdated(service, it));
        let task = newest_task(current().filter(|it| it.slot == slot));
        let status = task.and_then(|task| task.status.clone()).unwrap_or_default();
        let (is_held, is_late) =
            (service.spec.iter().any(|it| it.labels.is_held()), Instant::now() >= deadline);
        // A node keeps no record of a task that is stopped before it arrives, so wait for the nodes' first reports.
        if is_held && (is_late || task.is_some() && current().all(|it| it.state() > v1::TaskState::Assigned))
        {
            control::edit(&api, service, |spec| {
                spec.stopped |= spec.labels.is_held();
                spec.labels.set_held(false);
            })
            .await?;
        }
        match task {
            Some(task) if ContainerState::from_status(&status) != ContainerState::Created => {
                return Ok(task.clone());
            }
            _ if is_late => {
                return Err(Status::internal(format!(
                    "timed out waiting for a node for the container's files: {}{}",
                    status.error, status.message
                )));
            }
            None if service.is_stopped() => hold(&api, service).await?,
            Some(_) | None => {}
        }
        watch.refresh().await?;
    }
}

async fn hold(api: &Api, service: &v1::Service) -> Result<(), Status> {
    let mut spec = v1::ServiceSpec { stopped: false, ..service.spec.clone().unwrap_or_default() };
    spec.labels.set_held(true);
    if is_standalone(service) {
        pin_to_node(&mut spec);
    }
    let request = v1::UpdateServiceRequest {
        service_id: service.id.clone(),
        version: service.meta.unwrap_or_default().version,
        spec: Some(spec),
        knows_format: STATE_FORMAT,
        at_once: false,
    };
    match api.services().update(request).await {
        Err(status) if status.code() != Code::Aborted => Err(status),
        Ok(_) | Err(_) => Ok(()),
    }
}
