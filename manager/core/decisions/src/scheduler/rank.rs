//! Ranks the nodes on which a task fits, and names the rule that decided between two of them.

use swarm_model::{NodeId, Resources};

use super::memory::{Peak, fill_limit, task_bytes};
use super::nodes::{NodeEntry, NodeSlot};
use super::task_locations::TaskCounts;

/// A task with a reservation avoids the nodes that it would fill beyond this share.
const TIGHT_PERCENT: u64 = 70;
/// A node that is at most half full, and has memory for this many more tasks, ranks like any other such node.
const AMPLE_TASKS: u64 = 32;
/// Memory is compared in steps of at most this fraction of the typical task, so that noise does not decide.
const STEPS_PER_TASK: u64 = 4;
const MAX_STEPS: u64 = 60_000;

/// How well a task suits a node. Smaller values are better, and earlier fields decide. Memory is counted in steps.
#[derive(Default)]
struct Suitability {
    /// The memory beyond the node's capacity, once the replaced tasks have stopped.
    lasting_excess: u64,
    /// The overload while the replaced tasks still run.
    excess: u64,
    replicas: u64,
    is_tight: bool,
    unreserved_percent: u64,
    /// 0 if free memory is ample or plays no part. Otherwise it rises as the free memory falls.
    scarcity: u64,
}

/// The bit positions of those fields in a [`NodeRank`]. Comparing ranks is the scheduler's main cost.
const LASTING_EXCESS: u32 = 54;
const EXCESS: u32 = 44;
const REPLICAS: u32 = 24;
const TIGHT: u32 = 23;
const UNRESERVED: u32 = 16;

/// A node's sort key as a candidate. The smallest rank is the best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NodeRank {
    suitability: u64,
    tasks: u32,
    pub id: NodeId,
    pub node: NodeSlot,
}

/// The rule that put the chosen node before the next best node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChoiceReason {
    /// The request named the node.
    Required,
    OnlyCandidate,
    SpreadPreference,
    LeastOverload,
    FewestReplicas,
    NotTight,
    BestFit,
    MostFreeMemory,
    FewestTasks,
    Tie,
}

/// Why a task got its node, with the figures at that time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeChoice {
    pub reason: ChoiceReason,
    /// The expected memory of the task, and of the node with the task. Both are 0 without use reports.
    pub task_mib: u32,
    pub node_mib: u32,
}

/// The properties of one request that its ranks depend on.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ranking {
    pub peak: Option<Peak>,
    reservations: Resources,
    task_bytes: u64,
    /// 0 if no node has a current use report.
    typical_bytes: u64,
    step_bits: u32,
    starts_first: bool,
}

impl Ranking {
    pub fn new(reservations: Resources, peak: Option<Peak>, typical_bytes: u64, starts_first: bool) -> Self {
        let task_bytes = task_bytes(reservations.memory_bytes, peak, typical_bytes);
        let step_bits = (typical_bytes / STEPS_PER_TASK).max(1).ilog2();
        Self { peak, reservations, task_bytes, typical_bytes, step_bits, starts_first }
    }

    #[inline]
    pub fn rank(&self, host: &NodeEntry, node: NodeSlot, on_node: TaskCounts) -> NodeRank {
        let tasks = host.task_count - (on_node.tasks - on_node.unreplaced_tasks);
        NodeRank { suitability: self.suitability(host, on_node).pack(), tasks, id: host.id, node }
    }

    #[inline]
    fn suitability(&self, host: &NodeEntry, on_node: TaskCounts) -> Suitability {
        let replaced = on_node.tasks - on_node.unreplaced_tasks;
        let after_stop = |total: u64, each: u64| total.saturating_sub(each.saturating_mul(replaced.into()));
        let Resources { cpu_nanos, memory_bytes } = self.reservations;
        let reserved = host.reserved.saturating_add(self.reservations);
        let with_replaced = host.expected_bytes(self.typical_bytes).saturating_add(self.task_bytes);
        let lasting = match self.typical_bytes {
            0 => after_stop(with_replaced, self.task_bytes),
            _ => with_replaced.saturating_sub(host.memory.replaced_bytes),
        };
        let is_tight = |total: u64, capacity: u64| total > capacity / 100 * TIGHT_PERCENT;
        let mut rank = Suitability {
            replicas: on_node.unreplaced_tasks.into(),
            is_tight: cpu_nanos > 0
                && is_tight(after_stop(reserved.cpu_nanos, cpu_nanos), host.capacity.cpu_nanos)
                || memory_bytes > 0 && is_tight(lasting, host.capacity.memory_bytes),
            ..Suitability::default()
        };
        if self.typical_bytes == 0 {
            return rank;
        }
        let limit = fill_limit(host.capacity.memory_bytes, reserved.memory_bytes);
        let excess = |bytes: u64, limit: u64| if bytes > limit { self.steps(bytes - limit) + 1 } else { 0 };
        if self.peak.is_none() && memory_bytes == 0 {
            // The guess only decides whether the task's share of the free memory matters more than spreading replicas.
            let known = host.expected_bytes(0).saturating_sub(host.memory.replaced_bytes);
            let share = host.memory.share_for_unknown_task(limit.saturating_sub(known), replaced);
            return Suitability {
                lasting_excess: excess(known, limit),
                excess: excess(self.task_bytes, share),
                scarcity: self.scarcity(host, lasting, share),
                ..rank
            };
        }
        if with_replaced > limit {
            rank.lasting_excess = excess(lasting, host.capacity.memory_bytes);
            rank.excess = excess(if self.starts_first { with_replaced } else { lasting }, limit);
        }
        // Ranking reserved tasks by free memory would scatter it, so that a large reservation fits nowhere.
        if self.task_bytes > memory_bytes || memory_bytes == 0 {
            rank.scarcity = self.scarcity(host, lasting, limit.saturating_sub(lasting));
        } else if rank.is_tight {
            // Among nodes that reservations nearly fill, the fullest comes first, so that the others keep their capacity.
            let percent = |part: u64, whole: u64, each: u64| after_stop(part, each) / (whole / 100).max(1);
            let fill = percent(reserved.cpu_nanos, host.capacity.cpu_nanos, cpu_nanos).max(percent(
                reserved.memory_bytes,
                host.capacity.memory_bytes,
                memory_bytes,
            ));
            rank.unreserved_percent = 100_u64.saturating_sub(fill.max(TIGHT_PERCENT));
        }
        rank
    }

    fn scarcity(&self, host: &NodeEntry, expected_bytes: u64, free_bytes: u64) -> u64 {
        if expected_bytes <= host.capacity.memory_bytes / 2 && free_bytes / AMPLE_TASKS >= self.task_bytes {
            return 0;
        }
        // A node without a current report may have filled up.
        MAX_STEPS + 1 - self.steps(if host.memory.has_current_report { free_bytes } else { free_bytes / 2 })
    }

    fn steps(&self, bytes: u64) -> u64 {
        (bytes >> self.step_bits).min(MAX_STEPS)
    }

    /// Describes the choice of `host`, to which the task is already charged.
    pub fn choice(&self, reason: ChoiceReason, host: &NodeEntry) -> NodeChoice {
        let mib = |bytes: u64| match self.typical_bytes {
            0 => 0,
            _ => u32::try_from(bytes.div_ceil(1 << 20)).unwrap_or(u32::MAX),
        };
        NodeChoice {
            reason,
            task_mib: mib(self.task_bytes),
            node_mib: mib(host.expected_bytes(self.typical_bytes)),
        }
    }
}

impl Suitability {
    fn pack(&self) -> u64 {
        let field = |value: u64, from: u32, end: u32| value.min((1 << (end - from)) - 1) << from;
        field(self.lasting_excess, LASTING_EXCESS, u64::BITS)
            | field(self.excess, EXCESS, LASTING_EXCESS)
            | field(self.replicas, REPLICAS, EXCESS)
            | field(self.is_tight.into(), TIGHT, REPLICAS)
            | field(self.unreserved_percent, UNRESERVED, TIGHT)
            | self.scarcity
    }
}

impl NodeRank {
    pub fn is_overloaded(&self) -> bool {
        self.suitability >> EXCESS > 0
    }

    pub fn replicas(&self) -> u32 {
        ((self.suitability % (1 << EXCESS)) >> REPLICAS) as u32
    }

    pub fn advantage_over(&self, other: &Self) -> ChoiceReason {
        match (self.suitability ^ other.suitability).checked_ilog2() {
            Some(EXCESS..) => ChoiceReason::LeastOverload,
            Some(REPLICAS..) => ChoiceReason::FewestReplicas,
            Some(TIGHT) => ChoiceReason::NotTight,
            Some(UNRESERVED..) => ChoiceReason::BestFit,
            Some(_) => ChoiceReason::MostFreeMemory,
            None if self.tasks != other.tasks => ChoiceReason::FewestTasks,
            None => ChoiceReason::Tie,
        }
    }
}
