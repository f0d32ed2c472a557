//! Service dependencies: whether they are met, which services to wake when one progresses, and which to restart after
//! its update.
//!
//! Each decision reads only the current state, so nothing has to be stored for the next leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_model::{
    Dependency, DependencyCondition, DesiredState, Lifecycle, NodeState, Service, ServiceId, StackRevision,
    SystemFields, Task, TaskState, UpdateState,
};

use super::PlanDraft;
use super::sleep::has_finished;
use crate::leader::stacks::MAX_FAST_RESTARTS;
use crate::observed::{Crash, ObservedState};
use crate::orchestrator::{
    DependencyWaits, TaskRun, UnmetDependency, count_completed_slots, is_equivalent, is_rerun,
};
use crate::placement::PlanState;
use crate::store::{Store, stack_of};

const UPDATING_REASON: &str = "that service must finish updating first";
const NOT_LAUNCHED_REASON: &str = "that service has not started yet";
/// How long an update that one crash would roll back waits for the update of a `Launched` dependency.
const MAX_DEPENDENCY_WAIT: Duration = Duration::from_secs(60);

/// For each service name, the services to reconcile when that service progresses.
#[derive(Debug, Default)]
pub(super) struct WaitingDependants(BTreeMap<String, BTreeSet<ServiceId>>);

impl WaitingDependants {
    pub fn add(&mut self, awaited: &str, waiting: ServiceId) {
        self.0.entry(awaited.to_owned()).or_default().insert(waiting);
    }

    pub fn take(&mut self, id: ServiceId, store: &Store) -> BTreeSet<ServiceId> {
        let record = store.service_record(id);
        record.and_then(|record| self.0.remove(record.service.spec.name.as_str())).unwrap_or_default()
    }

    /// Returns the dependencies that block a service, and registers the service to be woken when any progresses.
    pub fn find_waits(
        &mut self,
        service: &Service,
        plan: &PlanState,
        draft: &PlanDraft<'_>,
    ) -> DependencyWaits {
        let mut waits = DependencyWaits::default();
        for (name, dependency) in &service.spec.depends_on {
            let other = draft.store.service_by_name(name);
            // Dependencies never stop a running task, so one that has gone meanwhile must not prevent a wake either.
            let is_gone = || other.is_none_or(|it| it.lifecycle().is_off() || has_finished(it, draft.store));
            let unmet = unmet_reason(dependency, other.map(|other| &**other), plan, draft)
                .filter(|_| !was_met_before_removal(service, dependency, other.map(|it| &**it), draft))
                .filter(|_| other.is_some() || !was_removed_by_rollback(service, name, draft.store))
                .filter(|_| !(is_resuming(service, draft.store) && is_gone()))
                .filter(|_| !other.is_some_and(|it| is_waived_by_loss(service, dependency, it, draft)));
            // If one log entry updated both services, the dependency's update goes first.
            let is_first =
                |other: &Service| other.version == service.version && is_updating(other, draft.observed);
            let first = match other.filter(|other| is_first(other)) {
                None => None,
                Some(_) if dependency.condition != DependencyCondition::Launched => Some(UPDATING_REASON),
                Some(other) => update_wait_reason(service, other, draft, &mut waits),
            };
            if unmet.or(first).is_some() || dependency.restart {
                self.add(name, service.id);
            }
            let reason = |reason: &str| UnmetDependency { service: name.clone(), reason: reason.to_owned() };
            let is_new = service.update.is_none();
            waits.start_blocker =
                waits.start_blocker.or_else(|| unmet.or(first.filter(|_| is_new)).map(reason));
            let deployed_together = other.is_some_and(|other| other.version == service.version);
            waits.update_blocker =
                waits.update_blocker.or_else(|| first.or(unmet.filter(|_| deployed_together)).map(reason));
        }
        waits
    }
}

/// Whether `service` has lost a task, and a plain dependency waits for its data on a lost node.
fn is_waived_by_loss(
    service: &Service,
    dependency: &Dependency,
    other: &Service,
    draft: &PlanDraft<'_>,
) -> bool {
    let (ObservedState { fleet, failovers, .. }, store) = (&*draft.observed, draft.store);
    let is_lost = |node| fleet.state(node) == NodeState::Down || failovers.half_dead_nodes.contains(&node);
    let has_lost_task = |service: &Service| {
        store
            .tasks_of_service(service.id)
            .any(|it| it.desired >= DesiredState::Running && it.node.is_some_and(is_lost))
    };
    matches!(dependency.condition, DependencyCondition::Launched | DependencyCondition::Started)
        && !service.spec.mode.is_job()
        && store.bound_node(other, other.revision, 1).is_some_and(is_lost)
        && !failovers.recovering_services.contains_key(&other.id)
        && has_lost_task(service)
}

/// Returns why `service` waits for the update of `other`, a [`DependencyCondition::Launched`] dependency that was deployed
/// with it.
fn update_wait_reason(
    service: &Service,
    other: &Service,
    draft: &PlanDraft<'_>,
    waits: &mut DependencyWaits,
) -> Option<&'static str> {
    let (observed, store, now) = (&*draft.observed, draft.store, draft.now);
    let current = store.tasks_of_service(other.id).filter(|task| is_equivalent(other, task.revision));
    if other.spec.mode.slot_count() != Some(0) && !has_launched(observed, other, current.map(|task| &**task))
    {
        return Some(NOT_LAUNCHED_REASON);
    }
    // Without `backoff_reset`, one crash rolls the stack back, so wait for the dependency while old tasks serve.
    let deadline = service.updated_at + MAX_DEPENDENCY_WAIT;
    let is_fragile =
        service.spec.task.restart.backoff_reset.is_none() && observed.serving.running_count(service.id) > 0;
    (is_fragile && now < deadline).then(|| {
        waits.recheck_at = Some(deadline);
        UPDATING_REASON
    })
}

/// Whether one of these tasks has a container, or the newest of them has already exited by itself.
fn has_launched<'t>(
    observed: &ObservedState,
    service: &Service,
    tasks: impl Iterator<Item = &'t Task>,
) -> bool {
    let started: Vec<_> = tasks.filter(|task| task.desired == DesiredState::Running).collect();
    let has_container = |task: &&Task| {
        let has_restarted = observed.tasks.awaits_restart(task.id);
        has_started(observed, task) || observed.serving.is_starting(task.id) || has_restarted
    };
    let has_exited = |task: &&Task| {
        let end = task.outcome.as_ref().filter(|_| is_equivalent(service, task.revision));
        end.is_some_and(|end| {
            end.state == TaskState::Complete || end.state == TaskState::Failed && end.exit_code.is_some()
        })
    };
    started.iter().any(has_container)
        || started.iter().max_by_key(|it| (it.created_at, it.id)).is_some_and(has_exited)
}

/// Whether a crash does not fail the update yet, because the same deployment changed a dependency that may still be starting.
/// A rollback would start an older database on data that the new version may already have upgraded.
pub(super) fn is_crash_tolerated(crash: &Crash, service: &Service, store: &Store) -> bool {
    let mut dependencies = service.spec.depends_on.iter();
    crash.restarts.short_runs < MAX_FAST_RESTARTS
        && service.spec.task.restart.backoff_reset.is_some()
        && dependencies.any(|(name, dependency)| {
            matches!(dependency.condition, DependencyCondition::Started | DependencyCondition::Launched)
                && store.service_by_name(name).is_some_and(|other| other.version == service.version)
        })
}

/// Docker's commands may remove a dependency, or stop a finished migration, long before a container that has already run needs
/// another task.
fn was_met_before_removal(
    service: &Service,
    dependency: &Dependency,
    other: Option<&Service>,
    draft: &PlanDraft<'_>,
) -> bool {
    let is_stopped_job = |it: &Service| {
        it.lifecycle() == Lifecycle::Stopped && dependency.condition == DependencyCondition::Completed
    };
    let has_run = |task: &Task| {
        // A task gets this desired state only once its dependencies are met.
        (task.desired == swarm_model::DesiredState::Running
            || draft.observed.tasks.state(task.id) == Some(swarm_model::TaskState::Running)
            || task.outcome.as_ref().is_some_and(|it| it.ran_since.is_some()))
            && service
                .revisions
                .get(&task.revision)
                .is_some_and(|it| it.task.container == service.spec.task.container)
    };
    service.spec.labels.has_containers()
        && other.is_none_or(is_stopped_job)
        && draft.store.tasks_of_service(service.id).any(|it| has_run(it))
}

/// Returns why a dependency is not met, or `None` if it is met or need not be waited for.
fn unmet_reason(
    dependency: &Dependency,
    other: Option<&Service>,
    plan: &PlanState,
    draft: &PlanDraft<'_>,
) -> Option<&'static str> {
    let (observed, store) = (&*draft.observed, draft.store);
    let Some(other) = other else {
        return dependency.required.then_some("service not found");
    };
    let tasks = || store.tasks_of_service(other.id).map(|task| &**task);
    let unmet = match dependency.condition {
        DependencyCondition::Started => {
            (!tasks().any(|task| has_started(observed, task))).then_some("that service is not running yet")
        }
        DependencyCondition::Healthy => {
            let is_healthy =
                |task: &Task| has_started(observed, task) && !observed.tasks.is_unhealthy(task.id);
            (!tasks().any(is_healthy)).then_some("that service is not healthy yet")
        }
        DependencyCondition::Completed | DependencyCondition::Launched
            if is_skipped_by_rollback(other, store) =>
        {
            None
        }
        // Compose does not wait for a service without replicas either.
        DependencyCondition::Launched if other.spec.mode.slot_count() == Some(0) => None,
        DependencyCondition::Launched => {
            (!has_launched(observed, other, tasks())).then_some(NOT_LAUNCHED_REASON)
        }
        DependencyCondition::Completed => {
            let wanted = plan.desired_slots(other, store, observed);
            let is_over = || tasks().all(|task| !task.is_live()) && tasks().next().is_some();
            match count_completed_slots(other, tasks()) >= wanted {
                true => None,
                false if is_over() => Some("that service did not complete successfully"),
                false => Some("that service has not completed yet"),
            }
        }
    };
    if other.lifecycle() == Lifecycle::Stopped {
        return unmet.filter(|_| dependency.required).map(|_| "that service is stopped");
    }
    // An optional dependency is waited for only while it is still starting.
    let is_node_ready = |node| observed.fleet.state(node) == NodeState::Ready;
    let has_failed =
        |task: &Task| task.restarts > 0 || observed.tasks.get(task.id).is_some_and(|it| it.crash.is_some());
    let is_starting =
        |task: &Task| task.is_live() && !has_failed(task) && task.node.is_some_and(is_node_ready);
    let is_new = || tasks().next().is_none() && plan.desired_slots(other, store, observed) > 0;
    // An asleep dependency wakes with its dependant.
    let is_in_progress = || other.lifecycle() == Lifecycle::Asleep || is_new() || tasks().any(is_starting);
    unmet.filter(|_| dependency.required || is_in_progress())
}

/// Whether the agent reported the task as started; tasks that are only presumed to run do not count. A task that
/// waits for a port counts, because the dependent service may be the sidecar that listens on it.
fn has_started(observed: &ObservedState, task: &Task) -> bool {
    observed.serving.is_backend(task.id) && observed.tasks.state(task.id).is_some()
}

/// Returns the dependency that forces a restart, because its tasks were replaced after this service's were created.
pub(super) fn dependency_forcing_restart<'s>(service: &'s Service, store: &Store) -> Option<&'s str> {
    let since = match &service.update {
        None => service.created_at,
        Some(update) => match update.state {
            UpdateState::Completed | UpdateState::RollbackCompleted => update.started_at,
            UpdateState::Updating
            | UpdateState::Paused
            | UpdateState::RollbackStarted
            | UpdateState::RollbackPaused => return None,
        },
    };
    // A wake starts new tasks, which need no restart for an earlier update.
    let since = since.max(service.last_transition().unwrap_or_default());
    let was_replaced = |name: &str| {
        let other = store.service_by_name(name)?;
        let update = other.update.as_ref().filter(|update| {
            matches!(update.state, UpdateState::Completed | UpdateState::RollbackCompleted)
        })?;
        let task_of = |revision| other.revisions.get(&revision).map(|spec| &spec.task);
        let runs = store.tasks_of_service(other.id).map(|task| TaskRun::from_task(task));
        if task_of(update.from_revision) == task_of(update.to_revision) || is_rerun(other, runs) {
            return None;
        }
        // Tasks that were replaced after the update, because they failed or had to move, do not count.
        let end = update.completed_at.unwrap_or(update.started_at);
        let is_new =
            |task: &Task| task.is_live() && task.created_at > update.started_at && task.created_at <= end;
        (since < update.started_at && store.tasks_of_service(other.id).any(|task| is_new(task))).then_some(())
    };
    let mut restarting = service.spec.depends_on.iter().filter(|(_, dependency)| dependency.restart);
    let (name, _) = restarting.find(|(name, _)| was_replaced(name).is_some())?;
    let runs = !service.spec.mode.is_job()
        && !service.lifecycle().stops_tasks()
        && store.tasks_of_service(service.id).any(|it| it.is_live());
    runs.then_some(name)
}

/// A job keeps its newer definition in a stack's rollback, with dependencies that the restored revision lacks.
fn was_removed_by_rollback(service: &Service, dependency: &str, store: &Store) -> bool {
    stack_of(&service.spec.labels).and_then(|name| store.stack(name)).is_some_and(|stack| {
        let has_dependency = |it: &StackRevision| it.services.contains_key(dependency);
        let mut since_removal = stack.revisions.values().rev().take_while(|it| !has_dependency(it));
        since_removal.any(|it| it.rollback_to.is_some())
            && stack.revisions.values().any(|it| has_dependency(it))
    })
}

/// A stack's rollback does not run a one-shot service again, so the restored services must not wait for it.
fn is_skipped_by_rollback(service: &Service, store: &Store) -> bool {
    stack_of(&service.spec.labels).and_then(|name| store.stack(name)).is_some_and(|stack| {
        let mut tasks = store.tasks_of_service(service.id);
        // An attempt that was allowed to finish may fail, and is then retried without end.
        let has_failed = service
            .update
            .as_ref()
            .is_some_and(|it| it.state == UpdateState::Paused && it.started_at < stack.status.since);
        stack.current_revision().is_some_and(|revision| revision.rollback_to.is_some())
            && (service.created_at < stack.status.since || service.spec.stopped)
            && (has_failed || tasks.all(|task| !task.is_live() && task.created_at < stack.status.since))
    })
}

/// Whether others must wait for the service's update. Its verdict may depend on them, so that alone delays nobody.
pub(super) fn is_updating(service: &Service, observed: &ObservedState) -> bool {
    !observed.releases.of_update(service).is_some_and(|it| it.awaits_only_verdict)
        && service.update.as_ref().is_some_and(|update| match update.state {
            UpdateState::Updating | UpdateState::RollbackStarted => !service.spec.stopped,
            UpdateState::Paused
            | UpdateState::Completed
            | UpdateState::RollbackPaused
            | UpdateState::RollbackCompleted => false,
        })
}

/// Whether the cluster itself has stopped a task that ran the service's current spec.
fn is_resuming(service: &Service, store: &Store) -> bool {
    let has_run = |task: &Task| {
        is_equivalent(service, task.revision)
            && task.outcome.as_ref().is_none_or(|it| it.ran_since.is_some())
            && !task.is_live()
    };
    service.sleep_state.is_some_and(|it| it.since > service.updated_at)
        || service.desired_since() > service.updated_at
            && store.tasks_of_service(service.id).any(|task| has_run(task))
}
