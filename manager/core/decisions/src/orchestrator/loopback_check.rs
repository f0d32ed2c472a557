//! Judges an update whose new task has moved a port to localhost, where no other container reaches it.
//!
//! A port may move to localhost on purpose, so the update fails only if that port of the old version had clients.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_model::{TaskId, UpdateOrder};

use super::plan_builder::PlanBuilder;
use super::request_check::RequestVerdict;
use super::slot::Slot;
use super::slot_task::SlotTask;
use super::target_spec::{TargetSpec, UpdatePhase, has_same_tasks};

/// How long the task may take to open a reachable port, e.g. after a temporary server for its set-up.
const WAIT_WITHOUT_OLD_TASK: Duration = Duration::from_secs(15);
/// The wait while an old task serves. It outlasts the interval at which that task's agent looks for clients.
const WAIT_WITH_OLD_TASK: Duration = Duration::from_secs(35);

pub(super) fn judge(
    slots: &[Slot<'_>],
    target: &TargetSpec<'_>,
    builder: &mut PlanBuilder<'_>,
) -> RequestVerdict {
    let spec = &target.service.spec;
    let is_judged = matches!(target.phase(), UpdatePhase::Updating | UpdatePhase::UpdatePaused)
        && spec.checks_ports()
        && !spec.readiness.ignores_requests;
    let since = slots.iter().filter_map(|slot| unreachable_task(slot, target)?.running_since()).min();
    let Some((since, update)) = since.zip(target.update_status()).filter(|_| is_judged) else {
        return RequestVerdict::NoObjection;
    };
    let is_old = |task: &&SlotTask<'_>| has_same_tasks(&target.service, task.revision, update.from_revision);
    let old = || slots.iter().flat_map(|slot| &slot.tasks).filter(is_old);
    let moved = slots.iter().filter_map(|slot| unreachable_task(slot, target)?.observed);
    let moved = BTreeSet::from_iter(moved.flat_map(|it| it.status.loopback_ports()));
    let used_port = moved.into_iter().find(|port| old().any(|it| it.has_had_clients(*port)));
    let (had_clients, has_old_task) = (used_port.is_some(), old().any(|it| it.is_live() && it.is_running()));
    let wait = if spec.has_local_data() || had_clients && builder.trial.is_some_and(|it| it.is_migrating) {
        spec.readiness.timeout()
    } else if has_old_task {
        WAIT_WITH_OLD_TASK
    } else {
        WAIT_WITHOUT_OLD_TASK
    };
    if let Some(port) = used_port.filter(|_| builder.is_due(since + wait)) {
        RequestVerdict::Failed(format!(
            "the new version listens on port {port} only on localhost, but other containers connect to it; make it \
             listen on 0.0.0.0, or use --ready-ports=false or x-swarm.readiness.ports: false"
        ))
    } else if had_clients || has_old_task && !builder.is_due(since + WAIT_WITH_OLD_TASK) {
        RequestVerdict::Undecided
    } else {
        RequestVerdict::NoObjection
    }
}

/// Returns the old task of a start-first update that keeps serving beside its unreachable replacement.
pub(super) fn kept_task(slots: &[Slot<'_>], target: &TargetSpec<'_>) -> Option<TaskId> {
    let replaced = slots.iter().filter(|slot| unreachable_task(slot, target).is_some());
    let old = replaced.filter_map(|slot| slot.outdated_task(target)).find(|it| it.is_running())?;
    (target.update_order() == UpdateOrder::StartFirst).then_some(old.id)
}

fn unreachable_task<'s, 'a>(slot: &'s Slot<'a>, target: &TargetSpec<'_>) -> Option<&'s SlotTask<'a>> {
    slot.current_task(target).filter(|task| {
        target.is_of_update(task.revision) && task.observed.is_some_and(|it| it.status.has_loopback_port())
    })
}
