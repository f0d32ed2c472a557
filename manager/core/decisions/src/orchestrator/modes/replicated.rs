//! Replicated mode: a number of replicas on any nodes. Slots are numbered from 1, with gaps after a scale-down.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use swarm_model::{NodeId, ServiceSpec, SystemFields};

use super::UsedSlotNumbers;
use crate::orchestrator::input::ServiceInput;
use crate::orchestrator::plan_builder::PlanBuilder;
use crate::orchestrator::slot::Slot;
use crate::orchestrator::{StatusReason, canary, is_equivalent};

/// Returns the numbers of the slots that a scale-down removes.
pub(super) fn surplus_slots(
    slots: &[Slot<'_>],
    replicas: u32,
    input: &ServiceInput<'_>,
    builder: &mut PlanBuilder<'_>,
) -> BTreeSet<u32> {
    let surplus = slots.len().saturating_sub(replicas as usize);
    if surplus == 0 {
        return BTreeSet::new();
    }
    if replicas > 0 && slots.iter().any(Slot::has_unknown_node) {
        builder
            .add_reason(StatusReason::ScaleDownWaits { surplus: u32::try_from(surplus).unwrap_or(u32::MAX) });
        return BTreeSet::new();
    }
    let (service, mut ranks) = (input.service, removal_ranks(slots));
    ranks.sort_unstable();
    if service.spec.keeps_identity() {
        // Such replicas are known by their numbers, so a scale-down of running replicas leaves no gaps.
        ranks.sort_by_key(|rank| (rank.placed, rank.running, rank.slot));
    }
    for depth in (1..=service.spec.task.placement.preferences.len()).rev() {
        let mut sizes = BTreeMap::new();
        for rank in ranks.iter_mut().rev().filter(|rank| rank.placed) {
            let size = sizes
                .entry(rank.node.and_then(|node| input.spread_labels.get(&node)?.get(..depth)))
                .or_insert(0);
            *size += 1;
            rank.slots_in_group = Reverse(*size);
        }
        // The sort is stable, so the inner groups break ties.
        ranks.sort_by_key(|rank| (rank.placed, rank.slots_in_group));
    }
    let bad: BTreeSet<u32> = slots.iter().filter(|slot| slot.is_bad()).map(|slot| slot.number).collect();
    // Replicas with data are not interchangeable.
    if !bad.is_empty() && !service.spec.keeps_data() {
        ranks.sort_by_key(|rank| (rank.placed, rank.running, !bad.contains(&rank.slot.0)));
    }
    if let Some(update) = service.canary_step().and(service.update.as_ref()) {
        // Remove canary replicas first: the old version must remain for comparison, and the update recreates canaries.
        let is_canary = |slot: &&Slot<'_>| slot.live_tasks().any(|task| task.revision > update.from_revision);
        let canaries: BTreeSet<u32> = slots.iter().filter(is_canary).map(|slot| slot.number).collect();
        ranks.sort_by_key(|rank| !canaries.contains(&rank.slot.0));
    } else if canary::is_promoting(service) {
        // Remove old-version replicas first, or clients that already use the new version would return to the old.
        let is_old = |slot: &&Slot<'_>| slot.live_tasks().any(|task| !is_equivalent(service, task.revision));
        let old: BTreeSet<u32> = slots.iter().filter(is_old).map(|slot| slot.number).collect();
        ranks.sort_by_key(|rank| (rank.placed, !old.contains(&rank.slot.0)));
    }
    let stopped = service.spec.labels.stopped_slots();
    let removed = service.spec.labels.removed_slot();
    ranks.sort_by_key(|rank| (Some(rank.slot.0.into()) != removed, !stopped.contains(&rank.slot.0)));
    ranks.iter().take(surplus).map(|rank| rank.slot.0).collect()
}

/// Returns the count of missing slots and free slot numbers for them.
pub(super) fn missing_slot_numbers(
    used: &mut UsedSlotNumbers<'_>,
    replicas: u32,
    spec: &ServiceSpec,
) -> (usize, Vec<u32>) {
    let count = (replicas as usize).saturating_sub(used.count());
    let first = if spec.leaves_slot_gaps() { used.highest().saturating_add(1) } else { 1 };
    let free = (first..=u32::MAX).filter(|number| !used.is_used(*number));
    (count, if count == 0 { Vec::new() } else { free.take(count.min(super::MAX_CREATED_TASKS)).collect() })
}

/// The order in which slots are removed: unplaced slots first, then slots in the spread group and on the node with the
/// most slots, then slots without a running task, then the highest number.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RemovalRank {
    placed: bool,
    /// The number of slots on this slot's node or in its spread group, not counting those that are removed before it.
    slots_in_group: Reverse<usize>,
    running: bool,
    slot: Reverse<u32>,
    node: Option<NodeId>,
}

fn removal_ranks(slots: &[Slot<'_>]) -> Vec<RemovalRank> {
    let mut by_node: BTreeMap<Option<NodeId>, Vec<(Reverse<bool>, u32)>> = BTreeMap::new();
    for slot in slots {
        let running = slot.has_running_task();
        let node = slot.live_tasks().filter_map(|task| task.node).next_back();
        by_node.entry(node).or_default().push((Reverse(running), slot.number));
    }
    let rank_node = |(node, mut here): (Option<NodeId>, Vec<(Reverse<bool>, u32)>)| {
        here.sort_unstable();
        here.into_iter().enumerate().map(move |(before, (running, slot))| RemovalRank {
            placed: node.is_some(),
            slots_in_group: Reverse(if node.is_some() { before + 1 } else { 0 }),
            running: running.0,
            slot: Reverse(slot),
            node,
        })
    };
    by_node.into_iter().flat_map(rank_node).collect()
}
