//! Which tasks serve: wanted to run, seen running, on a host that is not lost, whatever its agent does. They count as
//! running and stand in the mesh; one that has become unhealthy only as a last resort, until it ends.

use swarm_model::{DesiredState, NodeId, NodeState, TaskId, TaskState};

use super::Leader;
use crate::observed::keeps_unhealthy;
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
        let serves = store.task(id).and_then(|task| {
            let runs = task.outcome.is_none()
                && task.desired == DesiredState::Running
                && match self.observed.tasks.state(id) {
                    None => self.presumes && self.observed.fleet.state(task.node?) == NodeState::Unknown,
                    state => state == Some(TaskState::Running),
                }
                && self.observed.fleet.may_serve(task.node?);
            runs.then_some((task.service, task.address?))
        });
        let mut changed = false;
        match (serves, self.observed.serving.contains(id)) {
            (Some((service, address)), false) => {
                self.observed.serving.insert(id, service, address);
                self.mesh.add_backend(service, address);
                changed = true;
                watch.changed(service);
            }
            (None, true) => {
                if let Some((service, address)) = self.observed.serving.remove(id) {
                    self.mesh.remove_backend(service, address);
                    changed = true;
                    watch.changed(service);
                }
            }
            (Some(_), true) | (None, false) => {}
        }
        if let Some((service, address)) = serves {
            changed |= self.mesh.set_healthy(service, address, !self.observed.tasks.is_unhealthy(id));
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
}
