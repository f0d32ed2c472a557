//! Secondary indexes: derived from the tables, never stored.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use imbl::{OrdMap, OrdSet};
use swarm_model::{
    FileId, FileKind, FileObject, HostPort, Network, NetworkId, Node, NodeId, PortMode, PortSpec, Service,
    ServiceId, Task, TaskId,
};

use super::tables::Tables;

/// The `services_by_volume` key for services with templated volume names. It is not a valid volume name.
pub(super) const PER_TASK_VOLUME_KEY: &str = "{{";

/// The secondary indexes of the store. Clones are cheap and independent.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Indexes {
    nodes_by_hostname: OrdSet<(String, NodeId)>,
    pub nodes_by_index: OrdMap<u16, NodeId>,
    /// The managers, including nodes that are being promoted or demoted.
    pub managers: OrdSet<NodeId>,
    pub services_by_name: OrdMap<String, ServiceId>,
    /// The service that publishes each ingress port. The scheduler tracks host-mode ports.
    pub services_by_port: OrdMap<HostPort, ServiceId>,
    /// Services by the hosts of their current routes.
    pub services_by_host: OrdMap<String, OrdSet<ServiceId>>,
    /// Services by the addresses of their current routes. Only an address with a standby route has two.
    pub services_by_route: OrdMap<String, OrdSet<ServiceId>>,
    /// Services by the service name and port that any of their revisions uses for forward authentication.
    pub auth_users: OrdMap<(String, u16), OrdSet<ServiceId>>,
    /// Services by the volumes that any of their revisions mounts.
    services_by_volume: OrdMap<String, OrdSet<ServiceId>>,
    /// Services by the networks that any of their revisions uses.
    services_by_network: OrdMap<String, OrdSet<ServiceId>>,
    /// Sidecar services by the name of their primary service in any revision.
    pub sidecars_by_primary: OrdMap<String, OrdSet<ServiceId>>,
    /// The names of the services in each placement group, according to their current specs.
    pub placement_groups: OrdMap<String, OrdSet<String>>,
    pub networks_by_name: OrdMap<String, NetworkId>,
    /// The owner of each address in each network: a service or an unfinished task.
    network_addresses: OrdMap<NetworkId, OrdMap<Ipv4Addr, AddressHolder>>,
    /// The service for whose only replica each address is reserved. See [`Service::replica_addresses`].
    replica_addresses: OrdMap<(NetworkId, Ipv4Addr), ServiceId>,
    /// The fixed task addresses that any revision of a service requests, with the network name.
    static_addresses: OrdSet<(String, Ipv4Addr, ServiceId)>,
    /// The fixed addresses of the stack deployment that is being applied, by network name. Empty between log entries.
    pub reserved_addresses: OrdSet<(String, Ipv4Addr)>,
    /// The slots and tasks of each service.
    pub tasks_by_service: OrdMap<ServiceId, OrdSet<(u32, TaskId)>>,
    pub tasks_by_node: OrdMap<NodeId, OrdSet<TaskId>>,
    /// Unfinished tasks by their gateway network address.
    pub tasks_by_address: OrdMap<Ipv4Addr, TaskId>,
    pub files_by_name: OrdMap<(FileKind, String), FileId>,
    /// The services that use each secret or config in any of their revisions.
    file_users: OrdSet<(FileKind, String, ServiceId)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) enum AddressHolder {
    Service,
    /// The address is reserved for the service's only replica, and no task has it.
    Replica(ServiceId),
    Task(TaskId),
}

pub(super) fn ingress_ports(ports: &[PortSpec]) -> impl Iterator<Item = HostPort> {
    ports
        .iter()
        .filter(|port| port.mode == PortMode::Ingress)
        .filter_map(|port| Some(HostPort { protocol: port.protocol, published: port.published? }))
}

impl Indexes {
    pub fn from_tables(tables: &Tables) -> Self {
        let mut indexes = Self::default();
        tables.nodes.values().for_each(|node| indexes.add_node(node));
        let services = tables.services.values().filter(|record| !record.removed);
        services.for_each(|record| indexes.add_service(&record.service));
        tables.tasks.values().for_each(|task| indexes.add_task(task));
        tables.files.values().for_each(|file| indexes.add_file(file));
        tables.networks.values().for_each(|network| indexes.add_network(network));
        indexes
    }

    pub fn add_node(&mut self, node: &Node) {
        self.nodes_by_hostname.insert((node.engine.hostname.clone(), node.id));
        self.nodes_by_index.insert(node.index, node.id);
        if node.is_manager() {
            self.managers.insert(node.id);
        }
    }

    /// Replaces `old` with `new`. Most node updates change no indexed field.
    pub fn replace_node(&mut self, old: &Node, new: &Node) {
        let indexed = |node: &Node| (node.index, node.spec.role, node.raft_id.is_some());
        if indexed(old) != indexed(new) || old.engine.hostname != new.engine.hostname {
            self.remove_node(old);
            self.add_node(new);
        }
    }

    pub fn remove_node(&mut self, node: &Node) {
        self.nodes_by_hostname.remove(&(node.engine.hostname.clone(), node.id));
        self.nodes_by_index.remove(&node.index);
        self.managers.remove(&node.id);
    }

    pub fn add_service(&mut self, service: &Service) {
        self.services_by_name.insert(service.spec.name.clone(), service.id);
        self.services_by_port.extend(ingress_ports(&service.ports).map(|port| (port, service.id)));
        self.file_users.extend(files_of(service));
        for route in &service.spec.routes {
            self.services_by_host.entry(route.host.clone()).or_default().insert(service.id);
            self.services_by_route.entry(route.address()).or_default().insert(service.id);
        }
        for auth in service.revisions.values().flat_map(|spec| spec.forward_auths()) {
            self.auth_users.entry((auth.service.clone(), auth.port)).or_default().insert(service.id);
        }
        for volume in volume_names(service) {
            self.services_by_volume.entry(volume.to_owned()).or_default().insert(service.id);
        }
        for network in network_names(service) {
            self.services_by_network.entry(network.to_owned()).or_default().insert(service.id);
        }
        for primary in primary_names(service) {
            self.sidecars_by_primary.entry(primary.to_owned()).or_default().insert(service.id);
        }
        if let Some(group) = placement_group(service) {
            self.placement_groups.entry(group.clone()).or_default().insert(service.spec.name.clone());
        }
        self.static_addresses.extend(static_addresses(service));
        self.allocate_addresses(&service.addresses, AddressHolder::Service);
        self.add_replica_addresses(service);
    }

    pub fn remove_service(&mut self, service: &Service) {
        self.services_by_name.remove(&service.spec.name);
        self.release_ports(service, &[]);
        for route in &service.spec.routes {
            remove_from(&mut self.services_by_host, route.host.clone(), &service.id);
            remove_from(&mut self.services_by_route, route.address(), &service.id);
        }
        for auth in service.revisions.values().flat_map(|spec| spec.forward_auths()) {
            remove_from(&mut self.auth_users, (auth.service.clone(), auth.port), &service.id);
        }
        for user in files_of(service) {
            self.file_users.remove(&user);
        }
        for volume in volume_names(service) {
            remove_from(&mut self.services_by_volume, volume.to_owned(), &service.id);
        }
        for network in network_names(service) {
            remove_from(&mut self.services_by_network, network.to_owned(), &service.id);
        }
        for primary in primary_names(service) {
            remove_from(&mut self.sidecars_by_primary, primary.to_owned(), &service.id);
        }
        if let Some(group) = placement_group(service) {
            remove_from(&mut self.placement_groups, group.clone(), &service.spec.name);
        }
        for chosen in static_addresses(service) {
            self.static_addresses.remove(&chosen);
        }
        self.release_addresses(&service.addresses, AddressHolder::Service);
        self.remove_replica_addresses(service);
    }

    pub fn add_replica_addresses(&mut self, service: &Service) {
        for (network, address) in replica_addresses(service) {
            self.replica_addresses.insert((network, address), service.id);
            let allocated = self.network_addresses.entry(network).or_default();
            allocated.entry(address).or_insert(AddressHolder::Replica(service.id));
        }
    }

    pub fn remove_replica_addresses(&mut self, service: &Service) {
        for (network, address) in replica_addresses(service) {
            self.replica_addresses.remove(&(network, address));
            self.release_addresses(&[(network, address)].into(), AddressHolder::Replica(service.id));
        }
    }

    /// Releases the service's ingress ports, except for `kept` and ports that now belong to another service.
    pub fn release_ports(&mut self, service: &Service, kept: &[PortSpec]) {
        let kept: BTreeSet<HostPort> = ingress_ports(kept).collect();
        for port in ingress_ports(&service.ports) {
            if !kept.contains(&port) && self.services_by_port.get(&port) == Some(&service.id) {
                self.services_by_port.remove(&port);
            }
        }
    }

    pub fn add_network(&mut self, network: &Network) {
        self.networks_by_name.insert(network.spec.name.clone(), network.id);
    }

    pub fn remove_network(&mut self, network: &Network) {
        self.networks_by_name.remove(&network.spec.name);
        self.network_addresses.remove(&network.id);
    }

    pub fn services_using_network(&self, network: &str) -> impl Iterator<Item = ServiceId> {
        self.services_by_network.get(network).into_iter().flatten().copied()
    }

    /// Returns the allocated addresses of a network with their owners, in ascending order.
    pub fn addresses_in(&self, network: NetworkId) -> impl Iterator<Item = (Ipv4Addr, AddressHolder)> {
        let addresses = self.network_addresses.get(&network).into_iter().flatten();
        addresses.map(|(address, holder)| (*address, *holder))
    }

    pub fn network_address_holder(&self, network: NetworkId, address: Ipv4Addr) -> Option<AddressHolder> {
        self.network_addresses.get(&network)?.get(&address).copied()
    }

    /// Returns the services that request `address` as a fixed task address.
    pub fn services_requesting_address(
        &self,
        network: &str,
        address: Ipv4Addr,
    ) -> impl Iterator<Item = ServiceId> {
        let all = |service| (network.to_owned(), address, ServiceId::from_u128(service));
        self.static_addresses.range(all(0)..=all(u128::MAX)).map(|(_, _, service)| *service)
    }

    /// Counts the network's addresses that are allocated or requested as fixed addresses.
    pub fn address_count(&self, id: NetworkId, network: &str) -> usize {
        let allocated = self.network_addresses.get(&id).map_or(0, OrdMap::len);
        if self.static_addresses.is_empty() {
            return allocated;
        }
        let all = |address, service| (network.to_owned(), address, ServiceId::from_u128(service));
        let range = all(Ipv4Addr::UNSPECIFIED, 0)..=all(Ipv4Addr::BROADCAST, u128::MAX);
        let mut unallocated: Vec<Ipv4Addr> =
            self.static_addresses.range(range).map(|(_, address, _)| *address).collect();
        unallocated.dedup();
        unallocated.retain(|address| self.network_address_holder(id, *address).is_none());
        allocated + unallocated.len()
    }

    fn allocate_addresses(&mut self, addresses: &BTreeMap<NetworkId, Ipv4Addr>, holder: AddressHolder) {
        for (network, address) in addresses {
            self.network_addresses.entry(*network).or_default().insert(*address, holder);
        }
    }

    fn release_addresses(&mut self, addresses: &BTreeMap<NetworkId, Ipv4Addr>, holder: AddressHolder) {
        for (network, address) in addresses {
            if let Some(allocated) = self.network_addresses.get_mut(network)
                && allocated.get(address) == Some(&holder)
            {
                match self.replica_addresses.get(&(*network, *address)) {
                    Some(service) => allocated.insert(*address, AddressHolder::Replica(*service)),
                    None => allocated.remove(address),
                };
                if allocated.is_empty() {
                    self.network_addresses.remove(network);
                }
            }
        }
    }

    pub fn add_file(&mut self, file: &FileObject) {
        self.files_by_name.insert((file.kind, file.name.clone()), file.id);
    }

    pub fn remove_file(&mut self, file: &FileObject) {
        self.files_by_name.remove(&(file.kind, file.name.clone()));
    }

    pub fn file_users(&self, kind: FileKind, name: &str) -> impl Iterator<Item = ServiceId> {
        let all = |service| (kind, name.to_owned(), ServiceId::from_u128(service));
        self.file_users.range(all(0)..=all(u128::MAX)).map(|(_, _, service)| *service)
    }

    pub fn services_using_volume(&self, volume: &str) -> impl Iterator<Item = ServiceId> {
        self.services_by_volume.get(volume).into_iter().flatten().copied()
    }

    pub fn add_task(&mut self, task: &Task) {
        self.tasks_by_service.entry(task.service).or_default().insert((task.slot, task.id));
        if let Some(node) = task.node {
            self.tasks_by_node.entry(node).or_default().insert(task.id);
        }
        if let (Some(address), None) = (task.address, &task.outcome) {
            self.tasks_by_address.insert(address, task.id);
            self.allocate_addresses(&task.networks, AddressHolder::Task(task.id));
        }
    }

    pub fn remove_task(&mut self, task: &Task) {
        remove_from(&mut self.tasks_by_service, task.service, &(task.slot, task.id));
        if let Some(node) = task.node {
            remove_from(&mut self.tasks_by_node, node, &task.id);
        }
        self.release_address(task);
    }

    pub fn release_network_address(&mut self, network: NetworkId, task: &Task) {
        let address = task.networks.get(&network).map(|address| (network, *address));
        self.release_addresses(&address.into_iter().collect(), AddressHolder::Task(task.id));
    }

    pub fn release_address(&mut self, task: &Task) {
        self.release_addresses(&task.networks, AddressHolder::Task(task.id));
        if let Some(address) = task.address
            && self.tasks_by_address.get(&address) == Some(&task.id)
        {
            self.tasks_by_address.remove(&address);
        }
    }

    pub fn nodes_with_hostname<'a>(&'a self, hostname: &str) -> impl Iterator<Item = NodeId> + use<'a> {
        let hostname = hostname.to_owned();
        self.nodes_by_hostname
            .range((hostname.clone(), NodeId::from_u128(0))..)
            .take_while(move |(name, _)| *name == hostname)
            .map(|(_, id)| *id)
    }

    pub fn tasks_of_service(&self, id: ServiceId) -> impl Iterator<Item = TaskId> {
        self.tasks_by_service.get(&id).into_iter().flatten().map(|(_, task)| *task)
    }

    pub fn tasks_of_slot(&self, id: ServiceId, slot: u32) -> impl Iterator<Item = TaskId> {
        let all = (slot, TaskId::from_u128(0))..=(slot, TaskId::from_u128(u128::MAX));
        let tasks = self.tasks_by_service.get(&id).into_iter();
        tasks.flat_map(move |tasks| tasks.range(all.clone())).map(|(_, task)| *task)
    }
}

fn files_of(service: &Service) -> impl Iterator<Item = (FileKind, String, ServiceId)> {
    let files = service.revisions.values().flat_map(|spec| &spec.task.container.files);
    let of_routes =
        service.revisions.values().flat_map(|spec| spec.route_secrets()).map(|name| (FileKind::Secret, name));
    let files = files.map(|usage| (usage.file.kind, &usage.file.name));
    files.chain(of_routes).map(|(kind, name)| (kind, name.clone(), service.id))
}

fn replica_addresses(service: &Service) -> impl Iterator<Item = (NetworkId, Ipv4Addr)> {
    service.replica_addresses.iter().flat_map(|(network, all)| all.iter().map(|address| (*network, *address)))
}

fn static_addresses(service: &Service) -> impl Iterator<Item = (String, Ipv4Addr, ServiceId)> {
    let chosen = service.revisions.values().flat_map(|spec| &spec.task.container.chosen_addresses);
    chosen.map(|(network, address)| (network.clone(), address.ipv4, service.id))
}

fn network_names(service: &Service) -> impl Iterator<Item = &String> {
    service.revisions.values().flat_map(|spec| spec.task.container.networks.keys())
}

fn placement_group(service: &Service) -> Option<&String> {
    service.spec.task.placement.group.as_ref().filter(|_| !service.spec.mode.is_global())
}

fn primary_names(service: &Service) -> impl Iterator<Item = &str> {
    service.revisions.values().filter_map(|spec| spec.primary_service())
}

fn volume_names(service: &Service) -> impl Iterator<Item = &str> {
    let containers = || service.revisions.values().map(|spec| &spec.task.container);
    let per_task = containers().flat_map(|it| it.templated_volumes()).next().map(|_| PER_TASK_VOLUME_KEY);
    containers().flat_map(|it| it.volumes()).chain(per_task)
}

fn remove_from<K: Ord + Clone, T: Ord + Clone>(index: &mut OrdMap<K, OrdSet<T>>, key: K, member: &T) {
    if let Some(members) = index.get_mut(&key) {
        members.remove(member);
        if members.is_empty() {
            index.remove(&key);
        }
    }
}
