//! Tests which services, routes and proxy settings may be combined.

use swarm_model::{Constraint, ProxySettings, Route};

use super::*;
use crate::admission::cluster::{SetHealthPort, SetProxy};
use crate::admission::service::RemoveService;

/// Runs one step: `route NAME`, `host|mesh NAME PORT CONSTRAINT...`, `rm NAME`, `ports HTTP HTTPS`,
/// `nodes CONSTRAINT...`, `trust RANGE...`, `protocol BOOL`, `health PORT` or `program PORT`.
fn run_step(fixture: &mut Fixture, step: &str) -> Result<(), ApiError> {
    let constraints =
        |texts: &[&str]| -> Vec<_> { texts.iter().map(|it| Constraint::parse(it).unwrap()).collect() };
    let (words, none) = (step.split(' ').collect::<Vec<_>>(), SetProxy::default());
    let decision = match words[..] {
        ["route", name] => deploy(
            fixture,
            ServiceSpec { routes: vec![Route::new(&format!("{name}.test"), "/", 80)], ..spec(name) },
        ),
        [mode @ ("host" | "mesh"), name, port, ref rest @ ..] => {
            let mode = if mode == "host" { PortMode::Host } else { PortMode::Ingress };
            let mut spec = spec_with_port(name, mode, port.parse().unwrap());
            spec.task.placement.constraints = constraints(rest);
            deploy(fixture, spec)
        }
        ["rm", name] => fixture.admit(RemoveService(name.to_owned())),
        ["ports", http, https] => {
            fixture.admit(SetProxy { ports: Some([http, https].map(|it| it.parse().unwrap())), ..none })
        }
        ["nodes", ref rest @ ..] => fixture.admit(SetProxy { constraints: Some(constraints(rest)), ..none }),
        ["trust", ref rest @ ..] => {
            let ranges = rest.iter().map(|it| it.parse().unwrap()).collect();
            fixture.admit(SetProxy { trusted_proxies: Some(ranges), ..none })
        }
        ["protocol", value] => fixture.admit(SetProxy { proxy_protocol: Some(value == "true"), ..none }),
        ["health", port] => fixture.admit(SetHealthPort(port.parse().unwrap())),
        ["program", port] => {
            fixture.program_port = port.parse().unwrap();
            return Ok(());
        }
        _ => panic!("unknown step {step}"),
    };
    if let AdmissionDecision::Propose(admitted) = decision? {
        fixture.apply(admitted.actions);
    }
    Ok(())
}

fn deploy(fixture: &mut Fixture, spec: ServiceSpec) -> Result<AdmissionDecision, ApiError> {
    let (service, spec) = (spec.name.clone(), Arc::new(spec));
    match fixture.store.service_by_name(&service).map(|it| it.version) {
        Some(version) => fixture.admit(UpdateService { service, version, spec, all_at_once: false }),
        None => fixture.admit(CreateService { spec, request_id: None }),
    }
}

/// Runs the steps on three nodes, and returns the result of the last step. A host program listens only on node 1.
fn run(steps: &str) -> (Fixture, Result<(), ApiError>) {
    let mut fixture = Fixture::new();
    fixture.apply((1..=3).map(|number| Action::CreateNode(Box::new(node(number)))).collect());
    let mut result = Ok(());
    for step in steps.replace('@', "node.hostname==host-").replace('^', "node.hostname!=host-").split("; ") {
        assert_eq!(result, Ok(()), "{steps}: before {step}");
        result = run_step(&mut fixture, step);
    }
    (fixture, result)
}

fn proxy_nodes(fixture: &Fixture) -> Vec<u16> {
    fixture.store.proxy_placement().nodes().map(|node| node.index).collect()
}

#[test]
fn the_proxy_runs_on_the_nodes_that_constraints_and_host_ports_leave() {
    for (steps, expected) in [
        ("route a", &[1, 2, 3][..]),
        ("host own 80 @3; route a", &[1, 2]),
        ("host own 443 @3; host other 80 @1; route a; route b", &[2]),
        ("host own 81; route a", &[1, 2, 3]),
        ("host own 80 @3; route a; host own 443 @3", &[1, 2]),
        ("host own 80 ^1; route a; host own 80 @3", &[1, 2]),
        ("host own 80 @3; route a; rm own", &[1, 2, 3]),
        ("route a; nodes ^3; host own 80 @3", &[1, 2]),
        ("route a; nodes @1; nodes", &[1, 2, 3]),
        ("route a; ports 8080 8443; mesh own 80; host other 443", &[1, 2, 3]),
        ("host own 80; ports 8080 8443; route a; rm own; ports 80 443", &[1, 2, 3]),
        ("mesh own 80; ports 8080 8443; route a; rm own; ports 80 443", &[1, 2, 3]),
        ("mesh own 80; ports 8080 8443; ports 80 443", &[1, 2, 3]),
        ("route a; host a 80", &[]),
        ("program 80; nodes ^1; route a", &[2, 3]),
        ("program 80; host own 80 @1; route a", &[2, 3]),
        ("route a; program 80; ports 80 8443; nodes ^2", &[1, 3]),
        ("mesh own 80; trust 10.0.0.0/8; protocol true", &[1, 2, 3]),
    ] {
        let (fixture, result) = run(steps);
        assert_eq!((result, &proxy_nodes(&fixture)[..]), (Ok(()), expected), "{steps}");
    }
}

#[test]
fn a_conflict_is_rejected_with_its_fix() {
    for (steps, expected) in [
        ("host own 80; route a", "cluster update --proxy-ports 8080,8443"),
        ("mesh own 443; mesh other 8080; route a", "cluster update --proxy-ports 8081,8444"),
        ("health 80; route a", "port 80/tcp is already in use by the nodes' health endpoint"),
        ("program 80; route a", "cluster update --proxy-constraint 'node.hostname!=host-1'"),
        ("route a; mesh own 80", "port 80/tcp is already in use by the HTTP proxy"),
        ("route a; host own 80", "serves routes on host-1, host-2 and host-3"),
        ("route a; host own 80 @3", "cluster update --proxy-constraint 'node.hostname!=host-3'"),
        (
            "route a; nodes ^1; host own 80 @3",
            "'node.hostname!=host-1' --proxy-constraint 'node.hostname!=host-3'",
        ),
        ("host own 80 @3; route a; host own 80 ^1", "serves routes on host-2;"),
        ("route a; ports 8080 8443; host own 8443 @1", "port 8443/tcp is already in use by the HTTP proxy"),
        ("route a; ports 8080 8443; health 8080", "port 8080/tcp is already in use by the HTTP proxy"),
        ("route a; nodes @4", "no node can run the HTTP proxy"),
        ("host own 80 @3; route a; nodes @3", "not host-3, because service own can publish port 80/tcp"),
        ("host own 80; ports 8080 8443; route a; ports 80 443", "no node can run the HTTP proxy"),
        ("mesh own 8080; ports 8080 8443", "port 8080/tcp is already in use by service \"own\""),
        ("health 8099; ports 8099 8443", "health endpoint"),
        ("route a; ports 22 443", "port 22/tcp is already in use by sshd"),
        ("program 80; nodes ^1; route a; nodes", "port 80/tcp is already in use by sshd"),
        ("ports 80 30000", "assigned to services automatically"),
        ("ports 80 80", "two different ports"),
        ("ports 0 443", "two different ports"),
        ("protocol true", "needs trusted proxies"),
        ("trust 10.0.0.0/8; protocol true; trust", "needs trusted proxies"),
    ] {
        let error = run(steps).1.expect_err(steps).to_string();
        assert!(error.contains(expected), "{steps}: {error}");
    }
}

#[test]
fn the_lists_of_the_settings_are_limited() {
    let ranges: String =
        (0..=ProxySettings::MAX_TRUSTED_PROXIES).map(|it| format!(" fd00::{it}/128")).collect();
    for steps in
        [format!("trust{ranges}"), format!("nodes{}", " ^9".repeat(ProxySettings::MAX_CONSTRAINTS + 1))]
    {
        assert!(run(&steps).1.unwrap_err().to_string().contains("exceeds the limit"));
    }
}

#[test]
fn no_rollback_takes_a_node_from_the_proxy() {
    for steps in ["host web 80 ^1; route a; host web 80 @3", "host web 80 ^1; route a; host web 81 ^1"] {
        let (mut fixture, result) = run(steps);
        result.unwrap();
        let (before, web) = (proxy_nodes(&fixture), fixture.store.service_by_name("web").unwrap().clone());
        let manual =
            RollbackService { service: "web".to_owned(), version: web.version, to_revision: Some(1) };
        assert!(
            fixture.admit(manual).unwrap_err().to_string().contains("in use by the HTTP proxy"),
            "{steps}"
        );
        let status = UpdateStatus::new(UpdateState::RollbackStarted, Timestamp::ZERO, String::new(), 2, 3);
        let storage = StorageInUse { store: &fixture.store, has_started: &|_| true };
        let rollback = automatic_rollback(storage, &PendingClaims::default(), &web, 1, status).unwrap();
        fixture.apply(vec![Action::UpdateService(Box::new(rollback))]);
        assert_eq!(proxy_nodes(&fixture), before, "{steps}");
    }
}
