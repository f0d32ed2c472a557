//! Chooses the node that builds an image, and requests a build stream from its agent.

use swarm_image::{Digest, Reference};
use swarm_manager_core::api::{ApiError, ListImages, ListNodes, ListOutdatedBuilders, NodeView};
use swarm_model::{
    Availability, ManagerMessage, NodeState, OperatorRole, Platform, Principal, TaskStreamCall,
};

use super::{OperationError, Operations};
use crate::images::parse_new_name;

#[derive(Debug)]
pub struct BuilderRequest {
    pub names: Vec<String>,
    /// The stack that the names will belong to, or empty.
    pub stack: String,
    /// The platform, e.g. `linux/amd64`. Empty means any platform.
    pub platform: String,
    /// The ID that pairs the agent's stream with the operator's waiting call.
    pub stream_id: String,
    /// The `host:port` of the manager that the operator is connected to, where the agent opens its stream.
    pub manager: String,
}

impl Operations {
    /// Chooses a build node, requests the stream from its agent, and returns the node's host name.
    pub async fn request_builder(
        &self,
        by: Principal,
        call: BuilderRequest,
    ) -> Result<String, OperationError> {
        let BuilderRequest { names, stack, platform, stream_id, manager } = call;
        // The permissions table also lets read-only operators make this call, so the role is checked here.
        if by.actor_lacking_role(OperatorRole::Deployer).is_some() {
            return Err(
                ApiError::Denied("building images requires the deployer or admin role".to_owned()).into()
            );
        }
        let names = names.iter().map(|name| parse_new_name(name)).collect::<Result<Vec<_>, _>>()?;
        let [name, ..] = names.as_slice() else {
            return Err(ApiError::FailedPrecondition("an image name is required".to_owned()).into());
        };
        let mut nodes = self.query(&by, ListNodes).await?;
        if by.scope().is_some() {
            let images = self.images.for_caller(&by).for_stack(&stack);
            for name in &names {
                images.check_name(name).await?;
            }
        }
        let outdated = self.query(&Principal::Manager, ListOutdatedBuilders).await?;
        nodes.retain(|view| !outdated.contains(&view.node.id.to_string()));
        // A client that names no platform gets that of the image's last version, whatever node has joined since.
        let versions = self.query(&by, ListImages).await?;
        let versions = versions.iter().filter(|it| {
            platform.is_empty() && it.name.parse::<Reference>().is_ok_and(|it| it.name() == name.name())
        });
        let usual = versions
            .max_by_key(|it| it.version)
            .and_then(|it| choose_builder(&nodes, name, &it.platform.to_string()).ok());
        let builder = usual
            .map_or_else(|| choose_builder(&nodes, name, &platform), Ok)
            .map_err(ApiError::FailedPrecondition)?;
        let call = ManagerMessage::OpenTaskStream(TaskStreamCall {
            stream_id,
            task: None,
            manager,
            is_read_only: false,
            source: None,
            rules: None,
        });
        let hostname = &builder.node.engine.hostname;
        if self.engine.send_to_node(builder.node.id, call).await {
            return Ok(hostname.clone());
        }
        Err(ApiError::FailedPrecondition(format!(
            "build node {hostname} is not connected: see swarmctl node ls"
        ))
        .into())
    }
}

/// Chooses the same node for all versions of an image while that node is available, to reuse its build cache. Different
/// images are spread over the nodes. Managers hold the cluster's keys, so they build only if no worker can.
fn choose_builder<'a>(
    nodes: &'a [NodeView],
    name: &Reference,
    platform: &str,
) -> Result<&'a NodeView, String> {
    let ready: Vec<&NodeView> = nodes
        .iter()
        .filter(|view| view.state == NodeState::Ready && view.node.spec.availability == Availability::Active)
        .collect();
    if ready.is_empty() {
        return Err("no node is ready and active to build the image; see swarmctl node ls".to_owned());
    }
    let fits = |view: &&&NodeView| {
        platform.is_empty()
            || Platform::parse(platform).is_some_and(|it| view.node.engine.platform.is_among(&[it]))
    };
    let rank = |view: &&NodeView| {
        (view.node.is_manager(), Digest::of(format!("{} {}", name.name(), view.node.id).as_bytes()))
    };
    ready.iter().filter(fits).copied().min_by_key(rank).ok_or_else(|| {
        let mut available: Vec<String> =
            ready.iter().map(|view| view.node.engine.platform.to_string()).collect();
        available.sort();
        available.dedup();
        format!(
            "cannot build for {platform}: no available node has that platform, and cross-platform \
             builds are not supported; available platforms: {}",
            available.join(", ")
        )
    })
}

#[cfg(test)]
mod tests;
