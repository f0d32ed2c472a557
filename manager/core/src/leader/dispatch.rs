//! Holds everything that the leader sends to the agents, and sends the changes once per batch in a safe order.

mod backends;
mod changes;
mod route_rows;
mod sleep;
mod volume_orders;
mod withheld_tasks;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use swarm_model::{
    MAX_BACKENDS, ManagerMessage, NodeId, RoutesApplied, Service, ServiceId, TableVersion, TaskId, TaskState,
    TaskStatus, Timestamp,
};

use super::Context;
use super::timers::{Timer, Timers};
use crate::dispatcher::{
    Assignments, ConnectionHolds, DrainGates, FileDispatcher, LostTasks, Mesh, NetworkDispatcher, RouteTasks,
    Routes, TaskFiles,
};
use crate::interface::{Effect, SessionId};
use crate::observed::fleet::Liveness;
use crate::observed::{ObservedState, raft_membership};
use crate::orchestrator::ObservedStatus;
use crate::randomness::IdGenerator;
use crate::store::{Action, Store, addresses};
use crate::views::TableProgress;
use volume_orders::send_volume_orders;
use withheld_tasks::is_withheld;

pub(crate) struct Dispatcher {
    assignments: Assignments,
    files: FileDispatcher,
    mesh: Mesh,
    networks: NetworkDispatcher,
    routes: Routes,
    /// The services and ports that routes used for forward authentication after the last change of a service.
    auth_targets: BTreeSet<(ServiceId, u16)>,
    drain_gates: DrainGates,
    connection_holds: ConnectionHolds,
    lost_tasks: LostTasks,
    /// The first version of the route table that shows whether a service is asleep.
    sleep_versions: BTreeMap<ServiceId, u64>,
    /// Whether tasks on nodes that have not reported yet are presumed to be running.
    presumes_running: bool,
    /// The `host:port` addresses of the managers, as last sent to every connected node. A node with only outdated
    /// addresses could never reconnect.
    managers: BTreeMap<NodeId, String>,
    /// The root certificates that were last sent to the nodes to trust. All sessions share the text.
    sent_roots: Arc<str>,
}

impl Dispatcher {
    pub fn new(term: u64, store: &Store) -> Self {
        let mut dispatcher = Self {
            assignments: Assignments::new(term),
            files: FileDispatcher::new(term),
            mesh: Mesh::new(term),
            networks: NetworkDispatcher::new(term, store),
            routes: Routes::new(term, store),
            auth_targets: route_rows::auth_targets(store),
            drain_gates: DrainGates::default(),
            connection_holds: ConnectionHolds::default(),
            lost_tasks: LostTasks::default(),
            sleep_versions: BTreeMap::new(),
            presumes_running: false,
            managers: raft_membership::manager_addresses(store),
            sent_roots: Arc::from(""),
        };
        dispatcher.mesh.set_health_port(store.cluster().map_or(0, |cluster| cluster.health_port));
        dispatcher.update_encryption(store);
        let Self { mesh, networks, .. } = &mut dispatcher;
        store.nodes().for_each(|node| mesh.set_node(node.index, node.engine.data_address, &node.tunnel_keys));
        store.services().for_each(|it| mesh.set_service(it.id, &it.ports, it.spec.session_affinity, &[]));
        store.terminating_services().for_each(|service| networks.add_removed_service(service, store));
        store.tasks().for_each(|task| networks.set_task(task, task.outcome.is_none(), store));
        store.tasks().for_each(|task| dispatcher.lost_tasks.record(task));
        dispatcher
    }

    /// Sends a new session the trusted roots, and subscribes it to all tables if its agent is supported.
    pub fn open_session(
        &mut self,
        node: NodeId,
        session: SessionId,
        observed: &ObservedState,
        cx: &mut Context<'_>,
    ) {
        if let Some(cluster) = cx.store.cluster() {
            if self.sent_roots.is_empty() {
                self.sent_roots = cluster.trusted_roots().into();
            }
            let message = ManagerMessage::TrustedRoots(Arc::clone(&self.sent_roots));
            cx.effects.push(Effect::Session { session, message });
        }
        if !observed.fleet.is_supported(node) {
            return self.close_session(node);
        }
        self.assignments.open(node, session);
        self.lost_tasks.new_agents.push(node);
        self.files.open(node, session, cx.store);
        self.connect_tables(node, session);
    }

    pub fn close_session(&mut self, node: NodeId) {
        self.assignments.close(node);
        self.files.close(node);
        self.disconnect_tables(node);
    }

    /// Subscribes a node to the mesh, network and route tables. Task stops then wait for its acknowledgements.
    fn connect_tables(&mut self, node: NodeId, session: SessionId) {
        self.mesh.connect(node, session);
        self.networks.connect(node, session);
        self.routes.connect(node, session);
    }

    fn disconnect_tables(&mut self, node: NodeId) {
        self.mesh.disconnect(node);
        self.networks.disconnect(node);
        self.routes.disconnect(node);
    }

    /// Table updates do not wait for an unresponsive agent, and an unresponsive host gets no new connections.
    pub fn liveness_changed(&mut self, id: NodeId, observed: &ObservedState, store: &Store) {
        let liveness = observed.fleet.liveness(id);
        match observed.fleet.supported_session(id).filter(|_| liveness == Liveness::Responsive) {
            Some(session) if !self.mesh.is_connected(id) => self.connect_tables(id, session),
            Some(_) => {}
            None => self.disconnect_tables(id),
        }
        if let Some(address) = node_gateway_address(id, store)
            && self.mesh.set_suspended(address, liveness >= Liveness::HostUnresponsive)
        {
            self.mark_node_backends(id, store);
        }
    }

    pub fn acknowledge_files(&mut self, node: NodeId, version: TableVersion) {
        self.files.acknowledge(node, version);
    }

    pub fn acknowledge_mesh(&mut self, node: NodeId, version: TableVersion) {
        self.mesh.acknowledge(node, version);
    }

    pub fn acknowledge_networks(&mut self, node: NodeId, version: TableVersion) {
        self.networks.acknowledge(node, version);
    }

    pub fn outdated_node_actions(&mut self, now: Timestamp) -> Vec<Action> {
        self.networks.outdated_actions(now)
    }

    pub fn outdated_nodes_proposed(&mut self, actions: &[Action]) {
        self.networks.outdated_proposed(actions);
    }

    pub fn acknowledge_routes(&mut self, node: NodeId, applied: RoutesApplied) {
        self.routes.acknowledge(node, applied);
    }

    pub fn resend_all(&mut self, node: NodeId, store: &Store) {
        self.assignments.resend_all(node);
        self.files.resend_all(node, store);
        self.mesh.resend_all(node);
        self.networks.resend_all(node);
        self.routes.resend_all(node);
    }

    /// Starts sending the route table, after a proxy has reported traffic.
    pub fn start_routes(&mut self) {
        self.routes.start_sending();
    }

    /// Returns the node's acknowledged and newest version of each table, or `None` if it is not connected.
    pub fn table_progress(&self, node: NodeId) -> Option<TableProgress> {
        Some(TableProgress {
            node,
            ports: self.mesh.sync_progress(node)?,
            networks: self.networks.sync_progress(node),
            route_table_versions: self.routes.sync_progress(node),
        })
    }

    pub fn manager_addresses(&self) -> Vec<String> {
        self.managers.values().cloned().collect()
    }

    /// Starts image pulls. A task that is not stored yet is skipped; the next plan repeats its pull if needed.
    pub fn start_pulls(&mut self, pulls: &[(TaskId, NodeId)], store: &Store, ids: &mut IdGenerator) {
        for &(task, node) in pulls {
            let has_started = self.pulling_node(task) == Some(node);
            if !has_started && store.task(task).is_some() {
                self.assignments.start_pull(task, ids.next_task_id(), node);
            }
        }
    }

    /// Returns the node that pulls the image for a task that has no node yet.
    pub fn pulling_node(&self, task: TaskId) -> Option<NodeId> {
        Some(self.assignments.image_pulls.for_task(task)?.node)
    }

    pub fn observed_pull(&self, task: TaskId) -> Option<ObservedStatus<'_>> {
        let (status, since) = self.assignments.image_pulls.for_task(task)?.status.as_ref()?;
        Some(ObservedStatus {
            status,
            since: *since,
            ran_since: None,
            crash: None,
            open_ports: None,
            client_ports: None,
        })
    }

    /// Handles the status of an image pull, or of a task that the node must remove because it is not assigned to it.
    /// Returns the task whose image pull has ended.
    pub fn on_unassigned_status(
        &mut self,
        node: NodeId,
        id: TaskId,
        status: TaskStatus,
        now: Timestamp,
    ) -> Option<TaskId> {
        let state = status.state;
        let task = self.assignments.image_pulls.record_status(node, id, status, now);
        if task.is_none() && !state.is_final() {
            self.assignments.mark_changed(node, id);
        }
        task.filter(|_| state >= TaskState::Ready)
    }

    /// Stops delaying the stop order of a task that has exited.
    pub fn task_exited(&mut self, node: NodeId, id: TaskId) {
        if self.drain_gates.is_held(id) {
            self.drain_gates.release(id);
            self.assignments.mark_changed(node, id);
        }
    }

    /// Sends the changes of this batch. The mesh is sent first, because task stops wait for its acknowledgement.
    pub fn flush(&mut self, observed: &mut ObservedState, cx: &mut Context<'_>) {
        let store = cx.store;
        if !self.mesh.is_sending() && (self.presumes_running || all_tasks_reported(observed, store)) {
            self.mesh.start_sending();
            // No agent could learn about the replacement tasks until now, so the drain timeouts start again.
            self.drain_gates.restart_timeouts(cx.now);
        }
        self.mesh.set_held_ports(self.connection_holds.published_ports(observed, store, cx.now));
        self.mesh.flush(cx.now, cx.effects);
        if self.mesh.is_sending() {
            self.flush_networks(observed, cx);
            self.flush_routes(observed, cx);
            self.lost_tasks.flush(observed, store, cx.now, cx.effects);
            let acknowledged = [self.mesh.acknowledged_by_all(), self.networks.acknowledged_by_all()];
            for task in self.drain_gates.release_ready_tasks(acknowledged, cx.now) {
                self.mark_assignment(task, store);
            }
        }
        // Send volume instructions first: a node needs them before it gets a task that mounts one of the volumes.
        send_volume_orders(observed, cx);
        self.files.flush(store, cx.effects);
        let withholds = |task: &_| is_withheld(task, observed, store, cx.now);
        let withheld = self.assignments.flush(store, &self.drain_gates, withholds, cx.effects);
        // A task whose placement was being committed when the report arrived is not stopped yet.
        for task in withheld.into_iter().filter_map(|it| store.task(it)) {
            observed.volumes.stop_if_outdated(task, store);
        }
    }

    fn flush_networks(&mut self, observed: &ObservedState, cx: &mut Context<'_>) {
        self.networks.set_held_ports(self.connection_holds.refresh(
            &self.drain_gates,
            observed,
            cx.store,
            cx.now,
        ));
        let mesh = &self.mesh;
        self.networks.flush(
            cx.now,
            cx.store,
            &|network, service| {
                let tasks =
                    cx.store.tasks_of_service(service).filter(|task| observed.serving.is_in_mesh(task.id));
                let backends = tasks.filter_map(|task| Some((task.address?, *task.networks.get(&network)?)));
                let offered = mesh.select_backends(backends.collect(), |(own, _)| *own);
                if !offered.is_empty() {
                    return (
                        offered.iter().map(|(_, address)| *address).collect(),
                        mesh.avoided_network_ports(&offered),
                    );
                }
                // With no other backend, use stopping tasks: a container may need its own service while it shuts down.
                let stopping =
                    cx.store.tasks_of_service(service).filter(|task| observed.serving.is_stopping(task.id));
                (
                    stopping
                        .filter_map(|task| task.networks.get(&network).copied())
                        .take(MAX_BACKENDS)
                        .collect(),
                    BTreeSet::new(),
                )
            },
            cx.effects,
        );
    }

    fn flush_routes(&mut self, observed: &ObservedState, cx: &mut Context<'_>) {
        let (serving, mesh) = (&observed.serving, &self.mesh);
        let offered = |service: &Service| {
            let tasks = cx.store.tasks_of_service(service.id).filter(|task| serving.is_backend(task.id));
            let tasks = tasks.filter(|_| !service.is_asleep());
            let backends = tasks.filter_map(|task| Some((task.address?, task.clone()))).collect();
            mesh.select_backends(backends, |(address, _)| *address)
                .into_iter()
                .map(|(_, task)| task)
                .collect()
        };
        self.routes.flush(
            cx.now,
            cx.store,
            &RouteTasks {
                eligible_tasks: &offered,
                observed: &observed.tasks,
                sleeping_candidates: &self.assignments.sleeping_candidates,
                held_routes: &observed.failovers.held_routes,
            },
            cx.effects,
        );
        let misses_agent = || observed.fleet.has_missing_agent(|node| self.routes.is_proxy_node(node));
        for task in self.drain_gates.requests.take_drained(&self.routes, misses_agent, cx.now) {
            self.mark_assignment(task, cx.store);
        }
    }

    pub fn arm_timers(&self, timers: &mut Timers) {
        timers.set(Timer::DrainTimeout, self.drain_gates.next_deadline().filter(|_| self.mesh.is_sending()));
        let others = self.networks.next_flush().into_iter().chain(self.routes.next_flush());
        let others = others.filter(|_| self.mesh.is_sending());
        timers.set(Timer::FlushTables, self.mesh.next_flush().into_iter().chain(others).min());
    }

    fn mark_assignment(&mut self, task: TaskId, store: &Store) {
        if let Some(task) = store.task(task)
            && let Some(node) = task.node
        {
            self.assignments.mark_changed(node, task.id);
            self.files.set_task_files(node, TaskFiles::for_task(task, store));
        }
    }
}

/// Whether every node with tasks has reported them or is past its grace period.
fn all_tasks_reported(observed: &ObservedState, store: &Store) -> bool {
    observed.fleet.unreported_nodes().all(|node| store.tasks_on_node(node).all(|task| task.outcome.is_some()))
}

/// Returns the node's address in the gateway network. It is reached through the tunnel, which firewalls allow.
pub(super) fn node_gateway_address(id: NodeId, store: &Store) -> Option<Ipv4Addr> {
    Some(addresses::address_in_block(store.cluster()?.gateway_pool, store.node(id)?.index, 0))
}
