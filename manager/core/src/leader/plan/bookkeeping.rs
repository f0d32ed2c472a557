//! Records a plan's effects in the [`PlanState`] before the plan is committed.

use std::collections::BTreeSet;

use swarm_model::ServiceId;

use super::PlanDraft;
use crate::orchestrator::{StatusReason, TaskAction};
use crate::placement::PlanState;
use crate::store::Store;
use crate::watch::ChangeTracker;

/// Sets a service's status reasons, and notifies the watchers of the service and tasks whose reasons changed.
pub(super) fn set_status_reasons(
    state: &mut PlanState,
    service: ServiceId,
    reasons: Vec<StatusReason>,
    store: &Store,
    watch: &mut ChangeTracker,
) {
    if state.status_reasons(service) == reasons {
        return;
    }
    watch.mark_changed(service);
    let changed = |ours: &[StatusReason], other: &[StatusReason]| -> BTreeSet<u32> {
        ours.iter().filter(|reason| !other.contains(reason)).filter_map(StatusReason::slot).collect()
    };
    let before = state.status_reasons(service);
    for slot in changed(before, &reasons).union(&changed(&reasons, before)) {
        store.tasks_of_slot(service, *slot).for_each(|task| watch.mark_changed(task.id));
    }
    if reasons.is_empty() {
        state.status_reasons.remove(&service);
    } else {
        state.status_reasons.insert(service, reasons);
    }
}

/// Applies the plan's changes to existing tasks to the scheduler immediately. New tasks can then use the capacity
/// of finished tasks, and are spread without counting the tasks that they replace.
pub(super) fn apply_to_scheduler(
    state: &mut PlanState,
    actions: &[TaskAction],
    service: ServiceId,
    draft: &mut PlanDraft<'_>,
) {
    for action in actions {
        match action {
            TaskAction::Finish { id, .. } | TaskAction::Forget { id } => {
                state.scheduler.remove_task(*id);
                draft.preapplied_tasks.push(*id);
            }
            TaskAction::Create { slot, .. } => {
                for task in draft.store.tasks_of_slot(service, *slot).filter(|task| task.outcome.is_none()) {
                    state.scheduler.set_counts_for_spread(task.id, false);
                    draft.preapplied_tasks.push(task.id);
                }
            }
            TaskAction::SetDesired { .. } | TaskAction::SetUnleased { .. } => {}
        }
    }
}
