//! Global mode: one task on each eligible node. A slot has its node's number. It waits for a node that is down, and is
//! removed when the node is drained, becomes unsuitable or leaves the cluster.

use std::collections::BTreeSet;

use super::UsedSlotNumbers;
use crate::orchestrator::slot::Slot;
use crate::orchestrator::{GlobalSlot, GlobalSlots, NodeCondition};

pub(super) fn surplus_slots(slots: &[Slot<'_>], global_slots: &GlobalSlots) -> BTreeSet<u32> {
    // If the slot's node has left the cluster, another node may have its number by now.
    let is_gone = |slot: &&Slot<'_>| {
        !global_slots.contains_key(&slot.number)
            || slot.tasks.iter().all(|task| task.node_condition == NodeCondition::Gone)
    };
    slots.iter().filter(is_gone).map(|slot| slot.number).collect()
}

pub(super) fn missing_slot_numbers(used: &mut UsedSlotNumbers<'_>, slots: &GlobalSlots) -> (usize, Vec<u32>) {
    let open = slots.iter().filter(|(_, place)| **place == GlobalSlot::Eligible).map(|(number, _)| *number);
    let mut missing: Vec<u32> = open.filter(|number| !used.is_used(*number)).collect();
    let count = missing.len();
    missing.truncate(super::MAX_CREATED_TASKS);
    (count, missing)
}
