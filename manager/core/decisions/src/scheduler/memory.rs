//! The memory that tasks are expected to use on each node. It ranks nodes, and never excludes one.
//!
//! A task counts as the larger of its reservation and its service's recent peak. A task with neither counts as the
//! typical task. Each placement is charged at once, so that a burst of tasks does not crowd onto one node.

use super::task_locations::TaskCounts;

/// The share of a node's memory that tasks are expected to fill at most.
const MAX_FILL_PERCENT: u64 = 95;

/// The highest recent use of one task of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Peak {
    pub bytes: u64,
    /// Whether a task has run long enough to have finished its start-up.
    pub is_settled: bool,
}

/// The expected memory of a node, apart from the reservations of its tasks.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct MemoryLoad {
    /// The use outside tasks, from the node's last report.
    pub outside_bytes: u64,
    pub has_current_report: bool,
    /// The known memory of the tasks that stop once their replacements are ready, including their reservations.
    pub replaced_bytes: u64,
    above_reserved_bytes: u64,
    unmeasured_tasks: u32,
    unsettled_services: u32,
}

/// The part of a [`MemoryLoad`] that one service causes.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct MemoryCharge {
    replaced_bytes: u64,
    above_reserved_bytes: u64,
    unmeasured_tasks: u32,
    unsettled_services: u32,
}

impl MemoryCharge {
    pub fn new(counts: TaskCounts, peak: Option<Peak>) -> Self {
        let used_bytes = peak.map_or(0, |it| it.bytes).saturating_mul(counts.tasks.into());
        Self {
            replaced_bytes: match counts.tasks - counts.unreplaced_tasks {
                0 => 0,
                replaced => {
                    used_bytes.max(counts.reserved_bytes) / u64::from(counts.tasks) * u64::from(replaced)
                }
            },
            above_reserved_bytes: used_bytes.saturating_sub(counts.reserved_bytes),
            unsettled_services: u32::from(
                counts.tasks > 0 && counts.reserved_bytes == 0 && peak.is_some_and(|it| !it.is_settled),
            ),
            unmeasured_tasks: if peak.is_none() && counts.reserved_bytes == 0 { counts.tasks } else { 0 },
        }
    }
}

impl MemoryLoad {
    pub fn replace_charge(&mut self, before: MemoryCharge, after: MemoryCharge) {
        self.above_reserved_bytes = self
            .above_reserved_bytes
            .wrapping_sub(before.above_reserved_bytes)
            .wrapping_add(after.above_reserved_bytes);
        self.unsettled_services =
            self.unsettled_services - before.unsettled_services + after.unsettled_services;
        self.replaced_bytes =
            self.replaced_bytes.wrapping_sub(before.replaced_bytes).wrapping_add(after.replaced_bytes);
        self.unmeasured_tasks = self.unmeasured_tasks - before.unmeasured_tasks + after.unmeasured_tasks;
    }

    /// Divides free memory between a new task and the node's other tasks of unknown size. A service that is still starting
    /// up counts half. Any fixed guess would be too small for some burst, which would then crowd onto the largest node.
    pub fn share_for_unknown_task(&self, free_bytes: u64, replaced_tasks: u32) -> u64 {
        free_bytes
            / (2 + 2 * u64::from(self.unmeasured_tasks.saturating_sub(replaced_tasks))
                + u64::from(self.unsettled_services))
            * 2
    }

    pub fn bytes(&self, typical_bytes: u64) -> u64 {
        let guessed = typical_bytes.saturating_mul(self.unmeasured_tasks.into());
        self.outside_bytes.saturating_add(self.above_reserved_bytes).saturating_add(guessed)
    }
}

/// Returns the expected memory above which a node is overloaded. Reservations that fit never overload a node.
pub(super) fn fill_limit(capacity_bytes: u64, reserved_bytes: u64) -> u64 {
    (capacity_bytes / 100 * MAX_FILL_PERCENT).max(reserved_bytes.min(capacity_bytes))
}

pub(super) fn task_bytes(reserved_bytes: u64, peak: Option<Peak>, typical_bytes: u64) -> u64 {
    match peak {
        None if reserved_bytes == 0 => typical_bytes,
        peak => peak.map_or(0, |it| it.bytes).max(reserved_bytes),
    }
}
