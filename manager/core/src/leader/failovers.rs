//! Gives up the tasks of a node whose disk is dead, and has the proxies hold requests while data fails over.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_model::{NodeCheck, NodeId, NodeState, OnNodeLoss, ServiceId, Task, TaskState, Timestamp};

use super::{Context, Leader};
use crate::observed::ObservedState;
use crate::placement::{PlanState, host_ports, placement_request};
use crate::store::Store;

/// The time in which other nodes can report that they share a fault of the disk.
const SHARED_FAULT_DELAY: Duration = Duration::from_secs(4);
/// The longest wait for a failover: the end of the lease, and the start of the new task.
const MAX_HOLD_TIME: Duration = Duration::from_secs(50);
/// A database listens before it has recovered from its crash.
const RECOVERY_TIME: Duration = Duration::from_secs(2);

impl Leader {
    pub(super) fn check_failovers(&mut self, cx: &mut Context<'_>) {
        let (store, now, observed) = (cx.store, cx.now, &mut self.observed);
        self.failovers_checked_at = now;
        observed.failovers.dead_disks.retain(|node, _| store.node(*node).is_some());
        observed.failovers.reported_nodes.retain(|node| store.node(*node).is_some());
        let nodes = half_dead_nodes(observed, store, now);
        let mut has_changed =
            std::mem::replace(&mut observed.failovers.half_dead_nodes, nodes.clone()) != nodes;
        for node in store.nodes().filter(|it| observed.failovers.unrecorded_disk_state(it).is_some()) {
            self.shutdowns.recheck_downtime(node.id);
        }
        let before = std::mem::take(&mut observed.failovers.stranded_tasks);
        let tasks = nodes.iter().flat_map(|it| store.tasks_on_node(*it)).filter(|it| it.outcome.is_none());
        let stranded = tasks.filter(|it| {
            is_stranded(it, before.contains_key(&it.id), self.planner.state(), observed, store) == Some(true)
        });
        let stranded: BTreeMap<_, _> =
            stranded.map(|it| (it.id, before.get(&it.id).copied().unwrap_or(now))).collect();
        let changed = before
            .keys()
            .chain(stranded.keys())
            .filter(|it| before.contains_key(it) != stranded.contains_key(it));
        for task in changed.filter_map(|it| store.task(*it)) {
            self.planner.mark_dirty(task);
            cx.change_tracker.mark_changed(task.id);
        }
        observed.failovers.stranded_tasks = stranded;
        let recovering = recovering_services(observed, store, now);
        has_changed |= !recovering.keys().eq(observed.failovers.recovering_services.keys());
        observed.failovers.recovering_services = recovering;
        let held = held_routes(observed, store);
        if held != observed.failovers.held_routes {
            held.keys()
                .chain(observed.failovers.held_routes.keys())
                .for_each(|it| self.dispatcher.mark_routes(*it));
            observed.failovers.held_routes = held;
        }
        if has_changed {
            observed.volumes.retry_placement();
            store
                .services()
                .filter(|it| !it.spec.depends_on.is_empty())
                .for_each(|it| self.planner.mark_service(it.id));
        }
    }
}

/// A fault that most nodes share is probably their storage network's, and no node could take over.
fn half_dead_nodes(observed: &ObservedState, store: &Store, now: Timestamp) -> BTreeSet<NodeId> {
    let dead = &observed.failovers.dead_disks;
    let is_shared = || {
        let is_failing = |node: &NodeId| {
            dead.contains_key(node)
                || observed
                    .reported_faults(*node)
                    .iter()
                    .any(|it| it.check == NodeCheck::Disk && it.scope.affects_backends())
        };
        let up = || store.nodes().map(|it| it.id).filter(|it| observed.fleet.state(*it) != NodeState::Down);
        up().filter(is_failing).count() * 2 > up().count()
    };
    let due = dead.iter().filter(|(_, it)| now.since(it.reported_at) >= SHARED_FAULT_DELAY);
    if dead.is_empty() || is_shared() { BTreeSet::new() } else { due.map(|(node, _)| *node).collect() }
}

/// Whether the task's own storage has failed, and another node can take over.
fn is_stranded(
    task: &Task,
    was_stranded: bool,
    plan: &PlanState,
    observed: &ObservedState,
    store: &Store,
) -> Option<bool> {
    let (service, disk) = (store.service(task.service)?, observed.failovers.dead_disks.get(&task.node?)?);
    Some(match store.spec_of(task)?.on_node_loss() {
        OnNodeLoss::Warm => {
            let group = store.copy_group_of(service)?;
            // A restart of the standby's agent must not renew the lease.
            let works = |it: &NodeId| observed.may_take_over(*it);
            // Nothing can start on a dead container disk, so the group leaves it once one of its tasks has to.
            let mut tasks = group.services(store).flat_map(|it| store.tasks_of_service(it.id));
            let must_start =
                tasks.any(|it| it.is_live() && observed.tasks.state(it.id) != Some(TaskState::Running));
            (disk.has_volumes || was_stranded || must_start)
                && (was_stranded && group.copy_nodes().iter().any(works)
                    || observed.automatic_standby(&group, store).is_ok())
        }
        OnNodeLoss::Replace if disk.has_containers => {
            let (ports, tasks) = (host_ports(service, task.revision), [task.id]);
            let request = placement_request(service, task.revision, &ports, None, &tasks)?;
            let bound = store.bound_node(service, task.revision, task.slot);
            let mut others = store
                .nodes()
                .map(|it| it.id)
                .filter(|it| Some(*it) != task.node && bound.is_none_or(|bound| bound == *it));
            was_stranded || !task.is_live() || others.any(|it| plan.scheduler.fits_on(it, &request))
        }
        OnNodeLoss::Replace | OnNodeLoss::Wait | OnNodeLoss::Fence => false,
    })
}

fn recovering_services(
    observed: &ObservedState,
    store: &Store,
    now: Timestamp,
) -> BTreeMap<ServiceId, Timestamp> {
    if observed.volumes.with_warm_copies.is_empty() {
        return BTreeMap::new();
    }
    let ObservedState { fleet, failovers, .. } = observed;
    let is_lost = |node: NodeId| fleet.lacks_leases(node) || failovers.has_lost_volumes(node);
    let mut recovering = failovers.recovering_services.clone();
    let tasks = store.nodes().filter(|it| is_lost(it.id)).flat_map(|it| store.tasks_on_node(it.id));
    for service in tasks.filter(|it| it.is_live()).filter_map(|it| store.service(it.service)) {
        if !recovering.contains_key(&service.id)
            && service.spec.on_node_loss() == OnNodeLoss::Warm
            && !service.spec.mode.is_job()
            && store.copy_group_of(service).is_some_and(|it| observed.automatic_standby(&it, store).is_ok())
        {
            recovering.insert(service.id, now + MAX_HOLD_TIME);
        }
    }
    let leaving =
        store.nodes().filter(|it| observed.is_shutting_down(it.id)).flat_map(|it| store.tasks_on_node(it.id));
    for service in leaving.filter(|it| it.outcome.is_none()).filter_map(|it| store.service(it.service)) {
        if !service.spec.mode.is_job()
            && store.copy_group_of(service).is_some_and(|it| observed.handover_standby(&it, store).is_some())
        {
            recovering.entry(service.id).or_insert(now + MAX_HOLD_TIME);
        }
    }
    recovering.retain(|service, until| {
        if store.tasks_of_service(*service).any(|it| {
            observed.serving.is_running(it.id)
                && !it.node.is_some_and(|it| is_lost(it) || observed.is_shutting_down(it))
        }) {
            *until = (now + RECOVERY_TIME).min(*until);
        }
        now < *until
    });
    recovering
}

/// Only a stack with `x-swarm.warm_copies` has asked that its other services' requests wait too.
fn held_routes(observed: &ObservedState, store: &Store) -> BTreeMap<ServiceId, Timestamp> {
    let mut held = BTreeMap::<_, Timestamp>::new();
    for (service, until) in
        observed.failovers.recovering_services.iter().filter_map(|(id, at)| Some((store.service(*id)?, *at)))
    {
        let is_grouped = store.single_node_volumes(&service.spec).any(|it| it.warm_group.is_some());
        for front in store.with_siblings(service).filter(|it| it.spec.has_route_backends()) {
            // A new leader does not know where the lost task listened, so a shared network is enough.
            let uses_service = |it: &&swarm_model::Service| {
                it.spec
                    .task
                    .container
                    .networks
                    .keys()
                    .any(|it| service.spec.task.container.networks.contains_key(it))
            };
            if front.id == service.id
                || is_grouped && observed.services_behind(front, store).iter().any(uses_service)
            {
                let latest = held.entry(front.id).or_default();
                *latest = until.max(*latest);
            }
        }
    }
    held
}
