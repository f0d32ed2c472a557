//! What has come of asking a silent host. That no answer has reached the leader proves nothing: where it is busy, or the witnesses are,
//! answers are late. So witnesses say that they got none, and that is as late as an answer would be.

use std::time::Duration;

use swarm_model::{NodeId, Timestamp};

use super::SessionId;

/// A witness that is heard and has not reported for so long is asked again.
const ROUND_LIMIT: Duration = Duration::from_secs(10);

/// A node that asks a silent host for the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Witness {
    pub node: NodeId,
    pub session: SessionId,
    /// One of an earlier version does not: then it counts that nothing came.
    pub reports_unanswered: bool,
}

/// It ends with the first answer. A round of it lasts until all witnesses have reported, so that no report is taken for one of a later round.
#[derive(Debug)]
pub(super) struct Inquiry {
    pub since: Timestamp,
    pub round_since: Timestamp,
    /// Witnesses of this round that have not reported.
    awaited: Vec<Witness>,
    /// One of them has.
    has_report: bool,
    /// A whole round has brought no answer.
    pub is_in_vain: bool,
}

impl Inquiry {
    pub fn new(since: Timestamp) -> Self {
        Self { since, round_since: since, awaited: Vec::new(), has_report: false, is_in_vain: false }
    }

    /// False: the round before is not over.
    pub fn begin_round(&mut self, witnesses: &[Witness], now: Timestamp) -> bool {
        if !self.awaited.is_empty() && now.since(self.round_since) < ROUND_LIMIT {
            return false;
        }
        self.round_since = now;
        self.awaited = witnesses.iter().copied().filter(|it| it.reports_unanswered).collect();
        self.has_report = self.awaited.len() < witnesses.len();
        true
    }

    pub fn note_unanswered(&mut self, witness: NodeId) {
        self.has_report |= self.awaited.iter().any(|it| it.node == witness);
        self.awaited.retain(|it| it.node != witness);
    }

    pub fn awaited(&self) -> &[Witness] {
        &self.awaited
    }

    /// Nobody waits for witnesses that have fallen silent themselves, or whose session has ended.
    pub fn go_on_without(&mut self, silent: &[Witness]) {
        self.awaited.retain(|it| !silent.contains(it));
        self.is_in_vain |= self.is_confirmed();
    }

    /// The newest round has brought no answer either.
    pub fn is_confirmed(&self) -> bool {
        self.has_report && self.awaited.is_empty()
    }
}
