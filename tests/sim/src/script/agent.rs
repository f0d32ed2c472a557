//! An agent for scripts. It follows all instructions, and its tasks succeed unless the script injects a fault.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use swarm_model::{
    AgentMessage, Assignment, AssignmentsDelta, CertificateReport, CopyProgress, DesiredState,
    EngineDescription, FileKey, FileVersion, FilesDelta, HealthState, ManagerMessage, MeshDelta, MoveKey,
    MoveOrder, MoveState, NetworkChange, NetworkId, NetworkTable, NetworksDelta, NodeId, NodeVolumes,
    Protocol, Refresh, Registration, RoutedService, RoutesApplied, RoutesDelta, SendStage, ServiceId,
    ShutdownNotice, ShutdownResponse, SnapshotVersion, TableVersion, TaskId, TaskState, TaskStatus,
    Timestamp, VolumeOrders, VolumeSize,
};

use super::task::{STATE_INTERVAL, SimTask, removed_status};

pub struct Agent {
    pub node: NodeId,
    pub engine: EngineDescription,
    pub state_format: u32,
    /// The node's shutdown notice, if any. The next field holds the leader's response.
    pub shutdown_notice: Option<ShutdownNotice>,
    pub shutdown_response: Option<ShutdownResponse>,
    /// The key of the current session stream in `World::streams`.
    pub stream: Option<u64>,
    is_powered_off: bool,
    /// Whether the agent process is stopped. Its tasks keep running.
    pub stopped: bool,
    tasks: BTreeMap<TaskId, SimTask>,
    /// The tasks whose status has not been reported to the manager yet.
    unreported: BTreeSet<TaskId>,
    /// The final statuses to report for tasks that were removed or never existed here.
    final_statuses: BTreeMap<TaskId, TaskStatus>,
    assignments_version: TableVersion,
    mesh_version: TableVersion,
    pub mesh: BTreeMap<(Protocol, u16), Vec<SocketAddrV4>>,
    pub mesh_nodes: BTreeSet<u16>,
    files_version: TableVersion,
    /// The secrets and configs that the agent has received.
    pub files: BTreeMap<FileKey, FileVersion>,
    networks_version: TableVersion,
    pub networks: BTreeMap<NetworkId, Arc<NetworkTable>>,
    routes_version: TableVersion,
    /// The proxy's route table.
    pub routes: BTreeMap<ServiceId, Arc<RoutedService>>,
    pub proxy_options: swarm_model::ProxyOptions,
    /// The backends to which the proxy has a long-running request.
    pub busy_backends: BTreeSet<Ipv4Addr>,
    /// The volumes on the node's disk. `reported_volumes` holds the set that was last sent to the manager.
    pub volumes: BTreeSet<String>,
    pub held_trash: BTreeSet<String>,
    reported_volumes: Option<BTreeSet<String>>,
    /// While this is set, the agent sends no volume report.
    pub is_scanning_volumes: bool,
    /// The ownership epochs at which volumes were mounted here. Only tests set them.
    pub volume_epochs: BTreeMap<String, u64>,
    /// The nodes that took over volumes from this one, as the manager named them.
    pub successors: BTreeMap<String, swarm_model::Successor>,
    heartbeat: Duration,
    next_beat: Timestamp,
    next_step_at: Timestamp,
    /// Whether the agent stops acknowledging table updates.
    pub withholds_acks: bool,
    /// While this is set, new tasks fail with this error instead of starting.
    pub start_error: Option<&'static str>,
    /// The earliest time at which new tasks start.
    pub starts_at: Timestamp,
    /// The time that a running container takes to exit after its stop signal.
    pub stop_time: Duration,
    /// The earliest time at which an image pull finishes.
    pub pulls_at: Timestamp,
    /// The node's certificate, whose validity period is reported to the managers with the next root.
    pub certificate: CertificateReport,
    /// While this is set, new tasks are rejected with this error during preparation.
    pub prepare_error: Option<&'static str>,
    /// The tasks that the agent was instructed to stop, each with the time of the instruction.
    pub stop_requests: Vec<(TaskId, Timestamp)>,
    /// The number of deltas whose base version did not match the agent's table.
    pub version_gaps: u32,
}

pub struct StepOutput {
    pub messages: Vec<AgentMessage>,
    pub next: Timestamp,
}

impl Agent {
    pub fn new(node: NodeId, engine: EngineDescription) -> Self {
        Self {
            node,
            engine,
            state_format: swarm_model::STATE_FORMAT,
            shutdown_notice: None,
            shutdown_response: None,
            stream: None,
            is_powered_off: false,
            stopped: false,
            tasks: BTreeMap::new(),
            unreported: BTreeSet::new(),
            final_statuses: BTreeMap::new(),
            assignments_version: TableVersion::default(),
            mesh_version: TableVersion::default(),
            mesh: BTreeMap::new(),
            mesh_nodes: BTreeSet::new(),
            files_version: TableVersion::default(),
            files: BTreeMap::new(),
            networks_version: TableVersion::default(),
            networks: BTreeMap::new(),
            routes_version: TableVersion::default(),
            routes: BTreeMap::new(),
            proxy_options: swarm_model::ProxyOptions::default(),
            busy_backends: BTreeSet::new(),
            volumes: BTreeSet::new(),
            held_trash: BTreeSet::new(),
            reported_volumes: None,
            is_scanning_volumes: false,
            volume_epochs: BTreeMap::new(),
            successors: BTreeMap::new(),
            heartbeat: Duration::from_secs(1),
            next_beat: Timestamp::ZERO,
            next_step_at: Timestamp::ZERO,
            withholds_acks: false,
            start_error: None,
            starts_at: Timestamp::ZERO,
            stop_time: STATE_INTERVAL,
            pulls_at: Timestamp::ZERO,
            prepare_error: None,
            certificate: CertificateReport::default(),
            stop_requests: Vec::new(),
            version_gaps: 0,
        }
    }

    pub fn is_powered_off(&self) -> bool {
        self.is_powered_off
    }

    pub fn is_due(&self, now: Timestamp) -> bool {
        self.stream.is_none() || self.next_step_at <= now
    }

    pub fn power_off(&mut self) {
        self.is_powered_off = true;
        self.stream = None;
        self.tasks.clear();
    }

    /// Brings the host back after a reboot, with no task running.
    pub fn power_on(&mut self) {
        self.is_powered_off = false;
        self.stream = None;
        self.assignments_version = TableVersion::default();
        self.mesh_version = TableVersion::default();
        self.routes_version = TableVersion::default();
        self.routes.clear();
        self.busy_backends.clear();
    }

    pub fn connect(&mut self, stream: u64, now: Timestamp) -> Registration {
        self.stream = Some(stream);
        self.next_beat = now + self.heartbeat;
        self.unreported.clear();
        self.reported_volumes = None;
        self.registration(now)
    }

    pub fn registration(&self, now: Timestamp) -> Registration {
        let statuses = self.tasks.iter().map(|(id, entry)| (*id, entry.status(now))).collect();
        let (engine, shutdown_notice) = (self.engine.clone(), self.shutdown_notice);
        Registration { engine, statuses, state_format: self.state_format, shutdown_notice, machine: None }
    }

    /// Sets the shutdown notice, which the agent sends in its next step.
    pub fn notify_shutdown(&mut self, notice: Option<ShutdownNotice>) {
        self.shutdown_notice = notice;
        self.shutdown_response = None;
        self.next_beat = Timestamp::ZERO;
        self.next_step_at = Timestamp::ZERO;
    }

    pub fn tasks(&self) -> &BTreeMap<TaskId, SimTask> {
        &self.tasks
    }

    /// Makes the task's container exit by itself.
    pub fn exit_task(&mut self, task: TaskId, exit_code: i32) {
        let entry = self.tasks.get_mut(&task).expect("the agent has the task");
        entry.state = if exit_code == 0 { TaskState::Complete } else { TaskState::Failed };
        entry.exit_code = Some(exit_code);
        entry.error = if exit_code == 0 { "" } else { "exited with an error" };
        entry.next_state_at = None;
        self.unreported.insert(task);
        self.next_step_at = Timestamp::ZERO;
    }

    /// Simulates an OOM kill of the task at its memory limit.
    pub fn run_out_of_memory(&mut self, task: TaskId) {
        self.exit_task(task, 137);
        let entry = self.tasks.get_mut(&task).expect("the agent has the task");
        (entry.oom_killed, entry.error) = (true, "");
    }

    /// Stops the task on the agent's own initiative.
    pub fn abort_task(&mut self, task: TaskId, error: &'static str) {
        let entry = self.tasks.get_mut(&task).expect("the agent has the task");
        (entry.state, entry.error, entry.next_state_at) = (TaskState::Shutdown, error, None);
        self.unreported.insert(task);
        self.next_step_at = Timestamp::ZERO;
    }

    /// Lets a task whose image has the tag `unready` pass its first health check.
    pub fn make_ready(&mut self, task: TaskId, now: Timestamp) {
        let entry = self.tasks.get_mut(&task).expect("the agent has the task");
        (entry.state, entry.running_since) = (TaskState::Running, Some(now));
        self.set_health(task, HealthState::Healthy);
    }

    /// Sets the result of the task's health checks.
    pub fn set_health(&mut self, task: TaskId, health: HealthState) {
        self.tasks.get_mut(&task).expect("the agent has the task").health = Some(health);
        self.unreported.insert(task);
        self.next_step_at = Timestamp::ZERO;
    }

    pub fn receive(&mut self, message: ManagerMessage, now: Timestamp) -> Vec<AgentMessage> {
        self.next_step_at = Timestamp::ZERO;
        match message {
            ManagerMessage::Welcome(welcome) => {
                self.heartbeat = Duration::from_millis(u64::from(welcome.heartbeat_ms));
                self.next_beat = now + self.heartbeat;
                Vec::new()
            }
            ManagerMessage::ShutdownResponse(response) => {
                self.shutdown_response = Some(response);
                Vec::new()
            }
            ManagerMessage::Assignments(delta) => self.apply_assignments(delta, now),
            ManagerMessage::Mesh(delta) => self.apply_mesh(delta),
            ManagerMessage::Files(delta) => self.apply_files(delta),
            ManagerMessage::Networks(delta) => self.apply_networks(delta),
            ManagerMessage::Routes(delta) => self.apply_routes(delta),
            ManagerMessage::TrustedRoots(roots) => {
                let root_digest = roots.lines().last().unwrap_or_default().to_owned();
                vec![AgentMessage::Certificate(CertificateReport { root_digest, ..self.certificate.clone() })]
            }
            ManagerMessage::Volumes(orders) => self.apply_volume_orders(orders),
            ManagerMessage::SubscribeLogs(_)
            | ManagerMessage::CancelLogs(_)
            | ManagerMessage::Managers(_)
            | ManagerMessage::LostTasks(_)
            | ManagerMessage::ProbeHosts(_)
            | ManagerMessage::OpenTaskStream(_)
            | ManagerMessage::Heartbeat { .. } => Vec::new(),
        }
    }

    fn apply_volume_orders(&mut self, orders: VolumeOrders) -> Vec<AgentMessage> {
        self.held_trash = orders.held_trash;
        for (name, successor) in orders.successors {
            if self.successors.insert(name, successor) != Some(successor) {
                self.reported_volumes = None;
            }
        }
        self.volumes.retain(|name| !orders.deletions.contains_key(name));
        let creates_volume =
            |order: &MoveOrder| matches!(order, MoveOrder::Receive { .. } | MoveOrder::Failover);
        self.volumes
            .extend(orders.moves.iter().filter(|it| creates_volume(it.1)).map(|(key, _)| key.volume.clone()));
        vec![
            AgentMessage::VolumesDeleted(orders.deletions),
            AgentMessage::Moves(orders.moves.into_iter().map(execute_move).collect()),
        ]
    }

    fn apply_assignments(&mut self, delta: AssignmentsDelta, now: Timestamp) -> Vec<AgentMessage> {
        assert!(
            delta.version.epoch >= self.assignments_version.epoch,
            "an instruction of a deposed leader came through"
        );
        if delta.base.is_some_and(|base| base != self.assignments_version) {
            self.version_gaps += 1;
            return vec![AgentMessage::NeedFullTables];
        }
        if delta.base.is_none() {
            let named: BTreeSet<TaskId> = delta.upsert.iter().map(|assignment| assignment.task).collect();
            let unnamed: Vec<TaskId> = self.tasks.keys().filter(|id| !named.contains(id)).copied().collect();
            unnamed.into_iter().for_each(|id| self.stop(id, now, true));
        }
        self.assignments_version = delta.version;
        for assignment in delta.upsert {
            self.apply_assignment(assignment, now);
        }
        for task in delta.remove {
            self.stop(task, now, true);
        }
        Vec::new()
    }

    fn apply_assignment(&mut self, assignment: Assignment, now: Timestamp) {
        let id = assignment.task;
        let stops = assignment.desired > DesiredState::Running;
        match self.tasks.get_mut(&id) {
            Some(entry) => {
                assert!(assignment.desired >= entry.assignment.desired, "desired states only rise");
                entry.assignment = assignment;
            }
            None => {
                self.volumes.extend(assignment.spec.container.volumes().map(str::to_owned));
                let entry = SimTask {
                    assignment,
                    state: TaskState::Accepted,
                    next_state_at: Some(now + STATE_INTERVAL),
                    exit_code: None,
                    oom_killed: false,
                    error: "",
                    running_since: None,
                    health: None,
                };
                self.tasks.insert(id, entry);
                self.unreported.insert(id);
            }
        }
        if stops {
            self.stop(id, now, false);
        } else if let Some(entry) = self.tasks.get_mut(&id)
            && entry.state == TaskState::Ready
        {
            entry.next_state_at = Some(now + STATE_INTERVAL);
        }
    }

    fn stop(&mut self, id: TaskId, now: Timestamp, forget: bool) {
        let Some(entry) = self.tasks.get_mut(&id) else {
            self.final_statuses.insert(id, removed_status(now));
            return;
        };
        if !entry.state.is_final() && entry.assignment.desired != DesiredState::Remove {
            self.stop_requests.push((id, now));
            entry.next_state_at =
                Some(now + if entry.state == TaskState::Running { self.stop_time } else { STATE_INTERVAL });
        }
        entry.assignment.desired = if forget { DesiredState::Remove } else { DesiredState::Shutdown };
        if forget && entry.state.is_final() {
            if self.unreported.remove(&id) {
                self.final_statuses.insert(id, entry.status(now));
            }
            self.tasks.remove(&id);
        }
    }

    fn apply_files(&mut self, delta: FilesDelta) -> Vec<AgentMessage> {
        match delta.base {
            Some(base) => assert_eq!(base, self.files_version, "no version of the table was lost"),
            None => self.files.clear(),
        }
        self.files_version = delta.version;
        for (key, file) in delta.files {
            match file {
                Some(file) => drop(self.files.insert(key, file)),
                None => drop(self.files.remove(&key)),
            }
        }
        vec![AgentMessage::FilesReceived(delta.version)]
    }

    fn apply_networks(&mut self, delta: NetworksDelta) -> Vec<AgentMessage> {
        match delta.base {
            Some(base) => assert_eq!(base, self.networks_version, "no version of the table was lost"),
            None => self.networks.clear(),
        }
        self.networks_version = delta.version;
        for (id, change) in delta.networks {
            match change {
                NetworkChange::Full(table) => drop(self.networks.insert(id, table)),
                NetworkChange::Left => drop(self.networks.remove(&id)),
                NetworkChange::Rows { endpoints, services } => {
                    let table = self.networks.get_mut(&id).expect("the full table was sent before");
                    Arc::make_mut(table).apply_rows(endpoints, services);
                }
            }
        }
        if self.withholds_acks { Vec::new() } else { vec![AgentMessage::NetworksApplied(delta.version)] }
    }

    fn apply_routes(&mut self, delta: RoutesDelta) -> Vec<AgentMessage> {
        match delta.base {
            Some(base) => assert_eq!(base, self.routes_version, "a version of the route table was lost"),
            None => self.routes.clear(),
        }
        self.routes_version = delta.version;
        self.proxy_options = delta.options;
        for (id, row) in delta.services {
            match row {
                Some(row) => drop(self.routes.insert(id, row)),
                None => drop(self.routes.remove(&id)),
            }
        }
        if self.withholds_acks { Vec::new() } else { vec![self.routes_applied()] }
    }

    pub fn backends(&self) -> BTreeSet<Ipv4Addr> {
        let routes = self.routes.values().flat_map(|row| &row.routes);
        routes.flat_map(|(_, backends)| backends).map(|backend| *backend.address.ip()).collect()
    }

    pub fn routes_applied(&self) -> AgentMessage {
        let draining_backends = &self.busy_backends - &self.backends();
        AgentMessage::RoutesApplied(RoutesApplied { version: self.routes_version, draining_backends })
    }

    fn apply_mesh(&mut self, delta: MeshDelta) -> Vec<AgentMessage> {
        if delta.base.is_some_and(|base| base != self.mesh_version) {
            self.version_gaps += 1;
            return vec![AgentMessage::NeedFullTables];
        }
        if delta.base.is_none() {
            self.mesh.clear();
            self.mesh_nodes.clear();
        }
        self.mesh_version = delta.version;
        for (index, address) in delta.nodes {
            match address {
                Some(_) => self.mesh_nodes.insert(index),
                None => self.mesh_nodes.remove(&index),
            };
        }
        for (port, backends) in delta.ports {
            match backends {
                Some(backends) => self.mesh.insert(port, backends),
                None => self.mesh.remove(&port),
            };
        }
        if self.withholds_acks { Vec::new() } else { vec![AgentMessage::MeshApplied(delta.version)] }
    }

    pub fn step(&mut self, now: Timestamp) -> StepOutput {
        let mut forgotten = Vec::new();
        for (id, entry) in &mut self.tasks {
            if entry.next_state_at.is_some_and(|next| next <= now) {
                if entry.state == TaskState::Ready && now < self.starts_at {
                    entry.next_state_at = Some(self.starts_at);
                    continue;
                }
                let is_pulling =
                    entry.state == TaskState::Preparing && entry.assignment.desired <= DesiredState::Running;
                if is_pulling && now < self.pulls_at {
                    entry.next_state_at = Some(self.pulls_at);
                    continue;
                }
                entry.advance(now, self.start_error, self.prepare_error);
                self.unreported.insert(*id);
                if entry.state.is_final() && entry.assignment.desired == DesiredState::Remove {
                    forgotten.push(*id);
                }
            }
        }
        let mut messages = Vec::new();
        if !self.unreported.is_empty() {
            let reported = std::mem::take(&mut self.unreported);
            let status = |id: &TaskId| Some((*id, self.tasks.get(id)?.status(now)));
            messages.push(AgentMessage::Statuses(reported.iter().filter_map(status).collect()));
            for id in forgotten {
                self.tasks.remove(&id);
            }
        }
        if !self.final_statuses.is_empty() {
            messages
                .push(AgentMessage::Statuses(std::mem::take(&mut self.final_statuses).into_iter().collect()));
        }
        if !self.is_scanning_volumes && self.reported_volumes.as_ref() != Some(&self.volumes) {
            let size = VolumeSize { bytes: 7, is_complete: true };
            let sizes = self.volumes.iter().map(|name| (name.clone(), size)).collect();
            let (epochs, successors) = (self.volume_epochs.clone(), self.successors.clone());
            messages.push(AgentMessage::Volumes(NodeVolumes { sizes, epochs, successors, free_bytes: None }));
            self.reported_volumes = Some(self.volumes.clone());
        }
        if self.next_beat <= now {
            self.next_beat = now + self.heartbeat;
            messages
                .push(AgentMessage::Heartbeat { disk_shortage: None, shutdown_notice: self.shutdown_notice });
        }
        let next = self.tasks.values().filter_map(|entry| entry.next_state_at).min();
        self.next_step_at = next.map_or(self.next_beat, |next| next.min(self.next_beat));
        StepOutput { messages, next: self.next_step_at }
    }
}

/// Returns the state that results from carrying out a move order instantly.
fn execute_move((key, order): (MoveKey, MoveOrder)) -> (MoveKey, MoveState) {
    let state = match order {
        MoveOrder::Receive { .. } => MoveState::Receiving,
        MoveOrder::Send { stage: SendStage::Finish, .. } | MoveOrder::Failover | MoveOrder::DeleteCopy => {
            MoveState::Sent
        }
        MoveOrder::StoreCopy { .. } if key.volume == super::specs::NEVER_COPIED => MoveState::HasCopy(None),
        // Copies that started later count as newer.
        MoveOrder::StoreCopy { .. } => {
            MoveState::HasCopy(Some(SnapshotVersion { epoch: 1, at: Timestamp::from_micros(key.id) }))
        }
        MoveOrder::Refresh { .. } => MoveState::Refreshing(Refresh::default()),
        MoveOrder::Send { stage: SendStage::Copy | SendStage::Continue, .. } => {
            MoveState::Copying(CopyProgress {
                round: 2,
                last_round_time: Some(Duration::from_millis(100)),
                is_ready: true,
                ..CopyProgress::default()
            })
        }
    };
    (key, state)
}
