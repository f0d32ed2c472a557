//! Reconciles each slot independently: keeps one task that should run, and stops those no longer needed.

use std::time::Duration;

use swarm_model::{DesiredState, TaskId, UpdateOrder};

use super::plan_builder::PlanBuilder;
use super::restart::{self, RestartDecision, should_retry};
use super::slot::{NewTaskParams, Slot};
use super::slot_task::SlotTask;
use super::target_spec::TargetSpec;
use super::{
    DataLocation, NodeCondition, PrimaryState, StatusReason, UnmetDependency, handover, readiness, sidecars,
    update,
};

/// How long after its grace period a stopping task counts as stuck in the kernel or the agent. Its replacement then
/// starts anyway, unless the two would conflict over a volume or a port.
const STUCK_STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a restarted replica waits for its dependencies, so that a broken one cannot keep it down forever.
const MAX_DEPENDENCY_WAIT: Duration = Duration::from_secs(5 * 60);

/// Reconciles every slot, and returns the indices of the slots that must leave their node.
pub(super) fn reconcile_slots(
    slots: &mut [Slot<'_>],
    target: &TargetSpec<'_>,
    standby: Option<TaskId>,
    builder: &mut PlanBuilder<'_>,
) -> Vec<usize> {
    let mut leaving = Vec::new();
    let mut allowed_stops = update::allowed_stops(slots, target, builder.now);
    for (at, slot) in slots.iter_mut().enumerate() {
        if slot.has_unknown_node() {
            builder.add_reason(StatusReason::NodeUnknown { slot: slot.number });
            continue;
        }
        if slot.is_blocked_on_node(&target.service) {
            let is_bound = slot.tasks.iter().any(|task| task.is_node_bound);
            let slot = slot.number;
            builder.add_reason(if is_bound {
                StatusReason::NodeDown { slot }
            } else {
                StatusReason::DataOnLostNode { slot }
            });
        }
        match reconcile_slot(slot, target, standby, &mut allowed_stops, builder) {
            SlotDecision::Stays => {}
            SlotDecision::MustLeave => leaving.push(at),
        }
    }
    leaving
}

enum SlotDecision {
    Stays,
    /// The slot's task runs on a node that it must leave, and has no replacement yet.
    MustLeave,
}

fn reconcile_slot(
    slot: &mut Slot<'_>,
    target: &TargetSpec<'_>,
    standby: Option<TaskId>,
    allowed_stops: &mut usize,
    builder: &mut PlanBuilder<'_>,
) -> SlotDecision {
    handover::cancel_if_paused(slot, target, builder);
    let restarted = readiness::restart_old_version(slot, target, builder);
    // Until the up-to-date task runs, an old task keeps serving, unless it uses data that the new task needs.
    if let Some(current) = slot.current_task(target) {
        let (id, node, runs) = (current.id, current.node, current.is_running());
        let kept = handover::task_to_keep(slot, target, builder);
        let has_its_data = |task: &SlotTask<'_>| {
            task.node == node && task.data_location == DataLocation::Here && node.is_some()
        };
        slot.stop_where(builder, |task| {
            task.id != id
                && ![restarted, standby].contains(&Some(task.id))
                && (runs || !task.may_be_running() || has_its_data(task) && Some(task.id) != kept)
        });
        update::stop_old_task_for_capacity(slot, target, allowed_stops, builder);
        return SlotDecision::Stays;
    }
    if let Some(outdated) = slot.outdated_task(target) {
        let (id, runs) = (outdated.id, outdated.is_running());
        // Stop surplus tasks, including new ones on a node that they must leave. Those are recreated elsewhere.
        let leaves = |task: &SlotTask<'_>| task.must_leave_node() && !should_retry(task, target);
        let surplus =
            |task: &SlotTask<'_>| task.id != id && (leaves(task) || !target.is_current(task.revision));
        slot.stop_where(builder, |task| surplus(task) && (runs || !task.may_be_running()));
    }
    let Some(at) = slot.deciding_task_index(target) else {
        let ended = slot.tasks.last().map_or(target.revision(), |task| task.revision);
        let params = NewTaskParams::first_attempt(slot.replacement_revision(ended, target));
        slot.replace_tasks(builder, None, params, target.update_order());
        return SlotDecision::Stays;
    };
    let deciding = &slot.tasks[at];
    let (id, live) = (deciding.id, deciding.is_live());
    if live && !deciding.must_leave_node() {
        // The task runs an outdated spec, and the update has not reached it.
        if slot.may_have_missed_update(target) && update::has_capacity(slot, target, builder) {
            update::start_slot_update(slot, target, builder);
        }
        return SlotDecision::Stays;
    }
    if deciding.is_running() {
        return SlotDecision::MustLeave;
    }
    if slot.outdated_task(target).is_some() && !should_retry(deciding, target) {
        slot.stop_where(builder, |task| task.id == id);
    } else if live {
        let params = NewTaskParams {
            revision: slot.replacement_revision(deciding.revision, target),
            restarts: restart::consecutive_restarts(deciding, builder.now),
            not_before: deciding.not_before.filter(|time| *time > builder.now),
        };
        handover::replace(slot, slot.serving_task(target), params, target, builder);
    } else {
        restart_slot(slot, at, target, builder);
    }
    SlotDecision::Stays
}

fn restart_slot(slot: &mut Slot<'_>, at: usize, target: &TargetSpec<'_>, builder: &mut PlanBuilder<'_>) {
    let ended = &slot.tasks[at];
    match restart::decide_for_slot(slot, at, target) {
        RestartDecision::Retry { at, .. } if !builder.is_due(at) => {
            builder.add_reason(StatusReason::RetryDelayed { slot: slot.number });
        }
        RestartDecision::Restart { restarts, not_before }
        | RestartDecision::Retry { restarts, not_before, .. } => {
            let params = NewTaskParams {
                revision: slot.replacement_revision(ended.revision, target),
                restarts,
                not_before: not_before.filter(|time| *time > builder.now),
            };
            handover::replace(slot, slot.serving_task(target), params, target, builder);
        }
        RestartDecision::Exhausted { restarts } => {
            builder.add_reason(StatusReason::RestartsExhausted { slot: slot.number, restarts });
        }
        // A job's task is expected to complete, so there is nothing to report.
        RestartDecision::NoRestart if target.service.spec.mode.is_job() && slot.has_completed() => {}
        RestartDecision::NoRestart => builder.add_reason(StatusReason::Exited { slot: slot.number }),
    }
}

/// Starts prepared tasks once their delay is over, their dependencies are met and any stop-first old task has exited.
pub(super) fn start_prepared_tasks(
    slot: &mut Slot<'_>,
    target: &TargetSpec<'_>,
    builder: &mut PlanBuilder<'_>,
) {
    if slot.has_unknown_node() {
        return;
    }
    handover::await_image(slot, target, builder);
    let stopping = match target.update_order() {
        UpdateOrder::StopFirst if handover::task_to_keep(slot, target, builder).is_some() => return,
        UpdateOrder::StopFirst => blocking_task(slot, target, builder),
        UpdateOrder::StartFirst => None,
    };
    let number = slot.number;
    // A job never counts as having run before, so each of its runs waits for dependencies without a time limit.
    let ran_before = !target.service.spec.mode.is_job() && slot.tasks.iter().any(SlotTask::has_run);
    let dependency = builder.dependency_waits.start_blocker.clone().filter(|_| !slot.has_running_task());
    let needs_node = slot.runs_without_its_data();
    let ready = |task: &&mut SlotTask<'_>| {
        let is_on_node = task.node.is_some() && task.observed.is_some();
        task.is_live() && task.desired == DesiredState::Ready && (is_on_node || !needs_node)
    };
    for task in slot.tasks.iter_mut().filter(ready) {
        if awaits_restart_delay(task, target, builder) {
            builder.add_reason(StatusReason::RestartDelayed { slot: number, restarts: task.restarts });
        } else if let Some(old) = stopping {
            builder.add_reason(StatusReason::WaitsForStop { slot: number, task: old });
        } else if let Some(dependency) = dependency.clone()
            && !(ran_before && builder.is_due(task.started_at() + MAX_DEPENDENCY_WAIT))
        {
            builder.add_reason(StatusReason::WaitsForDependency { slot: number, dependency });
        } else if matches!(task.primary_state, PrimaryState::Starting | PrimaryState::Exiting) {
            let primary = target.service.spec.primary_service().unwrap_or("another service");
            let reason = "the primary service's task is not running on this sidecar's node yet".to_owned();
            let dependency = UnmetDependency { service: primary.to_owned(), reason };
            builder.add_reason(StatusReason::WaitsForDependency { slot: number, dependency });
        } else if task.node_condition != NodeCondition::Unknown {
            task.advance_desired_state(DesiredState::Running, builder);
        }
    }
}

/// Returns a task that must exit before a prepared task may start. Also stops tasks that are still running because the
/// operator changed the order from start-first.
fn blocking_task(
    slot: &mut Slot<'_>,
    target: &TargetSpec<'_>,
    builder: &mut PlanBuilder<'_>,
) -> Option<TaskId> {
    let now = builder.now;
    let due = |task: &SlotTask<'_>| {
        task.desired == DesiredState::Ready && task.not_before.is_none_or(|time| time <= now)
    };
    if slot.live_tasks().any(due) {
        slot.stop_where(builder, |task| task.desired == DesiredState::Running && !task.may_overlap(target));
    }
    // Tasks on different nodes conflict only if they use shared storage.
    let conflicts = |old: &SlotTask<'_>| {
        target.service.spec.is_fenced()
            || slot.live_tasks().filter(|it| due(it)).any(|it| it.node == old.node)
    };
    let stopping = slot.tasks.iter().filter(|it| it.is_stopping() && !sidecars::is_disconnected(it));
    let mut blocking = stopping.filter(|task| {
        let stop_limit = target.service.task_spec(task.revision).map(|spec| spec.container.max_stop_time());
        let limit = stop_limit.unwrap_or_default() + STUCK_STOP_TIMEOUT;
        target.service.spec.replacement_conflicts() && conflicts(task)
            || !builder.is_due(task.desired_since + limit)
    });
    blocking.next().map(|task| task.id)
}

fn awaits_restart_delay(task: &SlotTask<'_>, target: &TargetSpec<'_>, builder: &mut PlanBuilder<'_>) -> bool {
    let Some(not_before) = task.not_before else { return false };
    // A start time beyond the longest possible delay means that an earlier leader's clock was ahead. Ignore it.
    let longest = restart::longest_delay(target.restart_policy(task.revision));
    not_before.since(builder.now) <= longest && !builder.is_due(not_before)
}
