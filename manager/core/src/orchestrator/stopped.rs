//! Stopped and asleep services: their tasks stop without replacement, and their slots keep their history and data.
//!
//! An update makes no progress while the service is stopped.

use swarm_model::{DesiredState, RestartCondition};

use super::plan_builder::PlanBuilder;
use super::slot::{NewTaskParams, Slot};
use super::slot_task::SlotTask;
use super::target_spec::TargetSpec;
use super::{StatusReason, reaper};

pub(super) fn stop(slot: &mut Slot<'_>, target: &TargetSpec<'_>, builder: &mut PlanBuilder<'_>) {
    slot.stop_where(builder, |_| true);
    // Mark exited tasks as stopped too, so that they do not block a later start. A job keeps its results, and a
    // wake runs no completed task again.
    let (spec, is_asleep) = (&target.service.spec, target.service.is_asleep());
    let is_done = is_asleep && spec.task.restart.condition != RestartCondition::Any && slot.has_completed();
    if !spec.mode.is_job() && !is_done {
        for task in slot.tasks.iter_mut().filter(|task| task.desired < DesiredState::Shutdown) {
            task.advance_desired_state(DesiredState::Shutdown, builder);
        }
    }
    reaper::prune_task_history(slot, target, builder);
    if !is_asleep {
        builder.add_reason(StatusReason::Stopped { slot: slot.number });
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
