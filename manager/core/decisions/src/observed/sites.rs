//! The services of a stack that take part in answering its visitors, and the work that may be migrating its data.

use swarm_model::{RestartCondition, Service, ServiceKind, Task, Timestamp};

use super::ObservedState;
use crate::store::{Store, stack_of};

impl ObservedState {
    /// Returns `front` and the servers of its stack that its requests may reach. A front end's configuration is often in
    /// its image, so any listener on a shared network counts, unless it has routes of its own.
    pub fn services_behind<'a>(&self, front: &'a Service, store: &'a Store) -> Vec<&'a Service> {
        let listens = |service: &Service| {
            let mut tasks = store.tasks_of_service(service.id).filter(|it| it.outcome.is_none());
            !service.spec.has_route_backends()
                && tasks.any(|it| !it.expected_ports.is_empty() || !self.usual_ports(it).is_empty())
        };
        let servers =
            store.with_siblings(front).filter(|it| it.id != front.id && it.kind == Some(ServiceKind::Server));
        let mut others: Vec<_> = servers.map(|it| (it, listens(it))).collect();
        let (mut found, mut next) = (vec![front], 0);
        while let Some(client) = found.get(next).map(|it| &it.spec) {
            let is_reached = |(server, listens): &mut (&Service, bool)| {
                let mut networks = server.spec.task.container.networks.keys();
                client.depends_on.contains_key(&server.spec.name)
                    || *listens && networks.any(|it| client.task.container.networks.contains_key(it))
            };
            found.extend(others.extract_if(.., is_reached).map(|(server, _)| server));
            next += 1;
        }
        found
    }

    /// Whether a non-interactive `exec`, a one-off container or an unscheduled job that began at or after `since`
    /// runs in the stack of `service`.
    pub fn may_be_migrating(&self, service: &Service, since: Timestamp, store: &Store) -> bool {
        let has_exec = |task: &Task| self.tasks.get(task.id).and_then(|it| it.exec_since()) >= Some(since);
        let stack = stack_of(&service.spec.labels);
        // A one-off container has no stack label.
        let is_related = |other: &Service| match stack_of(&other.spec.labels) {
            None => {
                let container = &other.spec.task.container;
                let project = container.labels.get(swarm_model::Stack::COMPOSE_PROJECT_LABEL);
                let mut networks =
                    store.with_siblings(service).flat_map(|it| it.spec.task.container.networks.keys());
                project.is_some_and(|it| Some(it.as_str()) == stack)
                    || networks.any(|it| container.networks.contains_key(it))
            }
            own => own == stack,
        };
        // A new service counts as a server until it has completed once.
        let may_complete = |other: &Service| {
            other.created_at >= since
                && other.spec.task.restart.condition != RestartCondition::Any
                && store.tasks_of_service(other.id).all(|it| self.usual_ports(it).is_empty())
                && !store.is_long_running(&other.spec)
        };
        let is_work = |other: &Service| {
            (other.kind != Some(ServiceKind::Server) || may_complete(other))
                && other.spec.schedule.is_none()
                && store.tasks_of_service(other.id).any(|it| it.is_live() && it.created_at >= since)
        };
        store.with_siblings(service).flat_map(|it| store.tasks_of_service(it.id)).any(|it| has_exec(it))
            || store.services().any(|it| is_work(it) && is_related(it))
    }

    /// Whether a server in the stack of `service` that keeps data or has a dependant was stopped after `since`.
    pub fn has_stopped_server(&self, service: &Service, since: Timestamp, store: &Store) -> bool {
        let has_dependant = |server: &Service| {
            store.with_siblings(server).any(|it| it.spec.depends_on.contains_key(&server.spec.name))
        };
        store.with_siblings(service).any(|it| {
            is_off(it) && self.is_server_down(it, since) && (it.spec.has_local_data() || has_dependant(it))
        })
    }

    /// Whether a server has no running task although it should, or was stopped after `since`.
    pub fn is_server_down(&self, service: &Service, since: Timestamp) -> bool {
        service.kind == Some(ServiceKind::Server)
            && self.serving.running_count(service.id) == 0
            && (!is_off(service) || service.updated_at > since)
    }
}

fn is_off(service: &Service) -> bool {
    service.lifecycle().stops_tasks() || service.spec.mode.slot_count() == Some(0)
}
