//! The settings of the HTTP proxy, and the nodes that run it.

use std::sync::Arc;

use swarm_model::{Node, NodeState, ProxySettings};

use super::{Query, QueryInput};
use crate::store::ProxyExclusion;
use crate::views::ApiError;

#[derive(Debug, Clone)]
pub struct GetProxy;

#[derive(Debug, Clone)]
pub struct ProxyView {
    pub settings: ProxySettings,
    /// All nodes of the cluster, sorted by host name.
    pub nodes: Vec<ProxyNodeView>,
}

#[derive(Debug, Clone)]
pub struct ProxyNodeView {
    pub node: Arc<Node>,
    pub is_down: bool,
    /// Why the node does not run the proxy, or `None` if it does.
    pub exclusion: Option<String>,
    /// Whether a service's port excludes the node although it satisfies the proxy constraints.
    pub has_port_conflict: bool,
}

impl Query for GetProxy {
    type Response = ProxyView;

    fn execute(self, input: &QueryInput<'_>) -> Result<ProxyView, ApiError> {
        let (fleet, placement) = (&input.leader()?.observed.fleet, input.store.proxy_placement());
        let describe = |node: &Arc<Node>| {
            let exclusion = placement.exclusion(node);
            ProxyNodeView {
                node: Arc::clone(node),
                is_down: fleet.state(node.id) == NodeState::Down,
                exclusion: exclusion.map(|it| it.to_string()),
                has_port_conflict: matches!(exclusion, Some(ProxyExclusion::Port { .. })),
            }
        };
        let mut nodes: Vec<_> = input.store.nodes().map(describe).collect();
        nodes.sort_by(|a, b| a.node.engine.hostname.cmp(&b.node.engine.hostname));
        Ok(ProxyView { settings: input.store.proxy_settings().clone(), nodes })
    }
}
