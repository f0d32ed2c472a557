//! What on this machine is in the way of the cluster's network: a look that changes nothing, for an operator in doubt.

use std::net::{IpAddr, Ipv4Addr};

use crate::error::OpenError;
use crate::netlink::{NetlinkError, Socket, Subsystem, address, link, rule};
use crate::nft::{Family, TABLE, read};
use crate::node::{TUNNEL, foreign_firewalls, kernel_features};
use crate::shared_tables;

/// What was seen in the calling thread's network namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Examined {
    /// MTU of the device that has the data address; `None`: no device has it.
    pub mtu: Option<u16>,
    /// Firewalls that drop the cluster's packets, each with what to do about it.
    pub firewalls: Vec<foreign_firewalls::DroppingChain>,
    /// What a node's network lacks although it is set up, a text each. Other software takes it away faster than it is restored.
    pub missing: Vec<String>,
    /// The kernel's tables that are too small for a node, each with what to type.
    pub small_tables: Vec<(String, String)>,
}

/// # Errors
/// The kernel is too old or cannot be asked.
pub fn examine(data_address: Ipv4Addr) -> Result<Examined, OpenError> {
    kernel_features::check_kernel()?;
    let (mut route, mut netfilter) = (Socket::open(Subsystem::Route)?, Socket::open(Subsystem::Netfilter)?);
    Ok(Examined {
        mtu: kernel_features::underlay_mtu(&mut route, data_address)?,
        firewalls: foreign_firewalls::firewalls(&mut netfilter)?,
        missing: missing(&mut route, &mut netfilter)?,
        // Until the machine is a node, nobody has enlarged them.
        small_tables: match link::find(&mut route, TUNNEL)? {
            Some(_) => shared_tables::too_small().unwrap_or_default(),
            None => Vec::new(),
        },
    })
}

/// [`Examined::firewalls`] alone.
///
/// # Errors
/// The kernel cannot be asked.
pub fn firewalls() -> Result<Vec<foreign_firewalls::DroppingChain>, NetlinkError> {
    foreign_firewalls::firewalls(&mut Socket::open(Subsystem::Netfilter)?)
}

fn missing(route: &mut Socket, netfilter: &mut Socket) -> Result<Vec<String>, NetlinkError> {
    let Some(tunnel) = link::find(route, TUNNEL)? else { return Ok(Vec::new()) };
    let rules = rule::own(route)?;
    let tables = read::structure(netfilter, Family::Inet, TABLE)?;
    let parts = [
        (!tunnel.up, "interface sw-mesh is down"),
        (rules.is_empty(), "swarmd's routing rules (ip rule, protocol 83) are missing"),
        (tables.is_empty(), "nftables table inet swarm is missing"),
    ];
    Ok(parts.into_iter().filter(|(lacks, _)| *lacks).map(|(_, text)| text.to_owned()).collect())
}

/// This machine's IPv4 addresses, each with the name of its device.
///
/// # Errors
/// The kernel cannot be asked.
pub fn addresses() -> Result<Vec<(String, Ipv4Addr)>, OpenError> {
    let mut socket = Socket::open(Subsystem::Route)?;
    let links = link::list(&mut socket)?;
    let named = address::addresses(&mut socket)?.into_iter().filter_map(|own| {
        let IpAddr::V4(address) = own.address.addr() else { return None };
        let link = links.iter().find(|link| link.index == own.device)?;
        Some((link.name.clone(), address))
    });
    Ok(named.collect())
}
