//! Counts the tasks of a service on each node.

use std::collections::BTreeMap;

#[derive(Debug, Default, Clone)]
pub(super) struct TaskLocations(BTreeMap<NodeSlot, TaskCounts>);

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct TaskCounts {
    pub(super) tasks: u32,
    /// The number of `tasks` that have no replacement.
    pub(super) unreplaced_tasks: u32,
    /// The number of `tasks` that are not running yet.
    pub(super) starting_tasks: u32,
    /// The memory that `tasks` reserve together.
    pub(super) reserved_bytes: u64,
}

impl TaskLocations {
    pub(super) fn counts_on(&self, node: NodeSlot) -> TaskCounts {
        self.0.get(&node).copied().unwrap_or_default()
    }

    /// Changes a node's counts, and drops its entry if no task is left. Returns the counts before and after.
    pub(super) fn update_counts(
        &mut self,
        node: NodeSlot,
        change: impl FnOnce(&mut TaskCounts),
    ) -> [TaskCounts; 2] {
        let counts = self.0.entry(node).or_default();
        let before = *counts;
        change(counts);
        let after = *counts;
        if after.tasks == 0 {
            self.0.remove(&node);
        }
        [before, after]
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the nodes that have tasks, in ascending order from `first`.
    pub(super) fn iter_from(&self, first: NodeSlot) -> impl Iterator<Item = (NodeSlot, TaskCounts)> {
        self.0.range(first..).map(|(node, counts)| (*node, *counts))
    }
}

impl TaskCounts {
    /// Counts one more task, which is starting.
    pub(super) fn add_task(&mut self, reserved_bytes: u64) {
        self.reserved_bytes = self.reserved_bytes.wrapping_add(reserved_bytes);
        self.tasks += 1;
        self.unreplaced_tasks += 1;
        self.starting_tasks += 1;
    }
}

/// A node's index in the node table. It is reused only after the node and all its tasks are removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct NodeSlot(pub(super) u32);

impl NodeSlot {
    pub(super) fn index(self) -> usize {
        self.0 as usize
    }
}
