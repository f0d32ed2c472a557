//! Tests of round trips, and of the rejection of invalid messages.

use std::collections::BTreeMap;

use swarm_model as model;

use super::session::FromAgent;
use crate::v1 as wire;

fn wire_spec() -> wire::ServiceSpec {
    wire::ServiceSpec {
        name: "web".to_owned(),
        task: Some(wire::TaskSpec {
            container: Some(wire::ContainerSpec {
                image: Some(wire::ImageRef { name: "shop/web:1".to_owned(), ..Default::default() }),
                ..Default::default()
            }),
            ..Default::default()
        }),
        ports: vec![wire::PortSpec { target: 80, published: 8080, ..Default::default() }],
        ..Default::default()
    }
}

fn conversion_error(change: impl FnOnce(&mut wire::ServiceSpec)) -> String {
    let mut spec = wire_spec();
    change(&mut spec);
    let error = model::ServiceSpec::try_from(spec).expect_err("a bad spec");
    swarm_errors::chain(&error)
}

fn placement(spec: &mut wire::ServiceSpec) -> &mut wire::Placement {
    spec.task.as_mut().expect("has a task").placement.get_or_insert_default()
}

#[test]
fn absent_fields_get_swarms_defaults_and_survive_a_round_trip() {
    let spec = model::ServiceSpec::try_from(wire_spec()).expect("valid");
    assert_eq!(spec.mode, model::ServiceMode::Replicated { replicas: 1 });
    assert_eq!(spec.update, model::UpdatePolicy::default());
    assert_eq!(spec.rollback.failure_action, model::FailureAction::Pause);
    assert_eq!(spec.task.restart, model::RestartPolicy::default());
    assert_eq!(spec.task.container.stop_grace_period.as_secs(), 10);
    let back = model::ServiceSpec::try_from(wire::ServiceSpec::from(&spec)).expect("still valid");
    assert_eq!(back, spec);
}

#[test]
fn modes_dependencies_and_schedules_survive_a_round_trip() {
    use wire::service_mode::{Global, GlobalJob, Mode, ReplicatedJob};
    let job = Mode::ReplicatedJob(ReplicatedJob { total_completions: 5, max_concurrent: 2 });
    for mode in [Mode::Global(Global {}), Mode::GlobalJob(GlobalJob {}), job] {
        let mut spec = wire_spec();
        spec.mode = Some(wire::ServiceMode { mode: Some(mode) });
        let condition = wire::dependency::Condition::Healthy as i32;
        let service = "shop_db".to_owned();
        spec.depends_on = vec![wire::Dependency { service, condition, restart: true, required: true }];
        if !matches!(mode, Mode::Global(_)) {
            let cron = "0 3 * * *".to_owned();
            spec.schedule = Some(wire::Schedule { cron, time_zone: "Europe/Berlin".to_owned(), overlap: 1 });
        }
        let model = model::ServiceSpec::try_from(spec.clone()).expect("valid");
        let back = wire::ServiceSpec::from(&model);
        assert_eq!(
            (back.mode, &back.depends_on, &back.schedule),
            (spec.mode, &spec.depends_on, &spec.schedule)
        );
        assert_eq!(model.mode.is_job(), model.task.restart.condition == model::RestartCondition::OnFailure);
    }
}

#[test]
fn an_invalid_spec_is_rejected_with_the_field_name() {
    let assert_contains =
        |text: String, expect: &str| assert!(text.contains(expect), "{text:?} lacks {expect:?}");
    assert_contains(conversion_error(|spec| spec.name = "-x".to_owned()), "\"-x\" is not valid");
    assert_contains(conversion_error(|spec| spec.task = None), "missing required field: task");
    assert_contains(
        conversion_error(|spec| placement(spec).constraints.push("node.rol==x".to_owned())),
        "unknown key \"node.rol\"",
    );
    assert_contains(
        conversion_error(|spec| spec.ports.push(spec.ports[0].clone())),
        "8080/tcp is published twice",
    );
    assert_contains(conversion_error(|spec| spec.ports[0].target = 70_000), "target port");
    assert_contains(
        conversion_error(|spec| spec.schedule = Some(wire::Schedule::default())),
        "schedule: only jobs can run on a schedule",
    );
    let itself = wire::Dependency { service: "web".to_owned(), ..Default::default() };
    assert_contains(conversion_error(|spec| spec.depends_on = vec![itself]), "web cannot depend on itself");
    let container = |spec: &mut wire::ServiceSpec, change: fn(&mut wire::ContainerSpec)| {
        change(spec.task.as_mut().and_then(|task| task.container.as_mut()).expect("it has one"));
    };
    assert_contains(
        conversion_error(|spec| container(spec, |it| it.env.push("WHO={{.Task.Slut}}".to_owned()))),
        "env: unknown field .Slut; known fields: .Service.ID",
    );
    assert_contains(
        conversion_error(|spec| container(spec, |it| it.hostname = "{{.Task".to_owned())),
        "hostname: template",
    );
    assert_contains(
        conversion_error(|spec| spec.labels = (0..2_000).map(|i| (i.to_string(), String::new())).collect()),
        "labels has 2000",
    );
    assert_contains(
        conversion_error(|spec| {
            spec.update = Some(wire::UpdatePolicy { max_failure_ratio: f64::NAN, ..Default::default() })
        }),
        "ratio",
    );
}

#[test]
fn health_checks_and_hooks_round_trip_or_are_rejected_by_name() {
    use wire::health_check::{Http, Test};
    let with = |test, change: fn(&mut wire::ContainerSpec)| {
        let mut spec = wire_spec();
        let container = spec.task.as_mut().and_then(|task| task.container.as_mut()).expect("it has one");
        container.health = Some(wire::HealthCheck { test: Some(test), retries: 5, ..Default::default() });
        change(container);
        spec
    };
    let http = |port, path: &str| Test::Http(Http { port, path: path.to_owned() });
    let hook = |container: &mut wire::ContainerSpec| {
        let form = Some(wire::command::Form::Shell("psql -c checkpoint".to_owned()));
        container.pre_stop = Some(wire::Hook { command: Some(wire::Command { form }), timeout_micros: 0 });
    };
    let spec = model::ServiceSpec::try_from(with(http(0, "/healthz"), hook)).expect("one port is published");
    let hook = spec.task.container.pre_stop.as_ref().expect("a hook");
    assert_eq!(hook.timeout, model::Hook::DEFAULT_TIMEOUT);
    assert_eq!(spec.task.container.max_stop_time().as_secs(), 40);
    let back = model::ServiceSpec::try_from(wire::ServiceSpec::from(&spec)).expect("still valid");
    assert_eq!(back, spec);

    let refused = |test, change| conversion_error(|spec| *spec = with(test, change));
    let check = |text: String, expect: &str| assert!(text.contains(expect), "{text:?} lacks {expect:?}");
    check(refused(http(0, "healthz"), |_| {}), "health-http: invalid URL path \"healthz\"");
    check(refused(http(0, "/a b"), |_| {}), "health-http");
    check(refused(Test::TcpPort(70_000), |_| {}), "health-tcp");
    let short = |container: &mut wire::ContainerSpec| {
        container.health.get_or_insert_default().timeout_micros = 1;
    };
    check(refused(Test::TcpPort(80), short), "health-timeout: must be at least 1ms");
    let mut two = with(http(0, "/"), |_| {});
    two.ports.push(wire::PortSpec { target: 81, published: 8081, ..Default::default() });
    check(
        conversion_error(|spec| *spec = two),
        "a port is required unless the service publishes exactly one TCP port; write e.g. 8080/",
    );
}

#[test]
fn assignments_share_specs_on_the_wire() {
    let spec = std::sync::Arc::new(model::ServiceSpec::try_from(wire_spec()).expect("valid").task);
    let assignment = |number| model::Assignment {
        task: model::TaskId::from_u128(number),
        service: model::ServiceId::from_u128(1),
        service_name: "web".to_owned(),
        service_labels: BTreeMap::new(),
        slot: 1,
        desired: model::DesiredState::Running,
        address: "10.192.4.11".parse().expect("an address"),
        spec: spec.clone(),
        ports: Vec::new(),
        keeps_data: true,
        is_fenced: true,
        earlier_restarts: 3,
        route_ports: [8080].into(),
        required_ports: [80, 8080].into(),
        reports_listeners: true,
        expected_ports: [5432].into(),
        waivable_ports: swarm_model::WaivablePorts { routes: [8080].into(), published: [80].into() },
        keeps_files: true,
        can_sleep: true,
        is_wake: true,
        file_rollbacks: [("site".to_owned(), swarm_model::Delivery { rollback: 7, ..Default::default() })]
            .into(),
        settings_version: 7,
        bind_paths: vec!["/srv".to_owned()],
        volume_epochs: [("data".to_owned(), 7)].into(),
        volume_sources: [(
            "data".to_owned(),
            model::HostSource { path: "/srv/a".to_owned(), is_file: true, beneath: Some("/srv".to_owned()) },
        )]
        .into(),
        privileges: model::PrivilegeProfile::Docker,
        named_resources: [("gpu".to_owned(), vec!["a".to_owned()])].into(),
        networks: [(
            model::NetworkId::from_u128(5),
            model::TaskNetwork {
                address: "10.128.4.2".parse().expect("an address"),
                aliases: ["db".to_owned()].into(),
            },
        )]
        .into(),
        network_of: (number == 2).then(|| model::TaskId::from_u128(1)),
    };
    let delta = model::AssignmentsDelta {
        base: None,
        version: model::TableVersion { epoch: 2, number: 7 },
        upsert: vec![assignment(1), assignment(2)],
        remove: vec![model::TaskId::from_u128(3)],
    };
    let sent = wire::AssignmentsDelta::from(&delta);
    assert_eq!(sent.specs.len(), 1);
    assert_eq!(model::AssignmentsDelta::try_from(sent).expect("valid"), delta);
}

#[test]
fn a_mesh_delta_round_trips() {
    let (traffic, affinity) = (model::TrafficPolicy::LocalOnly, model::SessionAffinity::ClientIp);
    let policy = model::PortPolicy { traffic, affinity, is_held: true };
    let delta = model::MeshDelta {
        base: Some(model::TableVersion { epoch: 1, number: 1 }),
        version: model::TableVersion { epoch: 1, number: 2 },
        nodes: [(1, Some("10.0.0.1".parse().expect("an address"))), (2, None)].into(),
        ports: [
            ((model::Protocol::Tcp, 80), Some(vec!["10.192.4.11:80".parse().expect("a socket address")])),
            ((model::Protocol::Udp, 53), None),
            ((model::Protocol::Tcp, 81), Some(Vec::new())),
        ]
        .into(),
        policies: [((model::Protocol::Tcp, 80), policy)].into(),
        host_ips: [((model::Protocol::Tcp, 80), vec![std::net::Ipv4Addr::LOCALHOST.into()])].into(),
        health_port: Some(0),
        tunnel_keys: [(1, vec![model::TunnelKey { index: 1, key: [7; 32] }])].into(),
        encryption: Some(model::EncryptionSettings {
            needs_tunnels: true,
            cluster_mode: model::ClusterEncryption::On,
            key_cutoff_secs: 9,
        }),
    };
    let message = model::ManagerMessage::Mesh(delta);
    assert_eq!(
        model::ManagerMessage::try_from(wire::ManagerMessage::from(&message)).expect("valid"),
        message
    );
}

#[test]
fn a_networks_delta_round_trips() {
    let address = |last| std::net::Ipv4Addr::new(10, 128, 4, last);
    let id = model::ServiceId::from_u128;
    let endpoint = model::Endpoint {
        node: 3,
        service: id(1),
        name: "web.2".to_owned(),
        hostname: "zk2".to_owned(),
        outdated_nodes: [2].into(),
    };
    let service = model::NetworkService {
        name: "web".to_owned(),
        aliases: ["www".to_owned()].into(),
        address: Some(address(2)),
        backends: [address(3)].into(),
        affinity: model::SessionAffinity::ClientIp,
        replica_address: Some(address(3)),
        held_ports: ["10.0.0.4:80".parse().unwrap()].into(),
        avoided_ports: ["10.0.0.3:80".parse().unwrap()].into(),
        extra_addresses: [address(4)].into(),
    };
    let dnsrr = model::NetworkService { address: None, backends: [].into(), ..service.clone() };
    let table = model::NetworkTable {
        name: "app".to_owned(),
        number: 1,
        subnet: model::Network::default_subnet(1),
        gateway: address(1),
        mtu: Some(1_400),
        internal: true,
        ipv6_subnet: Some(model::Network::default_ipv6_subnet(model::ClusterId::from_u128(9), 1)),
        encrypted: true,
        endpoints: [(address(3), endpoint.clone())].into(),
        services: [(id(1), service.clone())].into(),
    };
    let rows = model::NetworkChange::Rows {
        endpoints: [(address(3), Some(endpoint)), (address(4), None)].into(),
        services: [(id(1), Some(service)), (id(2), Some(dnsrr)), (id(3), None)].into(),
    };
    let changes = [model::NetworkChange::Full(table.into()), rows, model::NetworkChange::Left];
    let message = model::ManagerMessage::Networks(model::NetworksDelta {
        base: None,
        version: model::TableVersion { epoch: 1, number: 2 },
        networks: (1..).map(model::NetworkId::from_u128).zip(changes).collect(),
    });
    assert_eq!(
        model::ManagerMessage::try_from(wire::ManagerMessage::from(&message)).expect("valid"),
        message
    );
}

#[test]
fn an_invalid_agent_message_is_an_error() {
    let statuses = wire::agent_message::Statuses {
        health: None,
        statuses: vec![wire::ReportedStatus {
            task_id: "nope".to_owned(),
            status: Some(wire::TaskStatus::default()),
        }],
    };
    let message = wire::AgentMessage { message: Some(wire::agent_message::Message::Statuses(statuses)) };
    assert!(FromAgent::try_from(message).is_err());
    assert!(FromAgent::try_from(wire::AgentMessage::default()).is_err());
}

#[test]
fn listening_programs_are_sent_in_a_heartbeat() {
    let port = model::HostPort { protocol: model::Protocol::Tcp, published: 22 };
    let listening = model::AgentMessage::HostListeners([(port, "sshd".to_owned())].into());
    let message = wire::AgentMessage::from(&listening);
    assert!(matches!(message.message, Some(wire::agent_message::Message::Heartbeat(_))));
    assert_eq!(FromAgent::try_from(message).unwrap(), FromAgent::Message(listening));
}

#[test]
fn shutdown_notices_and_responses_are_sent_in_heartbeats_for_older_versions() {
    for notice in
        [model::ShutdownNotice::Restart, model::ShutdownNotice::Shutdown, model::ShutdownNotice::Leave]
    {
        let sent = model::AgentMessage::Heartbeat { disk_shortage: None, shutdown_notice: Some(notice) };
        let wire = wire::AgentMessage::from(&sent);
        assert!(matches!(wire.message, Some(wire::agent_message::Message::Heartbeat(_))));
        assert_eq!(FromAgent::try_from(wire).expect("valid"), FromAgent::Message(sent));
    }
    let (blocking_tasks, data_slots) = (vec!["web.1".to_owned()], vec!["db.1".to_owned()]);
    let answer = model::ManagerMessage::ShutdownResponse(model::ShutdownResponse {
        is_recorded: true,
        blocking_tasks,
        data_slots,
    });
    let wire = wire::ManagerMessage::from(&answer);
    assert!(matches!(wire.message, Some(wire::manager_message::Message::Heartbeat(_))));
    assert_eq!(model::ManagerMessage::try_from(wire).expect("valid"), answer);
}

#[test]
fn secrets_and_configs_get_dockers_default_paths() {
    let with = |usage: wire::FileUse| {
        let mut spec = wire_spec();
        let container = spec.task.as_mut().and_then(|task| task.container.as_mut()).expect("it has one");
        container.files = vec![usage];
        spec
    };
    let usage = |kind: wire::FileKind, target: &str| wire::FileUse {
        kind: kind as i32,
        source: "app.conf".to_owned(),
        target: target.to_owned(),
        ..Default::default()
    };
    let check = |kind, target, expect: &str| {
        let spec = model::ServiceSpec::try_from(with(usage(kind, target))).expect("valid");
        let back = model::ServiceSpec::try_from(wire::ServiceSpec::from(&spec)).expect("still valid");
        assert_eq!(back, spec);
        let model::FileTarget::Path { path, mode, .. } = &spec.task.container.files[0].target else {
            panic!("no file")
        };
        assert_eq!((path.as_str(), *mode), (expect, 0o444));
    };
    check(wire::FileKind::Secret, "", "/run/secrets/app.conf");
    check(wire::FileKind::Secret, "db/key", "/run/secrets/db/key");
    check(wire::FileKind::Config, "", "/app.conf");
    check(wire::FileKind::Config, "/etc/app/conf", "/etc/app/conf");
    let refused = |usage| conversion_error(|spec| *spec = with(usage));
    assert!(refused(usage(wire::FileKind::Config, "../etc/x")).contains("not a valid file path"));
    let env = wire::FileUse { env: "A=B".to_owned(), ..usage(wire::FileKind::Secret, "") };
    assert!(refused(env).contains("invalid environment variable name"));
}
