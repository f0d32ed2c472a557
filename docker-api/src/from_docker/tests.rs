//! Tests of the conversion of Docker's specs.

use serde_json::{Value, json};
use swarm_proto::v1;
use swarm_proto::v1::mount::{Kind, Nfs, Tmpfs};

use super::{Warnings, keep_unknown_fields, service_spec};
use crate::call::ApiVersion;
use crate::go_json;
use crate::to_docker::{self, Catalog};

fn texts(texts: &[&str]) -> Vec<String> {
    texts.iter().map(ToString::to_string).collect()
}

fn mounts() -> Vec<v1::Mount> {
    let mount = |target: &str, kind| v1::Mount {
        target: target.into(),
        read_only: true,
        kind: Some(kind),
        ..Default::default()
    };
    vec![
        v1::Mount {
            volume_no_copy: true,
            volume_subpath: "sub".into(),
            ..mount("/v", Kind::VolumeName("v".into()))
        },
        v1::Mount { bind_create: true, ..mount("/b", Kind::BindSource("/srv".into())) },
        v1::Mount {
            bind_no_exec: true,
            bind_no_symfollow: true,
            ..mount("/bx", Kind::BindSource("/srv".into()))
        },
        mount("/a", Kind::VolumeName(String::new())),
        mount("/n", Kind::Nfs(Nfs { source: "10.0.0.1:/x".into(), options: "vers=4.2,hard".into() })),
        mount("/t", Kind::Tmpfs(Tmpfs { size_bytes: 4096, mode: Some(0o700), exec: true, uid: 1, gid: 2 })),
    ]
}

fn files() -> Vec<v1::FileUse> {
    let file = |kind: v1::FileKind| v1::FileUse {
        kind: kind.into(),
        source: "f".into(),
        version: 3,
        ..Default::default()
    };
    vec![
        v1::FileUse { target: "/f".into(), writable: true, mode: Some(0o644), ..file(v1::FileKind::Config) },
        v1::FileUse { env: "TOKEN".into(), ..file(v1::FileKind::Secret) },
        v1::FileUse {
            target: "/run/secrets/f".into(),
            uid: 1,
            gid: 2,
            mode: Some(0o400),
            ..file(v1::FileKind::Secret)
        },
    ]
}

/// Lists every field, so that a new option must be added here.
#[rustfmt::skip]
fn container() -> v1::ContainerSpec {
    let test = Some(v1::health_check::Test::Http(v1::health_check::Http { port: 80, path: "/ok".into() }));
    let hook = Some(v1::Hook { command: None, timeout_micros: 1 });
    let map = || [("k".to_owned(), "v".to_owned())].into();
    v1::ContainerSpec {
        image: Some(v1::ImageRef { name: "docker.io/library/a:1".into(), digest: "sha256:1".into(), in_cluster_store: true, no_resolve: false }),
        entrypoint: texts(&["e"]), args: texts(&["a"]), env: texts(&["B=1", "A=2"]), workdir: "/w".into(), user: "u".into(),
        groups: texts(&["9", "1"]), hostname: "h".into(), labels: map(), sysctls: map(), mounts: mounts(), files: files(),
        hosts: vec![v1::HostEntry { name: "n".into(), address: "host-gateway".into() }],
        read_only: true, init: true, tty: true, cap_add: texts(&["NET_RAW", "chown"]), cap_drop: texts(&["ALL"]),
        ulimits: vec![v1::Ulimit { name: "core".into(), soft: 1, hard: u64::MAX }],
        stop_signal: "INT".into(), stop_grace_period: Some(0), post_start: hook.clone(), pre_stop: hook,
        health: Some(v1::HealthCheck { test, interval_micros: 1, timeout_micros: 2, retries: 3, start_period_micros: 4, start_interval_micros: 5 }),
        privileged: true, devices: vec![v1::Device::default()], named_devices: texts(&["a/b=c"]), host_network: true, host_pid: true,
        new_privileges: true, no_new_privileges: false, seccomp_unconfined: true, private_users: true, shm_bytes: 1,
        dns: texts(&["10.0.0.9", "10.0.0.1"]), dns_search: texts(&["s"]), dns_options: texts(&["o"]), oom_score_adj: -5,
        cpu_shares: 2, cpuset_cpus: "0".into(), cpuset_mems: "0".into(), memory_swap_bytes: 3, blkio_weight: 10, cpu_burst: 7,
        open_stdin: true, generic_resources: [("gpu".to_owned(), u64::MAX)].into(), keep_unhealthy: true,
        networks: vec![v1::NetworkUse { name: "back".into(), aliases: texts(&["db"]) }], primary_network: "back".into(),
        chosen_addresses: vec![v1::ChosenAddress { network: "back".into(), ipv4: "10.0.0.5".into(), ipv6: String::new() }],
        network_of: "other".into(), no_network: false, docker_api: v1::DockerApiAccess::Admin.into(),
        docker_api_node_scope: true, literal_text: true,
        domain_name: "d".into(), mac_address: "02:00:00:00:00:01".into(), cpu_period: 1_000, memory_swappiness: Some(0),
        host_uts: true, host_ipc: true, device_cgroup_rules: texts(&["c 1:2 r"]), links: map(),
        log_driver: Some(v1::LogDriver { name: "syslog".into(), options: map() }),
    }
}

#[rustfmt::skip]
fn spec() -> v1::ServiceSpec {
    let job = v1::service_mode::ReplicatedJob { total_completions: 3, max_concurrent: 0 };
    let policy = Some(v1::UpdatePolicy { parallelism: Some(0), delay_micros: 1, failure_action: 2, monitor_micros: Some(0), max_failure_ratio: 0.5, order: 0 });
    let published_range = Some(v1::port_spec::Range { first: 1, last: 2 });
    v1::ServiceSpec {
        name: "web".into(), labels: [("a".to_owned(), "b".to_owned())].into(), update: policy, rollback: policy,
        mode: Some(v1::ServiceMode { mode: Some(v1::service_mode::Mode::ReplicatedJob(job)) }),
        ports: vec![v1::PortSpec { protocol: 1, mode: 1, target: 80, published: 0, traffic: 2, proxy_protocol: true, host_ips: texts(&["127.0.0.1"]), published_range }],
        exposed_ports: texts(&["81/tcp"]),
        on_node_loss: 3, follow_tag: true, endpoint_mode: 1, session_affinity: 1, stopped: true,
        depends_on: vec![v1::Dependency::default()], schedule: Some(v1::Schedule::default()),
        routes: vec![v1::Route { host: "a.test".into(), port: 80, ..Default::default() }],
        autoscale: Some(v1::Autoscale { min: 2, max: 3, cpu_nanos: 4, concurrency: 5, scale_down_after: 6 }),
        canary: Some(v1::CanaryPolicy { steps: vec![5], interval: 1, manual: true }),
        sleep: Some(v1::SleepPolicy { after_ms: 1_000, whole_stack: true }),
        readiness: Some(v1::ReadinessPolicy { timeout: 1, skip_ports: true, ignore_requests: true }),
        replace_outliers: Some(1), docker_as_sent: String::new(),
        task: Some(v1::TaskSpec {
            container: Some(container()), force_update: 7,
            limits: Some(v1::Limits { cpu_nanos: 1, memory_bytes: 2, pids: 3, disk_bytes: 4 }),
            reservations: Some(v1::Resources { cpu_nanos: 1, memory_bytes: 2 }),
            restart: Some(v1::RestartPolicy { condition: 2, delay_micros: Some(1), max_attempts: 2, window_micros: 3, backoff_reset_micros: 4, in_place: true }),
            placement: Some(v1::Placement {
                constraints: texts(&["b==1", "a==1"]), preferences: texts(&["spread=node.labels.z"]), max_replicas_per_node: 1,
                platforms: vec![v1::Platform::default()], group: "g".into(),
            }),
        }),
    }
}

fn round_trip(client: ApiVersion, edit: impl Fn(&mut Value)) -> v1::ServiceSpec {
    let catalog =
        Catalog::new(vec![v1::Network { id: "n1".into(), name: "back".into(), ..Default::default() }], []);
    let mut json = json!(to_docker::service_spec(&spec(), &catalog));
    edit(&mut json);
    let sent = go_json::from_slice(json.to_string().as_bytes()).expect("a spec");
    let mut written = service_spec(sent, spec(), &catalog, &mut Warnings::default()).expect("a valid spec");
    keep_unknown_fields(&mut written, &spec(), client);
    written
}

#[test]
fn writing_back_changes_nothing() {
    assert_eq!(round_trip(ApiVersion::CURRENT, |_| {}), spec());
}

#[test]
fn the_docker_clis_normalization_changes_nothing() {
    let normalize = |json: &mut Value| {
        json["TaskTemplate"]["Placement"]["Constraints"] = json!(["a==1", "b==1"]);
        let container = &mut json["TaskTemplate"]["ContainerSpec"];
        container["CapabilityAdd"] = json!(["CAP_CHOWN", "CAP_NET_RAW"]);
        container["Mounts"].as_array_mut().unwrap().reverse();
    };
    assert_eq!(round_trip(ApiVersion::CURRENT, normalize), spec());
}

#[test]
fn only_a_client_that_knows_a_field_can_remove_it() {
    let without_subpath = |json: &mut Value| {
        json["TaskTemplate"]["ContainerSpec"]["Mounts"][0]["VolumeOptions"]["Subpath"] = Value::Null
    };
    assert_eq!(round_trip(ApiVersion(1, 44), without_subpath), spec());
    let task = round_trip(ApiVersion(1, 45), without_subpath).task.unwrap();
    assert_eq!(task.container.unwrap().mounts[0].volume_subpath, "");
}

#[test]
fn a_changed_loopback_port_stays_on_loopback() {
    for field in ["PublishedPort", "TargetPort"] {
        let ports =
            round_trip(ApiVersion::CURRENT, |json| json["EndpointSpec"]["Ports"][0][field] = json!(9)).ports;
        assert_eq!(json!(to_docker::port(&ports[0]))[field], 9);
        assert_eq!(ports[0].host_ips, ["127.0.0.1"], "{field}");
    }
}

#[test]
fn removing_a_network_removes_its_options() {
    let written = round_trip(ApiVersion::CURRENT, |json| json["TaskTemplate"]["Networks"] = json!([]));
    let container = written.task.unwrap().container.unwrap();
    assert_eq!(
        (container.networks.len(), container.chosen_addresses.len(), &*container.primary_network),
        (0, 0, "")
    );
}
