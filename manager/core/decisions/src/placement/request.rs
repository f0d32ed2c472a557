//! Builds scheduler requests from service revisions, and explains why a task has no node.

use std::collections::BTreeSet;

use swarm_model::{HostPort, Network, NodeId, Placement, PortMode, Service, Task, TaskId, UpdateOrder};

use super::PlanState;
use crate::orchestrator;
use crate::scheduler::reason::{BlockReason, UnplacedReason};
use crate::scheduler::{PlacementRejection, PlacementRequest};
use crate::store::Store;

impl PlanState {
    pub fn unplaced_reason(&self, task: &Task, store: &Store) -> Option<BlockReason> {
        let service = store.service(task.service)?;
        if !service.spec.mode.is_global() {
            return self.rejection_reason(service);
        }
        // Each task of a global service is bound to a different node, so each has a separate reason.
        let ports = host_ports(service, task.revision);
        let required_node = store.bound_node(service, task.revision, task.slot)?;
        let request = placement_request(service, task.revision, &ports, Some(required_node), &[])?;
        let rejection = self.scheduler.explain(&request);
        let rejection = PlacementRejection { is_global: true, ..rejection };
        if !rejection.excluded.is_empty() {
            return Some(UnplacedReason::NoSuitableNode(rejection).reason(&service.spec.name));
        }
        let mut networks = store.networks_of(service.revisions.get(&task.revision)?);
        networks
            .find(|network| store.free_address_count(network) == 0)
            .map(|it| BlockReason::new(network_full_message(it)))
    }

    /// Explains what currently excludes each node for a task of this revision and slot.
    pub fn explain_placement(
        &self,
        service: &Service,
        revision: u64,
        slot: u32,
        store: &Store,
    ) -> Option<PlacementRejection> {
        let ports = host_ports(service, revision);
        let required_node = store.bound_node(service, revision, slot);
        Some(self.scheduler.explain(&placement_request(service, revision, &ports, required_node, &[])?))
    }
}

/// Sorts the most constrained services first, because a single replica never moves to free capacity for a later one.
pub fn placement_order(service: &Service) -> impl Ord + use<> {
    let (task, placement) = (&service.spec.task, &service.spec.task.placement);
    let rules =
        placement.constraints.len() + placement.devices.len() + task.container.generic_resources.len();
    let size = (task.reservations.memory_bytes, task.reservations.cpu_nanos);
    (
        std::cmp::Reverse((
            service.spec.mode.is_global(),
            rules,
            placement.max_replicas_per_node.is_some(),
            size,
        )),
        service.id,
    )
}

/// Builds the scheduler request for a revision. Returns `None` if the revision is no longer stored.
pub fn placement_request<'a>(
    service: &'a Service,
    revision: u64,
    host_ports: &'a [HostPort],
    required_node: Option<NodeId>,
    tasks: &'a [TaskId],
) -> Option<PlacementRequest<'a>> {
    let spec = service.revisions.get(&revision)?;
    let task = &spec.task;
    Some(PlacementRequest {
        service: service.id,
        revision,
        placement: orchestrator::placement_rules(service, revision)?,
        reservations: task.reservations,
        host_ports,
        generic_resources: &task.container.generic_resources,
        required_node,
        starts_first: spec.update_order(&spec.update) == UpdateOrder::StartFirst,
        is_global: (service.spec.mode.is_global() || spec.primary_service().is_some())
            && !service.spec.keeps_data(),
        tasks,
    })
}

pub fn host_ports(service: &Service, revision: u64) -> Vec<HostPort> {
    let ports = service.revisions.get(&revision).map_or(&[][..], |spec| &spec.ports);
    let host = ports.iter().filter(|port| port.mode == PortMode::Host);
    host.filter_map(|port| Some(HostPort { protocol: port.protocol, published: port.published? })).collect()
}

pub fn network_full_message(network: &Network) -> String {
    format!("network {} has no free IP address; create a network with a larger --subnet", network.spec.name)
}

/// Adds the constraints of every member of the placement group, if there is one.
pub fn with_group_constraints(placement: &Placement, group: Option<&str>, store: &Store) -> Placement {
    let all = placement
        .constraints
        .iter()
        .chain(group.into_iter().flat_map(|group| store.group_constraints(group)));
    Placement {
        constraints: all.cloned().collect::<BTreeSet<_>>().into_iter().collect(),
        ..placement.clone()
    }
}
