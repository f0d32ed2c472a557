//! Tests updates in a cluster that has no capacity for a second task of a slot.

use std::time::Duration;

use swarm_manager_core::api::CreateNetwork;
use swarm_model::{
    Availability, GenericDemand, GenericSupply, NetworkSpec, PortMode, ServiceMode, ServiceSpec, UpdateOrder,
    UpdateState,
};
use swarm_sim::script::{TestWorld, specs};

/// A reservation that fits only once on a node, which has four CPUs and 8 GiB.
const THREE_CPUS: u64 = 3_000_000_000;

fn web(replicas: u32, order: UpdateOrder) -> ServiceSpec {
    let mut spec = specs::service("web", replicas);
    (spec.update.order, spec.rollback.order) = (Some(order), Some(order));
    spec
}

fn roll_out(world: &mut TestWorld, spec: &ServiceSpec, running: usize) -> usize {
    world.create(spec);
    update_image(world, spec, running)
}

/// Updates the image of a service with `running` running tasks. Returns the lowest number of tasks that ran at any
/// time.
fn update_image(world: &mut TestWorld, spec: &ServiceSpec, running: usize) -> usize {
    world.wait_running("web", running);
    world.update(specs::with_image(spec, "2"));
    let mut fewest = running;
    world.run_until("the update is complete", |world| {
        fewest = fewest.min(world.running("web").len());
        world.update_state("web") == Some(UpdateState::Completed)
    });
    let revisions: Vec<u64> = world.running("web").iter().map(|view| view.task.revision).collect();
    assert_eq!(revisions, vec![2; running]);
    fewest
}

#[test]
fn start_first_falls_back_to_stop_first_one_slot_at_a_time() {
    let limits: [fn(&mut ServiceSpec); 4] = [
        |spec| spec.task.placement.max_replicas_per_node = Some(1),
        |spec| spec.task.reservations.cpu_nanos = THREE_CPUS,
        |spec| spec.task.reservations.memory_bytes = 5 << 30,
        |spec| spec.ports = vec![specs::port(Some(80), PortMode::Host)],
    ];
    for limit in limits {
        let mut spec = web(3, UpdateOrder::StartFirst);
        limit(&mut spec);
        assert_eq!(roll_out(&mut TestWorld::with_agents(1, 1, 3), &spec, 3), 2);
    }
}

#[test]
fn task_passes_its_generic_resource_to_its_replacement() {
    let mut world = TestWorld::with_agents(2, 1, 1);
    world.agents[0].engine.generic_resources = [("gpu".to_owned(), GenericSupply::Count(2))].into();
    world.restart_agent(0);
    let mut spec = web(2, UpdateOrder::StartFirst);
    spec.task.container.generic_resources = [("gpu".to_owned(), GenericDemand(1))].into();
    assert_eq!(roll_out(&mut world, &spec, 2), 1);
}

#[test]
fn task_passes_its_address_to_its_replacement() {
    let mut world = TestWorld::with_agents(3, 1, 3);
    let subnet = "10.9.0.0/29".parse().ok();
    world
        .command(CreateNetwork(NetworkSpec { name: "small".to_owned(), subnet, ..NetworkSpec::default() }))
        .unwrap();
    let mut spec = ServiceSpec { mode: ServiceMode::Global, ..web(1, UpdateOrder::StartFirst) };
    spec.task.container.networks = [("small".to_owned(), [].into())].into();
    world.create(&spec);
    // The new node's task takes the address that admission left free for updates.
    world.join(3);
    assert_eq!(update_image(&mut world, &spec, 4), 3);
}

#[test]
fn parallel_slots_share_one_free_node_instead_of_stopping_first() {
    let mut spec = web(3, UpdateOrder::StartFirst);
    (spec.task.reservations.cpu_nanos, spec.update.parallelism) = (THREE_CPUS, 0);
    assert_eq!(roll_out(&mut TestWorld::with_agents(4, 1, 4), &spec, 3), 3);
}

#[test]
fn a_replica_that_cannot_be_placed_does_not_block_the_others() {
    for order in [UpdateOrder::StartFirst, UpdateOrder::StopFirst] {
        let mut spec = web(5, order);
        spec.task.placement.max_replicas_per_node = Some(1);
        assert_eq!(roll_out(&mut TestWorld::with_agents(5, 1, 3), &spec, 3), 2);
    }
}

#[test]
fn a_full_node_does_not_block_the_update_of_a_global_service() {
    let mut world = TestWorld::with_agents(6, 1, 3);
    let mut other = specs::service("other", 1);
    other.task.reservations.cpu_nanos = THREE_CPUS;
    world.run_service(&other, 1);
    let mut spec = ServiceSpec { mode: ServiceMode::Global, ..web(1, UpdateOrder::StartFirst) };
    spec.task.reservations.cpu_nanos = THREE_CPUS;
    assert_eq!(roll_out(&mut world, &spec, 2), 1);
}

#[test]
fn no_task_is_stopped_for_a_replacement_that_fits_nowhere() {
    for order in [UpdateOrder::StartFirst, UpdateOrder::StopFirst] {
        let mut world = TestWorld::with_agents(7, 1, 3);
        let mut spec = web(4, order);
        spec.task.reservations.cpu_nanos = THREE_CPUS;
        world.run_service(&spec, 3);

        let before = world.running_ids("web");
        spec.task.reservations.cpu_nanos = 2 * THREE_CPUS;
        world.update(spec.into());
        world.run_for(Duration::from_secs(11 * 60));
        assert_eq!(world.update_state("web"), Some(UpdateState::RollbackCompleted));
        assert_eq!(world.running_ids("web"), before);
    }
}

#[test]
fn pending_replacement_uses_the_old_tasks_capacity_once_that_suffices() {
    let mut world = TestWorld::with_agents(8, 1, 1);
    let (mut other, mut spec) = (specs::service("other", 1), web(1, UpdateOrder::StartFirst));
    (other.task.reservations.cpu_nanos, spec.task.reservations.cpu_nanos) = (2_000_000_000, 2_000_000_000);
    world.create(&other);
    world.create(&spec);
    world.wait_running("web", 1);
    spec.task.reservations.cpu_nanos = THREE_CPUS;
    world.update(spec.into());
    world.run_for(Duration::from_secs(30));
    assert_eq!(world.running("web")[0].task.revision, 1);
    world.update(specs::with_replicas(&other, 0));
    world.run_until("the update is complete", |world| {
        world.update_state("web") == Some(UpdateState::Completed)
    });
    assert_eq!(world.running("web")[0].task.revision, 2);
}

#[test]
fn update_after_a_cancelled_drain_stops_one_slot_at_a_time() {
    let mut world = TestWorld::with_agents(3, 1, 3);
    let mut spec = web(3, UpdateOrder::StartFirst);
    spec.task.reservations.cpu_nanos = THREE_CPUS;
    world.create(&spec);
    world.wait_running("web", 3);
    (0..3).for_each(|agent| world.set_availability(specs::node_id(agent), Availability::Drain));
    world.update(specs::with_image(&spec, "2"));
    world.run_for(Duration::from_secs(1));
    (0..3).for_each(|agent| world.set_availability(specs::node_id(agent), Availability::Active));
    world.run_until("the update is complete", |world| {
        assert!(world.running("web").len() >= 2);
        world.update_state("web") == Some(UpdateState::Completed)
    });
}
