//! Tests overlay networks and their service addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, UdpSocket};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use swarm_model::{LostAddress, LostTask};
use swarm_network::{ConnectionCounters, Overlay};
use swarm_test_support::{SetOnDrop, require_program, wait_until};

use crate::world::{
    Connection, NO_REPLY_TIMEOUT, Server, ServerReply, TASK_PORT, TEST_TIMEOUT, Task, TestCluster,
    connect_and_reset, connect_from, syn_retransmissions, task_address, tcp_request, udp_exchange,
    udp_request, with_nodes, within,
};

const SERVICE: Ipv4Addr = Ipv4Addr::new(10, 128, 0, 2);
const NETWORK_NUMBER: u16 = 1;

/// An overlay network under test, with the namespace descriptors that keep it alive across daemon restarts.
struct TestNetwork {
    number: u16,
    overlay: Overlay,
    namespaces: Vec<(u16, OwnedFd)>,
}

fn address(task: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 128, 0, 10 + task)
}

pub fn empty_overlay() -> Overlay {
    Overlay {
        subnet: "10.128.0.0/22".parse().unwrap(),
        ipv6_subnet: None,
        encrypted: false,
        mtu: None,
        endpoints: BTreeMap::new(),
        services: BTreeMap::new(),
        avoided_ports: [].into(),
        held_ports: [].into(),
        blocked_clients: [].into(),
        affinity_services: BTreeSet::new(),
    }
}

impl TestNetwork {
    fn new(number: u16) -> Self {
        Self { number, overlay: empty_overlay(), namespaces: Vec::new() }
    }

    fn apply(&self, world: &TestCluster) {
        for node in world.nodes.values() {
            node.apply_overlay(self.number, Some(&self.overlay)).unwrap();
        }
    }

    fn set_backends(&mut self, world: &TestCluster, tasks: &[u8]) {
        self.overlay.services.insert(SERVICE, tasks.iter().map(|&task| address(task)).collect());
        self.apply(world);
    }

    /// Starts a task on `node` and joins it to the network with the address for `number`.
    fn start_task(&mut self, world: &TestCluster, node: u16, number: u8) -> Task {
        let name = format!("{}.{number}", self.number);
        let task = world.start_task(node, u32::from(self.number) * 100 + u32::from(number), &name);
        self.overlay.endpoints.insert(address(number), node);
        self.apply(world);
        self.join(world, node, number);
        task
    }

    fn join(&mut self, world: &TestCluster, node: u16, number: u8) {
        let name = format!("{}.{number}", self.number);
        self.namespaces
            .push((node, world.node(node).join_overlay(&name, self.number, address(number)).unwrap()));
    }
}

/// Runs `test` on nodes that know each other as mesh peers.
fn with_mesh(count: u16, test: impl FnOnce(&mut TestCluster) + Send) {
    with_nodes(count, |world| {
        world.apply(&world.mesh(8080, &[]));
        test(world);
    });
}

/// Like [`with_mesh`], with an empty overlay network.
fn with_network(count: u16, test: impl FnOnce(&mut TestCluster, &mut TestNetwork) + Send) {
    with_mesh(count, |world| test(world, &mut TestNetwork::new(NETWORK_NUMBER)));
}

fn task_endpoint(address: Ipv4Addr) -> SocketAddrV4 {
    SocketAddrV4::new(address, TASK_PORT)
}

/// Sends `count` requests from `client` to the service, and counts the responses of each server.
fn count_by_server(
    client: &Task,
    count: usize,
    request: fn(SocketAddrV4) -> io::Result<ServerReply>,
) -> BTreeMap<String, usize> {
    let responses: Vec<_> = client.within(|| (0..count).map(|_| request(task_endpoint(SERVICE))).collect());
    let mut names = BTreeMap::new();
    for response in responses {
        *names.entry(response.unwrap().name).or_default() += 1;
    }
    names
}

#[test]
fn tasks_of_a_network_reach_each_other_on_every_node() {
    with_network(2, |world, net| {
        let tasks = [(1, 0), (1, 1), (2, 2)].map(|(node, number)| net.start_task(world, node, number));
        for from in 0..3u8 {
            for other in 0..3u8 {
                let seen = tasks[usize::from(from)].within(|| {
                    [tcp_request(task_endpoint(address(other))), udp_request(task_endpoint(address(other)))]
                });
                for response in seen {
                    let response = response.unwrap();
                    assert_eq!(response.name, format!("1.{other}"));
                    assert_eq!(response.peer.ip(), address(from));
                }
            }
        }
        // Send more data than fits in one packet.
        let mut connection =
            tasks[0].within(|| Connection::open(task_endpoint(address(2)), TEST_TIMEOUT)).unwrap();
        connection.echo(&"x".repeat(100_000)).unwrap();
    });
}

/// Each task's namespace stays open and keeps its server, as with a sidecar.
#[test]
fn a_successor_gets_the_traffic_of_its_address_with_any_spare_namespace() {
    with_network(1, |world, net| {
        let (node, client) = (world.node(1), net.start_task(world, 1, 0));
        net.set_backends(world, &[1]);
        let mut kept = Vec::new();
        let check = |name: &str| {
            assert_eq!(count_by_server(&client, 3, tcp_request), [(name.to_owned(), 3)].into());
        };
        let mut start = |name: &str| {
            let netns = node.attach_for_primary(name, task_address(1, 1)).unwrap();
            node.join_overlay(name, NETWORK_NUMBER, address(1)).unwrap();
            node.set_primary_network(name, NETWORK_NUMBER, address(1), Ipv4Addr::new(10, 128, 0, 1)).unwrap();
            kept.push((Server::start(&netns, name, TASK_PORT), netns));
            check(name);
        };
        start("first");
        node.detach_and_notify("first", || start("early")).unwrap();
        check("early");
        node.detach("early").unwrap();
        start("spare");
        node.detach("spare").unwrap();
        // Group 79 has the interfaces of all spare namespaces.
        assert_eq!(world.shell(1, "ip link delete group 79"), Some(0));
        start("last");
    });
}

#[test]
fn a_service_address_balances_evenly_over_its_tasks() {
    with_network(2, |world, net| {
        let tasks = [(1, 0), (1, 1), (2, 2)].map(|(node, number)| net.start_task(world, node, number));
        net.set_backends(world, &[0, 1, 2]);
        for client in &tasks {
            let responses = count_by_server(client, 150, tcp_request);
            assert_eq!(responses.len(), 3);
            assert!(responses.values().all(|&count| (25..=75).contains(&count)), "{responses:?}");
            let responses = count_by_server(client, 60, udp_request);
            assert_eq!(responses.len(), 3);
        }
        // The backend sees the client's address, even if the backend is the client itself.
        let seen = tasks[0].within(|| tcp_request(task_endpoint(SERVICE))).unwrap();
        assert_eq!(seen.peer.ip(), address(0));
    });
}

#[test]
fn a_service_without_tasks_refuses_the_first_packet() {
    with_network(1, |world, net| {
        let client = net.start_task(world, 1, 0);
        net.set_backends(world, &[]);
        let refused = |response: io::Result<ServerReply>| response.unwrap_err().kind();
        assert_eq!(
            refused(client.within(|| tcp_request(task_endpoint(SERVICE)))),
            io::ErrorKind::ConnectionRefused
        );
        // The kernel reports a locally rejected datagram as EPERM.
        assert_eq!(
            refused(client.within(|| udp_request(task_endpoint(SERVICE)))),
            io::ErrorKind::PermissionDenied
        );
        assert_eq!(client.within(syn_retransmissions), 0);
        net.set_backends(world, &[0]);
        assert_eq!(client.within(|| tcp_request(task_endpoint(SERVICE))).unwrap().name, "1.0");
    });
}

/// Both networks use the same subnet and task addresses.
#[test]
fn networks_do_not_reach_each_other() {
    with_mesh(2, |world| {
        let (mut one, mut other) = (TestNetwork::new(1), TestNetwork::new(2));
        let (client, _same) = (one.start_task(world, 1, 0), one.start_task(world, 2, 1));
        let (stranger, _hidden) = (other.start_task(world, 1, 0), other.start_task(world, 2, 5));
        assert_eq!(client.within(|| tcp_request(task_endpoint(address(1)))).unwrap().name, "1.1");
        let times_out = |task: &Task, number| {
            task.within(|| Connection::open(task_endpoint(address(number)), NO_REPLY_TIMEOUT)).is_err()
        };
        assert!(times_out(&stranger, 1) && times_out(&client, 5));
        // The other network is also unreachable through a gateway address or from the node.
        let gateway = _hidden.address;
        assert!(client.within(|| Connection::open(task_endpoint(gateway), NO_REPLY_TIMEOUT)).is_err());
        assert!(world.at_node(1, || Connection::open(task_endpoint(address(0)), NO_REPLY_TIMEOUT)).is_err());
    });
}

/// A task on both networks does not forward between them, whatever routes the other tasks set.
#[test]
fn a_task_on_two_networks_does_not_route_between_them() {
    with_mesh(1, |world| {
        let (mut one, mut other) = (TestNetwork::new(1), TestNetwork::new(2));
        other.overlay.subnet = "10.129.0.0/22".parse().unwrap();
        let (client, both) = (one.start_task(world, 1, 0), one.start_task(world, 1, 1));
        let (own, hidden) = (Ipv4Addr::new(10, 129, 0, 10), Ipv4Addr::new(10, 129, 0, 11));
        other.overlay.endpoints.extend([(own, 1), (hidden, 1)]);
        other.apply(world);
        world.node(1).join_overlay("1.1", 2, own).unwrap();
        let _hidden = world.start_task(1, 50, "hidden");
        world.node(1).join_overlay("hidden", 2, hidden).unwrap();
        assert_eq!(both.within(|| tcp_request(task_endpoint(hidden))).unwrap().name, "hidden");
        assert!(client.within(|| shell(&format!("ip route add {own} dev eth0"))));
        assert!(
            client.within(|| Connection::open(task_endpoint(own), NO_REPLY_TIMEOUT)).is_err(),
            "its other address is not found here"
        );
        let through = format!("ip route add 10.129.0.0/22 via {}", address(1));
        assert!(client.within(|| shell(&through)));
        assert!(client.within(|| Connection::open(task_endpoint(hidden), NO_REPLY_TIMEOUT)).is_err());
    });
}

fn shell(script: &str) -> bool {
    std::process::Command::new("sh").args(["-ec", script]).status().unwrap().success()
}

/// A task with `CAP_NET_ADMIN` can lock its tables, which must harm only that task.
#[test]
fn a_task_that_locks_its_tables_does_not_block_other_tasks() {
    if !require_program("nft") {
        return;
    }
    with_network(1, |world, net| {
        let (hostile, client) = (net.start_task(world, 1, 0), net.start_task(world, 1, 1));
        net.set_backends(world, &[0]);
        assert!(hostile.within(|| shell("nft flush ruleset")));
        net.set_backends(world, &[0, 1]);
        assert_eq!(count_by_server(&hostile, 40, tcp_request).len(), 2);
        let lock = "nft delete table inet swarm
            (echo 'add table inet swarm { flags owner; }'; sleep 3) | nft -i > /dev/null & sleep 0.3";
        assert!(hostile.within(|| shell(lock)));
        net.set_backends(world, &[1]);
        assert_eq!(client.within(|| tcp_request(task_endpoint(SERVICE))).unwrap().name, "1.1");
    });
}

#[test]
fn service_addresses_are_restored_after_a_task_flushes_its_tables() {
    if !require_program("nft") {
        return;
    }
    with_network(1, |world, net| {
        let vpn = net.start_task(world, 1, 0);
        net.set_backends(world, &[0]);
        assert!(vpn.within(|| shell("nft flush ruleset")));
        // Trigger a repair now instead of waiting for the 30 s audit.
        assert_eq!(world.shell(1, "ip rule del pref 1000"), Some(0));
        wait_until("it is mended", || {
            world.node(1).inspect_overlay(NETWORK_NUMBER).unwrap().drift.is_empty()
        });
        assert_eq!(vpn.within(|| tcp_request(task_endpoint(SERVICE))).unwrap().name, "1.0");
    });
}

#[test]
fn a_changing_service_loses_no_connection() {
    with_network(2, |world, net| {
        let tasks =
            [(1, 0), (1, 1), (2, 2), (2, 3)].map(|(node, number)| net.start_task(world, node, number));
        net.set_backends(world, &[0, 1, 2, 3]);
        let (stop, completed) = (AtomicBool::new(false), AtomicU32::new(0));
        let mut open = tasks[0].within(|| Connection::open(task_endpoint(SERVICE), TEST_TIMEOUT)).unwrap();
        std::thread::scope(|scope| {
            let _stop = SetOnDrop(&stop);
            for client in &tasks {
                scope.spawn(|| {
                    client.within(|| {
                        while !stop.load(Ordering::Relaxed) {
                            let response = tcp_request(task_endpoint(SERVICE)).unwrap();
                            assert!(response.name.starts_with("1."));
                            completed.fetch_add(1, Ordering::Relaxed);
                        }
                    });
                });
            }
            for round in 0..60u8 {
                let some: Vec<u8> = (0..4).filter(|task| round % 5 == 4 || task != &(round % 4)).collect();
                net.set_backends(world, &some[..some.len() - usize::from(round % 3 == 0)]);
                open.echo("still here").unwrap();
            }
        });
        assert!(completed.load(Ordering::Relaxed) > 20);
    });
}

#[test]
fn udp_senders_switch_backends_when_theirs_is_removed() {
    with_network(2, |world, net| {
        let tasks = [(1, 0), (1, 1), (2, 2)].map(|(node, number)| net.start_task(world, node, number));
        net.set_backends(world, &[1]);
        let socket = tasks[0].within(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))).unwrap();
        assert_eq!(udp_exchange(&socket, task_endpoint(SERVICE), TEST_TIMEOUT).unwrap().name, "1.1");
        net.set_backends(world, &[2]);
        assert_eq!(udp_exchange(&socket, task_endpoint(SERVICE), TEST_TIMEOUT).unwrap().name, "1.2");
    });
}

#[test]
fn a_pending_connection_to_a_dead_task_moves_to_another_backend() {
    with_network(2, |world, net| {
        let client = net.start_task(world, 1, 0);
        let _alive = net.start_task(world, 1, 1);
        // This address belongs to a task on a dead host.
        net.overlay.endpoints.insert(address(7), 2);
        net.set_backends(world, &[7]);
        std::thread::scope(|scope| {
            let waiting =
                scope.spawn(|| client.within(|| Connection::open(task_endpoint(SERVICE), TEST_TIMEOUT)));
            std::thread::sleep(Duration::from_millis(50));
            net.set_backends(world, &[1]);
            assert_eq!(waiting.join().unwrap().unwrap().greeting.name, "1.1");
        });
    });
}

#[test]
fn a_client_port_reused_after_a_reset_soon_reaches_the_new_task() {
    with_network(1, |world, net| {
        let [client, killed, alive] = [0, 1, 2].map(|number| net.start_task(world, 1, number));
        let (from, port) = (SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 45_000), TASK_PORT + 1);
        let listen = || TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).unwrap();
        let (listener, _other) = (killed.within(listen), alive.within(listen));
        net.set_backends(world, &[1]);
        client.within(|| connect_and_reset(from, SocketAddrV4::new(SERVICE, port), &listener));
        net.set_backends(world, &[2]);
        world.node(1).detach("1.1").unwrap();
        client
            .within(|| connect_from(from, SocketAddrV4::new(SERVICE, port)))
            .expect("the other task answers");
    });
}

#[test]
fn a_reused_client_port_leaves_a_silent_task_that_was_not_given_up() {
    with_network(2, |world, net| {
        let [_silent, _alive, client] =
            [(2, 0), (2, 1), (1, 2)].map(|(node, it)| net.start_task(world, node, it));
        let (from, to) = (SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 45_000), task_endpoint(SERVICE));
        net.set_backends(world, &[0]);
        client.within(|| crate::world::connect_and_vanish(from, to));
        net.set_backends(world, &[1]);
        world.node(2).detach("1.0").unwrap();
        let again = client.within(|| Connection::read_greeting(connect_from(from, to)?));
        assert_eq!(again.unwrap().greeting.name, "1.1");
    });
}

#[test]
fn a_service_may_have_4096_tasks() {
    with_network(2, |world, net| {
        net.overlay.subnet = "10.128.0.0/16".parse().unwrap();
        let client = net.start_task(world, 1, 0);
        let all: BTreeSet<Ipv4Addr> = (0..4096u32).map(|i| (address(0).to_bits() + i).into()).collect();
        net.overlay.endpoints.extend(all.iter().skip(1).map(|&address| (address, 2)));
        net.overlay.services.insert(SERVICE, all);
        let begun = Instant::now();
        net.apply(world);
        eprintln!("4096 tasks in {:?}", begun.elapsed());
        net.set_backends(world, &[0]);
        assert_eq!(client.within(|| tcp_request(task_endpoint(SERVICE))).unwrap().name, "1.0");
        // A service with more tasks is accepted, but the excess tasks get no connections.
        net.overlay
            .services
            .insert(SERVICE, (0..5000u32).map(|i| (address(0).to_bits() + i).into()).collect());
        net.apply(world);
    });
}

#[test]
fn a_restart_of_the_daemon_disturbs_no_network() {
    with_network(2, |world, net| {
        let tasks = [(1, 0), (2, 1), (2, 2)].map(|(node, number)| net.start_task(world, node, number));
        net.set_backends(world, &[1]);
        let mut open = tasks[0].within(|| Connection::open(task_endpoint(SERVICE), TEST_TIMEOUT)).unwrap();
        let sender = tasks[0].within(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))).unwrap();
        assert_eq!(udp_exchange(&sender, task_endpoint(SERVICE), TEST_TIMEOUT).unwrap().name, "1.1");
        world.nodes.clear();
        open.echo("while the daemons are dead").unwrap();
        assert_eq!(tasks[0].within(|| tcp_request(task_endpoint(SERVICE))).unwrap().name, "1.1");

        world.open_node(1);
        world.open_node(2);
        let held: Vec<_> = std::mem::take(&mut net.namespaces);
        for (node, copy) in held {
            let adopted = world.node(node).adopt_overlay(copy).unwrap();
            assert!(adopted.is_none_or(|number| number == NETWORK_NUMBER));
        }
        for (task, (node, number)) in tasks.iter().zip([(1, 0), (2, 1), (2, 2)]) {
            let netns = task.netns.try_clone().unwrap();
            world.node(node).adopt(&format!("1.{number}"), task.address, netns).unwrap();
        }
        net.apply(world);
        [(1, 0), (2, 1), (2, 2)].iter().for_each(|&(node, number)| net.join(world, node, number));
        open.echo("after the adoption").unwrap();
        net.set_backends(world, &[2]);
        assert_eq!(tasks[0].within(|| tcp_request(task_endpoint(SERVICE))).unwrap().name, "1.2");
        open.echo("after a change").unwrap();
        assert_eq!(
            udp_exchange(&sender, task_endpoint(SERVICE), TEST_TIMEOUT).unwrap().name,
            "1.2",
            "who sent before moves on"
        );
    });
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_held_port_delays_new_connections_until_it_is_released_or_expires() {
    with_network(1, |world, net| {
        let [server, client] = [0, 1].map(|number| net.start_task(world, 1, number));
        let connect = |from: &Task, to, millis| {
            from.within(|| Connection::open(task_endpoint(to), Duration::from_millis(millis)))
        };
        let held = [SERVICE, address(0)].map(task_endpoint);
        net.set_backends(world, &[0]);
        let mut open = connect(&client, SERVICE, 30_000).unwrap();
        net.overlay.held_ports = held.into();
        for (backends, to) in [(&[][..], SERVICE), (&[0], SERVICE), (&[0], address(0))] {
            net.set_backends(world, backends);
            assert_eq!(connect(&client, to, 200).err().map(|it| it.kind()), Some(io::ErrorKind::TimedOut));
        }
        open.echo("still open").unwrap();
        connect(&server, SERVICE, 5_000).expect("a task reaches itself");
        net.overlay.held_ports.clear();
        net.apply(world);
        connect(&client, SERVICE, 5_000).expect("the port is released");

        net.overlay.held_ports = held.into();
        net.apply(world);
        connect(&client, SERVICE, 60_000).expect("the hold expires");
        net.overlay.held_ports.clear();
        net.set_backends(world, &[]);
        assert_eq!(
            connect(&client, SERVICE, 5_000).err().map(|it| it.kind()),
            Some(io::ErrorKind::ConnectionRefused)
        );
    });
}

#[test]
fn an_avoided_port_gets_no_new_tcp_connections_unless_it_is_the_last() {
    with_network(1, |world, net| {
        let tasks = [0, 1, 2].map(|number| net.start_task(world, 1, number));
        let servers =
            |client: &Task, request| count_by_server(client, 60, request).into_keys().collect::<Vec<_>>();
        net.set_backends(world, &[0]);
        let mut open = tasks[1].within(|| Connection::open(task_endpoint(SERVICE), TEST_TIMEOUT)).unwrap();
        net.overlay.avoided_ports =
            [task_endpoint(address(0)), SocketAddrV4::new(address(1), TASK_PORT + 1)].into();
        net.set_backends(world, &[0, 1, 2]);
        let newcomer = net.start_task(world, 1, 3);
        for client in [&tasks[1], &newcomer] {
            assert_eq!(servers(client, tcp_request), ["1.1", "1.2"]);
            assert_eq!(servers(client, udp_request).len(), 3);
        }
        open.echo("still open").unwrap();
        net.overlay.affinity_services.insert(SERVICE);
        for (backends, expected) in [(&[0, 2][..], "1.2"), (&[0], "1.0")] {
            net.set_backends(world, backends);
            tasks.iter().for_each(|client| assert_eq!(servers(client, tcp_request), [expected]));
        }
        (net.overlay.avoided_ports, net.overlay.affinity_services) = Default::default();
        net.set_backends(world, &[0, 1, 2]);
        assert_eq!(servers(&newcomer, tcp_request).len(), 3);
    });
}

#[test]
fn session_affinity_keeps_a_client_on_one_task() {
    with_network(2, |world, net| {
        let tasks =
            [(1, 0), (1, 1), (2, 2), (2, 3)].map(|(node, number)| net.start_task(world, node, number));
        net.overlay.affinity_services.insert(SERVICE);
        net.set_backends(world, &[0, 1, 2, 3]);
        let seen = |client: &Task| count_by_server(client, 60, tcp_request);
        let own = tasks.each_ref().map(seen);
        assert!(own.iter().all(|names| names.len() == 1), "{own:?}");
        // Removing a task affects only the clients that were assigned to it.
        net.set_backends(world, &[0, 1, 2]);
        for (client, before) in tasks.iter().zip(&own) {
            assert!(seen(client) == *before || before.contains_key("1.3"));
        }
        net.overlay.affinity_services.clear();
        net.apply(world);
        assert_eq!(seen(&tasks[0]).len(), 3);
    });
}

#[test]
fn a_network_report_has_connection_counts_and_drift() {
    with_network(2, |world, net| {
        let (client, _other) = (net.start_task(world, 1, 0), net.start_task(world, 2, 1));
        net.set_backends(world, &[1]);
        client.within(|| (0..5).for_each(|_| drop(tcp_request(task_endpoint(SERVICE)).unwrap())));
        net.set_backends(world, &[]);
        client.within(|| assert!(tcp_request(task_endpoint(SERVICE)).is_err()));
        let report = world.node(1).inspect_overlay(NETWORK_NUMBER).unwrap();
        assert!(report.drift.is_empty() && report.task_netns.is_some(), "{report:?}");
        assert_eq!(report.connection_counts[&SERVICE], ConnectionCounters { connections: 5, refused: 1 });
        let (_, netns) = &net.namespaces[0];
        within(netns, || assert!(shell("ip link set vx0 down")));
        let report = world.node(1).inspect_overlay(NETWORK_NUMBER).unwrap();
        assert!(report.drift.iter().any(|it| it.contains("VXLAN interface")), "{report:?}");
        assert!(world.node(1).inspect_overlay(NETWORK_NUMBER + 1).is_err());
    });
}

#[test]
fn removing_a_network_frees_its_vni() {
    with_network(2, |world, net| {
        let _tasks = [(1, 0), (2, 1)].map(|(node, number)| net.start_task(world, node, number));
        // The test still holds the network's namespaces during the removal.
        world.node(1).detach("1.0").unwrap();
        world.node(1).apply_overlay(NETWORK_NUMBER, None).unwrap();
        world.node(1).apply_overlay(NETWORK_NUMBER, None).unwrap();
        // The kernel would reject a second VXLAN interface with the same VNI.
        world
            .node(1)
            .apply_overlay(NETWORK_NUMBER, Some(&net.overlay))
            .expect("the network's number is free");
    });
}

#[test]
fn a_confined_task_accepts_connections_but_cannot_connect_out() {
    with_network(2, |world, net| {
        let (task, _other) = (net.start_task(world, 1, 0), net.start_task(world, 2, 1));
        world.publish(8080, &[&task]);
        let outside = SocketAddrV4::new(world.clients.node_address(1), 9);
        // The external host itself refuses the connection, which shows that it is reachable.
        assert_eq!(
            task.within(|| tcp_request(outside)).unwrap_err().kind(),
            io::ErrorKind::ConnectionRefused
        );
        world.node(1).set_confined("1.0", true).unwrap();
        let times_out = |to| {
            task.within(|| Connection::open(to, NO_REPLY_TIMEOUT))
                .is_err_and(|it| it.kind() == io::ErrorKind::TimedOut)
        };
        assert!(times_out(outside), "the world");
        assert!(times_out(world.endpoint(2, 8080)), "another node's published port");
        assert!(times_out(world.endpoint(1, 8080)), "its own node's published port");
        assert_eq!(world.at_client(|| tcp_request(world.endpoint(2, 8080))).unwrap().name, "1.0");
        assert_eq!(task.within(|| tcp_request(task_endpoint(address(1)))).unwrap().name, "1.1");
    });
}

#[test]
fn dns_queries_reach_the_node_while_the_task_uses_port_53() {
    with_network(1, |world, net| {
        let task = net.start_task(world, 1, 0);
        let sockets = world.node(1).open_dns_sockets("1.0").unwrap();
        let own = task.within(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 53)));
        own.expect("the task may have port 53");
        let server = SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 11), 53);
        sockets.udp.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let mut buffer = [0; 64];
                let (length, peer) = sockets.udp.recv_from(&mut buffer).unwrap();
                assert_eq!(&buffer[..length], b"hello");
                sockets.udp.send_to(format!("names {peer}").as_bytes(), peer).unwrap();
            });
            assert_eq!(task.within(|| udp_request(server)).unwrap().name, "names");
        });
    });
}

/// Opens a connection, and reads the server's greeting.
pub fn idle_connection(to: impl Into<std::net::SocketAddr>) -> std::net::TcpStream {
    let stream = std::net::TcpStream::connect_timeout(&to.into(), TEST_TIMEOUT).unwrap();
    Connection::read_greeting(stream.try_clone().unwrap()).unwrap();
    stream
}

pub fn assert_reset(mut stream: &std::net::TcpStream) {
    let kind = io::Read::read(&mut stream, &mut [0]).unwrap_err().kind();
    assert!(
        matches!(kind, io::ErrorKind::ConnectionReset | io::ErrorKind::ConnectionAborted),
        "{stream:?}: {kind}"
    );
}

/// Reports to node 1 that a task was lost `seconds` ago.
pub fn lose(world: &TestCluster, addresses: &[(Option<u16>, Ipv4Addr)], seconds: u64) {
    let addresses = addresses.iter().map(|&(network, address)| LostAddress { network, address }).collect();
    // The connections must be older than the report, by the kernel's coarse clock.
    let received_at = Instant::now() + TEST_TIMEOUT;
    world
        .node(1)
        .reset_connections(&[LostTask { addresses, age: Duration::from_secs(seconds) }], received_at)
        .unwrap();
}

#[test]
fn only_the_connections_to_a_lost_task_are_reset() {
    with_network(2, |world, net| {
        let [lost, _other, client] =
            [(2, 0), (2, 1), (1, 2)].map(|(node, number)| net.start_task(world, node, number));
        world.publish(8080, &[&lost]);
        net.set_backends(world, &[0]);
        let targets = [
            task_endpoint(SERVICE),
            task_endpoint(address(0)),
            world.endpoint(1, 8080),
            world.endpoint(2, 8080),
        ];
        let mut streams = Vec::from(client.within(|| targets.map(idle_connection)));
        streams.push(world.at_client(|| idle_connection(world.endpoint(1, 8080))));
        streams.push(world.at_node(1, || idle_connection((Ipv4Addr::LOCALHOST, 8080))));
        // The task's address becomes a virtual IP.
        net.overlay.endpoints.remove(&address(0));
        net.overlay.services.insert(address(0), [address(1)].into());
        net.set_backends(world, &[1]);
        let kept = client.within(|| {
            [SERVICE, address(0), address(1)]
                .map(|it| Connection::open(task_endpoint(it), TEST_TIMEOUT).unwrap())
        });

        lose(world, &[(Some(NETWORK_NUMBER), address(1))], 3_600);
        lose(world, &[(None, lost.address), (Some(NETWORK_NUMBER), address(0)), (Some(9), address(1))], 0);
        streams.iter().for_each(assert_reset);
        kept.into_iter().for_each(|mut it| it.echo("still open").unwrap());
    });
}

#[test]
fn a_reused_source_port_does_not_lead_to_a_lost_task() {
    with_network(2, |world, net| {
        let [_lost, _other, client] =
            [(2, 0), (2, 1), (1, 2)].map(|(node, number)| net.start_task(world, node, number));
        let connect = || {
            client
                .within(|| {
                    crate::world::connect_from(
                        SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 20_000),
                        task_endpoint(SERVICE),
                    )
                })
                .unwrap()
        };
        net.set_backends(world, &[0]);
        let first = connect();
        Connection::read_greeting(first.try_clone().unwrap()).unwrap();
        net.overlay.endpoints.remove(&address(0));
        net.set_backends(world, &[1]);
        lose(world, &[(Some(NETWORK_NUMBER), address(0))], 0);
        drop(first);
        Connection::read_greeting(connect()).unwrap().echo("another task").unwrap();
    });
}

#[test]
fn a_task_accepts_no_connections_from_its_blocked_clients() {
    with_network(2, |world, net| {
        let connect = |from: &Task, to, millis| {
            from.within(|| Connection::open(task_endpoint(address(to)), Duration::from_millis(millis)))
        };
        let [outdated, current, _other] =
            [(2, 1), (2, 2), (1, 3)].map(|(node, number)| net.start_task(world, node, number));
        net.overlay.blocked_clients.insert(address(0), [address(1)].into());
        let server = net.start_task(world, 1, 0);
        assert_eq!(connect(&outdated, 0, 200).err().map(|it| it.kind()), Some(io::ErrorKind::TimedOut));
        for (from, to) in [(&current, 0), (&outdated, 3), (&server, 1)] {
            connect(from, to, 30_000).unwrap().echo("not blocked").unwrap();
        }
        net.overlay.blocked_clients.clear();
        net.apply(world);
        connect(&outdated, 0, 30_000).expect("the block is lifted");
    });
}
