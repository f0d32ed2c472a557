//! Determines whether a task may stay on its node, from the node's state, availability and resources.

use std::sync::Arc;

use swarm_model::{
    Availability, GenericSupply, Node, NodeId, NodeState, Resources, Service, ServiceSpec, Task, TaskId,
    Timestamp,
};

use crate::observed::ObservedState;
use crate::orchestrator::{self, NodeCondition};
use crate::placement::PlanState;
use crate::store::Store;

pub(super) fn node_condition(
    observed: &ObservedState,
    plan: &PlanState,
    task: &Task,
    service: &Service,
    store: &Store,
) -> NodeCondition {
    let Some(id) = task.node else { return NodeCondition::Unplaced };
    let Some(node) = store.node(id) else { return NodeCondition::Gone };
    if let Some(&since) = observed.failovers.stranded_tasks.get(&task.id) {
        return NodeCondition::Down { since };
    }
    match observed.fleet.state(id) {
        NodeState::Ready | NodeState::Unknown
            if service.spec.is_fenced() && observed.fleet.lacks_leases(id) =>
        {
            NodeCondition::Down { since: observed.fleet.last_contact(id) }
        }
        NodeState::Unknown => NodeCondition::Unknown,
        // The node was restarting when this manager became the leader, so the state of its tasks is still unknown.
        NodeState::Ready if !observed.fleet.has_reported(id) => NodeCondition::Unknown,
        NodeState::Down => NodeCondition::Down { since: observed.fleet.state_since(id) },
        NodeState::Ready
            if must_leave_for_drain(task, service, node, store) || observed.is_shutting_down(id) =>
        {
            NodeCondition::Draining
        }
        NodeState::Ready => {
            let placement = orchestrator::placement_rules(service, task.revision);
            let fits = placement.is_none_or(|it| plan.scheduler.still_fits(id, it));
            let fits = fits
                && !exceeds_node_resources(plan, task, node, store)
                && !exceeds_replica_limit(task, service, id, store)
                && !has_lost_resources(task, node, store);
            match fits {
                true if plan.rebalancing_tasks.contains_key(&task.id) => NodeCondition::Crowded,
                true => NodeCondition::Usable,
                false => NodeCondition::Mismatch,
            }
        }
    }
}

/// Whether the task must move because it and the older tasks on its node reserve more than the node has.
fn exceeds_node_resources(plan: &PlanState, task: &Task, node: &Node, store: &Store) -> bool {
    let size = node.engine.resources;
    if plan.reserved_on_node(node.id).0.fits_in(size) {
        return false;
    }
    let older = store
        .tasks_on_node(node.id)
        .filter(|it| it.outcome.is_none() && creation_order(it) <= creation_order(task));
    let reserved = older.filter_map(|it| {
        let service = &store.service_record(it.service)?.service;
        Some(service.task_spec(it.revision)?.reservations)
    });
    !reserved.fold(Resources::default(), Resources::saturating_add).fits_in(size)
}

/// Whether the task must move because an update lowered the replicas-per-node limit and other tasks fill it.
fn exceeds_replica_limit(task: &Task, service: &Service, node: NodeId, store: &Store) -> bool {
    let limit = |spec: &ServiceSpec| spec.task.placement.max_replicas_per_node;
    let Some(max_per_node) = limit(&service.spec) else { return false };
    let was_higher = |it: &Task| {
        service
            .revisions
            .get(&it.revision)
            .is_some_and(|spec| limit(spec).is_none_or(|earlier_limit| earlier_limit > max_per_node))
    };
    let stays = |it: &Task| {
        it.service == task.service && it.is_live() && orchestrator::is_equivalent(service, it.revision)
    };
    let comes_first = |it: &&Arc<Task>| {
        stays(it) && it.slot != task.slot && (!was_higher(it) || creation_order(it) < creation_order(task))
    };
    was_higher(task)
        && stays(task)
        && store.tasks_on_node(node).filter(comes_first).count() >= max_per_node as usize
}

/// Whether the task must leave its node because an operator drains the node.
fn must_leave_for_drain(task: &Task, service: &Service, node: &Node, store: &Store) -> bool {
    match node.spec.availability {
        Availability::Active | Availability::Pause => false,
        Availability::Drain => true,
        // The task stays until its data has moved.
        Availability::DrainWithData => {
            store.pinned_data_node(service, task.revision, task.slot) != Some(node.id)
        }
    }
}

/// Whether the node no longer has the task's generic resources, or has too few left after serving older tasks.
fn has_lost_resources(task: &Task, node: &Node, store: &Store) -> bool {
    let reserved = |task: &Task, kind: &str| {
        let service = &store.service_record(task.service)?.service;
        service.task_spec(task.revision)?.container.generic_resources.get(kind).copied()
    };
    let Some(record) = store.service_record(task.service) else { return false };
    let Some(spec) = record.service.task_spec(task.revision) else { return false };
    spec.container.generic_resources.iter().any(|(kind, demand)| {
        match node.engine.generic_resources.get(kind) {
            Some(GenericSupply::Names(names)) => {
                let given = task.named_resources.get(kind).map_or(&[][..], Vec::as_slice);
                let available = given.iter().filter(|name| names.contains(*name)).count() as u64;
                available < demand.units_for(given.len() as u64)
            }
            supply => {
                let older = store
                    .tasks_on_node(node.id)
                    .filter(|it| it.outcome.is_none() && creation_order(it) <= creation_order(task));
                let supply = supply.map_or(0, GenericSupply::amount);
                let reserved = older.filter_map(|it| Some(reserved(it, kind)?.units_for(supply)));
                reserved.fold(0, u64::saturating_add) > supply
            }
        }
    })
}

fn creation_order(task: &Task) -> (Timestamp, TaskId) {
    (task.created_at, task.id)
}
