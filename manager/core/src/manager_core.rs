//! The manager core, which owns all components, routes events to them and runs the end of each batch.
//!
//! A batch first queues its events. On `Wakeup`, timers run, committed entries are applied, requests are admitted, the
//! leader reconciles the dirty services, and agents and watchers are notified. This module makes no decisions itself.

mod apply_committed;
mod bootstrap;
mod checkpoints;
mod inspection;
mod migration;
mod own_proposals;
mod pending_proposals;
mod reads;
mod requests;
mod scoped_reads;
mod sessions;
mod shell_notices;

use std::hash::{BuildHasher, Hasher};

use bytes::Bytes;
use prost011::Message as _;
use swarm_model::{Autolock, EventId, Timestamp};

use crate::consensus::{Consensus, RecoverError};
use crate::interface::{Config, Effect, Event, Leadership, RecoveredState};
use crate::leader::{Context, Leader};
use crate::observed::raft_membership::RaftStatus;
use crate::overview::OverviewCache;
use crate::randomness::IdGenerator;
use crate::store::{DecodeError, Operators, RemovedNodes, Store};
use crate::watch::ChangeTracker;
use checkpoints::Checkpoints;
pub use inspection::AppliedState;
use pending_proposals::PendingWrites;
use reads::PendingReads;
use requests::Inbox;
use scoped_reads::ScopeCache;

/// The state machine of a manager. See [`crate::interface`].
pub struct ManagerCore {
    config: Config,
    consensus: Consensus,
    store: Store,
    id_generator: IdGenerator,
    inbox: Inbox,
    pending_writes: PendingWrites,
    pending_reads: PendingReads,
    /// The leader state, which exists only while this manager is the leader.
    leader: Option<Leader>,
    announced_leadership: Option<Leadership>,
    last_term_and_leader: (u64, Option<u64>),
    raft_status: RaftStatus,
    /// The last term in which this manager proposed the migration of old data.
    migration_term: u64,
    /// This and the next three fields are the values that were last sent to the I/O layer.
    sent_removed_nodes: RemovedNodes,
    sent_autolock: Option<Autolock>,
    sent_operators: Operators,
    sent_event_id: Option<EventId>,
    change_tracker: ChangeTracker,
    /// The cached cluster overview, which exists only while clients request it.
    overview: Option<Box<OverviewCache>>,
    scope_cache: ScopeCache,
    checkpoints: Checkpoints,
    /// Whether the manager has stopped permanently, because the disk failed or the log cannot be decoded.
    stopped: bool,
    /// The latest time that the I/O layer passed in. It never decreases, even if the clock steps back.
    now: Timestamp,
}

/// Once this many writes are queued, they are proposed without waiting for earlier writes to be committed.
pub const WRITE_BATCH_THRESHOLD: usize = 128;

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("cannot load the Raft log")]
    Log(#[from] RecoverError),
    #[error("cannot load the cluster state saved on this manager's disk")]
    Checkpoint(#[from] DecodeError),
}

impl ManagerCore {
    /// Starts from the stored state. The only manager of a cluster is its leader when this returns, except that its
    /// first write is still pending.
    ///
    /// If the recovered state is invalid, nothing is changed.
    pub fn new(
        config: Config,
        recovered: RecoveredState,
        now: Timestamp,
        effects: &mut Vec<Effect>,
    ) -> Result<Self, StartError> {
        let store = match &recovered.checkpoint {
            Some(checkpoint) => Store::restore(checkpoint.index, &checkpoint.objects)?,
            None => Store::default(),
        };
        let checkpoints = Checkpoints::new(store.applied_index());
        let consensus = Consensus::recover(&config, recovered, now)?;
        let mut core = Self {
            id_generator: IdGenerator::new(config.seed),
            config,
            consensus,
            store,
            inbox: Inbox::default(),
            pending_writes: PendingWrites::default(),
            pending_reads: PendingReads::default(),
            leader: None,
            announced_leadership: None,
            last_term_and_leader: (0, None),
            raft_status: RaftStatus::default(),
            migration_term: 0,
            sent_removed_nodes: RemovedNodes::default(),
            sent_autolock: None,
            sent_operators: Operators::default(),
            sent_event_id: None,
            change_tracker: ChangeTracker::default(),
            overview: None,
            scope_cache: ScopeCache::default(),
            checkpoints,
            stopped: false,
            now,
        };
        core.process_raft_output(effects);
        core.consensus.campaign_if_alone();
        core.process_raft_output(effects);
        core.announce_leadership(effects);
        core.notify_members(effects);
        core.notify_access_lists(effects);
        core.notify_autolock(effects);
        Ok(core)
    }

    /// Handles one event. The I/O layer passes a whole batch of events, then [`Event::Wakeup`].
    pub fn handle(&mut self, now: Timestamp, event: Event, effects: &mut Vec<Effect>) {
        self.now = self.now.max(now);
        if self.stopped {
            return self.reject_event(event, effects);
        }
        match event {
            Event::Wakeup => self.end_batch(effects),
            Event::Request { id, caller, request } => self.inbox.enqueue(id, caller, request),
            Event::Raft { message } => self.step_raft(&message, Bytes::new()),
            Event::RaftSnapshot { message, state } => self.step_raft(&message, state),
            Event::PeerLost { peer } => self.consensus.peer_lost(peer),
            Event::StepDown => self.consensus.step_down(),
            Event::Persisted { ready_number } => self.consensus.on_persisted(ready_number, effects),
            Event::PersistFailed => self.stop("cannot write to the manager's disk", effects),
            Event::Checkpointed { index } => self.on_checkpointed(index, effects),
            Event::SessionOpened { session, node, registration } => {
                self.session_opened(session, node, registration, effects);
            }
            Event::SessionMessage { session, message } => self.on_session_message(session, message, effects),
            Event::SessionClosed { session } => {
                self.with_leader(effects, |leader, cx| leader.close_session(session, cx));
            }
            Event::MachineClaim { session, node, machine } => {
                self.reply_to_machine_claim(session, node, &machine, effects)
            }
            Event::WorkFinished { id, result } => {
                self.with_leader(effects, |leader, cx| {
                    leader.background.finish(id, result, cx.store, cx.now)
                });
            }
            Event::CertificateExpired { node } => self.certificate_expired(node),
            Event::MemoryReported { node, report } => {
                self.with_leader(effects, |leader, cx| leader.on_memory_report(node, &report, cx));
            }
            Event::CpuReported { node, services } => {
                if let Some(leader) = &mut self.leader {
                    leader.observed.traffic.record_cpu(node, services, self.now);
                }
            }
        }
    }

    /// Draws all further IDs from `seed`. The I/O layer calls this after each [`Effect::Leadership`], because a process
    /// that was restored from a snapshot of its memory would otherwise repeat its IDs.
    pub fn reseed_ids(&mut self, seed: [u8; 32]) {
        self.id_generator = IdGenerator::new(seed);
    }

    /// Returns the latest time for the next [`Event::Wakeup`], or `None` if none is needed before the next event.
    pub fn next_wakeup(&self) -> Option<Timestamp> {
        let leader = self.leader.as_ref().and_then(Leader::next_wakeup);
        self.consensus.next_tick().into_iter().chain(leader).min().filter(|_| !self.stopped)
    }

    /// Whether new writes are queued until the earlier ones are committed or [`WRITE_BATCH_THRESHOLD`] have accumulated.
    pub fn is_batching_writes(&self) -> bool {
        let is_batching = self.consensus.is_committing() && self.inbox.commands.len() < WRITE_BATCH_THRESHOLD;
        self.leader.is_some() && is_batching && !self.stopped
    }

    /// Returns the applied index and a state digest, for tests. Managers at the same index have the same digest.
    pub fn state_fingerprint(&self) -> (u64, u64) {
        let mut hasher = foldhash::fast::FixedState::default().build_hasher();
        for object in self.store.export() {
            hasher.write(&object.key.0);
            hasher.write(&object.value);
        }
        (self.store.applied_index(), hasher.finish())
    }

    fn with_leader<T>(
        &mut self,
        effects: &mut Vec<Effect>,
        operation: impl FnOnce(&mut Leader, &mut Context<'_>) -> T,
    ) -> Option<T> {
        let mut cx =
            Context { store: &self.store, now: self.now, change_tracker: &mut self.change_tracker, effects };
        Some(operation(self.leader.as_mut()?, &mut cx))
    }

    fn end_batch(&mut self, effects: &mut Vec<Effect>) {
        self.consensus.advance_clock(self.now);
        self.process_raft_output(effects);
        self.with_leader(effects, Leader::run_timers);
        self.refresh_raft_status();
        self.retry_reads();
        self.serve_inbox(effects);
        self.reconcile_members();
        self.advance_root_rotation();
        self.advance_encryption();
        self.advance_state_format();
        self.advance_stacks();
        self.schedule_background_work(effects);
        self.apply_autoscaling();
        self.propose_volume_moves();
        self.propose_plan();
        if !self.is_batching_writes() {
            self.consensus.announce_commits();
        }
        self.process_raft_output(effects);
        if self.is_batching_writes() {
            self.consensus.defer_commit_notices();
        }
        self.refresh_raft_status();
        self.serve_reads(effects);
        self.with_leader(effects, Leader::flush);
        self.publish_changes(effects);
        self.notify_audit_events(effects);
        self.notify_members(effects);
        self.notify_autolock(effects);
        self.checkpoint_if_due(effects);
    }

    fn step_raft(&mut self, message: &[u8], state: Bytes) {
        if let Err(error) = self.consensus.step(message, state, self.now) {
            tracing::warn!(%error, "dropped a Raft message from another manager because it could not be processed");
        }
    }

    fn publish_changes(&mut self, effects: &mut Vec<Effect>) {
        let (mut changes, changed) = self.change_tracker.take_changes();
        for overview in self.scope_cache.overviews(self.now).chain([&mut self.overview]) {
            overview.take_if(|overview| overview.is_expired(self.now) || self.leader.is_none());
            if let Some(overview) = overview {
                overview.invalidate(&changed, &changes, &self.store);
            }
        }
        if let Some(leader) = &self.leader {
            let view = leader.view(&self.store, &self.raft_status, self.config.raft_id);
            changes.extend(changed.iter().filter_map(|object| view.object_view(object)));
            effects.extend(
                self.change_tracker
                    .next_publication(changes, self.store.applied_index())
                    .map(Effect::Publish),
            );
        }
    }

    fn notify_audit_events(&mut self, effects: &mut Vec<Effect>) {
        let last = self.store.audit().last_event_id();
        if self.sent_event_id != last {
            self.sent_event_id = last;
            effects.extend(last.map(Effect::AuditAdvanced));
        }
    }

    fn conf_state(&self) -> Bytes {
        Bytes::from(self.consensus.conf_state().encode_to_vec())
    }
}
