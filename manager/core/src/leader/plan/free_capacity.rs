//! Moves tasks off a node, for a task whose reservation fits nowhere or that overloads its only permitted node.
//!
//! One plan runs at a time. It exists only in the leader's memory: the next leader cancels its moves and plans again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use swarm_model::{NodeId, Service, ServiceId, Task, TaskId, Timestamp};

use super::Planner;
use super::place::placement_key;
use super::rebalance::REBALANCE_MOVE_TIMEOUT;
use crate::observed::ObservedState;
use crate::orchestrator::{StatusReason, is_equivalent};
use crate::placement::{host_ports, placement_request, with_group_constraints};
use crate::scheduler::{MAX_MOVES, MovePlan, PlacementRequest, matches_placement};
use crate::store::Store;

/// The number of waiting tasks, and of overloaded nodes, for which one pass searches for moves.
const SEARCHES_PER_PASS: usize = 4;
/// How long after a pinned task's placement an overload of its node causes moves. The task needs time to reach its size.
const RELIEF_PERIOD: Duration = Duration::from_secs(120);

#[derive(Debug, Default)]
pub(super) struct CapacityMoves {
    active: Option<ActivePlan>,
    /// Each node's newest task that may be unable to run elsewhere, with the time of its placement and the moves that
    /// it may still cause as it grows.
    pinned_tasks: BTreeMap<NodeId, (TaskId, Timestamp, usize)>,
    /// The service and slot of the last search.
    cursor: Option<(ServiceId, u32)>,
}

#[derive(Debug)]
struct ActivePlan {
    plan: MovePlan,
    since: Timestamp,
    /// The service, slot and revision of the task that waits, if any.
    waiting: Option<(ServiceId, u32, u64)>,
}

/// A slot whose next task has no capacity.
struct Need<'a> {
    service: &'a Service,
    revision: u64,
    since: Timestamp,
    /// The outdated task, which an update may stop before its replacement starts.
    replaced: Option<TaskId>,
}

impl CapacityMoves {
    pub fn is_active(&self) -> bool {
        self.active.is_some()
    }

    /// Returns the node that the plan has chosen for the slot's next task.
    pub fn destination(&self, service: ServiceId, slot: u32, store: &Store) -> Option<NodeId> {
        let is_in_slot = |task: TaskId| {
            store.task(task).is_some_and(|it| (it.service, it.slot) == (service, slot) && it.is_live())
        };
        self.active.as_ref()?.plan.moves.iter().find(|(task, _)| is_in_slot(*task)).map(|(_, node)| *node)
    }

    pub fn record_placement(
        &mut self,
        request: &PlacementRequest<'_>,
        placed: &[(TaskId, NodeId)],
        now: Timestamp,
    ) {
        if !request.is_global
            && (request.required_node.is_some() || !request.placement.constraints.is_empty())
        {
            self.pinned_tasks.extend(placed.iter().map(|(task, node)| (*node, (*task, now, MAX_MOVES))));
        }
    }
}

fn blocked_slot(reason: &StatusReason) -> Option<u32> {
    reason.slot().filter(|_| {
        matches!(
            reason,
            StatusReason::NoCapacityOnDataNode { .. } | StatusReason::NoCapacityForReplacement { .. }
        )
    })
}

impl Planner {
    /// Ends the plan once it has served its purpose, has failed or has timed out. Unfinished moves are cancelled.
    pub(super) fn end_capacity_moves(&mut self, store: &Store, now: Timestamp) {
        let Some(ActivePlan { plan, since, waiting }) = &self.capacity_moves.active else { return };
        let has_failed = |old: &&Arc<Task>| {
            old.is_live()
                && store.tasks_of_slot(old.service, old.slot).any(|it| {
                    it.created_at >= *since && it.created_at > old.created_at && it.outcome.is_some()
                })
        };
        let failed = plan.moves.iter().filter_map(|(task, _)| store.task(*task)).find(has_failed);
        let is_moving = plan.moves.iter().any(|(task, _)| self.state.rebalancing_tasks.contains_key(task));
        let is_needed = waiting.map_or(is_moving, |(service, slot, revision)| {
            // After the moves, an update may still have to pull its image and stop its old task.
            let has_old_task = store
                .tasks_of_slot(service, slot)
                .any(|it| it.outcome.is_none() && it.node == Some(plan.node));
            (is_moving || has_old_task)
                && self.need_of(service, slot, store).is_some_and(|it| it.revision == revision)
        });
        if is_needed && failed.is_none() && now.since(*since) < REBALANCE_MOVE_TIMEOUT
            || self.state.uncommitted_tasks.is_some()
        {
            return;
        }
        self.state.failed_moves.extend(failed.map(|task| (task.id, now)));
        self.state.scheduler.release_capacity();
        self.state.awaiting_moves = None;
        for (task, _) in self.capacity_moves.active.take().into_iter().flat_map(|it| it.plan.moves) {
            if let Some((_, task)) = self.state.rebalancing_tasks.remove(&task).zip(store.task(task)) {
                self.mark_dirty(task);
            }
        }
    }

    pub(super) fn free_capacity(&mut self, observed: &ObservedState, store: &Store, now: Timestamp) {
        if self.capacity_moves.is_active() {
            return;
        }
        let planned = self
            .plan_for_waiting_tasks(observed, store, now)
            .or_else(|| self.plan_relief(observed, store, now));
        let Some(active) = planned else { return };
        for task in active.plan.moves.iter().filter_map(|(task, _)| store.task(*task)) {
            tracing::info!(task.id = %task.id, node.id = %active.plan.node, "moving a task to free capacity on its node");
            self.state.rebalancing_tasks.insert(task.id, now);
            self.mark_dirty(task);
        }
        self.state.awaiting_moves = active.waiting.map(|(service, ..)| service);
        self.capacity_moves.active = Some(active);
    }

    fn plan_for_waiting_tasks(
        &mut self,
        observed: &ObservedState,
        store: &Store,
        now: Timestamp,
    ) -> Option<ActivePlan> {
        /// A global service has a waiting task for each node.
        const MAX_SLOTS_PER_SERVICE: usize = 64;
        let waiting = self.state.waiting_tasks.iter().flat_map(|(service, tasks)| {
            let differ =
                store.service(*service).is_some_and(|it| it.spec.mode.is_global() || it.spec.keeps_data());
            tasks.iter().take(if differ { MAX_SLOTS_PER_SERVICE } else { 1 })
        });
        let waiting = waiting.filter_map(|task| store.task(*task)).map(|task| (task.service, task.slot));
        let blocked = self
            .state
            .status_reasons
            .iter()
            .filter_map(|(service, reasons)| Some((*service, reasons.iter().find_map(blocked_slot)?)));
        let mut slots: Vec<_> = waiting.chain(blocked).collect();
        slots.sort_by_key(|slot| (Some(*slot) <= self.capacity_moves.cursor, *slot));
        slots.into_iter().take(SEARCHES_PER_PASS).find_map(|(service, slot)| {
            self.capacity_moves.cursor = Some((service, slot));
            self.plan_for_slot(service, slot, observed, store, now)
        })
    }

    fn need_of<'a>(&self, id: ServiceId, slot: u32, store: &'a Store) -> Option<Need<'a>> {
        let service = store.service(id)?;
        let live = || store.tasks_of_slot(id, slot).filter(|task| task.is_live());
        let replaced = live()
            .find(|task| task.node.is_some() && !is_equivalent(service, task.revision))
            .map(|task| task.id);
        if let Some(task) = live().find(|task| task.node.is_none()) {
            return Some(Need { service, revision: task.revision, since: task.created_at, replaced });
        }
        self.state.status_reasons(id).iter().find(|reason| blocked_slot(reason) == Some(slot))?;
        Some(Need {
            service,
            revision: service.revision,
            since: service.update.as_ref()?.started_at,
            replaced,
        })
    }

    fn plan_for_slot(
        &mut self,
        id: ServiceId,
        slot: u32,
        observed: &ObservedState,
        store: &Store,
        now: Timestamp,
    ) -> Option<ActivePlan> {
        let Need { service, revision, since, replaced } = self.need_of(id, slot, store)?;
        let ports = host_ports(service, revision);
        let request = placement_request(
            service,
            revision,
            &ports,
            placement_key(service, revision, slot, store)?.1,
            &[],
        )?;
        let placement = with_group_constraints(request.placement, request.placement.group.as_deref(), store);
        let request = PlacementRequest { placement: &placement, ..request };
        let scheduler = &self.state.scheduler;
        let mut old_tasks =
            store.tasks_of_slot(id, slot).filter(|it| it.outcome.is_none() && it.node.is_some());
        let mut permitted = store.nodes().filter(|node| request.required_node.is_none_or(|it| it == node.id));
        if old_tasks.any(|it| scheduler.fits_in_place_of(it.id, &request))
            || permitted.any(|node| scheduler.fits_soon_on(node.id, &request))
        {
            return None;
        }
        let search = |replaced| {
            Some((
                scheduler.plan_moves(now, &request, replaced, |node| {
                    self.state.movable_tasks(node, since, now, store, observed)
                })?,
                replaced,
            ))
        };
        // A start-first update falls back to stop-first only if no moves let both tasks run.
        let (plan, replaced) = request
            .starts_first
            .then(|| search(None))
            .flatten()
            .or_else(|| (replaced.is_some() || !request.starts_first).then(|| search(replaced))?)?;
        let replaced = replaced.filter(|task| store.task(*task).is_some_and(|it| it.node == Some(plan.node)));
        let leaving = plan.moves.iter().map(|(task, _)| *task).chain(replaced);
        self.state.scheduler.hold_capacity(plan.node, &request, leaving.collect());
        Some(ActivePlan { plan, since: now, waiting: Some((id, slot, revision)) })
    }

    fn plan_relief(&mut self, observed: &ObservedState, store: &Store, now: Timestamp) -> Option<ActivePlan> {
        let (state, pinned) = (&self.state, &mut self.capacity_moves.pinned_tasks);
        pinned.retain(|_, (_, since, _)| now.since(*since) < RELIEF_PERIOD);
        let overloaded = pinned.iter().filter(|(node, (task, ..))| {
            state.scheduler.overload_bytes(**node) > 0
                && store.task(*task).is_some_and(|it| is_pinned(it, store))
                && is_settled(**node, store)
        });
        let plan = overloaded.take(SEARCHES_PER_PASS).find_map(|(node, (_, since, moves_left))| {
            state
                .scheduler
                .plan_relief(now, *node, &state.movable_tasks(*node, *since, now, store, observed))
                .filter(|plan| plan.moves.len() <= *moves_left)
        })?;
        pinned.entry(plan.node).and_modify(|(.., moves_left)| *moves_left -= plan.moves.len());
        Some(ActivePlan { plan, since: now, waiting: None })
    }
}

fn is_pinned(task: &Task, store: &Store) -> bool {
    store.service(task.service).filter(|_| task.is_live()).is_some_and(|service| {
        store.bound_node(service, task.revision, task.slot).is_some()
            || store.nodes().filter(|node| matches_placement(&service.spec.task.placement, node)).count() == 1
    })
}

/// Whether no task of the node is about to stop and free its memory.
fn is_settled(node: NodeId, store: &Store) -> bool {
    store.tasks_on_node(node).filter(|task| task.outcome.is_none()).all(|task| {
        task.is_live() && store.tasks_of_slot(task.service, task.slot).filter(|it| it.is_live()).count() == 1
    })
}
