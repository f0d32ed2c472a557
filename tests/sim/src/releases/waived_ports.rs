//! Tests which closed ports a release may have, for a service with two routes and a published port.

use std::time::Duration;

use swarm_model::ServiceSpec;

use super::site::{DeployCommand, DeployResult, TestSite};
use super::{COMMANDS, EntryPoint, published, web_spec};
use crate::runtime::Behaviour;
use crate::script::specs::route;

/// The bits of [`Behaviour::Opens`] for the ports 80, 81 and 82.
const MAIN_ROUTE: u8 = 1;
const ADMIN_ROUTE: u8 = 2;
const DEBUG_PORT: u8 = 4;
const ROUTES: u8 = MAIN_ROUTE | ADMIN_ROUTE;

fn release(version: u32, ports: u8, has_check: bool) -> ServiceSpec {
    let mut spec = web_spec(EntryPoint::Route, 1, Behaviour::Opens { ports, has_check });
    spec.task.container.env.push(format!("VERSION={version}"));
    spec.routes.push(route("zone.test", "/", 81));
    spec.ports.push(published(9_229, 82));
    spec.update.monitor = Duration::from_secs(1);
    spec.readiness.timeout = Some(Duration::from_secs(15));
    spec
}

fn deployed(command: DeployCommand, spec: ServiceSpec) -> TestSite {
    let mut site = TestSite::serving(command, spec);
    site.run_for(Duration::from_secs(6));
    site
}

#[test]
fn a_release_deploys_if_it_keeps_its_routes_and_is_healthy_without_the_ports_that_it_closes() {
    for old in [0, ADMIN_ROUTE, DEBUG_PORT, ADMIN_ROUTE | DEBUG_PORT].map(|it| it | MAIN_ROUTE) {
        for (new, has_check) in (0..8).flat_map(|new| [(new, false), (new, true)]) {
            let command = COMMANDS[usize::from(new + old / 2) % 2];
            let mut site = deployed(command, release(1, old, has_check));
            let closed = old & !new;
            let is_good = closed & ROUTES == 0 && (closed & DEBUG_PORT == 0 || has_check);
            let expected = if is_good { DeployResult::Done } else { DeployResult::RolledBack };
            let result = site.deploy(release(2, new, has_check));
            assert_eq!((result, site.failures), (expected, 0), "{old:03b} to {new:03b}, check: {has_check}");
        }
    }
}

#[test]
fn a_first_deployment_needs_one_working_route() {
    for ports in 0..8 {
        let expected = if ports & ROUTES == 0 { DeployResult::Failed } else { DeployResult::Done };
        assert_eq!(TestSite::new(DeployCommand::Up).deploy(release(1, ports, true)), expected, "{ports:03b}");
    }
}

#[test]
fn a_healthy_release_without_any_open_port_fails() {
    let without_routes = |spec| ServiceSpec { routes: Vec::new(), ..spec };
    let mut site = TestSite::new(DeployCommand::Up);
    assert_eq!(site.deploy(without_routes(release(1, DEBUG_PORT, true))), DeployResult::Done);
    assert_eq!(site.deploy(without_routes(release(2, 0, true))), DeployResult::RolledBack);
}

#[test]
fn a_waived_port_stays_waived_across_restarts_and_later_releases() {
    let mut site = deployed(DeployCommand::Up, release(1, MAIN_ROUTE | DEBUG_PORT, true));
    assert_eq!(site.deploy(release(2, MAIN_ROUTE, true)), DeployResult::Done);
    site.restart_daemons();
    site.run_for(Duration::from_secs(5));
    site.failures = 0;
    assert_eq!((site.deploy(release(3, MAIN_ROUTE, false)), site.failures), (DeployResult::Done, 0));
}

#[test]
fn a_route_that_worked_must_also_work_at_another_port_or_in_a_renamed_service() {
    type Change = fn(&mut ServiceSpec);
    let changes: [(&str, Change); 3] = [
        ("the same tasks", |spec| spec.routes[1].port = 85),
        ("new tasks", |spec| (spec.routes[1].port, spec.task.force_update) = (85, 1)),
        ("another name", |spec| (spec.routes[1].port, spec.name) = (85, "wild-site".to_owned())),
    ];
    for (case, change) in changes {
        for (ports, expected) in [(ROUTES, DeployResult::RolledBack), (MAIN_ROUTE, DeployResult::Done)] {
            let mut spec = release(1, ports, false);
            let mut site = deployed(DeployCommand::Up, spec.clone());
            change(&mut spec);
            assert_eq!((site.deploy(spec), site.failures), (expected, 0), "{case}, ports {ports:03b}");
        }
    }
}

#[test]
fn a_stopped_service_remembers_which_routes_worked() {
    for (ports, expected) in [(ROUTES, false), (MAIN_ROUTE, true)] {
        let spec = release(1, ports, true);
        let mut site = deployed(DeployCommand::ServiceUpdate, spec.clone());
        site.submit(ServiceSpec { stopped: true, ..spec });
        site.run_until(|world| world.committed.tasks.values().all(|task| task.outcome.is_some()));
        let is_done = site.deploy(release(2, MAIN_ROUTE, true)) == DeployResult::Done;
        assert_eq!(is_done, expected, "ports {ports:03b}");
    }
}
