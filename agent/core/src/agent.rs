//! The agent's state machine. [`AgentCore::handle`] dispatches each event to a submodule.
//!
//! Events update state and mark tasks as dirty. [`Event::Wakeup`] processes dirty tasks and expired timers, and emits
//! in this order: disk writes, operations on the node, and messages to the manager.

mod backends;
mod catch_up;
mod files;
mod final_notice;
mod health;
mod held_exits;
mod kept_files;
mod live_changes;
mod networks;
mod ports;
mod recover;
mod restart;
mod session;
mod shutdown;
mod tasks;
mod unreachable_hosts;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use swarm_model::{AgentMessage, Assignment, Cluster, ShutdownNotice, TaskId, TaskStatus, Timestamp};

use crate::dialer::{ConnectionStatus, Dialer};
use crate::interface::{
    CoreConfig, Effect, Event, FoundContainer, HealthPortState, ImageRefKey, NodeAddressing, NodeRecord,
    Operation, RecordChange, RecoveredState,
};
use crate::manager_timeout::ManagerTimeout;
use crate::mesh_follower::MeshFollower;
use crate::networks_follower::NetworksFollower;
use crate::operation_queue::OperationQueue;
use crate::probes::Probes;
use crate::readiness::CheckResult;
use crate::routes_follower::RoutesFollower;
use crate::status_outbox::StatusOutbox;
use crate::table_version::VersionTracker;
use crate::task::{TaskEntry, TaskPhase};
use crate::task_files::ReceivedFiles;
use crate::timers::{Timer, Timers};
use backends::BackendPolling;
use final_notice::FinalNotice;
use held_exits::HeldExit;
pub use shutdown::PendingShutdown;
use tasks::TaskRemoval;
use unreachable_hosts::HostProbes;
use volumes::VolumeOperations;

const NETWORK_RETRY_DELAY: Duration = Duration::from_secs(2);
/// The interval between garbage collections of unused images. The urgent one applies while the disk is nearly full.
const IMAGE_GC_INTERVAL: Duration = Duration::from_secs(600);
const URGENT_IMAGE_GC_INTERVAL: Duration = Duration::from_secs(30);
/// How long an unused image is kept for a rollback or a rescheduled task, unless the disk is nearly full.
const UNUSED_IMAGE_RETENTION: Duration = Duration::from_secs(24 * 3600);

/// The agent of one node. The crate documentation lists its guarantees.
#[derive(Debug)]
pub struct AgentCore {
    config: CoreConfig,
    dialer: Dialer,
    /// The node's current record. It is written to disk when it differs from `node_on_disk`.
    node: NodeRecord,
    node_on_disk: NodeRecord,
    heartbeat_interval: Duration,
    manager_timeout: ManagerTimeout,
    assignments_version: VersionTracker,
    /// Whether this process has received the full list of assignments from a manager.
    has_all_assignments: bool,
    tasks: BTreeMap<TaskId, TaskEntry>,
    removals: BTreeMap<TaskId, TaskRemoval>,
    /// The exits that were not reported yet, because the container restarts locally if no manager responds.
    held_exits: BTreeMap<TaskId, HeldExit>,
    /// Containers without a task record. They are kept until a manager sends the full list of assignments.
    stray_containers: BTreeMap<TaskId, FoundContainer>,
    /// The containers without a task record that a host reboot killed.
    rebooted_strays: BTreeSet<TaskId>,
    prepare_queue: OperationQueue,
    start_queue: OperationQueue,
    remove_queue: OperationQueue,
    /// Tasks whose next step must be re-evaluated.
    dirty_tasks: BTreeSet<TaskId>,
    /// Tasks that wait for a local task to release a port or address, or for a secret or network to arrive.
    blocked_tasks: BTreeSet<TaskId>,
    /// Tasks whose stop waits for the tables of a new session.
    held_stops: BTreeSet<TaskId>,
    files: ReceivedFiles,
    /// Tasks whose secrets or configs may have changed.
    tasks_with_stale_files: BTreeSet<TaskId>,
    /// Tasks whose record must be written to disk.
    unsaved_tasks: BTreeSet<TaskId>,
    records_to_delete: BTreeSet<TaskId>,
    probes: Probes,
    volumes: VolumeOperations,
    status_outbox: StatusOutbox,
    data_path: DataPathState,
    mesh: MeshFollower,
    networks: NetworksFollower,
    routes: RoutesFollower,
    host_probes: HostProbes,
    backends: BackendPolling,
    health_port: HealthPortState,
    /// The message for the operator while this node's disk is nearly full.
    disk_shortage: Option<String>,
    preview_images: crate::preview_images::PreviewImages,
    /// Set while the node prepares to restart, shut down or leave the cluster.
    shutdown: Option<PendingShutdown>,
    final_notice: FinalNotice,
    timers: Timers,
    operations: Vec<Operation>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DataPathState {
    Closed,
    Opening,
    Open,
}

impl AgentCore {
    /// Creates the state machine from an earlier process's state. The caller must then send [`Event::Wakeup`].
    pub fn new(config: CoreConfig, recovered: RecoveredState, now: Timestamp) -> Self {
        let known = &recovered.node.managers;
        let managers = if known.is_empty() { config.managers.clone() } else { known.clone() };
        let mut core = Self {
            dialer: Dialer::new(managers, config.jitter_seed),
            node: recovered.node.clone(),
            node_on_disk: recovered.node.clone(),
            heartbeat_interval: Duration::ZERO,
            manager_timeout: ManagerTimeout::default(),
            assignments_version: VersionTracker::default(),
            has_all_assignments: false,
            tasks: BTreeMap::new(),
            removals: BTreeMap::new(),
            held_exits: BTreeMap::new(),
            stray_containers: BTreeMap::new(),
            rebooted_strays: BTreeSet::new(),
            prepare_queue: OperationQueue::new(config.parallelism.prepare),
            start_queue: OperationQueue::new(config.parallelism.start),
            remove_queue: OperationQueue::new(config.parallelism.remove),
            dirty_tasks: BTreeSet::new(),
            blocked_tasks: BTreeSet::new(),
            held_stops: BTreeSet::new(),
            files: ReceivedFiles::default(),
            tasks_with_stale_files: BTreeSet::new(),
            unsaved_tasks: BTreeSet::new(),
            records_to_delete: BTreeSet::new(),
            probes: Probes::default(),
            volumes: VolumeOperations::default(),
            status_outbox: StatusOutbox::default(),
            data_path: DataPathState::Closed,
            mesh: MeshFollower::default(),
            networks: NetworksFollower::from_stored(recovered.networks.clone()),
            routes: RoutesFollower::default(),
            host_probes: HostProbes::default(),
            backends: BackendPolling::default(),
            health_port: HealthPortState::default(),
            disk_shortage: None,
            preview_images: Default::default(),
            shutdown: None,
            final_notice: FinalNotice::NotDue,
            timers: Timers::default(),
            operations: Vec::new(),
            config,
        };
        core.recover(recovered, now);
        core.open_network();
        core.timers.set(Timer::Connect, now);
        core
    }

    /// Handles one event. Session effects are emitted at once, all others at the batch's [`Event::Wakeup`].
    pub fn handle(&mut self, now: Timestamp, event: Event, effects: &mut Vec<Effect>) {
        match event {
            Event::Wakeup => self.wake_up(now, effects),
            Event::SessionOpened { session } => self.on_session_opened(now, session, effects),
            Event::SessionMessage { session, message } => {
                self.on_session_message(now, session, message, effects)
            }
            Event::SessionClosed { session, reason } => self.on_session_closed(now, session, reason),
            Event::EngineChanged { engine } => self.update_node_description(*engine, effects),
            Event::ManagersAdded { managers } => self.add_managers(now, managers, effects),
            Event::ShutdownAnnounced { notice } => self.announce_shutdown(now, notice),
            Event::FinalNoticeDue => self.start_final_notice(now),
            Event::NetworkOpened { result } => self.on_network_opened(now, result),
            Event::MeshProgrammed { result } => self.on_mesh_programmed(now, result, effects),
            Event::NetworksProgrammed { result } => self.on_networks_programmed(now, result, effects),
            Event::HostsProbed { probed_count, unresponsive } => {
                self.on_hosts_probed(now, probed_count, &unresponsive)
            }
            Event::DownBackendsPolled { polled_count, reports } => {
                self.on_backends_polled(now, polled_count, reports)
            }
            Event::Prepared { task, result } => self.on_prepare_finished(now, task, result),
            Event::Started { task, result } => self.on_start_finished(now, task, result),
            Event::Probed { task, kind, result } => self.on_probe_finished(now, task, kind, result),
            Event::ListenersFound { task, pid, listeners } => {
                self.on_listeners_found(now, task, pid, &listeners)
            }
            Event::SettingsApplied { task, version, result } => {
                self.on_settings_applied(task, version, result)
            }
            Event::ExecChanged { task, pid, is_running } => self.on_exec_changed(now, task, pid, is_running),
            Event::PathsResolved { task, paths } => self.on_paths_resolved(task, paths),
            Event::Frozen { task, limit } => self.probes.freeze(task, now, limit),
            Event::PauseChanged { task, pid, is_paused } => self.on_pause_changed(now, task, pid, is_paused),
            Event::SlowLink => self.on_slow_link(now, effects),
            Event::SavedTablesLoaded(tables) => self.use_saved_tables(now, tables.0, tables.1),
            Event::RestartRequested { task } => self.request_restart(now, task),
            Event::StopTimeoutSet { task, timeout } => self.set_stop_timeout(now, task, timeout),
            Event::Exited { task, exit } => self.on_container_exited(now, task, exit),
            Event::Removed { task, result } => self.on_removal_finished(now, task, result),
            Event::DiskChecked { shortage } => self.on_disk_checked(now, shortage),
            Event::Progress { task, message } => self.report_progress(task, message),
            Event::CopyProgressed { key, progress } => self.record_copy_progress(&key, progress),
            Event::SnapshotStarting { key, at } => self.record_snapshot_start(&key, at),
            Event::WarmCopyProgressed { key, state } => self.record_warm_copy_state(&key, state),
            Event::MoveEnded { key, result } => self.on_move_ended(now, &key, result),
            Event::VolumeDeleted { volume, result } => self.on_volume_deleted(volume, result),
        }
    }

    /// Returns the next timer deadline, by which the caller must send [`Event::Wakeup`].
    pub fn next_wakeup(&self) -> Option<Timestamp> {
        self.timers.next_deadline()
    }

    pub fn connection(&self) -> ConnectionStatus {
        self.dialer.connection_status()
    }

    /// Returns the assignment and status of a task, unless the task is unknown or being removed.
    pub fn task(&self, task: TaskId) -> Option<(&Assignment, &TaskStatus)> {
        self.tasks.get(&task).map(|entry| (&*entry.assignment, &entry.status))
    }

    /// Returns the tasks whose observed and desired states are both running.
    pub fn running_tasks(&self) -> impl Iterator<Item = &Arc<Assignment>> {
        let running =
            self.tasks.values().filter(|entry| entry.status.state == swarm_model::TaskState::Running);
        running.map(|entry| &entry.assignment).filter(|it| it.desired == swarm_model::DesiredState::Running)
    }

    /// Returns a task's most recent health check results, oldest first.
    pub fn health_check_results(&self, task: TaskId) -> &[Arc<CheckResult>] {
        let readiness = self.tasks.get(&task).and_then(|entry| entry.readiness.as_ref());
        readiness.map_or(&[], |readiness| readiness.results())
    }

    /// Returns this node's address settings and each node's IP by node index, or `None` until a manager sends them.
    pub fn node_addresses(&self) -> Option<(NodeAddressing, &BTreeMap<u16, Ipv4Addr>)> {
        Some((self.node.addressing?, self.mesh.node_addresses()))
    }

    /// Counts the tasks on this node, including tasks that are being removed.
    pub fn task_count(&self) -> usize {
        self.tasks.len() + self.removals.len()
    }

    fn wake_up(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        while let Some(timer) = self.timers.pop_due(now) {
            self.handle_timer(now, timer, effects);
        }
        self.release_held_stops();
        self.backends.is_stale |= !self.dirty_tasks.is_empty();
        self.step_dirty_tasks(now);
        self.reconcile_volumes(now);
        self.refresh_task_files();
        self.run_queues(now);
        self.update_backends(now);
        self.program_mesh();
        self.program_networks(now);
        self.operations.extend(self.routes.take_update().map(Operation::ServeRoutes));
        self.update_health_port();
        self.persist(effects);
        effects.extend(self.operations.drain(..).map(Effect::Execute));
        self.report_statuses(now, effects);
        self.report_volumes(effects);
        self.check_shutdown_complete();
        self.send_final_notice(effects);
    }

    fn handle_timer(&mut self, now: Timestamp, timer: Timer, effects: &mut Vec<Effect>) {
        match timer {
            Timer::Connect => self.connect(now, effects),
            Timer::WelcomeTimeout => {
                self.disconnect(now, "timed out registering with the manager".to_owned(), effects)
            }
            Timer::Heartbeat => self.send_heartbeat(now, effects),
            Timer::Ping => self.send_extra_heartbeat(effects),
            Timer::Report => self.status_outbox.mark_urgent(),
            Timer::Prepare(task) => self.retry_prepare(task),
            Timer::Restart(task) if self.held_exits.contains_key(&task) => {
                self.restart_without_manager(now, task)
            }
            Timer::Restart(task) => self.restart(now, task),
            Timer::Check(task) => self.run_next_check(now, task),
            Timer::ScanPorts(task) => self.scan_ports(now, task),
            Timer::StopUnhealthy(task) => self.stop_unhealthy(now, task),
            Timer::ProbeTimeouts => self.expire_probes(now),
            Timer::Kill(task) => self.kill_after_grace_period(now, task),
            Timer::Remove(task) => self.remove_queue.enqueue(task),
            Timer::RetryMesh => {
                self.mesh.kernel_sync.allow_retry();
                self.networks.kernel_sync.allow_retry();
            }
            Timer::RetryNetworks => self.networks.retry_rejected(),
            Timer::ProbeHosts => self.probe_hosts(),
            Timer::PollBackends => self.poll_backends(),
            // No action is needed: `wake_up` reconciles the volumes, networks and stops after handling the timers.
            Timer::RetryVolumes | Timer::BatchBackends | Timer::CatchUp => {}
            Timer::OpenNetwork => self.open_network(),
            Timer::CollectGarbage => self.collect_garbage(now),
            Timer::Shutdown => self.on_shutdown_timeout(now),
            Timer::FinalNotice => self.on_final_notice_timeout(),
        }
    }

    fn persist(&mut self, effects: &mut Vec<Effect>) {
        let mut changes = Vec::new();
        if self.node != self.node_on_disk {
            self.node_on_disk = self.node.clone();
            changes.push(RecordChange::Node(self.node.clone()));
        }
        for task in std::mem::take(&mut self.unsaved_tasks) {
            let removal = || self.removals.get(&task)?.record.clone();
            changes.extend(
                self.tasks.get(&task).map(TaskEntry::to_record).or_else(removal).map(RecordChange::Task),
            );
        }
        changes.extend(std::mem::take(&mut self.records_to_delete).into_iter().map(RecordChange::DeleteTask));
        if !self.is_batching_backends() {
            changes.extend(self.networks.take_unsaved().map(|(id, table)| RecordChange::Network(id, table)));
        }
        if !changes.is_empty() {
            effects.push(Effect::Persist(changes));
        }
    }

    fn report_statuses(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        if self.status_outbox.is_empty() {
            return;
        }
        // No status is lost without a manager: the next session starts with a full report.
        let Some(session) = self.dialer.active_session() else { return };
        if !self.status_outbox.is_urgent() {
            self.timers.set_if_unset(Timer::Report, now + StatusOutbox::MAX_DELAY);
            return;
        }
        self.timers.clear(Timer::Report);
        for statuses in self.status_outbox.take_messages() {
            effects.push(Effect::Send { session, message: AgentMessage::Statuses(statuses) });
        }
    }

    fn open_network(&mut self) {
        if let (Some(addressing), DataPathState::Closed) = (self.node.addressing, self.data_path) {
            self.data_path = DataPathState::Opening;
            self.operations.push(Operation::OpenNetwork(addressing));
        }
    }

    fn on_network_opened(&mut self, now: Timestamp, result: Result<(), String>) {
        match result {
            Ok(()) => {
                self.data_path = DataPathState::Open;
                self.mesh.kernel_sync.invalidate();
                self.networks.kernel_sync.invalidate();
            }
            Err(error) => {
                tracing::error!(error, "cannot set up the node's network; retrying");
                self.data_path = DataPathState::Closed;
                self.timers.set(Timer::OpenNetwork, now + NETWORK_RETRY_DELAY);
            }
        }
    }

    fn program_mesh(&mut self) {
        if let (Some(addressing), DataPathState::Open) = (self.node.addressing, self.data_path)
            && let Some(mesh) = self.mesh.start_update(Cluster::address_block_index(
                unreachable_hosts::tunnel_address(addressing, addressing.index),
            ))
        {
            self.operations.push(Operation::ProgramMesh(mesh));
        }
    }

    /// Updates the health port, so that external load balancers drain a node that is shutting down or leaving.
    fn update_health_port(&mut self) {
        let stays = self.shutdown.as_ref().is_none_or(|shutdown| shutdown.notice == ShutdownNotice::Restart);
        let wanted =
            HealthPortState { port: self.node.health_port, is_draining: self.node.health_port > 0 && !stays };
        if self.health_port != wanted {
            self.health_port = wanted;
            self.operations.push(Operation::SetHealthPort(wanted));
        }
    }

    fn on_mesh_programmed(&mut self, now: Timestamp, result: Result<(), String>, effects: &mut Vec<Effect>) {
        match result {
            Ok(()) => {
                self.timers.set_if_unset(Timer::ProbeHosts, now + unreachable_hosts::FIRST_PROBE_DELAY);
                if let (Some(version), Some(session)) =
                    (self.mesh.finish_update(), self.dialer.active_session())
                {
                    effects.push(Effect::Send { session, message: AgentMessage::MeshApplied(version) });
                }
            }
            Err(error) => {
                tracing::error!(error, "cannot configure published ports on this node; retrying");
                self.mesh.kernel_sync.record_failure();
                self.timers.set(Timer::RetryMesh, now + NETWORK_RETRY_DELAY);
            }
        }
    }

    fn on_disk_checked(&mut self, now: Timestamp, shortage: Option<String>) {
        if shortage.is_some() && self.disk_shortage.is_none() {
            self.timers.set(Timer::CollectGarbage, now);
        }
        let has_changed = shortage.is_some() != self.disk_shortage.is_some();
        self.disk_shortage = shortage;
        if has_changed && self.dialer.active_session().is_some() {
            self.timers.set(Timer::Heartbeat, now);
        }
    }

    /// Returns the images that tasks need. An ended task with local data still needs its image: after a reboot its
    /// replacement must start on this node, even if there is no free space to pull the image. A sleeping
    /// service needs its image to wake.
    pub fn needed_images(&self) -> BTreeSet<ImageRefKey> {
        let slot = |entry: &TaskEntry| (entry.assignment.service, entry.assignment.slot);
        let (open, ended): (Vec<&TaskEntry>, Vec<&TaskEntry>) =
            self.tasks.values().partition(|entry| entry.phase != TaskPhase::Ended);
        let served: BTreeSet<_> = open.iter().map(|entry| slot(entry)).collect();
        // Only the leader knows which services are idle.
        let is_offline = self.dialer.active_session().is_none();
        let may_return =
            |entry: &TaskEntry| is_offline || entry.assignment.keeps_data || entry.assignment.can_sleep;
        let awaited = ended.into_iter().filter(|it| may_return(it) && !served.contains(&slot(it)));
        open.iter()
            .copied()
            .chain(awaited)
            .map(|entry| ImageRefKey::from(&entry.assignment.spec.container.image))
            .chain(self.volumes.standby_images.iter().chain(&self.volumes.idle_images).map(ImageRefKey::from))
            .collect()
    }

    /// Removes the images that no task needs.
    fn collect_garbage(&mut self, now: Timestamp) {
        let images = self.needed_images();
        let (unused_retention, next) = match self.disk_shortage {
            Some(_) => (Duration::ZERO, URGENT_IMAGE_GC_INTERVAL),
            None => (UNUSED_IMAGE_RETENTION, IMAGE_GC_INTERVAL),
        };
        let discarded = self.preview_images.take_due();
        self.operations.push(Operation::CollectGarbage { images, unused_retention, discarded });
        self.timers.set(Timer::CollectGarbage, now + next);
    }
}

#[cfg(test)]
mod tests;
