//! Checks that a running manager reports the values that `tools/record-stored` passed on the command line.
//!
//! A round trip cannot detect two fields that swapped names, or a changed default for a value that is not written.

use std::time::Duration;

use swarm_manager::engine::Engine;
use swarm_manager_core::api::{
    GetFile, GetNetwork, GetNode, GetSecrets, GetService, GetStack, GetVolume, ListCertificates,
    ListOperators, ReadSecret,
};
use swarm_model::{
    CanaryPolicy, CertificateSource, ClusterEncryption, Command, ContainerSpec, DependencyCondition,
    EndpointMode, FailureAction, FileKind, FileTarget, HealthCheck, HealthTest, Hook, Limits, MountKind,
    OnNodeLoss, OperatorRole, OverlapPolicy, PortMode, Protocol, Resources, RestartCondition, RestartPolicy,
    RouteTls, ServiceMode, ServiceSpec, SessionAffinity, TrafficPolicy, UpdateOrder, UpdatePolicy,
    VolumeScope,
};

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

pub async fn check(engine: &Engine, format: u32) {
    if format == 0 {
        return crate::format_0::check(engine).await;
    }
    check_cluster(engine).await;
    // Objects named "before-…" are in the checkpoint; those named "after-…" are in the log only.
    for (prefix, number) in [("before", 11), ("after", 12)] {
        check_files(engine, prefix).await;
        check_other_objects(engine, prefix, number).await;
        let service = engine.query(GetService(format!("{prefix}-options"))).await.unwrap().service;
        assert_eq!(service.revisions[&1].task.container.env, ["A=1"]);
        check_service(&service.spec, prefix, number, format);
        assert_eq!(service.spec.task.container.keep_unhealthy, format >= 13);
        check_container(&service.spec.task.container);
        check_mounts(&service.spec.task.container, prefix);
        if format >= 13 {
            check_format_13(engine, prefix, number).await;
            check_routes(engine, prefix).await;
        }
        if format >= 14 {
            check_route_rules(engine, prefix).await;
            check_docker_objects(engine, prefix).await;
            check_token(engine, prefix).await;
        }
    }
}

async fn check_token(engine: &Engine, prefix: &str) {
    let accounts = engine.query(ListOperators).await.unwrap();
    let account = accounts.iter().find(|account| account.name == format!("{prefix}-token")).unwrap();
    let scope = account.scope.as_ref().unwrap();
    assert_eq!(scope.stacks, [format!("{prefix}-*")]);
    assert_eq!(scope.hosts, [format!("*.{prefix}.test")]);
    assert_eq!(scope.images, [format!("registry.invalid/{prefix}")]);
    let token = account.token.as_ref().unwrap();
    assert!(account.role == OperatorRole::ReadOnly && token.is_secret());
    let days_after_creation = |at: Option<swarm_model::Timestamp>| {
        (at.unwrap().since(account.created_at).as_secs() + 3600) / (24 * 3600)
    };
    assert_eq!([token.last_used_at, token.expires_at].map(days_after_creation), [0, 25]);
    let rule = |name: &str| {
        let account = accounts.iter().find(|account| account.name == format!("{prefix}-{name}")).unwrap();
        account.token.as_ref().unwrap().oidc_rule().unwrap().clone()
    };
    let github = "https://token.actions.githubusercontent.com repository_id=7 ref=refs/tags/v*";
    assert_eq!([rule("github").to_string(), rule("github").audience], [github, prefix]);
    assert_eq!(rule("gitlab").to_string(), "https://gitlab.invalid project_id=8");
    assert_eq!(engine.query(GetSecrets).await.unwrap().former_roots.len(), 1);
}

async fn check_cluster(engine: &Engine) {
    let cluster = engine.query(GetSecrets).await.unwrap();
    let loss = &cluster.node_loss;
    assert_eq!([loss.host, loss.agent, loss.mass_outage], [60, 120, 180].map(seconds));
    assert_eq!((cluster.certificate_life, cluster.health_port), (seconds(240 * 3600), 13999));
    assert_eq!(cluster.bind_paths, ["/srv"]);
    assert_eq!(cluster.encryption, ClusterEncryption::Off);
    assert_eq!(engine.query(GetNode("node-2".to_owned())).await.unwrap().node.spec.labels["zone"], "east");
    let operators = engine.query(ListOperators).await.unwrap();
    let operator = operators.iter().find(|operator| operator.name == "operator").unwrap();
    assert!(operator.role == OperatorRole::Deployer && operator.registration.is_some());

    let data = engine.query(GetVolume("data".to_owned())).await.unwrap().volume;
    let backups = data.backups.as_ref().unwrap();
    assert_eq!((data.scope, data.warm_copies), (VolumeScope::Single, 1));
    assert_eq!((backups.every, backups.keep), (seconds(6 * 3600), 14));
    let db = engine.query(GetService("db".to_owned())).await.unwrap().service;
    assert_eq!((db.spec.endpoint_mode, db.spec.session_affinity), (EndpointMode::Vip, SessionAffinity::None));
    assert_eq!(db.ports[0].traffic, TrafficPolicy::Cluster);
}

async fn check_format_13(engine: &Engine, prefix: &str, number: u16) {
    assert_eq!(engine.query(GetSecrets).await.unwrap().privileges, swarm_model::PrivilegeProfile::Docker);
    let service = engine.query(GetService(format!("{prefix}-single"))).await.unwrap().service;
    let (task, port) = (&service.spec.task, &service.ports[0]);
    assert!(service.spec.stopped && task.restart.in_place && task.container.no_new_privileges);
    assert_eq!(task.placement.group.as_deref(), Some("together"));
    assert_eq!(task.container.primary_network, Some(format!("{prefix}-network")));
    assert_eq!(task.container.hosts, [("node".to_owned(), "host-gateway".to_owned())]);
    assert_eq!(
        task.container.mounts[0].kind,
        MountKind::Bind { source: "/srv/new".into(), create: true, flags: Default::default() }
    );
    assert!(matches!(task.container.files[0].target, FileTarget::Path { writable: true, .. }));
    assert_eq!(port.host_ips, [std::net::Ipv4Addr::LOCALHOST]);
    let first = number * 1000 + 81;
    assert_eq!((port.published, port.published_range), (Some(first), Some((first, first + 8))));
}

async fn check_route_rules(engine: &Engine, prefix: &str) {
    let spec = &engine.query(GetService(format!("{prefix}-routed"))).await.unwrap().service.spec;
    let rules = &spec.routes.iter().find(|route| route.port == 82).unwrap().rules;
    assert_eq!(rules.allow, ["10.0.0.0/8".parse().unwrap()]);
    assert_eq!(rules.rate_limit.map(|it| (it.requests, it.period)), Some((23, seconds(60))));
    assert_eq!((&*rules.response_headers["X-A"], rules.compress), ("b", true));
    assert_eq!(rules.sticky, Some(swarm_model::Sticky::ClientIp));
    let cluster = engine.query(GetSecrets).await.unwrap();
    assert_eq!(cluster.proxy.options.trusted_proxies, ["192.0.2.0/24".parse().unwrap()]);
    assert!(cluster.proxy.options.proxy_protocol);
}

async fn check_docker_objects(engine: &Engine, prefix: &str) {
    assert!(engine.query(GetSecrets).await.unwrap().docker_settings.docker_as_sent.contains("kind"));
    let volume = engine.query(GetVolume(format!("{prefix}-bound"))).await.unwrap().volume;
    assert_eq!(volume.driver_options["device"], "/srv");
    let network = engine.query(GetNetwork(format!("{prefix}-docker"))).await.unwrap().network;
    assert!(network.spec.docker_as_sent.contains("bridge"));

    let service = |name| engine.query(GetService(format!("{prefix}-{name}")));
    let spec = service("container").await.unwrap().service.spec.clone();
    let container = &spec.task.container;
    assert!(spec.docker_as_sent.contains("unless-stopped"));
    assert_eq!(spec.exposed_ports, ["81/tcp"]);
    assert!(container.literal_text && container.host_ipc && !container.host_uts);
    assert_eq!(container.domain_name.as_deref(), Some("a.test"));
    assert_eq!(container.mac_address.as_deref(), Some("02:42:00:00:00:09"));
    assert_eq!(
        (container.cpu_period, container.memory_swappiness),
        (Some(Duration::from_millis(50)), Some(33))
    );
    assert_eq!(container.device_cgroup_rules, ["c 1:11 w"]);
    assert!(matches!(container.mounts[0].kind, MountKind::Tmpfs { exec: true, uid: 7, gid: 8, .. }));
    let linked = service("linked").await.unwrap().service.spec.clone();
    assert!(linked.task.container.host_uts && linked.task.container.links.contains_key("friend"));
    let sleep = service("sleepy").await.unwrap().service.spec.sleep.unwrap();
    assert_eq!((sleep.after, sleep.whole_stack), (Duration::from_mins(24), false));
    let scoped = service("scoped").await.unwrap().service;
    assert!(scoped.spec.task.container.docker_api_node_scope);
    assert_eq!(scoped.replaced_spec.as_ref().unwrap().mode, ServiceMode::Replicated { replicas: 1 });
}

async fn check_routes(engine: &Engine, prefix: &str) {
    let spec = &engine.query(GetService(format!("{prefix}-routed"))).await.unwrap().service.spec;
    let route = |port| spec.routes.iter().find(|route| route.port == port).unwrap();
    let (api, plain) = (route(8080), route(81));
    assert_eq!((api.address(), &api.tls), (format!("{prefix}.test/api"), &RouteTls::Auto));
    assert_eq!((api.timeout, api.max_body_bytes), (seconds(17), Some(1 << 20)));
    assert!(api.strip_path && api.h2c && !plain.strip_path && !plain.h2c);
    assert_eq!((&plain.tls, plain.timeout), (&RouteTls::Off, seconds(60)));
    assert_eq!(
        spec.canary,
        Some(CanaryPolicy { steps: vec![10, 40], interval: seconds(18), is_manual: true })
    );
    assert_eq!(spec.task.container.docker_api, Some(swarm_model::DockerApiAccess::ReadOnly));
    let log_driver = spec.task.container.log_driver.as_ref().unwrap();
    assert_eq!((&*log_driver.name, &*log_driver.options["tag"]), ("syslog", "routed"));
    let autoscale = spec.autoscale.as_ref().unwrap();
    assert_eq!((autoscale.min, autoscale.max, autoscale.concurrency), (2, 7, Some(19)));
    let certificates = engine.query(ListCertificates).await.unwrap();
    let record = &certificates.iter().find(|view| view.record.host == api.host).unwrap().record;
    assert_eq!(record.issued.as_ref().unwrap().source, CertificateSource::Local);
    assert!(engine.query(GetSecrets).await.unwrap().issuers.local_ca.is_some());
}

async fn check_files(engine: &Engine, prefix: &str) {
    assert_eq!(engine.query(ReadSecret(format!("{prefix}-secret"))).await.unwrap().0, "second");
    let config = engine.query(GetFile(FileKind::Config, format!("{prefix}-config"))).await.unwrap().file;
    let version = config.versions.values().next_back().unwrap();
    assert!(version.is_template && version.content.0 == "slot={{.Task.Slot}}");
    assert!(config.labels["kind"] == "config");
    let registry = engine.query(GetFile(FileKind::Registry, format!("{prefix}.invalid"))).await.unwrap().file;
    let access = &registry.versions.values().next_back().unwrap().content.0;
    assert_eq!(
        serde_json::from_slice::<swarm_image::RegistryConfig>(access).unwrap().mirrors,
        ["mirror.invalid"]
    );
}

async fn check_other_objects(engine: &Engine, prefix: &str, number: u16) {
    let network = engine.query(GetNetwork(format!("{prefix}-network"))).await.unwrap().network;
    assert_eq!(
        format!("{} {} {}", network.subnet, network.gateway, network.ipv6_subnet.unwrap()),
        format!("10.{number}.0.0/24 10.{number}.0.9 fd00:{number}::/64")
    );
    assert!(network.spec.mtu == Some(1300) && network.spec.internal && network.spec.encrypted);
    let volume = engine.query(GetVolume(format!("{prefix}-volume"))).await.unwrap().volume;
    assert_eq!((volume.scope, &*volume.labels["kind"]), (VolumeScope::PerNode, "volume"));
    let stack = engine.query(GetStack(format!("{prefix}-stack"))).await.unwrap();
    assert_eq!(stack.services[0].spec.task.container.args, ["web"]);
    assert_eq!((stack.volumes, stack.files.len()), (vec![format!("{prefix}-stack_files")], 1));

    let service = |name| engine.query(GetService(format!("{prefix}-{name}")));
    let job = service("job").await.unwrap().service.spec.clone();
    assert_eq!(job.mode, ServiceMode::ReplicatedJob { completions: 3, max_concurrent: 2 });
    let schedule = job.schedule.as_ref().unwrap();
    assert_eq!(
        (&*schedule.cron, &*schedule.time_zone, schedule.overlap),
        ("0 3 29 2 *", "Europe/Berlin", OverlapPolicy::Queue)
    );
    assert!(job.task.container.no_network && !job.task.container.privileged);
    let global = service("global").await.unwrap().service.spec.clone();
    let container = &global.task.container;
    assert!(global.mode == ServiceMode::Global);
    assert!(container.host_network && container.host_pid && container.privileged);
    assert!(service("removed").await.is_err());
}

fn check_service(spec: &ServiceSpec, prefix: &str, number: u16, format: u32) {
    assert_eq!(
        (spec.mode, spec.on_node_loss),
        (ServiceMode::Replicated { replicas: 2 }, Some(OnNodeLoss::Wait))
    );
    assert_eq!(spec.session_affinity, SessionAffinity::ClientIp);
    let dependency = &spec.depends_on[&format!("{prefix}-global")];
    assert!(
        dependency.condition == DependencyCondition::Healthy && dependency.restart && dependency.required
    );
    let ports =
        spec.ports.iter().map(|port| (port.protocol, port.mode, port.target, port.published, port.traffic));
    let expected = [
        (Protocol::Tcp, PortMode::Ingress, 80, Some(number * 1000 + 80), TrafficPolicy::PreferLocal),
        (Protocol::Udp, PortMode::Host, 53, Some(number * 1000 + 53), TrafficPolicy::Cluster),
    ];
    assert_eq!(ports.collect::<Vec<_>>(), expected);
    assert!(spec.ports[0].proxy_protocol);
    let policy =
        |parallelism, delay, failure_action, monitor, max_failure_ratio_millionths, order| UpdatePolicy {
            parallelism,
            delay: seconds(delay),
            failure_action,
            monitor: seconds(monitor),
            max_failure_ratio_millionths,
            order: Some(order),
        };
    assert_eq!(spec.update, policy(2, 3, FailureAction::Rollback, 4, 250_000, UpdateOrder::StartFirst));
    assert_eq!(spec.rollback, policy(3, 5, FailureAction::Continue, 6, 500_000, UpdateOrder::StopFirst));

    let task = &spec.task;
    let limits = Limits {
        cpu_nanos: Some(1_500_000_000),
        memory_bytes: Some(64 << 20),
        pids: Some(50),
        disk_bytes: Some(1 << 30),
    };
    assert_eq!(task.limits, limits);
    assert_eq!(task.reservations, Resources { cpu_nanos: 250_000_000, memory_bytes: 32 << 20 });
    let condition = RestartCondition::OnFailure;
    assert_eq!(
        task.restart,
        RestartPolicy {
            condition,
            delay: seconds(7),
            max_attempts: 4,
            window: seconds(90),
            backoff_reset: (format >= 13).then_some(seconds(16)),
            in_place: false
        }
    );
    let constraints: Vec<String> = task.placement.constraints.iter().map(ToString::to_string).collect();
    assert_eq!(constraints.concat().replace(' ', ""), "node.labels.never==trueengine.labels.disk!=slow");
    assert_eq!(task.placement.max_replicas_per_node, Some(1));
}

fn check_container(container: &ContainerSpec) {
    let lists = [
        (&container.entrypoint, "/entry"),
        (&container.args, "argument"),
        (&container.env, "A=1 B=2"),
        (&container.groups, "44"),
        (&container.cap_add, "NET_RAW"),
        (&container.cap_drop, "CHOWN"),
        (&container.dns, "192.0.2.53"),
        (&container.dns_search, "example.org"),
        (&container.dns_options, "ndots:3"),
        (&container.named_devices, "example.com/fpga=0"),
    ];
    lists.into_iter().for_each(|(list, expected)| assert_eq!(list.join(" "), expected));
    let texts = [
        (&container.workdir, "/work"),
        (&container.user, "1000:1001"),
        (&container.hostname, "h{{.Task.Slot}}"),
        (&container.stop_signal, "USR1"),
        (&container.cpuset_cpus, "1"),
        (&container.cpuset_mems, "0"),
    ];
    texts.into_iter().for_each(|(text, expected)| assert_eq!(text.as_deref(), Some(expected)));
    let sizes = [container.shm_bytes, container.cpu_shares, container.memory_swap_bytes];
    assert_eq!(sizes, [8 << 20, 512, 128 << 20].map(Some));
    assert_eq!((container.oom_score_adj, container.blkio_weight), (250, Some(300)));
    assert_eq!(container.stop_grace_period, seconds(21));
    assert!(container.read_only && container.init && container.tty);
    assert!(container.new_privileges && container.seccomp_unconfined);
    assert!(
        !container.privileged && !container.host_network && !container.host_pid && !container.private_users
    );
    assert_eq!((&*container.labels["tier"], &*container.sysctls["net.core.somaxconn"]), ("back", "77"));
    assert_eq!((container.ulimits[0].soft, container.ulimits[0].hard), (99, 100));
    assert_eq!(container.hosts, [("db".to_owned(), "192.0.2.9".to_owned())]);

    let shell = |line: &str| Command::Shell(line.to_owned());
    let health = HealthCheck {
        test: Some(HealthTest::Command(shell("check"))),
        interval: Some(seconds(11)),
        timeout: Some(seconds(12)),
        retries: Some(5),
        start_period: Some(seconds(13)),
        start_interval: Some(seconds(2)),
    };
    assert_eq!(container.health, Some(health));
    assert_eq!(container.post_start, Some(Hook { command: shell("started"), timeout: seconds(14) }));
    assert_eq!(container.pre_stop, Some(Hook { command: shell("stopping"), timeout: seconds(15) }));
}

fn check_mounts(container: &ContainerSpec, prefix: &str) {
    let mounts = [
        (
            "/volume",
            MountKind::Volume { name: format!("{prefix}-volume"), no_copy: true, subpath: "sub".into() },
        ),
        ("/anonymous", MountKind::Anonymous { no_copy: false }),
        ("/bind", MountKind::bind("/srv".into())),
        ("/tmpfs", MountKind::tmpfs(Some(1 << 20), Some(0o750))),
        ("/nfs", MountKind::Nfs { source: "192.0.2.1:/export".into(), options: String::new() }),
    ];
    let found: Vec<_> = container.mounts.iter().map(|mount| (&*mount.target, mount.kind.clone())).collect();
    assert_eq!(found, mounts);
    let device = &container.devices[0];
    assert_eq!((&*device.path_on_host, &*device.path_in_container), ("/dev/null", "/dev/other"));
    let targets: Vec<&FileTarget> = container.files.iter().map(|file| &file.target).collect();
    let key =
        FileTarget::Path { path: "/run/secrets/key".into(), uid: 1, gid: 2, mode: 0o440, writable: false };
    let variable = FileTarget::Env { name: "KEY".into() };
    assert!(targets.contains(&&key) && targets.contains(&&variable), "{targets:?}");
}
