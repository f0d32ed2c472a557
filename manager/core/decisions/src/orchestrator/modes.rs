//! Service modes, which determine a service's slots and their nodes. Updates, restarts and placement are shared.

mod global;
pub(super) mod job;
mod replicated;

use std::collections::BTreeSet;
use std::iter::Peekable;

use swarm_model::{ServiceMode, UpdateOrder};

use super::plan_builder::PlanBuilder;
use super::slot::{NewTaskParams, Slot};
use super::target_spec::TargetSpec;
use super::{ServiceInput, StatusReason};

/// The maximum number of tasks that one plan creates. Processing them takes about 50 ms, during which no heartbeat is
/// sent. A lower limit would send each of many nodes one message per task.
const MAX_CREATED_TASKS: usize = 4_096;

/// Removes the surplus slots and their task history.
pub(super) fn drop_surplus_slots(
    slots: &mut Vec<Slot<'_>>,
    input: &ServiceInput<'_>,
    builder: &mut PlanBuilder<'_>,
) {
    let dropped = match input.service.spec.mode {
        ServiceMode::Replicated { replicas } => replicated::surplus_slots(slots, replicas, input, builder),
        ServiceMode::Global => global::surplus_slots(slots, &input.global_slots),
        ServiceMode::ReplicatedJob { completions, .. } => {
            slots.iter().map(|slot| slot.number).filter(|number| *number > completions).collect()
        }
        ServiceMode::GlobalJob => {
            let mut surplus = global::surplus_slots(slots, &input.global_slots);
            // Completed slots are kept, so that their work still counts.
            let done = slots.iter().filter(|slot| slot.has_completed()).map(|slot| slot.number);
            let done: BTreeSet<u32> = done.collect();
            surplus.retain(|number| !done.contains(number));
            surplus
        }
    };
    slots.retain(|slot| {
        let drop = dropped.contains(&slot.number);
        if drop {
            for task in &slot.tasks {
                task.remove(input.service, builder);
            }
        }
        !drop
    });
}

pub(super) struct MissingSlots {
    pub count: usize,
    /// The numbers of the first missing slots, at most as many as one plan creates.
    numbers: Vec<u32>,
}

/// Returns the slots that must be created. `slots`, `clean` and `input.clean_slots` are those that exist.
pub(super) fn missing_slots(slots: &[Slot<'_>], clean: &[u32], input: &ServiceInput<'_>) -> MissingSlots {
    let mut used = UsedSlotNumbers::new(slots, clean, input.clean_slots);
    let (count, numbers) = match input.service.spec.mode {
        ServiceMode::Replicated { replicas } => {
            replicated::missing_slot_numbers(&mut used, replicas, &input.service.spec)
        }
        ServiceMode::Global | ServiceMode::GlobalJob => {
            global::missing_slot_numbers(&mut used, &input.global_slots)
        }
        ServiceMode::ReplicatedJob { completions, .. } => {
            let free = (1..=completions).filter(|number| !used.is_used(*number));
            let count =
                (completions as usize).saturating_sub(slots.len() + clean.len() + input.clean_slots.len());
            (count, free.take(count.min(MAX_CREATED_TASKS)).collect())
        }
    };
    MissingSlots { count, numbers }
}

/// The slot numbers in use. They must be queried in ascending order.
struct UsedSlotNumbers<'a> {
    numbers: Peekable<std::vec::IntoIter<u32>>,
    skipped_slots: Peekable<std::collections::btree_set::Iter<'a, u32>>,
}

impl<'a> UsedSlotNumbers<'a> {
    fn new(slots: &[Slot<'_>], clean: &[u32], skipped: &'a BTreeSet<u32>) -> Self {
        let mut numbers: Vec<u32> =
            slots.iter().map(|slot| slot.number).chain(clean.iter().copied()).collect();
        numbers.sort_unstable();
        Self { numbers: numbers.into_iter().peekable(), skipped_slots: skipped.iter().peekable() }
    }

    fn count(&self) -> usize {
        self.numbers.len() + self.skipped_slots.len()
    }

    fn highest(&self) -> u32 {
        self.numbers.clone().next_back().max(self.skipped_slots.clone().next_back().copied()).unwrap_or(0)
    }

    /// Whether a slot has this number. `number` must not be lower than in the previous call.
    fn is_used(&mut self, number: u32) -> bool {
        while self.numbers.next_if(|used| *used < number).is_some() {}
        while self.skipped_slots.next_if(|used| **used < number).is_some() {}
        self.numbers.peek() == Some(&number) || self.skipped_slots.peek() == Some(&&number)
    }
}

pub(super) fn create_slots(
    slots: &mut Vec<Slot<'_>>,
    missing: MissingSlots,
    target: &TargetSpec<'_>,
    builder: &mut PlanBuilder<'_>,
) {
    let later = missing.count - missing.numbers.len();
    if later > 0 {
        builder.request_next_plan();
        builder
            .add_reason(StatusReason::CreationContinues { slots: u32::try_from(later).unwrap_or(u32::MAX) });
    }
    let revision = target.revision_of_new_slots();
    for number in missing.numbers {
        let mut slot = Slot { number, tasks: Vec::new() };
        slot.replace_tasks(builder, None, NewTaskParams::first_attempt(revision), UpdateOrder::StartFirst);
        slots.push(slot);
    }
}
