//! The Raft node: raft-rs, driven by our clock, random generator and disk protocol.
//!
//! Each `Ready` is handled asynchronously: data that must be durable is emitted as `Effect::Persist`. A leader sends
//! its messages immediately, a follower only after `Persisted`. The caller owns the state machine and fetches
//! [`ApplyBatch`]es until none is left. Membership changes are applied here but authorized elsewhere.

mod disk;
mod election;
mod log;
mod members;
mod message;
mod peer_formats;
mod proposals;
mod rollback;
mod stale_rejections;
mod vote_guard;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use prost011::Message as _;
use raft::eraftpb::{
    ConfChange, ConfChangeSingle, ConfChangeV2, ConfState, Entry, EntryType, HardState, Message, MessageType,
};
use raft::{RawNode, SnapshotStatus, StateRole};
use rand::Rng;
use swarm_model::Timestamp;

use crate::interface::{CheckpointState, Config, Effect, LogEntry, RecoveredState};
use crate::randomness::{self, RngStream};
use crate::store::StateCapture;
use disk::PendingReady;
use election::Election;
use log::Log;
use message::ReceivedSnapshot;
use rollback::ScreenResult;
use vote_guard::VoteGuard;

pub(crate) use log::RecoverError;
pub(crate) use message::MessageError;
pub(crate) use proposals::ProposeError;

/// Heartbeats are sent every second tick (60 ms), and elections start after 20 to 40 ticks (0.6 to 1.2 s). A killed
/// leader is detected much earlier by its closed connection, while a briefly overloaded leader stays in office.
const HEARTBEAT_TICKS: usize = 2;
const ELECTION_TICKS: usize = 20;
/// The size limit of an append message: large enough for throughput, small enough not to delay heartbeats.
const MAX_MESSAGE_BYTES: usize = 1 << 20;
/// The maximum number of unacknowledged append messages per follower.
const MAX_INFLIGHT_APPENDS: usize = 1_024;
/// The limit for uncommitted entries, above which proposals are rejected. 64 MiB is about 100,000 task creations.
const MAX_UNCOMMITTED_BYTES: u64 = 64 << 20;
const MAX_APPLY_BYTES: u64 = 16 << 20;
/// Limits the ticks replayed after a process pause, so that no election starts while a heartbeat is queued.
const MAX_TICKS_AT_ONCE: u32 = 2;

/// The work that one raft-rs `Ready` gives to the state machine, to be done in field order.
#[derive(Debug, Default)]
pub(crate) struct ApplyBatch {
    /// A received snapshot that replaces the whole state.
    pub snapshot: Option<CheckpointState>,
    pub committed: Vec<CommittedEntry>,
    /// The confirmed ReadIndex requests, as (request ID, log index that must be applied before the read).
    pub confirmed_reads: Vec<(u64, u64)>,
}

/// A committed entry. Raft's own entries have no data.
#[derive(Debug)]
pub(crate) struct CommittedEntry {
    pub index: u64,
    pub data: Vec<u8>,
    /// The ID that [`Consensus::propose`] returned, if this process proposed the entry.
    pub proposal_number: Option<u64>,
}

pub(crate) struct Consensus {
    raw_node: RawNode<Log>,
    election: Election,
    tick_interval: Duration,
    next_tick: Timestamp,
    pending_readies: VecDeque<PendingReady>,
    /// A random value that tells this process's proposals from those of an earlier process with the same Raft ID.
    incarnation: u64,
    proposal_count: u64,
    read_count: u64,
    /// The time of the last message from each peer. A peer is removed when its connection breaks.
    last_contact: BTreeMap<u64, Timestamp>,
    /// The peers whose last response did not state their format.
    older_peers: BTreeSet<u64>,
    has_unsent_entries: bool,
    /// The commit index last sent to the followers, while commit notifications are deferred. Otherwise `None`.
    announced_commit: Option<u64>,
    /// The contents of the leader's snapshot that raft-rs is about to return in a `Ready`.
    received_snapshot: Option<ReceivedSnapshot>,
    vote_guard: VoteGuard,
    /// How often a message showed that this member or its leader has lost part of its log.
    log_rollback_count: u64,
    /// The last term whose leader was ignored because its log contradicts committed entries.
    contradicted_term: u64,
}

impl Consensus {
    /// Recovers from the stored state. Without any, the node waits to be bootstrapped or added by a leader.
    pub fn recover(config: &Config, recovered: RecoveredState, now: Timestamp) -> Result<Self, RecoverError> {
        let log = Log::recover(recovered)?;
        let applied = log.checkpoint_index();
        let raw_node = RawNode::new(&raft_config(config.raft_id, applied), log, &discarding_logger())
            .map_err(RecoverError::Raft)?;
        let mut consensus = Self {
            raw_node,
            election: Election::new(config.seed),
            tick_interval: config.tick_interval,
            next_tick: now + config.tick_interval,
            pending_readies: VecDeque::new(),
            incarnation: randomness::derive_rng(config.seed, RngStream::Incarnation).next_u64(),
            proposal_count: 0,
            read_count: 0,
            last_contact: BTreeMap::new(),
            older_peers: BTreeSet::new(),
            has_unsent_entries: false,
            announced_commit: None,
            received_snapshot: None,
            vote_guard: VoteGuard::new(config.may_be_restored, now),
            log_rollback_count: 0,
            contradicted_term: 0,
        };
        consensus.election.override_timeout(&mut consensus.raw_node);
        Ok(consensus)
    }

    /// Returns a new cluster's log, to be persisted first: one committed entry that makes `raft_id` the only member.
    pub fn bootstrap_log(raft_id: u64) -> RecoveredState {
        let change = ConfChange { node_id: raft_id, ..ConfChange::default() };
        let entry = Entry {
            entry_type: EntryType::EntryConfChange as i32,
            term: 1,
            index: 1,
            data: change.encode_to_vec(),
            ..Entry::default()
        };
        let hard_state = HardState { term: 1, vote: 0, commit: 1 };
        RecoveredState {
            checkpoint: None,
            hard_state: Some(encode(&hard_state)),
            entries: vec![LogEntry { index: 1, term: 1, data: encode(&entry) }],
        }
    }

    /// Whether this node has a Raft membership or any log entry.
    pub fn is_initialised(&self) -> bool {
        !self.raw_node.store().conf_state().voters.is_empty() || self.raw_node.raft.raft_log.last_index() > 0
    }

    /// Starts an election if this is the only voter, which need not wait for an election timeout.
    pub fn campaign_if_alone(&mut self) {
        if self.is_sole_voter() && self.raw_node.raft.state != StateRole::Leader {
            self.campaign();
        }
    }

    /// Whether a received snapshot has replaced the log but is not durable yet. A campaign at that time makes raft-rs
    /// panic, because it reads unapplied entries that no longer exist.
    fn is_installing_snapshot(&self) -> bool {
        self.raw_node.raft.raft_log.applied < self.raw_node.store().truncated_index()
    }

    fn campaign(&mut self) {
        if self.is_installing_snapshot() || !self.may_lead() {
            return;
        }
        // A learner or a removed member must not request votes.
        if !self.raw_node.raft.promotable() {
            return;
        }
        // This fails only if the node is not allowed to campaign, so the error can be ignored.
        let _ = self.raw_node.campaign();
        self.election.override_timeout(&mut self.raw_node);
    }

    fn is_sole_voter(&self) -> bool {
        let conf = self.raw_node.store().conf_state();
        conf.voters == [self.raw_node.raft.id] && conf.voters_outgoing.is_empty()
    }

    pub fn term(&self) -> u64 {
        self.raw_node.raft.term
    }

    pub fn last_index(&self) -> u64 {
        self.raw_node.raft.raft_log.last_index()
    }

    pub fn leader(&self) -> Option<u64> {
        Some(self.raw_node.raft.leader_id).filter(|id| *id != 0)
    }

    pub fn is_leader(&self) -> bool {
        self.raw_node.raft.state == StateRole::Leader
    }

    /// Whether this member is the leader and has applied all entries that were committed before its term.
    pub fn is_ready_leader(&self) -> bool {
        self.is_leader() && self.raw_node.raft.apply_to_current_term()
    }

    pub fn conf_state(&self) -> &ConfState {
        self.raw_node.store().conf_state()
    }

    /// Returns when [`Consensus::advance_clock`] is due, or `None` if there is no other member and no tick is needed.
    pub fn next_tick(&self) -> Option<Timestamp> {
        let idle = self.is_sole_voter() && self.conf_state().learners.is_empty() && self.is_leader();
        (!idle && self.is_initialised()).then_some(self.next_tick)
    }

    pub fn advance_clock(&mut self, now: Timestamp) {
        if self.vote_guard.end_probation_if_due(now) {
            self.campaign_if_alone();
        }
        for _ in 0..MAX_TICKS_AT_ONCE {
            if self.next_tick > now {
                return;
            }
            self.next_tick = self.next_tick + self.tick_interval;
            // Skip the tick for a sole voter that may not lead yet, because it would elect itself without any vote.
            if !self.is_installing_snapshot()
                && (!self.is_sole_voter() || self.is_leader() || self.may_lead())
            {
                self.raw_node.tick();
            }
            self.election.override_timeout(&mut self.raw_node);
            self.tick_early_election();
        }
        self.next_tick = self.next_tick.max(now + self.tick_interval);
    }

    /// Processes a peer's message. `state` is the snapshot data if it was sent separately from the message. The bytes
    /// are validated first, because raft-rs panics on unknown enum values.
    pub fn step(&mut self, bytes: &[u8], state: Bytes, now: Timestamp) -> Result<(), MessageError> {
        let (mut message, received) = message::decode(bytes, state, self.raw_node.raft.id)?;
        self.record_contact(&message, now);
        self.record_peer_format(&message);
        if message.msg_type() == MessageType::MsgTimeoutNow && self.is_installing_snapshot() {
            return Ok(());
        }
        if self.is_from_lost_leader(&message) {
            return Ok(());
        }
        let screened = self.screen_for_rollback(&mut message);
        if screened == ScreenResult::Drop
            || !self.screen_rejection(&mut message)
            || !self.screen_for_election(&message)
        {
            self.election.override_timeout(&mut self.raw_node);
            return Ok(());
        }
        self.campaign_if_ahead(&message);
        let heartbeat = (message.msg_type() == MessageType::MsgHeartbeat
            && screened == ScreenResult::Unchanged)
            .then_some((message.from, message.commit));
        self.raw_node.step(message).map_err(MessageError::Rejected)?;
        if let Some(received) = received {
            self.store_pending_snapshot(received);
        }
        if let Some((leader, leader_commit)) = heartbeat {
            self.resend_append_response(leader, leader_commit);
        }
        self.election.override_timeout(&mut self.raw_node);
        Ok(())
    }

    fn store_pending_snapshot(&mut self, received: ReceivedSnapshot) {
        let pending = self.raw_node.raft.raft_log.unstable.snapshot.as_ref();
        let index = pending.and_then(|snapshot| snapshot.metadata.as_ref()).map(|metadata| metadata.index);
        if index == Some(received.index) {
            self.received_snapshot = Some(received);
        }
    }

    /// Repeats an append response if the leader's heartbeat shows that one was lost. The leader does not probe again
    /// while it considers a snapshot to be in transit.
    fn resend_append_response(&mut self, leader: u64, leader_commit: u64) {
        let raft = &mut self.raw_node.raft;
        let durable_commit = raft.raft_log.persisted.min(raft.raft_log.committed);
        if raft.leader_id == leader && leader_commit < durable_commit {
            let (from, term) = (raft.id, raft.term);
            let mut response =
                Message { from, to: leader, term, index: durable_commit, ..Message::default() };
            response.set_msg_type(MessageType::MsgAppendResponse);
            response.commit = raft.raft_log.committed;
            raft.msgs.push(response);
        }
    }

    /// Handles a broken connection to a member. If that member was the leader, starts an early election.
    pub fn peer_lost(&mut self, peer: u64) {
        self.last_contact.remove(&peer);
        self.raw_node.report_unreachable(peer);
        self.raw_node.report_snapshot(peer, SnapshotStatus::Failure);
        if self.leader() == Some(peer) && !self.is_leader() {
            self.start_early_election(peer);
        }
    }

    /// Transfers leadership to the active voter with the longest matching log.
    pub fn step_down(&mut self) {
        let id = self.raw_node.raft.id;
        let voters = &self.conf_state().voters;
        let best = self
            .raw_node
            .raft
            .prs()
            .iter()
            .filter(|(peer, progress)| **peer != id && voters.contains(peer) && progress.recent_active)
            .map(|(peer, progress)| (progress.matched, *peer))
            .max();
        if let (true, Some((_, peer))) = (self.is_leader(), best) {
            self.raw_node.transfer_leader(peer);
        }
    }

    /// Starts a ReadIndex request. The returned ID appears in [`ApplyBatch::confirmed_reads`] once confirmed.
    pub fn start_read(&mut self) -> u64 {
        self.read_count += 1;
        self.raw_node.read_index([self.incarnation.to_be_bytes(), self.read_count.to_be_bytes()].concat());
        self.read_count
    }

    /// Returns the next work for the state machine, or `None` if there is none until the next event.
    pub fn next_apply_batch(&mut self, effects: &mut Vec<Effect>) -> Option<ApplyBatch> {
        self.send_proposals();
        if !self.raw_node.has_ready() {
            return None;
        }
        let mut ready = self.raw_node.ready();
        let mut batch = ApplyBatch::default();
        self.send_all(ready.take_messages(), effects);
        let persist = self.prepare_persist(&mut ready, &mut batch);
        // Heartbeat responses need no durable state. If they waited for the disk, a slow manager would count as down.
        let (heartbeat_responses, messages) = ready
            .take_persisted_messages()
            .into_iter()
            .partition(|message| message.msg_type == MessageType::MsgHeartbeatResponse as i32);
        self.send_all(heartbeat_responses, effects);
        let in_flight = PendingReady {
            number: ready.number(),
            needs_disk: persist.is_some(),
            messages: without_snapshots(messages),
            snapshot_index: batch.snapshot.as_ref().map(|state| state.index),
        };
        batch.confirmed_reads = (ready.take_read_states().into_iter())
            .filter_map(|read| Some((self.own_request_number(&read.request_ctx)?, read.index)))
            .collect();
        let committed = ready.take_committed_entries();
        self.raw_node.advance_append_async(ready);
        effects.extend(persist.map(Effect::Persist));
        self.pending_readies.push_back(in_flight);
        self.complete_readies(0, effects);
        batch.committed = committed.into_iter().map(|entry| self.commit_entry(entry)).collect();
        if let Some(last) = batch.committed.last() {
            self.raw_node.advance_apply_to(last.index);
        }
        Some(batch)
    }

    fn send_all(&mut self, messages: Vec<Message>, effects: &mut Vec<Effect>) {
        for mut message in messages {
            self.add_rollback_fields(&mut message);
            let to = message.to;
            if message.msg_type != MessageType::MsgSnapshot as i32 {
                effects.push(raft_effect(message));
                continue;
            }
            let snapshot = message.snapshot.as_ref().and_then(|snapshot| snapshot.metadata.as_ref());
            let state = snapshot.and_then(|it| self.raw_node.mut_store().take_offered_state(it.index));
            match state {
                Some(state) => {
                    effects.push(Effect::SendSnapshot { to, message: encode(&message), state });
                }
                None => self.raw_node.report_snapshot(to, SnapshotStatus::Failure),
            }
        }
    }

    /// Applies the entry if it is a membership change. Other entries are passed on to the state machine.
    fn commit_entry(&mut self, entry: Entry) -> CommittedEntry {
        let data = match EntryType::from_i32(entry.entry_type) {
            Some(EntryType::EntryNormal) | None => entry.data,
            Some(EntryType::EntryConfChange) => {
                self.change_membership(ConfChange::decode(&*entry.data).map(as_v2).ok());
                Vec::new()
            }
            Some(EntryType::EntryConfChangeV2) => {
                self.change_membership(ConfChangeV2::decode(&*entry.data).ok());
                Vec::new()
            }
        };
        CommittedEntry { index: entry.index, data, proposal_number: self.own_request_number(&entry.context) }
    }

    fn change_membership(&mut self, change: Option<ConfChangeV2>) {
        // Every member ignores an undecodable or invalid change in the same way.
        if let Some(Ok(conf_state)) = change.map(|change| self.raw_node.apply_conf_change(&change)) {
            self.raw_node.mut_store().set_conf_state(conf_state);
            self.membership_changed();
        }
    }

    pub fn wants_snapshot(&self) -> bool {
        self.raw_node.store().wants_snapshot()
    }

    pub fn offer_snapshot(&mut self, state: StateCapture) {
        self.raw_node.mut_store().offer_snapshot(state);
    }

    pub fn withdraw_snapshot(&mut self) {
        self.raw_node.mut_store().withdraw_snapshot();
    }

    /// Returns the term of an applied entry.
    pub fn term_at(&self, index: u64) -> u64 {
        self.raw_node.store().term_at(index).unwrap_or_default()
    }

    /// Drops the entries that a durable checkpoint covers, except for a tail that serves slow followers.
    pub fn compact(&mut self, checkpoint: u64, keep: usize) -> Option<u64> {
        self.raw_node.mut_store().compact(checkpoint, keep)
    }
}

fn raft_config(id: u64, applied: u64) -> raft::Config {
    raft::Config {
        id,
        applied,
        election_tick: ELECTION_TICKS,
        heartbeat_tick: HEARTBEAT_TICKS,
        max_size_per_msg: MAX_MESSAGE_BYTES as u64,
        max_inflight_msgs: MAX_INFLIGHT_APPENDS,
        check_quorum: true,
        pre_vote: true,
        max_uncommitted_size: MAX_UNCOMMITTED_BYTES,
        max_committed_size_per_ready: MAX_APPLY_BYTES,
        ..raft::Config::default()
    }
}

fn as_v2(change: ConfChange) -> ConfChangeV2 {
    let single = ConfChangeSingle { change_type: change.change_type, node_id: change.node_id };
    ConfChangeV2 { changes: vec![single], context: change.context, ..ConfChangeV2::default() }
}

/// Returns the `slog` logger that raft-rs requires. It discards all output; the manager logs important events.
fn discarding_logger() -> slog::Logger {
    slog::Logger::root(slog::Discard, slog::o!())
}

fn encode(message: &impl prost011::Message) -> Bytes {
    Bytes::from(message.encode_to_vec())
}

/// Drops snapshot messages, which a former leader must not send. The new leader sends its own snapshot.
fn without_snapshots(mut messages: Vec<Message>) -> Vec<Message> {
    messages.retain(|message| message.msg_type != MessageType::MsgSnapshot as i32);
    messages
}

fn send(messages: Vec<Message>, effects: &mut Vec<Effect>) {
    effects.extend(messages.into_iter().map(raft_effect));
}

fn raft_effect(mut message: Message) -> Effect {
    peer_formats::add_own_format(&mut message);
    Effect::SendRaft { to: message.to, message: encode(&message) }
}
