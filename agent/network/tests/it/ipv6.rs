//! Tests the data path over IPv6, where task and service addresses are derived from their IPv4 addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::process::{Command, Stdio};
use std::time::Duration;

use swarm_model::embed_in_ipv6;
use swarm_network::{DevNetwork, Overlay, Protocol};
use swarm_test_support::{require_program, wait_until};

use crate::overlay::{assert_reset, empty_overlay, idle_connection, lose};
use crate::world::{
    Connection, NO_REPLY_TIMEOUT, Server, ServerReply, TASK_PORT, TEST_TIMEOUT, Task, TestCluster, host_port,
    tcp_request, with_configured_nodes,
};

const PORT: u16 = 8080;
const GATEWAY_SUBNET: &str = "fd00:1:2::/64";
/// The first 16 bits of the IPv6 prefixes of the nodes' and the clients' networks.
const NODE_PREFIX: u16 = 0xfd01;
const CLIENT_PREFIX: u16 = 0xfd02;

fn host_ipv6(network: u16, host: u16) -> Ipv6Addr {
    Ipv6Addr::new(network, 0, 0, 0, 0, 0, 0, host)
}

/// Runs `test` with IPv6 addresses on the nodes and on the clients behind the router.
fn with_ipv6(count: u16, test: impl FnOnce(&mut TestCluster) + Send) {
    with_configured_nodes(
        count,
        |config| config.ipv6 = Some(GATEWAY_SUBNET.parse().unwrap()),
        |world| {
            for (hosts, network) in [(&world.hosts, NODE_PREFIX), (&world.clients, CLIENT_PREFIX)] {
                let name = hosts.netns_name(1);
                let name = name.strip_prefix("swarm-").unwrap().strip_suffix("-1").unwrap();
                // Neighbour discovery for forwarded packets needs a link-local address, which these interfaces lack.
                let add = |host, interface: &str| {
                    let own = host_ipv6(network, host);
                    format!(
                        "ip addr add {own}/64 dev {interface} nodad; ip addr add fe80::{host}/64 dev {interface} nodad; "
                    )
                };
                let router = host_ipv6(network, 0xfe);
                let script =
                    add(0xfe, &format!("sw-{name}")) + "echo 1 > /proc/sys/net/ipv6/conf/all/forwarding";
                assert!(Command::new("sh").args(["-ec", &script]).status().unwrap().success());
                for i in 1..=hosts.node_count() {
                    let script = add(i, "eth0") + &format!("ip -6 route add default via {router}");
                    run_script(hosts, i, &script);
                }
            }
            // Fill the neighbour caches through a closed port, because the path between the hosts is not under test.
            for i in 1..=world.hosts.node_count() {
                let node = SocketAddr::from((host_ipv6(NODE_PREFIX, i), 1));
                let _ = world.at_client(|| TcpStream::connect_timeout(&node, Duration::from_secs(2)));
            }
            test(world);
        },
    );
}

fn run_script(hosts: &DevNetwork, i: u16, script: &str) {
    let status = hosts.spawn(i, Command::new("sh").args(["-ec", script])).unwrap().wait().unwrap();
    assert!(status.success(), "{script}");
}

fn request_tcp(to: (Ipv6Addr, u16), timeout: Duration) -> io::Result<ServerReply> {
    let connection = Connection::read_greeting(TcpStream::connect_timeout(&SocketAddr::from(to), timeout)?)?;
    let response = connection.greeting.clone();
    connection.finish()?;
    Ok(response)
}

/// Sends a request over TCP and one over UDP, and returns both responses.
fn request_both(to: (Ipv6Addr, u16)) -> [ServerReply; 2] {
    let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).unwrap();
    socket.connect(to).unwrap();
    socket.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    socket.send(b"hello").unwrap();
    let mut buffer = [0; 100];
    let length = socket.recv(&mut buffer).unwrap_or_else(|error| panic!("{to:?}: {error}"));
    let text = String::from_utf8_lossy(&buffer[..length]).into_owned();
    let (name, peer) = text.split_once(' ').unwrap();
    let over_udp = ServerReply { name: name.to_owned(), peer: peer.parse().unwrap() };
    [request_tcp(to, TEST_TIMEOUT).unwrap_or_else(|error| panic!("{to:?}: {error}")), over_udp]
}

/// Starts an IPv6 server in the task, beside its IPv4 server. It runs until it is dropped.
fn serve_ipv6(task: &Task, name: &str) -> Server {
    task.within(|| std::fs::write("/proc/sys/net/ipv6/bindv6only", "1").unwrap());
    Server::start_at(&task.netns, name, (Ipv6Addr::UNSPECIFIED, TASK_PORT))
}

#[test]
fn published_ports_are_served_at_every_address_of_every_node() {
    with_ipv6(2, |world| {
        let (here, there) = (world.start_task(1, 0, "here"), world.start_task(2, 0, "there"));
        let _servers = [serve_ipv6(&here, "here"), serve_ipv6(&there, "there")];
        world.node(1).set_host_ports("here", &[host_port(Protocol::Tcp, 9000)]).unwrap();
        let mut mesh = world.mesh(PORT, &[&here]);
        mesh.ports.extend(world.mesh(PORT + 1, &[&there]).ports);
        world.apply(&mesh);
        let client = host_ipv6(CLIENT_PREFIX, 1);
        for (port, name) in [(PORT, "here"), (PORT + 1, "there")] {
            for node in 1..=2 {
                for response in world.at_client(|| request_both((host_ipv6(NODE_PREFIX, node), port))) {
                    assert_eq!((response.name.as_str(), response.peer.ip()), (name, client.into()));
                }
                // The node itself and its tasks reach the port too.
                for address in [Ipv6Addr::LOCALHOST, host_ipv6(NODE_PREFIX, node)] {
                    let replies = world.at_node(node, || request_both((address, port)));
                    assert_eq!(replies[0].name, name, "{address}");
                }
                for task in [&here, &there] {
                    assert_eq!(
                        task.within(|| request_both((host_ipv6(NODE_PREFIX, node), port)))[1].name,
                        name
                    );
                }
            }
        }
        assert_eq!(
            world.at_client(|| request_tcp((host_ipv6(NODE_PREFIX, 1), 9000), TEST_TIMEOUT)).unwrap().name,
            "here"
        );
        assert_eq!(
            world.at_node(1, || request_tcp((Ipv6Addr::LOCALHOST, 9000), TEST_TIMEOUT)).unwrap().name,
            "here"
        );
        world.publish(PORT, &[]);
        let refused =
            world.at_client(|| request_tcp((host_ipv6(NODE_PREFIX, 2), PORT), TEST_TIMEOUT)).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
        // Simulate a restart of systemd-networkd.
        let before = world.node(2).repair_count();
        run_script(&world.hosts, 2, "ip -6 rule del pref 1000; ip -6 route flush table all proto 83");
        let is_intact = || world.node(2).describe_drift().is_ok_and(|left| left.is_empty());
        wait_until("the node's network is whole again", || {
            world.node(2).repair_count() > before && is_intact()
        });
        world.publish(PORT, &[&there]);
        assert_eq!(world.at_client(|| request_both((host_ipv6(NODE_PREFIX, 1), PORT)))[0].name, "there");
    });
}

#[test]
fn a_host_port_keeps_the_address_of_an_outside_client() {
    with_ipv6(2, |world| {
        let proxy = world.start_task(1, 0, "proxy");
        let (near, far) = (world.start_task(1, 1, "near"), world.start_task(2, 0, "far"));
        let _server = serve_ipv6(&proxy, "proxy");
        world.node(1).set_host_ports("proxy", &[host_port(Protocol::Tcp, PORT)]).unwrap();
        let (node, gateway) =
            (world.endpoint(1, PORT), Ipv4Addr::from_bits(proxy.address.to_bits() & !0x3ff));
        let peer = |to| tcp_request(to).unwrap().peer.ip();
        let ipv6 = world.at_client(|| request_tcp((host_ipv6(NODE_PREFIX, 1), PORT), TEST_TIMEOUT));
        assert_eq!(ipv6.unwrap().peer.ip(), host_ipv6(CLIENT_PREFIX, 1));
        assert_eq!(world.at_client(|| peer(node)), world.clients.node_address(1));
        assert_eq!(world.at_node(1, || peer(node)), *node.ip());
        assert_eq!(
            world.at_node(1, || peer(std::net::SocketAddrV4::new(Ipv4Addr::LOCALHOST, PORT))),
            gateway
        );
        assert_eq!(near.within(|| peer(node)), gateway);
        assert_eq!(far.within(|| peer(node)), *world.endpoint(2, PORT).ip());
    });
}

#[test]
fn session_affinity_works_over_ipv6() {
    with_ipv6(2, |world| {
        let tasks =
            [world.start_task(1, 0, "one"), world.start_task(2, 0, "two"), world.start_task(2, 1, "three")];
        let _servers = [(0, "one"), (1, "two"), (2, "three")].map(|(n, name)| serve_ipv6(&tasks[n], name));
        let mut mesh = world.mesh(PORT, &tasks.each_ref());
        mesh.affinity_ports = mesh.ports.keys().copied().collect();
        world.apply(&mesh);
        let ask = |n: u16| request_both((host_ipv6(NODE_PREFIX, n % 2 + 1), PORT))[0].name.clone();
        let seen: BTreeSet<String> = world.at_client(|| (0..10).map(ask).collect());
        assert_eq!(seen.len(), 1, "{seen:?}");
        assert!(!require_program("nft") || world.shell(1, "nft list ruleset > /dev/null") == Some(0));
    });
}

#[test]
fn tasks_reach_only_external_hosts_over_ipv6() {
    with_ipv6(2, |world| {
        let (task, other) = (world.start_task(1, 0, "one"), world.start_task(2, 0, "other"));
        let _server = serve_ipv6(&other, "other");
        let open = |netns, name| Server::start_at(netns, name, (Ipv6Addr::UNSPECIFIED, 7000));
        let _outside = open(world.clients.netns_fd(1).unwrap(), "outside");
        let _nodes = [1, 2].map(|node| open(world.hosts.netns_fd(node).unwrap(), "node"));
        for response in task.within(|| request_both((host_ipv6(CLIENT_PREFIX, 1), 7000))) {
            assert_eq!(
                (response.name.as_str(), response.peer.ip()),
                ("outside", host_ipv6(NODE_PREFIX, 1).into())
            );
        }
        for node in 1..=2 {
            let refused =
                task.within(|| request_tcp((host_ipv6(NODE_PREFIX, node), 7000), TEST_TIMEOUT)).unwrap_err();
            assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused, "of node {node}");
        }
        let hidden = (embed_in_ipv6(GATEWAY_SUBNET.parse().unwrap(), other.address), TASK_PORT);
        assert!(task.within(|| request_tcp(hidden, NO_REPLY_TIMEOUT)).is_err());
        assert!(world.at_client(|| request_tcp(hidden, NO_REPLY_TIMEOUT)).is_err());
        assert!(world.at_node(1, || request_tcp(hidden, NO_REPLY_TIMEOUT)).is_err());
    });
}

const SERVICE: Ipv4Addr = Ipv4Addr::new(10, 128, 0, 2);

fn overlay(number: u16, endpoints: &[(Ipv4Addr, u16)], tasks: &[Ipv4Addr]) -> Overlay {
    Overlay {
        ipv6_subnet: Some(format!("fd00:1:2:{number}::/64").parse().unwrap()),
        endpoints: endpoints.iter().copied().collect(),
        services: BTreeMap::from([(SERVICE, tasks.iter().copied().collect())]),
        ..empty_overlay()
    }
}

#[test]
fn services_of_a_network_have_ipv6_addresses_too() {
    with_ipv6(2, |world| {
        world.apply(&world.mesh(PORT, &[]));
        let address = |task: u8| Ipv4Addr::new(10, 128, 0, 10 + task);
        let at = |network: u16, address| {
            (embed_in_ipv6(overlay(network, &[], &[]).ipv6_subnet.unwrap(), address), TASK_PORT)
        };
        let places = [(1, 0), (1, 1), (2, 2)];
        let endpoints = places.map(|(node, task)| (address(task), node));
        let apply = |network, tasks: &[u8]| {
            let tasks: Vec<_> = tasks.iter().map(|&task| address(task)).collect();
            for node in world.nodes.values() {
                node.apply_overlay(network, Some(&overlay(network, &endpoints, &tasks))).unwrap();
            }
        };
        apply(1, &[0, 1, 2]);
        apply(2, &[0]);
        let (mut held, mut servers) = (Vec::new(), Vec::new());
        let tasks = places.map(|(node, number)| {
            let name = format!("web.{number}");
            let task = world.start_task(node, number.into(), &name);
            held.push(world.node(node).join_overlay(&name, 1, address(number)).unwrap());
            servers.push(serve_ipv6(&task, &name));
            task
        });
        let stranger = world.start_task(1, 9, "stranger");
        held.push(world.node(1).join_overlay("stranger", 2, address(0)).unwrap());
        for (client, number) in tasks.iter().zip(0..) {
            for other in 0..3 {
                for response in client.within(|| request_both(at(1, address(other)))) {
                    assert_eq!(response.name, format!("web.{other}"));
                    assert_eq!(response.peer.ip(), at(1, address(number)).0);
                }
            }
            let names = client.within(|| {
                (0..60).flat_map(|_| request_both(at(1, SERVICE))).map(|it| it.name).collect::<BTreeSet<_>>()
            });
            assert_eq!(names.len(), 3);
        }
        assert!(stranger.within(|| request_tcp(at(1, address(1)), NO_REPLY_TIMEOUT)).is_err());

        // Established connections keep their backend, while UDP senders move to the new one.
        apply(1, &[1]);
        let (mut open, socket) = tasks[0].within(|| {
            let stream = TcpStream::connect(at(1, SERVICE)).unwrap();
            let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).unwrap();
            socket.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
            (Connection::read_greeting(stream).unwrap(), socket)
        });
        for (task, name) in [(1, "web.1"), (2, "web.2")] {
            apply(1, &[task]);
            socket.send_to(b"hello", at(1, SERVICE)).unwrap();
            let mut buffer = [0; 5];
            socket.recv(&mut buffer).unwrap();
            assert_eq!(buffer, name.as_bytes());
            open.echo("still here").unwrap();
        }
        apply(1, &[]);
        let refused = tasks[0].within(|| request_tcp(at(1, SERVICE), TEST_TIMEOUT)).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
        apply(1, &[0]);
        if require_program("nft") {
            let list =
                || Command::new("nft").args(["list", "ruleset"]).stdout(Stdio::piped()).output().unwrap();
            for listed in [tasks[0].within(list), world.at_node(1, list)] {
                let text = String::from_utf8_lossy(&listed.stdout);
                assert!(listed.status.success() && text.contains("dnat ip6 to"), "{listed:?}");
            }
        }
    });
}

#[test]
fn ipv6_replies_return_without_the_egress_hook() {
    with_ipv6(2, |world| {
        world.configure =
            |config| (config.ipv6, config.use_egress_hook) = (Some(GATEWAY_SUBNET.parse().unwrap()), false);
        world.reopen_unheld(2);
        let task = world.start_task(2, 0, "web.1");
        let _server = serve_ipv6(&task, "web.1");
        world.publish(PORT, &[&task]);
        for response in world.at_client(|| request_both((host_ipv6(NODE_PREFIX, 1), PORT))) {
            assert_eq!(response.peer.ip(), host_ipv6(CLIENT_PREFIX, 1));
        }
    });
}

#[test]
fn an_ipv6_network_works_over_a_host_network_with_mtu_1280() {
    with_ipv6(2, |world| {
        for node in 1..=2 {
            assert_eq!(world.shell(node, "ip link set eth0 mtu 1280"), Some(0));
            world.reopen_unheld(node);
        }
        world.apply(&world.mesh(PORT, &[]));
        let endpoints = [(Ipv4Addr::new(10, 128, 0, 11), 1), (Ipv4Addr::new(10, 128, 0, 12), 2)];
        let network = overlay(1, &endpoints, &[]);
        let [(client, _held), (server, _also_held)] = endpoints.map(|(address, node)| {
            world.node(node).apply_overlay(1, Some(&network)).unwrap();
            (world.start_task(node, 0, "web"), world.node(node).join_overlay("web", 1, address).unwrap())
        });
        let (ipv4, port) = (endpoints[1].0, TASK_PORT + 1);
        let _server = Server::start_at(&server.netns, "web", (Ipv6Addr::UNSPECIFIED, port));
        let ipv6 = embed_in_ipv6(network.ipv6_subnet.unwrap(), ipv4);
        for to in [SocketAddr::from((ipv6, port)), SocketAddr::from((ipv4, port))] {
            let stream = client.within(|| TcpStream::connect_timeout(&to, TEST_TIMEOUT)).unwrap();
            Connection::read_greeting(stream).unwrap().echo(&"x".repeat(100_000)).unwrap();
        }
    });
}

#[test]
fn ipv6_connections_to_a_lost_task_are_reset() {
    with_ipv6(2, |world| {
        let (client, lost) = (world.start_task(1, 0, "client"), world.start_task(2, 0, "lost"));
        let _server = serve_ipv6(&lost, "lost");
        world.publish(PORT, &[&lost]);
        let connect = || idle_connection((host_ipv6(NODE_PREFIX, 1), PORT));
        let streams = [world.at_client(connect), client.within(connect)];
        lose(world, &[(None, lost.address)], 0);
        streams.iter().for_each(assert_reset);
    });
}
