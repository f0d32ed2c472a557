//! The scheduler together with the tasks that it placed and the tasks that wait for a node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use swarm_model::{
    DesiredState, NetworkId, Node, NodeId, NodeState, Placement, Resources, Service, ServiceId,
    ShutdownNotice, Task, TaskId, TaskState, Timestamp,
};

use super::host_ports;
use crate::observed::fleet::Fleet;
use crate::orchestrator::{StatusReason, TaskAction};
use crate::scheduler::reason::{BlockReason, UnplacedReason};
use crate::scheduler::{FailureSource, NodeStatus, PlacedTask, Scheduler};
use crate::store::Store;

/// The maximum number of services whose waiting tasks one plan retries.
const MAX_RETRIED_SERVICES: usize = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AwaitedAddress {
    AnyIn(NetworkId),
    Static(NetworkId, Ipv4Addr),
}

/// The leader's scheduling state: the scheduler and the tasks that wait for it.
#[derive(Debug, Default)]
pub struct PlanState {
    pub scheduler: Scheduler,
    /// The tasks that the scheduler has already updated for a log entry that is not committed yet, if there is one.
    pub uncommitted_tasks: Option<Vec<TaskId>>,
    /// The tasks that should run but have no node yet, by service.
    pub waiting_tasks: BTreeMap<ServiceId, BTreeSet<TaskId>>,
    pub placement_rejections: BTreeMap<ServiceId, UnplacedReason>,
    /// The services whose tasks fit on no node, unless only because nodes are busy starting other tasks.
    pub stuck_services: BTreeSet<ServiceId>,
    pub awaiting_address: BTreeMap<AwaitedAddress, BTreeSet<ServiceId>>,
    /// For operators, the reasons why each service's last plan deferred or skipped actions.
    pub status_reasons: BTreeMap<ServiceId, Vec<StatusReason>>,
    /// The idle services that would sleep, each with an active service that uses it.
    pub kept_awake_by: BTreeMap<ServiceId, ServiceId>,
    /// The services to reconcile again when one of their tasks starts.
    awaiting_start: BTreeSet<ServiceId>,
    /// The services whose waiting tasks are to be placed again.
    pub services_to_retry: BTreeSet<ServiceId>,
    /// The tasks that are moving to spread their service or to free capacity, each with the start time.
    pub rebalancing_tasks: BTreeMap<TaskId, Timestamp>,
    /// The tasks that such a move created, each with the time of the move.
    pub moved_tasks: BTreeMap<TaskId, Timestamp>,
    /// The tasks that stayed because their replacement did not run, each with the time.
    pub failed_moves: BTreeMap<TaskId, Timestamp>,
    /// The service for which tasks are moving off a node.
    pub awaiting_moves: Option<ServiceId>,
    /// The next service to check for unevenly spread replicas. `None` starts from the first service.
    pub rebalance_cursor: Option<ServiceId>,
    /// Each service's planned actions that did not fit in a log entry. A change to the service discards them.
    pub deferred_actions: BTreeMap<ServiceId, Vec<TaskAction>>,
}

impl PlanState {
    pub fn upsert_node(&mut self, node: &Arc<Node>, fleet: &Fleet) {
        let pressure_reason = fleet.shutdown_notice(node.id).map(|notice| match notice {
            ShutdownNotice::Restart => "restarting",
            ShutdownNotice::Shutdown => "shutting down",
            ShutdownNotice::Leave => "leaving the cluster",
        });
        let pressure_reason =
            pressure_reason.or(fleet.has_start_error(node.id).then_some("unable to start containers"));
        let state = match fleet.state(node.id) {
            NodeState::Ready if pressure_reason.is_none() && !fleet.accepts_tasks_with_data(node.id) => {
                NodeState::Unknown
            }
            state @ (NodeState::Ready | NodeState::Unknown | NodeState::Down) => state,
        };
        let is_disk_full = fleet.accepts_tasks_with_data(node.id) && !fleet.accepts_new_tasks(node.id);
        let since = fleet.state_since(node.id);
        self.scheduler.upsert_node(node, NodeStatus { state, since, pressure_reason, is_disk_full });
    }

    /// Whether a node meets these placement rules, regardless of its free resources.
    pub fn matches_rules(&self, node: NodeId, placement: &Placement) -> bool {
        self.scheduler.still_fits(node, placement)
    }

    pub fn reserved_on_node(&self, node: NodeId) -> (Resources, u32) {
        self.scheduler.reserved_on_node(node)
    }

    pub fn reserved_generic_resources(&self, node: NodeId) -> BTreeMap<String, u64> {
        self.scheduler.reserved_generic_resources(node)
    }

    pub fn rejection_reason(&self, service: &Service) -> Option<BlockReason> {
        let mut reason = self.placement_rejections.get(&service.id)?.reason(&service.spec.name);
        if self.awaiting_moves == Some(service.id) {
            reason.message += "; other tasks are moving to free capacity";
        }
        Some(reason)
    }

    /// Registers a task that is new, or new to this leader.
    pub fn add_task(&mut self, task: &Task, store: &Store) {
        if task.outcome.is_some() {
            return self.record_failure(task);
        }
        match task.node {
            Some(node) => self.reserve_resources(task, node, store),
            None if task.is_live() => {
                let waiting = self.waiting_tasks.entry(task.service).or_default();
                if waiting.is_empty() {
                    // Queue a placement attempt, as the scheduler retries only services that it has rejected before.
                    self.services_to_retry.insert(task.service);
                }
                waiting.insert(task.id);
            }
            None => {}
        }
        self.count_newest_task(task, store);
    }

    /// Counts only a slot's newest task for spreading, because its other tasks are about to stop.
    fn count_newest_task(&mut self, task: &Task, store: &Store) {
        let open = || store.tasks_of_slot(task.service, task.slot).filter(|task| task.outcome.is_none());
        let newest =
            open().filter(|task| task.is_live()).max_by_key(|task| (task.created_at, task.revision, task.id));
        let newest = newest.map(|task| task.id);
        open().for_each(|task| self.scheduler.set_counts_for_spread(task.id, Some(task.id) == newest));
    }

    fn reserve_resources(&mut self, task: &Task, node: NodeId, store: &Store) {
        let Some(record) = store.service_record(task.service) else { return };
        let spec = record.service.task_spec(task.revision);
        let none = BTreeMap::new();
        let host_ports = host_ports(&record.service, task.revision);
        self.scheduler.add_task(&PlacedTask {
            id: task.id,
            service: task.service,
            node,
            reservations: spec.map(|spec| spec.reservations).unwrap_or_default(),
            host_ports: &host_ports,
            generic_resources: spec.map_or(&none, |spec| &spec.container.generic_resources),
        });
    }

    pub fn update_task(&mut self, before: &Task, task: &Task, store: &Store) {
        if let (None, Some(node)) = (before.node, task.node) {
            self.reserve_resources(task, node, store);
        }
        if task.node.is_some() || !task.is_live() {
            self.stop_waiting(task);
        }
        self.count_newest_task(task, store);
    }

    fn stop_waiting(&mut self, task: &Task) {
        if let Some(tasks) = self.waiting_tasks.get_mut(&task.service) {
            tasks.remove(&task.id);
            if tasks.is_empty() {
                self.waiting_tasks.remove(&task.service);
                self.placement_rejections.remove(&task.service);
                self.stuck_services.remove(&task.service);
                self.scheduler.stop_waiting(task.service);
            }
        }
    }

    pub fn release_task(&mut self, task: &Task, store: &Store) {
        self.scheduler.remove_task(task.id);
        self.rebalancing_tasks.remove(&task.id);
        self.moved_tasks.remove(&task.id);
        self.failed_moves.remove(&task.id);
        self.stop_waiting(task);
        self.count_newest_task(task, store);
        self.record_failure(task);
    }

    fn record_failure(&mut self, task: &Task) {
        // The failure of a task that was ordered to stop is not held against its node.
        if let (Some(outcome), Some(node)) = (&task.outcome, task.node)
            && task.desired <= DesiredState::Running
            && matches!(outcome.state, TaskState::Failed | TaskState::Rejected)
        {
            let is_rejected = outcome.state == TaskState::Rejected;
            let fault = if is_rejected { FailureSource::Node } else { FailureSource::Program };
            self.scheduler.record_failure(task.service, task.revision, node, fault, outcome.at);
        }
    }

    pub fn forget_service(&mut self, service: ServiceId) {
        self.scheduler.set_peak(service, None);
        self.waiting_tasks.remove(&service);
        self.placement_rejections.remove(&service);
        self.stuck_services.remove(&service);
        self.scheduler.stop_waiting(service);
        self.status_reasons.remove(&service);
        self.awaiting_start.remove(&service);
        self.deferred_actions.remove(&service);
        self.awaiting_address.retain(|_, services| {
            services.remove(&service);
            !services.is_empty()
        });
    }

    /// Whether the service's waiting tasks cannot be placed until something changes.
    pub fn is_stuck(&self, service: ServiceId) -> bool {
        self.stuck_services.contains(&service)
    }

    pub fn set_stuck(&mut self, service: ServiceId, is_stuck: bool) {
        if is_stuck {
            self.stuck_services.insert(service);
        } else {
            self.stuck_services.remove(&service);
        }
    }

    pub fn status_reasons(&self, service: ServiceId) -> &[StatusReason] {
        self.status_reasons.get(&service).map_or(&[], Vec::as_slice)
    }

    pub fn awaits_start(&self, service: ServiceId) -> bool {
        self.awaiting_start.contains(&service)
    }

    pub fn set_awaits_start(&mut self, service: ServiceId, awaits: bool) {
        if awaits {
            self.awaiting_start.insert(service);
        } else {
            self.awaiting_start.remove(&service);
        }
    }

    pub fn retry_service(&mut self, service: ServiceId) {
        if self.waiting_tasks.contains_key(&service) {
            self.services_to_retry.insert(service);
        }
    }

    /// Retries the waiting services of placement groups, because a group's node may have changed.
    pub fn retry_placement_groups(&mut self, store: &Store) {
        if !self.waiting_tasks.is_empty() {
            store.grouped_services().for_each(|service| self.retry_service(service));
        }
    }

    pub fn retry_all(&mut self) {
        self.services_to_retry.extend(self.waiting_tasks.keys());
    }

    /// Returns the next services to place. Those with data come first, before others fill the one node they can use.
    pub fn next_to_retry(&self, store: &Store) -> Vec<ServiceId> {
        let keeps_data = |id: &ServiceId| store.service(*id).is_some_and(|service| service.spec.keeps_data());
        let (bound, others): (Vec<_>, Vec<_>) = self.services_to_retry.iter().copied().partition(keeps_data);
        bound.into_iter().chain(others).take(MAX_RETRIED_SERVICES).collect()
    }

    /// Queues the waiting services for a retry if one of their tasks now fits on a node.
    pub fn queue_retries(&mut self) {
        self.services_to_retry.extend(self.scheduler.take_retryable());
    }

    /// Resynchronizes the scheduler with the store for a task whose planned change may not have been applied.
    pub fn resync_task(&mut self, id: TaskId, store: &Store) {
        match store.task(id).filter(|task| task.outcome.is_none() && task.node.is_some()) {
            Some(task) => self.add_task(task, store),
            None => self.scheduler.remove_task(id),
        }
    }
}
