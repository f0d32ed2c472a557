//! Decides when a release that was rolled back for its failed requests gets one more try: see [`SecondTry`].

use std::time::Duration;

use swarm_model::{
    SecondTry, Service, Stack, StackState, Task, TaskState, Timestamp, UpdateState, UpdateStatus,
};

use super::release_trials::is_front;
use crate::observed::ObservedState;
use crate::orchestrator::{is_equivalent, newest_per_slot};
use crate::store::Store;

/// A failure that starts later after the rollback probably has another cause.
const RETRY_WINDOW: Duration = Duration::from_mins(10);
/// A running database may still replay its log, and its clients must reconnect.
const WARM_UP_TIME: Duration = Duration::from_secs(10);
const FAILURE_PERIOD: Duration = Duration::from_secs(5);

pub(super) fn is_due_for_stack(stack: &Stack, observed: &ObservedState, store: &Store) -> bool {
    let (status, mut services) = (&stack.status, store.services_of_stack(stack));
    let is_allowed = matches!(status.state, StackState::RolledBack | StackState::Failed)
        && status.second_try == Some(SecondTry::Allowed);
    let Some(release) = stack.revisions.get(&stack.revision.saturating_sub(1)).filter(|_| is_allowed) else {
        return false;
    };
    let mut updates = services.clone().filter_map(|it| it.update.as_ref());
    let restored_at = updates.clone().filter_map(|it| it.completed_at).fold(status.since, Timestamp::max);
    // An operator who has changed a service since has taken over.
    updates.all(|it| it.started_at <= stack.updated_at)
        && services.any(|front| fails_too(front, release.at, restored_at, observed, store))
}

/// Returns the status of the second try of a service that was rolled back without its stack.
pub(super) fn status_for_service(
    service: &Service,
    observed: &ObservedState,
    store: &Store,
    now: Timestamp,
) -> Option<UpdateStatus> {
    let rollback = service.update.as_ref().filter(|it| {
        matches!(it.state, UpdateState::RollbackCompleted | UpdateState::RollbackPaused)
            && it.second_try == Some(SecondTry::Allowed)
    })?;
    let is_left_to_stack = store
        .stack_of_service(service)
        .is_some_and(|it| it.status.state == StackState::Deploying || it.updated_at >= rollback.started_at);
    let restored_at = (!is_left_to_stack).then(|| rollback.completed_at.unwrap_or(rollback.started_at))?;
    let tried = store.tasks_of_service(service.id).filter(|it| it.revision == rollback.from_revision);
    let released_at = tried.map(|it| it.created_at).fold(rollback.started_at, Timestamp::min);
    store.with_siblings(service).find(|front| {
        fails_too(front, released_at, restored_at, observed, store)
            && observed.services_behind(front, store).iter().any(|it| it.id == service.id)
    })?;
    let message = SecondTry::message(rollback.from_revision);
    let status =
        UpdateStatus::new(UpdateState::Updating, now, message, service.revision, service.revision + 1);
    Some(UpdateStatus { second_try: Some(SecondTry::Started), ..status })
}

/// Whether the restored version crashes, or fails requests that worked before the release, while nothing else is down.
fn fails_too(
    front: &Service,
    released_at: Timestamp,
    restored_at: Timestamp,
    observed: &ObservedState,
    store: &Store,
) -> bool {
    if !is_front(front) {
        return false;
    }
    let period = released_at..restored_at + RETRY_WINDOW;
    let total =
        observed.traffic.responses.get(&front.id).map(|it| &it.total).filter(|it| it.bad_run.is_some());
    // A service that has just returned, or a command that has just ended, explains the failures until then.
    let behind = observed.services_behind(front, store);
    let tasks = behind
        .iter()
        .flat_map(|it| store.tasks_of_service(it.id))
        .filter(|it| observed.serving.is_running(it.id));
    let running_since = tasks
        .filter_map(|it| observed.tasks.get(it.id))
        .map(|it| (it.since + WARM_UP_TIME).max(it.exec_ended_at));
    let outage =
        total.and_then(|it| it.outage(running_since.fold(restored_at, Timestamp::max), FAILURE_PERIOD));
    // An update would kill the command, which may also be what has taken the site offline.
    let outage = outage.filter(|it| {
        !observed.may_be_migrating(front, released_at.max(it.last_at - front.spec.readiness.timeout()), store)
    });
    let (crashing, others): (Vec<_>, Vec<_>) = behind.into_iter().partition(|service| {
        service.update.as_ref().is_some_and(|it| it.started_at >= released_at)
            && crashing_since(service, observed, store).is_some_and(|it| period.contains(&it))
    });
    (outage.is_some_and(|it| period.contains(&it.since)) || !crashing.is_empty())
        && !others.iter().any(|it| observed.is_server_down(it, restored_at))
}

/// Returns a time at which the current version failed, if all its tasks have crashed and are not running again.
fn crashing_since(service: &Service, observed: &ObservedState, store: &Store) -> Option<Timestamp> {
    let crashed_at = |task: &Task| {
        let crash =
            observed.tasks.get(task.id).and_then(|it| it.crash).filter(|it| it.restarts.short_runs > 1);
        let exit = task.outcome.as_ref().filter(|it| it.state == TaskState::Failed).map(|it| it.at);
        let at =
            crash.map(|it| it.first_failure_at).or((task.restarts > 1).then_some(task.created_at)).or(exit);
        at.filter(|_| !observed.serving.is_running(task.id))
    };
    let tasks =
        store.tasks_of_service(service.id).map(|it| &**it).filter(|it| is_equivalent(service, it.revision));
    newest_per_slot(tasks).into_values().map(crashed_at).min().flatten()
}
