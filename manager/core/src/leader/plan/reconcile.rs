//! Reconciles one service through the orchestrator, and adds as many of the resulting actions to the log entry as fit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_model::{
    NodeId, Service, ServiceId, ServiceSpec, Task, TaskState, Timestamp, UpdateState, UpdateStatus,
};

use super::capacity::CapacityCheck;
use super::dependencies::{dependency_forcing_restart, is_crash_tolerated};
use super::node_condition::node_condition;
use super::{MAX_PLAN_ACTIONS, PlanDraft, Planner, members, route_handover, sleep};
use crate::admission;
use crate::leader::second_try;
use crate::leader::timers::Timer;
use crate::observed::ObservedState;
use crate::orchestrator::{
    self, DataLocation, DependencyWaits, PrimaryState, ServiceInput, ServicePlan, TaskAction, TaskInput,
};
use crate::randomness::IdGenerator;
use crate::scheduler::spread_value;
use crate::store::{Action, ServiceRecord, ServiceUpdate, Store, VolumeLocation};
use crate::watch::ChangeTracker;

impl Planner {
    pub(super) fn reconcile(
        &mut self,
        id: ServiceId,
        ids: &mut IdGenerator,
        draft: &mut PlanDraft<'_>,
        watch: &mut ChangeTracker,
    ) {
        let (store, now) = (draft.store, draft.now);
        let woken = sleep::woken_record(id, draft);
        let Some(record) = woken.as_ref().or_else(|| store.service_record(id)) else { return };
        let restart = dependency_restart_update(&record.service, store, now);
        if let Some(update) =
            restart.or_else(|| second_try_update(&record.service, draft)).filter(|_| !record.removed)
        {
            // The service is reconciled again once this update is applied.
            return draft.actions.push(Action::UpdateService(Box::new(update)));
        }
        if record.removed && route_handover::is_handing_over_routes(&record.service, &self.state, draft) {
            return draft.timers.set(Timer::Service(id), Some(now + route_handover::RECHECK_INTERVAL));
        }
        let dependency_waits = self.find_waits(record, draft);
        let (is_held, recheck_at) = (dependency_waits.stop_blocker.is_some(), dependency_waits.recheck_at);
        let nothing = BTreeSet::new();
        let known = self.dirty_slots.for_service(id).filter(|known| {
            orchestrator::may_skip_clean_slots(&record.service, record.removed, known.count())
        });
        let tasks: Vec<&Arc<Task>> = match known {
            None => store.tasks_of_service(id).collect(),
            Some(known) => known.dirty.iter().flat_map(|slot| store.tasks_of_slot(id, *slot)).collect(),
        };
        let capacity = CapacityCheck::new(&self.state.scheduler, store, &record.service);
        let view = ServiceInput {
            service: &record.service,
            removed: record.removed,
            leader_since: draft.observed.elected_at,
            tasks: tasks.iter().map(|task| self.task_input(task, record, draft, &capacity)).collect(),
            clean_slots: known.map_or(&nothing, |known| &known.clean),
            dependency_waits,
            global_slots: self.state.global_slots(&record.service, store, draft.observed),
            spread_labels: spread_labels(&record.service, &tasks, store),
            has_sidecar_data: store.has_sidecar_data(&record.service.spec),
            canary_sample: draft.observed.traffic.canary_sample(id).copied(),
            responses: orchestrator::version_responses(&record.service, draft.observed, store),
            trial: draft.observed.releases.of_update(&record.service),
        };
        debug_assert!(self.omitted_slots_are_clean(&view, draft), "a dirty slot of service {id} was skipped");
        let slots = tasks.iter().map(|task| task.slot).collect();
        let whole = known.is_none();
        let mut plan = orchestrator::reconcile(&view, now, &mut || ids.next_task_id());
        self.dirty_slots.record_reconciled(id, whole, slots, std::mem::take(&mut plan.clean_slots));
        draft.dispatcher.start_pulls(&plan.image_pulls, store, ids);
        let remaining = take_excess_actions(&mut plan);
        self.state.deferred_actions.remove(&id);
        draft.timers.set(Timer::Service(id), plan.next_wakeup.into_iter().chain(recheck_at).min());
        self.state.set_awaits_start(id, plan.reconciles_on_task_start);
        let reasons = std::mem::take(&mut plan.status_reasons);
        super::bookkeeping::set_status_reasons(&mut self.state, id, reasons, store, watch);
        if plan.has_more_work {
            draft.unfinished_services.push(id);
        }
        if plan.reruns_job {
            let message = "job run in progress".to_owned();
            let update = new_revision_update(&record.service, record.service.spec.clone(), message, now);
            draft.actions.push(Action::UpdateService(Box::new(update)));
        }
        let forgotten =
            plan.actions.iter().filter(|action| matches!(action, TaskAction::Forget { .. })).count();
        self.emit_plan(record, plan, draft);
        // Keep a removed service without tasks while its dependants stop, so that its own dependencies wait for them.
        if record.removed && forgotten == tasks.len() && !is_held {
            draft.actions.push(Action::ForgetService { service: id });
        }
        if !remaining.is_empty() {
            self.state.deferred_actions.insert(id, remaining);
        }
    }

    /// Returns what delays the start or stop of the service's tasks.
    fn find_waits(&mut self, record: &ServiceRecord, draft: &PlanDraft<'_>) -> DependencyWaits {
        let mut waits = if record.removed {
            DependencyWaits::default()
        } else {
            self.waiting_dependants.find_waits(&record.service, &self.state, draft)
        };
        members::await_turn(&record.service, draft, &mut self.waiting_dependants, &mut waits);
        self.stopping_dependants.await_dependants(record, draft, &mut waits);
        match &waits.stop_blocker {
            Some(dependant) => self.waiting_dependants.add(&dependant.service, record.service.id),
            None => self.sleepers.await_proxies(record, draft, &mut waits),
        }
        waits
    }

    fn omitted_slots_are_clean(&self, view: &ServiceInput<'_>, draft: &PlanDraft<'_>) -> bool {
        let store = draft.store;
        let Some(record) = store.service_record(view.service.id) else { return false };
        let capacity = CapacityCheck::new(&self.state.scheduler, store, &record.service);
        view.clean_slots.iter().all(|slot| {
            let tasks = store.tasks_of_slot(view.service.id, *slot);
            let tasks: Vec<_> = tasks.map(|task| self.task_input(task, record, draft, &capacity)).collect();
            orchestrator::is_clean(tasks.iter(), view.service)
        })
    }

    /// Adds the deferred actions of services whose plans did not fit into the previous log entry.
    pub(super) fn continue_plans(&mut self, draft: &mut PlanDraft<'_>) {
        let left = std::mem::take(&mut self.state.deferred_actions);
        for (id, actions) in left {
            let Some(record) = draft.store.service_record(id).filter(|_| !self.dirty_services.contains(&id))
            else {
                continue;
            };
            if !draft.actions.is_empty() || draft.claims.changes_service(id) {
                self.state.deferred_actions.insert(id, actions);
                continue;
            }
            let mut plan = ServicePlan { actions, ..ServicePlan::default() };
            let remaining = take_excess_actions(&mut plan);
            self.emit_plan(record, plan, draft);
            if remaining.is_empty() {
                draft.unfinished_services.push(id);
            } else {
                self.state.deferred_actions.insert(id, remaining);
            }
        }
    }

    fn task_input<'a>(
        &'a self,
        task: &'a Task,
        record: &ServiceRecord,
        draft: &'a PlanDraft<'_>,
        capacity: &CapacityCheck<'_>,
    ) -> TaskInput<'a> {
        let store = draft.store;
        let observed = draft.observed.tasks.get(task.id).map(|observed| orchestrator::ObservedStatus {
            status: &observed.status,
            since: observed.since,
            ran_since: observed.running_since,
            open_ports: Some(&observed.last_open_ports),
            client_ports: Some(&observed.client_ports),
            crash: observed.crash.filter(|crash| !is_crash_tolerated(crash, &record.service, store)),
        });
        let observed = observed.or_else(|| draft.dispatcher.observed_pull(task.id));
        let node = node_condition(draft.observed, &self.state, task, &record.service, store);
        let unleased_since = self.unleased_since.get(&task.id).copied();
        let volume_location = slot_data_location(task, record, store);
        let capacity = capacity.spare_capacity(task);
        let primary = primary_state(draft.observed, task, &record.service, store);
        // The last good version may have moved one of its ports to localhost on purpose.
        let is_last_good = record.service.rollback_revision().is_some_and(|it| task.revision <= it);
        let is_bad = draft.observed.ejections.evidence(task).next().is_some()
            || draft.observed.tasks.is_unhealthy(task.id)
            || observed.is_some_and(|it| {
                it.status.is_only_on_loopback() || it.status.has_loopback_port() && !is_last_good
            })
            || draft.observed.releases.is_suspect(task)
            || orchestrator::fails_requests(&record.service, task.revision);
        TaskInput {
            task,
            is_bad,
            observed,
            node,
            volume_location,
            unleased_since,
            capacity,
            primary_state: primary,
        }
    }
}

fn second_try_update(service: &Service, draft: &PlanDraft<'_>) -> Option<ServiceUpdate> {
    let status = second_try::status_for_service(service, draft.observed, draft.store, draft.now)?;
    let (to, has_started) =
        (service.update.as_ref()?.from_revision, &|task: &Task| draft.observed.tasks.may_have_started(task));
    let storage = admission::StorageInUse { store: draft.store, has_started };
    let update = admission::automatic_rollback(storage, draft.claims, service, to, status)?;
    storage.check_privileges(service.revisions.get(&to)?, &update.spec).ok().map(|()| update)
}

/// Returns a forced update with the current spec, if an updated dependency requires the service to restart.
fn dependency_restart_update(service: &Service, store: &Store, now: Timestamp) -> Option<ServiceUpdate> {
    let name = dependency_forcing_restart(service, store)?;
    let mut spec = Arc::clone(&service.spec);
    Arc::make_mut(&mut spec).task.force_update += 1;
    Some(new_revision_update(service, spec, format!("restarting because dependency {name} was updated"), now))
}

fn new_revision_update(
    service: &Service,
    spec: Arc<ServiceSpec>,
    message: String,
    now: Timestamp,
) -> ServiceUpdate {
    let revision = service.revision + 1;
    let proven = orchestrator::last_good_revision(service);
    let update = UpdateStatus::new(UpdateState::Updating, now, message, proven, revision);
    let (base, ports) = (service.version, service.ports.clone());
    ServiceUpdate { service: service.id, base, spec, revision, ports, update: Some(update) }
}

fn primary_state(observed: &ObservedState, task: &Task, service: &Service, store: &Store) -> PrimaryState {
    let is_sidecar =
        service.revisions.get(&task.revision).is_some_and(|spec| spec.primary_service().is_some());
    if !is_sidecar {
        return PrimaryState::NotSidecar;
    }
    if task.node.is_none() {
        return PrimaryState::Starting;
    }
    let Some(primary) = task.network_of.and_then(|id| store.task(id)).filter(|it| it.is_live()) else {
        return PrimaryState::Gone;
    };
    let Some(observed) = observed.tasks.get(primary.id) else { return PrimaryState::Starting };
    match observed.status.state {
        state if state.is_final() => PrimaryState::Exiting,
        TaskState::Running => PrimaryState::Running,
        // Let the sidecar start: the primary task may be waiting for a port on which only the sidecar will listen.
        _ if observed.status.pid.is_some() => PrimaryState::Running,
        _ => PrimaryState::Starting,
    }
}

/// Returns where the task's single-node volumes are. For a task without any, the data of its sidecars counts.
fn slot_data_location(task: &Task, record: &ServiceRecord, store: &Store) -> DataLocation {
    let spec = record.service.revisions.get(&task.revision).unwrap_or(&record.service.spec);
    match (store.volume_location(spec), task.node) {
        (VolumeLocation::Anywhere, node) => match store.sidecar_data_node(&record.service, task.slot) {
            Some(home) if !record.service.spec.keeps_data() => {
                if node.is_none_or(|node| node == home) {
                    DataLocation::Here
                } else {
                    DataLocation::Elsewhere
                }
            }
            Some(_) | None => DataLocation::None,
        },
        (_, None) => DataLocation::Here,
        // During a volume move, the tasks on the source node are already stopping, so they need no replacement here.
        (VolumeLocation::Moving, Some(_)) => DataLocation::Here,
        (VolumeLocation::Node(home), Some(node)) if home == node => DataLocation::Here,
        // A task that runs with fallback files finishes its work there, even if the files' node returns.
        (VolumeLocation::Node(_), Some(_))
            if orchestrator::may_run_to_completion(spec) && store.fallback_home(spec).is_some() =>
        {
            DataLocation::None
        }
        (VolumeLocation::Node(_) | VolumeLocation::Undecided | VolumeLocation::Split, Some(_)) => {
            DataLocation::Elsewhere
        }
    }
}

/// Removes and returns the actions that do not fit into one entry. A plan with an update status or a rollback is never
/// split, because the status describes all its actions.
fn take_excess_actions(plan: &mut ServicePlan) -> Vec<TaskAction> {
    let whole = plan.update.is_some() || plan.rollback_to.is_some() || plan.actions.len() <= MAX_PLAN_ACTIONS;
    if whole { Vec::new() } else { plan.actions.split_off(MAX_PLAN_ACTIONS) }
}

fn spread_labels<'a>(
    service: &Service,
    tasks: &[&Arc<Task>],
    store: &'a Store,
) -> BTreeMap<NodeId, Vec<&'a str>> {
    let preferences = &service.spec.task.placement.preferences;
    let nodes =
        tasks.iter().take_while(|_| !preferences.is_empty()).filter_map(|task| store.node(task.node?));
    nodes.map(|node| (node.id, preferences.iter().map(|by| spread_value(by, node)).collect())).collect()
}
