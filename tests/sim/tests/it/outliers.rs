//! What the managers do with ejected tasks, failing health checks, hung sites and releases that fail their requests.

use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::CreateNetwork;
use swarm_manager_core::interface::TaskMemory;
use swarm_model::{
    AgentMessage, CanaryPolicy, FailingCheck, FailureAction, NetworkSpec, PortMode, PortSpec, ServiceSpec,
    StackState, Task, TaskStatus, UpdateOrder, UpdateState,
};
use swarm_sim::script::{Clients, TestWorld, specs};

use crate::canaries::running_tags;
use crate::overview::overview;
use crate::stacks;

fn web(replicas: u32) -> ServiceSpec {
    let mut spec = specs::routed("web", replicas, "/");
    let target = spec.routes[0].port;
    spec.ports = [0, 1]
        .map(|it| PortSpec { target: target + it, ..specs::port(Some(9000 + it), PortMode::Ingress) })
        .into();
    spec.task.container.networks = [("back".to_owned(), [].into())].into();
    spec
}

fn serving(spec: &ServiceSpec, managers: usize) -> (TestWorld, Vec<Arc<Task>>) {
    let mut world = TestWorld::with_agents(1, managers, 3);
    world
        .command(CreateNetwork(NetworkSpec { name: "back".to_owned(), ..NetworkSpec::default() }))
        .expect("the network is new");
    world.run_service(spec, spec.mode.slot_count().expect("the service is replicated") as usize);
    Clients::default().run_for(&mut world, 3);
    let tasks = world.running("web").into_iter().map(|it| it.task).collect();
    (world, tasks)
}

/// Counts the backends of the route, of its port and the other port when published, and of both at the virtual IP.
fn backend_counts(world: &TestWorld) -> [usize; 5] {
    let agent = world.agents.iter().find(|it| !it.networks.is_empty()).expect("a task runs");
    let (route, backends) = &agent.routes.values().next().expect("the table has the service").routes[0];
    let published: Vec<_> = agent.mesh.values().map(Vec::len).collect();
    let row = agent
        .networks
        .values()
        .next()
        .expect("the table has the service")
        .services
        .values()
        .next()
        .expect("the table has the service");
    let at_vip = |port| {
        row.backends.iter().filter(|it| !row.avoided_ports.contains(&SocketAddrV4::new(**it, port))).count()
    };
    [backends.len(), published[0], published[1], at_vip(route.port), at_vip(route.port + 1)]
}

#[test]
fn an_ejection_is_a_notice_and_affects_only_its_port_and_a_minority_of_the_tasks() {
    let (mut world, tasks) = serving(&web(3), 3);
    let mut clients =
        Clients { ejected: tasks.iter().filter_map(|it| it.address).collect(), ..Clients::default() };
    for _ in 0..2 {
        clients.run_for(&mut world, 8);
        assert_eq!(backend_counts(&world), [3, 2, 3, 2, 3]);
        let status = overview(&mut world);
        assert_eq!((status.problems.len(), status.announced_notices.len()), (0, 1));
        assert!(status.announced_notices[0].cause.contains("7 of 8 requests"));
        assert_eq!(
            world.running("web").iter().filter(|it| it.status.message.starts_with("ejected: 7 of 8")).count(),
            1
        );
        world.change_leader();
    }
    clients.run_for(&mut world, 8);
    Clients::default().run_for(&mut world, 6);
    assert_eq!((backend_counts(&world), overview(&mut world).announced_notices.len()), ([3; 5], 0));
}

#[test]
fn a_failing_check_stops_connections_to_its_port_unless_nearly_all_tasks_fail_it() {
    let (mut world, tasks) = serving(&web(4), 1);
    let port = web(4).routes[0].port;
    for (count, failing_check, expected) in [
        (1, Some(FailingCheck::Port(port)), [3, 3, 4, 3, 4]),
        (2, Some(FailingCheck::Port(port + 1)), [4, 4, 2, 4, 2]),
        (2, Some(FailingCheck::AllPorts), [2; 5]),
        (2, None, [4; 5]),
        (3, Some(FailingCheck::AllPorts), [4; 5]),
        (3, Some(FailingCheck::Port(port)), [4; 5]),
        (4, Some(FailingCheck::Port(port)), [4; 5]),
    ] {
        for task in &tasks[..count] {
            let status =
                TaskStatus { failing_check, at: world.now(), ..world.running("web").remove(0).status };
            world.send_from_agent(
                world.host_of(task.node.unwrap()),
                AgentMessage::Statuses(vec![(task.id, status)]),
            );
        }
        world.run_for(Duration::from_secs(1));
        assert_eq!(backend_counts(&world), expected, "{count} with {failing_check:?}");
    }
}

#[test]
fn an_outlier_is_replaced_only_with_the_option_without_data_and_with_backoff() {
    for (has_option, has_volume, errors_per_mille, order, expected) in [
        (true, false, 0, None, 3),
        (false, false, 0, None, 0),
        (true, true, 0, None, 0),
        (true, false, 500, None, 0),
        (true, false, 0, Some(UpdateOrder::StopFirst), 0),
    ] {
        let mut spec =
            ServiceSpec { replace_outliers: has_option.then_some(Duration::from_secs(10)), ..web(3) };
        spec.update.order = order;
        let (mut world, _) = serving(&spec, 1);
        world.delay_starts(Duration::from_secs(2));
        // The replacements are due after 10, 30, 70 and 150 s.
        for _ in 0..120 {
            (0..world.agents.len()).for_each(|host| {
                world.report_memory(host, 0, |_| TaskMemory { bytes: 1, has_anonymous_volumes: has_volume })
            });
            let running = world.running("web");
            assert!(running.len() >= 3);
            let ejected =
                running.iter().filter(|it| it.task.slot == 1).filter_map(|it| it.task.address).collect();
            Clients { ejected, errors_per_mille, ..Clients::default() }.run_for(&mut world, 1);
        }
        assert_eq!(
            world.tasks("web").len() - 3,
            expected,
            "{has_option} {has_volume} {errors_per_mille} {order:?}"
        );
    }
}

#[test]
fn a_site_that_answers_nobody_is_a_problem_but_long_polls_are_not() {
    let (mut world, _) = serving(&web(1), 1);
    let mut unanswered = Clients { hung_revision: Some(1), ..Clients::default() };
    unanswered.run_for(&mut world, 5);
    world.run_for(Duration::from_secs(45));
    assert_eq!(overview(&mut world).problems, []);
    Clients::default().run_for(&mut world, 1);
    unanswered.run_for(&mut world, 20);
    assert_eq!(overview(&mut world).problems[0].state, "route failing");
    Clients::default().run_for(&mut world, 2);
    assert_eq!(overview(&mut world).problems, []);
}

fn bad_release(kind: usize) -> Clients {
    Clients {
        broken_revision: Some(2),
        hung_revision: (kind == 1).then_some(2),
        retries: kind == 2,
        ..Clients::default()
    }
}

fn finish_update(world: &mut TestWorld, clients: &mut Clients) -> UpdateState {
    clients.run_until(world, "the update ends", |it| {
        !matches!(it.update_state("web"), Some(UpdateState::Updating | UpdateState::RollbackStarted))
    });
    world.update_state("web").expect("the service has an update")
}

#[test]
fn a_release_that_fails_its_requests_fails_by_its_failure_action() {
    for (replicas, action, state, tags) in [
        (3, FailureAction::Rollback, UpdateState::RollbackCompleted, "1 1 1"),
        (1, FailureAction::Rollback, UpdateState::RollbackCompleted, "1"),
        (3, FailureAction::Pause, UpdateState::Paused, "1 1 2"),
        (1, FailureAction::Pause, UpdateState::Paused, "1 2"),
        (3, FailureAction::Continue, UpdateState::Completed, "2 2 2"),
    ] {
        for kind in 0..3 {
            let mut spec = web(replicas);
            (spec.update.failure_action, spec.update.monitor) = (action, Duration::from_secs(5));
            let ((mut world, before), mut clients) = (serving(&spec, 3), bad_release(kind));
            world.update(specs::with_image(&spec, "2"));
            assert_eq!(finish_update(&mut world, &mut clients), state, "{replicas} {action:?} {kind}");
            world.change_leader();
            world.run_for(Duration::from_secs(10));
            clients.run_for(&mut world, 5);
            assert_eq!((world.update_state("web"), &*running_tags(&mut world, "web")), (Some(state), tags));
            if tags.starts_with("1 1") {
                assert_eq!(before.iter().filter(|it| world.running_ids("web").contains(&it.id)).count(), 2);
                assert_eq!(backend_counts(&world), [tags.matches('1').count(); 5]);
            }
        }
    }
}

#[test]
fn a_warm_up_a_shared_fault_a_minority_of_failures_and_a_maintenance_page_fail_no_update() {
    for (ignores_requests, warm_up_seconds, mut clients) in [
        (false, 7, Clients::default()),
        (false, 2, Clients { only_revision: Some(1), ..Clients::default() }),
        (false, 0, Clients { broken_revision: Some(2), opens_streams: true, ..Clients::default() }),
        (false, 0, Clients { errors_per_mille: 1_000, ..Clients::default() }),
        (false, 0, Clients { failing_revision: Some(2), ..Clients::default() }),
        (true, 0, bad_release(0)),
    ] {
        let mut spec = web(3);
        let (mut world, _) = serving(&spec, 1);
        (spec.readiness.ignores_requests, spec.update.monitor) = (ignores_requests, Duration::from_secs(5));
        world.update(specs::with_image(&spec, "2"));
        bad_release(0).run_for(&mut world, warm_up_seconds);
        assert_eq!(finish_update(&mut world, &mut clients), UpdateState::Completed, "{clients:?}");
    }
}

#[test]
fn a_failing_release_with_data_is_paused_with_its_stack_and_completes_when_it_recovers() {
    let (mut world, mut spec) = (TestWorld::with_agents(1, 1, 1), specs::routed("shop_web", 1, "/"));
    (spec.task.container.mounts, spec.update.monitor) =
        (vec![specs::volume_mount("shop_data", "/data")], Duration::from_secs(5));
    stacks::deploy_and_wait(&mut world, &specs::stack("shop", &[&spec]));
    Clients::default().run_for(&mut world, 3);
    stacks::deploy(&mut world, &specs::stack("shop", &[&specs::with_image(&spec, "2")]));
    bad_release(0).run_for(&mut world, 40);
    assert_eq!(
        (world.update_state("shop_web"), &*running_tags(&mut world, "shop_web")),
        (Some(UpdateState::Paused), "2")
    );
    Clients::default().run_for(&mut world, 3);
    stacks::wait_for(&mut world, StackState::Done);
}

#[test]
fn an_update_of_a_visited_site_waits_a_limited_time_for_requests_to_its_first_task() {
    let mut spec = web(3);
    spec.update.monitor = Duration::from_secs(5);
    let ((mut world, _), mut clients) =
        (serving(&spec, 1), Clients { only_revision: Some(1), ..Clients::default() });
    world.update(specs::with_image(&spec, "2"));
    for tags in ["1 1 2", "2 2 2"] {
        clients.run_for(&mut world, 15);
        assert_eq!(running_tags(&mut world, "web"), tags);
    }
}

#[test]
fn retries_do_not_hide_a_bad_canary() {
    let canary = CanaryPolicy { steps: vec![50], interval: Duration::from_secs(10), is_manual: false };
    let spec = ServiceSpec { canary: Some(canary), ..web(4) };
    let (mut world, _) = serving(&spec, 1);
    world.update(specs::with_image(&spec, "2"));
    let mut clients = Clients { failing_revision: Some(2), retries: true, ..Clients::default() };
    assert_eq!(finish_update(&mut world, &mut clients), UpdateState::RollbackCompleted);
}

#[test]
fn a_new_leader_and_an_earlier_bad_release_do_not_let_a_bad_release_pass() {
    let mut spec = web(1);
    spec.update.monitor = Duration::from_secs(5);
    for changes_leader in [true, false] {
        let (mut world, _) = serving(&spec, 3);
        for revision in [2, 4].into_iter().take(if changes_leader { 1 } else { 2 }) {
            let mut clients =
                Clients { only_revision: Some(revision), errors_per_mille: 1_000, ..Clients::default() };
            world.update(specs::with_image(&spec, &revision.to_string()));
            clients.run_for(&mut world, 8);
            if changes_leader {
                world.change_leader();
                world.run_for(Duration::from_secs(2));
            }
            assert_eq!(finish_update(&mut world, &mut clients), UpdateState::RollbackCompleted);
        }
    }
}

#[test]
fn the_tasks_of_a_failed_release_get_traffic_again_only_if_their_requests_are_ignored() {
    let mut spec = web(3);
    (spec.update.failure_action, spec.update.monitor) = (FailureAction::Pause, Duration::from_secs(5));
    let mut ignoring = spec.clone();
    ignoring.readiness.ignores_requests = true;
    for (next, backends) in
        [(Some(specs::with_image(&spec, "3")), 2), (None, 2), (Some(specs::with_image(&ignoring, "2")), 3)]
    {
        let ((mut world, _), mut clients) = (serving(&spec, 1), bad_release(0));
        world.update(specs::with_image(&spec, "2"));
        assert_eq!(finish_update(&mut world, &mut clients), UpdateState::Paused);
        world.delay_starts(Duration::from_secs(10));
        match next {
            Some(next) => world.update(next),
            None => world.roll_back("web", None).unwrap(),
        };
        clients.run_for(&mut world, 3);
        assert_eq!(backend_counts(&world), [backends; 5]);
        assert_ne!(finish_update(&mut world, &mut clients), UpdateState::Paused);
        assert_eq!(backend_counts(&world), [3; 5]);
    }
}

#[test]
fn failed_requests_do_not_roll_back_another_service_that_may_be_migrating_its_data() {
    let (mut world, mut web) = (TestWorld::with_agents(1, 1, 1), specs::routed("shop_web", 2, "/"));
    let db = specs::with_volumes("shop_db", 1, &["shop_data"]);
    web.update.monitor = Duration::from_secs(5);
    stacks::deploy_and_wait(&mut world, &specs::stack("shop", &[&web, &db]));
    stacks::deploy(
        &mut world,
        &specs::stack("shop", &[&specs::with_image(&web, "2"), &specs::with_image(&db, "2")]),
    );
    bad_release(0).run_for(&mut world, 30);
    stacks::wait_for(&mut world, StackState::Failed);
    assert_eq!(["shop_web", "shop_db"].map(|name| running_tags(&mut world, name)), ["1 1", "2"]);
}

#[test]
fn a_scale_down_and_an_update_remove_the_ejected_replicas_first() {
    let mut spec = web(5);
    spec.update.delay = Duration::from_secs(3);
    for next in [specs::with_replicas(&spec, 3), specs::with_image(&spec, "2")] {
        let (mut world, tasks) = serving(&spec, 1);
        let (bad, good): (Vec<_>, Vec<_>) = tasks.iter().partition(|it| [2, 3].contains(&it.slot));
        let mut clients =
            Clients { ejected: bad.iter().filter_map(|it| it.address).collect(), ..Clients::default() };
        clients.run_for(&mut world, 3);
        assert_eq!(backend_counts(&world), [5, 3, 5, 3, 5]);
        world.update(next);
        clients.run_until(&mut world, "both are gone", |world| {
            bad.iter().all(|it| !world.running_ids("web").contains(&it.id))
        });
        assert!(good.iter().all(|it| world.running_ids("web").contains(&it.id)));
    }
}
