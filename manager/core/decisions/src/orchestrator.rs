//! Decides which tasks of one service are created, started, stopped, finished and forgotten.
//!
//! [`reconcile`] is a pure function of the replicated service and tasks, the leader's observations, and the time. The
//! scheduler places the new tasks, in the same log entry. Reconciliation is level-triggered: a second call on the
//! result plans nothing, and a new leader continues from the replicated state.
//!
//! The steps of a plan, in order:
//! - `modes` finds surplus and missing slots;
//! - `task_outcomes` records the outcome of finished tasks;
//! - `fence` waits until lost tasks can no longer write to shared storage;
//! - `sidecars` replaces sidecars whose primary task is gone;
//! - `stopped` stops the tasks of a stopped or asleep service, and refills the slots of a started service;
//! - `update` decides whether the update continues, fails or completes, and which slots it replaces next;
//! - `canary` passes or fails canary steps by comparing the requests of both versions;
//! - `request_check` fails any other update whose new tasks fail most requests;
//! - `standby` keeps the last old task running until that verdict;
//! - `handover` keeps an old task running until its replacement's image is pulled;
//! - `reconcile_slot` ensures one live task per slot, with delays from `restart`;
//! - `eviction` moves slots off nodes that are drained or no longer suitable;
//! - `reaper` deletes old task records.

mod input;
mod plan;
mod status_reason;

pub mod autoscale;
pub mod canary;
pub mod cron;
mod eviction;
mod fence;
mod handover;
mod loopback_check;
mod modes;
mod one_shot;
mod readiness;
mod reaper;
mod reconcile_slot;
mod request_check;
mod restart;
mod sidecars;
mod standby;
mod stopped;
mod task_outcomes;
mod update;

mod clean_slots;
mod plan_builder;
mod service_slots;
mod slot;
mod slot_task;
mod target_spec;

#[cfg(test)]
mod tests;

use swarm_model::{TaskId, Timestamp};

pub use clean_slots::{has_no_pending_update, is_clean, may_skip_clean_slots};
pub use input::{
    DataLocation, DependencyWaits, GlobalSlot, GlobalSlots, NodeCondition, ObservedStatus, PrimaryState,
    ServiceInput, SpareCapacity, TaskInput, UnmetDependency,
};
pub use one_shot::{TaskRun, is_rerun, may_run_to_completion, rollback_repeats_work};
pub use plan::{ServicePlan, TaskAction};
pub use readiness::not_ready_reason;
pub use request_check::{fails_requests, version_responses};
pub use status_reason::StatusReason;
pub use target_spec::{
    adds_slots, changes_ports, count_completed_by_state, count_completed_slots, has_autoscaled_minimum,
    has_completed, has_same_tasks, is_equivalent, is_of_update, newest_equivalent_revision, newest_per_slot,
    placement_rules, produces_same_tasks,
};
pub use task_outcomes::crash_reason;
pub use update::last_good_revision;

use plan_builder::PlanBuilder;
use service_slots::ServiceSlots;
use slot::Slot;
use slot_task::SlotTask;
use target_spec::{TargetSpec, UpdatePhase};

/// Stops the tasks of one replica of a stopped service, unless a dependent service may still need them.
fn stop_after_dependents(slot: &mut Slot<'_>, target: &TargetSpec<'_>, builder: &mut PlanBuilder<'_>) {
    let blocker = builder.dependency_waits.stop_blocker.clone();
    match blocker.filter(|_| slot.tasks.iter().any(SlotTask::may_have_container)) {
        Some(dependency) => {
            builder.add_reason(StatusReason::WaitsForDependency { slot: slot.number, dependency })
        }
        None => stopped::stop(slot, target, target.service.lifecycle(), builder),
    }
}

/// Computes the plan for one service. `now` is the leader's clock, and `new_task_id` generates task IDs.
pub fn reconcile(
    input: &ServiceInput<'_>,
    now: Timestamp,
    new_task_id: &mut dyn FnMut() -> TaskId,
) -> ServicePlan {
    let mut builder = PlanBuilder::new(input, now, new_task_id);
    let ServiceSlots { dirty_slots: mut slots, mut clean_slots, removing_tasks, vacated_slots } =
        service_slots::group_by_slot(input);
    let mut removal_pending = false;
    for task in removing_tasks {
        removal_pending |= !task.remove(input.service, &mut builder);
    }
    if input.removed {
        let must_keep_running =
            |task: &SlotTask<'_>| input.dependency_waits.stop_blocker.is_some() && task.may_have_container();
        for task in slots.iter().flat_map(|slot| &slot.tasks).filter(|task| !must_keep_running(task)) {
            task.remove(input.service, &mut builder);
        }
        return builder.into_plan();
    }

    modes::drop_surplus_slots(&mut slots, input, &mut builder);
    for slot in &mut slots {
        task_outcomes::record_outcomes(slot, input.service, &mut builder);
        fence::fence_lost_tasks(slot, input.service, &mut builder);
        sidecars::stop_orphaned_sidecars(slot, &mut builder);
    }
    if input.service.lifecycle().stops_tasks() {
        let target = TargetSpec::new(input.service, &input.global_slots, std::iter::empty());
        slots.iter_mut().for_each(|slot| stop_after_dependents(slot, &target, &mut builder));
        return builder.into_plan();
    }
    if input.service.spec.mode.is_job() {
        let may_create = !removal_pending || !input.service.spec.is_fenced();
        modes::job::reconcile(&mut slots, &clean_slots, input, may_create, &mut builder);
        let reconciles_on_task_start = slots.iter().any(Slot::awaits_start);
        clean_slots.retain(|slot| !vacated_slots.contains(slot));
        return ServicePlan { reconciles_on_task_start, clean_slots, ..builder.into_plan() };
    }
    let missing = modes::missing_slots(&slots, &clean_slots, input);
    stopped::stop_single_slots(&mut slots, input, &mut builder);

    let revisions = slots.iter().flat_map(|slot| &slot.tasks).map(|task| task.revision);
    let mut target = TargetSpec::new(input.service, &input.global_slots, revisions);
    target.has_sidecar_data = input.has_sidecar_data;
    let runs =
        slots.iter().flat_map(|slot| slot.tasks.iter().map(|it| TaskRun::from_slot_task(slot.number, it)));
    target.rollback_repeats_work =
        matches!(target.phase(), UpdatePhase::Updating | UpdatePhase::UpdatePaused)
            && rollback_repeats_work(input.service, runs);
    for slot in &mut slots {
        stopped::start(slot, &target, &mut builder);
        eviction::enforce_eviction_deadline(slot, &target, &mut builder);
    }
    let progress = update::refresh_status(&mut target, &mut slots, missing.count, &mut builder);
    update::advance_update(&target, &mut slots, &progress, &mut builder);
    let leaving = reconcile_slot::reconcile_slots(&mut slots, &target, progress.standby_task, &mut builder);
    eviction::evict(&mut slots, &leaving, &target, &mut builder);
    if removal_pending && input.service.spec.is_fenced() && missing.count > 0 {
        let slots = u32::try_from(missing.count).unwrap_or(u32::MAX);
        builder.add_reason(StatusReason::CreationWaitsForFencing { slots });
    } else {
        modes::create_slots(&mut slots, missing, &target, &mut builder);
    }
    for slot in &mut slots {
        reconcile_slot::start_prepared_tasks(slot, &target, &mut builder);
        reaper::prune_task_history(slot, &target, &mut builder);
    }
    let reconciles_on_task_start = matches!(
        target.phase(),
        UpdatePhase::Updating | UpdatePhase::UpdatePaused | UpdatePhase::RollingBack
    ) || slots.iter().any(Slot::awaits_start);
    clean_slots.retain(|slot| !vacated_slots.contains(slot));
    ServicePlan { reconciles_on_task_start, clean_slots, ..builder.into_plan() }
}
