//! The memory use that nodes report, and each service's peaks. A node without a current report has no value, never 0.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_model::{NodeId, ServiceId, TaskId, Timestamp};

use super::memory_peaks::ServicePeaks;
use crate::store::Store;

/// Agents report at least every 15 s, so one report may be lost.
const REPORT_TTL: Duration = Duration::from_secs(40);
const MAX_REPORTED_BYTES: u64 = 1 << 50;
const HIGH_TTL: Duration = Duration::from_secs(25);
/// A node is nearly full above the first share, until it falls to the second.
pub const NEARLY_FULL_PERCENT: u64 = 90;
const RECOVERED_PERCENT: u64 = 88;
/// A task of unknown size counts as at least this, unless that is a large part of the smallest node.
const MIN_TYPICAL_BYTES: u64 = 128 << 20;

/// One measurement of a node's memory. It is untrusted input.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemoryReport {
    pub total_bytes: u64,
    /// The use without reclaimable caches.
    pub used_bytes: u64,
    pub tasks: BTreeMap<TaskId, TaskMemory>,
    /// How many processes the kernel has killed in each running container.
    pub oom_kills: BTreeMap<TaskId, u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TaskMemory {
    pub bytes: u64,
    /// Whether the container has anonymous volumes, which its image may declare.
    pub has_anonymous_volumes: bool,
}

#[derive(Debug)]
pub struct NodeMemory {
    at: Timestamp,
    pub total_bytes: u64,
    pub used_bytes: u64,
    pub outside_bytes: u64,
    pub tasks: BTreeMap<TaskId, TaskMemory>,
    pub nearly_full_since: Option<Timestamp>,
    /// Each task's highest use in the last reports, with its time. A killed task vanishes from `tasks` before its status arrives.
    highs: BTreeMap<TaskId, (u64, Timestamp)>,
}

#[derive(Debug, Default)]
pub struct ObservedMemory {
    nodes: BTreeMap<NodeId, NodeMemory>,
    pub services: BTreeMap<ServiceId, ServicePeaks>,
}

impl NodeMemory {
    pub fn highest_bytes(&self, task: TaskId) -> u64 {
        self.highs.get(&task).map_or(0, |(bytes, _)| *bytes)
    }

    pub fn used_percent(&self) -> u64 {
        (self.used_bytes * 100).div_ceil(self.total_bytes)
    }
}

impl ObservedMemory {
    /// Stores a report about the node's own tasks. Returns the services that it measures.
    pub fn record(
        &mut self,
        node: NodeId,
        report: &MemoryReport,
        store: &Store,
        now: Timestamp,
    ) -> BTreeSet<ServiceId> {
        let total_bytes = report.total_bytes.min(MAX_REPORTED_BYTES);
        if total_bytes == 0 || store.node(node).is_none() {
            return BTreeSet::new();
        }
        let used_bytes = report.used_bytes.min(total_bytes);
        let measured =
            store.tasks_on_node(node).filter_map(|task| Some((task, *report.tasks.get(&task.id)?)));
        let mut measured: Vec<_> = measured.collect();
        let sum: u128 = measured.iter().map(|(_, it)| u128::from(it.bytes)).sum();
        let mut outside_bytes = used_bytes;
        for (task, memory) in &mut measured {
            // The tasks cannot use more than their node. Any surplus is page cache.
            let scaled =
                u128::from(memory.bytes) * u128::from(used_bytes) / sum.max(used_bytes.into()).max(1);
            memory.bytes = u64::try_from(scaled).unwrap_or(used_bytes);
            outside_bytes -= memory.bytes;
            self.services.entry(task.service).or_default().record(memory.bytes, now);
        }
        let tasks = measured.iter().map(|(task, memory)| (task.id, *memory)).collect();
        let mut highs = self.nodes.get_mut(&node).map(|it| std::mem::take(&mut it.highs)).unwrap_or_default();
        highs.retain(|_, (_, at)| now.since(*at) < HIGH_TTL);
        for (task, memory) in &measured {
            let high = highs.entry(task.id).or_default();
            // A nearly equal figure renews the time, so that the high of a steady task is never about to expire.
            if memory.bytes >= high.0 / 10 * 9 {
                *high = (memory.bytes, now);
            }
        }
        let mut memory = NodeMemory {
            at: now,
            total_bytes,
            used_bytes,
            outside_bytes,
            tasks,
            nearly_full_since: None,
            highs,
        };
        memory.nearly_full_since = match self.node(node, now).and_then(|it| it.nearly_full_since) {
            Some(since) => (memory.used_percent() > RECOVERED_PERCENT).then_some(since),
            None => (memory.used_percent() > NEARLY_FULL_PERCENT).then_some(now),
        };
        self.nodes.insert(node, memory);
        measured.iter().map(|(task, _)| task.service).collect()
    }

    /// Returns the node's last report, unless it has expired.
    pub fn node(&self, node: NodeId, now: Timestamp) -> Option<&NodeMemory> {
        self.nodes.get(&node).filter(|it| now.since(it.at) < REPORT_TTL)
    }

    pub fn expired_nodes(&self, now: Timestamp) -> impl Iterator<Item = NodeId> {
        self.nodes.iter().filter(move |(_, it)| now.since(it.at) >= REPORT_TTL).map(|(node, _)| *node)
    }

    pub fn forget_node(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    /// Reads the last report, however old, because a container's volumes never change.
    pub fn has_anonymous_volumes(&self, node: NodeId, task: TaskId) -> Option<bool> {
        Some(self.nodes.get(&node)?.tasks.get(&task)?.has_anonymous_volumes)
    }

    /// Returns the size to assume for an unmeasured task: the mean of the services' peaks. It is at most a quarter of the
    /// smallest node, so that guesses do not outweigh measurements. It is 0 if no report is current.
    pub fn typical_task_bytes(&self, now: Timestamp) -> u64 {
        let current = self.nodes.values().filter(|it| now.since(it.at) < REPORT_TTL);
        let smallest_node = current.map(|it| it.total_bytes).min().unwrap_or(0);
        let sum = self.services.values().map(ServicePeaks::recent_bytes).fold(0, u64::saturating_add);
        (sum / self.services.len().max(1) as u64)
            .clamp(MIN_TYPICAL_BYTES.min(smallest_node / 16), smallest_node / 4)
    }
}
