//! Chooses the revision that a stack rollback returns to.

use std::sync::Arc;

use swarm_model::{RevisionOutcome, Service, Stack, StackRevision, StackState, UpdateState};

use crate::admission::StorageInUse;
use crate::orchestrator::produces_same_tasks;
use crate::views::ApiError;

pub(super) struct RollbackTarget<'a> {
    pub number: u64,
    pub revision: &'a StackRevision,
    /// Warnings about skipped revisions, and about the chosen revision if it did not succeed.
    pub warnings: Vec<String>,
}

pub(super) fn choose_target(stack: &Stack, requested: Option<u64>) -> Result<RollbackTarget<'_>, ApiError> {
    let name = &stack.name;
    if stack.status.state == StackState::Removing {
        return Err(ApiError::FailedPrecondition(format!("stack {name} is being removed; deploy it again")));
    }
    let number = requested.map_or_else(|| default_target_revision(stack), Ok)?;
    let Some(revision) = stack.revisions.get(&number) else {
        return Err(ApiError::FailedPrecondition(format!(
            "cannot roll back stack {name} to revision {number}; available revisions: {}",
            list_revisions(stack)
        )));
    };
    let skipped = earlier_revisions(stack).take_while(|it| requested.is_none() && *it > number);
    let skipped = skipped
        .filter_map(|it| Some(format!("skipping revision {it}, which {}", describe_failure(stack, it)?)));
    let target_warning = describe_failure(stack, number)
        .map(|defect| format!("rolling back to revision {number}, which {defect}"));
    Ok(RollbackTarget { number, revision, warnings: skipped.chain(target_warning).collect() })
}

/// Chooses the last successful revision, or a newer one that the failed services already rolled back to.
pub(super) fn automatic_target_revision(stack: &Stack, storage: StorageInUse<'_>) -> Option<u64> {
    let store = storage.store;
    let proven = stack.proven?;
    let names = stack.current_revision()?.services.keys();
    let has_returned = |service: &&Arc<Service>| {
        service.update.as_ref().is_some_and(|update| {
            matches!(update.state, UpdateState::RollbackStarted | UpdateState::RollbackCompleted)
                && update.started_at >= stack.status.since
        })
    };
    let returned: Vec<_> =
        names.filter_map(|name| store.service_by_name(name)).filter(has_returned).collect();
    let has_their_tasks = |number: &u64| {
        returned.iter().all(|service| {
            let spec = stack.revisions.get(number).and_then(|it| it.services.get(&service.spec.name));
            spec.is_some_and(|spec| produces_same_tasks(&storage.rollback_spec(service, spec), &service.spec))
        })
    };
    let was_overtaken = |number: &u64| {
        matches!(stack.outcome(*number), Some(RevisionOutcome::Superseded { during_canary: false }))
    };
    let later = earlier_revisions(stack).take_while(|it| *it > proven && !has_their_tasks(&proven));
    later.filter(was_overtaken).find(has_their_tasks).or(Some(proven))
}

fn default_target_revision(stack: &Stack) -> Result<u64, ApiError> {
    let name = &stack.name;
    let needs_revision = |problem: String| {
        ApiError::FailedPrecondition(format!(
            "stack {name} {problem}, specify a revision: swarmctl stack rollback --to REVISION {name} \
             (available revisions: {})",
            list_revisions(stack)
        ))
    };
    // Refuse a second rollback, so that a script's rollback after an automatic one does not undo a working revision.
    if let Some(before) = stack.current_revision().and_then(|current| current.rollback_to) {
        return Err(needs_revision(format!(
            "was already rolled back to revision {before}; to roll back again"
        )));
    }
    if earlier_revisions(stack).next().is_none() {
        return Err(ApiError::FailedPrecondition(format!(
            "stack {name} has no earlier revision to roll back to"
        )));
    }
    stack.rollback_target().ok_or_else(|| {
        needs_revision("has no earlier revision that succeeded; to roll back anyway".to_owned())
    })
}

/// Returns the numbers of the revisions before the current one, newest first.
fn earlier_revisions(stack: &Stack) -> impl Iterator<Item = u64> {
    stack.revisions.range(..stack.revision).rev().map(|(number, _)| *number)
}

/// Describes why a revision did not succeed. The text completes the phrase "revision N, which".
fn describe_failure(stack: &Stack, number: u64) -> Option<String> {
    Some(match stack.outcome(number)? {
        RevisionOutcome::Succeeded => return None,
        RevisionOutcome::Failed { reason } if reason.is_empty() => "failed".to_owned(),
        RevisionOutcome::Failed { reason } => format!("failed: {reason}"),
        RevisionOutcome::Superseded { during_canary: true } => "never passed its canary".to_owned(),
        RevisionOutcome::Superseded { during_canary: false } => {
            "was superseded before its deployment finished".to_owned()
        }
    })
}

fn list_revisions(stack: &Stack) -> String {
    let label = |(&number, _)| match stack.outcome(number) {
        None | Some(RevisionOutcome::Succeeded) => number.to_string(),
        Some(RevisionOutcome::Failed { .. }) => format!("{number} (failed)"),
        Some(RevisionOutcome::Superseded { .. }) => format!("{number} (superseded)"),
    };
    let labels: Vec<String> = stack.revisions.range(..stack.revision).map(label).collect();
    if labels.is_empty() { "none".to_owned() } else { labels.join(", ") }
}
