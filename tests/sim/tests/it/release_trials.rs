//! The standby task and the second try of a release, in the cases that the generated rollouts do not draw.

use std::time::Duration;

use swarm_model::{
    AgentMessage, DependencyCondition, FailureAction, RestartCondition, ServiceSpec, StackState, TaskStatus,
    UpdateState,
};
use swarm_sim::script::{Clients, TestWorld, specs};

use crate::canaries::running_tags;
use crate::overview::overview;
use crate::stacks;

const WEB: &str = "shop_web";

fn web() -> ServiceSpec {
    let mut spec = specs::routed(WEB, 1, "/");
    spec.update.monitor = Duration::from_secs(5);
    spec
}

fn visited(spec: &ServiceSpec) -> TestWorld {
    let mut world = TestWorld::with_agents(1, 1, 1);
    world.run_service(spec, 1);
    Clients::default().run_for(&mut world, 3);
    world
}

fn failing(revision: u64) -> Clients {
    Clients { broken_revision: Some(revision), ..Clients::default() }
}

fn all_failing() -> Clients {
    Clients { errors_per_mille: 1_000, ..Clients::default() }
}

fn await_state(world: &mut TestWorld, mut clients: Clients, state: UpdateState) {
    clients.run_until(world, &format!("the update is {state:?}"), |it| it.update_state(WEB) == Some(state));
}

#[test]
fn the_old_task_stands_by_only_for_a_visited_site_and_does_not_count_as_a_replica() {
    for (quiet_seconds, tags) in [(0, "1 2"), (20, "2")] {
        let mut world = visited(&web());
        world.run_for(Duration::from_secs(quiet_seconds));
        world.update(specs::with_image(&web(), "2"));
        world.run_for(Duration::from_secs(1));
        assert_eq!((&*running_tags(&mut world, WEB), world.service(WEB).running_tasks), (tags, 1));
        let mut clients = failing(1);
        clients.run_for(&mut world, 6);
        assert_eq!((&*running_tags(&mut world, WEB), clients.sent.server_errors()), ("2", 0));
    }
}

#[test]
fn a_fix_that_supersedes_a_bad_release_keeps_the_old_task_serving() {
    let mut world = visited(&web());
    world.update(specs::with_image(&web(), "2"));
    failing(2).run_for(&mut world, 4);
    world.delay_starts(Duration::from_secs(20));
    world.update(specs::with_image(&web(), "3"));
    let mut clients = failing(2);
    clients.run_for(&mut world, 30);
    assert_eq!((&*running_tags(&mut world, WEB), clients.sent.server_errors()), ("3", 0));
}

#[test]
fn only_an_automatic_rollback_gets_a_second_try_and_only_soon() {
    for (action, good_seconds, tags) in [
        (FailureAction::Rollback, 60, "2"),
        (FailureAction::Rollback, 700, "1"),
        (FailureAction::Pause, 0, "1"),
    ] {
        let mut spec = web();
        spec.update.failure_action = action;
        let mut world = visited(&spec);
        world.update(specs::with_image(&spec, "2"));
        if action == FailureAction::Pause {
            await_state(&mut world, failing(2), UpdateState::Paused);
            world.roll_back(WEB, None).unwrap();
        }
        await_state(&mut world, failing(2), UpdateState::RollbackCompleted);
        Clients::default().run_for(&mut world, good_seconds);
        failing(3).run_for(&mut world, 30);
        assert_eq!(running_tags(&mut world, WEB), tags, "{action:?} {good_seconds}");
    }
}

#[test]
fn a_bad_release_is_rolled_back_for_good_after_a_shared_fault_gave_it_a_second_try() {
    let mut world = visited(&web());
    world.update(specs::with_image(&web(), "2"));
    await_state(&mut world, failing(2), UpdateState::RollbackCompleted);
    all_failing().run_for(&mut world, 200);
    assert_eq!(running_tags(&mut world, WEB), "1 2");
    await_state(&mut world, failing(4), UpdateState::RollbackCompleted);
    all_failing().run_for(&mut world, 60);
    assert_eq!((&*running_tags(&mut world, WEB), world.service(WEB).service.revision), ("1", 5));
    assert!(overview(&mut world).problems[0].cause.contains("since revision 5 rolled back shop_web"));
}

#[test]
fn an_exec_delays_the_verdict_only_if_it_began_after_the_deployment_and_only_until_the_timeout() {
    for (is_earlier, seconds) in [(true, 20..30), (false, 100..130)] {
        let mut spec = web();
        spec.readiness.timeout = Some(Duration::from_secs(100));
        let mut world = visited(&spec);
        let (task, start) = (world.running(WEB).remove(0), world.now());
        let status = TaskStatus { exec_started_at: Some(start), ..task.status };
        for is_exec in [is_earlier, !is_earlier] {
            if is_exec {
                world.send_from_agent(0, AgentMessage::Statuses(vec![(task.task.id, status.clone())]));
            } else {
                world.update(specs::with_image(&spec, "2"));
            }
            failing(2).run_for(&mut world, 1);
        }
        await_state(&mut world, failing(2), UpdateState::RollbackCompleted);
        assert!(seconds.contains(&world.now().since(start).as_secs()), "{:?}", world.now().since(start));
    }
}

#[test]
fn a_release_is_not_blamed_for_a_site_that_it_does_not_serve_or_that_worked_after_it() {
    for (changed, good_seconds) in [(1, 0), (0, 90)] {
        let mut world = TestWorld::with_agents(1, 1, 1);
        let mut services = [web(), ServiceSpec { update: web().update, ..specs::service("shop_worker", 1) }];
        stacks::deploy_and_wait(&mut world, &specs::stack("shop", &services.each_ref()));
        Clients::default().run_for(&mut world, 3);
        services[changed].task.force_update += 1;
        stacks::deploy(&mut world, &specs::stack("shop", &services.each_ref()));
        Clients::default().run_for(&mut world, good_seconds);
        all_failing().run_for(&mut world, 40);
        stacks::wait_for(&mut world, StackState::Done);
        let status = overview(&mut world);
        assert_eq!((&status.problems[..], &*status.notices[0].state), (&[][..], "most requests fail"));
    }
}

#[test]
fn a_release_gets_its_second_try_if_the_restored_version_keeps_crashing() {
    let (mut world, mut spec) = (TestWorld::with_agents(1, 1, 1), web());
    spec.task.restart.delay = Duration::from_secs(2);
    stacks::deploy_and_wait(&mut world, &specs::stack("shop", &[&spec]));
    Clients::default().run_for(&mut world, 3);
    stacks::deploy(&mut world, &specs::stack("shop", &[&specs::with_image(&spec, "2")]));
    await_state(&mut world, failing(2), UpdateState::RollbackCompleted);
    stacks::wait_for(&mut world, StackState::RolledBack);
    Clients::default().run_until(&mut world, "the release is deployed", |world| {
        stacks::break_tasks(world, "1");
        world.update_state(WEB) == Some(UpdateState::Completed)
    });
    assert_eq!(running_tags(&mut world, WEB), "2");
}

#[test]
fn neither_a_confirmed_rollback_nor_a_database_restart_leads_to_a_second_try() {
    for is_confirmed in [true, false] {
        let (mut world, mut spec, db) =
            (TestWorld::with_agents(1, 1, 1), web(), specs::service("shop_db", 1));
        spec.depends_on.insert(db.name.clone(), specs::dependency(DependencyCondition::Started));
        stacks::deploy_and_wait(&mut world, &specs::stack("shop", &[&spec, &db]));
        Clients::default().run_for(&mut world, 3);
        stacks::deploy(&mut world, &specs::stack("shop", &[&specs::with_image(&spec, "2"), &db]));
        await_state(&mut world, failing(2), UpdateState::RollbackCompleted);
        Clients::default().run_for(&mut world, 10);
        if is_confirmed {
            stacks::roll_back(&mut world, Some(1)).unwrap();
        } else {
            world.delay_starts(Duration::from_secs(20));
            world.exit_first_task("shop_db", 1);
        }
        all_failing().run_for(&mut world, 25);
        Clients::default().run_for(&mut world, 20);
        assert_eq!(running_tags(&mut world, WEB), "1", "{is_confirmed}");
    }
}

#[test]
fn a_paused_release_completes_when_only_it_works() {
    let mut spec = web();
    spec.update.failure_action = FailureAction::Pause;
    let mut world = visited(&spec);
    world.update(specs::with_image(&spec, "2"));
    await_state(&mut world, failing(2), UpdateState::Paused);
    all_failing().run_for(&mut world, 10);
    failing(2).run_for(&mut world, 5);
    let mut clients = failing(2);
    clients.run_for(&mut world, 20);
    assert_eq!((world.update_state(WEB), clients.sent.server_errors()), (Some(UpdateState::Paused), 0));
    await_state(&mut world, failing(1), UpdateState::Completed);
}

#[test]
fn the_verdict_waits_for_a_new_service_that_may_run_to_completion() {
    let (mut world, mut migrate) = (TestWorld::with_agents(1, 1, 1), specs::service("shop_migrate", 1));
    migrate.task.restart.condition = RestartCondition::None;
    stacks::deploy_and_wait(&mut world, &specs::stack("shop", &[&web()]));
    Clients::default().run_for(&mut world, 3);
    stacks::deploy(&mut world, &specs::stack("shop", &[&specs::with_image(&web(), "2"), &migrate]));
    failing(2).run_for(&mut world, 90);
    world.exit_first_task("shop_migrate", 0);
    await_state(&mut world, failing(1), UpdateState::Completed);
    assert_eq!(world.service(WEB).service.revision, 2);
}

/// Reports a change to the status of the newest task.
fn report(world: &mut TestWorld, change: impl FnOnce(&mut TaskStatus)) {
    let mut task = world.running(WEB).into_iter().max_by_key(|it| it.task.revision).expect("a task runs");
    change(&mut task.status);
    world.send_from_agent(0, AgentMessage::Statuses(vec![(task.task.id, task.status)]));
}

#[test]
fn the_old_task_serves_during_a_migration_unless_the_new_one_shows_a_maintenance_page() {
    for (fails_with_503, errors) in [(false, 0), (true, 2_000)] {
        let mut world = visited(&web());
        world.update(specs::with_image(&web(), "2"));
        Clients::default().run_for(&mut world, 1);
        report(&mut world, |it| it.exec_started_at = Some(it.at));
        Clients { fails_with_503, ..failing(2) }.run_for(&mut world, 4);
        let mut clients = Clients { fails_with_503, ..failing(2) };
        clients.run_for(&mut world, 20);
        assert_eq!(clients.sent.server_errors(), errors);
        assert!(format!("{:?}", overview(&mut world)).contains("a migration may be running"));
        report(&mut world, |it| it.exec_started_at = None);
        clients.run_for(&mut world, 8);
        assert_eq!(clients.sent.server_errors() == 2_800, fails_with_503);
        await_state(&mut world, failing(1), UpdateState::Completed);
    }
}

#[test]
fn pausing_the_new_task_stops_the_old_one() {
    let mut world = visited(&web());
    world.update(specs::with_image(&web(), "2"));
    Clients::default().run_for(&mut world, 1);
    report(&mut world, |it| it.is_paused = true);
    Clients::default().run_for(&mut world, 2);
    assert_eq!(running_tags(&mut world, WEB), "2");
}

#[test]
fn a_second_try_waits_for_a_command_and_needs_failures_after_it() {
    for (mut afterwards, tags) in [(Clients::default(), "1"), (failing(3), "2")] {
        let mut world = visited(&web());
        world.update(specs::with_image(&web(), "2"));
        await_state(&mut world, failing(2), UpdateState::RollbackCompleted);
        report(&mut world, |it| it.exec_started_at = Some(it.at));
        failing(3).run_for(&mut world, 40);
        report(&mut world, |it| it.exec_started_at = None);
        failing(3).run_for(&mut world, 2);
        assert_eq!(running_tags(&mut world, WEB), "1");
        afterwards.run_for(&mut world, 30);
        assert_eq!(running_tags(&mut world, WEB), tags);
    }
}

#[test]
fn a_release_is_not_blamed_for_a_database_that_was_stopped_after_it() {
    let (mut world, db) = (TestWorld::with_agents(1, 1, 1), specs::with_volumes("shop_db", 1, &["data"]));
    stacks::deploy_and_wait(&mut world, &specs::stack("shop", &[&web(), &db]));
    Clients::default().run_for(&mut world, 3);
    stacks::deploy(&mut world, &specs::stack("shop", &[&specs::with_image(&web(), "2"), &db]));
    Clients::default().run_for(&mut world, 1);
    world.set_stopped("shop_db", true);
    all_failing().run_for(&mut world, 60);
    assert!(overview(&mut world).problems.iter().all(|it| it.state != "release failing"));
    world.set_stopped("shop_db", false);
    await_state(&mut world, Clients::default(), UpdateState::Completed);
    assert_eq!(running_tags(&mut world, WEB), "2");
}
