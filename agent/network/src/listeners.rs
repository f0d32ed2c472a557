//! Finds the host programs that listen on ports.
//!
//! A published port is translated before any host program sees the packet, so publishing port 22 would lock the
//! operator out of every host. A port that a host program uses is therefore left to that program.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::os::fd::BorrowedFd;

use procfs::process::FDTarget;
use swarm_model::Protocol;

use crate::netlink::{NetlinkError, Socket, Subsystem};

/// The host addresses of the ports that are published only on specific addresses.
pub type HostIps = BTreeMap<(Protocol, u16), Vec<IpAddr>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Listener {
    pub scope: ListenScope,
    address: IpAddr,
    inode: u32,
    uid: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ListenScope {
    /// The socket listens only on loopback addresses, so only this machine can reach it.
    Loopback,
    Everywhere,
}

/// Lists the listening sockets of the network namespace in which it was opened.
#[derive(Debug)]
pub struct ListenerScanner {
    socket: Socket,
    /// The kernel's ephemeral port range. A UDP socket in this range is usually a client, so it counts as a listener
    /// only if it persists, as WireGuard's socket does.
    ephemeral_range: RangeInclusive<u16>,
    /// The inodes of the UDP sockets on ephemeral ports that the last scan found.
    ephemeral_inodes: BTreeSet<u32>,
}

// Constants from linux/inet_diag.h and linux/sock_diag.h.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const REQUEST_BYTES: usize = 56;
const ADDRESS_FAMILIES: [u8; 2] = [2, 10];
const TCP_LISTEN: u32 = 1 << 10;
const TCP_SYN_SENT: u32 = 1 << 2;
/// The state bit of a UDP socket without a peer.
const UDP_UNCONNECTED: u32 = 1 << 7;

impl ListenerScanner {
    pub fn open() -> Result<Self, NetlinkError> {
        let range = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
        let mut ends = range.split_whitespace().filter_map(|end| end.parse().ok());
        let ephemeral_range = ends.next().unwrap_or(32_768)..=ends.next().unwrap_or(60_999);
        let socket = Socket::open(Subsystem::SocketDiagnosis)?;
        Ok(Self { socket, ephemeral_range, ephemeral_inodes: BTreeSet::new() })
    }

    /// Returns all listeners by port. A UDP socket on an ephemeral port is included from the second scan that finds it.
    /// On a port in `host_ips`, listeners at other addresses are omitted.
    pub fn scan(&mut self, host_ips: &HostIps) -> Result<BTreeMap<(Protocol, u16), Listener>, NetlinkError> {
        let mut found = BTreeMap::new();
        for family in ADDRESS_FAMILIES {
            for (protocol, state) in [(Protocol::Tcp, TCP_LISTEN), (Protocol::Udp, UDP_UNCONNECTED)] {
                self.dump_sockets(family, protocol, state, |port, listener| {
                    if host_ips.get(&(protocol, port)).is_some_and(|ips| !listener.overlaps(ips)) {
                        return;
                    }
                    let known = found.entry((protocol, port)).or_insert(listener);
                    if known.scope < listener.scope {
                        *known = listener;
                    }
                })?;
            }
        }
        let seen = std::mem::take(&mut self.ephemeral_inodes);
        found.retain(|&port, listener| {
            if !self.is_ephemeral_udp(port) {
                return true;
            }
            self.ephemeral_inodes.insert(listener.inode);
            seen.contains(&listener.inode)
        });
        Ok(found)
    }

    fn is_ephemeral_udp(&self, (protocol, port): (Protocol, u16)) -> bool {
        protocol == Protocol::Udp && self.ephemeral_range.contains(&port)
    }

    /// Whether any TCP connection attempt is waiting for a reply.
    pub fn has_pending_connects(&mut self) -> Result<bool, NetlinkError> {
        let mut found = false;
        for family in ADDRESS_FAMILIES {
            self.dump_sockets(family, Protocol::Tcp, TCP_SYN_SENT, |_, _| found = true)?;
        }
        Ok(found)
    }

    fn dump_sockets(
        &mut self,
        family: u8,
        protocol: Protocol,
        states: u32,
        mut each: impl FnMut(u16, Listener),
    ) -> Result<(), NetlinkError> {
        let mut request = [0; REQUEST_BYTES];
        request[0] = family;
        request[1] = crate::ip_protocol::protocol_number(protocol);
        request[4..8].copy_from_slice(&states.to_ne_bytes());
        let each = |body: &[u8]| {
            if let Some((port, listener)) = parse(body) {
                each(port, listener);
            }
        };
        match self.socket.dump("list listening sockets", SOCK_DIAG_BY_FAMILY, &request, |_| {}, each) {
            // A kernel without this address family has no such sockets.
            Err(error) if error.errno() == Some(libc::ENOENT) => Ok(()),
            outcome => outcome,
        }
    }
}

/// Returns the listening TCP ports in `netns`, each with whether a listener uses a non-loopback address.
pub fn tcp_listeners_in_netns(netns: BorrowedFd<'_>) -> io::Result<BTreeMap<u16, bool>> {
    let mut listeners = crate::netns::within(netns, ListenerScanner::open)?.map_err(io::Error::other)?;
    let mut found = BTreeMap::new();
    for family in ADDRESS_FAMILIES {
        let each = |port, listener: Listener| {
            *found.entry(port).or_default() |= listener.scope == ListenScope::Everywhere
        };
        listeners.dump_sockets(family, Protocol::Tcp, TCP_LISTEN, each).map_err(io::Error::other)?;
    }
    Ok(found)
}

/// The maximum number of reported UDP sockets on ephemeral ports. Each new socket costs a scan of all processes.
const MAX_EPHEMERAL_LISTENERS: usize = 32;

/// Finds the names of the host programs that other machines can reach. The names are used in reports.
#[derive(Debug)]
pub struct ListeningPrograms {
    listeners: ListenerScanner,
    /// The cached program names, by socket inode.
    names: BTreeMap<u32, String>,
}

impl ListeningPrograms {
    /// Opens the scanner for the calling thread's network namespace.
    pub fn open() -> Result<Self, NetlinkError> {
        Ok(Self { listeners: ListenerScanner::open()?, names: BTreeMap::new() })
    }

    /// Returns the program names by port. Takes about 0.1 ms, plus a scan of all processes for each new socket.
    ///
    /// For a port in `host_ips`, only programs that listen at one of the listed addresses (even loopback) count.
    pub fn scan(&mut self, host_ips: &HostIps) -> Result<BTreeMap<(Protocol, u16), String>, NetlinkError> {
        let mut found = self.listeners.scan(host_ips)?;
        found.retain(|port, listener| {
            listener.scope == ListenScope::Everywhere || host_ips.contains_key(port)
        });
        let mut budget = 0..MAX_EPHEMERAL_LISTENERS;
        found.retain(|&port, _| !self.listeners.is_ephemeral_udp(port) || budget.next().is_some());
        let known = std::mem::take(&mut self.names);
        for listener in found.values() {
            let name = || known.get(&listener.inode).cloned().unwrap_or_else(|| listener.program_name());
            self.names.entry(listener.inode).or_insert_with(name);
        }
        Ok(found.into_iter().map(|(port, listener)| (port, self.names[&listener.inode].clone())).collect())
    }
}

fn parse(body: &[u8]) -> Option<(u16, Listener)> {
    let port = u16::from_be_bytes(body.get(4..6)?.try_into().ok()?);
    let address: [u8; 16] = body.get(8..24)?.try_into().ok()?;
    let address = match body[0] {
        2 => IpAddr::V4(Ipv4Addr::new(address[0], address[1], address[2], address[3])),
        _ => Ipv6Addr::from(address).to_canonical(),
    };
    let scope = match address {
        IpAddr::V4(address) if address.is_loopback() => ListenScope::Loopback,
        IpAddr::V4(_) => ListenScope::Everywhere,
        IpAddr::V6(address) if address.is_loopback() => ListenScope::Loopback,
        IpAddr::V6(_) => ListenScope::Everywhere,
    };
    let number = |at: usize| Some(u32::from_ne_bytes(body.get(at..at + 4)?.try_into().ok()?));
    Some((port, Listener { scope, address, uid: number(64)?, inode: number(68)? }))
}

impl Listener {
    /// Whether the socket receives traffic for one of these addresses. A socket on `::` is assumed to be dual-stack.
    fn overlaps(&self, addresses: &[IpAddr]) -> bool {
        let is_wildcard_for =
            |ip: &IpAddr| self.address.is_unspecified() && (self.address.is_ipv6() || ip.is_ipv4());
        addresses.iter().any(|ip| *ip == self.address || is_wildcard_for(ip))
    }

    /// Whether the socket belongs to root or a system account, rather than to a login user or the overflow UID.
    pub fn is_system_owned(&self) -> bool {
        self.uid < 1_000
    }

    /// Returns the program's name as shown by `ps`. This scans all processes, so use it only for messages.
    pub fn program_name(&self) -> String {
        let holder = procfs::process::all_processes().into_iter().flatten().flatten().find(|process| {
            let mut descriptors = process.fd().into_iter().flatten().flatten();
            descriptors
                .any(|fd| matches!(fd.target, FDTarget::Socket(inode) if inode == u64::from(self.inode)))
        });
        holder.and_then(|it| it.stat().ok()).map_or_else(|| "the kernel".to_owned(), |stat| stat.comm)
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use super::*;

    #[test]
    fn the_test_process_is_found_by_its_listening_port() {
        let everywhere = TcpListener::bind("0.0.0.0:0").unwrap();
        let inside = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = UdpSocket::bind("0.0.0.0:0").unwrap();
        let found = ListenerScanner::open().unwrap().scan(&HostIps::new()).unwrap();
        let listener = found[&(Protocol::Tcp, everywhere.local_addr().unwrap().port())];
        assert_eq!(listener.scope, ListenScope::Everywhere);
        let own = fs::read_to_string("/proc/self/comm").unwrap();
        assert_eq!(listener.program_name(), own.trim());
        assert_eq!(found[&(Protocol::Tcp, inside.local_addr().unwrap().port())].scope, ListenScope::Loopback);
        assert!(!found.contains_key(&(Protocol::Udp, client.local_addr().unwrap().port())));
    }

    #[test]
    fn a_socket_on_an_ephemeral_port_is_a_client_unless_it_persists() {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        let port = (Protocol::Udp, socket.local_addr().unwrap().port());
        let mut programs = ListeningPrograms::open().unwrap();
        assert!(!programs.scan(&HostIps::new()).unwrap().contains_key(&port));
        assert!(programs.scan(&HostIps::new()).unwrap().contains_key(&port));
    }
}
