//! The ports that a task's predecessor listened on. The new task must open them before it counts as running.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::{Protocol, Route, Service, Task};

use crate::dispatcher::{ingress_ports, moved_route_ports};
use crate::observed::ObservedState;
use crate::orchestrator::produces_same_tasks;
use crate::store::Store;

type PortSet = BTreeSet<u16>;

/// Computes the inherited ports for the new tasks of one plan.
pub(super) struct PortInheritance<'a> {
    service: &'a Service,
    store: &'a Store,
    observed: &'a ObservedState,
    /// The ports whose listeners are checked. Empty if the service's ports are not checked.
    checked_ports: PortSet,
    /// The cached ports on which all running replicas listen, for slots that have no earlier task.
    common_ports: Option<PortSet>,
    /// The same for the ports that the service does not declare.
    common_listeners: Option<PortSet>,
    /// The cached results of [`Self::allowed_ports`], by revision.
    allowed_by_revision: BTreeMap<u64, Option<PortSet>>,
}

impl<'a> PortInheritance<'a> {
    pub fn new(service: &'a Service, store: &'a Store, observed: &'a ObservedState) -> Self {
        let checked_ports = store.readiness_ports(&service.spec);
        let allowed_by_revision = BTreeMap::new();
        Self {
            service,
            store,
            observed,
            checked_ports,
            common_ports: None,
            common_listeners: None,
            allowed_by_revision,
        }
    }

    pub fn ports_for_new_task(&mut self, slot: u32, revision: u64) -> PortSet {
        if self.checked_ports.is_empty() {
            return PortSet::new();
        }
        // Prefer a running predecessor. One that never became ready passes on the ports that it had inherited.
        let tasks = self.store.tasks_of_slot(self.service.id, slot);
        let predecessor =
            tasks.max_by_key(|task| (self.observed.serving.is_running(task.id), task.created_at, task.id));
        let Some(predecessor) = predecessor else { return self.common_ports() };
        let ports = self.ports_to_inherit(predecessor, self.has_same_tasks(revision, self.service.revision));
        if self.has_same_tasks(predecessor.revision, revision) {
            return ports;
        }
        // A sidecar's new version also inherits the ports that were open in its primary task's network namespace.
        let primary = predecessor.network_of.and_then(|primary| self.observed.tasks.get(primary));
        let shared =
            primary.and_then(|it| it.status.ports.as_ref()).map(|it| &it.open_ports & &self.checked_ports);
        let ports = &ports | &shared.unwrap_or_default();
        match self.allowed_ports(revision) {
            Some(limit) => &ports & &limit,
            None => ports,
        }
    }

    /// Returns the undeclared ports of the task that a new task replaces, or else those of all other replicas.
    pub fn expected_ports(&mut self, slot: u32, revision: u64) -> PortSet {
        let Self { service, store, observed, .. } = *self;
        if !store.has_undeclared_ports(service) {
            return PortSet::new();
        }
        let tasks = store.tasks_of_slot(service.id, slot);
        let predecessor =
            tasks.max_by_key(|task| (observed.serving.is_running(task.id), task.created_at, task.id));
        let mut ports = predecessor.map(|it| observed.usual_ports(it)).unwrap_or_default();
        // A bad or unproven version passes on the last good one's ports if it listens on none, or only on localhost.
        let is_unproven = |task: &Task| {
            service.rollback_revision().is_some_and(|it| !self.has_same_tasks(task.revision, it))
        };
        if let Some(task) = predecessor.filter(|it| is_unproven(it) || self.is_return(it.revision, revision))
        {
            if ports.is_empty() {
                ports.clone_from(&task.expected_ports);
            }
            ports.extend(observed.tasks.get(task.id).into_iter().flat_map(|it| it.status.loopback_ports()));
        }
        if ports.is_empty() {
            let running =
                store.tasks_of_service(service.id).filter(|task| observed.serving.is_running(task.id));
            let common = || intersection(running.map(|it| observed.usual_ports(it))).unwrap_or_default();
            ports.clone_from(self.common_listeners.get_or_insert_with(common));
        }
        // A declared port follows its route or published port, which the update may have moved.
        ports.retain(|port| {
            !self.checked_ports.contains(port)
                && !service.active_specs().any(|it| it.watched_ports().contains(port))
        });
        ports
    }

    /// Returns the ports that a replacement of `task` must listen on. `is_current` means that the replacement has the
    /// targets of the current revision.
    fn ports_to_inherit(&self, task: &Task, is_current: bool) -> PortSet {
        let reported = self.observed.tasks.get(task.id).and_then(|it| it.status.ports.as_ref());
        let ports = reported.into_iter().flat_map(|ports| &ports.open_ports).chain(&task.inherited_ports);
        let ports = ports.chain(task.outcome.iter().flat_map(|end| &end.served_ports));
        let is_waived = |port: &u16| reported.is_some_and(|it| it.waived_ports.contains(port));
        let mut ports: PortSet = ports.copied().filter(|port| !is_waived(port)).collect();
        // If a published port or route had a listener and now targets another container port, that port needs one too.
        let own = ingress_ports(self.service, task.revision);
        let pairs = own.zip(ingress_ports(self.service, self.service.revision));
        let moved = pairs.filter(|(own, _)| own.protocol == Protocol::Tcp && ports.contains(&own.target));
        let mut moved: PortSet = moved.map(|(_, current)| current.target).collect();
        moved.extend(moved_route_ports(self.service, task.revision, &ports));
        ports.extend(moved.into_iter().filter(|_| is_current));
        &ports & &self.checked_ports
    }

    /// Returns the ports that a task without a predecessor needs: those on which all running replicas listen, or else
    /// those of the working routes that the service takes over.
    fn common_ports(&mut self) -> PortSet {
        if self.common_ports.is_none() {
            let tasks = self.store.tasks_of_service(self.service.id);
            let running = tasks.filter(|task| self.observed.serving.is_running(task.id));
            let common = intersection(running.map(|task| self.ports_to_inherit(task, false)));
            self.common_ports = Some(common.unwrap_or_else(|| self.taken_over_ports()));
        }
        self.common_ports.clone().unwrap_or_default()
    }

    /// Returns the ports of the routes that a removed service still serves, e.g. after a rename.
    fn taken_over_ports(&self) -> PortSet {
        let is_served_by = |former: &Service, route: &Route| {
            let tasks = self.store.tasks_of_service(former.id);
            let mut reported =
                tasks.filter_map(|task| self.observed.tasks.get(task.id)?.status.ports.as_ref());
            let old = former.spec.routes.iter().find(|it| it.has_same_address(route));
            old.is_some_and(|old| reported.any(|ports| ports.open_ports.contains(&old.port)))
        };
        let worked = |route: &&Route| self.store.terminating_services().any(|it| is_served_by(it, route));
        let ports = self.service.spec.routes.iter().filter(worked).map(|route| route.port);
        ports.filter(|port| self.checked_ports.contains(port)).collect()
    }

    /// Limits the ports for a return to an earlier version, which must not require a port that only later versions
    /// opened. The tasks that replaced that version have inherited its ports. Returns `None` for a new version.
    fn allowed_ports(&mut self, revision: u64) -> Option<PortSet> {
        if !self.allowed_by_revision.contains_key(&revision) {
            let mut earlier = self.service.revisions.range(..revision).map(|(earlier, _)| *earlier);
            let limit =
                earlier.rfind(|earlier| self.has_same_tasks(*earlier, revision)).and_then(|earlier| {
                    let later =
                        self.store.tasks_of_service(self.service.id).filter(|it| it.revision > earlier);
                    intersection(later.map(|task| task.inherited_ports.clone()))
                });
            self.allowed_by_revision.insert(revision, limit);
        }
        self.allowed_by_revision[&revision].clone()
    }

    /// Whether `to` brings back a version from before `from`.
    fn is_return(&self, from: u64, to: u64) -> bool {
        let mut earlier = self.service.revisions.range(..from).map(|(revision, _)| *revision);
        !self.has_same_tasks(from, to) && earlier.any(|it| self.has_same_tasks(it, to))
    }

    fn has_same_tasks(&self, one: u64, other: u64) -> bool {
        let specs = self.service.revisions.get(&one).zip(self.service.revisions.get(&other));
        one == other || specs.is_some_and(|(one, other)| produces_same_tasks(one, other))
    }
}

fn intersection(sets: impl Iterator<Item = PortSet>) -> Option<PortSet> {
    sets.reduce(|common, next| &common & &next)
}
