//! Spreads again: tasks that had to crowd, because nodes were down or full, move to where fewer of their service run.
//!
//! Nobody is to notice: a few move at a time, a replacement runs before a task stops, and only services at rest are
//! touched, whose tasks leave no data behind and may run side by side. Nothing moves while an agent is silent: its
//! tasks may be dead, and its load balancer would keep sending connections to the tasks that moved.
//! The scheduler names only moves that none of its later ones takes back.

use std::time::Duration;

use swarm_model::{
    MountKind, PortMode, ServiceId, ServiceSpec, Task, TaskId, TaskState, Timestamp, UpdateOrder,
};

use crate::leader::Leader;
use crate::orchestrator;
use crate::placement::{host_ports, request};
use crate::store::Store;

/// From the beginning of a term: which nodes have just come back, a new leader does not know.
pub const FIRST_LOOK: Duration = Duration::from_secs(30);
/// From one look to the next.
pub const INTERVAL: Duration = Duration::from_secs(2);
/// Tasks that move at the same time, at most one of each service.
const PARALLELISM: usize = 5;
/// Services that one look takes in: some milliseconds for large ones.
const LOOKED_AT: usize = 128;
/// A task whose replacement does not run by then stays where it is.
const PATIENCE: Duration = Duration::from_secs(10 * 60);

impl Leader {
    pub(in crate::leader) fn spread_again(&mut self, store: &Store, now: Timestamp) {
        self.give_up_spreading(store, now);
        if self.plan.under_way.is_some() || self.observed.fleet.has_silent_agent() {
            return;
        }
        let first = self.plan.spread_next.take().unwrap_or(ServiceId::from_u128(0));
        for (at, service) in store.services_from(first).map(|service| service.id).enumerate() {
            if at == LOOKED_AT || self.plan.spreading.len() >= PARALLELISM {
                self.plan.spread_next = Some(service);
                return;
            }
            if let Some(task) = self.crowding_task(service, store, now).and_then(|task| store.task(task)) {
                tracing::info!(task.id = %task.id, "rebalancing: moving a task to a node that runs fewer tasks of the same service");
                self.plan.spreading.insert(task.id, now);
                self.mark_dirty(task);
            }
        }
    }

    fn give_up_spreading(&mut self, store: &Store, now: Timestamp) {
        let late = self.plan.spreading.iter().filter(|(_, since)| now.since(**since) >= PATIENCE);
        for task in late.map(|(task, _)| *task).collect::<Vec<_>>() {
            self.plan.spreading.remove(&task);
            store.task(task).into_iter().for_each(|task| self.mark_dirty(task));
        }
    }

    /// A task of the service that is better off elsewhere, if all of it is at rest.
    fn crowding_task(&mut self, id: ServiceId, store: &Store, now: Timestamp) -> Option<TaskId> {
        let record = store.service_record(id)?;
        let service = &record.service;
        let replicas = service.replicas();
        if replicas < 2
            || service.spec.mode.is_job()
            || self.observed.serving.running(id) != replicas
            || !moves_freely(&service.spec)
            || store.company(&service.spec).next().is_some()
        {
            return None;
        }
        let slots = self.dirty_slots.of(id)?;
        if !slots.dirty.is_empty() {
            // That a task came up needs no decision, so nobody looked again.
            self.dirty.insert(id);
            return None;
        }
        if !orchestrator::may_leave_out(service, record.removed, slots.count()) {
            return None;
        }
        let ports = host_ports(service, service.revision);
        let request = request(service, service.revision, &ports, None, &[])?;
        let node = self.plan.scheduler.crowded(now, &request)?;
        let runs = |task: &&Task| {
            task.service == id
                && self.observed.tasks.state(task.id) == Some(TaskState::Running)
                && task.is_live()
        };
        // The youngest has the least to lose.
        let tasks = store.tasks_on_node(node).map(|task| &**task).filter(runs);
        tasks.max_by_key(|task| (task.created_at, task.id)).map(|task| task.id)
    }
}

/// Whether a task may start elsewhere while the old one runs, and leaves nothing behind.
fn moves_freely(spec: &ServiceSpec) -> bool {
    let data = spec.task.container.mounts.iter().any(|mount| match mount.kind {
        MountKind::Volume { .. } => true,
        MountKind::Bind { .. } | MountKind::Nfs { .. } => !mount.read_only,
        MountKind::Anonymous { .. } | MountKind::Tmpfs { .. } => false,
    });
    // Two of a slot would fight over the port, the resource, or the room that the limit leaves.
    let alone = spec.ports.iter().any(|port| port.mode == PortMode::Host)
        || !spec.task.container.generic_resources.is_empty()
        || spec.task.placement.max_replicas_per_node.is_some();
    let usual = if alone { UpdateOrder::StopFirst } else { UpdateOrder::StartFirst };
    let stays = data || spec.keeps_data() || spec.is_fenced() || spec.has_chosen_address();
    !stays && spec.update.order.unwrap_or(usual) == UpdateOrder::StartFirst
}
