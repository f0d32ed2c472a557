//! Tracks the progress of stack deployments. A stack is rolled back as a whole if one of its services fails, and the
//! objects of removed stacks are deleted once they are unused.
//!
//! Each check reads only the store and the agents' reports, so the next leader continues where this one stopped.

use std::sync::Arc;
use std::time::Duration;

use swarm_model::units::{Precision, duration_in_words};
use swarm_model::{
    DesiredState, NodeState, Outcome, RestartCondition, RestoredPreview, Service, Stack, StackState,
    StackStatus, Task, TaskState, Timestamp, UpdateState, UpdateStatus, stored_text,
};

use super::second_try;
use super::timers::{Timer, Timers};
use crate::admission::AnyCommand;
use crate::admission::file::RemoveFile;
use crate::admission::network::RemoveNetwork;
use crate::admission::stack::RemoveStack;
use crate::observed::ObservedState;
use crate::orchestrator::{
    StatusReason, TaskRun, adds_slots, crash_reason, fails_requests, has_autoscaled_minimum, is_of_update,
    newest_per_slot, not_ready_reason, rollback_repeats_work,
};
use crate::placement::PlanState;
use crate::store::{Action, Store, stack_of};

/// The interval between checks while a deployment is in progress or an object waits for removal.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a deployment waits for a running job, for a node that is down, or after a canary has finished.
const MAX_DEPLOYMENT_WAIT: Duration = Duration::from_secs(10 * 60);
/// A new service fails after this many consecutive exits, which takes 75 s with the default delays.
const MAX_DEPLOY_RESTARTS: u32 = 4;
/// The restart limit for a policy with a backoff reset, whose delays start at 100 ms, so that it takes 51 s.
/// Applications often crash until their database is up.
pub(super) const MAX_FAST_RESTARTS: u32 = 10;

#[expect(clippy::large_enum_variant, reason = "returned once and never stored")]
pub(crate) enum StackStep {
    Propose(Action),
    RollBack {
        stack: Arc<Stack>,
        failure_reason: String,
    },
    /// Deploys the revision that was rolled back once more.
    Retry(Arc<Stack>),
    /// Removes an expired preview, or an unused network, secret or config that a stack left behind.
    Remove(AnyCommand),
}

enum DeployProgress {
    Done,
    InProgress,
    Failed(String),
}

#[derive(Debug)]
pub(super) struct StackMonitor {
    is_due: bool,
}

impl StackMonitor {
    pub fn new() -> Self {
        Self { is_due: true }
    }

    pub fn recheck(&mut self) {
        self.is_due = true;
    }

    /// Returns the next actions for all stacks: status changes, rollbacks and removals. Empty unless a check is due.
    pub fn next_steps(
        &mut self,
        observed: &ObservedState,
        plan: &PlanState,
        timers: &mut Timers,
        store: &Store,
        now: Timestamp,
    ) -> Vec<StackStep> {
        if !std::mem::take(&mut self.is_due) {
            return Vec::new();
        }
        let mut steps = Vec::new();
        let mut needs_polling = false;
        for stack in store.stacks() {
            if is_preview_due(stack, store, now) {
                needs_polling = true;
                let remove =
                    RemoveStack { name: stack.name.clone(), remove_volumes: Some(Default::default()) };
                steps.push(StackStep::Remove(remove.into()));
                continue;
            }
            if stack
                .preview
                .as_ref()
                .is_some_and(|it| it.expires_at <= now && it.restored == Some(RestoredPreview::Live))
            {
                steps.push(StackStep::Propose(Action::ExpirePreview { stack: stack.name.clone() }));
            }
            needs_polling |= match stack.status.state {
                StackState::Deploying | StackState::RollingBack => true,
                StackState::Removing => {
                    steps.extend(
                        is_fully_removed(stack, store)
                            .then(|| StackStep::Propose(Action::ForgetStack { stack: stack.name.clone() })),
                    );
                    true
                }
                StackState::Done | StackState::Failed | StackState::RolledBack => false,
            };
            steps.extend(DeploymentCheck { observed, plan }.next_stack_step(stack, store, now));
        }
        for network in
            store.obsolete_networks().filter(|it| store.services_on_network(&it.spec.name).next().is_none())
        {
            needs_polling = true;
            steps.push(StackStep::Remove(RemoveNetwork(network.id.to_string()).into()));
        }
        for file in store.obsolete_files() {
            let remove = RemoveFile { kind: file.kind, file: file.id.to_string() };
            steps.push(StackStep::Remove(remove.into()));
        }
        // A check may iterate over all tasks, so the interval grows with their number.
        let interval = POLL_INTERVAL.max(Duration::from_micros(10 * store.task_count() as u64));
        let expiries = store.stacks().filter_map(|stack| Some(stack.preview.as_ref()?.expires_at));
        let next = expiries.filter(|at| *at > now).chain(needs_polling.then_some(now + interval)).min();
        if next.is_some() {
            timers.set(Timer::Stacks, next);
        }
        steps
    }
}

struct DeploymentCheck<'a> {
    observed: &'a ObservedState,
    plan: &'a PlanState,
}

impl DeploymentCheck<'_> {
    fn next_stack_step(&self, stack: &Arc<Stack>, store: &Store, now: Timestamp) -> Option<StackStep> {
        let StackStatus { state, message, keep_failed, .. } = &stack.status;
        let end = |state, message| {
            let status = StackStatus { state, message, ..stack.status.clone() };
            let (stack, version) = (stack.name.clone(), stack.version);
            Some(StackStep::Propose(Action::SetStackStatus { stack, version, status }))
        };
        if second_try::is_due_for_stack(stack, self.observed, store) {
            return Some(StackStep::Retry(Arc::clone(stack)));
        }
        if matches!(state, StackState::Done | StackState::RolledBack | StackState::Removing) {
            return None;
        }
        match (state, self.stack_progress(stack, store, now)) {
            (StackState::Done | StackState::RolledBack | StackState::Removing, _) => None,
            (_, DeployProgress::InProgress) => None,
            (StackState::Deploying | StackState::Failed, DeployProgress::Done) => {
                end(StackState::Done, String::new())
            }
            (StackState::RollingBack, DeployProgress::Done) => end(StackState::RolledBack, message.clone()),
            (StackState::Failed, DeployProgress::Failed(_)) => None,
            (StackState::RollingBack, DeployProgress::Failed(failure_reason)) => {
                end(StackState::Failed, format!("{message}; the rollback also failed: {failure_reason}"))
            }
            (StackState::Deploying, DeployProgress::Failed(failure_reason)) => {
                if self.stays_after_failed_requests(stack, store) {
                    // The advice to roll back one service would leave the stack failed.
                    return end(StackState::Failed, stored_text::pause_cause(&failure_reason).to_owned());
                }
                if *keep_failed || !has_rollback_target(stack) || self.has_slow_start(stack, store) {
                    return end(StackState::Failed, failure_reason);
                }
                Some(StackStep::RollBack { stack: Arc::clone(stack), failure_reason })
            }
        }
    }

    /// Whether an update has failed its requests, but the stack is not rolled back: the update is paused while old tasks
    /// serve, or the requests may have failed because an updated service is migrating its data.
    fn stays_after_failed_requests(&self, stack: &Stack, store: &Store) -> bool {
        let services = store.services_of_stack(stack);
        let mut updated = services.filter_map(|it| {
            Some((it, it.update.as_ref().filter(|it| it.started_at >= stack.status.since)?))
        });
        let may_migrate = updated.clone().any(|(service, _)| service.spec.has_local_data());
        updated.any(|(service, update)| {
            let serves = |task: &Arc<Task>| {
                self.observed.serving.is_running(task.id) && !fails_requests(service, task.revision)
            };
            let is_rolled_back = update.failed_revision == Some(update.from_revision);
            is_rolled_back && may_migrate
                || fails_requests(service, service.revision)
                    && (may_migrate || store.tasks_of_service(service.id).any(serves))
        })
    }

    /// Whether a task of the stack is still starting. A rollback could interrupt its import or migration of data.
    fn has_slow_start(&self, stack: &Stack, store: &Store) -> bool {
        let services = store.services_of_stack(stack);
        let mut tasks = services.flat_map(|service| store.tasks_of_service(service.id));
        tasks.any(|task| {
            let observed = self.observed.tasks.get(task.id);
            let is_slow = observed.is_some_and(|it| it.status.health.is_some() && it.crash.is_none());
            // A task with data or a paused update is not stopped when it is late, so it may still become ready.
            let is_left_running = store.service(task.service).is_some_and(|it| {
                it.spec.has_local_data()
                    || it.update.as_ref().is_some_and(|it| it.state == UpdateState::Paused)
            });
            // Ignore a task whose predecessor still runs, because the service's own update then rolls it back.
            let has_predecessor = store
                .tasks_of_slot(task.service, task.slot)
                .any(|other| other.id != task.id && self.observed.serving.is_running(other.id));
            task.is_live()
                && !has_predecessor
                && (is_slow && self.observed.may_keep_starting(task, store)
                    || is_left_running && observed.is_some_and(|it| it.status.has_missing_port()))
        })
    }

    fn stack_progress(&self, stack: &Stack, store: &Store, now: Timestamp) -> DeployProgress {
        let Some(revision) = stack.current_revision() else { return DeployProgress::Done };
        let mut progress = DeployProgress::Done;
        // A service that an operator has removed since does not count as a failure.
        for service in revision.services.keys().filter_map(|name| store.service_by_name(name)) {
            match self.service_progress(service, stack, store, now) {
                DeployProgress::Done => {}
                DeployProgress::InProgress => progress = DeployProgress::InProgress,
                DeployProgress::Failed(reason) => {
                    return DeployProgress::Failed(stored_text::stack_failure_message(
                        &service.spec.name,
                        &reason,
                    ));
                }
            }
        }
        progress
    }

    fn service_progress(
        &self,
        service: &Service,
        stack: &Stack,
        store: &Store,
        now: Timestamp,
    ) -> DeployProgress {
        if service.lifecycle().awaits_data() && service.updated_at >= stack.status.since {
            return DeployProgress::InProgress;
        }
        // An asleep service is unchanged, because every change wakes it until it is verified.
        if service.lifecycle().stops_tasks() {
            return DeployProgress::Done;
        }
        // During a rollback, a service that failed earlier and does not recover counts as a failure too.
        let is_rolling_back = stack.status.state == StackState::RollingBack;
        // A rollback leaves a one-shot service as it is, even if it has failed.
        let runs = store.tasks_of_service(service.id).map(|it| TaskRun::from_task(it));
        if is_rolling_back && service.created_at < stack.status.since && rollback_repeats_work(service, runs)
        {
            return DeployProgress::Done;
        }
        // The update that caused the rollback may seem newer than it, if a leader with another clock started either.
        let precedes_rollback = is_rolling_back && service.version < stack.version;
        let is_from_deployment =
            |update: &UpdateStatus| update.started_at >= stack.status.since && !precedes_rollback;
        if let Some(update) = service.update.as_ref().filter(|_| service.spec.schedule.is_none()) {
            match update.state {
                // Jobs are excluded here: their progress is read from their tasks below.
                UpdateState::Updating if !service.spec.mode.is_job() => {
                    // An update may wait for days for a node that is down.
                    let is_on_down_node = |task: &Arc<Task>| {
                        task.is_live()
                            && task
                                .node
                                .is_some_and(|node| self.observed.fleet.state(node) == NodeState::Down)
                    };
                    // Never give up waiting during a canary step, because the canary may still fail and roll the stack
                    // back.
                    let waits = service.canary_step().is_none()
                        && now.since(update.started_at) >= MAX_DEPLOYMENT_WAIT
                        && store.tasks_of_service(service.id).any(is_on_down_node);
                    return if waits { DeployProgress::Done } else { DeployProgress::InProgress };
                }
                UpdateState::Paused | UpdateState::RollbackPaused if is_rolling_back => {
                    return DeployProgress::Failed(update.message.clone());
                }
                UpdateState::Paused
                | UpdateState::RollbackStarted
                | UpdateState::RollbackPaused
                | UpdateState::RollbackCompleted
                    if is_from_deployment(update) =>
                {
                    return DeployProgress::Failed(update.message.clone());
                }
                UpdateState::RollbackStarted => return DeployProgress::InProgress,
                UpdateState::Updating
                | UpdateState::Paused
                | UpdateState::Completed
                | UpdateState::RollbackPaused
                | UpdateState::RollbackCompleted => {}
            }
        }
        let is_unchanged = service.version < stack.version && service.updated_at < stack.status.since;
        if is_unchanged || service.spec.schedule.is_some() {
            // The service is unchanged, or waits for its scheduled run.
            return DeployProgress::Done;
        }
        if let Some(update) = service.update.as_ref().filter(|it| it.state == UpdateState::Paused)
            && has_failed_replacement(service, store)
        {
            return DeployProgress::Failed(update.message.clone());
        }
        self.tasks_progress(service, store, stack, now)
    }

    /// Returns the progress of a new service or of added slots, which no update monitors.
    fn tasks_progress(
        &self,
        service: &Service,
        store: &Store,
        stack: &Stack,
        now: Timestamp,
    ) -> DeployProgress {
        // The previous run of a job is irrelevant to this run.
        let counts = |task: &&Task| !service.spec.mode.is_job() || task.revision == service.revision;
        let newest = newest_per_slot(store.tasks_of_service(service.id).map(|task| &**task).filter(counts));
        let wanted = u64::from(self.plan.desired_slots(service, store, self.observed));
        let is_updated = !service.spec.mode.is_job()
            && !adds_slots(service)
            && service.update.as_ref().is_some_and(|update| {
                matches!(update.state, UpdateState::Completed | UpdateState::RollbackCompleted)
                    && update.started_at >= stack.status.since
            });
        // A new leader needs time to receive the task reports. For a task that waits for dependencies, the timeout
        // counts from its start.
        let since = stack.updated_at.max(self.observed.elected_at);
        let timeout = service.spec.readiness.timeout();
        let is_overdue = |started_at: Timestamp| {
            now.since(started_at.max(since)) >= timeout && !is_held_by_canary(stack, store, now)
        };
        let has_all = newest.len() as u64 >= wanted;
        // Missing slots time out from the service's last change, because the autoscaler may have just added them.
        let (mut is_done, mut is_stuck) =
            (has_all, !has_all && service.spec.depends_on.is_empty() && is_overdue(service.desired_since()));
        // A global service's task on a node that is down waits for that node, and does not delay the deployment.
        let is_on_down_node = |task: &Task| {
            service.spec.mode.is_global()
                && task.node.is_some_and(|node| self.observed.fleet.state(node) == NodeState::Down)
        };
        // Nor does the deployment wait for a replica that fits on no node, once enough replicas are in place.
        let placed = newest.values().filter(|task| task.node.is_some()).count();
        let has_enough = is_updated || has_autoscaled_minimum(service, placed);
        let is_unplaceable =
            |task: &Task| has_enough && task.node.is_none() && self.plan.is_stuck(service.id);
        for (slot, task) in
            newest.into_iter().filter(|(_, task)| !is_on_down_node(task) && !is_unplaceable(task))
        {
            match self.slot_progress(service, task, store, now) {
                DeployProgress::Done => {}
                DeployProgress::InProgress => {
                    // A running task is never late: a job's run time and the `monitor` period do not count against the
                    // timeout.
                    let is_running = self.observed.tasks.state(task.id) == Some(TaskState::Running);
                    let is_late = task.desired == DesiredState::Running && is_overdue(task.desired_since);
                    is_done = false;
                    let waiting = self.observed.tasks.get(task.id).filter(|it| it.status.has_missing_port());
                    if let Some(waiting) = waiting.filter(|_| is_late) {
                        let reason = not_ready_reason(timeout, &waiting.status.message);
                        return DeployProgress::Failed(format!("slot {slot}: {reason}"));
                    }
                    let is_kept = self.observed.may_keep_starting(task, store)
                        || self
                            .observed
                            .tasks
                            .get(task.id)
                            .is_some_and(|it| it.status.awaits_expected_ports());
                    is_stuck |= is_late && !is_kept && !is_running;
                }
                DeployProgress::Failed(reason) => {
                    return DeployProgress::Failed(format!("slot {slot}: {reason}"));
                }
            }
        }
        match (is_done, is_stuck) {
            (true, _) => DeployProgress::Done,
            (false, true) => {
                let cause = self.plan.rejection_reason(service).map_or_else(
                    || "run `swarmctl service ps` to see why".to_owned(),
                    |reason| reason.to_string(),
                );
                let timeout = duration_in_words(timeout, Precision::Exact);
                DeployProgress::Failed(format!(
                    "timed out after {timeout} waiting for all tasks to run: {cause}"
                ))
            }
            (false, false) => DeployProgress::InProgress,
        }
    }

    fn has_node_reported(&self, task: &Task) -> bool {
        task.node.is_none_or(|node| self.observed.fleet.has_reported(node))
    }

    fn slot_progress(&self, service: &Service, task: &Task, store: &Store, now: Timestamp) -> DeployProgress {
        let Some(outcome) = &task.outcome else {
            let observed = self.observed.tasks.get(task.id);
            let runs =
                observed.filter(|it| it.status.state == TaskState::Running && !it.status.has_missing_port());
            let max_restarts =
                service.spec.task.restart.backoff_reset.map_or(MAX_DEPLOY_RESTARTS, |_| MAX_FAST_RESTARTS);
            let crash = observed.and_then(|observed| observed.crash).filter(|_| runs.is_none());
            if let Some(crash) = crash.filter(|crash| crash.restarts.short_runs >= max_restarts) {
                let times = crash.restarts.short_runs;
                return DeployProgress::Failed(format!(
                    "exited {times} times in a row: {}",
                    crash_reason(&crash)
                ));
            }
            let has_started = observed.is_some_and(|it| it.status.state >= TaskState::Starting);
            if let Some(last) = unstartable_predecessor(service, task, store)
                && !has_started
                && self.has_node_reported(task)
            {
                return DeployProgress::Failed(failure_reason(last));
            }
            return match runs {
                // A long job does not keep the deployment open: a failure hours later is not the deployment's fault.
                Some(runs) if service.spec.mode.is_job() && now.since(runs.since) < MAX_DEPLOYMENT_WAIT => {
                    DeployProgress::InProgress
                }
                Some(_) if service.spec.mode.is_job() => DeployProgress::Done,
                Some(runs) if runs.since + service.spec.update.monitor <= now => DeployProgress::Done,
                None if task.restarts >= max_restarts && self.has_node_reported(task) => {
                    let ended =
                        store.tasks_of_slot(service.id, task.slot).filter_map(|it| it.outcome.as_ref());
                    let last = ended.max_by_key(|outcome| outcome.at).map(failure_reason);
                    let last = last.unwrap_or_default();
                    DeployProgress::Failed(format!("exited {} times in a row: {last}", task.restarts))
                }
                Some(_) | None => DeployProgress::InProgress,
            };
        };
        let gave_up = self.plan.status_reasons(service.id).iter().any(|status_reason| match status_reason {
            StatusReason::RestartsExhausted { slot, .. } | StatusReason::Exited { slot } => {
                *slot == task.slot
            }
            _ => false,
        });
        let ends = service.spec.task.restart.condition != RestartCondition::Any;
        if outcome.state == TaskState::Complete && (ends || gave_up || service.spec.mode.is_job()) {
            return DeployProgress::Done;
        }
        let is_unstartable = outcome.is_unstartable && is_of_update(service, task.revision);
        if gave_up || is_unstartable {
            DeployProgress::Failed(failure_reason(outcome))
        } else {
            DeployProgress::InProgress
        }
    }
}

/// Whether a slot still runs its old task, because the task that was to replace it has ended.
fn has_failed_replacement(service: &Service, store: &Store) -> bool {
    let current = newest_per_slot(store.tasks_of_service(service.id).map(|task| &**task));
    current.values().filter(|task| !is_of_update(service, task.revision)).any(|old| {
        store
            .tasks_of_slot(service.id, old.slot)
            .any(|it| it.outcome.is_some() && it.created_at > old.created_at)
    })
}

/// Returns the outcome of the slot's last task if it had the same revision and could not start, even on retry.
fn unstartable_predecessor<'a>(service: &Service, task: &Task, store: &'a Store) -> Option<&'a Outcome> {
    let ended = store.tasks_of_slot(service.id, task.slot).filter(|it| it.outcome.is_some());
    let last = ended.max_by_key(|it| (it.created_at, it.id))?;
    let is_current = is_of_update(service, last.revision) && is_of_update(service, task.revision);
    last.outcome.as_ref().filter(|outcome| outcome.is_unstartable && is_current)
}

fn failure_reason(outcome: &Outcome) -> String {
    match (outcome.reason.as_str(), outcome.exit_code) {
        ("", Some(code)) => format!("exit code {code}"),
        ("", None) => "the task exited".to_owned(),
        (reason, _) => reason.to_owned(),
    }
}

/// A preview starts with a revision without services. A rollback to it would delete the failed tasks and their logs.
fn has_rollback_target(stack: &Stack) -> bool {
    let is_empty = |number: u64| stack.revisions.get(&number).is_some_and(|it| it.services.is_empty());
    stack.proven.is_some_and(|number| stack.preview.is_none() || !is_empty(number))
}

/// Whether a preview has expired, or is being removed and still has objects.
fn is_preview_due(stack: &Stack, store: &Store, now: Timestamp) -> bool {
    stack.preview.as_ref().is_some_and(|preview| match stack.status.state {
        StackState::Removing => {
            store.owned_objects(&stack.name).next().is_some()
                || store.unused_images_of(&stack.name).next().is_some()
        }
        _ => preview.expires_at <= now && preview.restored.is_none(),
    })
}

/// Whether a removed stack has nothing left except objects that other services use.
fn is_fully_removed(stack: &Stack, store: &Store) -> bool {
    let is_ours = |labels| stack_of(labels) == Some(stack.name.as_str());
    let ends = store.terminating_services().any(|service| is_ours(&service.spec.labels));
    let mut networks = store.networks().filter(|network| is_ours(&network.spec.labels));
    let mut files = store.files().filter(|file| is_ours(&file.labels));
    !ends
        && networks.all(|network| store.services_on_network(&network.spec.name).next().is_some())
        && files.all(|file| {
            store.services_with_file(file.kind, &file.name).next().is_some() || store.outlives_stack(file)
        })
}

/// Whether a canary update is running or just finished. It may take days, so it suspends the deployment timeout.
fn is_held_by_canary(stack: &Stack, store: &Store, now: Timestamp) -> bool {
    let services = store.services_of_stack(stack).filter(|it| it.spec.canary.is_some());
    services.filter_map(|service| service.update.as_ref()).any(|update| match update.state {
        UpdateState::Updating => true,
        UpdateState::Completed => update.completed_at.is_some_and(|end| now.since(end) < MAX_DEPLOYMENT_WAIT),
        UpdateState::Paused
        | UpdateState::RollbackStarted
        | UpdateState::RollbackPaused
        | UpdateState::RollbackCompleted => false,
    })
}
