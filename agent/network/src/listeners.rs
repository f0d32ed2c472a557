//! Programs of the machine itself that listen on ports.
//!
//! A port that the cluster publishes is translated before any program sees the packet: publishing 22 would lock the operator
//! out of every host. So a port that a program has is left to it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::os::fd::BorrowedFd;

use swarm_model::Protocol;

use crate::netlink::{NetlinkError, Socket, Subsystem};

/// The addresses of the ports that are not published at all addresses.
pub type HostIps = BTreeMap<(Protocol, u16), Vec<IpAddr>>;

/// A socket that listens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Listener {
    pub reach: Reach,
    address: IpAddr,
    /// The kernel's number of the socket.
    inode: u32,
    user: u32,
}

/// From where a program can be reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reach {
    /// From the machine itself, by loopback addresses.
    Loopback,
    Everywhere,
}

/// Asks for the listeners of the network namespace in which it was opened.
#[derive(Debug)]
pub struct Listeners {
    socket: Socket,
    /// From these the kernel gives ports to whoever asks for any. A UDP socket there mostly waits for an answer, and is taken for a
    /// listener only if it lasts: WireGuard's is there.
    ephemeral: RangeInclusive<u16>,
    /// The kernel's numbers of such sockets, at the last look.
    seen: BTreeSet<u32>,
}

// linux/inet_diag.h and linux/sock_diag.h
const BY_FAMILY: u16 = 20;
const REQUEST_BYTES: usize = 56;
const FAMILIES: [u8; 2] = [2, 10];
const TCP_LISTEN: u32 = 1 << 10;
const TCP_SYN_SENT: u32 = 1 << 2;
/// A UDP socket that has no peer.
const UDP_UNCONNECTED: u32 = 1 << 7;

impl Listeners {
    pub fn open() -> Result<Self, NetlinkError> {
        let range = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
        let mut ends = range.split_whitespace().filter_map(|end| end.parse().ok());
        let ephemeral = ends.next().unwrap_or(32_768)..=ends.next().unwrap_or(60_999);
        Ok(Self { socket: Socket::open(Subsystem::SocketDiagnosis)?, ephemeral, seen: BTreeSet::new() })
    }

    /// All listeners, by port. Those of UDP on ephemeral ports are found by the second look that sees them.
    /// On a port in `host_ips`, listeners at other addresses are omitted.
    pub fn look(&mut self, host_ips: &HostIps) -> Result<BTreeMap<(Protocol, u16), Listener>, NetlinkError> {
        let mut found = BTreeMap::new();
        for family in FAMILIES {
            for (protocol, state) in [(Protocol::Tcp, TCP_LISTEN), (Protocol::Udp, UDP_UNCONNECTED)] {
                self.ask(family, protocol, state, |port, listener| {
                    if host_ips.get(&(protocol, port)).is_some_and(|ips| !listener.overlaps(ips)) {
                        return;
                    }
                    let known = found.entry((protocol, port)).or_insert(listener);
                    if known.reach < listener.reach {
                        *known = listener;
                    }
                })?;
            }
        }
        let seen = std::mem::take(&mut self.seen);
        found.retain(|&port, listener| {
            if !self.is_for_clients(port) {
                return true;
            }
            self.seen.insert(listener.inode);
            seen.contains(&listener.inode)
        });
        Ok(found)
    }

    fn is_for_clients(&self, (protocol, port): (Protocol, u16)) -> bool {
        protocol == Protocol::Udp && self.ephemeral.contains(&port)
    }

    /// Whether a program waits for somebody to answer its attempt to connect.
    pub fn has_attempts(&mut self) -> Result<bool, NetlinkError> {
        let mut found = false;
        for family in FAMILIES {
            self.ask(family, Protocol::Tcp, TCP_SYN_SENT, |_, _| found = true)?;
        }
        Ok(found)
    }

    fn ask(
        &mut self,
        family: u8,
        protocol: Protocol,
        states: u32,
        mut each: impl FnMut(u16, Listener),
    ) -> Result<(), NetlinkError> {
        let mut request = [0; REQUEST_BYTES];
        request[0] = family;
        request[1] = crate::ip_protocol::number(protocol);
        request[4..8].copy_from_slice(&states.to_ne_bytes());
        let each = |body: &[u8]| {
            if let Some((port, listener)) = parse(body) {
                each(port, listener);
            }
        };
        match self.socket.dump("list listening sockets", BY_FAMILY, &request, |_| {}, each) {
            // A kernel without that family has no such sockets.
            Err(error) if error.refusal() == Some(libc::ENOENT) => Ok(()),
            outcome => outcome,
        }
    }
}

/// The TCP ports with a listener in a network namespace, each with whether a listener is on an address other than loopback.
///
/// # Errors
/// The namespace cannot be entered, or the kernel cannot be asked.
pub fn tcp_listeners_within(netns: BorrowedFd<'_>) -> io::Result<BTreeMap<u16, bool>> {
    let mut listeners = crate::netns::within(netns, Listeners::open)?.map_err(io::Error::other)?;
    let mut found = BTreeMap::new();
    for family in FAMILIES {
        let each =
            |port, listener: Listener| *found.entry(port).or_default() |= listener.reach == Reach::Everywhere;
        listeners.ask(family, Protocol::Tcp, TCP_LISTEN, each).map_err(io::Error::other)?;
    }
    Ok(found)
}

/// UDP sockets on ephemeral ports that are reported: each new one costs a look through all processes.
const MAX_LASTING: usize = 32;

/// The names of all programs that other machines can reach, for reports.
#[derive(Debug)]
pub struct ListeningPrograms {
    listeners: Listeners,
    /// By the kernel's number of the socket.
    names: BTreeMap<u32, String>,
}

impl ListeningPrograms {
    /// For the calling thread's network namespace.
    ///
    /// # Errors
    /// The kernel cannot be asked.
    pub fn open() -> Result<Self, NetlinkError> {
        Ok(Self { listeners: Listeners::open()?, names: BTreeMap::new() })
    }

    /// Names by port. Takes some 0.1 ms, and a look through all processes when a program is new.
    ///
    /// On a port in `host_ips`, exactly the programs at one of its addresses are reported, even on loopback.
    ///
    /// # Errors
    /// The kernel cannot be asked.
    pub fn look(&mut self, host_ips: &HostIps) -> Result<BTreeMap<(Protocol, u16), String>, NetlinkError> {
        let mut found = self.listeners.look(host_ips)?;
        found.retain(|port, listener| listener.reach == Reach::Everywhere || host_ips.contains_key(port));
        let mut room = 0..MAX_LASTING;
        found.retain(|&port, _| !self.listeners.is_for_clients(port) || room.next().is_some());
        let known = std::mem::take(&mut self.names);
        for listener in found.values() {
            let name = || known.get(&listener.inode).cloned().unwrap_or_else(|| listener.program());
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
    let reach = match address {
        IpAddr::V4(address) if address.is_loopback() => Reach::Loopback,
        IpAddr::V4(_) => Reach::Everywhere,
        IpAddr::V6(address) if address.is_loopback() => Reach::Loopback,
        IpAddr::V6(_) => Reach::Everywhere,
    };
    let number = |at: usize| Some(u32::from_ne_bytes(body.get(at..at + 4)?.try_into().ok()?));
    Some((port, Listener { reach, address, user: number(64)?, inode: number(68)? }))
}

impl Listener {
    /// Whether the socket receives traffic for one of these addresses. A socket on `::` is taken to be dual-stack.
    fn overlaps(&self, addresses: &[IpAddr]) -> bool {
        let is_wildcard_for =
            |ip: &IpAddr| self.address.is_unspecified() && (self.address.is_ipv6() || ip.is_ipv4());
        addresses.iter().any(|ip| *ip == self.address || is_wildcard_for(ip))
    }

    /// Root's, or that of an account that a package made: not of somebody who logs in, nor `nobody`.
    pub fn is_of_system(&self) -> bool {
        self.user < 1_000
    }

    /// The program's name, as `ps` has it. Looks through all processes: for messages alone.
    pub fn program(&self) -> String {
        let wanted = format!("socket:[{}]", self.inode);
        let processes = fs::read_dir("/proc").into_iter().flatten().flatten().map(|entry| entry.path());
        let mut holders = processes.filter(|process| {
            let descriptors = fs::read_dir(process.join("fd")).into_iter().flatten().flatten();
            descriptors
                .flat_map(|fd| fs::read_link(fd.path()))
                .any(|link| link.as_os_str() == wanted.as_str())
        });
        let name = holders.next().and_then(|process| fs::read_to_string(process.join("comm")).ok());
        name.map_or_else(|| "the kernel".to_owned(), |name| name.trim().to_owned())
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use super::*;

    #[test]
    fn this_test_is_found_by_its_port() {
        let everywhere = TcpListener::bind("0.0.0.0:0").unwrap();
        let inside = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = UdpSocket::bind("0.0.0.0:0").unwrap();
        let found = Listeners::open().unwrap().look(&HostIps::new()).unwrap();
        let listener = found[&(Protocol::Tcp, everywhere.local_addr().unwrap().port())];
        assert_eq!(listener.reach, Reach::Everywhere);
        let own = fs::read_to_string("/proc/self/comm").unwrap();
        assert_eq!(listener.program(), own.trim());
        assert_eq!(found[&(Protocol::Tcp, inside.local_addr().unwrap().port())].reach, Reach::Loopback);
        assert!(!found.contains_key(&(Protocol::Udp, client.local_addr().unwrap().port())));
    }

    #[test]
    fn a_socket_on_an_ephemeral_port_is_a_client_unless_it_lasts() {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        let port = (Protocol::Udp, socket.local_addr().unwrap().port());
        let mut programs = ListeningPrograms::open().unwrap();
        assert!(!programs.look(&HostIps::new()).unwrap().contains_key(&port));
        assert!(programs.look(&HostIps::new()).unwrap().contains_key(&port));
    }
}
