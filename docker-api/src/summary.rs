//! A container's row of `docker ps`, for clients that do not use the HTTP API.

use std::sync::Arc;

use swarm_proto::v1;

use crate::catalog::Catalog;
use crate::cluster::Cluster;
use crate::container::Container;
use crate::{image_defaults, to_docker};

/// Returns the entry that `docker ps` shows for a task of `service`, or for a container that has no task yet.
pub async fn summarize(
    cluster: &Cluster,
    service: &v1::Service,
    task: Option<&v1::Task>,
) -> serde_json::Value {
    let mut container = Container::from_service(Arc::new(service.clone()), task);
    if let Some(task) = task.filter(|task| task.revision != service.revision)
        && let Ok(found) = cluster.task(&task.id).await
    {
        container.spec = found.spec;
    }
    let image = image_defaults::for_container(cluster, &container).await;
    serde_json::json!(to_docker::container::summary(&container, &image, &Catalog::new(Vec::new(), [])))
}
