//! Jobs: each slot gets tasks until one succeeds. Each revision of the service is one run. A change of the task spec or
//! the schedule's next time starts a new run, which stops the tasks of the previous run.

use swarm_model::{
    OverlapPolicy, Schedule, Service, ServiceMode, TaskState, Timestamp, UpdateOrder, UpdateState,
    UpdateStatus,
};

use super::{MAX_CREATED_TASKS, MissingSlots, create_slots, missing_slots};
use crate::orchestrator::plan_builder::PlanBuilder;
use crate::orchestrator::restart::{self, RestartDecision};
use crate::orchestrator::slot::{NewTaskParams, Slot};
use crate::orchestrator::target_spec::TargetSpec;
use crate::orchestrator::{ServiceInput, StatusReason, cron, eviction, reaper, reconcile_slot};

/// Reconciles a job. `done` holds the numbers of the completed slots, which are not in `slots`.
pub(in crate::orchestrator) fn reconcile(
    slots: &mut Vec<Slot<'_>>,
    done: &[u32],
    input: &ServiceInput<'_>,
    may_create: bool,
    builder: &mut PlanBuilder<'_>,
) {
    let service = input.service;
    let target = TargetSpec::new(service, &input.global_slots, std::iter::empty());
    if is_next_run_due(service, slots, builder) {
        return builder.rerun_job();
    }
    if has_current_run(service) {
        let missing = missing_slots(slots, done, input);
        advance_run(slots, missing, done.len() + input.clean_slots.len(), &target, may_create, builder);
    } else if let Some(update) = service.update.as_ref().filter(|it| it.state == UpdateState::Updating)
        && !slots.iter().any(|slot| slot.live_tasks().next().is_some())
    {
        let message = "the job's run ended; the next run uses the updated service definition".to_owned();
        set_final_status(update, UpdateState::Completed, message, builder);
    }
    for slot in slots {
        reconcile_slot::start_prepared_tasks(slot, &target, builder);
        reaper::prune_task_history(slot, &target, builder);
    }
}

/// Whether the current revision should run. A scheduled job waits for its scheduled time.
fn has_current_run(service: &Service) -> bool {
    // Slots that are added after a run wait for the next one. A node of a global job may still catch up.
    let is_open = |it: &UpdateStatus| {
        service.spec.mode.is_global()
            || matches!(it.state, UpdateState::Updating | UpdateState::RollbackStarted)
    };
    service.spec.schedule.is_none()
        || service.update.as_ref().is_some_and(|it| it.to_revision == service.revision && is_open(it))
}

/// Whether the next scheduled run is due and the last run has finished.
fn is_next_run_due(service: &Service, slots: &[Slot<'_>], builder: &mut PlanBuilder<'_>) -> bool {
    let Some(at) = service.spec.schedule.as_ref().and_then(|schedule| next_run_time(service, schedule))
    else {
        return false;
    };
    let updated = service.update.as_ref().is_some_and(|update| update.state == UpdateState::Updating);
    let is_running =
        updated || slots.iter().any(|slot| slot.live_tasks().next().is_some() && !is_skipped(slot, service));
    if !is_running && let Some(schedule) = &service.spec.schedule {
        builder.add_reason(StatusReason::NextRun { at: cron::format_time(schedule, at) });
    }
    builder.is_due(at) && !is_running
}

/// Whether a global job continues without this slot because its node is down.
fn is_skipped(slot: &Slot<'_>, service: &Service) -> bool {
    service.spec.mode.is_global() && slot.awaits_node()
}

fn next_run_time(service: &Service, schedule: &Schedule) -> Option<Timestamp> {
    let ended = service.update.as_ref().and_then(|update| update.completed_at);
    let after = match schedule.overlap {
        OverlapPolicy::Skip => ended.map_or(service.updated_at, |ended| ended.max(service.updated_at)),
        OverlapPolicy::Queue => service.updated_at,
    };
    cron::next_run_after(schedule, after).ok()
}

fn advance_run(
    slots: &mut Vec<Slot<'_>>,
    mut missing: MissingSlots,
    done: usize,
    target: &TargetSpec<'_>,
    may_create: bool,
    builder: &mut PlanBuilder<'_>,
) {
    let revision = target.revision();
    for slot in slots.iter_mut().filter(|slot| !slot.has_unknown_node()) {
        slot.stop_where(builder, |task| task.revision != revision);
    }
    let is_started =
        |slot: &Slot<'_>| slot.has_unknown_node() || slot.tasks.iter().any(|task| task.revision == revision);
    let (mut started, mut unstarted): (Vec<_>, Vec<_>) = slots.drain(..).partition(is_started);
    let leaving = reconcile_slot::reconcile_slots(&mut started, target, None, builder);
    eviction::evict(&mut started, &leaving, target, builder);

    let results: Vec<_> =
        started.iter().filter_map(|slot| Some((slot.number, slot_result(slot, target)?))).collect();
    let skipped = started.iter().filter(|slot| is_skipped(slot, &target.service)).count();
    let in_progress = started.len() - results.len() - skipped;
    let limit = match target.service.spec.mode {
        ServiceMode::ReplicatedJob { max_concurrent: limit @ 1.., .. } => limit as usize,
        _ => usize::MAX,
    };
    let batch_size = if may_create { limit.saturating_sub(in_progress).min(MAX_CREATED_TASKS) } else { 0 };
    let waiting = unstarted.iter().filter(|slot| slot.is_updatable(target)).count();
    for slot in unstarted.iter_mut().filter(|slot| slot.is_updatable(target)).take(batch_size) {
        slot.replace_tasks(builder, None, NewTaskParams::first_attempt(revision), UpdateOrder::StopFirst);
    }
    let is_over = in_progress + waiting + missing.count == 0;
    if batch_size == MAX_CREATED_TASKS && waiting + missing.count > batch_size {
        builder.request_next_plan();
    }
    missing.numbers.truncate(batch_size.saturating_sub(waiting));
    missing.count = missing.numbers.len();
    slots.extend(started);
    slots.extend(unstarted);
    create_slots(slots, missing, target, builder);
    if is_over && let Some(update) = &target.service.update {
        conclude_run(update, &results, done, builder);
    }
}

/// Returns the slot's success or failure reason, or `None` if the slot has not finished.
fn slot_result(slot: &Slot<'_>, target: &TargetSpec<'_>) -> Option<Result<(), String>> {
    if slot.has_unknown_node() || slot.live_tasks().next().is_some() {
        return None;
    }
    let at = slot.deciding_task_index(target)?;
    let outcome = slot.tasks[at].outcome.as_deref()?;
    match restart::decide_for_slot(slot, at, target) {
        RestartDecision::Restart { .. } | RestartDecision::Retry { .. } => None,
        RestartDecision::NoRestart if outcome.state == TaskState::Complete => Some(Ok(())),
        RestartDecision::NoRestart | RestartDecision::Exhausted { .. } => Some(Err(outcome.reason.clone())),
    }
}

fn conclude_run(
    update: &UpdateStatus,
    results: &[(u32, Result<(), String>)],
    done: usize,
    builder: &mut PlanBuilder<'_>,
) {
    let (succeeded, failed) = match update.state {
        UpdateState::Updating => (UpdateState::Completed, UpdateState::Paused),
        UpdateState::RollbackStarted => (UpdateState::RollbackCompleted, UpdateState::RollbackPaused),
        UpdateState::Paused
        | UpdateState::Completed
        | UpdateState::RollbackPaused
        | UpdateState::RollbackCompleted => return,
    };
    let total = results.len() + done;
    let mut failures = results.iter().filter_map(|(slot, end)| Some((slot, end.as_ref().err()?)));
    match failures.next() {
        None => {
            set_final_status(update, succeeded, format!("completed: {total} of {total} succeeded"), builder)
        }
        Some((slot, reason)) => {
            let count = 1 + failures.count();
            let message = format!("slot {slot}: {reason} ({count} of {total} failed)");
            set_final_status(update, failed, message, builder);
        }
    }
}

fn set_final_status(update: &UpdateStatus, state: UpdateState, text: String, builder: &mut PlanBuilder<'_>) {
    let completed_at = Some(builder.now);
    builder.set_update(UpdateStatus { state, completed_at, message: text, ..update.clone() });
}
