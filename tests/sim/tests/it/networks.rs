//! Tests networks: which nodes receive their tables, how addresses are allocated, and when a task may stop.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::{
    CreateNetwork, GetCluster, GetNetwork, NetworkView, RemoveNetwork, RemoveService, SetEncryption,
};
use swarm_model::{
    AgentMessage, ClusterEncryption, EncryptionReport, EndpointMode, NetworkSpec, NetworkTable, ServiceSpec,
    StaticAddress, TaskId,
};
use swarm_sim::script::{TestWorld, specs};

use crate::volumes::creation_error;

fn create_network(world: &mut TestWorld, name: &str, subnet: Option<&str>) -> NetworkView {
    let subnet = subnet.map(|subnet| subnet.parse().expect("a subnet"));
    let spec =
        NetworkSpec { name: name.to_owned(), subnet, ipv6: subnet.is_none(), ..NetworkSpec::default() };
    world.command(CreateNetwork(spec)).expect("it is made")
}

fn service_on(name: &str, replicas: u32, networks: &[&str]) -> ServiceSpec {
    let mut spec = specs::service(name, replicas);
    let aliases: BTreeSet<String> = [format!("{name}-too")].into();
    spec.task.container.networks = networks.iter().map(|it| ((*it).to_owned(), aliases.clone())).collect();
    spec
}

/// Returns the table that a node with a task on the network should have.
fn expected_table(world: &mut TestWorld, name: &str) -> NetworkTable {
    let NetworkView { network, services, tasks, .. } =
        world.query(GetNetwork(name.to_owned())).expect("it is there");
    let nodes: BTreeMap<_, _> = world.nodes().iter().map(|view| (view.node.id, view.node.index)).collect();
    let address = |task: &swarm_model::Task| task.networks[&network.id];
    let endpoint = |(task, name, _): &(Arc<swarm_model::Task>, String, String)| {
        let node = nodes[&task.node.expect("it has an address")];
        let (service, hostname) = (task.service, task.id.hostname());
        (
            address(task),
            swarm_model::Endpoint { node, service, name: name.clone(), hostname, outdated_nodes: [].into() },
        )
    };
    let services = services.iter().map(|service| {
        let running = world.running(&service.spec.name);
        let attached = running.iter().filter(|view| view.task.networks.contains_key(&network.id));
        let row = swarm_model::NetworkService {
            name: service.spec.name.clone(),
            aliases: service.spec.task.container.networks[name].clone(),
            address: match service.spec.endpoint_mode {
                EndpointMode::Vip => service.addresses.get(&network.id).copied(),
                EndpointMode::Dnsrr => None,
            },
            backends: attached.map(|view| address(&view.task)).collect(),
            affinity: swarm_model::SessionAffinity::None,
            replica_address: None,
            avoided_ports: [].into(),
            held_ports: [].into(),
            extra_addresses: [].into(),
        };
        (service.id, row)
    });
    NetworkTable {
        encrypted: network.spec.encrypted,
        name: name.to_owned(),
        number: network.number,
        subnet: network.subnet,
        gateway: network.gateway,
        mtu: None,
        internal: false,
        ipv6_subnet: network.ipv6_subnet,
        services: services.collect(),
        endpoints: tasks.iter().map(endpoint).collect(),
    }
}

/// Waits until the agents with tasks on the network have its current table, and the other agents have none.
fn wait_for_tables(world: &mut TestWorld, name: &str) {
    let id = world.query(GetNetwork(name.to_owned())).expect("it is there").network.id;
    world.run_until(&format!("all know {name}"), |world| {
        let truth = expected_table(world, name);
        let members: BTreeSet<u16> = truth.endpoints.values().map(|endpoint| endpoint.node).collect();
        let indexes: BTreeMap<_, _> = world.nodes().iter().map(|it| (it.node.id, it.node.index)).collect();
        world.agents.iter().filter(|agent| !agent.is_powered_off()).all(|agent| {
            let expect = members.contains(&indexes[&agent.node]).then_some(&truth);
            agent.networks.get(&id).map(|table| &**table) == expect
        })
    });
}

#[test]
fn nodes_keep_the_tables_of_their_tasks_networks_despite_failures() {
    let mut world = TestWorld::with_agents(201, 3, 6);
    create_network(&mut world, "app", None);
    create_network(&mut world, "back", Some("10.9.0.0/24"));
    world.create(&service_on("web", 3, &["app"]));
    world.create(&service_on("db", 1, &["app", "back"]));
    world.wait_running("web", 3);
    world.wait_running("db", 1);
    wait_for_tables(&mut world, "app");
    wait_for_tables(&mut world, "back");

    world.update(service_on("web", 5, &["app", "back"]).into());
    world.wait_running("web", 5);
    world.run_until("all are on both", |world| {
        world.tasks("web").iter().all(|view| view.task.outcome.is_some() || view.networks.len() == 2)
    });
    wait_for_tables(&mut world, "back");

    let leader = world.leader().expect("there is one");
    let host = world.hosts("db").first().copied().expect("it runs");
    let host = world.host_of(host);
    world.crash(leader);
    world.start(leader);
    world.power_off(host);
    world.run_for(Duration::from_secs(5));
    world.wait_running("db", 1);
    wait_for_tables(&mut world, "app");
    world.power_on(host);
    let mut dnsrr = service_on("db", 1, &["back"]);
    dnsrr.endpoint_mode = EndpointMode::Dnsrr;
    let view = world.update(dnsrr.into());
    assert!(view.addresses.is_empty(), "it has none that others are told");
    world.run_for(Duration::from_secs(3));
    wait_for_tables(&mut world, "app");
    world.command(RemoveService("web".to_owned())).expect("it is done");
    wait_for_tables(&mut world, "back");
    assert_eq!(world.agents.iter().map(|agent| agent.version_gaps).sum::<u32>(), 0);
}

#[test]
fn task_is_removed_from_all_backends_before_it_is_stopped() {
    let mut world = TestWorld::with_agents(202, 1, 4);
    let id = create_network(&mut world, "app", None).network.id;
    world.create(&service_on("web", 3, &["app"]));
    world.create(&service_on("client", 4, &["app"]));
    world.wait_running("web", 3);
    world.wait_running("client", 4);
    let addresses: BTreeMap<TaskId, Ipv4Addr> =
        world.running("web").iter().map(|view| (view.task.id, view.task.networks[&id])).collect();
    world.update(specs::with_image(&service_on("web", 3, &["app"]), "2"));
    let mut stopped = BTreeSet::new();
    world.run_until("all are replaced", |world| {
        for agent in &world.agents {
            for (task, _) in &agent.stop_requests {
                let Some(address) = addresses.get(task).filter(|_| stopped.insert(*task)) else { continue };
                let offered = world.agents.iter().filter_map(|agent| agent.networks.get(&id));
                let mut offered = offered.flat_map(|table| table.services.values());
                assert!(!offered.any(|service| service.backends.contains(address)), "{address}");
            }
        }
        stopped.len() == addresses.len()
    });
}

#[test]
fn full_network_rejects_services_and_used_network_cannot_be_removed() {
    let mut world = TestWorld::with_agents(203, 1, 3);
    create_network(&mut world, "small", Some("10.9.0.0/29"));
    let mut refused = |spec: ServiceSpec| creation_error(&mut world, spec);
    assert_eq!(
        refused(service_on("web", 9, &["small"])),
        "network small (10.9.0.0/29) has 5 free addresses, but service web needs 11: one per task, one virtual IP \
         and one spare for updates; use fewer replicas, or create a network with a larger --subnet"
    );
    assert_eq!(refused(service_on("web", 1, &["smal"])), "network \"smal\" not found; did you mean small?");
    let mut remove = |name: &str| world.command(RemoveNetwork(name.to_owned()));
    assert!(remove("none").is_err());
    remove("small").expect("nobody is there");

    create_network(&mut world, "small", Some("10.9.0.0/29"));
    world.run_service(&service_on("web", 3, &["small"]), 3);
    let refused = world.command(RemoveNetwork("small".to_owned())).expect_err("it is used").to_string();
    assert!(
        refused.starts_with(
            "network small is used by web; remove those services, or first run: swarmctl service update"
        ),
        "{refused}"
    );
    // Each replacement in turn gets the last free address.
    world.update(specs::with_image(&service_on("web", 3, &["small"]), "2"));
    world.run_until("all are replaced", |world| {
        world.running("web").iter().filter(|view| view.task.revision == 2).count() == 3
    });
    world.command(RemoveService("web".to_owned())).expect("it is done");
    world.run_until("its tasks are gone", |world| world.command(RemoveNetwork("small".to_owned())).is_ok());
}

#[test]
fn pending_task_gets_an_address_that_a_service_releases() {
    let mut world = TestWorld::with_agents(203, 1, 3);
    create_network(&mut world, "small", Some("10.9.0.0/29"));
    // The task count of a global service with constraints is not known in advance.
    let mut late =
        ServiceSpec { mode: swarm_model::ServiceMode::Global, ..service_on("late", 2, &["small"]) };
    late.task.placement.constraints = vec![specs::constraint("node.labels.open==yes")];
    world.create(&late);
    world.create(&service_on("idle", 0, &["small"]));
    world.run_service(&service_on("web", 1, &["small"]), 1);
    for number in [1, 2] {
        crate::global::change_node(&mut world, number, |node| {
            _ = node.labels.insert("open".into(), "yes".into())
        });
    }
    world.wait_running("late", 1);
    world.run_for(Duration::from_secs(5));
    assert_eq!(world.running("late").len(), 1);
    let messages: Vec<String> = world.tasks("late").into_iter().map(|view| view.status.message).collect();
    assert!(messages.iter().any(|it| it.contains("network small has no free IP address")), "{messages:?}");
    // The service keeps its address for as long as it could be rolled back to the network.
    for version in 0..20 {
        world.update(specs::with_image(&service_on("idle", 0, &[]), &version.to_string()));
    }
    world.wait_running("late", 2);
}

#[test]
fn missing_tasks_of_a_global_service_count_against_free_addresses() {
    let mut world = TestWorld::with_agents(203, 1, 3);
    create_network(&mut world, "small", Some("10.9.0.0/29"));
    let mut waits =
        ServiceSpec { mode: swarm_model::ServiceMode::Global, ..service_on("waits", 1, &["small"]) };
    waits.task.placement.platforms = vec![swarm_model::Platform { os: "linux".into(), arch: "s390x".into() }];
    world.create(&waits);
    let refused = world.try_create(&service_on("web", 1, &["small"]));
    assert!(format!("{refused:?}").contains("has 1 free addresses"), "{refused:?}");
}

#[test]
fn subnet_that_contains_a_node_address_is_rejected() {
    let mut world = TestWorld::with_agents(203, 1, 3);
    let subnet = "192.168.0.0/24".parse().ok();
    let spec = NetworkSpec { name: "lan".to_owned(), subnet, ..NetworkSpec::default() };
    let refused = format!("{:?}", world.command(CreateNetwork(spec)).expect_err("it is refused"));
    assert!(refused.contains("host-0 has address 192.168.0.1, which is inside 192.168.0.0/24"), "{refused}");
}

#[test]
fn job_needs_addresses_only_for_its_concurrent_tasks() {
    let mut world = TestWorld::with_agents(203, 1, 3);
    create_network(&mut world, "small", Some("10.9.0.0/29"));
    let mode = swarm_model::ServiceMode::ReplicatedJob { completions: 1_000, max_concurrent: 2 };
    world.run_service(&ServiceSpec { mode, ..service_on("import", 0, &["small"]) }, 2);
}

#[test]
fn replicas_above_the_backend_limit_of_a_published_port_are_rejected() {
    let mut world = TestWorld::with_agents(203, 1, 3);
    let ports = vec![specs::port(Some(80), swarm_model::PortMode::Ingress)];
    let refused =
        world.try_create(&ServiceSpec { ports, ..specs::service("web", 4_097) }).expect_err("it is refused");
    assert_eq!(
        refused.to_string(),
        "the number of tasks of a service with a published port or route is 4097, which exceeds the limit of 4096"
    );
}

#[test]
fn a_service_returns_to_its_address() {
    let mut world = TestWorld::with_agents(204, 1, 3);
    let first = create_network(&mut world, "app", None).network;
    let second = create_network(&mut world, "other", None).network;
    assert_eq!((first.number, second.number), (1, 2));
    assert_eq!(first.subnet.to_string(), "10.128.4.0/22");
    let before = world.create(&service_on("web", 1, &["app"]));
    world.wait_running("web", 1);
    assert_eq!(before.addresses[0].address.to_string(), "10.128.4.2");
    let left = world.update(service_on("web", 1, &["other"]).into());
    assert_eq!(left.addresses[0].name, "other");
    world.run_for(Duration::from_secs(3));
    assert_eq!(world.roll_back("web", Some(1)).expect("it is done").addresses, before.addresses);
    let taken =
        world.command(CreateNetwork(NetworkSpec { name: "app".to_owned(), ..NetworkSpec::default() }));
    assert!(
        taken.expect_err("the name is taken").to_string().contains("\"app\" is already in use by network")
    );
}

#[test]
fn an_ipv6_subnet_is_chosen_or_checked() {
    let mut world = TestWorld::with_agents(207, 1, 1);
    let subnet = create_network(&mut world, "app", None).network.ipv6_subnet.expect("it was asked for");
    assert!(subnet.to_string().starts_with("fd") && subnet.to_string().ends_with(":1::/64"), "{subnet}");
    let mut try_subnet = |ipv6_subnet: &str, mtu| {
        let ipv6_subnet = Some(ipv6_subnet.parse().expect("a subnet"));
        let name = "other".to_owned();
        let spec = NetworkSpec { name, ipv6: true, ipv6_subnet, mtu, ..NetworkSpec::default() };
        world.command(CreateNetwork(spec)).map(drop).map_err(|error| format!("{error:?}"))
    };
    for (subnet, mtu, reason) in [
        ("fd00:9::/112", None, "between /16 and /96"),
        ("fd00:9::5/64", None, "use fd00:9::/64"),
        ("fe80::/64", None, "fd00::/8"),
        ("fd00::/16", Some(1_000), "1280"),
    ] {
        let rejection = try_subnet(subnet, mtu).expect_err(subnet);
        assert!(rejection.contains(reason), "{rejection}");
    }
    assert_eq!(try_subnet("2001:db8:9::/64", None), Ok(()));
}

#[test]
fn task_keeps_its_fixed_address_on_any_node() {
    let mut world = TestWorld::with_agents(88, 1, 3);
    create_network(&mut world, "app", Some("10.9.0.0/28"));
    let chosen = |name: &str, replicas: u32, ipv4: &str| {
        let mut spec = service_on(name, replicas, &["app"]);
        let address = StaticAddress { ipv4: ipv4.parse().expect("an address"), ipv6: None };
        spec.task.container.chosen_addresses = [("app".to_owned(), address)].into();
        spec
    };
    let refused = |world: &mut TestWorld, spec: ServiceSpec| {
        let error = world.try_create(&spec).expect_err("it is refused");
        std::error::Error::source(&error).map_or(error.to_string(), ToString::to_string)
    };
    let spec = chosen("db", 1, "10.9.0.5");
    world.run_service(&spec, 1);
    world.run_service(&service_on("web", 5, &["app"]), 5);
    for (replicas, address, reason) in [
        (1, "10.9.0.5", "10.9.0.5 in network app is already in use by task db.1"),
        (1, "10.9.0.2", "10.9.0.2 in network app is already in use by a service"),
        (1, "10.9.0.1", "gateway 10.9.0.1)"),
        (1, "10.9.1.5", "10.9.0.0/28"),
        (2, "10.9.0.9", "--replicas 1"),
    ] {
        let refused = refused(&mut world, chosen("other", replicas, address));
        assert!(refused.contains(reason), "{refused}");
    }
    let addresses = |world: &mut TestWorld| -> Vec<Ipv4Addr> {
        let running = world.running("db");
        running.iter().flat_map(|view| view.task.networks.values().copied()).collect()
    };
    let fixed = ["10.9.0.5".parse::<Ipv4Addr>().expect("an address")];
    assert_eq!(addresses(&mut world), fixed);

    world.update(specs::with_image(&spec, "2"));
    let runs_2 = |world: &mut TestWorld| {
        let running = world.running("db");
        running.len() == 1 && running[0].task.revision == 2 && running[0].task.outcome.is_none()
    };
    world.run_until("the update is done", runs_2);
    assert_eq!(addresses(&mut world), fixed);

    let home = world.hosts("db").first().copied().expect("it runs somewhere");
    let host = (0..3).find(|host| specs::node_id(*host) == home).expect("a host");
    world.power_off(host);
    world.run_until("it runs elsewhere", |world| {
        world.hosts("db").iter().any(|node| *node != home) && addresses(world).contains(&fixed[0])
    });
    world.power_on(host);
    world
        .run_until("one is left", |world| world.hosts("db").len() == 1 && !world.hosts("db").contains(&home));
    assert_eq!(addresses(&mut world), fixed);
    wait_for_tables(&mut world, "app");
    world.command(RemoveService("db".to_owned())).expect("it is done");
    world.run_until("its address is free", |world| world.try_create(&chosen("other", 1, "10.9.0.5")).is_ok());
}

#[test]
fn encryption_is_on_once_no_node_reports_cleartext_traffic() {
    let mut world = TestWorld::with_agents(910, 1, 3);
    let report_cleartext = |world: &mut TestWorld, agent: usize, plaintext_peers: &[u16]| {
        let plaintext_peers = Some(plaintext_peers.iter().copied().collect());
        world.send_from_agent(
            agent,
            AgentMessage::Encryption(EncryptionReport { failure: None, plaintext_peers }),
        );
        world.run_for(Duration::from_secs(1));
    };
    let state = |world: &mut TestWorld| {
        let view = world.query(GetCluster).expect("it is there");
        (view.cluster.encryption, view.unencrypted_nodes.len())
    };
    world.command(SetEncryption(true)).expect("it starts");
    assert_eq!(state(&mut world), (ClusterEncryption::Starting, 3));
    report_cleartext(&mut world, 0, &[]);
    report_cleartext(&mut world, 1, &[3]);
    report_cleartext(&mut world, 2, &[2]);
    assert_eq!(state(&mut world), (ClusterEncryption::Starting, 2));
    report_cleartext(&mut world, 1, &[]);
    report_cleartext(&mut world, 2, &[]);
    assert_eq!(state(&mut world), (ClusterEncryption::On, 0));

    // Reports about the first start of encryption do not count for the next start.
    world.command(SetEncryption(false)).expect("it ends");
    world.command(SetEncryption(true)).expect("it starts again");
    world.run_for(Duration::from_secs(1));
    assert_eq!(state(&mut world), (ClusterEncryption::Starting, 3));
}

#[test]
fn a_container_needs_its_port_and_static_address_only_when_it_starts() {
    let mut world = TestWorld::with_agents(205, 1, 2);
    create_network(&mut world, "app", Some("10.9.0.0/24"));
    let container = |name: &str, stopped| {
        let (key, value) = ("swarm.docker-container", "keep");
        let labels = [(key.to_owned(), value.to_owned())].into();
        let ports = vec![specs::port(Some(8080), swarm_model::PortMode::Ingress)];
        let mut spec = ServiceSpec { labels, ports, stopped, ..service_on(name, 1, &["app"]) };
        let address = StaticAddress { ipv4: Ipv4Addr::new(10, 9, 0, 77), ipv6: None };
        spec.task.container.chosen_addresses.insert("app".to_owned(), address);
        spec
    };
    world.run_service(&container("old", false), 1);
    assert!(world.try_create(&container("other", false)).is_err());
    assert_eq!(world.create(&container("new", true)).service.ports, []);
    assert_eq!(world.update(container("old", true).into()).service.ports, []);
    world.command(RemoveService("old".to_owned())).expect("the service exists");
    world.run_for(Duration::from_secs(30));
    assert_eq!(world.update(container("new", false).into()).service.ports[0].published, Some(8080));
    world.wait_running("new", 1);
    assert!(world.running("new")[0].task.networks.values().eq([&Ipv4Addr::new(10, 9, 0, 77)]));
}

#[test]
fn a_cut_off_node_is_kept_from_the_addresses_that_it_knows_as_another_services() {
    // The seconds before each change of leader. The node is marked as down after 30.
    let changes: [&[u64]; 4] = [&[], &[30, 30], &[0, 0], &[0, 40]];
    let cases = changes.into_iter().flat_map(|it| [("new", false, it), ("new", true, it)]);
    for (reuser, is_connected, changes) in
        cases.chain([("old", false, changes[0]), ("old", true, changes[0])])
    {
        let mut world = TestWorld::with_agents(209, 3, 2);
        let id = create_network(&mut world, "small", Some("10.9.0.0/29")).network.id;
        let on_host = |name, replicas, host: usize| {
            let mut spec =
                ServiceSpec { endpoint_mode: EndpointMode::Dnsrr, ..service_on(name, replicas, &["small"]) };
            spec.task.placement.constraints = vec![specs::constraint(&format!("node.hostname==host-{host}"))];
            spec.on_node_loss = Some(swarm_model::OnNodeLoss::Wait);
            spec
        };
        world.run_service(&on_host("client", 1, 1), 1);
        world.run_service(&on_host("old", 2, 0), 2);
        world.create(&on_host("new", 0, 0));
        world.run_for(Duration::from_secs(2));
        let (known, index) =
            (world.agents[1].networks[&id].clone(), world.node(world.agents[1].node).node.index);
        world.agents[1].withholds_acks = true;
        if !is_connected {
            world.stop_agent(1);
        }
        world.update(on_host("old", 0, 0).into());
        world.run_for(Duration::from_secs(10));
        // The first two tasks take the addresses that were never used.
        for replicas in [2, 0, 2] {
            world.update(on_host(reuser, replicas, 0).into());
            world.run_for(Duration::from_secs(if changes.is_empty() { 10 } else { 4 }));
        }
        world.wait_running(reuser, 2);
        for seconds in changes {
            world.run_for(Duration::from_secs(*seconds));
            world.change_leader();
            world.run_for(Duration::from_secs(10));
        }
        let mut reused = 0;
        for (address, endpoint) in &world.agents[0].networks[&id].endpoints {
            let is_misled = known.endpoints.get(address).is_some_and(|it| it.service != endpoint.service);
            assert_eq!(
                endpoint.outdated_nodes,
                BTreeSet::from_iter(is_misled.then_some(index)),
                "{address}, {is_connected}, {changes:?}"
            );
            reused += usize::from(is_misled);
        }
        assert_eq!(reused, if reuser == "new" { 2 } else { 0 });
        world.agents[1].withholds_acks = false;
        world.restart_agent(1);
        let is_open = |world: &TestWorld| {
            world.agents[0].networks[&id].endpoints.values().all(|it| it.outdated_nodes.is_empty())
        };
        world.run_until("the block is lifted", |world| is_open(world));
        // The node knows these tasks now, so no later leader keeps it from them.
        world.run_for(Duration::from_secs(2));
        world.stop_agent(1);
        world.change_leader();
        world.run_for(Duration::from_secs(40));
        assert!(is_open(&world), "{is_connected}, {changes:?}");
    }
}

#[test]
fn a_reused_address_stays_closed_whenever_the_leader_dies() {
    let delays = (0..30).step_by(2).chain([1_000, 20_000]).map(Duration::from_millis);
    let cases = delays.flat_map(|it| [(it, false, 1), (it, true, 1), (it, false, 15), (it, true, 15)]);
    for (crash_delay, keeps_address, free_seconds) in cases {
        let mut world = TestWorld::with_agents(210, 3, 2);
        let id = create_network(&mut world, "small", Some("10.9.0.0/28")).network.id;
        let on_host = |name, replicas, host: usize| {
            let mut spec =
                ServiceSpec { endpoint_mode: EndpointMode::Dnsrr, ..service_on(name, replicas, &["small"]) };
            spec.task.placement.constraints = vec![specs::constraint(&format!("node.hostname==host-{host}"))];
            spec.on_node_loss = Some(swarm_model::OnNodeLoss::Wait);
            (spec.task.restart.in_place, spec.update.order) =
                (keeps_address && name == "new", Some(swarm_model::UpdateOrder::StopFirst));
            spec
        };
        assert_eq!(on_host("new", 1, 0).keeps_address(), keeps_address);
        world.create(&on_host("new", 0, 0));
        for (name, replicas, host) in [("client", 1, 1), ("old", 2, 0), ("other", 5, 0)] {
            world.run_service(&on_host(name, replicas, host), replicas as usize);
        }
        // These tasks take the remaining addresses that were never used.
        for replicas in [0, 5, 0] {
            world.update(on_host("other", replicas, 0).into());
            world.run_for(Duration::from_secs(5));
        }
        world.run_for(Duration::from_secs(2));
        let (known, index) =
            (world.agents[1].networks[&id].clone(), world.node(world.agents[1].node).node.index);
        world.stop_agent(1);
        world.update(on_host("old", 0, 0).into());
        world.run_for(Duration::from_secs(free_seconds));
        let new = world.update(on_host("new", 1, 0).into()).service.id;
        world.run_for(crash_delay);
        for _ in 0..2 {
            world.change_leader();
            world.run_for(Duration::from_secs(15));
            let endpoints = &world.agents[0].networks[&id].endpoints;
            assert!(endpoints.values().any(|it| it.service == new));
            for (address, endpoint) in endpoints {
                assert_eq!(known.endpoints[address].service != endpoint.service, endpoint.service == new);
                let expected = BTreeSet::from_iter((endpoint.service == new).then_some(index));
                assert_eq!(
                    endpoint.outdated_nodes, expected,
                    "{crash_delay:?} {keeps_address} {free_seconds}"
                );
            }
        }
    }
}

#[test]
fn the_releases_that_all_nodes_know_are_forgotten() {
    let mut world = TestWorld::with_agents(211, 1, 2);
    create_network(&mut world, "app", Some("10.9.0.0/23"));
    world.create(&service_on("web", 0, &["app"]));
    for replicas in [10, 0].into_iter().cycle().take(40) {
        world.update(service_on("web", replicas, &["app"]).into());
        world.run_for(Duration::from_secs(10));
    }
    let network = world.query(GetNetwork("app".to_owned())).expect("it is there").network;
    assert!((10..=32).contains(&network.releases.len()), "{}", network.releases.len());
}
