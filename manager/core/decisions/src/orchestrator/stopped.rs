//! Services whose lifecycle stops their tasks. The slots keep their history and data.
//!
//! An update makes no progress while the service is stopped.

use swarm_model::{DesiredState, Lifecycle, RestartCondition, SystemFields};

use super::plan_builder::PlanBuilder;
use super::slot::{NewTaskParams, Slot};
use super::slot_task::SlotTask;
use super::target_spec::TargetSpec;
use super::{ServiceInput, StatusReason, reaper};

pub(super) fn stop(
    slot: &mut Slot<'_>,
    target: &TargetSpec<'_>,
    lifecycle: Lifecycle,
    builder: &mut PlanBuilder<'_>,
) {
    slot.stop_where(builder, |_| true);
    // Mark exited tasks as stopped too, so that they do not block a later start. A job keeps its results, and a
    // wake runs no completed task again. The end of a hold starts only the tasks that the hold stopped.
    let spec = &target.service.spec;
    let has_exited = slot.tasks.last().is_some_and(|task| task.desired == DesiredState::Running);
    let has_completed = spec.task.restart.condition != RestartCondition::Any && slot.has_completed();
    let is_done = lifecycle != Lifecycle::Stopped && has_completed || lifecycle.awaits_data() && has_exited;
    if !spec.mode.is_job() && !is_done {
        for task in slot.tasks.iter_mut().filter(|task| task.desired < DesiredState::Shutdown) {
            task.advance_desired_state(DesiredState::Shutdown, builder);
        }
    }
    reaper::prune_task_history(slot, target, builder);
    if lifecycle != Lifecycle::Asleep {
        builder.add_reason(StatusReason::Stopped { slot: slot.number, lifecycle });
    }
}

/// Stops the slots that `docker stop` has named, and takes them out of `slots`.
pub(super) fn stop_single_slots(
    slots: &mut Vec<Slot<'_>>,
    input: &ServiceInput<'_>,
    builder: &mut PlanBuilder<'_>,
) {
    let numbers = input.service.spec.labels.stopped_slots();
    for mut slot in slots.extract_if(.., |it| numbers.contains(&it.number)) {
        let target = TargetSpec::new(input.service, &input.global_slots, std::iter::empty());
        stop(&mut slot, &target, Lifecycle::Stopped, builder);
    }
}

/// Creates a task for a stopped slot. A pending update applies to all stopped slots at once, because none serves.
pub(super) fn start(slot: &mut Slot<'_>, target: &TargetSpec<'_>, builder: &mut PlanBuilder<'_>) {
    let was_stopped = |task: &SlotTask<'_>| {
        task.desired >= DesiredState::Shutdown && task.desired_since < target.service.desired_since()
    };
    if !slot.tasks.is_empty() && slot.tasks.iter().all(was_stopped) {
        let params = NewTaskParams::first_attempt(target.revision_of_new_slots());
        slot.replace_tasks(builder, None, params, target.update_order());
    }
}
