//! Tests the traffic that the node's firewall must block.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::os::fd::AsRawFd;
use std::process::Command;

use nix::sys::socket::{setsockopt, sockopt};
use swarm_network::{NodeNetworkConfig, Protocol};

use crate::world::{
    Connection, NO_REPLY_TIMEOUT, Server, ServerReply, TestCluster, host_port, tcp_request,
    with_configured_nodes, with_nodes,
};

fn with_and_without_egress_hook(count: u16, test: fn(&mut TestCluster)) {
    with_nodes(count, test);
    with_configured_nodes(count, |config| config.use_egress_hook = false, test);
}

/// Whether a TCP connection to `to` times out or fails as unreachable.
fn is_blocked(to: SocketAddrV4) -> bool {
    match Connection::open(to, NO_REPLY_TIMEOUT) {
        Ok(_) => false,
        Err(error) => matches!(
            error.kind(),
            io::ErrorKind::TimedOut | io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable
        ),
    }
}

#[test]
fn tasks_cannot_reach_local_or_remote_gateway_addresses() {
    with_and_without_egress_hook(2, |world| {
        let (one, beside, there) = (
            world.start_task(1, 0, "one"),
            world.start_task(1, 1, "beside"),
            world.start_task(2, 0, "there"),
        );
        world.publish(8080, &[&there]);
        for target in [&beside, &there] {
            assert!(one.within(|| is_blocked(SocketAddrV4::new(target.address, 80))));
        }
        // External clients cannot reach gateway addresses through any node, even with a route to them.
        for target in [&one, &there] {
            assert!(world.at_client(|| is_blocked(SocketAddrV4::new(target.address, 80))));
        }
        assert!(one.within(|| tcp_request(world.endpoint(1, 8080))).is_ok());
    });
}

#[test]
fn local_users_reach_tasks_only_through_published_ports() {
    with_nodes(1, |world| {
        let task = world.start_task(1, 0, "task");
        let direct = SocketAddrV4::new(task.address, 80);
        world.publish(8080, &[&task]);
        assert_eq!(as_user(world, 1, || tcp_request(world.endpoint(1, 8080))).unwrap().name, "task");
        assert_eq!(
            as_user(world, 1, || tcp_request(direct)).unwrap_err().kind(),
            io::ErrorKind::ConnectionRefused
        );
        assert_eq!(world.at_node(1, || tcp_request(direct)).unwrap().name, "task");
    });
}

#[test]
fn only_nodes_reach_a_nodes_service_namespace() {
    with_and_without_egress_hook(2, |world| {
        let (netns, address) = world.node(2).attach_service(&[7946]).unwrap();
        let service = SocketAddrV4::new(address, 7946);
        let (_server, _other) = (Server::start(&netns, "two", 7946), Server::start(&netns, "closed", 7947));
        let (here, there) = (world.start_task(1, 0, "here"), world.start_task(2, 0, "there"));
        world.publish(8080, &[&there]);
        assert_eq!(world.at_node(1, || tcp_request(service)).unwrap().name, "two");
        let closed = SocketAddrV4::new(*service.ip(), 7947);
        assert!(world.at_node(1, || is_blocked(closed)));
        for task in [&here, &there] {
            assert!(task.within(|| is_blocked(service)));
        }
        assert!(world.at_client(|| is_blocked(service)));
        // A restarted daemon gets a new service namespace with the same address.
        let (_again, address) = world.node(2).attach_service(&[7946]).unwrap();
        assert_eq!(address, *service.ip());
    });
}

#[test]
fn a_task_does_not_reach_its_nodes_loopback() {
    with_nodes(1, |world| {
        let task = world.start_task(1, 0, "web.1");
        let node = world.hosts.netns_fd(1).unwrap();
        let _service = Server::start(node, "private", 7000);
        let response = task.within(|| {
            let socket = UdpSocket::bind((task.address, 0)).unwrap();
            // Bypass the task's loopback interface and send to the node.
            setsockopt(&socket, sockopt::BindToDevice, &"gw".into()).unwrap();
            let target = SocketAddrV4::new(Ipv4Addr::LOCALHOST, 7000);
            crate::world::udp_exchange(&socket, target, NO_REPLY_TIMEOUT)
        });
        assert!(response.is_err(), "{response:?}");
    });
}

#[test]
fn tasks_reach_only_node_ports_that_are_opened_to_them() {
    let open = |config: &mut NodeNetworkConfig| {
        config.ports_open_to_tasks.insert((Protocol::Tcp, 7001));
    };
    with_configured_nodes(2, open, |world| {
        let (task, other) = (world.start_task(1, 0, "one"), world.start_task(2, 0, "other"));
        world.publish(8080, &[&other]);
        world.node(2).set_host_ports("other", &[host_port(Protocol::Tcp, 9000)]).unwrap();
        for node in 1..=2 {
            let netns = world.hosts.netns_fd(node).unwrap();
            let _closed = Server::start(netns, "closed", 7000);
            let _open = Server::start(netns, "open", 7001);
            let refused = task.within(|| tcp_request(world.endpoint(node, 7000))).unwrap_err();
            assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused, "of node {node}");
            assert_eq!(task.within(|| tcp_request(world.endpoint(node, 7001))).unwrap().name, "open");
            assert_eq!(task.within(|| tcp_request(world.endpoint(node, 8080))).unwrap().name, "other");
            let nodes = 3 - node;
            assert_eq!(
                world.at_node(nodes, || tcp_request(world.endpoint(node, 7000))).unwrap().name,
                "closed"
            );
        }
        assert_eq!(task.within(|| tcp_request(world.endpoint(2, 9000))).unwrap().name, "other");
    });
}

#[test]
fn tasks_reach_a_second_public_address_of_a_node_unless_it_is_guarded() {
    let is_reached = |world: &mut TestCluster| {
        let public = SocketAddrV4::new(Ipv4Addr::new(203, 0, 113, 2), 7000);
        assert_eq!(world.shell(2, "ip address add 203.0.113.2/32 dev lo"), Some(0));
        assert_eq!(
            world.shell(1, &format!("ip route add 203.0.113.2 via {}", world.endpoint(2, 0).ip())),
            Some(0)
        );
        let _program = Server::start(world.hosts.netns_fd(2).unwrap(), "program", 7000);
        world.at_node(1, || tcp_request(public)).unwrap();
        world.start_task(1, 0, "one").within(|| tcp_request(public)).is_ok()
    };
    with_nodes(2, |world| assert!(is_reached(world)));
    with_configured_nodes(2, |it| it.guards_public_addresses = true, |world| assert!(!is_reached(world)));
}

/// Connects to a mock metadata service on the test's router, first from the node and then from a task.
fn query_mock_metadata(world: &TestCluster, port: u16) -> [io::Result<ServerReply>; 2] {
    let address = Ipv4Addr::new(169, 254, 169, 254);
    let script = format!("ip link set lo up; ip address replace {address}/32 dev lo");
    assert!(Command::new("sh").args(["-ec", &script]).status().unwrap().success());
    let _service = Server::start(File::open("/proc/thread-self/ns/net").unwrap(), "cloud", port);
    let (task, to) =
        (world.start_task(1, port.into(), &format!("web.{port}")), SocketAddrV4::new(address, port));
    [world.at_node(1, || tcp_request(to)), task.within(|| tcp_request(to))]
}

#[test]
fn tasks_reach_cloud_metadata_only_if_allowed() {
    with_nodes(1, |world| {
        let [node, task] = query_mock_metadata(world, 80);
        assert_eq!(node.unwrap().name, "cloud");
        assert_eq!(task.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        assert!(query_mock_metadata(world, 53).iter().all(Result::is_ok), "names are answered there");
    });
    let open = |config: &mut NodeNetworkConfig| config.allow_metadata = true;
    with_configured_nodes(1, open, |world| assert!(query_mock_metadata(world, 80).iter().all(Result::is_ok)));
}

/// Nodes trust VXLAN packets from another node's address, so that node's users must not be able to send any.
#[test]
fn local_users_cannot_send_to_the_vxlan_port() {
    with_and_without_egress_hook(2, |world| {
        let victim = world.start_task(1, 0, "victim");
        let port = NodeNetworkConfig::DEFAULT_VXLAN_PORT;
        let send = |from: u16, user: u32, to: u16| {
            let to = world.hosts.node_address(to);
            let script = format!(
                "setpriv --reuid {user} --clear-groups bash -c 'echo >/dev/udp/{to}/{port}' 2>/dev/null"
            );
            world.shell(from, &script)
        };
        assert_eq!(send(2, 0, 1), Some(0), "root may: the test sends what would get through");
        assert_ne!(send(2, 65534, 1), Some(0));
        let bound = as_user(world, 2, || {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
            setsockopt(&socket, sockopt::BindToDevice, &"eth0".into()).unwrap();
            socket.send_to(b"frame", world.endpoint(1, port))
        });
        assert_eq!(bound.unwrap_err().kind(), io::ErrorKind::PermissionDenied);
        world.publish(8080, &[&victim]);
        assert_eq!(as_user(world, 2, || tcp_request(world.endpoint(2, 8080))).unwrap().name, "victim");
        let frame = tunnel_frame(victim.address);
        with_udp_receiver(world, victim.netns.try_clone().unwrap(), |received| {
            let tunnel = world.endpoint(1, port);
            let _ = world
                .at_node(1, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap().send_to(&frame, tunnel));
            assert!(!received(), "a frame by loopback reached the task");
        });
    });
}

#[test]
fn vxlan_packets_are_accepted_only_from_nodes() {
    with_and_without_egress_hook(2, |world| {
        let (victim, attacker) = (world.start_task(1, 0, "victim"), world.start_task(2, 0, "attacker"));
        world.publish(8080, &[]);
        with_udp_receiver(world, victim.netns.try_clone().unwrap(), |received| {
            let frame = tunnel_frame(victim.address);
            let tunnel = world.endpoint(1, NodeNetworkConfig::DEFAULT_VXLAN_PORT);
            let send = || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap().send_to(&frame, tunnel);
            let _ = world.at_client(send);
            assert!(!received(), "an outsider's frame reached the task");
            let _ = attacker.within(send);
            assert!(!received(), "a task's frame reached the task");
            world.at_node(2, || {
                let socket = UdpSocket::bind((*world.endpoint(2, 0).ip(), 0)).unwrap();
                socket.set_broadcast(true).unwrap();
                for all in [Ipv4Addr::BROADCAST, Ipv4Addr::new(224, 0, 0, 1)] {
                    socket.send_to(&frame, (all, tunnel.port())).unwrap();
                }
            });
            assert!(!received(), "a frame for all machines reached the task");
            world.at_node(2, send).unwrap();
            assert!(received(), "a node's frame reaches the task: the test sends what would get through");
        });
    });
}

/// Runs `act` on a node so that the sockets it opens belong to an unprivileged user.
fn as_user<T: Send>(world: &TestCluster, node: u16, act: impl FnOnce() -> T + Send) -> T {
    world.at_node(node, || {
        nix::unistd::setfsuid(65534.into());
        let done = act();
        nix::unistd::setfsuid(0.into());
        done
    })
}

#[test]
fn a_node_does_not_route_for_other_hosts_even_after_a_restart() {
    with_nodes(2, |world| {
        let (far, port) = (Ipv4Addr::new(198, 51, 100, 2), 7000);
        let behind = world.start_task(1, 0, "behind");
        let _server = Server::start(&behind.netns, "behind", port);
        let netns = format!("/proc/{}/fd/{}", std::process::id(), behind.netns.as_raw_fd());
        let add_veth = format!(
            "ip link add second type veth peer name first netns {netns} && ip address add 198.51.100.1/24 dev second && \
             ip link set second up && nsenter --net={netns} sh -ec 'ip address add {far}/24 dev first; ip link set first up; \
             ip route add {} via 198.51.100.1'",
            world.hosts.node_address(2)
        );
        assert_eq!(world.shell(1, &add_veth), Some(0));
        assert_eq!(
            world.shell(2, &format!("ip route add {far} via {}", world.hosts.node_address(1))),
            Some(0)
        );
        let to = SocketAddrV4::new(far, port);
        assert!(world.at_node(2, || is_blocked(to)));
        world.nodes.clear();
        world.open_node(1);
        assert!(world.at_node(2, || is_blocked(to)));
        assert!(world.at_node(1, || tcp_request(to)).is_ok(), "it is there");
        assert_eq!(world.shell(1, "nft list table inet swarm | grep -q no_ipv4_router"), Some(0));
    });
}

/// Runs `test` with a function that reports whether a datagram has arrived at the task's UDP port 81.
fn with_udp_receiver(world: &TestCluster, netns: std::os::fd::OwnedFd, test: impl FnOnce(&dyn Fn() -> bool)) {
    world
        .node(1)
        .set_target_ports(
            "victim",
            &[swarm_network::TargetPort { protocol: swarm_network::Protocol::Udp, target_port: 81 }],
        )
        .unwrap();
    let socket = crate::world::within(netns, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 81)).unwrap());
    socket.set_read_timeout(Some(NO_REPLY_TIMEOUT)).unwrap();
    test(&|| socket.recv_from(&mut [0; 100]).is_ok());
}

/// Builds a VXLAN packet, as node 2 would send it, with a UDP datagram for port 81 of a task.
fn tunnel_frame(task: Ipv4Addr) -> Vec<u8> {
    let mut frame = vec![0x08, 0, 0, 0];
    frame.extend_from_slice(&(NodeNetworkConfig::DEFAULT_VNI << 8).to_be_bytes());
    frame.extend_from_slice(&[0x02, 0xff, 0, 0, 0, 1, 0x02, 0xff, 0, 0, 0, 2, 0x08, 0x00]);
    let mut header = vec![0x45, 0, 0, 20 + 8 + 4, 0, 1, 0, 0, 64, 17, 0, 0];
    header.extend_from_slice(&[203, 0, 113, 7]);
    header.extend_from_slice(&task.octets());
    let sum: u32 = header.chunks(2).map(|pair| u32::from(u16::from_be_bytes([pair[0], pair[1]]))).sum();
    let folded = (sum & 0xffff) + (sum >> 16);
    let checksum = !u16::try_from(folded).unwrap();
    header[10..12].copy_from_slice(&checksum.to_be_bytes());
    frame.extend_from_slice(&header);
    frame.extend_from_slice(&[0x30, 0x39, 0, 81, 0, 12, 0, 0, b'e', b'v', b'i', b'l']);
    frame
}
