//! Describes the change that a deployment makes to a service, with the number of tasks that it affects.

use swarm_model::{ChangeAction, FieldChange, ObjectKind, Service, ServiceSpec, StackChange};

use crate::orchestrator::produces_same_tasks;
use crate::scheduler::matches_placement;
use crate::store::{Store, changed_fields, initial_fields};

const NEW_SERVICE_FIELDS: [&str; 4] = ["image", "mode", "publish", "replicas"];

pub(super) fn describe_creation(spec: &ServiceSpec, store: &Store) -> StackChange {
    let mut fields = initial_fields(spec);
    fields.retain(|it| NEW_SERVICE_FIELDS.contains(&it.field.as_str()));
    let change = StackChange::new(ChangeAction::Create, ObjectKind::Service, spec.name.clone());
    StackChange { fields, tasks: if spec.schedule.is_some() { 0 } else { slot_count(spec, store) }, ..change }
}

pub(super) fn describe_update(current: &Service, new: &ServiceSpec, store: &Store) -> StackChange {
    let mut fields = changed_fields(&current.spec, new);
    if fields.is_empty() {
        fields.push(FieldChange::new("update", "paused", "goes on"));
    }
    let change = StackChange::new(ChangeAction::Update, ObjectKind::Service, new.name.clone());
    let awaits_run = new.schedule.is_some() && !store.tasks_of_service(current.id).any(|it| it.is_live());
    StackChange {
        fields,
        tasks: if awaits_run { 0 } else { affected_task_count(current, new, store) },
        ..change
    }
}

/// Counts the tasks that the update starts, replaces or stops.
pub(super) fn affected_task_count(current: &Service, new: &ServiceSpec, store: &Store) -> u32 {
    let (before, after) = (slot_count(&current.spec, store), slot_count(new, store));
    if current.spec.stopped {
        return if new.stopped { 0 } else { after };
    }
    if !produces_same_tasks(&current.spec, new) {
        return before.max(after);
    }
    let leaves = |node| store.node(node).is_some_and(|node| !matches_placement(&new.task.placement, node));
    let live = store.tasks_of_service(current.id).filter(|task| task.is_live());
    let moved = live.filter(|task| task.slot <= after && task.node.is_some_and(leaves)).count();
    before.abs_diff(after).saturating_add(u32::try_from(moved).unwrap_or(u32::MAX))
}

/// Returns the number of slots. A global service has one for each eligible node.
fn slot_count(spec: &ServiceSpec, store: &Store) -> u32 {
    let nodes = || store.nodes().filter(|node| matches_placement(&spec.task.placement, node)).count();
    spec.mode.slot_count().unwrap_or_else(|| u32::try_from(nodes()).unwrap_or(u32::MAX))
}
