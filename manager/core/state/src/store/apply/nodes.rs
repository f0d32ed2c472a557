//! Actions on nodes.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_model::{
    Availability, Downtime, DowntimeCause, EngineDescription, Node, NodeId, NodeRole, NodeSpec, RemovedNode,
    TaskId, TunnelKey,
};

use super::{ApplyError, EntryStamp, Result, StoreChange, check_version};
use crate::store::Store;
use crate::store::table::Row;

impl Store {
    pub(super) fn create_node(&mut self, stamp: EntryStamp, node: Node) -> Result {
        if self.tables.nodes.contains_key(&node.id) {
            return Err(ApplyError::IdTaken("node"));
        }
        if self.node_index_taken(node.index) {
            return Err(ApplyError::NodeIndexTaken(node.index));
        }
        let id = node.id;
        let node = Node { version: stamp.index, created_at: stamp.at, updated_at: stamp.at, ..node };
        self.put_node(Arc::new(node));
        Ok(StoreChange::Node(id))
    }

    pub(super) fn existing_node(&self, id: NodeId) -> Result<&Arc<Node>> {
        self.node(id).ok_or(ApplyError::NotFound("node"))
    }

    fn put_node(&mut self, mut node: Arc<Node>) {
        node.after_load();
        match self.tables.nodes.get(&node.id) {
            Some(old) => self.indexes.replace_node(old, &node),
            None => self.indexes.add_node(&node),
        }
        self.tables.nodes.put(node);
    }

    pub(super) fn update_node(&mut self, stamp: EntryStamp, id: NodeId, base: u64, spec: NodeSpec) -> Result {
        let node = self.existing_node(id)?;
        check_version(base, node.version)?;
        if spec.role == NodeRole::Worker && self.is_last_manager(node) {
            return Err(ApplyError::LastManager);
        }
        if spec.availability == Availability::DrainWithData {
            self.clear_move_failures(id);
        }
        self.change_node(id, |node| {
            node.spec = spec;
            node.version = stamp.index;
            node.updated_at = stamp.at;
        })
    }

    pub(super) fn register_manager(
        &mut self,
        stamp: EntryStamp,
        id: NodeId,
        address: String,
        raft_id: u64,
    ) -> Result {
        let node = self.existing_node(id)?;
        let taken = self.managers().any(|other| other.raft_id == Some(raft_id));
        if node.spec.role != NodeRole::Manager || node.raft_id.is_some() || taken {
            return Err(ApplyError::InvalidRaftMember);
        }
        self.change_node(id, |node| {
            node.manager_address = Some(address);
            node.raft_id = Some(raft_id);
            node.updated_at = stamp.at;
        })
    }

    pub(super) fn set_manager_address(&mut self, stamp: EntryStamp, id: NodeId, address: String) -> Result {
        if self.existing_node(id)?.raft_id.is_none() {
            return Err(ApplyError::InvalidRaftMember);
        }
        self.change_node(id, |node| {
            node.manager_address = Some(address);
            node.updated_at = stamp.at;
        })
    }

    pub(super) fn unregister_manager(&mut self, stamp: EntryStamp, id: NodeId, raft_id: u64) -> Result {
        let node = self.existing_node(id)?;
        if node.spec.role == NodeRole::Manager || node.raft_id != Some(raft_id) {
            return Err(ApplyError::InvalidRaftMember);
        }
        self.change_node(id, |node| {
            node.manager_address = None;
            node.raft_id = None;
            node.updated_at = stamp.at;
        })
    }

    pub(super) fn change_node(&mut self, id: NodeId, change: impl FnOnce(&mut Node)) -> Result {
        let mut node = self.existing_node(id)?.clone();
        change(Arc::make_mut(&mut node));
        self.put_node(node);
        Ok(StoreChange::Node(id))
    }

    /// Whether the node is the only registered manager, without which the cluster could make no decisions.
    fn is_last_manager(&self, node: &Node) -> bool {
        let is_manager = |node: &Node| node.spec.role == NodeRole::Manager && node.raft_id.is_some();
        is_manager(node) && self.managers().filter(|other| is_manager(other)).count() == 1
    }

    /// Stores the node's description of itself. Keeps the version, which tracks only operators' changes.
    pub(super) fn set_node_description(
        &mut self,
        stamp: EntryStamp,
        id: NodeId,
        engine: EngineDescription,
    ) -> Result {
        self.change_node(id, |node| {
            node.engine = engine;
            node.updated_at = stamp.at;
        })
    }

    /// Stores the node's tunnel keys. Keeps the version, which tracks only operators' changes.
    pub(super) fn set_tunnel_keys(&mut self, id: NodeId, keys: Vec<TunnelKey>) -> Result {
        self.change_node(id, |node| node.tunnel_keys = keys)
    }

    /// Returns how a suggested command names the node: its hostname, or its ID if that is ambiguous or needs quotes.
    pub fn node_argument(&self, node: &Node) -> String {
        let hostname = &node.engine.hostname;
        let is_plain = hostname.starts_with(|c: char| c.is_ascii_alphanumeric())
            && hostname.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
        let is_unique = self.nodes_by_hostname(hostname).all(|other| other.id == node.id);
        if is_plain && is_unique { hostname.clone() } else { node.id.to_string() }
    }

    /// Records or clears the node's downtime. Keeps the version, which tracks only operators' changes.
    pub(super) fn record_downtime(
        &mut self,
        stamp: EntryStamp,
        id: NodeId,
        cause: Option<DowntimeCause>,
        running: BTreeSet<TaskId>,
    ) -> Result {
        let downtime = cause.map(|cause| Downtime { since: stamp.at, cause, running });
        self.change_node(id, |node| node.downtime = downtime)
    }

    /// Removes a node. Its tasks remain for the orchestrator to finish and replace.
    pub(super) fn remove_node(&mut self, stamp: EntryStamp, id: NodeId) -> Result {
        if self.is_last_manager(self.existing_node(id)?) {
            return Err(ApplyError::LastManager);
        }
        let node = self.tables.nodes.remove_row(&id).ok_or(ApplyError::NotFound("node"))?;
        self.indexes.remove_node(&node);
        self.abort_moves_of(stamp.index, &node);
        self.forget_copies_on(id);
        self.forget_warm_copies_on(id);
        self.tables.removed_nodes.insert(id, RemovedNode::new(stamp.at));
        self.tables.removed_nodes.expire(stamp.at);
        Ok(StoreChange::NodeRemoved(node))
    }
}
