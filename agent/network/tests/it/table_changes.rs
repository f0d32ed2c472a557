//! Tests that no change of the nftables tables makes a packet miss its address translation.
//!
//! A packet is exposed to a transaction for only about two microseconds, so a sender floods one address while the
//! tables change many times. The datagrams are dropped after translation, which makes each of them a new connection.

use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use swarm_network::{Overlay, Protocol};
use swarm_test_support::{SetOnDrop, require_program, run_bounded, wait_until};

use crate::overlay::empty_overlay;
use crate::world::{Task, TestCluster, host_port, with_nodes, within};

const PORT: u16 = 8080;
const NETWORK: u16 = 1;
const SERVICE: Ipv4Addr = Ipv4Addr::new(10, 128, 0, 2);
const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 128, 0, 10);
/// The number of backend counts to test. Each count has a chain, which is created on first use.
const BACKEND_COUNTS: u8 = 200;
const RESTART_COUNT: u8 = 60;

/// The address that the sender floods.
#[derive(Debug, Clone, Copy)]
enum Destination {
    PublishedPort(Sender),
    HostPort(Sender),
    ServiceAddress,
}

#[derive(Debug, Clone, Copy)]
enum Sender {
    OtherHost,
    SameNode,
}

/// One node with one task, which is the backend of the host port and the client of the service address.
struct FloodFixture<'a> {
    world: &'a mut TestCluster,
    destination: Destination,
    task: Task,
    /// Keeps the overlay network across a restart, as a shim does.
    overlay: Option<OwnedFd>,
}

impl FloodFixture<'_> {
    fn set_backends(&mut self, count: u8) {
        let backends = (1..=count).map(|number| Ipv4Addr::new(10, 128, 1, number));
        let node = self.world.node(1);
        match self.destination {
            Destination::PublishedPort(_) => {
                let backend = |number: u8| SocketAddrV4::new(self.task.address, number.into());
                let mut mesh = self.world.mesh(PORT, &[]);
                mesh.ports = [((Protocol::Udp, PORT), (1..=count).map(backend).collect())].into();
                node.apply_mesh(&mesh).unwrap();
            }
            Destination::HostPort(_) => {
                node.set_host_ports("web.1", &[host_port(Protocol::Udp, PORT)]).unwrap()
            }
            Destination::ServiceAddress => {
                let services = [(SERVICE, backends.collect())].into();
                let overlay = Overlay { endpoints: [(CLIENT, 1)].into(), services, ..empty_overlay() };
                node.apply_overlay(NETWORK, Some(&overlay)).unwrap();
                self.overlay = Some(node.join_overlay("web.1", NETWORK, CLIENT).unwrap());
            }
        }
    }

    fn restart_daemon(&mut self) {
        self.world.nodes.clear();
        self.world.open_node(1);
        let node = self.world.node(1);
        if let Some(overlay) = self.overlay.take() {
            node.adopt_overlay(overlay).unwrap();
        }
        node.adopt("web.1", self.task.address, self.task.netns.try_clone().unwrap()).unwrap();
        self.set_backends(1);
    }

    /// Returns the namespace whose tables translate the destination.
    fn nat_namespace(&self) -> BorrowedFd<'_> {
        match self.destination {
            Destination::PublishedPort(_) | Destination::HostPort(_) => self.world.hosts.netns_fd(1).unwrap(),
            Destination::ServiceAddress => self.task.netns.as_fd(),
        }
    }

    fn nft(&self, script: &str) -> String {
        let output = within(self.nat_namespace(), || run_bounded(Command::new("nft").arg(script))).unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn wait_for_translated_datagram(&self) {
        let counters = || self.nft("list table inet sink");
        let before = counters();
        wait_until(&format!("a translated datagram to {:?}", self.destination), || counters() != before);
    }

    /// Returns the number of ICMP "destination unreachable" errors that the translating namespace has sent.
    fn unreachable_errors(&self) -> u64 {
        let snmp =
            within(self.nat_namespace(), || std::fs::read_to_string("/proc/thread-self/net/snmp")).unwrap();
        let mut rows = snmp.lines().filter(|line| line.starts_with("Icmp: ")).map(|line| line.split(' '));
        let mut columns = rows.next().unwrap().zip(rows.next().unwrap());
        columns.find(|(name, _)| *name == "OutDestUnreachs").unwrap().1.parse().unwrap()
    }
}

fn assert_always_translated(destination: Destination, changes: impl FnOnce(&mut FloodFixture<'_>) + Send) {
    if !require_program("nft") {
        return;
    }
    with_nodes(1, |world| {
        world.apply(&world.mesh(PORT + 1, &[]));
        let task = world.start_task(1, 0, "web.1");
        let bind = || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
        let (socket, to) = match destination {
            Destination::PublishedPort(sender) | Destination::HostPort(sender) => match sender {
                Sender::OtherHost => (world.at_client(bind), world.endpoint(1, PORT)),
                Sender::SameNode => (world.at_node(1, bind), world.endpoint(1, PORT)),
            },
            Destination::ServiceAddress => (task.within(bind), SocketAddrV4::new(SERVICE, PORT)),
        };
        let mut fixture = FloodFixture { world, destination, task, overlay: None };
        fixture.set_backends(1);
        fixture.nft(
            "table inet sink { chain sink { type filter hook postrouting priority 0; \
             meta l4proto udp ct status dnat counter drop; }; }",
        );
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let _stop = SetOnDrop(&stop);
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    // Ignore errors: sending fails if the datagram is dropped in the sender's own namespace.
                    let _ = socket.send_to(b"x", to);
                }
            });
            fixture.wait_for_translated_datagram();
            changes(&mut fixture);
            // A sender with an untranslated conntrack entry never reaches a backend again.
            fixture.wait_for_translated_datagram();
        });
        assert_eq!(fixture.unreachable_errors(), 0, "{destination:?}");
    });
}

#[test]
fn no_sender_is_refused_or_cut_off_while_backends_are_added() {
    let published = [Sender::OtherHost, Sender::SameNode].map(Destination::PublishedPort);
    for destination in published.into_iter().chain([Destination::ServiceAddress]) {
        assert_always_translated(destination, |fixture| {
            (2..=BACKEND_COUNTS).for_each(|count| fixture.set_backends(count))
        });
    }
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn no_sender_is_refused_or_cut_off_while_the_daemon_restarts() {
    assert_translated_during_restarts(RESTART_COUNT / 5);
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn no_sender_is_refused_or_cut_off_during_many_restarts() {
    assert_translated_during_restarts(RESTART_COUNT);
}

fn assert_translated_during_restarts(count: u8) {
    let ports = [Sender::OtherHost, Sender::SameNode]
        .into_iter()
        .flat_map(|sender| [Destination::PublishedPort(sender), Destination::HostPort(sender)]);
    for destination in ports.chain([Destination::ServiceAddress]) {
        assert_always_translated(destination, |fixture| (0..count).for_each(|_| fixture.restart_daemon()));
    }
}
