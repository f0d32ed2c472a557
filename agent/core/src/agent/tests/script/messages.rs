//! Builds the messages that managers send in a scenario.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use swarm_model::{
    AssignmentsDelta, ClusterId, Command, DataPort, DesiredState, Endpoint, FileContent, FileKey, FileKind,
    FileTarget, FileUse, FileVersion, FilesDelta, Hook, ManagerMessage, MeshDelta, Mount, MountKind, MoveKey,
    MoveOrder, NetworkChange, NetworkId, NetworkService, NetworkTable, NetworksDelta, NodeId, PortMode,
    PortSpec, Protocol, RestartCondition, Route, RouteBackend, RouteTls, RoutedService, RoutesDelta,
    SendStage, ServiceId, SessionAffinity, TableVersion, TaskNetwork, Timestamp, VolumeOrders, Welcome,
};

use super::{NODE, task};
use crate::fake::test_assignment;

fn version(text: &str) -> TableVersion {
    let (epoch, number) = text.split_once('.').unwrap();
    TableVersion { epoch: epoch.parse().unwrap(), number: number.parse().unwrap() }
}

fn desired(text: &str) -> DesiredState {
    [DesiredState::Ready, DesiredState::Running, DesiredState::Shutdown, DesiredState::Remove]
        .into_iter()
        .find(|state| state.name() == text)
        .unwrap()
}

pub(super) fn welcome(cluster: ClusterId) -> ManagerMessage {
    ManagerMessage::Welcome(Welcome {
        cluster,
        node: NODE,
        node_index: 1,
        gateway_pool: "10.192.0.0/10".parse().unwrap(),
        ipv6: false,
        data_port: DataPort::FOR_NEW_CLUSTERS,
        heartbeat_ms: 1_000,
        role: swarm_model::NodeRole::Worker,
        managers: vec!["m1:1".to_owned(), "m2:1".to_owned()],
    })
}

pub(super) fn assignments(base: Option<&str>, to: &str, words: &[&str]) -> ManagerMessage {
    let (remove, upsert): (Vec<&str>, Vec<&str>) = words.iter().partition(|word| word.starts_with('-'));
    let upsert = upsert.iter().map(|word| {
        let (name, state) = word.split_once('=').unwrap();
        let (state, port) = state.split_once(':').map_or((state, None), |(state, port)| (state, Some(port)));
        let mut assignment = test_assignment(task(name), desired(state));
        // With any other restart condition, an exit waits for a heartbeat. Use `service` to set those conditions.
        Arc::make_mut(&mut assignment.spec).restart.condition = RestartCondition::None;
        match port {
            None => {}
            Some(kind) if kind.ends_with("service") => configure_service(&mut assignment, kind),
            Some(kind) if kind.starts_with("settings-") => {
                assignment.settings_version = kind[9..].parse().unwrap()
            }
            Some("sleepy") => assignment.can_sleep = true,
            Some("data") => assignment.keeps_data = true,
            Some(service @ ("volume-of-1" | "volume-of-2")) => {
                assignment.service = ServiceId::from_u128(if service.ends_with('1') { 1 } else { 2 });
                let kind = MountKind::volume("data".to_owned());
                Arc::make_mut(&mut assignment.spec).container.mounts =
                    vec![Mount { kind, target: "/data".to_owned(), read_only: false }];
            }
            Some("of-2") => assignment.service = ServiceId::from_u128(2),
            Some("volume") => {
                let hook =
                    Hook { command: Command::Shell("true".to_owned()), timeout: Duration::from_secs(3) };
                let container = &mut Arc::make_mut(&mut assignment.spec).container;
                container.pre_stop = Some(hook);
                let kind = MountKind::volume("data".to_owned());
                container.mounts = vec![Mount { kind, target: "/data".to_owned(), read_only: false }];
            }
            Some("secret") => {
                let target = FileTarget::Env { name: "KEY".to_owned() };
                Arc::make_mut(&mut assignment.spec).container.files = vec![FileUse { file: key(), target }];
            }
            Some("network") => {
                let addressing = TaskNetwork { address: Ipv4Addr::new(10, 128, 4, 2), aliases: [].into() };
                assignment.networks = [(NetworkId::from_u128(1), addressing)].into();
            }
            Some("hooks") => {
                let hook =
                    Hook { command: Command::Shell("true".to_owned()), timeout: Duration::from_secs(3) };
                let container = &mut Arc::make_mut(&mut assignment.spec).container;
                (container.post_start, container.pre_stop) = (Some(hook.clone()), Some(hook));
            }
            Some(kind @ ("in-place" | "fenced")) => restart_in_place(&mut assignment, kind == "fenced"),
            Some("beside-a") => (assignment.network_of, assignment.slot) = (Some(task("a")), 2),
            Some("ingress") => {
                assignment.ports =
                    vec![PortSpec { mode: PortMode::Ingress, protocol: Protocol::Udp, ..host_port("80") }]
            }
            Some(port) => assignment.ports = vec![host_port(port)],
        }
        assignment
    });
    ManagerMessage::Assignments(AssignmentsDelta {
        base: base.map(version),
        version: version(to),
        upsert: upsert.collect(),
        remove: remove.iter().map(|word| task(&word[1..])).collect(),
    })
}

fn restart_in_place(assignment: &mut swarm_model::Assignment, is_fenced: bool) {
    let policy = &mut Arc::make_mut(&mut assignment.spec).restart;
    (policy.in_place, policy.delay, policy.max_attempts) = (true, Duration::from_millis(100), 2);
    policy.condition = RestartCondition::Any;
    (assignment.keeps_data, assignment.is_fenced) = (true, is_fenced);
}

/// Gives a task data, two restart attempts and the default delay of 5 s. The task is the local backend in `mesh_to` and
/// `networks`.
fn configure_service(assignment: &mut swarm_model::Assignment, kind: &str) {
    let policy = &mut Arc::make_mut(&mut assignment.spec).restart;
    (policy.condition, policy.max_attempts) = (RestartCondition::Any, 2);
    assignment.keeps_data = true;
    match kind {
        "service" => {}
        "fenced-service" => assignment.is_fenced = true,
        "stateless-service" => assignment.keeps_data = false,
        "job-service" => (policy.condition, assignment.keeps_data) = (RestartCondition::OnFailure, false),
        "exhausted-service" => assignment.earlier_restarts = 2,
        other => panic!("unknown kind of task: {other}"),
    }
    assignment.address = Ipv4Addr::new(10, 192, 4, 11);
    let addressing = TaskNetwork { address: Ipv4Addr::new(10, 128, 4, 1), aliases: [].into() };
    assignment.networks = [(NetworkId::from_u128(1), addressing)].into();
}

fn host_port(number: &str) -> PortSpec {
    let published = Some(number.parse().unwrap());
    PortSpec {
        protocol: Protocol::Tcp,
        mode: PortMode::Host,
        target: 80,
        published,
        traffic: swarm_model::TrafficPolicy::Cluster,
        proxy_protocol: false,
        host_ips: Vec::new(),
        published_range: None,
    }
}

/// Returns a full table with one network, which has a backend 10.128.4.N on each node N of `nodes`.
pub(super) fn networks(to: &str, nodes: &[&str]) -> ManagerMessage {
    let networks = [(NetworkId::from_u128(1), NetworkChange::Full(network_table(nodes).into()))].into();
    ManagerMessage::Networks(NetworksDelta { base: None, version: version(to), networks })
}

/// Returns a change of that network's backends, which keeps its endpoints.
pub(super) fn backends(from: &str, to: &str, nodes: &[&str]) -> ManagerMessage {
    let services = network_table(nodes).services.into_iter().map(|(id, row)| (id, Some(row))).collect();
    let networks = [(NetworkId::from_u128(1), NetworkChange::Rows { endpoints: [].into(), services })].into();
    ManagerMessage::Networks(NetworksDelta { base: Some(version(from)), version: version(to), networks })
}

fn network_table(nodes: &[&str]) -> NetworkTable {
    let service = ServiceId::from_u128(1);
    let endpoint = |node: &&str| {
        let node: u8 = node.parse().unwrap();
        let endpoint = Endpoint {
            node: node.into(),
            service,
            name: String::new(),
            hostname: String::new(),
            outdated_nodes: [].into(),
        };
        (Ipv4Addr::new(10, 128, 4, node), endpoint)
    };
    let endpoints: BTreeMap<_, _> = nodes.iter().map(endpoint).collect();
    let web = NetworkService {
        name: "web".to_owned(),
        aliases: [].into(),
        address: None,
        backends: endpoints.keys().copied().collect(),
        affinity: SessionAffinity::default(),
        replica_address: None,
        avoided_ports: [].into(),
        held_ports: [].into(),
        extra_addresses: [].into(),
    };
    let subnet = swarm_model::Network::default_subnet(1);
    NetworkTable {
        name: "app".to_owned(),
        number: 1,
        subnet,
        gateway: subnet.network(),
        ipv6_subnet: None,
        mtu: None,
        internal: false,
        encrypted: false,
        endpoints,
        services: [(service, web)].into(),
    }
}

pub(super) fn mesh(base: Option<&str>, to: &str) -> ManagerMessage {
    ManagerMessage::Mesh(MeshDelta { base: base.map(version), version: version(to), ..MeshDelta::default() })
}

pub(super) fn health_port(to: &str, port: &str) -> ManagerMessage {
    let health_port = Some(port.parse().unwrap());
    ManagerMessage::Mesh(MeshDelta { version: version(to), health_port, ..MeshDelta::default() })
}

/// Returns a mesh of nodes 1 to 3 in which port 80 has these backends.
pub(super) fn mesh_to(to: &str, backends: &[&str]) -> ManagerMessage {
    let backends = backends.iter().map(|address| SocketAddrV4::new(address.parse().unwrap(), 80)).collect();
    ManagerMessage::Mesh(MeshDelta {
        version: version(to),
        nodes: (1..4).map(|index| (index, Some(Ipv4Addr::new(192, 0, 2, index as u8)))).collect(),
        ports: [((Protocol::Tcp, 80), Some(backends))].into(),
        ..MeshDelta::default()
    })
}

/// Returns a routes table with one route, which has these backends.
pub(super) fn routes_to(to: &str, backends: &[&str]) -> ManagerMessage {
    let route = Route { tls: RouteTls::Off, ..Route::new("shop.test", "/", 80) };
    let backend = |address: &&str| RouteBackend {
        address: SocketAddrV4::new(address.parse().unwrap(), 80),
        revision: 1,
    };
    let service = RoutedService {
        routes: vec![(route, backends.iter().map(backend).collect())],
        ..RoutedService::default()
    };
    let services = [(ServiceId::from_u128(1), Some(Arc::new(service)))].into();
    ManagerMessage::Routes(RoutesDelta { version: version(to), services, ..RoutesDelta::default() })
}

/// Returns the key of the first move of the volume `data`.
pub(super) fn move_key() -> MoveKey {
    MoveKey { id: 1, volume: "data".to_owned() }
}

pub(super) fn volumes(to: &str, orders: &[&str]) -> ManagerMessage {
    let mut volumes = VolumeOrders { version: version(to), ..VolumeOrders::default() };
    for order in orders {
        let max_rate_bytes = (*order == "copy-slowly").then_some(1);
        let to = NodeId::from_u128(3);
        let send = |stage| MoveOrder::Send { to, node_index: 3, stage, max_rate_bytes, source: None };
        let order = match *order {
            "delete" => {
                volumes.deletions.insert("data".to_owned(), 7);
                continue;
            }
            "receive" => MoveOrder::Receive { from: NodeId::from_u128(3), images: Vec::new() },
            "hold" => MoveOrder::StoreCopy { from: NodeId::from_u128(3) },
            "hold-another" => MoveOrder::StoreCopy { from: NodeId::from_u128(4) },
            "refresh" => {
                MoveOrder::Refresh { to: NodeId::from_u128(3), node_index: 3, epoch: 7, others: [].into() }
            }
            "take-over" => MoveOrder::Failover,
            "drop" => MoveOrder::DeleteCopy,
            "copy" | "copy-slowly" => send(SendStage::Copy),
            "go-on" => send(SendStage::Continue),
            "finish" => send(SendStage::Finish),
            other => panic!("no such order: {other}"),
        };
        volumes.moves.insert(move_key(), order);
    }
    ManagerMessage::Volumes(volumes)
}

fn key() -> FileKey {
    FileKey { kind: FileKind::Secret, name: "key".to_owned(), version: 1 }
}

/// Returns an update that sets the secret `key` to `content`, or removes the secret if `content` is `-`.
pub(super) fn files(base: Option<&str>, to: &str, content: &str) -> ManagerMessage {
    let file = FileVersion {
        content: FileContent(content.to_owned().into()),
        signal: None,
        created_at: Timestamp::ZERO,
        is_template: false,
    };
    let files = [(key(), (content != "-").then_some(file))].into();
    ManagerMessage::Files(FilesDelta { base: base.map(version), version: version(to), files })
}
