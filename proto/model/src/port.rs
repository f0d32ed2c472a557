//! Published ports.

mod range;

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

pub use range::{PortNumbers, PortRange};

/// The TCP port on which managers serve nodes and operators. Docker Swarm, which may run on the same hosts, uses 2377.
pub const MANAGER_PORT: u16 = 2378;
/// The manager port of clusters that were created before state format 10.
pub const FORMER_MANAGER_PORT: u16 = 2377;

/// The maximum number of tasks over which nodes balance one published port or service address.
pub const MAX_BACKENDS: usize = 4_096;

/// The UDP port of the tunnels between nodes. It never changes during a cluster's life.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct DataPort(pub u16);

impl DataPort {
    /// The default for new clusters. Docker Swarm may use 4789 on the same hosts.
    pub const FOR_NEW_CLUSTERS: Self = Self(14_789);
    /// The ports that operators may choose. As in Docker, system ports and ephemeral ports are excluded.
    pub const ALLOWED_RANGE: std::ops::RangeInclusive<u16> = 1_024..=49_151;
}

/// The port of clusters that were created before state format 10.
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

/// The nodes on which a port is published.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum PortMode {
    /// The port is published on every node and balanced over all running tasks (the routing mesh).
    Ingress,
    /// On the task's own node only.
    Host,
}

/// Selects the tasks that get the connections which a node accepts on a routing mesh port.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum TrafficPolicy {
    /// All tasks in the cluster.
    #[default]
    Cluster,
    /// The node prefers its own tasks, if any of them can serve requests.
    PreferLocal,
    /// The node uses only its own tasks. A node without a task refuses the connection.
    LocalOnly,
}

impl TrafficPolicy {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionAffinity {
    /// Each connection goes to any task.
    #[default]
    None,
    /// Connections from one address go to the same task for as long as that task exists.
    ClientIp,
}

impl SessionAffinity {
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PortPolicy {
    pub traffic: TrafficPolicy,
    pub affinity: SessionAffinity,
    /// Whether new connections wait for a backend, for at most [`crate::NetworkService::MAX_HOLD_TIME`].
    pub is_held: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PortSpec {
    pub protocol: Protocol,
    pub mode: PortMode,
    /// The container's port, from 1 to 65535.
    pub target: u16,
    /// The external port. `None` requests a port from [`PortSpec::AUTOMATIC_RANGE`], which a stored service's `ports`
    /// then contain. In host mode, each task gets its own port instead: see [`crate::Task::host_ports`].
    pub published: Option<u16>,
    #[serde(default, skip_serializing_if = "TrafficPolicy::is_default")]
    pub traffic: TrafficPolicy,
    /// Whether a relay next to the task prepends a PROXY protocol version 2 header to each connection.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub proxy_protocol: bool,
    /// The port is published only at these addresses, on the nodes that have them. Empty means all addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub host_ips: Vec<IpAddr>,
    /// The first and last port from which an automatic port is chosen, instead of [`PortSpec::AUTOMATIC_RANGE`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub published_range: Option<(u16, u16)>,
}

impl PortSpec {
    pub const AUTOMATIC_RANGE: std::ops::RangeInclusive<u16> = 30000..=32767;
    /// PROXY protocol relays listen above the ephemeral range. A prime count keeps round ports from colliding.
    const FIRST_RELAY_PORT: u16 = 61_000;
    const RELAY_PORT_COUNT: u16 = 4_523;

    /// The ports that tasks get first. They are above Linux's ephemeral range, so host programs rarely listen there.
    pub const PER_TASK_RANGE: std::ops::RangeInclusive<u16> = 61_000..=65_535;

    /// Whether each task gets a free port of its node.
    pub fn is_chosen_per_task(&self) -> bool {
        self.mode == PortMode::Host && self.published.is_none()
    }

    /// Merges in the host addresses of `other`, which publishes the same port. An empty list means all addresses.
    pub fn add_host_ips(&mut self, other: &Self) {
        if self.host_ips.is_empty() || other.host_ips.is_empty() {
            self.host_ips.clear();
        } else {
            self.host_ips.extend(&other.host_ips);
            self.host_ips.sort_unstable();
            self.host_ips.dedup();
        }
    }

    /// Returns the task's port to which connections are forwarded.
    pub fn backend_port(&self) -> u16 {
        let offset = self.target % Self::RELAY_PORT_COUNT;
        if self.proxy_protocol { Self::FIRST_RELAY_PORT + offset } else { self.target }
    }
}

/// A port on the node that one task binds exclusively.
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
