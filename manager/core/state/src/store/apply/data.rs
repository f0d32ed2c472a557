//! Tracks the owner of each slot's data: the node of the slot's last placed task, until an operator abandons the data.
//! If a service mounts single volumes, their owner takes precedence.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_model::{DataOwner, Mount, NodeId, Service, ServiceId, ServiceSpec, Task, Timestamp};

use super::{ApplyError, EntryStamp, Result, StoreChange};
use crate::store::{ServiceRecord, Store};

impl Store {
    pub(super) fn supports_data_owners(&self) -> bool {
        self.state_format() >= 2
    }

    /// Makes `node` the owner of the slot's data after a task was placed there, if the service keeps data.
    pub(super) fn set_data_owner(&mut self, epoch: u64, service: ServiceId, slot: u32, node: NodeId) {
        let needs_no_change = !self.supports_data_owners()
            || self.tables.services.get(&service).is_none_or(|record| {
                let owner = record.service.data.get(&slot);
                !record.service.spec.keeps_data()
                    || record.service.spec.mode.is_global()
                    || owner.is_some_and(|owner| owner.node == Some(node))
            });
        if !needs_no_change && let Some(record) = self.tables.services.get_mut(&service) {
            let owner = DataOwner { node: Some(node), epoch };
            Arc::make_mut(&mut record.service).data.insert(slot, owner);
        }
    }

    /// Returns the slots whose recorded data node may be wrong, as they ran under a spec that did not track data.
    pub(super) fn slots_with_stale_owner(&self, service: &Service, spec: &ServiceSpec) -> BTreeSet<u32> {
        if self.state_format() < 9 || service.spec.keeps_data() || !spec.keeps_data() {
            return BTreeSet::new();
        }
        let has_written =
            |slot: &u32| self.tasks_of_slot(service.id, *slot).any(|task| self.may_have_written(task));
        service.data.keys().copied().filter(has_written).collect()
    }

    /// Whether a task may have left data on its node. A task that never ran or mounts no data has not.
    fn may_have_written(&self, task: &Task) -> bool {
        let never_ran = task.outcome.as_ref().is_some_and(|outcome| outcome.ran_since.is_none());
        let spec = self.service(task.service).and_then(|service| service.revisions.get(&task.revision));
        let has_no_data = |spec: &Arc<ServiceSpec>| {
            !spec.keeps_data() && !spec.task.container.mounts.iter().any(Mount::holds_data)
        };
        task.node.is_some()
            && (self.state_format() < 9 || !never_ran)
            && (self.state_format() < 11 || !spec.is_some_and(has_no_data))
    }

    /// Assigns owners for tasks that were placed before their service kept data, or before owners were recorded.
    pub(super) fn assign_data_owners(&mut self, epoch: u64, service: ServiceId) {
        let keeps = |record: &&ServiceRecord| self.supports_data_owners() && record.service.spec.keeps_data();
        let Some(record) = self.tables.services.get(&service).filter(keeps) else { return };
        let mut newest: BTreeMap<u32, (Timestamp, NodeId)> = BTreeMap::new();
        for task in self.tasks_of_service(service).filter(|task| self.may_have_written(task)) {
            if let Some(node) = task.node.filter(|_| !record.service.data.contains_key(&task.slot)) {
                let last = newest.entry(task.slot).or_insert((task.created_at, node));
                *last = (*last).max((task.created_at, node));
            }
        }
        for (slot, (_, node)) in newest {
            self.set_data_owner(epoch, service, slot, node);
        }
    }

    pub(super) fn restore_slot(
        &mut self,
        stamp: EntryStamp,
        id: ServiceId,
        slot: u32,
        from: NodeId,
        to: NodeId,
    ) -> Result {
        self.existing_node(to)?;
        self.mark_service_written(id);
        let service = &mut self.tables.services.get_mut(&id).ok_or(ApplyError::NotFound("service"))?.service;
        if service.data_node(slot) != Some(from) {
            return Err(ApplyError::OwnerChanged);
        }
        let before = service.clone();
        Arc::make_mut(service).data.insert(slot, DataOwner { node: Some(to), epoch: stamp.index });
        Ok(StoreChange::Service { service: id, before: Some(before) })
    }

    /// Releases a slot and its volumes from node `from`, so that tasks start elsewhere without the data.
    pub(super) fn abandon_data(
        &mut self,
        stamp: EntryStamp,
        id: ServiceId,
        slot: u32,
        from: NodeId,
    ) -> Result {
        let spec = self.service(id).ok_or(ApplyError::NotFound("service"))?.spec.clone();
        let volumes = self.abandon_volumes(stamp.index, &spec, from);
        let record = self.tables.services.get_mut(&id);
        let service = &mut record.ok_or(ApplyError::NotFound("service"))?.service;
        if !volumes && service.data.get(&slot).and_then(|owner| owner.node) != Some(from) {
            return Err(ApplyError::OwnerChanged);
        }
        let before = service.clone();
        Arc::make_mut(service).data.insert(slot, DataOwner { node: None, epoch: stamp.index });
        Ok(StoreChange::Service { service: id, before: Some(before) })
    }
}
