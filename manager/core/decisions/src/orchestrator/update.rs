//! Drives rolling updates and rollbacks: their status, and the slots to replace next.
//!
//! Only the update's status is stored. Its progress is derived from the tasks of the new revision. The first slots are
//! watched for the whole `monitor` period, because a container that starts in milliseconds would otherwise reach every
//! slot before it fails. After that, only `parallelism` and `delay` limit the update.

mod progress;

use std::time::Duration;

use swarm_model::{
    CanaryStep, FailureAction, Service, Timestamp, UpdateOrder, UpdateState, UpdateStatus, stored_text,
};

use super::canary::{self, CanaryDecision, StepTasks};
use super::plan_builder::PlanBuilder;
use super::slot::{NewTaskParams, Slot};
use super::slot_task::SlotTask;
use super::target_spec::{TargetSpec, UpdatePhase};
use super::{NodeCondition, SpareCapacity, StatusReason, eviction, handover};

pub(super) use progress::UpdateProgress;

const CAPACITY_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Refreshes the update's status and returns its progress. `missing` counts the slots that do not exist yet.
pub(super) fn refresh_status(
    target: &mut TargetSpec<'_>,
    slots: &mut [Slot<'_>],
    missing: usize,
    builder: &mut PlanBuilder<'_>,
) -> UpdateProgress {
    let mut changed = needs_initial_status(target);
    if changed {
        let status = initial_status(target, builder);
        target.set_update(status);
    }
    loop {
        let progress = UpdateProgress::compute(target, slots, missing, builder);
        let Some(next) = next_transition(target, &progress, builder) else {
            if changed && let Some(status) = target.update_status() {
                builder.set_update(status.clone());
            }
            return progress;
        };
        changed = true;
        match next {
            UpdateTransition::Status(status) => target.set_update(status),
            UpdateTransition::RollBack { to, status } => {
                // `rollback_transition` has already checked that the revision is stored.
                if target.roll_back(to, status.clone()) {
                    builder.roll_back(to, status);
                    // The restored spec changes which tasks are replacements, and possibly where the data is.
                    slots.iter_mut().for_each(|slot| slot.locate_data(target));
                    slots
                        .iter_mut()
                        .for_each(|slot| eviction::enforce_eviction_deadline(slot, target, builder));
                }
            }
        }
    }
}

fn needs_initial_status(target: &TargetSpec<'_>) -> bool {
    target.update_status().is_none()
        && (target.service.update.is_some() || target.service.revisions.len() > 1)
}

fn initial_status(target: &TargetSpec<'_>, builder: &PlanBuilder<'_>) -> UpdateStatus {
    UpdateStatus::new(
        UpdateState::Updating,
        builder.now,
        "update in progress".to_owned(),
        previous_good_revision(target),
        target.revision(),
    )
}

/// Returns the last revision before the current one that was fully rolled out.
fn previous_good_revision(target: &TargetSpec<'_>) -> u64 {
    let service = &target.service;
    match &service.update {
        None => {
            let before = service.revisions.range(..service.revision).next_back();
            before.map_or(service.revision, |(revision, _)| *revision)
        }
        Some(_) => last_good_revision(service),
    }
}

/// Returns the revision to which the next update would roll back: the last revision that an update completed or a
/// rollback restored. An update that was superseded halfway proves nothing.
pub fn last_good_revision(service: &Service) -> u64 {
    let target = service.update.as_ref().map_or(service.revision, |update| update.to_revision);
    service.rollback_revision().unwrap_or(target)
}

enum UpdateTransition {
    Status(UpdateStatus),
    RollBack { to: u64, status: UpdateStatus },
}

fn next_transition(
    target: &TargetSpec<'_>,
    progress: &UpdateProgress,
    builder: &mut PlanBuilder<'_>,
) -> Option<UpdateTransition> {
    let rolling_back = match target.phase() {
        // A task that was left running may become ready after its deadline.
        UpdatePhase::UpdatePaused
            if progress.failure_count() == 0 && progress.updated_count() == progress.total() =>
        {
            return try_complete(progress, target.update_status()?, builder).filter(|_| progress.total() > 0);
        }
        UpdatePhase::Idle | UpdatePhase::UpdatePaused | UpdatePhase::RollbackPaused => return None,
        UpdatePhase::Updating => false,
        UpdatePhase::RollingBack => true,
    };
    let status = target.update_status()?;
    let policy = target.update_policy();
    let failure = || progress.failure_text();
    let pause = || Some(UpdateTransition::Status(paused_status(target, progress, &failure(), status)));
    if let Some(step) = target.service.canary_step() {
        let is_running =
            progress.is_idle() && progress.waiting_slots.len() <= old_version_slot_count(step, progress);
        let may_continue = !progress.has_failed(&policy) || policy.failure_action == FailureAction::Continue;
        let spec = &target.service.spec;
        let tasks = StepTasks { all_new_running: is_running, any_old_running: progress.has_running_old_task };
        match canary::evaluate_step((&spec.name, spec.canary.as_ref()), status, tasks, builder) {
            Some(CanaryDecision::Regression(reason)) => {
                return Some(rollback_transition(target, progress, &reason, status, builder));
            }
            Some(CanaryDecision::NewStatus(status)) if may_continue => {
                return Some(UpdateTransition::Status(status));
            }
            Some(CanaryDecision::NewStatus(_)) | None => {}
        }
    }
    if progress.has_failed(&policy) {
        return match (rolling_back, policy.failure_action) {
            (_, FailureAction::Continue) => try_complete(progress, status, builder),
            (false, FailureAction::Pause) => pause(),
            (false, FailureAction::Rollback)
                if progress.has_task_left_running() || target.rollback_repeats_work =>
            {
                pause()
            }
            (false, FailureAction::Rollback) => {
                Some(rollback_transition(target, progress, &failure(), status, builder))
            }
            (true, FailureAction::Pause | FailureAction::Rollback) => {
                Some(UpdateTransition::Status(rollback_paused_status(progress, status)))
            }
        };
    }
    try_complete(progress, status, builder)
}

/// Returns the number of slots that keep the old version during this canary step.
fn old_version_slot_count(step: CanaryStep, progress: &UpdateProgress) -> usize {
    progress.placeable_count().saturating_sub(canary::canary_replicas(step, progress.placeable_count()))
}

fn try_complete(
    progress: &UpdateProgress,
    status: &UpdateStatus,
    builder: &PlanBuilder<'_>,
) -> Option<UpdateTransition> {
    if !progress.is_complete() {
        return None;
    }
    let rolled_back = status.state == UpdateState::RollbackStarted;
    let message = if rolled_back {
        format!("{}; rollback completed", status.message)
    } else if progress.failure_count() > 0 {
        stored_text::partial_success_message(&progress.failure_text())
    } else if progress.updated_count() == 0 {
        "update completed: no task had to be replaced".to_owned()
    } else {
        format!("update completed: {} of {} replicas replaced", progress.updated_count(), progress.total())
    };
    Some(UpdateTransition::Status(UpdateStatus {
        state: if rolled_back { UpdateState::RollbackCompleted } else { UpdateState::Completed },
        completed_at: Some(builder.now),
        failed_revision: status.failed_revision.filter(|_| rolled_back),
        canary: None,
        message,
        ..status.clone()
    }))
}

fn paused_status(
    target: &TargetSpec<'_>,
    progress: &UpdateProgress,
    failure: &str,
    status: &UpdateStatus,
) -> UpdateStatus {
    UpdateStatus {
        state: UpdateState::Paused,
        failed_revision: progress.failed_revision.or(status.failed_revision),
        second_try: progress.second_try.or(status.second_try),
        message: stored_text::update_paused_message(failure, &target.service.spec.name),
        ..status.clone()
    }
}

fn rollback_transition(
    target: &TargetSpec<'_>,
    progress: &UpdateProgress,
    failure: &str,
    status: &UpdateStatus,
    builder: &PlanBuilder<'_>,
) -> UpdateTransition {
    // Prefer a newer revision that runs in every slot, even if the next update began before it was verified.
    let to = status.from_revision.max(progress.serving_revision.unwrap_or_default());
    if to == target.revision() || !target.service.revisions.contains_key(&to) {
        let mut status = paused_status(target, progress, failure, status);
        status
            .message
            .push_str(&format!(" (cannot roll back automatically: revision {to} is no longer stored)"));
        return UpdateTransition::Status(status);
    }
    let status = UpdateStatus {
        at_once: status.at_once,
        second_try: progress.second_try,
        failed_revision: progress.failed_revision.or(status.failed_revision),
        canary: status.canary,
        ..UpdateStatus::new(
            UpdateState::RollbackStarted,
            builder.now,
            format!("update to revision {} failed: {failure}", target.revision()),
            target.revision(),
            target.revision() + 1,
        )
    };
    UpdateTransition::RollBack { to, status }
}

fn rollback_paused_status(progress: &UpdateProgress, status: &UpdateStatus) -> UpdateStatus {
    UpdateStatus {
        state: UpdateState::RollbackPaused,
        message: stored_text::rollback_paused_message(&progress.failure_text(), &status.message),
        ..status.clone()
    }
}

/// Starts updating as many waiting slots as the policy allows, first those without a running task, then bad ones. A
/// rollback restores all of the former at once, because that causes no further downtime. In start-first order, the same
/// holds for a version that has failed behind a front end, whose open connections reach it until it stops.
pub(super) fn advance_update(
    target: &TargetSpec<'_>,
    slots: &mut [Slot<'_>],
    progress: &UpdateProgress,
    builder: &mut PlanBuilder<'_>,
) {
    if progress.waiting_slots.is_empty() {
        return;
    }
    let waiting = u32::try_from(progress.waiting_slots.len()).unwrap_or(u32::MAX);
    match target.phase() {
        UpdatePhase::Idle => return,
        UpdatePhase::UpdatePaused | UpdatePhase::RollbackPaused => {
            return builder.add_reason(StatusReason::UpdatePaused { slots: waiting });
        }
        UpdatePhase::Updating | UpdatePhase::RollingBack => {}
    }
    // With stop-first, an unmet dependency would leave the slot down. A rollback does not wait for dependencies.
    let tasks = builder.dependency_waits.start_blocker.clone().filter(|_| {
        target.update_order() == UpdateOrder::StopFirst && target.phase() == UpdatePhase::Updating
    });
    if let Some(dependency) = builder.dependency_waits.update_blocker.clone().or(tasks) {
        return builder.add_reason(StatusReason::UpdateWaitsForDependency { slots: waiting, dependency });
    }
    let policy = target.update_policy();
    let slots_in_progress = progress.in_progress_count(&policy, builder);
    let allowed = parallelism(target);
    let mut next = progress.waiting_slots.clone();
    next.retain(|index| !slots[*index].awaits_node());
    next.retain(|index| has_capacity(&slots[*index], target, builder));
    next.sort_by_key(|index| {
        (slots[*index].has_running_task(), !slots[*index].is_bad(), slots[*index].number)
    });
    let replaces_bad = target.update_order() == UpdateOrder::StartFirst
        && !target.service.spec.has_route_backends()
        && target.update_status().is_some_and(|it| it.failed_revision.is_some());
    let is_idle = |slot: &Slot<'_>| !slot.has_running_task() || replaces_bad && slot.is_bad();
    let idle = match target.phase() {
        UpdatePhase::RollingBack => next.partition_point(|index| is_idle(&slots[*index])),
        UpdatePhase::Idle
        | UpdatePhase::Updating
        | UpdatePhase::UpdatePaused
        | UpdatePhase::RollbackPaused => 0,
    };
    next.truncate(allowed.saturating_sub(slots_in_progress).max(idle));
    if let Some(step) = target.service.canary_step() {
        next.truncate(progress.waiting_slots.len().saturating_sub(old_version_slot_count(step, progress)));
    }
    for index in &next {
        start_slot_update(&mut slots[*index], target, builder);
    }
    let left = progress.waiting_slots.len() - next.len();
    if left > 0 {
        let count = |slots: usize| u32::try_from(slots).unwrap_or(u32::MAX);
        let slots_in_progress = count(slots_in_progress + next.len());
        builder.add_reason(StatusReason::UpdateWaits { slots: count(left), slots_in_progress });
    }
}

pub(super) fn start_slot_update(slot: &mut Slot<'_>, target: &TargetSpec<'_>, builder: &mut PlanBuilder<'_>) {
    let serving = slot.serving_task(target).filter(|_| !slot.blocks_replacement());
    handover::replace(slot, serving, NewTaskParams::first_attempt(target.revision()), target, builder);
}

/// Whether there is capacity to update the slot. If not, adds a status reason and schedules another check.
pub(super) fn has_capacity(slot: &Slot<'_>, target: &TargetSpec<'_>, builder: &mut PlanBuilder<'_>) -> bool {
    let Some(reason) = slot.missing_capacity_reason(target.update_order()) else { return true };
    builder.add_reason(reason);
    builder.is_due(builder.now + CAPACITY_CHECK_INTERVAL);
    false
}

/// Returns how many more slots the update may take out of service. Evictions can give more slots a new task than
/// `parallelism` allows, so the number of started slots is no limit.
pub(super) fn allowed_stops(slots: &[Slot<'_>], target: &TargetSpec<'_>, now: Timestamp) -> usize {
    let timeout = target.service.spec.readiness.timeout();
    let is_down = |slot: &&Slot<'_>| {
        let stopped_for = |new: &SlotTask<'_>| {
            slot.tasks.iter().any(|it| it.is_superseded() && it.desired_since >= new.created_at)
        };
        !slot.has_running_task()
            && slot
                .current_task(target)
                .is_some_and(|new| now.since(new.created_at) < timeout && stopped_for(new))
    };
    parallelism(target).saturating_sub(slots.iter().filter(is_down).count())
}

fn parallelism(target: &TargetSpec<'_>) -> usize {
    match target.update_policy().parallelism {
        0 => usize::MAX,
        parallelism => usize::try_from(parallelism).unwrap_or(usize::MAX),
    }
}

/// Falls back to stop-first if an unplaced replacement needs the capacity of the task that it replaces.
pub(super) fn stop_old_task_for_capacity(
    slot: &mut Slot<'_>,
    target: &TargetSpec<'_>,
    allowed_stops: &mut usize,
    builder: &mut PlanBuilder<'_>,
) {
    let is_unplaced =
        slot.current_task(target).is_some_and(|it| it.node_condition == NodeCondition::Unplaced);
    let is_outdated = |task: &SlotTask<'_>| task.is_running() && !target.is_current(task.revision);
    if target.is_paused() || !is_unplaced {
        return;
    }
    if *allowed_stops > 0 && slot.has_running_task() {
        let kept = handover::task_to_keep(slot, target, builder);
        slot.stop_where(builder, |it| {
            is_outdated(it) && it.capacity == SpareCapacity::AfterStop && Some(it.id) != kept
        });
        *allowed_stops -= usize::from(!slot.has_running_task());
    }
    if slot.live_tasks().any(is_outdated) {
        // Poll, because no event reports freed capacity that suffices only together with the old task's share.
        builder.is_due(builder.now + CAPACITY_CHECK_INTERVAL);
    }
}
