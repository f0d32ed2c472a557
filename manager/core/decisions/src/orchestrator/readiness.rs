//! Handles tasks that are not ready during an update: the deadline, required ports, and restarts of the old version.
//! The agent decides whether a task is ready.

use std::time::Duration;

use swarm_model::units::{Precision, duration_in_words};
use swarm_model::{DesiredState, HealthState, Route, TaskId, UpdateOrder};

use super::NodeCondition;
use super::plan_builder::PlanBuilder;
use super::restart::{self, RestartDecision};
use super::slot::{NewTaskParams, Slot};
use super::slot_task::SlotTask;
use super::target_spec::{TargetSpec, UpdatePhase};

/// How long a task may take to reopen a port, e.g. when it replaces a start-up page with its real server. The old task
/// has stopped, so clients wait meanwhile.
const PORT_REOPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether the agent limits the task's start-up time, so that the update's deadline does not apply.
pub(super) fn has_agent_deadline(task: &SlotTask<'_>, target: &TargetSpec<'_>) -> bool {
    let is_limited = task
        .observed
        .is_some_and(|it| !it.status.awaits_ports() && it.status.health != Some(HealthState::Unhealthy));
    let awaits_expected = task.observed.is_some_and(|it| it.status.awaits_expected_ports());
    task.awaits_readiness()
        && (awaits_expected || is_limited && target.service.spec.readiness.timeout.is_none())
}

/// Whether the update pauses instead of rolling back when this slot misses its deadline. The old task is gone, and the
/// new task may be migrating data or be the only replica.
pub(super) fn pauses_on_timeout(slot: &Slot<'_>, target: &TargetSpec<'_>) -> bool {
    let spec = &target.service.spec;
    let is_alone = spec.has_local_data() || spec.mode.slot_count() == Some(1);
    let is_new = |task: &SlotTask<'_>| target.is_of_update(task.revision) && task.awaits_readiness();
    is_alone && target.update_order() == UpdateOrder::StopFirst && slot.live_tasks().any(is_new)
}

/// Restarts the old version if its task ends during a start-first update whose new task waits for a port. Returns the
/// restarted task, which must be kept until the new task is ready.
pub(super) fn restart_old_version(
    slot: &mut Slot<'_>,
    target: &TargetSpec<'_>,
    builder: &mut PlanBuilder<'_>,
) -> Option<TaskId> {
    let is_start_first =
        target.phase() == UpdatePhase::Updating && target.update_order() == UpdateOrder::StartFirst;
    let new = slot.current_task(target).filter(|new| is_start_first && new.awaits_readiness())?;
    let index =
        slot.tasks.iter().rposition(|it| target.keeps_revision(it.revision) && !it.is_superseded())?;
    let old = &slot.tasks[index];
    if old.is_live() {
        return (index > slot.tasks.iter().position(|it| it.id == new.id)? && !old.must_leave_node())
            .then_some(old.id);
    }
    // The update itself has stopped a task of the slot, e.g. because the new task needed its resources.
    let was_replaced =
        slot.tasks[index..].iter().any(|it| it.is_superseded() && !target.is_current(it.revision));
    let status = new.observed?.status;
    if was_replaced || !(status.awaits_ports() || status.awaits_expected_ports()) {
        return None;
    }
    let revision = old.revision;
    let decision =
        restart::decide_restart(target.restart_policy(revision), &slot.tasks[..=index], old.restarts);
    let RestartDecision::Restart { restarts, not_before } = decision else { return None };
    let not_before = not_before.filter(|time| *time > builder.now);
    let desired = if not_before.is_some() { DesiredState::Ready } else { DesiredState::Running };
    slot.add_task(builder, desired, NewTaskParams { revision, restarts, not_before });
    slot.tasks.last().map(|it| it.id)
}

/// Returns a reason if the update adds a route port on which a task that is not replaced does not listen yet.
pub(super) fn missing_route_port_reason<'a>(slot: &Slot<'a>, target: &TargetSpec<'_>) -> Option<&'a str> {
    let spec = &target.service.spec;
    if target.phase() != UpdatePhase::Updating || !spec.checks_ports() || spec.routes.is_empty() {
        return None;
    }
    let before = target.service.revisions.get(&target.update_status()?.from_revision)?;
    let added = &spec.route_ports() - &before.route_ports();
    let current = slot.current_task(target);
    if added.is_empty() || current.is_some_and(|it| it.node_condition == NodeCondition::Unplaced) {
        return None;
    }
    let Some(observed) = current.filter(|it| it.is_running()).and_then(|it| it.observed) else {
        return Some("no task is running");
    };
    let status = observed.status;
    // The agent waives a new port whenever another route works, also if the route worked at its previous port.
    let worked = |route: &Route| {
        let mut old = before.routes.iter().filter(|it| it.has_backends() && it.has_same_address(route));
        old.any(|old| !status.lacks_listener(old.port))
    };
    let is_missing = |route: &Route| {
        status.needs_listener(route.port) || status.lacks_listener(route.port) && worked(route)
    };
    spec.routes.iter().any(|it| added.contains(&it.port) && is_missing(it)).then_some(&status.message)
}

/// Returns the status message of a new task that lacks a required port, and its time limit to open the port. The task
/// has closed the port again, or it has sidecars and could not be checked earlier.
pub(super) fn missing_port_status<'a>(
    slot: &Slot<'a>,
    target: &TargetSpec<'_>,
) -> Option<(&'a str, Duration)> {
    let is_unfinished = matches!(target.phase(), UpdatePhase::Updating | UpdatePhase::UpdatePaused);
    let status = slot.current_task(target).filter(|_| is_unfinished)?.observed?.status;
    let ports = status.ports.as_ref().filter(|_| status.has_missing_port())?;
    let timeout = target.service.spec.readiness.timeout();
    let has_closed =
        ports.missing_ports.is_subset(&ports.open_ports) && !target.service.spec.has_local_data();
    Some((&status.message, if has_closed { timeout.min(PORT_REOPEN_TIMEOUT) } else { timeout }))
}

pub fn not_ready_reason(timeout: Duration, cause: &str) -> String {
    format!("the task is still not ready after {}: {cause}", duration_in_words(timeout, Precision::Exact))
}
