//! Lookups of networks and of the addresses allocated in them.

use std::net::Ipv4Addr;
use std::sync::Arc;

use swarm_model::{Network, NetworkId, Service, ServiceId, ServiceSpec, Task};

use super::Store;
use super::indexes::AddressHolder;

pub enum AddressConflict<'a> {
    /// The address is the virtual IP of a service.
    Service,
    Task(&'a Arc<Task>),
    /// The address is reserved for the only replica of this service.
    Replica(&'a Arc<Service>),
    /// This service requests the same fixed address.
    RequestedBy(&'a Arc<Service>),
}

impl Store {
    pub fn network(&self, id: NetworkId) -> Option<&Arc<Network>> {
        self.tables.networks.get(&id)
    }

    pub fn network_by_name(&self, name: &str) -> Option<&Arc<Network>> {
        self.network(*self.indexes.networks_by_name.get(name)?)
    }

    pub fn networks(&self) -> impl ExactSizeIterator<Item = &Arc<Network>> {
        self.tables.networks.values()
    }

    pub fn networks_of(&self, spec: &ServiceSpec) -> impl Iterator<Item = &Arc<Network>> {
        spec.task.container.networks.keys().filter_map(|name| self.network_by_name(name))
    }

    /// Returns the services that use a network, or that an automatic rollback may attach to it again.
    pub fn services_on_network(&self, network: &str) -> impl Iterator<Item = &Arc<Service>> {
        let services = self.indexes.services_using_network(network).filter_map(|id| self.service(id));
        services.filter(move |service| {
            service.active_specs().any(|spec| spec.task.container.networks.contains_key(network))
        })
    }

    /// Returns the unfinished tasks on a network, with their addresses.
    pub fn tasks_on_network(&self, id: NetworkId) -> impl Iterator<Item = (Ipv4Addr, &Arc<Task>)> {
        self.indexes.addresses_in(id).filter_map(|(address, holder)| match holder {
            AddressHolder::Service | AddressHolder::Replica(_) => None,
            AddressHolder::Task(task) => Some((address, self.task(task)?)),
        })
    }

    pub fn task_by_address(&self, network: NetworkId, address: Ipv4Addr) -> Option<&Arc<Task>> {
        match self.indexes.network_address_holder(network, address)? {
            AddressHolder::Service | AddressHolder::Replica(_) => None,
            AddressHolder::Task(task) => self.task(task),
        }
    }

    pub fn is_address_taken(&self, network: NetworkId, address: Ipv4Addr) -> bool {
        self.indexes.network_address_holder(network, address).is_some()
    }

    pub fn free_address_count(&self, network: &Network) -> usize {
        network.address_capacity().saturating_sub(self.indexes.address_count(network.id, &network.spec.name))
    }

    /// Returns what else uses or requests a static address, if anything. Other services' old revisions are ignored.
    pub fn address_conflict(
        &self,
        network: &Network,
        address: Ipv4Addr,
        service: Option<ServiceId>,
    ) -> Option<AddressConflict<'_>> {
        let name = &network.spec.name;
        let requests_address = |other: &&Arc<Service>| {
            let mut chosen =
                other.active_specs().filter_map(|spec| spec.task.container.chosen_addresses.get(name));
            chosen.any(|it| it.ipv4 == address)
        };
        match self.indexes.network_address_holder(network.id, address) {
            Some(AddressHolder::Service) => return Some(AddressConflict::Service),
            Some(AddressHolder::Task(task)) => {
                if let Some(task) = self.task(task).filter(|task| Some(task.service) != service) {
                    return Some(AddressConflict::Task(task));
                }
            }
            Some(AddressHolder::Replica(owner)) if Some(owner) != service => {
                return self.service(owner).map(AddressConflict::Replica);
            }
            Some(AddressHolder::Replica(_)) | None => {}
        }
        let others =
            self.indexes.services_requesting_address(name, address).filter(|other| Some(*other) != service);
        let requester = others.filter_map(|other| self.service(other)).find(requests_address);
        requester.map(AddressConflict::RequestedBy)
    }
}
