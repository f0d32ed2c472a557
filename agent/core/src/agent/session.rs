//! The session with a manager: registration, the welcome message, table updates and heartbeats.

use std::sync::Arc;
use std::time::Duration;

use ipnet::Ipv6Net;
use swarm_model::{
    AgentMessage, Assignment, AssignmentsDelta, Cluster, EngineDescription, ManagerMessage, MeshDelta,
    Registration, RoutesDelta, STATE_FORMAT, Timestamp, Welcome,
};

use super::unreachable_hosts::{FIRST_PROBE_DELAY, tunnel_address};
use super::{AgentCore, DataPathState, IMAGE_GC_INTERVAL};
use crate::dialer::LinkState;
use crate::interface::{CloseReason, Effect, NodeAddressing, RecordChange, SessionId};
use crate::table_version::UpdateVerdict;
use crate::task_files::ReceivedFiles;
use crate::timers::Timer;

/// How long to wait for the manager's welcome after registering.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(5);
/// The bounds to which the manager's heartbeat interval is clamped.
const MIN_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
const MAX_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum length of a merged list of manager addresses. Some of its entries may be outdated.
const MAX_MANAGER_ADDRESSES: usize = 32;

impl AgentCore {
    pub(super) fn connect(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        if let Some((session, manager)) = self.dialer.dial(now) {
            effects.push(Effect::Connect { session, manager });
        }
    }

    pub(super) fn on_session_opened(
        &mut self,
        now: Timestamp,
        session: SessionId,
        effects: &mut Vec<Effect>,
    ) {
        if !self.dialer.record_opened(session) {
            return;
        }
        // Includes the unsent statuses, because tasks that were already removed have no other record.
        let mut statuses = self.status_outbox.take_all();
        statuses.extend(self.stray_statuses(now));
        let removals = self.removals.iter();
        statuses.extend(removals.filter_map(|(task, removal)| Some((*task, removal.status()?.clone()))));
        statuses.extend(self.tasks.iter().map(|(task, entry)| (*task, entry.status_at(now))));
        let registration = Registration {
            engine: self.config.engine.clone(),
            statuses: statuses.into_iter().collect(),
            state_format: STATE_FORMAT,
            // The I/O layer fills in the machine's details before sending.
            machine: None,
            shutdown_notice: self.shutdown.as_ref().map(|shutdown| shutdown.notice),
        };
        effects.push(Effect::Register { session, registration });
        if self.manager_timeout.is_link_slow(now) {
            effects.push(Effect::Send { session, message: AgentMessage::SlowLink });
        }
        self.manager_timeout.record_registration(now);
        self.timers.set(Timer::WelcomeTimeout, now + WELCOME_TIMEOUT);
    }

    pub(super) fn on_session_closed(&mut self, now: Timestamp, session: SessionId, reason: CloseReason) {
        let was_up = self.dialer.active_session().is_some();
        match (was_up, self.dialer.current_session() == Some(session)) {
            (true, true) => tracing::info!(?reason, "disconnected from the manager"),
            (false, true) => tracing::debug!(?reason, "cannot connect to the manager"),
            (_, false) => {}
        }
        let settles_final_notice = self.settles_final_notice(session, &reason);
        if let Some(retry_at) = self.dialer.record_closed(now, session, reason) {
            self.timers.clear(Timer::WelcomeTimeout);
            self.timers.clear(Timer::Heartbeat);
            self.timers.clear(Timer::Report);
            self.timers.set(Timer::Connect, retry_at);
            if was_up {
                self.timers.set(Timer::ProbeHosts, now);
                self.set_shutdown_deadline(now);
            }
            if settles_final_notice {
                self.finish_final_notice();
            }
        }
    }

    pub(super) fn disconnect(&mut self, now: Timestamp, error: String, effects: &mut Vec<Effect>) {
        if let Some(session) = self.dialer.current_session() {
            effects.push(Effect::Disconnect { session });
            self.on_session_closed(now, session, CloseReason::Failed(error));
        }
    }

    pub(super) fn on_slow_link(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        self.manager_timeout.record_slow_link(now);
        effects.extend(
            self.dialer
                .registered_session()
                .map(|session| Effect::Send { session, message: AgentMessage::SlowLink }),
        );
    }

    /// Serves the routes from before a reboot, unless a manager has sent tables. Any table of a manager replaces these.
    pub(super) fn use_saved_tables(&mut self, now: Timestamp, mesh: MeshDelta, mut routes: RoutesDelta) {
        let Some(addressing) = self.node.addressing else { return };
        if self.mesh.table.version().or(self.routes.table.version()).is_some()
            || self.dialer.active_session().is_some()
        {
            return;
        }
        tracing::warn!("no manager responds; serving the routes that were saved before the reboot");
        // The reboot has ended this node's own tasks.
        let own = Cluster::address_block_index(tunnel_address(addressing, addressing.index));
        for service in routes.services.values_mut().flatten().map(Arc::make_mut) {
            for backends in
                service.routes.iter_mut().map(|(_, it)| it).chain(service.auth_backends.values_mut())
            {
                backends.retain(|it| Cluster::address_block_index(*it.address.ip()) != own);
            }
        }
        self.mesh.receive(0, mesh);
        self.routes.receive(0, routes);
        self.backends.is_stale = true;
        self.timers.set_if_unset(Timer::ProbeHosts, now + FIRST_PROBE_DELAY);
    }

    pub(super) fn send_heartbeat(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        let Some(session) = self.dialer.active_session() else { return };
        if self.manager_timeout.count_heartbeat(now, self.heartbeat_interval) {
            effects.push(Effect::Send { session, message: self.heartbeat() });
            self.timers.set(Timer::Heartbeat, now + self.heartbeat_interval);
        } else {
            self.disconnect(now, "the manager is not responding".to_owned(), effects);
        }
    }

    pub(super) fn heartbeat(&self) -> AgentMessage {
        let shutdown_notice = self.shutdown.as_ref().map(|shutdown| shutdown.notice);
        AgentMessage::Heartbeat { disk_shortage: self.disk_shortage.clone(), shutdown_notice }
    }

    pub(super) fn on_session_message(
        &mut self,
        now: Timestamp,
        session: SessionId,
        message: ManagerMessage,
        effects: &mut Vec<Effect>,
    ) {
        if self.dialer.registered_session() != Some(session) {
            return;
        }
        let welcomed = self.dialer.active_session().is_some();
        self.manager_timeout.record_response(now);
        if welcomed {
            self.report_held_exits();
        }
        match message {
            ManagerMessage::Welcome(welcome) => self.receive_welcome(now, welcome, effects),
            ManagerMessage::Assignments(_)
            | ManagerMessage::Mesh(_)
            | ManagerMessage::Networks(_)
            | ManagerMessage::Files(_)
            | ManagerMessage::Routes(_)
            | ManagerMessage::Volumes(_)
                if !welcomed =>
            {
                self.disconnect(
                    now,
                    "protocol error: the manager sent updates before confirming this node's \
                     registration"
                        .to_owned(),
                    effects,
                );
            }
            ManagerMessage::Assignments(delta) => self.receive_assignments(now, session, delta, effects),
            ManagerMessage::Mesh(delta) => self.receive_mesh(now, session, delta, effects),
            ManagerMessage::Networks(delta) => self.receive_networks(now, session, delta, effects),
            ManagerMessage::Files(delta) => self.receive_files(now, session, delta, effects),
            ManagerMessage::Routes(delta) => self.receive_routes(now, session, delta, effects),
            ManagerMessage::Volumes(orders) => self.receive_volumes(now, session, orders, effects),
            // Log and task streams are separate gRPC calls, which the agent's I/O layer handles.
            ManagerMessage::SubscribeLogs(_)
            | ManagerMessage::CancelLogs(_)
            | ManagerMessage::OpenTaskStream(_) => {}
            ManagerMessage::Heartbeat { heartbeat_ms } => {
                if heartbeat_ms != 0 {
                    self.set_heartbeat_interval(heartbeat_ms);
                }
            }
            ManagerMessage::ShutdownResponse(response) => self.on_shutdown_response(now, response),
            ManagerMessage::LostTasks(tasks) => {
                self.operations.push(crate::interface::Operation::ResetConnections(tasks))
            }
            // The agent's I/O layer handles certificates and requests to probe other hosts.
            ManagerMessage::TrustedRoots(_) | ManagerMessage::ProbeHosts(_) => {}
            ManagerMessage::Managers(addresses) if welcomed => self.store_managers(addresses, effects),
            // Before the welcome, the list may come from an outdated Raft follower, so it only adds addresses.
            ManagerMessage::Managers(addresses) => {
                let known = self.dialer.managers().to_vec();
                self.store_managers(merge_addresses(known, addresses), effects);
            }
        }
    }

    fn set_heartbeat_interval(&mut self, millis: u32) {
        self.heartbeat_interval =
            Duration::from_millis(millis.into()).clamp(MIN_HEARTBEAT_INTERVAL, MAX_HEARTBEAT_INTERVAL);
    }

    fn receive_welcome(&mut self, now: Timestamp, welcome: Welcome, effects: &mut Vec<Effect>) {
        let (cluster, node) = (self.config.cluster, self.config.node);
        if (welcome.cluster, welcome.node) != (cluster, node) {
            let (other_cluster, other_node) = (welcome.cluster, welcome.node);
            let error = format!(
                "identity mismatch: the manager identifies this node as node {other_node} of \
                 cluster {other_cluster}, but it is node {node} of cluster {cluster}"
            );
            return self.disconnect(now, error, effects);
        }
        self.dialer.record_welcome(&welcome.managers);
        self.assignments_version.reset_for_new_session();
        self.mesh.table.reset_for_new_session();
        self.networks.table.reset_for_new_session();
        self.routes.table.reset_for_new_session();
        self.start_catch_up(now);
        self.files = ReceivedFiles::default();
        self.volumes.session_changed();
        self.set_shutdown_deadline(now);
        self.timers.clear(Timer::WelcomeTimeout);
        self.recheck_unhealthy(now);
        self.report_held_exits();
        self.expire_backend_reports(now);
        self.set_heartbeat_interval(welcome.heartbeat_ms);
        let first = if self.disk_shortage.is_some() { Duration::ZERO } else { self.heartbeat_interval };
        self.timers.set(Timer::Heartbeat, now + first);
        if let LinkState::Up { manager } = self.dialer.connection_status().link {
            tracing::info!(manager, "connected to the manager");
        }
        if !welcome.managers.is_empty() {
            self.node.managers = welcome.managers;
        }
        let ipv6 = welcome.ipv6.then(|| self.ipv6_subnet());
        let (index, gateway_pool, data_port) = (welcome.node_index, welcome.gateway_pool, welcome.data_port);
        self.set_addressing(NodeAddressing { index, gateway_pool, ipv6, data_port });
        // Persists first, so that the addresses and the leader's Raft term are on disk before any operation uses them.
        self.persist_node(effects);
    }

    fn ipv6_subnet(&self) -> Ipv6Net {
        swarm_model::Network::default_ipv6_subnet(self.config.cluster, 0)
    }

    fn set_addressing(&mut self, addressing: NodeAddressing) {
        if self.node.addressing != Some(addressing) {
            self.node.addressing = Some(addressing);
            self.data_path = DataPathState::Closed;
            self.open_network();
        }
    }

    /// Stores the manager addresses at once: after a restart, the node has no other way to find its cluster.
    fn store_managers(&mut self, addresses: Vec<String>, effects: &mut Vec<Effect>) {
        if !addresses.is_empty() {
            self.dialer.set_managers(&addresses);
            self.node.managers = addresses;
            self.persist_node(effects);
        }
    }

    pub(super) fn add_managers(&mut self, now: Timestamp, listed: Vec<String>, effects: &mut Vec<Effect>) {
        let known = self.dialer.managers().to_vec();
        self.store_managers(merge_addresses(listed, known), effects);
        if self.dialer.reset_backoff() {
            self.timers.set(Timer::Connect, now);
        }
    }

    pub(super) fn update_node_description(&mut self, engine: EngineDescription, effects: &mut Vec<Effect>) {
        self.config.engine = engine.clone();
        if let Some(session) = self.dialer.registered_session() {
            effects.push(Effect::Send { session, message: AgentMessage::Engine(engine) });
        }
    }

    fn persist_node(&mut self, effects: &mut Vec<Effect>) {
        if self.node != self.node_on_disk {
            self.node_on_disk = self.node.clone();
            effects.push(Effect::Persist(vec![RecordChange::Node(self.node.clone())]));
        }
    }

    fn receive_assignments(
        &mut self,
        now: Timestamp,
        session: SessionId,
        delta: AssignmentsDelta,
        effects: &mut Vec<Effect>,
    ) {
        let (epoch, is_full) = (delta.version.epoch, delta.base.is_none());
        let verdict = self.assignments_version.record_update(self.node.epoch, delta.base, delta.version);
        if self.accept_update(now, session, verdict, epoch, effects) {
            self.node.epoch = epoch;
            if is_full {
                self.apply_all_assignments(now, &delta);
            }
            for task in delta.remove {
                self.request_removal(now, task);
            }
            for assignment in delta.upsert {
                self.apply_assignment(now, assignment);
            }
        }
    }

    fn receive_mesh(
        &mut self,
        now: Timestamp,
        session: SessionId,
        delta: MeshDelta,
        effects: &mut Vec<Effect>,
    ) {
        let (epoch, health_port) = (delta.version.epoch, delta.health_port);
        let verdict = self.mesh.receive(self.node.epoch, delta);
        if self.accept_update(now, session, verdict, epoch, effects) {
            self.node.epoch = epoch;
            self.backends.is_stale = true;
            self.node.health_port = health_port.unwrap_or(self.node.health_port);
            if let Some(version) = self.mesh.applied_version() {
                effects.push(Effect::Send { session, message: AgentMessage::MeshApplied(version) });
            }
        }
    }

    fn receive_routes(
        &mut self,
        now: Timestamp,
        session: SessionId,
        delta: RoutesDelta,
        effects: &mut Vec<Effect>,
    ) {
        let epoch = delta.version.epoch;
        let verdict = self.routes.receive(self.node.epoch, delta);
        if self.accept_update(now, session, verdict, epoch, effects) {
            self.node.epoch = epoch;
            self.backends.is_stale = true;
            self.timers.set_if_unset(Timer::ProbeHosts, now + FIRST_PROBE_DELAY);
        }
    }

    /// Whether to apply a table update. Requests the full table after a gap, and disconnects from a deposed leader.
    pub(super) fn accept_update(
        &mut self,
        now: Timestamp,
        session: SessionId,
        verdict: UpdateVerdict,
        epoch: u64,
        effects: &mut Vec<Effect>,
    ) -> bool {
        match verdict {
            UpdateVerdict::Replace | UpdateVerdict::ApplyDelta => return true,
            UpdateVerdict::Gap => {
                effects.push(Effect::Send { session, message: AgentMessage::NeedFullTables })
            }
            UpdateVerdict::Stale => {}
            UpdateVerdict::FromDeposedLeader => {
                let newest = self.node.epoch;
                let error = format!(
                    "the manager is no longer the leader: its Raft term {epoch} is older than term \
                     {newest}"
                );
                self.disconnect(now, error, effects);
            }
        }
        false
    }

    /// Handles a full list of assignments: removes every task and unrecorded container that the list omits.
    fn apply_all_assignments(&mut self, now: Timestamp, delta: &AssignmentsDelta) {
        if !self.has_all_assignments {
            self.has_all_assignments = true;
            self.dirty_tasks.extend(self.tasks.keys());
            self.timers.set_if_unset(Timer::CollectGarbage, now + IMAGE_GC_INTERVAL);
        }
        let listed: std::collections::BTreeSet<_> = delta.upsert.iter().map(|one| one.task).collect();
        let unlisted: Vec<_> = self.tasks.keys().filter(|task| !listed.contains(task)).copied().collect();
        for task in unlisted {
            self.request_removal(now, task);
        }
        for (task, found) in std::mem::take(&mut self.stray_containers) {
            match delta.upsert.iter().find(|assignment| assignment.task == task) {
                Some(assignment) => self.adopt_stray_container(now, Assignment::clone(assignment), found),
                None => self.remove_stray_container(task),
            }
        }
    }
}

/// Appends the addresses of `others` that `first` lacks, up to `MAX_MANAGER_ADDRESSES` in total.
fn merge_addresses(mut first: Vec<String>, others: Vec<String>) -> Vec<String> {
    for address in others {
        if !first.contains(&address) {
            first.push(address);
        }
    }
    first.truncate(MAX_MANAGER_ADDRESSES);
    first
}
