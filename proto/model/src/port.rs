//! Published ports.

mod range;

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

pub use range::{PortNumbers, PortRange};

/// Where managers listen for nodes and operators (TCP). Docker Swarm's, which may run on the same hosts, have the port before it.
pub const MANAGER_PORT: u16 = 2378;
/// Where those of clusters from before format 10 listen.
pub const FORMER_MANAGER_PORT: u16 = 2377;

/// Tasks behind one published port, or one address of a service: so many the nodes balance connections over.
pub const MAX_BACKENDS: usize = 4_096;

/// UDP port of the tunnels between nodes, the same for the whole life of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct DataPort(pub u16);

impl DataPort {
    /// Of clusters whose operators choose none. Docker Swarm has 4789 on the same hosts.
    pub const USUAL: Self = Self(14_789);
    /// What operators may choose, as with Docker: neither ports of system services nor those that all systems give to clients.
    pub const CHOICE: std::ops::RangeInclusive<u16> = 1_024..=49_151;
}

/// Of clusters from before format 10.
impl Default for DataPort {
    fn default() -> Self {
        Self(4_789)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Protocol {
    Tcp,
    Udp,
}

/// Where a published port answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum PortMode {
    /// On every node, balanced over the running tasks of the whole cluster (the routing mesh).
    Ingress,
    /// On the task's own node only.
    Host,
}

/// Which tasks get the connections that a node takes on a port of the routing mesh.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Traffic {
    /// All of the cluster.
    #[default]
    Cluster,
    /// Those of the node, where it has any that do their work.
    PreferLocal,
    /// Those of the node; without one it refuses.
    LocalOnly,
}

impl Traffic {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// Whether a client gets to the same task again.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionAffinity {
    /// Each connection goes to any task.
    #[default]
    None,
    /// Those of one address go to the same task, as long as that is there.
    ClientIp,
}

impl SessionAffinity {
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// How connections to a port of the routing mesh are spread.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PortPolicy {
    pub traffic: Traffic,
    pub affinity: SessionAffinity,
}

/// One published port of a service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PortSpec {
    pub protocol: Protocol,
    pub mode: PortMode,
    /// The container's port, 1 to 65535.
    pub target: u16,
    /// The port outside. `None` asks for an automatic one (ingress: from [`PortSpec::AUTOMATIC`]; host: not allowed).
    /// In a stored service's `ports` it is always there.
    pub published: Option<u16>,
    #[serde(default, skip_serializing_if = "Traffic::is_default")]
    pub traffic: Traffic,
    /// Each connection begins with a header of the PROXY protocol, version 2, which a relay beside the task writes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub proxy_protocol: bool,
    /// The port is published only at these addresses, on the nodes that have them. Empty: at all addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub host_ips: Vec<IpAddr>,
    /// First and last port of the range from which an automatic port is chosen, instead of [`PortSpec::AUTOMATIC`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub published_range: Option<(u16, u16)>,
}

impl PortSpec {
    /// Range of automatically assigned ingress ports.
    pub const AUTOMATIC: std::ops::RangeInclusive<u16> = 30000..=32767;
    /// Relays listen behind the ports that the kernel gives to connections. Their number is a prime: round ports do not meet.
    const FIRST_RELAY: u16 = 61_000;
    const RELAYS: u16 = 4_523;

    /// Adds the addresses of `other`, which publishes the same port. No address means all addresses.
    pub fn add_host_ips(&mut self, other: &Self) {
        if self.host_ips.is_empty() || other.host_ips.is_empty() {
            self.host_ips.clear();
        } else {
            self.host_ips.extend(&other.host_ips);
            self.host_ips.sort_unstable();
            self.host_ips.dedup();
        }
    }

    /// The port of a task that connections are led to.
    pub fn backend_port(&self) -> u16 {
        if self.proxy_protocol { Self::FIRST_RELAY + self.target % Self::RELAYS } else { self.target }
    }
}

/// A port of the node itself that a task needs for itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct HostPort {
    pub protocol: Protocol,
    pub published: u16,
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        })
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.published, self.protocol)
    }
}
