//! The nodes that a stack's new volumes prefer: those that already have volumes of the stack.
//!
//! A task can mount only volumes of one node. Keeping them together lets a service that is added later, a service of an
//! inactive profile or a one-off container mount several of them.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use swarm_model::{NodeId, Volume, VolumeScope};

use crate::store::stack_of;

/// A node with this many volumes of a stack is no longer preferred, so that a large stack still uses several nodes.
const MAX_STACK_VOLUMES_PER_NODE: usize = 32;

#[derive(Debug, Default)]
pub struct StackVolumeCounts(BTreeMap<NodeId, usize>);

impl StackVolumeCounts {
    pub fn new<'a>(stack: &str, volumes: impl Iterator<Item = &'a Volume>) -> Self {
        let mut data = Self::default();
        let own = volumes.filter(|volume| {
            volume.scope == VolumeScope::Single && !volume.removed && stack_of(&volume.labels) == Some(stack)
        });
        own.filter_map(|volume| volume.owner.node).for_each(|node| data.add(node, 1));
        data
    }

    pub fn add(&mut self, node: NodeId, volumes: usize) {
        *self.0.entry(node).or_default() += volumes;
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the preferred nodes, starting with the node that has the most volumes.
    pub fn preferred_nodes(&self) -> Vec<NodeId> {
        let mut nodes: Vec<_> =
            self.0.iter().filter(|(_, count)| **count < MAX_STACK_VOLUMES_PER_NODE).collect();
        nodes.sort_by_key(|(_, count)| Reverse(**count));
        nodes.into_iter().map(|(node, _)| *node).collect()
    }
}
