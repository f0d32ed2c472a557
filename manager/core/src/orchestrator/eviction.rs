//! Evictions: tasks leave nodes that are drained, that they no longer fit or where they crowd, one replacement running before
//! one stops.

use std::time::Duration;

use swarm_model::{TaskId, Timestamp, UpdateOrder};

use super::attempt::Attempt;
use super::plan_builder::PlanBuilder;
use super::slot::{Beginning, Slot};
use super::target_spec::Target;
use super::{NodeCondition, Remark, restart};

/// Slots of one service that leave their nodes at the same time, so that a drain does not double a service.
const PARALLELISM: usize = 5;
/// A task whose replacement does not run after this long is stopped all the same where its node is drained: it gets empty.
/// Elsewhere it goes on until there is room for another.
const DEADLINE: Duration = Duration::from_secs(10 * 60);

/// Creates replacements for the next slots in turn, of those at the positions `leaving`, which have none yet.
pub(super) fn evict(
    slots: &mut [Slot<'_>],
    leaving: &[usize],
    target: &Target<'_>,
    builder: &mut PlanBuilder<'_>,
) {
    if leaving.is_empty() {
        return;
    }
    let others = slots.iter().enumerate().filter(|(at, _)| leaving.binary_search(at).is_err());
    let in_progress = others.filter(|(_, slot)| !slot.is_frozen() && is_under_way(slot, target)).count();
    let turn = PARALLELISM.saturating_sub(in_progress).min(leaving.len());
    let (now, later) = leaving.split_at(turn);
    for at in now {
        let slot = &mut slots[*at];
        let Some(old) = slot.live().rfind(|attempt| attempt.is_running()) else { continue };
        let revision = slot.successor_revision(old.revision, target);
        let beginning =
            Beginning { revision, restarts: restart::in_a_row(old, builder.now), not_before: None };
        match slot.serving(target) {
            keep @ Some(_) => slot.replace(builder, keep, beginning, UpdateOrder::StartFirst),
            // Its data stays, and so does its successor: it waits for the node.
            None => slot.replace(builder, None, beginning, UpdateOrder::StopFirst),
        }
    }
    if !later.is_empty() {
        builder.remark(Remark::EvictionQueued { slots: u32::try_from(later.len()).unwrap_or(u32::MAX) });
    }
}

/// Stops what runs where it must not stay, if its replacement had its time. Before anything else is decided: the slot may
/// be out of service from here on.
pub(super) fn enforce_deadline(slot: &mut Slot<'_>, target: &Target<'_>, builder: &mut PlanBuilder<'_>) {
    let drained = |attempt: &Attempt<'_>| attempt.condition == NodeCondition::Draining;
    if let Some((old, since)) = under_way(slot, target)
        && !slot.is_frozen()
        && slot.attempts.iter().any(|attempt| attempt.id == old && drained(attempt))
        && builder.is_overdue(since, DEADLINE.max(target.service.spec.readiness.timeout()))
    {
        slot.stop_where(builder, |attempt| attempt.id == old);
    }
}

/// Whether a task of the slot runs where it must not stay while its replacement is on the way.
fn is_under_way(slot: &Slot<'_>, target: &Target<'_>) -> bool {
    under_way(slot, target).is_some()
}

/// The task that is to leave, and since when it is being replaced.
fn under_way(slot: &Slot<'_>, target: &Target<'_>) -> Option<(TaskId, Timestamp)> {
    let leaves = |attempt: &Attempt<'_>| attempt.is_live() && attempt.must_leave() && attempt.is_running();
    let at = slot.attempts.iter().position(leaves)?;
    let old = &slot.attempts[at];
    let replaces = |attempt: &&Attempt<'_>| {
        !attempt.is_superseded() && (attempt.revision == old.revision || target.is_current(attempt.revision))
    };
    let first = slot.attempts[at + 1..].iter().find(replaces)?;
    Some((old.id, first.created_at))
}
