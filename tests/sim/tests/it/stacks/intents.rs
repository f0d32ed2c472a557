//! Tests what a deployment does with existing tasks: recreate, keep, stop, rerun, and renew anonymous volumes.

use swarm_manager_core::api::{CountDefaults, ExitedPolicy, SetBackups, TaskIntent};
use swarm_model::{DependencyCondition, FirstBackup, Mount, RestartCondition, SystemFields};

use super::*;

const DB: &str = "shop_db";
const WEB: &str = "shop_web";

fn deployed_shop(seed: u64) -> (TestWorld, StackSpec) {
    let (mut world, mut spec) = (TestWorld::with_agents(seed, 3, 4), shop());
    spec.volumes[0].labels.set_anonymous_owner(Some(&DB.to_owned()));
    spec.services[1].task.restart.condition = RestartCondition::None;
    deploy_and_wait(&mut world, &spec);
    (world, spec)
}

fn request(spec: &StackSpec, edit: impl FnOnce(&mut TaskIntent)) -> DeployStack {
    let mut request = deploy_request(spec);
    edit(&mut request.client.tasks);
    request
}

fn renewal(spec: &StackSpec) -> DeployStack {
    request(spec, |it| it.renew_anonymous_volumes = [DB, WEB].map(str::to_owned).into())
}

/// Returns how many of the service's tasks still run after the deployment, and how many are new.
fn effect(world: &mut TestWorld, request: DeployStack, service: &str) -> (usize, usize) {
    let before = running_ids(world, service);
    world.command(request).expect("it is deployed");
    world.run_for(Duration::from_secs(40));
    assert_eq!(get(world).stack.status.state, StackState::Done);
    let after = running_ids(world, service);
    let kept = after.iter().filter(|it| before.contains(it)).count();
    (kept, after.len() - kept)
}

#[test]
fn the_intent_decides_which_tasks_stay() {
    type Edit = fn(&mut TaskIntent);
    let table: [(bool, Edit, _); 7] = [
        (false, |it| it.recreate = [DB.to_owned()].into(), (2, 0)),
        (false, |it| it.recreate = [WEB.to_owned()].into(), (0, 2)),
        (false, |it| it.no_start = true, (2, 0)),
        (true, |_| {}, (0, 2)),
        (true, |it| it.no_recreate = true, (2, 0)),
        (true, |it| it.no_start = true, (0, 0)),
        (true, |it| (it.no_start, it.no_recreate) = (true, true), (2, 0)),
    ];
    for (row, (is_changed, edit, expected)) in table.into_iter().enumerate() {
        let (mut world, mut spec) = deployed_shop(1);
        spec.services[0].task.container.env.extend(is_changed.then(|| "A=b".to_owned()));
        assert_eq!(effect(&mut world, request(&spec, edit), WEB), expected, "row {row}");
    }
}

#[test]
fn scaling_keeps_the_defaults_of_the_earlier_count_unless_the_definition_changes() {
    let (mut world, mut spec) = deployed_shop(1);
    let defaults = CountDefaults { restart: spec.services[0].task.restart.clone(), keep_unhealthy: false };
    let scaled = |it: &mut TaskIntent| it.other_count_defaults = [(WEB.to_owned(), defaults.clone())].into();
    spec.services[0] = (*specs::with_replicas(&spec.services[0], 1)).clone();
    spec.services[0].task.container.keep_unhealthy = true;
    assert_eq!(effect(&mut world, request(&spec, scaled), WEB), (1, 0));
    spec.services[0].task.container.env.push("A=b".to_owned());
    assert_eq!(effect(&mut world, request(&spec, scaled), WEB), (0, 1));
    assert!(world.service(WEB).service.spec.task.container.keep_unhealthy);
    let refused = world.command(request(&shop(), |it| it.no_recreate = true)).unwrap_err();
    assert!(format!("{refused:?}").contains("definition has changed"), "{refused}");
}

#[test]
fn an_exited_service_runs_again_as_requested() {
    // The results are the new tasks, and the new revisions of the service and of the stack.
    let table = [
        (0, ExitedPolicy::Keep, (0, 0, 0)),
        (0, ExitedPolicy::Rerun, (1, 1, 0)),
        (0, ExitedPolicy::Start, (1, 0, 1)),
        (1, ExitedPolicy::Keep, (1, 1, 1)),
        (1, ExitedPolicy::Rerun, (1, 1, 1)),
        (1, ExitedPolicy::Start, (1, 0, 1)),
    ];
    for (code, policy, expected) in table {
        let (mut world, spec) = deployed_shop(1);
        world.exit_first_task(DB, code);
        world.run_for(Duration::from_secs(2));
        let request = request(&spec, |it| it.exited = policy);
        assert_eq!(effect(&mut world, DeployStack { dry_run: true, ..request.clone() }, DB), (0, 0));
        let started = effect(&mut world, request, DB).1;
        let found = (started, world.service(DB).service.revision - 1, get(&mut world).stack.revision - 1);
        assert_eq!(found, expected, "{code} {policy:?}");
    }
}

#[test]
fn a_renewal_finishes_under_any_leader_and_no_task_overlaps_the_deletion() {
    for seed in 0..6 {
        let (mut world, spec) = deployed_shop(seed);
        let (old, web) = (world.running(DB).remove(0).task, running_ids(&mut world, WEB));
        world.agent_of(&old).stop_time = Duration::from_secs(4);
        world.agent_of(&old).volumes.insert("shop_data".to_owned());
        world.command(renewal(&spec)).unwrap();
        world.run_for(Duration::from_millis(seed * 400));
        world.crash_leader();
        world.run_until("the old task has stopped", |world| {
            let is_placed = world.tasks(DB).iter().any(|it| it.task.node.is_some());
            let runs = world.published().tasks.get(&old.id).is_some_and(|it| it.task.outcome.is_none());
            assert!(!runs || !is_placed && world.agent_of(&old).volumes.contains("shop_data"), "seed {seed}");
            is_placed
        });
        wait_for(&mut world, StackState::Done);
        assert_eq!((running_ids(&mut world, DB).len(), running_ids(&mut world, WEB)), (1, web));
    }
}

#[test]
fn a_renewal_spares_shared_volumes_and_a_rejected_one_changes_nothing() {
    let (mut world, spec) = deployed_shop(1);
    let (mut invalid, old) = (renewal(&spec), world.running(DB).remove(0).task);
    invalid.spec.services[0].task.container.networks = [("missing".to_owned(), [].into())].into();
    world.command(invalid).unwrap_err();
    world.run_service(&specs::with_volumes("reader", 1, &["shop_data"]), 1);
    assert_eq!(effect(&mut world, renewal(&spec), DB), (1, 0));
    assert_eq!(running_ids(&mut world, DB), [old.id]);
}

#[test]
fn a_renewal_stops_a_routed_reader_of_the_volume() {
    let (mut world, mut spec) = (TestWorld::with_agents(1, 3, 4), shop());
    spec.volumes[0].labels.set_anonymous_owner(Some(&DB.to_owned()));
    spec.services[0].ports.clear();
    spec.services[0].routes = vec![specs::route("shop.test", "/", 80)];
    spec.services[0].task.container.mounts =
        vec![Mount { read_only: true, ..specs::volume_mount("shop_data", "/static") }];
    deploy_and_wait(&mut world, &spec);
    assert_eq!(effect(&mut world, renewal(&spec), WEB), (0, 2));
}

#[test]
fn a_renewed_volume_does_not_replace_the_backups_of_its_data() {
    let (mut world, spec) = deployed_shop(1);
    let schedule = Some(crate::stack_backups::schedule("/nas", 6).into());
    world.command(SetBackups { volume: "shop_data".to_owned(), schedule }).unwrap();
    assert_eq!(effect(&mut world, renewal(&spec), DB), (0, 1));
    let volume = world.query(ListVolumes).unwrap().remove(0).volume;
    assert_eq!(volume.backups.as_ref().unwrap().first_backup, Some(FirstBackup::UnlessReplacing));
}

#[test]
fn no_start_leaves_a_service_stopped_that_still_waits_for_its_dependant() {
    let (mut world, mut spec) = deployed_shop(1);
    spec.services[0].depends_on = [(DB.to_owned(), specs::dependency(DependencyCondition::Started))].into();
    deploy_and_wait(&mut world, &spec);
    let web = world.running(WEB).remove(0).task;
    world.agent_of(&web).stop_time = Duration::from_secs(5);
    world.set_stopped(WEB, true);
    world.set_stopped(DB, true);
    assert_eq!(effect(&mut world, request(&spec, |it| it.no_start = true), DB), (0, 0));
}

#[test]
fn a_renewal_does_not_wait_for_a_node_that_has_just_died() {
    let (mut world, mut spec) = (TestWorld::with_agents(1, 1, 3), shop());
    spec.volumes[0].labels.set_anonymous_owner(Some(&DB.to_owned()));
    spec.services[1].task.placement.constraints = vec![specs::constraint("node.role==worker")];
    deploy_and_wait(&mut world, &spec);
    let node = world.running(DB)[0].task.node.unwrap();
    world.power_off(world.host_of(node));
    world.command(renewal(&spec)).unwrap();
    world.wait_running_elsewhere(DB, 1, node);
    assert!(world.query(ListVolumes).unwrap()[0].volume.pending_trash.contains_key(&node));
}
