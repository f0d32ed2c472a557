//! Recognizes updates that follow a finished run, which an automatic rollback must not repeat.
//!
//! The service's kind is not enough: an update may also follow a failed first run, or interrupt a task that still runs.

use std::collections::BTreeMap;

use swarm_model::{
    DesiredState, Outcome, RestartCondition, Service, ServiceSpec, Task, TaskState, Timestamp, UpdateState,
};

use super::produces_same_tasks;
use super::slot_task::SlotTask;

/// The parts of a task that show how it ended.
pub struct TaskRun<'a> {
    slot: u32,
    revision: u64,
    created_at: Timestamp,
    desired: DesiredState,
    desired_since: Timestamp,
    outcome: Option<&'a Outcome>,
}

impl<'a> TaskRun<'a> {
    pub fn from_task(task: &'a Task) -> Self {
        let Task { slot, revision, created_at, desired, desired_since, .. } = *task;
        Self { slot, revision, created_at, desired, desired_since, outcome: task.outcome.as_ref() }
    }

    pub(super) fn from_slot_task(slot: u32, task: &'a SlotTask<'_>) -> Self {
        let SlotTask { revision, created_at, desired, desired_since, .. } = *task;
        Self { slot, revision, created_at, desired, desired_since, outcome: task.outcome.as_deref() }
    }

    /// Returns the outcome if the task exited by itself, that is, before any order to stop it.
    fn spontaneous_exit(&self) -> Option<&Outcome> {
        self.outcome.filter(|end| self.desired == DesiredState::Running || end.at < self.desired_since)
    }

    fn is_live(&self) -> bool {
        self.outcome.is_none() && self.desired <= DesiredState::Running
    }
}

/// Whether a rollback of the last update would repeat finished work, not restore a server.
pub fn rollback_repeats_work<'a>(service: &Service, runs: impl Iterator<Item = TaskRun<'a>>) -> bool {
    if service.spec.mode.is_job() {
        return service.spec.schedule.is_none();
    }
    let Some(update) = &service.update else { return false };
    match update.state {
        // After a rollback, `from_revision` is the failed revision, which reveals nothing about the service's kind.
        UpdateState::RollbackStarted | UpdateState::RollbackPaused | UpdateState::RollbackCompleted => {
            return false;
        }
        UpdateState::Updating | UpdateState::Paused | UpdateState::Completed => {}
    }
    let Some(before) = service.revisions.get(&update.from_revision) else { return false };
    if [before, &service.spec].iter().any(|it| it.task.restart.condition == RestartCondition::Any) {
        return false;
    }
    let has_listener = has_listener(before);
    let has_finished = |run: &TaskRun<'_>| {
        run.spontaneous_exit().is_some_and(|end| {
            end.state == TaskState::Complete
                || end.state == TaskState::Failed && end.at < update.started_at && !has_listener
        })
    };
    let is_complete =
        |run: &TaskRun<'_>| run.spontaneous_exit().is_some_and(|end| end.state == TaskState::Complete);
    let earlier: Vec<_> = runs.filter(|run| run.revision < service.revision).collect();
    // A forced update may also restart a server, so it counts as a rerun only if an earlier task has completed.
    let is_triggered =
        !has_listener && differs_only_by_force(before, &service.spec) && earlier.iter().any(is_complete);
    let last = last_runs(update.from_revision, earlier);
    if is_triggered && !last.values().any(TaskRun::is_live) {
        return true;
    }
    if last.is_empty() {
        return !has_listener && before.mode.slot_count() == Some(0);
    }
    last.values().all(has_finished)
}

/// Whether a running task may be doing work that its replacement would repeat.
pub fn may_run_to_completion(spec: &ServiceSpec) -> bool {
    spec.mode.is_job() || spec.task.restart.condition == RestartCondition::None && !has_listener(spec)
}

fn has_listener(spec: &ServiceSpec) -> bool {
    !spec.ports.is_empty() || spec.has_route_backends()
}

/// Whether the last update only runs an unchanged one-shot service again, as `up` and `start` do.
pub fn is_rerun<'a>(service: &Service, runs: impl Iterator<Item = TaskRun<'a>>) -> bool {
    let before = service.update.as_ref().and_then(|update| service.revisions.get(&update.from_revision));
    before.is_some_and(|before| differs_only_by_force(before, &service.spec))
        && rollback_repeats_work(service, runs)
}

/// Returns each slot's last task before the update, preferring revisions up to `proven`, the last good one.
fn last_runs(proven: u64, mut earlier: Vec<TaskRun<'_>>) -> BTreeMap<u32, TaskRun<'_>> {
    earlier.sort_by_key(|run| (run.revision <= proven, run.is_live(), run.created_at));
    earlier.into_iter().map(|run| (run.slot, run)).collect()
}

fn differs_only_by_force(before: &ServiceSpec, after: &ServiceSpec) -> bool {
    let mut forced = before.clone();
    forced.task.force_update = after.task.force_update;
    before.task.force_update != after.task.force_update && produces_same_tasks(&forced, after)
}
