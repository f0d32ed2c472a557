//! An in-memory node for tests, the simulator and the scale benchmark. It completes each operation after a fixed delay,
//! and panics on operations that would be a bug on a real node.
//!
//! It makes no decisions, and fails only when a test injects a failure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use swarm_model::{TaskId, Timestamp};

use crate::{
    Event, Exit, FoundContainer, Listeners, MoveFailure, Networks, NodeRecord, Operation, ProbeResult,
    RecordChange, RecoveredState, TaskRecord, may_restart,
};

#[derive(Debug, Clone, Copy, Default)]
pub struct OperationDelays {
    pub prepare: Duration,
    pub start: Duration,
    /// The time from the stop signal to the container's exit.
    pub stop: Duration,
}

#[derive(Debug, Default)]
pub struct FakeNode {
    delays: OperationDelays,
    /// Tasks whose container ignores the stop signal and exits only on SIGKILL.
    pub ignores_stop_signal: BTreeSet<TaskId>,
    node: NodeRecord,
    records: BTreeMap<TaskId, TaskRecord>,
    networks: Networks,
    containers: BTreeMap<TaskId, FoundContainer>,
    /// Every task ever started here. Only a restart in place starts one again.
    started_tasks: BTreeSet<TaskId>,
    pending_events: BTreeMap<(Timestamp, u64), Event>,
    event_sequence: u64,
}

impl FakeNode {
    pub fn new(delays: OperationDelays) -> Self {
        Self { delays, ..Self::default() }
    }

    pub fn persist(&mut self, changes: Vec<RecordChange>) {
        for change in changes {
            match change {
                RecordChange::Node(node) => self.node = node,
                RecordChange::Task(record) => {
                    self.records.insert(record.assignment.task, record);
                }
                RecordChange::DeleteTask(task) => {
                    self.records.remove(&task);
                }
                RecordChange::Network(id, Some(table)) => drop(self.networks.insert(id, table)),
                RecordChange::Network(id, None) => drop(self.networks.remove(&id)),
            }
        }
    }

    /// Starts an operation and schedules its result as a future event.
    #[expect(clippy::too_many_lines, reason = "the match has one arm for each operation")]
    pub fn start_operation(&mut self, now: Timestamp, operation: Operation) {
        let OperationDelays { prepare, start, stop } = self.delays;
        match operation {
            Operation::OpenNetwork(_) => self.schedule(now, Event::NetworkOpened { result: Ok(()) }),
            Operation::ProgramMesh(_) => self.schedule(now, Event::MeshProgrammed { result: Ok(()) }),
            Operation::ProgramNetworks(_) => {
                self.schedule(now, Event::NetworksProgrammed { result: Ok(0) });
            }
            Operation::ProbeHosts { addresses, port: _ } => {
                self.schedule(
                    now,
                    Event::HostsProbed { probed_count: addresses.len(), unresponsive: BTreeSet::new() },
                );
            }
            Operation::PollDownBackends(nodes) => {
                self.schedule(
                    now,
                    Event::DownBackendsPolled { polled_count: nodes.len(), reports: BTreeMap::new() },
                );
            }
            Operation::Prepare(assignment) => {
                self.schedule(now + prepare, Event::Prepared { task: assignment.task, result: Ok(None) });
            }
            Operation::Start(assignment, _) => self.start_container(now + start, &assignment),
            Operation::Stop(assignment) if !self.ignores_stop_signal.contains(&assignment.task) => {
                self.exit_container(now + stop, assignment.task, signal_exit(143, "SIGTERM"));
            }
            Operation::Probe { assignment, kind, .. } => {
                let result = ProbeResult { passed: true, ..ProbeResult::default() };
                self.schedule(now, Event::Probed { task: assignment.task, kind, result });
            }
            Operation::FindListeners { assignment, pid, .. } => {
                let listeners =
                    Listeners { reachable_ports: assignment.watched_ports(), ..Listeners::default() };
                self.schedule(now, Event::ListenersFound { task: assignment.task, pid, listeners });
            }
            Operation::ApplySettings(assignment) => {
                let (task, version) = (assignment.task, assignment.settings_version);
                self.schedule(now, Event::SettingsApplied { task, version, result: Ok(()) });
            }
            Operation::Kill(task) => self.exit_container(now, task, signal_exit(137, "SIGKILL")),
            Operation::Remove(task) => {
                self.containers.remove(&task);
                self.schedule(now, Event::Removed { task, result: Ok(()) });
            }
            Operation::ReceiveVolume { key, .. }
            | Operation::SendVolume { key, .. }
            | Operation::HoldCopy { key, .. }
            | Operation::RefreshCopy { key, .. }
            | Operation::FailOver(key)
            | Operation::DropCopy(key) => {
                let result = Err(MoveFailure::Permanent(
                    "volume transfers are not supported on a simulated node".to_owned(),
                ));
                self.schedule(now, Event::MoveEnded { key, result });
            }
            Operation::DeleteVolume { volume, .. } => {
                self.schedule(now, Event::VolumeDeleted { volume, result: Ok(()) });
            }
            Operation::FinishSending(_)
            | Operation::CancelMove(_)
            | Operation::Stop(_)
            | Operation::CancelProbe { .. }
            | Operation::CancelPrepare(_)
            | Operation::SetPorts(_)
            | Operation::Unpause(_)
            | Operation::Adopt(_)
            | Operation::DiscardFiles(_)
            | Operation::KeepFiles(_)
            | Operation::InheritFiles { .. }
            | Operation::RemoveFilesWith { .. }
            | Operation::RefreshFiles(..)
            | Operation::SetHealthPort(_)
            | Operation::ServeRoutes(_)
            | Operation::PublishDownBackends(_)
            | Operation::PullImages(_)
            | Operation::HoldTrash(_)
            | Operation::RecordSuccessors(_)
            | Operation::ResetConnections(_)
            | Operation::CollectGarbage { .. } => {}
        }
    }

    fn start_container(&mut self, at: Timestamp, assignment: &swarm_model::Assignment) {
        let task = assignment.task;
        let has_exited = matches!(self.containers.get(&task), Some(FoundContainer::Exited(_)));
        let is_decided = self.records.get(&task).is_some_and(|record| record.restarts.is_waiting());
        let is_restart = has_exited && is_decided && may_restart(assignment);
        assert!(self.started_tasks.insert(task) || is_restart, "task {task} is started a second time");
        let pid = u32::try_from(self.started_tasks.len()).expect("few tasks");
        self.containers.insert(task, FoundContainer::Running { pid, since: at });
        self.schedule(at, Event::Started { task, result: Ok(pid) });
    }

    pub fn exit_container(&mut self, at: Timestamp, task: TaskId, exit: Exit) {
        if let Some(found @ FoundContainer::Running { .. }) = self.containers.get_mut(&task) {
            *found = FoundContainer::Exited(exit.clone());
            self.schedule(at, Event::Exited { task, exit });
        }
    }

    fn schedule(&mut self, at: Timestamp, event: Event) {
        self.event_sequence += 1;
        self.pending_events.insert((at, self.event_sequence), event);
    }

    pub fn next_event_at(&self) -> Option<Timestamp> {
        self.pending_events.first_key_value().map(|((at, _), _)| *at)
    }

    pub fn pop_due(&mut self, now: Timestamp) -> Option<Event> {
        if self.next_event_at()? > now {
            return None;
        }
        self.pop_next().map(|(_, event)| event)
    }

    /// Removes and returns the next event with its due time, for callers that wait on their own clock.
    pub fn pop_next(&mut self) -> Option<(Timestamp, Event)> {
        self.pending_events.pop_first().map(|((at, _), event)| (at, event))
    }

    pub fn running_tasks(&self) -> impl Iterator<Item = TaskId> {
        let running =
            self.containers.iter().filter(|(_, found)| matches!(found, FoundContainer::Running { .. }));
        running.map(|(task, _)| *task)
    }

    /// Returns the tasks that have a container on the node, running or not.
    pub fn containers(&self) -> impl Iterator<Item = TaskId> {
        self.containers.keys().copied()
    }

    /// Returns the recovered state. Pending events are lost; containers and records remain.
    pub fn restart_agent(&mut self) -> RecoveredState {
        self.pending_events.clear();
        RecoveredState {
            node: self.node.clone(),
            tasks: self.records.values().cloned().collect(),
            containers: self.containers.clone(),
            pre_reboot_tasks: BTreeSet::new(),
            networks: self.networks.clone(),
        }
    }

    /// Adds a container that no operation has started.
    #[cfg(test)]
    pub(crate) fn add_container(&mut self, task: TaskId, found: FoundContainer) {
        self.containers.insert(task, found);
    }

    /// Simulates a power failure before the tasks' records have reached the disk.
    pub fn cut_power(&mut self) -> RecoveredState {
        self.records.clear();
        self.reboot()
    }

    /// Simulates a reboot, which kills all containers.
    pub fn reboot(&mut self) -> RecoveredState {
        for found in self.containers.values_mut() {
            if matches!(found, FoundContainer::Running { .. }) {
                *found = FoundContainer::Exited(Exit::Lost { reason: "exit status unknown".to_owned() });
            }
        }
        let pre_reboot_tasks = self.records.keys().chain(self.containers.keys()).copied().collect();
        RecoveredState { pre_reboot_tasks, ..self.restart_agent() }
    }
}

fn signal_exit(code: i32, signal: &str) -> Exit {
    Exit::Code { code, signal: Some(signal.to_owned()), oom_killed: false }
}

/// Returns an assignment for tests: a task of the service `web` without limits, ports or other options.
pub fn test_assignment(task: TaskId, desired: swarm_model::DesiredState) -> swarm_model::Assignment {
    use swarm_model::{ImageRef, Placement, PullSource, ServiceId, TaskSpec};
    let image = ImageRef { name: "shop/web:1".to_owned(), digest: None, source: PullSource::Cluster };
    let container = swarm_model::ContainerSpec::new(image);
    let spec = TaskSpec {
        container,
        limits: swarm_model::Limits::default(),
        reservations: swarm_model::Resources::default(),
        restart: swarm_model::RestartPolicy::default(),
        placement: Placement::default(),
        force_update: 0,
    };
    swarm_model::Assignment {
        task,
        service: ServiceId::from_u128(1),
        service_name: "web".to_owned(),
        service_labels: BTreeMap::new(),
        slot: 1,
        desired,
        // The address is unique as long as tests use small task IDs.
        address: std::net::Ipv4Addr::from_bits(0x0ac0_0000 + (task.as_u128() & 0xffff) as u32),
        spec: Arc::new(spec),
        ports: Vec::new(),
        keeps_data: false,
        is_fenced: false,
        bind_paths: Vec::new(),
        volume_epochs: BTreeMap::new(),
        volume_sources: BTreeMap::new(),
        privileges: swarm_model::PrivilegeProfile::Strict,
        named_resources: [].into(),
        networks: [].into(),
        network_of: None,
        earlier_restarts: 0,
        route_ports: Default::default(),
        required_ports: Default::default(),
        waivable_ports: Default::default(),
        reports_listeners: false,
        expected_ports: [].into(),
        keeps_files: false,
        can_sleep: false,
        is_wake: false,
        file_rollbacks: BTreeMap::new(),
        settings_version: 0,
    }
}
