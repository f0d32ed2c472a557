//! Classes of requirement: which nodes satisfy a set of constraints and platforms, grouped by the labels that are spread
//! over. A class holds while no node changes itself; load is no matter here.

use std::collections::BTreeMap;

use swarm_model::{Node, Placement, Platform, SpreadBy};

use super::hash_map::Lookup;
use super::nodes::{NodeSlot, Nodes};

/// Places of nodes that all classes together may hold, at 4 bytes each. Beyond it all are built anew.
const MAX_PLACES: usize = 8_000_000;
/// What a class weighs beside its places, in places: a bound for many classes over few nodes.
const BASE_WEIGHT: usize = 256;

/// The classes in use.
#[derive(Debug, Default)]
pub(super) struct Classes(Lookup<Placement, Class>);

#[derive(Debug)]
pub(super) struct Class {
    /// That of the nodes.
    generation: u64,
    /// By slot of the node; [`NO_GROUP`] if it does not satisfy the class.
    leaves: Vec<GroupId>,
    pub(super) groups: Vec<Group>,
}

/// Index of a group in its class; [`ROOT`] is the whole class.
pub(super) type GroupId = u32;
pub(super) const ROOT: GroupId = 0;
const NO_GROUP: GroupId = GroupId::MAX;

/// The nodes that share the values of the first labels that are spread over. Leaves share all of them.
#[derive(Debug, Default)]
pub(super) struct Group {
    pub(super) parent: Option<GroupId>,
    /// Empty for leaves.
    pub(super) children: Vec<GroupId>,
}

/// Whether a task may be on a node, by what the node is and not by what it has free.
pub(crate) fn admits(placement: &Placement, node: &Node) -> bool {
    placement.constraints.iter().all(|constraint| constraint.matches(node))
        && runs_on(&placement.platforms, &node.engine.platform)
        && placement.devices.iter().all(|device| node.engine.devices.contains(device))
}

/// Whether an image that exists for `platforms` runs on a node of platform `actual`. No platforms: any; an empty
/// field of a platform: any.
pub(crate) fn runs_on(platforms: &[Platform], actual: &Platform) -> bool {
    let same_os = |os: &str| os.is_empty() || os.eq_ignore_ascii_case(&actual.os);
    let same_arch = |arch: &str| {
        arch.is_empty() || Platform::canonical_arch(arch) == Platform::canonical_arch(&actual.arch)
    };
    platforms.is_empty() || platforms.iter().any(|wanted| same_os(&wanted.os) && same_arch(&wanted.arch))
}

/// The node's value for a label that is spread over; nodes without it share the empty one.
fn spread_value<'a>(by: &SpreadBy, node: &'a Node) -> &'a str {
    match by {
        SpreadBy::NodeLabel(key) => node.spec.labels.get(key),
        SpreadBy::EngineLabel(key) => node.engine.labels.get(key),
    }
    .map_or("", String::as_str)
}

impl Classes {
    /// The class of that requirement as the nodes are now.
    pub(super) fn current(&mut self, placement: &Placement, nodes: &Nodes) -> &Class {
        if self.0.get(placement).is_none_or(|class| class.generation != nodes.generation()) {
            if (self.0.len() + 1) * (nodes.places() as usize + BASE_WEIGHT) > MAX_PLACES {
                self.0 = Lookup::default();
            }
            self.0.insert(placement.clone(), Class::build(placement, nodes));
        }
        self.0.get(placement).expect("it was there, or just inserted")
    }
}

impl Class {
    fn build(placement: &Placement, nodes: &Nodes) -> Self {
        let mut class = Self {
            generation: nodes.generation(),
            leaves: vec![NO_GROUP; nodes.places() as usize],
            groups: vec![Group::default()],
        };
        let mut by_value: BTreeMap<(GroupId, &str), GroupId> = BTreeMap::new();
        let members = nodes.members().filter_map(|(slot, host)| Some((slot, host.node.as_deref()?)));
        for (slot, node) in members.filter(|(_, node)| admits(placement, node)) {
            let mut at = ROOT;
            for by in &placement.preferences {
                at = *by_value.entry((at, spread_value(by, node))).or_insert_with(|| class.add_group(at));
            }
            class.leaves[slot.index()] = at;
        }
        class
    }

    fn add_group(&mut self, parent: GroupId) -> GroupId {
        let group = GroupId::try_from(self.groups.len()).expect("fewer groups than 2^32");
        self.groups.push(Group { parent: Some(parent), children: Vec::new() });
        self.groups[parent as usize].children.push(group);
        group
    }

    /// The leaf of a node that satisfies the class, open or not.
    pub(super) fn leaf(&self, node: NodeSlot) -> Option<GroupId> {
        self.leaves.get(node.index()).copied().filter(|leaf| *leaf != NO_GROUP)
    }

    /// The group and those around it, from the inside.
    pub(super) fn around(&self, group: GroupId) -> impl Iterator<Item = GroupId> {
        std::iter::successors(Some(group), |group| self.groups[*group as usize].parent)
    }
}
