//! Services that may be the members of one replicated database, in updates and drains.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_manager_core::api::{GetCapacity, StackSpec};
use swarm_model::{Availability, NodeId};
use swarm_sim::script::{TestWorld, specs};

use crate::canaries::running_tags;
use crate::stacks;

const MEMBERS: [&str; 3] = ["shop_a", "shop_b", "shop_c"];

fn database(tag: &str) -> StackSpec {
    let members = MEMBERS.map(|name| {
        let mut spec = specs::with_volumes(name, 1, &[name]);
        spec.task.placement.max_replicas_per_node = Some(1);
        specs::with_image(&spec, tag)
    });
    specs::stack("shop", &members.each_ref().map(|it| &**it))
}

fn nodes(world: &mut TestWorld) -> BTreeSet<NodeId> {
    MEMBERS.iter().flat_map(|name| world.hosts(name)).collect()
}

#[test]
fn a_member_that_never_becomes_ready_delays_the_next_for_a_limited_time() {
    let mut world = TestWorld::with_agents(1, 3, 3);
    stacks::deploy_and_wait(&mut world, &database("1"));
    stacks::deploy(&mut world, &database("unready"));
    for expected in [["", "1", "1"], ["", "", "1"], ["", "", ""]] {
        world.change_leader();
        world.run_for(Duration::from_secs(100));
        assert_eq!(MEMBERS.map(|name| running_tags(&mut world, name)), expected);
    }
}

#[test]
fn a_drain_keeps_members_apart_while_a_node_is_free_and_moves_them_anyway() {
    for seed in 0..4 {
        let mut world = TestWorld::with_agents(seed, 1, 4);
        stacks::deploy_and_wait(&mut world, &database("1"));
        for (name, count) in MEMBERS.into_iter().zip([3, 2]) {
            let node = *world.hosts(name).first().unwrap();
            world.set_availability(node, Availability::DrainWithData);
            world.wait_running_elsewhere(name, 1, node);
            assert_eq!(nodes(&mut world).len(), count, "seed {seed}");
        }
    }
}

#[test]
fn only_the_drain_of_a_second_member_gets_a_warning() {
    let mut replicas = specs::with_volumes("shop_a", 3, &["data-{{.Task.Slot}}"]);
    replicas.task.container.mounts[0].target = "/data".to_owned();
    for stack in [database("1"), specs::stack("shop", &[&replicas])] {
        let mut world = TestWorld::with_agents(1, 1, 3);
        stacks::deploy_and_wait(&mut world, &stack);
        for (host, count) in [(1, 0), (2, 1)] {
            let risks = world.query(GetCapacity::WithoutNode(format!("host-{host}"))).unwrap().nodes[0]
                .quorum_risks
                .clone();
            assert_eq!((risks.sentences.len(), risks.has_member_down), (count, count > 0), "{risks:?}");
            assert!(risks.sentences.iter().all(|it| it.contains("leaves 1 of 3")), "{risks:?}");
            world.set_availability(specs::node_id(host), Availability::Drain);
            world.run_for(Duration::from_secs(5));
        }
    }
}
