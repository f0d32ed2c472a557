//! Chooses the node for a task that mounts new volumes of a stack, so that the stack's data stays on one node.

use std::collections::BTreeSet;

use swarm_model::{Constraint, Node, NodeId, ServiceSpec};

use super::PlanDraft;
use crate::placement::{PlanState, StackVolumeCounts};
use crate::scheduler::PlacementRequest;
use crate::store::{Store, VolumeLocation, stack_of};

/// Returns the node that has the service's host paths, or else the home node for its new data.
pub(super) fn node_with_paths(
    store: &Store,
    spec: &ServiceSpec,
    request: &PlacementRequest<'_>,
    plan: &PlanState,
) -> Option<NodeId> {
    let placement = &spec.task.placement;
    let (nodes, home) = (store.path_nodes(spec), store.home_node(spec));
    let service = store.service(request.service).filter(|_| home.is_some() || !nodes.is_empty())?;
    let must_spread = !request.host_ports.is_empty()
        || !placement.preferences.is_empty()
        || placement.max_replicas_per_node.is_some();
    if must_spread && service.replicas() > 1 {
        return None;
    }
    let has_new_data = spec.keeps_data() && service.data.is_empty();
    let fits = |id: &NodeId| {
        let mut of_group = placement.group.iter().flat_map(|group| store.group_constraints(group));
        plan.scheduler.fits_soon_on(*id, request)
            && store.node(*id).is_some_and(|node| of_group.all(|it| it.matches(node)))
    };
    let home = home.filter(fits);
    if !nodes.is_empty() {
        let fitting = || nodes.iter().copied().filter(fits);
        let best =
            home.filter(|it| nodes.contains(it)).or_else(|| plan.scheduler.best_of(fitting(), request));
        // A writer waits for the node with its data. On another node it would start empty.
        return best.or_else(|| fitting().next()).or(nodes.first().copied().filter(|_| has_new_data));
    }
    let is_new = store.tasks_of_service(service.id).all(|it| it.node.is_none());
    let is_undecided = store.volume_location(spec) == VolumeLocation::Undecided;
    let uses_host = placement.group.is_some() || !request.host_ports.is_empty();
    home.filter(|_| spec.needs_its_host() || has_new_data || is_undecided || is_new && uses_host)
}

impl PlanDraft<'_> {
    /// Returns the preferred node for a task whose volumes have no node yet, or `None` to let the scheduler choose.
    pub(super) fn preferred_data_node(
        &mut self,
        spec: &ServiceSpec,
        request: &PlacementRequest<'_>,
        plan: &PlanState,
    ) -> Option<NodeId> {
        let store = self.store;
        let stack = stack_of_volumes(store, spec)?;
        let placement = &spec.task.placement;
        if !placement.preferences.is_empty() || placement.max_replicas_per_node.is_some() {
            return None;
        }
        let fits = |node: &&Node| {
            let mut of_group = placement.group.iter().flat_map(|group| store.group_constraints(group));
            plan.scheduler.fits_on(node.id, request) && of_group.all(|it| it.matches(node))
        };
        let data = self.stack_volume_counts(stack);
        if !data.is_empty() {
            let preferred = data.preferred_nodes().into_iter().filter_map(|node| store.node(node));
            let has_memory = |node: &&Node| !plan.scheduler.would_overload(node.id, request);
            let has_choice = || store.nodes().map(|node| &**node).filter(fits).any(|it| has_memory(&it));
            return preferred
                .map(|node| &**node)
                .filter(fits)
                .find(|it| has_memory(it) || !has_choice())
                .map(|node| node.id);
        }
        // The stack has no data yet, so choose a node that meets the constraints of all its services with volumes.
        let constraints = constraints_on_data(store, stack);
        if constraints.is_empty() {
            return None;
        }
        let nodes = store.nodes().map(|node| &**node);
        let nodes = nodes.filter(|node| constraints.iter().all(|it| it.matches(node))).filter(fits);
        plan.scheduler.best_of(nodes.map(|node| node.id), request)
    }

    pub(super) fn add_stack_data(&mut self, spec: &ServiceSpec, node: NodeId) {
        let store = self.store;
        if let Some(stack) = stack_of_volumes(store, spec) {
            self.stack_volume_counts(stack).add(node, store.single_node_volumes(spec).count());
        }
    }

    fn stack_volume_counts(&mut self, stack: &str) -> &mut StackVolumeCounts {
        let volumes = self.store.volumes().map(|volume| &**volume);
        self.stack_volume_counts
            .entry(stack.to_owned())
            .or_insert_with(|| StackVolumeCounts::new(stack, volumes))
    }
}

/// Returns the stack that owns the spec's volumes. The spec's labels do not work for a one-off container.
fn stack_of_volumes<'a>(store: &'a Store, spec: &'a ServiceSpec) -> Option<&'a str> {
    store.single_node_volumes(spec).find_map(|volume| stack_of(&volume.labels))
}

/// The constraints of the stack's services that mount single-node volumes.
fn constraints_on_data<'a>(store: &'a Store, stack: &str) -> BTreeSet<&'a Constraint> {
    let revision = store.stack(stack).and_then(|stack| stack.current_revision());
    let specs = revision.into_iter().flat_map(|revision| revision.services.values());
    let with_data = specs.filter(|spec| store.single_node_volumes(spec).next().is_some());
    with_data.flat_map(|spec| &spec.task.placement.constraints).collect()
}
