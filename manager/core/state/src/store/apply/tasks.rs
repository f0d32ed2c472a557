//! Applies the actions that create, place, update and remove tasks.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use swarm_model::{
    DesiredState, GenericDemand, GenericSupply, NamedResources, NodeId, Outcome, PortSpec, ServiceSpec, Task,
    TaskId,
};

use super::{ApplyError, EntryStamp, Result, StoreChange};
use crate::store::{NewTask, Store, addresses};

impl Store {
    pub(super) fn create_task(&mut self, stamp: EntryStamp, new: NewTask) -> Result {
        let service = self.service(new.service).ok_or(ApplyError::NotFound("service"))?;
        let spec = service.revisions.get(&new.revision).ok_or(ApplyError::NotFound("revision"))?.clone();
        let hostname = self.slot_hostname(service, new.slot, new.revision);
        if self.tables.tasks.contains_key(&new.id) {
            return Err(ApplyError::IdTaken("task"));
        }
        if let Some(location) = new.place {
            self.check_volume_owner(&spec, location.0)?;
            self.claim_address(location)?;
        }
        let id = new.id;
        let named_resources =
            new.place.map(|(node, _)| self.pick_resource_names(&spec, node)).unwrap_or_default();
        let joined = new.place.map(|(node, _)| self.join_networks((new.service, new.slot), &spec, node));
        let (networks, displaced) = joined.transpose()?.unwrap_or_default();
        let network_of = new.place.and_then(|(node, _)| self.primary_task_on(&spec, new.slot, node));
        let host_ports = new.place.map(|(node, _)| self.pick_host_ports(&spec, id, node)).unwrap_or_default();
        self.put_task(Arc::new(Task {
            id,
            service: new.service,
            slot: new.slot,
            revision: new.revision,
            version: stamp.index,
            created_at: stamp.at,
            desired_since: stamp.at,
            desired: new.desired,
            node: new.place.map(|(node, _)| node),
            address: new.place.map(|(_, address)| address),
            not_before: new.not_before,
            restarts: new.restarts,
            lease_revoked: false,
            outcome: None,
            named_resources,
            networks,
            network_of,
            inherited_ports: new.inherited_ports,
            expected_ports: new.expected_ports,
            host_ports,
            hostname,
        }));
        if let Some((node, _)) = new.place {
            self.reserve_replica_addresses(new.service);
            self.set_data_owner(stamp.index, new.service, new.slot, node);
            self.assign_volumes(stamp.index, &spec, node);
        }
        Ok(combine_changes(displaced, StoreChange::TaskCreated(id)))
    }

    fn primary_task_on(&self, spec: &ServiceSpec, slot: u32, node: NodeId) -> Option<TaskId> {
        self.primary_task(spec, slot).filter(|primary| primary.node == Some(node)).map(|primary| primary.id)
    }

    /// Checks that the address is free and in the node's subnet, and makes the next allocation start after it.
    fn claim_address(&mut self, (node, address): (NodeId, Ipv4Addr)) -> Result<()> {
        let pool = self.cluster().ok_or(ApplyError::NoCluster)?.gateway_pool;
        let node = self.tables.nodes.get_mut(&node).ok_or(ApplyError::NotFound("node"))?;
        let offset = addresses::offset_in_block(pool, node.index, address).ok_or(ApplyError::BadAddress)?;
        if self.indexes.tasks_by_address.contains_key(&address) {
            return Err(ApplyError::BadAddress);
        }
        let node = Arc::make_mut(node);
        node.next_address = addresses::next_offset(offset);
        Ok(())
    }

    /// Picks the named generic resources (e.g. GPU IDs) for a task. If the node has fewer free names than at scheduling
    /// time, the task gets those that are left; the leader detects the shortfall and replaces the task.
    fn pick_resource_names(&self, spec: &ServiceSpec, node: NodeId) -> NamedResources {
        let Some(engine) = self.node(node).map(|node| &node.engine) else { return NamedResources::new() };
        let free = |(kind, demand): (&String, &GenericDemand)| {
            let GenericSupply::Names(names) = engine.generic_resources.get(kind)? else { return None };
            let unfinished = self.tasks_on_node(node).filter(|task| task.outcome.is_none());
            let taken: BTreeSet<&String> =
                unfinished.filter_map(|task| task.named_resources.get(kind)).flatten().collect();
            let free = names.iter().filter(|name| !taken.contains(name));
            Some((
                kind.clone(),
                free.take(usize::try_from(demand.0).unwrap_or(usize::MAX)).cloned().collect(),
            ))
        };
        spec.task.container.generic_resources.iter().filter_map(free).collect()
    }

    /// Picks a port of the node for each host-mode port without a number. The search starts at a port that depends on
    /// the task's ID, so that clients of a stopped task rarely reach its successor by accident.
    fn pick_host_ports(&self, spec: &ServiceSpec, task: TaskId, node: NodeId) -> Vec<u16> {
        let count = spec.ports.iter().filter(|port| port.is_chosen_per_task()).count();
        if count == 0 || !spec.task.container.has_gateway() {
            return Vec::new();
        }
        let unfinished = self.tasks_on_node(node).filter(|task| task.outcome.is_none());
        let of_tasks = unfinished.flat_map(|task| task.host_ports.iter().copied());
        let of_services = self.services().flat_map(|service| &service.ports).filter_map(|it| it.published);
        let health_port = self.cluster().map(|cluster| cluster.health_port);
        let taken: BTreeSet<u16> = of_tasks.chain(of_services).chain(health_port).collect();
        let (first, last) = PortSpec::PER_TASK_RANGE.into_inner();
        let start = first + (task.as_u128() % u128::from(last - first)) as u16;
        let overflow = *PortSpec::AUTOMATIC_RANGE.end() + 1..first;
        let candidates = (start..=last).chain(first..start).chain(overflow);
        candidates.filter(|port| !taken.contains(port)).take(count).collect()
    }

    pub(super) fn put_task(&mut self, task: Arc<Task>) {
        self.indexes.add_task(&task);
        self.tables.tasks.put(task);
    }

    pub(super) fn place_task(&mut self, stamp: EntryStamp, id: TaskId, place: (NodeId, Ipv4Addr)) -> Result {
        let before = self.tables.tasks.get(&id).ok_or(ApplyError::NotFound("task"))?.clone();
        if before.node.is_some() || !before.is_live() {
            return Err(ApplyError::NotPlaceable);
        }
        let record = self.tables.services.get(&before.service).ok_or(ApplyError::NotFound("service"))?;
        let spec = record.service.revisions.get(&before.revision).unwrap_or(&record.service.spec).clone();
        self.check_volume_owner(&spec, place.0)?;
        self.claim_address(place)?;
        let (node, address) = place;
        let named_resources = self.pick_resource_names(&spec, node);
        let (networks, displaced) = self.join_networks((before.service, before.slot), &spec, node)?;
        let network_of = self.primary_task_on(&spec, before.slot, node);
        let host_ports = self.pick_host_ports(&spec, id, node);
        self.put_task(Arc::new(Task {
            host_ports,
            named_resources,
            networks,
            network_of,
            node: Some(node),
            address: Some(address),
            version: stamp.index,
            ..(*before).clone()
        }));
        self.reserve_replica_addresses(before.service);
        self.set_data_owner(stamp.index, before.service, before.slot, node);
        self.assign_volumes(stamp.index, &spec, node);
        Ok(combine_changes(displaced, StoreChange::TaskUpdated(before)))
    }

    pub(super) fn set_desired(&mut self, stamp: EntryStamp, id: TaskId, desired: DesiredState) -> Result {
        let task = self.tables.tasks.get_mut(&id).ok_or(ApplyError::NotFound("task"))?;
        if desired <= task.desired {
            return Err(ApplyError::WouldRegress);
        }
        let before = task.clone();
        let changed = Arc::make_mut(task);
        changed.desired = desired;
        changed.desired_since = stamp.at;
        changed.version = stamp.index;
        if desired == DesiredState::Running {
            self.assign_reserved_addresses(id);
        }
        Ok(StoreChange::TaskUpdated(before))
    }

    /// Marks the tasks as stopped before the service's last change, which makes the orchestrator start their slots.
    pub(super) fn start_exited(&mut self, stamp: EntryStamp, service: swarm_model::ServiceId) -> Result {
        let record = self.tables.services.get_mut(&service).ok_or(ApplyError::NotFound("service"))?;
        Arc::make_mut(&mut record.service).updated_at = stamp.at;
        let exited = self
            .tasks_of_service(service)
            .filter(|it| it.outcome.is_some() && it.desired < DesiredState::Shutdown);
        let mut changes = vec![StoreChange::Lifecycle(service)];
        for (id, at) in exited.map(|it| (it.id, it.desired_since)).collect::<Vec<_>>() {
            changes.push(self.set_desired(EntryStamp { at, ..stamp }, id, DesiredState::Shutdown)?);
        }
        Ok(StoreChange::Several(changes))
    }

    pub(super) fn set_unleased(&mut self, stamp: EntryStamp, id: TaskId, unleased: bool) -> Result {
        let task = self.tables.tasks.get_mut(&id).ok_or(ApplyError::NotFound("task"))?;
        if task.outcome.is_some() || task.lease_revoked == unleased {
            return Err(ApplyError::WouldRegress);
        }
        let before = task.clone();
        let changed = Arc::make_mut(task);
        changed.lease_revoked = unleased;
        changed.version = stamp.index;
        Ok(StoreChange::TaskUpdated(before))
    }

    pub(super) fn finish_task(&mut self, stamp: EntryStamp, id: TaskId, outcome: Outcome) -> Result {
        let task = self.tables.tasks.get_mut(&id).ok_or(ApplyError::NotFound("task"))?;
        if task.outcome.is_some() || !outcome.state.is_final() {
            return Err(ApplyError::WouldRegress);
        }
        let before = task.clone();
        let changed = Arc::make_mut(task);
        changed.outcome = Some(outcome);
        changed.version = stamp.index;
        let ended = Arc::clone(task);
        self.indexes.release_address(&before);
        self.record_releases(&before);
        self.release_lost_addresses(&ended);
        if ended.outcome.as_ref().is_some_and(|end| end.state == swarm_model::TaskState::Complete) {
            self.record_kinds(ended.service);
        }
        self.mark_written_if_started(id);
        Ok(combine_changes(
            self.release_unwritten(stamp.index, ended.service),
            StoreChange::TaskUpdated(before),
        ))
    }

    pub(super) fn forget_task(&mut self, id: TaskId) -> Result {
        self.mark_written_if_started(id);
        let task = self.tables.tasks.remove_row(&id).ok_or(ApplyError::NotFound("task"))?;
        self.indexes.remove_task(&task);
        self.record_releases(&task);
        self.release_lost_addresses(&task);
        Ok(StoreChange::TaskForgotten(task))
    }
}

pub(super) fn combine_changes(mut changes: Vec<StoreChange>, last: StoreChange) -> StoreChange {
    if changes.is_empty() {
        return last;
    }
    changes.push(last);
    StoreChange::Several(changes)
}

#[cfg(test)]
mod tests {
    use swarm_model::{Cluster, PortMode, Service, ServiceId, Timestamp};

    use super::*;
    use crate::store::{Action, Payload};
    use swarm_fixtures::{cluster, ingress_port, node, spec};

    #[test]
    fn tasks_on_one_node_get_different_free_host_ports() {
        let automatic = PortSpec { mode: PortMode::Host, published: None, ..ingress_port(80) };
        let first = *PortSpec::PER_TASK_RANGE.start();
        let ports = vec![automatic.clone(), ingress_port(first + 2), automatic];
        let node = node(1);
        let service = Service {
            id: ServiceId::from_u128(1),
            version: 0,
            created_at: Timestamp::ZERO,
            updated_at: Timestamp::ZERO,
            spec: Arc::new(ServiceSpec { ports: ports.clone(), ..spec("web") }),
            revision: 1,
            revisions: [].into(),
            ports: ports.clone(),
            update: None,
            data: [].into(),
            addresses: [].into(),
            replica_addresses: [].into(),
            kind: None,
            replaced_spec: None,
            overwritten_job_spec: None,
            is_unwritten: false,
            sleep_state: None,
            suspension: None,
        };
        let task = |slot: u16| {
            let offset = Cluster::FIRST_TASK_OFFSET + slot;
            Action::CreateTask(NewTask {
                id: TaskId::from_u128(slot.into()),
                service: service.id,
                slot: slot.into(),
                revision: 1,
                desired: DesiredState::Running,
                place: Some((
                    node.id,
                    addresses::address_in_block(cluster().gateway_pool, node.index, offset),
                )),
                not_before: None,
                restarts: 0,
                inherited_ports: [].into(),
                expected_ports: [].into(),
            })
        };
        let actions = vec![
            Action::CreateCluster(Box::new(cluster())),
            Action::CreateNode(Box::new(node.clone())),
            Action::CreateService(Box::new(service.clone())),
            task(1),
            task(2),
        ];
        let mut store = Store::default();
        assert_eq!(store.apply(1, Payload { at: Timestamp::from_micros(1), by: None, actions }).errors, []);
        let published = store.tasks().flat_map(|task| task.with_host_ports(&ports));
        let offsets: Vec<u16> = published.map(|port| port.published.unwrap() - first).collect();
        assert_eq!(offsets, [1, 2, 3, 4, 2, 5]);
    }
}
