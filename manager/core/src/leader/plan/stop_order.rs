//! Delays the stop of a service until the stopping services that depend on it have exited.
//!
//! The order follows from the store and the agents' reports, so a new leader continues it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_model::{NodeState, Service, ServiceId, StackState, Task, TaskState, Timestamp};

use super::PlanDraft;
use crate::dispatcher::DRAIN_TIMEOUT;
use crate::observed::ObservedState;
use crate::orchestrator::{DependencyWaits, UnmetDependency};
use crate::store::{ServiceRecord, Store, stack_of};

/// The maximum time that a service waits for all of its dependants.
const MAX_DEPENDANT_WAIT: Duration = Duration::from_secs(60 * 60);
/// The time that an agent gets to kill a container and report it, after the grace period.
const EXIT_REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// The polling interval for changes that trigger no wakeup: lost nodes, timeouts and new deployments.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The stopped, asleep and removed services, indexed by the names of the services that they depend on.
#[derive(Debug, Default)]
pub(super) struct StoppingDependants {
    by_dependency: BTreeMap<String, BTreeSet<ServiceId>>,
    dependencies: BTreeMap<ServiceId, Vec<String>>,
}

impl StoppingDependants {
    /// Updates the entry of a service. Must be called whenever a service is created, changed, removed or forgotten.
    /// `needed` names the services that it needs without declaring so.
    pub fn refresh(&mut self, id: ServiceId, needed: Vec<String>, store: &Store) {
        for name in self.dependencies.remove(&id).unwrap_or_default() {
            if self.by_dependency.get_mut(&name).is_some_and(|all| all.remove(&id) && all.is_empty()) {
                self.by_dependency.remove(&name);
            }
        }
        let Some(record) =
            store.service_record(id).filter(|it| it.removed || it.service.lifecycle().stops_tasks())
        else {
            return;
        };
        let spec = &record.service.spec;
        let declared = spec.depends_on.keys().cloned().chain(spec.primary_service().map(str::to_owned));
        let names: Vec<_> =
            declared.chain(needed.into_iter().filter(|_| record.service.is_asleep())).collect();
        for name in &names {
            self.by_dependency.entry(name.clone()).or_default().insert(id);
        }
        self.dependencies.insert(id, names);
    }

    /// The direct and indirect dependants of `service`, nearest first. Empty if `service` is part of a cycle.
    fn dependants_of<'s>(&self, service: &'s Service, store: &'s Store) -> Vec<&'s Service> {
        let (mut found, mut seen, mut next) = (vec![service], BTreeSet::new(), 0);
        while let Some(needed) = found.get(next) {
            for id in self.by_dependency.get(&needed.spec.name).into_iter().flatten() {
                if *id == service.id {
                    return Vec::new();
                }
                if seen.insert(*id) {
                    found.extend(store.service_record(*id).map(|record| &*record.service));
                }
            }
            next += 1;
        }
        found.split_off(1)
    }

    /// Adds to `waits` the dependant, if any, that must exit before this service's containers are stopped.
    pub fn await_dependants(
        &self,
        record: &ServiceRecord,
        draft: &PlanDraft<'_>,
        waits: &mut DependencyWaits,
    ) {
        let (observed, store, now) = (&*draft.observed, draft.store, draft.now);
        let service = &*record.service;
        if !stops_in_order(record, store) || now.since(service.desired_since()) >= MAX_DEPENDANT_WAIT {
            return;
        }
        let may_run = |other: &&Service| {
            store.tasks_of_service(other.id).any(|task| may_still_run(observed, task, other, now))
        };
        let Some(dependant) = self.dependants_of(service, store).into_iter().find(may_run) else {
            return;
        };
        let name = dependant.spec.name.clone();
        waits.stop_blocker =
            Some(UnmetDependency { service: name, reason: "that service must stop first".to_owned() });
        waits.recheck_at = Some(now + RECHECK_INTERVAL);
    }
}

/// A task counts until it has exited, its node is down, or its disconnected agent should have killed it. A connected
/// agent has no such deadline, because an operator may have given the stop a longer timeout.
fn may_still_run(observed: &ObservedState, task: &Task, service: &Service, now: Timestamp) -> bool {
    let grace = service.task_spec(task.revision).map(|it| it.container.max_stop_time()).unwrap_or_default();
    let is_overdue = !task.is_live()
        && task.node.is_none_or(|node| observed.fleet.session(node).is_none())
        && now.since(task.desired_since) >= grace.saturating_add(DRAIN_TIMEOUT + EXIT_REPORT_TIMEOUT);
    task.outcome.is_none()
        && !is_overdue
        && !observed.tasks.state(task.id).is_some_and(TaskState::is_final)
        && task.node.is_some_and(|node| observed.fleet.state(node) != NodeState::Down)
}

/// Whether the service waits for its dependants. A service that a deployment removes does not, because a new service
/// may be waiting for its volumes and ports.
fn stops_in_order(record: &ServiceRecord, store: &Store) -> bool {
    if !record.removed {
        return record.service.lifecycle().stops_tasks();
    }
    let stack = stack_of(&record.service.spec.labels).and_then(|name| store.stack(name));
    stack.is_some_and(|stack| stack.status.state == StackState::Removing)
}
