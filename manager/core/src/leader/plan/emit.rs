//! Converts one service's plan into actions of the log entry.

use std::collections::BTreeSet;

use swarm_model::{DesiredState, Service, ServiceId, Task, UpdateState, UpdateStatus, stored_text};

use super::allocate::TaskLocations;
use super::free_capacity::CapacityMoves;
use super::inherited_ports::PortInheritance;
use super::place::{TasksToPlace, placement_key};
use super::{PlanDraft, Planner};
use crate::admission;
use crate::orchestrator::{ServicePlan, TaskAction};
use crate::placement::can_move;
use crate::store::{Action, NewTask, ServiceRecord, ServiceUpdate, Store};
use crate::views::ApiError;

impl Planner {
    /// Places the plan's new tasks, and appends the plan's actions to the draft.
    pub(super) fn emit_plan(
        &mut self,
        record: &ServiceRecord,
        mut plan: ServicePlan,
        draft: &mut PlanDraft<'_>,
    ) {
        // The rollback comes first, because the tasks that this plan creates belong to the rollback's revision.
        let rollback = planned_rollback(&record.service, &mut plan, draft);
        let restored = rollback.as_ref().map(|update| rolled_back_service(&record.service, update));
        let service = restored.as_ref().unwrap_or(&record.service);
        draft.actions.extend(rollback.map(|update| Action::UpdateService(Box::new(update))));
        if !plan.actions.is_empty() {
            draft.changed_services.insert(service.id);
        }
        super::bookkeeping::apply_to_scheduler(&mut self.state, &plan.actions, service.id, draft);
        let mut wanted = created_tasks(service, &plan.actions, &self.capacity_moves, draft.store);
        let replacements = waiting_replacements(service.id, &plan.actions, draft.store);
        for task in &replacements {
            if let Some(key) = placement_key(service, task.revision, task.slot, draft.store) {
                wanted.entry(key).or_default().push(task.id);
            }
        }
        let locations = self.place_tasks(service, wanted, draft);
        let actions = plan.actions.into_iter();
        let mut inheritance = PortInheritance::new(service, draft.store, draft.observed);
        draft
            .actions
            .extend(actions.map(|action| to_store_action(action, service.id, &locations, &mut inheritance)));
        let placed = replacements.into_iter().filter_map(|task| Some((task.id, *locations.get(&task.id)?)));
        draft.actions.extend(placed.map(|(task, (node, address))| Action::PlaceTask { task, node, address }));
        if let (None, Some(update)) = (plan.rollback_to, plan.update) {
            let (service, revision) = (service.id, service.revision);
            draft.actions.push(Action::SetUpdateStatus { service, revision, update });
        }
    }
}

/// Returns the update for a planned rollback. The plan assumes the earlier spec unchanged, so if the rollback keeps
/// current storage, the plan's task actions are dropped and the next plan uses the real spec.
fn planned_rollback(
    service: &Service,
    plan: &mut ServicePlan,
    draft: &PlanDraft<'_>,
) -> Option<ServiceUpdate> {
    let (to, status) = plan.rollback_to.zip(plan.update.clone())?;
    let has_started = &|task: &Task| draft.observed.tasks.may_have_started(task);
    let storage = admission::StorageInUse { store: draft.store, has_started };
    let mut update = admission::automatic_rollback(storage, draft.claims, service, to, status)?;
    let assumed = service.revisions.get(&to)?;
    if let Err(error) = storage.check_privileges(assumed, &update.spec) {
        pause_instead_of_rollback(service, plan, &error);
        return None;
    }
    if (&assumed.task, assumed.on_node_loss) != (&update.spec.task, update.spec.on_node_loss) {
        plan.actions.clear();
        let suffix = admission::StorageInUse::status_suffix(assumed, &update.spec);
        let start = plan.rollback_start_status.take();
        update.update = start.map(|status| UpdateStatus { message: status.message + &suffix, ..status });
    }
    if let Some(status) = &mut update.update {
        status.message += &admission::opened_routes_suffix(&[&service.spec], &[&update.spec]);
    }
    Some(update)
}

/// Replaces a plan whose rollback is not allowed with one that pauses the update.
fn pause_instead_of_rollback(service: &Service, plan: &mut ServicePlan, error: &ApiError) {
    let failure = plan.rollback_start_status.take().map(|status| status.message).unwrap_or_default();
    let cause = format!("{failure} (cannot roll back automatically: {error})");
    let message = stored_text::update_paused_message(&cause, &service.spec.name);
    let update =
        service.update.clone().map(|status| UpdateStatus { state: UpdateState::Paused, message, ..status });
    *plan = ServicePlan { update, ..ServicePlan::default() };
}

fn created_tasks(
    service: &Service,
    actions: &[TaskAction],
    moves: &CapacityMoves,
    store: &Store,
) -> TasksToPlace {
    let mut created = TasksToPlace::new();
    for action in actions {
        if let TaskAction::Create { id, slot, revision, .. } = action
            && let Some((revision, node)) = placement_key(service, *revision, *slot, store)
        {
            let node = node
                .or_else(|| moves.destination(service.id, *slot, store).filter(|_| can_move(service, store)));
            created.entry((revision, node)).or_default().push(*id);
        }
    }
    created
}

/// Returns the unplaced tasks of slots in which another task finishes. They get the freed capacity first.
fn waiting_replacements<'s>(service: ServiceId, actions: &[TaskAction], store: &'s Store) -> Vec<&'s Task> {
    let mut ended = Vec::new();
    let mut changed = BTreeSet::new();
    for action in actions {
        match action {
            TaskAction::Finish { id, .. } => {
                ended.extend(store.task(*id));
                changed.insert(*id);
            }
            TaskAction::Forget { id } => drop(changed.insert(*id)),
            TaskAction::SetDesired { id, desired } if *desired > DesiredState::Running => {
                changed.insert(*id);
            }
            TaskAction::Create { .. } | TaskAction::SetDesired { .. } | TaskAction::SetUnleased { .. } => {}
        }
    }
    let slots: BTreeSet<u32> = ended.into_iter().filter(|it| it.node.is_some()).map(|it| it.slot).collect();
    let waiting = slots.into_iter().flat_map(|slot| store.tasks_of_slot(service, slot)).map(|task| &**task);
    waiting.filter(|it| it.node.is_none() && it.is_live() && !changed.contains(&it.id)).collect()
}

fn to_store_action(
    action: TaskAction,
    service: ServiceId,
    locations: &TaskLocations,
    inheritance: &mut PortInheritance<'_>,
) -> Action {
    match action {
        TaskAction::Create { id, slot, desired, not_before, restarts, revision } => {
            let location = locations.get(&id).copied();
            let inherited_ports = inheritance.ports_for_new_task(slot, revision);
            Action::CreateTask(NewTask {
                id,
                service,
                slot,
                revision,
                desired,
                place: location,
                not_before,
                restarts,
                inherited_ports,
                expected_ports: inheritance.expected_ports(slot, revision),
            })
        }
        TaskAction::SetDesired { id, desired } => Action::SetDesired { task: id, desired },
        TaskAction::SetUnleased { id, unleased } => Action::SetUnleased { task: id, unleased },
        TaskAction::Finish { id, outcome } => Action::FinishTask { task: id, outcome },
        TaskAction::Forget { id } => Action::ForgetTask { task: id },
    }
}

/// Returns the service as it is after a rollback, for placing the tasks that are created in the same plan.
fn rolled_back_service(service: &Service, update: &ServiceUpdate) -> Service {
    let mut restored = service.clone();
    restored.revision = update.revision;
    restored.revisions.insert(update.revision, update.spec.clone());
    restored.spec = update.spec.clone();
    restored
}
