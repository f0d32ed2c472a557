//! A stack's volumes start on one node, volumes on different nodes can be moved together, and the largest stack fits its
//! network.

use std::collections::{BTreeMap, BTreeSet};

use swarm_manager_core::api::{DeployStack, ListNetworks, MoveVolume, RemoveStack, StackSpec};
use swarm_model::{NetworkSpec, NodeId, ServiceSpec, VolumeScope, VolumeSpec};
use swarm_sim::script::TestWorld;
use swarm_sim::script::specs::{self, deploy_request, with_volumes};

use crate::memory::{reserving, run_reporting};
use crate::stacks::deploy_and_wait;
use crate::volumes::volume;

/// Returns a stack of these services and the volumes that they mount.
pub fn shop(services: &[ServiceSpec]) -> StackSpec {
    let names: BTreeSet<&str> = services.iter().flat_map(|spec| spec.task.container.volumes()).collect();
    let volume_spec = |name: &str| VolumeSpec {
        name: name.to_owned(),
        labels: [].into(),
        scope: VolumeScope::Single,
        warm_copies: 0,
        max_lag: None,
        host_path: None,
    };
    let volumes = names.into_iter().map(volume_spec).collect();
    StackSpec { services: services.to_vec(), volumes, ..specs::stack("shop", &[]) }
}

/// Returns `count` services, each with one volume that is named after the service.
fn databases(count: usize) -> Vec<ServiceSpec> {
    (0..count).map(|number| format!("db{number}")).map(|name| with_volumes(&name, 1, &[&name])).collect()
}

fn constrain(spec: &mut ServiceSpec, constraint: &str) {
    spec.task.placement.constraints = vec![specs::constraint(constraint)];
}

/// Counts the volumes of [`databases`] on each node that has any.
fn volumes_per_node(world: &mut TestWorld, count: usize) -> Vec<usize> {
    let mut nodes: BTreeMap<Option<NodeId>, usize> = BTreeMap::new();
    for number in 0..count {
        *nodes.entry(volume(world, &format!("db{number}")).volume.owner.node).or_default() += 1;
    }
    nodes.into_values().collect()
}

#[test]
fn a_service_that_is_added_later_can_mount_all_volumes_of_its_stack() {
    for seed in 0..4 {
        let mut world = TestWorld::with_agents(seed, 1, 4);
        let mut services = databases(4);
        // The last service of the first deployment can run on only one node.
        let node = world.agents[seed as usize].node;
        constrain(&mut services[2], &format!("node.id=={node}"));
        deploy_and_wait(&mut world, &shop(&services[..3]));
        deploy_and_wait(&mut world, &shop(&services));
        services.push(with_volumes("backup", 1, &["db0", "db1", "db2", "db3"]));
        deploy_and_wait(&mut world, &shop(&services));
        assert_eq!(world.hosts("backup"), BTreeSet::from([node]));
    }
}

#[test]
fn placement_rules_and_capacity_take_precedence_over_keeping_volumes_together() {
    type Change = fn(&mut ServiceSpec, &mut TestWorld);
    let cases: [(Change, &[usize]); 3] = [
        (|_, _| {}, &[3]),
        (|spec, _| spec.task.placement.max_replicas_per_node = Some(1), &[1, 1, 1]),
        (|spec, world| spec.task.reservations = world.nodes()[0].node.engine.resources, &[1, 1, 1]),
    ];
    for (change, expected) in cases {
        let mut world = TestWorld::with_agents(5, 1, 3);
        let mut services = databases(3);
        services.iter_mut().for_each(|spec| change(spec, &mut world));
        deploy_and_wait(&mut world, &shop(&services));
        assert_eq!(volumes_per_node(&mut world, 3), expected);
    }
}

#[test]
fn a_new_volume_joins_its_stack_only_where_its_service_has_memory() {
    for (neighbour, expected) in [("search-10", 1), ("search-88", 2)] {
        let mut world = TestWorld::with_agents(5, 1, 3);
        let mut services = vec![with_volumes(neighbour, 1, &["db0"])];
        deploy_and_wait(&mut world, &shop(&services));
        run_reporting(&mut world, 6);
        services.push(with_volumes("db1", 1, &["db1"]));
        services[1].task.reservations = reserving("db1", 30).task.reservations;
        deploy_and_wait(&mut world, &shop(&services));
        assert_eq!(volumes_per_node(&mut world, 2).len(), expected, "{neighbour}");
    }
}

#[test]
fn the_most_constrained_service_is_placed_first() {
    for seed in 0..6 {
        let mut world = TestWorld::with_agents(seed, 1, 3);
        let mut services = ["a", "b", "c"].map(|name| reserving(name, 60));
        let node = world.agents[seed as usize % 3].node;
        constrain(&mut services[2], &format!("node.id=={node}"));
        deploy_and_wait(&mut world, &shop(&services));
        assert_eq!(world.hosts("c"), BTreeSet::from([node]));
    }
}

#[test]
fn a_stack_with_many_volumes_uses_several_nodes() {
    let mut world = TestWorld::with_agents(6, 1, 3);
    deploy_and_wait(&mut world, &shop(&databases(40)));
    assert_eq!(BTreeSet::from_iter(volumes_per_node(&mut world, 40)), [8, 32].into());
}

#[test]
fn the_offered_command_moves_the_volumes_to_a_node_that_all_services_accept() {
    let mut world = TestWorld::with_agents(7, 1, 3);
    let mut services = databases(3);
    services.iter_mut().for_each(|spec| spec.task.placement.max_replicas_per_node = Some(1));
    let node = world.agents[1].node;
    constrain(&mut services[0], &format!("node.id=={node}"));
    deploy_and_wait(&mut world, &shop(&services));
    services.push(with_volumes("backup", 1, &["db0", "db1", "db2"]));
    let error = world.command(deploy_request(&shop(&services))).unwrap_err();
    let error =
        std::error::Error::source(&error).expect("the error names the service, then the cause").to_string();
    let (advice, command) = error.split_once("swarmctl volume move ").unwrap_or_else(|| panic!("{error}"));
    assert!(!advice.contains("First resolve"), "{error}");
    let words: Vec<&str> = command.split(' ').collect();
    let (to, names) = words.split_last().unwrap();
    for name in names {
        let (volume, node) = ((*name).to_owned(), (*to).to_owned());
        let request = MoveVolume {
            volume,
            node,
            max_pause: None,
            max_rate_bytes: None,
            force: false,
            adopt_copy: false,
        };
        world.command(request).unwrap();
    }
    world.run_until("the volumes are on one node", |world| volumes_per_node(world, 3) == [3]);
    deploy_and_wait(&mut world, &shop(&services));
    assert_eq!(world.hosts("backup"), BTreeSet::from([node]));
}

#[test]
fn a_deployment_of_some_services_keeps_the_other_volumes_in_the_stack() {
    let mut world = TestWorld::with_agents(9, 1, 1);
    let services = databases(2);
    deploy_and_wait(&mut world, &shop(&services));
    let mut part = shop(&services[..1]);
    part.services[0].task.force_update += 1;
    world.command(DeployStack { keep_removed: true, ..deploy_request(&part) }).unwrap();
    let removal = world
        .command(RemoveStack { name: "shop".to_owned(), remove_volumes: Some(Default::default()) })
        .unwrap();
    assert_eq!(removal.changes.iter().filter(|change| change.kind.to_string() == "volume").count(), 2);
}

#[test]
fn a_small_stack_can_grow_to_the_service_limit_on_its_network() {
    let mut world = TestWorld::with_agents(8, 1, 2);
    let stack = |count: usize| {
        let mut services: Vec<_> =
            (0..count).map(|number| specs::service(&format!("s{number}"), 1)).collect();
        for service in &mut services {
            service.task.container.networks = [("shop_default".to_owned(), [].into())].into();
        }
        let network = NetworkSpec { name: "shop_default".to_owned(), ..NetworkSpec::default() };
        StackSpec { networks: vec![network], ..shop(&services) }
    };
    deploy_and_wait(&mut world, &stack(1));
    world.command(DeployStack { dry_run: true, ..deploy_request(&stack(500)) }).unwrap();
    // Each service has a virtual IP, and two tasks during an update.
    assert!(world.query(ListNetworks).unwrap()[0].network.address_capacity() >= 3 * 500);
}

#[test]
fn new_data_goes_to_the_node_with_its_paths_or_else_to_the_home_node() {
    for seed in 0..6 {
        let mut world = TestWorld::with_agents(seed, 1, 3);
        let [home, with_path, stated] = [0, 1, 2].map(|it| world.agents[(seed as usize + it) % 3].node);
        let mut services = databases(3);
        // This service may be placed first, and then decides the node of the volume.
        services.push(with_volumes("backup", 1, &["db1"]));
        constrain(&mut services[2], &format!("node.id=={stated}"));
        let mut request = deploy_request(&shop(&services));
        request.client.project.home_node = Some(home);
        request.client.project.path_nodes = ["db1", "db2"]
            .map(|it| (it.to_owned(), swarm_model::PathNodes { nodes: [with_path].into() }))
            .into();
        world.command(request).unwrap();
        services.push(with_volumes("later", 1, &["later"]));
        services.push(specs::service("host", 1));
        services[5].task.container.host_network = true;
        deploy_and_wait(&mut world, &shop(&services));
        for (name, node) in [
            ("db0", home),
            ("db1", with_path),
            ("backup", with_path),
            ("db2", stated),
            ("later", home),
            ("host", home),
        ] {
            assert_eq!(world.hosts(name), [node].into(), "{name}, seed {seed}");
        }
    }
}

#[test]
fn replicas_that_prefer_some_nodes_are_not_rebalanced_for_ever() {
    for (with_path, has_home) in (0..=3).flat_map(|it| [(it, false), (it, true)]) {
        let mut world = TestWorld::with_agents(with_path as u64, 1, 3);
        let nodes = Vec::from_iter(world.agents.iter().map(|it| it.node));
        let mut web = specs::service("web", 5);
        let gateway = swarm_model::ContainerSpec::HOST_GATEWAY.to_owned();
        web.task.container.hosts.extend([("host".to_owned(), gateway)]);
        let mut request = deploy_request(&shop(&[web]));
        request.client.project.home_node = has_home.then_some(nodes[0]);
        let paths = swarm_model::PathNodes { nodes: nodes[..with_path].iter().copied().collect() };
        request.client.project.path_nodes.extend((with_path > 0).then(|| ("web".to_owned(), paths)));
        world.command(request).unwrap();
        world.wait_running("web", 5);
        let mut tasks_later = || {
            run_reporting(&mut world, 60);
            BTreeSet::from_iter(world.running("web").iter().map(|it| it.task.id))
        };
        assert_eq!(tasks_later(), tasks_later(), "{with_path} nodes with the path, home: {has_home}");
    }
}
