//! Finds containers by the names and IDs that `compose ps` prints.

use std::sync::Arc;

use swarm_client::ProjectState;
use swarm_client::container::project_of;
use swarm_model::SystemFields;
use swarm_proto::v1;

use super::Container;
use crate::cluster::{Cluster, FullTask};
use crate::error::Result;

pub fn state_of(service: &v1::Service, tasks: &[v1::Task]) -> ProjectState {
    ProjectState::new(project_of(service).unwrap_or_default(), [service], tasks)
}

async fn find_replica(
    cluster: &Cluster,
    service: &v1::Service,
    matches: impl Fn(&swarm_client::Container<'_>) -> bool,
) -> Result<Option<Container>> {
    let state = state_of(service, &cluster.list_tasks(&service.id).await?);
    Ok(match state.containers_of(service).into_iter().find(matches) {
        Some(swarm_client::Container { task: Some(task), .. }) => Some(cluster.task(&task.id).await?.into()),
        Some(it) if cluster.sees_node("") => {
            Some(Container { slot: it.slot, ..Container::from_service(Arc::new(service.clone()), None) })
        }
        Some(_) | None => None,
    })
}

/// A container that has never started has the ID of its service.
pub async fn find_by_name(cluster: &Cluster, name: &str) -> Result<Option<Container>> {
    for service in cluster.list_services().await? {
        let (Some(project), Some(spec)) = (project_of(&service), &service.spec) else { continue };
        let is_id = name.len() >= 12 && service.id.starts_with(name);
        let has_prefix =
            name.starts_with(&spec.name.replacen(&format!("{project}_"), &format!("{project}-"), 1));
        if (is_id || has_prefix || spec.labels.container_name().is_some_and(|it| it == name))
            && let Some(found) = find_replica(cluster, &service, |it| is_id || it.name() == name).await?
        {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

/// Returns the container that a task has run. After a stop and a start, it has another task.
pub async fn find_by_task(cluster: &Cluster, run: FullTask) -> Result<Option<Container>> {
    if !run.task.has_ended() {
        return Ok(Some(run.into()));
    }
    let current = find_replica(cluster, &run.service, |it| it.slot == run.task.slot).await?;
    Ok(current.filter(|it| it.spec == run.spec))
}
