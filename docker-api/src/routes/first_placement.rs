//! Gives a created container a node, so that it can have files before its first start.
//!
//! The service is started with a label that holds its task back, and stopped again once the task has a node. That
//! task's assignment then describes the container to the node, and the service stays there like any service with data.

use swarm_client::standalone::newest_task;
use swarm_client::{ContainerState, Watch};
use swarm_model::SystemFields;
use swarm_proto::v1;
use tokio::time::Instant;

use super::lifecycle::{PLACEMENT_TIMEOUT, edit_service};
use crate::cluster::Cluster;
use crate::container::Container;
use crate::error::{Error, Result};

/// Returns the ID of a task whose node has the container's files.
pub async fn task_with_files(cluster: &Cluster, container: &Container) -> Result<String> {
    if container.is_of_compose() && container.task.is_none() {
        return Err(Error::conflict(format!(
            "container {} has no files before its first start",
            container.name()
        )));
    }
    if !container.is_standalone() || container.state() != ContainerState::Created {
        return Ok(container.task_id().to_owned());
    }
    // The work continues if the client disconnects, so that the service does not stay held.
    let placed = tokio::spawn(place(cluster.clone(), container.id().to_owned())).await;
    placed.map_err(|error| Error::failed(error.to_string()))?
}

/// Keeps a container on the node that has its files. Containers that an older version created have no such policy.
pub fn pin_to_node(spec: &mut v1::ServiceSpec) {
    if spec.on_node_loss() == v1::OnNodeLoss::Unspecified {
        spec.set_on_node_loss(v1::OnNodeLoss::Wait);
    }
}

/// Each step depends only on the current state, so concurrent copies and a concurrent start do not interfere.
async fn place(cluster: Cluster, id: String) -> Result<String> {
    let deadline = Instant::now() + PLACEMENT_TIMEOUT;
    let mut watch = Watch::service(&cluster, &id).await?;
    loop {
        let service = watch.services.get(&id).cloned();
        let service = service.ok_or_else(|| Error::not_found(format!("No such container: {id}")))?;
        let task = newest_task(watch.tasks.values()).cloned();
        let status = task.as_ref().and_then(|task| task.status.clone()).unwrap_or_default();
        let mut spec = service.spec.unwrap_or_default();
        let (is_held, is_late) = (spec.labels.is_held(), Instant::now() >= deadline);
        // A node keeps no record of a task that is stopped before it arrives, so wait for the node's first report.
        if is_held && (is_late || status.state() > v1::TaskState::Assigned) {
            edit_service(&cluster, &id, |spec| {
                spec.stopped |= spec.labels.is_held();
                spec.labels.set_held(false);
            })
            .await?;
        }
        match task {
            Some(task) if ContainerState::from_status(&status) != ContainerState::Created => {
                return Ok(task.id);
            }
            _ if is_late => {
                return Err(Error::failed(format!(
                    "timed out waiting for a node for the container's files: {}{}",
                    status.error, status.message
                )));
            }
            None if spec.stopped => {
                // An older leader ignores the label, and would run the container.
                cluster.require_upgraded_nodes("access a container's files before its first start").await?;
                spec.stopped = false;
                pin_to_node(&mut spec);
                spec.labels.set_held(true);
                match cluster.update_service(&id, service.meta.unwrap_or_default().version, spec).await {
                    Err(status) if status.code() != tonic::Code::Aborted => return Err(status.into()),
                    Ok(_) | Err(_) => {}
                }
            }
            Some(_) | None => {}
        }
        watch.refresh().await?;
    }
}
