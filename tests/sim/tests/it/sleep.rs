//! Idle services sleep with their dependencies, and wake on demand.

mod usage;

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_manager_core::api::{ApiError, StackSpec, WakeService};
use swarm_model::{
    AgentMessage, Availability, DependencyCondition, DesiredState, NetworkSpec, RestartCondition,
    ServiceSpec, SleepPolicy, StackState, TaskState,
};
use swarm_sim::script::{TestWorld, specs};

use crate::overview::overview;
use crate::stacks;

const APP: &str = "shop_app";
const DB: &str = "shop_db";
const NETWORK: &str = "shop_net";
const IDLE: Duration = Duration::from_secs(10);
/// Long enough for a new service to be verified, become idle and stop.
const UNTIL_ASLEEP: u64 = 25;

/// A service of the stack `shop`, with its short name as an alias.
fn member(name: &str) -> ServiceSpec {
    let mut spec = specs::service(&format!("shop_{name}"), 1);
    spec.task.container.networks = [(NETWORK.to_owned(), [name.to_owned()].into())].into();
    spec
}

fn depending(mut spec: ServiceSpec, on: &str, condition: DependencyCondition) -> ServiceSpec {
    spec.depends_on.insert(on.to_owned(), specs::dependency(condition));
    spec
}

fn sleeping(name: &str) -> ServiceSpec {
    let routes = vec![specs::route(&format!("{name}.example.com"), "/", 8080)];
    ServiceSpec { routes, sleep: Some(SleepPolicy { after: IDLE, whole_stack: false }), ..member(name) }
}

fn app() -> ServiceSpec {
    depending(sleeping("app"), DB, DependencyCondition::Started)
}

fn db() -> ServiceSpec {
    let mut spec = member("db");
    spec.task.container.mounts = vec![specs::volume_mount("shop_data", "/data")];
    spec
}

fn shop(services: &[&ServiceSpec]) -> StackSpec {
    let networks = vec![NetworkSpec { name: NETWORK.to_owned(), ..NetworkSpec::default() }];
    StackSpec { networks, ..specs::stack("shop", services) }
}

fn deployed(seed: u64, services: &[&ServiceSpec]) -> TestWorld {
    let mut world = TestWorld::with_agents(seed, 3, 3);
    stacks::deploy_and_wait(&mut world, &shop(services));
    world
}

fn sleeping_shop(seed: u64) -> TestWorld {
    let mut world = deployed(seed, &[&app(), &db()]);
    idle(&mut world, UNTIL_ASLEEP);
    assert_eq!(containers(&world), [""; 0], "{}", world.history());
    world
}

fn report(world: &mut TestWorld, proxies: std::ops::Range<usize>) {
    proxies.for_each(|host| world.send_from_agent(host, AgentMessage::Traffic(Vec::new())));
}

/// Lets all proxies report that they have no requests.
fn idle(world: &mut TestWorld, seconds: u64) {
    for _ in 0..seconds {
        report(world, 0..3);
        world.run_for(Duration::from_secs(1));
    }
}

/// Sends demand from every proxy whose table lets it.
fn request(world: &mut TestWorld, service: &str) {
    let id = world.service(service).service.id;
    for host in 0..world.agents.len() {
        if world.agents[host].routes.get(&id).is_some_and(|row| row.can_sleep) {
            world.send_from_agent(host, AgentMessage::Demand([id].into()));
        }
    }
}

/// Returns the service of each running container, sorted.
fn containers(world: &TestWorld) -> Vec<String> {
    let tasks = world.agents.iter().flat_map(|agent| agent.tasks().values());
    let running = tasks.filter(|it| it.state == TaskState::Running);
    let mut names: Vec<_> = running.map(|it| it.assignment.service_name.clone()).collect();
    names.sort();
    names
}

fn has_backend(world: &TestWorld, service: &str) -> bool {
    let mut rows = world.agents[0].routes.values();
    rows.any(|row| row.name == service && row.routes.iter().any(|(_, backends)| !backends.is_empty()))
}

fn is_asleep(world: &mut TestWorld, service: &str) -> bool {
    world.service(service).service.is_asleep()
}

#[test]
fn an_idle_stack_sleeps_as_healthy_and_unchanged_and_one_request_wakes_it() {
    let mut world = deployed(1, &[&app(), &db()]);
    let (before, nodes) = (world.service(APP).service, (world.hosts(APP), world.hosts(DB)));
    for _ in 0..5 {
        request(&mut world, APP);
        idle(&mut world, IDLE.as_secs() - 1);
        assert!(!is_asleep(&mut world, APP) && !is_asleep(&mut world, DB));
    }
    idle(&mut world, 5);
    assert_eq!(containers(&world), [""; 0]);
    let status = overview(&mut world);
    assert!(status.problems.is_empty() && status.activities.is_empty(), "{status:?}");
    assert!(status.detail.starts_with("Asleep: shop_app, shop_db."), "{}", status.detail);
    assert_eq!(world.service(APP).service.version, before.version);
    assert!(stacks::deploy(&mut world, &shop(&[&app(), &db()])).changes.is_empty());
    let mut tasks = world.agents.iter().flat_map(|agent| agent.tasks().values());
    assert!(tasks.all(|it| it.assignment.can_sleep), "the nodes keep the images");
    assert!(is_asleep(&mut world, APP));

    (0..1_000).for_each(|_| request(&mut world, APP));
    world.run_until("the route has a backend", |world| has_backend(world, APP));
    assert_eq!(containers(&world), [APP, DB]);
    assert_eq!((world.tasks(APP).len(), world.tasks(DB).len()), (2, 2));
    assert_eq!((world.hosts(APP), world.hosts(DB)), nodes);
    world.assert_stores_converge();
}

#[test]
fn one_log_entry_wakes_a_service_and_assigns_its_task() {
    let mut world = deployed(2, &[&sleeping("app")]);
    idle(&mut world, UNTIL_ASLEEP);
    let leader = world.leader().unwrap();
    let (before, _) = world.core(leader).state_fingerprint();
    request(&mut world, APP);
    let time = world.run_until("the route has a backend", |world| has_backend(world, APP));
    assert_eq!(world.core(leader).state_fingerprint().0, before + 1);
    assert!(time < Duration::from_millis(50), "the wake waited for a timer: {time:?} of simulated time");
}

#[test]
fn missing_reports_and_a_new_leader_restart_the_idle_period() {
    let mut world = deployed(3, &[&app(), &db()]);
    for _ in 0..60 {
        report(&mut world, 0..2);
        world.run_for(Duration::from_secs(1));
    }
    for _ in 0..3 {
        idle(&mut world, IDLE.as_secs() - 1);
        assert!(!is_asleep(&mut world, APP));
        world.change_leader();
    }
    idle(&mut world, UNTIL_ASLEEP);
    world.change_leader();
    idle(&mut world, 5);
    assert_eq!(containers(&world), [""; 0]);
    request(&mut world, APP);
    world.wait_running(APP, 1);
}

#[test]
fn a_request_that_races_with_sleep_keeps_its_task() {
    let mut world = deployed(4, &[&app(), &db()]);
    let task = world.running(APP).remove(0).task;
    world.agents[1].busy_backends.extend(task.address);
    idle(&mut world, UNTIL_ASLEEP);
    assert!(is_asleep(&mut world, APP) && !has_backend(&world, APP));
    request(&mut world, APP);
    world.run_until("the route has a backend", |world| has_backend(world, APP));
    assert_eq!(world.running_ids(APP), [task.id]);
    assert!(world.agents.iter().all(|agent| agent.stop_requests.is_empty()));
}

#[test]
fn services_that_use_each_other_keep_their_tasks_for_a_last_request() {
    let mut db = db();
    db.task.container.env.push("CALLBACK=http://app:8080".to_owned());
    let mut world = deployed(4, &[&app(), &db]);
    let task = world.running(APP).remove(0).task;
    world.agents[1].busy_backends.extend(task.address);
    idle(&mut world, UNTIL_ASLEEP);
    assert!(is_asleep(&mut world, APP) && is_asleep(&mut world, DB));
    assert_eq!(containers(&world), [APP, DB]);
}

#[test]
fn an_asleep_service_without_restarts_has_not_failed() {
    let (mut app, mut db) = (app(), db());
    app.task.restart.condition = RestartCondition::None;
    db.task.restart.max_attempts = 3;
    let mut world = deployed(13, &[&app, &db]);
    idle(&mut world, UNTIL_ASLEEP);
    assert_eq!(containers(&world), [""; 0]);
    assert!(stacks::deploy(&mut world, &shop(&[&app, &db])).changes.is_empty());
    request(&mut world, APP);
    world.wait_running(APP, 1);
}

/// Requests and leader changes arrive at random times around the end of the idle period, while tasks stop slowly.
#[test]
fn no_request_is_lost_and_the_database_runs_once_and_outlives_the_application() {
    for seed in 0..8 {
        let mut world = deployed(seed, &[&app(), &db()]);
        world.agents.iter_mut().for_each(|agent| agent.stop_time = Duration::from_secs(1));
        let step = |world: &mut TestWorld| {
            report(world, 0..3);
            world.run_for(Duration::from_millis(100));
            let running = containers(world);
            let count = |name: &str| running.iter().filter(|it| *it == name).count();
            assert!(count(DB) <= 1 && (count(APP) == 0 || count(DB) == 1), "{running:?} {}", world.history());
        };
        for _ in 0..5 {
            (0..world.random(100..140)).for_each(|_| step(&mut world));
            request(&mut world, APP);
            if world.random(0..3) == 0 {
                world.change_leader();
            }
            for _ in 0..50 {
                request(&mut world, APP);
                step(&mut world);
            }
            assert!(has_backend(&world, APP), "seed {seed}: {}", world.history());
            assert_eq!(overview(&mut world).problems, []);
        }
    }
}

#[test]
fn a_wake_waits_for_dependencies_and_repeats_no_migration() {
    let mut migrate = depending(member("migrate"), DB, DependencyCondition::Started);
    migrate.task.restart.condition = RestartCondition::None;
    let mut app = depending(app(), &migrate.name, DependencyCondition::Completed);
    app.depends_on.get_mut(DB).unwrap().required = false;
    let mut world = TestWorld::with_agents(5, 1, 3);
    stacks::deploy(&mut world, &shop(&[&app, &db(), &migrate]));
    idle(&mut world, UNTIL_ASLEEP);
    world.exit_first_task(&migrate.name, 0);
    idle(&mut world, UNTIL_ASLEEP);
    assert_eq!(containers(&world), [""; 0]);

    let host = world.tasks(DB)[0].task.node.map(|node| world.host_of(node)).unwrap();
    world.agents[host].starts_at = world.now() + Duration::from_secs(5);
    request(&mut world, APP);
    idle(&mut world, 3);
    assert!(world.tasks(APP).iter().any(|it| it.task.desired == DesiredState::Ready));
    world.wait_running(APP, 1);
    assert_eq!(world.tasks(&migrate.name).len(), 1);
}

#[test]
fn a_broken_deployment_of_a_sleeping_stack_is_rolled_back() {
    let mut world = sleeping_shop(6);
    stacks::deploy(&mut world, &shop(&[&specs::with_image(&app(), "no-command"), &db()]));
    stacks::wait_for(&mut world, StackState::RolledBack);
    assert_eq!(containers(&world), [APP, DB]);
    idle(&mut world, UNTIL_ASLEEP);
    assert_eq!(containers(&world), [""; 0]);
}

#[test]
fn a_service_that_fails_to_wake_stays_a_problem() {
    let mut world = deployed(7, &[&sleeping("app")]);
    idle(&mut world, UNTIL_ASLEEP);
    world.agents.iter_mut().for_each(|agent| agent.start_error = Some("exit code 1"));
    request(&mut world, APP);
    idle(&mut world, 90);
    assert!(!is_asleep(&mut world, APP));
    assert!(overview(&mut world).problems.iter().any(|it| it.subject.name == APP));
}

#[test]
fn stop_wins_over_a_wake_and_removing_the_policy_wakes_everything() {
    let mut world = sleeping_shop(8);
    let id = world.service(APP).service.id;
    world.set_stopped(APP, true);
    world.send_from_agent(0, AgentMessage::Demand([id].into()));
    assert!(matches!(world.command(WakeService(APP.to_owned())), Err(ApiError::FailedPrecondition(_))));
    idle(&mut world, 3);
    assert_eq!(containers(&world), [""; 0]);

    world.command(WakeService(DB.to_owned())).unwrap();
    idle(&mut world, IDLE.as_secs() - 1);
    assert_eq!(containers(&world), [DB]);
    idle(&mut world, 5);
    assert_eq!(containers(&world), [""; 0]);

    stacks::deploy_and_wait(&mut world, &shop(&[&ServiceSpec { sleep: None, ..app() }, &db()]));
    idle(&mut world, UNTIL_ASLEEP);
    assert_eq!(containers(&world), [APP, DB]);
}

#[test]
fn a_drain_wakes_nothing_and_the_service_wakes_with_its_moved_data() {
    let mut world = sleeping_shop(9);
    let node = world.tasks(DB)[0].task.node.unwrap();
    world.set_availability(node, Availability::DrainWithData);
    idle(&mut world, 20);
    assert_eq!(containers(&world), [""; 0]);
    request(&mut world, APP);
    world.wait_running(APP, 1);
    assert!((&world.hosts(APP) | &world.hosts(DB)).is_disjoint(&BTreeSet::from([node])));
}

#[test]
fn status_reports_an_asleep_service_whose_data_is_on_an_inactive_node() {
    let mut world = sleeping_shop(9);
    let node = world.tasks(DB)[0].task.node.unwrap();
    for availability in [Availability::Drain, Availability::Pause, Availability::Active] {
        world.set_availability(node, availability);
        idle(&mut world, 5);
        let causes: Vec<String> = overview(&mut world).problems.iter().map(|it| it.cause.clone()).collect();
        let expected = (availability != Availability::Active)
            .then_some("shop_db is asleep and cannot wake: its data is on this node");
        assert_eq!(causes, Vec::from_iter(expected));
    }
}
