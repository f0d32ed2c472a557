//! The results of the health checks that every node runs on itself.

use crate::{TaskId, Timestamp};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeCheck {
    /// Containers can start.
    Runtime,
    /// The node's forwarding of task traffic is set up in the kernel, and no firewall drops its packets.
    Network,
    /// Other nodes reply through the tunnel.
    Tunnel,
    /// The file systems of the agent, the volumes and the manager have space and accept writes.
    Disk,
    /// The network and FUSE file systems of running tasks respond.
    Mounts,
    /// Running tasks listen on their published TCP ports.
    Ports,
    /// The clock agrees with the leader's.
    Clock,
    /// A manager can connect to the other managers. The detail of a fault is the other manager's address.
    Raft,
    /// The log receivers of running tasks accept output.
    Logs,
    /// The HTTP proxy responds, if the node runs one.
    Proxy,
    /// The directories that running tasks have mounted are still at their paths.
    Data,
}

impl NodeCheck {
    pub const ALL: [Self; 11] = [
        Self::Runtime,
        Self::Network,
        Self::Tunnel,
        Self::Disk,
        Self::Mounts,
        Self::Ports,
        Self::Clock,
        Self::Raft,
        Self::Logs,
        Self::Proxy,
        Self::Data,
    ];
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultScope {
    /// No task can start on the node, so the scheduler assigns none.
    NewTasks,
    Node,
    /// The node serves requests badly, so its tasks get traffic only as a last resort.
    Backends,
    /// Like `Backends`, for a disk that hangs or rejects writes although it is neither busy nor full.
    DeadDisk {
        has_containers: bool,
        has_volumes: bool,
    },
    /// The fault affects only traffic to the node with this index.
    Peer(u16),
    Task(TaskId),
}

impl FaultScope {
    pub fn affects_backends(self) -> bool {
        matches!(self, Self::Backends | Self::DeadDisk { .. })
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeFault {
    pub check: NodeCheck,
    pub scope: FaultScope,
    /// A text for operators. For [`FaultScope::Peer`], the kind of traffic that is dropped; empty means all.
    pub detail: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthReport {
    pub faults: Vec<NodeFault>,
    /// The host's wall clock when the report was sent.
    pub clock: Timestamp,
}

impl HealthReport {
    pub const MAX_FAULTS: usize = 256;
    pub const MAX_DETAIL_BYTES: usize = 1_024;
}
