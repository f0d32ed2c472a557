//! Caches, per set of placement rules (a "class"), the matching nodes grouped by their spread labels. An entry stays
//! valid until a node's record changes, and does not depend on load.

use std::collections::BTreeMap;

use swarm_model::{Node, Placement, SpreadBy};

use super::hash_map::LookupMap;
use super::nodes::{NodeSlot, NodeTable};

/// The cache's size limit, as cached rule sets times nodes, at 4 bytes each. Beyond it, the cache is cleared.
const MAX_CACHED_ENTRIES: usize = 8_000_000;
/// The fixed size of one cached rule set, counted in node entries, so that a small cluster's cache is bounded.
const CLASS_OVERHEAD_ENTRIES: usize = 256;

#[derive(Debug, Default)]
pub(super) struct ClassCache(LookupMap<Placement, ConstraintClass>);

#[derive(Debug)]
pub(super) struct ConstraintClass {
    /// The value of the node table's change counter when this entry was built, used to detect a stale entry.
    node_table_generation: u64,
    /// Each node's innermost spread group by [`NodeSlot`], or [`NO_GROUP`] if the node violates the rules.
    leaf_groups: Vec<GroupId>,
    pub(super) groups: Vec<SpreadGroup>,
}

/// An index into `ConstraintClass::groups`. [`ROOT_GROUP`] contains all matching nodes.
pub(super) type GroupId = u32;
pub(super) const ROOT_GROUP: GroupId = 0;
const NO_GROUP: GroupId = GroupId::MAX;

/// The nodes that have the same values for the first spread labels. In a leaf group, all spread labels are the same.
#[derive(Debug, Default)]
pub(super) struct SpreadGroup {
    pub(super) parent: Option<GroupId>,
    /// The subgroups, one per value of the next spread label. Empty after the last label.
    pub(super) children: Vec<GroupId>,
}

/// Whether a node meets the constraints, platforms and devices of `placement`. Free resources are ignored.
pub fn matches_placement(placement: &Placement, node: &Node) -> bool {
    placement.constraints.iter().all(|constraint| constraint.matches(node))
        && node.engine.platform.is_among(&placement.platforms)
        && placement.devices.iter().all(|device| node.engine.devices.contains(device))
}

/// Returns the node's value for a spread label, or the empty string if the node lacks the label.
pub fn spread_value<'a>(by: &SpreadBy, node: &'a Node) -> &'a str {
    match by {
        SpreadBy::NodeLabel(key) => node.spec.labels.get(key),
        SpreadBy::EngineLabel(key) => node.engine.labels.get(key),
        SpreadBy::Other(_) => None,
    }
    .map_or("", String::as_str)
}

impl ClassCache {
    /// Returns the cached set of nodes that match `placement`, and rebuilds it if nodes have changed.
    pub(super) fn get_or_build(&mut self, placement: &Placement, nodes: &NodeTable) -> &ConstraintClass {
        if self.0.get(placement).is_none_or(|class| class.node_table_generation != nodes.generation()) {
            if (self.0.len() + 1) * (nodes.slot_count() as usize + CLASS_OVERHEAD_ENTRIES)
                > MAX_CACHED_ENTRIES
            {
                self.0 = LookupMap::default();
            }
            self.0.insert(placement.clone(), ConstraintClass::build(placement, nodes));
        }
        self.0.get(placement).expect("it was there, or just inserted")
    }
}

impl ConstraintClass {
    fn build(placement: &Placement, nodes: &NodeTable) -> Self {
        let mut class = Self {
            node_table_generation: nodes.generation(),
            leaf_groups: vec![NO_GROUP; nodes.slot_count() as usize],
            groups: vec![SpreadGroup::default()],
        };
        let mut by_value: BTreeMap<(GroupId, &str), GroupId> = BTreeMap::new();
        let members = nodes.members().filter_map(|(slot, host)| Some((slot, host.node.as_deref()?)));
        for (slot, node) in members.filter(|(_, node)| matches_placement(placement, node)) {
            let mut at = ROOT_GROUP;
            for by in &placement.preferences {
                at = *by_value.entry((at, spread_value(by, node))).or_insert_with(|| class.add_group(at));
            }
            class.leaf_groups[slot.index()] = at;
        }
        class
    }

    fn add_group(&mut self, parent: GroupId) -> GroupId {
        let group = GroupId::try_from(self.groups.len()).expect("fewer groups than 2^32");
        self.groups.push(SpreadGroup { parent: Some(parent), children: Vec::new() });
        self.groups[parent as usize].children.push(group);
        group
    }

    /// Returns the node's innermost spread group if it meets the placement rules, even if it accepts no tasks.
    pub(super) fn leaf_group(&self, node: NodeSlot) -> Option<GroupId> {
        self.leaf_groups.get(node.index()).copied().filter(|leaf| *leaf != NO_GROUP)
    }

    /// Returns the group and its ancestors, innermost first.
    pub(super) fn ancestors(&self, group: GroupId) -> impl Iterator<Item = GroupId> {
        std::iter::successors(Some(group), |group| self.groups[*group as usize].parent)
    }
}
