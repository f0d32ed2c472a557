//! Runs volume moves from and to this node, maintains warm copies, and deletes volumes.
//!
//! The managers resend the full list of orders after every change. A failed copy restarts as long as the volume's tasks
//! still run. Once they stop, a move without a copy in progress fails, so that the service does not stay down for
//! another full copy.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_model::stored_text::probe::ProbeFailure;
use swarm_model::{
    AgentMessage, CopyProgress, MoveKey, MoveOrder, MoveState, NodeId, Refresh, SendStage, TaskId, Timestamp,
    TrashMetadata, VolumeOrders,
};

use super::AgentCore;
use crate::interface::{Effect, MoveFailure, Operation, SessionId};
use crate::readiness::{CheckResult, ProbeKind};
use crate::table_version::VersionTracker;
use crate::task::{TaskEntry, TaskPhase};
use crate::timers::Timer;

mod final_snapshots;

/// The longest retry delay for replication to a volume's standby copy, which is retried forever.
const MAX_WARM_COPY_BACKOFF: Duration = Duration::from_secs(4);

/// The retry delay after a failed copy doubles from the minimum to the maximum. All retries take about five minutes.
const MIN_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(60);
const MAX_RETRIES: u32 = 12;

#[derive(Debug, Default)]
pub(super) struct VolumeOperations {
    table: VersionTracker,
    orders: BTreeMap<MoveKey, MoveOrder>,
    moves: BTreeMap<MoveKey, VolumeMove>,
    /// The names of the volumes to delete, each with the generation number of its ownership.
    to_delete: BTreeMap<String, u64>,
    /// The volumes of `to_delete` whose data goes to the trash.
    trash: BTreeMap<String, TrashMetadata>,
    held_trash: Option<BTreeSet<String>>,
    successors: BTreeMap<String, swarm_model::Successor>,
    pub standby_images: Vec<swarm_model::ImageRef>,
    pub idle_images: Vec<swarm_model::ImageRef>,
    deleting: BTreeMap<String, u64>,
    deleted: BTreeMap<String, u64>,
    /// The move states that were last reported in this session, if any.
    reported_moves: Option<BTreeMap<MoveKey, MoveState>>,
}

#[derive(Debug, Default)]
struct VolumeMove {
    phase: MovePhase,
    failures: u32,
    /// The earliest time of the next attempt.
    retry_at: Timestamp,
    /// The rate limit with which the current copy started.
    max_rate_bytes: Option<u64>,
    progress: CopyProgress,
    hooks: PreMoveHooks,
    /// The final result, set once the copy will not be retried.
    outcome: Option<Result<(), String>>,
    /// When replicating to a standby copy, the managers' instruction that started the current operation.
    warm_copy_order: Option<MoveOrder>,
    warm_copy_state: Option<MoveState>,
    /// See [`Refresh::unmounted_since`].
    unmounted_since: Option<Timestamp>,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum MovePhase {
    #[default]
    Idle,
    InProgress,
    Finishing,
    /// The operation was cancelled and has not returned its result yet.
    Cancelling,
}

/// The progress of the pre-stop hooks. They run early, so that their writes are copied before the volume's tasks stop.
#[derive(Debug, Default, PartialEq, Eq)]
enum PreMoveHooks {
    #[default]
    Pending,
    Running(BTreeSet<TaskId>),
    /// The hooks have finished. Their writes are copied once the copy pass with this number has finished.
    Done(u32),
}

impl VolumeMove {
    /// Whether little is left to copy, including the writes that the hooks caused.
    fn is_caught_up(&self) -> bool {
        let prepared = matches!(self.hooks, PreMoveHooks::Done(round) if self.progress.round > round);
        self.progress.is_ready && prepared
    }

    fn state(&self, order: &MoveOrder) -> MoveState {
        if let (Some(reached), None) = (&self.warm_copy_state, &self.outcome) {
            let mut state = reached.clone();
            if let MoveState::Refreshing(refresh) = &mut state {
                refresh.unmounted_since = self.unmounted_since;
            }
            return state;
        }
        match (order, &self.outcome) {
            (MoveOrder::Receive { .. }, _) => MoveState::Receiving,
            (MoveOrder::StoreCopy { .. } | MoveOrder::Failover | MoveOrder::DeleteCopy, None) => {
                MoveState::Receiving
            }
            (_, Some(Ok(()))) => MoveState::Sent,
            (_, Some(Err(reason))) => MoveState::Failed(truncate_reason(reason.clone())),
            (_, None) => MoveState::Copying(CopyProgress { is_ready: self.is_caught_up(), ..self.progress }),
        }
    }
}

fn truncate_reason(mut reason: String) -> String {
    reason.truncate(reason.floor_char_boundary(AgentMessage::MAX_REASON_BYTES));
    reason
}

impl VolumeOperations {
    pub fn session_changed(&mut self) {
        self.table.reset_for_new_session();
        self.reported_moves = None;
    }

    fn has_active_move(&self, volume: &str) -> bool {
        self.moves.iter().any(|(key, it)| key.volume == volume && it.phase != MovePhase::Idle)
    }
}

impl AgentCore {
    pub(super) fn receive_volumes(
        &mut self,
        now: Timestamp,
        session: SessionId,
        orders: VolumeOrders,
        effects: &mut Vec<Effect>,
    ) {
        let VolumeOrders {
            version,
            moves,
            deletions,
            trash,
            held_trash,
            standby_images,
            idle_images,
            successors,
        } = orders;
        let verdict = self.volumes.table.record_update(self.node.epoch, None, version);
        if self.accept_update(now, session, verdict, version.epoch, effects) {
            self.node.epoch = version.epoch;
            self.volumes.orders = moves;
            self.volumes.to_delete = deletions;
            self.volumes.trash = trash;
            if self.volumes.held_trash.replace(held_trash.clone()).as_ref() != Some(&held_trash) {
                self.operations.push(Operation::HoldTrash(held_trash));
            }
            if standby_images.iter().any(|it| !self.volumes.standby_images.contains(it)) {
                self.operations.push(Operation::PullImages(standby_images.clone()));
            }
            if !successors.is_empty() && successors != self.volumes.successors {
                self.operations.push(Operation::RecordSuccessors(successors.clone()));
            }
            self.volumes.successors = successors;
            self.volumes.standby_images = standby_images;
            self.volumes.idle_images = idle_images;
            // Delete now, before a task arrives that mounts a new volume with the same name.
            self.delete_volumes();
        }
    }

    /// Starts and cancels volume operations to match the managers' instructions.
    pub(super) fn reconcile_volumes(&mut self, now: Timestamp) {
        let known: BTreeSet<MoveKey> =
            self.volumes.orders.keys().chain(self.volumes.moves.keys()).cloned().collect();
        for key in known {
            match self.volumes.orders.get(&key).cloned() {
                None => self.cancel_unlisted_move(key),
                Some(MoveOrder::Receive { from, images }) => {
                    self.start_move(now, &key, Operation::ReceiveVolume { key: key.clone(), from, images });
                }
                Some(MoveOrder::Send { to, node_index, stage: SendStage::Copy, max_rate_bytes, source }) => {
                    self.copy_volume(now, key, (to, node_index), max_rate_bytes, source);
                }
                Some(MoveOrder::Send { stage, .. }) => self.finish_copy(key, stage),
                Some(order) => self.reconcile_warm_copy(now, &key, order),
            }
        }
        self.delete_volumes();
        let idle =
            self.volumes.moves.values().filter(|it| it.phase == MovePhase::Idle && it.outcome.is_none());
        match idle.map(|it| it.retry_at).min() {
            Some(at) => self.timers.set(Timer::RetryVolumes, at.max(now)),
            None => self.timers.clear(Timer::RetryVolumes),
        }
    }

    fn cancel_unlisted_move(&mut self, key: MoveKey) {
        let Some(it) = self.volumes.moves.get_mut(&key) else { return };
        match it.phase {
            MovePhase::Idle => {
                let has_failed_over =
                    it.warm_copy_order == Some(MoveOrder::Failover) && it.outcome == Some(Ok(()));
                self.volumes.moves.remove(&key);
                if has_failed_over {
                    // The standby copy's data has become the volume, so this deletes only its leftover metadata.
                    self.operations.push(Operation::DropCopy(key));
                }
            }
            MovePhase::Cancelling => {}
            MovePhase::InProgress | MovePhase::Finishing => {
                it.phase = MovePhase::Cancelling;
                self.operations.push(Operation::CancelMove(key));
            }
        }
    }

    fn start_move(&mut self, now: Timestamp, key: &MoveKey, operation: Operation) {
        let it = self.volumes.moves.entry(key.clone()).or_default();
        if it.phase == MovePhase::Idle && it.outcome.is_none() && it.retry_at <= now {
            it.phase = MovePhase::InProgress;
            self.operations.push(operation);
        }
    }

    fn copy_volume(
        &mut self,
        now: Timestamp,
        key: MoveKey,
        (to, node_index): (NodeId, u16),
        max_rate_bytes: Option<u64>,
        source: Option<swarm_model::HostSource>,
    ) {
        let it = self.volumes.moves.entry(key.clone()).or_default();
        let is_first_round = it.phase == MovePhase::InProgress && it.progress.round == 0;
        if is_first_round && it.max_rate_bytes != max_rate_bytes {
            // Cancel the copy, so that it resumes with the new rate limit.
            it.phase = MovePhase::Cancelling;
            return self.operations.push(Operation::CancelMove(key));
        }
        if it.phase == MovePhase::Idle {
            it.max_rate_bytes = max_rate_bytes;
        }
        let send = Operation::SendVolume { key: key.clone(), to, node_index, max_rate_bytes, source };
        self.start_move(now, &key, send);
        self.run_pre_move_hooks(now, &key);
    }

    /// Runs an instruction for a volume's standby copy, after cancelling the operation of a different, earlier one.
    fn reconcile_warm_copy(&mut self, now: Timestamp, key: &MoveKey, order: MoveOrder) {
        let copy = key.clone();
        let operation = match order {
            MoveOrder::StoreCopy { from } => Operation::HoldCopy { key: copy, from },
            MoveOrder::Refresh { to, node_index, epoch, ref others } => {
                Operation::RefreshCopy { key: copy, to, node_index, epoch, others: others.clone() }
            }
            MoveOrder::Failover => Operation::FailOver(copy),
            MoveOrder::DeleteCopy => Operation::DropCopy(copy),
            MoveOrder::Receive { .. } | MoveOrder::Send { .. } => return,
        };
        let it = self.volumes.moves.entry(key.clone()).or_default();
        if it.warm_copy_order.as_ref() != Some(&order) {
            match it.phase {
                MovePhase::Idle => *it = VolumeMove { warm_copy_order: Some(order), ..VolumeMove::default() },
                MovePhase::Cancelling => return,
                MovePhase::InProgress | MovePhase::Finishing => {
                    it.phase = MovePhase::Cancelling;
                    return self.operations.push(Operation::CancelMove(key.clone()));
                }
            }
        }
        self.start_move(now, key, operation);
    }

    pub(super) fn record_warm_copy_state(&mut self, key: &MoveKey, state: MoveState) {
        if let Some(it) = self.volumes.moves.get_mut(key) {
            if matches!(state, MoveState::Refreshing(_)) {
                it.failures = 0;
            }
            it.warm_copy_state = Some(state);
        }
    }

    /// Finishes or fails an outgoing move whose tasks are stopping or have stopped.
    fn finish_copy(&mut self, key: MoveKey, stage: SendStage) {
        let may_be_written =
            self.tasks_mounting(&key.volume).next().is_some() || !self.stray_containers.is_empty();
        let it = self.volumes.moves.entry(key.clone()).or_default();
        match it.phase {
            MovePhase::Idle if it.outcome.is_none() => {
                it.outcome =
                    Some(Err("the volume transfer was interrupted while the volume's tasks were stopping"
                        .to_owned()));
            }
            MovePhase::InProgress if stage == SendStage::Finish && !may_be_written => {
                it.phase = MovePhase::Finishing;
                self.operations.push(Operation::FinishSending(key));
            }
            MovePhase::Idle | MovePhase::InProgress | MovePhase::Finishing | MovePhase::Cancelling => {}
        }
    }

    /// Runs the tasks' pre-stop hooks once the copy has nearly caught up, so that they do not add to the downtime.
    fn run_pre_move_hooks(&mut self, now: Timestamp, key: &MoveKey) {
        let is_caught_up = |it: &VolumeMove| it.progress.is_ready && it.hooks == PreMoveHooks::Pending;
        if !self.volumes.moves.get(key).is_some_and(is_caught_up) {
            return;
        }
        let running = self.tasks_mounting(&key.volume).filter(|(_, entry)| entry.phase == TaskPhase::Running);
        let hooks: Vec<_> = running
            .filter_map(|(task, entry)| Some((task, entry.assignment.spec.container.pre_stop.clone()?)))
            .collect();
        for (task, hook) in &hooks {
            self.run_hook(now, *task, ProbeKind::PreMove, Some(hook.clone()));
        }
        let tasks: BTreeSet<TaskId> = hooks.into_iter().map(|(task, _)| task).collect();
        if let Some(it) = self.volumes.moves.get_mut(key) {
            let round = it.progress.round;
            it.hooks = match tasks.is_empty() {
                // Run one more copy pass, so that the operator sees the expected downtime before it starts.
                true => PreMoveHooks::Done(round),
                false => PreMoveHooks::Running(tasks),
            };
        }
    }

    pub(super) fn on_pre_move_finished(&mut self, task: TaskId, result: &CheckResult) {
        if !result.passed {
            let reason = result.describe(ProbeFailure::PreStop);
            tracing::warn!(task.id = %task, reason, "pre-stop hook failed; moving the volume anyway");
        }
        for it in self.volumes.moves.values_mut() {
            if let PreMoveHooks::Running(tasks) = &mut it.hooks
                && tasks.remove(&task)
                && tasks.is_empty()
            {
                // The current copy pass started before the hook finished and may miss some of its writes.
                it.hooks = PreMoveHooks::Done(it.progress.round + 1);
            }
        }
    }

    /// Returns the tasks that mount the volume and may have a container.
    fn tasks_mounting<'a>(&'a self, volume: &'a str) -> impl Iterator<Item = (TaskId, &'a TaskEntry)> {
        let mounts =
            move |entry: &TaskEntry| entry.assignment.spec.container.volumes().any(|name| name == volume);
        let tasks = self.tasks.iter().filter(move |(_, entry)| entry.may_run() && mounts(entry));
        tasks.map(|(task, entry)| (*task, entry))
    }

    pub(super) fn record_copy_progress(&mut self, key: &MoveKey, progress: CopyProgress) {
        if let Some(it) = self.volumes.moves.get_mut(key) {
            if progress.round > it.progress.round {
                it.failures = 0;
            }
            it.progress = progress;
        }
    }

    pub(super) fn on_move_ended(&mut self, now: Timestamp, key: &MoveKey, result: Result<(), MoveFailure>) {
        let receives = matches!(self.volumes.orders.get(key), Some(MoveOrder::Receive { .. }));
        let Some(it) = self.volumes.moves.get_mut(key) else { return };
        let (was_last, was_cancelled) = (it.phase == MovePhase::Finishing, it.phase == MovePhase::Cancelling);
        it.phase = MovePhase::Idle;
        it.progress = CopyProgress::default();
        it.hooks = PreMoveHooks::Pending;
        match (result, &it.warm_copy_order) {
            (Ok(()), _) => it.outcome = Some(Ok(())),
            (Err(_), Some(_)) if was_cancelled => {}
            (Err(MoveFailure::Transient(reason) | MoveFailure::Permanent(reason)), Some(order)) => {
                it.retry_at = now + swarm_model::backoff(MIN_BACKOFF, MAX_WARM_COPY_BACKOFF, it.failures);
                it.failures += 1;
                // The node that stores the standby copy only keeps waiting for updates. The sending node reports the
                // error.
                if !matches!(order, MoveOrder::StoreCopy { .. }) {
                    tracing::info!(
                        volume = key.volume,
                        reason,
                        "replication of a volume to its standby copy on another node was \
                         interrupted; retrying"
                    );
                    let problem = truncate_reason(reason);
                    it.warm_copy_state = Some(match matches!(order, MoveOrder::Refresh { .. }) {
                        true => MoveState::Refreshing(Refresh { problem, ..Refresh::default() }),
                        false => MoveState::Failed(problem),
                    });
                }
            }
            (Err(MoveFailure::Transient(reason)), None) if it.failures < MAX_RETRIES && !was_last => {
                tracing::info!(
                    volume = key.volume,
                    reason,
                    "volume transfer failed; restarting the transfer"
                );
                it.retry_at = now + swarm_model::backoff(MIN_BACKOFF, MAX_BACKOFF, it.failures);
                it.failures += 1;
            }
            // This node is the receiver and only retries later. The sending node reports the error.
            (Err(_), None) if receives => it.retry_at = now + MAX_BACKOFF,
            (Err(MoveFailure::Transient(reason) | MoveFailure::Permanent(reason)), None) => {
                it.outcome = Some(Err(reason));
            }
        }
    }

    /// Deletes the volumes marked for deletion, unless in use: an incoming transfer would leave data behind.
    fn delete_volumes(&mut self) {
        let due: Vec<String> = self.volumes.to_delete.keys().cloned().collect();
        for volume in due {
            let is_busy =
                self.volumes.has_active_move(&volume) || self.volumes.deleting.contains_key(&volume);
            if is_busy || self.tasks_mounting(&volume).next().is_some() {
                continue;
            }
            if let Some(epoch) = self.volumes.to_delete.remove(&volume) {
                self.volumes.deleting.insert(volume.clone(), epoch);
                let trash = self.volumes.trash.remove(&volume).map(Box::new);
                self.operations.push(Operation::DeleteVolume { volume, epoch, trash });
            }
        }
    }

    pub(super) fn on_volume_deleted(&mut self, volume: String, result: Result<(), String>) {
        let epoch = self.volumes.deleting.remove(&volume);
        match (result, epoch) {
            (Ok(()), Some(epoch)) => drop(self.volumes.deleted.insert(volume, epoch)),
            // The managers will request the deletion again.
            (Err(error), _) => tracing::error!(volume, error, "cannot delete the volume's data"),
            (Ok(()), None) => {}
        }
    }

    pub(super) fn report_volumes(&mut self, effects: &mut Vec<Effect>) {
        self.withdraw_final_snapshots();
        let deleted = std::mem::take(&mut self.volumes.deleted);
        // A manager that misses the confirmation requests the deletion again.
        let Some(session) = self.dialer.active_session() else { return };
        if !deleted.is_empty() {
            effects.push(Effect::Send { session, message: AgentMessage::VolumesDeleted(deleted) });
        }
        let VolumeOperations { orders, moves, reported_moves, .. } = &mut self.volumes;
        let state = |(key, it): (&MoveKey, &VolumeMove)| Some((key.clone(), it.state(orders.get(key)?)));
        let mut states: BTreeMap<MoveKey, MoveState> = moves.iter().filter_map(state).collect();
        for (key, order) in orders {
            if let (MoveOrder::Refresh { others, .. }, Some(state)) = (order, states.get(key).cloned()) {
                states.extend(others.keys().map(|it| (it.clone(), state.clone())));
            }
        }
        let has_changed =
            reported_moves.as_ref().map_or(!states.is_empty(), |reported_moves| *reported_moves != states);
        if has_changed {
            effects.push(Effect::Send { session, message: AgentMessage::Moves(states.clone()) });
            *reported_moves = Some(states);
        }
    }
}
