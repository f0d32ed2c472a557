//! The deadline for a new task to become ready, and the route ports that a running task must prove.

use std::time::Duration;

use swarm_model::{HealthState, UpdateOrder};

use super::attempt::Attempt;
use super::slot::Slot;
use super::target_spec::{Phase, Target};

/// Whether the task's agent will end its start-up by the health check's own limits, which may exceed the default deadline.
pub(super) fn has_own_deadline(attempt: &Attempt<'_>, target: &Target<'_>) -> bool {
    let is_limited = attempt
        .observed
        .is_some_and(|it| !it.status.awaits_ports() && it.status.health != Some(HealthState::Unhealthy));
    attempt.is_proving() && is_limited && target.service.spec.readiness.timeout.is_none()
}

/// Whether the update pauses instead of rolling back when this slot misses its deadline. The old task is gone, and the
/// new task may be migrating data or be the only replica.
pub(super) fn is_left_running(slot: &Slot<'_>, target: &Target<'_>) -> bool {
    let spec = &target.service.spec;
    let is_alone = spec.keeps_data() || spec.mode.slots() == Some(1);
    let is_new = |attempt: &Attempt<'_>| attempt.revision == target.revision() && attempt.is_proving();
    let was_stopped_first = target.order() == UpdateOrder::StopFirst || !slot.is_served();
    is_alone && was_stopped_first && slot.live().any(is_new)
}

/// The status message of a running task that does not listen on a route port that the update adds.
pub(super) fn closed_route_port<'a>(slot: &Slot<'a>, target: &Target<'_>) -> Option<&'a str> {
    let spec = &target.service.spec;
    if target.phase() != Phase::Updating || !spec.checks_ports() || spec.routes.is_empty() {
        return None;
    }
    let before = target.service.revisions.get(&target.update()?.from_revision)?.route_ports();
    let added = &spec.route_ports() - &before;
    let status = slot.holder(target).filter(|it| it.is_running())?.observed?.status;
    added.iter().any(|port| status.lacks_listener(*port)).then_some(status.message.as_str())
}

pub(crate) fn not_ready_reason(timeout: Duration, cause: &str) -> String {
    format!("the task is still not ready after {}: {cause}", spelled_out(timeout))
}

/// E.g. `10 minutes` or `90 seconds`.
pub(crate) fn spelled_out(duration: Duration) -> String {
    match duration.as_secs() {
        1 => "1 second".to_owned(),
        seconds if seconds > 60 && seconds % 60 == 0 => format!("{} minutes", seconds / 60),
        seconds => format!("{seconds} seconds"),
    }
}
