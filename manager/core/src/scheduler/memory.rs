//! The memory that tasks are expected to use on each node. It ranks nodes, and never excludes one.
//!
//! A task counts as the larger of its reservation and its service's recent peak. A task with neither counts as the
//! typical task. Each placement is charged at once, so that a burst of tasks does not crowd onto one node.

use super::task_locations::TaskCounts;

/// The share of a node's memory that tasks are expected to fill at most.
const MAX_FILL_PERCENT: u64 = 95;

/// The expected memory of a node, apart from the reservations of its tasks.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct MemoryLoad {
    /// The use outside tasks, from the node's last report.
    pub outside_bytes: u64,
    pub has_current_report: bool,
    above_reserved_bytes: u64,
    pub unmeasured_tasks: u32,
}

/// The part of a [`MemoryLoad`] that one service causes.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct MemoryCharge {
    above_reserved_bytes: u64,
    unmeasured_tasks: u32,
}

impl MemoryCharge {
    pub fn new(counts: TaskCounts, peak_bytes: Option<u64>) -> Self {
        let used_bytes = peak_bytes.unwrap_or(0).saturating_mul(counts.tasks.into());
        Self {
            above_reserved_bytes: used_bytes.saturating_sub(counts.reserved_bytes),
            unmeasured_tasks: if peak_bytes.is_none() && counts.reserved_bytes == 0 {
                counts.tasks
            } else {
                0
            },
        }
    }
}

impl MemoryLoad {
    pub fn replace_charge(&mut self, before: MemoryCharge, after: MemoryCharge) {
        self.above_reserved_bytes = self
            .above_reserved_bytes
            .wrapping_sub(before.above_reserved_bytes)
            .wrapping_add(after.above_reserved_bytes);
        self.unmeasured_tasks = self.unmeasured_tasks - before.unmeasured_tasks + after.unmeasured_tasks;
    }

    pub fn bytes(&self, typical_bytes: u64) -> u64 {
        let guessed = typical_bytes.saturating_mul(self.unmeasured_tasks.into());
        self.outside_bytes.saturating_add(self.above_reserved_bytes).saturating_add(guessed)
    }
}

/// Returns the expected memory above which a node is overloaded. Reservations alone never overload a node.
pub(super) fn fill_limit(capacity_bytes: u64, reserved_bytes: u64) -> u64 {
    (capacity_bytes / 100 * MAX_FILL_PERCENT).max(reserved_bytes)
}

pub(super) fn task_bytes(reserved_bytes: u64, peak_bytes: Option<u64>, typical_bytes: u64) -> u64 {
    match peak_bytes {
        None if reserved_bytes == 0 => typical_bytes,
        peak_bytes => peak_bytes.unwrap_or(0).max(reserved_bytes),
    }
}
