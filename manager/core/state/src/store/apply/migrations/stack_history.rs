//! Completes the history of a stack that was deployed before state format 14, which stored no outcomes.

use std::sync::Arc;

use swarm_model::{RevisionOutcome, Stack, StackState};

/// Stores the outcomes of replaced revisions where they are certain, and removes the author of an automatic rollback.
pub(in crate::store::apply) fn infer_history(stack: &mut Stack) {
    let is_rolling_back = matches!(stack.status.state, StackState::RollingBack | StackState::RolledBack);
    if let Some(current) = stack.revisions.get_mut(&stack.revision)
        && is_rolling_back
        && current.rollback_to.is_some()
        && current.outcome.is_none()
    {
        Arc::make_mut(current).by = None;
    }
    let before = stack.clone();
    for (number, revision) in stack.revisions.range_mut(..before.revision) {
        if revision.outcome.is_none() {
            Arc::make_mut(revision).outcome = inferred_outcome(&before, *number);
        }
    }
}

fn inferred_outcome(stack: &Stack, number: u64) -> Option<RevisionOutcome> {
    if stack.is_automatic_rollback(number + 1) {
        let has_reason = number + 1 == stack.revision;
        let reason = if has_reason { stack.status.message.clone() } else { String::new() };
        Some(RevisionOutcome::Failed { reason })
    } else if stack.proven == Some(number) {
        Some(RevisionOutcome::Succeeded)
    } else {
        (stack.proven < Some(number)).then_some(RevisionOutcome::Superseded { during_canary: false })
    }
}

#[cfg(test)]
mod tests {
    use swarm_model::{Actor, OperatorRole, StackRevision, StackStatus, Timestamp};

    use super::*;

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
        for (mut stack, outcomes, is_automatic) in [
            (legacy_stack(Done, Some(4), None), [None, None, None, succeeded()], false),
            (legacy_stack(Done, Some(4), Some(2)), [None, None, None, succeeded()], false),
            (legacy_stack(RolledBack, Some(4), Some(2)), [None, None, failed(), succeeded()], true),
            (legacy_stack(Failed, Some(2), None), [None, succeeded(), superseded(), failed()], false),
        ] {
            infer_history(&mut stack);
            assert_eq!([1, 2, 3, 4].map(|number| stack.outcome(number)), outcomes, "{stack:?}");
            assert_eq!(stack.is_automatic_rollback(4), is_automatic, "{stack:?}");
        }
    }
}
