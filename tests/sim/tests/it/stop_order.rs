//! Services stop after their dependants, and are reachable until they have exited.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_manager_core::api::{ListStacks, RemoveStack, StackSpec};
use swarm_model::{DependencyCondition, DesiredState, NetworkSpec, TaskState};
use swarm_sim::script::{TestWorld, specs};

use crate::stacks;

const STOP_TIME: Duration = Duration::from_secs(4);

/// A dependency graph: each service with its replica count and dependencies, dependants first.
type Graph = &'static [(&'static str, u32, &'static [&'static str])];

const PAIR: Graph = &[("app", 1, &["db"]), ("db", 1, &[])];
const GRAPHS: [Graph; 4] = [
    PAIR,
    &[("proxy", 1, &["api", "web"]), ("api", 2, &["db"]), ("web", 1, &["db"]), ("db", 1, &[])],
    // The link between `app` and `db` has no container, like a completed migration.
    &[("app", 1, &["init"]), ("init", 0, &["db"]), ("db", 1, &[])],
    &[("a", 1, &["b"]), ("b", 1, &["c"]), ("c", 1, &[]), ("x", 1, &["y"]), ("y", 1, &[]), ("z", 1, &[])],
];

#[derive(Debug, Clone, Copy)]
enum StopCommand {
    Down,
    Stop,
}

fn full_name(name: &str) -> String {
    format!("shop_{name}")
}

fn stack(graph: Graph) -> StackSpec {
    let mut stack = specs::stack("shop", &[]);
    stack.networks = vec![NetworkSpec { name: full_name("net"), ..NetworkSpec::default() }];
    for (name, replicas, needs) in graph {
        let dependency = specs::dependency(DependencyCondition::Launched);
        let mut spec = specs::service(&full_name(name), *replicas);
        spec.depends_on = needs.iter().map(|it| (full_name(it), dependency)).collect();
        spec.task.container.networks = [(full_name("net"), [(*name).to_owned()].into())].into();
        stack.services.push(spec);
    }
    stack
}

fn deployed_cluster(stack: &StackSpec, managers: usize, agents: usize) -> TestWorld {
    let mut world = TestWorld::with_agents(41, managers, agents);
    world.agents.iter_mut().for_each(|agent| agent.stop_time = STOP_TIME);
    stacks::deploy_and_wait(&mut world, stack);
    world
}

fn stop_services(world: &mut TestWorld, verb: StopCommand, graph: Graph) {
    match verb {
        StopCommand::Down => drop(
            world.command(RemoveStack { name: "shop".to_owned(), remove_volumes: None }).expect("it exists"),
        ),
        StopCommand::Stop => {
            for name in graph.iter().map(|(name, ..)| full_name(name)) {
                world.set_stopped(&name, true);
            }
        }
    }
}

/// Maps each service with running containers to whether they were instructed to stop.
fn containers(world: &TestWorld) -> BTreeMap<String, bool> {
    let agent_tasks =
        world.agents.iter().filter(|it| !it.is_powered_off()).flat_map(|agent| agent.tasks().values());
    let running = agent_tasks.filter(|it| it.state == TaskState::Running).map(|it| &it.assignment);
    running.map(|it| (it.service_name.clone(), it.desired > DesiredState::Running)).collect()
}

/// Counts the services with containers on the longest path from a dependant to `name`.
fn depth(graph: Graph, name: &str) -> u32 {
    let dependants = graph.iter().filter(|(_, _, needs)| needs.contains(&name));
    dependants.map(|(other, replicas, _)| depth(graph, other) + u32::from(*replicas > 0)).max().unwrap_or(0)
}

fn assert_reachable(world: &TestWorld, name: &str) {
    for table in world.agents.iter().flat_map(|agent| agent.networks.values()) {
        let row = table.services.values().find(|row| row.aliases.contains(name));
        let is_reachable = row.is_some_and(|row| row.address.is_some() && !row.backends.is_empty());
        assert!(is_reachable, "{name}: {table:?}\n{}", world.history());
    }
}

fn has_dependant(graph: Graph, name: &str, running: &BTreeMap<String, bool>) -> bool {
    let mut dependants = graph.iter().filter(|(_, _, needs)| needs.contains(&name));
    dependants
        .any(|(other, ..)| running.contains_key(&full_name(other)) || has_dependant(graph, other, running))
}

#[test]
fn services_stop_after_their_dependants_and_are_reachable_until_they_exit() {
    for (graph, verb) in
        GRAPHS.into_iter().flat_map(|graph| [(graph, StopCommand::Down), (graph, StopCommand::Stop)])
    {
        for changes_leader in [false, true] {
            let mut world = deployed_cluster(&stack(graph), if changes_leader { 3 } else { 1 }, 3);
            stop_services(&mut world, verb, graph);
            let started_at = world.now();
            if changes_leader {
                world.run_for(STOP_TIME / 4);
                world.crash_leader();
            }
            world.run_until("all containers have exited", |world| {
                let running = containers(world);
                for (name, ..) in graph {
                    let Some(is_stopping) = running.get(&full_name(name)) else { continue };
                    let is_in_order = !is_stopping || !has_dependant(graph, name, &running);
                    assert!(is_in_order, "{verb:?} {name}: {running:?}");
                    let is_due =
                        world.now().since(started_at) > STOP_TIME * depth(graph, name) + STOP_TIME / 2;
                    assert!(*is_stopping || !is_due || changes_leader, "{verb:?}: {name} waits too long");
                    assert_reachable(world, name);
                }
                running.is_empty()
            });
            if matches!(verb, StopCommand::Down) {
                world.run_until("the stack is gone", |world| {
                    world.query(ListStacks).is_ok_and(|all| all.is_empty())
                });
            }
        }
    }
}

#[test]
fn a_lost_node_or_agent_delays_a_stop_only_for_a_while() {
    for (verb, is_lost) in [
        (StopCommand::Down, true),
        (StopCommand::Down, false),
        (StopCommand::Stop, true),
        (StopCommand::Stop, false),
    ] {
        let mut stack = stack(PAIR);
        for (spec, node) in stack.services.iter_mut().zip([1, 0]) {
            spec.task.placement.constraints =
                vec![specs::constraint(&format!("node.id=={}", specs::node_id(node)))];
        }
        let mut world = deployed_cluster(&stack, 1, 2);
        if is_lost {
            world.power_off(1)
        } else {
            world.stop_agent(1)
        }
        stop_services(&mut world, verb, PAIR);
        world.run_until("the database has exited", |world| !containers(world).contains_key("shop_db"));
    }
}

#[test]
fn slow_dependant_delays_the_stop_of_its_dependency_by_at_most_an_hour() {
    let mut world = deployed_cluster(&stack(PAIR), 1, 1);
    world.agents[0].stop_time = Duration::from_hours(2);
    stop_services(&mut world, StopCommand::Down, PAIR);
    world.run_for(Duration::from_mins(59));
    assert!(!containers(&world)["shop_db"]);
    world.run_for(Duration::from_mins(2));
    assert!(containers(&world)["shop_db"]);
}

#[test]
fn a_new_deployment_releases_the_removed_services_and_takes_their_names() {
    for graph in [PAIR, &[("pg", 1, &[])]] {
        let (mut world, mut next) = (deployed_cluster(&stack(PAIR), 1, 1), stack(graph));
        world.agents[0].stop_time = Duration::from_secs(30);
        stop_services(&mut world, StopCommand::Down, PAIR);
        world.run_for(STOP_TIME);
        let database = next.services.last_mut().expect("there is one");
        database.task.container.networks = [(full_name("net"), ["db".to_owned()].into())].into();
        let name = database.name.clone();
        stacks::deploy(&mut world, &next);
        world.run_for(STOP_TIME);
        assert_eq!(world.agents[0].stop_requests.len(), 2, "both old tasks were told to stop");
        let id = world.service(&name).service.id;
        let rows = world.agents[0].networks.values().flat_map(|table| &table.services);
        let named: Vec<_> = rows.filter(|(_, row)| row.aliases.contains("db")).map(|(id, _)| *id).collect();
        assert_eq!(named, [id]);
    }
}

#[test]
fn running_dependant_does_not_delay_the_stop_of_its_dependency() {
    let mut world = deployed_cluster(&stack(PAIR), 1, 1);
    stop_services(&mut world, StopCommand::Stop, &PAIR[1..]);
    world.run_for(STOP_TIME * 2);
    assert_eq!(containers(&world), [(full_name("app"), false)].into());
}
