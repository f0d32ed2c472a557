//! Informs the agents which services can sleep, and tracks the removal of an asleep service from the proxies.

use std::collections::BTreeSet;

use swarm_model::{Service, ServiceId};

use super::Dispatcher;
use crate::observed::ObservedState;
use crate::store::Store;

impl Dispatcher {
    pub fn set_sleeping_candidates(&mut self, services: BTreeSet<ServiceId>, store: &Store) {
        let changed = &services ^ &self.assignments.sleeping_candidates;
        self.assignments.sleeping_candidates = services;
        for service in changed.into_iter().filter_map(|id| store.service(id)) {
            self.mark_route_row(service, store);
            store.tasks_of_service(service.id).for_each(|task| self.mark_assignment(task.id, store));
        }
    }

    pub fn lifecycle_changed(&mut self, service: &Service, store: &Store) {
        self.mark_route_row(service, store);
        self.sleep_versions.insert(service.id, self.routes.pending_version());
    }

    /// Whether a proxy may still send a request to a task of the asleep service, or has one in flight.
    pub fn may_get_requests(&self, service: &Service, observed: &ObservedState, store: &Store) -> bool {
        // If the service fell asleep under an earlier leader, every table of this leader omits its tasks.
        let version = self.sleep_versions.get(&service.id).copied().unwrap_or(1);
        let mut addresses = store.tasks_of_service(service.id).filter_map(|task| task.address);
        store.is_proxied(&service.spec)
            && (self.routes.acknowledged_by_all() < version
                || observed.fleet.has_missing_agent(|node| self.routes.is_proxy_node(node))
                || addresses.any(|address| self.routes.is_draining(address)))
    }
}
