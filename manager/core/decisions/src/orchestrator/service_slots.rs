//! Groups a service's tasks into dirty slots, which need a decision, clean slots, and tasks that are being removed.

use std::collections::BTreeSet;

use swarm_model::DesiredState;

use super::clean_slots::{is_clean, may_skip_clean_slots};
use super::slot::Slot;
use super::slot_task::SlotTask;
use super::{ServiceInput, TaskInput};

pub(super) struct ServiceSlots<'a> {
    /// The slots that need a decision, ordered by number.
    pub dirty_slots: Vec<Slot<'a>>,
    /// The sorted numbers of the slots that need no decision. In a large service, nearly all slots are clean.
    pub clean_slots: Vec<u32>,
    /// The tasks that are being removed. They no longer occupy a slot.
    pub removing_tasks: Vec<SlotTask<'a>>,
    /// The numbers of the slots that the tasks in `removing_tasks` occupied.
    pub vacated_slots: BTreeSet<u32>,
}

pub(super) fn group_by_slot<'a>(input: &ServiceInput<'a>) -> ServiceSlots<'a> {
    let mut by_slot: Vec<(u32, &TaskInput<'a>)> = Vec::with_capacity(input.tasks.len());
    let mut removing: Vec<(u32, SlotTask<'a>)> = Vec::new();
    for task in &input.tasks {
        if task.task.desired == DesiredState::Remove {
            removing.push((task.task.slot, SlotTask::from_input(task, input.service)));
        } else {
            by_slot.push((task.task.slot, task));
        }
    }
    removing.sort_by_cached_key(|(slot, task)| (*slot, task.age_sort_key()));
    by_slot.sort_by_key(|(slot, _)| *slot);
    let all = || by_slot.chunk_by(|(one, _), (other, _)| one == other);
    let may_be_clean =
        may_skip_clean_slots(input.service, input.removed, input.clean_slots.len() + all().count());
    let (mut dirty_slots, mut clean_slots) = (Vec::new(), Vec::new());
    for tasks in all() {
        let number = tasks[0].0;
        if may_be_clean && is_clean(tasks.iter().map(|(_, task)| *task), input.service) {
            clean_slots.push(number);
        } else {
            let mut tasks: Vec<_> =
                tasks.iter().map(|(_, task)| SlotTask::from_input(task, input.service)).collect();
            tasks.sort_by_key(SlotTask::age_sort_key);
            dirty_slots.push(Slot { number, tasks });
        }
    }
    let vacated_slots: BTreeSet<u32> = removing.iter().map(|(slot, _)| *slot).collect();
    let removing_tasks = removing.into_iter().map(|(_, task)| task).collect();
    ServiceSlots { dirty_slots, clean_slots, removing_tasks, vacated_slots }
}
