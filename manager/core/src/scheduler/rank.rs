//! Ranks the nodes on which a task fits, and names the rule that decided between two of them.

use swarm_model::{NodeId, Resources};

use super::memory::{Peak, fill_limit, task_bytes};
use super::nodes::{NodeEntry, NodeSlot};
use super::task_locations::TaskCounts;

/// A task with a reservation avoids the nodes that it would fill beyond this share.
const TIGHT_PERCENT: u64 = 80;
/// A node that is at most half full, and has memory for this many more tasks, ranks like any other such node.
const AMPLE_TASKS: u64 = 32;
/// Memory is compared in steps of at most this fraction of the typical task, so that noise does not decide.
const STEPS_PER_TASK: u64 = 2;

/// A node's sort key as a candidate. The smallest rank is the best. Memory is counted in steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NodeRank {
    /// The overload once the replaced tasks have stopped. The next field is the overload while they still run.
    lasting_excess: u16,
    pub excess: u16,
    pub replicas: u32,
    is_tight: bool,
    /// 0 if free memory is ample or plays no part. Otherwise it rises as the free memory falls.
    scarcity: u16,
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
        let replaced = on_node.tasks - on_node.unreplaced_tasks;
        let after_stop = |total: u64, each: u64| total.saturating_sub(each.saturating_mul(replaced.into()));
        let Resources { cpu_nanos, memory_bytes } = self.reservations;
        let reserved = host.reserved.saturating_add(self.reservations);
        let with_replaced = host.expected_bytes(self.typical_bytes).saturating_add(self.task_bytes);
        let lasting = after_stop(with_replaced, self.task_bytes);
        let is_tight = |total: u64, capacity: u64| total > capacity / 100 * TIGHT_PERCENT;
        let mut rank = NodeRank {
            lasting_excess: 0,
            excess: 0,
            replicas: on_node.unreplaced_tasks,
            is_tight: cpu_nanos > 0
                && is_tight(after_stop(reserved.cpu_nanos, cpu_nanos), host.capacity.cpu_nanos)
                || memory_bytes > 0 && is_tight(lasting, host.capacity.memory_bytes),
            scarcity: 0,
            tasks: host.task_count - replaced,
            id: host.id,
            node,
        };
        if self.typical_bytes == 0 {
            return rank;
        }
        let limit = fill_limit(host.capacity.memory_bytes, reserved.memory_bytes);
        if with_replaced > limit {
            let excess = |bytes: u64| if bytes > limit { self.steps(bytes - limit) + 1 } else { 0 };
            rank.lasting_excess = excess(lasting);
            rank.excess = excess(if self.starts_first { with_replaced } else { lasting });
        }
        // Ranking reserved tasks by free memory would scatter it, so that a large reservation fits nowhere.
        if self.task_bytes > memory_bytes || memory_bytes == 0 {
            let free_bytes = match self.peak {
                Some(_) => limit.saturating_sub(lasting),
                None => {
                    host.memory.share_for_unknown_task(limit.saturating_sub(host.expected_bytes(0)), replaced)
                }
            };
            rank.scarcity = self.scarcity(host, lasting, free_bytes);
        }
        rank
    }

    fn scarcity(&self, host: &NodeEntry, expected_bytes: u64, free_bytes: u64) -> u16 {
        if expected_bytes <= host.capacity.memory_bytes / 2 && free_bytes / AMPLE_TASKS >= self.task_bytes {
            return 0;
        }
        // A node without a current report may have filled up.
        u16::MAX - self.steps(if host.memory.has_current_report { free_bytes } else { free_bytes / 2 })
    }

    fn steps(&self, bytes: u64) -> u16 {
        u16::try_from(bytes >> self.step_bits).unwrap_or(u16::MAX).min(u16::MAX - 1)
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

impl NodeRank {
    pub fn advantage_over(&self, other: &Self) -> ChoiceReason {
        let rules = [
            (
                (self.lasting_excess, self.excess) != (other.lasting_excess, other.excess),
                ChoiceReason::LeastOverload,
            ),
            (self.replicas != other.replicas, ChoiceReason::FewestReplicas),
            (self.is_tight != other.is_tight, ChoiceReason::NotTight),
            (self.scarcity != other.scarcity, ChoiceReason::MostFreeMemory),
            (self.tasks != other.tasks, ChoiceReason::FewestTasks),
        ];
        rules.into_iter().find(|(differs, _)| *differs).map_or(ChoiceReason::Tie, |(_, reason)| reason)
    }
}
