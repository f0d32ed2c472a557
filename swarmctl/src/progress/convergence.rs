//! Tracks a service and its tasks, and decides whether the service has reached a goal. Performs no I/O.

mod reasons;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use swarm_model::Lifecycle;
use swarm_proto::v1;
use v1::update_status::State;

use super::readiness;
use super::task_status::{has_completed, has_restarted, reason, restarts, should_run};
use crate::cli::flags::Mode;

/// How long new tasks are monitored if the service sets no monitor period. Updates use the same default.
const DEFAULT_MONITOR_PERIOD: Duration = Duration::from_secs(5);
/// The reason for a stall is shown after this long without progress.
pub const STALL_NOTICE_DELAY: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    /// Every slot has a running task, and no other task runs.
    Running,
    /// The current update or rollback has finished.
    Updated,
    /// Every task has exited.
    Stopped,
    /// The service and all its tasks are gone.
    Removed,
}

impl Goal {
    pub fn stops_tasks(self) -> bool {
        matches!(self, Self::Stopped | Self::Removed)
    }
}

#[derive(Debug, PartialEq, Eq)]
pub enum GoalStatus {
    InProgress,
    Reached,
    RolledBack(String),
    Failed(String),
}

#[derive(Debug)]
pub struct ServiceProgress {
    pub service: v1::Service,
    removed: bool,
    tasks: BTreeMap<String, v1::Task>,
    changed_at: Instant,
    started_at: Instant,
}

impl ServiceProgress {
    pub fn new(service: v1::Service) -> Self {
        let now = Instant::now();
        let tasks = BTreeMap::new();
        Self { service, removed: false, tasks, changed_at: now, started_at: now }
    }

    pub fn tasks(&self) -> impl Iterator<Item = &v1::Task> {
        self.tasks.values()
    }

    pub fn apply(&mut self, event: &v1::watch_event::Event, now: Instant) {
        use v1::watch_event::Event;
        match event {
            Event::Service(service) if service.id == self.service.id => {
                if self.service.update != service.update {
                    self.changed_at = now;
                }
                self.service.clone_from(service);
            }
            Event::Task(task) if task.service_id == self.service.id => {
                let status = |task: &v1::Task| {
                    task.status.as_ref().map(|status| (status.state, status.message.clone(), status.restarts))
                };
                if self.tasks.get(&task.id).is_none_or(|old| status(old) != status(task)) {
                    self.changed_at = now;
                }
                self.tasks.insert(task.id.clone(), task.clone());
            }
            Event::RemovedTaskId(id) => {
                if self.tasks.remove(id).is_some() {
                    self.changed_at = now;
                }
            }
            Event::RemovedServiceId(id) => self.removed |= *id == self.service.id,
            Event::Service(_)
            | Event::Task(_)
            | Event::Node(_)
            | Event::RemovedNodeId(_)
            | Event::Synced(_)
            | Event::Batch(_) => {}
        }
    }

    pub fn restart_timers(&mut self, now: Instant) {
        (self.changed_at, self.started_at) = (now, now);
    }

    pub fn mark_removed(&mut self) {
        self.removed = true;
        self.tasks.clear();
    }

    pub fn replicas(&self) -> u32 {
        use v1::service_mode::Mode;
        let mode = self.service.spec.as_ref().and_then(|spec| spec.mode.as_ref()).and_then(|it| it.mode);
        match mode {
            None => 1,
            Some(Mode::Replicated(it)) => it.replicas,
            Some(Mode::ReplicatedJob(it)) => it.total_completions,
            Some(Mode::Global(_) | Mode::GlobalJob(_)) => self.service.desired_tasks,
        }
    }

    /// Returns each replica's current task: the newest one in its slot that should run and has not exited, or else the
    /// newest one. Slot numbers can have gaps after scaling down.
    pub fn slots(&self) -> Vec<Option<&v1::Task>> {
        let mut slots: BTreeMap<u32, &v1::Task> = BTreeMap::new();
        // Tasks from a job's earlier runs do not count.
        for task in self.tasks.values().filter(|it| !self.is_job() || it.revision == self.service.revision) {
            let rank =
                |task: &v1::Task| (task.is_live(), task.meta.map(|meta| meta.created_at), task.revision);
            let slot = slots.entry(task.slot).or_insert(task);
            if rank(slot) < rank(task) {
                *slot = task;
            }
        }
        let mut slots: Vec<&v1::Task> = slots.into_values().collect();
        slots.sort_by_key(|task| !should_run(task));
        let mut slots: Vec<_> = slots.into_iter().map(Some).collect();
        slots.resize(self.replicas() as usize, None);
        slots.sort_by_key(|slot| slot.map_or(u32::MAX, |task| task.slot));
        slots
    }

    /// Returns the number of slots that have reached their desired state.
    pub fn done_count(&self) -> usize {
        self.slots().into_iter().flatten().filter(|task| self.is_done(task)).count()
    }

    fn is_done(&self, task: &v1::Task) -> bool {
        let revision =
            self.service.update.as_ref().filter(|update| is_active(update)).map(|update| update.to_revision);
        let current = revision.is_none_or(|revision| revision == task.revision);
        let is_waiting = restarts(task).is_some_and(|restarts| restarts.is_waiting);
        // An application may listen only after a migration that the caller has yet to run.
        let is_ready = task.awaits_undeclared_ports()
            || task.state() == v1::TaskState::Running && readiness::describe_missing_port(task).is_none();
        let runs = is_ready && !is_waiting && !self.is_job();
        current && (runs || (has_completed(task) && !self.restarts_always()))
    }

    fn is_stopped(&self) -> bool {
        self.service.current_lifecycle() == Lifecycle::Stopped
    }

    /// Whether every slot reached its desired state without a restart, and no old task is left.
    pub fn is_up(&self) -> bool {
        let is_failing = self.service.update.as_ref().is_some_and(|update| {
            matches!(update.state(), State::Paused | State::RollbackStarted | State::RollbackPaused)
        });
        self.is_stopped()
            || !is_failing && self.is_converged() && !self.slots().into_iter().flatten().any(has_restarted)
    }

    /// Whether the update that produced `changed` is complete apart from its monitor period: all replicas are ready, no
    /// old task is left, and no new task has restarted.
    pub fn is_ready_after(&self, changed: &v1::Service) -> bool {
        let is_rollback = |service: &v1::Service| {
            service.update.as_ref().is_some_and(|it| it.state() == State::RollbackStarted)
        };
        let since = changed.meta.map_or(0, |meta| meta.updated_at);
        let is_suspect =
            |task: &v1::Task| has_restarted(task) && task.meta.is_none_or(|it| it.created_at >= since);
        // During an automatic rollback, the ready tasks are those of the previous version.
        (is_rollback(changed) || !is_rollback(&self.service))
            && self.canary_message().is_none()
            && self.is_converged()
            && !self.slots().into_iter().flatten().any(is_suspect)
    }

    pub fn is_job(&self) -> bool {
        self.service.spec.as_ref().is_some_and(|spec| Mode::from_spec(spec).is_job())
    }

    fn restarts_always(&self) -> bool {
        use v1::restart_policy::Condition;
        let task = self.service.spec.as_ref().and_then(|spec| spec.task.as_ref());
        let condition = task.and_then(|task| task.restart.as_ref()).map(v1::RestartPolicy::condition);
        matches!(condition.unwrap_or_default(), Condition::Unspecified | Condition::Any)
    }

    /// Whether every replica is done or belongs to a paused update, and no other task runs. A service falls asleep only
    /// after it has converged.
    fn is_converged(&self) -> bool {
        if self.service.is_asleep() {
            return true;
        }
        let wanted = self.tasks.values().filter(|task| should_run(task)).map(|task| task.slot);
        wanted.collect::<BTreeSet<_>>().len() <= self.replicas() as usize
            && self.slots().into_iter().all(|slot| slot.is_some_and(|task| self.is_settled(task)))
            && self.stopping_count() == 0
    }

    /// Whether the task is done or belongs to a paused update. Tasks of a paused update keep failing until an operator
    /// intervenes, so they must not fail other commands. New slots run the previous version.
    fn is_settled(&self, task: &v1::Task) -> bool {
        let update = self.service.update.as_ref().filter(|update| update.state() == State::Paused);
        update.is_some_and(|update| task.revision > update.from_revision) || self.is_done(task)
    }

    /// Whether all slots run, but new tasks are still within their monitor period.
    pub fn is_monitoring(&self, now: Instant) -> bool {
        let since = self.service.meta.map_or(0, |meta| meta.updated_at);
        let new =
            |task: &v1::Task| task.has_container() && task.meta.is_some_and(|meta| meta.created_at >= since);
        let policy = self.service.spec.as_ref().and_then(|spec| spec.update.as_ref());
        let monitor = policy
            .and_then(|policy| policy.monitor_micros)
            .map_or(DEFAULT_MONITOR_PERIOD, Duration::from_micros);
        self.is_converged()
            && self.time_since_change(now) < monitor
            && self.slots().into_iter().flatten().any(new)
    }

    /// Returns the number of tasks that should stop but have not exited yet.
    pub fn stopping_count(&self) -> usize {
        self.stopping_tasks().count()
    }

    fn stopping_tasks(&self) -> impl Iterator<Item = &v1::Task> {
        self.tasks.values().filter(|task| !should_run(task) && !task.has_ended())
    }

    /// Returns the nodes of the stopping tasks, because one of these nodes may be the cause of a delay.
    pub fn stopping_nodes(&self) -> Vec<&str> {
        let nodes: BTreeSet<&str> = self.stopping_tasks().map(|task| task.node_hostname.as_str()).collect();
        nodes.into_iter().filter(|name| !name.is_empty()).collect()
    }

    pub fn goal_status(&self, goal: Goal, now: Instant) -> GoalStatus {
        if let Some(reason) = self.unhealthy_task().filter(|_| !goal.stops_tasks()) {
            return GoalStatus::Failed(reason);
        }
        let lifecycle = self.service.current_lifecycle();
        if matches!(lifecycle, Lifecycle::MixedData | Lifecycle::Expired) && !goal.stops_tasks() {
            return GoalStatus::Failed(format!("the service is {}; see swarmctl status", lifecycle.label()));
        }
        match goal {
            Goal::Removed if self.removed && self.tasks.is_empty() => GoalStatus::Reached,
            Goal::Stopped
                if self
                    .tasks
                    .values()
                    .all(|task| task.has_ended() && (self.is_job() || !should_run(task))) =>
            {
                GoalStatus::Reached
            }
            Goal::Stopped if !self.is_stopped() => {
                GoalStatus::Failed("the service was started again before it had fully stopped".to_owned())
            }
            Goal::Stopped | Goal::Removed => GoalStatus::InProgress,
            Goal::Running if self.is_monitoring(now) => GoalStatus::InProgress,
            Goal::Running if self.is_converged() => GoalStatus::Reached,
            Goal::Running => {
                let failure = self
                    .failure_reason(now)
                    .or_else(|| self.stuck_reason(now))
                    .or_else(|| self.readiness_failure(now));
                failure.map_or(GoalStatus::InProgress, GoalStatus::Failed)
            }
            Goal::Updated => self.update_goal_status(now),
        }
    }

    fn update_goal_status(&self, now: Instant) -> GoalStatus {
        let Some(update) = &self.service.update else { return self.goal_status(Goal::Running, now) };
        match update.state() {
            State::Unspecified | State::Completed => {
                if self.done_count() == self.replicas() as usize || self.has_only_unplaced_left() {
                    GoalStatus::Reached
                } else {
                    self.goal_status(Goal::Running, now)
                }
            }
            // A job's tasks are retried up to their restart limit, so only their failures can end the wait.
            State::Updating | State::RollbackStarted if self.is_job() => self.goal_status(Goal::Running, now),
            // The verdict needs a listener, which may need a migration that the caller has yet to run.
            State::Updating
                if self.is_converged()
                    && !self.is_monitoring(now)
                    && self.slots().into_iter().flatten().any(v1::Task::awaits_undeclared_ports) =>
            {
                GoalStatus::Reached
            }
            State::Updating | State::RollbackStarted => GoalStatus::InProgress,
            State::RollbackCompleted => GoalStatus::RolledBack(update.message.clone()),
            State::Paused | State::RollbackPaused => GoalStatus::Failed(format!(
                "the rollout is paused until you update or roll back the service: {}",
                update.message
            )),
        }
    }

    /// Whether some slots run, and all others wait for a node.
    pub fn has_only_unplaced_left(&self) -> bool {
        let is_unplaced =
            |task: &&v1::Task| task.state() == v1::TaskState::Pending && !reason(task).is_empty();
        let (done, unplaced) =
            (self.done_count(), self.slots().into_iter().flatten().filter(is_unplaced).count());
        !self.is_job() && done > 0 && unplaced > 0 && done + unplaced == self.replicas() as usize
    }

    pub fn changed_at(&self) -> Instant {
        self.changed_at
    }

    pub fn time_since_change(&self, now: Instant) -> Duration {
        now.duration_since(self.changed_at)
    }

    /// The update's message, if the update is at a canary step.
    pub fn canary_message(&self) -> Option<&str> {
        let update = self.service.update.as_ref()?;
        update.canary.is_some().then_some(update.message.as_str())
    }

    /// Returns the distinct host names of the nodes that run the service.
    pub fn node_hostnames(&self) -> Vec<String> {
        let mut nodes: Vec<String> = self
            .slots()
            .into_iter()
            .flatten()
            .map(|task| task.node_hostname.clone())
            .filter(|name| !name.is_empty())
            .collect();
        nodes.sort();
        nodes.dedup();
        nodes
    }
}

fn is_active(update: &v1::UpdateStatus) -> bool {
    matches!(update.state(), State::Updating | State::RollbackStarted)
}

#[cfg(test)]
mod tests;
