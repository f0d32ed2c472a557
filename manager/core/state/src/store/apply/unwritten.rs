//! A task whose container never started pins nothing.
//!
//! Placing a task makes its node the owner of its volumes and its slot, because the container may start at any time.
//! They are marked as unwritten until the leader records a start, or a task ends without proof that it never started.
//! Unwritten storage leaves a node that its service can no longer use. Nothing is deleted there.

use std::sync::Arc;

use swarm_model::{
    Availability, DataOwner, NodeId, Outcome, ServiceId, Task, TaskId, TaskState, Volume, VolumeScope,
};

use super::StoreChange;
use crate::store::Store;

impl Store {
    pub(super) fn tracks_unwritten_storage(&self) -> bool {
        self.state_format() >= 15
    }

    /// Call this before a placed task gives the volume a node.
    pub(super) fn mark_new_volume_unwritten(&mut self, name: &str) {
        let is_new = |it: &Arc<Volume>| it.scope == VolumeScope::Single && it.nodes.is_empty();
        if self.tracks_unwritten_storage()
            && self.volume(name).is_some_and(is_new)
            && let Some(volume) = self.tables.volumes.get_mut(&name.to_owned())
        {
            Arc::make_mut(volume).is_unwritten = true;
        }
    }

    /// Whether the start of this task's container must be recorded.
    pub fn has_unwritten_storage(&self, task: &Task) -> bool {
        self.service(task.service).is_some_and(|it| it.is_unwritten)
            || !self.unwritten_volumes(task).is_empty()
    }

    fn unwritten_volumes(&self, task: &Task) -> Vec<String> {
        let volumes = self.spec_of(task).into_iter().flat_map(|spec| self.single_node_volumes(spec));
        volumes.filter(|it| it.is_unwritten).map(|it| it.name.clone()).collect()
    }

    pub(super) fn mark_written(&mut self, task: TaskId) {
        let Some(task) = self.task(task).cloned() else { return };
        self.unwritten_volumes(&task).iter().for_each(|name| self.mark_volume_written(name));
        self.mark_service_written(task.service);
    }

    /// Call this when a task ends or is forgotten.
    pub(super) fn mark_written_if_started(&mut self, id: TaskId) {
        let never_started = |end: &Outcome| {
            let was_withdrawn = matches!(end.state, TaskState::Rejected | TaskState::Shutdown);
            end.ran_since.is_none() && (end.is_unstartable || was_withdrawn && end.exit_code.is_none())
        };
        if self
            .task(id)
            .is_some_and(|it| it.node.is_some() && !it.outcome.as_ref().is_some_and(never_started))
        {
            self.mark_written(id);
        }
    }

    /// A recovered state may predate the first start of any service.
    pub fn mark_all_written(&mut self) {
        let volumes: Vec<String> = self.volumes().map(|it| it.name.clone()).collect();
        volumes.iter().for_each(|name| self.mark_volume_written(name));
        let services: Vec<ServiceId> = self.service_ids().collect();
        services.into_iter().for_each(|id| self.mark_service_written(id));
    }

    pub(super) fn mark_volume_written(&mut self, name: &str) {
        if self.volume(name).is_some_and(|it| it.is_unwritten)
            && let Some(volume) = self.tables.volumes.get_mut(&name.to_owned())
        {
            Arc::make_mut(volume).is_unwritten = false;
        }
    }

    pub(super) fn mark_service_written(&mut self, id: ServiceId) {
        if self.service(id).is_some_and(|it| it.is_unwritten)
            && let Some(record) = self.tables.services.get_mut(&id)
        {
            Arc::make_mut(&mut record.service).is_unwritten = false;
        }
    }

    /// Releases the service's unwritten volumes and slots from nodes that are drained or that its constraints exclude.
    pub(super) fn release_unwritten(&mut self, epoch: u64, id: ServiceId) -> Vec<StoreChange> {
        let Some(service) = self.service(id).cloned() else { return Vec::new() };
        let is_unusable = |node: NodeId| {
            self.node(node).is_some_and(|node| {
                node.spec.availability == Availability::Drain
                    || !service.spec.task.placement.constraints.iter().all(|it| it.matches(node))
            })
        };
        let can_leave = |it: &&Arc<Volume>| {
            it.is_unwritten
                && it.moving.is_none()
                && it.copies.is_empty()
                && it
                    .owner
                    .node
                    .is_some_and(|node| is_unusable(node) && !self.may_be_mounted_on(node, &it.name))
        };
        let volumes: Vec<String> =
            self.single_node_volumes(&service.spec).filter(can_leave).map(|it| it.name.clone()).collect();
        let is_idle =
            |slot: u32| self.tasks_of_slot(id, slot).all(|it| it.node.is_none() || it.outcome.is_some());
        let slots = service.data.keys().copied().take_while(|_| service.is_unwritten);
        let slots: Vec<u32> = slots
            .filter(|slot| service.data_node(*slot).is_some_and(is_unusable) && is_idle(*slot))
            .collect();
        let (unowned, mut changes) = (DataOwner { node: None, epoch }, Vec::new());
        for name in volumes {
            if let Some(volume) = self.tables.volumes.get_mut(&name) {
                Arc::make_mut(volume).owner = unowned;
                changes.push(StoreChange::Volumes(vec![name]));
            }
        }
        if !slots.is_empty()
            && let Some(record) = self.tables.services.get_mut(&id)
        {
            Arc::make_mut(&mut record.service).data.extend(slots.into_iter().map(|slot| (slot, unowned)));
            changes.push(StoreChange::Service { service: id, before: Some(service) });
        }
        changes
    }
}
