//! Runs the manager core on one thread, with one more thread each for writing the Raft log and checkpoints.
//!
//! All input becomes an event in the core's inbox, and only this module performs the core's effects. External input
//! holds a permit while it is queued, which bounds the inbox.

mod clock;
mod core_thread;
mod disk_space;
mod inbox;
mod log_writer;
mod sessions;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use swarm_manager_core::api::{AnyResponse, ApiError, Command, LocalManagerState, Query, Request};
use swarm_manager_core::background::{WorkId, WorkOrder, WorkResult};
use swarm_manager_core::interface::{
    CloseReason, Config, Event, Leadership, Operators, Publication, RaftMember, RecoveredState, RemovedNodes,
    StateCapture,
};
use swarm_manager_core::{ManagerCore, StartError};
use swarm_model::{Autolock, EventId, Machine, ManagerMessage, NodeId, Principal, Registration};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, broadcast, mpsc, oneshot, watch};

use crate::checkpoint::{CheckpointError, CheckpointStore};
use crate::keys::DataKey;
use crate::raft_log::{LogError, LogStore, SegmentLog};
pub use clock::{Clock, is_implausible};
use core_thread::EffectExecutor;
use disk_space::DiskSpaceMonitor;
pub use disk_space::RESUME_FREE_BYTES;
use inbox::{Inbox, InboxItem};
use log_writer::DiskWriters;
pub use sessions::AgentSession;
use sessions::Sessions;

/// The maximum number of requests and messages queued for the state machine. Further callers wait.
const MAX_QUEUED_EVENTS: usize = 16_384;
/// The batches of changes that a watcher may lag behind before it is disconnected. In a large cluster, a batch is often
/// a single agent's report.
const MAX_WATCHER_LAG: usize = 16_384;
/// How long a stopping leader waits for the leadership transfer.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_millis(500);
/// The interval between checks whether an agent has connected to a new leader.
pub const AGENT_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The minimum time between two leadership transfers by a leader that is low on disk space.
const LOW_SPACE_STEP_DOWN_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    #[error("cannot open the Raft log in {path}")]
    Log {
        path: PathBuf,
        #[source]
        source: LogError,
    },
    #[error("cannot open the manager's state in {path}")]
    Checkpoint {
        path: PathBuf,
        #[source]
        source: CheckpointError,
    },
    #[error(
        "the Raft log {path} is missing, but the manager's state exists. This manager cannot start \
         because it may have lost votes or acknowledged writes. Restore the log from a backup; or, \
         if the cluster has other managers, run `swarmctl node rm --force` for this node on one of \
         them, move this node's data directory aside, and join again"
    )]
    LogMissing { path: PathBuf },
    #[error("cannot recover the manager's state from {path}")]
    Recover {
        path: PathBuf,
        #[source]
        source: StartError,
    },
    #[error("cannot start a thread for the manager")]
    Thread(#[source] std::io::Error),
}

/// Sends a message to a Raft member. Must not block.
pub type RaftSender = Box<dyn Fn(u64, OutgoingRaftMessage) + Send>;

#[derive(Debug)]
pub enum OutgoingRaftMessage {
    /// An encoded `eraftpb::Message`.
    Message(Bytes),
    /// An encoded Raft snapshot message, and the cluster state that the snapshot contains.
    Snapshot(Bytes, StateCapture),
}

/// A cloneable handle to a manager's running state machine and its threads.
#[derive(Clone)]
pub struct Engine(Arc<EngineInner>);

struct EngineInner {
    inbox: Inbox,
    inbox_permits: Arc<Semaphore>,
    sessions: Sessions,
    publications: broadcast::Sender<Arc<Publication>>,
    leadership: watch::Receiver<Leadership>,
    members: watch::Receiver<Vec<RaftMember>>,
    removed_nodes: watch::Receiver<RemovedNodes>,
    autolock: watch::Receiver<Option<Autolock>>,
    operators: watch::Receiver<Operators>,
    last_audit_event: watch::Receiver<Option<EventId>>,
    /// The core limits the running work, and thus this queue.
    work_orders: Mutex<Option<mpsc::UnboundedReceiver<WorkOrder>>>,
    has_failed: watch::Receiver<bool>,
    disk_space: DiskSpaceMonitor,
    /// When this manager last transferred leadership because it was low on disk space.
    last_transfer: tokio::sync::Mutex<Option<Instant>>,
    clock: Clock,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl std::fmt::Debug for Engine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Engine").finish_non_exhaustive()
    }
}

impl Engine {
    /// Recovers the state from `log/` and `state/` in `directory`, and starts the threads. Missing directories are
    /// created. The contents are encrypted with `key`.
    pub fn start(
        config: Config,
        directory: &Path,
        key: &DataKey,
        raft_out: RaftSender,
    ) -> Result<Self, EngineError> {
        Self::start_with_log(config, directory, key, raft_out, |log| Box::new(log))
    }

    /// Like [`Self::start`], but `wrap` can wrap the Raft log, e.g. to inject faults.
    fn start_with_log(
        config: Config,
        directory: &Path,
        key: &DataKey,
        raft_sender: RaftSender,
        wrap: impl FnOnce(SegmentLog) -> Box<dyn LogStore>,
    ) -> Result<Self, EngineError> {
        let (log, store, recovered) = open_disk(directory, key)?;
        let clock = Clock::start(recovered.latest_timestamp());

        let inbox = Inbox::default();
        let (publications, _) = broadcast::channel(MAX_WATCHER_LAG);
        let (leadership_tx, leadership) = watch::channel(Leadership::Follower { leader: None });
        let (members_tx, members) = watch::channel(Vec::new());
        let (removed_nodes_tx, removed_nodes) = watch::channel(RemovedNodes::default());
        let (autolock_tx, autolock) = watch::channel(None);
        let (operators_tx, operators) = watch::channel(Operators::default());
        let (audit_event_tx, last_audit_event) = watch::channel(None);
        let (work_tx, work_orders) = mpsc::unbounded_channel();
        let (failed_tx, has_failed) = watch::channel(false);
        let failed_tx = Arc::new(failed_tx);
        let (disk, mut threads) = DiskWriters::start(wrap(log), store, inbox.clone(), Arc::clone(&failed_tx))
            .map_err(EngineError::Thread)?;
        let sessions = Sessions::default();
        let mut effects = Vec::new();
        let core = ManagerCore::new(config, recovered, clock.now(), &mut effects)
            .map_err(|source| EngineError::Recover { path: directory.to_owned(), source })?;
        let executor = EffectExecutor {
            raft_sender,
            disk,
            sessions: sessions.clone(),
            publications: publications.clone(),
            leadership_tx,
            members_tx,
            removed_nodes_tx,
            autolock_tx,
            operators_tx,
            audit_event_tx,
            failed_tx,
            work_tx,
        };
        let events = inbox.clone();
        let core_thread = std::thread::Builder::new()
            .name("manager-core".to_owned())
            .spawn(swarm_vital::thread("manager core", move || executor.run(core, effects, &events, clock)))
            .map_err(EngineError::Thread)?;
        threads.insert(0, core_thread);
        let inbox_permits = Arc::new(Semaphore::new(MAX_QUEUED_EVENTS));
        let threads = Mutex::new(threads);
        Ok(Self(Arc::new(EngineInner {
            inbox,
            inbox_permits,
            sessions,
            publications,
            leadership,
            members,
            removed_nodes,
            autolock,
            operators,
            last_audit_event,
            has_failed,
            work_orders: Mutex::new(Some(work_orders)),
            disk_space: DiskSpaceMonitor::new(directory),
            last_transfer: tokio::sync::Mutex::default(),
            clock,
            threads,
        })))
    }

    /// Changes the replicated state. The change is limited to the permissions of `by`, and is recorded with that
    /// principal. Cancelling the future does not undo the change.
    pub async fn command<C: Command>(&self, by: Principal, command: C) -> Result<C::Response, ApiError> {
        // Only the leader checks its disk space. Other managers forward the command to the leader.
        if C::NEEDS_DISK_SPACE
            && self.is_leader()
            && let Err(error) = self.0.disk_space.check().await
        {
            return Err(self.step_down_or_reject(error).await);
        }
        self.request(by, Request::command(command)).await.map(AnyResponse::into_typed)
    }

    /// Reads for the manager itself. A result that reaches an operator must come from [`Self::query_as`].
    pub async fn query<Q: Query>(&self, query: Q) -> Result<Q::Response, ApiError> {
        self.query_as(&Principal::Manager, query).await
    }

    /// Reads the part of the state that `by` may see.
    pub async fn query_as<Q: Query>(&self, by: &Principal, query: Q) -> Result<Q::Response, ApiError> {
        self.request(by.clone(), Request::query(query)).await.map(AnyResponse::into_typed)
    }

    /// Returns this manager's local state. Works without a leader.
    pub async fn local_state(&self) -> Result<LocalManagerState, ApiError> {
        self.request(Principal::Manager, Request::LocalState).await.map(AnyResponse::into_typed)
    }

    async fn request(&self, by: Principal, request: Request) -> Result<AnyResponse, ApiError> {
        let (reply, response) = oneshot::channel();
        self.enqueue(InboxItem::Request(by, request, reply, self.acquire_permit().await))?;
        response.await.unwrap_or_else(|_| Err(stopped_error()))
    }

    fn is_leader(&self) -> bool {
        matches!(*self.0.leadership.borrow(), Leadership::Leader { .. })
    }

    /// Transfers leadership, because another manager may have free disk space. Returns `error` if this manager stays
    /// leader, e.g. because it has recently tried a transfer.
    async fn step_down_or_reject(&self, error: ApiError) -> ApiError {
        let mut last_transfer = self.0.last_transfer.lock().await;
        if self.is_leader() && last_transfer.is_none_or(|at| at.elapsed() >= LOW_SPACE_STEP_DOWN_INTERVAL) {
            *last_transfer = Some(Instant::now());
            self.step_down().await;
        }
        if self.is_leader() { error } else { ApiError::NotLeader { leader: None } }
    }

    /// Opens an agent's session. Dropping the returned value closes the session.
    pub async fn open_session(
        &self,
        node: NodeId,
        registration: Registration,
    ) -> Result<AgentSession, ApiError> {
        // An unsupported agent might ignore a part of a request, e.g. the keys of a backup, so it gets none.
        let is_supported = registration.state_format >= swarm_model::PREVIOUS_FORMAT;
        let session = self.0.sessions.open(is_supported.then_some(node), self.clone());
        let event = Event::SessionOpened { session: session.id(), node, registration };
        self.send_event(event).await.map(|()| session)
    }

    /// Checks whether `machine` may run `node`. If this leader knows `node`, [`CloseReason::Claim`] has the verdict.
    pub async fn check_machine(&self, node: NodeId, machine: Machine) -> Result<CloseReason, ApiError> {
        let mut session = self.0.sessions.open(None, self.clone());
        self.send_event(Event::MachineClaim { session: session.id(), node, machine }).await?;
        session.messages.recv().await.and_then(Result::err).ok_or_else(stopped_error)
    }

    /// Reports a node's expired certificate. A full queue drops the report; the node's next connection repeats it.
    pub fn report_expired_certificate(&self, node: NodeId) {
        if let Ok(permit) = Arc::clone(&self.0.inbox_permits).try_acquire_owned() {
            let _ = self.enqueue(InboxItem::Event(Event::CertificateExpired { node }, Some(permit)));
        }
    }

    /// Fails with a message for the operator if this manager's disk has no space for new data, such as an image.
    pub async fn check_disk_space(&self) -> Result<(), ApiError> {
        self.0.disk_space.check().await
    }

    /// Returns false if the node has no session here, or was disconnected for being too slow.
    pub fn try_send_to_node(&self, node: NodeId, message: ManagerMessage) -> bool {
        self.0.sessions.try_send_to_node(node, message)
    }

    /// Whether this manager became leader so recently that agents may still be connecting to it.
    pub fn awaits_agents(&self) -> bool {
        self.0.sessions.awaits_agents()
    }

    /// Like [`Self::try_send_to_node`], but waits for a node that may still be connecting to a new leader.
    pub async fn send_to_node(&self, node: NodeId, message: ManagerMessage) -> bool {
        while !self.try_send_to_node(node, message.clone()) {
            if !self.awaits_agents() {
                return false;
            }
            tokio::time::sleep(AGENT_POLL_INTERVAL).await;
        }
        true
    }

    /// Passes an encoded `eraftpb::Message` from another manager to this manager's state machine.
    pub async fn receive_raft(&self, message: Bytes) -> Result<(), ApiError> {
        self.send_event(Event::Raft { message }).await
    }

    /// Passes a Raft snapshot message and the snapshot's cluster state to this manager's state machine.
    pub async fn receive_snapshot(&self, message: Bytes, state: Bytes) -> Result<(), ApiError> {
        self.send_event(Event::RaftSnapshot { message, state }).await
    }

    /// Reports that the connection to another manager broke.
    pub fn report_peer_lost(&self, peer: u64) {
        let _ = self.enqueue(InboxItem::Event(Event::PeerLost { peer }, None));
    }

    /// Passes a node's use report to the core. The report is dropped if the core is overloaded.
    pub fn report_use(&self, report: Event) {
        if let Ok(permit) = Arc::clone(&self.0.inbox_permits).try_acquire_owned() {
            let _ = self.enqueue(InboxItem::Event(report, Some(permit)));
        }
    }

    /// Subscribes to future changes of the state.
    pub fn subscribe_changes(&self) -> broadcast::Receiver<Arc<Publication>> {
        self.0.publications.subscribe()
    }

    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.0.leadership.clone()
    }

    /// Watches the list of managers, as known to this manager.
    pub fn members(&self) -> watch::Receiver<Vec<RaftMember>> {
        self.0.members.clone()
    }

    /// Watches the removed nodes, which must be rejected even if their certificates are valid.
    pub fn removed_nodes(&self) -> watch::Receiver<RemovedNodes> {
        self.0.removed_nodes.clone()
    }

    /// Watches the autolock setting, which controls how the data key is stored. The value is `None` until it is known.
    pub fn autolock(&self) -> watch::Receiver<Option<Autolock>> {
        self.0.autolock.clone()
    }

    pub fn last_audit_event(&self) -> watch::Receiver<Option<EventId>> {
        self.0.last_audit_event.clone()
    }

    pub fn operators(&self) -> watch::Receiver<Operators> {
        self.0.operators.clone()
    }

    pub fn clock(&self) -> Clock {
        self.0.clock
    }

    /// Resolves when this manager has failed permanently, after a disk error or a fatal state machine error.
    pub async fn wait_for_failure(&self) {
        let mut failed = self.0.has_failed.clone();
        if failed.wait_for(|failed| *failed).await.is_err() {
            // The engine stopped without a failure, so this future never resolves.
            std::future::pending::<()>().await;
        }
    }

    /// Transfers leadership if there are other managers.
    pub async fn step_down(&self) {
        if self.0.members.borrow().len() > 1 {
            let _ = self.enqueue(InboxItem::Event(Event::StepDown, None));
            let mut leadership = self.0.leadership.clone();
            let follows = leadership.wait_for(|now| matches!(now, Leadership::Follower { .. }));
            let _ = tokio::time::timeout(STEP_DOWN_TIMEOUT, follows).await;
        }
    }

    /// Waits for the threads to finish their writes and exit, and closes all sessions.
    pub async fn stop(&self) {
        let _ = self.enqueue(InboxItem::Stop);
        let threads =
            self.0.threads.lock().map(|mut threads| std::mem::take(&mut *threads)).unwrap_or_default();
        let joined =
            tokio::task::spawn_blocking(move || threads.into_iter().for_each(|thread| drop(thread.join())));
        let _ = joined.await;
        self.0.sessions.clear();
    }

    async fn send_event(&self, event: Event) -> Result<(), ApiError> {
        let permit = self.acquire_permit().await;
        self.enqueue(InboxItem::Event(event, Some(permit)))
    }

    /// Queues an event, bypassing the queue's size limit. Only for events whose number is bounded elsewhere.
    fn send_event_now(&self, event: Event) {
        let _ = self.enqueue(InboxItem::Event(event, None));
    }

    async fn acquire_permit(&self) -> OwnedSemaphorePermit {
        Arc::clone(&self.0.inbox_permits).acquire_owned().await.expect("the semaphore is never closed")
    }

    fn enqueue(&self, item: InboxItem) -> Result<(), ApiError> {
        self.0.inbox.enqueue(item).map_err(|_| stopped_error())
    }

    /// Returns `None` after the first call.
    pub fn take_work_orders(&self) -> Option<mpsc::UnboundedReceiver<WorkOrder>> {
        self.0.work_orders.lock().ok()?.take()
    }

    pub fn finish_work(&self, id: WorkId, result: WorkResult) {
        let _ = self.enqueue(InboxItem::Event(Event::WorkFinished { id, result }, None));
    }
}

fn stopped_error() -> ApiError {
    ApiError::Unavailable("this manager is shutting down; retry, or use another manager".to_owned())
}

#[cfg(test)]
mod power_cut_tests;
#[cfg(test)]
pub(crate) mod tests;

fn open_disk(
    directory: &Path,
    key: &DataKey,
) -> Result<(SegmentLog, CheckpointStore, RecoveredState), EngineError> {
    let (log_path, state_path) = (directory.join("log"), directory.join("state"));
    if disk_space::is_too_full_to_start(directory) {
        SegmentLog::release_reserve(&log_path)
            .map_err(|source| EngineError::Log { path: log_path.clone(), source })?;
    }
    let (store, checkpoint) = CheckpointStore::open(&state_path, key)
        .map_err(|source| EngineError::Checkpoint { path: state_path, source })?;
    let has_failed = |source| EngineError::Log { path: log_path.clone(), source };
    if checkpoint.is_some() && !SegmentLog::exists(&log_path).map_err(has_failed)? {
        return Err(EngineError::LogMissing { path: log_path });
    }
    let (mut log, mut stored) = SegmentLog::open(&log_path, key).map_err(has_failed)?;
    log_writer::finish_snapshot_install(&mut log, &mut stored, checkpoint.as_ref()).map_err(has_failed)?;
    let recovered = RecoveredState { checkpoint, hard_state: stored.hard_state, entries: stored.entries };
    Ok((log, store, recovered))
}
