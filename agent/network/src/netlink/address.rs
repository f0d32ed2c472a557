//! The IP addresses of interfaces.

use ipnet::IpNet;

use super::message::REPLACE_FLAGS;
use super::{Attribute, Batch, IpFamily, NetlinkError, Socket};

/// Makes an IPv6 address usable at once, without duplicate address detection.
const IFA_F_NODAD: u8 = 2;
/// The error for an interface on which IPv6 is disabled. It is tolerated, because that is the administrator's choice.
pub(super) const IPV6_DISABLED_ERRORS: &[i32] = &[libc::EACCES];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Address {
    pub interface: u32,
    pub address: IpNet,
}

impl Address {
    /// Adds the address to the interface. The address may already exist.
    pub fn add(&self, batch: &mut Batch) {
        let Self { interface, address } = self;
        let (family, flags, tolerated) = match address {
            IpNet::V4(_) => (IpFamily::V4, 0, &[][..]),
            IpNet::V6(_) => (IpFamily::V6, IFA_F_NODAD, IPV6_DISABLED_ERRORS),
        };
        let scope = if address.addr().is_loopback() { libc::RT_SCOPE_HOST } else { libc::RT_SCOPE_UNIVERSE };
        let mut header = [family as u8, address.prefix_len(), flags, scope, 0, 0, 0, 0];
        header[4..].copy_from_slice(&interface.to_ne_bytes());
        let action = format!("add address {address} to interface index {interface}");
        batch.push_tolerating(action, tolerated, libc::RTM_NEWADDR, REPLACE_FLAGS, &header, |a| {
            a.address(libc::IFA_LOCAL, address.addr());
            a.address(libc::IFA_ADDRESS, address.addr());
        });
    }

    pub fn delete(&self, batch: &mut Batch) {
        let Self { interface, address } = self;
        let mut header =
            [IpFamily::from_address(address.addr()) as u8, address.prefix_len(), 0, 0, 0, 0, 0, 0];
        header[4..].copy_from_slice(&interface.to_ne_bytes());
        let action = format!("delete address {address} from interface index {interface}");
        batch.push(action, libc::RTM_DELADDR, 0, &header, |a| a.address(libc::IFA_LOCAL, address.addr()));
    }
}

pub fn list_addresses(socket: &mut Socket) -> Result<Vec<Address>, NetlinkError> {
    list_matching(socket, |_| true)
}

pub fn list_labelled(socket: &mut Socket, label: &str) -> Result<Vec<Address>, NetlinkError> {
    list_matching(socket, |body| {
        body.get(8..)
            .and_then(|it| Attribute::find(it, libc::IFA_LABEL))
            .is_some_and(|it| it.text() == Some(label))
    })
}

fn list_matching(socket: &mut Socket, matches: impl Fn(&[u8]) -> bool) -> Result<Vec<Address>, NetlinkError> {
    let mut found = Vec::new();
    for family in IpFamily::ALL {
        let header = [family as u8, 0, 0, 0, 0, 0, 0, 0];
        // Filter by family, because a kernel that lacks the family responds with the addresses of all others.
        let each = |body: &[u8]| {
            found.extend(parse_address(body).filter(|_| family.matches_header(body) && matches(body)))
        };
        socket.dump("list addresses", libc::RTM_GETADDR, &header, |_| {}, each)?;
    }
    Ok(found)
}

fn parse_address(body: &[u8]) -> Option<Address> {
    let interface = u32::from_ne_bytes(body.get(4..8)?.try_into().ok()?);
    let attributes = body.get(8..)?;
    let find = |kind| Attribute::find(attributes, kind);
    // An IPv6 address has only `IFA_ADDRESS`, unless the interface is point-to-point.
    let local = find(libc::IFA_LOCAL).or_else(|| find(libc::IFA_ADDRESS))?.ip()?;
    Some(Address { interface, address: IpNet::new(local, *body.get(1)?).ok()? })
}
