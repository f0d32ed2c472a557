//! The catch-all rule for services: a service that should run and has no ready task is a problem.
//!
//! The times come from the replicated task history, so a new leader reaches the same result.

use std::time::Duration;

use swarm_model::{
    DesiredState, Lifecycle, ReadinessPolicy, Service, Task, TaskState, Timestamp, UpdateState,
};

use super::slot::{SlotCause, SlotFinding};
use crate::store::Store;
use crate::views::{LeaderView, wording};

/// An outage shorter than this is not reported, because it may be a quick restart.
const OUTAGE_GRACE: Duration = Duration::from_secs(10);
/// A wake that takes longer is reported. A shorter limit would raise an alert at each wake of a slow application.
const WAKE_GRACE: Duration = Duration::from_secs(60);
/// A task that was created this soon after another task's end counts as its replacement.
const MAX_REPLACEMENT_GAP: Duration = Duration::from_secs(5);
/// If a slot has more tasks than this, older ones may have been pruned, including one that had been ready.
const TASK_HISTORY_LIMIT: usize = 5;

/// Describes a service with no ready task, and returns when to report it. `awaited` is its unmet dependency.
pub(super) fn find_outage(
    view: &LeaderView<'_>,
    service: &Service,
    awaited: Option<&str>,
) -> Option<(SlotFinding, Timestamp)> {
    let tasks: Vec<&Task> = view.store.tasks_of_service(service.id).map(|task| &**task).collect();
    let is_desired = |task: &&Task| task.outcome.is_none() && task.desired <= DesiredState::Running;
    let newest = tasks.iter().copied().filter(is_desired).max_by_key(|task| (task.created_at, task.id));
    let has_run = !is_first_start(view, service, &tasks);
    let woke_at = service
        .last_transition()
        .filter(|since| tasks.iter().all(|task| ready_until(view, task).is_none_or(|until| until < *since)));
    let (since, mut due) = if let Some(since) = woke_at {
        (since, since + WAKE_GRACE)
    } else if has_run {
        let since = down_since(view, &tasks).unwrap_or(service.updated_at);
        (since, since + OUTAGE_GRACE)
    } else {
        // Waiting for a dependency is no outage: the dependency has its own deadline, or is a job without one.
        if awaited
            .and_then(|name| view.store.service_by_name(name))
            .is_some_and(|it| !it.lifecycle().is_off() && !has_exited(it, view.store))
        {
            return None;
        }
        let since = newest.map_or(service.updated_at, |task| task.desired_since);
        (since, since + start_timeout(service))
    };
    let is_unreported = |task: &&Task| task.node.is_some_and(|node| !view.observed.fleet.has_reported(node));
    if tasks.iter().copied().filter(is_desired).any(|task| is_unreported(&task)) {
        due = due.max(view.observed.elected_at + OUTAGE_GRACE);
    }
    let status_message =
        newest.and_then(|task| view.observed.tasks.get(task.id)).map(|it| &it.status.message);
    let status_message = status_message.map_or_else(String::new, |message| wording::single_line(message));
    let state = service.update.as_ref().map(|update| update.state);
    let is_updating = matches!(state, Some(UpdateState::Updating | UpdateState::RollbackStarted));
    let cause = SlotCause::NoReadyTask { is_updating: is_updating && has_run, status_message };
    Some((SlotFinding::new(cause, since), due))
}

/// Whether the service has never had a ready task. Each run of a one-shot service is a first start.
fn is_first_start(view: &LeaderView<'_>, service: &Service, tasks: &[&Task]) -> bool {
    let has_lost_history =
        tasks.chunk_by(|a, b| a.slot == b.slot).any(|slot| slot.len() > TASK_HISTORY_LIMIT);
    view.store.has_run_to_completion(service)
        || !has_lost_history && tasks.iter().all(|task| ready_until(view, task).is_none())
}

/// Returns how long a first start may take.
fn start_timeout(service: &Service) -> Duration {
    let health = service.spec.task.container.health.as_ref();
    let start_period = health.and_then(|check| check.start_period).unwrap_or_default();
    service.spec.readiness.timeout.unwrap_or(ReadinessPolicy::DEFAULT_TIMEOUT.max(start_period))
}

/// Returns when a task stopped being ready, or `None` if it never was ready.
fn ready_until(view: &LeaderView<'_>, task: &Task) -> Option<Timestamp> {
    if let Some(outcome) = &task.outcome {
        // After a power cut, neither the agent nor a new leader knows whether the task was ready.
        let is_lost = outcome.exit_code.is_none()
            && outcome.state != TaskState::Rejected
            && !outcome.is_unstartable
            && desired_until(task) == Some(outcome.at);
        return desired_until(task).filter(|_| outcome.ran_since.is_some() || is_lost);
    }
    let observed = view.observed.tasks.get(task.id)?;
    let has_restarted = observed.status.restarts.is_some_and(|restarts| restarts.count > 0);
    let has_run = observed.running_since.is_some() || has_restarted;
    has_run.then(|| desired_until(task).unwrap_or(observed.since))
}

/// Returns when a task was ordered to stop or exited, or `None` if it should still run.
fn desired_until(task: &Task) -> Option<Timestamp> {
    let stopped = (task.desired > DesiredState::Running).then_some(task.desired_since);
    stopped.into_iter().chain(task.outcome.as_ref().map(|end| end.at)).min()
}

/// Returns the start of the outage: when the last ready task ended or, if later, when the service was last started.
/// Time in which the service was deliberately stopped does not count.
fn down_since(view: &LeaderView<'_>, tasks: &[&Task]) -> Option<Timestamp> {
    let last_ready = tasks.iter().filter_map(|task| ready_until(view, task)).max();
    let mut periods: Vec<_> = tasks.iter().map(|task| (task.created_at, desired_until(task))).collect();
    periods.sort_by_key(|(_, end)| std::cmp::Reverse((end.is_none(), *end)));
    let mut periods = periods.into_iter();
    let mut desired_since = periods.next()?.0;
    for (start, end) in periods {
        if end.is_some_and(|end| end + MAX_REPLACEMENT_GAP < desired_since) {
            break;
        }
        desired_since = desired_since.min(start);
    }
    last_ready.max(Some(desired_since))
}

/// Whether all tasks of the service have exited by themselves, so that its dependants wait in vain.
fn has_exited(service: &Service, store: &Store) -> bool {
    let mut tasks = store.tasks_of_service(service.id).peekable();
    service.lifecycle() == Lifecycle::Running
        && tasks.peek().is_some()
        && tasks.all(|task| task.outcome.is_some())
}
