//! An in-memory container runtime and agent disk. A container's arguments select its behaviour, e.g. failing to start,
//! exiting after a while, ignoring the stop signal or failing its health check.
//!
//! The runtime makes no decisions. It records operations that would be bugs on a real node, for the checks.

mod behaviour;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use swarm_agent_core::{
    Check, DownBackends, Event, Exit, FoundContainer, Listeners, Mesh, Networks, NodeRecord, Operation,
    PrepareFailure, Probe, ProbeResult, RecordChange, RecoveredState, RestartHistory, StartFailure, TaskFile,
    TaskRecord, may_restart,
};
use swarm_model::{Assignment, MoveKey, SnapshotVersion, TaskId, Timestamp};

use super::rng::SimRng;
pub use behaviour::Behaviour;

const MAX_FAILED_PULLS: u32 = 3;

#[derive(Debug, Clone)]
pub struct Container {
    pub assignment: Arc<Assignment>,
    pub state: FoundContainer,
    pub files: Vec<TaskFile>,
    /// The end of the lease, for a container on shared storage. The container is frozen after the lease expires.
    pub leased_until: Timestamp,
    pub is_frozen: bool,
    /// Whether the task has run before on this host.
    pub is_restart: bool,
}

impl Container {
    pub fn is_running(&self) -> bool {
        matches!(self.state, FoundContainer::Running { .. })
    }
}

/// The files that a container has written outside its volumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WritableLayer {
    /// The task that created this layer from the image.
    pub first_task: TaskId,
    is_synced: bool,
}

/// The simulated content of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VolumeContent {
    /// Identifies the data. Copies of a volume have the same ID.
    pub data_id: u64,
    pub write_count: u64,
}

/// A delayed result of an operation.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "most values are events")]
pub enum Deferred {
    /// An event for the agent process that requested the operation.
    Notify(Event),
    /// A container exits, whether or not an agent is running.
    ContainerExit(TaskId, Exit),
}

#[derive(Debug)]
pub struct FakeRuntime {
    rng: SimRng,
    kernel_rng: SimRng,
    pull_rng: SimRng,
    node: NodeRecord,
    records: BTreeMap<TaskId, TaskRecord>,
    pub containers: BTreeMap<TaskId, Container>,
    /// Every task that was ever started on this host. Only a restart in place starts a task again.
    started: BTreeSet<TaskId>,
    /// The tasks whose writable layer is intact: it was not discarded, and the host has not rebooted.
    intact_layers: BTreeSet<TaskId>,
    /// The content of the writable layers, which may pass from task to task.
    pub files: BTreeMap<TaskId, WritableLayer>,
    /// The content of the volumes on the host's disk.
    pub volumes: BTreeMap<String, VolumeContent>,
    pub warm_copies: BTreeMap<MoveKey, (SnapshotVersion, VolumeContent)>,
    /// The other copies that each outgoing warm copy is refreshed with, and their epochs.
    pub copy_groups: BTreeMap<MoveKey, BTreeMap<MoveKey, u64>>,
    /// The addresses whose connections the agent has reset.
    pub reset_addresses: BTreeSet<std::net::Ipv4Addr>,
    /// For mutations: the volumes that are still written by a process that outlived its container.
    pub leaked_writers: BTreeSet<String>,
    pub mesh: Arc<Mesh>,
    pub networks: Networks,
    pub routes: Arc<swarm_agent_core::RouteTable>,
    /// The report that the agent returns to nodes that poll it.
    pub down_backends: Arc<DownBackends>,
    /// The network tables on the agent's disk.
    stored_networks: Networks,
    /// The share of kernel network operations that fail, per mille.
    pub network_failures: u64,
    /// Whether the disk is full, so that every image pull fails.
    pub is_disk_full: bool,
    /// Whether no container opens its ports.
    pub is_slow: bool,
    pub violations: Vec<String>,
    failed_pulls: BTreeMap<TaskId, u32>,
    /// The tasks whose health check failed after it had passed.
    pub unhealthy: BTreeSet<TaskId>,
    pub ports_with_clients: BTreeSet<(TaskId, u16)>,
    last_pid: u32,
}

impl FakeRuntime {
    pub fn new(rng: SimRng) -> Self {
        Self {
            kernel_rng: rng.substream("kernel"),
            pull_rng: rng.substream("pulls"),
            rng,
            node: NodeRecord::default(),
            records: BTreeMap::new(),
            containers: BTreeMap::new(),
            started: BTreeSet::new(),
            intact_layers: BTreeSet::new(),
            files: BTreeMap::new(),
            volumes: BTreeMap::new(),
            warm_copies: BTreeMap::new(),
            copy_groups: BTreeMap::new(),
            reset_addresses: BTreeSet::new(),
            leaked_writers: BTreeSet::new(),
            mesh: Arc::default(),
            networks: Networks::new(),
            routes: Arc::default(),
            down_backends: Arc::default(),
            stored_networks: Networks::new(),
            network_failures: 0,
            is_disk_full: false,
            is_slow: false,
            violations: Vec::new(),
            failed_pulls: BTreeMap::new(),
            unhealthy: BTreeSet::new(),
            ports_with_clients: BTreeSet::new(),
            last_pid: 100,
        }
    }

    pub fn persist(&mut self, changes: Vec<RecordChange>) {
        for change in changes {
            match change {
                RecordChange::Node(node) => self.node = node,
                RecordChange::Task(record) => drop(self.records.insert(record.assignment.task, record)),
                RecordChange::DeleteTask(task) => drop(self.records.remove(&task)),
                RecordChange::Network(id, Some(table)) => drop(self.stored_networks.insert(id, table)),
                RecordChange::Network(id, None) => drop(self.stored_networks.remove(&id)),
            }
        }
    }

    pub fn known_managers(&self) -> &[String] {
        &self.node.managers
    }

    pub fn set_managers(&mut self, managers: &[String]) {
        self.node.managers = managers.to_vec();
    }

    pub fn records(&self) -> impl Iterator<Item = &TaskRecord> {
        self.records.values()
    }

    pub fn running(&self) -> impl Iterator<Item = &Container> {
        self.containers.values().filter(|container| container.is_running())
    }

    /// Whether the task is a sidecar whose primary task restarts in place and has exited at least once.
    pub fn has_lost_network(&self, task: TaskId) -> bool {
        let primary = self.containers.get(&task).and_then(|sidecar| sidecar.assignment.network_of);
        primary.and_then(|primary| self.containers.get(&primary)).is_some_and(|primary| {
            let record = self.records.get(&primary.assignment.task);
            let has_restarts = record.is_some_and(|record| record.restarts != RestartHistory::default());
            (primary.assignment.spec.restart.in_place || has_restarts)
                && (primary.is_restart || !primary.is_running())
        })
    }

    /// A task that the managers normally replace restarts in place only after its agent has stored that decision.
    fn may_start_again(&self, assignment: &Assignment) -> bool {
        let is_decided = self.records.get(&assignment.task).is_some_and(|it| it.restarts.is_waiting());
        assignment.spec.restart.in_place
            || assignment.network_of.is_some()
            || is_decided && may_restart(assignment)
    }

    #[expect(clippy::too_many_lines, reason = "the match has one arm for each operation")]
    pub fn operate(&mut self, now: Timestamp, operation: Operation) -> Vec<(Duration, Deferred)> {
        let soon = self.rng.micros(50..400);
        let notify = |event| vec![(soon, Deferred::Notify(event))];
        match operation {
            Operation::OpenNetwork(_) => notify(Event::NetworkOpened { result: self.kernel_result() }),
            Operation::ProgramMesh(mesh) => {
                notify(Event::MeshProgrammed { result: self.kernel_result().inspect(|()| self.mesh = mesh) })
            }
            Operation::ProgramNetworks(networks) => {
                let result = self.kernel_result().inspect(|()| self.networks = networks);
                notify(Event::NetworksProgrammed { result: result.map(|()| 0) })
            }
            Operation::Prepare(assignment) => {
                let after = self.rng.millis(1..40);
                let (task, result) = (assignment.task, self.prepare(&assignment));
                vec![(after, Deferred::Notify(Event::Prepared { task, result }))]
            }
            Operation::Start(assignment, files) => self.start(now, &assignment, files),
            Operation::RefreshFiles(assignment, files) => {
                if let Some(container) = self.containers.get_mut(&assignment.task) {
                    container.files = files;
                }
                Vec::new()
            }
            Operation::Probe { assignment, kind, .. } => {
                let result = ProbeResult {
                    passed: self.passes_health_check(now, &assignment),
                    ..ProbeResult::default()
                };
                notify(Event::Probed { task: assignment.task, kind, result })
            }
            Operation::FindListeners { assignment, pid, needs_clients } => {
                let (task, mut listeners) = (assignment.task, self.listeners(now, assignment.task));
                let has_clients =
                    |port: &u16| needs_clients && self.ports_with_clients.contains(&(task, *port));
                listeners.client_ports =
                    listeners.reachable_ports.iter().copied().filter(has_clients).collect();
                notify(Event::ListenersFound { task, pid, listeners })
            }
            Operation::Stop(assignment) => self.stop(&assignment),
            Operation::Kill(task) => vec![(soon, Deferred::ContainerExit(task, signalled(137, "SIGKILL")))],
            Operation::KeepFiles(task) => {
                self.files.entry(task).and_modify(|files| files.is_synced = true);
                Vec::new()
            }
            Operation::RemoveFilesWith { .. } => Vec::new(),
            Operation::InheritFiles { task, from } => {
                if from.iter().filter_map(|it| self.containers.get(it)).any(Container::is_running) {
                    self.violations.push(format!("task {task} takes the files of a running container"));
                }
                let files = from.iter().find_map(|it| self.files.remove(it));
                self.files.extend(files.map(|files| (task, WritableLayer { is_synced: false, ..files })));
                Vec::new()
            }
            Operation::DiscardFiles(task) => {
                self.intact_layers.remove(&task);
                self.files.remove(&task);
                Vec::new()
            }
            Operation::Remove(task) => {
                self.intact_layers.remove(&task);
                self.files.remove(&task);
                self.containers.remove(&task);
                notify(Event::Removed { task, result: Ok(()) })
            }
            Operation::ServeRoutes(table) => {
                self.routes = table;
                Vec::new()
            }
            Operation::PublishDownBackends(report) => {
                self.down_backends = report;
                Vec::new()
            }
            // `World` performs the operations that involve two hosts. The others need no simulation.
            Operation::ProbeHosts { .. }
            | Operation::PollDownBackends(_)
            | Operation::ReceiveVolume { .. }
            | Operation::SendVolume { .. }
            | Operation::HoldCopy { .. }
            | Operation::RefreshCopy { .. }
            | Operation::FailOver(_)
            | Operation::PullImages(_)
            | Operation::HoldTrash(_)
            | Operation::RecordSuccessors(_)
            | Operation::ResetConnections(_)
            | Operation::DropCopy(_)
            | Operation::FinishSending(_)
            | Operation::CancelMove(_)
            | Operation::DeleteVolume { .. }
            | Operation::CancelProbe { .. }
            | Operation::SetHealthPort(_)
            | Operation::CancelPrepare(_)
            | Operation::SetPorts(_)
            | Operation::ApplySettings(_)
            | Operation::Unpause(_)
            | Operation::Adopt(_)
            | Operation::CollectGarbage { .. } => Vec::new(),
        }
    }

    fn kernel_result(&mut self) -> Result<(), String> {
        let chance = self.network_failures;
        if self.kernel_rng.per_mille(chance) { Err("the kernel refused".to_owned()) } else { Ok(()) }
    }

    fn prepare(&mut self, assignment: &Assignment) -> Result<Option<Check>, PrepareFailure> {
        match Behaviour::from_arguments(&assignment.spec.container.args) {
            _ if self.is_disk_full => Err(PrepareFailure::Transient("no space left on device".to_owned())),
            Behaviour::MissingImage => Err(PrepareFailure::Permanent("no such image".to_owned())),
            Behaviour::FlakyImage if self.should_fail_pull(assignment.task) => {
                Err(PrepareFailure::Transient("the registry does not answer".to_owned()))
            }
            Behaviour::WarmsUp { .. } | Behaviour::TurnsUnhealthy { .. } => Ok(Some(fast_health_check())),
            Behaviour::Opens { has_check, .. } => Ok(has_check.then(fast_health_check)),
            Behaviour::Serves
            | Behaviour::Exits { .. }
            | Behaviour::ExitsUnready { .. }
            | Behaviour::Crashes { .. }
            | Behaviour::Listens { .. }
            | Behaviour::ListensOnLoopback
            | Behaviour::StopsListening
            | Behaviour::FlakyImage
            | Behaviour::CannotStart
            | Behaviour::IgnoresStop => Ok(None),
        }
    }

    /// The variables `EXTRA_PORT` and `LOOPBACK_PORT` add listeners to those of the container's behaviour.
    pub fn listeners(&self, now: Timestamp, task: TaskId) -> Listeners {
        let mut found = Listeners::default();
        let Some(Container { assignment, state: FoundContainer::Running { since, .. }, .. }) =
            self.containers.get(&task)
        else {
            return found;
        };
        let declared = || self.records.get(&task).map_or(assignment, |it| &it.assignment).watched_ports();
        match Behaviour::from_arguments(&assignment.spec.container.args) {
            _ if self.is_slow => {}
            Behaviour::Listens { port, after } => {
                found.reachable_ports.extend((now.since(*since) >= after).then_some(port));
            }
            Behaviour::Opens { ports, .. } => {
                found
                    .reachable_ports
                    .extend((0..8).filter(|bit| ports >> bit & 1 == 1).map(|bit: u16| 80 + bit));
            }
            Behaviour::Crashes { port, .. } => found.reachable_ports = [port].into(),
            Behaviour::StopsListening if now.since(*since) >= Duration::from_secs(2) => {}
            Behaviour::StopsListening => found.reachable_ports = declared(),
            Behaviour::ListensOnLoopback => found.loopback_ports = &declared() | &assignment.expected_ports,
            Behaviour::ExitsUnready { .. } | Behaviour::MissingImage | Behaviour::CannotStart => {}
            Behaviour::Serves
            | Behaviour::Exits { .. }
            | Behaviour::FlakyImage
            | Behaviour::IgnoresStop
            | Behaviour::WarmsUp { .. }
            | Behaviour::TurnsUnhealthy { .. } => found.reachable_ports = declared(),
        }
        let numbers = |prefix: &'static str| {
            let variables = assignment.spec.container.env.iter();
            variables.filter_map(move |it| it.strip_prefix(prefix)?.parse::<u16>().ok())
        };
        found.reachable_ports.extend(numbers("EXTRA_PORT="));
        found.loopback_ports.extend(numbers("LOOPBACK_PORT="));
        found.loopback_ports = &found.loopback_ports - &found.reachable_ports;
        found
    }

    fn passes_health_check(&mut self, now: Timestamp, assignment: &Assignment) -> bool {
        let found = self.containers.get(&assignment.task).map(|container| &container.state);
        let Some(FoundContainer::Running { since, .. }) = found else { return false };
        let age = now.since(*since);
        match Behaviour::from_arguments(&assignment.spec.container.args) {
            Behaviour::WarmsUp { after } => age >= after,
            Behaviour::TurnsUnhealthy { after } if age >= after => {
                self.unhealthy.insert(assignment.task);
                false
            }
            Behaviour::TurnsUnhealthy { .. }
            | Behaviour::Serves
            | Behaviour::Exits { .. }
            | Behaviour::ExitsUnready { .. }
            | Behaviour::Crashes { .. }
            | Behaviour::Listens { .. }
            | Behaviour::ListensOnLoopback
            | Behaviour::StopsListening
            | Behaviour::Opens { .. }
            | Behaviour::MissingImage
            | Behaviour::FlakyImage
            | Behaviour::CannotStart
            | Behaviour::IgnoresStop => true,
        }
    }

    /// Failures per task are limited, because the retry delay doubles and the cluster must converge before a timeout.
    fn should_fail_pull(&mut self, task: TaskId) -> bool {
        let failed = self.failed_pulls.entry(task).or_default();
        let fails = *failed < MAX_FAILED_PULLS && self.pull_rng.coin_flip();
        *failed += u32::from(fails);
        fails
    }

    fn start(
        &mut self,
        now: Timestamp,
        assignment: &Arc<Assignment>,
        files: Vec<TaskFile>,
    ) -> Vec<(Duration, Deferred)> {
        let task = assignment.task;
        let duration = self.rng.millis(1..15);
        let behaviour = Behaviour::from_arguments(&assignment.spec.container.args);
        if behaviour == Behaviour::CannotStart {
            // If the agent exits before it receives this result, its next process may retry, because nothing ran.
            let result = Err(StartFailure::Failed("exec: no such file".to_owned()));
            return vec![(duration, Deferred::Notify(Event::Started { task, result }))];
        }
        let runs = |primary: &TaskId| self.containers.get(primary).is_some_and(Container::is_running);
        if !assignment.network_of.as_ref().is_none_or(runs) {
            let result = Err(StartFailure::NoPrimary("its carrier does not run here".to_owned()));
            return vec![(duration, Deferred::Notify(Event::Started { task, result }))];
        }
        let is_restart =
            self.may_start_again(assignment) && self.intact_layers.contains(&task) && !runs(&task);
        self.intact_layers.insert(task);
        self.files.entry(task).or_insert(WritableLayer { first_task: task, is_synced: false });
        if !self.started.insert(task) && !is_restart {
            self.violations.push(format!("task {task} is started a second time"));
        }
        self.last_pid += 1;
        let pid = self.last_pid;
        let state = FoundContainer::Running { pid, since: now + duration };
        let (leased_until, is_frozen) = (Timestamp::ZERO, false);
        let assignment = Arc::clone(assignment);
        self.containers
            .insert(task, Container { assignment, state, files, leased_until, is_frozen, is_restart });
        let mut deferred = vec![(duration, Deferred::Notify(Event::Started { task, result: Ok(pid) }))];
        if let Some((code, after)) = behaviour.exit() {
            deferred.push((
                duration + after,
                Deferred::ContainerExit(task, Exit::Code { code, signal: None, oom_killed: false }),
            ));
        }
        deferred
    }

    fn stop(&mut self, assignment: &Assignment) -> Vec<(Duration, Deferred)> {
        if Behaviour::from_arguments(&assignment.spec.container.args) == Behaviour::IgnoresStop {
            return Vec::new();
        }
        let after = self.rng.millis(1..200);
        vec![(after, Deferred::ContainerExit(assignment.task, signalled(143, "SIGTERM")))]
    }

    /// Marks a container as exited. Returns whether it was running.
    pub fn mark_exited(&mut self, task: TaskId, exit: &Exit) -> bool {
        let container = self.containers.get_mut(&task).filter(|container| container.is_running());
        container.map(|container| container.state = FoundContainer::Exited(exit.clone())).is_some()
    }

    /// The agent's shell counts from the machine's boot, so all of its stored times move with a clock correction.
    pub fn shift_times(&mut self, micros: i64) {
        let shift =
            |at: &mut Timestamp| *at = Timestamp::from_micros(at.as_micros().saturating_add_signed(micros));
        self.records.values_mut().filter_map(|record| record.stopping_since.as_mut()).for_each(shift);
        for container in self.containers.values_mut() {
            if let FoundContainer::Running { since, .. } = &mut container.state {
                shift(since);
            }
        }
    }

    /// Erases all state, as a reinstallation of the machine would.
    pub fn wipe(&mut self) {
        self.node = NodeRecord::default();
        self.records.clear();
        self.files.clear();
        self.intact_layers.clear();
        self.containers.clear();
        self.volumes.clear();
        self.warm_copies.clear();
        self.mesh = Arc::default();
        self.networks.clear();
        self.stored_networks.clear();
    }

    /// Returns the state that the next agent process finds at its start.
    pub fn recover(&self, pre_reboot_tasks: BTreeSet<TaskId>) -> RecoveredState {
        let containers = self.containers.iter();
        RecoveredState {
            node: self.node.clone(),
            tasks: self.records.values().cloned().collect(),
            containers: containers.map(|(task, container)| (*task, container.state.clone())).collect(),
            pre_reboot_tasks,
            networks: self.stored_networks.clone(),
        }
    }

    /// Kills all containers and clears the kernel's network state. Returns the tasks whose records predate the reboot.
    pub fn reboot(&mut self) -> BTreeSet<TaskId> {
        self.files.retain(|_, files| files.is_synced);
        self.intact_layers.clear();
        self.mesh = Arc::default();
        self.networks.clear();
        for container in self.containers.values_mut().filter(|container| container.is_running()) {
            container.state =
                FoundContainer::Exited(Exit::Lost { reason: "nobody saw how it ended".to_owned() });
        }
        self.records.keys().copied().collect()
    }

    /// For mutations: hides a container and its record from the agent, although the container may still run.
    pub fn hide_container(recovered: &mut RecoveredState) {
        if let Some(task) = recovered.containers.keys().next().copied() {
            recovered.containers.remove(&task);
            recovered.tasks.retain(|record| record.assignment.task != task);
        }
    }
}

/// Returns the health check of simulated containers, with much shorter intervals than Docker's defaults.
fn fast_health_check() -> Check {
    let millis = Duration::from_millis;
    Check {
        probe: Probe::Tcp { port: 80 },
        interval: millis(100),
        timeout: millis(100),
        retries: 2,
        start_period: millis(2_000),
        start_interval: millis(50),
    }
}

fn signalled(code: i32, signal: &str) -> Exit {
    Exit::Code { code, signal: Some(signal.to_owned()), oom_killed: false }
}
