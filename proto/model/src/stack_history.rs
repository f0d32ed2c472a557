//! The outcome of each revision of a stack.

use serde::{Deserialize, Serialize};

use crate::{Stack, StackState};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RevisionOutcome {
    /// All services kept running for their update policy's `monitor` period.
    Succeeded,
    /// The deployment failed. `reason` is empty if no reason was recorded.
    Failed { reason: String },
    /// The next deployment started before this deployment had succeeded or failed.
    Superseded { during_canary: bool },
}

impl Stack {
    /// Returns `None` if the revision is still being deployed, or if its outcome is unknown.
    pub fn outcome(&self, number: u64) -> Option<RevisionOutcome> {
        if number != self.revision {
            return self.revisions.get(&number)?.outcome.clone();
        }
        match self.status.state {
            StackState::Done | StackState::RolledBack => Some(RevisionOutcome::Succeeded),
            StackState::Failed => Some(RevisionOutcome::Failed { reason: self.status.message.clone() }),
            StackState::Deploying | StackState::RollingBack | StackState::Removing => None,
        }
    }

    /// Returns the default target of a rollback: the newest earlier revision that succeeded or has no known outcome, or
    /// else the newest that was superseded outside a canary.
    pub fn rollback_target(&self) -> Option<u64> {
        let earlier = || self.revisions.range(..self.revision).rev().map(|(number, _)| *number);
        let succeeded =
            |number: &u64| matches!(self.outcome(*number), None | Some(RevisionOutcome::Succeeded));
        // A superseded revision may work: `up` returns, and can run again, before a revision counts as succeeded.
        let may_work = |number: &u64| {
            self.outcome(*number) == Some(RevisionOutcome::Superseded { during_canary: false })
        };
        earlier().find(succeeded).or_else(|| earlier().find(may_work))
    }

    /// Whether the managers created the revision because the one before it failed.
    pub fn is_automatic_rollback(&self, number: u64) -> bool {
        self.revisions.get(&number).is_some_and(|it| it.rollback_to.is_some() && it.by.is_none())
    }
}
