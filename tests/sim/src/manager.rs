//! Simulates a manager's shell around the real manager core, with a disk, a clock and peers that can fail.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use swarm_agent_core as agent;
use swarm_manager_core::ManagerCore;
use swarm_manager_core::interface::{CloseReason, Config, Effect, Event, Leadership, Persist, SessionId};
use swarm_model::{NodeId, Timestamp};

use super::clock::Clock;
use super::disk::{Disk, SurvivingWrites};
use super::mutation::Mutation;
use super::specs;
use super::streams::ToAgent;
use super::world::{SimEvent, World};

/// Events that arrive within this time after the first event are handled as one batch.
const BATCH_WINDOW: Duration = Duration::from_micros(20);
/// The time from the resumption of a paused process until it reads its sockets.
const SOCKET_READ_DELAY: Duration = Duration::from_millis(1);
/// The time until a manager detects a broken connection to a peer.
const PEER_LOSS_DELAY: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub struct Manager {
    pub node: NodeId,
    pub raft_id: u64,
    /// Whether the manager should run: its node has the manager role and a disk.
    pub is_member: bool,
    pub disk: Disk,
    /// Whether the host boots from an old snapshot at the manager's next start.
    pub is_restored: bool,
    /// Changes whenever the manager process starts or exits, so that events for an earlier process are dropped.
    pub incarnation: u32,
    pub process: Option<Box<ManagerProcess>>,
    pub leader_term: Option<u64>,
    pub paused_until: Timestamp,
    /// Whether the process was paused and has not yet read the events that arrived meanwhile.
    has_backlog: bool,
    next_batch_at: Option<Timestamp>,
    /// When the disk finishes its queued writes, which it performs one at a time.
    pub disk_free_at: Timestamp,
    /// The Raft IDs of the peers for which a `PeerLost` event is scheduled.
    pending_losses: BTreeSet<u64>,
    clock_offset_micros: i64,
}

/// The in-memory state of a manager process.
pub struct ManagerProcess {
    pub core: ManagerCore,
    clock: Clock,
    inbox: VecDeque<Event>,
}

impl std::fmt::Debug for ManagerProcess {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Process").finish_non_exhaustive()
    }
}

impl Manager {
    pub fn new(host: usize) -> Self {
        let node = specs::node_id(host);
        Self {
            node,
            raft_id: swarm_manager_core::first_raft_id(node),
            is_member: false,
            disk: Disk::default(),
            is_restored: false,
            incarnation: 0,
            process: None,
            leader_term: None,
            paused_until: Timestamp::ZERO,
            has_backlog: false,
            next_batch_at: None,
            disk_free_at: Timestamp::ZERO,
            pending_losses: BTreeSet::new(),
            clock_offset_micros: 0,
        }
    }
}

impl World {
    pub fn start_manager(&mut self, index: usize) {
        if self.managers[index].process.is_some() || !self.managers[index].is_member {
            return;
        }
        self.jump_clock(index);
        let (skew, drift) =
            (self.managers[index].clock_offset_micros + self.manager_clock_error(index), self.random_drift());
        let seed = self.rngs.get("manager cores").seed();
        let now = self.now;
        self.tamper_disk(index);
        let recovered = match self.managers[index].disk.recover() {
            Ok(recovered) => recovered,
            Err(damage) => return self.fail_manager_start(index, damage),
        };
        let manager = &mut self.managers[index];
        let defaults = Config::new(manager.node, manager.raft_id, seed);
        let may_be_restored = std::mem::take(&mut manager.is_restored);
        let (log, sweep_interval) = (self.scenario.log, self.scenario.sweep_interval);
        let config = Config { log, sweep_interval, may_be_restored, ..defaults };
        let clock = Clock::start(skew, drift, now);
        let mut effects = Vec::new();
        manager.incarnation += 1;
        match ManagerCore::new(config, recovered, clock.local(now), &mut effects) {
            Ok(core) => {
                manager.process = Some(Box::new(ManagerProcess { core, clock, inbox: VecDeque::new() }));
            }
            Err(error) => {
                let cause = std::error::Error::source(&error).map(ToString::to_string).unwrap_or_default();
                return self.fail_check("start", format!("manager {index} cannot start: {error}: {cause}"));
            }
        }
        manager.next_batch_at = None;
        manager.disk_free_at = now;
        manager.pending_losses.clear();
        self.log(&format!("manager {index} starts"));
        self.perform_manager_effects(index, effects);
        self.schedule_manager_wakeup(index);
    }

    /// Resumes a process from a snapshot of its memory. Its connections are broken.
    #[cfg(test)]
    pub fn resume_manager(&mut self, index: usize, process: Option<Box<ManagerProcess>>) {
        // `leader_term` stays unset, so that the checks do not follow the process's outdated view.
        let manager = &mut self.managers[index];
        (manager.process, manager.next_batch_at) = (process, None);
        manager.pending_losses.clear();
        for peer in (0..self.scenario.managers).filter(|peer| *peer != index) {
            self.schedule_peer_loss(index, peer, Duration::from_millis(1));
        }
    }

    /// Sometimes changes the clock's offset, because the wall clock may be set between two processes.
    fn jump_clock(&mut self, index: usize) {
        let skew = self.scenario.max_skew_micros;
        if skew > 0 && self.managers[index].incarnation == 0 || self.rngs.get("clock jumps").per_mille(200) {
            let range = 2 * skew as u64 + 1;
            self.managers[index].clock_offset_micros =
                self.rngs.get("clock jumps").in_range(0..range) as i64 - skew;
        }
    }

    pub fn random_drift(&mut self) -> i64 {
        let drift = self.scenario.max_drift_ppm;
        self.rngs.get("clock drift").in_range(0..2 * drift as u64 + 1) as i64 - drift
    }

    /// Simulates SIGKILL and a power failure at once: only a prefix of the unsynced writes survives.
    pub fn crash_manager(&mut self, index: usize) {
        let rng = self.rngs.get("unsynced writes");
        let surviving = SurvivingWrites {
            appends: rng.in_range(0..1 << 32),
            checkpoint: rng.coin_flip(),
            half_snapshot: rng.coin_flip(),
            half_checkpoint: rng.coin_flip(),
        };
        self.crash_manager_keeping(index, surviving);
    }

    pub fn crash_manager_keeping(&mut self, index: usize, surviving: SurvivingWrites) {
        if self.managers[index].process.is_none() {
            return;
        }
        self.log(&format!("manager {index} crashes"));
        self.managers[index].disk.lose_unsynced(surviving);
        self.handle_manager_exit(index);
    }

    /// Drops the manager's process and breaks its connections.
    fn handle_manager_exit(&mut self, index: usize) {
        let manager = &mut self.managers[index];
        manager.process = None;
        manager.leader_term = None;
        manager.incarnation += 1;
        manager.paused_until = Timestamp::ZERO;
        let broken: Vec<u64> =
            self.streams.iter().filter(|(_, it)| it.manager == index).map(|(id, _)| *id).collect();
        for stream in broken {
            self.queue_to_agent(
                stream,
                ToAgent::Closed(agent::CloseReason::Failed("connection reset".to_owned())),
            );
        }
        for peer in (0..self.managers.len()).filter(|peer| *peer != index) {
            self.schedule_peer_loss(peer, index, Duration::from_millis(1));
        }
        self.fail_pending_requests(index);
    }

    /// Schedules an event that notifies `manager` that its messages to `peer` were lost.
    fn schedule_peer_loss(&mut self, manager: usize, peer: usize, after: Duration) {
        let raft_id = self.managers[peer].raft_id;
        if self.managers[manager].process.is_none() || !self.managers[manager].pending_losses.insert(raft_id)
        {
            return;
        }
        let incarnation = self.managers[manager].incarnation;
        let event = Event::PeerLost { peer: raft_id };
        self.schedule(after, SimEvent::ManagerEvent { manager, incarnation, event });
    }

    pub fn notify_manager(&mut self, index: usize, incarnation: u32, event: Event) {
        if self.managers[index].incarnation != incarnation {
            return;
        }
        if let Event::PeerLost { peer } = event {
            self.managers[index].pending_losses.remove(&peer);
        }
        let Some(process) = &mut self.managers[index].process else { return };
        process.inbox.push_back(event);
        let at = self.now + BATCH_WINDOW;
        self.schedule_manager_batch(index, at);
    }

    /// Passes an event to the manager's core without a delay. The batch ends as usual.
    pub fn notify_manager_at_once(&mut self, index: usize, event: Event) {
        let Some(process) = &mut self.managers[index].process else { return };
        let mut effects = Vec::new();
        process.core.handle(process.clock.local(self.now), event, &mut effects);
        self.perform_manager_effects(index, effects);
        self.schedule_manager_batch(index, self.now + BATCH_WINDOW);
    }

    fn schedule_manager_batch(&mut self, index: usize, at: Timestamp) {
        let manager = &mut self.managers[index];
        if manager.next_batch_at.is_none_or(|planned| planned > at) {
            manager.next_batch_at = Some(at);
            let incarnation = manager.incarnation;
            self.schedule_at(at, SimEvent::ManagerBatch { manager: index, incarnation });
        }
    }

    pub fn run_manager_batch(&mut self, index: usize, incarnation: u32) {
        let now = self.now;
        let manager = &mut self.managers[index];
        if manager.incarnation != incarnation || manager.next_batch_at != Some(now) {
            return;
        }
        manager.next_batch_at = None;
        let paused_until = manager.paused_until;
        if paused_until > now {
            manager.has_backlog = true;
            return self.schedule_manager_batch(index, paused_until);
        }
        // A resumed process handles its expired timers before it reads its sockets.
        let reads = !std::mem::take(&mut self.managers[index].has_backlog);
        let Some(process) = &mut self.managers[index].process else { return };
        let local = process.clock.local(now);
        let mut effects = Vec::new();
        let events = if reads { std::mem::take(&mut process.inbox) } else { VecDeque::new() };
        for event in events.into_iter().chain([Event::Wakeup]) {
            process.core.handle(local, event, &mut effects);
        }
        let appended = appended_indexes(&effects);
        self.perform_manager_effects(index, effects);
        self.schedule_manager_wakeup(index);
        if !reads {
            self.schedule_manager_batch(index, now + SOCKET_READ_DELAY);
        }
        self.check_manager(index);
        self.record_proposals(index, &appended);
        self.check_rollbacks(index);
    }

    /// Fails if a manager repaired a Raft log rollback although no disk was restored, which would hide lost entries.
    fn check_rollbacks(&mut self, index: usize) {
        if !self.scenario.restores
            && self.managers[index].process.as_ref().is_some_and(|it| it.core.log_rollback_count() > 0)
        {
            self.fail_check(
                "rollback",
                format!("manager {index} found a rolled back log, but no disk was restored"),
            );
        }
    }

    fn schedule_manager_wakeup(&mut self, index: usize) {
        let now = self.now;
        let Some(process) = &self.managers[index].process else { return };
        if let Some(due) = process.core.next_wakeup() {
            let at = now + process.clock.until(now, due).max(Duration::from_micros(1));
            self.schedule_manager_batch(index, at);
        }
    }

    fn perform_manager_effects(&mut self, index: usize, effects: Vec<Effect>) {
        let incarnation = self.managers[index].incarnation;
        for effect in effects {
            if self.managers[index].incarnation != incarnation {
                return;
            }
            self.perform_manager_effect(index, effect);
        }
    }

    fn perform_manager_effect(&mut self, index: usize, effect: Effect) {
        let incarnation = self.managers[index].incarnation;
        match effect {
            Effect::Persist(persist) => self.persist(index, persist),
            Effect::Checkpoint(checkpoint) => {
                let done = checkpoint.index;
                let checkpoint = self.tamper_checkpoint(checkpoint.encode());
                let overlaps = self.managers[index].disk.write_checkpoint(checkpoint);
                if overlaps && !self.mutator.is_active(Mutation::SkipCheckpoint) {
                    self.fail_check("checkpoint", format!("manager {index} writes two checkpoints at once"));
                }
                let after = self.rngs.get("disk latency").micros(500..20_000);
                self.schedule(after, SimEvent::CheckpointDone { manager: index, incarnation, index: done });
            }
            Effect::TruncateLog { up_to } => {
                let beyond = self.mutator.offset_if_active(Mutation::TruncateTooMuch, 3);
                self.managers[index].disk.truncate(up_to + beyond);
            }
            Effect::SendRaft { to, message } => self.send_raft(index, to, message),
            Effect::SendSnapshot { to, message, state } => {
                self.send_raft(index, to, swarm_manager_core::interface::embed_snapshot(&message, &state))
            }
            Effect::Reply { id, result } => self.handle_response(index, id, result),
            Effect::Session { session, message } => {
                let message = self.tamper_to_agent(index, session.0, message);
                self.queue_to_agent(session.0, ToAgent::Message(message));
            }
            Effect::CloseSession { session, reason } => self.close_session(session, reason),
            Effect::Publish(publication) => self.handle_publication(index, publication),
            Effect::Leadership(leadership) => self.handle_leadership(index, leadership),
            // The simulator tracks membership itself, and models neither autolock nor the audit trail.
            Effect::Members(_)
            | Effect::RemovedNodes(_)
            | Effect::Autolock(_)
            | Effect::Operators(_)
            | Effect::AuditAdvanced(_) => {}
            Effect::Work(order) => self.perform_work(index, order),
            Effect::Stop { reason } => self.handle_manager_stop(index, &reason),
        }
    }

    fn persist(&mut self, index: usize, persist: Persist) {
        let (incarnation, ready) = (self.managers[index].incarnation, persist.ready_number);
        self.entries_written += persist.entries.len() as u64;
        let persist = self.tamper_persist(persist);
        let manager = &mut self.managers[index];
        if manager.disk.is_full {
            manager.disk.write_failed = true;
            let event = Event::PersistFailed;
            return self
                .schedule(BATCH_WINDOW, SimEvent::ManagerEvent { manager: index, incarnation, event });
        }
        manager.disk.write(persist);
        let slow = self.faults_enabled && self.rngs.get("slow syncs").per_mille(self.scenario.slow_syncs);
        let duration = if slow {
            self.rngs.get("slow syncs").millis(300..3_000)
        } else {
            self.rngs.get("disk latency").micros(100..900)
        };
        let done = self.managers[index].disk_free_at.max(self.now) + duration;
        self.managers[index].disk_free_at = done;
        if self.mutator.is_active(Mutation::AnswerPersistedEarly) {
            let event = Event::Persisted { ready_number: ready };
            self.schedule(BATCH_WINDOW, SimEvent::ManagerEvent { manager: index, incarnation, event });
        }
        let done = done + self.tamper_sync();
        self.schedule_at(done, SimEvent::DiskDone { manager: index, incarnation, ready });
    }

    pub fn finish_disk_write(&mut self, index: usize, incarnation: u32, ready_number: u64) {
        if self.managers[index].incarnation != incarnation {
            return;
        }
        if !self.mutator.is_active(Mutation::SkipSync) {
            self.managers[index].disk.sync(ready_number);
        }
        if !self.mutator.is_active(Mutation::AnswerPersistedEarly) {
            self.notify_manager(index, incarnation, Event::Persisted { ready_number });
        }
    }

    pub fn finish_checkpoint(&mut self, index: usize, incarnation: u32, checkpoint: u64) {
        if self.managers[index].incarnation == incarnation {
            if !self.mutator.is_active(Mutation::SkipCheckpoint) {
                self.managers[index].disk.sync_checkpoint();
            }
            self.notify_manager(index, incarnation, Event::Checkpointed { index: checkpoint });
        }
    }

    fn send_raft(&mut self, from: usize, to: u64, message: Bytes) {
        let Some(peer) = self.manager_by_raft_id(to) else { return };
        if !self.network.delivers_raft(from, peer)
            || self.managers[peer].process.is_none()
            || self.network.should_drop()
        {
            return self.schedule_peer_loss(from, peer, PEER_LOSS_DELAY);
        }
        let Some(message) = self.tamper_raft(message) else { return };
        let copies = if self.network.should_duplicate() { 2 } else { 1 };
        for _ in 0..copies {
            let incarnation = self.managers[peer].incarnation;
            let at = self.network.arrival_time(from, peer, self.now);
            let event = Event::Raft { message: message.clone() };
            self.schedule_at(at, SimEvent::ManagerEvent { manager: peer, incarnation, event });
        }
    }

    fn close_session(&mut self, session: SessionId, reason: CloseReason) {
        let closed = match &reason {
            CloseReason::NotLeader { leader } => {
                let leader = leader.and_then(|id| self.manager_by_raft_id(id)).map(specs::address);
                agent::CloseReason::NotLeader { leader }
            }
            CloseReason::Removed { .. } => agent::CloseReason::Removed,
            CloseReason::Left(_) => agent::CloseReason::Left,
            CloseReason::UnknownNode(_)
            | CloseReason::Superseded(_)
            | CloseReason::RoleChanged(_)
            | CloseReason::HeartbeatTimeout(_)
            | CloseReason::Claim(_)
            | CloseReason::Stopped => agent::CloseReason::Failed(reason.to_string()),
        };
        if let Some(stream) = self.streams.get_mut(&session.0) {
            stream.to_manager.is_closed = true;
        }
        self.queue_to_agent(session.0, ToAgent::Closed(closed));
    }

    fn handle_leadership(&mut self, index: usize, leadership: Leadership) {
        self.log(&format!("manager {index}: {leadership:?}"));
        self.managers[index].leader_term = None;
        if let Some(process) = &mut self.managers[index].process {
            process.core.reseed_ids(self.rngs.get("IDs").seed());
        }
        if let Leadership::Leader { term } = leadership {
            self.managers[index].leader_term = Some(term);
            let process = (index, self.managers[index].incarnation);
            let other = *self.leaders.entry(term).or_insert(process);
            if other != process {
                let text = format!(
                    "manager {index} leads term {term}, as manager {} did in another process",
                    other.0
                );
                self.fail_check("one leader", text);
            }
            let core = self.managers[index].process.as_ref();
            let nodes = core.into_iter().flat_map(|process| process.core.applied_state().nodes());
            let away = nodes.filter(|node| node.downtime.is_some()).map(|node| node.id).collect();
            self.checks.leader_view.start_term(term, away);
            self.watch_leader(index);
        }
    }

    fn handle_manager_stop(&mut self, index: usize, reason: &str) {
        self.log(&format!("manager {index} stops: {reason}"));
        if !std::mem::take(&mut self.managers[index].disk.write_failed) {
            self.fail_check("stop", format!("manager {index} stopped: {reason}"));
        }
        self.crash_manager(index);
        let after = self.rngs.get("manager restarts").millis(100..2_000);
        self.schedule(after, SimEvent::StartManager { manager: index });
    }
}

fn appended_indexes(effects: &[Effect]) -> Vec<u64> {
    let writes = effects.iter().filter_map(|effect| match effect {
        Effect::Persist(persist) => Some(&persist.entries),
        _ => None,
    });
    writes.flatten().map(|entry| entry.index).collect()
}
