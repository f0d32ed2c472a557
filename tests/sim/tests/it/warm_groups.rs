//! What a deployment makes of `x-swarm.warm_copies`. The generator in `failovers.rs` tests the failovers.

use std::time::Duration;

use swarm_manager_core::api::{DeployStack, RelocateService, StackSpec};
use swarm_model::{
    AgentMessage, Availability, FaultScope, HealthReport, MoveKey, MoveState, NodeCheck, NodeFault, NodeId,
    OnNodeLoss, Refresh, ShutdownNotice, SnapshotVersion, StackState, SystemFields, WarmGroup,
};
use swarm_sim::script::TestWorld;
use swarm_sim::script::specs::{NEVER_COPIED, constraint, deploy_request, with_volumes};

use crate::stack_placement::shop;
use crate::stacks::{deploy, deploy_and_wait, get, roll_back, wait_for};
use crate::volumes::{move_to, volume};

const VOLUMES: [&str; 3] = ["data", "files", "journal"];

/// `stated` has the number of copies that the Compose file gives each of [`VOLUMES`].
fn stack(stated: [Option<u32>; 3]) -> StackSpec {
    let mut spec = shop(&[with_volumes("db", 1, &["data", "journal"]), with_volumes("app", 1, &["files"])]);
    for (volume, count) in spec.volumes.iter_mut().zip(stated) {
        (volume.warm_copies, volume.max_lag) =
            (count.unwrap_or(0), count.map(|_| WarmGroup::DEFAULT_MAX_LAG));
    }
    spec
}

fn copies(world: &mut TestWorld) -> [u32; 3] {
    VOLUMES.map(|name| volume(world, name).volume.warm_copies)
}

#[test]
fn the_volumes_of_a_service_follow_together_or_the_deployment_warns() {
    for (managers, stated, policy, expected, warning) in [
        (3, [Some(1); 3], None, [1, 1, 1], None),
        (3, [Some(1), None, None], None, [1, 0, 1], None),
        (3, [Some(1), Some(1), Some(0)], None, [0, 1, 0], Some("journal has warm_copies: 0")),
        (3, [Some(1); 3], Some(OnNodeLoss::Wait), [0, 1, 0], Some("db has another x-swarm.on_node_loss")),
        (1, [Some(1); 3], None, [1, 1, 1], Some("fewer than three managers")),
    ] {
        let (mut world, mut spec) = (TestWorld::with_agents(1, managers, 3), stack(stated));
        spec.services[0].on_node_loss = policy;
        let warnings = world.command(deploy_request(&spec)).unwrap().warnings.join("; ");
        assert!(warning.map_or(warnings.is_empty(), |it| warnings.contains(it)), "{stated:?}: {warnings}");
        assert_eq!(copies(&mut world), expected, "{stated:?}");
    }
}

#[test]
fn only_a_stated_number_changes_the_copies() {
    let mut world = TestWorld::with_agents(2, 3, 3);
    for (stated, expected) in [(None, 0), (Some(1), 1), (None, 1), (Some(2), 2), (Some(0), 0)] {
        deploy_and_wait(&mut world, &stack([stated; 3]));
        assert_eq!(copies(&mut world), [expected; 3], "{stated:?}");
    }
}

/// Returns the world, the owner and the node with the copies.
fn protected(spec: &StackSpec) -> (TestWorld, NodeId, NodeId) {
    let mut world = TestWorld::with_agents(3, 3, 4);
    deploy_and_wait(&mut world, spec);
    world.run_for(Duration::from_secs(3));
    let data = volume(&mut world, "data").volume;
    (world, data.owner.node.expect("an owner"), *data.copies.keys().next().expect("a copy"))
}

fn policy(world: &mut TestWorld, service: &str) -> OnNodeLoss {
    get(world).stack.current_revision().expect("a revision").services[service].on_node_loss()
}

#[test]
fn a_partial_deployment_leaves_the_protection_of_omitted_services_unchanged() {
    let mut spec = stack([Some(1); 3]);
    spec.services[1].on_node_loss = Some(OnNodeLoss::Wait);
    let (mut world, ..) = protected(&spec);
    spec.services = vec![with_volumes("backup", 1, &["data"])];
    spec.services[0].on_node_loss = Some(OnNodeLoss::Wait);
    world.command(DeployStack { keep_removed: true, ..deploy_request(&spec) }).unwrap();
    assert_eq!(copies(&mut world), [1, 0, 1]);
}

#[test]
fn a_rollback_restores_the_copies_together_with_the_policy() {
    for stated in [None, Some(0)] {
        let (mut world, ..) = protected(&stack([Some(1); 3]));
        deploy_and_wait(&mut world, &stack([stated; 3]));
        assert_eq!(policy(&mut world, "db"), OnNodeLoss::Wait);
        roll_back(&mut world, None).unwrap();
        wait_for(&mut world, StackState::Done);
        assert_eq!((policy(&mut world, "db"), copies(&mut world)), (OnNodeLoss::Warm, [1; 3]));
    }
}

#[test]
fn an_anonymous_volume_that_the_image_has_dropped_stays_in_the_group() {
    let mut spec = stack([Some(1); 3]);
    spec.volumes[2].labels.set_anonymous_owner(Some(&"db".to_owned()));
    let (mut world, ..) = protected(&spec);
    spec.volumes.pop();
    spec.services[0].task.container.mounts.pop();
    deploy_and_wait(&mut world, &spec);
    assert_eq!((policy(&mut world, "db"), copies(&mut world)), (OnNodeLoss::Warm, [1; 3]));
}

#[test]
fn one_service_can_leave_without_harming_the_rest_of_its_group() {
    for is_move in [false, true] {
        let mut spec = stack([Some(1); 3]);
        let (mut world, owner, standby) = protected(&spec);
        let before = volume(&mut world, "data").volume;
        if is_move {
            world.command(move_to("files", standby)).unwrap();
        } else {
            spec.services[1].task.placement.constraints = vec![constraint(&format!("node.id!={owner}"))];
            deploy(&mut world, &spec);
            world.command(RelocateService { service: "app".to_owned(), slots: vec![1] }).unwrap();
        }
        world.wait_running_elsewhere("app", 1, owner);
        let after = volume(&mut world, "data").volume;
        assert_eq!((after.owner, &after.copies), (before.owner, &before.copies), "{is_move}");
    }
}

fn report_copy(world: &mut TestWorld, sender: NodeId, standby: NodeId, state: MoveState) {
    let key = MoveKey { id: volume(world, "data").volume.copies[&standby].id, volume: "data".to_owned() };
    world.send_from_agent(world.host_of(sender), AgentMessage::Moves([(key, state)].into()));
}

fn database(max_lag: Option<Duration>) -> StackSpec {
    let mut spec = shop(&[with_volumes("db", 1, &["data"])]);
    (spec.volumes[0].warm_copies, spec.volumes[0].max_lag) = (1, max_lag);
    spec.services[0].on_node_loss = Some(OnNodeLoss::Warm);
    spec
}

#[test]
fn a_volume_leaves_a_dead_container_disk_once_a_task_has_to_start_and_its_copy_is_recent() {
    for max_lag in [Some(WarmGroup::DEFAULT_MAX_LAG), None] {
        let (mut world, owner, standby) = protected(&database(max_lag));
        let refresh = |world: &mut TestWorld| {
            let state = MoveState::HasCopy(Some(SnapshotVersion { epoch: 1, at: world.now() }));
            report_copy(world, standby, standby, state);
        };
        let scopes =
            [FaultScope::DeadDisk { has_containers: true, has_volumes: false }, FaultScope::NewTasks];
        let faults =
            scopes.map(|scope| NodeFault { check: NodeCheck::Disk, scope, detail: "read-only".to_owned() });
        let report = HealthReport { faults: faults.into(), clock: world.now() };
        world.send_from_agent(world.host_of(owner), AgentMessage::Health(report));
        refresh(&mut world);
        // The scripted standby reports one more snapshot, when its orders are repeated after a minute.
        world.run_for(Duration::from_secs(140));
        assert_eq!(world.hosts("db"), [owner].into());
        world.exit_first_task("db", 1);
        world.run_for(Duration::from_secs(40));
        let data = volume(&mut world, "data").volume;
        assert_eq!(data.owner.node, Some(owner), "{max_lag:?}: {:?}", data.failover);
        refresh(&mut world);
        world.run_until("the failover", |world| world.hosts("db") == [standby].into());
    }
}

#[test]
fn a_handover_waits_for_the_snapshot_that_the_owner_confirms_whatever_its_clock() {
    let (mut world, owner, standby) = protected(&database(Some(WarmGroup::DEFAULT_MAX_LAG)));
    let (epoch, ahead) =
        (volume(&mut world, "data").volume.owner.epoch, world.now() + Duration::from_mins(5));
    let snapshot = |at| MoveState::HasCopy(Some(SnapshotVersion { epoch, at }));
    let last = ahead + Duration::from_secs(5);
    world.notify_shutdown(world.host_of(owner), Some(ShutdownNotice::Shutdown));
    world.run_until("the task has stopped", |world| world.running("db").is_empty());
    world.run_for(Duration::from_secs(2));
    let confirmation = MoveState::Refreshing(Refresh { unmounted_since: Some(last), ..Refresh::default() });
    for (sender, state, expected) in
        [(standby, snapshot(ahead), owner), (owner, confirmation, owner), (standby, snapshot(last), standby)]
    {
        report_copy(&mut world, sender, standby, state);
        world.run_for(Duration::from_secs(3));
        assert_eq!(volume(&mut world, "data").volume.owner.node, Some(expected));
    }
}

#[test]
fn a_drain_keeps_a_group_on_one_node() {
    let mut spec = stack([Some(1); 3]);
    // Services with one image could be members of a database, which a drain keeps apart.
    spec.services[1].task.container.image.name = "app".to_owned();
    for choice in 0..3 {
        let (mut world, owner, _) = protected(&spec);
        let first = world.nodes().iter().map(|it| it.node.id).filter(|it| *it != owner).nth(choice).unwrap();
        world.command(move_to("files", first)).unwrap();
        world.wait_running_elsewhere("app", 1, owner);
        world.set_availability(owner, Availability::DrainWithData);
        world.wait_running_elsewhere("db", 1, owner);
        assert_eq!(world.hosts("db"), [first].into());
    }
}

#[test]
fn an_operator_can_fail_over_without_a_volume_that_was_never_copied() {
    let mut spec = stack([Some(1); 3]);
    spec.volumes[1].name = NEVER_COPIED.to_owned();
    spec.services[1] = with_volumes("app", 1, &[NEVER_COPIED]);
    let (mut world, owner, standby) = protected(&spec);
    world.power_off(world.host_of(owner));
    world.run_for(Duration::from_secs(40));
    assert_eq!(volume(&mut world, "data").volume.owner.node, Some(owner));
    world.command(RelocateService { service: "db".to_owned(), slots: vec![1] }).unwrap();
    world.run_until("the failover", |world| world.hosts("db") == [standby].into());
    assert!(world.running("app").is_empty(), "the service has started without its data");
}
