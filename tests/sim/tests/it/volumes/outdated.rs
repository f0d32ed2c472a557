//! Tests a recovered state whose volume owner has been replaced since, which only the owner's report shows.

use std::time::Duration;

use swarm_manager_core::api::{MoveVolume, RemoveNode};
use swarm_model::{NodeId, Successor};
use swarm_sim::script::{TestWorld, specs};

use crate::overview::overview;

/// The source of the mount and the name of the volume, for a single and a per-slot volume.
const VOLUMES: [(&str, &str); 2] = [("data", "data"), ("data-{{.Task.Slot}}", "data-1")];
/// The host of the volume, and of the member that may have taken it over.
const OWNER: usize = 1;
const MEMBER: usize = 2;

#[derive(Debug, Clone, Copy, PartialEq)]
enum TakenOverBy {
    Nobody,
    AbsentMember,
    NonMember,
}

/// Recovers the state while the owner lacks the task of `db`. The owner then connects, but reports no volumes yet.
fn recovered(seed: u64, (source, name): (&str, &str), taken_over_by: TakenOverBy) -> TestWorld {
    let mut world = TestWorld::with_agents(seed, 1, 3);
    let owner = world.agents[OWNER].node;
    let mut spec = specs::with_volumes("db", 1, &[source]);
    spec.task.placement.constraints.push(specs::constraint(&format!("node.id=={owner}")));
    world.run_service(&spec, 1);
    world.run_for(Duration::from_secs(1));
    let epoch = world.service("db").service.version + 1_000;
    let successor = match taken_over_by {
        TakenOverBy::Nobody => None,
        TakenOverBy::AbsentMember => Some(world.agents[MEMBER].node),
        TakenOverBy::NonMember => Some(NodeId::from_u128(99)),
    };
    [OWNER, MEMBER].into_iter().for_each(|host| world.power_off(host));
    world.recover();
    let agent = &mut world.agents[OWNER];
    agent.volumes.insert(name.to_owned());
    agent.successors.extend(successor.map(|node| (name.to_owned(), Successor { node, epoch })));
    agent.is_scanning_volumes = true;
    world.power_on(OWNER);
    world
}

fn assert_owner_gets_no_task(world: &mut TestWorld, seconds: u32) {
    for _ in 0..seconds * 1_000 {
        world.run_for(Duration::from_millis(1));
        let mut tasks = world.agents[OWNER].tasks().values();
        let has_task = tasks.any(|it| it.assignment.desired <= swarm_model::DesiredState::Running);
        assert!(!has_task, "seed {}\n{}", world.seed(), world.history());
    }
}

fn outdated_causes(world: &mut TestWorld) -> Vec<String> {
    world.run_for(Duration::from_secs(6));
    let overview = overview(world);
    overview.problems.iter().filter(|it| it.state == "data is outdated").map(|it| it.cause.clone()).collect()
}

fn restart_manager(world: &mut TestWorld) {
    world.crash(0);
    world.start(0);
    world.run_for(Duration::from_secs(5));
}

#[test]
fn a_former_owner_gets_no_task_until_its_successor_is_removed() {
    for (seed, volume) in (0..12).zip(VOLUMES.into_iter().cycle()) {
        let mut world = recovered(seed, volume, TakenOverBy::AbsentMember);
        assert_owner_gets_no_task(&mut world, u32::try_from(seed / 2).unwrap());
        world.agents[OWNER].is_scanning_volumes = false;
        assert_owner_gets_no_task(&mut world, 10);
        let node = world.agents[MEMBER].node.to_string();
        world.command(RemoveNode { node, force: true }).expect("it is removed");
        world.wait_running("db", 1);
        assert_eq!(outdated_causes(&mut world), [""; 0], "the operator has abandoned the newer data");
        restart_manager(&mut world);
        assert_eq!(outdated_causes(&mut world), [""; 0], "a later leader knows that too");
    }
}

#[test]
fn a_former_owner_gets_no_task_if_its_successor_reports_at_about_the_same_time() {
    for (seed, volume) in (100..160).zip(VOLUMES.into_iter().cycle()) {
        let mut world = recovered(seed, volume, TakenOverBy::AbsentMember);
        let epoch = world.agents[OWNER].successors[volume.1].epoch;
        let member = &mut world.agents[MEMBER];
        member.volumes.insert(volume.1.to_owned());
        member.volume_epochs.insert(volume.1.to_owned(), epoch);
        world.agents[OWNER].is_scanning_volumes = false;
        world.power_on(MEMBER);
        assert_owner_gets_no_task(&mut world, 3);
        let remedy = format!("swarmctl volume move --adopt {}", volume.1);
        world.run_until("the newer copy is reported", |world| {
            let overview = overview(world);
            overview.problems.iter().flat_map(|it| &it.remedies).any(|it| it.command.starts_with(&remedy))
        });
    }
}

#[test]
fn a_current_owner_starts_its_task_after_its_report_or_after_a_minute_without_one() {
    for (volume, reports) in VOLUMES.into_iter().flat_map(|it| [(it, true), (it, false)]) {
        let mut world = recovered(20, volume, TakenOverBy::Nobody);
        assert_owner_gets_no_task(&mut world, if reports { 5 } else { 55 });
        world.agents[OWNER].is_scanning_volumes = !reports;
        let took = world.wait_running("db", 1);
        assert!(took < Duration::from_secs(if reports { 2 } else { 10 }), "{took:?}");
        assert_eq!(outdated_causes(&mut world), [""; 0]);
    }
}

#[test]
fn a_running_task_is_kept_while_its_node_has_not_reported() {
    let mut world = recovered(21, VOLUMES[0], TakenOverBy::Nobody);
    world.agents[OWNER].is_scanning_volumes = false;
    world.wait_running("db", 1);
    let before = world.running_ids("db");
    world.agents[OWNER].is_scanning_volumes = true;
    restart_manager(&mut world);
    assert_eq!(world.running_ids("db"), before);
}

#[test]
fn newer_data_outside_the_cluster_is_reported_until_the_operator_chooses_a_copy() {
    for volume in VOLUMES {
        let mut world = recovered(22, volume, TakenOverBy::NonMember);
        world.agents[OWNER].is_scanning_volumes = false;
        world.run_for(Duration::from_secs(5));
        world.wait_running("db", 1);
        let causes = outdated_causes(&mut world);
        assert!(matches!(&causes[..], [it] if it.contains("not in the cluster")), "{causes:?}");
        restart_manager(&mut world);
        assert_eq!(outdated_causes(&mut world), causes);
        let adopt = MoveVolume {
            volume: volume.1.to_owned(),
            node: world.agents[OWNER].node.to_string(),
            max_pause: None,
            max_rate_bytes: None,
            force: false,
            adopt_copy: true,
        };
        world.command(adopt).expect("the owner's copy is chosen");
        assert_eq!(outdated_causes(&mut world), [""; 0]);
        world.wait_running("db", 1);
    }
}
