//! Moves tasks off nodes that are drained, unsuitable or crowded. A replacement runs before the old task stops.

use std::time::Duration;

use swarm_model::{TaskId, Timestamp, UpdateOrder};

use super::plan_builder::PlanBuilder;
use super::slot::{NewTaskParams, Slot};
use super::slot_task::SlotTask;
use super::target_spec::TargetSpec;
use super::{NodeCondition, StatusReason, restart};

/// The maximum number of a service's slots that are evicted at once, so that a drain does not double the service.
const MAX_PARALLEL_EVICTIONS: usize = 5;
/// How long a task on a drained node waits for its replacement to run before it is stopped anyway. On other nodes, the
/// task keeps running until there is capacity for the replacement.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// Creates replacements for the next evictions. `leaving` indexes the slots that must move and have none yet.
pub(super) fn evict(
    slots: &mut [Slot<'_>],
    leaving: &[usize],
    target: &TargetSpec<'_>,
    builder: &mut PlanBuilder<'_>,
) {
    if leaving.is_empty() {
        return;
    }
    let others = slots.iter().enumerate().filter(|(index, _)| leaving.binary_search(index).is_err());
    let in_progress = others
        .filter(|(_, slot)| !slot.has_unknown_node() && current_eviction(slot, target).is_some())
        .count();
    let batch_size = MAX_PARALLEL_EVICTIONS.saturating_sub(in_progress).min(leaving.len());
    let (now, later) = leaving.split_at(batch_size);
    for index in now {
        let slot = &mut slots[*index];
        let Some(old) = slot.live_tasks().rfind(|task| task.is_running()) else { continue };
        let revision = slot.replacement_revision(old.revision, target);
        let params = NewTaskParams {
            revision,
            restarts: restart::consecutive_restarts(old, builder.now),
            not_before: None,
        };
        match slot.serving_task(target) {
            keep @ Some(_) => slot.replace_tasks(builder, keep, params, UpdateOrder::StartFirst),
            // The data stays on the node, so the replacement waits for that node.
            None => slot.replace_tasks(builder, None, params, UpdateOrder::StopFirst),
        }
    }
    if !later.is_empty() {
        builder.add_reason(StatusReason::EvictionQueued {
            slots: u32::try_from(later.len()).unwrap_or(u32::MAX),
        });
    }
}

/// Stops a drained node's task if its replacement is overdue. Call it first: later steps must see the stop.
pub(super) fn enforce_eviction_deadline(
    slot: &mut Slot<'_>,
    target: &TargetSpec<'_>,
    builder: &mut PlanBuilder<'_>,
) {
    let drained = |task: &SlotTask<'_>| task.node_condition == NodeCondition::Draining;
    if let Some((old, since)) = current_eviction(slot, target)
        && !slot.has_unknown_node()
        && slot.tasks.iter().any(|task| task.id == old && drained(task))
        && builder.is_overdue(since, EVICTION_TIMEOUT.max(target.service.spec.readiness.timeout()))
    {
        slot.stop_where(builder, |task| task.id == old);
    }
}

/// Returns the task that is being evicted and the creation time of its first replacement.
fn current_eviction(slot: &Slot<'_>, target: &TargetSpec<'_>) -> Option<(TaskId, Timestamp)> {
    let leaves = |task: &SlotTask<'_>| task.is_live() && task.must_leave_node() && task.is_running();
    let index = slot.tasks.iter().position(leaves)?;
    let old = &slot.tasks[index];
    let replaces = |task: &&SlotTask<'_>| {
        !task.is_superseded() && (task.revision == old.revision || target.is_current(task.revision))
    };
    let first = slot.tasks[index + 1..].iter().find(replaces)?;
    Some((old.id, first.created_at))
}
