//! The types that describe the routing mesh to a node: published ports, their backends, and the other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};

use swarm_model::{ClusterEncryption, Protocol, TunnelKey};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Mesh {
    /// The address at which each node receives tunnel traffic, by node index. This node's own entry is ignored.
    pub nodes: BTreeMap<u16, Ipv4Addr>,
    /// The running backends (a task's gateway address and target port) of each ingress-mode port, in any order. A port
    /// without backends refuses connections at once.
    pub ports: BTreeMap<(Protocol, u16), Vec<SocketAddrV4>>,
    /// The ports with session affinity: a client reaches the same backend through any node while that backend exists.
    pub affinity_ports: BTreeSet<(Protocol, u16)>,
    /// The ports without backends whose new connections wait, for at most [`swarm_model::NetworkService::MAX_HOLD_TIME`].
    pub held_ports: BTreeSet<(Protocol, u16)>,
    /// The sorted host addresses of the ports that are published only on specific addresses.
    pub host_ips: BTreeMap<(Protocol, u16), Vec<IpAddr>>,
    /// The nodes' public keys for encrypted tunnels, oldest first. A node without keys receives no encrypted traffic.
    pub tunnel_keys: BTreeMap<u16, Vec<TunnelKey>>,
    /// This node rotates its own keys that are older than this time, in seconds since the Unix epoch.
    pub rotate_keys_before: u32,
    /// The cluster-wide encryption setting for all traffic between nodes, including this mesh.
    pub encryption: ClusterEncryption,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortStats {
    pub protocol: Protocol,
    pub published: u16,
    /// The number of backends that receive new connections through this node.
    pub backends: usize,
    pub counters: ConnectionCounters,
}

/// The numbers of new connections since the node's nftables tables were last loaded.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ConnectionCounters {
    /// The connections that were forwarded to a task.
    pub connections: u64,
    /// The connections that were refused because the port had no backend.
    pub refused: u64,
}

/// A port of a task to which other nodes may forward connections for published ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TargetPort {
    pub protocol: Protocol,
    pub target_port: u16,
}

/// A port on this node only that is forwarded to one task (`mode=host`).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostPort {
    pub protocol: Protocol,
    /// The node's port.
    pub published: u16,
    /// The task's port.
    pub target: u16,
    /// The sorted addresses on which the port is published. Empty means all addresses, including loopback.
    pub host_ips: Vec<IpAddr>,
}
