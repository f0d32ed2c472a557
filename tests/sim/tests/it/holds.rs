//! Holds of volumes, and the other work that the leader finishes for a client that has gone.

use std::time::Duration;

use swarm_manager_core::api::*;
use swarm_model::{
    DockerContainer, HoldEvent, Lifecycle, RestartCondition, SystemFields, VolumeHold, VolumeOperation,
};
use swarm_sim::script::TestWorld;
use swarm_sim::script::specs::{deploy_request, service, stack, with_volumes};

fn update(id: &str, event: HoldEvent, volume: &str) -> UpdateHold {
    UpdateHold { id: id.to_owned(), event, volume: volume.to_owned() }
}

/// Holds the volumes, sends the first `steps` reports of their replacement, and lets the hold time out.
fn interrupt(world: &mut TestWorld, id: &str, undone: Option<&str>, volumes: &[&str], steps: usize) {
    let (names, arguments) = (volumes.iter().map(|it| (*it).to_owned()).collect(), vec!["a b".to_owned()]);
    let operation = undone.map_or(VolumeOperation::Restore, |_| VolumeOperation::Undo);
    let undone_ids = undone.map(str::to_owned).into_iter().collect();
    world
        .command(HoldVolumes { id: id.to_owned(), operation, undone_ids, volumes: names, arguments })
        .expect("the command is accepted");
    world.wait_running("db", 0);
    assert_eq!(world.service("db").lifecycle, Lifecycle::RestoringVolume);
    let reports = volumes
        .iter()
        .flat_map(|it| [HoldEvent::Replacing, HoldEvent::Replaced].map(|event| update(id, event, it)));
    reports.take(steps).for_each(|report| world.command(report).expect("the command is accepted"));
    world.change_leader();
    world.run_for(VolumeHold::TIMEOUT * 2);
}

fn interrupted_restore(steps: usize) -> TestWorld {
    let mut world = TestWorld::with_agents(1, 3, 3);
    world.run_service(&with_volumes("db", 1, &["aa", "bb"]), 1);
    interrupt(&mut world, "1", None, &["aa", "bb"], steps);
    world
}

#[test]
fn an_abandoned_hold_ends_only_if_its_volumes_are_all_old_or_all_new() {
    for (steps, is_mixed) in [(0, false), (1, true), (2, true), (3, true), (4, false)] {
        let mut world = interrupted_restore(steps);
        assert_eq!(world.running("db").is_empty(), is_mixed, "{steps}");
        let overview = world.query(GetOverview::default()).unwrap().unwrap().overview;
        let remedy = overview.problems.first().map(|it| it.remedies[0].command.as_str());
        assert_eq!(remedy, is_mixed.then_some("swarmctl stack restore 'a b'"));
        assert!(world.command(update("1", HoldEvent::Replacing, "bb")).is_err());
    }
}

#[test]
fn mixed_data_ends_when_the_rest_is_restored_or_the_restore_is_undone_or_accepted() {
    for (undone, volume, running) in
        [(None, "bb", 1), (Some("1"), "aa", 1), (Some("0"), "aa", 0), (None, "aa", 0)]
    {
        let mut world = interrupted_restore(2);
        interrupt(&mut world, "2", undone, &[volume], 2);
        assert_eq!(world.running("db").len(), running, "{undone:?}, {volume}");
        world.command(AcceptMixedData("db".to_owned())).unwrap();
        world.wait_running("db", 1);
    }
}

#[test]
fn the_leader_removes_an_exited_rm_container_once_no_client_keeps_it() {
    let mut world = TestWorld::with_agents(1, 1, 1);
    for (name, kind) in [("kept", DockerContainer::Keep), ("rm", DockerContainer::AutoRemove)] {
        let mut spec = service(name, 1);
        spec.labels.set_docker_container(Some(kind));
        (spec.task.restart.condition, spec.task.restart.in_place) = (RestartCondition::None, true);
        world.run_service(&spec, 1);
        world.run_for(Duration::from_secs(30));
        world.exit_first_task(name, 0);
    }
    for _ in 0..4 {
        world.run_for(Duration::from_secs(10));
        world.command(WakeService("rm".to_owned())).unwrap();
    }
    world.run_for(Duration::from_secs(20));
    let names: Vec<_> =
        world.query(ListServices).unwrap().iter().map(|it| it.service.spec.name.clone()).collect();
    assert_eq!(names, ["kept"]);
}

#[test]
fn mixed_data_is_neither_backed_up_nor_deployed_until_its_restore_is_continued() {
    let mut world = interrupted_restore(2);
    let view = world.query(GetVolume("aa".to_owned())).unwrap();
    assert_eq!(view.unfinished_restore.as_deref(), Some("1"));
    let (node, access) = (view.volume.owner.node.unwrap(), VolumeAccessKind::BackUp);
    let backup =
        AccessVolume { volume: "aa".to_owned(), node, access, target: Default::default(), hold: None };
    let deploy = deploy_request(&stack("shop", &[&with_volumes("shop_db", 1, &["bb"])]));
    for error in [world.command(backup.clone()).unwrap_err(), world.command(deploy).unwrap_err()] {
        assert!(error.to_string().contains("unfinished restore"), "{error}");
    }
    interrupt(&mut world, "1", None, &["aa", "bb"], 4);
    world.command(backup).unwrap();
}
