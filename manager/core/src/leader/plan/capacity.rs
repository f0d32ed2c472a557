//! Checks whether a service's current revision fits in the cluster, and whether stopping an old task would make it fit.
//!
//! Capacity means everything that the scheduler checks, plus an address in each of the task's networks.

use std::cell::OnceCell;

use swarm_model::{DesiredState, HostPort, NetworkId, NodeId, Service, Task};

use crate::orchestrator::{SpareCapacity, has_no_pending_update, is_equivalent};
use crate::placement::{host_ports, placement_request};
use crate::scheduler::{ExclusionCause, PlacementRequest, Scheduler};
use crate::store::Store;

/// Checks capacity for one service's tasks during one decision. The searches over nodes and tasks run at most once.
pub(super) struct CapacityCheck<'a> {
    scheduler: &'a Scheduler,
    store: &'a Store,
    service: &'a Service,
    ports: Vec<HostPort>,
    full_networks: OnceCell<Vec<NetworkId>>,
    fits_on_any_node: OnceCell<bool>,
    will_free_capacity: OnceCell<bool>,
}

impl<'a> CapacityCheck<'a> {
    pub fn new(scheduler: &'a Scheduler, store: &'a Store, service: &'a Service) -> Self {
        Self {
            scheduler,
            store,
            service,
            ports: host_ports(service, service.revision),
            full_networks: OnceCell::new(),
            fits_on_any_node: OnceCell::new(),
            will_free_capacity: OnceCell::new(),
        }
    }

    /// Returns whether the cluster has capacity for an unplaced task, or for the replacement of an outdated task.
    pub fn spare_capacity(&self, task: &Task) -> SpareCapacity {
        let service = self.service;
        let is_settled =
            task.node.map_or_else(|| has_no_pending_update(service), |_| task.revision == service.revision);
        if is_settled || !task.is_live() {
            return SpareCapacity::Enough;
        }
        let bound = self.store.bound_node(service, service.revision, task.slot);
        let Some(request) = placement_request(service, service.revision, &self.ports, bound, &[]) else {
            return SpareCapacity::Enough;
        };
        let is_current = is_equivalent(service, task.revision);
        match (task.node, bound) {
            // A sidecar without a primary task waits for that task, not for capacity.
            (_, None) if service.spec.primary_service().is_some() => SpareCapacity::Enough,
            (None, _) if is_current && !self.fits(bound, &request) => SpareCapacity::NoneOnAnyNode,
            (Some(node), Some(bound)) if node == bound => self.capacity_on_bound_node(task, node, &request),
            (Some(_), None) if !is_current => self.capacity_on_any_node(task, &request),
            (None | Some(_), _) => SpareCapacity::Enough,
        }
    }

    fn capacity_on_bound_node(
        &self,
        task: &Task,
        node: NodeId,
        request: &PlacementRequest<'_>,
    ) -> SpareCapacity {
        if !self.fits_in_place_of(task, request) {
            SpareCapacity::NoneOnThisNode
        } else if self.fits(Some(node), request) {
            SpareCapacity::Enough
        } else {
            SpareCapacity::AfterStop
        }
    }

    fn capacity_on_any_node(&self, task: &Task, request: &PlacementRequest<'_>) -> SpareCapacity {
        if self.fits(None, request) {
            SpareCapacity::Enough
        } else if !self.fits_in_place_of(task, request) {
            SpareCapacity::NoneOnAnyNode
        } else if self.will_free_capacity() {
            SpareCapacity::Enough
        } else {
            SpareCapacity::AfterStop
        }
    }

    fn fits(&self, node: Option<NodeId>, request: &PlacementRequest<'_>) -> bool {
        self.full_networks().is_empty()
            && node
                .map_or_else(|| self.fits_on_any_node(request), |node| self.scheduler.fits_on(node, request))
    }

    fn fits_in_place_of(&self, task: &Task, request: &PlacementRequest<'_>) -> bool {
        self.full_networks().iter().all(|network| task.networks.contains_key(network))
            && self.scheduler.fits_in_place_of(task.id, request)
    }

    /// Whether the task fits on some node. A node that is only busy starting tasks, or has not reported yet, counts.
    fn fits_on_any_node(&self, request: &PlacementRequest<'_>) -> bool {
        *self.fits_on_any_node.get_or_init(|| {
            self.store.nodes().any(|node| self.scheduler.fits_on(node.id, request)) || {
                let excluded = self.scheduler.explain(request).excluded;
                excluded
                    .iter()
                    .any(|it| matches!(it.cause, ExclusionCause::BusyStarting | ExclusionCause::Unknown))
            }
        })
    }

    /// Returns the networks without a free address for the task. A task with a fixed address needs no free address.
    fn full_networks(&self) -> &[NetworkId] {
        self.full_networks.get_or_init(|| {
            let spec = &self.service.spec;
            let fixed = &spec.task.container.chosen_addresses;
            let networks = self.store.networks_of(spec).filter(|it| !fixed.contains_key(&it.spec.name));
            let networks =
                networks.filter(|it| self.store.reusable_address(self.service, it.id, None).is_none());
            networks.filter(|it| self.store.free_address_count(it) == 0).map(|it| it.id).collect()
        })
    }

    /// Whether a task will stop soon and free capacity: its slot has a second placed task, or is being removed.
    fn will_free_capacity(&self) -> bool {
        *self.will_free_capacity.get_or_init(|| {
            // Tasks are ordered by slot, so two tasks of the same slot are adjacent.
            let tasks = self.store.tasks_of_service(self.service.id);
            let mut previous = None;
            tasks.filter(|task| task.outcome.is_none() && task.node.is_some()).any(|task| {
                previous.replace(task.slot) == Some(task.slot) || task.desired == DesiredState::Remove
            })
        })
    }
}
