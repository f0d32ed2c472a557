//! Decides which tasks the leader may move on its own initiative. A move must lose nothing and repeat no work.

use std::time::Duration;

use swarm_model::{MountKind, NodeId, Service, ServiceKind, ServiceMode, Task, Timestamp, UpdateOrder};

use super::PlanState;
use crate::observed::ObservedState;
use crate::orchestrator::{has_no_pending_update, may_run_to_completion};
use crate::scheduler::MovableTask;
use crate::store::Store;

/// A moved task frees capacity again only after this time, and only for a need that arose after its move.
const MOVE_COOLDOWN: Duration = Duration::from_hours(1);
const MOVE_RETRY_DELAY: Duration = Duration::from_mins(10);

/// Whether a replacement may start elsewhere while the old task runs, and the move leaves no data behind.
pub fn can_move(service: &Service, store: &Store) -> bool {
    let spec = &service.spec;
    let has_storage = spec.task.container.mounts.iter().any(|mount| match mount.kind {
        MountKind::Volume { .. } => true,
        MountKind::Bind { .. } | MountKind::Nfs { .. } | MountKind::Anonymous { .. } => !mount.read_only,
        MountKind::Tmpfs { .. } => false,
    });
    matches!(spec.mode, ServiceMode::Replicated { .. })
        && !has_storage
        && !spec.keeps_identity()
        && !may_run_to_completion(spec)
        && spec.update_order(&spec.update) == UpdateOrder::StartFirst
        && spec.task.placement.group.is_none()
        && has_no_pending_update(service)
        && !service.lifecycle().stops_tasks()
        && store.colocated_services(spec).next().is_none()
        && store.kind_of(service) == ServiceKind::Server
}

/// Returns why an ejected task cannot be replaced automatically.
pub fn replacement_obstacle(
    task: &Task,
    service: &Service,
    store: &Store,
    observed: &ObservedState,
) -> Option<&'static str> {
    if !has_no_pending_update(service) {
        Some("its service has an unfinished update")
    } else if !can_move(service, store) {
        Some(
            "it has a volume, a sidecar or container files that it keeps, or cannot run beside its replacement",
        )
    } else {
        let has_volumes = observed.memory.has_anonymous_volumes(task.node?, task.id);
        (has_volumes != Some(false)).then_some("it may have data in an anonymous volume")
    }
}

impl PlanState {
    /// Returns the node's tasks that may free capacity for a need that arose at `needed_since`.
    pub fn movable_tasks<'a>(
        &self,
        node: NodeId,
        needed_since: Timestamp,
        now: Timestamp,
        store: &'a Store,
        observed: &ObservedState,
    ) -> Vec<MovableTask<'a>> {
        let movable = store.tasks_on_node(node).filter(|task| task.is_live()).filter_map(|task| {
            let service = store.service(task.service)?;
            let may_move = observed.memory.has_anonymous_volumes(node, task.id) == Some(false)
                && observed.serving.is_running(task.id)
                && self
                    .moved_tasks
                    .get(&task.id)
                    .is_none_or(|at| *at + MOVE_COOLDOWN <= now && *at < needed_since)
                && self.failed_moves.get(&task.id).is_none_or(|at| *at + MOVE_RETRY_DELAY <= now)
                && store
                    .tasks_of_slot(task.service, task.slot)
                    .all(|it| it.id == task.id || it.outcome.is_some())
                && can_move(service, store);
            may_move.then_some(MovableTask {
                id: task.id,
                revision: service.revision,
                placement: &service.spec.task.placement,
            })
        });
        movable.collect()
    }

    /// Remembers a new task if it replaces a moving one.
    pub fn record_move(&mut self, task: &Task, store: &Store) {
        if !self.rebalancing_tasks.is_empty()
            && let Some(since) =
                store.tasks_of_slot(task.service, task.slot).find_map(|it| self.rebalancing_tasks.get(&it.id))
        {
            self.moved_tasks.insert(task.id, *since);
        }
    }
}
