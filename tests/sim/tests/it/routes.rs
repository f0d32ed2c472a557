//! HTTP routes: conflicts, and requests that delay the stop of a task.

use std::error::Error;
use std::time::Duration;

use swarm_model::{NetworkSpec, TaskState};
use swarm_sim::script::TestWorld;
use swarm_sim::script::specs::{self, deploy_request};

use crate::stacks;

/// Returns a cluster whose service was just scaled from three tasks to two, while the first proxy has a request to each
/// task.
fn scaled_down(seed: u64) -> TestWorld {
    let (mut world, spec) = (TestWorld::with_agents(seed, 1, 3), specs::routed("web", 3, "/"));
    world.create(&spec);
    world.run_until("the proxy has three backends", |world| world.agents[0].backends().len() == 3);
    world.agents[0].busy_backends = world.agents[0].backends();
    world.update(specs::with_replicas(&spec, 2));
    world
}

fn container_count(world: &TestWorld) -> usize {
    let tasks = world.agents.iter().flat_map(|agent| agent.tasks().values());
    tasks.filter(|entry| entry.state == TaskState::Running).count()
}

/// Like `scaled_down`, with three managers and the busy proxy on a fourth node without tasks. Also returns that node's
/// index.
fn scaled_down_with_idle_node(seed: u64) -> (TestWorld, usize) {
    let (mut world, spec) = (TestWorld::with_agents(seed, 3, 4), specs::routed("web", 3, "/"));
    world.create(&spec);
    world.run_until("every proxy has three backends", |world| {
        world.agents.iter().all(|agent| agent.backends().len() == 3)
    });
    let idle = world.agents.iter().position(|agent| agent.tasks().is_empty()).expect("a node has no task");
    world.agents[idle].busy_backends = world.agents[idle].backends();
    world.update(specs::with_replicas(&spec, 2));
    world.run_for(Duration::from_secs(1));
    (world, idle)
}

/// Finishes the proxy's requests, then gives the leader time to stop the drained task.
fn finish_requests(world: &mut TestWorld, agent: usize) {
    world.agents[agent].busy_backends.clear();
    let applied = world.agents[agent].routes_applied();
    world.send_from_agent(agent, applied);
    world.run_for(Duration::from_millis(100));
}

#[test]
fn a_task_stops_only_after_its_requests_have_finished() {
    let mut world = scaled_down(930);
    world.run_for(Duration::from_secs(10));
    assert!(world.agents.iter().all(|agent| agent.backends().len() == 2));
    assert_eq!(container_count(&world), 3);
    finish_requests(&mut world, 0);
    assert_eq!(container_count(&world), 2);
}

#[test]
fn a_drain_waits_for_an_agent_that_reconnects_late() {
    for changes_leader in [true, false] {
        let (mut world, proxy) = scaled_down_with_idle_node(934);
        world.stop_agent(proxy);
        if changes_leader {
            world.crash_leader();
        }
        world.run_for(Duration::from_secs(8));
        assert_eq!(container_count(&world), 3, "changes_leader: {changes_leader}");
        world.restart_agent(proxy);
        world.run_for(Duration::from_secs(5));
        assert_eq!(container_count(&world), 3, "changes_leader: {changes_leader}");
        finish_requests(&mut world, proxy);
        assert_eq!(container_count(&world), 2, "changes_leader: {changes_leader}");
    }
}

#[test]
fn a_drain_does_not_wait_for_an_unreachable_host() {
    let (mut world, proxy) = scaled_down_with_idle_node(935);
    world.power_off(proxy);
    world.run_for(Duration::from_secs(5));
    assert_eq!(container_count(&world), 2);
}

#[test]
fn a_drain_waits_for_a_proxy_that_is_slow_to_apply_the_table() {
    let (mut world, spec) = (TestWorld::with_agents(936, 1, 3), specs::routed("web", 3, "/"));
    world.create(&spec);
    world.run_until("the proxy has three backends", |world| world.agents[0].backends().len() == 3);
    world.agents[0].withholds_acks = true;
    world.update(specs::with_replicas(&spec, 2));
    world.run_for(Duration::from_secs(10));
    assert_eq!(container_count(&world), 3);
    world.agents[0].withholds_acks = false;
    finish_requests(&mut world, 0);
    assert_eq!(container_count(&world), 2);
}

#[test]
fn a_request_delays_the_stop_of_a_task_by_at_most_thirty_seconds() {
    let mut world = scaled_down(931);
    world.run_for(Duration::from_secs(29));
    assert_eq!(container_count(&world), 3);
    world.run_for(Duration::from_secs(2));
    assert_eq!(container_count(&world), 2);
}

#[test]
fn a_duplicate_route_is_rejected() {
    let mut world = TestWorld::with_agents(932, 1, 1);
    world.create(&specs::routed("api", 1, "/api"));
    let error =
        world.try_create(&specs::routed("other", 1, "/api")).expect_err("the route exists").to_string();
    assert!(error.starts_with("route shop.example.com/api is already in use by service \"api\""), "{error}");
    world.create(&specs::routed("other", 1, "/other"));
}

#[test]
fn only_services_of_one_stack_share_a_host() {
    let mut world = TestWorld::with_agents(933, 1, 1);
    let (web, api) = (specs::routed("shop_web", 1, "/"), specs::routed("shop_api", 1, "/api"));
    stacks::deploy_and_wait(&mut world, &specs::stack("shop", &[&web, &api]));
    let blog = specs::stack("blog", &[&specs::routed("blog_web", 1, "/blog")]);
    let error = world.command(deploy_request(&blog)).expect_err("the host belongs to another stack");
    let cause = error.source().expect("the error has a cause").to_string();
    assert!(cause.starts_with("host shop.example.com is already in use by service \"shop_"), "{cause}");
}

#[test]
fn a_route_to_an_encrypted_network_causes_one_warning() {
    for encrypted in [true, false] {
        let mut world = TestWorld::with_agents(937, 1, 1);
        let mut web = specs::routed("shop_web", 1, "/");
        web.task.container.networks = [("shop_net".to_owned(), [].into())].into();
        let mut shop = specs::stack("shop", &[&web]);
        shop.networks =
            vec![NetworkSpec { name: "shop_net".to_owned(), encrypted, ..NetworkSpec::default() }];
        let mut warnings = || world.command(deploy_request(&shop)).expect("the stack is valid").warnings;
        assert_eq!(warnings().join("").contains("shop_web cross nodes unencrypted"), encrypted);
        assert_eq!(warnings(), [""; 0]);
        world.join(1);
        world.run_for(std::time::Duration::from_secs(5));
        assert_eq!(
            crate::overview::overview(&mut world).notices.iter().any(|it| it.id == "unencrypted routes"),
            encrypted
        );
    }
}
