//! Maintains [`Service::replica_addresses`].
//!
//! A task gets the reserved address when it is placed or ordered to run, if the previous task has finished. Otherwise
//! it keeps an ordinary address, which becomes the reserved address. No task waits for an address, and no two tasks
//! share one.

use std::net::Ipv4Addr;
use std::sync::Arc;

use swarm_model::{
    DesiredState, Network, NetworkId, NodeId, SINGLE_REPLICA_SLOT, Service, ServiceId, ServiceSpec, Task,
    TaskId,
};

use crate::store::Store;
use crate::store::identity::{SLOT_IDENTITY_FORMAT, is_lost};

/// The most addresses that a single-replica service keeps per network. Moving to another node may add one.
const MAX_RESERVED_ADDRESSES: usize = 8;
/// A replica's former addresses are released once less than 1/N of the network's addresses is free.
const FREE_ADDRESS_DIVISOR: usize = 4;

impl Store {
    pub(super) fn reserve_replica_addresses(&mut self, id: ServiceId) {
        let Some(service) = self.service(id).filter(|_| self.state_format() >= SLOT_IDENTITY_FORMAT).cloned()
        else {
            return;
        };
        if !service.spec.keeps_address() && service.replica_addresses.is_empty() {
            return;
        }
        let chosen = &service.spec.task.container.chosen_addresses;
        let is_wanted =
            |network: &Network| service.spec.keeps_address() && !chosen.contains_key(&network.spec.name);
        let mut networks: Vec<_> = self.networks_of(&service.spec).cloned().collect();
        networks.retain(|network| is_wanted(network) || service.replica_addresses.contains_key(&network.id));
        for network in networks {
            let mut addresses = service.replica_addresses.get(&network.id).cloned().unwrap_or_default();
            let fixed = chosen.get(&network.spec.name).map(|it| it.ipv4);
            let current =
                is_wanted(&network).then(|| self.current_replica_address(&service, &network)).flatten();
            addresses.retain(|address| ![fixed, current].contains(&Some(*address)));
            addresses.extend(current);
            let is_scarce =
                self.free_address_count(&network) * FREE_ADDRESS_DIVISOR < network.address_capacity();
            let limit = if is_scarce { usize::from(is_wanted(&network)) } else { MAX_RESERVED_ADDRESSES };
            addresses.drain(..addresses.len().saturating_sub(limit));
            self.set_replica_addresses(id, network.id, addresses);
        }
    }

    /// Returns the address to reserve for the service's only replica: its running task's, or else a first one.
    fn current_replica_address(&mut self, service: &Service, network: &Network) -> Option<Ipv4Addr> {
        let name = &network.spec.name;
        let address = |task: &Arc<Task>| {
            let address = *task.networks.get(&network.id)?;
            let is_static = self.indexes.services_requesting_address(name, address).next().is_some()
                || self.indexes.reserved_addresses.contains(&(name.clone(), address));
            (!is_static).then_some(address)
        };
        let last = self.last_task(service.id, SINGLE_REPLICA_SLOT);
        let running =
            last.filter(|task| task.is_live() && task.desired == DesiredState::Running).and_then(address);
        if running.is_some() || service.replica_addresses.contains_key(&network.id) {
            return running;
        }
        let is_own = |task: &Arc<Task>, address: Ipv4Addr| match self
            .indexes
            .network_address_holder(network.id, address)
        {
            Some(_) => self.task_by_address(network.id, address).is_some_and(|holder| holder.id == task.id),
            None => !is_lost(task) && self.free_address_count(network) > 0,
        };
        let former = last.and_then(|task| address(task).filter(|address| is_own(task, *address)));
        former.or_else(|| self.allocate_address(network.id).ok())
    }

    pub(super) fn set_replica_addresses(
        &mut self,
        id: ServiceId,
        network: NetworkId,
        addresses: Vec<Ipv4Addr>,
    ) {
        let differs = |service: &Arc<Service>| {
            service.replica_addresses.get(&network).map_or(&[][..], Vec::as_slice) != addresses
        };
        if !self.service(id).is_some_and(differs) {
            return;
        }
        let Some(record) = self.tables.services.get_mut(&id) else { return };
        let service = Arc::make_mut(&mut record.service);
        self.indexes.remove_replica_addresses(service);
        if addresses.is_empty() {
            service.replica_addresses.remove(&network);
        } else {
            service.replica_addresses.insert(network, addresses);
        }
        self.indexes.add_replica_addresses(service);
    }

    pub(super) fn address_for_task(
        &self,
        (service, slot): (ServiceId, u32),
        spec: &ServiceSpec,
        network: &Network,
        node: NodeId,
    ) -> Option<Ipv4Addr> {
        let is_static = spec.task.container.chosen_addresses.contains_key(&network.spec.name);
        let service = self.service(service).filter(|_| slot == SINGLE_REPLICA_SLOT && !is_static)?;
        self.reusable_address(service, network.id, Some(node))
    }

    /// Gives a task that has not started its replica's reserved addresses, which were in use when it was placed.
    pub(super) fn assign_reserved_addresses(&mut self, id: TaskId) {
        let Some(task) = self.task(id).filter(|task| task.outcome.is_none()).cloned() else { return };
        let spec = self.service(task.service).and_then(|service| service.revisions.get(&task.revision));
        let (Some(spec), Some(node)) = (spec, task.node) else { return };
        let reserved = self.networks_of(spec).filter_map(|network| {
            Some((network.id, self.address_for_task((task.service, task.slot), spec, network, node)?))
        });
        let mut changed = Task::clone(&task);
        changed.networks.extend(reserved);
        if changed.networks != task.networks {
            self.indexes.release_address(&task);
            self.record_releases(&task);
            self.put_task(Arc::new(changed));
        }
        self.reserve_replica_addresses(task.service);
    }

    /// Releases a lost task's addresses if its record is gone, or if the network has no address for its replacement.
    pub(super) fn release_lost_addresses(&mut self, task: &Task) {
        let Some(service) = self.service(task.service).filter(|_| is_lost(task)).cloned() else { return };
        let is_forgotten = self.task(task.id).is_none();
        let is_absent = task.node.and_then(|node| self.node(node)).is_none_or(|node| node.downtime.is_some());
        for (id, reserved) in &service.replica_addresses {
            let is_full = self.network(*id).is_some_and(|network| self.free_address_count(network) == 0);
            let is_next = reserved.last() == task.networks.get(id);
            if is_next && is_absent && (is_forgotten || is_full) {
                self.set_replica_addresses(service.id, *id, Vec::new());
            }
        }
    }
}
