//! Processes the output of Raft: committed entries, snapshots and confirmed reads. Also detects leadership changes.

use crate::admission;
use crate::consensus::{ApplyBatch, CommittedEntry};
use crate::interface::{CheckpointState, CloseReason, Effect, Leadership};
use crate::leader::Leader;
use crate::manager_core::ManagerCore;
use crate::manager_core::pending_proposals::ProposalOrigin;
use crate::store::{AppliedEntry, Payload, Store};
use crate::views::ApiError;

impl ManagerCore {
    pub(super) fn process_raft_output(&mut self, effects: &mut Vec<Effect>) {
        while let Some(batch) = self.consensus.next_apply_batch(effects) {
            self.apply_batch(batch, effects);
            self.offer_snapshot();
            if self.stopped {
                return;
            }
            self.migrate_old_data();
        }
        self.update_leadership(effects);
    }

    fn apply_batch(&mut self, batch: ApplyBatch, effects: &mut Vec<Effect>) {
        if let Some(state) = batch.snapshot {
            self.install_snapshot(&state, effects);
        }
        for entry in batch.committed {
            self.apply_entry(entry, effects);
            if self.stopped {
                return;
            }
        }
        for (read, index) in batch.confirmed_reads {
            self.pending_reads.confirm(read, index);
        }
    }

    fn install_snapshot(&mut self, state: &CheckpointState, effects: &mut Vec<Effect>) {
        match Store::restore(state.index, &state.objects) {
            Ok(store) => self.store = store,
            Err(error) => {
                tracing::error!(
                    error = &error as &dyn std::error::Error,
                    "cannot read the cluster state (Raft snapshot) sent by the leader"
                );
                return self.stop(
                    "cannot read the cluster state (Raft snapshot) sent by the leader: this manager is \
                     older than the leader; upgrade swarmd",
                    effects,
                );
            }
        }
        self.notify_access_lists(effects);
        self.checkpoints.reset_to_snapshot(state.index);
    }

    fn apply_entry(&mut self, entry: CommittedEntry, effects: &mut Vec<Effect>) {
        self.checkpoints.add_applied_bytes(entry.data.len());
        if entry.data.is_empty() {
            return self.store.skip_to(entry.index);
        }
        let payload = match Payload::decode(&entry.data) {
            Ok(payload) => payload,
            Err(error) => {
                tracing::error!(
                    error = &error as &dyn std::error::Error,
                    raft.index = entry.index,
                    "cannot read a committed Raft log entry"
                );
                return self.stop(
                    "cannot read a committed Raft log entry: this manager is older than the leader; \
                     upgrade swarmd",
                    effects,
                );
            }
        };
        let (format, clock) = (self.store.state_format(), self.store.clock());
        let applied = self.store.apply(entry.index, payload);
        if let Some(leader) = self.leader.as_mut().filter(|_| self.store.clock() < clock) {
            // The store's clock moved back, so reconcile all services: their timers were computed from the wrong time.
            leader.schedule_sweep(self.now);
        }
        if self.store.state_format() != format {
            // Checkpoint now, so that an older release sees the new state format on disk and refuses to start.
            self.checkpoints.force_next();
        }
        self.notify_access_lists(effects);
        self.with_leader(effects, |leader, cx| {
            applied.changes.iter().for_each(|it| leader.handle_change(it, cx))
        });
        if let Some(proposer) = entry.proposal_number.and_then(|proposal| self.pending_writes.take(proposal))
        {
            self.complete_proposal(proposer, applied, effects);
        }
    }

    fn complete_proposal(
        &mut self,
        proposer: ProposalOrigin,
        applied: AppliedEntry,
        effects: &mut Vec<Effect>,
    ) {
        match proposer {
            ProposalOrigin::Request { id, subject, claims, scope } => {
                self.pending_writes.claims.release(&claims);
                let result = match applied.errors.into_iter().next() {
                    Some((_, error)) => Err(admission::conflict_error(error, &subject)),
                    None => self.build_response(&subject, scope.as_ref()),
                };
                effects.push(Effect::Reply { id, result });
            }
            // The leader's own proposals need no error handling: its next check proposes them again if needed.
            ProposalOrigin::Internal { claims } => self.pending_writes.claims.release(&claims),
            ProposalOrigin::Plan => {
                if let Some(leader) = &mut self.leader {
                    leader.planner.plan_applied(&applied.errors, &leader.observed, &self.store);
                }
            }
            ProposalOrigin::Demotion => self.raft_status.removal_pending = false,
        }
    }

    /// Creates the leader state once all entries from earlier terms are applied, and drops it on leadership loss.
    fn update_leadership(&mut self, effects: &mut Vec<Effect>) {
        let term = self.consensus.term();
        let leads = self.consensus.is_ready_leader() && self.store.pending_migration().is_none();
        if self.leader.as_ref().is_some_and(|leader| !leads || leader.term() != term) {
            self.end_leadership(effects);
        }
        if leads && self.leader.is_none() {
            tracing::info!(raft.term = term, "this manager is now the leader");
            self.leader = Some(Leader::new(term, &self.store, &self.config, self.now));
            self.raft_status.removal_pending = false;
        }
        if !self.consensus.is_leader() {
            self.fail_pending_writes(effects);
        }
        let term_and_leader = (term, self.consensus.leader());
        if self.last_term_and_leader != term_and_leader {
            self.last_term_and_leader = term_and_leader;
            if !leads {
                self.fail_pending_reads(effects);
            }
        }
        self.announce_leadership(effects);
    }

    fn end_leadership(&mut self, effects: &mut Vec<Effect>) {
        let Some(leader) = self.leader.take() else { return };
        self.consensus.withdraw_snapshot();
        tracing::info!(raft.term = leader.term(), "this manager is no longer the leader");
        let reason = CloseReason::NotLeader { leader: self.consensus.leader() };
        effects.extend(
            leader.sessions().map(|session| Effect::CloseSession { session, reason: reason.clone() }),
        );
        self.fail_pending(effects);
    }

    fn fail_pending(&mut self, effects: &mut Vec<Effect>) {
        self.fail_pending_writes(effects);
        self.fail_pending_reads(effects);
    }

    /// Fails the pending writes with an unknown outcome, because the next leader may or may not commit them.
    fn fail_pending_writes(&mut self, effects: &mut Vec<Effect>) {
        for proposer in self.pending_writes.take_all() {
            if let ProposalOrigin::Request { id, .. } = proposer {
                effects.push(Effect::Reply { id, result: Err(ApiError::outcome_unknown()) });
            }
        }
    }

    /// Fails the pending reads, which the client can retry.
    fn fail_pending_reads(&mut self, effects: &mut Vec<Effect>) {
        let leader = self.consensus.leader();
        for id in self.pending_reads.take_all() {
            effects.push(Effect::Reply { id, result: Err(ApiError::NotLeader { leader }) });
        }
    }

    pub(super) fn announce_leadership(&mut self, effects: &mut Vec<Effect>) {
        let current = match &self.leader {
            Some(leader) => Leadership::Leader { term: leader.term() },
            None => Leadership::Follower {
                leader: self.consensus.leader().filter(|id| *id != self.config.raft_id),
            },
        };
        if self.announced_leadership != Some(current) {
            self.announced_leadership = Some(current);
            effects.push(Effect::Leadership(current));
        }
    }

    /// Stops the manager's state machine permanently after a fatal error, and fails all pending requests.
    pub(super) fn stop(&mut self, reason: &str, effects: &mut Vec<Effect>) {
        self.stopped = true;
        self.leader = None;
        self.fail_pending(effects);
        self.reject_inbox(&super::requests::stopped_error(), effects);
        effects.push(Effect::Stop { reason: reason.to_owned() });
    }
}
