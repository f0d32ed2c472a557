//! Read-only checks for host settings that interfere with the cluster's network, for troubleshooting.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};

use crate::error::OpenError;
use crate::netlink::route::{LOCAL_TABLE, RouteTarget, SWARM_PROTOCOL, list_routes};
use crate::netlink::{NetlinkError, Socket, Subsystem, address, link, rule};
use crate::nft::{Family, TABLE, read};
use crate::node::{ENCRYPTED_LINK, TUNNEL_INTERFACE, foreign_firewalls, kernel_features};
use crate::shared_tables;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostNetworkReport {
    /// The MTU of the interface with the data address; `None` if no interface has that address.
    pub mtu: Option<u16>,
    /// The firewall chains that drop the cluster's packets, each with a fix.
    pub blocking_firewalls: Vec<foreign_firewalls::DroppingChain>,
    /// The parts of the node's network that other software removes faster than they are restored.
    pub missing_parts: Vec<String>,
    /// The kernel tables that are too small for a node, each with the command that enlarges it.
    pub undersized_tables: Vec<(String, String)>,
}

pub fn examine_host_network(data_address: Ipv4Addr) -> Result<HostNetworkReport, OpenError> {
    let (mut route, mut netfilter) = (Socket::open(Subsystem::Route)?, Socket::open(Subsystem::Netfilter)?);
    Ok(HostNetworkReport {
        mtu: kernel_features::underlay_mtu(&mut route, data_address)?,
        blocking_firewalls: foreign_firewalls::blocking_firewalls(&mut netfilter)?,
        missing_parts: find_missing_parts(&mut route, &mut netfilter)?,
        // Check the kernel's table sizes only on a cluster node, because swarmd enlarges them when the host joins.
        undersized_tables: match link::find(&mut route, TUNNEL_INTERFACE)? {
            Some(_) => shared_tables::undersized_tables().unwrap_or_default(),
            None => Vec::new(),
        },
    })
}

/// Returns the firewall chains that drop the cluster's packets, without running the other host checks.
pub fn find_blocking_firewalls() -> Result<Vec<foreign_firewalls::DroppingChain>, NetlinkError> {
    foreign_firewalls::blocking_firewalls(&mut Socket::open(Subsystem::Netfilter)?)
}

fn find_missing_parts(route: &mut Socket, netfilter: &mut Socket) -> Result<Vec<String>, NetlinkError> {
    let Some(tunnel) = link::find(route, TUNNEL_INTERFACE)? else { return Ok(Vec::new()) };
    let rules = rule::list_managed(route)?;
    let tables = read::fingerprint(netfilter, Family::Inet, TABLE)?;
    let parts = [
        (!tunnel.up, "interface sw-mesh is down"),
        (rules.is_empty(), "swarmd's routing rules (ip rule, protocol 83) are missing"),
        (tables.is_empty(), "nftables table inet swarm is missing"),
    ];
    Ok(parts.into_iter().filter(|(lacks, _)| *lacks).map(|(_, text)| text.to_owned()).collect())
}

/// Returns this machine's IPv4 addresses, each with the name of its interface. An address with the label `floating`
/// moves between hosts. It has that name instead, so that it is never chosen as the address of an interface.
pub fn host_addresses() -> Result<Vec<(String, Ipv4Addr)>, OpenError> {
    const FLOATING_LABEL: &str = "floating";
    let mut socket = Socket::open(Subsystem::Route)?;
    let links = link::list(&mut socket)?;
    let floating = address::list_labelled(&mut socket, FLOATING_LABEL)?;
    let named = address::list_addresses(&mut socket)?.into_iter().filter_map(|own| {
        let IpAddr::V4(address) = own.address.addr() else { return None };
        let link = links.iter().find(|link| link.index == own.interface)?;
        Some((if floating.contains(&own) { FLOATING_LABEL } else { &link.name }.to_owned(), address))
    });
    Ok(named.collect())
}

/// Returns the firewall chains that deny incoming packets by default, each as `FAMILY TABLE CHAIN`.
pub fn default_deny_inputs() -> Result<Vec<String>, NetlinkError> {
    foreign_firewalls::denying_input_chains(&mut Socket::open(Subsystem::Netfilter)?)
}

/// Returns the IPv4 ranges that this host uses apart from the cluster: its addresses, next hops and route destinations.
pub fn host_networks() -> Result<Vec<Ipv4Net>, OpenError> {
    /// Larger ranges are default routes, or the two halves of a default route that VPNs add.
    const MIN_PREFIX_LEN: u8 = 8;
    let own = host_addresses()?
        .into_iter()
        .filter(|(name, _)| ![TUNNEL_INTERFACE, ENCRYPTED_LINK].contains(&name.as_str()));
    let mut networks: BTreeSet<Ipv4Net> = own.map(|(_, address)| address.into()).collect();
    let listed = list_routes(&mut Socket::open(Subsystem::Route)?)?;
    for route in
        listed.into_iter().filter(|route| route.protocol != SWARM_PROTOCOL && route.table != LOCAL_TABLE)
    {
        if let IpNet::V4(destination) = route.destination
            && destination.prefix_len() >= MIN_PREFIX_LEN
        {
            networks.insert(destination);
        }
        if let Some(RouteTarget::Gateway(IpAddr::V4(next_hop), _)) = route.target {
            networks.insert(next_hop.into());
        }
    }
    Ok(networks.into_iter().collect())
}
