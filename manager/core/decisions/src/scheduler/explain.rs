//! Explains why each node does not fit. [`super::constraint_classes`] and [`super::choose_nodes`] make the decisions.

use std::collections::BTreeMap;

use swarm_model::{Availability, Constraint, Node, NodeId, NodeState, Placement, Resources};

use super::PlacementRequest;
use super::nodes::{NodeEntry, NodeSlot, NodeTable};
use super::rejection::{ClosestNode, Exclusion, ExclusionCause, NearMiss, PlacementRejection};
use super::suggestions::PlacementFix;
use super::task_locations::{TaskCounts, TaskLocations};
use super::wording::display_name;

/// The maximum number of suggested fixes: enough for a choice, and few enough to read.
const MAX_SUGGESTED_FIXES: usize = 3;

/// How far a node is from fitting, smallest first: the number of failed filters, weighted higher if no setting fixes
/// them; the missing share of the reservation in millionths; the node's ID.
type FitDistance = (usize, u64, NodeId);

/// The category of a fix. One fix is offered per category, in this order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum FixKind {
    Resources,
    Constraint(Constraint),
    MaxReplicas,
    Other,
}

#[derive(Default)]
struct NodeSurvey {
    node_count: usize,
    excluded: BTreeMap<ExclusionCause, (usize, Option<(FitDistance, NodeSlot)>)>,
    nearest_node: Option<(FitDistance, NodeSlot, Vec<ExclusionCause>)>,
    /// For each category, the fix for the nearest node that fails only one filter.
    fixes: BTreeMap<FixKind, (FitDistance, PlacementFix)>,
}

pub(super) fn explain(
    nodes: &NodeTable,
    locations: &TaskLocations,
    request: &PlacementRequest<'_>,
    unplaced: usize,
) -> PlacementRejection {
    let mut survey = NodeSurvey::default();
    let concerned = |host: &NodeEntry| request.required_node.is_none_or(|only| only == host.id);
    for (slot, host) in nodes.members().filter(|(_, host)| concerned(host)) {
        let on_node = locations.counts_on(slot);
        let causes = failed_filters(host, on_node, request);
        survey.add_node((slot, host, on_node), request, causes);
    }
    let rejection = survey.into_rejection(nodes, locations, request, unplaced);
    let holder = |node| nodes.find(node).map_or_else(|| node.to_string(), display_name);
    PlacementRejection { required_node: request.required_node.map(holder), ..rejection }
}

pub(super) fn eviction_cause(host: &NodeEntry, placement: &Placement) -> Option<ExclusionCause> {
    let Some(node) = host.node.as_deref() else { return Some(ExclusionCause::Removed) };
    if node.spec.availability == Availability::Drain {
        return Some(ExclusionCause::Draining);
    }
    let broken = placement.constraints.iter().find(|constraint| !constraint.matches(node));
    let platform = || {
        (!node.engine.platform.is_among(&placement.platforms))
            .then(|| ExclusionCause::Platform(placement.platforms.clone()))
    };
    let device = || missing_devices(placement, node).next();
    broken.cloned().map(ExclusionCause::Constraint).or_else(platform).or_else(device)
}

fn missing_devices(placement: &Placement, node: &Node) -> impl Iterator<Item = ExclusionCause> {
    let missing = placement.devices.iter().filter(|device| !node.engine.devices.contains(*device));
    missing.cloned().map(ExclusionCause::Device)
}

/// Returns every reason why a task does not fit on a node, in filter order.
pub(super) fn failed_filters(
    host: &NodeEntry,
    on_node: TaskCounts,
    request: &PlacementRequest<'_>,
) -> Vec<ExclusionCause> {
    let Some(node) = host.node.as_deref() else { return vec![ExclusionCause::Removed] };
    let PlacementRequest { placement, reservations, host_ports, .. } = request;
    let mut causes = Vec::new();
    match host.state {
        NodeState::Down => causes.push(ExclusionCause::Down),
        NodeState::Unknown => causes.push(ExclusionCause::Unknown),
        NodeState::Ready => {}
    }
    match node.spec.availability {
        // A task whose data is on this node may run there until the data has moved.
        Availability::DrainWithData if request.required_node == Some(host.id) => {}
        Availability::Drain | Availability::DrainWithData => causes.push(ExclusionCause::Draining),
        Availability::Pause => causes.push(ExclusionCause::Paused),
        Availability::Active => {}
    }
    causes.extend(host.pressure_reason.clone().map(ExclusionCause::Pressure));
    if host.is_disk_full && (request.is_global || request.required_node != Some(host.id)) {
        causes.push(ExclusionCause::Pressure("low on disk space".to_owned()));
    }
    let free = host.resources_free_for(request.service);
    let lacks_cpu = reservations.cpu_nanos > free.cpu_nanos;
    let lacks_memory = reservations.memory_bytes > free.memory_bytes;
    if lacks_cpu || lacks_memory {
        causes.push(ExclusionCause::ResourceShortage { lacks_cpu, lacks_memory });
    }
    let counted = request.generic_resources.iter();
    let counted = counted.map(|(kind, demand)| {
        (kind, host.needed_generic_units(kind, *demand), host.free_generic_units(kind))
    });
    causes.extend(
        counted
            .filter(|(_, need, free)| need > free)
            .map(|(kind, need, free)| ExclusionCause::GenericShortage { kind: kind.clone(), free, need }),
    );
    let broken = placement.constraints.iter().filter(|constraint| !constraint.matches(node));
    causes.extend(broken.cloned().map(ExclusionCause::Constraint));
    if !node.engine.platform.is_among(&placement.platforms) {
        causes.push(ExclusionCause::Platform(placement.platforms.clone()));
    }
    causes.extend(missing_devices(placement, node));
    causes.extend(
        host_ports.iter().copied().filter(|port| host.uses_port(*port)).map(ExclusionCause::HostPort),
    );
    causes.extend(
        placement
            .max_replicas_per_node
            .filter(|limit| on_node.tasks >= *limit)
            .map(ExclusionCause::MaxReplicas),
    );
    if host.out_of_addresses {
        causes.push(ExclusionCause::OutOfAddresses);
    }
    if !host.may_start(on_node.starting_tasks) {
        causes.push(ExclusionCause::BusyStarting);
    }
    causes
}

impl NodeSurvey {
    fn add_node(
        &mut self,
        (slot, host, on_node): (NodeSlot, &NodeEntry, TaskCounts),
        request: &PlacementRequest<'_>,
        causes: Vec<ExclusionCause>,
    ) {
        self.node_count += 1;
        let Some(first) = causes.first() else { return };
        let need = request.reservations;
        let fix = PlacementFix::for_causes((host, on_node), need, &causes, &request.placement.constraints);
        let weight = if fix.is_some() { 1 } else { 8 };
        let missing = match first {
            // Rank by task count, so that the suggested increase of the replicas-per-node limit is the smallest.
            ExclusionCause::MaxReplicas(_) if causes.len() == 1 => on_node.tasks.into(),
            _ => shortage_millionths(need, host.resources_free_for(request.service)),
        };
        let distance = (causes.len() * weight, missing, host.id);
        let (count, closest) = self.excluded.entry(first.clone()).or_default();
        *count += 1;
        if closest.is_none_or(|(best, _)| distance < best) {
            *closest = Some((distance, slot));
        }
        if let (Some(fix), 1) = (fix, causes.len()) {
            let kind = match first {
                ExclusionCause::ResourceShortage { .. } | ExclusionCause::GenericShortage { .. } => {
                    FixKind::Resources
                }
                ExclusionCause::Constraint(constraint) => FixKind::Constraint(constraint.clone()),
                ExclusionCause::MaxReplicas(_) => FixKind::MaxReplicas,
                ExclusionCause::Removed
                | ExclusionCause::Down
                | ExclusionCause::Unknown
                | ExclusionCause::Draining
                | ExclusionCause::Paused
                | ExclusionCause::Platform(_)
                | ExclusionCause::Device(_)
                | ExclusionCause::Pressure(_)
                | ExclusionCause::HostPort(_)
                | ExclusionCause::OutOfAddresses
                | ExclusionCause::BusyStarting => FixKind::Other,
            };
            let best = self.fixes.entry(kind).or_insert_with(|| (distance, fix.clone()));
            if distance < best.0 {
                *best = (distance, fix);
            }
        }
        if self.nearest_node.as_ref().is_none_or(|(best, _, _)| distance < *best) {
            self.nearest_node = Some((distance, slot, causes));
        }
    }

    fn into_rejection(
        self,
        node_count: &NodeTable,
        locations: &TaskLocations,
        request: &PlacementRequest<'_>,
        unplaced_count: usize,
    ) -> PlacementRejection {
        let needed_resources = request.reservations;
        let closest = |cause: &ExclusionCause, slot: NodeSlot| {
            let host = node_count.entry_at(slot);
            matches!(cause, ExclusionCause::ResourceShortage { .. }).then(|| ClosestNode {
                node: host.id,
                name: display_name(host),
                needed_resources,
                free_resources: host.resources_free_for(request.service),
            })
        };
        let mut excluded: Vec<Exclusion> = self
            .excluded
            .into_iter()
            .map(|(cause, (node_count, nearest_node))| Exclusion {
                node_count,
                closest: nearest_node.and_then(|(_, slot)| closest(&cause, slot)),
                cause,
            })
            .collect();
        // The sort is stable, so filters that exclude equally many nodes keep their order.
        excluded.sort_by_key(|exclusion| std::cmp::Reverse(exclusion.node_count));
        let fixes = self.fixes.into_values().take(MAX_SUGGESTED_FIXES);
        let mut fixes: Vec<PlacementFix> =
            fixes.map(|((.., node), fix)| fix.with_unique_name(node, node_count)).collect();
        let nearest_node = self.nearest_node.map(|(_, slot, causes)| {
            let host = node_count.entry_at(slot);
            if fixes.is_empty() {
                let on_host = (host, locations.counts_on(slot));
                let fix = PlacementFix::for_causes(
                    on_host,
                    needed_resources,
                    &causes,
                    &request.placement.constraints,
                );
                fixes.extend(fix.map(|fix| fix.with_unique_name(host.id, node_count)));
            }
            NearMiss { node: host.id, name: display_name(host), causes }
        });
        PlacementRejection {
            unplaced_count,
            required_node: None,
            is_global: request.is_global,
            node_count: self.node_count,
            excluded,
            nearest_node,
            fixes,
        }
    }
}

/// Returns the missing share of the reservation in millionths, for the resource with the larger shortage.
fn shortage_millionths(need: Resources, free: Resources) -> u64 {
    let part = |need: u64, free: u64| {
        let lacking = u128::from(need.saturating_sub(free)) * 1_000_000;
        u64::try_from(lacking.checked_div(u128::from(need)).unwrap_or(0)).unwrap_or(u64::MAX)
    };
    part(need.cpu_nanos, free.cpu_nanos).max(part(need.memory_bytes, free.memory_bytes))
}
