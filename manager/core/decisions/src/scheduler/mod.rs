//! Decides which node runs a task, and explains why when no node can.
//!
//! The scheduler tracks the nodes and the resources that tasks hold on them. Each leader builds a new scheduler. It
//! trusts its caller to report every change, and reads no clock. A placement is reserved at once, so the next plan
//! accounts for it even before it is committed.
//!
//! A node must pass these filters, in order: ready, active and not under pressure; reservations; generic resources;
//! constraints; platform; devices; host ports; replicas per node; a free address; the limit of starting tasks. The
//! remaining nodes are compared by:
//! - health: in the last 5 minutes, fewer than 5 failures of this revision and at most one rejected revision, and not
//!   recently down;
//! - each spread preference, outermost first: the group with the fewest tasks of the service, then the group whose best
//!   node ranks better;
//! - [`rank`]: least overload of the expected [`memory`]; fewest tasks of the service; with a reservation, at most 70%
//!   full, and without one, most free memory; fewest tasks; the smallest node ID.
//!
//! A task that already has a replacement does not count as a task of the service or of its node.
//!
//! [`constraint_classes`] caches the nodes that satisfy each set of rules, [`choose_nodes`] scans only as many of them
//! as needed, and [`waiting`] tracks rejected requests. Only [`explain`] checks every node.

mod choose_nodes;
mod constraint_classes;
mod estimates;
mod explain;
mod failures;
mod hash_map;
mod memory;
mod moves;
mod nodes;
mod rank;
pub mod reason;
mod rejection;
mod request;
mod suggestions;
mod task_locations;
mod waiting;
mod wording;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_model::{Node, NodeId, Placement, Resources, ServiceId, TaskId, Timestamp};

use choose_nodes::{FitCriteria, NodeChooser};
use constraint_classes::ClassCache;
pub use failures::FailureSource;
use failures::RecentFailures;
use hash_map::LookupMap;
pub use memory::Peak;
pub use moves::{MAX_MOVES, MovableTask, MovePlan};
use nodes::{Footprint, NodeEntry, NodeSlot, NodeTable};
pub use rank::{ChoiceReason, NodeChoice};
pub use request::{NodeStatus, PlacedTask, PlacementPlan, PlacementRequest};
use task_locations::{TaskCounts, TaskLocations};
use waiting::WaitingRequests;

pub use constraint_classes::{matches_placement, spread_value};
pub use rejection::{ClosestNode, Exclusion, ExclusionCause, NearMiss, PlacementRejection};
pub use suggestions::size_argument;
pub use suggestions::{PlacementFix, SettingChange};
pub use wording::MemoryAmount;

#[derive(Debug, Default)]
pub struct Scheduler {
    nodes: NodeTable,
    tasks: LookupMap<TaskId, TaskAllocation>,
    services: LookupMap<ServiceId, TaskLocations>,
    constraint_classes: ClassCache,
    failures: RecentFailures,
    waiting_requests: WaitingRequests,
    /// The position in the node table at which the next placement starts its search.
    scan_start: u32,
    peaks: LookupMap<ServiceId, Peak>,
    typical_bytes: u64,
    held: Option<moves::HeldCapacity>,
}

#[derive(Debug, Clone)]
struct TaskAllocation {
    choice: Option<NodeChoice>,
    node: NodeSlot,
    footprint: Arc<Footprint>,
    counts_for_spread: bool,
    is_starting: bool,
}

impl Scheduler {
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a copy of the nodes and tasks, on which placements can be tried.
    pub fn fork(&self) -> Self {
        Self {
            nodes: self.nodes.clone(),
            tasks: self.tasks.clone(),
            services: self.services.clone(),
            peaks: self.peaks.clone(),
            typical_bytes: self.typical_bytes,
            ..Self::default()
        }
    }

    /// Records a node's current state. This is cheap if nothing changed.
    pub fn upsert_node(&mut self, node: &Arc<Node>, status: NodeStatus<'_>) {
        self.nodes.upsert(node, status);
    }

    /// Removes a node that left the cluster. Its tasks stay recorded until [`Self::remove_task`].
    pub fn remove_node(&mut self, node: NodeId) {
        self.nodes.remove(node);
    }

    /// Marks a node as having no free address. It gets no new task until one of its tasks is removed.
    pub fn mark_out_of_addresses(&mut self, node: NodeId) {
        if let Some(slot) = self.nodes.find_slot(node) {
            self.nodes.mark_out_of_addresses(slot);
        }
    }

    /// Records a placed task, even if its node is not known yet. A repeated call replaces the task's node and
    /// resources. The task counts as starting until [`Self::task_started`].
    pub fn add_task(&mut self, task: &PlacedTask<'_>) {
        let PlacedTask { id, service, reservations, host_ports, generic_resources, .. } = *task;
        if let Some(known) = self.tasks.get(&id) {
            let Footprint {
                service: of,
                reservations: takes,
                host_ports: holds,
                generic_resources: counted,
                ..
            } = &*known.footprint;
            let same =
                (*of, *takes, &**holds, counted) == (service, reservations, host_ports, generic_resources);
            if same && self.nodes.entry_at(known.node).id == task.node {
                return;
            }
            self.remove_task(id);
        }
        let node = self.nodes.ensure_slot(task.node);
        let footprint = Arc::new(Footprint {
            service,
            reservations,
            host_ports: host_ports.into(),
            generic_resources: generic_resources.clone(),
        });
        self.nodes.reserve_for_task(node, &footprint);
        let counts = self
            .services
            .get_or_default(service)
            .update_counts(node, |it| it.add_task(reservations.memory_bytes));
        self.nodes.charge_memory(node, counts, self.peaks.get(&service).copied());
        self.tasks.insert(
            id,
            TaskAllocation { choice: None, node, footprint, counts_for_spread: true, is_starting: true },
        );
    }

    /// Sets whether the task counts when replicas are spread. A task that is being replaced should not.
    pub fn set_counts_for_spread(&mut self, task: TaskId, stays: bool) {
        if let Some(allocation) = self.tasks.get_mut(&task)
            && std::mem::replace(&mut allocation.counts_for_spread, stays) != stays
        {
            let locations = self.services.get_or_default(allocation.footprint.service);
            let change = |on_node: &mut TaskCounts| {
                if stays { on_node.unreplaced_tasks += 1 } else { on_node.unreplaced_tasks -= 1 }
            };
            let counts = locations.update_counts(allocation.node, change);
            self.nodes.charge_memory(
                allocation.node,
                counts,
                self.peaks.get(&allocation.footprint.service).copied(),
            );
        }
    }

    /// Marks the task as running, which lets its node start another task. Ignores unknown tasks.
    pub fn task_started(&mut self, task: TaskId) {
        if let Some(allocation) = self.tasks.get_mut(&task)
            && std::mem::take(&mut allocation.is_starting)
        {
            self.nodes.mark_started(allocation.node);
            let locations = self.services.get_or_default(allocation.footprint.service);
            locations.update_counts(allocation.node, |on_node| on_node.starting_tasks -= 1);
        }
    }

    /// Releases the resources of a task that has finished or will never be placed. Ignores unknown tasks.
    pub fn remove_task(&mut self, task: TaskId) {
        self.task_started(task);
        let Some(TaskAllocation { node, footprint, counts_for_spread, .. }) = self.tasks.remove(&task) else {
            return;
        };
        let locations = self.services.get_or_default(footprint.service);
        let counts = locations.update_counts(node, |on_node| {
            on_node.tasks -= 1;
            on_node.reserved_bytes = on_node.reserved_bytes.wrapping_sub(footprint.reservations.memory_bytes);
            on_node.unreplaced_tasks -= u32::from(counts_for_spread);
        });
        if locations.is_empty() {
            self.services.remove(&footprint.service);
        }
        self.nodes.charge_memory(node, counts, self.peaks.get(&footprint.service).copied());
        self.nodes.release(node, &footprint);
        self.refresh_held_capacity();
    }

    /// Records that a task of `revision` failed on `node`. `at` is from the leader's clock.
    pub fn record_failure(
        &mut self,
        service: ServiceId,
        revision: u64,
        node: NodeId,
        fault: FailureSource,
        at: Timestamp,
    ) {
        self.failures.record(service, revision, node, fault, at);
    }

    /// Returns the services with a rejected request that now fits, because of changes since the last call.
    pub fn take_retryable(&mut self) -> BTreeSet<ServiceId> {
        self.waiting_requests.take_retryable(&mut self.nodes, &self.services)
    }

    /// Drops the service's rejected requests, because none of its tasks waits for a node.
    pub fn stop_waiting(&mut self, service: ServiceId) {
        self.waiting_requests.forget(service);
    }

    /// Places as many of the tasks as fit, and reserves their resources. A task that is already placed keeps its node.
    pub fn place_tasks(&mut self, now: Timestamp, request: &PlacementRequest<'_>) -> PlacementPlan {
        let placed = match request.required_node {
            Some(node) => self.plan_on_node(node, request),
            None => self.plan_anywhere(now, request),
        };
        self.release_used_capacity(request.service, &placed);
        let unplaced_count = request.tasks.len() - placed.len();
        let rejection =
            (unplaced_count > 0).then(|| PlacementRejection { unplaced_count, ..self.explain(request) });
        if rejection.is_some() {
            self.waiting_requests.record(request);
        }
        PlacementPlan { placed, rejection }
    }

    fn plan_anywhere(&mut self, now: Timestamp, request: &PlacementRequest<'_>) -> Vec<(TaskId, NodeId)> {
        let footprint = Arc::new(request.footprint());
        let mut new = Vec::new();
        let mut placed = Vec::with_capacity(request.tasks.len());
        let before: Vec<Option<NodeId>> = request.tasks.iter().map(|task| self.node_of(*task)).collect();
        self.with_chooser(now, request, &footprint, |chooser| {
            for (task, node) in request.tasks.iter().zip(before) {
                let node = match node {
                    Some(node) => node,
                    None => {
                        let Some((slot, node, choice)) = chooser.place_task() else { break };
                        new.push((*task, slot, Some(choice)));
                        node
                    }
                };
                placed.push((*task, node));
            }
        });
        self.tasks.reserve(new.len());
        for (task, node, choice) in new {
            let footprint = Arc::clone(&footprint);
            self.tasks.insert(
                task,
                TaskAllocation { choice, node, footprint, counts_for_spread: true, is_starting: true },
            );
        }
        placed
    }

    fn with_chooser<T>(
        &mut self,
        now: Timestamp,
        request: &PlacementRequest<'_>,
        footprint: &Footprint,
        act: impl FnOnce(&mut NodeChooser<'_>) -> T,
    ) -> T {
        self.failures.expire(now);
        let (failing_nodes, ranking) =
            (self.failing_nodes(request.service, request.revision), self.ranking(request));
        let criteria = FitCriteria { failing_nodes, now, ..FitCriteria::new(request.placement, footprint) };
        let class = self.constraint_classes.get_or_build(request.placement, &self.nodes);
        let locations = self.services.get_or_default(request.service);
        let mut chooser = NodeChooser::new(
            class,
            &mut self.nodes,
            locations,
            criteria,
            ranking,
            request.tasks.len(),
            self.scan_start,
        );
        let result = act(&mut chooser);
        self.scan_start = chooser.scan_position();
        if locations.is_empty() {
            self.services.remove(&request.service);
        }
        result
    }

    /// Returns the nodes on which tasks of the revision fail, sorted.
    fn failing_nodes(&self, service: ServiceId, revision: u64) -> Vec<NodeSlot> {
        let nodes = self.failures.failing_nodes(service, revision).into_iter();
        let mut slots: Vec<NodeSlot> = nodes.filter_map(|node| self.nodes.find_slot(node)).collect();
        slots.sort_unstable();
        slots
    }

    fn counts_on(&self, service: ServiceId, node: NodeSlot) -> TaskCounts {
        self.services.get(&service).map_or_else(TaskCounts::default, |locations| locations.counts_on(node))
    }

    fn plan_on_node(&mut self, node: NodeId, request: &PlacementRequest<'_>) -> Vec<(TaskId, NodeId)> {
        let mut placed = Vec::with_capacity(request.tasks.len());
        for task in request.tasks {
            let node = match self.tasks.get(task) {
                Some(allocation) => self.nodes.entry_at(allocation.node).id,
                None if self.fits_on(node, request) => {
                    let PlacementRequest { service, reservations, host_ports, generic_resources, .. } =
                        *request;
                    let id = *task;
                    let placed =
                        PlacedTask { id, service, node, reservations, host_ports, generic_resources };
                    self.add_task(&placed);
                    let choice = self
                        .nodes
                        .find(node)
                        .map(|host| self.ranking(request).choice(ChoiceReason::Required, host));
                    self.tasks.get_mut(task).into_iter().for_each(|allocation| allocation.choice = choice);
                    node
                }
                None => break,
            };
            placed.push((*task, node));
        }
        placed
    }

    pub fn fits_on(&self, node: NodeId, request: &PlacementRequest<'_>) -> bool {
        let Some(slot) = self.nodes.find_slot(node) else { return false };
        let on_node = self.counts_on(request.service, slot);
        explain::failed_filters(self.nodes.entry_at(slot), on_node, request).is_empty()
    }

    /// Like [`Self::fits_on`], but the node may be busy starting other tasks.
    pub fn fits_soon_on(&self, node: NodeId, request: &PlacementRequest<'_>) -> bool {
        let Some(slot) = self.nodes.find_slot(node) else { return false };
        let on_node = self.counts_on(request.service, slot);
        explain::failed_filters(self.nodes.entry_at(slot), on_node, request)
            .iter()
            .all(|cause| *cause == ExclusionCause::BusyStarting)
    }

    /// Whether a task of the request would fit on the node of `task` once `task` has left. True if `task` is unknown.
    pub fn fits_in_place_of(&self, task: TaskId, request: &PlacementRequest<'_>) -> bool {
        self.tasks
            .get(&task)
            .is_none_or(|allocation| self.failed_filters_without(allocation, request).is_empty())
    }

    fn failed_filters_without(
        &self,
        allocation: &TaskAllocation,
        request: &PlacementRequest<'_>,
    ) -> Vec<ExclusionCause> {
        let mut host = self.nodes.entry_at(allocation.node).clone();
        host.release(&allocation.footprint);
        let on_node = self.counts_on(request.service, allocation.node);
        let on_node = TaskCounts { tasks: on_node.tasks.saturating_sub(1), ..on_node };
        explain::failed_filters(&host, on_node, request)
    }

    /// Returns a node that has at least two more tasks of the service than another node with free capacity. Moving a
    /// task off it stays useful if the load changes later, and is never reversed.
    pub fn crowded_node(&mut self, now: Timestamp, request: &PlacementRequest<'_>) -> Option<NodeId> {
        if request.required_node.is_some() {
            return None;
        }
        let slot = self.with_chooser(now, request, &request.footprint(), |chooser| chooser.crowded_node())?;
        Some(self.nodes.entry_at(slot).id)
    }

    /// Explains why each node is excluded. Nodes that fit are counted only in [`PlacementRejection::node_count`].
    pub fn explain(&self, request: &PlacementRequest<'_>) -> PlacementRejection {
        let none = TaskLocations::default();
        let locations = self.services.get(&request.service).unwrap_or(&none);
        explain::explain(&self.nodes, locations, request, request.tasks.len())
    }

    /// Whether a task may stay on `node`: the node is a member, is not drained, and meets the constraints and platform.
    /// The node's liveness and reservations are ignored.
    pub fn still_fits(&self, node: NodeId, placement: &Placement) -> bool {
        self.eviction_cause(node, placement).is_none()
    }

    /// Returns the reason why a task must not stay on `node`. See [`Self::still_fits`].
    pub fn eviction_cause(&self, node: NodeId, placement: &Placement) -> Option<ExclusionCause> {
        self.nodes
            .find(node)
            .map_or(Some(ExclusionCause::Removed), |host| explain::eviction_cause(host, placement))
    }

    /// Returns the total reservations and the number of tasks on a node.
    pub fn reserved_on_node(&self, node: NodeId) -> (Resources, u32) {
        self.nodes.find(node).map_or_else(Default::default, |host| (host.reserved, host.task_count))
    }

    /// Returns the generic resources that are reserved on a node, by kind.
    pub fn reserved_generic_resources(&self, node: NodeId) -> BTreeMap<String, u64> {
        self.nodes.find(node).map(NodeEntry::reserved_generics).unwrap_or_default()
    }

    pub fn node_of(&self, task: TaskId) -> Option<NodeId> {
        self.tasks.get(&task).map(|allocation| self.nodes.entry_at(allocation.node).id)
    }

    pub fn task_count(&self) -> usize {
        self.tasks.len()
    }
}
