//! Which services sleep and wake together.

use swarm_model::{
    DependencyCondition::Started, ForwardAuth, OverlapPolicy, PortMode, RestartCondition, Schedule,
    ServiceMode, ServiceSpec, SleepPolicy,
};
use swarm_sim::script::{TestWorld, specs};

use super::{
    APP, DB, IDLE, UNTIL_ASLEEP, app, containers, db, depending, deployed, idle, member, request, sleeping,
    sleeping_shop,
};

fn with_env(mut spec: ServiceSpec, entry: &str) -> ServiceSpec {
    spec.task.container.env.push(entry.to_owned());
    spec
}

fn published(spec: ServiceSpec) -> ServiceSpec {
    ServiceSpec { ports: vec![specs::port(Some(5432), PortMode::Ingress)], ..spec }
}

fn short_names(world: &TestWorld) -> String {
    containers(world).join(" ").replace("shop_", "")
}

#[test]
fn only_services_without_an_awake_user_sleep() {
    let worker = || member("worker");
    let mut job = depending(member("job"), DB, Started);
    job.mode = ServiceMode::ReplicatedJob { completions: 1, max_concurrent: 1 };
    job.task.restart.condition = RestartCondition::OnFailure;
    let (cron, time_zone) = ("0 0 29 2 *".to_owned(), String::new());
    job.schedule = Some(Schedule { cron, time_zone, overlap: OverlapPolicy::Skip });
    let mut sidecar = specs::service("shop_sidecar", 1);
    sidecar.task.container.network_of = Some(APP.to_owned());
    let mut guarded = sleeping("app");
    let (service, path, copy_headers) = ("shop_auth".to_owned(), "/".to_owned(), Vec::new());
    guarded.routes[0].rules.forward_auth = Some(ForwardAuth { service, port: 9091, path, copy_headers });
    let public = ServiceSpec { sleep: None, ..sleeping("db") };
    let whole =
        ServiceSpec { sleep: Some(SleepPolicy { after: IDLE, whole_stack: true }), ..sleeping("app") };

    // Each case has the services, those that run while idle, and those that run after a request to `app`.
    let cases = [
        (vec![app(), db(), worker()], "worker", "app db worker"),
        (vec![app(), db(), depending(worker(), DB, Started)], "db worker", "app db worker"),
        (vec![app(), db(), with_env(worker(), "TARGET=db")], "db worker", "app db worker"),
        (vec![app(), db(), with_env(worker(), "API=http://app:80")], "app db worker", "app db worker"),
        (vec![app(), published(with_env(db(), "POSTGRES_DB=app"))], "db", "app db"),
        (vec![app(), db(), job], "db", "app db"),
        (vec![app(), public.clone()], "db", "app db"),
        (vec![with_env(sleeping("app"), "URL=postgres://db/shop"), db()], "", "app db"),
        (vec![with_env(sleeping("app"), "QUEUE=worker"), worker()], "worker", "app worker"),
        (vec![app(), db(), depending(sleeping("admin"), DB, Started)], "", "app db"),
        (vec![app(), db(), sidecar], "", "app db sidecar"),
        (vec![guarded, member("auth")], "", "app auth"),
        (vec![whole, public, published(worker())], "", "app db worker"),
    ];
    for (case, (services, while_idle, after_request)) in cases.into_iter().enumerate() {
        let mut world = deployed(10, &services.iter().collect::<Vec<_>>());
        idle(&mut world, UNTIL_ASLEEP);
        assert_eq!(short_names(&world), while_idle, "case {case}");
        request(&mut world, APP);
        idle(&mut world, 2);
        assert_eq!(short_names(&world), after_request, "case {case}");
    }
}

#[test]
fn a_new_user_outside_the_stack_wakes_what_it_uses_until_it_stops() {
    let mut one_off = member("run");
    one_off.task.restart.condition = RestartCondition::None;
    for (user, expected) in [(with_env(member("job"), "PGHOST=shop_db"), "db job"), (one_off, "app db run")] {
        let mut world = sleeping_shop(11);
        world.create(&user);
        idle(&mut world, UNTIL_ASLEEP);
        assert_eq!(short_names(&world), expected);
        world.set_stopped(&user.name, true);
        idle(&mut world, UNTIL_ASLEEP);
        assert_eq!(short_names(&world), "");
    }
}

#[test]
fn a_container_of_run_never_sleeps() {
    let mut container = specs::service(DB, 1);
    container.task.restart.condition = RestartCondition::None;
    let mut world = TestWorld::with_agents(14, 1, 3);
    world.run_service(&container, 1);
    let mut user = app();
    user.task.container.networks.clear();
    world.run_service(&user, 1);
    idle(&mut world, UNTIL_ASLEEP);
    assert_eq!(short_names(&world), "db");
}

#[test]
fn a_policy_puts_no_service_of_another_stack_to_sleep() {
    let mut world = deployed(12, &[&db()]);
    world.run_service(&app(), 1);
    idle(&mut world, UNTIL_ASLEEP);
    assert_eq!(short_names(&world), "db");
}
