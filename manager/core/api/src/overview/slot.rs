//! Determines whether one slot has a working task, and why not. A task that is still starting gets time to do so.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use swarm_model::{
    DesiredState, HealthState, NodeId, NodeState, Outcome, RestartCondition, Service, Task, TaskState,
    Timestamp, UpdateState,
};

use super::releases::Release;
use super::view::SlotState;
use crate::orchestrator::{StatusReason, crash_reason, is_equivalent};
use crate::scheduler::reason::BlockReason;
use crate::views::{LeaderView, wording};

/// How long a task may take to start before it is reported as stuck. Updates use the same limit.
const START_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// The time within which the replacement of a lost task usually runs.
const REPLACEMENT_GRACE: Duration = Duration::from_secs(2);
/// A replacement gets no grace if the lost task has been unreachable for this long.
const MAX_UNREPORTED_LOSS: Duration = Duration::from_secs(10);
/// A task that ran for this long counts as healthy, and earlier failures are ignored.
const HEALTHY_RUN_TIME: Duration = Duration::from_secs(10 * 60);
/// After repeated failures, a task must run at least this long before it counts as stable.
const MIN_STABLE_TIME: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SlotCause {
    OutOfMemory {
        limit_bytes: Option<u64>,
    },
    /// The task exited although it should have kept running.
    Failed(String),
    /// The task fails its health check but keeps running.
    Unhealthy(String),
    /// An operator has paused the task's container.
    ContainerPaused,
    /// The node could not prepare the task.
    Rejected {
        reason: String,
        denied_registry: Option<String>,
    },
    /// No node has capacity for the task, or its data is unreachable.
    Unschedulable(BlockReason),
    NodeDown,
    /// The task was running when its agent last reported, and that report is stale.
    Unknown,
    /// The slot waits for a dependency. If that service exists, the wait is listed under that service's problem.
    WaitsForService {
        service: String,
        reason: String,
    },
    /// The task is not running after the start timeout, without a known obstacle.
    StartTimedOut(String),
    /// A service that should keep serving exited with code 0, and its restart policy does not restart it.
    Exited,
    /// The whole service has no ready task. `status_message` is from its newest task, and may be empty.
    NoReadyTask {
        is_updating: bool,
        status_message: String,
    },
    /// The service's update, or the run of a job, has stopped after a failure.
    Paused(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SlotFinding {
    pub cause: SlotCause,
    pub since: Timestamp,
    pub is_repeated: bool,
    pub restarts_exhausted: bool,
    /// The down or unresponsive node on which the slot's task or data was.
    pub lost_node: Option<NodeId>,
    /// Whether a task is running again, but not yet long enough to count as stable.
    pub is_recently_restarted: bool,
}

impl SlotFinding {
    pub fn new(cause: SlotCause, since: Timestamp) -> Self {
        Self {
            cause,
            since,
            is_repeated: false,
            restarts_exhausted: false,
            lost_node: None,
            is_recently_restarted: false,
        }
    }

    /// Whether the slot counts as running despite the problem, as it does in `service ls`.
    pub fn is_running(&self) -> bool {
        self.is_recently_restarted || self.cause == SlotCause::Unknown
    }
}

pub(super) type SlotAssessment = (SlotState, Option<SlotFinding>);

pub(super) struct SlotAssessor<'a> {
    view: &'a LeaderView<'a>,
    service: &'a Service,
    now: Timestamp,
    /// The earliest time at which the assessment changes without any event.
    pub recheck_at: Option<Timestamp>,
    /// The last failure of a slot whose task runs again, but not yet for twice as long as its runs before failing.
    pub recovering_failure: Option<SlotFinding>,
    status_reasons: BTreeMap<u32, &'a StatusReason>,
    /// During an update or rollback, whether the tasks of each revision are up to date.
    updated_revisions: Option<BTreeMap<u64, bool>>,
    /// The cached reason why tasks have no node, if it is the same for all slots.
    placement_error: Option<Option<BlockReason>>,
    /// The cached result of checking whether the service is a server that should keep running.
    is_long_running: Option<bool>,
}

impl<'a> SlotAssessor<'a> {
    pub fn new(view: &'a LeaderView<'a>, service: &'a Service, now: Timestamp) -> Self {
        let reasons = view.plan_state.status_reasons(service.id).iter();
        let is_updating = service.update.as_ref().is_some_and(|update| {
            matches!(update.state, UpdateState::Updating | UpdateState::RollbackStarted)
        });
        Self {
            view,
            service,
            now,
            recheck_at: None,
            recovering_failure: None,
            status_reasons: reasons.filter_map(|reason| Some((reason.slot()?, reason))).collect(),
            updated_revisions: (is_updating && !service.spec.mode.is_job()).then(BTreeMap::new),
            placement_error: None,
            is_long_running: None,
        }
    }

    /// Assesses a slot from all its tasks. Returns `None` if none of them should run.
    pub fn assess_slot(&mut self, tasks: &[&Arc<Task>]) -> Option<SlotAssessment> {
        let observed = self.view.observed;
        let mut unknown = None;
        for task in tasks.iter().filter(|task| observed.serving.is_running(task.id)) {
            let stale_at = task.node.and_then(|node| observed.fleet.report_stale_at(node));
            match stale_at.filter(|at| self.is_due(*at)) {
                Some(since) => {
                    unknown = Some(SlotFinding {
                        lost_node: task.node,
                        ..SlotFinding::new(SlotCause::Unknown, since)
                    })
                }
                None => return Some(self.assess_serving(task, tasks)),
            }
        }
        if unknown.is_some() {
            return Some((SlotState::Waiting, unknown));
        }
        let is_of_run =
            |task: &Task| !self.service.spec.mode.is_job() || task.revision == self.service.revision;
        let wanted = tasks.iter().filter(|task| task.desired <= DesiredState::Running && is_of_run(task));
        let newest: &Task = wanted.max_by_key(|task| (task.created_at, task.id))?;
        Some(match (&newest.outcome, newest.node) {
            (Some(outcome), _) => self.assess_finished(newest, outcome, tasks),
            (None, None) => self.assess_unplaced(newest, tasks),
            (None, Some(node)) => self.assess_starting(newest, node, tasks),
        })
    }

    pub fn is_due(&mut self, at: Timestamp) -> bool {
        if at > self.now {
            self.recheck_at = Some(self.recheck_at.map_or(at, |due| due.min(at)));
        }
        at <= self.now
    }

    fn assess_serving(&mut self, task: &Task, tasks: &[&Arc<Task>]) -> SlotAssessment {
        if let Some(finding) = self.unhealthy_finding(task) {
            return (SlotState::Failing, Some(finding));
        }
        if let Some(finding) = self.crash_loop_finding(task) {
            return (SlotState::Failing, Some(finding));
        }
        if task.restarts < 2 && self.updated_revisions.is_none() {
            return (SlotState::Running, None);
        }
        let observed = self.view.observed.tasks.get(task.id);
        let since = observed.and_then(|observed| observed.running_since).unwrap_or(self.now);
        if task.restarts >= 2
            && let Some(finding) = self.last_failure(tasks, task.revision)
        {
            // Ignore the first task: how long it ran before the fault does not predict the next failure.
            let restarted = unrequested_exits(tasks, task.revision).filter(|(task, _)| task.restarts > 0);
            let longest = restarted.map(|(_, end)| run_time(end)).max().unwrap_or_default();
            if let Some(finding) = self.apply_probation(finding, since, longest) {
                return (SlotState::Failing, Some(finding));
            }
        }
        let state = match self.is_updated(task.revision) {
            None => SlotState::Running,
            Some(false) => SlotState::Running,
            // The spec is up to date, but the task must still move to another node, so the slot is not updated yet.
            Some(true) if tasks.iter().any(|it| it.is_live() && it.node.is_none()) => SlotState::Running,
            Some(true) if self.is_due(since + self.service.spec.update.monitor) => SlotState::Updated,
            Some(true) => SlotState::Monitored,
        };
        (state, None)
    }

    /// Returns the last failure of a container that is restarted in place.
    fn last_crash(&self, task: &Task) -> Option<SlotFinding> {
        let crash = self.view.observed.tasks.get(task.id)?.crash?;
        let cause = if crash.restarts.last_oom_killed {
            self.oom_cause(task)
        } else {
            SlotCause::Failed(wording::single_line(&crash_reason(&crash).summary()))
        };
        Some(SlotFinding {
            is_repeated: crash.restarts.short_runs > 1,
            ..SlotFinding::new(cause, crash.first_failure_at)
        })
    }

    /// Returns a finding for a running container that has failed repeatedly.
    fn crash_loop_finding(&mut self, task: &Task) -> Option<SlotFinding> {
        let finding = self.last_crash(task).filter(|finding| finding.is_repeated)?;
        let observed = self.view.observed.tasks.get(task.id)?;
        let crash = observed.crash?;
        let mean_run_time = crash.at.since(crash.first_failure_at) / (crash.restarts.short_runs - 1);
        self.apply_probation(finding, observed.since, crash.run_time.unwrap_or(mean_run_time))
    }

    /// Keeps reporting repeated failures for [`MIN_STABLE_TIME`] after the restart at `since`. The slot then counts as
    /// recovering until its task has run twice as long as `ran`, its run time before the failure. If the failures
    /// began with a release, they are reported for all of that time.
    fn apply_probation(
        &mut self,
        finding: SlotFinding,
        since: Timestamp,
        ran: Duration,
    ) -> Option<SlotFinding> {
        let recovery = ran.saturating_mul(2).min(HEALTHY_RUN_TIME);
        let follows_release = Release::before_crashes(self.service, finding.since).is_some();
        if !self.is_due(since + MIN_STABLE_TIME) || follows_release && !self.is_due(since + recovery) {
            return Some(SlotFinding { is_recently_restarted: true, ..finding });
        }
        if !self.is_due(since + recovery) {
            self.recovering_failure = Some(finding);
        }
        None
    }

    /// Reports an unhealthy task only if it is kept running. Other unhealthy tasks are reported once they are stopped.
    fn unhealthy_finding(&self, task: &Task) -> Option<SlotFinding> {
        self.service.task_spec(task.revision).filter(|spec| spec.container.keep_unhealthy)?;
        let observed = self.view.observed.tasks.get(task.id)?;
        let cause = SlotCause::Unhealthy(wording::single_line(&observed.status.message));
        (observed.status.health == Some(HealthState::Unhealthy))
            .then(|| SlotFinding::new(cause, observed.health_since))
    }

    /// Whether tasks of `revision` are up to date, or `None` if no update is in progress.
    fn is_updated(&mut self, revision: u64) -> Option<bool> {
        let service = self.service;
        let revisions = self.updated_revisions.as_mut()?;
        Some(*revisions.entry(revision).or_insert_with(|| is_equivalent(service, revision)))
    }

    fn assess_finished(&mut self, task: &Task, outcome: &Outcome, tasks: &[&Arc<Task>]) -> SlotAssessment {
        let restarts_exhausted = matches!(
            self.status_reasons.get(&task.slot),
            Some(StatusReason::RestartsExhausted { .. } | StatusReason::Exited { .. })
        );
        // The command that started a one-off container has returned its exit code.
        if self
            .service
            .spec
            .task
            .container
            .labels
            .get(swarm_model::Stack::COMPOSE_ONE_OFF_LABEL)
            .is_some_and(|it| it == "True")
            && self.service.spec.task.restart.condition == RestartCondition::None
        {
            return (SlotState::Completed, None);
        }
        match self.last_failure(tasks, task.revision) {
            Some(finding) => (SlotState::Failing, Some(SlotFinding { restarts_exhausted, ..finding })),
            None if outcome.state == TaskState::Complete && self.has_exited_server() => {
                (SlotState::Failing, Some(SlotFinding::new(SlotCause::Exited, outcome.at)))
            }
            None if outcome.state == TaskState::Complete => (SlotState::Completed, None),
            // The task is about to be replaced.
            None => self.assess_pending(outcome.at, || "the task ended and has not been replaced".to_owned()),
        }
    }

    /// Whether the service should keep serving but its restart policy does not restart a task that exits with 0.
    fn has_exited_server(&mut self) -> bool {
        self.service.spec.task.restart.condition != RestartCondition::Any
            && *self
                .is_long_running
                .get_or_insert_with(|| self.view.store.is_long_running(&self.service.spec))
    }

    /// Returns the failure of the slot's last finished task of `revision`, if that task failed.
    fn last_failure(&self, tasks: &[&Arc<Task>], revision: u64) -> Option<SlotFinding> {
        let mut exits: Vec<(&Task, &Outcome)> = unrequested_exits(tasks, revision).collect();
        exits.sort_by_key(|(_, end)| end.at);
        let (task, last) = *exits.last()?;
        let cause = self.failure_cause(task, last)?;
        // The problem started with the first failure of the current series of short runs.
        let (mut since, mut count) = (last.at, 1);
        for pair in exits.windows(2).rev().take_while(|pair| run_time(pair[1].1) < HEALTHY_RUN_TIME) {
            (since, count) = (pair[0].1.at, count + 1);
        }
        Some(SlotFinding { is_repeated: count > 1 || task.restarts > 1, ..SlotFinding::new(cause, since) })
    }

    fn oom_cause(&self, task: &Task) -> SlotCause {
        let shortage = task.node.and_then(|node| self.view.observed.memory_shortage(node));
        match self.service.task_spec(task.revision).and_then(|spec| spec.limits.memory_bytes) {
            Some(_) if shortage.is_some_and(|it| it.killed.contains_key(&task.id)) => {
                SlotCause::Failed("killed because the node ran out of memory".to_owned())
            }
            limit_bytes => SlotCause::OutOfMemory { limit_bytes },
        }
    }

    fn failure_cause(&self, task: &Task, end: &Outcome) -> Option<SlotCause> {
        let always_restarts = self.service.spec.task.restart.condition == RestartCondition::Any;

        match end.state {
            TaskState::Failed if end.oom_killed => Some(self.oom_cause(task)),
            TaskState::Failed => Some(SlotCause::Failed(wording::single_line(&end.summary()))),
            TaskState::Rejected => Some(SlotCause::Rejected {
                reason: wording::single_line(&end.reason),
                denied_registry: end.denied_registry().map(str::to_owned),
            }),
            TaskState::Complete if self.service.spec.task.restart.resets_backoff(end) => None,
            TaskState::Complete if always_restarts && !self.service.spec.mode.is_job() => {
                Some(SlotCause::Failed("exit code 0".to_owned()))
            }
            TaskState::New
            | TaskState::Pending
            | TaskState::Assigned
            | TaskState::Accepted
            | TaskState::Preparing
            | TaskState::Ready
            | TaskState::Starting
            | TaskState::Running
            | TaskState::Complete
            | TaskState::Shutdown
            | TaskState::Orphaned => None,
        }
    }

    fn assess_unplaced(&mut self, task: &Task, tasks: &[&Arc<Task>]) -> SlotAssessment {
        let (view, store) = (self.view, self.view.store);
        let reason = view.data_wait_reason(task).or_else(|| match self.service.spec.mode.is_global() {
            true => view.plan_state.unplaced_reason(task, store),
            false => self
                .placement_error
                .get_or_insert_with(|| view.plan_state.unplaced_reason(task, store))
                .clone(),
        });
        let Some(reason) = reason.filter(|reason| !reason.is_transient) else {
            return self
                .assess_pending(task.created_at, || "the task is not assigned to a node yet".to_owned());
        };
        let owner = store.data_node(self.service, task.revision, task.slot);
        let before = tasks.iter().filter(|it| it.outcome.as_ref().is_some_and(is_lost));
        let lost_node = owner.or_else(|| before.max_by_key(|it| it.created_at)?.node);
        let since = lost_node
            .filter(|node| self.is_down(*node))
            .map_or(task.created_at, |node| view.observed.fleet.state_since(node));
        let lost_node = lost_node.filter(|node| self.is_down(*node));
        (
            SlotState::Failing,
            Some(SlotFinding { lost_node, ..SlotFinding::new(SlotCause::Unschedulable(reason), since) }),
        )
    }

    fn is_down(&self, node: NodeId) -> bool {
        self.view.store.node(node).is_some() && self.view.observed.fleet.state(node) == NodeState::Down
    }

    fn assess_starting(&mut self, task: &Task, node: NodeId, tasks: &[&Arc<Task>]) -> SlotAssessment {
        let fleet = &self.view.observed.fleet;
        match fleet.state(node) {
            NodeState::Down => {
                let cause =
                    self.view.data_wait_reason(task).map_or(SlotCause::NodeDown, SlotCause::Unschedulable);
                let since = fleet.state_since(node);
                let finding = SlotFinding { lost_node: Some(node), ..SlotFinding::new(cause, since) };
                return (SlotState::Failing, Some(finding));
            }
            // Nodes that have not reported are listed in one cluster problem.
            NodeState::Unknown => return (SlotState::Waiting, None),
            // The agent was restarting when this manager became the leader.
            NodeState::Ready if !fleet.has_reported(node) => return (SlotState::Waiting, None),
            NodeState::Ready => {}
        }
        if let Some(paused) = self.view.observed.tasks.get(task.id).filter(|it| it.status.is_paused) {
            let finding = SlotFinding::new(SlotCause::ContainerPaused, paused.health_since);
            return (SlotState::Failing, Some(finding));
        }
        let finding = self.unhealthy_finding(task).or_else(|| self.last_crash(task));
        if let Some(finding) = finding.or_else(|| self.last_failure(tasks, task.revision)) {
            return (SlotState::Failing, Some(finding));
        }
        if let Some(StatusReason::WaitsForDependency { dependency, .. }) = self.status_reasons.get(&task.slot)
        {
            let cause = SlotCause::WaitsForService {
                service: dependency.service.clone(),
                reason: dependency.reason.clone(),
            };
            let since = task.created_at;
            return (SlotState::Waiting, Some(SlotFinding::new(cause, since)));
        }
        // Until its replacement runs, a lost task is a part of its node's problem. It stays live if its host responds.
        let lost = tasks.iter().filter(|it| match &it.outcome {
            Some(end) => is_lost(end) && task.created_at.since(end.at) < REPLACEMENT_GRACE,
            None => it.is_live(),
        });
        let lost_node = lost
            .filter_map(|it| it.node)
            .find(|it| self.view.store.node(*it).is_some() && fleet.state(*it) == NodeState::Down);
        if let Some(lost) = lost_node
            && self.is_due(
                (task.created_at + REPLACEMENT_GRACE).min(fleet.last_contact(lost) + MAX_UNREPORTED_LOSS),
            )
            && !self.is_due(task.created_at + START_TIMEOUT)
        {
            return (
                SlotState::Waiting,
                Some(SlotFinding { lost_node, ..SlotFinding::new(SlotCause::NodeDown, task.created_at) }),
            );
        }
        let observed = self.view.observed.tasks.get(task.id);
        if observed.is_some_and(|it| it.status.state == TaskState::Starting && it.status.pid.is_some()) {
            // The agent enforces the time limit for becoming healthy.
            return (SlotState::Waiting, None);
        }
        let since = observed.map_or(task.desired_since, |observed| observed.since.max(task.desired_since));
        self.assess_pending(since, || match observed {
            Some(observed) if !observed.status.message.is_empty() => {
                wording::single_line(&observed.status.message)
            }
            Some(observed) => format!("the task is in state {}", observed.status.state),
            None => "the node has not reported the task's status".to_owned(),
        })
    }

    fn assess_pending(&mut self, since: Timestamp, message: impl FnOnce() -> String) -> SlotAssessment {
        // Count from the leader's election at the earliest, because a new leader has not seen earlier progress.
        if !self.is_due(since.max(self.view.observed.elected_at) + START_TIMEOUT) {
            return (SlotState::Waiting, None);
        }
        let cause = SlotCause::StartTimedOut(message());
        (SlotState::Failing, Some(SlotFinding::new(cause, since)))
    }
}

/// Returns the finished tasks of `revision` that were not ordered to stop, with their outcomes.
fn unrequested_exits<'t>(
    tasks: &[&'t Arc<Task>],
    revision: u64,
) -> impl Iterator<Item = (&'t Task, &'t Outcome)> {
    let own = tasks.iter().filter(move |it| it.desired <= DesiredState::Running && it.revision == revision);
    own.filter_map(|task| Some((&***task, task.outcome.as_ref()?)))
}

fn run_time(end: &Outcome) -> Duration {
    end.ran_since.map_or(Duration::ZERO, |since| end.at.since(since))
}

fn is_lost(end: &Outcome) -> bool {
    end.state == TaskState::Orphaned
}
