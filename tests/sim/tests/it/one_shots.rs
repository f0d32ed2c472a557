//! Tests that a rollback restores a long-running service, but never reruns a one-shot service.

use std::sync::Arc;
use std::time::Duration;

use swarm_model::{
    DependencyCondition, DockerContainer, RestartCondition, ServiceKind, ServiceMode, ServiceSpec,
    StackState, SystemFields, UpdateOrder, UpdateState,
};
use swarm_sim::script::{TestWorld, specs};

use crate::stacks;

const ONE_SHOT: &str = "shop_task";
const PAST_MONITOR_PERIOD: Duration = Duration::from_secs(8);

fn spec(condition: RestartCondition) -> ServiceSpec {
    let mut spec = specs::service(ONE_SHOT, 1);
    spec.task.restart.condition = condition;
    // Agents report a task's exit with their next heartbeat.
    spec.update.monitor = Duration::from_secs(3);
    spec
}

/// Makes the next task of the service's current revision exit after `runs_for`.
fn exit_next_task(world: &mut TestWorld, runs_for: Duration, exit_code: i32) {
    let revision = world.service(ONE_SHOT).service.revision;
    let current =
        |world: &mut TestWorld| world.running(ONE_SHOT).into_iter().find(|it| it.task.revision == revision);
    world.run_until("the task runs", |world| current(world).is_some());
    world.run_for(runs_for);
    let task = current(world).expect("it still runs").task;
    world.agent_of(&task).exit_task(task.id, exit_code);
    world.run_for(PAST_MONITOR_PERIOD);
}

fn tasks_with_image_of(world: &mut TestWorld, spec: &ServiceSpec) -> usize {
    let service = world.service(ONE_SHOT).service;
    let image = |revision| &service.revisions[revision].task.container.image;
    world.tasks(ONE_SHOT).iter().filter(|it| *image(&it.task.revision) == spec.task.container.image).count()
}

#[test]
fn each_forced_update_runs_the_task_once_whatever_the_exit_codes() {
    for exit_codes in [[0, 0, 1, 1], [1, 1, 0, 1]] {
        let mut world = TestWorld::with_agents(950, 1, 1);
        let mut spec = spec(RestartCondition::None);
        world.create(&specs::with_replicas(&spec, 0));
        for (earlier, exit_code) in exit_codes.into_iter().enumerate() {
            spec.task.force_update += 1;
            world.update(Arc::new(spec.clone()));
            exit_next_task(&mut world, Duration::ZERO, exit_code);
            assert_eq!(world.tasks(ONE_SHOT).len(), earlier + 1, "{exit_codes:?}\n{}", world.history());
        }
    }
}

#[test]
fn a_completed_service_that_was_stopped_completes_again_after_a_change() {
    let (mut world, spec) = (TestWorld::with_agents(950, 1, 1), spec(RestartCondition::OnFailure));
    world.create(&spec);
    exit_next_task(&mut world, Duration::ZERO, 0);
    world.update(Arc::new(ServiceSpec { stopped: true, ..spec.clone() }));
    world.run_for(PAST_MONITOR_PERIOD);
    world.update(specs::with_image(&spec, "2"));
    exit_next_task(&mut world, Duration::ZERO, 0);
    assert_eq!(world.update_state(ONE_SHOT), Some(UpdateState::Completed));
}

#[test]
fn a_failed_update_rolls_back_only_if_the_old_version_was_still_running() {
    for condition in [RestartCondition::None, RestartCondition::OnFailure] {
        for order in [UpdateOrder::StartFirst, UpdateOrder::StopFirst] {
            for is_server in [true, false] {
                let (mut world, mut spec) = (TestWorld::with_agents(951, 1, 1), spec(condition));
                spec.update.order = Some(order);
                world.create(&spec);
                world.wait_running(ONE_SHOT, 1);
                if !is_server {
                    exit_next_task(&mut world, Duration::ZERO, 0);
                }
                world.update(specs::with_image(&spec, "2"));
                exit_next_task(&mut world, Duration::ZERO, 1);
                let case = format!("{condition:?}, {order:?}, server: {is_server}");
                if is_server {
                    assert_eq!(world.update_state(ONE_SHOT), Some(UpdateState::RollbackCompleted), "{case}");
                    assert_eq!(world.running(ONE_SHOT).len(), 1, "{case}");
                } else {
                    assert_eq!(world.update_state(ONE_SHOT), Some(UpdateState::Paused), "{case}");
                    assert_eq!(tasks_with_image_of(&mut world, &spec), 1, "{case}");
                }
            }
        }
    }
}

#[test]
fn a_stack_rolls_back_without_repeating_the_old_migration() {
    let (replicated, job) = (
        ServiceMode::Replicated { replicas: 1 },
        ServiceMode::ReplicatedJob { completions: 1, max_concurrent: 1 },
    );
    let table = [
        (replicated, RestartCondition::None, Duration::ZERO),
        (replicated, RestartCondition::None, PAST_MONITOR_PERIOD),
        (replicated, RestartCondition::OnFailure, Duration::ZERO),
        (job, RestartCondition::None, Duration::ZERO),
        (job, RestartCondition::OnFailure, Duration::ZERO),
    ];
    for (mode, condition, fails_after) in table {
        let case = format!("{mode:?}, {condition:?}, {fails_after:?}");
        let mut world = TestWorld::with_agents(952, 1, 1);
        let (migration, mut web) = (ServiceSpec { mode, ..spec(condition) }, specs::service("shop_web", 1));
        web.depends_on.insert(ONE_SHOT.to_owned(), specs::dependency(DependencyCondition::Completed));
        stacks::deploy(&mut world, &specs::stack("shop", &[&migration, &web]));
        exit_next_task(&mut world, Duration::ZERO, 0);
        stacks::wait_for(&mut world, StackState::Done);

        let next =
            specs::stack("shop", &[&specs::with_image(&migration, "2"), &specs::with_image(&web, "2")]);
        stacks::deploy(&mut world, &next);
        if condition == RestartCondition::None {
            exit_next_task(&mut world, fails_after, 1);
        } else {
            world.agents[0].start_error = Some("the migration failed");
            world.run_for(Duration::from_secs(90));
            world.agents[0].start_error = None;
        }
        stacks::wait_for(&mut world, StackState::RolledBack);
        let restored = world.service("shop_web").service;
        world.update(specs::with_replicas(&restored.spec, 2));
        world.wait_running("shop_web", 2);
        assert!(tasks_with_image_of(&mut world, &migration) <= 1, "{case}\n{}", world.history());
        assert!(
            condition != RestartCondition::None || world.tasks(ONE_SHOT).len() <= 2,
            "{case}\n{}",
            world.history()
        );
        assert!(world.tasks(ONE_SHOT).iter().all(|it| !it.task.is_live()), "{case}\n{}", world.history());

        stacks::deploy(&mut world, &next);
        exit_next_task(&mut world, Duration::ZERO, 0);
        stacks::wait_for(&mut world, StackState::Done);
    }
}

#[test]
fn restored_services_do_not_wait_for_a_migration_that_fails_after_the_rollback() {
    let mut world = TestWorld::with_agents(952, 1, 1);
    let (migration, mut web) = (spec(RestartCondition::OnFailure), specs::service("shop_web", 1));
    web.depends_on.insert(ONE_SHOT.to_owned(), specs::dependency(DependencyCondition::Completed));
    stacks::deploy(&mut world, &specs::stack("shop", &[&migration, &web]));
    exit_next_task(&mut world, Duration::ZERO, 0);
    stacks::wait_for(&mut world, StackState::Done);
    stacks::deploy(
        &mut world,
        &specs::stack("shop", &[&specs::with_image(&migration, "2"), &specs::with_image(&web, "2")]),
    );
    world.wait_running(ONE_SHOT, 1);
    stacks::roll_back(&mut world, None).unwrap();
    exit_next_task(&mut world, Duration::ZERO, 1);
    world.exit_first_task("shop_web", 1);
    world.run_for(PAST_MONITOR_PERIOD);
    world.wait_running("shop_web", 1);
}

#[test]
fn a_stack_rollback_does_not_run_a_removed_migration_again() {
    let mut world = TestWorld::with_agents(953, 1, 1);
    let (migration, mut web) = (spec(RestartCondition::None), specs::service("shop_web", 1));
    let without_migration = specs::stack("shop", &[&specs::with_image(&web, "2")]);
    web.depends_on.insert(ONE_SHOT.to_owned(), specs::dependency(DependencyCondition::Completed));
    stacks::deploy(&mut world, &specs::stack("shop", &[&migration, &web]));
    exit_next_task(&mut world, Duration::ZERO, 0);
    stacks::wait_for(&mut world, StackState::Done);
    stacks::deploy(&mut world, &without_migration);
    stacks::wait_for(&mut world, StackState::Done);

    roll_back(&mut world);
    assert_eq!((world.tasks(ONE_SHOT).len(), world.running("shop_web").len()), (0, 1), "{}", world.history());
    assert_eq!(world.service("shop_web").service.spec.task, web.task);
}

#[test]
fn a_forced_update_does_not_exempt_a_server_from_a_stack_rollback() {
    let (mut world, first) = (TestWorld::with_agents(954, 1, 1), spec(RestartCondition::OnFailure));
    for spec in [&first, &*specs::with_image(&first, "2")] {
        stacks::deploy(&mut world, &specs::stack("shop", &[spec]));
        stacks::wait_for(&mut world, StackState::Done);
    }
    let mut forced = (*world.service(ONE_SHOT).service.spec).clone();
    forced.task.force_update += 1;
    world.update(Arc::new(forced));
    world.run_for(PAST_MONITOR_PERIOD);

    roll_back(&mut world);
    let restored = world.service(ONE_SHOT).service;
    assert_eq!(
        (&restored.spec.task.container.image, restored.spec.stopped),
        (&first.task.container.image, false)
    );
}

#[test]
fn the_kind_is_recorded_from_the_spec_the_dependents_and_a_completed_task() {
    let mut world = TestWorld::with_agents(955, 1, 1);
    let kind = |world: &mut TestWorld, name: &str| world.service(name).service.kind.unwrap();
    let named = |name: &str, condition| ServiceSpec { name: name.to_owned(), ..spec(condition) };
    stacks::deploy(&mut world, &specs::stack("shop", &[&spec(RestartCondition::None)]));
    assert_eq!(kind(&mut world, ONE_SHOT), ServiceKind::Server);
    exit_next_task(&mut world, Duration::ZERO, 0);
    assert_eq!(kind(&mut world, ONE_SHOT), ServiceKind::OneShot);

    let (mut web, mut container) = (specs::service("web", 1), named("box", RestartCondition::None));
    web.depends_on.insert("migrate".to_owned(), specs::dependency(DependencyCondition::Completed));
    container.labels.set_docker_container(Some(DockerContainer::AutoRemove));
    let table = [
        (named("migrate", RestartCondition::OnFailure), ServiceKind::OneShot),
        (web, ServiceKind::Server),
        (named("run", RestartCondition::None), ServiceKind::OneOff),
        (container, ServiceKind::Container { auto_remove: true }),
    ];
    for (spec, _) in &table {
        world.create(spec);
    }
    for (spec, expected) in table {
        assert_eq!(kind(&mut world, &spec.name), expected, "{}", spec.name);
    }
}

fn roll_back(world: &mut TestWorld) {
    stacks::roll_back(world, None).expect("the stack has an earlier revision");
    world.run_for(PAST_MONITOR_PERIOD * 2);
}
