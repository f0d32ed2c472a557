//! Tries placements on a copy of the scheduler, to find the tasks that would not fit after a deployment or without a
//! node. Dry runs, `status` and `capacity` all use it. It changes nothing.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::{
    Availability, Node, NodeId, NodeState, Service, ServiceId, ServiceKind, Task, TaskId, Timestamp,
};

use super::{PlanState, can_move, host_ports, placement_request, with_group_constraints};
use crate::observed::ObservedState;
use crate::orchestrator::GlobalSlot;
use crate::scheduler::{MovableTask, PlacementRejection, PlacementRequest, Scheduler};
use crate::store::{Store, stack_of};

/// The largest cluster in which the loss of each node is tried. The cost is the product of the two.
const MAX_TRIED_NODES: usize = 64;
const MAX_TRIED_TASKS: usize = 10_000;
/// After this many searches for moves, a trial assumes that no move helps.
const MAX_SEARCHES: u32 = 8;

/// Tasks of one service that would not run.
#[derive(Debug, Clone, PartialEq)]
pub struct Shortfall {
    pub service: ServiceId,
    pub task_count: u32,
    pub cause: ShortfallCause,
}

#[derive(Debug, Clone, PartialEq)]
pub enum ShortfallCause {
    /// The tasks would be placed, but their node is expected to need more memory than it has.
    Overload { node: NodeId, expected_bytes: u64 },
    /// More CPU or memory would let the tasks fit.
    Capacity(PlacementRejection),
    /// Constraints, ports or the like exclude every node.
    Rules(PlacementRejection),
    /// The tasks wait for their data on the missing node.
    Data,
}

#[derive(Clone, Copy)]
struct TrialTask<'a> {
    id: TaskId,
    service: &'a Service,
    revision: u64,
    slot: u32,
}

/// Something that puts several tasks on one node.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Bond<'a> {
    Group(&'a str),
    Volume(&'a str),
    /// A primary service's name and slot.
    Network(&'a str, u32),
}

pub struct TrialPlacement<'a> {
    store: &'a Store,
    observed: &'a ObservedState,
    state: &'a PlanState,
    now: Timestamp,
    scheduler: Scheduler,
    tasks_by_node: BTreeMap<NodeId, Vec<TrialTask<'a>>>,
    bonds: BTreeMap<Bond<'a>, NodeId>,
    shortfalls: BTreeMap<ServiceId, Shortfall>,
    searches: u32,
}

impl Shortfall {
    pub fn is_about_capacity(&self) -> bool {
        matches!(self.cause, ShortfallCause::Overload { .. } | ShortfallCause::Capacity(_))
    }
}

impl<'a> TrialTask<'a> {
    fn new(task: &Task, service: &'a Service) -> Self {
        Self { id: task.id, service, revision: task.revision, slot: task.slot }
    }

    fn bonds(&self, store: &'a Store) -> impl Iterator<Item = Bond<'a>> + use<'a> {
        let spec = &*self.service.spec;
        let volumes = store
            .single_node_volumes(spec)
            .filter(|it| it.owner.node.is_none())
            .map(|it| Bond::Volume(&it.name));
        volumes
            .chain(spec.task.placement.group.as_deref().map(Bond::Group))
            .chain([Bond::Network(spec.primary_service().unwrap_or(&spec.name), self.slot)])
    }
}

impl<'a> TrialPlacement<'a> {
    /// Starts from the tasks that will remain once the current replacements are done. `store` must have all objects, and
    /// may contain a deployment that is not committed.
    pub fn new(store: &'a Store, observed: &'a ObservedState, state: &'a PlanState, now: Timestamp) -> Self {
        let (tasks_by_node, bonds, shortfalls) = Default::default();
        let scheduler = state.scheduler.fork();
        let mut trial =
            Self { store, observed, state, now, scheduler, tasks_by_node, bonds, shortfalls, searches: 0 };
        for task in state
            .uncommitted_tasks
            .iter()
            .flatten()
            .filter(|id| store.task(**id).is_none_or(|it| it.node.is_none()))
        {
            trial.scheduler.remove_task(*task);
        }
        for (task, node) in
            store.tasks().filter(|it| it.outcome.is_none()).filter_map(|it| Some((it, it.node?)))
        {
            let service = store.service(task.service).filter(|it| !it.lifecycle().stops_tasks());
            match service
                .filter(|_| placed_task(store, task.service, task.slot).is_some_and(|it| it.id == task.id))
            {
                Some(service) => {
                    trial.tasks_by_node.entry(node).or_default().push(TrialTask::new(task, service))
                }
                None => trial.scheduler.remove_task(task.id),
            }
        }
        trial
    }

    /// Whether the cluster is small enough for a trial that no operator has requested.
    pub fn is_affordable(store: &Store, state: &PlanState) -> bool {
        store.nodes().len() <= MAX_TRIED_NODES && state.scheduler.task_count() <= MAX_TRIED_TASKS
    }

    /// Whether every node accepts its usual tasks or is known to be down.
    pub fn is_reliable(store: &Store, observed: &ObservedState) -> bool {
        !observed.fleet.has_unresponsive_agent()
            && store.nodes().all(|node| observed.fleet.state(node.id) != NodeState::Unknown)
    }

    /// Returns the nodes that run tasks and are meant to keep them.
    pub fn working_nodes(&self) -> impl Iterator<Item = &'a Node> {
        let nodes = self.store.nodes().map(|node| &**node);
        nodes.filter(|node| {
            self.observed.fleet.state(node.id) == NodeState::Ready
                && matches!(node.spec.availability, Availability::Active | Availability::Pause)
        })
    }

    /// Returns the nodes whose loss would leave tasks without capacity.
    pub fn critical_nodes(&self) -> Vec<(&'a Node, Vec<Shortfall>)> {
        let losses = self.working_nodes().filter(|_| self.store.nodes().len() > 1).filter_map(|node| {
            let shortfalls: Vec<_> =
                self.without_node(node.id).into_iter().filter(Shortfall::is_about_capacity).collect();
            (!shortfalls.is_empty()).then_some((node, shortfalls))
        });
        losses.collect()
    }

    /// Places the node's tasks on the other nodes. Global tasks end with their node.
    pub fn without_node(&self, node: NodeId) -> Vec<Shortfall> {
        let Some(tasks) = self.tasks_by_node.get(&node) else { return Vec::new() };
        let (tasks_by_node, bonds, shortfalls) = Default::default();
        let mut trial =
            Self { scheduler: self.scheduler.fork(), tasks_by_node, bonds, shortfalls, searches: 0, ..*self };
        tasks.iter().for_each(|task| trial.scheduler.remove_task(task.id));
        trial.scheduler.remove_node(node);
        let mut tasks: Vec<_> = tasks.iter().filter(|task| !task.service.spec.mode.is_global()).collect();
        tasks.sort_by_key(|task| planning_order(task));
        for task in tasks {
            if self.waits_for_data(task.service) {
                trial.add_shortfall(task, ShortfallCause::Data);
            } else {
                trial.place(*task, None);
            }
        }
        trial.shortfalls.into_values().collect()
    }

    fn waits_for_data(&self, service: &Service) -> bool {
        let (store, spec) = (self.store, &service.spec);
        let group = spec.task.placement.group.iter().flat_map(|group| store.group_members(group));
        let mut specs = store.colocated_services(spec).chain(group).map(|it| &it.spec).chain([spec]);
        specs.any(|it| it.keeps_data() && store.fallback_home(it).is_none())
    }

    /// Places the missing tasks of the stack, and those that its deployment resizes or moves.
    pub fn deploy(&mut self, stack: &str) -> Vec<Shortfall> {
        let (store, mut missing) = (self.store, Vec::new());
        for service in store
            .services()
            .filter(|it| stack_of(&it.spec.labels) == Some(stack) && !it.lifecycle().stops_tasks())
        {
            for slot in self.release_outdated_tasks(service).into_iter().take(MAX_TRIED_TASKS - missing.len())
            {
                let id = TaskId::from_u128(missing.len() as u128);
                missing.push(TrialTask { id, service, revision: service.revision, slot });
            }
        }
        // A one-shot task only has to fit by itself, because it ends.
        let is_lasting = |task: &TrialTask<'_>| store.kind_of(task.service) != ServiceKind::OneShot;
        missing.sort_by_cached_key(|task| (is_lasting(task), planning_order(task)));
        for task in missing {
            self.place(task, store.bound_node(task.service, task.revision, task.slot));
            if !is_lasting(&task) {
                self.remove(task.id);
            }
        }
        std::mem::take(&mut self.shortfalls).into_values().collect()
    }

    /// Removes the service's tasks that cannot stay as they are, and returns the slots that need a task.
    fn release_outdated_tasks(&mut self, service: &Service) -> BTreeSet<u32> {
        let (store, wanted) = (self.store, &service.spec.task);
        let used: BTreeSet<u32> =
            store.tasks_of_service(service.id).filter(|it| it.is_live()).map(|it| it.slot).collect();
        let mut slots: BTreeSet<u32> = match service.spec.mode.slot_count() {
            Some(count) => used
                .iter()
                .copied()
                .chain((1..).filter(|it| !used.contains(it)))
                .take(MAX_TRIED_TASKS.min(count as usize))
                .collect(),
            None => {
                let slots = self.state.global_slots(service, store, self.observed).into_iter();
                slots.filter(|(_, it)| *it == GlobalSlot::Eligible).map(|(slot, _)| slot).collect()
            }
        };
        for task in used.iter().filter_map(|slot| placed_task(store, service.id, *slot)) {
            let is_same = service.task_spec(task.revision).is_some_and(|it| {
                (it.reservations, &it.container.generic_resources, it.placement.max_replicas_per_node)
                    == (
                        wanted.reservations,
                        &wanted.container.generic_resources,
                        wanted.placement.max_replicas_per_node,
                    )
            });
            let stays = is_same
                && host_ports(service, task.revision) == host_ports(service, service.revision)
                && task.node.is_some_and(|node| self.scheduler.still_fits(node, &wanted.placement));
            if !(stays && slots.remove(&task.slot)) {
                self.remove(task.id);
            }
        }
        slots
    }

    fn remove(&mut self, task: TaskId) {
        if let Some(tasks) = self.scheduler.node_of(task).and_then(|node| self.tasks_by_node.get_mut(&node)) {
            tasks.retain(|it| it.id != task);
        }
        self.scheduler.remove_task(task);
    }

    fn place(&mut self, task: TrialTask<'a>, bound_node: Option<NodeId>) {
        let (store, ids, ports) = (self.store, [task.id], host_ports(task.service, task.revision));
        let node = bound_node.or_else(|| task.bonds(store).find_map(|bond| self.bonds.get(&bond).copied()));
        let Some(request) = placement_request(task.service, task.revision, &ports, node, &ids) else {
            return;
        };
        let placement = with_group_constraints(
            request.placement,
            request.placement.group.as_deref().filter(|_| node.is_none()),
            store,
        );
        let request = PlacementRequest { placement: &placement, ..request };
        let mut plan = self.scheduler.place_tasks(self.now, &request);
        let lacks_capacity = plan.rejection.is_some() && self.scheduler.lacks_capacity(&request);
        if lacks_capacity && self.free_capacity(&request) {
            plan = self.scheduler.place_tasks(self.now, &request);
        }
        if let Some(rejection) = plan.rejection.filter(|it| !it.is_transient()) {
            let cause = if lacks_capacity { ShortfallCause::Capacity } else { ShortfallCause::Rules };
            return self.add_shortfall(&task, cause(rejection));
        }
        let Some(&(_, node)) = plan.placed.first() else { return };
        self.scheduler.task_started(task.id);
        self.tasks_by_node.entry(node).or_default().push(task);
        self.bonds.extend(task.bonds(store).map(|bond| (bond, node)));
        let expected_bytes = self.scheduler.known_node_bytes(node);
        let has_size =
            self.scheduler.known_task_bytes(task.service.id, request.reservations.memory_bytes) > 0;
        let is_relieved = || {
            (request.required_node.is_some() || !placement.constraints.is_empty())
                && self
                    .scheduler
                    .plan_relief(
                        self.now,
                        node,
                        &self.state.movable_tasks(node, self.now, self.now, store, self.observed),
                    )
                    .is_some()
        };
        if has_size
            && store.node(node).is_some_and(|it| expected_bytes > it.engine.capacity().memory_bytes)
            && !is_relieved()
        {
            self.add_shortfall(&task, ShortfallCause::Overload { node, expected_bytes });
        }
    }

    /// Makes the moves that the leader would make. Returns whether there are any.
    fn free_capacity(&mut self, request: &PlacementRequest<'_>) -> bool {
        if self.searches == MAX_SEARCHES {
            return false;
        }
        self.searches += 1;
        // The tasks that this trial has placed can move too, once they run.
        let movable = |node| {
            let placed = self.tasks_by_node.get(&node).into_iter().flatten();
            let new = placed.filter(|it| {
                self.store.task(it.id).and_then(|it| it.node).is_none_or(|old| {
                    old != node && self.observed.memory.has_anonymous_volumes(old, it.id) == Some(false)
                }) && can_move(it.service, self.store)
            });
            let new = new.map(|it| MovableTask {
                id: it.id,
                revision: it.revision,
                placement: &it.service.spec.task.placement,
            });
            new.chain(self.state.movable_tasks(node, self.now, self.now, self.store, self.observed)).collect()
        };
        let Some(plan) = self.scheduler.plan_moves(self.now, request, None, movable) else {
            return false;
        };
        for (id, node) in plan.moves {
            self.scheduler.move_task(id, node);
            let moved =
                self.tasks_by_node.entry(plan.node).or_default().extract_if(.., |it| it.id == id).next();
            self.tasks_by_node.entry(node).or_default().extend(moved);
        }
        true
    }

    fn add_shortfall(&mut self, task: &TrialTask<'_>, cause: ShortfallCause) {
        let service = task.service.id;
        self.shortfalls.entry(service).or_insert(Shortfall { service, task_count: 0, cause }).task_count += 1;
    }
}

/// Returns the slot's newest task that has a node and should run.
fn placed_task(store: &Store, service: ServiceId, slot: u32) -> Option<&Task> {
    let placed = store.tasks_of_slot(service, slot).filter(|task| task.is_live() && task.node.is_some());
    placed.max_by_key(|task| (task.created_at, task.id)).map(|task| &**task)
}

/// The leader plans a sidecar after its primary task.
fn planning_order(task: &TrialTask<'_>) -> impl Ord + use<> {
    (task.service.spec.primary_service().is_some(), super::placement_order(task.service), task.slot)
}
