//! Tests that replicas end up spread as evenly as the nodes allow after crashes, updates and node failures.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use swarm_model::{NodeId, OnNodeLoss, ServiceSpec, ShutdownNotice, UpdateOrder, UpdateState};
use swarm_sim::script::{TestWorld, specs};

use crate::memory::run_reporting;
use crate::shutdown_notices::may_shut_down;

fn roll_out(world: &mut TestWorld, spec: Arc<ServiceSpec>) {
    world.update(spec);
    world.run_until("the update is over", |world| {
        world.update_state("web").is_none_or(|state| state == UpdateState::Completed)
    });
}

/// Returns the number of running tasks on each node that has any, in ascending order.
fn tasks_per_node(world: &mut TestWorld) -> Vec<usize> {
    let mut by_node: BTreeMap<Option<NodeId>, usize> = BTreeMap::new();
    for view in world.running("web") {
        *by_node.entry(view.task.node).or_default() += 1;
    }
    let mut counts: Vec<usize> = by_node.into_values().collect();
    counts.sort_unstable();
    counts
}

fn even_spread(replicas: u32, nodes: u32) -> Vec<usize> {
    (0..nodes).rev().map(|node| ((replicas + node) / nodes) as usize).rev().collect()
}

fn crash(world: &mut TestWorld, nth: usize) {
    let running = world.running("web");
    let task = running[nth % running.len()].task.clone();
    world.agent_of(&task).exit_task(task.id, 1);
    world
        .run_until("the crash is noted", |world| world.running("web").iter().all(|it| it.task.id != task.id));
    world.wait_running("web", running.len());
}

#[test]
fn crashed_tasks_leave_no_node_empty() {
    let mut world = TestWorld::with_agents(1, 1, 3);
    world.run_service(&specs::service("web", 3), 3);
    for nth in 0..7 {
        crash(&mut world, nth);
        assert_eq!(tasks_per_node(&mut world), [1, 1, 1], "after crash {nth}");
    }
}

#[test]
fn updates_and_scaling_keep_replicas_even() {
    for replicas in 3..=7 {
        let mut world = TestWorld::with_agents(u64::from(replicas), 1, 3);
        let mut spec = specs::service("web", replicas);
        // Another service makes the nodes' loads differ.
        let mut other = specs::service("other", 2);
        other.task.restart.max_attempts = 1;
        world.create(&other);
        world.run_service(&spec, replicas as usize);
        for image in ["2", "3"] {
            spec = (*specs::with_image(&spec, image)).clone();
            roll_out(&mut world, Arc::new(spec.clone()));
            let counts = tasks_per_node(&mut world);
            assert_eq!(counts, even_spread(replicas, 3), "{replicas} replicas of image {image}");
        }
        // This creates a new revision that replaces no task.
        spec.task.restart.max_attempts = 9;
        roll_out(&mut world, Arc::new(spec.clone()));
        for replicas in [replicas + 2, replicas + 3, replicas + 1, replicas + 4] {
            roll_out(&mut world, specs::with_replicas(&spec, replicas));
            world.run_until("all run", |world| world.running("web").len() == replicas as usize);
            assert_eq!(tasks_per_node(&mut world), even_spread(replicas, 3), "scaled to {replicas}");
        }
        crash(&mut world, 1);
        world.run_for(Duration::from_secs(1));
        assert_eq!(tasks_per_node(&mut world), even_spread(replicas + 4, 3), "after a crash");
    }
}

/// Tasks must not stay forever on the surviving node, or on the node that returned first.
#[test]
fn crowded_tasks_are_rebalanced_when_nodes_return() {
    for replicas in [6, 8] {
        let mut world = TestWorld::with_agents(u64::from(replicas), 1, 4);
        world.run_service(&specs::service("web", replicas), replicas as usize);
        (1..4).for_each(|host| world.power_off(host));
        world.run_until("all run on one", |world| tasks_per_node(world) == [replicas as usize]);
        for host in 1..4 {
            world.power_on(host);
            run_reporting(&mut world, 3);
        }
        let mut fewest = usize::MAX;
        world.run_until("they are spread", |world| {
            fewest = fewest.min(world.running("web").len());
            tasks_per_node(world) == even_spread(replicas, 4)
        });
        assert_eq!(fewest, replicas as usize, "a replacement runs before a task stops");
        world.run_for(Duration::from_secs(10));
        let written = world.entries_written();
        world.run_for(Duration::from_secs(120));
        assert_eq!(world.entries_written(), written, "it settles");
    }
}

#[test]
fn lowering_the_per_node_limit_moves_the_excess_replicas() {
    let mut world = TestWorld::with_agents(1, 1, 3);
    let mut spec = specs::service("web", 3);
    // With a per-node limit, automatic rebalancing does not move the tasks.
    spec.task.placement.max_replicas_per_node = Some(3);
    (1..3).for_each(|host| world.power_off(host));
    world.run_for(Duration::from_secs(60));
    world.run_service(&spec, 3);
    (1..3).for_each(|host| world.power_on(host));
    world.run_for(Duration::from_secs(10));
    assert_eq!(tasks_per_node(&mut world), [3]);
    spec.task.placement.max_replicas_per_node = Some(1);
    roll_out(&mut world, Arc::new(spec));
    world.run_for(Duration::from_secs(1));
    assert_eq!(tasks_per_node(&mut world), [1, 1, 1]);
}

/// Tasks that cannot move must not be picked for rebalancing, which would block other services for ten minutes at a
/// time.
#[test]
fn node_bound_services_do_not_block_the_rebalancing_of_others() {
    let mut world = TestWorld::with_agents(1, 1, 2);
    world.power_off(1);
    world.run_for(Duration::from_secs(10));
    for number in 0..20 {
        let mut spec = specs::service(&format!("stays-{number}"), 2);
        spec.on_node_loss = Some(OnNodeLoss::Wait);
        world.create(&spec);
    }
    world.run_service(&specs::service("web", 8), 8);
    run_reporting(&mut world, 3);
    world.power_on(1);
    world.run_for(Duration::from_secs(120));
    assert_eq!(tasks_per_node(&mut world), [4, 4]);
}

#[test]
fn stop_first_tasks_are_not_rebalanced() {
    let mut world = TestWorld::with_agents(1, 1, 2);
    let mut spec = specs::service("web", 4);
    spec.update.order = Some(UpdateOrder::StopFirst);
    world.power_off(1);
    world.run_for(Duration::from_secs(10));
    world.run_service(&spec, 4);
    run_reporting(&mut world, 3);
    world.power_on(1);
    world.run_for(Duration::from_secs(120));
    assert_eq!(tasks_per_node(&mut world), [4]);
}

#[test]
fn nothing_is_rebalanced_while_an_agent_is_unresponsive() {
    let mut world = TestWorld::with_agents(1, 1, 3);
    world.power_off(2);
    world.run_for(Duration::from_secs(10));
    world.run_service(&specs::service("web", 6), 6);
    let tasks =
        |world: &mut TestWorld| world.tasks("web").iter().map(|view| view.task.id).collect::<Vec<_>>();
    run_reporting(&mut world, 3);
    let before = tasks(&mut world);
    world.notify_shutdown(1, Some(ShutdownNotice::Restart));
    world.run_until("it is noted", |world| may_shut_down(world, 1));
    world.stop_agent(1);
    world.power_on(2);
    world.run_for(Duration::from_secs(120));
    assert_eq!(tasks(&mut world), before);
    world.agents[1].shutdown_notice = None;
    world.restart_agent(1);
    world.run_until("they are spread", |world| tasks_per_node(world) == [2, 2, 2]);
}

#[test]
fn tasks_that_may_have_anonymous_volumes_are_not_rebalanced() {
    let mut world = TestWorld::with_agents(1, 1, 1);
    world.run_service(&specs::service("image-volume", 2), 2);
    run_reporting(&mut world, 3);
    world.run_service(&specs::service("unreported", 2), 2);
    world.join(1);
    world.run_for(Duration::from_secs(60));
    assert_eq!(["image-volume", "unreported"].map(|it| world.hosts(it).len()), [1, 1]);
}
