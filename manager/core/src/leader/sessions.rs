//! Handles the messages from agents: registrations, heartbeats, task statuses and acknowledgements.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_model::{
    AgentMessage, ClusterEncryption, DesiredState, EngineDescription, ManagerMessage, NodeId, NodeState,
    Registration, RouteTraffic, ShutdownNotice, Task, TaskId, TaskState, TaskStatus, Timestamp, Welcome,
};

use super::faulty_nodes::{FAULT_CHECK_INTERVAL, has_traffic_fault};
use super::timers::Timer;
use super::{Context, Leader, heartbeat_period, release_trials};
use crate::interface::{CloseReason, Effect, MemoryReport, SessionId};
use crate::observed::fleet::{AgentContact, Liveness, NodeVersion};
use crate::observed::{ObservedState, StatusChange};
use crate::store::Store;

/// A slow host that has just booted connects long before its network is set up.
const MAX_MESH_SETUP: std::time::Duration = std::time::Duration::from_secs(30);
/// An agent that has just started reports its volumes after it has scanned them.
const MAX_VOLUME_SCAN: Duration = Duration::from_secs(60);

impl Leader {
    /// Opens a session for a node of the cluster, replacing the node's older session.
    pub fn open_session(
        &mut self,
        session: SessionId,
        node: NodeId,
        registration: Registration,
        cx: &mut Context<'_>,
    ) {
        let store = cx.store;
        let interval = heartbeat_period(store);
        let was_known =
            self.observed.fleet.state(node) == NodeState::Ready && self.observed.fleet.has_reported(node);
        if let Some(session) = self.observed.fleet.open_session(node, session, cx.now, interval) {
            cx.effects.push(Effect::CloseSession { session, reason: CloseReason::Superseded(node) });
        }
        let facts = self.observed.node_facts.entry(node).or_default();
        facts.machines.set_active_machine(
            registration.machine.as_ref().map(|it| it.id),
            registration.engine.data_address,
            cx.now,
        );
        facts.has_expired_certificate = false;
        facts.mesh_since = cx.now + MAX_MESH_SETUP;
        facts.volumes_due_at = cx.now + MAX_VOLUME_SCAN;
        // Discard the old health report, which describes an earlier agent process.
        if facts.health.take().is_some() {
            self.health_changed(node, cx);
        }
        self.send_welcome(session, node, cx);
        self.record_state_format(node, registration.state_format, store);
        self.dispatcher.open_session(node, session, &self.observed, cx);
        self.observed.volumes.session_changed(node);
        self.liveness_changed(node, cx);
        self.on_description(node, registration.engine, store);
        let reported: BTreeSet<TaskId> = registration.statuses.iter().map(|(task, _)| *task).collect();
        for (task, status) in registration.statuses {
            self.on_task_status(node, task, status, cx);
        }
        self.handle_missing_tasks(node, &reported, cx);
        self.shutdowns.recheck_downtime(node);
        self.on_shutdown_notice(node, registration.shutdown_notice, cx);
        if was_known {
            cx.change_tracker.mark_changed(node);
            self.planner.refresh_node(node, &self.observed.fleet, store);
        } else {
            tracing::info!(node.id = %node, "node is ready");
            self.node_changed_state(node, cx);
        }
    }

    /// Returns the registration unless it may be stale. Otherwise only sends `Welcome` and awaits the agent's reply.
    pub fn screen_registration(
        &mut self,
        session: SessionId,
        node: NodeId,
        registration: Registration,
        cx: &mut Context<'_>,
    ) -> Option<Registration> {
        let accepted =
            self.registrations.screen_registration(session, node, registration, cx.store, cx.effects);
        if accepted.is_none() {
            self.send_welcome(session, node, cx);
        }
        accepted
    }

    fn send_welcome(&mut self, session: SessionId, node: NodeId, cx: &mut Context<'_>) {
        let store = cx.store;
        let (Some(cluster), Some(stored)) = (store.cluster(), store.node(node)) else { return };
        let role = stored.acting_role();
        self.observed.node_facts.entry(node).or_default().sent_role = Some(role);
        let welcome = Welcome {
            role,
            cluster: cluster.id,
            node,
            node_index: stored.index,
            gateway_pool: cluster.gateway_pool,
            ipv6: true,
            data_port: cluster.data_port,
            heartbeat_ms: to_millis(heartbeat_period(store)),
            managers: self.dispatcher.manager_addresses(),
        };
        cx.effects.push(Effect::Session { session, message: ManagerMessage::Welcome(welcome) });
    }

    fn record_state_format(&mut self, node: NodeId, format: u32, store: &Store) {
        self.observed.node_facts.entry(node).or_default().supported_format = Some(format);
        self.transitions.recheck_format();
        if self.observed.fleet.set_version(node, NodeVersion::of(format, store.state_format())) {
            self.planner.wake_global_services(store);
        }
    }

    pub fn on_agent_message(&mut self, session: SessionId, message: AgentMessage, cx: &mut Context<'_>) {
        let store = cx.store;
        // Messages may still arrive from a session that was replaced or closed.
        let Some(AgentContact { node, previous_liveness }) =
            self.observed.fleet.record_message(session, cx.now)
        else {
            return;
        };
        if previous_liveness != Liveness::Responsive {
            self.liveness_changed(node, cx);
        }
        match message {
            AgentMessage::Heartbeat { disk_shortage, shutdown_notice } => {
                self.observed.node_facts.entry(node).or_default().machines.record_heartbeat(cx.now);
                self.on_shutdown_notice(node, shutdown_notice, cx);
                if self.observed.fleet.set_disk_shortage(node, disk_shortage) {
                    cx.change_tracker.mark_changed(node);
                    self.planner.eligibility_changed(node, &self.observed.fleet, store);
                }
                self.acknowledge_heartbeat(node, session, cx);
            }
            AgentMessage::Statuses(statuses) => {
                for (task, status) in statuses {
                    self.on_task_status(node, task, status, cx);
                }
            }
            AgentMessage::Certificate(certificate) => {
                self.observed.node_facts.entry(node).or_default().certificate = Some(certificate);
                self.transitions.recheck_rotation();
            }
            AgentMessage::HostListeners(programs) => {
                self.observed.node_facts.entry(node).or_default().listening_programs = programs
            }
            AgentMessage::Docker(objects) => {
                self.observed.node_facts.entry(node).or_default().docker = objects
            }
            AgentMessage::Engine(engine) => self.on_description(node, engine, store),
            AgentMessage::SlowLink => self.observed.fleet.record_slow_link(node),
            AgentMessage::TunnelKeys(keys) => self.registrations.on_tunnel_keys(node, keys, store),
            AgentMessage::Encryption(report) => {
                self.observed.node_facts.entry(node).or_default().encryption = Some(report);
                self.update_cannot_encrypt(node, store);
                self.transitions.recheck_encryption();
            }
            AgentMessage::Health(report) => {
                if self.observed.record_health(node, report, cx.now) {
                    self.health_changed(node, cx);
                    if has_traffic_fault(&self.observed, node) {
                        self.timers.set_if_earlier(Timer::FaultyNodes, cx.now + FAULT_CHECK_INTERVAL);
                    }
                }
            }
            AgentMessage::Volumes(volumes) => self.on_volumes(node, volumes, store),
            AgentMessage::VolumesDeleted(volumes) => self.observed.volumes.record_deleted(node, volumes),
            AgentMessage::Moves(moves) => self.observed.volumes.record_moves(node, moves, cx.now),
            AgentMessage::Leaving => self.on_node_leaving(node, cx),
            AgentMessage::HostsReachable(nodes) => self.on_probes_succeeded(&nodes, cx),
            AgentMessage::HostsUnreachable(nodes) => self.on_probes_failed(&nodes, node),
            AgentMessage::FilesReceived(version) => self.dispatcher.acknowledge_files(node, version),
            AgentMessage::MeshApplied(version) => self.on_mesh_applied(node, version, cx),
            AgentMessage::NetworksApplied(version) => self.dispatcher.acknowledge_networks(node, version),
            AgentMessage::RoutesApplied(applied) => self.dispatcher.acknowledge_routes(node, applied),
            AgentMessage::Traffic(entries) => self.on_traffic(node, entries, cx),
            AgentMessage::Demand(services) => {
                services.into_iter().for_each(|id| self.planner.record_demand(id, store, cx.now))
            }
            AgentMessage::NeedFullTables => self.dispatcher.resend_all(node, store),
        }
    }

    pub fn on_memory_report(&mut self, node: NodeId, report: &MemoryReport, cx: &Context<'_>) {
        self.observed.record_killed_processes(node, &report.oom_kills, cx.store, cx.now);
        let services = self.observed.memory.record(node, report, cx.store, cx.now);
        self.observed.measure_shortage(node, cx.store, cx.now);
        self.planner.memory_reported(node, services, &self.observed.memory, cx.now);
    }

    fn on_mesh_applied(&mut self, node: NodeId, version: swarm_model::TableVersion, cx: &Context<'_>) {
        self.observed.node_facts.entry(node).and_modify(|it| it.mesh_since = it.mesh_since.min(cx.now));
        self.dispatcher.acknowledge_mesh(node, version);
    }

    fn on_traffic(&mut self, node: NodeId, entries: Vec<RouteTraffic>, cx: &mut Context<'_>) {
        self.dispatcher.start_routes();
        for entry in &entries {
            let changed = self.observed.ejections.record(entry, &self.observed.serving, cx.store, cx.now);
            self.avoidance_changed(changed, cx);
            self.observed.releases.record(entry, cx.now);
            if entry.requests.failed_attempts() > 0 || entry.requests.waiting_requests > 0 {
                self.timers.set_if_earlier(Timer::Releases, cx.now + release_trials::CHECK_INTERVAL);
            }
        }

        for service in self.observed.traffic.record_requests(node, entries, cx.store, cx.now) {
            self.timers.set_if_earlier(Timer::Service(service), cx.now + release_trials::CHECK_INTERVAL);
        }
    }

    fn acknowledge_heartbeat(&mut self, node: NodeId, session: SessionId, cx: &mut Context<'_>) {
        let interval = heartbeat_period(cx.store);
        self.observed.fleet.set_sent_interval(node, interval);
        let message = ManagerMessage::Heartbeat { heartbeat_ms: to_millis(interval) };
        cx.effects.push(Effect::Session { session, message });
    }

    fn on_shutdown_notice(&mut self, node: NodeId, notice: Option<ShutdownNotice>, cx: &mut Context<'_>) {
        let notice = self.shutdowns.on_notice(node, notice, cx.store);
        if self.observed.fleet.set_shutdown_notice(node, notice, cx.now) {
            tracing::info!(node.id = %node, departure = ?notice, "a node announced that it will go offline \
            (swarmd restart, host shutdown or leaving the cluster), or withdrew that announcement");
            self.shutdowns.recheck_downtime(node);
            self.node_changed_state(node, cx);
        }
    }

    /// Updates whether a node is unable to encrypt while all others do, which would make its tasks unreachable.
    pub(super) fn update_cannot_encrypt(&mut self, node: NodeId, store: &Store) {
        let all_encrypt = store.cluster().is_some_and(|it| it.encryption == ClusterEncryption::On);
        let report = self.observed.node_facts.get(&node).and_then(|facts| facts.encryption.as_ref());
        let cannot_encrypt = all_encrypt && report.is_some_and(|report| report.failure.is_some());
        if self.observed.fleet.set_cannot_encrypt(node, cannot_encrypt) {
            self.planner.eligibility_changed(node, &self.observed.fleet, store);
        }
    }

    fn health_changed(&mut self, node: NodeId, cx: &mut Context<'_>) {
        cx.change_tracker.mark_changed(node);
        if self.observed.fleet.set_start_error(node, self.observed.start_error(node)) {
            self.planner.eligibility_changed(node, &self.observed.fleet, cx.store);
        }
    }

    fn on_description(&mut self, node: NodeId, engine: EngineDescription, store: &Store) {
        self.registrations.on_description(node, &engine, store);
        self.observed.node_facts.entry(node).or_default().engine = Some(engine);
    }

    /// Closes a session. The node keeps its state until its deadline, but gets no new tasks while it is disconnected.
    pub fn close_session(&mut self, session: SessionId, cx: &mut Context<'_>) {
        self.registrations.close_session(session);
        let Some(node) = self.observed.fleet.close_session(session) else { return };
        self.dispatcher.close_session(node);
        self.observed.volumes.session_changed(node);
        if let Some(facts) = self.observed.node_facts.get_mut(&node) {
            facts.sent_role = None;
        }
        cx.change_tracker.mark_changed(node);
        self.planner.refresh_node(node, &self.observed.fleet, cx.store);
    }

    fn on_task_status(&mut self, node: NodeId, id: TaskId, mut status: TaskStatus, cx: &mut Context<'_>) {
        let store = cx.store;
        // An agent may report only its own tasks. It is ordered to remove any task that is not assigned to it.
        let Some(task) = store.task(id).filter(|task| task.node == Some(node)) else {
            let pulled_for = self.dispatcher.on_unassigned_status(node, id, status, cx.now);
            if let Some(task) = pulled_for.and_then(|id| store.task(id)) {
                self.planner.mark_dirty(task);
            }
            return;
        };
        if task.outcome.is_some() {
            return;
        }
        let state = status.state;
        let has_started = status.pid.is_some() || state >= TaskState::Running;
        if (status.pid.is_some() || state == TaskState::Running) && store.has_unwritten_storage(task) {
            self.observed.volumes.first_starts.insert(id);
        }
        // A task cannot have run for longer than it has existed, whatever its agent reports.
        status.run_duration = status.run_duration.map(|ran| ran.min(cx.now.since(task.created_at)));
        self.observed.count_restarts_in_place(task, &status);
        self.observed.record_oom_kill(task, &status, store, cx.now);
        let known = self.observed.tasks.get(id).map(|it| &it.status);
        let (awaited_ports, are_ports_new) = (
            known.is_some_and(TaskStatus::awaits_ports),
            known.is_some_and(|it| it.ports != status.ports || it.failing_check != status.failing_check),
        );
        let was_on_loopback = known.is_some_and(TaskStatus::has_loopback_port);
        let has_advanced = match self.observed.tasks.record_status(id, status, cx.now) {
            StatusChange::Stale => return,
            StatusChange::DetailsOnly => false,
            StatusChange::Advanced => true,
        };
        self.planner.release_start_slot(id, &self.observed, store);
        self.refresh_serving(id, cx);
        if has_advanced {
            self.planner.task_advanced(task, state, store);
            if state.is_final() {
                self.dispatcher.task_exited(node, id);
            }
        }
        if are_ports_new {
            self.dispatcher.mark_task_routes(task, store);
            self.planner.wake_if_awaiting_start(task.service);
        }
        if are_ports_new && was_on_loopback {
            self.planner.mark_dirty(task);
        }
        if awaited_ports && state == TaskState::Running {
            // The task now listens on its ports, so a stack deployment that timed out waiting for it may still succeed.
            self.timers.set(Timer::Stacks, Some(cx.now));
        }
        if has_started {
            self.planner.wake_sidecars(task.service, store);
        }
        cx.change_tracker.mark_changed(id);
    }

    fn on_volumes(&mut self, node: NodeId, volumes: swarm_model::NodeVolumes, store: &Store) {
        let has_new_epochs = self.observed.volumes.has_new_epochs(node, &volumes);
        self.planner.on_volume_report(has_new_epochs, &self.observed, store);
        self.observed.volumes.record_volumes(node, volumes, store);
        self.observed.volumes.stop_outdated_writers(node, store);
    }

    /// Handles the tasks that are missing from a registration, which lists every task that the agent has. A missing
    /// task that the agent had accepted is lost, and a missing task that was ordered to stop has stopped.
    fn handle_missing_tasks(&mut self, node: NodeId, reported: &BTreeSet<TaskId>, cx: &mut Context<'_>) {
        let missing: Vec<(TaskId, TaskStatus)> = cx
            .store
            .tasks_on_node(node)
            .filter(|task| task.outcome.is_none() && !reported.contains(&task.id))
            .filter_map(|task| Some((task.id, missing_task_status(&self.observed, task, cx.now)?)))
            .collect();
        for (task, status) in missing {
            self.on_task_status(node, task, status, cx);
        }
    }
}

fn missing_task_status(observed: &ObservedState, task: &Task, at: Timestamp) -> Option<TaskStatus> {
    let error = if task.desired > DesiredState::Running {
        ""
    } else if observed.tasks.state(task.id) >= Some(TaskState::Accepted) {
        // A power cut can erase the agent's record of a new task, so report a shutdown instead of a failure.
        "the task was lost: the host was rebooted, or its task state was deleted"
    } else {
        return None;
    };
    Some(TaskStatus { error: error.to_owned(), ..TaskStatus::new(TaskState::Shutdown, at) })
}

fn to_millis(interval: Duration) -> u32 {
    u32::try_from(interval.as_millis()).unwrap_or(u32::MAX)
}
