//! Actions on networks. Addresses are allocated when an entry is applied, because only then are the free ones known.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use ipnet::Ipv4Net;
use swarm_model::{
    DockerSettings, EndpointMode, Network, NetworkId, NodeId, Service, ServiceId, ServiceSpec,
};

use super::{ApplyError, EntryStamp, Result, StoreChange};
use crate::store::{Store, stack_of};

/// The first state format that reserves a stack's static addresses. All managers must allocate identically.
const ADDRESS_RESERVATION_FORMAT: u32 = 13;
/// The first state format in which a stack's network gets an automatic subnet of twice the default size.
const DOUBLE_SUBNET_FORMAT: u32 = 14;
/// The first state format in which a stopped container may request a static address that is in use.
const DEFERRED_ADDRESS_FORMAT: u32 = 14;

/// The size of an automatically chosen subnet, in blocks. Each network's numeric ID has one default block.
#[derive(Clone, Copy)]
enum SubnetSize {
    OneBlock,
    /// Two blocks fit the largest stack, with a task and a virtual IP per service, during an update of all services.
    TwoBlocks,
}

impl SubnetSize {
    /// Returns the subnet that starts at network `number`'s default block, or `None` if it would be misaligned.
    fn subnet_at(self, number: u16) -> Option<Ipv4Net> {
        let block = Network::default_subnet(number);
        match self {
            Self::OneBlock => Some(block),
            Self::TwoBlocks => block.supernet().filter(|subnet| subnet.network() == block.network()),
        }
    }
}

/// Returns the first subnet of the configured pools that overlaps none of the `used` ranges.
fn first_free_subnet(settings: &DockerSettings, mut used: Vec<Ipv4Net>) -> Option<Ipv4Net> {
    let prefix_len = u8::try_from(settings.subnet_size).ok()?;
    let size = 1u64 << 32u8.checked_sub(prefix_len)?;
    let bounds = |range: &Ipv4Net| [range.network(), range.broadcast()].map(|it| u64::from(it.to_bits()));
    used.sort_by_key(Ipv4Net::network);
    settings.subnet_pools.iter().find_map(|pool| {
        let [mut start, end] = bounds(pool);
        for [first, last] in used.iter().map(bounds) {
            if first < start + size && last >= start {
                start = (last + 1).next_multiple_of(size);
            }
        }
        let address = u32::try_from(start).ok().filter(|_| start <= end)?;
        Ipv4Net::new(address.into(), prefix_len).ok()
    })
}

impl Store {
    pub(super) fn set_docker_settings(&mut self, stamp: EntryStamp, settings: DockerSettings) -> Result {
        self.update_cluster(stamp, |cluster| cluster.docker_settings = settings)
    }

    pub(super) fn create_network(&mut self, stamp: EntryStamp, network: Network) -> Result {
        if self.tables.networks.contains_key(&network.id) {
            return Err(ApplyError::IdTaken("network"));
        }
        let name = &network.spec.name;
        if self.network_by_name(name).is_some() {
            return Err(ApplyError::NameTaken(name.clone()));
        }
        // A stack's network gets a larger subnet, because the stack can grow and the network cannot.
        let is_large =
            stack_of(&network.spec.labels).is_some() && self.state_format() >= DOUBLE_SUBNET_FORMAT;
        let large = is_large.then(|| self.free_network_number(&network, SubnetSize::TwoBlocks)).flatten();
        let (number, subnet) = large
            .or_else(|| self.free_network_number(&network, SubnetSize::OneBlock))
            .ok_or(ApplyError::NoSubnet)?;
        let first = Ipv4Addr::from_bits(subnet.network().to_bits() + 1);
        let cluster = self.cluster().ok_or(ApplyError::NoCluster)?.id;
        let ipv6_subnet =
            || network.spec.ipv6_subnet.unwrap_or(Network::default_ipv6_subnet(cluster, number));
        let network = Network {
            number,
            version: stamp.index,
            created_at: stamp.at,
            subnet,
            gateway: network.spec.gateway.unwrap_or(first),
            next_address: subnet.network(),
            ipv6_subnet: network.spec.ipv6.then(ipv6_subnet),
            ..network
        };
        self.tables.last_network_number.put(number.into());
        self.indexes.add_network(&network);
        self.tables.networks.put(Arc::new(network));
        Ok(StoreChange::Networks)
    }

    /// Returns the next unused numeric network ID, wrapping around, with its subnet. An automatically chosen subnet
    /// must not overlap any other.
    fn free_network_number(&self, network: &Network, size: SubnetSize) -> Option<(u16, Ipv4Net)> {
        let last = self.tables.last_network_number.get(&()).and_then(|last| u16::try_from(*last).ok());
        let last = last.unwrap_or_default().min(Network::MAX_NETWORK_NUMBER);
        let taken: BTreeSet<u16> = self.networks().map(|other| other.number).collect();
        let cluster = self.cluster()?;
        let pool = cluster.gateway_pool;
        let overlaps = |subnet: Ipv4Net| {
            let others = self.networks().map(|other| other.subnet).chain([pool]);
            let has_node = || self.nodes().any(|node| subnet.contains(&node.engine.data_address));
            others.into_iter().any(|other| other.contains(&subnet) || subnet.contains(&other))
                || self.state_format() >= 11 && has_node()
        };
        let overlaps_in_ipv6 = |number: u16| {
            let subnet = Network::default_ipv6_subnet(cluster.id, number);
            let mut others = self.networks().filter_map(|other| other.ipv6_subnet);
            others.any(|other| other.contains(&subnet) || subnet.contains(&other))
        };
        let spec = &network.spec;
        let settings = &cluster.docker_settings;
        let chosen = match spec.subnet {
            None if !settings.subnet_pools.is_empty() => {
                let nodes = self.nodes().map(|node| node.engine.data_address.into());
                let used = self.networks().map(|other| other.subnet).chain([pool]).chain(nodes);
                Some(first_free_subnet(settings, used.collect())?)
            }
            subnet => subnet,
        };
        let is_free = |(number, subnet): &(u16, Ipv4Net)| {
            !taken.contains(number)
                && (chosen.is_some() || !overlaps(*subnet))
                && (!spec.ipv6 || spec.ipv6_subnet.is_some() || !overlaps_in_ipv6(*number))
        };
        let numbers = (last + 1..=Network::MAX_NETWORK_NUMBER).chain(1..=last);
        numbers.filter_map(|number| Some((number, chosen.or_else(|| size.subnet_at(number))?))).find(is_free)
    }

    /// Removes a network. Services that used it only in an earlier revision also lose their address there.
    pub(super) fn remove_network(&mut self, id: NetworkId) -> Result {
        let network = self.network(id).ok_or(ApplyError::NotFound("network"))?.clone();
        let name = &network.spec.name;
        if self.services_on_network(name).next().is_some() || self.tasks_on_network(id).next().is_some() {
            return Err(ApplyError::InUse("network"));
        }
        let former: Vec<_> = self.indexes.services_using_network(name).collect();
        for service in former {
            self.set_replica_addresses(service, id, Vec::new());
            if let Some(record) = self.tables.services.get_mut(&service) {
                Arc::make_mut(&mut record.service).addresses.remove(&id);
            }
        }
        self.tables.networks.remove_row(&id);
        self.indexes.remove_network(&network);
        Ok(StoreChange::Networks)
    }

    /// Allocates a task's address in each network of `spec`. Also returns changes to lost tasks whose address it takes.
    pub(super) fn join_networks(
        &mut self,
        (service, slot): (ServiceId, u32),
        spec: &ServiceSpec,
        node: NodeId,
    ) -> Result<(BTreeMap<NetworkId, Ipv4Addr>, Vec<StoreChange>)> {
        self.reserve_replica_addresses(service);
        let chosen = |network: &Network| {
            let address = spec.task.container.chosen_addresses.get(&network.spec.name)?.ipv4;
            self.address_conflict(network, address, Some(service)).is_none().then_some(address)
        };
        let fixed = |network: &Network| {
            chosen(network).or_else(|| self.address_for_task((service, slot), spec, network, node))
        };
        let networks: Vec<_> = self.networks_of(spec).map(|network| (network.id, fixed(network))).collect();
        let (mut addresses, mut displaced) = (BTreeMap::new(), Vec::new());
        for (id, chosen) in networks {
            let address = match chosen {
                Some(address) => address,
                None => self.allocate_address(id)?,
            };
            displaced.extend(self.reclaim_address(id, address));
            addresses.insert(id, address);
        }
        Ok((addresses, displaced))
    }

    fn reclaim_address(&mut self, network: NetworkId, address: Ipv4Addr) -> Option<StoreChange> {
        let before = self.task_by_address(network, address)?.clone();
        self.indexes.release_network_address(network, &before);
        self.record_releases(&before);
        Arc::make_mut(self.tables.tasks.get_mut(&before.id)?).networks.remove(&network);
        Some(StoreChange::TaskUpdated(before))
    }

    /// Whether the static addresses of `spec` need to be available only once it is started.
    pub fn defers_static_addresses(&self, spec: &ServiceSpec) -> bool {
        spec.is_stopped_container() && self.state_format() >= DEFERRED_ADDRESS_FORMAT
    }

    /// Checks that the static addresses of `spec` are available to its tasks.
    pub(super) fn check_static_addresses(&self, service: ServiceId, spec: &ServiceSpec) -> Result<()> {
        for (name, chosen) in &spec.task.container.chosen_addresses {
            let network = self.network_by_name(name).ok_or(ApplyError::NotFound("network"))?;
            if !self.defers_static_addresses(spec)
                && self.address_conflict(network, chosen.ipv4, Some(service)).is_some()
            {
                return Err(ApplyError::AddressTaken(chosen.ipv4));
            }
        }
        Ok(())
    }

    /// Allocates the virtual IPs that a service needs for `spec` in addition to those in `held`.
    pub(super) fn allocate_virtual_ips(
        &mut self,
        spec: &ServiceSpec,
        held: &BTreeMap<NetworkId, Ipv4Addr>,
    ) -> Result<BTreeMap<NetworkId, Ipv4Addr>> {
        if spec.task.container.networks.keys().any(|name| self.network_by_name(name).is_none()) {
            return Err(ApplyError::NotFound("network"));
        }
        let is_missing = |id: &NetworkId| spec.endpoint_mode == EndpointMode::Vip && !held.contains_key(id);
        let missing: Vec<NetworkId> =
            self.networks_of(spec).map(|network| network.id).filter(is_missing).collect();
        missing.into_iter().map(|id| Ok((id, self.allocate_address(id)?))).collect()
    }

    /// Drops the addresses in networks that no stored revision uses. The others are kept for a rollback.
    pub(super) fn drop_unused_addresses(&self, service: &mut Service) {
        let named = service.revisions.values().flat_map(|spec| self.networks_of(spec));
        let named: BTreeSet<NetworkId> = named.map(|network| network.id).collect();
        service.addresses.retain(|network, _| named.contains(network));
        service.replica_addresses.retain(|network, _| named.contains(network));
    }

    /// Excludes the fixed addresses of `specs` from automatic allocation, before their services exist.
    pub fn reserve_addresses<'a>(&mut self, specs: impl Iterator<Item = &'a Arc<ServiceSpec>>) {
        if self.state_format() >= ADDRESS_RESERVATION_FORMAT {
            let fixed = specs.flat_map(|spec| &spec.task.container.chosen_addresses);
            self.indexes.reserved_addresses = fixed.map(|(name, it)| (name.clone(), it.ipv4)).collect();
        }
    }

    /// Allocates the next free address. The caller must add its holder to the indexes before allocating another.
    pub(super) fn allocate_address(&mut self, id: NetworkId) -> Result<Ipv4Addr> {
        let network = self.network(id).ok_or(ApplyError::NotFound("network"))?;
        let all = std::iter::successors(Some(network.next_address), |address| {
            Some(network.address_after(*address))
        });
        let name = &network.spec.name;
        let is_free = |it: &Ipv4Addr| {
            network.is_assignable(*it)
                && self.indexes.network_address_holder(id, *it).is_none()
                && self.indexes.services_requesting_address(name, *it).next().is_none()
        };
        let mut free = all.filter(is_free).take(self.free_address_count(network));
        let address = free.find(|it| !self.indexes.reserved_addresses.contains(&(name.clone(), *it)));
        let address = address.ok_or_else(|| ApplyError::NetworkFull(name.clone()))?;
        let next_address = network.address_after(address);
        if let Some(network) = self.tables.networks.get_mut(&id) {
            Arc::make_mut(network).next_address = next_address;
        }
        Ok(address)
    }
}
