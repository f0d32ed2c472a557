//! Tests the moves that free capacity.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::{DeployStack, RemoveService};
use swarm_model::{MountKind, RestartCondition, ServiceSpec, TaskId, UpdateOrder, UpdateState};
use swarm_sim::script::{TestWorld, specs};

use super::{hosts, pinned, reserving, run_reporting, use_by_name};

/// The settings that keep a task on its node.
const OBSTACLES: [fn(&mut ServiceSpec); 8] = [
    |spec| spec.task.container.mounts.push(specs::volume_mount(&spec.name, "/data")),
    |spec| spec.task.container.mounts.push(specs::bind_mount(&format!("/srv/{}", spec.name), "/data")),
    |spec| spec.task.container.mounts.push(specs::mount(MountKind::Anonymous { no_copy: false }, "/data")),
    |spec| spec.name = format!("image-volume{}", spec.name),
    |spec| spec.task.restart.in_place = true,
    |spec| spec.task.restart.condition = RestartCondition::None,
    |spec| spec.update.order = Some(UpdateOrder::StopFirst),
    |spec| spec.task.placement.group = Some(spec.name.clone()),
];

/// Starts a service that reserves 30% on each of three nodes.
fn scattered(managers: usize, change: fn(&mut ServiceSpec)) -> (TestWorld, [String; 3]) {
    let mut world = TestWorld::with_agents(1, managers, 3);
    let names = ["a", "b", "c"].map(|name| {
        let mut spec = reserving(name, 30);
        change(&mut spec);
        world.run_service(&spec, 1);
        spec.name
    });
    (world, names)
}

#[test]
fn a_task_that_would_lose_data_or_work_never_moves() {
    for obstacle in OBSTACLES {
        let (mut world, names) = scattered(1, obstacle);
        world.create(&reserving("large", 80));
        run_reporting(&mut world, 9);
        assert_eq!(names.map(|name| world.tasks(&name).len()), [1; 3]);
    }
}

#[test]
fn freed_capacity_is_held_for_the_waiting_task() {
    let (mut world, _) = scattered(1, |_| ());
    world.delay_starts(Duration::from_secs(12));
    world.create(&reserving("large", 80));
    run_reporting(&mut world, 6);
    world.create(&pinned(reserving("rival", 25), 0));
    run_reporting(&mut world, 15);
    assert_eq!((hosts(&mut world, "large"), hosts(&mut world, "rival")), (vec![0], vec![]));
}

#[test]
fn moves_survive_a_new_leader_and_end_with_their_cause() {
    for removes in [false, true] {
        let (mut world, _) = scattered(3, |_| ());
        let before = world.running_ids("a");
        world.delay_starts(Duration::from_secs(20));
        world.create(&reserving("large", 80));
        run_reporting(&mut world, 6);
        assert_eq!(world.tasks("a").len(), 2);
        if removes {
            world.command(RemoveService("large".to_owned())).unwrap();
            run_reporting(&mut world, 30);
            assert_eq!(world.running_ids("a"), before);
            world.run_service(&pinned(reserving("next", 70), 0), 1);
        } else {
            world.change_leader();
            run_reporting(&mut world, 30);
            assert_eq!(["a", "b", "c", "large"].map(|it| world.running(it).len()), [1; 4]);
        }
    }
}

#[test]
fn a_database_can_grow_on_the_node_with_its_data() {
    let (mut world, _) = scattered(1, |_| ());
    let mut db = specs::database();
    db.task.reservations = reserving("db", 40).task.reservations;
    world.run_service(&db, 1);
    db.task.reservations = reserving("db", 90).task.reservations;
    world.update(Arc::new(db));
    run_reporting(&mut world, 30);
    assert_eq!(world.update_state("db"), Some(UpdateState::Completed));
}

#[test]
fn a_pinned_task_without_a_reservation_starts_at_once_and_others_leave() {
    let mut world = TestWorld::with_agents(2, 1, 2);
    world.run_service(&specs::service("web-70", 1), 1);
    run_reporting(&mut world, 3);
    world.run_service(&pinned(specs::service("db-28", 1), 0), 1);
    run_reporting(&mut world, 9);
    assert_eq!(hosts(&mut world, "web-70"), [1]);
}

#[test]
fn a_start_first_update_gets_the_capacity_of_its_old_task_too() {
    let (mut world, _) = scattered(1, |_| ());
    world.run_service(&pinned(reserving("web", 50), 0), 1);
    world.update(Arc::new(pinned(reserving("web", 80), 0)));
    run_reporting(&mut world, 30);
    assert_eq!(world.update_state("web"), Some(UpdateState::Completed));
}

#[test]
fn a_failed_move_is_undone_and_tried_again_later() {
    let (mut world, _) = scattered(1, |_| ());
    let before = world.running_ids("a");
    world.agents.iter_mut().for_each(|agent| agent.prepare_error = Some("the registry is down"));
    world.create(&pinned(reserving("large", 80), 0));
    run_reporting(&mut world, 12);
    world.agents.iter_mut().for_each(|agent| agent.prepare_error = None);
    run_reporting(&mut world, 30);
    assert_eq!(world.running_ids("a"), before);
    run_reporting(&mut world, 600);
    assert_eq!(hosts(&mut world, "large"), [0]);
}

#[test]
fn a_growing_pinned_task_causes_up_to_three_moves() {
    let mut world = TestWorld::with_agents(2, 1, 1);
    (0..5).for_each(|it| world.run_service(&specs::service(&format!("s{it}-15"), 1), 1));
    world.join(1);
    world.run_service(&pinned(specs::service("db", 1), 0), 1);
    for (size, moved) in [("db-22", 1), ("db-37", 2), ("db-52", 3), ("db-67", 3)] {
        (0..2).for_each(|host| {
            world.report_memory(host, 0, |name| use_by_name(if name == "db" { size } else { name }))
        });
        world.run_for(Duration::from_secs(8));
        assert_eq!(world.node(specs::node_id(1)).tasks, moved);
    }
}

/// Draws a service, and returns whether its tasks may move.
fn random_service(world: &mut TestWorld, number: usize) -> (ServiceSpec, bool) {
    let reserved = if number < 6 || number % 3 == 2 { 7 * world.random(0..5) } else { world.random(55..92) };
    let mut spec = reserving(&format!("s{number}-{}", world.random(1..16)), reserved);
    if world.random(0..5) == 0 {
        spec = pinned(spec, world.random(0..3) as usize);
    }
    let obstacle = OBSTACLES.get(world.random(0..24) as usize).map(|change| change(&mut spec));
    (spec, obstacle.is_none())
}

/// Deploys services with steady use until the cluster is full. In half of the runs, a node's reports stop.
#[test]
fn moves_are_few_safe_useful_and_predicted() {
    let mut all_moves = 0;
    for seed in 0..40 {
        let mut world = TestWorld::with_agents(seed, 1, 3 + seed as usize % 3);
        // For each service, whether it may move, and the tasks that have run.
        let mut services: BTreeMap<String, (bool, BTreeSet<TaskId>)> = BTreeMap::new();
        for number in 0..11 {
            let (spec, may_move) = random_service(&mut world, number);
            let deploy = specs::deploy_request(&specs::stack(&format!("stack{number}"), &[&spec]));
            let warnings = world.command(DeployStack { dry_run: true, ..deploy }).unwrap().warnings;
            world.create(&spec);
            services.insert(spec.name.clone(), (may_move, BTreeSet::new()));
            let mut moves = 0;
            for round in 0..4 {
                world.run_for(Duration::from_millis(2_500));
                // The last report expires after 40 s, which must not fall between a forecast and its moves.
                for host in usize::from(seed % 2 == 1 && (number, round) > (2, 1))..world.agents.len() {
                    world.report_memory(host, 0, use_by_name);
                }
                for (name, (may_move, seen)) in &mut services {
                    let (running, before) = (world.running_ids(name), seen.len());
                    assert!(before == 0 || !running.is_empty(), "seed {seed}: {name} is down");
                    seen.extend(running);
                    assert!(seen.len() <= 1 + usize::from(*may_move), "seed {seed}: {name} moved too often");
                    moves += seen.len().saturating_sub(before.max(1));
                }
            }
            let runs = !world.running(&spec.name).is_empty();
            assert!(moves <= if runs { 3 } else { 0 }, "seed {seed}: {moves} moves for {}", spec.name);
            assert_eq!(
                runs,
                !warnings.iter().any(|it| it.contains("would not fit:")),
                "seed {seed}, {}: {warnings:?}",
                spec.name
            );
            if !runs {
                assert_ne!(
                    spec.task.reservations.memory_bytes, 0,
                    "seed {seed}: an estimate leaves a task pending"
                );
                services.remove(&spec.name);
                world.command(RemoveService(spec.name)).unwrap();
            }
            all_moves += moves;
        }
    }
    assert!(all_moves >= 20, "the runs have only {all_moves} moves");
}
