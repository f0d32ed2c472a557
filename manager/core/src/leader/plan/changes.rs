//! Applies committed changes and agents' reports to the scheduler, and marks the services and slots that they affect.

use std::collections::BTreeSet;

use swarm_model::{
    DesiredState, NodeId, Service, ServiceId, ServiceSpec, Task, TaskId, TaskState, Timestamp,
};

use super::Planner;
use super::node_condition::node_condition;
use crate::observed::fleet::Fleet;
use crate::observed::memory::ObservedMemory;
use crate::observed::{ObservedState, ObservedTask};
use crate::orchestrator::NodeCondition;
use crate::scheduler::Peak;
use crate::store::Store;

impl Planner {
    pub fn mark_all_dirty(&mut self, store: &Store) {
        self.dirty_services.extend(store.service_ids());
        self.dirty_slots.invalidate_all();
        self.state.retry_all();
    }

    pub fn mark_service(&mut self, id: ServiceId) {
        self.dirty_services.insert(id);
    }

    pub fn mark_dirty(&mut self, task: &Task) {
        self.dirty_slots.mark_slot(task);
        self.dirty_services.insert(task.service);
    }

    /// Schedules all slots of the service for reconciliation, and retries placing its tasks that have no node.
    fn wake_service(&mut self, id: ServiceId) {
        self.state.retry_service(id);
        self.dirty_slots.invalidate(id);
        self.dirty_services.insert(id);
    }

    /// Schedules reconciliation of the services that are blocked by a dependency on this service.
    pub fn wake_dependants(&mut self, id: ServiceId, store: &Store) {
        self.dirty_services.extend(self.waiting_dependants.take(id, store));
    }

    pub fn wake_if_awaiting_start(&mut self, id: ServiceId) {
        self.dirty_services.extend(self.state.awaits_start(id).then_some(id));
    }

    pub fn wake_global_services(&mut self, store: &Store) {
        for service in store.services().filter(|service| service.spec.mode.is_global()) {
            self.dirty_services.insert(service.id);
            // A global service's slots are node indexes. A new node may reuse an index whose task is still unplaced.
            self.state.retry_service(service.id);
        }
    }

    /// Schedules reconciliation of the service's sidecars, after one of its tasks or a task's status changed.
    pub fn wake_sidecars(&mut self, primary: ServiceId, store: &Store) {
        let Some(record) = store.service_record(primary) else { return };
        store.sidecars_in_any_revision(&record.service.spec.name).for_each(|id| self.wake_service(id));
    }

    /// Schedules reconciliation of the services that must share a node with this spec, as it may have moved.
    fn wake_colocated(&mut self, spec: &ServiceSpec, store: &Store) {
        store.colocated_services(spec).for_each(|service| self.wake_service(service.id));
        self.state.retry_placement_groups(store);
    }

    /// Updates the scheduler's estimates. No service becomes dirty, because estimates only rank nodes.
    pub fn memory_reported(
        &mut self,
        node: NodeId,
        services: BTreeSet<ServiceId>,
        memory: &ObservedMemory,
        now: Timestamp,
    ) {
        let scheduler = &mut self.state.scheduler;
        scheduler.set_outside_use(node, memory.node(node, now).map(|it| it.outside_bytes));
        for service in services {
            scheduler.set_peak(
                service,
                memory
                    .services
                    .get(&service)
                    .map(|it| Peak { bytes: it.recent_bytes(), is_settled: it.is_settled() }),
            );
        }
        if !scheduler.has_estimates() {
            self.refresh_estimates(memory, now);
        }
    }

    pub(super) fn refresh_estimates(&mut self, memory: &ObservedMemory, now: Timestamp) {
        memory.expired_nodes(now).for_each(|node| self.state.scheduler.set_outside_use(node, None));
        self.state.scheduler.set_typical_task(memory.typical_task_bytes(now));
    }

    pub fn refresh_node(&mut self, id: NodeId, fleet: &Fleet, store: &Store) {
        if let Some(node) = store.node(id) {
            self.state.upsert_node(node, fleet);
        }
    }

    /// Handles a node that may have started or stopped accepting tasks.
    pub fn eligibility_changed(&mut self, id: NodeId, fleet: &Fleet, store: &Store) {
        self.refresh_node(id, fleet, store);
        self.wake_global_services(store);
    }

    pub fn node_changed(&mut self, id: NodeId, fleet: &Fleet, store: &Store) {
        self.eligibility_changed(id, fleet, store);
        store.tasks_on_node(id).filter(|task| task.outcome.is_none()).for_each(|task| self.mark_dirty(task));
        self.state.retry_placement_groups(store);
        self.wake_fallback_users(id, store);
    }

    /// Reconciles the services that leave the node with fallback files, or return to it, as its availability changes.
    fn wake_fallback_users(&mut self, node: NodeId, store: &Store) {
        for service in store.fallback_users(node) {
            self.wake_service(service.id);
            self.wake_colocated(&service.spec, store);
        }
    }

    pub fn node_removed(&mut self, id: NodeId, observed: &mut ObservedState, store: &Store) {
        self.state.scheduler.remove_node(id);
        // Tasks that waited for their data on this node can now start elsewhere.
        self.state.retry_all();
        // Removing the node aborts volume moves to and from it, so the services of moving volumes must be checked.
        self.wake_volume_users(observed.volumes.busy_volumes.clone(), observed, store);
        store.tasks_on_node(id).for_each(|task| self.mark_dirty(task));
        self.wake_fallback_users(id, store);
        self.wake_global_services(store);
    }

    pub fn service_changed(
        &mut self,
        service: &Service,
        before: Option<&Service>,
        observed: &mut ObservedState,
        store: &Store,
    ) {
        if before.is_some_and(|before| before.revision != service.revision || before.data != service.data) {
            // The service's tasks may fit on other nodes now, as may tasks that share a volume with them.
            self.state.retry_service(service.id);
            self.wake_volume_users(store.linked_volumes(&service.spec), observed, store);
        }
        self.invalidate_service(service, store);
    }

    /// Reconciles all slots of a changed or removed service, and the services that depend on it or share its node.
    pub fn invalidate_service(&mut self, service: &Service, store: &Store) {
        self.sleepers.service_changed(service.id, store);
        self.reconcile_related(service, store);
    }

    pub(super) fn reconcile_related(&mut self, service: &Service, store: &Store) {
        self.stopping_dependants.refresh(service.id, self.sleepers.needed_names(service.id, store), store);
        self.dirty_slots.invalidate(service.id);
        self.dirty_services.insert(service.id);
        self.wake_dependants(service.id, store);
        self.wake_colocated(&service.spec, store);
    }

    pub fn service_forgotten(&mut self, id: ServiceId, store: &Store) {
        self.state.forget_service(id);
        self.stopping_dependants.refresh(id, Vec::new(), store);
        self.dirty_services.remove(&id);
        self.dirty_slots.invalidate(id);
    }

    pub fn task_created(&mut self, task: &Task, observed: &mut ObservedState, store: &Store) {
        self.state.add_task(task, store);
        self.state.record_move(task, store);
        self.dirty_slots.mark_slot(task);
        if task.node.is_none() {
            // An unplaced task sends no status, so reconcile now to set the deadline of an update that waits for it.
            self.dirty_services.insert(task.service);
        }
        self.recheck_placement(task, observed, store);
        self.follow_volume_owner(task, observed, store);
        self.wake_sidecars(task.service, store);
    }

    pub fn task_changed(
        &mut self,
        before: &Task,
        task: &Task,
        observed: &mut ObservedState,
        store: &Store,
        now: Timestamp,
    ) {
        if task.lease_revoked && task.outcome.is_none() {
            // The task's write lease may have been renewed until now, so the wait for its expiry starts now.
            self.unleased_since.entry(task.id).or_insert(now);
            self.dirty_services.insert(task.service);
        } else {
            self.unleased_since.remove(&task.id);
        }
        self.dirty_slots.mark_slot(task);
        if task.outcome.is_some() {
            self.state.release_task(task, store);
            self.dirty_services.insert(task.service);
            self.wake_dependants(task.service, store);
        } else {
            self.state.update_task(before, task, store);
            if before.node != task.node {
                self.recheck_placement(task, observed, store);
                self.follow_volume_owner(task, observed, store);
            }
        }
        self.wake_sidecars(task.service, store);
    }

    /// Reconciles a task again if its node was drained, relabelled or lost while its placement was being committed.
    fn recheck_placement(&mut self, task: &Task, observed: &ObservedState, store: &Store) {
        let Some(record) = store.service_record(task.service) else { return };
        match node_condition(observed, &self.state, task, &record.service, store) {
            NodeCondition::Usable | NodeCondition::Unplaced => {}
            NodeCondition::Unknown
            | NodeCondition::Draining
            | NodeCondition::Down { .. }
            | NodeCondition::Gone
            | NodeCondition::Mismatch
            | NodeCondition::Crowded => self.mark_dirty(task),
        }
    }

    pub fn task_forgotten(&mut self, task: &Task, store: &Store) {
        self.dirty_slots.mark_slot(task);
        self.unleased_since.remove(&task.id);
        self.state.release_task(task, store);
        self.wake_sidecars(task.service, store);
        let last = store.tasks_of_service(task.service).next().is_none();
        if last && store.service_record(task.service).is_some_and(|record| record.removed) {
            self.dirty_services.insert(task.service);
        }
    }

    pub fn task_advanced(&mut self, task: &Task, state: TaskState, store: &Store) {
        self.dirty_slots.mark_slot(task);
        if state.is_final() || self.state.awaits_start(task.service) {
            self.dirty_services.insert(task.service);
        }
        self.wake_dependants(task.service, store);
    }

    /// Lets the node start its next task once this task is running, or is ready and waits for its start time. A running
    /// container that is not healthy yet counts too, because becoming healthy may take minutes.
    pub fn release_start_slot(&mut self, id: TaskId, observed: &ObservedState, store: &Store) {
        let waits = || store.task(id).is_some_and(|task| task.desired == DesiredState::Ready);
        let Some(ObservedTask { status, .. }) = observed.tasks.get(id) else { return };
        if status.state >= TaskState::Running
            || status.pid.is_some()
            || (status.state == TaskState::Ready && waits())
        {
            self.state.scheduler.task_started(id);
        }
    }

    /// Retries the waiting tasks if a node's report may show which copy of a volume is the newest.
    pub fn on_volume_report(&mut self, has_new_epochs: bool, observed: &ObservedState, store: &Store) {
        let awaits_nodes =
            store.cluster().is_some_and(|it| it.awaits_nodes) || observed.volumes.has_successors();
        if has_new_epochs && (awaits_nodes || store.volumes().any(|it| it.owner_unverified)) {
            self.state.retry_all();
        }
    }

    /// Handles changed volumes. An import or a move may have determined their node.
    pub fn volumes_changed(&mut self, names: &[String], observed: &mut ObservedState, store: &Store) {
        observed.volumes.busy_volumes.extend(names.iter().cloned());
        observed.volumes.with_warm_copies.extend(names.iter().cloned());
        observed.volumes.retry_placement();
        self.wake_volume_users(names.iter().cloned(), observed, store);
    }

    /// If a placed task is the first to mount a single-node volume, the volume's other users must follow the task.
    fn follow_volume_owner(&mut self, task: &Task, observed: &mut ObservedState, store: &Store) {
        let Some(service) = store.service(task.service) else { return };
        let Some(spec) = service.revisions.get(&task.revision).filter(|_| task.node.is_some()) else {
            return;
        };
        let is_first = store.single_node_volumes(spec).any(|volume| volume.owner.epoch == task.version);
        if is_first {
            self.wake_volume_users(store.linked_volumes(spec), observed, store);
        }
    }

    fn wake_volume_users(
        &mut self,
        volumes: impl IntoIterator<Item = String>,
        observed: &mut ObservedState,
        store: &Store,
    ) {
        for volume in volumes {
            observed.volumes.track_owner(&volume, store);
            for service in store.services_mounting(&volume) {
                self.wake_service(service.id);
                self.wake_colocated(&service.spec, store);
            }
        }
    }
}
