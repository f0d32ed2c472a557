//! Detects and repairs a member whose disk, or disk and memory, went back to a snapshot.
//!
//! Raft assumes that a member keeps what it has acknowledged, and that an index and a term identify an entry. A restored follower
//! breaks the first assumption. A leader that is restored with its memory breaks the second, because it writes new entries at
//! positions that it has used before.
//!
//! The leader therefore adds these fields, which raft-rs ignores:
//!
//! | Message | Field | Value |
//! | --- | --- | --- |
//! | Heartbeat | `index`, `log_term` | The last entry that the follower acknowledged; term 0 if the entry was compacted. |
//! | Heartbeat, append | `reject_hint` | The digest of the entry at `index`; 0 if the entry was compacted. |
//! | Append | `commit_term` | The term of the entry at `commit`. |

use raft::eraftpb::{Entry, Message, MessageType};
use raft::{INVALID_ID, Progress};

use super::vote_guard::LogPosition;
use super::{Consensus, MAX_INFLIGHT_APPENDS};

/// The context of an append rejection that makes the leader reset the follower's acknowledged index.
const ROLLED_BACK_CONTEXT: &[u8] = b"rolled back";
/// A digest covers this many bytes at each end of an entry. The start has a timestamp, so entries differ there.
const DIGEST_SAMPLE_BYTES: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ScreenResult {
    Unchanged,
    /// The message was changed so that raft-rs can process it.
    Corrected,
    Drop,
}

/// Identifies an entry of the leader's log. A term or digest of 0 means unknown.
#[derive(Debug, Clone, Copy)]
struct EntryId {
    index: u64,
    term: u64,
    digest: u64,
}

impl EntryId {
    /// Returns the ID of the entry that a heartbeat or an append refers to.
    fn from_message(message: &Message) -> Self {
        Self { index: message.index, term: message.log_term, digest: message.reject_hint }
    }

    fn from_entry(entry: &Entry) -> Self {
        Self { index: entry.index, term: entry.term, digest: entry_digest(entry) }
    }
}

/// Hashes an entry with FNV-1a, so that all releases and platforms agree. The result is never 0.
fn entry_digest(entry: &Entry) -> u64 {
    let (data, length) = (&entry.data, (entry.data.len() as u64).to_be_bytes());
    let (head, tail) = (
        &data[..data.len().min(DIGEST_SAMPLE_BYTES)],
        &data[data.len().saturating_sub(DIGEST_SAMPLE_BYTES)..],
    );
    let bytes = length.iter().chain(head).chain(tail);
    bytes
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
        .max(1)
}

impl Consensus {
    pub fn log_rollback_count(&self) -> u64 {
        self.log_rollback_count
    }

    /// Adds the entry IDs that let a follower detect a restored log to an outgoing heartbeat or append.
    pub(super) fn add_rollback_fields(&self, message: &mut Message) {
        let raft = &self.raw_node.raft;
        if !self.is_leader() || message.term != raft.term {
            return;
        }
        let term_at = |index| raft.raft_log.term(index).unwrap_or_default();
        match message.msg_type() {
            MessageType::MsgHeartbeat => {
                message.index =
                    raft.prs().get(message.to).map_or(message.commit, |progress| progress.matched);
                message.log_term = term_at(message.index);
                // The follower's progress may have been reset since the heartbeat was queued.
                message.commit = message.commit.min(message.index);
            }
            MessageType::MsgAppend => message.commit_term = term_at(message.commit),
            _ => return,
        }
        message.reject_hint = self.entry(message.index).map_or(0, entry_digest);
    }

    /// Checks a message for signs of a restored log. Without this, raft-rs could panic or commit wrong entries.
    pub(super) fn screen_for_rollback(&mut self, message: &mut Message) -> ScreenResult {
        let term = self.raw_node.raft.term;
        let is_for_leader = self.is_leader() && message.term == term;
        match message.msg_type() {
            MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse if is_for_leader => {
                self.screen_response(message)
            }
            MessageType::MsgHeartbeat if message.term >= term && !is_for_leader => {
                self.screen_heartbeat(message)
            }
            MessageType::MsgAppend if message.term >= term && !is_for_leader => self.screen_append(message),
            _ => ScreenResult::Unchanged,
        }
    }

    fn screen_response(&mut self, message: &Message) -> ScreenResult {
        let raft = &mut self.raw_node.raft;
        let last = raft.raft_log.last_index();
        let Some(progress) = raft.mut_prs().get_mut(message.from) else { return ScreenResult::Unchanged };
        if message.reject && message.context == ROLLED_BACK_CONTEXT {
            *progress = Progress::new(last + 1, MAX_INFLIGHT_APPENDS);
            progress.recent_active = true;
            raft.send_append(message.from);
            return ScreenResult::Drop;
        }
        let index = message.commit.max(message.index);
        if index <= last {
            return ScreenResult::Unchanged;
        }
        self.log_rollback_count += 1;
        self.vote_guard.raise_min_position(LogPosition { term: message.term, index });
        tracing::warn!(
            "giving up leadership: another manager has entries that this manager has lost, e.g. by a restored snapshot"
        );
        self.end_term(message.term);
        ScreenResult::Drop
    }

    fn screen_heartbeat(&mut self, message: &mut Message) -> ScreenResult {
        let log = &self.raw_node.raft.raft_log;
        let (committed, last) = (log.committed, log.last_index());
        let entry_id = EntryId::from_message(message);
        if self.contradicts_committed(entry_id) || message.term == self.contradicted_term {
            return self.reject_leader(message, entry_id);
        }
        // An older leader sends no entry ID, and forgets this member's lost acknowledgements only in a new term.
        if entry_id.index == 0 && message.commit > last {
            self.record_rollback(LogPosition { term: message.term, index: message.commit });
            self.end_term(message.term);
            return ScreenResult::Drop;
        }
        if entry_id.index <= committed || entry_id.term != 0 && self.has_entry(entry_id) {
            return ScreenResult::Unchanged;
        }
        message.commit = message.commit.min(committed);
        if entry_id.term != 0 || entry_id.index > last {
            // If the entry's term is unknown, use the leader's: its log ends in that term, so it can still be elected.
            let term = if entry_id.term == 0 { message.term } else { entry_id.term };
            self.record_rollback(LogPosition { term, index: entry_id.index });
            self.reject_append(message, ROLLED_BACK_CONTEXT);
        }
        ScreenResult::Corrected
    }

    fn screen_append(&mut self, message: &Message) -> ScreenResult {
        let previous = EntryId::from_message(message);
        let last = self.raw_node.raft.raft_log.last_index();
        let overlap = message.entries.iter().take_while(|entry| entry.index <= last).map(EntryId::from_entry);
        let differs = |entry_id: &EntryId| {
            self.contradicts_committed(*entry_id) || self.has_conflicting_entry(*entry_id)
        };
        let Some(entry_id) = [previous].into_iter().chain(overlap).find(differs) else {
            let is_contradicted = message.term == self.contradicted_term;
            return if is_contradicted { ScreenResult::Drop } else { ScreenResult::Unchanged };
        };
        if entry_id.index <= self.raw_node.raft.raft_log.committed || entry_id.term == message.term {
            return self.reject_leader(message, entry_id);
        }
        // This member wrote the entry after it was restored as the leader of an earlier term. The entry is not committed.
        self.log_rollback_count += 1;
        // The leader's entry may reuse a pending proposal's number. A new incarnation keeps the two from matching.
        self.incarnation = self.incarnation.wrapping_add(1);
        if entry_id.index == previous.index
            || !self.has_entry(previous) && previous.index > self.raw_node.raft.raft_log.committed
        {
            self.reject_append(message, &[]);
            return ScreenResult::Drop;
        }
        self.follow_sender(message);
        let log = &mut self.raw_node.raft.raft_log;
        let same = message.entries.iter().take_while(|entry| entry.index < entry_id.index).count();
        log.append(&message.entries[same..]);
        log.persisted = log.persisted.min(entry_id.index - 1);
        ScreenResult::Corrected
    }

    fn entry(&self, index: u64) -> Option<&Entry> {
        let log = &self.raw_node.raft.raft_log;
        match index.checked_sub(log.unstable.offset) {
            Some(position) => log.unstable.entries.get(usize::try_from(position).ok()?),
            None => log.store.entry(index).filter(|_| log.unstable.snapshot.is_none()),
        }
    }

    fn has_entry(&self, entry_id: EntryId) -> bool {
        self.raw_node.raft.raft_log.match_term(entry_id.index, entry_id.term)
            && !self.has_conflicting_entry(entry_id)
    }

    /// Whether this log has a different entry with the same index and term.
    fn has_conflicting_entry(&self, entry_id: EntryId) -> bool {
        entry_id.digest != 0
            && self
                .entry(entry_id.index)
                .is_some_and(|own| own.term == entry_id.term && entry_digest(own) != entry_id.digest)
    }

    fn contradicts_committed(&self, entry_id: EntryId) -> bool {
        let log = &self.raw_node.raft.raft_log;
        if entry_id.term == 0 || entry_id.index > log.committed {
            return false;
        }
        // If the entry was compacted, compare terms: no committed entry has a higher term than the last one.
        self.entry(entry_id.index)
            .map_or_else(|| entry_id.term > log.commit_info().1, |_| !self.has_entry(entry_id))
    }

    /// Handles a leader whose log contradicts this member's.
    ///
    /// A leader that contradicts its own entries was restored and must be replaced. Any other contradiction means that
    /// a majority was restored and continued without this member, which must not disturb that majority.
    fn reject_leader(&mut self, message: &Message, entry_id: EntryId) -> ScreenResult {
        if entry_id.term == message.term && self.has_conflicting_entry(entry_id) {
            self.log_rollback_count += 1;
            tracing::warn!(
                "starting an election: the leader has lost entries that it wrote, e.g. by a restored snapshot"
            );
            self.end_term(message.term);
            // The vote request shows the restored leader how much it has lost.
            self.campaign();
        } else if std::mem::replace(&mut self.contradicted_term, message.term) != message.term {
            self.log_rollback_count += 1;
            tracing::error!(
                "the leader's cluster state contradicts this manager's, e.g. because most managers were restored \
                 from snapshots; run `swarmctl cluster leave --force` here, remove this node, and join it again"
            );
        }
        ScreenResult::Drop
    }

    fn record_rollback(&mut self, acknowledged: LogPosition) {
        self.log_rollback_count += 1;
        tracing::warn!(
            raft.acknowledged = acknowledged.index,
            raft.committed = self.raw_node.raft.raft_log.committed,
            "this manager has lost entries that it acknowledged, e.g. by a restored snapshot; fetching them from the leader"
        );
        self.vote_guard.raise_min_position(acknowledged);
    }

    /// Becomes the sender's follower and records a vote for it, because a restore may have lost an earlier vote.
    fn follow_sender(&mut self, message: &Message) {
        let raft = &mut self.raw_node.raft;
        raft.become_follower(message.term, message.from);
        if raft.vote == INVALID_ID {
            raft.vote = message.from;
        }
    }

    /// Rejects an append, which makes the leader resend all entries after this member's commit index.
    fn reject_append(&mut self, message: &Message, context: &[u8]) {
        self.follow_sender(message);
        let raft = &mut self.raw_node.raft;
        let committed = raft.raft_log.committed;
        raft.msgs.push(Message {
            msg_type: MessageType::MsgAppendResponse as i32,
            from: raft.id,
            to: message.from,
            term: message.term,
            index: message.index,
            reject: true,
            reject_hint: committed,
            commit: committed,
            context: context.to_vec(),
            ..Message::default()
        });
    }

    /// Moves to the next term, so that the leader of `term` steps down at this member's next response.
    fn end_term(&mut self, term: u64) {
        self.raw_node.raft.become_follower(term.saturating_add(1), INVALID_ID);
    }
}
