//! Overlay networks: their replicated state, and the tables that are sent to nodes with tasks on them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use ipnet::{Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};

use crate::{ClusterId, NetworkId, ServiceId, SessionAffinity, TableVersion, Timestamp};

/// A network's replicated state. Only its address allocation changes after creation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    pub id: NetworkId,
    /// The network's unique index, from 1 to [`Network::MAX_NETWORK_NUMBER`]. It selects the default subnet.
    pub number: u16,
    pub version: u64,
    pub created_at: Timestamp,
    pub spec: NetworkSpec,
    pub subnet: Ipv4Net,
    /// The address that every node has on this network. It is never assigned to a task or service.
    pub gateway: Ipv4Addr,
    /// The position at which the search for a free address continues, so that freed addresses are reused late.
    pub next_address: Ipv4Addr,
    /// If set, each IPv4 address has a matching address in this subnet: see [`embed_in_ipv6`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6_subnet: Option<Ipv6Net>,
    /// The last release of each address, for as long as a node may have missed it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub releases: Arc<BTreeMap<Ipv4Addr, AddressRelease>>,
}

/// The end of a task's use of an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressRelease {
    pub service: ServiceId,
    pub at: Timestamp,
    /// The last time at which another service released the address.
    pub earlier_at: Option<Timestamp>,
}

impl AddressRelease {
    /// A node without [`crate::Node::outdated_since`] knows every release that is this much older than the log's end.
    pub const MAX_UNRECORDED_LAG: Duration = Duration::from_secs(10);
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkSpec {
    /// The name is unique among networks.
    pub name: String,
    pub labels: BTreeMap<String, String>,
    /// `None` selects a free part of [`Network::subnet_pool`].
    pub subnet: Option<Ipv4Net>,
    /// `None` selects the first address of the subnet.
    pub gateway: Option<Ipv4Addr>,
    /// `None` selects the largest MTU that the underlay network allows.
    pub mtu: Option<u16>,
    /// Whether the network has no route out of the cluster.
    pub internal: bool,
    /// Whether one-off tasks of `run` may join the network.
    pub attachable: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ipv6: bool,
    /// `None` selects [`Network::default_ipv6_subnet`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6_subnet: Option<Ipv6Net>,
    /// Whether the network's traffic between nodes is encrypted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypted: bool,
    /// How a Docker client described this network. Only the Docker API reads it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub docker_as_sent: String,
}

/// Uses `address` as the last 32 bits, so that IPv6 needs no separate allocation. The subnet must be a /96 or larger.
pub fn embed_in_ipv6(subnet: Ipv6Net, address: Ipv4Addr) -> Ipv6Addr {
    Ipv6Addr::from_bits(subnet.network().to_bits() | u128::from(address.to_bits()))
}

/// Reverses [`embed_in_ipv6`]. Returns `None` if no IPv4 address maps to `address`.
pub fn extract_ipv4(subnet: Ipv6Net, address: Ipv6Addr) -> Option<Ipv4Addr> {
    let [.., a, b, c, d] = address.octets();
    Some(Ipv4Addr::new(a, b, c, d)).filter(|it| embed_in_ipv6(subnet, *it) == address)
}

impl Network {
    pub const MAX_NETWORK_NUMBER: u16 = 4_095;
    /// The prefix length of automatically chosen subnets, which leaves 1,021 addresses for tasks and services.
    const DEFAULT_PREFIX_LEN: u8 = 22;

    /// Returns the range of automatically chosen subnets. Network i gets the i-th /22, if that is free.
    pub fn subnet_pool() -> Ipv4Net {
        Ipv4Net::new_assert(Ipv4Addr::new(10, 128, 0, 0), 10)
    }

    pub fn default_subnet(number: u16) -> Ipv4Net {
        let size = 1 << (32 - Self::DEFAULT_PREFIX_LEN);
        let start = Self::subnet_pool().network().to_bits() + u32::from(number) * size;
        Ipv4Net::new_assert(Ipv4Addr::from_bits(start), Self::DEFAULT_PREFIX_LEN)
    }

    /// Returns a unique local subnet (RFC 4193) from the cluster ID and a network's index (gateway network: 0).
    pub fn default_ipv6_subnet(cluster: ClusterId, number: u16) -> Ipv6Net {
        const UNIQUE_LOCAL_PREFIX: u128 = 0xfd << 120;
        const CLUSTER_BITS: u32 = 40;
        let global_id = cluster.as_u128() & ((1 << CLUSTER_BITS) - 1);
        Ipv6Net::new_assert(
            Ipv6Addr::from_bits(UNIQUE_LOCAL_PREFIX | global_id << 80 | u128::from(number) << 64),
            64,
        )
    }

    /// Returns how many tasks and services fit. A sixteenth of the addresses stays free to delay their reuse, because
    /// other nodes may still send to a freed address.
    pub fn address_capacity(&self) -> usize {
        let all = 1usize << (32 - self.subnet.prefix_len());
        all - 3 - all / 16
    }

    pub fn is_assignable(&self, address: Ipv4Addr) -> bool {
        let is_edge = address == self.subnet.network() || address == self.subnet.broadcast();
        self.subnet.contains(&address) && !is_edge && address != self.gateway
    }

    /// Returns when a service other than `service` last released the address.
    pub fn foreign_release(&self, address: Ipv4Addr, service: ServiceId) -> Option<Timestamp> {
        let last = self.releases.get(&address)?;
        if last.service == service { last.earlier_at } else { Some(last.at) }
    }

    /// Returns the next address, wrapping around at the end of the subnet.
    pub fn address_after(&self, address: Ipv4Addr) -> Ipv4Addr {
        if address >= self.subnet.broadcast() || !self.subnet.contains(&address) {
            self.subnet.network()
        } else {
            Ipv4Addr::from_bits(address.to_bits() + 1)
        }
    }
}

/// How other tasks on a network reach a service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum EndpointMode {
    /// The service has one virtual IP, which balances connections over its tasks.
    #[default]
    Vip,
    /// The service's name resolves to the addresses of its tasks.
    Dnsrr,
}

/// A fixed address that an operator configured for a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StaticAddress {
    pub ipv4: Ipv4Addr,
    /// Must be the address that [`embed_in_ipv6`] derives from `ipv4`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6: Option<Ipv6Addr>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskNetwork {
    pub address: Ipv4Addr,
    /// DNS names in addition to the service's name.
    pub aliases: BTreeSet<String>,
}

/// A network's settings, endpoints and services, as sent to the nodes that have tasks on it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkTable {
    pub name: String,
    /// The network's unique index in the cluster, from which its tunnel ID is derived.
    pub number: u16,
    pub subnet: Ipv4Net,
    pub gateway: Ipv4Addr,
    pub mtu: Option<u16>,
    pub internal: bool,
    /// The IPv6 subnet, or `None` if IPv6 is disabled.
    #[serde(default)]
    pub ipv6_subnet: Option<Ipv6Net>,
    /// Whether other nodes are reached only through encrypted tunnels.
    #[serde(default)]
    pub encrypted: bool,
    /// The endpoints of all tasks, including the tasks on this node.
    pub endpoints: BTreeMap<Ipv4Addr, Endpoint>,
    pub services: BTreeMap<ServiceId, NetworkService>,
}

/// The task that has an address on a network, and the task's node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    /// The index of the task's node. See [`crate::Node::index`].
    pub node: u16,
    pub service: ServiceId,
    /// The task's display name, e.g. `web.2`.
    pub name: String,
    /// The container's host name, which it may announce to its peers. Empty if unknown.
    #[serde(default)]
    pub hostname: String,
    /// The indexes of the cut-off nodes that know this address as another service's. Their tasks cannot connect to it.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub outdated_nodes: BTreeSet<u16>,
}

/// A service's names and addresses on one network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkService {
    pub name: String,
    pub aliases: BTreeSet<String>,
    /// The virtual IP. With `None`, the service's names resolve to its tasks' addresses.
    pub address: Option<Ipv4Addr>,
    /// The addresses of the tasks that get new connections.
    pub backends: BTreeSet<Ipv4Addr>,
    #[serde(default)]
    pub affinity: SessionAffinity,
    /// The address of the service's only replica. The service's names resolve to it instead of `address`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica_address: Option<Ipv4Addr>,
    /// Addresses that are reserved for the only replica but that no task has. They act as extra virtual IPs.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub extra_addresses: BTreeSet<Ipv4Addr>,
    /// The backends' TCP ports that get new connections only as a last resort. They are too short-lived to be stored.
    #[serde(skip)]
    pub avoided_ports: BTreeSet<SocketAddrV4>,
    /// The TCP ports whose new connections wait, because the task behind them is being replaced.
    #[serde(skip)]
    pub held_ports: BTreeSet<SocketAddrV4>,
}

impl NetworkService {
    /// The longest time for which a port is held.
    pub const MAX_HOLD_TIME: std::time::Duration = std::time::Duration::from_secs(15);

    /// The addresses at which connections are balanced over `backends`.
    pub fn virtual_ips(&self) -> impl Iterator<Item = Ipv4Addr> {
        self.address.into_iter().chain(self.extra_addresses.iter().copied())
    }
}

/// An update to the networks that a node's tasks are attached to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworksDelta {
    /// The version that the delta applies to. With `None`, the delta lists all of the node's networks.
    pub base: Option<TableVersion>,
    pub version: TableVersion,
    pub networks: BTreeMap<NetworkId, NetworkChange>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NetworkChange {
    /// Replaces the network's whole table.
    Full(Arc<NetworkTable>),
    /// Updates individual rows. `None` removes a row.
    Rows {
        endpoints: BTreeMap<Ipv4Addr, Option<Endpoint>>,
        services: BTreeMap<ServiceId, Option<NetworkService>>,
    },
    /// The node no longer has a task on the network.
    Left,
}

impl NetworkTable {
    pub fn apply_rows(
        &mut self,
        endpoints: BTreeMap<Ipv4Addr, Option<Endpoint>>,
        services: BTreeMap<ServiceId, Option<NetworkService>>,
    ) {
        merge_rows(&mut self.endpoints, endpoints);
        merge_rows(&mut self.services, services);
    }
}

pub fn merge_rows<K: Ord, V>(rows: &mut BTreeMap<K, V>, changes: BTreeMap<K, Option<V>>) {
    for (key, row) in changes {
        match row {
            Some(row) => rows.insert(key, row),
            None => rows.remove(&key),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocation_wraps_and_skips_the_reserved_addresses() {
        let subnet: Ipv4Net = "10.9.0.8/29".parse().unwrap();
        let network = Network {
            id: NetworkId::from_u128(1),
            number: 1,
            version: 1,
            created_at: Timestamp::ZERO,
            spec: NetworkSpec::default(),
            subnet,
            gateway: Ipv4Addr::new(10, 9, 0, 9),
            next_address: subnet.network(),
            releases: Arc::default(),
            ipv6_subnet: None,
        };
        let around =
            std::iter::successors(Some(subnet.network()), |it| Some(network.address_after(*it))).take(8);
        let given: Vec<_> = around.filter(|it| network.is_assignable(*it)).map(|it| it.octets()[3]).collect();
        assert_eq!(given, [10, 11, 12, 13, 14]);
        assert_eq!(network.address_capacity(), 5);
        assert_eq!(network.address_after(subnet.broadcast()), subnet.network());
    }

    #[test]
    fn every_number_has_a_subnet_of_the_pool() {
        assert_eq!(Network::default_subnet(1).to_string(), "10.128.4.0/22");
        let last = Network::default_subnet(Network::MAX_NETWORK_NUMBER);
        assert!(
            Network::subnet_pool().contains(&last) && last.broadcast() == Network::subnet_pool().broadcast()
        );
    }

    #[test]
    fn ipv6_addresses_are_derived_from_ipv4_addresses() {
        let subnet = Network::default_ipv6_subnet(ClusterId::from_u128(0x9912_3456_789a), 7);
        assert_eq!(subnet.to_string(), "fd12:3456:789a:7::/64");
        let address = Ipv4Addr::new(10, 128, 4, 2);
        assert_eq!(embed_in_ipv6(subnet, address).to_string(), "fd12:3456:789a:7::a80:402");
        assert_eq!(extract_ipv4(subnet, embed_in_ipv6(subnet, address)), Some(address));
        assert_eq!(extract_ipv4(subnet, "fd12:3456:789a:7::1:a80:402".parse().unwrap()), None);
    }
}
