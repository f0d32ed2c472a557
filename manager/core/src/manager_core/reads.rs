//! Linearizable reads with Raft's ReadIndex: a read is served once a majority has confirmed the leader, from a state at
//! least as new as that confirmation. Followers serve the reads that need only replicated state.
//!
//! All reads of a batch share one ReadIndex round. Rejected writes wait for it too, because a rejection also reveals
//! state and another manager may already be the leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use swarm_model::{Scope, Timestamp};

use crate::interface::{Effect, RequestId};
use crate::manager_core::ManagerCore;
use crate::queries::{AnyQuery, AnyResponse};
use crate::views::ApiError;

/// The time after which an unconfirmed ReadIndex request is repeated: five heartbeats.
const READ_RETRY_DELAY: Duration = Duration::from_millis(300);

/// A request that waits for a ReadIndex round.
#[derive(Debug)]
pub(super) enum PendingRead {
    /// A query, with the scope of its caller.
    Query(AnyQuery, Option<Arc<Scope>>),
    /// The result of a command that changed nothing.
    CommandResult(Box<Result<AnyResponse, ApiError>>),
}

type ReadBatch = Vec<(RequestId, PendingRead)>;

#[derive(Debug, Default)]
pub(super) struct PendingReads {
    /// The batches of reads that await confirmation by a majority, with start times, by ReadIndex request ID.
    unconfirmed: BTreeMap<u64, (Timestamp, ReadBatch)>,
    /// The confirmed batches of reads, each with the log index that must be applied before it is served.
    confirmed: Vec<(u64, ReadBatch)>,
}

impl PendingReads {
    /// Removes and returns the reads whose ReadIndex request has timed out.
    fn take_overdue(&mut self, now: Timestamp) -> ReadBatch {
        let overdue = self.unconfirmed.extract_if(.., |_, (at, _)| now.since(*at) >= READ_RETRY_DELAY);
        overdue.flat_map(|(_, (_, batch))| batch).collect()
    }

    pub fn confirm(&mut self, round: u64, index: u64) {
        self.confirmed.extend(self.unconfirmed.remove(&round).map(|(_, batch)| (index, batch)));
    }

    pub fn take_all(&mut self) -> impl Iterator<Item = RequestId> + use<> {
        let confirmed = std::mem::take(&mut self.confirmed).into_iter().map(|(_, batch)| batch);
        let unconfirmed = std::mem::take(&mut self.unconfirmed).into_values().map(|(_, batch)| batch);
        unconfirmed.chain(confirmed).flatten().map(|(id, _)| id)
    }
}

impl ManagerCore {
    pub(super) fn start_reads(&mut self, batch: ReadBatch) {
        if !batch.is_empty() {
            let round = self.consensus.start_read();
            self.pending_reads.unconfirmed.insert(round, (self.now, batch));
        }
    }

    /// Repeats overdue ReadIndex requests. A follower's request may be lost, and a leader ignores it until it has
    /// committed an entry in its term.
    pub(super) fn retry_reads(&mut self) {
        let overdue = self.pending_reads.take_overdue(self.now);
        self.start_reads(overdue);
    }

    pub(super) fn serve_reads(&mut self, effects: &mut Vec<Effect>) {
        let applied = self.store.applied_index();
        for (index, batch) in std::mem::take(&mut self.pending_reads.confirmed) {
            if index > applied {
                self.pending_reads.confirmed.push((index, batch));
                continue;
            }
            if batch
                .iter()
                .any(|(_, read)| matches!(read, PendingRead::Query(it, None) if it.needs_overview()))
            {
                self.refresh_overview();
            }
            for (id, read) in batch {
                let result = match read {
                    PendingRead::Query(query, None) => {
                        query.execute(&self.query_input(&self.store, self.overview.as_deref()))
                    }
                    PendingRead::Query(query, Some(scope)) => self.execute_scoped(query, &scope),
                    PendingRead::CommandResult(result) => *result,
                };
                effects.push(Effect::Reply { id, result });
            }
        }
    }
}
