//! The routes, addresses, neighbours and rules of a node as values, so that one list both sets and checks them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::{IpNet, Ipv6Net};
use swarm_model::embed_in_ipv6;

use crate::netlink::address::{self, Address};
use crate::netlink::link::{self, Ipv4Setting, Link};
use crate::netlink::neighbour::{self, Neighbour, VxlanFdbEntry};
use crate::netlink::route::{self, Route, RouteTarget};
use crate::netlink::rule::{self, Rule};
use crate::netlink::{Batch, IpFamily, NetlinkError, Socket};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RoutingEntry {
    Interface(InterfaceSettings),
    Address(Address),
    Neighbour(Neighbour),
    VxlanFdb(VxlanFdbEntry),
    Route(Route),
    Rule(Rule),
}

/// The settings of an interface that is up and forwards packets, including those with loopback addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct InterfaceSettings {
    pub index: u32,
    pub path_filter: ReversePathFilter,
}

/// The reverse path filter mode (`rp_filter`) of an interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u32)]
pub enum ReversePathFilter {
    /// Accepts only source addresses that are routed through this interface.
    Strict = 1,
    /// Accepts source addresses that are routed through any interface.
    Loose = 2,
}

impl InterfaceSettings {
    fn set(self, batch: &mut Batch) {
        let settings = [
            (Ipv4Setting::Forwarding, 1),
            (Ipv4Setting::RpFilter, self.path_filter as u32),
            (Ipv4Setting::RouteLocalnet, 1),
        ];
        link::set_ipv4_settings(batch, self.index, &settings);
        link::set_up(batch, self.index, true);
    }

    /// Whether `link` is this interface and has these settings.
    pub fn is_applied_to(self, link: &Link) -> bool {
        link.index == self.index
            && link.up
            && link.setting(Ipv4Setting::Forwarding) == Some(1)
            && link.setting(Ipv4Setting::RpFilter) == Some(self.path_filter as u32)
            && link.setting(Ipv4Setting::RouteLocalnet) == Some(1)
    }
}

impl RoutingEntry {
    /// Adds a request to `batch` that creates or replaces this entry.
    pub fn set(&self, batch: &mut Batch) {
        match self {
            Self::Interface(interface) => interface.set(batch),
            Self::Address(address) => address.add(batch),
            Self::Neighbour(neighbour) => neighbour.set(batch),
            Self::VxlanFdb(end) => end.set(batch),
            Self::Route(route) => route.replace(batch),
            Self::Rule(rule) => rule.add(batch),
        }
    }

    /// Adds a request that deletes this entry if it exists. Interfaces and their addresses are deleted elsewhere.
    pub fn delete(&self, batch: &mut Batch) {
        match self {
            Self::Interface(_) | Self::Address(_) => {}
            Self::Neighbour(neighbour) => neighbour.delete(batch),
            Self::VxlanFdb(end) => end.delete(batch),
            Self::Route(route) => route.delete(batch),
            Self::Rule(rule) => rule.delete(batch),
        }
    }
}

impl RoutingEntry {
    /// Returns the IPv6 version of this IPv4 entry, or `None` if it needs none.
    pub fn ipv6_counterpart(&self, subnet: Ipv6Net) -> Option<Self> {
        let address = |address| match address {
            IpAddr::V4(address) => embed_in_ipv6(subnet, address).into(),
            IpAddr::V6(_) => address,
        };
        let net = |net: IpNet| match net.prefix_len() {
            0 => route::default_destination(IpFamily::V6),
            length => IpNet::new(address(net.addr()), 96 + length).expect("a length of IPv4 is 32 at most"),
        };
        Some(match *self {
            Self::Interface(interface) => Self::Route(route::loopback_route(interface.index)),
            Self::Address(it) => Self::Address(Address { address: net(it.address), ..it }),
            Self::Neighbour(it) => Self::Neighbour(Neighbour { address: address(it.address), ..it }),
            Self::Route(it) => {
                let target = match it.target {
                    RouteTarget::Gateway(gateway, interface) => {
                        RouteTarget::Gateway(address(gateway), interface)
                    }
                    other
                    @ (RouteTarget::Interface(_) | RouteTarget::Local(_) | RouteTarget::Unreachable) => other,
                };
                let (destination, source) = (net(it.destination), it.source.map(address));
                Self::Route(Route { destination, target, source, ..it })
            }
            Self::Rule(Rule::MarkedToTable { family: _, preference, mark, mask, table }) => {
                Self::Rule(Rule::MarkedToTable { family: IpFamily::V6, preference, mark, mask, table })
            }
            // The tunnel itself always runs over IPv4.
            Self::VxlanFdb(_) | Self::Rule(Rule::UdpForRootOnly { .. }) => return None,
        })
    }
}

/// Returns the `wanted` entries that the kernel lacks, in their original order.
pub fn missing_entries(
    socket: &mut Socket,
    wanted: Vec<RoutingEntry>,
    links: &[Link],
) -> Result<Vec<RoutingEntry>, NetlinkError> {
    let mut present = BTreeSet::new();
    present.extend(address::list_addresses(socket)?.into_iter().map(RoutingEntry::Address));
    present.extend(neighbour::list_neighbours(socket)?.into_iter().map(RoutingEntry::Neighbour));
    present.extend(neighbour::vxlan_fdb_entries(socket)?.into_iter().map(RoutingEntry::VxlanFdb));
    let routes = route::list_routes(socket)?.into_iter().filter_map(route::ListedRoute::into_route);
    present.extend(routes.map(RoutingEntry::Route));
    present.extend(rule::list_managed(socket)?.into_iter().map(RoutingEntry::Rule));
    let exists = |entry: &RoutingEntry| match entry {
        RoutingEntry::Interface(interface) => links.iter().any(|link| interface.is_applied_to(link)),
        other => present.contains(other),
    };
    Ok(wanted.into_iter().filter(|entry| !exists(entry)).collect())
}
