//! Keeps the last old task of a start-first update running until the new version is judged by its requests.

use std::time::Duration;

use swarm_model::{TaskId, Timestamp, UpdateOrder};

use super::plan_builder::PlanBuilder;
use super::request_check::{RequestVerdict, has_visitors};
use super::slot::Slot;
use super::slot_task::SlotTask;
use super::target_spec::{TargetSpec, UpdatePhase};

/// An old task that takes longer to stop is assumed to have closed its connections.
const MAX_STOP_WAIT: Duration = Duration::from_secs(15);

/// Returns the old task that stays beside its running replacement. `new_since` is the start of the first new task.
pub(super) fn standby_task(
    slots: &[Slot<'_>],
    target: &TargetSpec<'_>,
    verdict: &RequestVerdict,
    new_since: Timestamp,
    builder: &mut PlanBuilder<'_>,
) -> Option<TaskId> {
    let trial =
        builder.trial.filter(|it| !it.forbids_standby && target.update_order() == UpdateOrder::StartFirst)?;
    let mut old = slots.iter().filter_map(|slot| {
        Some((slot, slot.outdated_task(target).filter(|it| it.is_running() && !it.is_bad)?))
    });
    let (slot, task) = old.next_back().filter(|_| old.all(|(slot, _)| is_replaced(slot, target)))?;
    // An operator who pauses the service does not expect another container to serve.
    let new = slot.current_task(target).filter(|it| !it.observed.is_some_and(|it| it.status.is_paused))?;
    let replaced_at = new.running_since()?;
    // A front end's responses are those of both versions until the last replica is replaced.
    let since = if trial.fronts.is_empty() { new_since } else { replaced_at.max(trial.judged_from) };
    let is_unjudged = *verdict != RequestVerdict::NoObjection
        || target.phase() == UpdatePhase::Updating
            && has_visitors(builder)
            && !builder.is_due(since + target.service.spec.update.monitor);
    is_unjudged.then_some(task.id)
}

pub(super) fn is_replaced(slot: &Slot<'_>, target: &TargetSpec<'_>) -> bool {
    slot.current_task(target).is_some_and(SlotTask::is_running)
}

/// Whether the new tasks have yet to be monitored alone. A front end keeps its connections to the old tasks for as long
/// as they run, so its successes until then prove nothing.
pub(super) fn awaits_reconnections(
    slots: &[Slot<'_>],
    target: &TargetSpec<'_>,
    builder: &mut PlanBuilder<'_>,
) -> bool {
    let monitor = target.service.spec.update.monitor;
    let has_fronts = builder.trial.is_some_and(|it| !it.fronts.is_empty());
    if !has_fronts || monitor.is_zero() || target.phase() != UpdatePhase::Updating || !has_visitors(builder) {
        return false;
    }
    let slots = slots.iter().filter(|it| is_replaced(it, target));
    let mut old = slots.flat_map(|it| &it.tasks).filter(|it| !target.is_current(it.revision));
    old.any(|task| {
        let limit = task.desired_since + MAX_STOP_WAIT;
        task.is_live()
            || !builder.is_due(task.outcome.as_ref().map_or(limit, |it| it.at.min(limit)) + monitor)
    })
}
