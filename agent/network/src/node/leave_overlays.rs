//! Disconnects a running task from some of its overlay networks.

use std::net::Ipv4Addr;
use std::os::fd::AsFd;

use super::NodeNetwork;
use super::netns_pool;
use crate::netlink::link::{self, Link};
use crate::netlink::{Batch, NetlinkError, Socket, Subsystem, address};
use crate::overlay::{Uplink, overlay_address, remove_primary_tables};
use crate::{OverlayError, netns};

impl NodeNetwork {
    /// Removes a task from every network except `kept`, which lists numeric IDs and the task's addresses. The default
    /// route returns to the gateway interface, unless it uses the network with the address `primary`.
    pub fn retain_overlays(
        &self,
        name: &str,
        kept: &[(u16, Ipv4Addr)],
        primary: Option<Ipv4Addr>,
    ) -> Result<(), OverlayError> {
        let netns = self.state.lock().netns(name)?;
        let uplink = self.state.lock().uplink(name)?;
        let numbers: Vec<u16> = kept.iter().map(|(number, _)| *number).collect();
        let has_lost_primary = self.overlays.lock().retain(name, &numbers, primary)?;
        let disconnect = || -> Result<(), NetlinkError> {
            let mut route = Socket::open(Subsystem::Route)?;
            if has_lost_primary || primary.is_none() {
                restore_default_route(&mut route, &uplink)?;
            }
            // The interfaces are found in the task's namespace, because the network may have left this node already.
            let is_stale = |link: &&Link| {
                overlay_address(link).is_some_and(|address| kept.iter().all(|(_, it)| *it != address))
            };
            let mut batch = Batch::new();
            link::list(&mut route)?.iter().filter(is_stale).for_each(|it| link::delete(&mut batch, it.index));
            match route.execute(batch) {
                // The kernel deletes the interface itself when it destroys the network's namespace.
                Err(error) if error.errno() == Some(libc::ENODEV) => Ok(()),
                other => other,
            }
        };
        Ok(netns::within(netns.as_fd(), disconnect).map_err(OverlayError::Namespace)??)
    }
}

/// Undoes a primary network, if the task has one. Must run in the task's namespace.
fn restore_default_route(route: &mut Socket, uplink: &Uplink) -> Result<(), NetlinkError> {
    if address::list_addresses(route)?.iter().any(|it| it.address.addr() == uplink.address) {
        return Ok(());
    }
    remove_primary_tables(&mut Socket::open(Subsystem::Netfilter)?, uplink)?;
    netns_pool::restore_gateway(route, uplink.address, uplink.ipv6_subnet)
}
