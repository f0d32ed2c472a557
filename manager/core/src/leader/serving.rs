//! Which tasks serve: wanted to run, seen running, on a host that is not lost, whatever its agent does. They count as
//! running and stand in the mesh; one that has become unhealthy only as a last resort, until it ends. A task that waits
//! for a required port is such a last resort too, and does not count as running.

use swarm_model::{DesiredState, NodeId, NodeState, Task, TaskId, TaskState};

use super::Leader;
use crate::dispatcher::ingress_ports;
use crate::observed::{Backend, keeps_unhealthy};
use crate::store::Store;
use crate::watch::Watch;

impl Leader {
    /// Tasks on nodes that were not heard of run, until something else is said of them.
    pub(super) fn presume_rest(&mut self, store: &Store, watch: &mut Watch) {
        self.presumes = true;
        let unknown: Vec<NodeId> = self.observed.fleet.unknown().collect();
        for task in unknown.into_iter().flat_map(|node| store.tasks_on_node(node)) {
            self.refresh_serving(task.id, store, watch);
        }
    }

    /// Looks at a task again after anything about it, or about its node, changed.
    pub(super) fn refresh_serving(&mut self, id: TaskId, store: &Store, watch: &mut Watch) {
        let backend = store.task(id).and_then(|task| self.as_backend(task));
        let before = self.observed.serving.set(id, backend);
        match (before, backend) {
            (None, Some(added)) => {
                self.mesh.add_backend(added.service, added.address);
                store.task(id).into_iter().for_each(|task| self.note_targets(task, store));
            }
            (Some(removed), None) => self.mesh.remove_backend(removed.service, removed.address),
            (Some(_), Some(_)) | (None, None) => {}
        }
        let mut changed = before != backend;
        if let Some(Backend { service, .. }) = before.or(backend).filter(|_| changed) {
            watch.changed(service);
        }
        if let Some(Backend { service, address, .. }) = backend {
            let misses_port = self.observed.tasks.get(id).is_some_and(|it| it.status.misses_port());
            let is_healthy = !misses_port && !self.observed.tasks.is_unhealthy(id);
            changed |= self.mesh.set_healthy(service, address, is_healthy);
        }
        if let Some(task) = store.task(id).filter(|_| changed) {
            self.note_in_networks(task);
            self.note_in_routes(task, store);
            self.wake_waiting(task.service, store);
        } else if let Some(task) = store.task(id).filter(|task| keeps_unhealthy(task, store)) {
            // Peers may reach it before it serves.
            self.note_in_networks(task);
        }
    }

    /// Tells the mesh at which ports a backend accepts the service's published traffic.
    pub(super) fn note_targets(&mut self, task: &Task, store: &Store) {
        if let Some((service, address)) = store.service(task.service).zip(task.address) {
            self.mesh.set_targets(address, ingress_ports(service, task.revision));
        }
    }

    fn as_backend(&self, task: &Task) -> Option<Backend> {
        let node = task.node.filter(|_| task.outcome.is_none() && task.desired == DesiredState::Running)?;
        let is_running = match self.observed.tasks.state(task.id) {
            None => self.presumes && self.observed.fleet.state(node) == NodeState::Unknown,
            state => state == Some(TaskState::Running),
        };
        let serves = is_running || self.observed.tasks.awaits_ports(task.id);
        (serves && self.observed.fleet.may_serve(node)).then_some(Backend {
            service: task.service,
            address: task.address?,
            is_running,
        })
    }
}
