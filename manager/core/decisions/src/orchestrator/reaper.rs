//! Limits the number of finished tasks in each slot's history.

use std::time::Duration;

use swarm_model::Service;

use super::NodeCondition;
use super::plan::TaskAction;
use super::plan_builder::PlanBuilder;
use super::slot::Slot;
use super::slot_task::SlotTask;
use super::target_spec::TargetSpec;

/// The default number of finished tasks that a slot keeps.
const DEFAULT_HISTORY_LIMIT: usize = 5;
/// The cap on extra finished tasks kept so that restarts can be counted against a policy's `max_attempts`.
const MAX_HISTORY_LIMIT: u64 = 50;
/// How long a task that was lost with its node stays recorded, so that the agent stops it if the node returns.
const ORPHAN_RETENTION: Duration = Duration::from_secs(24 * 60 * 60);

/// Returns the minimum number of finished tasks that a slot keeps.
pub(super) fn history_limit(service: &Service) -> usize {
    let counted = service.spec.task.restart.max_attempts.min(MAX_HISTORY_LIMIT);
    DEFAULT_HISTORY_LIMIT.max(usize::try_from(counted).unwrap_or(DEFAULT_HISTORY_LIMIT))
}

/// Forgets the oldest finished tasks beyond the history limit.
pub(super) fn prune_task_history(
    slot: &mut Slot<'_>,
    target: &TargetSpec<'_>,
    builder: &mut PlanBuilder<'_>,
) {
    let ended = slot.tasks.iter().filter(|task| task.outcome.is_some()).count();
    let excess = ended.saturating_sub(history_limit(&target.service));
    for task in slot.tasks.iter().filter(|task| task.outcome.is_some()).take(excess) {
        if !slot.is_first_of_update(task, target) && !may_reappear(task, builder) {
            builder.add_action(TaskAction::Forget { id: task.id });
        }
    }
}

fn may_reappear(task: &SlotTask<'_>, builder: &mut PlanBuilder<'_>) -> bool {
    let Some(outcome) = task.outcome.as_deref() else { return true };
    match task.node_condition {
        NodeCondition::Down { .. } | NodeCondition::Unknown => {
            task.is_orphaned() && !builder.is_due(outcome.at + ORPHAN_RETENTION)
        }
        NodeCondition::Unplaced
        | NodeCondition::Usable
        | NodeCondition::Draining
        | NodeCondition::Gone
        | NodeCondition::Mismatch
        | NodeCondition::Crowded => false,
    }
}
