//! Finds the TCP listeners of a container by netlink or in its socket table. A port without a listener is tested with a
//! connection only if the container could be redirecting that port.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use procfs::net::{TcpNetEntries, TcpState};
use procfs::process::Process;
use procfs::{FromReadSI, current_system_info};
use swarm_agent_core::Listeners;
use swarm_model::Assignment;
use tokio::net::TcpStream;

/// The read limit for a socket table: enough for several thousand sockets. The kernel lists listeners first.
const MAX_TABLE_BYTES: u64 = 1 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum number of ports without a listener that one scan probes with a connection.
const MAX_PROBED_PORTS: usize = 4;

/// Returns the listeners in the network namespace of `pid`. An exited process has none.
pub(crate) async fn find_listeners(assignment: &Assignment, pid: i32, needs_clients: bool) -> Listeners {
    // Without the `tcp_diag` module, netlink reports no listeners. The slower socket table is read until it has
    // reported one.
    static NETLINK_WORKS: AtomicBool = AtomicBool::new(false);
    let is_trusted = |found: &Listeners| {
        let has_listener = *found != Listeners::default();
        NETLINK_WORKS.fetch_or(has_listener, Ordering::Relaxed) || has_listener
    };
    let scan = move || {
        let found = scan_netlink(pid).ok().filter(is_trusted).unwrap_or_else(|| scan_socket_table(pid));
        Listeners {
            client_ports: if needs_clients { find_clients(pid, &found) } else { BTreeSet::new() },
            ..found
        }
    };
    let mut found = tokio::task::spawn_blocking(scan).await.unwrap_or_default();
    if can_redirect_ports(assignment) {
        let closed = &assignment.watched_ports() - &found.reachable_ports;
        for port in closed.into_iter().take(MAX_PROBED_PORTS) {
            let connect =
                tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect((assignment.address, port)));
            found.reachable_ports.extend(matches!(connect.await, Ok(Ok(_))).then_some(port));
        }
    }
    found
}

/// Whether the task, or the task whose network it shares, may redirect ports with `NET_ADMIN` instead of listening.
fn can_redirect_ports(assignment: &Assignment) -> bool {
    let container = &assignment.spec.container;
    let is_net_admin =
        |name: &String| matches!(name.to_uppercase().trim_start_matches("CAP_"), "NET_ADMIN" | "ALL");
    assignment.network_of.is_some()
        || assignment.has_own_network()
            && (container.privileged || container.cap_add.iter().any(is_net_admin))
}

/// Lists listeners by netlink. This is cheaper than the socket table, which walks all connections of the host.
pub(crate) fn scan_netlink(pid: i32) -> std::io::Result<Listeners> {
    let mut found = Listeners::default();
    let netns = File::open(format!("/proc/{pid}/ns/net"))?;
    for (port, is_reachable) in swarm_network::tcp_listeners_in_netns(netns.as_fd())? {
        if is_reachable { &mut found.reachable_ports } else { &mut found.loopback_ports }.insert(port);
    }
    Ok(found)
}

fn scan_socket_table(pid: i32) -> Listeners {
    let mut found = Listeners::default();
    for socket in listening_sockets(pid) {
        let is_loopback = socket.ip().to_canonical().is_loopback();
        if is_loopback { &mut found.loopback_ports } else { &mut found.reachable_ports }
            .insert(socket.port());
    }
    found
}

/// The addresses at which TCP `port` listens in the network namespace of `pid`. A wildcard is returned as loopback.
pub(crate) fn listen_addresses(pid: i32, port: u16) -> Vec<IpAddr> {
    let address = |socket: SocketAddr| match socket.ip().to_canonical() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
        address => address,
    };
    listening_sockets(pid).into_iter().filter(|socket| socket.port() == port).map(address).collect()
}

/// The counters also show connections that have left the socket table, but not their port.
fn find_clients(pid: i32, found: &Listeners) -> BTreeSet<u16> {
    if found.reachable_ports.len() == 1 && has_accepted_from_outside(pid) == Some(true) {
        return found.reachable_ports.clone();
    }
    client_ports(&socket_table(pid), found)
}

/// Whether a network namespace has accepted more connections than it can have made to itself. Each of those counts as
/// an active open, and takes three packets on the loopback device.
fn exceeds_own_connections(active_opens: u64, passive_opens: u64, loopback_packets: u64) -> bool {
    passive_opens > active_opens.min(loopback_packets / 3)
}

fn has_accepted_from_outside(pid: i32) -> Option<bool> {
    let [active, passive] = tcp_counters(pid, ["ActiveOpens", "PassiveOpens"])?;
    let packets = Process::new(pid).ok()?.dev_status().ok()?.get("lo")?.recv_packets;
    Some(exceeds_own_connections(active?, passive?, packets))
}

/// Reads counters of the network namespace of `pid`. `procfs` rejects this file on kernels without UDP-Lite.
pub(crate) fn tcp_counters<const N: usize>(pid: i32, names: [&str; N]) -> Option<[Option<u64>; N]> {
    let snmp = std::fs::read_to_string(format!("/proc/{pid}/net/snmp")).ok()?;
    let mut rows = snmp.lines().filter(|line| line.starts_with("Tcp:")).map(str::split_whitespace);
    let counters = rows.next()?.zip(rows.next()?);
    Some(names.map(|name| counters.clone().find(|it| it.0 == name)?.1.parse().ok()))
}

/// A closed connection stays in the table for a minute if the server closed it first.
fn client_ports(sockets: &[TcpSocket], found: &Listeners) -> BTreeSet<u16> {
    let from_outside =
        sockets.iter().filter(|it| !it.is_listener && !it.local.ip().to_canonical().is_loopback());
    from_outside.map(|it| it.local.port()).filter(|port| found.reachable_ports.contains(port)).collect()
}

fn listening_sockets(pid: i32) -> Vec<SocketAddr> {
    socket_table(pid).into_iter().filter(|it| it.is_listener).map(|it| it.local).collect()
}

#[derive(Debug, PartialEq, Eq)]
struct TcpSocket {
    local: SocketAddr,
    is_listener: bool,
}

fn socket_table(pid: i32) -> Vec<TcpSocket> {
    let read = |name| {
        let mut table = String::new();
        File::open(format!("/proc/{pid}/net/{name}"))
            .ok()?
            .take(MAX_TABLE_BYTES)
            .read_to_string(&mut table)
            .ok()?;
        // The limit may have cut the last line.
        let lines = table.rsplit_once('\n')?.0;
        Some(TcpNetEntries::from_read(lines.as_bytes(), current_system_info()).ok()?.0)
    };
    let entries = ["tcp", "tcp6"].into_iter().filter_map(read).flatten();
    entries
        .map(|it| TcpSocket { local: it.local_address, is_listener: it.state == TcpState::Listen })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listeners_are_distinguished_from_connections() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let listening = listening_sockets(i32::try_from(std::process::id()).unwrap());
        assert!(listening.contains(&listener.local_addr().unwrap()));
        assert!(!listening.contains(&client.local_addr().unwrap()));
    }

    #[test]
    fn only_a_connection_from_outside_to_a_reachable_port_is_a_client() {
        let found = Listeners { reachable_ports: [80].into(), ..Listeners::default() };
        for (local, is_listener, is_client) in [
            ("10.0.0.2:80", false, true),
            ("[::ffff:10.0.0.2]:80", false, true),
            ("0.0.0.0:80", true, false),
            ("[::ffff:127.0.0.1]:80", false, false),
            ("10.0.0.2:40000", false, false),
        ] {
            let socket = TcpSocket { local: local.parse().unwrap(), is_listener };
            assert_eq!(
                client_ports(&[socket], &found),
                is_client.then_some(80).into_iter().collect(),
                "{local}"
            );
        }
    }

    #[test]
    fn health_checks_over_loopback_are_not_counted_as_clients() {
        for (active, passive, packets, has_clients) in [
            (0, 0, 0, false),
            (0, 1, 0, true),
            (5, 5, 60, false),
            (5, 6, 60, true),
            (900, 3, 0, true),
            (900, 5, 15, false),
        ] {
            assert_eq!(
                exceeds_own_connections(active, passive, packets),
                has_clients,
                "{active} {passive} {packets}"
            );
        }
        let own = i32::try_from(std::process::id()).unwrap();
        assert!(has_accepted_from_outside(own).is_some(), "the kernel's files have this format");
    }

    #[test]
    fn a_loopback_listener_is_not_reachable() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let found = scan_socket_table(i32::try_from(std::process::id()).unwrap());
        assert!(found.loopback_ports.contains(&port) && !found.reachable_ports.contains(&port));
    }
}
