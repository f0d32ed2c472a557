//! Tests published ports: backend selection, client addresses, and the effect of changes on traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use swarm_network::{ConnectionCounters, Mesh, Protocol, TargetPort};
use swarm_test_support::{Deadline, SetOnDrop, require_program, wait_until};

use crate::world::{
    Connection, HANDSHAKE_TIMEOUT, NO_REPLY_TIMEOUT, Server, ServerReply, TASK_PORT, TEST_TIMEOUT, Task,
    TestCluster, connect_and_reset, connect_and_vanish, connect_completes, connect_from, host_port,
    start_connect, syn_retransmissions, task_address, tcp_request, udp_exchange, udp_exchange_with,
    udp_request, with_nodes,
};

const PORT: u16 = 8080;

/// Runs `test` on `count` nodes, with the task `web.1` on `node` published on [`PORT`].
fn with_published_task(count: u16, node: u16, test: impl FnOnce(&mut TestCluster, &Task) + Send) {
    with_nodes(count, |world| {
        let task = world.start_task(node, 0, "web.1");
        world.publish(PORT, &[&task]);
        test(world, &task);
    });
}

fn saw_client_address(world: &TestCluster, response: &ServerReply) -> bool {
    response.peer.ip() == world.clients.node_address(1)
}

#[test]
fn every_node_forwards_to_the_task_and_preserves_the_client_address() {
    with_published_task(3, 2, |world, _| {
        for i in 1..=3 {
            for send_request in [tcp_request, udp_request] {
                let response = world.at_client(|| send_request(world.endpoint(i, PORT))).unwrap();
                assert_eq!(response.name, "web.1");
                assert!(saw_client_address(world, &response), "through node {i} the task saw {response:?}");
            }
        }
    });
}

#[test]
fn packets_larger_than_the_tunnel_mtu_are_delivered() {
    with_published_task(2, 2, |world, _| {
        let through = world.endpoint(1, PORT);
        world.at_client(|| {
            let mut connection = Connection::open(through, TEST_TIMEOUT).unwrap();
            connection.echo(&"x".repeat(1_000_000)).unwrap();
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
            let response = udp_exchange_with(&socket, through, TEST_TIMEOUT, &[b'x'; 4000]).unwrap();
            assert_eq!(response.name, "web.1");
        });
    });
}

#[test]
fn connections_spread_evenly_over_tasks() {
    with_nodes(3, |world| {
        let tasks: Vec<_> =
            (0..6).map(|n| world.start_task(n % 3 + 1, (n / 3).into(), &format!("web.{n}"))).collect();
        world.publish(PORT, &tasks.iter().collect::<Vec<_>>());
        for i in 1..=3 {
            let mut count: BTreeMap<String, u32> = BTreeMap::new();
            world.at_client(|| {
                for _ in 0..600 {
                    *count.entry(tcp_request(world.endpoint(i, PORT)).unwrap().name).or_default() += 1;
                }
            });
            // Each task should get 100 connections, with a standard deviation of 9.
            assert_eq!(count.len(), 6);
            assert!(count.values().all(|count| (46..=154).contains(count)), "through node {i}: {count:?}");
        }
    });
}

#[test]
fn tasks_reach_published_ports_of_every_node_and_themselves() {
    with_nodes(2, |world| {
        let (one, two) = (world.start_task(1, 0, "one"), world.start_task(2, 0, "two"));
        for (port, backend) in [(PORT, &one), (PORT + 1, &two)] {
            let mut mesh = world.mesh(PORT, &[&one]);
            mesh.ports.extend(world.mesh(PORT + 1, &[&two]).ports);
            world.apply(&mesh);
            for i in 1..=2 {
                for send_request in [tcp_request, udp_request] {
                    let response = one.within(|| send_request(world.endpoint(i, port))).unwrap();
                    assert_eq!(response.name, if backend.address == one.address { "one" } else { "two" });
                }
            }
        }
    });
}

#[test]
fn a_node_reaches_published_ports_by_loopback_and_by_every_address() {
    with_nodes(2, |world| {
        let (local, remote) = (world.start_task(1, 0, "local"), world.start_task(2, 0, "remote"));
        let mut mesh = world.mesh(PORT, &[&local]);
        mesh.ports.extend(world.mesh(PORT + 1, &[&remote]).ports);
        world.apply(&mesh);
        let addresses = [Ipv4Addr::LOCALHOST, world.hosts.node_address(1), world.hosts.node_address(2)];
        for address in addresses {
            for send_request in [tcp_request, udp_request] {
                for (port, name) in [(PORT, "local"), (PORT + 1, "remote")] {
                    let response = world.at_node(1, || send_request(SocketAddrV4::new(address, port)));
                    assert_eq!(response.unwrap().name, name, "{address}:{port}");
                }
            }
        }
    });
}

#[test]
fn tasks_reach_the_outside_with_their_nodes_address() {
    with_nodes(1, |world| {
        let task = world.start_task(1, 0, "web.1");
        let _outside = Server::start(world.clients.netns_fd(1).unwrap(), "outside", 7000);
        let outside = SocketAddrV4::new(world.clients.node_address(1), 7000);
        for send_request in [tcp_request, udp_request] {
            let response = task.within(|| send_request(outside)).unwrap();
            assert_eq!(response.peer.ip(), world.hosts.node_address(1));
        }
    });
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn removing_a_backend_under_load_fails_no_connection() {
    with_nodes(2, |world| {
        let tasks: Vec<_> =
            (0..4).map(|n| world.start_task(n % 2 + 1, (n / 2).into(), &format!("web.{n}"))).collect();
        let all: Vec<_> = tasks.iter().collect();
        world.publish(PORT, &all);
        // The load is TCP only, because changing UDP backends is slowed down by its conntrack scan.
        let (stop, completed) = (AtomicBool::new(false), AtomicU32::new(0));
        std::thread::scope(|scope| {
            let _stop = SetOnDrop(&stop);
            let load: Vec<_> = (1..=2)
                .map(|i| {
                    let (world, stop, completed) = (&*world, &stop, &completed);
                    let endpoint = world.endpoint(i, PORT);
                    scope.spawn(move || world.at_client(|| connect_until(stop, completed, endpoint)))
                })
                .collect();
            let mut changes = 0;
            let deadline = Deadline::after(Duration::from_secs(180));
            while changes < 400 || completed.load(Ordering::Relaxed) < 2000 {
                deadline.check("400 changes and 2000 connections");
                let count = [4, 3, 1, 2][changes % 4];
                let first = changes / 4 % 2;
                let mut mesh = world.mesh(PORT, &all[first..][..count.min(4 - first)]);
                mesh.ports.retain(|(protocol, _), _| *protocol == Protocol::Tcp);
                world.apply(&mesh);
                changes += 1;
            }
            stop.store(true, Ordering::Relaxed);
            for thread in load {
                thread.join().unwrap();
            }
        });
    });
}

fn connect_until(stop: &AtomicBool, completed: &AtomicU32, to: SocketAddrV4) {
    while !stop.load(Ordering::Relaxed) {
        Connection::open(to, HANDSHAKE_TIMEOUT).unwrap().finish().unwrap();
        completed.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn a_published_port_without_backends_refuses_the_first_packet() {
    with_published_task(2, 1, |world, task| {
        // New interfaces may drop packets until the kernel has activated them.
        for i in 1..=2 {
            world.at_client(|| tcp_request(world.endpoint(i, PORT))).unwrap();
        }
        world.publish(PORT, &[]);
        let before = world.at_client(syn_retransmissions);
        for i in 1..=2 {
            for send_request in [tcp_request, udp_request] {
                let error = world.at_client(|| send_request(world.endpoint(i, PORT))).unwrap_err();
                assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
            }
        }
        assert_eq!(world.at_client(syn_retransmissions), before);
        world.publish(PORT, &[task]);
        assert!(world.at_client(|| tcp_request(world.endpoint(2, PORT))).is_ok());
    });
}

#[test]
fn an_unserved_port_does_not_disturb_the_nodes_own_connections_from_it() {
    with_nodes(1, |world| {
        world.publish(PORT, &[]);
        let _outside = Server::start(world.clients.netns_fd(1).unwrap(), "outside", 7000);
        let outside = SocketAddrV4::new(world.clients.node_address(1), 7000);
        let from = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, PORT);
        let response =
            world.at_node(1, || Connection::read_greeting(connect_from(from, outside)?)).unwrap().greeting;
        assert_eq!(response.peer.port(), PORT);
    });
}

#[test]
fn a_udp_sender_moves_to_another_backend_when_its_own_is_removed() {
    with_nodes(2, |world| {
        let (one, two) = (world.start_task(1, 0, "one"), world.start_task(2, 0, "two"));
        world.publish(PORT, &[&one]);
        world.at_client(|| {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
            for i in 1..=2 {
                assert_eq!(udp_exchange(&socket, world.endpoint(i, PORT), TEST_TIMEOUT).unwrap().name, "one");
            }
            world.publish(PORT, &[&two]);
            for i in 1..=2 {
                assert_eq!(udp_exchange(&socket, world.endpoint(i, PORT), TEST_TIMEOUT).unwrap().name, "two");
            }
        });
    });
}

#[test]
fn a_pending_connection_to_a_dead_host_moves_to_another_backend() {
    with_nodes(1, |world| {
        let task = world.start_task(1, 0, "web.1");
        let mut mesh = world.mesh(PORT, &[]);
        // No host has this address.
        mesh.nodes.insert(9, Ipv4Addr::from(world.hosts.node_address(1).to_bits() + 100));
        let dead = SocketAddrV4::new(task_address(9, 0), TASK_PORT);
        mesh.ports.insert((Protocol::Tcp, PORT), vec![dead]);
        world.apply(&mesh);
        world.at_client(|| {
            let attempt = start_connect(world.endpoint(1, PORT)).unwrap();
            assert!(!connect_completes(&attempt, NO_REPLY_TIMEOUT));
            world.publish(PORT, &[&task]);
            assert!(connect_completes(&attempt, TEST_TIMEOUT));
            attempt.set_nonblocking(false).unwrap();
            assert_eq!(Connection::read_greeting(attempt).unwrap().greeting.name, "web.1");
        });
    });
}

#[test]
fn a_client_port_reused_after_a_reset_soon_reaches_the_new_backend() {
    with_nodes(2, |world| {
        let (killed, alive) = (world.start_task(2, 0, "web.1"), world.start_task(1, 0, "web.2"));
        let (from, port) = (SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 45_000), TASK_PORT + 1);
        let listener = killed.within(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).unwrap());
        world
            .node(2)
            .set_target_ports("web.1", &[TargetPort { protocol: Protocol::Tcp, target_port: port }])
            .unwrap();
        let mut mesh = world.mesh(PORT, &[]);
        mesh.ports.insert((Protocol::Tcp, PORT), vec![SocketAddrV4::new(task_address(2, 0), port)]);
        world.apply(&mesh);
        world.at_client(|| connect_and_reset(from, world.endpoint(1, PORT), &listener));
        world.publish(PORT, &[&alive]);
        world.node(2).detach("web.1").unwrap();
        let again =
            world.at_client(|| Connection::read_greeting(connect_from(from, world.endpoint(1, PORT))?));
        assert_eq!(again.unwrap().greeting.name, "web.2");
    });
}

#[test]
fn a_reused_client_port_leaves_a_silent_backend_and_idle_connections_stay() {
    with_nodes(2, |world| {
        let [silent, idle, alive] = [0, 1, 2].map(|it| world.start_task(2, it, &format!("web.{it}")));
        // With one port, the first client's cleanup would also serve the second.
        let [outside, local] = [45_000, 45_001].map(|port| SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, port));
        let to = world.endpoint(1, PORT);
        world.publish(PORT, &[&idle]);
        let mut kept = world.at_client(|| Connection::open(to, TEST_TIMEOUT)).unwrap();
        world.publish(PORT, &[&silent]);
        world.at_client(|| connect_and_vanish(outside, to));
        world.at_node(1, || connect_and_vanish(local, to));
        world.publish(PORT, &[&alive]);
        world.node(2).detach("web.0").unwrap();
        let server = |from| Connection::read_greeting(connect_from(from, to).unwrap()).unwrap().greeting.name;
        assert_eq!([world.at_node(1, || server(local)), world.at_client(|| server(outside))], ["web.2"; 2]);
        kept.echo("still there").unwrap();
    });
}

#[test]
fn a_udp_sender_from_before_the_port_was_published_is_served() {
    with_nodes(1, |world| {
        let task = world.start_task(1, 0, "one");
        world.at_client(|| {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
            // The port is not published yet, but the node still creates a conntrack entry.
            assert!(udp_exchange(&socket, world.endpoint(1, PORT), Duration::from_millis(50)).is_err());
            world.publish(PORT, &[&task]);
            assert_eq!(udp_exchange(&socket, world.endpoint(1, PORT), TEST_TIMEOUT).unwrap().name, "one");
        });
    });
}

#[test]
fn a_udp_sender_on_the_node_is_served_once_the_port_has_a_backend() {
    with_nodes(1, |world| {
        let task = world.start_task(1, 0, "one");
        world.publish(PORT, &[]);
        let socket = world.at_node(1, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))).unwrap();
        assert!(udp_exchange(&socket, world.endpoint(1, PORT), NO_REPLY_TIMEOUT).is_err());
        world.publish(PORT, &[&task]);
        assert_eq!(udp_exchange(&socket, world.endpoint(1, PORT), TEST_TIMEOUT).unwrap().name, "one");
    });
}

#[test]
fn a_local_udp_sender_gets_no_error_while_backends_change() {
    with_nodes(1, |world| {
        let task = world.start_task(1, 0, "one");
        world.publish(PORT, &[]);
        let socket = world.at_node(1, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))).unwrap();
        let (to, stop, sent) = (world.endpoint(1, PORT), AtomicBool::new(false), AtomicU32::new(0));
        std::thread::scope(|scope| {
            let _stop = SetOnDrop(&stop);
            let sender = scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    socket.send_to(b"x", to).unwrap();
                    sent.fetch_add(1, Ordering::Relaxed);
                }
            });
            for backends in [&[][..], &[&task]].into_iter().cycle().take(20) {
                world.publish(PORT, backends);
                // The second datagram is sent after the change, so the sender has a conntrack entry during the next
                // change.
                let enough = sent.load(Ordering::Relaxed) + 2;
                wait_until("two datagrams", || {
                    sent.load(Ordering::Relaxed) >= enough || sender.is_finished()
                });
            }
        });
    });
}

#[test]
fn one_client_port_through_two_nodes_to_one_task_makes_two_connections() {
    with_published_task(3, 3, |world, _| {
        let from = SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 45_000);
        world.at_client(|| {
            let mut open: Vec<_> = (1..=2)
                .map(|i| {
                    Connection::read_greeting(connect_from(from, world.endpoint(i, PORT)).unwrap()).unwrap()
                })
                .collect();
            for connection in &mut open {
                connection.echo("still here").unwrap();
                assert!(saw_client_address(world, &connection.greeting));
            }
        });
    });
}

#[test]
fn session_affinity_picks_the_same_task_on_every_node() {
    with_nodes(3, |world| {
        let tasks: Vec<_> =
            (0..4).map(|n| world.start_task(n % 3 + 1, (n / 3).into(), &format!("web.{n}"))).collect();
        let all: Vec<_> = tasks.iter().collect();
        let publish = |tasks: &[&Task]| {
            let mut mesh = world.mesh(PORT, tasks);
            mesh.affinity_ports = mesh.ports.keys().copied().collect();
            world.apply(&mesh);
        };
        let seen = || -> BTreeSet<String> {
            let send_request = |n: u16| tcp_request(world.endpoint(n % 3 + 1, PORT)).unwrap().name;
            world.at_client(|| (0..12).map(send_request).collect())
        };
        world.publish(PORT, &all);
        assert!(seen().len() > 1, "as usual");
        publish(&all);
        let own = seen();
        assert_eq!(own.len(), 1);
        assert!(!require_program("nft") || world.shell(1, "nft list ruleset > /dev/null") == Some(0));
        // The client keeps its backend while other backends are removed, and moves only when its own is removed.
        let index = (0..4).find(|n| own.contains(&format!("web.{n}"))).unwrap();
        publish(&[all[(index + 1) % 4], all[index]]);
        assert_eq!(seen(), own);
        publish(&[all[(index + 1) % 4]]);
        assert_eq!(seen(), BTreeSet::from([format!("web.{}", (index + 1) % 4)]));
        // Publishing the port again without session affinity balances the client over all backends.
        world.node(1).apply_mesh(&Mesh::default()).unwrap();
        world.publish(PORT, &all);
        assert!(seen().len() > 1, "as usual again");
    });
}

#[test]
fn accepted_and_refused_connections_are_counted_per_port() {
    with_published_task(2, 2, |world, task| {
        let count = |times| {
            let send_request = |_: &u32| tcp_request(world.endpoint(1, PORT)).is_ok();
            world.at_client(|| (0..times).filter(send_request).count())
        };
        assert_eq!(count(5), 5);
        world.publish(PORT, &[]);
        assert_eq!(count(3), 0);
        world.publish(PORT, &[task]);
        assert_eq!(count(1), 1);
        let figures = world.node(1).port_stats().unwrap();
        let of_tcp = figures.iter().find(|it| it.protocol == Protocol::Tcp).unwrap();
        assert_eq!((of_tcp.published, of_tcp.backends), (PORT, 1));
        assert_eq!(of_tcp.counters, ConnectionCounters { connections: 6, refused: 3 });
        assert!(world.node(1).describe_drift().unwrap().is_empty());
        assert_eq!(world.node(1).backend_count((Protocol::Tcp, PORT + 1)), None);
    });
}

#[test]
fn a_host_port_is_served_only_on_its_node() {
    with_nodes(2, |world| {
        let (task, neighbour) = (world.start_task(1, 0, "web.1"), world.start_task(1, 1, "web.2"));
        let ports = [host_port(Protocol::Tcp, 9000), host_port(Protocol::Udp, 9000)];
        world.node(1).set_host_ports("web.1", &ports).unwrap();
        let here = world.endpoint(1, 9000);
        for send_request in [tcp_request, udp_request] {
            let response = world.at_client(|| send_request(here)).unwrap();
            assert!(response.name == "web.1" && saw_client_address(world, &response), "{response:?}");
            let loopback = SocketAddrV4::new(Ipv4Addr::LOCALHOST, 9000);
            assert_eq!(world.at_node(1, || send_request(loopback)).unwrap().name, "web.1");
            assert_eq!(neighbour.within(|| send_request(here)).unwrap().name, "web.1");
            assert_eq!(task.within(|| send_request(here)).unwrap().name, "web.1");
        }
        let elsewhere = world.at_client(|| tcp_request(world.endpoint(2, 9000))).unwrap_err();
        assert_eq!(elsewhere.kind(), io::ErrorKind::ConnectionRefused);
        world.node(1).set_host_ports("web.1", &[]).unwrap();
        let gone = world.at_client(|| tcp_request(here)).unwrap_err();
        assert_eq!(gone.kind(), io::ErrorKind::ConnectionRefused);
    });
}

#[test]
fn a_node_that_leaves_the_mesh_gets_no_more_connections() {
    with_nodes(3, |world| {
        let (stays, goes) = (world.start_task(2, 0, "stays"), world.start_task(3, 0, "goes"));
        world.publish(PORT, &[&stays, &goes]);
        let mut mesh = world.mesh(PORT, &[&stays]);
        mesh.nodes.remove(&3);
        world.node(1).apply_mesh(&mesh).unwrap();
        world.node(2).apply_mesh(&mesh).unwrap();
        let seen: BTreeSet<String> =
            world.at_client(|| (0..20).map(|_| tcp_request(world.endpoint(1, PORT)).unwrap().name).collect());
        assert_eq!(seen, BTreeSet::from(["stays".to_owned()]));
        world.publish(PORT, &[&goes]);
        assert_eq!(world.at_client(|| tcp_request(world.endpoint(1, PORT))).unwrap().name, "goes");
        world.apply(&Mesh::default());
        assert!(world.at_client(|| tcp_request(world.endpoint(1, PORT))).is_err());
    });
}

#[test]
fn host_loopback_reaches_published_ports_of_a_development_network() {
    with_published_task(3, 2, |world, _| {
        let ports = BTreeSet::from([(Protocol::Tcp, PORT), (Protocol::Udp, PORT)]);
        // Losing a node must not fail a connection, whether its link is down or it has left and stopped forwarding.
        let disabled = world.hosts.run_in_node(1, || std::fs::write("/proc/sys/net/ipv4/ip_forward", "0"));
        disabled.unwrap().unwrap();
        world.hosts.publish(&ports, &BTreeSet::from([world.hosts.node_address(1)])).unwrap();
        world.hosts.link_down(3).unwrap();
        for address in [Ipv4Addr::LOCALHOST, world.hosts.host_address()] {
            for _ in 0..10 {
                assert_eq!(tcp_request(SocketAddrV4::new(address, PORT)).unwrap().name, "web.1");
                assert_eq!(udp_request(SocketAddrV4::new(address, PORT)).unwrap().name, "web.1");
            }
            let other = tcp_request(SocketAddrV4::new(address, PORT + 1)).unwrap_err();
            assert_eq!(other.kind(), io::ErrorKind::ConnectionRefused);
        }
        world.hosts.publish(&BTreeSet::new(), &BTreeSet::new()).unwrap();
        assert!(tcp_request(SocketAddrV4::new(Ipv4Addr::LOCALHOST, PORT)).is_err());
        world.hosts.link_up(3).unwrap();
        assert_eq!(world.at_client(|| tcp_request(world.endpoint(3, PORT))).unwrap().name, "web.1");
    });
}
