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
    /// Returns `None` if the revision is still being deployed, or if its outcome is neither recorded nor inferable.
    pub fn outcome(&self, number: u64) -> Option<RevisionOutcome> {
        if number != self.revision {
            return self.revisions.get(&number)?.outcome.clone().or_else(|| self.inferred_outcome(number));
        }
        match self.status.state {
            StackState::Done | StackState::RolledBack => Some(RevisionOutcome::Succeeded),
            StackState::Failed => Some(RevisionOutcome::Failed { reason: self.status.message.clone() }),
            StackState::Deploying | StackState::RollingBack | StackState::Removing => None,
        }
    }

    /// Infers the outcome of a revision that was replaced before state format 14.
    fn inferred_outcome(&self, number: u64) -> Option<RevisionOutcome> {
        if self.is_automatic_rollback(number + 1) {
            let has_reason = number + 1 == self.revision;
            let reason = if has_reason { self.status.message.clone() } else { String::new() };
            Some(RevisionOutcome::Failed { reason })
        } else if self.proven == Some(number) {
            Some(RevisionOutcome::Succeeded)
        } else {
            (self.proven < Some(number)).then_some(RevisionOutcome::Superseded { during_canary: false })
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
        // Earlier releases recorded the deployer as a rollback's author, so check the stack's state as well.
        let is_in_status = number == self.revision
            && matches!(self.status.state, StackState::RollingBack | StackState::RolledBack);
        self.revisions
            .get(&number)
            .is_some_and(|it| it.rollback_to.is_some() && (it.by.is_none() || is_in_status))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{Actor, OperatorRole, StackRevision, StackStatus, Timestamp};

    /// Builds four revisions as earlier releases stored them. The last revision restores `rollback_to`.
    fn legacy_stack(state: StackState, proven: Option<u64>, rollback_to: Option<u64>) -> Stack {
        let by = Some(Actor { name: "ann".to_owned(), role: OperatorRole::Admin });
        let revision = |number| {
            let rollback_to = rollback_to.filter(|_| number == 4);
            (number, Arc::new(StackRevision { by: by.clone(), rollback_to, ..StackRevision::default() }))
        };
        let message = "web: exit code 3".to_owned();
        Stack {
            name: "shop".to_owned(),
            version: 1,
            created_at: Timestamp::ZERO,
            updated_at: Timestamp::ZERO,
            revision: 4,
            revisions: (1..=4).map(revision).collect(),
            proven,
            status: StackStatus {
                state,
                since: Timestamp::ZERO,
                keep_failed: false,
                message,
                second_try: None,
            },
            preview: None,
            verification: None,
        }
    }

    #[test]
    fn outcomes_of_released_revisions_are_inferred_only_where_they_are_certain() {
        use StackState::{Done, Failed, RolledBack};
        let succeeded = || Some(RevisionOutcome::Succeeded);
        let failed = || Some(RevisionOutcome::Failed { reason: "web: exit code 3".to_owned() });
        let superseded = || Some(RevisionOutcome::Superseded { during_canary: false });
        for (stack, outcomes, is_automatic) in [
            (legacy_stack(Done, Some(4), None), [None, None, None, succeeded()], false),
            (legacy_stack(Done, Some(4), Some(2)), [None, None, None, succeeded()], false),
            (legacy_stack(RolledBack, Some(4), Some(2)), [None, None, failed(), succeeded()], true),
            (legacy_stack(Failed, Some(2), None), [None, succeeded(), superseded(), failed()], false),
        ] {
            assert_eq!([1, 2, 3, 4].map(|number| stack.outcome(number)), outcomes, "{stack:?}");
            assert_eq!(stack.is_automatic_rollback(4), is_automatic, "{stack:?}");
        }
    }
}
