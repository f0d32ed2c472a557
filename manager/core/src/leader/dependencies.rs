//! Services that wait for others: how far those are, whom to wake when they get further, and who begins anew after them.
//!
//! Everything is read from what is there, at each decision: nothing has to be remembered for the next leader.

use std::collections::BTreeMap;

use swarm_model::{Condition, Dependency, NodeState, Service, ServiceId, Task, UpdateState};

use super::Leader;
use super::stacks::MAX_FAST_RESTARTS;
use crate::observed::Crash;
use crate::orchestrator::{Unmet, Waits, ended_well};
use crate::store::{Store, stack_of};

impl Leader {
    /// What others mean for a service. It is looked at again when one of them gets further.
    pub(super) fn waits(&mut self, service: &Service, store: &Store) -> Waits {
        let mut waits = Waits::default();
        for (name, dependency) in &service.spec.depends_on {
            let other = store.service_called(name);
            let unmet = self.unmet(dependency, other.map(|other| &**other), store);
            // Written in one entry, they begin in order.
            let is_first = |other: &Service| other.version == service.version && is_updated(other);
            let first =
                other.filter(|other| is_first(other)).map(|_| "that service must finish updating first");
            if unmet.or(first).is_some() || dependency.restart {
                self.awaited.entry(name.clone()).or_default().insert(service.id);
            }
            let reason = |reason: &str| Unmet { service: name.clone(), reason: reason.to_owned() };
            let is_new = service.update.is_none();
            waits.tasks = waits.tasks.or_else(|| unmet.or(first.filter(|_| is_new)).map(reason));
            let came_together = other.is_some_and(|other| other.version == service.version);
            waits.order = waits.order.or_else(|| first.or(unmet.filter(|_| came_together)).map(reason));
        }
        waits
    }

    /// Whether a crash does not fail the update yet, because the same deployment changed a dependency that may still be starting.
    /// A rollback would start an older database on data that the new version may already have upgraded.
    pub(super) fn is_excused(crash: &Crash, service: &Service, store: &Store) -> bool {
        let mut dependencies = service.spec.depends_on.iter();
        crash.restarts.short_runs < MAX_FAST_RESTARTS
            && service.spec.task.restart.backoff_reset.is_some()
            && dependencies.any(|(name, dependency)| {
                dependency.condition == Condition::Started
                    && store.service_called(name).is_some_and(|other| other.version == service.version)
            })
    }

    /// Why the other service is not so far; `None`: it is, or is not waited for.
    fn unmet(&self, dependency: &Dependency, other: Option<&Service>, store: &Store) -> Option<&'static str> {
        let Some(other) = other else {
            return dependency.required.then_some("service not found");
        };
        let tasks = || store.tasks_of_service(other.id).map(|task| &**task);
        let unmet = match dependency.condition {
            Condition::Started => {
                (!tasks().any(|task| self.has_started(task))).then_some("that service is not running yet")
            }
            Condition::Healthy => {
                let is_healthy =
                    |task: &Task| self.has_started(task) && !self.observed.tasks.is_unhealthy(task.id);
                (!tasks().any(is_healthy)).then_some("that service is not healthy yet")
            }
            Condition::Completed if is_skipped_by_rollback(other, store) => None,
            Condition::Completed => {
                let wanted = self.plan.slots_wanted(other, store, &self.observed);
                let is_over = || tasks().all(|task| !task.is_live()) && tasks().next().is_some();
                match ended_well(other, tasks()) >= wanted {
                    true => None,
                    false if is_over() => Some("that service did not complete successfully"),
                    false => Some("that service has not completed yet"),
                }
            }
        };
        if other.spec.stopped {
            return unmet.filter(|_| dependency.required).map(|_| "that service is stopped");
        }
        // What is not required is waited for as long as it is on its way.
        let is_there = |node| self.observed.fleet.state(node) == NodeState::Ready;
        let has_failed = |task: &Task| {
            task.restarts > 0 || self.observed.tasks.get(task.id).is_some_and(|it| it.crash.is_some())
        };
        let begins = |task: &Task| task.is_live() && !has_failed(task) && task.node.is_some_and(is_there);
        let is_new = || tasks().next().is_none() && self.plan.slots_wanted(other, store, &self.observed) > 0;
        let comes = || is_new() || tasks().any(begins);
        unmet.filter(|_| dependency.required || comes())
    }

    /// As its agent says, whatever is presumed for the mesh. A task that waits for a port counts, because the dependent
    /// service may be the sidecar that listens on it.
    fn has_started(&self, task: &Task) -> bool {
        self.observed.serving.is_backend(task.id) && self.observed.tasks.state(task.id).is_some()
    }

    /// Something about the service changed that others may wait for.
    pub(super) fn wake_waiting(&mut self, id: ServiceId, store: &Store) {
        if self.awaited.is_empty() {
            return;
        }
        let name = store.service_record(id).map(|record| record.service.spec.name.as_str());
        let waiting = name.and_then(|name| self.awaited.remove(name));
        self.dirty.extend(waiting.into_iter().flatten());
    }

    /// The other service after which this one begins anew: its tasks were replaced since this one's were made.
    pub(super) fn restarts_after<'s>(&self, service: &'s Service, store: &Store) -> Option<&'s str> {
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
        let was_replaced = |name: &str| {
            let other = store.service_called(name)?;
            let update = other.update.as_ref().filter(|update| {
                matches!(update.state, UpdateState::Completed | UpdateState::RollbackCompleted)
            })?;
            let task_of = |revision| other.revisions.get(&revision).map(|spec| &spec.task);
            if task_of(update.from_revision) == task_of(update.to_revision) {
                return None;
            }
            // What failed later and was replaced, or had to move, is no news.
            let end = update.completed_at.unwrap_or(update.started_at);
            let is_new =
                |task: &Task| task.is_live() && task.created_at > update.started_at && task.created_at <= end;
            (since < update.started_at && store.tasks_of_service(other.id).any(|task| is_new(task)))
                .then_some(())
        };
        let mut restarting = service.spec.depends_on.iter().filter(|(_, dependency)| dependency.restart);
        let (name, _) = restarting.find(|(name, _)| was_replaced(name).is_some())?;
        let runs = !service.spec.mode.is_job()
            && !service.spec.stopped
            && store.tasks_of_service(service.id).any(|it| it.is_live());
        runs.then_some(name)
    }
}

/// A stack's rollback does not run a one-shot service again, so the restored services must not wait for it.
fn is_skipped_by_rollback(service: &Service, store: &Store) -> bool {
    stack_of(&service.spec.labels).and_then(|name| store.stack(name)).is_some_and(|stack| {
        let mut tasks = store.tasks_of_service(service.id);
        stack.current().is_some_and(|revision| revision.back_to.is_some())
            && (service.created_at < stack.status.since || service.spec.stopped)
            && tasks.all(|task| !task.is_live() && task.created_at < stack.status.since)
    })
}

/// Whether an update of it is under way.
fn is_updated(service: &Service) -> bool {
    service.update.as_ref().is_some_and(|update| match update.state {
        UpdateState::Updating | UpdateState::RollbackStarted => !service.spec.stopped,
        UpdateState::Paused
        | UpdateState::Completed
        | UpdateState::RollbackPaused
        | UpdateState::RollbackCompleted => false,
    })
}

/// By name of a service: those that are to be looked at when it gets further.
pub(super) type Awaited = BTreeMap<String, std::collections::BTreeSet<ServiceId>>;
