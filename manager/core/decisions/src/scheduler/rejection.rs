//! Explains to the operator why tasks were not placed, on one line that starts with the cause.

use std::fmt;

use swarm_model::{Constraint, HostPort, NodeId, Platform, Resources};

use super::suggestions::PlacementFix;
use super::wording::{CpuAmount, MemoryAmount};

/// The maximum number of causes in the text, because a spec may have a thousand constraints.
const MAX_CAUSES_SHOWN: usize = 5;

/// The reason why some tasks of a request were not placed. `Display` prints one line without the `fixes`.
#[derive(Debug, Clone, PartialEq)]
pub struct PlacementRejection {
    pub unplaced_count: usize,
    /// The name of the only node that the tasks may use, because it holds their data.
    pub required_node: Option<String>,
    /// Whether `required_node` is set because the service runs one task per node, and not because of data.
    pub is_global: bool,
    /// The number of nodes that were checked: the required node, or all nodes of the cluster.
    pub node_count: usize,
    /// The filters that exclude nodes, most nodes first. Each node counts only for the first filter that excludes it.
    pub excluded: Vec<Exclusion>,
    /// The node that is closest to fitting.
    pub nearest_node: Option<NearMiss>,
    /// Alternative fixes that would each let one more task fit, least intrusive first.
    pub fixes: Vec<PlacementFix>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Exclusion {
    pub cause: ExclusionCause,
    pub node_count: usize,
    /// For a shortage of CPU or memory, the node that is closest to having enough.
    pub closest: Option<ClosestNode>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct ClosestNode {
    pub node: NodeId,
    /// The node's hostname, or its ID if it has none.
    pub name: String,
    pub needed_resources: Resources,
    pub free_resources: Resources,
}

/// A node and every reason why the task does not fit there.
#[derive(Debug, Clone, PartialEq)]
pub struct NearMiss {
    pub node: NodeId,
    /// The node's hostname, or its ID if it has none.
    pub name: String,
    pub causes: Vec<ExclusionCause>,
}

/// The reason why a node is excluded. The variants are in filter order.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ExclusionCause {
    Removed,
    Down,
    /// The node has not reported to this leader yet.
    Unknown,
    Draining,
    Paused,
    /// The node is ready but should get no new tasks, for the reason that its agent reported.
    Pressure(String),
    ResourceShortage {
        lacks_cpu: bool,
        lacks_memory: bool,
    },
    GenericShortage {
        kind: String,
        free: u64,
        need: u64,
    },
    Constraint(Constraint),
    /// The image exists only for these platforms.
    Platform(Vec<Platform>),
    /// The node has no device with this name.
    Device(String),
    HostPort(HostPort),
    /// The node has reached this limit of replicas per node.
    MaxReplicas(u32),
    OutOfAddresses,
    /// The node has reached its limit of tasks that are starting.
    BusyStarting,
}

impl PlacementRejection {
    /// Whether the rejection may resolve itself within moments, because a node is only busy starting tasks.
    pub fn is_transient(&self) -> bool {
        self.excluded.iter().any(|exclusion| exclusion.cause == ExclusionCause::BusyStarting)
    }
}

impl fmt::Display for PlacementRejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(node) = &self.required_node {
            match self.is_global {
                true => write!(f, "cannot run on {node}: ")?,
                false => write!(f, "the data is on {node}, but that node is unsuitable: ")?,
            }
            return match self.excluded.first() {
                Some(exclusion) => exclusion.describe(f),
                None => write!(f, "{}", ExclusionCause::Removed),
            };
        }
        f.write_str("no suitable node")?;
        if self.node_count == 0 {
            return f.write_str(": the cluster has no nodes");
        }
        for (index, exclusion) in self.excluded.iter().take(MAX_CAUSES_SHOWN).enumerate() {
            write!(f, "{}{exclusion}", if index == 0 { ": " } else { ", " })?;
        }
        match self.excluded.get(MAX_CAUSES_SHOWN..).unwrap_or_default() {
            [] => Ok(()),
            rest => write!(
                f,
                ", {} excluded for other reasons",
                rest.iter().map(|other| other.node_count).sum::<usize>()
            ),
        }
    }
}

impl fmt::Display for Exclusion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ", self.node_count)?;
        self.describe(f)
    }
}

impl Exclusion {
    fn describe(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.closest_text() {
            closest if closest.is_empty() => write!(f, "{}", self.cause),
            closest => write!(f, "{} (closest {closest})", self.cause),
        }
    }

    /// Describes the closest node, e.g. `node-7: 7.1 GiB unreserved, 8 GiB needed`. Empty unless CPU or memory is short.
    pub fn closest_text(&self) -> String {
        let (
            Some(ClosestNode { name, needed_resources, free_resources, .. }),
            ExclusionCause::ResourceShortage { lacks_cpu, lacks_memory },
        ) = (&self.closest, &self.cause)
        else {
            return String::new();
        };
        let cpu = lacks_cpu.then(|| {
            let (free_resources, needed_resources) =
                (CpuAmount::floor(free_resources.cpu_nanos), CpuAmount::ceil(needed_resources.cpu_nanos));
            format!("{free_resources} CPU unreserved, {needed_resources} needed")
        });
        let memory = lacks_memory.then(|| {
            let (free_resources, needed_resources) = (
                MemoryAmount::floor(free_resources.memory_bytes),
                MemoryAmount::ceil(needed_resources.memory_bytes),
            );
            format!("{free_resources} unreserved, {needed_resources} needed")
        });
        let amounts: Vec<String> = cpu.into_iter().chain(memory).collect();
        format!("{name}: {}", amounts.join("; "))
    }
}

/// Formats the cause as a phrase that follows a node count, e.g. `short of CPU` in "3 short of CPU".
impl fmt::Display for ExclusionCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Removed => f.write_str("removed"),
            Self::Down => f.write_str("down"),
            Self::Unknown => f.write_str("not ready for new tasks (see `swarmctl node ls`)"),
            Self::Draining => f.write_str("draining"),
            Self::Paused => f.write_str("paused"),
            Self::Pressure(reason) => f.write_str(reason),
            Self::ResourceShortage { lacks_cpu: true, lacks_memory: false } => f.write_str("short of CPU"),
            Self::ResourceShortage { lacks_cpu: false, .. } => f.write_str("short of memory"),
            Self::ResourceShortage { lacks_cpu: true, lacks_memory: true } => {
                f.write_str("short of CPU and memory")
            }
            Self::GenericShortage { kind, free: 0, need: 1 } => write!(f, "without a free {kind}"),
            Self::GenericShortage { kind, free, need } => {
                write!(f, "with {free} {kind} free ({need} needed)")
            }
            Self::Constraint(constraint) => write!(f, "excluded by constraint {constraint}"),
            Self::Platform(platforms) => {
                f.write_str("on a platform other than ")?;
                for (index, Platform { os, arch }) in platforms.iter().take(MAX_CAUSES_SHOWN).enumerate() {
                    write!(f, "{}{os}/{arch}", if index == 0 { "" } else { " or " })?;
                }
                Ok(())
            }
            Self::Device(name) => write!(f, "without the device {name}"),
            Self::HostPort(port) => write!(f, "with host port {port} in use"),
            Self::OutOfAddresses => f.write_str("without a free IP address for another task"),
            Self::BusyStarting => f.write_str("busy starting tasks"),
            Self::MaxReplicas(1) => f.write_str("at the limit of 1 replica per node"),
            Self::MaxReplicas(limit) => write!(f, "at the limit of {limit} replicas per node"),
        }
    }
}
