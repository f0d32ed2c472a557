//! The state of the interface that leads into the encrypted tunnels. `sealing.rs` programs the interface.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use super::ruleset::{Parameters, SEALED};
use crate::address_plan::index_of_mac;
use crate::netlink::link::{self, Link};
use crate::netlink::{NetlinkError, Socket, neighbour};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sealing {
    /// `None`: there are no encrypted tunnels.
    pub device: Option<u32>,
    /// Nodes with which there is a session. Of an earlier process: whom it sent to so.
    pub met: BTreeSet<u16>,
}

impl Sealing {
    /// What an earlier process has left. `peers`: where the tunnels to other nodes end; becomes their data addresses.
    pub fn find(
        socket: &mut Socket,
        parameters: &Parameters,
        peers: &mut BTreeMap<u16, Ipv4Addr>,
    ) -> Result<Self, NetlinkError> {
        let device = link::find(socket, SEALED)?.map(|link| link.index);
        let plan = parameters.plan;
        let is_sealed =
            |(index, end): (&u16, &Ipv4Addr)| (*end == plan.sealed_address(*index)).then_some(*index);
        let met: BTreeSet<u16> = peers.iter().filter_map(is_sealed).collect();
        if !met.is_empty() {
            for known in neighbour::neighbours(socket)?.iter().filter(|it| Some(it.device) == device) {
                if let (IpAddr::V4(address), Some(index)) = (known.address, index_of_mac(known.mac))
                    && address != plan.sealed_address(index)
                {
                    peers.insert(index, address);
                }
            }
            peers.retain(|index, address| *address != plan.sealed_address(*index));
        }
        Ok(Self { device, met })
    }

    /// A device that somebody has removed is made anew with the next look at the encrypted tunnels.
    pub fn look(&mut self, links: &[Link]) {
        self.device = self.device.filter(|device| links.iter().any(|link| link.index == *device));
    }
}
