//! Fences lost tasks that use shared storage. Such a task is first denied its lease, and is orphaned only when it can
//! no longer write. If its node returns before that, the task continues.

use swarm_model::{FailureCause, Service};

use super::plan::TaskAction;
use super::plan_builder::PlanBuilder;
use super::slot::Slot;
use super::{NodeCondition, StatusReason};

pub(super) fn fence_lost_tasks(slot: &mut Slot<'_>, service: &Service, builder: &mut PlanBuilder<'_>) {
    if !service.spec.is_fenced() {
        return;
    }
    for task in slot.tasks.iter_mut().filter(|task| task.outcome.is_none()) {
        match task.node_condition {
            NodeCondition::Unplaced | NodeCondition::Unknown => {}
            NodeCondition::Down { .. } | NodeCondition::Gone => {
                if task.cannot_write(builder) {
                    task.orphan(FailureCause::NodeDown, builder);
                } else if task.is_leased {
                    builder.add_reason(StatusReason::WaitsForFencing { slot: slot.number });
                }
            }
            NodeCondition::Usable
            | NodeCondition::Draining
            | NodeCondition::Mismatch
            | NodeCondition::Crowded => {
                if task.unleased_since.is_some() {
                    builder.add_action(TaskAction::SetUnleased { id: task.id, unleased: false });
                }
            }
        }
    }
}
