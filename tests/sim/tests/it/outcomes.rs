//! Tests that the overview rates services, routes and certificates by their effect on clients, regardless of the cause.

use std::sync::Arc;
use std::time::Duration;

use swarm_manager_core::api::RecordCertificate;
use swarm_model::{
    Actor, AgentMessage, Autoscale, CertificateSource, DependencyCondition, FailureAction, HostCertificate,
    IssuedCertificate, ObjectKind, OperatorRole, PortMode, Principal, RequestStats, RestartCondition,
    RouteTls, RouteTraffic, Secret, ServiceSpec, StackState, UpdateOrder,
};
use swarm_sim::script::{Clients, TestWorld, specs};

use crate::overview::overview;
use crate::stacks;

const NO_PROBLEMS: [&str; 0] = [];
const WEB_DOWN: [&str; 1] = ["web: 0 of 1 run"];

/// Advances the time by `seconds` and returns the overview's problems.
fn problems_after(world: &mut TestWorld, seconds: u64) -> Vec<String> {
    world.run_for(Duration::from_secs(seconds));
    let describe = |it: &swarm_manager_core::api::Problem| {
        format!("{}{}: {}", if it.is_warning { "warning " } else { "" }, it.subject.name, it.state)
    };
    overview(world).problems.iter().map(describe).collect()
}

fn web() -> ServiceSpec {
    let mut spec = specs::service("web", 1);
    spec.update.order = Some(UpdateOrder::StopFirst);
    spec
}

fn running_cluster(spec: &ServiceSpec, managers: usize) -> TestWorld {
    let mut world = TestWorld::with_agents(940, managers, 3);
    world.run_service(spec, spec.mode.slot_count().expect("a replicated service") as usize);
    world.run_for(Duration::from_secs(30));
    world
}

#[test]
fn a_service_that_loses_its_last_ready_task_is_a_problem_under_every_leader() {
    type Cause = (&'static str, fn(&mut TestWorld));
    let causes: [Cause; 4] = [
        ("update", |world| drop(world.update(specs::with_image(&web(), "2")))),
        ("repeated updates", |world| {
            for tag in 2..12 {
                world.update(specs::with_image(&web(), &tag.to_string()));
                world.run_for(Duration::from_millis(300));
            }
        }),
        ("stopped by its agent", |world| {
            let task = world.running("web")[0].task.clone();
            world.agent_of(&task).abort_task(task.id, "");
        }),
        ("started after a stop", |world| {
            world.update(Arc::new(ServiceSpec { stopped: true, ..web() }));
            assert_eq!(problems_after(world, 30), NO_PROBLEMS);
            world.update(Arc::new(web()));
        }),
    ];
    for (cause, act) in causes {
        let mut world = running_cluster(&web(), 3);
        world.delay_starts(Duration::from_secs(90));
        act(&mut world);
        assert_eq!(problems_after(&mut world, 4), NO_PROBLEMS, "{cause}");
        assert_eq!(problems_after(&mut world, 7), WEB_DOWN, "{cause}");
        world.change_leader();
        assert_eq!(problems_after(&mut world, 4), WEB_DOWN, "{cause}");
        assert_eq!(problems_after(&mut world, 90), NO_PROBLEMS, "{cause}");
    }
}

#[test]
fn a_first_start_is_a_problem_only_after_its_deadline() {
    let mut world = TestWorld::with_agents(941, 3, 3);
    world.delay_starts(Duration::from_secs(700));
    world.create(&web());
    assert_eq!(problems_after(&mut world, 30), NO_PROBLEMS);
    world.change_leader();
    assert_eq!(problems_after(&mut world, 550), NO_PROBLEMS);
    assert_eq!(problems_after(&mut world, 30), WEB_DOWN);
    assert_eq!(problems_after(&mut world, 100), NO_PROBLEMS);
}

#[test]
fn an_exit_with_code_zero_is_a_problem_only_for_a_server() {
    let published = ServiceSpec { ports: vec![specs::port(Some(80), PortMode::Ingress)], ..web() };
    let table = [
        (published.clone(), false, &WEB_DOWN[..]),
        (specs::routed("web", 1, "/"), false, &WEB_DOWN),
        (web(), false, &NO_PROBLEMS),
        (published, true, &NO_PROBLEMS),
    ];
    for (mut spec, is_awaited, expected) in table {
        spec.task.restart.condition = RestartCondition::OnFailure;
        let mut world = running_cluster(&spec, 3);
        if is_awaited {
            let dependency = specs::dependency(DependencyCondition::Completed);
            let depends_on = [("web".to_owned(), dependency)].into();
            world.create(&ServiceSpec { depends_on, ..specs::service("next", 1) });
        }
        world.exit_first_task("web", 0);
        assert_eq!(problems_after(&mut world, 1), expected);
        world.change_leader();
        assert_eq!(problems_after(&mut world, 15), expected);
        world.delay_starts(Duration::from_secs(60));
        world.update(specs::with_image(&spec, "2"));
        let problems = problems_after(&mut world, 15);
        assert_eq!(problems, expected, "a one-shot service's next run is a first start");
        world.update(specs::with_replicas(&spec, 0));
        assert_eq!(problems_after(&mut world, 15), NO_PROBLEMS);
    }
}

#[test]
fn a_restart_that_waits_for_a_stopped_service_is_a_problem() {
    let mut world = running_cluster(&specs::service("db", 1), 1);
    let dependency = specs::dependency(DependencyCondition::Started);
    let spec = ServiceSpec { depends_on: [("db".to_owned(), dependency)].into(), ..web() };
    world.create(&spec);
    world.wait_running("web", 1);
    world.update(Arc::new(ServiceSpec { stopped: true, ..specs::service("db", 1) }));
    world.update(Arc::new(ServiceSpec { stopped: true, ..spec.clone() }));
    assert_eq!(problems_after(&mut world, 15), NO_PROBLEMS);
    world.update(Arc::new(spec));
    assert_eq!(problems_after(&mut world, 15), WEB_DOWN);
}

/// Reports one request per second that fails with status 502.
fn fail_requests(world: &mut TestWorld, seconds: u32, proxy_errors: u64) {
    let service = world.service("web").service;
    let route = &service.spec.routes[0];
    for _ in 0..seconds {
        let traffic = RouteTraffic {
            service: service.id,
            host: route.host.clone(),
            path: route.path.clone(),
            revision: service.revision,
            requests: RequestStats { responses: [0, 0, 0, 0, 1], proxy_errors, ..RequestStats::default() },
            concurrency_millis: 0,
            ejections: Vec::new(),
        };
        world.send_from_agent(0, AgentMessage::Traffic(vec![traffic]));
        // Poll the overview like a watching client, which keeps it cached.
        problems_after(world, 1);
    }
}

#[test]
fn a_route_is_a_problem_while_the_proxy_fails_its_requests() {
    let spec = specs::routed("web", 1, "/");
    let mut world = running_cluster(&spec, 3);
    fail_requests(&mut world, 15, 0);
    assert_eq!(problems_after(&mut world, 0), NO_PROBLEMS, "the application's errors do not count");
    assert_eq!(overview(&mut world).notices[0].state, "most requests fail");
    let recoveries: [&dyn Fn(&mut TestWorld); 4] = [
        &|world| Clients::default().run_for(world, 10),
        &|world| world.run_for(Duration::from_secs(60)),
        &|world| drop(world.update(specs::with_image(&spec, "2"))),
        &|world| drop(world.update(Arc::new(ServiceSpec { stopped: true, ..spec.clone() }))),
    ];
    for recover in recoveries {
        fail_requests(&mut world, 12, 1);
        assert_eq!(problems_after(&mut world, 0), ["web: route failing"]);
        world.change_leader();
        world.run_for(Duration::from_secs(2));
        fail_requests(&mut world, 2, 1);
        assert_eq!(problems_after(&mut world, 0), ["web: route failing"]);
        assert!(overview(&mut world).services[0].has_problem);
        recover(&mut world);
        assert_eq!(problems_after(&mut world, 3), NO_PROBLEMS);
    }
}

#[test]
fn a_certificate_is_a_problem_outside_its_validity_period() {
    let mut spec = specs::routed("web", 1, "/");
    spec.routes[0].tls = RouteTls::Auto;
    let mut world = running_cluster(&spec, 1);
    assert_eq!(problems_after(&mut world, 0), ["web: certificate pending"]);
    let issued = IssuedCertificate {
        source: CertificateSource::Local,
        chain: String::new(),
        key: Secret::new(String::new()),
        valid_from: world.now() + Duration::from_secs(60),
        valid_until: world.now() + Duration::from_secs(120),
    };
    let record =
        HostCertificate { host: spec.routes[0].host.clone(), issued: Some(issued), ..Default::default() };
    world.command(RecordCertificate::Put(Box::new(record))).unwrap();
    assert_eq!(problems_after(&mut world, 10), ["web: certificate not valid yet"]);
    assert!(overview(&mut world).services[0].has_problem);
    assert_eq!(problems_after(&mut world, 60), NO_PROBLEMS);
    assert_eq!(problems_after(&mut world, 60), ["web: certificate expired"]);
}

#[test]
fn an_autoscaler_at_its_maximum_is_a_warning_while_the_overload_lasts() {
    let policy = Autoscale {
        min: 1,
        max: 2,
        cpu_nanos: None,
        concurrency: Some(2),
        scale_down_after: Duration::from_secs(300),
    };
    let mut world =
        running_cluster(&ServiceSpec { autoscale: Some(policy), ..specs::routed("web", 2, "/") }, 1);
    for (in_flight, seconds, expected) in [
        (1, 20, &NO_PROBLEMS[..]),
        (100, 3, &NO_PROBLEMS),
        (1, 10, &NO_PROBLEMS),
        (7, 15, &["warning web: autoscaler at max"]),
        (1, 15, &NO_PROBLEMS),
    ] {
        Clients { in_flight, ..Clients::default() }.run_for(&mut world, seconds);
        assert_eq!(problems_after(&mut world, 0), expected, "{in_flight} requests for {seconds} s");
        assert_eq!(world.service("web").service.replicas(), 2);
    }
}

#[test]
fn each_automatic_rollback_is_listed_once_by_every_leader() {
    let mut world = TestWorld::with_agents(942, 3, 3);
    world.caller = Principal::Operator(Actor { name: "ops".to_owned(), role: OperatorRole::Admin });
    let spec = |name: &str| {
        let mut spec = specs::service(name, 1);
        spec.update.order = Some(UpdateOrder::StartFirst);
        spec.update.failure_action = FailureAction::Rollback;
        spec
    };
    stacks::deploy_and_wait(&mut world, &specs::stack("shop", &[&spec("shop_web")]));
    for name in ["api", "manual"] {
        world.run_service(&spec(name), 1);
    }
    world.update(specs::with_image(&spec("manual"), "2"));
    world.run_for(Duration::from_secs(5));
    world.roll_back("manual", None).unwrap();
    world.run_for(Duration::from_secs(10));
    world.agents.iter_mut().for_each(|agent| agent.start_error = Some("no such file"));
    stacks::deploy(&mut world, &specs::stack("shop", &[&specs::with_image(&spec("shop_web"), "2")]));
    stacks::wait_for(&mut world, StackState::RolledBack);
    world.update(specs::with_image(&spec("api"), "2"));
    assert_eq!(problems_after(&mut world, 15), NO_PROBLEMS);
    let listed = overview(&mut world).rollbacks.clone();
    let subjects: Vec<_> = listed.iter().map(|it| (it.subject.kind, it.subject.name.as_str())).collect();
    assert_eq!(subjects, [(ObjectKind::Service, "api"), (ObjectKind::Stack, "shop")],);
    assert!(listed.iter().all(|it| it.cause.contains("no such file")), "{listed:?}");
    world.change_leader();
    world.run_for(Duration::from_secs(15));
    assert_eq!(overview(&mut world).rollbacks, listed);
}
