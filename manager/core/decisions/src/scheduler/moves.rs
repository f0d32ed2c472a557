//! Plans the moves that free capacity on one node, and holds that capacity for the task that needs it.
//!
//! The caller decides which tasks may move. A plan is returned only if every moved task has a destination.

use std::cmp::Reverse;

use swarm_model::{NodeId, Placement, Resources, ServiceId, TaskId, Timestamp};

use super::choose_nodes::FitCriteria;
use super::constraint_classes::spread_value;
use super::explain::failed_filters;
use super::memory::{fill_limit, task_bytes};
use super::nodes::{Footprint, NodeEntry, NodeSlot, Schedulability};
use super::{ExclusionCause, PlacedTask, PlacementRequest, Scheduler, TaskAllocation, matches_placement};

pub const MAX_MOVES: usize = 3;
/// The search considers this many sources and destinations, and the largest movable tasks of each source.
const MAX_SEARCHED_NODES: usize = 64;
const MAX_SEARCHED_TASKS: usize = 16;

#[derive(Debug, Clone, Copy)]
pub struct MovableTask<'a> {
    pub id: TaskId,
    pub revision: u64,
    pub placement: &'a Placement,
}

/// Moves that take tasks off `node`, each with its destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MovePlan {
    pub node: NodeId,
    pub moves: Vec<(TaskId, NodeId)>,
}

/// Capacity on a node that only one service may take.
#[derive(Debug)]
pub(super) struct HeldCapacity {
    node: NodeId,
    service: ServiceId,
    needed: Resources,
    leaving_tasks: Vec<TaskId>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Size {
    reserved: Resources,
    expected_bytes: u64,
}

struct Candidate {
    task: TaskId,
    service: ServiceId,
    size: Size,
    has_spread_preferences: bool,
    /// The nodes that could take this task alone, best first.
    destinations: Vec<NodeSlot>,
}

type Moves<'a> = Vec<(&'a Candidate, NodeSlot)>;

impl Size {
    fn plus(self, other: Self) -> Self {
        Self {
            reserved: self.reserved.saturating_add(other.reserved),
            expected_bytes: self.expected_bytes.saturating_add(other.expected_bytes),
        }
    }
}

/// Returns the shares of the node's CPUs and memory, in thousandths, that `resources` make up together.
fn share_of(host: &NodeEntry, resources: Resources) -> u64 {
    let share = |part: u64, whole: u64| part / (whole / 1_000).max(1);
    share(resources.cpu_nanos, host.capacity.cpu_nanos)
        .saturating_add(share(resources.memory_bytes, host.capacity.memory_bytes))
}

impl Scheduler {
    /// Whether some node would take a task of the request if it had more free CPU or memory.
    pub fn lacks_capacity(&self, request: &PlacementRequest<'_>) -> bool {
        self.full_nodes(request, None).next().is_some()
    }

    fn full_nodes<'a>(
        &'a self,
        request: &'a PlacementRequest<'_>,
        replaced: Option<&'a TaskAllocation>,
    ) -> impl Iterator<Item = (NodeSlot, &'a NodeEntry)> {
        let permitted =
            self.nodes.members().filter(|(_, host)| request.required_node.is_none_or(|it| it == host.id));
        permitted.filter(move |(slot, host)| {
            let causes = match replaced.filter(|it| it.node == *slot) {
                Some(replaced) => self.failed_filters_without(replaced, request),
                None => failed_filters(host, self.counts_on(request.service, *slot), request),
            };
            matches!(causes[..], [ExclusionCause::ResourceShortage { .. }])
        })
    }

    /// Returns the fewest moves after which a task of the request fits. `replaced` stops before that task starts.
    pub fn plan_moves<'a>(
        &self,
        now: Timestamp,
        request: &PlacementRequest<'_>,
        replaced: Option<TaskId>,
        movable: impl Fn(NodeId) -> Vec<MovableTask<'a>>,
    ) -> Option<MovePlan> {
        let replaced = replaced.and_then(|task| self.tasks.get(&task));
        let kept = |slot: NodeSlot, host: &NodeEntry| {
            let released = replaced.filter(|it| it.node == slot).map(|it| it.footprint.reservations);
            host.reserved.saturating_sub(released.unwrap_or_default())
        };
        let mut sources: Vec<_> = self
            .full_nodes(request, replaced)
            .filter(|(_, host)| request.reservations.fits_in(host.capacity))
            .collect();
        sources.sort_by_cached_key(|(_, host)| {
            share_of(host, request.reservations.saturating_sub(host.free_resources()))
        });
        // The fullest destination comes first, so that the free capacity of the others stays in one piece.
        let mut destinations = self.emptiest_nodes(|host| share_of(host, host.free_resources()));
        destinations.reverse();
        let mut best: Option<MovePlan> = None;
        for (slot, host) in sources.into_iter().take(MAX_SEARCHED_NODES) {
            let max_moves = best.as_ref().map_or(MAX_MOVES, |plan| plan.moves.len() - 1);
            if max_moves == 0 {
                break;
            }
            let mut candidates = self.candidates(now, slot, &movable(host.id), &destinations);
            candidates.retain(|it| it.service != request.service);
            candidates.sort_by_key(|it| Reverse(share_of(host, it.size.reserved)));
            let is_enough = |freed: Size| {
                request
                    .reservations
                    .fits_in(host.capacity.saturating_sub(kept(slot, host).saturating_sub(freed.reserved)))
            };
            best = self.shortest_plan(host.id, &candidates, max_moves, &is_enough).or(best);
        }
        best
    }

    /// Returns the memory by which the node is overloaded. Guesses do not count.
    pub fn overload_bytes(&self, node: NodeId) -> u64 {
        self.nodes.find(node).filter(|host| host.memory.has_current_report).map_or(0, |host| {
            host.expected_bytes(0)
                .saturating_sub(fill_limit(host.capacity.memory_bytes, host.reserved.memory_bytes))
        })
    }

    /// Returns the fewest moves that end the node's overload.
    pub fn plan_relief(&self, now: Timestamp, node: NodeId, movable: &[MovableTask<'_>]) -> Option<MovePlan> {
        let overload = Some(self.overload_bytes(node)).filter(|bytes| *bytes > 0)?;
        let destinations = self.emptiest_nodes(|host| {
            host.capacity.memory_bytes.saturating_sub(host.expected_bytes(self.typical_bytes))
        });
        let mut candidates = self.candidates(now, self.nodes.find_slot(node)?, movable, &destinations);
        candidates.sort_by_key(|it| Reverse(it.size.expected_bytes));
        self.shortest_plan(node, &candidates, MAX_MOVES, &|freed| freed.expected_bytes >= overload)
    }

    fn emptiest_nodes(&self, free: impl Fn(&NodeEntry) -> u64) -> Vec<NodeSlot> {
        let open = self.nodes.members().filter(|(_, host)| {
            host.schedulability == Schedulability::Schedulable && host.memory.has_current_report
        });
        let mut nodes: Vec<_> = open.map(|(slot, host)| (Reverse(free(host)), slot)).collect();
        nodes.sort_unstable();
        nodes.into_iter().take(MAX_SEARCHED_NODES).map(|(_, slot)| slot).collect()
    }

    fn candidates(
        &self,
        now: Timestamp,
        from: NodeSlot,
        movable: &[MovableTask<'_>],
        destinations: &[NodeSlot],
    ) -> Vec<Candidate> {
        let candidate = |&MovableTask { id, revision, placement }: &MovableTask<'_>| {
            let footprint = &self.tasks.get(&id).filter(|it| it.node == from)?.footprint;
            // Two moved tasks could compete for these on their destination.
            if !footprint.host_ports.is_empty() || !footprint.generic_resources.is_empty() {
                return None;
            }
            let (service, reserved) = (footprint.service, footprint.reservations);
            let expected_bytes =
                task_bytes(reserved.memory_bytes, self.peaks.get(&service).copied(), self.typical_bytes);
            let size = Size { reserved, expected_bytes };
            let failing_nodes = self.failing_nodes(service, revision);
            let criteria = FitCriteria { failing_nodes, now, ..FitCriteria::new(placement, footprint) };
            let accepts = |to: &NodeSlot| {
                let (host, on_node) = (self.nodes.entry_at(*to), self.counts_on(service, *to));
                on_node.tasks == 0
                    && criteria.fits(host, on_node)
                    && !criteria.is_last_choice(*to, host)
                    && host.node.as_ref().is_some_and(|node| matches_placement(placement, node))
                    && self.keeps_groups_even(service, placement, from, *to)
            };
            let destinations: Vec<_> =
                destinations.iter().copied().filter(|to| self.can_take(*to, size)).filter(accepts).collect();
            let has_spread_preferences = !placement.preferences.is_empty();
            (!destinations.is_empty()).then_some(Candidate {
                task: id,
                service,
                size,
                has_spread_preferences,
                destinations,
            })
        };
        movable.iter().filter_map(candidate).collect()
    }

    fn can_take(&self, node: NodeSlot, size: Size) -> bool {
        let host = self.nodes.entry_at(node);
        let limit =
            fill_limit(host.capacity.memory_bytes, host.reserved.saturating_add(size.reserved).memory_bytes);
        size.reserved.fits_in(host.free_resources())
            && host.expected_bytes(self.typical_bytes).saturating_add(size.expected_bytes) <= limit
    }

    /// Whether the move stays in its spread group, or goes to a group with fewer tasks of the service.
    fn keeps_groups_even(
        &self,
        service: ServiceId,
        placement: &Placement,
        from: NodeSlot,
        to: NodeSlot,
    ) -> bool {
        let labels = |slot: NodeSlot| {
            let node = self.nodes.entry_at(slot).node.as_deref();
            placement.preferences.iter().map(move |by| node.map(|node| spread_value(by, node)))
        };
        let Some(level) = labels(from).zip(labels(to)).position(|(a, b)| a != b) else { return true };
        let tasks_in_group = |member: NodeSlot| -> u32 {
            let used = self.services.get(&service).into_iter().flat_map(|it| it.iter_from(NodeSlot(0)));
            used.filter(|(slot, _)| labels(*slot).take(level + 1).eq(labels(member).take(level + 1)))
                .map(|(_, counts)| counts.unreplaced_tasks)
                .sum()
        };
        tasks_in_group(to) < tasks_in_group(from)
    }

    fn shortest_plan(
        &self,
        node: NodeId,
        candidates: &[Candidate],
        max_moves: usize,
        is_enough: &dyn Fn(Size) -> bool,
    ) -> Option<MovePlan> {
        let (candidates, mut moves) = (&candidates[..candidates.len().min(MAX_SEARCHED_TASKS)], Moves::new());
        (1..=max_moves).find(|count| self.extend_plan(&mut moves, candidates, *count, is_enough))?;
        Some(MovePlan {
            node,
            moves: moves.iter().map(|(it, to)| (it.task, self.nodes.entry_at(*to).id)).collect(),
        })
    }

    /// Tries to complete `moves` with `count` of the candidates. Leaves it unchanged on failure.
    fn extend_plan<'a>(
        &self,
        moves: &mut Moves<'a>,
        candidates: &'a [Candidate],
        count: usize,
        is_enough: &dyn Fn(Size) -> bool,
    ) -> bool {
        if count == 0 {
            return is_enough(moves.iter().map(|(it, _)| it.size).fold(Size::default(), Size::plus));
        }
        for (at, next) in candidates.iter().enumerate() {
            let is_free = |to: &&NodeSlot| {
                let arriving = moves.iter().filter(|(_, other)| other == *to).map(|(it, _)| it.size);
                let mut replicas = moves.iter().filter(|(it, _)| it.service == next.service);
                self.can_take(**to, arriving.fold(next.size, Size::plus))
                    && !replicas.any(|(_, other)| other == *to || next.has_spread_preferences)
            };
            let Some(to) = next.destinations.iter().find(is_free) else { continue };
            moves.push((next, *to));
            if self.extend_plan(moves, &candidates[at + 1..], count - 1, is_enough) {
                return true;
            }
            moves.pop();
        }
        false
    }

    /// Moves a task at once, for a trial placement.
    pub fn move_task(&mut self, id: TaskId, node: NodeId) {
        let Some(footprint) = self.tasks.get(&id).map(|it| it.footprint.clone()) else { return };
        let Footprint { service, reservations, ref host_ports, ref generic_resources, .. } = *footprint;
        self.add_task(&PlacedTask { id, service, node, reservations, host_ports, generic_resources });
        self.task_started(id);
    }

    /// Keeps other services from taking the capacity that `leaving_tasks` free, until [`Self::release_capacity`].
    pub fn hold_capacity(
        &mut self,
        node: NodeId,
        request: &PlacementRequest<'_>,
        leaving_tasks: Vec<TaskId>,
    ) {
        self.release_capacity();
        self.held = Some(HeldCapacity {
            node,
            service: request.service,
            needed: request.reservations,
            leaving_tasks,
        });
        self.refresh_held_capacity();
    }

    pub(super) fn release_used_capacity(&mut self, service: ServiceId, placed: &[(TaskId, NodeId)]) {
        if self
            .held
            .as_ref()
            .is_some_and(|held| held.service == service && placed.iter().any(|(_, node)| *node == held.node))
        {
            self.release_capacity();
        }
    }

    pub fn release_capacity(&mut self) {
        if let Some(held) = self.held.take() {
            self.nodes.set_held(held.node, None);
        }
    }

    /// Holds only what the leaving tasks no longer occupy, so that the node's other tasks can still be restarted.
    pub(super) fn refresh_held_capacity(&mut self) {
        let Some(held) = &self.held else { return };
        let occupied =
            held.leaving_tasks.iter().filter_map(|task| Some(self.tasks.get(task)?.footprint.reservations));
        self.nodes
            .set_held(held.node, Some((held.service, occupied.fold(held.needed, Resources::saturating_sub))));
    }
}
