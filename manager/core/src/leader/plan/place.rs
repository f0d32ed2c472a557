//! Uses the scheduler to assign nodes to new and waiting tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_model::{
    Availability, DesiredState, NodeId, SINGLE_REPLICA_SLOT, Service, ServiceId, ServiceSpec, SystemFields,
    TaskId, TaskState, Volume,
};

use super::allocate::{AddressShortage, TaskLocations};
use super::outdated_volumes::outdated_data_reason;
use super::stack_data::node_with_paths;
use super::{PlanDraft, Planner};
use crate::orchestrator::is_equivalent;
use crate::placement::{host_ports, placement_request, with_group_constraints};
use crate::scheduler::reason::{BlockReason, UnplacedReason};
use crate::scheduler::{PlacementPlan, PlacementRequest};
use crate::store::{Action, Store, VolumeLocation};
use crate::watch::ChangeTracker;

const PLACEMENT_BATCH_SIZE: usize = 1_024;

/// The tasks to place, grouped by revision and by the node that their slot is bound to, if any.
pub(super) type TasksToPlace = BTreeMap<(u64, Option<NodeId>), Vec<TaskId>>;

/// Returns the revision and bound node by which a slot's task is placed. Returns `None` if the node of a global
/// service's slot has left, or if a sidecar has no placed primary task yet.
pub(super) fn placement_key(
    service: &Service,
    revision: u64,
    slot: u32,
    store: &Store,
) -> Option<(u64, Option<NodeId>)> {
    let node = store.bound_node(service, revision, slot);
    let is_sidecar = service.revisions.get(&revision).is_some_and(|spec| spec.primary_service().is_some());
    (node.is_some() || !service.spec.mode.is_global() && !is_sidecar)
        .then(|| (revision, node.or_else(|| stopped_container_node(service, slot, store))))
}

/// A Compose container starts again on the node that has its files, if that node can take it.
fn stopped_container_node(service: &Service, slot: u32, store: &Store) -> Option<NodeId> {
    if !service.spec.labels.has_containers() {
        return None;
    }
    let placed = store.tasks_of_slot(service.id, slot).filter(|it| it.node.is_some());
    let last = placed.max_by_key(|it| it.created_at).filter(|it| {
        it.desired == DesiredState::Shutdown
            && it.desired_since < service.desired_since()
            && is_equivalent(service, it.revision)
    })?;
    let node = store.node(last.node?)?;
    let is_eligible = node.spec.availability == Availability::Active
        && node.downtime.is_none()
        && service.spec.task.placement.constraints.iter().all(|it| it.matches(node));
    is_eligible.then_some(node.id)
}

impl Planner {
    pub(super) fn place_waiting_tasks(
        &mut self,
        id: ServiceId,
        draft: &mut PlanDraft<'_>,
        watch: &mut ChangeTracker,
    ) {
        let (Some(waiting), Some(service)) = (self.state.waiting_tasks.get(&id), draft.store.service(id))
        else {
            return;
        };
        let mut wanted = TasksToPlace::new();
        let (batch_size, all) = (waiting.len().min(PLACEMENT_BATCH_SIZE), waiting.len());
        for task in waiting.iter().take(batch_size).filter_map(|task| draft.store.task(*task)) {
            if let Some(key) = placement_key(service, task.revision, task.slot, draft.store) {
                wanted.entry(key).or_default().push(task.id);
            }
        }
        let before = self.state.placement_rejections.get(&id).cloned();
        let locations = self.place_tasks(service, wanted, draft);
        if batch_size < all && locations.len() == batch_size {
            draft.waiting_services.push(id);
        }
        if self.state.placement_rejections.get(&id) != before.as_ref() {
            let waiting = self.state.waiting_tasks.get(&id).into_iter().flatten();
            waiting.for_each(|task| watch.mark_changed(*task));
        }
        let placed = locations.into_iter();
        draft.actions.extend(placed.map(|(task, (node, address))| Action::PlaceTask { task, node, address }));
    }

    /// Assigns a node and an address to as many of the service's tasks as capacity allows.
    pub(super) fn place_tasks(
        &mut self,
        service: &Service,
        wanted: TasksToPlace,
        draft: &mut PlanDraft<'_>,
    ) -> TaskLocations {
        let mut locations = TaskLocations::new();
        for ((revision, only), mut tasks) in wanted {
            let Some(spec) = service.revisions.get(&revision) else { continue };
            // A placement group shares one node, which its first task chooses. The others wait until that is committed.
            let new_group = service.spec.task.placement.group.as_ref().filter(|_| only.is_none());
            if self.is_primary_pending(spec, &draft.changed_services, draft.store)
                || new_group.is_some_and(|group| draft.placed_groups.contains(group))
            {
                draft.waiting_services.push(service.id);
                continue;
            }
            if let Some(reason) = outdated_data_reason(service, spec, &mut tasks, draft) {
                self.state.placement_rejections.insert(service.id, reason.into());
                continue;
            }
            let home = draft.store.volume_location(spec);
            match home {
                // The slot is pinned to another node than its volume, e.g. a global service raced with the volume's
                // other user.
                VolumeLocation::Node(home) if only.is_some_and(|node| node != home) => {
                    self.state
                        .placement_rejections
                        .insert(service.id, split_volumes_reason(draft.store, spec).into());
                    continue;
                }
                VolumeLocation::Anywhere | VolumeLocation::Node(_) => {}
                VolumeLocation::Moving => {
                    self.state
                        .placement_rejections
                        .insert(service.id, moving_volumes_reason(draft.store, spec).into());
                    continue;
                }
                VolumeLocation::Split => {
                    self.state
                        .placement_rejections
                        .insert(service.id, split_volumes_reason(draft.store, spec).into());
                    continue;
                }
                // Place only one task, which chooses the volumes' node. Other tasks that mount them wait for its
                // commit.
                VolumeLocation::Undecided => {
                    let volumes = draft.store.linked_volumes(spec);
                    if !volumes.is_disjoint(&draft.placed_volumes) {
                        draft.waiting_services.push(service.id);
                        continue;
                    }
                    tasks.truncate(1);
                    draft.placed_volumes.extend(volumes);
                }
            }
            let ports = host_ports(service, revision);
            let Some(request) = placement_request(service, revision, &ports, only, &tasks) else {
                continue;
            };
            let plan = self.choose_nodes(spec, home, new_group, request, draft);
            self.state.set_stuck(service.id, plan.rejection.as_ref().is_some_and(|it| !it.is_transient()));
            let full = match self.allocate_addresses(service, spec, plan.placed, draft, &mut locations) {
                Some(AddressShortage::Node(reason)) => {
                    draft.waiting_services.push(service.id);
                    Some(BlockReason::new(reason).into_transient())
                }
                Some(AddressShortage::Network(reason, lack)) => {
                    self.state.awaiting_address.entry(lack).or_default().insert(service.id);
                    Some(BlockReason::new(reason))
                }
                None => None,
            };
            match full.map(UnplacedReason::from).or_else(|| plan.rejection.map(UnplacedReason::from)) {
                Some(rejection) => self.state.placement_rejections.insert(service.id, rejection),
                None => self.state.placement_rejections.remove(&service.id),
            };
        }
        locations
    }

    /// Applies the node preferences, if the tasks are not bound to a node, and runs the scheduler.
    fn choose_nodes(
        &mut self,
        spec: &ServiceSpec,
        home: VolumeLocation,
        new_group: Option<&String>,
        mut request: PlacementRequest<'_>,
        draft: &mut PlanDraft<'_>,
    ) -> PlacementPlan {
        request.required_node =
            request.required_node.or_else(|| node_with_paths(draft.store, spec, &request, &self.state));
        if home == VolumeLocation::Undecided && request.required_node.is_none() {
            request.required_node = draft.preferred_data_node(spec, &request, &self.state);
        }
        request.required_node = request.required_node.or_else(|| self.node_with_image(&request, draft));
        let plan = match new_group {
            Some(group) => self.place_first_of_group(group, request, draft),
            None => self.place_near_layer(request, draft),
        };
        self.capacity_moves.record_placement(&request, &plan.placed, draft.now);
        if let (VolumeLocation::Undecided, Some((_, node))) = (home, plan.placed.first()) {
            draft.add_stack_data(spec, *node);
        }
        plan
    }

    /// Whether this sidecar's primary service has changes to plan or commit, which the sidecar's placement awaits.
    fn is_primary_pending(&self, spec: &ServiceSpec, decided: &BTreeSet<ServiceId>, store: &Store) -> bool {
        let primary = spec.primary_service().and_then(|name| store.service_by_name(name));
        primary.is_some_and(|it| self.dirty_services.contains(&it.id) || decided.contains(&it.id))
    }

    /// The node that has pulled the image for the request's only task, if the task fits there.
    fn node_with_image(&self, request: &PlacementRequest<'_>, draft: &PlanDraft<'_>) -> Option<NodeId> {
        let [task] = request.tasks else { return None };
        let node = draft.dispatcher.pulling_node(*task)?;
        self.state.scheduler.fits_on(node, request).then_some(node)
    }

    /// Places the tasks. A single replica prefers the node that has its previous container's writable layer.
    fn place_near_layer(&mut self, request: PlacementRequest<'_>, draft: &PlanDraft<'_>) -> PlacementPlan {
        let scheduler = &self.state.scheduler;
        let keeps_files = || draft.store.service(request.service).is_some_and(|it| it.spec.keeps_identity());
        let fits = |node: &NodeId| {
            scheduler.fits_soon_on(*node, &request)
                && (keeps_files() || !scheduler.would_overload(*node, &request))
        };
        let required_node =
            request.required_node.or_else(|| node_with_writable_layer(draft.store, &request).filter(fits));
        self.state.scheduler.place_tasks(draft.now, &PlacementRequest { required_node, ..request })
    }

    /// Places one of the tasks, on a node that satisfies the constraints of every member of the group.
    fn place_first_of_group(
        &mut self,
        group: &str,
        request: PlacementRequest<'_>,
        draft: &mut PlanDraft<'_>,
    ) -> PlacementPlan {
        let placement = with_group_constraints(request.placement, Some(group), draft.store);
        let tasks = request.tasks.get(..1).unwrap_or_default();
        let plan = self.place_near_layer(PlacementRequest { placement: &placement, tasks, ..request }, draft);
        if !plan.placed.is_empty() {
            draft.placed_groups.insert(group.to_owned());
            draft.waiting_services.push(request.service);
        }
        plan
    }
}

/// Returns the node that has the writable layer of a stopped or completed single replica with the same spec, or the
/// image of one that has slept.
fn node_with_writable_layer(store: &Store, request: &PlacementRequest<'_>) -> Option<NodeId> {
    let service = store.service(request.service)?;
    if !service.spec.keeps_identity() && service.last_transition().is_none() || service.replicas() != 1 {
        return None;
    }
    let last = store.last_task(service.id, SINGLE_REPLICA_SLOT)?;
    let has_files = match &last.outcome {
        Some(outcome) => matches!(outcome.state, TaskState::Shutdown | TaskState::Complete),
        None => !last.is_live(),
    };
    last.node.filter(|_| {
        has_files && is_equivalent(service, last.revision) && is_equivalent(service, request.revision)
    })
}

fn split_volumes_reason(store: &Store, spec: &ServiceSpec) -> BlockReason {
    let place = |volume: &Arc<Volume>| {
        let node = store.node(volume.owner.node?)?;
        Some(format!("{} on {}", volume.name, node.engine.hostname))
    };
    let locations: Vec<String> = store.single_node_volumes(spec).filter_map(place).collect();
    let what =
        if locations.len() == 1 { "volume is on another node" } else { "volumes are on different nodes" };
    BlockReason::new(format!("the task's {what}: {}", locations.join(", ")))
}

fn moving_volumes_reason(store: &Store, spec: &ServiceSpec) -> BlockReason {
    let found_reason = store.single_node_volumes(spec).find_map(|volume| {
        let name = &volume.name;
        let Some(moving) = &volume.moving else {
            let copies = volume.active_copies().filter_map(|(node, _)| store.node(node));
            let hosts: Vec<&str> = copies.map(|node| node.engine.hostname.as_str()).collect();
            let reason = BlockReason::new(format!(
                "the task waits for a warm (standby) copy of volume {name} to be made on {}",
                hosts.join(", ")
            ))
            .suggest(
                "to start without a warm copy (standby copy of the volume)",
                format!("swarmctl volume update --warm-copy 0 {name}"),
            );
            return (!hosts.is_empty() && volume.is_in_transit()).then(|| {
                match volume.nodes.iter().find_map(|node| store.node(*node)) {
                    None => reason,
                    Some(before) => {
                        let hostname = store.node_argument(before);
                        let back = format!("swarmctl volume move {name} {hostname}");
                        reason.suggest(format!("to start with the data on {hostname}"), back)
                    }
                }
            });
        };
        let hostname = &store.node(moving.to)?.engine.hostname;
        Some(match volume.is_failing_over() {
            true => BlockReason::new(format!(
                "volume {name} is failing over to its warm (standby) copy on {hostname}"
            ))
            .into_transient(),
            false => BlockReason::new(format!(
                "volume {name} is moving to {hostname}; the task starts once \
            the remaining data is copied"
            ))
            .into_transient(),
        })
    });
    found_reason.unwrap_or_default()
}
