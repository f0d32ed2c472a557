//! Services of one placement group run on one node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::RelocateService;
use swarm_model::{Mount, MountKind, NodeId, ServiceSpec};
use swarm_sim::script::{TestWorld, specs};

fn member(name: &str, replicas: u32) -> ServiceSpec {
    let mut spec = specs::service(name, replicas);
    spec.task.placement.group = Some("shared".to_owned());
    spec
}

/// Waits until the three tasks of `a` and `b` run on one node other than `excluded`, and returns that node.
fn node_of_group(world: &mut TestWorld, excluded: Option<NodeId>) -> NodeId {
    let nodes = |world: &mut TestWorld| -> Vec<NodeId> {
        let running = ["a", "b"].into_iter().flat_map(|name| world.running(name));
        running.filter_map(|view| view.task.node).collect()
    };
    world.run_until("the group runs on one node", |world| {
        let nodes = nodes(world);
        nodes.len() == 3 && nodes.iter().all(|node| *node == nodes[0] && Some(*node) != excluded)
    });
    nodes(world)[0]
}

#[test]
fn a_group_without_data_stays_on_its_node_and_fails_over_together() {
    for seed in 0..5 {
        let mut world = TestWorld::with_agents(seed, 1, 4);
        let mut a = member("a", 1);
        world.create(&a);
        world.create(&member("b", 2));
        let home = node_of_group(&mut world, None);
        a.task.force_update += 1;
        world.update(Arc::new(a));
        world.run_for(Duration::from_secs(30));
        assert_eq!(node_of_group(&mut world, None), home);
        world.power_off(world.host_of(home));
        node_of_group(&mut world, Some(home));
    }
}

#[test]
fn a_group_waits_for_its_data_and_follows_a_relocation() {
    let mut world = TestWorld::with_agents(7, 1, 4);
    let mut a = member("a", 1);
    let kind = MountKind::Bind { source: "/srv/a".to_owned(), create: true, flags: Default::default() };
    a.task.container.mounts = vec![Mount { kind, target: "/a".to_owned(), read_only: false }];
    world.create(&member("b", 2));
    world.create(&a);
    let home = node_of_group(&mut world, None);
    world.power_off(world.host_of(home));
    world.run_for(Duration::from_secs(60));
    assert!(world.tasks("b").iter().all(|view| view.task.node.is_none_or(|node| node == home)));
    world.command(RelocateService { service: "a".to_owned(), slots: vec![1] }).unwrap();
    node_of_group(&mut world, Some(home));
}

#[test]
fn the_first_task_of_a_group_satisfies_the_constraints_of_every_member() {
    let mut world = TestWorld::with_agents(8, 1, 4);
    let node = world.agents[3].node;
    let mut b = member("b", 0);
    b.task.placement.constraints = vec![specs::constraint(&format!("node.id=={node}"))];
    world.create(&b);
    world.run_service(&member("a", 3), 3);
    assert_eq!(world.hosts("a"), BTreeSet::from([node]));
}
