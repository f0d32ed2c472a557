//! Sidecar tasks, which share the network namespace of a primary task. When the primary task is gone, its sidecars are
//! replaced at once, which does not count as a failure.

use super::plan_builder::PlanBuilder;
use super::slot::Slot;
use super::slot_task::SlotTask;
use super::{DataLocation, NodeCondition, PrimaryState};

/// Stops the sidecars whose primary task is gone.
pub(super) fn stop_orphaned_sidecars(slot: &mut Slot<'_>, builder: &mut PlanBuilder<'_>) {
    for task in slot.tasks.iter_mut().filter(|it| it.is_live() && it.primary_state == PrimaryState::Gone) {
        if task.node_condition != NodeCondition::Unknown {
            task.stop(builder);
        }
    }
}

/// Whether the replacement need not wait for this sidecar to exit, because it has lost its network and has no data.
pub(super) fn is_disconnected(task: &SlotTask<'_>) -> bool {
    task.primary_state == PrimaryState::Gone && task.data_location == DataLocation::None
}
