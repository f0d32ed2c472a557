//! Tells a leader which state format its followers support, without any help from their agents.
//!
//! A follower puts its format into the `priority` of its responses. raft-rs reads that field only in vote requests.

use raft::eraftpb::{Message, MessageType};
use swarm_model::{PREVIOUS_FORMAT, STATE_FORMAT, Timestamp};

use super::Consensus;

fn is_response(message: &Message) -> bool {
    matches!(message.msg_type(), MessageType::MsgHeartbeatResponse | MessageType::MsgAppendResponse)
}

pub(super) fn add_own_format(message: &mut Message) {
    if is_response(message) {
        message.priority = STATE_FORMAT.into();
    }
}

impl Consensus {
    pub(super) fn record_peer_format(&mut self, message: &Message) {
        if !is_response(message) || self.raw_node.raft.prs().get(message.from).is_none() {
            return;
        }
        if message.priority < PREVIOUS_FORMAT.into() {
            self.older_peers.insert(message.from);
        } else {
            self.older_peers.remove(&message.from);
        }
    }

    /// Returns a reachable voter that may not support [`PREVIOUS_FORMAT`].
    pub fn older_voter(&self, now: Timestamp) -> Option<u64> {
        let (voters, reachable) = (self.membership().voters, self.reachable_members(now));
        self.older_peers.iter().copied().find(|it| voters.contains(it) && reachable.contains(it))
    }
}
