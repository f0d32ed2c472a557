//! Chooses nodes for the tasks of one service, one task at a time.
//!
//! Nodes are scanned in chunks, from a start position that advances with each plan, until every spread group has enough
//! nodes without a task of the service. "Fewest tasks of the service" is therefore exact, while the other ranks
//! hold among the scanned nodes, which in a small cluster are all nodes. A plan frees nothing, so a node that was
//! excluded stays excluded.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use swarm_model::{NodeId, Placement, Timestamp};

use super::constraint_classes::{ConstraintClass, GroupId, ROOT_GROUP};
use super::nodes::{Footprint, NodeEntry, NodeSlot, NodeTable, Schedulability};
use super::rank::{ChoiceReason, NodeChoice, NodeRank, Ranking};
use super::task_locations::{TaskCounts, TaskLocations};

const SCAN_CHUNK_SIZE: u32 = 64;
/// The scan continues until a group has this many candidate nodes without a task of the service.
const MIN_CANDIDATES: usize = 16;
/// How long after being down a node is used only if no other fits, because it may fail again.
const PROBATION_PERIOD: Duration = Duration::from_secs(30);

pub(super) struct FitCriteria<'a> {
    pub(super) footprint: &'a Footprint,
    pub(super) placement: &'a Placement,
    /// The sorted nodes on which tasks of this revision fail. They are the last choice.
    pub(super) failing_nodes: Vec<NodeSlot>,
    pub(super) now: Timestamp,
}

pub(super) struct NodeChooser<'a> {
    constraint_class: &'a ConstraintClass,
    nodes: &'a mut NodeTable,
    task_locations: &'a mut TaskLocations,
    criteria: FitCriteria<'a>,
    ranking: Ranking,
    /// A plan for one task needs only the best node. A small cluster also gets the exact runner-up, for the reason.
    skips_worse_nodes: bool,
    /// The candidate nodes of each group of nodes with equal spread labels, indexed like `class.groups`.
    groups: Vec<GroupCandidates>,
    /// The next node to scan, and the number of nodes that remain to be scanned.
    scan_position: u32,
    unscanned_count: u32,
    /// The nodes that fit but recently failed tasks or were down. They are used only if no other node fits.
    last_choice_nodes: Vec<(GroupId, NodeRank)>,
}

#[derive(Default)]
struct GroupCandidates {
    /// The number of the service's tasks in the group that are not being replaced.
    service_task_count: u32,
    /// The group's nodes on which a task fits, best first. Empty for a group that has subgroups.
    nodes: BinaryHeap<Reverse<NodeRank>>,
    /// The number of `nodes` that have no task of the service.
    unused_nodes: usize,
}

impl GroupCandidates {
    #[inline]
    fn add(&mut self, rank: NodeRank) {
        self.unused_nodes += usize::from(rank.replicas() == 0);
        self.nodes.push(Reverse(rank));
    }

    /// Whether the best candidate ranks before any node with these tasks.
    fn has_better_node(&self, on_node: TaskCounts) -> bool {
        self.nodes.len() > 1
            && self.nodes.peek().is_some_and(|Reverse(best)| {
                !best.is_overloaded() && best.replicas() < on_node.unreplaced_tasks
            })
    }
}

impl<'a> FitCriteria<'a> {
    pub(super) fn new(placement: &'a Placement, footprint: &'a Footprint) -> Self {
        Self { footprint, placement, failing_nodes: Vec::new(), now: Timestamp::ZERO }
    }

    /// Whether the node is used only if no other fits, because such tasks fail there or it was recently down.
    pub(super) fn is_last_choice(&self, node: NodeSlot, host: &NodeEntry) -> bool {
        self.failing_nodes.binary_search(&node).is_ok()
            || host.returned_at.is_some_and(|at| self.now.since(at) < PROBATION_PERIOD)
    }

    /// Whether one more task fits on a node that meets the constraints.
    #[inline]
    pub(super) fn fits(&self, host: &NodeEntry, on_node: TaskCounts) -> bool {
        host.schedulability == Schedulability::Schedulable && self.has_capacity(host, on_node)
    }

    /// Like [`Self::fits`], for the node that holds the task's data.
    pub(super) fn fits_with_data(&self, host: &NodeEntry, on_node: TaskCounts) -> bool {
        host.accepts_tasks_with_data() && self.has_capacity(host, on_node)
    }

    #[inline]
    fn has_capacity(&self, host: &NodeEntry, on_node: TaskCounts) -> bool {
        self.footprint.reservations.fits_in(host.resources_free_for(self.footprint.service))
            && self.placement.max_replicas_per_node.is_none_or(|limit| on_node.tasks < limit)
            && !self.footprint.host_ports.iter().any(|port| host.uses_port(*port))
            && host.may_start(on_node.starting_tasks)
            && !host.out_of_addresses
            && self.footprint.generic_resources.iter().all(|(kind, demand)| {
                host.needed_generic_units(kind, *demand) <= host.free_generic_units(kind)
            })
    }
}

impl<'a> NodeChooser<'a> {
    /// Creates a chooser that scans the nodes from position `start`.
    pub(super) fn new(
        constraint_class: &'a ConstraintClass,
        nodes: &'a mut NodeTable,
        task_locations: &'a mut TaskLocations,
        criteria: FitCriteria<'a>,
        ranking: Ranking,
        task_count: usize,
        start: u32,
    ) -> Self {
        let mut groups: Vec<GroupCandidates> = Vec::new();
        groups.resize_with(constraint_class.groups.len(), GroupCandidates::default);
        if groups.len() > 1 {
            for (node, on_node) in task_locations.iter_from(NodeSlot(0)) {
                let leaf = constraint_class
                    .leaf_group(node)
                    .filter(|_| nodes.entry_at(node).schedulability != Schedulability::Leaving);
                for group in leaf.into_iter().flat_map(|leaf| constraint_class.ancestors(leaf)) {
                    groups[group as usize].service_task_count += on_node.unreplaced_tasks;
                }
            }
        }
        let unscanned_count = nodes.slot_count();
        let scan_position = if start < unscanned_count { start } else { 0 };
        Self {
            constraint_class,
            nodes,
            task_locations,
            criteria,
            ranking,
            skips_worse_nodes: task_count <= 1 && unscanned_count > SCAN_CHUNK_SIZE,
            groups,
            scan_position,
            unscanned_count,
            last_choice_nodes: Vec::new(),
        }
    }

    /// Places one task. Returns `None` if no node fits.
    pub(super) fn place_task(&mut self) -> Option<(NodeSlot, NodeId, NodeChoice)> {
        let best @ NodeRank { node, id, .. } = self.best_node()?;
        let leaf = self.constraint_class.leaf_group(node).expect("only nodes of the class are chosen");
        let list = &mut self.groups[leaf as usize];
        list.nodes.pop();
        list.unused_nodes -= usize::from(best.replicas() == 0);
        let reason = match list.nodes.peek() {
            Some(Reverse(next)) => best.advantage_over(next),
            None if leaf == ROOT_GROUP => ChoiceReason::OnlyCandidate,
            None => ChoiceReason::SpreadPreference,
        };
        self.nodes.reserve_for_task(node, self.criteria.footprint);
        let reserved_bytes = self.criteria.footprint.reservations.memory_bytes;
        let counts @ [_, on_node] = self.task_locations.update_counts(node, |it| it.add_task(reserved_bytes));
        self.nodes.charge_memory(node, counts, self.ranking.peak);
        for group in self.constraint_class.ancestors(leaf) {
            self.groups[group as usize].service_task_count += 1;
        }

        if self.criteria.fits(self.nodes.entry_at(node), on_node) {
            self.groups[leaf as usize].add(self.ranking.rank(self.nodes.entry_at(node), node, on_node));
        }
        Some((node, id, self.ranking.choice(reason, self.nodes.entry_at(node))))
    }

    fn best_node(&mut self) -> Option<NodeRank> {
        if let Some(healthy) = self.best_healthy_node() {
            return Some(healthy);
        }
        for (leaf, rank) in std::mem::take(&mut self.last_choice_nodes) {
            self.groups[leaf as usize].add(rank);
        }
        self.best_in_group(ROOT_GROUP)
    }

    fn best_healthy_node(&mut self) -> Option<NodeRank> {
        loop {
            let left = self.unscanned_count;
            let best = self.best_in_group(ROOT_GROUP);
            // Repeat if more nodes were scanned, because a scan for one group may add candidates to another.
            if self.unscanned_count == left {
                return best;
            }
        }
    }

    /// Returns the fullest node from which a task should move to a node or group with at least two fewer tasks of the
    /// service. Returns `None` if the tasks are spread as evenly as the free capacity allows.
    pub(super) fn crowded_node(&mut self) -> Option<NodeSlot> {
        let to = self.best_healthy_node().filter(|rank| !rank.is_overloaded())?;
        let used = self.task_locations.iter_from(NodeSlot(0)).filter(|(node, on_node)| {
            on_node.unreplaced_tasks > 0
                && self.nodes.entry_at(*node).schedulability != Schedulability::Leaving
                && self.improves_spread(*node, *on_node, to)
        });
        used.max_by_key(|(node, on_node)| (on_node.unreplaced_tasks, Reverse(*node))).map(|(node, _)| node)
    }

    /// Whether moving a task evens out the outermost spread group that differs. The reverse move then never does.
    fn improves_spread(&self, from: NodeSlot, on_node: TaskCounts, to: NodeRank) -> bool {
        let (Some(from_group), Some(to_group)) =
            (self.constraint_class.leaf_group(from), self.constraint_class.leaf_group(to.node))
        else {
            return false;
        };
        let fill = |group: GroupId| self.groups[group as usize].service_task_count;
        let ancestors =
            self.constraint_class.ancestors(from_group).zip(self.constraint_class.ancestors(to_group));
        let diverging = ancestors.filter(|(a, b)| a != b).last();
        match diverging {
            Some((from_group, to_group)) => fill(from_group) >= fill(to_group) + 2,
            None => on_node.unreplaced_tasks >= to.replicas() + 2,
        }
    }

    pub(super) fn scan_position(&self) -> u32 {
        self.scan_position
    }

    /// Returns the best node of the subgroup with the fewest tasks of the service. The node's rank breaks ties.
    fn best_in_group(&mut self, group: GroupId) -> Option<NodeRank> {
        let class = self.constraint_class;
        let children = &class.groups[group as usize].children;
        if children.is_empty() {
            while self.groups[group as usize].unused_nodes < MIN_CANDIDATES && self.unscanned_count > 0 {
                self.scan_chunk();
            }
            return self.groups[group as usize].nodes.peek().map(|Reverse(rank)| *rank);
        }
        let mut best: Option<(u32, NodeRank)> = None;
        for child in children {
            let fill = self.groups[*child as usize].service_task_count;
            if best.is_none_or(|(least, _)| fill <= least)
                && let Some(rank) = self.best_in_group(*child)
                && best.is_none_or(|best| (fill, rank) < best)
            {
                best = Some((fill, rank));
            }
        }
        best.map(|(_, rank)| rank)
    }

    fn scan_chunk(&mut self) {
        let end = self.nodes.slot_count().min(self.scan_position + SCAN_CHUNK_SIZE.min(self.unscanned_count));
        let mut used = self.task_locations.iter_from(NodeSlot(self.scan_position)).peekable();
        for node in (self.scan_position..end).map(NodeSlot) {
            let on_node =
                used.next_if(|(at, _)| *at == node).map_or_else(TaskCounts::default, |(_, on_node)| on_node);
            let Some(leaf) = self.constraint_class.leaf_group(node) else { continue };
            let (group, host) = (&mut self.groups[leaf as usize], self.nodes.entry_at(node));
            if self.skips_worse_nodes && group.has_better_node(on_node) || !self.criteria.fits(host, on_node)
            {
                continue;
            }
            let rank = self.ranking.rank(host, node, on_node);
            if self.criteria.is_last_choice(node, host) {
                self.last_choice_nodes.push((leaf, rank));
            } else {
                group.add(rank);
            }
        }
        self.unscanned_count -= end - self.scan_position;
        self.scan_position = if end == self.nodes.slot_count() { 0 } else { end };
    }
}
