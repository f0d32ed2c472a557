//! Tests that services wait for their dependencies at the first deployment, on task replacement and after a power cut.

use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::{RemoveService, TaskView};
use swarm_model::{DependencyCondition, RestartCondition, ServiceSpec, TaskId};
use swarm_sim::script::{TestWorld, specs};

fn with_dependency(mut spec: ServiceSpec, other: &str, condition: DependencyCondition) -> ServiceSpec {
    spec.depends_on.insert(other.to_owned(), specs::dependency(condition));
    spec
}

fn job(name: &str) -> ServiceSpec {
    let mut spec = specs::service(name, 1);
    spec.task.restart.condition = RestartCondition::OnFailure;
    spec
}

/// Runs until `later` has a running task, and checks that `later` never runs without `first`.
fn wait_in_order(world: &mut TestWorld, first: &str, later: &str) {
    world.run_until(&format!("{later} runs"), |world| {
        let runs = !world.running(later).is_empty();
        let is_in_order = !runs || !world.running(first).is_empty();
        assert!(is_in_order, "{later} began before {first}\n{}", world.history());
        runs
    });
}

#[test]
fn services_start_in_order_and_report_their_dependency() {
    let mut world = TestWorld::with_agents(21, 1, 2);
    world.create(&with_dependency(specs::service("web", 2), "db", DependencyCondition::Healthy));
    world.run_for(Duration::from_secs(1));
    let waiting = world.tasks("web");
    assert!(waiting.iter().all(|task| task.status.message == "waits for db: service not found"));
    let written = world.entries_written();
    world.run_for(Duration::from_secs(600));
    assert_eq!(world.entries_written(), written, "waiting costs nothing");
    world.create(&specs::service("db", 1));
    wait_in_order(&mut world, "db", "web");
    assert_eq!(world.running_ids("web"), ids(&waiting));
}

fn ids(tasks: &[TaskView]) -> Vec<TaskId> {
    tasks.iter().map(|view| view.task.id).collect()
}

#[test]
fn services_restart_in_order_after_a_power_cut() {
    for seed in 0..20 {
        let mut world = TestWorld::with_agents(seed, 1, 3);
        world.create(&specs::service("db", 1));
        world.run_service(&with_dependency(specs::service("web", 3), "db", DependencyCondition::Started), 3);
        (0..3).for_each(|agent| world.power_off(agent));
        world.crash(0);
        world.run_for(Duration::from_secs(60));
        world.start(0);
        world.run_until("there is a leader", |world| world.leader().is_some());
        for agent in [1, 2, 0] {
            world.power_on(agent);
            let pause = world.random(0..3_000);
            world.run_for(Duration::from_millis(pause));
        }
        wait_in_order(&mut world, "db", "web");
        world.wait_running("web", 3);
    }
}

#[test]
fn running_tasks_continue_when_their_dependency_stops() {
    let mut world = TestWorld::with_agents(22, 1, 2);
    world.create(&specs::service("db", 1));
    let spec = with_dependency(specs::service("web", 2), "db", DependencyCondition::Started);
    world.run_service(&spec, 2);
    let before = world.running_ids("web");
    let db = world.service("db").service.spec.clone();
    world.update(specs::with_replicas(&db, 0));
    world.run_for(Duration::from_secs(60));
    assert_eq!(world.running_ids("web"), before);
    // A start-first update proceeds even though the dependency is not running.
    world.update(specs::with_image(&spec, "2"));
    world.run_until("web is updated", |world| world.running_ids("web").iter().all(|id| !before.contains(id)));
    world.wait_running("web", 2);
    // The replacement of a task that has exited must wait for the dependency.
    world.exit_first_task("web", 1);
    world.run_for(Duration::from_secs(10));
    assert_eq!(world.running("web").len(), 1);
    world.update(specs::with_replicas(&db, 1));
    world.wait_running("web", 2);
}

#[test]
fn lost_task_is_replaced_after_its_dependency_was_removed() {
    let mut world = TestWorld::with_agents(25, 1, 3);
    world.create(&specs::service("db", 1));
    world.run_service(&with_dependency(specs::service("web", 1), "db", DependencyCondition::Started), 1);
    world.command(RemoveService("db".to_owned())).expect("it is removed");
    let lost = world.running("web")[0].task.clone();
    world.power_off(world.host_of(lost.node.unwrap()));
    world.run_for(Duration::from_secs(6 * 60));
    assert!(world.running("web").iter().any(|view| view.task.id != lost.id), "{}", world.history());
}

#[test]
fn completed_dependency_stays_satisfied() {
    let mut world = TestWorld::with_agents(23, 1, 2);
    world.create(&job("migrate"));
    world.create(&with_dependency(specs::service("web", 1), "migrate", DependencyCondition::Completed));
    world.wait_running("migrate", 1);
    world.exit_first_task("migrate", 1);
    world.run_until("it is tried again", |world| world.tasks("migrate").len() == 2);
    world.wait_running("migrate", 1);
    assert_eq!(world.running("web").len(), 0, "it failed, and is tried again");
    world.exit_first_task("migrate", 0);
    world.wait_running("web", 1);
    (0..2).for_each(|agent| world.power_off(agent));
    world.crash(0);
    world.run_for(Duration::from_secs(1));
    world.start(0);
    (0..2).for_each(|agent| world.power_on(agent));
    world.wait_running("web", 1);
    world.run_for(Duration::from_secs(120));
    assert_eq!(world.tasks("migrate").len(), 2, "it is not run again");
}

#[test]
fn dependant_restarts_after_its_dependency_is_updated() {
    let mut world = TestWorld::with_agents(24, 1, 2);
    let db = specs::service("db", 1);
    world.create(&db);
    let mut web = with_dependency(specs::service("web", 2), "db", DependencyCondition::Started);
    web.depends_on.values_mut().for_each(|dependency| dependency.restart = true);
    world.run_service(&web, 2);
    world.run_for(Duration::from_secs(1));
    let before = world.running_ids("web");
    // A crash of the dependency is not an operator's change, so it restarts no dependant.
    world.exit_first_task("db", 1);
    world.run_for(Duration::from_secs(60));
    assert_eq!(world.running_ids("web"), before);
    // The same holds for a crash after an update that replaced no task.
    let mut placed = db.clone();
    placed.task.placement.constraints = vec![specs::constraint("node.id!=nobody")];
    world.update(Arc::new(placed));
    world.run_for(Duration::from_secs(60));
    world.exit_first_task("db", 1);
    world.run_for(Duration::from_secs(60));
    assert_eq!(world.running_ids("web"), before);
    let old = world.running_ids("db");
    world.update(specs::with_image(&db, "2"));
    // A label change in the meantime does not count as the restart of the dependant's tasks.
    web.labels.insert("tier".to_owned(), "front".to_owned());
    world.update(Arc::new(web));
    world.run_until("web is new", |world| {
        let is_new = |id: &TaskId| !before.contains(id);
        let has_started = ids(&world.tasks("web")).iter().any(is_new);
        assert!(!has_started || !world.running_ids("db").iter().any(|id| old.contains(id)));
        let running = world.running_ids("web");
        running.len() == 2 && running.iter().all(is_new)
    });
    let after = world.running_ids("web");
    world.run_for(Duration::from_secs(300));
    assert_eq!(world.running_ids("web"), after, "once");
}

#[test]
fn dependency_cycle_is_rejected() {
    let mut world = TestWorld::with_agents(25, 1, 1);
    world.create(&with_dependency(specs::service("a", 1), "b", DependencyCondition::Started));
    world.create(&with_dependency(specs::service("b", 1), "c", DependencyCondition::Started));
    let spec = with_dependency(specs::service("c", 1), "a", DependencyCondition::Started);
    let refused = world.try_create(&spec).expect_err("a circle");
    let refused = std::error::Error::source(&refused).map_or(refused.to_string(), ToString::to_string);
    assert!(refused.contains("dependency cycle: c -> a -> b -> c"), "{refused}");
}

#[test]
fn optional_dependency_is_awaited_only_while_it_starts() {
    let mut world = TestWorld::with_agents(26, 1, 1);
    let mut spec = with_dependency(specs::service("web", 1), "cache", DependencyCondition::Started);
    spec.depends_on.values_mut().for_each(|dependency| dependency.required = false);
    world.run_service(&spec, 1);
    spec.name = "shop".to_owned();
    world.create(&specs::service("cache", 1));
    world.create(&spec);
    wait_in_order(&mut world, "cache", "shop");
}

#[test]
fn an_update_from_before_the_dependency_restarts_nothing() {
    let mut world = TestWorld::with_agents(24, 1, 2);
    let (db, web) = (specs::service("db", 1), specs::service("web", 2));
    world.create(&db);
    world.create(&web);
    world.wait_running("web", 2);
    world.wait_running("db", 1);
    world.update(specs::with_image(&db, "2"));
    world.run_for(Duration::from_secs(60));
    let before = world.running_ids("web");
    let mut web = with_dependency(web, "db", DependencyCondition::Started);
    web.depends_on.values_mut().for_each(|dependency| dependency.restart = true);
    world.update(Arc::new(web));
    world.run_for(Duration::from_secs(60));
    assert_eq!(world.running_ids("web"), before);
}

#[test]
fn a_removed_dependency_holds_only_a_compose_container_that_has_never_run() {
    let mut world = TestWorld::with_agents(27, 1, 1);
    let mut web = with_dependency(specs::service("web", 1), "db", DependencyCondition::Started);
    swarm_model::SystemFields::set_has_containers(&mut web.labels, true);
    world.create(&web);
    world.run_for(Duration::from_secs(60));
    assert!(world.running("web").is_empty());
    world.create(&specs::service("db", 1));
    wait_in_order(&mut world, "db", "web");
    world.command(RemoveService("db".to_owned())).unwrap();
    world.power_off(0);
    world.run_for(Duration::from_secs(600));
    world.power_on(0);
    world.wait_running("web", 1);
}
