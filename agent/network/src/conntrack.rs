//! Finds and deletes conntrack entries.
//!
//! A UDP sender with a fixed source port keeps its conntrack entry, and with it the translation to a backend that may
//! be long gone. TCP connections close with their task, unless its host died. In that case the client's kernel retries
//! the same backend until it times out, and any connection that reuses the client's port within the next two minutes
//! also goes there.
//!
//! Only the last four bytes of an IPv6 address are compared. They equal the same task's IPv4 address.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};

use crate::netlink::{Attribute, Attributes, Batch, IpFamily, NetlinkError, Socket};
use crate::sysctl::Sysctl;

const CTNETLINK_SUBSYSTEM: u16 = 1 << 8;
const CT_MSG_GET: u16 = CTNETLINK_SUBSYSTEM | 1;
const CT_MSG_DELETE: u16 = CTNETLINK_SUBSYSTEM | 2;

const TUPLE_ORIGINAL: u16 = 1;
const TUPLE_REPLY: u16 = 2;
const CTA_STATUS: u16 = 3;
const CTA_ID: u16 = 12;
const CTA_ZONE: u16 = 18;
const CTA_FILTER: u16 = 25;
const CTA_STATUS_MASK: u16 = 26;
const TUPLE_IP: u16 = 1;
const TUPLE_PROTO: u16 = 2;
const TUPLE_ZONE: u16 = 3;
const IP_SOURCE: u16 = 1;
const IP_DESTINATION: u16 = 2;
const IPV6_SOURCE: u16 = 3;
const IPV6_DESTINATION: u16 = 4;
const PROTO_NUMBER: u16 = 1;
const PROTO_SOURCE_PORT: u16 = 2;
const PROTO_DESTINATION_PORT: u16 = 3;
const FILTER_ORIGINAL_FLAGS: u16 = 1;
const FILTER_REPLY_FLAGS: u16 = 2;
/// The flags that select which parts of a tuple the kernel compares when it filters a dump (`enum ctnetlink_filter…`).
const FLAG_IP_SOURCE: u32 = 1 << 0;
const FLAG_PROTO_NUMBER: u32 = 1 << 3;
const FLAG_PROTO_SOURCE_PORT: u32 = 1 << 4;

// Bits of the kernel's `enum ip_conntrack_status`.
const IPS_SEEN_REPLY: u32 = 1 << 1;
const IPS_DST_NAT: u32 = 1 << 5;

/// Lowers the conntrack timeout of reset TCP connections from ten seconds to one, unless the default was changed.
///
/// A killed backend resets its connections, and until their entries expire, a new connection from the same client port
/// goes to that backend. With one second, the first or second SYN retransmission is balanced again. This applies to the
/// calling thread's namespace, and works once conntrack is loaded.
pub fn shorten_close_timeout() {
    const CLOSE_TIMEOUT_SYSCTL: &str = "net/netfilter/nf_conntrack_tcp_timeout_close";
    const DEFAULT_CLOSE_TIMEOUT: &str = "10";
    let set = |sysctl: Sysctl| {
        if sysctl.get(CLOSE_TIMEOUT_SYSCTL)? == DEFAULT_CLOSE_TIMEOUT {
            sysctl.set(CLOSE_TIMEOUT_SYSCTL, "1")
        } else {
            Ok(())
        }
    };
    if let Err(error) = Sysctl::open().and_then(set) {
        tracing::debug!(%error, "cannot set {CLOSE_TIMEOUT_SYSCTL}");
    }
}

/// Selects the conntrack entries that are outdated.
#[derive(Debug, Default)]
pub struct StaleFlows {
    /// Selects UDP flows that are translated to one of these backends.
    pub udp_backends: BTreeSet<SocketAddrV4>,
    /// Selects untranslated UDP flows to these ports. Those flows started before the port had a backend.
    pub untranslated_ports: BTreeSet<u16>,
    /// Selects TCP connection attempts to these backends that never got a reply.
    pub unreplied_backends: BTreeSet<SocketAddrV4>,
}

impl StaleFlows {
    fn selects(&self, connection: &ConntrackEntry) -> bool {
        if connection.is_translated() {
            self.udp_backends.contains(&connection.reply_source)
        } else {
            self.untranslated_ports.contains(&connection.original_destination.port())
        }
    }

    /// Returns the backend if the selection consists of exactly one backend, so that the kernel can filter for it.
    fn single_backend(&self) -> Option<SocketAddrV4> {
        let mut backends = self.udp_backends.iter();
        backends.next().copied().filter(|_| backends.next().is_none() && self.untranslated_ports.is_empty())
    }
}

/// Deletes the selected UDP entries, so that each flow's next datagram is balanced again, and returns their number. The
/// kernel walks its whole table once per family regardless of the filter, but copies only the candidates.
pub fn delete_udp(
    socket: &mut Socket,
    families: &[IpFamily],
    stale: &StaleFlows,
) -> Result<usize, NetlinkError> {
    if stale.udp_backends.is_empty() && stale.untranslated_ports.is_empty() {
        return Ok(0);
    }
    let find = DumpFilter { protocol: libc::IPPROTO_UDP, backend: stale.single_backend(), status: None };
    let found = list_entries(socket, families, &find, |connection| stale.selects(connection))?;
    delete_entries(socket, &found)
}

/// Lists the TCP connection attempts whose destination is translated and has not replied.
pub fn unreplied_connections(
    socket: &mut Socket,
    families: &[IpFamily],
) -> Result<Vec<ConntrackEntry>, NetlinkError> {
    let status = Some((IPS_DST_NAT, IPS_DST_NAT | IPS_SEEN_REPLY));
    let find = DumpFilter { protocol: libc::IPPROTO_TCP, backend: None, status };
    list_entries(socket, families, &find, ConntrackEntry::is_unreplied)
}

/// Reads the entry again, without a scan. Returns `false` if it is gone or replaced.
pub fn is_still_unreplied(socket: &mut Socket, entry: &ConntrackEntry) -> Result<bool, NetlinkError> {
    let mut current = None;
    let header = netfilter_header(entry.family);
    let parse = |body: &[u8]| current = ConntrackEntry::parse(entry.family, body);
    match socket.get("read a conntrack entry", CT_MSG_GET, &header, |a| entry.identify(a), parse) {
        Err(error) if error.errno() != Some(libc::ENOENT) => Err(error),
        _ => Ok(current.is_some_and(|it| it.id == entry.id && it.is_unreplied())),
    }
}

/// Deletes a task's UDP entries for service addresses that are translated to one of `tasks`. Takes up to 30 ms, because
/// the kernel walks the table of the whole machine.
pub fn delete_udp_to(
    socket: &mut Socket,
    families: &[IpFamily],
    tasks: &BTreeSet<Ipv4Addr>,
) -> Result<usize, NetlinkError> {
    if tasks.is_empty() {
        return Ok(0);
    }
    let find =
        DumpFilter { protocol: libc::IPPROTO_UDP, backend: None, status: Some((IPS_DST_NAT, IPS_DST_NAT)) };
    let found = list_entries(socket, families, &find, |connection| {
        connection.status & IPS_DST_NAT != 0 && tasks.contains(connection.reply_source.ip())
    })?;
    delete_entries(socket, &found)
}

/// Deletes the untranslated UDP flows to `addresses`, so that their next datagram passes the NAT chains.
pub fn delete_untranslated(
    socket: &mut Socket,
    families: &[IpFamily],
    addresses: &BTreeSet<Ipv4Addr>,
) -> Result<usize, NetlinkError> {
    let find = DumpFilter { protocol: libc::IPPROTO_UDP, backend: None, status: None };
    let found = list_entries(socket, families, &find, |connection| {
        !connection.is_translated() && addresses.contains(connection.reply_source.ip())
    })?;
    delete_entries(socket, &found)
}

/// Lists the TCP connections whose destination is translated.
pub fn translated_connections(
    socket: &mut Socket,
    families: &[IpFamily],
) -> Result<Vec<ConntrackEntry>, NetlinkError> {
    let find =
        DumpFilter { protocol: libc::IPPROTO_TCP, backend: None, status: Some((IPS_DST_NAT, IPS_DST_NAT)) };
    list_entries(socket, families, &find, ConntrackEntry::is_translated)
}

struct DumpFilter {
    protocol: i32,
    backend: Option<SocketAddrV4>,
    /// The required status bits and their mask.
    status: Option<(u32, u32)>,
}

fn list_entries(
    socket: &mut Socket,
    families: &[IpFamily],
    find: &DumpFilter,
    is_wanted: impl Fn(&ConntrackEntry) -> bool,
) -> Result<Vec<ConntrackEntry>, NetlinkError> {
    let mut found = Vec::new();
    for &family in families {
        list_family(socket, family, find, |connection| {
            if is_wanted(&connection) {
                found.push(connection);
            }
        })?;
    }
    Ok(found)
}

fn list_family(
    socket: &mut Socket,
    family: IpFamily,
    &DumpFilter { protocol, backend, status }: &DumpFilter,
    mut each: impl FnMut(ConntrackEntry),
) -> Result<(), NetlinkError> {
    let backend = backend.filter(|_| family == IpFamily::V4);
    let protocol = u8::try_from(protocol).expect("protocols have eight bits");
    let filter = |a: &mut Attributes<'_>| {
        if let Some((bits, mask)) = status {
            a.be32(CTA_STATUS, bits);
            a.be32(CTA_STATUS_MASK, mask);
        }
        a.nest(TUPLE_REPLY, |a| {
            if let Some(backend) = backend {
                a.nest(TUPLE_IP, |a| a.address(IP_SOURCE, *backend.ip()));
            }
            a.nest(TUPLE_PROTO, |a| {
                a.u8(PROTO_NUMBER, protocol);
                if let Some(backend) = backend {
                    a.be16(PROTO_SOURCE_PORT, backend.port());
                }
            });
        });
        a.nest(CTA_FILTER, |a| {
            let narrow = backend.map_or(0, |_| FLAG_IP_SOURCE | FLAG_PROTO_SOURCE_PORT);
            a.u32(FILTER_ORIGINAL_FLAGS, 0);
            a.u32(FILTER_REPLY_FLAGS, FLAG_PROTO_NUMBER | narrow);
        });
    };
    socket.dump("list conntrack entries", CT_MSG_GET, &netfilter_header(family), filter, |body| {
        ConntrackEntry::parse(family, body).into_iter().for_each(&mut each);
    })
}

pub fn delete_entries(socket: &mut Socket, connections: &[ConntrackEntry]) -> Result<usize, NetlinkError> {
    let mut batch = Batch::new();
    for connection in connections {
        let flags = 0;
        let header = netfilter_header(connection.family);
        batch.push_tolerating(
            "delete a conntrack entry",
            &[libc::ENOENT],
            CT_MSG_DELETE,
            flags,
            &header,
            |a| connection.identify(a),
        );
    }
    socket.execute(batch)?;
    Ok(connections.len())
}

const fn netfilter_header(family: IpFamily) -> [u8; 4] {
    [family as u8, 0, 0, 0]
}

/// A conntrack entry, with the identifying attributes as the kernel reported them.
pub struct ConntrackEntry {
    family: IpFamily,
    original_tuple: Vec<u8>,
    id: Option<Vec<u8>>,
    zone: Option<u16>,
    status: u32,
    pub original_source: SocketAddr,
    pub original_destination: SocketAddr,
    pub reply_source: SocketAddrV4,
}

impl ConntrackEntry {
    fn parse(family: IpFamily, body: &[u8]) -> Option<Self> {
        let (source, destination) = match family {
            IpFamily::V4 => (IP_SOURCE, IP_DESTINATION),
            IpFamily::V6 => (IPV6_SOURCE, IPV6_DESTINATION),
        };
        let attributes = body.get(4..)?;
        let find = |kind| Attribute::find(attributes, kind);
        let original = find(TUPLE_ORIGINAL)?.value;
        let zone = find(CTA_ZONE).or_else(|| Attribute::find(original, TUPLE_ZONE));
        Some(Self {
            family,
            original_tuple: original.to_vec(),
            id: find(CTA_ID).map(|id| id.value.to_vec()),
            zone: zone.and_then(Attribute::be16),
            status: find(CTA_STATUS).and_then(Attribute::be32)?,
            original_source: parse_endpoint(original, source, PROTO_SOURCE_PORT)?,
            original_destination: parse_endpoint(original, destination, PROTO_DESTINATION_PORT)?,
            reply_source: as_ipv4(parse_endpoint(find(TUPLE_REPLY)?.value, source, PROTO_SOURCE_PORT)?),
        })
    }

    fn identify(&self, attributes: &mut Attributes<'_>) {
        attributes.bytes(TUPLE_ORIGINAL, &self.original_tuple);
        if let Some(id) = &self.id {
            attributes.bytes(CTA_ID, id);
        }
        if let Some(zone) = self.zone {
            attributes.be16(CTA_ZONE, zone);
        }
    }

    const fn is_unreplied(&self) -> bool {
        self.status & (IPS_DST_NAT | IPS_SEEN_REPLY) == IPS_DST_NAT
    }

    fn is_translated(&self) -> bool {
        as_ipv4(self.original_destination) != self.reply_source
    }
}

fn parse_endpoint(tuple: &[u8], address: u16, port: u16) -> Option<SocketAddr> {
    let address = Attribute::find(Attribute::find(tuple, TUPLE_IP)?.value, address)?.ip()?;
    let port = Attribute::find(Attribute::find(tuple, TUPLE_PROTO)?.value, port)?.be16()?;
    Some(SocketAddr::new(address, port))
}

/// Reduces an IPv6 address to its last four bytes.
pub fn as_ipv4(endpoint: SocketAddr) -> SocketAddrV4 {
    let address = match endpoint.ip() {
        IpAddr::V4(address) => address,
        IpAddr::V6(address) => {
            let [.., a, b, c, d] = address.octets();
            Ipv4Addr::new(a, b, c, d)
        }
    };
    SocketAddrV4::new(address, endpoint.port())
}
