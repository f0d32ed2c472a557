//! Makes one of a task's overlay networks its primary network: the task uses that interface and address for all traffic.
//!
//! The node knows a task only by its gateway address, because overlay subnets may overlap. So two tables in the task's namespace
//! connect the two interfaces. One translates between the two addresses. The other moves frames for the node from the overlay
//! interface to the gateway interface. The node's firewall sees the same packets as without a primary network. A task that
//! removes the tables only cuts itself off, until they are restored.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::Ipv6Net;
use swarm_model::embed_in_ipv6;

use super::segment::task_mac;
use crate::OverlayError;
use crate::netlink::address::{self, Address};
use crate::netlink::link::{self, Ipv4Setting, Link, Mac};
use crate::netlink::neighbour::Neighbour;
use crate::netlink::route::{MAIN_TABLE, RTPROT_STATIC, Route, RouteTarget, default_destination};
use crate::netlink::{Batch, IpFamily, NetlinkError, Socket, redirect};
use crate::nft::expression::Compare::Equal;
use crate::nft::rule_builder::rule;
use crate::nft::table::HookPoint;
use crate::nft::{Chain, Family, Ownership, Table, Transaction, read};

const PRIMARY_TABLE: &str = "swarm_primary";
const NAT_CHAIN_COUNT: usize = 3;

/// The address that replaces the gateway address, which programs would otherwise find and advertise to their peers. The
/// interface needs some address: without one, even a loose reverse path filter drops every incoming packet.
const PLACEHOLDER_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 12);
/// The value of `rp_filter` that accepts a packet although the route to its sender uses another interface.
const LOOSE_PATH_FILTER: u32 = 2;

/// A task's gateway interface, which connects it to its node.
#[derive(Debug, Clone, Copy)]
pub struct Uplink {
    pub interface: &'static str,
    pub address: Ipv4Addr,
    pub ipv6_subnet: Option<Ipv6Net>,
    pub ipv6_next_hop: IpAddr,
    pub node_mac: Mac,
    pub node_address: Ipv4Addr,
    /// Whether the nftables egress hook redirects packets to this interface. Otherwise a tc filter does.
    pub egress_hook: bool,
}

#[derive(Debug)]
pub struct PrimaryNetwork {
    pub uplink: Uplink,
    /// The task's address on the network.
    pub address: Ipv4Addr,
    pub gateway: Ipv4Addr,
    pub ipv6_subnet: Option<Ipv6Net>,
}

/// The NAT addresses and next hop, for one IP version, of a task whose default route uses an overlay network.
struct NatMapping {
    overlay_address: IpAddr,
    uplink_address: IpAddr,
    next_hop: IpAddr,
}

impl PrimaryNetwork {
    /// Loads the tables and moves the default routes. Routes that were moved before stay as they are, because the task may have
    /// replaced them, e.g. with those of a VPN. Both sockets belong to the task's namespace.
    pub fn apply(&self, route: &mut Socket, netfilter: &mut Socket) -> Result<(), OverlayError> {
        let links = link::list(route)?;
        let overlay = links.iter().find(|link| link.mac == Some(task_mac(self.address)));
        let uplink = links.iter().find(|link| link.name == self.uplink.interface);
        let (overlay, uplink) = overlay.zip(uplink).ok_or(OverlayError::InterfaceMissing)?;
        let mut transaction = Transaction::new();
        transaction.replace_table(&self.translation_table(overlay));
        if self.uplink.egress_hook {
            transaction.replace_table(&self.redirection_table(overlay, uplink));
        } else {
            let mut batch = Batch::new();
            redirect::set(&mut batch, overlay.index, self.uplink.node_mac, uplink.index);
            route.execute(batch)?;
        }
        transaction.commit(netfilter)?;
        let mut batch = Batch::new();
        link::set_ipv4_settings(&mut batch, uplink.index, &[(Ipv4Setting::RpFilter, LOOSE_PATH_FILTER)]);
        Address { interface: uplink.index, address: IpAddr::from(PLACEHOLDER_ADDRESS).into() }
            .add(&mut batch);
        for NatMapping { uplink_address, next_hop, .. } in self.pending_translations(route)? {
            Neighbour { interface: overlay.index, address: next_hop, mac: self.uplink.node_mac }
                .set(&mut batch);
            let destination = default_destination(IpFamily::from_address(next_hop));
            let target = RouteTarget::Gateway(next_hop, overlay.index);
            Route { destination, table: MAIN_TABLE, target, source: None, protocol: RTPROT_STATIC }
                .replace(&mut batch);
            Address { interface: uplink.index, address: uplink_address.into() }.delete(&mut batch);
        }
        Ok(route.execute(batch)?)
    }

    /// Whether the tables and routes are in place. Flushing the tables or recreating the gateway interface undoes them.
    pub fn is_applied(&self, route: &mut Socket, netfilter: &mut Socket) -> Result<bool, NetlinkError> {
        let chains = read::base_chains(netfilter)?.into_iter().filter(|chain| chain.table == PRIMARY_TABLE);
        let is_complete = if self.uplink.egress_hook {
            chains.count() == NAT_CHAIN_COUNT + 1
        } else {
            chains.count() >= NAT_CHAIN_COUNT && self.has_filter(route)?
        };
        Ok(is_complete && self.pending_translations(route)?.is_empty())
    }

    fn has_filter(&self, route: &mut Socket) -> Result<bool, NetlinkError> {
        let overlay = link::list(route)?.into_iter().find(|link| link.mac == Some(task_mac(self.address)));
        overlay.map_or(Ok(false), |overlay| redirect::is_set(route, overlay.index))
    }

    /// Returns one translation per IP version. IPv6 stays on the gateway interface if the network has no IPv6.
    fn translations(&self) -> impl Iterator<Item = NatMapping> + use<> {
        let ipv4 = NatMapping {
            overlay_address: self.address.into(),
            uplink_address: self.uplink.address.into(),
            next_hop: self.gateway.into(),
        };
        let ipv6 =
            self.ipv6_subnet.zip(self.uplink.ipv6_subnet).map(|(overlay_subnet, on_uplink)| NatMapping {
                overlay_address: embed_in_ipv6(overlay_subnet, self.address).into(),
                uplink_address: embed_in_ipv6(on_uplink, self.uplink.address).into(),
                next_hop: self.uplink.ipv6_next_hop,
            });
        [ipv4].into_iter().chain(ipv6)
    }

    /// Returns the address translations that are not applied yet: the task's host-facing interface has their address.
    fn pending_translations(&self, route: &mut Socket) -> Result<Vec<NatMapping>, NetlinkError> {
        let present = address::list_addresses(route)?;
        let is_present =
            |it: &NatMapping| present.iter().any(|assigned| assigned.address.addr() == it.uplink_address);
        Ok(self.translations().filter(is_present).collect())
    }

    fn translation_table(&self, overlay: &Link) -> Table {
        let to_overlay =
            |it: NatMapping| rule().destination_is(it.uplink_address).dnat_to(it.overlay_address);
        let inbound = self.translations().map(|it| {
            rule()
                .iif(Equal, self.uplink.interface)
                .destination_is(it.uplink_address)
                .dnat_to(it.overlay_address)
        });
        // Redirect health probes for the host-facing address to the overlay address, and the gateway to the host.
        let to_node = rule().destination_is(self.gateway.into()).dnat_to(self.uplink.node_address.into());
        let local = self.translations().map(to_overlay).chain([to_node]);
        let outbound = self
            .translations()
            .map(|it| rule().oif(Equal, &overlay.name).next_hop(it.next_hop).snat_to(it.uplink_address));
        // Only the first match translates a connection. The task's own port forwarding has priority -100 and must come first.
        // Its own masquerading has priority 100 and must come last, because the node drops the overlay address.
        let chains = vec![
            Chain::base("prerouting", "nat", HookPoint::Prerouting, -99, inbound),
            Chain::base("output", "nat", HookPoint::Output, -99, local),
            Chain::base("postrouting", "nat", HookPoint::Postrouting, 99, outbound),
        ];
        table(Family::Inet, chains)
    }

    fn redirection_table(&self, overlay: &Link, uplink: &Link) -> Table {
        let rules = [rule().destination_mac_is(self.uplink.node_mac).forward_to(&uplink.name, uplink.index)];
        let egress = Chain::base("egress", "filter", HookPoint::Egress(overlay.name.clone()), 0, rules);
        table(Family::Netdev, vec![egress])
    }
}

/// Removes the tables of a primary network. `netfilter` belongs to the task's namespace.
pub fn remove_primary_tables(netfilter: &mut Socket, uplink: &Uplink) -> Result<(), NetlinkError> {
    let mut transaction = Transaction::new();
    transaction.remove_table(Family::Inet, PRIMARY_TABLE);
    if uplink.egress_hook {
        transaction.remove_table(Family::Netdev, PRIMARY_TABLE);
    }
    transaction.commit(netfilter)
}

fn table(family: Family, chains: Vec<Chain>) -> Table {
    Table {
        family,
        name: PRIMARY_TABLE.to_owned(),
        comment: "external traffic of the primary network".to_owned(),
        ownership: Ownership::Shared,
        sets: Vec::new(),
        chains,
    }
}
