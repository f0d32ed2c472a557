//! A node: a member of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{Downtime, GenericSupply, NodeId, Resources, Timestamp, TunnelKey};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum NodeRole {
    Worker,
    Manager,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Availability {
    Active,
    /// The node keeps its tasks and gets no new tasks.
    Pause,
    /// The node's tasks are replaced on other nodes.
    Drain,
    /// Like `Drain`, but tasks with data keep running until their data has moved. Tasks whose data cannot move stay.
    DrainWithData,
}

/// Whether the node's agent is connected. The leader observes this state; it is never replicated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum NodeState {
    /// The node has not reported to this leader yet, and its grace period has not expired.
    Unknown,
    Ready,
    Down,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSpec {
    pub role: NodeRole,
    pub availability: Availability,
    pub labels: BTreeMap<String, String>,
}

/// Operating system and architecture, in Go's names (`linux`, `amd64`).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Platform {
    pub os: String,
    pub arch: String,
}

/// The description that a node reports about itself when its session opens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineDescription {
    pub hostname: String,
    pub platform: Platform,
    pub resources: Resources,
    /// Labels from the node's own configuration.
    pub labels: BTreeMap<String, String>,
    /// The host's IP address to which other nodes send tunnelled task traffic.
    pub data_address: Ipv4Addr,
    pub version: String,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub generic_resources: BTreeMap<String, GenericSupply>,
    /// The node's CDI device names: see [`crate::split_device_name`].
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub devices: BTreeSet<String>,
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub unsupported_limits: UnsupportedLimits,
    /// The memory that containers can use, if a cgroup limits them to less than `resources`. It is a separate field
    /// because managers evict tasks when `resources` shrinks, and an upgrade must move nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_limit_bytes: Option<u64>,
    /// Whether the host has a public IPv6 address, but an MTU between the nodes that is too small for tasks to use IPv6.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub lacks_ipv6_mtu: bool,
}

/// The cgroup limits that a node's kernel cannot apply. Nodes before state format 15 report none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnsupportedLimits {
    pub memory: bool,
    pub swap: bool,
    pub cpu_quota: bool,
    pub cpu_shares: bool,
    pub cpuset: bool,
    pub pids: bool,
}

/// A node's replicated state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub id: NodeId,
    /// The log index of the last change. An update must specify this version.
    pub version: u64,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    pub spec: NodeSpec,
    pub engine: EngineDescription,
    /// The number of the node's address block, from 1 to 4095. It is unique among the members.
    pub index: u16,
    /// Where the search for a free address in the node's block resumes, so that freed addresses are reused late.
    pub next_address: u16,
    /// For a manager, the `host:port` of its API and Raft endpoint.
    pub manager_address: Option<String>,
    /// For a manager, its Raft member ID. A node that is promoted again gets a new ID.
    #[serde(default)]
    pub raft_id: Option<u64>,
    /// The downtime that the leader last recorded, or `None` if the node is available.
    #[serde(rename = "absence", default, skip_serializing_if = "Option::is_none")]
    pub downtime: Option<Downtime>,
    /// Whether the leader counts the disk with the node's containers as lost.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_dead_disk: bool,
    /// The node may have missed the [releases](crate::Network::releases) of addresses from this time on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outdated_since: Option<Timestamp>,
    /// The node's active tunnel keys, oldest first. Without a key, no encrypted traffic reaches the node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tunnel_keys: Vec<TunnelKey>,
}

/// The maximum lifetime of a node certificate, which is Docker Swarm's default.
pub const MAX_CERTIFICATE_LIFE: Duration = Duration::from_secs(90 * 24 * 60 * 60);

/// The record of a removed node. It is kept to reject the node for as long as one of its certificates may be valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedNode {
    pub at: Timestamp,
    /// The time by which all of the node's certificates have expired.
    pub until: Timestamp,
}

impl RemovedNode {
    const CLOCK_SKEW_MARGIN: Duration = Duration::from_secs(24 * 60 * 60);

    pub fn new(at: Timestamp) -> Self {
        Self { at, until: at + MAX_CERTIFICATE_LIFE + Self::CLOCK_SKEW_MARGIN }
    }
}

impl Node {
    /// Whether the node stores the replicated state, including during a promotion or demotion.
    pub fn is_manager(&self) -> bool {
        self.spec.role == NodeRole::Manager || self.raft_id.is_some()
    }

    /// Returns the role in effect: a demoted manager acts as a manager until it is removed from Raft.
    pub fn acting_role(&self) -> NodeRole {
        if self.raft_id.is_some() { NodeRole::Manager } else { self.spec.role }
    }
}

impl std::fmt::Display for Platform {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.os, Self::canonical_arch(&self.arch))
    }
}

impl Platform {
    /// Parses `OS/ARCH[/VARIANT]`. Placement ignores the variant.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('/');
        Some(Self { os: parts.next()?.to_owned(), arch: Self::canonical_arch(parts.next()?) })
    }

    /// Whether this platform runs an image for `platforms`. An empty list or an empty field matches anything.
    pub fn is_among(&self, platforms: &[Self]) -> bool {
        let same_os = |os: &str| os.is_empty() || os.eq_ignore_ascii_case(&self.os);
        let same_arch =
            |arch: &str| arch.is_empty() || Self::canonical_arch(arch) == Self::canonical_arch(&self.arch);
        platforms.is_empty() || platforms.iter().any(|it| same_os(&it.os) && same_arch(&it.arch))
    }

    /// Returns an architecture's canonical name: `amd64` for `x86_64`, `arm64` for `aarch64`, or else lower case.
    pub fn canonical_arch(arch: &str) -> String {
        match arch.to_ascii_lowercase().as_str() {
            "x86_64" | "x86-64" => "amd64".to_owned(),
            "aarch64" => "arm64".to_owned(),
            other => other.to_owned(),
        }
    }
}

impl EngineDescription {
    /// The resources against which new tasks are placed.
    pub fn capacity(&self) -> Resources {
        let memory_bytes = self.resources.memory_bytes.min(self.memory_limit_bytes.unwrap_or(u64::MAX));
        Resources { memory_bytes, ..self.resources }
    }
}
