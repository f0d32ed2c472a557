//! Why tasks were not placed, in words for the operator: cause first, on one line.

use std::fmt;

use swarm_model::{Constraint, HostPort, NodeId, Platform, Resources};

use super::suggestions::Fix;
use super::wording::{Cpu, Memory};

/// Causes that the text names; a spec may have a thousand constraints.
const MAX_CAUSES_SHOWN: usize = 5;

/// Why some tasks of a request were not placed. `Display` is one line; the ways out are in `fixes`.
#[derive(Debug, Clone, PartialEq)]
pub struct Refusal {
    /// Tasks of the request that have no node.
    pub unplaced: usize,
    /// Name of the only node that they may go to, as it has their data.
    pub data_on: Option<String>,
    /// That is so because each node has a task of its own, not for data.
    pub is_global: bool,
    /// Nodes that were asked: that one, or all of the cluster.
    pub nodes: usize,
    /// Each node that does not fit counts once, for the first filter that excludes it. Most nodes first.
    pub excluded: Vec<Exclusion>,
    /// The node that is the least away from fitting.
    pub nearest: Option<NearMiss>,
    /// Single steps that would let one more task fit, the least intrusive first.
    pub fixes: Vec<Fix>,
}

/// One filter and what it took away.
#[derive(Debug, Clone, PartialEq)]
pub struct Exclusion {
    pub cause: Cause,
    pub nodes: usize,
    /// For causes of resources: the node that has the most of what is needed.
    pub closest: Option<Closest>,
}

/// How close a node is to having room.
#[derive(Debug, Clone, PartialEq)]
pub struct Closest {
    pub node: NodeId,
    /// Hostname, or the id if it has none.
    pub name: String,
    pub need: Resources,
    pub free: Resources,
}

/// A node, and all that keeps it from fitting.
#[derive(Debug, Clone, PartialEq)]
pub struct NearMiss {
    pub node: NodeId,
    /// Hostname, or the id if it has none.
    pub name: String,
    pub lacks: Vec<Cause>,
}

/// What excludes a node, in the order of the filters.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// No member any more.
    Removed,
    Down,
    /// Not heard of since this leader took over.
    Unknown,
    Draining,
    Paused,
    /// It answers, but is better left alone; why, as its agent says.
    Pressure(String),
    Short {
        of_cpu: bool,
        of_memory: bool,
    },
    /// Of a generic resource.
    ShortOf {
        kind: String,
        free: u64,
        need: u64,
    },
    Constraint(Constraint),
    /// The image exists for these only.
    Platform(Vec<Platform>),
    /// It has none of this name.
    Device(String),
    HostPort(HostPort),
    /// The limit of replicas per node.
    MaxReplicas(u32),
    /// As many tasks are there as it has addresses for.
    OutOfAddresses,
    /// It has its hands full with tasks that do not run yet.
    Starting,
}

impl Refusal {
    /// Whether it may end by itself within a moment: a node has its hands full with tasks that do not run yet.
    pub fn passes(&self) -> bool {
        self.excluded.iter().any(|exclusion| exclusion.cause == Cause::Starting)
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(node) = &self.data_on {
            match self.is_global {
                true => write!(f, "cannot run on {node}: ")?,
                false => write!(f, "the data is on {node}, but that node is unsuitable: ")?,
            }
            return match self.excluded.first() {
                Some(exclusion) => exclusion.describe(f),
                None => write!(f, "{}", Cause::Removed),
            };
        }
        f.write_str("no suitable node")?;
        if self.nodes == 0 {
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
                rest.iter().map(|other| other.nodes).sum::<usize>()
            ),
        }
    }
}

impl fmt::Display for Exclusion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ", self.nodes)?;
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

    /// As `node-7: 7.1 GiB of 8 GiB free`; empty where room is not the question.
    pub fn closest_text(&self) -> String {
        let (Some(Closest { name, need, free, .. }), Cause::Short { of_cpu, of_memory }) =
            (&self.closest, &self.cause)
        else {
            return String::new();
        };
        let cpu = of_cpu.then(|| {
            format!("{} CPU free, {} needed", Cpu::floor(free.cpu_nanos), Cpu::ceil(need.cpu_nanos))
        });
        let memory = of_memory.then(|| {
            format!("{} free, {} needed", Memory::floor(free.memory_bytes), Memory::ceil(need.memory_bytes))
        });
        let amounts: Vec<String> = cpu.into_iter().chain(memory).collect();
        format!("{name}: {}", amounts.join("; "))
    }
}

/// What is said of nodes that it excludes, after their number.
impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Removed => f.write_str("removed"),
            Self::Down => f.write_str("down"),
            Self::Unknown => f.write_str("not ready for new tasks (see `swarmctl node ls`)"),
            Self::Draining => f.write_str("draining"),
            Self::Paused => f.write_str("paused"),
            Self::Pressure(reason) => f.write_str(reason),
            Self::Short { of_cpu: true, of_memory: false } => f.write_str("short of CPU"),
            Self::Short { of_cpu: false, .. } => f.write_str("short of memory"),
            Self::Short { of_cpu: true, of_memory: true } => f.write_str("short of CPU and memory"),
            Self::ShortOf { kind, free: 0, need: 1 } => write!(f, "without a free {kind}"),
            Self::ShortOf { kind, free, need } => write!(f, "with {free} {kind} free ({need} needed)"),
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
            Self::Starting => f.write_str("busy starting tasks"),
            Self::MaxReplicas(1) => f.write_str("at the limit of 1 replica per node"),
            Self::MaxReplicas(limit) => write!(f, "at the limit of {limit} replicas per node"),
        }
    }
}
