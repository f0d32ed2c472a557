//! Keeps a late append rejection from moving a follower's next index below its acknowledged index.
//!
//! raft 0.7.0 lacks this check while it probes a follower; upstream commit 2fbeee5 adds it. Messages keep their order on
//! one connection, but those of a broken connection can arrive after those of the next. The leader would then resend
//! acknowledged entries or, if they are compacted, a snapshot. The follower's response to that snapshot acknowledges
//! nothing new, so the leader would stop replicating to it.

use raft::eraftpb::{Message, MessageType};

use super::Consensus;

impl Consensus {
    /// Returns whether raft-rs may process the message. `rollback` handles a follower that has really lost entries.
    pub(super) fn screen_rejection(&self, message: &mut Message) -> bool {
        let raft = &self.raw_node.raft;
        let is_rejection = message.msg_type() == MessageType::MsgAppendResponse && message.reject;
        if !is_rejection || !self.is_leader() || message.term != raft.term {
            return true;
        }
        let matched = raft.prs().get(message.from).map_or(0, |progress| progress.matched);
        if message.reject_hint < matched {
            // Without a term, raft-rs uses the hint as it is.
            (message.reject_hint, message.log_term) = (matched, 0);
        }
        matched == 0 || message.index > matched
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use raft::eraftpb::ConfState;
    use swarm_model::{NodeId, Timestamp};

    use super::super::encode;
    use super::*;
    use crate::interface::{CheckpointState, Config, Effect, RecoveredState};

    const FOLLOWER: u64 = 2;

    fn member(id: u64) -> Consensus {
        let conf_state = encode(&ConfState { voters: vec![1, FOLLOWER], ..ConfState::default() });
        let checkpoint = Some(CheckpointState { index: 5, term: 3, conf_state, objects: Vec::new() });
        let hard_state = Some(encode(&raft::eraftpb::HardState { term: 3, vote: 0, commit: 5 }));
        let recovered = RecoveredState { checkpoint, hard_state, entries: Vec::new() };
        Consensus::recover(
            &Config::new(NodeId::from_u128(id.into()), id, [7; 32]),
            recovered,
            Timestamp::ZERO,
        )
        .unwrap()
    }

    /// Delivers the messages, completes all writes, and returns the messages that the member sends.
    fn deliver(member: &mut Consensus, messages: Vec<Bytes>) -> Vec<Bytes> {
        for message in messages {
            member.step(&message, Bytes::new(), Timestamp::ZERO).unwrap();
        }
        let mut effects = Vec::new();
        while member.next_apply_batch(&mut effects).is_some() {
            member.on_persisted(u64::MAX, &mut effects);
        }
        let sent = |effect| if let Effect::SendRaft { message, .. } = effect { Some(message) } else { None };
        effects.into_iter().filter_map(sent).collect()
    }

    fn exchange(leader: &mut Consensus, follower: &mut Consensus) {
        leader.raw_node.ping();
        let mut responses = Vec::new();
        for _ in 0..10 {
            responses = deliver(follower, deliver(leader, responses));
        }
        assert!(responses.is_empty());
    }

    fn append(leader: &mut Consensus) -> Vec<Bytes> {
        leader.propose(b"entry".to_vec()).unwrap();
        deliver(leader, Vec::new())
    }

    #[test]
    fn a_late_rejection_neither_resends_acknowledged_entries_nor_needs_a_snapshot() {
        for is_compacted in [false, true] {
            let (mut leader, mut follower) = (member(1), member(FOLLOWER));
            leader.raw_node.raft.become_candidate();
            leader.raw_node.raft.become_leader();
            exchange(&mut leader, &mut follower);

            let (first, second) = (append(&mut leader), append(&mut leader));
            let rejection = deliver(&mut follower, second);
            deliver(&mut leader, deliver(&mut follower, first));
            let acknowledged = follower.last_index();
            assert_eq!(acknowledged + 1, leader.last_index());
            if is_compacted {
                assert_eq!(leader.compact(acknowledged, 0), Some(acknowledged));
            }
            leader.peer_lost(FOLLOWER);
            deliver(&mut leader, rejection);

            assert!(!leader.wants_snapshot());
            let progress = leader.raw_node.raft.prs().get(FOLLOWER).unwrap();
            assert_eq!((progress.matched, progress.next_idx), (acknowledged, acknowledged + 1));
            exchange(&mut leader, &mut follower);
            assert_eq!(follower.last_index(), leader.last_index());
        }
    }
}
