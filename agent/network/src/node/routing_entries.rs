//! What the data path needs in the kernel besides nf_tables, as values: what is programmed and what is looked for later is
//! one list.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::{IpNet, Ipv6Net};
use swarm_model::in_ipv6;

use crate::netlink::address::{self, Address};
use crate::netlink::link::{self, Link, Setting};
use crate::netlink::neighbour::{self, Neighbour, TunnelEnd};
use crate::netlink::route::{self, Route, RouteTarget};
use crate::netlink::rule::{self, Rule};
use crate::netlink::{Batch, IpFamily, NetlinkError, Socket};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Entry {
    Device(Device),
    Address(Address),
    Neighbour(Neighbour),
    TunnelEnd(TunnelEnd),
    Route(Route),
    Rule(Rule),
}

/// A device that is up and forwards, packets to and from loopback addresses too.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Device {
    pub index: u32,
    pub path_filter: PathFilter,
}

/// Which source addresses a device takes packets from (`rp_filter`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u32)]
pub enum PathFilter {
    /// Those that are routed to the device.
    Strict = 1,
    /// Those that are routed at all.
    Loose = 2,
}

impl Device {
    fn set(self, batch: &mut Batch) {
        let settings = [
            (Setting::Forwarding, 1),
            (Setting::RpFilter, self.path_filter as u32),
            (Setting::RouteLocalnet, 1),
        ];
        link::configure(batch, self.index, &settings);
        link::set_up(batch, self.index, true);
    }

    /// Whether the kernel has it so.
    fn is(self, link: &Link) -> bool {
        link.index == self.index
            && link.up
            && link.setting(Setting::Forwarding) == Some(1)
            && link.setting(Setting::RpFilter) == Some(self.path_filter as u32)
            && link.setting(Setting::RouteLocalnet) == Some(1)
    }
}

impl Entry {
    /// Makes it so, whether it is there or not.
    pub fn set(&self, batch: &mut Batch) {
        match self {
            Self::Device(device) => device.set(batch),
            Self::Address(address) => address.add(batch),
            Self::Neighbour(neighbour) => neighbour.set(batch),
            Self::TunnelEnd(end) => end.set(batch),
            Self::Route(route) => route.replace(batch),
            Self::Rule(rule) => rule.add(batch),
        }
    }

    /// Removes it, whether it is there or not. Devices and their addresses go otherwise.
    pub fn delete(&self, batch: &mut Batch) {
        match self {
            Self::Device(_) | Self::Address(_) => {}
            Self::Neighbour(neighbour) => neighbour.delete(batch),
            Self::TunnelEnd(end) => end.delete(batch),
            Self::Route(route) => route.delete(batch),
            Self::Rule(rule) => rule.delete(batch),
        }
    }
}

impl Entry {
    /// What has to be there for IPv6 beside this, where every address follows from one of IPv4; `None`: nothing.
    pub fn in_ipv6(&self, subnet: Ipv6Net) -> Option<Self> {
        let address = |address| match address {
            IpAddr::V4(address) => in_ipv6(subnet, address).into(),
            IpAddr::V6(_) => address,
        };
        let net = |net: IpNet| match net.prefix_len() {
            0 => route::anywhere(IpFamily::V6),
            length => IpNet::new(address(net.addr()), 96 + length).expect("a length of IPv4 is 32 at most"),
        };
        Some(match *self {
            Self::Device(device) => Self::Route(route::to_loopback(device.index)),
            Self::Address(it) => Self::Address(Address { address: net(it.address), ..it }),
            Self::Neighbour(it) => Self::Neighbour(Neighbour { address: address(it.address), ..it }),
            Self::Route(it) => {
                let target = match it.target {
                    RouteTarget::Gateway(gateway, device) => RouteTarget::Gateway(address(gateway), device),
                    other @ (RouteTarget::Device(_) | RouteTarget::Local(_) | RouteTarget::Unreachable) => {
                        other
                    }
                };
                let (destination, source) = (net(it.destination), it.source.map(address));
                Self::Route(Route { destination, target, source, ..it })
            }
            Self::Rule(Rule::MarkedToTable { family: _, preference, mark, mask, table }) => {
                Self::Rule(Rule::MarkedToTable { family: IpFamily::V6, preference, mark, mask, table })
            }
            // The tunnel itself is IPv4's.
            Self::TunnelEnd(_) | Self::Rule(Rule::UdpForRootOnly { .. }) => return None,
        })
    }
}

/// Those of `wanted` that the kernel does not have, in their order.
pub fn missing(socket: &mut Socket, wanted: Vec<Entry>, links: &[Link]) -> Result<Vec<Entry>, NetlinkError> {
    let mut present = BTreeSet::new();
    present.extend(address::addresses(socket)?.into_iter().map(Entry::Address));
    present.extend(neighbour::neighbours(socket)?.into_iter().map(Entry::Neighbour));
    present.extend(neighbour::tunnel_ends(socket)?.into_iter().map(Entry::TunnelEnd));
    present
        .extend(route::routes(socket)?.into_iter().filter_map(route::ListedRoute::known).map(Entry::Route));
    present.extend(rule::own(socket)?.into_iter().map(Entry::Rule));
    let is_there = |entry: &Entry| match entry {
        Entry::Device(device) => links.iter().any(|link| device.is(link)),
        other => present.contains(other),
    };
    Ok(wanted.into_iter().filter(|entry| !is_there(entry)).collect())
}
