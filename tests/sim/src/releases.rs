//! Tests good and bad releases of a web service, by the requests of its clients and the result of the deployment.

mod identity;
mod site;
mod status;
mod waived_ports;

use std::time::Duration;

use swarm_agent_core::Exit;
use swarm_manager_core::api::{CreateNetwork, CreateService, Request, RollbackService, UpdateService};
use swarm_model::{
    FailureAction, ForwardAuth, NetworkSpec, PortMode, PortSpec, ServiceSpec, UpdateOrder, UpdateState,
};

use crate::runtime::Behaviour;
use crate::script::specs::route;
use crate::specs;
use site::{DeployCommand, DeployResult, PUBLISHED_PORT, TestSite};

const PORT: u16 = 80;
const OTHER_PORT: u16 = 3_000;
const READINESS_TIMEOUT: Duration = Duration::from_secs(30);
const COMMANDS: [DeployCommand; 2] = [DeployCommand::Up, DeployCommand::ServiceUpdate];
const ENTRY_POINTS: [EntryPoint; 2] = [EntryPoint::Route, EntryPoint::Published];

const GOOD: Behaviour = listens(PORT, 0);
const SLOW_START: Behaviour = listens(PORT, 20);
const NEVER_READY: Behaviour = listens(PORT, 86_400);
const BAD_RELEASES: [Behaviour; 6] = [
    Behaviour::ExitsUnready { code: 0, after: Duration::from_secs(7) },
    Behaviour::ExitsUnready { code: 1, after: Duration::from_secs(7) },
    NEVER_READY,
    listens(OTHER_PORT, 0),
    Behaviour::ListensOnLoopback,
    Behaviour::CannotStart,
];

const fn listens(port: u16, seconds: u64) -> Behaviour {
    Behaviour::Listens { port, after: Duration::from_secs(seconds) }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EntryPoint {
    Route,
    Published,
    /// The service's tasks get only the requests of forward authentication.
    AuthService,
}

fn web_spec(entry: EntryPoint, replicas: u32, behaviour: Behaviour) -> ServiceSpec {
    web_spec_at_port(entry, PORT, replicas, behaviour)
}

fn web_spec_at_port(entry: EntryPoint, port: u16, replicas: u32, behaviour: Behaviour) -> ServiceSpec {
    let mut spec = specs::plain_spec("wild-web", replicas);
    spec.task.container.args = behaviour.arguments();
    spec.update.monitor = Duration::from_secs(5);
    spec.readiness.timeout = Some(READINESS_TIMEOUT);
    match entry {
        EntryPoint::Route => spec.routes.push(route("web.test", "/", port)),
        EntryPoint::AuthService => {
            let mut route = route("web.test", "/", 0);
            let (service, path) = (spec.name.clone(), "/".to_owned());
            route.rules.forward_auth = Some(ForwardAuth { service, port, path, copy_headers: Vec::new() });
            route.rules.redirect = Some("other.test".to_owned());
            spec.routes.push(route);
        }
        EntryPoint::Published => spec.ports.push(published(PUBLISHED_PORT, port)),
    }
    spec
}

fn published(number: u16, target: u16) -> PortSpec {
    PortSpec { target, ..specs::port(Some(number), PortMode::Ingress) }
}

fn check_all_releases(command: DeployCommand, entry: EntryPoint) {
    for replicas in [1, 3] {
        for release in BAD_RELEASES.into_iter().chain([SLOW_START]) {
            let mut site = TestSite::serving(command, web_spec(entry, replicas, GOOD));
            let verdict = site.deploy(web_spec(entry, replicas, release));
            site.run_until(|world| {
                world.hosts.iter().flat_map(|it| it.runtime.running()).count() == replicas as usize
            });
            let (expected, version) = if release == SLOW_START {
                (DeployResult::Done, SLOW_START)
            } else {
                (DeployResult::RolledBack, GOOD)
            };
            assert_eq!(
                (verdict, site.failures, site.versions()),
                (expected, 0, vec![version.arguments(); replicas as usize]),
                "{release:?} with {replicas} replicas"
            );
        }
    }
}

#[test]
fn up_with_a_route_fails_no_request() {
    check_all_releases(DeployCommand::Up, EntryPoint::Route);
}

#[test]
fn up_with_a_published_port_fails_no_request() {
    check_all_releases(DeployCommand::Up, EntryPoint::Published);
}

#[test]
fn service_update_with_a_route_fails_no_request() {
    check_all_releases(DeployCommand::ServiceUpdate, EntryPoint::Route);
}

#[test]
fn service_update_with_a_published_port_fails_no_request() {
    check_all_releases(DeployCommand::ServiceUpdate, EntryPoint::Published);
}

#[test]
fn an_update_of_an_auth_service_fails_no_request() {
    check_all_releases(DeployCommand::Up, EntryPoint::AuthService);
}

#[test]
fn the_default_deadline_is_ten_minutes_and_the_message_names_the_ports() {
    let with_default =
        |release| ServiceSpec { readiness: Default::default(), ..web_spec(EntryPoint::Route, 1, release) };
    let mut site = TestSite::serving(DeployCommand::ServiceUpdate, with_default(GOOD));
    let started_at = site.world.now;
    assert_eq!(
        (site.deploy(with_default(listens(OTHER_PORT, 0))), site.failures),
        (DeployResult::RolledBack, 0)
    );
    assert_eq!(site.world.now.since(started_at).as_secs() / 60, 10);
    let message = site.service().update.clone().unwrap().message;
    let cause =
        "not ready after 10 minutes: nothing listens on container port 80; the container listens on 3000";
    assert!(message.contains(cause), "{message}");
}

#[test]
fn a_stop_first_single_replica_is_left_running_and_may_still_succeed() {
    for (command, entry) in COMMANDS.into_iter().zip(ENTRY_POINTS) {
        let stop_first = |release| {
            let mut spec = web_spec(entry, 1, release);
            spec.update.order = Some(UpdateOrder::StopFirst);
            spec
        };
        let (mut site, late) = (TestSite::serving(command, stop_first(GOOD)), listens(PORT, 60));
        assert_eq!(
            (site.deploy(stop_first(late)), site.versions()),
            (DeployResult::Failed, vec![late.arguments()])
        );
        site.run_for(Duration::from_secs(60));
        assert_eq!((site.await_result(), site.serves()), (DeployResult::Done, true), "{command:?}");
    }
}

#[test]
fn a_published_port_without_a_listener_blocks_nothing() {
    let with_unused_port = |release| {
        let mut spec = web_spec(EntryPoint::Published, 2, release);
        spec.ports.push(published(9_090, 90));
        spec
    };
    let mut site = TestSite::serving(DeployCommand::Up, with_unused_port(GOOD));
    assert_eq!(site.await_result(), DeployResult::Done);
    assert_eq!((site.deploy(with_unused_port(SLOW_START)), site.failures), (DeployResult::Done, 0));
}

#[test]
fn a_service_without_a_working_route_fails_a_first_deployment_unless_it_opts_out() {
    for (skips_ports, expected) in [(false, DeployResult::Failed), (true, DeployResult::Done)] {
        let mut spec = web_spec_at_port(EntryPoint::Route, OTHER_PORT, 1, GOOD);
        spec.ports.push(published(PUBLISHED_PORT, PORT));
        spec.readiness.skips_ports = skips_ports;
        assert_eq!(TestSite::new(DeployCommand::Up).deploy(spec), expected);
    }
}

#[test]
fn correcting_a_dead_route_port_makes_the_waiting_task_ready() {
    let mut site = TestSite::new(DeployCommand::Up);
    assert_eq!(site.deploy(web_spec_at_port(EntryPoint::Route, OTHER_PORT, 1, GOOD)), DeployResult::Failed);
    assert_eq!(
        (site.deploy(web_spec(EntryPoint::Route, 1, GOOD)), site.serves()),
        (DeployResult::Done, true)
    );
}

#[test]
fn a_changed_port_gets_traffic_only_when_a_task_listens_on_it() {
    let cases = [
        (EntryPoint::Route, GOOD, DeployResult::RolledBack),
        (EntryPoint::Route, listens(OTHER_PORT, 20), DeployResult::Done),
        (EntryPoint::Route, NEVER_READY, DeployResult::RolledBack),
        (EntryPoint::Published, listens(OTHER_PORT, 20), DeployResult::Done),
        (EntryPoint::Published, NEVER_READY, DeployResult::RolledBack),
    ];
    for command in COMMANDS {
        for (entry, release, expected) in cases {
            let mut site = TestSite::serving(command, web_spec(entry, 2, GOOD));
            let verdict = site.deploy(web_spec_at_port(entry, OTHER_PORT, 2, release));
            site.run_for(Duration::from_secs(2));
            assert_eq!((verdict, site.failures), (expected, 0), "{command:?} {entry:?} {release:?}");
        }
    }
}

#[test]
fn a_renamed_service_serves_its_route_until_the_new_one_is_ready() {
    for (release, expected, version) in
        [(SLOW_START, DeployResult::Done, SLOW_START), (NEVER_READY, DeployResult::RolledBack, GOOD)]
    {
        let mut site = TestSite::serving(DeployCommand::Up, web_spec(EntryPoint::Route, 2, GOOD));
        let verdict = site
            .deploy(ServiceSpec { name: "wild-site".to_owned(), ..web_spec(EntryPoint::Route, 2, release) });
        site.run_for(Duration::from_secs(40));
        assert_eq!((verdict, site.failures, site.versions()), (expected, 0, vec![version.arguments(); 2]));
    }
}

#[test]
fn an_added_replica_gets_no_traffic_before_it_listens() {
    for entry in ENTRY_POINTS {
        let mut site = TestSite::serving(DeployCommand::ServiceUpdate, web_spec(entry, 1, SLOW_START));
        site.submit(web_spec(entry, 3, SLOW_START));
        site.run_for(Duration::from_secs(25));
        assert_eq!((site.failures, site.versions().len()), (0, 3), "{entry:?}");
    }
}

#[test]
fn a_rollback_does_not_need_a_port_that_only_the_newer_version_opened() {
    let with_two_ports = |release| {
        let mut spec = web_spec(EntryPoint::Published, 2, release);
        spec.ports.push(published(9_090, 90));
        spec
    };
    let mut site = TestSite::serving(DeployCommand::ServiceUpdate, with_two_ports(SLOW_START));
    assert_eq!(site.deploy(with_two_ports(Behaviour::Serves)), DeployResult::Done);
    let (service, version) = (site.service().spec.name.clone(), site.service().version);
    site.request(&Request::command(RollbackService { service, version, to_revision: None }));
    assert_eq!((site.await_result(), site.failures), (DeployResult::RolledBack, 0));
}

#[test]
fn restarted_daemons_do_not_count_a_waiting_task_as_ready() {
    for entry in ENTRY_POINTS {
        let mut site = TestSite::serving(DeployCommand::ServiceUpdate, web_spec(entry, 1, GOOD));
        site.submit(web_spec(entry, 1, NEVER_READY));
        site.run_for(Duration::from_secs(10));
        site.restart_daemons();
        assert_eq!((site.await_result(), site.failures), (DeployResult::RolledBack, 0), "{entry:?}");
    }
}

#[test]
fn a_dead_route_port_is_rolled_back_across_restarts_of_the_daemons() {
    let mut site = TestSite::serving(DeployCommand::ServiceUpdate, web_spec(EntryPoint::Route, 2, GOOD));
    site.submit(web_spec_at_port(EntryPoint::Route, OTHER_PORT, 2, GOOD));
    site.run_for(Duration::from_secs(5));
    site.restart_daemons();
    assert_eq!((site.await_result(), site.failures), (DeployResult::RolledBack, 0));
}

#[test]
fn a_bad_release_of_a_service_with_a_sidecar_stops_at_the_first_replica() {
    for entry in ENTRY_POINTS {
        let mut site = TestSite::serving(DeployCommand::ServiceUpdate, web_spec(entry, 3, GOOD));
        let mut sidecar = specs::plain_spec("wild-sidecar", 3);
        sidecar.task.container.network_of = Some("wild-web".to_owned());
        site.request(&Request::command(CreateService { spec: sidecar.into(), request_id: None }));
        site.run_for(Duration::from_secs(2));
        site.submit(web_spec(entry, 3, NEVER_READY));
        site.run_for(READINESS_TIMEOUT);
        let good = site.versions().into_iter().filter(|it| *it == GOOD.arguments()).count();
        let outcome = (good, site.serves(), site.await_result());
        assert_eq!(outcome, (2, true, DeployResult::RolledBack), "{entry:?}");
    }
}

#[test]
fn a_superseded_version_that_served_stays_when_the_next_version_fails() {
    let second = Behaviour::Serves;
    for command in COMMANDS {
        for release in [NEVER_READY, Behaviour::CannotStart] {
            let mut site = TestSite::serving(command, web_spec(EntryPoint::Route, 1, GOOD));
            site.submit(web_spec(EntryPoint::Route, 1, second));
            site.run_for(Duration::from_secs(1));
            let verdict = site.deploy(web_spec(EntryPoint::Route, 1, release));
            site.run_for(Duration::from_secs(2));
            let expected = (DeployResult::RolledBack, 0, vec![second.arguments()]);
            assert_eq!((verdict, site.failures, site.versions()), expected, "{command:?} {release:?}");
        }
    }
}

#[test]
fn the_deadline_does_not_cover_the_monitor_period() {
    let mut spec = web_spec(EntryPoint::Route, 1, GOOD);
    spec.update.monitor = READINESS_TIMEOUT * 2;
    assert_eq!(TestSite::new(DeployCommand::Up).deploy(spec), DeployResult::Done);
}

#[test]
fn a_new_version_of_a_sidecar_needs_the_ports_of_its_primary_task() {
    let mut site = TestSite::serving(DeployCommand::ServiceUpdate, web_spec(EntryPoint::Route, 1, GOOD));
    let mut sidecar = specs::plain_spec("wild-sidecar", 1);
    sidecar.task.container.network_of = Some("wild-web".to_owned());
    site.request(&Request::command(CreateService { spec: sidecar.clone().into(), request_id: None }));
    site.run_for(Duration::from_secs(2));
    // A simulated container sees only its own listeners.
    sidecar.task.container.args = NEVER_READY.arguments();
    sidecar.readiness.timeout = Some(READINESS_TIMEOUT);
    let (service, version) = (sidecar.name.clone(), site.service().version);
    let request = UpdateService { service, version, spec: sidecar.into(), all_at_once: false };
    site.request(&Request::command(request));
    site.run_for(READINESS_TIMEOUT * 2);
    let update = site.service().update.clone().unwrap();
    assert!(
        update.state == UpdateState::Paused && update.message.contains("container port 80"),
        "{update:?}"
    );
}

#[test]
fn a_release_that_closes_its_port_stops_at_the_first_replica() {
    for (command, entry) in COMMANDS.into_iter().zip(ENTRY_POINTS) {
        let mut site = TestSite::serving(command, web_spec(entry, 3, GOOD));
        site.submit(web_spec(entry, 3, Behaviour::StopsListening));
        site.run_for(Duration::from_secs(5));
        site.failures = 0;
        assert_eq!((site.await_result(), site.failures), (DeployResult::RolledBack, 0), "{entry:?}");
    }
}

#[test]
fn the_old_version_restarts_if_it_exits_while_the_new_one_is_not_ready() {
    for (command, entry) in COMMANDS.into_iter().zip(ENTRY_POINTS) {
        let mut site = TestSite::serving(command, web_spec(entry, 1, GOOD));
        let old = *site.world.committed.tasks.keys().next().unwrap();
        site.submit(web_spec(entry, 1, NEVER_READY));
        site.run_for(Duration::from_secs(2));
        for host in 0..site.world.hosts.len() {
            let (boot, exit) =
                (site.world.hosts[host].boot, Exit::Code { code: 1, signal: None, oom_killed: false });
            site.world.exit_container(host, boot, old, exit);
        }
        site.run_for(Duration::from_secs(5));
        assert!(site.failures > 0);
        site.failures = 0;
        assert_eq!((site.await_result(), site.failures), (DeployResult::RolledBack, 0), "{entry:?}");
    }
}

#[test]
fn a_version_that_closed_its_port_never_counts_as_working() {
    let closing = || web_spec(EntryPoint::Route, 1, Behaviour::StopsListening);
    let mut site = TestSite::serving(DeployCommand::ServiceUpdate, web_spec(EntryPoint::Route, 1, GOOD));
    site.submit(closing());
    site.run_for(Duration::from_secs(10));
    assert_eq!(site.deploy(web_spec(EntryPoint::Route, 1, Behaviour::CannotStart)), DeployResult::RolledBack);
    assert_eq!(site.service().spec.task.container.args, GOOD.arguments());

    let mut pausing = closing();
    pausing.update.failure_action = FailureAction::Pause;
    assert_eq!(site.deploy(pausing), DeployResult::Failed);

    let mut site = TestSite::serving(DeployCommand::Up, web_spec(EntryPoint::Route, 1, GOOD));
    site.submit(ServiceSpec { name: "wild-site".to_owned(), ..closing() });
    site.run_for(Duration::from_secs(15));
    assert!(site.serves() && site.versions().contains(&GOOD.arguments()));
    assert_eq!(site.await_result(), DeployResult::RolledBack);
}

#[test]
fn a_routed_task_serves_while_it_waits_for_an_undeclared_port_and_that_wait_fails_no_update() {
    let with_ports = |ports| {
        let mut spec = web_spec(EntryPoint::Route, 1, Behaviour::Opens { ports, has_check: false });
        spec.task.container.networks = [("back".to_owned(), [].into())].into();
        (spec.update.order, spec.readiness.timeout) =
            (Some(UpdateOrder::StopFirst), Some(Duration::from_secs(10)));
        spec
    };
    let mut site = TestSite::new(DeployCommand::Up);
    site.request(&Request::command(CreateNetwork(NetworkSpec {
        name: "back".to_owned(),
        ..NetworkSpec::default()
    })));
    assert_eq!(site.deploy(with_ports(0b11)), DeployResult::Done);
    site.submit(with_ports(0b01));
    site.run_for(Duration::from_secs(3));
    let since = site.world.now;
    site.failures = 0;
    assert_eq!((site.await_result(), site.failures), (DeployResult::Done, 0));
    assert!((20..25).contains(&site.world.now.since(since).as_secs()));
}
