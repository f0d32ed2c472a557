//! Removes the values that a node of an earlier release would reject.

use swarm_model::empty_values::{self, unsets_variable};
use swarm_proto::v1;

use crate::cluster::Cluster;
use crate::error::Result;

/// Removes the variables without a value unless all nodes support them. Returns a warning if any was removed.
pub async fn adapt_environment(cluster: &Cluster, env: &mut Vec<String>) -> Result<Option<String>> {
    if !env.iter().any(|entry| unsets_variable(entry))
        || cluster.settings().await?.state_format() >= empty_values::FORMAT
    {
        return Ok(None);
    }
    env.retain(|entry| !unsets_variable(entry));
    Ok(Some("a variable without \"=\" has no effect until all nodes are upgraded".to_owned()))
}

/// Applies [`adapt_environment`] to the service's container.
pub async fn adapt_service(cluster: &Cluster, spec: &mut v1::ServiceSpec) -> Result<Option<String>> {
    match spec.task.as_mut().and_then(|task| task.container.as_mut()) {
        Some(container) => adapt_environment(cluster, &mut container.env).await,
        None => Ok(None),
    }
}
