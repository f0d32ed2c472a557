//! The nodes that hold up a root certificate rotation or the start of encryption.

use swarm_model::{Node, NodeState};

use super::LeaderView;
use crate::views::{PendingNode, RotationView};

/// The maximum number of nodes that a view lists.
const MAX_LISTED_NODES: usize = 20;

impl LeaderView<'_> {
    pub fn root_rotation_progress(&self) -> Option<RotationView> {
        let rotation = self.store.cluster()?.rotation.as_ref()?;
        let missing = || {
            self.store
                .nodes()
                .filter(|node| !self.observed.has_certificate_from(node.id, &rotation.root_digest))
        };
        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let nodes = self.store.nodes().len();
        Some(RotationView {
            total_nodes: count(nodes),
            renewed_nodes: count(nodes - missing().count()),
            pending_nodes: missing().take(MAX_LISTED_NODES).map(|node| self.pending_node(node)).collect(),
        })
    }

    fn pending_node(&self, node: &Node) -> PendingNode {
        let reason = match self.observed.fleet.state(node.id) {
            NodeState::Down => "the node is down; start it, or remove it with swarmctl node rm".to_owned(),
            NodeState::Unknown => self.observed.fleet.explain_state(node.id),
            NodeState::Ready if self.observed.fleet.session(node.id).is_none() => {
                self.observed.fleet.explain_state(node.id)
            }
            NodeState::Ready => "the node has not renewed its certificate yet".to_owned(),
        };
        PendingNode { node: node.id, hostname: node.engine.hostname.clone(), reason }
    }

    /// Returns up to `MAX_LISTED_NODES` nodes that do not apply the required encryption, each with the reason.
    pub fn unencrypted_nodes(&self) -> Vec<PendingNode> {
        let waiting = |(node, reason): (&Node, String)| {
            let (node, hostname) = (node.id, node.engine.hostname.clone());
            PendingNode { node, hostname, reason }
        };
        self.observed.unencrypted_nodes(self.store).take(MAX_LISTED_NODES).map(waiting).collect()
    }
}
