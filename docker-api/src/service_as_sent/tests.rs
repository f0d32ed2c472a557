//! Sends generated specs through the conversions that a request passes, and reads them back.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const SEEDS: u64 = 300;

/// The places of a spec, with values that have an effect and are spelled as the cluster spells them.
#[rustfmt::skip]
fn effective_options() -> Vec<(&'static str, Value)> {
    let file = json!({"Name": "f", "UID": "1", "GID": "2", "Mode": 256});
    let policy = |action: &str, order: &str| json!({
        "Parallelism": 2, "Delay": 3_000, "FailureAction": action, "Monitor": 4_000, "MaxFailureRatio": 0.25, "Order": order,
    });
    vec![
        ("/Labels", json!({"a": "", "Options": "b"})),
        ("/Mode", json!({"Replicated": {"Replicas": 0}})),
        ("/Mode", json!({"ReplicatedJob": {"MaxConcurrent": 2, "TotalCompletions": 3}})),
        ("/Mode", json!({"Global": {}})),
        ("/Mode", json!({"GlobalJob": {}})),
        ("/UpdateConfig", policy("rollback", "start-first")),
        ("/RollbackConfig", policy("continue", "stop-first")),
        ("/EndpointSpec", json!({"Mode": "dnsrr"})),
        ("/EndpointSpec", json!({"Mode": "vip", "Ports": [
            {"Protocol": "udp", "TargetPort": 53, "PublishedPort": 53, "PublishMode": "host"},
            {"Protocol": "tcp", "TargetPort": 80, "PublishMode": "ingress"},
        ]})),
        ("T/ForceUpdate", json!(3)),
        ("T/Resources/Limits", json!({"NanoCPUs": 2_000_000, "MemoryBytes": 1 << 30, "Pids": 9})),
        ("T/Resources/Reservations/NanoCPUs", json!(1_000_000)),
        ("T/Resources/Reservations/MemoryBytes", json!(1 << 29)),
        ("T/Resources/Reservations/GenericResources", json!([{"DiscreteResourceSpec": {"Kind": "gpu", "Value": 2}}])),
        ("T/RestartPolicy", json!({"Condition": "none", "Delay": 0, "MaxAttempts": 2, "Window": 7_000})),
        ("T/Placement/Constraints", json!(["node.role==manager", "node.labels.a!=b"])),
        ("T/Placement/Preferences", json!([{"Spread": {"SpreadDescriptor": "node.labels.zone"}}])),
        ("T/Placement/MaxReplicas", json!(2)),
        ("T/Networks", json!([{"Target": "id-a", "Aliases": ["db"]}, {"Target": "id-b"}])),
        ("T/LogDriver", json!({"Name": "syslog", "Options": {"tag": "t"}})),
        ("C/Labels", json!({"k": "v"})), ("C/Command", json!(["sh", ""])), ("C/Args", json!(["-c"])),
        ("C/Hostname", json!("h")), ("C/Env", json!(["B=1", "A="])), ("C/Dir", json!("/w")), ("C/User", json!("u")),
        ("C/Groups", json!(["9", "1"])), ("C/TTY", json!(true)), ("C/OpenStdin", json!(true)), ("C/ReadOnly", json!(true)),
        ("C/Init", json!(true)), ("C/StopSignal", json!("SIGINT")), ("C/StopGracePeriod", json!(0)),
        ("C/OomScoreAdj", json!(5)), ("C/Hosts", json!(["10.0.0.2 b", "10.0.0.1 a"])),
        ("C/Sysctls", json!({"net.core.somaxconn": "9"})),
        ("C/CapabilityAdd", json!(["CAP_NET_RAW", "CAP_CHOWN"])), ("C/CapabilityDrop", json!(["ALL"])),
        ("C/Ulimits", json!([{"Name": "core", "Soft": 0, "Hard": -1}])),
        ("C/Privileges/NoNewPrivileges", json!(true)), ("C/Privileges/Seccomp", json!({"Mode": "unconfined"})),
        ("C/DNSConfig", json!({"Nameservers": ["10.0.0.9", "10.0.0.1"], "Search": ["s"], "Options": ["rotate"]})),
        ("C/Healthcheck", json!({
            "Test": ["CMD", "true"], "Interval": 2_000_000_000, "Timeout": 1_000_000_000, "Retries": 2,
            "StartPeriod": 3_000_000_000_u64, "StartInterval": 500_000_000,
        })),
        ("C/Mounts", json!([
            {"Type": "volume", "Source": "v", "Target": "/v", "VolumeOptions": {"NoCopy": true, "Subpath": "s"}},
            {"Type": "bind", "Source": "/srv", "Target": "/b", "ReadOnly": true, "BindOptions": {"CreateMountpoint": true}},
            {"Type": "tmpfs", "Target": "/t", "TmpfsOptions": {"SizeBytes": 4_096, "Mode": 448}},
        ])),
        ("C/Secrets", json!([{"SecretID": "id-s", "SecretName": "s", "File": file}])),
        ("C/Configs", json!([{"ConfigID": "id-c", "ConfigName": "c", "File": {"Name": "/etc/c", "UID": "0", "GID": "0", "Mode": 292}}])),
    ]
}

/// Other spellings, and options without effect. The flag is whether the option must cause a warning.
#[rustfmt::skip]
fn other_options() -> Vec<(&'static str, Value, bool)> {
    let policy = |action: &str| json!({"Parallelism": 0, "Delay": 5, "FailureAction": action, "MaxFailureRatio": 0.123_456_7});
    vec![
        ("/UpdateConfig", policy("pause"), false),
        ("/RollbackConfig", policy("rollback"), true),
        ("/Networks", json!([{"Target": "id-b"}, {"Target": "id-a"}]), false),
        ("/EndpointSpec", json!({"Mode": "vip", "Ports": [{"Name": "web", "Protocol": "tcp", "TargetPort": 80, "PublishMode": "ingress"}]}), false),
        ("T/Networks", json!([{"Target": "id-b", "Aliases": ["z", "y"], "DriverOpts": {"a": "b"}}, {"Target": "id-a"}]), true),
        ("T/RestartPolicy", json!({"Condition": "any", "Delay": 5, "MaxAttempts": 0}), false),
        ("T/Resources", json!({}), false),
        ("T/Resources/SwapBytes", json!(5), true),
        ("T/Resources/MemorySwappiness", json!(5), true),
        ("T/Resources/Reservations/GenericResources", json!([{"NamedResourceSpec": {"Kind": "gpu", "Value": "a"}}]), true),
        ("T/Placement/Constraints", json!(["node.role == manager", "node.labels.a != b"]), false),
        ("T/Placement/Constraints", json!(["node.rol != manager"]), true),
        ("T/Placement/Preferences", json!([{"Spread": {"SpreadDescriptor": "node.hostname"}}]), true),
        ("T/Placement/Platforms", json!([{"Architecture": "x86_64", "OS": "linux"}]), true),
        ("T/LogDriver", json!({"Options": {"max-size": "1m"}}), true),
        ("T/LogDriver", json!({"Name": "none"}), true),
        ("C/Image", json!("docker.io/library/app"), false),
        ("C/Image", json!("app@sha256:1"), false),
        ("C/Env", json!(["A", "B=1"]), false),
        ("C/Init", json!(false), false),
        ("C/Hosts", json!(["10.0.0.1 a b"]), false),
        ("C/Healthcheck", json!({}), false),
        ("C/Isolation", json!("process"), true),
        ("C/CapabilityAdd", json!(["sys_time"]), false),
        ("C/Privileges/SELinuxContext", json!({"Disable": true, "User": ""}), false),
        ("C/Privileges/CredentialSpec", json!({"File": "f"}), true),
        ("C/Privileges/AppArmor", json!({"Mode": "default"}), true),
        ("C/Configs", json!([{"ConfigID": "id-c", "ConfigName": "c", "Runtime": {}}]), true),
        ("C/Secrets", json!([{"SecretID": "id-s", "SecretName": "s", "File": {"Name": "/run/secrets/s", "UID": "0", "GID": "0", "Mode": 0}}]), false),
        ("C/Mounts", json!([{"Type": "volume", "Source": "v", "Target": "/v", "VolumeOptions": {"DriverConfig": {"Name": "local"}}}]), false),
    ]
}

fn pointer(place: &str) -> String {
    match place.split_once('/') {
        Some(("T", rest)) => format!("/TaskTemplate/{rest}"),
        Some(("C", rest)) => format!("{CONTAINER}/{rest}"),
        _ => place.to_owned(),
    }
}

/// Returns the smallest spec that Docker returns unchanged, with these options.
fn request<'a>(options: impl IntoIterator<Item = (&'a str, Value)>) -> Value {
    let mut spec = json!({
        "Name": "web", "Labels": {}, "Mode": {"Replicated": {"Replicas": 1}},
        "TaskTemplate": {"ContainerSpec": {"Image": "app:1", "Isolation": "default"}, "ForceUpdate": 0, "Runtime": "container"},
    });
    for (place, value) in options {
        *pointer(place).split('/').skip(1).fold(&mut spec, |parent, key| &mut parent[key]) = value;
    }
    for key in ["CredentialSpec", "SELinuxContext"] {
        set_if_absent(&mut spec, &format!("{CONTAINER}/Privileges/{key}"), Value::Null);
    }
    spec
}

fn catalog() -> Catalog {
    let network =
        |name: &str| v1::Network { id: format!("id-{name}"), name: name.into(), ..Default::default() };
    let file = |kind: v1::FileKind, name: &str| v1::FileObject {
        id: format!("id-{name}"),
        kind: kind.into(),
        name: name.into(),
        ..Default::default()
    };
    let files = [file(v1::FileKind::Secret, "s"), file(v1::FileKind::Config, "c")];
    Catalog::new(vec![network("a"), network("b")], files)
}

fn container(spec: &mut v1::ServiceSpec) -> &mut v1::ContainerSpec {
    spec.task.as_mut().unwrap().container.as_mut().unwrap()
}

/// Stores a request as the managers do. A tag resolves to `digest`.
fn store(sent: &Value, current: &v1::ServiceSpec, digest: &str) -> (v1::ServiceSpec, Vec<String>) {
    let parsed = go_json::from_slice(sent.to_string().as_bytes()).unwrap();
    let (spec, mut warnings) = Conversion::new(parsed, current, &catalog()).unwrap().finish(
        current,
        &catalog(),
        ApiVersion::CURRENT,
    );
    let mut stored =
        swarm_model::ServiceSpec::try_from(spec).unwrap_or_else(|error| panic!("{error}: {sent}"));
    let known = swarm_model::ServiceSpec::try_from(current.clone())
        .map(|it| it.ineffective_settings())
        .unwrap_or_default();
    warnings.extend(stored.ineffective_settings().into_iter().filter(|it| !known.contains(it)));
    let image = &mut stored.task.container.image;
    if image.digest.is_none() {
        image.digest = Some(image.name.split_once('@').map_or(digest, |(_, pinned)| pinned).to_owned());
    }
    stored.task.placement.platforms =
        vec![swarm_model::Platform { os: "linux".into(), arch: "amd64".into() }];
    ((&stored).into(), warnings)
}

fn create(sent: &Value) -> (v1::ServiceSpec, Vec<String>) {
    store(sent, &v1::ServiceSpec::default(), "sha256:1")
}

#[test]
fn a_spec_reads_back_as_sent_and_sending_it_again_changes_nothing() {
    let others = other_options().into_iter().map(|(place, value, _)| (place, value));
    let options: Vec<_> = effective_options().into_iter().chain(others).collect();
    for seed in 0..SEEDS {
        let mut random = StdRng::seed_from_u64(seed);
        let share = random.random_range(0.05..0.7);
        let sent = request(options.iter().filter(|_| random.random_bool(share)).cloned());
        let (stored, _) = create(&sent);
        assert_eq!(read_back(&stored, &catalog()), sent, "seed {seed}");
        assert_eq!(store(&sent, &stored, "sha256:1"), (stored.clone(), Vec::new()), "seed {seed}");
        let mut with_defaults = sent;
        insert_defaults(&mut with_defaults, &stored, &catalog());
        let (rewritten, _) = store(&with_defaults, &stored, "sha256:1");
        assert_eq!(
            v1::ServiceSpec { docker_as_sent: stored.docker_as_sent.clone(), ..rewritten },
            stored,
            "seed {seed}"
        );
    }
}

#[test]
fn an_option_with_an_effect_needs_no_record_and_causes_no_warning() {
    for (place, value) in effective_options() {
        let (stored, warnings) = create(&request([(place, value.clone())]));
        let shown = read_back(&v1::ServiceSpec { docker_as_sent: String::new(), ..stored }, &catalog());
        assert_eq!((shown.pointer(&pointer(place)), warnings), (Some(&value), Vec::new()), "{place}");
    }
}

#[test]
fn an_option_without_effect_causes_a_warning() {
    for (place, value, is_ignored) in other_options() {
        let (_, warnings) = create(&request([(place, value.clone())]));
        assert_eq!(warnings.len(), usize::from(is_ignored), "{place} {value}: {warnings:?}");
    }
}

#[test]
fn a_request_is_completed_as_in_docker() {
    let sent = json!({
        "name": "web", "Mode": {"replicated": {}}, "Networks": [{"Target": "a"}],
        "EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 0}]},
        "TaskTemplate": {"ContainerSpec": {"Image": "app:1", "Env": [], "TTY": false, "Labels": {}}, "RestartPolicy": {}},
    });
    let expected = request([
        ("/Networks", json!([{"Target": "id-a"}])),
        (
            "/EndpointSpec",
            json!({"Mode": "vip", "Ports": [{"Protocol": "tcp", "TargetPort": 80, "PublishMode": "ingress"}]}),
        ),
        ("T/RestartPolicy", json!({"Condition": "any", "MaxAttempts": 0})),
    ]);
    assert_eq!(read_back(&create(&sent).0, &catalog()), expected);
}

#[test]
fn later_changes_are_never_hidden() {
    let (mut stored, _) = create(&request([("/Networks", json!([{"Target": "id-a"}]))]));
    let changed = container(&mut stored);
    (changed.networks, changed.init) = (Vec::new(), true);
    changed.image =
        Some(v1::ImageRef { name: "app:2".into(), digest: "sha256:2".into(), ..Default::default() });
    let expected = request([("C/Init", json!(true)), ("C/Image", json!("app:2@sha256:2"))]);
    assert_eq!(read_back(&stored, &catalog()), expected);
}

#[test]
fn a_moved_tag_is_deployed_only_by_a_request_for_the_tag() {
    let (stored, _) = create(&request([]));
    for (digest, expected) in [("sha256:1", "app:1"), ("sha256:2", "app:1@sha256:1")] {
        let image =
            v1::Image { name: "docker.io/library/app:1".into(), digest: digest.into(), ..Default::default() };
        let mut shown = read_back(&stored, &catalog());
        show_outdated_digest(&mut shown, &stored, &[image]);
        assert_eq!(shown.pointer(IMAGE), Some(&json!(expected)));
        for (sent, deployed) in [(shown, "sha256:1"), (request([]), digest)] {
            let (mut updated, _) = store(&sent, &stored, digest);
            assert_eq!(container(&mut updated).image.as_ref().unwrap().digest, deployed);
        }
    }
}

#[test]
fn an_unknown_constraint_key_matches_no_node() {
    let (stored, _) = create(&request([("T/Placement/Constraints", json!(["node.rol!=manager"]))]));
    assert_eq!(stored.task.unwrap().placement.unwrap().constraints, ["node.id==(unknown key node.rol)"]);
}
