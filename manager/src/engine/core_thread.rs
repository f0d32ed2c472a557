//! The thread that passes queued events to the manager's state machine, and performs the I/O that it requests.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::ManagerCore;
use swarm_manager_core::api::{AnyResponse, ApiError};
use swarm_manager_core::background::WorkOrder;
use swarm_manager_core::interface::{
    Effect, Event, Leadership, Operators, Publication, RaftMember, RemovedNodes, RequestId,
};
use swarm_model::{Autolock, EventId};
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tracing::{debug, error, warn};

use super::clock::Clock;
use super::inbox::{Inbox, InboxItem, WakeCondition};
use super::log_writer::DiskWriters;
use super::sessions::Sessions;
use super::{OutgoingRaftMessage, RaftSender};

/// The maximum number of events per batch. It bounds how long an acknowledgement waits for later events.
const MAX_BATCH_EVENTS: usize = 4_096;
/// The time limit for handling one batch, because some events take a hundred times longer than others.
const MAX_BATCH_DURATION: Duration = Duration::from_millis(20);
/// Slower batches are logged, because they delay Raft heartbeats and elections start after 600 ms.
const SLOW_BATCH_THRESHOLD: Duration = Duration::from_millis(100);
const IDLE_WAKEUP_INTERVAL: Duration = Duration::from_secs(60);
/// The interval between attempts to transfer leadership while the disk hangs.
const STEP_DOWN_RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub struct EffectExecutor {
    pub raft_sender: RaftSender,
    pub disk: DiskWriters,
    pub sessions: Sessions,
    pub publications: broadcast::Sender<Arc<Publication>>,
    pub leadership_tx: watch::Sender<Leadership>,
    pub members_tx: watch::Sender<Vec<RaftMember>>,
    pub removed_nodes_tx: watch::Sender<RemovedNodes>,
    pub autolock_tx: watch::Sender<Option<Autolock>>,
    pub operators_tx: watch::Sender<Operators>,
    pub audit_event_tx: watch::Sender<Option<EventId>>,
    pub failed_tx: Arc<watch::Sender<bool>>,
    pub work_tx: mpsc::UnboundedSender<WorkOrder>,
}

#[derive(Default)]
struct PendingRequests {
    last_id: u64,
    replies: HashMap<RequestId, oneshot::Sender<Result<AnyResponse, ApiError>>>,
}

/// Raises the calling thread's CPU priority above containers and connection handlers. While the thread waits for a CPU,
/// no heartbeats are sent and the other managers may elect a new leader. A failure is only logged.
pub fn raise_thread_priority() {
    /// This priority gives about nine times the CPU share of a container's thread.
    const CORE_THREAD_NICE: i32 = -10;
    // On Linux, this call affects only the current thread.
    if let Err(error) = rustix::process::setpriority_process(None, CORE_THREAD_NICE) {
        debug!(%error, "cannot raise the CPU priority of the manager thread; it runs at normal priority");
    }
}

fn reseed_id_generator(core: &mut ManagerCore) {
    let mut seed = [0; 32];
    match rand::TryRng::try_fill_bytes(&mut rand::rngs::SysRng, &mut seed) {
        Ok(()) => core.reseed_ids(seed),
        Err(error) => warn!(%error, "cannot read random numbers; the manager keeps its present generator"),
    }
}

impl PendingRequests {
    /// Converts an inbox item to an event, and registers a request's reply channel. Returns `None` for `Stop`.
    fn accept_item(&mut self, item: InboxItem) -> Option<Event> {
        match item {
            InboxItem::Event(event, permit) => {
                drop(permit);
                Some(event)
            }
            InboxItem::Request(caller, request, reply, permit) => {
                drop(permit);
                self.last_id += 1;
                let id = RequestId(self.last_id);
                self.replies.insert(id, reply);
                Some(Event::Request { id, caller, request })
            }
            InboxItem::Stop => None,
        }
    }
}

/// Closes the inbox when the thread exits, so that queued requests fail instead of waiting forever.
struct CloseInboxOnDrop<'a>(&'a Inbox);

impl Drop for CloseInboxOnDrop<'_> {
    fn drop(&mut self) {
        self.0.close();
    }
}

impl EffectExecutor {
    /// Runs the core until the inbox yields [`InboxItem::Stop`].
    pub fn run(mut self, mut core: ManagerCore, mut effects: Vec<Effect>, inbox: &Inbox, clock: Clock) {
        let _closing = CloseInboxOnDrop(inbox);
        raise_thread_priority();
        let mut pending = PendingRequests::default();
        let mut items = VecDeque::new();
        let mut last_transfer = None;
        loop {
            for effect in effects.drain(..) {
                if matches!(effect, Effect::Leadership(_)) {
                    reseed_id_generator(&mut core);
                }
                self.perform(effect, &mut pending);
            }
            if items.is_empty() {
                let wait = core.next_wakeup().map_or(IDLE_WAKEUP_INTERVAL, |at| at.since(clock.now()));
                let wake = if core.is_batching_writes() {
                    WakeCondition::AnythingButWrites
                } else {
                    WakeCondition::Anything
                };
                items = inbox.take_batch(MAX_BATCH_EVENTS, wake, wait);
            }
            let now = clock.now();
            let before = items.len();
            while let Some(item) = items.pop_front() {
                let Some(event) = pending.accept_item(item) else { return };
                core.handle(now, event, &mut effects);
                if clock.now().since(now) >= MAX_BATCH_DURATION {
                    break;
                }
            }
            if !self.disk.is_hung() {
                last_transfer = None;
            } else if last_transfer.is_none_or(|last| now.since(last) >= STEP_DOWN_RETRY_INTERVAL) {
                // Entries are applied only once they are on disk, so another manager must lead. The transfer is
                // repeated, because the other managers' disks may also hang and then recover first.
                if last_transfer.is_none() {
                    warn!(
                        "the manager's disk is not responding; transferring leadership to another \
                         manager"
                    );
                }
                last_transfer = Some(now);
                core.handle(now, Event::StepDown, &mut effects);
            }
            core.handle(now, Event::Wakeup, &mut effects);
            let took = clock.now().since(now);
            if took >= SLOW_BATCH_THRESHOLD {
                let events = before - items.len();
                warn!(
                    took.ms = took.as_millis(),
                    events,
                    effects = effects.len(),
                    "the manager is running slowly; requests and Raft \
                     heartbeats may be delayed"
                );
            }
        }
    }

    fn perform(&mut self, effect: Effect, pending: &mut PendingRequests) {
        match effect {
            Effect::Persist(persist) => self.disk.persist(persist),
            Effect::Checkpoint(checkpoint) => self.disk.write_checkpoint(checkpoint),
            Effect::TruncateLog { up_to } => self.disk.truncate_log(up_to),
            Effect::SendRaft { to, message } => (self.raft_sender)(to, OutgoingRaftMessage::Message(message)),
            Effect::SendSnapshot { to, message, state } => {
                (self.raft_sender)(to, OutgoingRaftMessage::Snapshot(message, state));
            }
            Effect::Reply { id, result } => {
                if let Some(reply) = pending.replies.remove(&id) {
                    // The caller may have cancelled the request.
                    let _ = reply.send(result);
                }
            }
            Effect::Session { session, message } => self.sessions.send_message(session, message),
            Effect::CloseSession { session, reason } => self.sessions.close(session, reason),
            // Sending fails if there are no subscribers.
            Effect::Publish(publication) => drop(self.publications.send(Arc::new(publication))),
            Effect::Leadership(leadership) => {
                if matches!(leadership, Leadership::Leader { .. }) {
                    self.sessions.record_election();
                }
                let _ = self.work_tx.send(WorkOrder::CancelAll);
                let _ = self.leadership_tx.send(leadership);
            }
            Effect::Work(order) => drop(self.work_tx.send(order)),
            Effect::Members(members) => drop(self.members_tx.send(members)),
            Effect::RemovedNodes(removed) => drop(self.removed_nodes_tx.send(removed)),
            Effect::Autolock(autolock) => drop(self.autolock_tx.send(Some(autolock))),
            Effect::Operators(operators) => drop(self.operators_tx.send(operators)),
            Effect::AuditAdvanced(event) => drop(self.audit_event_tx.send(Some(event))),
            Effect::Stop { reason } => {
                error!(reason, "the manager is shutting down after a fatal error");
                let _ = self.failed_tx.send(true);
            }
        }
    }
}
