//! Tests the migration of old data, and clusters whose nodes run different releases.

use std::time::Duration;

use swarm_manager_core::api::{GetOverview, ListVolumes};
use swarm_model::{NodeRole, PREVIOUS_FORMAT, PortMode, Protocol, STATE_FORMAT, VolumeScope};
use swarm_sim::script::{TestWorld, specs};

use crate::formats::{disk_of_format_0, local_state};

/// Returns a cluster with data of format 0, whose manager and worker register with these formats.
fn old_cluster(seed: u64, formats: [u32; 2]) -> TestWorld {
    let mut world = TestWorld::with_disk(seed, disk_of_format_0());
    for (host, format) in formats.into_iter().enumerate() {
        world.join(host);
        world.agents[host].state_format = format;
    }
    world.run_for(Duration::from_secs(2));
    world
}

fn upgrade(world: &mut TestWorld, host: usize) {
    world.agents[host].state_format = STATE_FORMAT;
    world.restart_agent(host);
    world.run_for(Duration::from_secs(2));
}

fn state_format(world: &mut TestWorld) -> u32 {
    local_state(world).capture.cluster().expect("a cluster").format
}

#[test]
fn old_data_is_migrated_before_the_first_request() {
    let mut world = TestWorld::with_disk(73, disk_of_format_0());
    let volumes = world.query(ListVolumes).expect("a list").into_iter();
    let volumes: Vec<_> = volumes.map(|it| (it.volume.name.clone(), it.volume.scope)).collect();
    assert_eq!(volumes, [("data".to_owned(), VolumeScope::PerNode)]);
    assert_eq!(state_format(&mut world), PREVIOUS_FORMAT);
}

#[test]
fn the_format_changes_when_the_last_node_is_upgraded() {
    let mut world = old_cluster(75, [PREVIOUS_FORMAT; 2]);
    upgrade(&mut world, 0);
    world.run_service(&specs::service("new", 4), 4);
    assert_eq!((state_format(&mut world), world.hosts("new").len()), (PREVIOUS_FORMAT, 2));
    upgrade(&mut world, 1);
    assert_eq!(state_format(&mut world), STATE_FORMAT);
}

#[test]
fn a_worker_that_missed_the_upgrade_does_not_block_it_and_gets_no_new_tasks() {
    let mut world = old_cluster(76, [PREVIOUS_FORMAT; 2]);
    world.power_off(1);
    upgrade(&mut world, 0);
    world.run_until("the format is raised", |world| state_format(world) == STATE_FORMAT);
    world.power_on(1);
    world.run_service(&specs::service("new", 4), 4);
    assert_eq!(world.hosts("new"), [specs::node_id(0)].into());
    let promotion =
        |world: &mut TestWorld| world.change_node(specs::node_id(1), |spec| spec.role = NodeRole::Manager);
    let refused = promotion(&mut world).expect_err("it could not read the log").to_string();
    assert!(refused.starts_with("node host-1 runs an older swarmd"), "{refused}");
    upgrade(&mut world, 1);
    promotion(&mut world).expect("it can by now");
}

#[test]
fn a_worker_from_before_the_previous_release_keeps_its_tasks_gets_no_changes_and_is_an_error() {
    let mut world = TestWorld::with_agents(78, 1, 2);
    world.run_service(&specs::service("old", 2), 2);
    let tasks = world.running_ids("old");
    world.agents[1].state_format = PREVIOUS_FORMAT - 1;
    world.restart_agent(1);
    world.run_for(Duration::from_secs(2));
    let mut web = specs::service("web", 2);
    web.ports = vec![specs::port(Some(7170), PortMode::Ingress)];
    world.run_service(&web, 2);
    world.run_for(Duration::from_secs(120));

    let has_port =
        |world: &TestWorld, host: usize| world.agents[host].mesh.contains_key(&(Protocol::Tcp, 7170));
    let errors = |world: &mut TestWorld| -> Vec<String> {
        let view = world.query(GetOverview::default()).expect("an overview").expect("a first overview");
        view.overview.problems.iter().filter(|it| !it.is_warning).map(|it| it.cause.clone()).collect()
    };
    assert_eq!((world.running_ids("old"), world.hosts("web")), (tasks.clone(), [specs::node_id(0)].into()));
    assert!(has_port(&world, 0) && !has_port(&world, 1));
    let found = errors(&mut world);
    assert!(matches!(&found[..], [it] if it.contains("its swarmd is older than")), "{found:?}");

    upgrade(&mut world, 1);
    assert!(has_port(&world, 1));
    assert_eq!((world.running_ids("old"), errors(&mut world)), (tasks, Vec::new()));
}
