//! Tests the overview for operators, from the cluster state to the final text.

mod data;

use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::{ClusterOverview, Explain, GetOverview, Problem};
use swarm_model::{
    Actor, AgentMessage, Availability, CertificateReport, DependencyCondition, FailureAction, HostPort,
    Limits, OperatorRole, PortMode, Principal, Protocol, Resources, RestartCondition, RestartPolicy,
    ServiceSpec, ShutdownNotice, UpdateOrder,
};
use swarm_sim::script::TestWorld;
use swarm_sim::script::specs::{self, database};

use crate::shutdown_notices::may_shut_down;

pub fn overview(world: &mut TestWorld) -> Arc<ClusterOverview> {
    world.query(GetOverview::default()).expect("it is answered").expect("it is new").overview
}

fn format_problem(problem: &Problem) -> String {
    let others: String = problem.affected.iter().map(|other| format!(" + {}", other.name)).collect();
    let mark = if problem.is_warning { "soon " } else { "" };
    let mut text = format!("{mark}{}{others}: {}\n{}", problem.subject.name, problem.state, problem.cause);
    if !problem.preceding_change.is_empty() {
        text.push_str(&format!("\n{}", problem.preceding_change));
    }
    for remedy in &problem.remedies {
        let host = if remedy.host.is_empty() { String::new() } else { format!("{}: ", remedy.host) };
        text.push_str(&format!("\n$ {host}{}", remedy.command));
        if !remedy.caution.is_empty() {
            text.push_str(&format!(" # {}", remedy.caution));
        }
    }
    text
}

pub fn check(world: &mut TestWorld, verdict: &str, problems: &[&str]) {
    let overview = overview(world);
    let found: Vec<String> = overview.problems.iter().map(format_problem).collect();
    assert_eq!(found.join("\n\n"), problems.join("\n\n"), "{} {}", overview.headline, overview.detail);
    assert_eq!(format!("{}. {}", overview.headline, overview.detail), verdict);
}

/// Returns the agent index and the ID of one running task of the service.
fn first_task(world: &mut TestWorld, service: &str) -> (usize, swarm_model::TaskId) {
    let task = world.running(service).remove(0).task;
    (world.host_of(task.node.expect("the task has a node")), task.id)
}

fn memory(gib: u64) -> Resources {
    Resources { memory_bytes: gib << 30, ..Resources::default() }
}

/// Returns a service whose restart delay is so long that no restart interferes with the test.
fn slow_restarting(name: &str, replicas: u32) -> ServiceSpec {
    let mut spec = specs::service(name, replicas);
    spec.task.restart = RestartPolicy { delay: Duration::from_secs(20), ..RestartPolicy::default() };
    spec
}

#[test]
fn slots_that_a_scale_down_keeps_count_whatever_their_numbers_are() {
    let mut world = TestWorld::with_agents(1, 1, 3);
    world.run_service(&specs::service("web", 3), 3);
    // Slot 1 moves to the node of slot 2, so the scale-down removes slot 2.
    for (slot, availability) in [(3, Availability::Pause), (1, Availability::Drain)] {
        let task = world.running("web").into_iter().find(|view| view.task.slot == slot).unwrap().task;
        world.set_availability(task.node.unwrap(), availability);
    }
    world.run_for(Duration::from_secs(30));
    world.update(specs::service("web", 2).into());
    world.run_for(Duration::from_secs(120));
    let overview = overview(&mut world);
    assert_eq!(overview.problems, []);
    let summary = &overview.services[0].summary;
    let slots: Vec<u32> = summary.slots.iter().map(|(slot, _)| *slot).collect();
    assert_eq!((summary.running, summary.desired, slots), (2, 2, vec![1, 3]));
}

#[test]
fn nothing_is_wrong_with_a_new_cluster_and_a_service_that_starts() {
    let mut world = TestWorld::with_agents(1, 1, 3);
    check(&mut world, "All is well. No services yet. All 3 nodes are ready.", &[]);
    world.run_service(&specs::service("web", 3), 3);
    check(&mut world, "All is well. One service is running normally. All 3 nodes are ready.", &[]);
}

#[test]
fn a_failed_one_off_container_of_compose_is_no_problem() {
    for is_one_off in [true, false] {
        let mut world = TestWorld::with_agents(2, 1, 1);
        let mut spec = specs::service("migrate", 1);
        spec.task.restart.condition = swarm_model::RestartCondition::None;
        spec.task
            .container
            .labels
            .extend(is_one_off.then(|| ("com.docker.compose.oneoff".to_owned(), "True".to_owned())));
        world.run_service(&spec, 1);
        world.exit_first_task("migrate", 4);
        world.run_for(Duration::from_secs(60));
        assert_eq!(overview(&mut world).problems.is_empty(), is_one_off);
    }
}

#[test]
fn oom_kill_suggests_more_memory_or_a_rollback() {
    let mut world = TestWorld::with_agents(2, 1, 3);
    let mut spec = slow_restarting("web", 2);
    spec.task.limits = Limits { memory_bytes: Some(2 << 30), ..Limits::default() };
    world.run_service(&spec, 2);
    let (agent, task) = first_task(&mut world, "web");
    world.agents[agent].run_out_of_memory(task);
    world.run_for(Duration::from_secs(1));
    let by = |name: &str| Principal::Operator(Actor { name: name.to_owned(), role: OperatorRole::Admin });
    check(
        &mut world,
        "One service needs attention. All 3 nodes are ready.",
        &[
            "web: 1 of 2 run\nweb.1 was killed: out of memory (limit 2 GiB)\n$ swarmctl service update --limit-memory 3G web",
        ],
    );
    world.caller = by("ops-2");
    world.update(specs::with_image(&spec, "2"));
    world.run_until("it is updated", |world| {
        world.service("web").service.update.as_ref().is_some_and(|it| it.completed_at.is_some())
    });
    world.run_for(Duration::from_secs(360));
    let (agent, task) = first_task(&mut world, "web");
    world.agents[agent].run_out_of_memory(task);
    world.run_for(Duration::from_secs(1));
    check(
        &mut world,
        "One service needs attention. All 3 nodes are ready.",
        &["web: 1 of 2 run\nweb.1 was killed: out of memory (limit 2 GiB)\n\
           ops-2 changed the image 1 → 2 six minutes earlier\n\
           $ swarmctl service rollback web\n$ swarmctl service update --limit-memory 3G web"],
    );
}

#[test]
fn unschedulable_service_gets_a_command_that_makes_it_fit() {
    let mut world = TestWorld::with_agents(3, 1, 3);
    let mut spec = specs::service("db", 2);
    spec.task.reservations = memory(9);
    world.create(&spec);
    world.run_for(Duration::from_secs(1));
    check(
        &mut world,
        "One service needs attention. All 3 nodes are ready.",
        &[
            "db: 0 of 2 run\ndb.1 and db.2 are not running: no suitable node: 3 short of memory (closest host-0: 8 GiB unreserved, 9 GiB needed)\n\
           $ swarmctl service update --reserve-memory 8G db",
        ],
    );
}

#[test]
fn published_port_used_by_a_host_process_is_a_warning_until_it_is_released() {
    let mut world = TestWorld::with_agents(4, 1, 2);
    let mut spec = specs::service("web", 1);
    spec.ports.push(specs::port(Some(22), PortMode::Ingress));
    world.run_service(&spec, 1);
    let port = HostPort { protocol: Protocol::Tcp, published: 22 };
    world.send_from_agent(1, AgentMessage::HostListeners([(port, "sshd".to_owned())].into()));
    world.run_for(Duration::from_secs(10));
    check(
        &mut world,
        "One service will soon need attention. One service is running normally. All 2 nodes are ready.",
        &[
            "soon web: shares a port\npublished port 22/tcp is also used by sshd on host-1; if that program bound the port \
           first, it receives that node's traffic instead of the service. Stop the program, or publish another port",
        ],
    );
    world.send_from_agent(1, AgentMessage::HostListeners([].into()));
    world.run_for(Duration::from_secs(10));
    check(&mut world, "All is well. One service is running normally. All 2 nodes are ready.", &[]);
}

#[test]
fn missing_image_and_its_waiting_dependant_are_one_problem() {
    let mut world = TestWorld::with_agents(5, 1, 1);
    world.agents[0].prepare_error =
        Some("image web:1: web:1 does not exist in the registry docker.io: check its name and tag");
    world.create(&specs::service("db", 1));
    let mut spec = specs::service("web", 1);
    spec.depends_on.insert("db".to_owned(), specs::dependency(DependencyCondition::Healthy));
    world.create(&spec);
    world.run_for(Duration::from_secs(2));
    check(
        &mut world,
        "One service needs attention. The node is ready.",
        &[
            "db + web: 0 of 1 run\ndb.1 cannot start: image web:1: web:1 does not exist in the registry docker.io: check its name and tag\n\
           $ swarmctl explain service db",
        ],
    );
}

#[test]
fn paused_update_and_crash_loop_are_reported() {
    let mut world = TestWorld::with_agents(6, 1, 2);
    let mut spec = specs::service("web", 2);
    spec.update.failure_action = FailureAction::Pause;
    spec.update.order = Some(UpdateOrder::StartFirst);
    world.run_service(&spec, 2);
    world.agents.iter_mut().for_each(|agent| agent.start_error = Some("no such file"));
    world.update(specs::with_image(&spec, "2"));
    world.run_for(Duration::from_secs(5));
    let paused = "web: update paused\nthe update is paused: slot 1: exit code 1: no such file (1 of 2 replicas failed)\n\
                  the cluster changed the image 1 → 2 one second earlier\n\
                  $ swarmctl service rollback web\n$ swarmctl service update --force web # retries the failed version";
    check(&mut world, "One service needs attention. All 2 nodes are ready.", &[paused]);
    let mut spec = specs::service("api", 1);
    spec.task.restart.condition = RestartCondition::Any;
    world.create(&spec);
    world.run_for(Duration::from_secs(5));
    let fails = "api: 0 of 1 run\napi.1 failed repeatedly: no such file\n$ swarmctl explain service api";
    check(&mut world, "Two services need attention. All 2 nodes are ready.", &[paused, fails]);
}

/// A task that restarted twice and then keeps running must not be reported as down for ten minutes.
#[test]
fn restarted_task_is_stable_once_it_outlasts_the_failed_runs() {
    let mut world = TestWorld::with_agents(8, 1, 1);
    world.run_service(&specs::service("worker", 1), 1);
    world.run_for(Duration::from_secs(300));
    for _ in 0..2 {
        let task = world.exit_first_task("worker", 1).id;
        world.run_until("another one runs", |world| {
            world.running("worker").iter().any(|view| view.task.id != task)
        });
    }
    let problems = overview(&mut world).problems.clone();
    assert!(
        problems[0].cause.ends_with("; restarted, but not yet running long enough to count as stable"),
        "{problems:?}"
    );
    assert_eq!(problems[0].state, "not stable");
    assert_eq!(overview(&mut world).services[0].summary.running, 1);
    world.run_for(Duration::from_secs(11));
    check(&mut world, "All is well. One service is running normally. The node is ready.", &[]);
}

#[test]
fn upcoming_failures_are_reported_as_warnings() {
    let mut world = TestWorld::with_agents(7, 2, 3);
    let now = world.now();
    world.agents[2].certificate = CertificateReport {
        valid_from: now - Duration::from_secs(90 * 86_400),
        valid_until: now + Duration::from_secs(4 * 86_400 + 60),
        ..CertificateReport::default()
    };
    world.restart_agent(2);
    world.run_for(Duration::from_secs(5));
    check(
        &mut world,
        "One node and the cluster will soon need attention. No services yet. All 3 nodes are ready, all 2 managers are reachable.",
        &[
            "soon the cluster: two managers\nif either manager fails, the cluster loses quorum and accepts no changes; add a third manager\n\
             $ swarmctl node promote host-2",
            "soon host-2: certificate ends\nthe node's certificate expires in four days and has not been renewed\n\
             $ host-2: swarmctl cluster renew",
        ],
    );
}

#[test]
fn unchanged_overview_is_not_resent_and_explain_covers_one_object() {
    let mut world = TestWorld::with_agents(8, 1, 2);
    world.run_service(&specs::service("web", 2), 2);
    world.run_for(Duration::from_secs(1));
    let first = world.query(GetOverview::default()).unwrap().expect("it is new");
    let known = GetOverview { known_version: Some(first.changed_at), service: Some("web".to_owned()) };
    assert_eq!(world.query(known.clone()).unwrap(), None);
    world.run_for(Duration::from_secs(60));
    let after = world
        .query(GetOverview { known_version: None, ..known })
        .unwrap()
        .expect("it was forgotten meanwhile");
    assert_eq!((&after.overview, after.tasks_by_node.len()), (&first.overview, 2));

    let explain = |object: &str| Explain { object: object.to_owned(), kind: None };
    let explanation = world.query(explain("web.2")).unwrap();
    assert_eq!(
        (explanation.subject.name.as_str(), explanation.state.as_str(), explanation.tasks.len()),
        ("web.2", "running", 1)
    );
    assert_eq!(world.query(explain("host-1")).unwrap().tasks.len(), 1);
    let unknown = world.query(explain("wbe")).unwrap_err();
    assert_eq!(unknown.to_string(), "service, task, node or stack \"wbe\" not found; did you mean web?");
}

#[test]
fn follower_that_sends_but_receives_nothing_counts_as_unreachable() {
    let mut world = TestWorld::with_agents(9, 3, 3);
    let follower = (world.leader().unwrap() + 1) % 3;
    world.drop_inbound(follower);
    world.run_for(Duration::from_secs(2));
    // The follower requests votes about once a second.
    for _ in 0..50 {
        world.run_for(Duration::from_millis(100));
        let overview = overview(&mut world);
        assert!(overview.detail.ends_with("2 of 3 managers are reachable."), "{}", overview.detail);
        assert_eq!(overview.problems[0].subject.name, format!("host-{follower}"));
    }
    world.repair_network();
    world.run_for(Duration::from_secs(1));
    let summary = "All is well. No services yet. All 3 nodes are ready, all 3 managers are reachable.";
    check(&mut world, summary, &[]);
}

/// Returns a cluster of three nodes with a database on host-2.
fn database_on_worker() -> TestWorld {
    let mut world = TestWorld::with_agents(10, 1, 3);
    let mut spec = database();
    spec.task.placement.constraints.push(specs::constraint("node.hostname==host-2"));
    world.run_service(&spec, 1);
    world
}

#[test]
fn tasks_of_an_unresponsive_agent_have_an_unknown_state() {
    let mut world = database_on_worker();
    world.stop_agent(2);
    // Check both before and after the node is marked down.
    for (wait, state) in [(3, "silent"), (60, "down")] {
        world.run_for(Duration::from_secs(wait));
        let overview = overview(&mut world);
        let [problem] = &overview.problems[..] else { panic!("{overview:?}") };
        assert!(format_problem(problem).starts_with(&format!("host-2 + db: {state}")), "{problem:?}");
        assert!(problem.cause.ends_with("the state of db.1 is unknown"), "{problem:?}");
        assert!(!overview.detail.contains("running normally"), "{}", overview.detail);
        let explanation = world.query(Explain { object: "db".to_owned(), kind: None }).unwrap();
        assert_eq!(explanation.state, "state unknown, 1 of 1 last reported running");
    }
    world.restart_agent(2);
    world.run_for(Duration::from_secs(2));
    check(&mut world, "All is well. One service is running normally. All 3 nodes are ready.", &[]);
}

#[test]
fn an_announced_restart_is_a_problem_only_after_ten_seconds() {
    let mut world = database_on_worker();
    let well = "All is well. One service is running normally. All 3 nodes are ready.";
    world.notify_shutdown(2, Some(ShutdownNotice::Restart));
    world.run_until("it is noted", |world| may_shut_down(world, 2));
    world.stop_agent(2);
    for _ in 0..9 {
        world.run_for(Duration::from_secs(1));
        check(&mut world, well, &[]);
    }
    world.run_for(Duration::from_secs(2));
    check(
        &mut world,
        "One node needs attention. 2 of 3 nodes are ready.",
        &["host-2 + db: silent\nswarmd stopped and has not started again; the state of db.1 is unknown\n\
           $ host-2: systemctl restart swarmd"],
    );
    assert_eq!(overview(&mut world).activities, []);
    world.agents[2].shutdown_notice = None;
    world.restart_agent(2);
    world.run_for(Duration::from_secs(2));
    check(&mut world, well, &[]);
}

#[test]
fn a_task_that_serves_again_after_long_runs_is_no_problem_but_is_listed() {
    let mut world = TestWorld::with_agents(11, 1, 1);
    world.run_service(&specs::service("db", 1), 1);
    for _ in 0..2 {
        world.run_for(Duration::from_secs(60));
        let task = world.exit_first_task("db", 1).id;
        world.run_until("another one runs", |world| world.running("db").iter().any(|it| it.task.id != task));
    }
    world.run_for(Duration::from_secs(11));
    let shown = overview(&mut world);
    assert_eq!((shown.problems.len(), shown.services[0].summary.running), (0, 1));
    assert_eq!(shown.activities[0].description, "is running again after repeated failures");
    world.run_for(Duration::from_secs(120));
    check(&mut world, "All is well. One service is running normally. The node is ready.", &[]);
}
