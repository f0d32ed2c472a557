//! Where the tasks of a service are.

use std::collections::BTreeMap;

use super::nodes::NodeSlot;

/// The tasks of one service, by node.
#[derive(Debug, Default)]
pub(super) struct Places(BTreeMap<NodeSlot, Here>);

/// The service's tasks on one node.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct Here {
    pub(super) tasks: u32,
    /// Of these, the ones that stay: no other task is there to take their place.
    pub(super) staying: u32,
    /// And those that do not run yet.
    pub(super) starting: u32,
}

impl Places {
    pub(super) fn on(&self, node: NodeSlot) -> Here {
        self.0.get(&node).copied().unwrap_or_default()
    }

    /// Changes what is on a node; what is empty is forgotten.
    pub(super) fn change(&mut self, node: NodeSlot, change: impl FnOnce(&mut Here)) {
        let here = self.0.entry(node).or_default();
        change(here);
        if here.tasks == 0 {
            self.0.remove(&node);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The nodes with tasks from `first` on, ascending.
    pub(super) fn from(&self, first: NodeSlot) -> impl Iterator<Item = (NodeSlot, Here)> {
        self.0.range(first..).map(|(node, here)| (*node, *here))
    }
}

impl Here {
    /// One more task, on its way up.
    pub(super) fn add(&mut self) {
        self.tasks += 1;
        self.staying += 1;
        self.starting += 1;
    }
}
