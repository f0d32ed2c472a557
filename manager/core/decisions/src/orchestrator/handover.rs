//! Keeps an old task running until its replacement's image is on the replacement's node.
//!
//! A placed replacement is prepared on its node. If it can be placed only after the old task has exited, the old task's
//! node pulls the image, and the leader shows that pull's status as the replacement's.

use swarm_model::{DesiredState, TaskId, TaskState, UpdateOrder};

use super::plan_builder::PlanBuilder;
use super::slot::{NewTaskParams, Slot};
use super::slot_task::SlotTask;
use super::target_spec::{TargetSpec, UpdatePhase};
use super::{NodeCondition, SpareCapacity, StatusReason};

/// Adds a replacement task and stops the slot's other tasks, except `keep` or the old task that still serves.
pub(super) fn replace(
    slot: &mut Slot<'_>,
    keep: Option<TaskId>,
    params: NewTaskParams,
    target: &TargetSpec<'_>,
    builder: &mut PlanBuilder<'_>,
) {
    let old = replaceable_old_task(slot, target).filter(|_| target.is_current(params.revision));
    let old = old.filter(|old| old.is_running() || keep.is_none()).map(|old| old.id);
    match (target.update_order(), old) {
        (UpdateOrder::StopFirst, Some(old)) => {
            slot.stop_where(builder, |task| task.id != old);
            slot.add_task(builder, DesiredState::Ready, params);
        }
        (order, _) => slot.replace_tasks(builder, keep.or(old), params, order),
    }
}

pub(super) fn task_to_keep(
    slot: &Slot<'_>,
    target: &TargetSpec<'_>,
    builder: &PlanBuilder<'_>,
) -> Option<TaskId> {
    let old = replaceable_old_task(slot, target)?;
    let waits_for_dependency =
        builder.dependency_waits.start_blocker.is_some() && target.phase() == UpdatePhase::Updating;
    let can_take_over = |new: &SlotTask<'_>| {
        has_image(new)
            && (new.node_condition != NodeCondition::Unplaced || blocks_replacement(old, target))
            && (new.desired == DesiredState::Running || !waits_for_dependency)
    };
    (!slot.current_task(target).is_some_and(can_take_over)).then_some(old.id)
}

/// Cancels a replacement that has not started yet, because a paused update must not stop another old task.
pub(super) fn cancel_if_paused(slot: &mut Slot<'_>, target: &TargetSpec<'_>, builder: &mut PlanBuilder<'_>) {
    if target.is_paused() && replaceable_old_task(slot, target).is_some() {
        slot.stop_where(builder, |it| it.desired == DesiredState::Ready && target.is_current(it.revision));
    }
}

/// Requests the image pull for an unplaced replacement, and reports what the old task waits for.
pub(super) fn await_image(slot: &Slot<'_>, target: &TargetSpec<'_>, builder: &mut PlanBuilder<'_>) {
    let (Some(old), Some(new)) = (replaceable_old_task(slot, target), slot.current_task(target)) else {
        return;
    };
    let is_unplaced = new.node_condition == NodeCondition::Unplaced;
    if has_image(new) {
        if let Some(dependency) = builder
            .dependency_waits
            .start_blocker
            .clone()
            .filter(|_| task_to_keep(slot, target, builder).is_some())
        {
            builder.add_reason(StatusReason::WaitsForDependency { slot: slot.number, dependency });
        }
    } else if let Some(node) = old.node.filter(|_| is_unplaced && blocks_replacement(old, target)) {
        builder.pull_image(new.id, node);
        builder.add_reason(StatusReason::PullsImage { slot: slot.number });
    }
}

/// Returns the slot's old-spec task that may keep running until it is replaced. Always `None` for a job.
fn replaceable_old_task<'s, 'a>(slot: &'s Slot<'a>, target: &TargetSpec<'_>) -> Option<&'s SlotTask<'a>> {
    let outdated = slot
        .live_tasks()
        .filter(|it| it.may_be_running() && !it.must_leave_node() && !target.is_current(it.revision));
    let newest = outdated.max_by_key(|it| it.keep_sort_key());
    newest.filter(|_| !target.service.spec.mode.is_job())
}

fn has_image(task: &SlotTask<'_>) -> bool {
    task.observed.is_some_and(|it| it.status.state >= TaskState::Ready)
}

/// Whether the replacement can be placed after `old` has exited, but not before.
fn blocks_replacement(old: &SlotTask<'_>, target: &TargetSpec<'_>) -> bool {
    match old.capacity {
        SpareCapacity::AfterStop => true,
        SpareCapacity::Enough => target.service.spec.has_static_address(),
        SpareCapacity::NoneOnThisNode | SpareCapacity::NoneOnAnyNode => false,
    }
}
