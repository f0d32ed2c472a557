//! Neighbours of devices, and the tunnel ends behind which they are.

use std::net::{IpAddr, Ipv4Addr};

use super::link::Mac;
use super::message::REPLACE;
use super::route::GONE;
use super::{Attribute, Batch, IpFamily, NetlinkError, Socket};

/// The entry is ours until deleted.
const NUD_PERMANENT: u16 = 0x80;
/// The entry belongs to the device itself, not to a bridge above it.
const NTF_SELF: u8 = 0x02;
/// The entry belongs to the bridge above the device.
const NTF_MASTER: u8 = 0x04;
/// The entry is fixed. Of a bridge: [`NUD_PERMANENT`] would make the address one of the bridge's own.
const NUD_NOARP: u16 = 0x40;
const NDA_DST: u16 = 1;
const NDA_LLADDR: u16 = 2;
const AF_BRIDGE: u8 = 7;

/// A neighbour whose hardware address is fixed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Neighbour {
    pub device: u32,
    pub address: IpAddr,
    pub mac: Mac,
}

/// Behind which underlay address a tunnel device finds a hardware address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TunnelEnd {
    pub device: u32,
    pub mac: Mac,
    pub remote: Ipv4Addr,
}

fn header(family: u8, device: u32, flags: u8) -> [u8; 12] {
    let mut header = [0; 12];
    header[0] = family;
    header[4..8].copy_from_slice(&device.to_ne_bytes());
    header[8..10].copy_from_slice(&NUD_PERMANENT.to_ne_bytes());
    header[10] = flags;
    header
}

impl Neighbour {
    pub fn set(&self, batch: &mut Batch) {
        let action = format!("set neighbour entry {} on interface index {}", self.address, self.device);
        batch.push(action, libc::RTM_NEWNEIGH, REPLACE, &self.header(), |a| {
            a.address(NDA_DST, self.address);
            a.bytes(NDA_LLADDR, &self.mac);
        });
    }

    /// It may be gone already.
    pub fn delete(&self, batch: &mut Batch) {
        let action = format!("delete neighbour entry {} on interface index {}", self.address, self.device);
        batch.push_tolerating(action, GONE, libc::RTM_DELNEIGH, 0, &self.header(), |a| {
            a.address(NDA_DST, self.address);
        });
    }

    fn header(&self) -> [u8; 12] {
        header(IpFamily::of(self.address) as u8, self.device, 0)
    }
}

impl TunnelEnd {
    pub fn set(&self, batch: &mut Batch) {
        let action =
            format!("set the FDB entry for VXLAN peer {} on interface index {}", self.remote, self.device);
        batch.push(action, libc::RTM_NEWNEIGH, REPLACE, &header(AF_BRIDGE, self.device, NTF_SELF), |a| {
            a.bytes(NDA_LLADDR, &self.mac);
            a.address(NDA_DST, self.remote);
        });
    }

    /// It may be gone already.
    pub fn delete(&self, batch: &mut Batch) {
        let action =
            format!("delete the FDB entry for VXLAN peer {} on interface index {}", self.remote, self.device);
        let header = header(AF_BRIDGE, self.device, NTF_SELF);
        batch.push_tolerating(action, GONE, libc::RTM_DELNEIGH, 0, &header, |a| {
            a.bytes(NDA_LLADDR, &self.mac);
        });
    }
}

/// Tells the bridge above a device that this hardware address is behind it.
pub fn set_behind(batch: &mut Batch, device: u32, mac: Mac) {
    let mut header = header(AF_BRIDGE, device, NTF_MASTER);
    header[8..10].copy_from_slice(&NUD_NOARP.to_ne_bytes());
    let action = format!("add a bridge FDB entry for interface index {device}");
    batch.push(action, libc::RTM_NEWNEIGH, REPLACE, &header, |a| a.bytes(NDA_LLADDR, &mac));
}

/// Every fixed neighbour of the socket's namespace.
pub fn neighbours(socket: &mut Socket) -> Result<Vec<Neighbour>, NetlinkError> {
    let mut found = Vec::new();
    for family in IpFamily::ALL {
        let listed = list(socket, family as u8)?.into_iter();
        found.extend(listed.map(|(device, mac, address)| Neighbour { device, address, mac }));
    }
    Ok(found)
}

/// Every tunnel end of the socket's namespace.
pub fn tunnel_ends(socket: &mut Socket) -> Result<Vec<TunnelEnd>, NetlinkError> {
    let found = list(socket, AF_BRIDGE)?;
    let end = |(device, mac, remote)| match remote {
        IpAddr::V4(remote) => Some(TunnelEnd { device, mac, remote }),
        IpAddr::V6(_) => None,
    };
    Ok(found.into_iter().filter_map(end).collect())
}

fn list(socket: &mut Socket, family: u8) -> Result<Vec<(u32, Mac, IpAddr)>, NetlinkError> {
    let mut found = Vec::new();
    // A kernel without the family answers with all others.
    let each = |body: &[u8]| found.extend(parse(body).filter(|_| body.first() == Some(&family)));
    socket.dump("list neighbour entries", libc::RTM_GETNEIGH, &header(family, 0, 0), |_| {}, each)?;
    Ok(found)
}

/// Device, hardware address and address of a permanent entry.
fn parse(body: &[u8]) -> Option<(u32, Mac, IpAddr)> {
    let device = u32::from_ne_bytes(body.get(4..8)?.try_into().ok()?);
    let state = u16::from_ne_bytes(body.get(8..10)?.try_into().ok()?);
    let attributes = body.get(12..)?;
    let mac = Attribute::find(attributes, NDA_LLADDR)?.value.try_into().ok()?;
    let address = Attribute::find(attributes, NDA_DST)?.ip()?;
    (state & NUD_PERMANENT != 0).then_some((device, mac, address))
}
