//! What a node is told about published ports: values only.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};

use swarm_model::{ClusterEncryption, Protocol, TunnelKey};

/// The whole routing mesh as this node is to program it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Mesh {
    /// Index of every node of the cluster to its data address. This node's own entry is ignored.
    pub nodes: BTreeMap<u16, Ipv4Addr>,
    /// Ingress-published port to the running backends (a task's gateway address and target port), in any order. A port
    /// without backends is refused at once.
    pub ports: BTreeMap<(Protocol, u16), Vec<SocketAddrV4>>,
    /// Ports that lead each client to the same backend, through whatever node it comes, as long as that is there.
    pub by_client: BTreeSet<(Protocol, u16)>,
    /// The sorted addresses of the ports that are not published at all addresses.
    pub host_ips: BTreeMap<(Protocol, u16), Vec<IpAddr>>,
    /// Keys of those nodes for encrypted tunnels, the oldest first. Where there are none, nothing encrypted gets there.
    pub tunnel_keys: BTreeMap<u16, Vec<TunnelKey>>,
    /// This node replaces keys of its own that are older, in seconds since the Unix epoch.
    pub renew_before: u32,
    /// Of everything that nodes carry, this mesh among it.
    pub encryption: ClusterEncryption,
}

/// What a node does with connections to a published port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortFigures {
    pub protocol: Protocol,
    pub published: u16,
    /// That get new connections through this node.
    pub backends: usize,
    pub counted: Counted,
}

/// New connections since the node's tables were loaded last.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counted {
    /// Led to a task.
    pub connections: u64,
    /// There was none for them.
    pub refused: u64,
}

/// A port of a task that the other nodes' meshes may reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Target {
    pub protocol: Protocol,
    pub target_port: u16,
}

/// A port of this node alone that leads to a port of one task (`mode=host`).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostPort {
    pub protocol: Protocol,
    /// The node's port.
    pub published: u16,
    /// The task's port.
    pub target: u16,
    /// The sorted addresses at which the port is published. Empty: all of the node's, including loopback.
    pub host_ips: Vec<IpAddr>,
}
