//! Determines which tasks serve traffic: those that should run, were reported as running, and are on a host that is not
//! lost, regardless of its agent's state. A paused task serves nothing.
//!
//! These tasks count as running and are backends in the mesh. An unhealthy task is only a last resort until it exits. A
//! task that waits for a required port is a last resort too, and does not count as running. Starting and stopping
//! containers rank below all of these: see [`Fallback`].

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_model::{
    Cluster, DesiredState, EjectionReason, FailingCheck, NodeId, NodeState, SessionAffinity, Task, TaskId,
    TaskState, Timestamp,
};

use super::Dispatcher;
use crate::dispatcher::avoidance::ALL_PORTS;
use crate::dispatcher::{DRAIN_TIMEOUT, ingress_ports};
use crate::leader::Context;
use crate::observed::{Backend, FallbackBackend, ObservedState};
use crate::orchestrator::fails_requests;
use crate::store::{Store, addresses};

/// How long the routing mesh waits for a node that has not reported its tasks. The tasks are then presumed to be
/// running, as the previous leader may have assumed. They get traffic only while their host responds.
const MESH_REPORT_TIMEOUT: Duration = Duration::from_secs(3);

impl Dispatcher {
    /// Starts treating unreported tasks as running once their reports are overdue. Returns whether this call did so.
    pub fn start_presuming_running(&mut self, leader_for: Duration) -> bool {
        let starts = !self.mesh.is_sending() && !self.presumes_running && leader_for >= MESH_REPORT_TIMEOUT;
        self.presumes_running |= starts;
        starts
    }

    /// Updates whether a task receives traffic, after the task or its node changed. Returns whether that changed.
    pub fn refresh_serving(
        &mut self,
        id: TaskId,
        observed: &mut ObservedState,
        cx: &mut Context<'_>,
    ) -> bool {
        let store = cx.store;
        let backend = store.task(id).and_then(|task| self.as_backend(task, observed));
        let fallback =
            store.task(id).filter(|_| backend.is_none()).and_then(|task| as_fallback_backend(observed, task));
        let was_in_mesh = observed.serving.routing_mesh_target(id);
        let before = observed.serving.set_backend(id, backend);
        let is_fallback_new = observed.serving.set_fallback(id, fallback) != fallback;
        let in_mesh = observed.serving.routing_mesh_target(id);
        match (was_in_mesh, in_mesh) {
            (None, Some((service, address))) => {
                self.mesh.add_backend(service, address);
                store.task(id).into_iter().for_each(|task| self.update_mesh_targets(task, store));
            }
            (Some((service, address)), None) => self.mesh.remove_backend(service, address),
            (Some(_), Some(_)) | (None, None) => {}
        }
        if let Some((service, address)) = in_mesh {
            self.mesh.set_starting(service, address, backend.is_none());
        }
        let mut changed = before != backend;
        if let Some(Backend { service, .. }) = before.or(backend).filter(|_| changed) {
            cx.change_tracker.mark_changed(service);
        }
        if let Some((Backend { service, address, .. }, task)) = backend.zip(store.task(id)) {
            changed |= self.mesh.set_healthy(service, address, is_healthy(task, observed, store));
            changed |= self.mesh.set_avoided_ports(service, address, avoided_ports(task, observed, store));
        }
        let Some(task) = store.task(id).filter(|_| changed || is_fallback_new) else { return false };
        self.mark_task_networks(task);
        if changed {
            self.mark_task_routes(task, store);
        }
        true
    }

    /// Updates the mesh with the ports on which a backend accepts the service's published traffic.
    pub(super) fn update_mesh_targets(&mut self, task: &Task, store: &Store) {
        if let Some((service, address)) = store.service(task.service).zip(task.address) {
            self.mesh.set_target_ports(address, ingress_ports(service, task.revision));
        }
    }

    fn as_backend(&self, task: &Task, observed: &ObservedState) -> Option<Backend> {
        let node = task.node.filter(|_| task.outcome.is_none() && task.desired == DesiredState::Running)?;
        let is_running = match observed.tasks.state(task.id) {
            None => self.presumes_running && observed.fleet.state(node) == NodeState::Unknown,
            state => state == Some(TaskState::Running),
        };
        let serves =
            (is_running || observed.tasks.awaits_ports(task.id)) && !observed.tasks.is_paused(task.id);
        (serves && observed.fleet.may_serve(node)).then_some(Backend {
            service: task.service,
            address: task.address?,
            is_running,
        })
    }

    /// Sends traffic to the tasks on the `faulty` nodes only if no other healthy task is available.
    pub fn avoid_nodes(&mut self, faulty: &BTreeSet<NodeId>, store: &Store) {
        let Some(cluster) = store.cluster() else { return };
        let mut avoided = BTreeSet::new();
        for node in store.nodes() {
            let block = Cluster::address_block_index(addresses::address_in_block(
                cluster.gateway_pool,
                node.index,
                0,
            ));
            let is_avoided = faulty.contains(&node.id);
            avoided.extend(is_avoided.then_some(block));
            if is_avoided == self.mesh.is_avoided(block) {
                continue;
            }
            let hostname = &node.engine.hostname;
            if is_avoided {
                tracing::warn!(node.id = %node.id, hostname, "node is faulty; its tasks get traffic only as a last resort");
            } else {
                tracing::info!(node.id = %node.id, hostname, "the node's tasks get traffic again");
            }
            self.mark_node_backends(node.id, store);
        }
        self.mesh.set_avoided_blocks(avoided);
    }

    /// Marks the task's service as changed in its networks, after the task started or stopped getting connections.
    pub(super) fn mark_task_networks(&mut self, task: &Task) {
        for network in task.networks.keys() {
            self.networks.mark_service(*network, task.service);
        }
    }

    /// Marks the networks and routes of all tasks on a node as changed.
    pub(super) fn mark_node_backends(&mut self, node: NodeId, store: &Store) {
        for task in store.tasks_on_node(node).filter(|task| task.outcome.is_none()) {
            self.mark_task_networks(task);
            self.mark_task_routes(task, store);
        }
    }

    /// Marks the task's routes as changed, after the task started or stopped getting requests.
    pub fn mark_task_routes(&mut self, task: &Task, store: &Store) {
        match store.service_record(task.service) {
            Some(record) if record.removed => {
                store.route_replacements(&record.service).for_each(|it| self.routes.mark_service(it.id));
            }
            Some(record) => self.mark_route_row(&record.service, store),
            None => {}
        }
    }

    /// Delays the stop of a task that the proxies were using until its requests have finished.
    pub(super) fn drain_requests(&mut self, task: &Task, observed: &ObservedState, store: &Store) {
        let Some(record) = store.service_record(task.service) else { return };
        let mut specs = record.service.revisions.range(task.revision..).map(|(_, spec)| spec);
        if let Some(address) = task.address.filter(|_| specs.any(|spec| store.is_proxied(spec))) {
            // A new leader that is not sending yet lacks task reports, so it cannot treat this task as the last one.
            let is_last = self.mesh.is_sending() && observed.serving.running_count(task.service) == 0;
            self.drain_gates.requests.hold_stop(task.id, address, &self.routes, is_last);
        }
    }

    /// Drains the recently stopped tasks again, because the previous leader may have been draining them.
    pub fn resume_drains(&mut self, observed: &ObservedState, store: &Store, now: Timestamp) {
        // A task that sleep stopped was drained before that.
        let has_slept = |task: &Task| {
            let state = store.service(task.service).and_then(|service| service.sleep_state);
            state.is_some_and(|state| state.is_asleep || task.desired_since < state.since)
        };
        let is_stopping =
            |task: &Task| task.desired > DesiredState::Running && task.outcome.is_none() && !has_slept(task);
        for task in
            store.tasks().filter(|task| is_stopping(task) && now.since(task.desired_since) < DRAIN_TIMEOUT)
        {
            self.drain_requests(task, observed, store);
        }
    }
}

/// A task that is not healthy is a last resort on all its ports.
fn is_healthy(task: &Task, observed: &ObservedState, store: &Store) -> bool {
    let status = observed.tasks.get(task.id).map(|it| &it.status);
    !status.is_some_and(|it| it.has_missing_port() || it.awaits_expected_ports() || it.is_only_on_loopback())
        && !observed.tasks.is_unhealthy(task.id)
        && !observed.releases.is_idle(task)
        && !store.service(task.service).is_some_and(|service| {
            fails_requests(service, task.revision)
                && !observed.releases.of_update(service).is_some_and(|it| it.retries_failed_tasks)
        })
}

/// Returns the TCP ports on which a task is a last resort. Clients with session affinity keep a task that is only slow.
fn avoided_ports(task: &Task, observed: &ObservedState, store: &Store) -> BTreeSet<u16> {
    let Some(service) = store.service(task.service) else { return BTreeSet::new() };
    let ejections = observed.ejections.evidence(task).filter(|it| {
        it.reason != EjectionReason::Slow || service.spec.session_affinity == SessionAffinity::None
    });
    let mut ports: BTreeSet<u16> = ejections.map(|it| it.address.port()).collect();
    let status = observed.tasks.get(task.id).map(|it| &it.status);
    ports.extend(status.into_iter().flat_map(|it| it.loopback_ports()));
    ports.extend(status.and_then(|it| it.failing_check).map(|it| match it {
        FailingCheck::AllPorts => ALL_PORTS,
        FailingCheck::Port(port) => port,
    }));
    // Connections with the PROXY protocol reach their port through a relay.
    for port in service.ports.iter().filter(|it| it.proxy_protocol) {
        ports.extend(ports.contains(&port.target).then(|| port.backend_port()));
    }
    ports
}

fn as_fallback_backend(observed: &ObservedState, task: &Task) -> Option<FallbackBackend> {
    task.node.filter(|node| task.outcome.is_none() && observed.fleet.may_serve(*node))?;
    let status = &observed.tasks.get(task.id).filter(|it| !it.status.is_paused)?.status;
    let is_starting = status.state == TaskState::Starting
        && status.pid.is_some()
        && !observed.tasks.awaits_restart(task.id);
    match task.desired {
        DesiredState::Ready => None,
        DesiredState::Running => {
            is_starting.then_some(FallbackBackend::Starting { service: task.service, address: task.address? })
        }
        DesiredState::Shutdown | DesiredState::Remove => {
            (is_starting || status.state == TaskState::Running).then_some(FallbackBackend::Stopping)
        }
    }
}
