//! Identifies "clean" slots: replicas that are in their desired state, so that reconciliation can skip them.

use swarm_model::{DesiredState, Service, SystemFields, TaskState, UpdateState};

use super::target_spec;
use super::{DataLocation, NodeCondition, PrimaryState, TaskInput, reaper};

/// Whether reconciliation may skip the replicas that are already in their desired state. It may not during an update or
/// a scale-down, when the decision for one replica depends on the others.
pub fn may_skip_clean_slots(service: &Service, removed: bool, slots: usize) -> bool {
    let is_enough = |wanted| slots <= wanted as usize;
    !removed
        && !service.lifecycle().stops_tasks()
        && service.spec.labels.stopped_slots().is_empty()
        && service.spec.mode.slot_count().is_none_or(is_enough)
        && (service.spec.mode.is_job() || has_no_pending_update(service))
}

pub fn has_no_pending_update(service: &Service) -> bool {
    match &service.update {
        None => service.revisions.len() <= 1,
        Some(update) => {
            update.to_revision == service.revision
                && matches!(update.state, UpdateState::Completed | UpdateState::RollbackCompleted)
        }
    }
}

/// Whether a slot with these tasks needs no decision: exactly one task is running or starting with the right spec on a
/// suitable node, and no finished task must be reaped.
pub fn is_clean<'v>(tasks: impl Iterator<Item = &'v TaskInput<'v>>, service: &Service) -> bool {
    if service.spec.mode.is_job() {
        return is_job_slot_done(tasks, service);
    }
    let (mut present, mut ended) = (0, 0);
    for task in tasks {
        match task.task.outcome {
            Some(_) => ended += 1,
            None if is_in_desired_state(task, service) => present += 1,
            None => return false,
        }
    }
    present == 1 && ended <= reaper::history_limit(service)
}

fn is_job_slot_done<'v>(tasks: impl Iterator<Item = &'v TaskInput<'v>>, service: &Service) -> bool {
    let tasks: Vec<_> = tasks.collect();
    let newest = tasks.iter().max_by_key(|it| (it.task.created_at, it.task.id));
    let has_succeeded = |it: &&&TaskInput<'_>| {
        let state = it.task.outcome.as_ref().map(|outcome| outcome.state);
        state == Some(TaskState::Complete)
            && it.task.desired == DesiredState::Running
            && it.task.revision == service.revision
    };
    newest.filter(has_succeeded).is_some()
        && tasks.iter().all(|it| it.task.outcome.is_some() && it.node != NodeCondition::Gone)
        && tasks.len() <= reaper::history_limit(service)
}

fn is_in_desired_state(task: &TaskInput<'_>, service: &Service) -> bool {
    let stays = match task.node {
        NodeCondition::Usable => true,
        // The scheduler handles unplaced tasks, and a task on an unknown node waits for the node's report.
        NodeCondition::Unplaced | NodeCondition::Unknown => true,
        NodeCondition::Draining
        | NodeCondition::Down { .. }
        | NodeCondition::Gone
        | NodeCondition::Mismatch
        | NodeCondition::Crowded => false,
    };
    stays
        && task.task.desired == DesiredState::Running
        && !task.task.lease_revoked
        && task.primary_state != PrimaryState::Gone
        && task.volume_location != DataLocation::Elsewhere
        && target_spec::is_equivalent(service, task.task.revision)
        && task.observed.is_none_or(|observed| !observed.status.state.is_final())
}
