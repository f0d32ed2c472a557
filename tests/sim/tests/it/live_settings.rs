//! Tests that a standalone container keeps its task when its name, limits, restart policy or networks change.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::{
    CreateNetwork, GetNetwork, GetNodeRegistries, RecordTaskAccess, RemoveNetwork, UpdateService,
};
use swarm_model::{
    Actor, NetworkSpec, OperatorRole, Principal, RestartCondition, ServiceSpec, StaticAddress,
};
use swarm_sim::script::{TestWorld, specs};

const FIXED: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 77);

fn standalone(name: &str) -> ServiceSpec {
    let mut spec = specs::service(name, 1);
    spec.labels.insert("swarm.docker-container".to_owned(), "keep".to_owned());
    spec.task.restart.in_place = true;
    spec.update.order = Some(swarm_model::UpdateOrder::StopFirst);
    spec
}

fn change(world: &mut TestWorld, name: &str, edit: fn(&mut ServiceSpec)) -> Result<Arc<ServiceSpec>, String> {
    let service = world.service(name).service;
    let mut spec = Arc::clone(&service.spec);
    edit(Arc::make_mut(&mut spec));
    let update =
        UpdateService { service: name.to_owned(), version: service.version, spec, all_at_once: false };
    world.command(update).map(|view| Arc::clone(&view.service.spec)).map_err(|error| format!("{error:?}"))
}

#[test]
fn live_settings_reach_the_running_task() {
    let mut world = TestWorld::with_agents(4901, 1, 2);
    let network =
        NetworkSpec { name: "app".to_owned(), subnet: "10.9.0.0/24".parse().ok(), ..Default::default() };
    let network = world.command(CreateNetwork(network)).unwrap().network.id;
    world.run_service(&standalone("web"), 1);
    let task = Arc::clone(&world.running("web")[0].task);
    let edits: [fn(&mut ServiceSpec); 6] = [
        |spec| spec.task.limits.memory_bytes = Some(64 << 20),
        |spec| spec.task.restart.condition = RestartCondition::OnFailure,
        |spec| spec.task.container.networks = [("app".to_owned(), [].into())].into(),
        |spec| spec.name = "renamed".to_owned(),
        |spec| {
            spec.task.container.chosen_addresses =
                [("app".to_owned(), StaticAddress { ipv4: FIXED, ipv6: None })].into()
        },
        |spec| (spec.task.container.networks, spec.task.container.chosen_addresses) = Default::default(),
    ];
    let mut name = "web".to_owned();
    for edit in edits {
        let spec = change(&mut world, &name, edit).unwrap();
        name.clone_from(&spec.name);
        world.run_for(Duration::from_secs(30));
        assert_eq!(world.running_ids(&name), [task.id]);
        assert_eq!(world.tasks(&name).len(), 1);
        let agent = world.agent_of(&task);
        let assignment = &agent.tasks()[&task.id].assignment;
        assert_eq!((&assignment.service_name, assignment.spec.limits), (&name, spec.task.limits));
        assert_eq!(assignment.spec.restart, spec.task.restart);
        let address = assignment.networks.get(&network).map(|it| it.address);
        assert_eq!(address.is_some(), !spec.task.container.networks.is_empty());
        assert_eq!(address == Some(FIXED), spec.has_static_address());
        let table = agent.networks.get(&network);
        let endpoints =
            table.iter().flat_map(|it| &it.endpoints).map(|(address, it)| (*address, it.name.clone()));
        assert_eq!(
            endpoints.collect::<Vec<_>>(),
            Vec::from_iter(address.map(|it| (it, format!("{name}.1"))))
        );
        assert!(table.iter().flat_map(|it| it.services.values()).all(|row| row.name == name));
    }
    assert!(world.query(GetNetwork("app".to_owned())).unwrap().tasks.is_empty());
    world.command(RemoveNetwork("app".to_owned())).unwrap();

    world.run_service(&specs::service("web", 1), 1);
    assert!(
        change(&mut world, "renamed", |spec| spec.name = "web".to_owned())
            .unwrap_err()
            .contains("AlreadyExists")
    );
    assert!(
        change(&mut world, "web", |spec| spec.name = "other".to_owned())
            .unwrap_err()
            .contains("cannot rename")
    );
    change(&mut world, "renamed", |spec| spec.task.container.env = vec!["A=1".to_owned()]).unwrap();
    world.run_until("another change replaces the task", |world| {
        world.running_ids("renamed").first().is_some_and(|id| *id != task.id)
    });
}

#[test]
fn only_admins_can_rename_a_privileged_container() {
    let mut world = TestWorld::with_agents(4902, 1, 1);
    let mut spec = standalone("web");
    spec.task.container.privileged = true;
    world.run_service(&spec, 1);
    let operator = |role| Principal::Operator(Actor { name: "ann".to_owned(), role });
    world.caller = operator(OperatorRole::Deployer);
    let error = change(&mut world, "web", |spec| spec.name = "other".to_owned()).unwrap_err();
    assert!(error.contains("--privileged requires the admin role"), "{error}");
    world.caller = operator(OperatorRole::Admin);
    change(&mut world, "web", |spec| spec.name = "other".to_owned()).unwrap();
}

#[test]
fn only_admins_can_change_or_enter_a_container_with_a_privileged_revision() {
    for was_privileged in [true, false] {
        let mut world = TestWorld::with_agents(4904, 1, 1);
        let mut spec = standalone("web");
        spec.task.container.privileged = was_privileged;
        world.run_service(&spec, 1);
        let task = world.running_ids("web")[0];
        change(&mut world, "web", |spec| spec.task.container.privileged ^= true).unwrap();
        world.caller = Principal::Operator(Actor { name: "ann".to_owned(), role: OperatorRole::Deployer });
        let changed = change(&mut world, "web", |spec| spec.task.container.cpu_shares = Some(2));
        let entered =
            world.command(RecordTaskAccess { task, verb: swarm_model::Verb::Copy, command: String::new() });
        for error in [changed.unwrap_err(), format!("{:?}", entered.unwrap_err())] {
            assert!(error.contains("--privileged requires the admin role"), "{error}");
        }
        change(&mut world, "web", |spec| spec.stopped = true).unwrap();
    }
}

#[test]
fn a_node_can_pull_the_image_of_a_stopped_container_but_not_of_a_stopped_service() {
    for (mut spec, can_pull) in [(standalone("web"), true), (specs::service("web", 1), false)] {
        spec.task.container.image.source = swarm_model::PullSource::Registry;
        let mut world = TestWorld::with_agents(4903, 1, 1);
        world.run_service(&spec, 1);
        let node = world.running("web")[0].task.node.unwrap();
        change(&mut world, "web", |spec| spec.stopped = true).unwrap();
        world.run_until("the task ends", |world| {
            world.tasks("web").iter().all(|view| view.task.outcome.is_some())
        });
        assert_eq!(!world.query(GetNodeRegistries(node)).unwrap().is_empty(), can_pull);
    }
}
