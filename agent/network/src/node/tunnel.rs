//! The VXLAN interface to the other nodes, and its routes.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};

use super::netns_pool::node_end_settings;
use super::routing_entries::{InterfaceSettings, ReversePathFilter, RoutingEntry};
use super::ruleset::{DataPathParams, TUNNEL_INTERFACE};
use crate::address_plan::{MARK_MASK, RETURN_MARK_FLAG, index_of_mac, return_mark, tunnel_mac};
use crate::netlink::address::Address;
use crate::netlink::link::{self, Vxlan};
use crate::netlink::neighbour::{self, Neighbour, VxlanFdbEntry};
use crate::netlink::route::{MAIN_TABLE, Route, RouteTarget, SWARM_PROTOCOL};
use crate::netlink::rule::{self, Rule};
use crate::netlink::{Batch, IpFamily, NetlinkError, Socket};

/// The routing table for replies that must return through another node.
const RETURN_TABLE: u32 = 21_335;
/// The priority of the reply routing rule. It precedes the main table (32766) and the usual rules of VPN software.
const RETURN_PREFERENCE: u32 = 1000;
const PEER_RETURN_PREFERENCE: u32 = RETURN_PREFERENCE - 1;
const ROOT_ONLY_PREFERENCE: u32 = 900;
/// VXLAN over IPv4 adds an outer Ethernet, IP, UDP and VXLAN header: 14 + 20 + 8 + 8 bytes.
pub const TUNNEL_OVERHEAD: u16 = 50;

const RETURN_RULE: Rule = Rule::MarkedToTable {
    family: IpFamily::V4,
    preference: RETURN_PREFERENCE,
    mark: RETURN_MARK_FLAG,
    mask: RETURN_MARK_FLAG,
    table: RETURN_TABLE,
};

#[derive(Debug, Clone, Copy)]
pub struct Tunnel {
    pub interface: u32,
    pub mtu: u16,
    pub parameters: DataPathParams,
}

#[derive(Debug, Clone, Copy)]
pub struct TunnelSpec {
    pub parameters: DataPathParams,
    pub data_address: Ipv4Addr,
    /// The MTU inside the tunnel, in bytes.
    pub mtu: u16,
}

impl Tunnel {
    /// Creates the interface, or reuses an existing one that matches `spec`, and adds its address, routes and rules.
    pub fn open(socket: &mut Socket, spec: &TunnelSpec) -> Result<Self, NetlinkError> {
        let interface = match link::find(socket, TUNNEL_INTERFACE)? {
            Some(found) if spec.matches_link(&found) => {
                if found.mtu != u32::from(spec.mtu) {
                    let mut batch = Batch::new();
                    link::set_mtu(&mut batch, found.index, spec.mtu);
                    socket.execute(batch)?;
                }
                found.index
            }
            Some(other) => {
                let mut batch = Batch::new();
                link::delete(&mut batch, other.index);
                socket.execute(batch)?;
                spec.create(socket)?
            }
            None => spec.create(socket)?,
        };
        let tunnel = Self { interface, mtu: spec.mtu, parameters: spec.parameters };
        tunnel.configure(socket)?;
        Ok(tunnel)
    }

    fn configure(&self, socket: &mut Socket) -> Result<(), NetlinkError> {
        let mut batch = Batch::new();
        link::disable_ipv6_autoconf(&mut batch, self.interface);
        self.routing_entries().iter().for_each(|entry| entry.set(&mut batch));
        socket.execute(batch)
    }

    /// Returns `entries` together with their IPv6 counterparts, if tasks use IPv6.
    fn with_ipv6<const N: usize>(&self, entries: [RoutingEntry; N]) -> Vec<RoutingEntry> {
        let counterpart = |entry: &RoutingEntry| entry.ipv6_counterpart(self.parameters.ipv6?);
        entries.iter().flat_map(|entry| [Some(*entry), counterpart(entry)]).flatten().collect()
    }

    /// Returns the tunnel's address, routes and rules that do not depend on other nodes or tasks.
    pub fn routing_entries(&self) -> Vec<RoutingEntry> {
        let (interface, plan) = (self.interface, self.parameters.address_plan);
        let address = IpNet::from(IpAddr::V4(plan.tunnel_address(self.parameters.node_index)));
        let next_hop = Neighbour { interface, address: plan.virtual_next_hop().into(), mac: tunnel_mac(0) };
        self.with_ipv6([
            // Filter loosely, because replies arrive through the tunnel from addresses routed through other interfaces.
            RoutingEntry::Interface(InterfaceSettings {
                index: interface,
                path_filter: ReversePathFilter::Loose,
            }),
            RoutingEntry::Address(Address { interface, address }),
            RoutingEntry::Neighbour(next_hop),
            RoutingEntry::Route(self.unreachable_route()),
            RoutingEntry::Route(self.return_route()),
            RoutingEntry::Rule(RETURN_RULE),
            RoutingEntry::Rule(self.root_only_rule()),
        ])
    }

    /// Blocks unprivileged users from the VXLAN port, on which other nodes trust this node's address.
    fn root_only_rule(&self) -> Rule {
        Rule::UdpForRootOnly { preference: ROOT_ONLY_PREFERENCE, port: self.parameters.vxlan_port }
    }

    /// Makes the unused addresses of this node's subnet unreachable, so that they skip the default route.
    fn unreachable_route(&self) -> Route {
        Route {
            destination: self.parameters.address_plan.node_subnet(self.parameters.node_index).into(),
            table: MAIN_TABLE,
            target: RouteTarget::Unreachable,
            source: None,
            protocol: SWARM_PROTOCOL,
        }
    }

    fn return_route(&self) -> Route {
        Route {
            destination: Ipv4Net::default().into(),
            table: RETURN_TABLE,
            target: RouteTarget::Gateway(
                self.parameters.address_plan.virtual_next_hop().into(),
                self.interface,
            ),
            source: None,
            protocol: SWARM_PROTOCOL,
        }
    }

    fn peer_route(&self, index: u16) -> Route {
        let plan = self.parameters.address_plan;
        Route {
            destination: plan.node_subnet(index).into(),
            table: MAIN_TABLE,
            target: RouteTarget::Gateway(plan.tunnel_address(index).into(), self.interface),
            source: Some(plan.tunnel_address(self.parameters.node_index).into()),
            protocol: SWARM_PROTOCOL,
        }
    }

    /// Returns the route, neighbour entry and FDB entry that make another node reachable.
    pub fn peer_entries(&self, index: u16, data_address: Ipv4Addr) -> Vec<RoutingEntry> {
        let (interface, mac) = (self.interface, tunnel_mac(index));
        let address = self.parameters.address_plan.tunnel_address(index).into();
        let mut entries = self.with_ipv6([
            RoutingEntry::VxlanFdb(VxlanFdbEntry { interface, mac, remote: data_address }),
            RoutingEntry::Neighbour(Neighbour { interface, address, mac }),
            RoutingEntry::Route(self.peer_route(index)),
        ]);
        if !self.parameters.egress_hook {
            entries.extend(self.peer_return_entries(index, address));
        }
        entries
    }

    /// Routes the replies that carry a node's mark to that node. A reply with an unknown mark reaches [`RETURN_RULE`],
    /// whose next hop does not exist, so it never leaves through the host's default route.
    fn peer_return_entries(&self, index: u16, next_hop: IpAddr) -> Vec<RoutingEntry> {
        let table = RETURN_TABLE + u32::from(index);
        let target = RouteTarget::Gateway(next_hop, self.interface);
        self.with_ipv6([
            RoutingEntry::Route(Route { table, target, ..self.return_route() }),
            RoutingEntry::Rule(Rule::MarkedToTable {
                family: IpFamily::V4,
                preference: PEER_RETURN_PREFERENCE,
                mark: return_mark(index),
                mask: MARK_MASK,
                table,
            }),
        ])
    }

    /// Reads the index and endpoint of each peer from the interface's forwarding database.
    pub fn peers(&self, socket: &mut Socket) -> Result<Vec<(u16, Ipv4Addr)>, NetlinkError> {
        let ends =
            neighbour::vxlan_fdb_entries(socket)?.into_iter().filter(|end| end.interface == self.interface);
        Ok(ends.filter_map(|end| Some((index_of_mac(end.mac)?, end.remote))).collect())
    }

    /// Returns the entries that route `address` to a local task through the node's end of its veth pair.
    pub fn task_entries(
        &self,
        address: Ipv4Addr,
        mac: crate::netlink::link::Mac,
        interface: u32,
    ) -> Vec<RoutingEntry> {
        let address = IpAddr::V4(address);
        let route = Route {
            destination: address.into(),
            table: MAIN_TABLE,
            target: RouteTarget::Interface(interface),
            source: Some(self.parameters.address_plan.tunnel_address(self.parameters.node_index).into()),
            protocol: SWARM_PROTOCOL,
        };
        self.with_ipv6([
            RoutingEntry::Interface(node_end_settings(interface)),
            RoutingEntry::Neighbour(Neighbour { interface, address, mac }),
            RoutingEntry::Route(route),
        ])
    }

    /// Deletes the interface with its routes and rules.
    pub fn remove(&self, socket: &mut Socket) -> Result<(), NetlinkError> {
        let mut batch = Batch::new();
        let rules = [RoutingEntry::Rule(RETURN_RULE), RoutingEntry::Rule(self.root_only_rule())];
        self.with_ipv6(rules).iter().for_each(|rule| rule.delete(&mut batch));
        self.with_ipv6([RoutingEntry::Route(self.unreachable_route())])
            .iter()
            .for_each(|route| route.delete(&mut batch));
        let is_peer_rule =
            |rule: &Rule| matches!(rule, Rule::MarkedToTable { preference: PEER_RETURN_PREFERENCE, .. });
        rule::list_managed(socket)?.into_iter().filter(is_peer_rule).for_each(|rule| rule.delete(&mut batch));
        link::delete(&mut batch, self.interface);
        socket.execute(batch)
    }
}

impl TunnelSpec {
    fn vxlan(&self) -> Vxlan {
        let DataPathParams { vni, vxlan_port: port, .. } = self.parameters;
        Vxlan { vni, local: self.data_address, port }
    }

    pub fn matches_link(&self, found: &link::Link) -> bool {
        found.vxlan == Some(self.vxlan()) && found.mac == Some(tunnel_mac(self.parameters.node_index))
    }

    fn create(&self, socket: &mut Socket) -> Result<u32, NetlinkError> {
        let mut batch = Batch::new();
        link::add_vxlan(
            &mut batch,
            TUNNEL_INTERFACE,
            self.vxlan(),
            tunnel_mac(self.parameters.node_index),
            self.mtu,
            None,
        );
        socket.execute(batch)?;
        let created = link::find(socket, TUNNEL_INTERFACE)?;
        Ok(created.expect("the kernel has just acknowledged the device").index)
    }
}
