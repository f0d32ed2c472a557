//! Tests manager membership: joins, promotion, demotion and the removal of dead managers, also while leaders crash.

use std::time::Duration;

use swarm_manager_core::api::{
    AdmitNode, AnyResponse, ApiError, ListImages, ManagerStatus, PutImage, RemoveNode, Request,
};
use swarm_model::NodeRole;
use swarm_sim::script::{TestWorld, specs};

use crate::recovery::write_long_log;

fn admit(world: &mut TestWorld, index: usize) {
    world.start(index);
    world.command(AdmitNode(specs::new_node(index, true))).expect("a manager is admitted");
}

fn try_demote(world: &mut TestWorld, index: usize) -> Result<(), ApiError> {
    world.change_node(specs::node_id(index), |spec| spec.role = NodeRole::Worker)
}

fn try_remove(world: &mut TestWorld, index: usize) -> Result<(), ApiError> {
    let node = specs::node_id(index).to_string();
    world.command(RemoveNode { node, force: true }).map(drop)
}

fn assert_rejected(result: Result<(), ApiError>, expect: &str) {
    let text = result.expect_err("it is refused").to_string();
    assert!(text.contains(expect), "{text}");
}

#[test]
fn one_manager_grows_to_five_and_any_two_of_them_may_die() {
    for seed in 300..306 {
        let mut world = TestWorld::with_agents(seed, 1, 1);
        for index in 1..5 {
            admit(&mut world, index);
            world.create(&specs::service(&format!("s{index}"), 1));
            world.run_until("it votes", |world| world.voter_count() == index + 1);
        }
        world.assert_stores_converge();
        for round in 0..2 {
            let leader = world.crash_leader();
            world.wait_new_leader(leader);
            world.create(&specs::service(&format!("after{round}"), 1));
        }
    }
}

#[test]
fn manager_joins_after_the_log_was_compacted() {
    let mut world = TestWorld::with_agents(310, 1, 1);
    write_long_log(&mut world, 1_800);
    // Let the cluster become idle, so that no later write helps the new manager to catch up.
    world.run_for(Duration::from_secs(5));
    admit(&mut world, 1);
    world.run_until("it votes", |world| world.voter_count() == 2);
    admit(&mut world, 2);
    world.run_until("all vote", |world| world.voter_count() == 3);
    world.assert_stores_converge();
    world.crash(0);
    world.create(&specs::service("after", 1));
}

#[test]
fn a_learner_does_not_count_before_it_has_the_log() {
    let mut world = TestWorld::with_agents(320, 1, 1);
    world.start(1);
    world.partition(1);
    admit(&mut world, 1);
    world.create(&specs::service("web", 1));
    world.run_for(Duration::from_secs(5));
    assert_eq!(world.node(specs::node_id(1)).manager_status, Some(ManagerStatus::Unreachable));
    world.create(&specs::service("second", 1));
    assert_rejected(try_demote(&mut world, 0), "would have no quorum");
    world.repair_network();
    world.run_until("it votes", |world| world.voter_count() == 2);
    try_demote(&mut world, 0).expect("the other one can go on alone");
}

#[test]
fn a_demoted_leader_hands_over_and_leaves() {
    for seed in 330..340 {
        let mut world = TestWorld::with_agents(seed, 3, 3);
        world.create(&specs::service("web", 1));
        let old = world.leader().unwrap();
        try_demote(&mut world, old).unwrap();
        let took = world.run_until("it is a worker", |world| {
            world.leader().is_some_and(|it| it != old)
                && world.node(specs::node_id(old)).manager_status.is_none()
        });
        assert!(took < Duration::from_secs(2), "seed {seed}: {took:?}");
        assert_eq!(world.node(specs::node_id(old)).node.raft_id, None);
        world.create(&specs::service("after", 1));
        // The demoted manager keeps running, but must not disrupt the leader.
        let leader = world.leader();
        world.run_for(Duration::from_secs(5));
        assert_eq!(world.leader(), leader, "seed {seed}");
        world.crash(old);
        world.assert_stores_converge();
    }
}

#[test]
fn all_managers_except_the_last_can_be_demoted() {
    let mut world = TestWorld::with_agents(345, 3, 3);
    for left in [2, 1] {
        let leader = world.leader().unwrap();
        try_demote(&mut world, leader).unwrap();
        world.run_until("it has left", |world| world.voter_count() == left);
        world.crash(leader);
    }
    let last = world.leader().unwrap();
    assert_rejected(try_demote(&mut world, last), "is the last manager");
    assert_rejected(try_remove(&mut world, last), "is the last manager");
    world.create(&specs::service("alone", 1));
}

#[test]
fn a_dead_manager_is_removed_and_replaced() {
    for seed in 350..356 {
        let mut world = TestWorld::with_agents(seed, 3, 3);
        let dead = (world.leader().unwrap() + 1) % 3;
        let other = (dead + 1) % 3;
        assert_rejected(try_remove(&mut world, other), "`swarmctl node demote");
        world.crash(dead);
        world.power_off(dead);
        world.run_until("it is missed", |world| {
            world.node(specs::node_id(dead)).manager_status == Some(ManagerStatus::Unreachable)
        });
        // Two of three managers are left, so demoting either would lose the quorum.
        assert_rejected(try_demote(&mut world, other), "would have no quorum");
        try_remove(&mut world, dead).unwrap();
        admit(&mut world, 3);
        world.run_until("three vote again", |world| world.voter_count() == 3);
        // The removed manager restarts with its old state, and the others ignore it.
        world.start(dead);
        let leader = world.leader();
        world.run_for(Duration::from_secs(5));
        assert_eq!(world.leader(), leader, "seed {seed}");
        world.crash(dead);
        world.assert_stores_converge();
    }
}

#[test]
fn new_leader_finishes_a_pending_membership_change() {
    for seed in 360..390 {
        let mut world = TestWorld::with_agents(seed, 3, 1);
        admit(&mut world, 3);
        admit(&mut world, 4);
        let pause = Duration::from_micros(world.random(0..8_000));
        world.run_for(pause);
        let leader = world.crash_leader();
        world.run_until("four vote", |world| world.voter_count() == 4);
        world.start(leader);
        world.run_until("five vote", |world| world.voter_count() == 5);
        let leaving = world.leader().unwrap();
        try_demote(&mut world, leaving).unwrap();
        let pause = Duration::from_micros(world.random(0..8_000));
        world.run_for(pause);
        if let Some(leader) = world.leader() {
            world.crash(leader);
            world.wait_new_leader(leader);
            world.start(leader);
        }
        world.run_until("four are left", |world| world.voter_count() == 4);
        world.create(&specs::service("after", 1));
    }
}

#[test]
fn followers_serve_replicated_state_without_stale_reads() {
    let mut world = TestWorld::with_agents(395, 3, 3);
    let leader = world.leader().unwrap();
    let follower = (leader + 1) % 3;
    let image = swarm_model::Image {
        name: "web".to_owned(),
        version: 0,
        created_at: world.now(),
        digest: "sha256:1".to_owned(),
        manifest_bytes: 1,
        total_bytes: 1,
        platform: swarm_model::Platform { os: "linux".to_owned(), arch: "amd64".to_owned() },
        stack: None,
        other_platforms: Vec::new(),
        is_private: false,
    };
    world.command(PutImage(image)).unwrap();
    let id = world.send_to(follower, Request::query(ListImages));
    match world.wait_reply(id) {
        Ok(AnyResponse::Images(images)) => assert_eq!(images.len(), 1),
        other => panic!("{other:?}"),
    }
    world.partition(follower);
    let id = world.send_to(follower, Request::query(ListImages));
    world.run_for(Duration::from_secs(3));
    match world.take_reply(id) {
        Some(Err(ApiError::NotLeader { .. })) | None => {}
        other => panic!("a follower that is cut off answered {other:?}"),
    }
}
