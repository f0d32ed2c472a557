//! Tests conflicts between published ports and programs that listen on the host.

use std::net::{Ipv4Addr, SocketAddrV4};

use swarm_network::{Protocol, TaskError};
use swarm_test_support::wait_until;

use crate::world::{Server, host_port, tcp_request, udp_request, with_nodes};

const PORT: u16 = 22;

/// Regression test: publishing port 22 locked operators out of every host.
#[test]
fn a_host_program_keeps_its_port_when_the_port_is_published() {
    with_nodes(2, |world| {
        let task = world.start_task(2, 0, "web.1");
        let sshd = Server::start(world.hosts.netns_fd(1).unwrap(), "sshd", PORT);
        for _ in 0..2 {
            world.publish(PORT, &[&task]);
            for send_request in [tcp_request, udp_request] {
                assert_eq!(world.at_client(|| send_request(world.endpoint(1, PORT))).unwrap().name, "sshd");
                assert_eq!(world.at_client(|| send_request(world.endpoint(2, PORT))).unwrap().name, "web.1");
            }
        }
        drop(sshd);
        wait_until("the port serves the cluster once it is free", || {
            world
                .at_client(|| tcp_request(world.endpoint(1, PORT)))
                .is_ok_and(|response| response.name == "web.1")
        });
    });
}

#[test]
fn a_program_that_restarts_keeps_its_port() {
    with_nodes(2, |world| {
        let task = world.start_task(2, 0, "web.1");
        let sshd = Server::start(world.hosts.netns_fd(1).unwrap(), "sshd", PORT);
        world.publish(PORT, &[&task]);
        drop(sshd);
        // An upgrade may restart both the program and the daemon.
        world.open_node(1);
        world.publish(PORT, &[&task]);
        // Wait for the node's listener scan, which runs every two seconds.
        std::thread::sleep(std::time::Duration::from_millis(2_200));
        let _sshd = Server::start(world.hosts.netns_fd(1).unwrap(), "sshd", PORT);
        assert_eq!(world.at_client(|| tcp_request(world.endpoint(1, PORT))).unwrap().name, "sshd");
    });
}

/// WireGuard's port 51820, for example, is in the ephemeral range.
#[test]
fn a_host_program_keeps_a_port_in_the_ephemeral_range() {
    with_nodes(1, |world| {
        let task = world.start_task(1, 0, "web.1");
        let _tunnel = Server::start(world.hosts.netns_fd(1).unwrap(), "tunnel", 51_820);
        world.open_node(1);
        world.publish(51_820, &[&task]);
        assert_eq!(world.at_client(|| udp_request(world.endpoint(1, 51_820))).unwrap().name, "tunnel");
    });
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_program_that_rebinds_to_loopback_loses_the_other_addresses() {
    with_nodes(1, |world| {
        let task = world.start_task(1, 0, "web.1");
        let netns = world.hosts.netns_fd(1).unwrap();
        let database = Server::start(netns, "database", PORT);
        world.publish(PORT, &[&task]);
        drop(database);
        let _database = Server::start_at(netns, "database", (Ipv4Addr::LOCALHOST, PORT));
        wait_until("the world gets the service", || {
            world
                .at_client(|| tcp_request(world.endpoint(1, PORT)))
                .is_ok_and(|response| response.name == "web.1")
        });
        let loopback = SocketAddrV4::new(Ipv4Addr::LOCALHOST, PORT);
        assert_eq!(world.at_node(1, || tcp_request(loopback)).unwrap().name, "database");
    });
}

#[test]
fn a_late_listener_cannot_hijack_a_published_port() {
    with_nodes(1, |world| {
        let task = world.start_task(1, 0, "web.1");
        world.publish(PORT, &[&task]);
        let _hijacker = Server::start(world.hosts.netns_fd(1).unwrap(), "thief", PORT);
        world.publish(PORT, &[]);
        world.publish(PORT, &[&task]);
        assert_eq!(world.at_client(|| tcp_request(world.endpoint(1, PORT))).unwrap().name, "web.1");
    });
}

#[test]
fn a_loopback_listener_gets_local_traffic_and_the_service_gets_external_traffic() {
    with_nodes(1, |world| {
        let task = world.start_task(1, 0, "web.1");
        let netns = world.hosts.netns_fd(1).unwrap();
        let _database = Server::start_at(netns, "database", (Ipv4Addr::LOCALHOST, PORT));
        world.publish(PORT, &[&task]);
        for send_request in [tcp_request, udp_request] {
            assert_eq!(world.at_client(|| send_request(world.endpoint(1, PORT))).unwrap().name, "web.1");
            let loopback = SocketAddrV4::new(Ipv4Addr::LOCALHOST, PORT);
            assert_eq!(world.at_node(1, || send_request(loopback)).unwrap().name, "database");
        }
        world.publish(PORT, &[]);
        let loopback = SocketAddrV4::new(Ipv4Addr::LOCALHOST, PORT);
        assert_eq!(world.at_node(1, || tcp_request(loopback)).expect("also without a task").name, "database");
    });
}

#[test]
fn a_late_unprivileged_listener_cannot_hijack_loopback() {
    with_nodes(1, |world| {
        let task = world.start_task(1, 0, "web.1");
        world.publish(PORT, &[&task]);
        let loopback = SocketAddrV4::new(Ipv4Addr::LOCALHOST, PORT);
        let hijacker = world.at_node(1, || std::net::TcpListener::bind(loopback).unwrap());
        std::os::unix::fs::fchown(&hijacker, Some(65_534), None).unwrap();
        // Wait for the node's listener scan, which runs every two seconds.
        std::thread::sleep(std::time::Duration::from_millis(2_200));
        assert_eq!(world.at_node(1, || tcp_request(loopback)).unwrap().name, "web.1");
    });
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn an_earlier_unprivileged_loopback_listener_keeps_its_port_while_restarting() {
    with_nodes(1, |world| {
        let task = world.start_task(1, 0, "web.1");
        let loopback = SocketAddrV4::new(Ipv4Addr::LOCALHOST, PORT);
        let program = world.at_node(1, || std::net::TcpListener::bind(loopback).unwrap());
        std::os::unix::fs::fchown(&program, Some(1_000), None).unwrap();
        world.publish(PORT, &[&task]);
        drop(program);
        // Wait for the node's listener scan, which runs every two seconds.
        std::thread::sleep(std::time::Duration::from_millis(2_200));
        let refused = world.at_node(1, || tcp_request(loopback)).map(|response| response.name);
        assert_eq!(refused.map_err(|error| error.kind()), Err(std::io::ErrorKind::ConnectionRefused));
        wait_until("it is the service's once the program stays away", || {
            world.at_node(1, || tcp_request(loopback)).is_ok()
        });
    });
}

#[test]
fn a_host_port_in_use_by_a_program_is_rejected() {
    with_nodes(1, |world| {
        let _task = world.start_task(1, 0, "web.1");
        let _sshd = Server::start(world.hosts.netns_fd(1).unwrap(), "sshd", PORT);
        let error = world.node(1).set_host_ports("web.1", &[host_port(Protocol::Tcp, PORT)]).unwrap_err();
        assert!(matches!(error, TaskError::PortUsedByProgram { port: PORT, .. }), "{error}");
    });
}

#[test]
fn a_host_port_does_not_take_loopback_from_a_program() {
    with_nodes(1, |world| {
        let _task = world.start_task(1, 0, "web.1");
        let loopback = SocketAddrV4::new(Ipv4Addr::LOCALHOST, PORT);
        let _database = Server::start_at(world.hosts.netns_fd(1).unwrap(), "database", loopback);
        world.node(1).set_host_ports("web.1", &[host_port(Protocol::Tcp, PORT)]).unwrap();
        for _ in 0..2 {
            assert_eq!(world.at_client(|| tcp_request(world.endpoint(1, PORT))).unwrap().name, "web.1");
            assert_eq!(world.at_node(1, || tcp_request(loopback)).unwrap().name, "database");
            // Wait for the node's listener scan, which runs every two seconds.
            std::thread::sleep(std::time::Duration::from_millis(2_200));
        }
    });
}

/// Otherwise any local user could take a service down at its next update and receive its clients.
#[test]
fn a_late_listener_does_not_block_the_next_tasks_host_port() {
    with_nodes(1, |world| {
        let _tasks = [1, 2, 3].map(|slot| world.start_task(1, slot - 1, &format!("web.{slot}")));
        let ports = [host_port(Protocol::Tcp, PORT)];
        let listen = || world.at_node(1, || std::net::TcpListener::bind(("0.0.0.0", PORT)).unwrap());
        let server_name = || world.at_client(|| tcp_request(world.endpoint(1, PORT))).unwrap().name;
        world.node(1).set_host_ports("web.1", &ports).unwrap();
        let root_listener = listen();
        world.node(1).detach("web.1").unwrap();
        world.node(1).set_host_ports("web.2", &ports).unwrap();
        assert_eq!(server_name(), "web.2");

        drop(root_listener);
        world.node(1).detach("web.2").unwrap();
        let between = listen();
        std::os::unix::fs::fchown(&between, Some(1_000), None).unwrap();
        assert!(world.node(1).set_host_ports("web.3", &ports).is_err(), "it found the port free");
    });
}

#[test]
fn a_late_unprivileged_listener_does_not_win_a_port_that_changes_mode() {
    with_nodes(1, |world| {
        let tasks = [1, 2].map(|slot| world.start_task(1, slot - 1, &format!("web.{slot}")));
        let server_name = || world.at_client(|| tcp_request(world.endpoint(1, PORT))).unwrap().name;
        world.publish(PORT, &[&tasks[0]]);
        let hijacker = world.at_node(1, || std::net::TcpListener::bind(("0.0.0.0", PORT)).unwrap());
        std::os::unix::fs::fchown(&hijacker, Some(65_534), None).unwrap();
        world.publish(PORT + 1, &[]);
        world.node(1).set_host_ports("web.2", &[host_port(Protocol::Tcp, PORT)]).unwrap();
        assert_eq!(server_name(), "web.2");
        world.node(1).detach("web.2").unwrap();
        world.publish(PORT, &[&tasks[0]]);
        assert_eq!(server_name(), "web.1");
    });
}

#[test]
fn a_listener_that_rebinds_from_loopback_does_not_win_the_host_port() {
    with_nodes(1, |world| {
        let _tasks = [1, 2].map(|slot| world.start_task(1, slot - 1, &format!("web.{slot}")));
        let ports = [host_port(Protocol::Tcp, PORT)];
        let listen = |address| world.at_node(1, || std::net::TcpListener::bind((address, PORT)).unwrap());
        let loopback = listen(Ipv4Addr::LOCALHOST);
        world.node(1).set_host_ports("web.1", &ports).unwrap();
        drop(loopback);
        let _everywhere = listen(Ipv4Addr::UNSPECIFIED);
        world.node(1).detach("web.1").unwrap();
        world.node(1).set_host_ports("web.2", &ports).unwrap();
        assert_eq!(world.at_client(|| tcp_request(world.endpoint(1, PORT))).unwrap().name, "web.2");
    });
}
