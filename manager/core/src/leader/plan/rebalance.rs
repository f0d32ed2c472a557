//! Rebalances tasks that were placed unevenly because nodes were down or full, by moving them to nodes with fewer tasks
//! of their service.
//!
//! Clients must not notice: only a few tasks move at a time, and a replacement runs before the old task stops. Only
//! stable services qualify, whose tasks leave no data behind and may run side by side. Nothing moves while an agent is
//! unresponsive: its tasks may be dead, and its load balancer would keep sending connections to the moved tasks. The
//! scheduler proposes only moves that no later move reverts.

use std::time::Duration;

use swarm_model::{ServiceId, Task, TaskId, TaskState, Timestamp};

use super::Planner;
use super::stack_data::node_with_paths;
use crate::observed::ObservedState;
use crate::orchestrator;
use crate::placement::{can_move, host_ports, placement_request};
use crate::store::Store;

/// A new leader waits this long before rebalancing, because it has no record of which nodes have just returned.
const FIRST_REBALANCE_DELAY: Duration = Duration::from_secs(30);
pub const REBALANCE_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum number of tasks that move at the same time, at most one per service.
const MAX_PARALLEL_MOVES: usize = 5;
/// The number of services that one pass checks, which takes a few milliseconds if they are large.
const SERVICES_PER_PASS: usize = 128;
/// A task stays on its node if its replacement is not running within this time.
pub(super) const REBALANCE_MOVE_TIMEOUT: Duration = Duration::from_secs(10 * 60);

impl Planner {
    pub fn rebalance(&mut self, observed: &ObservedState, store: &Store, now: Timestamp) {
        self.refresh_estimates(&observed.memory, now);
        // Cancelled moves must be undone before new ones are planned.
        let was_moving = !self.state.rebalancing_tasks.is_empty();
        self.expire_rebalance_moves(store, now);
        self.end_capacity_moves(store, now);
        if self.state.uncommitted_tasks.is_some() || observed.fleet.has_unresponsive_agent() {
            return;
        }
        if self.state.rebalancing_tasks.is_empty() && !was_moving {
            self.free_capacity(observed, store, now);
        }
        if !self.capacity_moves.is_active() {
            self.replace_outliers(observed, store, now);
        }
        if now.since(observed.elected_at) < FIRST_REBALANCE_DELAY || self.capacity_moves.is_active() {
            return;
        }
        let first = self.state.rebalance_cursor.take().unwrap_or(ServiceId::from_u128(0));
        for (at, service) in store.services_from_id(first).map(|service| service.id).enumerate() {
            if at == SERVICES_PER_PASS || self.state.rebalancing_tasks.len() >= MAX_PARALLEL_MOVES {
                self.state.rebalance_cursor = Some(service);
                return;
            }
            if let Some(task) =
                self.task_to_rebalance(service, observed, store, now).and_then(|task| store.task(task))
            {
                tracing::info!(task.id = %task.id, "rebalancing: moving a task to a node that runs fewer tasks of the same service");
                self.state.rebalancing_tasks.insert(task.id, now);
                self.mark_dirty(task);
            }
        }
    }

    fn expire_rebalance_moves(&mut self, store: &Store, now: Timestamp) {
        let late = self
            .state
            .rebalancing_tasks
            .iter()
            .filter(|(_, since)| now.since(**since) >= REBALANCE_MOVE_TIMEOUT);
        for task in late.map(|(task, _)| *task).collect::<Vec<_>>() {
            self.state.rebalancing_tasks.remove(&task);
            self.state.failed_moves.insert(task, now);
            store.task(task).into_iter().for_each(|task| self.mark_dirty(task));
        }
    }

    /// Returns a task that should move to a less crowded node, if the whole service is stable.
    fn task_to_rebalance(
        &mut self,
        id: ServiceId,
        observed: &ObservedState,
        store: &Store,
        now: Timestamp,
    ) -> Option<TaskId> {
        let record = store.service_record(id)?;
        let service = &record.service;
        let replicas = service.replicas();
        if replicas < 2 || observed.serving.running_count(id) != replicas || !can_move(service, store) {
            return None;
        }
        let slots = self.dirty_slots.for_service(id)?;
        if !slots.dirty.is_empty() {
            // Reconcile first: a slot stays marked after its task starts running, as that triggers no reconciliation.
            self.dirty_services.insert(id);
            return None;
        }
        if !orchestrator::may_skip_clean_slots(service, record.removed, slots.count()) {
            return None;
        }
        let ports = host_ports(service, service.revision);
        let request = placement_request(service, service.revision, &ports, None, &[])?;
        let node = self.state.scheduler.crowded_node(now, &request)?;
        // The replacement goes to the preferred node, not to the emptiest one.
        let count =
            |node| store.tasks_of_service(id).filter(|it| it.node == Some(node) && it.is_live()).count();
        let preferred = node_with_paths(store, &service.spec, &request, &self.state);
        if preferred.is_some_and(|it| count(it) + 2 > count(node)) {
            return None;
        }
        let runs = |task: &&Task| {
            task.service == id
                && observed.tasks.state(task.id) == Some(TaskState::Running)
                && task.is_live()
                && observed.memory.has_anonymous_volumes(node, task.id) == Some(false)
        };
        // Moving the newest task causes the least disruption, unless it has moved before.
        let tasks = store.tasks_on_node(node).map(|task| &**task).filter(runs);
        tasks
            .max_by_key(|task| (!self.state.moved_tasks.contains_key(&task.id), task.created_at, task.id))
            .map(|task| task.id)
    }
}
