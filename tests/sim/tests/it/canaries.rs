//! Canary updates under simulated requests: promotion, rollback, waiting, failover and stacks.

use std::time::Duration;

use swarm_manager_core::api::{ApiError, GetOverview, PromoteService};
use swarm_model::{
    CanaryPolicy, CanaryWait, FailureAction, RestartCondition, ServiceMode, ServiceSpec, StackState,
    UpdateState, UpdateStatus,
};
use swarm_sim::script::{Clients, TestWorld, specs};

use crate::stacks;

const WEB: &str = "shop_web";

fn web() -> ServiceSpec {
    let canary = CanaryPolicy { steps: vec![5, 25, 50], interval: Duration::from_secs(10), is_manual: false };
    ServiceSpec { canary: Some(canary), ..specs::routed(WEB, 4, "/") }
}

/// Returns a cluster that has just started the update to revision 2.
fn start_update(seed: u64, managers: usize, spec: &ServiceSpec) -> TestWorld {
    let mut world = TestWorld::with_agents(seed, managers, 3);
    world.create(spec);
    world.wait_running(WEB, 4);
    world.run_for(Duration::from_secs(1));
    world.update(specs::with_image(spec, "2"));
    world
}

/// Returns a cluster that is deploying a stack with a canary update and an ordinary update.
fn start_deployment(seed: u64, spec: &ServiceSpec) -> TestWorld {
    let mut world = TestWorld::with_agents(seed, 1, 3);
    let worker = specs::service("shop_worker", 1);
    stacks::deploy_and_wait(&mut world, &specs::stack("shop", &[spec, &worker]));
    let (spec, worker) = (specs::with_image(spec, "2"), specs::with_image(&worker, "2"));
    stacks::deploy(&mut world, &specs::stack("shop", &[&*spec, &*worker]));
    world
}

fn status(world: &mut TestWorld) -> UpdateStatus {
    world.service(WEB).service.update.clone().expect("the service has an update")
}

fn canary_step(world: &mut TestWorld) -> Option<(u32, CanaryWait)> {
    world.service(WEB).service.canary_step().map(|step| (step.percent, step.waits_for))
}

/// Returns the image tags of the running tasks, in ascending order.
pub fn running_tags(world: &mut TestWorld, name: &str) -> String {
    let service = world.service(name).service;
    let mut tags = Vec::new();
    for view in world.running(name) {
        let image = &service.revisions[&view.task.revision].task.container.image.name;
        tags.push(image.rsplit_once(':').expect("the image has a tag").1.to_owned());
    }
    tags.sort();
    tags.join(" ")
}

fn run_to_completion(world: &mut TestWorld, clients: &mut Clients) -> UpdateStatus {
    clients.run_until(world, "the update ends", |world| status(world).completed_at.is_some());
    status(world)
}

fn promote(world: &mut TestWorld) {
    world.command(PromoteService(WEB.to_owned())).expect("the canary is promoted");
    world.wait_update(WEB, UpdateState::Completed);
    assert_eq!(running_tags(world, WEB), "2 2 2 2");
}

#[test]
fn a_failing_version_is_rolled_back_before_two_percent_of_the_requests_fail() {
    for seed in 900..908 {
        let mut world = start_update(seed, 1, &web());
        let mut clients = Clients { failing_revision: Some(2), ..Clients::default() };
        let end = run_to_completion(&mut world, &mut clients);
        assert_eq!(end.state, UpdateState::RollbackCompleted, "seed {seed}: {end:?}");
        assert!(end.message.contains("more 5xx responses"), "seed {seed}: {end:?}");
        assert!(
            clients.sent.server_errors() * 50 < clients.sent.response_count(),
            "seed {seed}: {clients:?}"
        );
        assert_eq!(running_tags(&mut world, WEB), "1 1 1 1");
    }
}

#[test]
fn a_much_slower_version_is_rolled_back() {
    let mut world = start_update(910, 1, &web());
    let end = run_to_completion(&mut world, &mut Clients { slow_revision: Some(2), ..Clients::default() });
    assert_eq!(end.state, UpdateState::RollbackCompleted, "{end:?}");
    assert!(end.message.contains("take over 50 ms"), "{end:?}");
    assert_eq!(running_tags(&mut world, WEB), "1 1 1 1");
}

#[test]
fn twenty_good_versions_are_promoted_despite_background_errors() {
    let mut world = TestWorld::with_agents(911, 1, 3);
    world.run_service(&web(), 4);
    let mut clients = Clients { errors_per_mille: 5, ..Clients::default() };
    for version in 2..22 {
        world.update(specs::with_image(&web(), &version.to_string()));
        assert_eq!(canary_step(&mut world), Some((5, CanaryWait::Interval)));
        let end = run_to_completion(&mut world, &mut clients);
        assert_eq!(end.state, UpdateState::Completed, "version {version}: {end:?}");
    }
    assert_eq!(running_tags(&mut world, WEB), "21 21 21 21");
}

#[test]
fn a_canary_without_requests_waits_until_it_is_promoted() {
    let mut world = start_update(912, 1, &web());
    world.run_for(Duration::from_secs(60));
    assert_eq!(canary_step(&mut world), Some((5, CanaryWait::Traffic)));
    let message = status(&mut world).message;
    assert!(message.contains("waiting for 100 requests"), "{message}");
    assert!(message.ends_with("swarmctl service promote shop_web"), "{message}");
    assert_eq!(running_tags(&mut world, WEB), "1 1 1 2");
    promote(&mut world);
    let again = world.command(PromoteService(WEB.to_owned()));
    assert!(matches!(again, Err(ApiError::FailedPrecondition(_))), "{again:?}");
}

#[test]
fn a_canary_with_few_requests_does_not_suggest_promotion() {
    let mut world = start_update(931, 1, &web());
    Clients::default().run_for(&mut world, 4);
    world.run_for(Duration::from_secs(20));
    assert_eq!(canary_step(&mut world), Some((5, CanaryWait::Interval)));
    world.run_for(Duration::from_secs(15));
    assert_eq!(canary_step(&mut world), Some((5, CanaryWait::Traffic)));
}

#[test]
fn a_manual_canary_waits_after_its_last_step() {
    let mut spec = web();
    spec.canary.as_mut().expect("the spec has a policy").is_manual = true;
    let mut world = start_update(913, 1, &spec);
    Clients::default().run_for(&mut world, 90);
    assert_eq!(canary_step(&mut world), Some((50, CanaryWait::Promotion)));
    assert_eq!(running_tags(&mut world, WEB), "1 1 2 2");
    promote(&mut world);
}

#[test]
fn scaling_down_does_not_promote_a_canary() {
    let spec = ServiceSpec { canary: web().canary.map(|it| CanaryPolicy { steps: vec![75], ..it }), ..web() };
    let mut world = start_update(930, 1, &spec);
    world.run_for(Duration::from_secs(60));
    assert_eq!(running_tags(&mut world, WEB), "1 2 2 2");
    let smaller = ServiceSpec { mode: ServiceMode::Replicated { replicas: 2 }, ..spec };
    world.update(specs::with_image(&smaller, "2"));
    world.run_for(Duration::from_secs(60));
    assert_eq!(running_tags(&mut world, WEB), "1 2");
    assert_eq!(canary_step(&mut world), Some((75, CanaryWait::Traffic)));
}

#[test]
fn a_new_leader_continues_the_canary() {
    let (mut world, mut clients) = (start_update(914, 3, &web()), Clients::default());
    let is_at = |percent: u32| {
        move |world: &mut TestWorld| canary_step(world) == Some((percent, CanaryWait::Interval))
    };
    clients.run_until(&mut world, "the second step starts", is_at(25));
    world.crash_leader();
    clients.run_for(&mut world, 5);
    assert_eq!(canary_step(&mut world), Some((25, CanaryWait::Interval)));
    clients.run_until(&mut world, "the third step starts", is_at(50));
    assert_eq!(run_to_completion(&mut world, &mut clients).state, UpdateState::Completed);
    assert_eq!(running_tags(&mut world, WEB), "2 2 2 2");
    assert_eq!(clients.sent.server_errors(), 0, "every proxy always had a backend");
}

#[test]
fn a_failed_task_does_not_block_a_canary_that_continues_on_failure() {
    let mut spec = web();
    spec.update.failure_action = FailureAction::Continue;
    let mut world = start_update(915, 1, &spec);
    world.agents.iter_mut().for_each(|agent| agent.start_error = Some("cannot start"));
    world.run_until("a task has failed", |world| world.tasks(WEB).iter().any(|it| it.task.outcome.is_some()));
    world.agents.iter_mut().for_each(|agent| agent.start_error = None);
    world.run_for(Duration::from_secs(30));
    assert_eq!(canary_step(&mut world), Some((5, CanaryWait::Traffic)));
}

#[test]
fn a_waiting_canary_outlasts_the_deadline_of_its_stack() {
    let mut world = start_deployment(916, &web());
    world.run_for(Duration::from_secs(11 * 60));
    assert_eq!(stacks::get(&mut world).stack.status.state, StackState::Deploying);
    assert_eq!(canary_step(&mut world), Some((5, CanaryWait::Traffic)));
    promote(&mut world);
    stacks::wait_for(&mut world, StackState::Done);
}

#[test]
fn a_down_node_does_not_complete_a_deployment_with_a_waiting_canary() {
    let mut world = start_deployment(917, &web());
    world.run_for(Duration::from_secs(5));
    world.power_off(2);
    world.run_for(Duration::from_secs(11 * 60));
    assert_eq!(stacks::get(&mut world).stack.status.state, StackState::Deploying);
}

#[test]
fn a_failed_canary_rolls_its_stack_back() {
    let mut world = start_deployment(918, &web());
    let mut clients = Clients { failing_revision: Some(2), ..Clients::default() };
    clients.run_until(&mut world, "the stack is rolled back", |world| {
        stacks::get(world).stack.status.state == StackState::RolledBack
    });
    let message = stacks::get(&mut world).stack.status.message.clone();
    assert!(message.contains("more 5xx responses"), "{message}");
    assert_eq!(running_tags(&mut world, WEB), "1 1 1 1");
    assert_eq!(running_tags(&mut world, "shop_worker"), "1");
}

#[test]
fn status_offers_to_roll_back_the_whole_stack_during_a_step() {
    let mut world = start_deployment(919, &web());
    world.run_for(Duration::from_secs(30));
    let overview = world.query(GetOverview::default()).expect("it is answered").expect("it is new").overview;
    let undo = overview.activities.iter().find(|it| it.subject.name == WEB).and_then(|it| it.undo.as_ref());
    assert_eq!(undo.map(|it| it.command.as_str()), Some("swarmctl stack rollback shop"));
}

/// Returns the first proxy's weight for the new version, and the revisions of its backends in ascending order.
fn route_state(world: &TestWorld) -> (Option<u32>, Vec<u64>) {
    let row = world.agents[0].routes.values().next().expect("the proxy has the route");
    let mut revisions: Vec<u64> = row.routes[0].1.iter().map(|backend| backend.revision).collect();
    revisions.sort_unstable();
    (row.canary.map(|weight| weight.percent), revisions)
}

#[test]
fn a_step_raises_the_weight_only_as_its_tasks_start() {
    let spec = ServiceSpec { canary: web().canary.map(|it| CanaryPolicy { steps: vec![75], ..it }), ..web() };
    let mut world = start_update(920, 1, &spec);
    for (tasks, percent) in [(1, 25), (2, 50), (3, 75)] {
        world.run_until("another task serves", |world| {
            route_state(world).1.iter().filter(|it| **it == 2).count() == tasks
        });
        assert_eq!(route_state(&world).0, Some(percent));
    }
}

#[test]
fn the_tasks_of_an_overtaken_update_leave_the_route_only_if_half_of_the_tasks_remain() {
    for (percent, overtaken, kept) in [(50, "1 1 2 2", false), (75, "1 2 2 2", true)] {
        let canary = web().canary.map(|it| CanaryPolicy { steps: vec![percent], ..it });
        let mut world = start_update(921, 1, &ServiceSpec { canary, ..web() });
        world.run_for(Duration::from_secs(60));
        assert_eq!(running_tags(&mut world, WEB), overtaken);
        world.delay_starts(Duration::from_secs(60));
        world.update(specs::with_image(&web(), "3"));
        world.run_for(Duration::from_secs(1));
        assert_eq!(route_state(&world).1.contains(&2), kept, "{:?}", route_state(&world));
    }
}

#[test]
fn a_canary_suggests_promotion_if_the_old_version_gets_no_requests() {
    let mut world = start_update(922, 1, &web());
    Clients { only_revision: Some(2), ..Clients::default() }.run_for(&mut world, 60);
    assert_eq!(canary_step(&mut world), Some((5, CanaryWait::Traffic)));
}

#[test]
fn a_working_version_is_promoted_if_the_old_version_is_down() {
    for (failing_revision, expected) in [(None, "2 2 2 2"), (Some(2), "2")] {
        let mut spec = web();
        spec.task.restart.condition = RestartCondition::None;
        let mut world = start_update(923, 1, &spec);
        world.run_for(Duration::from_secs(10));
        for task in world.running(WEB).into_iter().filter(|it| it.task.revision == 1) {
            world.agent_of(&task.task).exit_task(task.task.id, 1);
        }
        world.run_for(Duration::from_secs(3));
        Clients { failing_revision, ..Clients::default() }.run_for(&mut world, 90);
        assert_eq!(running_tags(&mut world, WEB), expected);
    }
}

#[test]
fn the_new_versions_share_never_shrinks_during_the_promotion() {
    // Each case has the step's percentage, the replicas before the promotion, and the replicas set during it.
    for (percent, before, after) in [(5, 4, 4), (50, 4, 4), (90, 3, 3), (50, 6, 4), (25, 4, 8)] {
        let canary = web().canary.map(|it| CanaryPolicy { steps: vec![percent], ..it });
        let spec = ServiceSpec { canary, ..specs::routed(WEB, before, "/") };
        let mut world = TestWorld::with_agents(924, 1, 3);
        world.run_service(&spec, before as usize);
        let spec = specs::with_image(&spec, "2");
        world.update(spec.clone());
        world.run_until("the step has its share", |world| route_state(world).0 == Some(percent));
        world.run_for(Duration::from_secs(1));
        world.delay_starts(Duration::from_secs(2));
        world.command(PromoteService(WEB.to_owned())).expect("the canary is promoted");
        if after != before {
            world.update(specs::with_replicas(&spec, after));
        }
        let mut share = percent;
        world.run_until("the old version has no backend", |world| {
            let (weight, revisions) = route_state(world);
            let has_old = revisions.contains(&1);
            assert!(!has_old || weight >= Some(share), "{weight:?} after {share}: {revisions:?}");
            share = weight.unwrap_or(100);
            !has_old
        });
    }
}
