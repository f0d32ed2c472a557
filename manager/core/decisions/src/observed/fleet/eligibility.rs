//! Tracks the conditions under which a node that is up accepts no new tasks.

use swarm_model::{NodeId, NodeState};

use super::{Fleet, Liveness, NodeLiveness, SessionId};

/// How a node's swarmd relates to the cluster's state format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeVersion {
    Current,
    /// The node missed the last upgrade. It gets no new tasks, because it would ignore their new options.
    Outdated,
    /// The node is older than the previous release. It keeps its containers, and receives no changes.
    Unsupported,
}

impl NodeVersion {
    pub fn of(node_format: u32, cluster_format: u32) -> Self {
        if node_format < swarm_model::PREVIOUS_FORMAT {
            Self::Unsupported
        } else if node_format < cluster_format {
            Self::Outdated
        } else {
            Self::Current
        }
    }
}

impl Fleet {
    /// Records the node's disk shortage. Returns whether a shortage started or ended.
    pub fn set_disk_shortage(&mut self, node: NodeId, shortage: Option<String>) -> bool {
        let Some(member) = self.members.get_mut(&node) else { return false };
        // The text is not compared, because the numbers in it change constantly.
        let has_changed = member.disk_shortage.is_some() != shortage.is_some();
        member.disk_shortage = shortage;
        has_changed
    }

    /// Returns whether the version changed.
    pub fn set_version(&mut self, node: NodeId, version: NodeVersion) -> bool {
        let Some(member) = self.members.get_mut(&node) else { return false };
        std::mem::replace(&mut member.version, version) != version
    }

    pub fn is_supported(&self, node: NodeId) -> bool {
        self.members.get(&node).is_none_or(|it| it.version != NodeVersion::Unsupported)
    }

    /// Returns the session through which the node gets its assignments, tables and orders.
    pub fn supported_session(&self, node: NodeId) -> Option<SessionId> {
        self.session(node).filter(|_| self.is_supported(node))
    }

    /// Records whether the node is unable to encrypt traffic. Returns whether the flag changed.
    pub fn set_cannot_encrypt(&mut self, node: NodeId, cannot_encrypt: bool) -> bool {
        let Some(member) = self.members.get_mut(&node) else { return false };
        std::mem::replace(&mut member.cannot_encrypt, cannot_encrypt) != cannot_encrypt
    }

    /// Returns whether the node became able or unable to start containers.
    pub fn set_start_error(&mut self, node: NodeId, reason: Option<String>) -> bool {
        let Some(member) = self.members.get_mut(&node) else { return false };
        let is_set = reason.is_some();
        std::mem::replace(&mut member.start_error, reason).is_some() != is_set
    }

    pub fn has_start_error(&self, node: NodeId) -> bool {
        self.members.get(&node).is_some_and(|member| member.start_error.is_some())
    }

    pub fn disk_shortage(&self, node: NodeId) -> Option<&str> {
        self.members.get(&node)?.disk_shortage.as_deref()
    }

    /// Whether the node currently rejects a new task: it is outdated, cannot encrypt or start containers, or its disk
    /// is full. A full disk does not reject a task whose data is on the node.
    pub fn rejects_new_task(&self, node: NodeId, has_data: bool) -> bool {
        self.members
            .get(&node)
            .is_some_and(|m| m.rejects_all_tasks() || !has_data && m.disk_shortage.is_some())
    }

    /// A node accepts no new tasks while it is reconnecting, has a full disk or runs an outdated swarmd.
    pub fn accepts_new_tasks(&self, node: NodeId) -> bool {
        self.accepts_tasks_with_data(node)
            && self.members.get(&node).is_some_and(|m| m.disk_shortage.is_none())
    }

    /// Whether the node accepts tasks whose data it stores, and which therefore cannot run anywhere else.
    pub fn accepts_tasks_with_data(&self, node: NodeId) -> bool {
        let is_responsive = |m: &NodeLiveness| m.session.is_some() && m.liveness == Liveness::Responsive;
        self.members
            .get(&node)
            .is_some_and(|m| m.state == NodeState::Ready && is_responsive(m) && !m.rejects_all_tasks())
    }
}
