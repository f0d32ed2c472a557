//! Tests the translation of Compose files into a cluster stack.

use serde_json::Value;
use swarm_compose::cluster::{Content, LocalPathKind, Permissions, Stack};
use swarm_compose::open;
use swarm_model::DependencyCondition;

use crate::cases::{MemoryFiles, request};

const COMMON_DEFINITIONS: &str = "
  db: {image: db}
networks:
  front: {driver_opts: {com.docker.network.driver.mtu: 1400}, ipam: {config: [{subnet: 10.9.0.0/16}]}}
  six: {ipam: {config: [{subnet: 10.8.0.0/16, gateway: 10.8.0.9}, {subnet: 'fd00:0:0:1::/64'}]}}
volumes:
  data: {labels: {a: b}}
  nas: {driver_opts: {type: nfs, o: 'addr=10.0.0.5,nfsvers=4', device: ':/srv'}}
configs: {conf: {content: a}}
secrets: {key: {environment: HOME}}
";

fn stack(service: &str) -> Result<Stack, String> {
    let text = format!("services:\n  web: {{image: web, {service}}}{COMMON_DEFINITIONS}");
    let files = MemoryFiles([("/app/compose.yaml".to_owned(), text)].into());
    let project = open(&request(), &files).map_err(|error| format!("not even read: {error}"))?;
    let look = |path: &str, is_written: bool| match path {
        "/app/web.conf" => LocalPathKind::UploadedFile(Permissions::default()),
        "/app/web.key" => LocalPathKind::UploadedFile(Permissions { mode: 0o600, uid: 7, gid: 8 }),
        "/app/site" if is_written => LocalPathKind::DataDirectory { reason: String::new() },
        "/app/site" => LocalPathKind::UploadedDirectory(vec![(
            "a/b".to_owned(),
            Permissions { mode: 0o755, uid: 0, gid: 0 },
        )]),
        _ => LocalPathKind::Missing,
    };
    Stack::new(&project, &look)
        .map_err(|error| format!("{error}: {}", error.advice.as_deref().unwrap_or("-")))
}

/// Compares parts of the service's spec with the expected JSON. Each part is selected by a JSON pointer.
fn check(service: &str, expected: &[(&str, &str)]) {
    let stack = stack(service).unwrap_or_else(|error| panic!("{service}: {error}"));
    let spec = serde_json::to_value(&stack.services["web"].spec).unwrap();
    for (path, expected) in expected {
        let expected: Value = serde_json::from_str(expected).unwrap();
        assert_eq!(spec.pointer(path), Some(&expected), "{service}: {path} of {spec:#}");
    }
}

fn check_rejected(service: &str, expected: &str) {
    assert_eq!(stack(service).map(drop).unwrap_err(), expected, "{service}");
}

#[test]
fn an_empty_entrypoint_differs_from_an_absent_one() {
    for (value, expected) in
        [("[]", r#"["", ""]"#), ("''", r#"["", ""]"#), ("['']", r#"[""]"#), ("null", "[]")]
    {
        check(&format!("entrypoint: {value}"), &[("/task/container/entrypoint", expected)]);
    }
}

#[test]
fn container_keys_are_translated() {
    let container = "/task/container";
    let at = |path: &str| format!("{container}{path}");
    check(
        "command: run -x, entrypoint: [sh], environment: {A: 'b {{.x}}', B: '{{ .Node.ID }}{{', NONE: }, working_dir: /w, hostname: h, domainname: d",
        &[
            (&at("/args"), r#"["run", "-x"]"#),
            (&at("/entrypoint"), r#"["sh"]"#),
            (&at("/env"), r#"["A=b {{\"{{\"}}.x}}", "B={{ .Node.ID }}{{\"{{\"}}", "NONE"]"#),
            (&at("/workdir"), r#""/w""#),
            (&at("/hostname"), r#""h.d""#),
        ],
    );
    check(
        "healthcheck: {test: curl x, interval: 5s, retries: 2}, ulimits: {nofile: 5, core: {soft: 0, hard: -1}}, devices: [/dev/fuse, nvidia.com/gpu=0]",
        &[
            (&at("/health/test/Command/Shell"), r#""curl x""#),
            (&at("/health/interval/secs"), "5"),
            (&at("/ulimits/0"), r#"{"name": "core", "soft": 0, "hard": 18446744073709551615}"#),
            (&at("/named_devices"), r#"["nvidia.com/gpu=0"]"#),
            (&at("/devices/0/path_in_container"), r#""/dev/fuse""#),
        ],
    );
}

#[test]
fn service_keys_are_translated() {
    check("tty: true", &[("/name", r#""app_web""#), ("/task/restart/condition", r#""OnFailure""#)]);
    check(
        "hostname: '', platform: '$NONE', restart: '', pid: '', container_name: ab",
        &[("/task/container/hostname", "null"), ("/task/container/networks/app_default", r#"["ab", "web"]"#)],
    );
    check("deploy: {mode: global}", &[("/mode", r#""Global""#)]);
    check(
        "deploy: {mode: replicated-job, replicas: 3}, x-swarm: {schedule: '0 3 * * *'}",
        &[("/mode/ReplicatedJob/completions", "3"), ("/schedule/cron", r#""0 3 * * *""#)],
    );
    check(
        "deploy: {mode: global-job}, x-swarm: {schedule: {cron: '@daily', time_zone: Europe/Berlin, overlap: queue}}",
        &[("/schedule/time_zone", r#""Europe/Berlin""#), ("/schedule/overlap", r#""Queue""#)],
    );
    check(
        "ports: ['8080:80', '8443:443'], x-swarm: {ports: {80/tcp: {traffic: local-only, proxy_protocol: v2}}, session_affinity: client-ip}",
        &[
            ("/ports/0/traffic", r#""LocalOnly""#),
            ("/ports/0/proxy_protocol", "true"),
            ("/ports/1", r#"{"protocol": "Tcp", "mode": "Ingress", "target": 443, "published": 8443}"#),
            ("/session_affinity", r#""ClientIp""#),
        ],
    );
    check("restart: unless-stopped", &[("/task/restart/condition", r#""Any""#)]);
    check("restart: 'on-failure:3'", &[("/task/restart/max_attempts", "3")]);
    check(
        "cpus: 0.5, mem_limit: 64m, deploy: {replicas: 3, update_config: {parallelism: 2, max_failure_ratio: 0.1, order: start-first}, \
         placement: {constraints: [node.labels.ssd==true], max_replicas_per_node: 1}}",
        &[
            ("/task/limits/cpu_nanos", "500000000"),
            ("/task/limits/memory_bytes", "67108864"),
            ("/mode/Replicated/replicas", "3"),
            ("/update/parallelism", "2"),
            ("/update/max_failure_ratio_millionths", "100000"),
            ("/task/placement/max_replicas_per_node", "1"),
            ("/task/placement/constraints/0/value", r#""true""#),
        ],
    );
    check(
        "deploy: {restart_policy: {condition: none}}, restart: always",
        &[("/task/restart/condition", r#""None""#)],
    );
}

#[test]
fn ports_and_network_aliases_are_translated() {
    check(
        "ports: ['8080:80', '127.0.0.1:1:1', {target: 53, published: 53, protocol: udp, mode: host}], networks: {front: {aliases: [x]}}, container_name: shop",
        &[
            ("/ports/0/published", "8080"),
            ("/ports/1/host_ips", r#"["127.0.0.1"]"#),
            ("/ports/2", r#"{"protocol": "Udp", "mode": "Host", "target": 53, "published": 53}"#),
            ("/task/container/networks", r#"{"app_front": ["shop", "web", "x"]}"#),
        ],
    );
    let stack = stack("networks: [front], links: ['db:sql'], depends_on: {db: {condition: service_healthy}}")
        .unwrap();
    let networks = &stack.networks.iter().find(|network| network.name == "app_front").unwrap();
    assert_eq!(
        (networks.mtu, networks.subnet.map(|subnet| subnet.to_string())),
        (Some(1400), Some("10.9.0.0/16".to_owned()))
    );
    let with_six = self::stack("networks: [six]").unwrap();
    let six = with_six.networks.into_iter().find(|network| network.name == "app_six").unwrap();
    assert!(six.ipv6 && six.ipv6_subnet.is_some() && six.gateway.is_some());
    let db = &stack.services["db"].spec.task.container;
    assert!(db.networks["app_default"].contains("sql"));
    assert_eq!(stack.services["web"].spec.depends_on["app_db"].condition, DependencyCondition::Healthy);
    let notes: Vec<_> = stack.notes.iter().map(|note| note.key.as_str()).collect();
    assert_eq!(notes, ["services.web.links"]);
}

#[test]
fn the_primary_network_is_chosen_by_priority_and_then_by_name() {
    for (keys, primary) in [
        ("init: true", r#""app_default""#),
        ("networks: [six, front]", r#""app_front""#),
        ("networks: {front: {}, six: {priority: 1}}", r#""app_six""#),
        ("networks: {front: {priority: 9}, six: {gw_priority: 1}}", r#""app_six""#),
    ] {
        check(keys, &[("/task/container/primary_network", primary)]);
    }
    for mode in ["host", "none", "'service:db'"] {
        let stack = stack(&format!("network_mode: {mode}")).unwrap();
        assert_eq!(stack.services["web"].spec.task.container.primary_network, None, "{mode}");
    }
}

#[test]
fn extra_hosts_take_addresses_and_host_gateway() {
    check("extra_hosts: {a: host-gateway}", &[("/task/container/hosts", r#"[["a", "host-gateway"]]"#)]);
    let error = stack("extra_hosts: ['a:gateway']").map(drop).unwrap_err();
    assert!(error.ends_with("use an IP address or host-gateway"), "{error}");
}

#[test]
fn ports_keep_their_host_addresses_and_ranges() {
    check("ports: ['[::1]:80:80', '127.0.0.1:80:80']", &[("/ports/0/host_ips", r#"["127.0.0.1", "::1"]"#)]);
    let open = r#"[{"protocol": "Tcp", "mode": "Ingress", "target": 80, "published": 80}]"#;
    check("ports: ['0.0.0.0:80:80', '[::]:80:80']", &[("/ports", open)]);
    check(
        "ports: ['8000-8010:80', {target: 81, published: 70-79, host_ip: 10.0.0.1}]",
        &[
            ("/ports/0/published_range", "[8000, 8010]"),
            ("/ports/1/published_range", "[70, 79]"),
            ("/ports/1/host_ips", r#"["10.0.0.1"]"#),
        ],
    );
}

#[test]
fn sharing_the_network_of_a_service_creates_a_sidecar() {
    check(
        "network_mode: 'service:db', container_name: proxy",
        &[("/task/container/network_of", r#""app_db""#)],
    );
    let alone = stack("network_mode: 'service:db'").unwrap().services.remove("web").unwrap().spec;
    assert!(alone.depends_on.is_empty() && alone.task.container.networks.is_empty());
    check(
        "network_mode: 'service:db', depends_on: {db: {condition: service_healthy, restart: true}}",
        &[("/depends_on/app_db", r#"{"condition": "Healthy", "restart": false, "required": true}"#)],
    );
    check_rejected(
        "network_mode: 'service:db', ports: ['80:80']",
        "compose.yaml:2:3: services.web is invalid: ports: cannot be set on sidecar app_web, which shares the network and placement of service app_db; \
         set it on that service instead: fix that setting in the Compose file",
    );
}

#[test]
fn pre_start_hooks_become_jobs_with_the_mounts_of_the_service() {
    let text = "environment: {A: 1, B: 2}, user: '5', volumes: ['data:/d'], entrypoint: [x], depends_on: [db], \
                pre_start: [{command: migrate, environment: {B: 3}}, {image: busybox, command: [chown, '5', /d], user: root}]";
    let stack = stack(text).unwrap();
    let names: Vec<_> = stack.services.keys().map(String::as_str).collect();
    assert_eq!(names, ["db", "web", "web-pre-start-1", "web-pre-start-2"]);
    let waits = |name: &str| stack.services[name].spec.depends_on.keys().cloned().collect::<Vec<_>>();
    assert_eq!(waits("web"), ["app_db", "app_web-pre-start-2"]);
    assert_eq!(waits("web-pre-start-1"), ["app_db"]);
    assert_eq!(waits("web-pre-start-2"), ["app_web-pre-start-1"]);
    let container = |name: &str| &stack.services[name].spec.task.container;
    let (first, second) = (container("web-pre-start-1"), container("web-pre-start-2"));
    assert_eq!((first.env.join(" "), first.args.join(" ")), ("A=1 B=3".to_owned(), "migrate".to_owned()));
    assert_eq!((first.image.name.as_str(), second.image.name.as_str()), ("web", "busybox"));
    assert_eq!((first.user.as_deref(), second.user.as_deref()), (Some("5"), Some("root")));
    assert!(first.entrypoint.is_empty() && first.mounts == container("web").mounts);
    assert!(stack.services["web-pre-start-1"].spec.mode.is_job());
    check_rejected(
        "pre_start: [{command: x, per_replica: true}]",
        "compose.yaml:2:46: services.web.pre_start.per_replica is not supported: a pre_start step runs once for the \
         whole service: remove this key, and move per-replica setup to the entrypoint",
    );
}

#[test]
fn tmpfs_and_ipc_options_take_effect() {
    check("ipc: host", &[("/task/container/host_ipc", "true")]);
    let tmpfs = "/task/container/mounts/0/kind/Tmpfs";
    check(
        "tmpfs: '/t:exec,uid=7,gid=8'",
        &[(tmpfs, r#"{"size_bytes": null, "exec": true, "uid": 7, "gid": 8}"#)],
    );
    check("tmpfs: '/t:exec,noexec'", &[(tmpfs, r#"{"size_bytes": null}"#)]);
}

#[test]
fn volume_options_without_effect_cause_a_note() {
    for (options, has_note) in [
        ("size: 1g", true),
        ("o: uid=7", true),
        ("type: none, o: bind, device: /a, size: 1g", true),
        ("type: none, o: bind, device: /a", false),
    ] {
        let text = format!(
            "services: {{web: {{image: web, volumes: ['data:/v']}}}}\nvolumes: {{data: {{driver_opts: {{{options}}}}}}}"
        );
        let files = MemoryFiles([("/app/compose.yaml".to_owned(), text)].into());
        let stack =
            Stack::new(&open(&request(), &files).unwrap(), &|_: &str, _| LocalPathKind::Missing).unwrap();
        assert_eq!(
            stack.notes.iter().any(|note| note.key == "volumes.data.driver_opts"),
            has_note,
            "{options}"
        );
    }
}

#[test]
fn mounts_and_files_are_translated_to_work_on_any_node() {
    check(
        "volumes: ['data:/d', 'nas:/n:ro', /a, '/etc/x:/x', './site:/s', './web.conf:/w'], tmpfs: '/run:size=1m', configs: [conf], secrets: [{source: key, mode: 0400}]",
        &[
            ("/task/container/mounts/0/kind/Volume/name", r#""app_data""#),
            ("/task/container/mounts/1/kind/Nfs", r#"{"source": "10.0.0.5:/srv", "options": "nfsvers=4"}"#),
            ("/task/container/mounts/2/kind/Anonymous/no_copy", "false"),
            ("/task/container/mounts/3/kind/Bind/source", r#""/etc/x""#),
            ("/task/container/mounts/4/kind/Tmpfs/size_bytes", "1048576"),
            ("/task/container/mounts/5/kind/Volume/name", r#""app.site""#),
            ("/task/container/files/0/target/Path/path", r#""/conf""#),
            ("/task/container/files/1/target/Path/mode", "256"),
            ("/task/container/files/2/target/Path/path", r#""/w""#),
        ],
    );
    let stack =
        stack("volumes: ['./site:/s', './web.conf:/w', './new:/new', '~/db:/db'], secrets: [key]").unwrap();
    let initial_contents: Vec<_> =
        stack.volumes.iter().map(|(name, volume)| (name.as_str(), volume.seed_path.as_deref())).collect();
    // These volumes differ from a declared volume `site`. The name for a `~` path is the same wherever the project is.
    assert_eq!(
        initial_contents,
        [("app.f4763218-db", None), ("app.new", None), ("app.site", Some("/app/site"))]
    );
    assert_eq!(stack.volumes["app.site"].labels["swarm.path"], "./site");
    let contents: Vec<_> = stack.files.values().map(|file| file.content.clone()).collect();
    assert_eq!(contents, [Content::Text("/home/x".to_owned()), Content::Path("/app/web.conf".to_owned())]);
    let notes: Vec<_> = stack.notes.iter().map(|note| format!("{}: {}", note.key, note.text)).collect();
    assert_eq!(
        notes,
        [
            "./site: stored in the volume app.site, which starts as a copy of this directory",
            "./web.conf: uploaded with each deployment; a task's changes to it are lost when the task is replaced: to keep them, mount its directory",
            "./new: not found locally, so the volume app.new is mounted instead",
            "~/db: not found locally, so the volume app.f4763218-db is mounted instead",
        ]
    );
}

#[test]
fn a_read_only_directory_is_uploaded() {
    check(
        "volumes: ['./site:/s:ro']",
        &[
            ("/task/container/mounts/0/kind/Tmpfs/mode", "493"),
            ("/task/container/files/0/file/name", r#""app.d14d551b-site-a-b""#),
            ("/task/container/files/0/target/Path/path", r#""/s/a/b""#),
            ("/task/container/files/0/target/Path/mode", "493"),
        ],
    );
}

#[test]
fn a_file_that_only_its_owner_can_read_becomes_a_secret() {
    check(
        "volumes: ['./web.key:/k:ro']",
        &[
            ("/task/container/files/0/file/kind", r#""Secret""#),
            ("/task/container/files/0/target/Path/path", r#""/k""#),
        ],
    );
}

/// Regression test: a plain `up` must not remove the services that `up --profile tools` deployed.
#[test]
fn services_of_inactive_profiles_are_not_orphans() {
    let stack = stack("profiles: [tools]").unwrap();
    assert_eq!(stack.services.keys().collect::<Vec<_>>(), ["db"]);
    assert_eq!(stack.inactive_services, ["app_web"]);
}

#[test]
fn build_keys_are_translated() {
    let build = |keys: &str| {
        let built = stack(&format!("build: {{context: ./a, {keys}}}"));
        built.map(|mut stack| stack.services.remove("web").unwrap().build.unwrap())
    };
    let built = build("args: {A: 1}, secrets: [key], additional_contexts: [b=../b]").unwrap();
    assert_eq!((built.context.as_str(), built.dockerfile.as_str()), ("/app/a", "Dockerfile"));
    assert_eq!((&*built.arguments["A"], &*built.additional_contexts["b"]), ("1", "/b"));
    assert_eq!(built.secrets["key"], Content::Text("/home/x".to_owned()));
    let agents = build("ssh: [default, git=./key]").unwrap().ssh_agents;
    assert_eq!(agents, [("default".to_owned(), None), ("git".to_owned(), Some("/app/key".to_owned()))]);
    let refused = build("privileged: true").unwrap_err();
    assert!(
        refused.contains(
            "services.web.build.privileged is not supported: builds cannot run with extra privileges"
        ),
        "{refused}"
    );
}

#[test]
fn unsupported_keys_are_rejected_with_advice() {
    check_rejected(
        "network_mode: 'container:x'",
        "compose.yaml:2:21: services.web.network_mode \"container:x\" refers to a container that is not defined in this project: use service:NAME with a service of this project",
    );
    check_rejected(
        "networks: {front: {mac_address: '02:42:ac:11:65:43'}}",
        "compose.yaml:2:40: services.web.networks.front.mac_address is not supported: the cluster assigns MAC and link-local addresses automatically: remove this key",
    );
    check_rejected(
        "ports: ['10.0.0.1:80:80', '10.0.0.2:80:81']",
        "compose.yaml:2:47: services.web.ports publishes 80/tcp twice with different targets or modes: use a different published port; a port must have the same target on all host IPs",
    );
    check_rejected(
        "x-swarm: {cron: x}",
        "compose.yaml:2:31: services.web.x-swarm.cron is an unknown key: valid keys: schedule, ports, routes, readiness, autoscale, canary, sleep, session_affinity, on_node_loss, keep_unhealthy, restart_in_place, docker_api, docker_api_scope, replace_outliers",
    );
    check_rejected(
        "x-swarm: {ports: {80/tcp: {}}}",
        "compose.yaml:2:39: services.web.x-swarm.ports.80/tcp is not published by this service: use the container port and protocol of an entry in `ports`, e.g. 80/tcp",
    );
    check_rejected(
        "ports: [80], x-swarm: {ports: {80/tcp: {proxy_protocol: v1}}}",
        "compose.yaml:2:61: services.web.x-swarm.ports.80/tcp.proxy_protocol has an invalid value: use v2 or none",
    );
    check_rejected(
        "mem_limit: 1k",
        "compose.yaml:2:3: services.web is invalid: deploy.resources.limits.memory (or mem_limit): must be at least 4 MiB: fix that setting in the Compose file",
    );
}

#[test]
fn one_replica_gets_container_defaults_unless_overridden() {
    use swarm_model::UpdateOrder::{StartFirst, StopFirst};
    let container = (true, 100, Some(10), Some(StopFirst));
    for (service, expected) in [
        ("init: true", container),
        ("restart: always, deploy: {replicas: 1, resources: {limits: {memory: 1g}}}", container),
        ("ports: ['80:80']", (true, 100, Some(10), None)),
        ("x-swarm: {keep_unhealthy: false}", (false, 100, Some(10), Some(StopFirst))),
        ("deploy: {update_config: {order: start-first}}", (false, 100, Some(10), Some(StartFirst))),
        ("deploy: {restart_policy: {delay: 2s}}", (false, 2_000, None, Some(StopFirst))),
        ("deploy: {replicas: 2}", (false, 5_000, None, None)),
        ("deploy: {replicas: 2}, x-swarm: {keep_unhealthy: true}", (true, 5_000, None, None)),
        ("deploy: {mode: global}", (false, 5_000, None, None)),
    ] {
        let mut stack = stack(service).unwrap();
        stack.apply_container_defaults();
        let spec = &stack.services["web"].spec;
        let restart = &spec.task.restart;
        let reset = restart.backoff_reset.map(|time| time.as_secs());
        let found = (spec.task.container.keep_unhealthy, restart.delay.as_millis(), reset, spec.update.order);
        assert_eq!(found, expected, "{service}");
    }
}

#[test]
fn one_replica_restarts_in_place_unless_overridden() {
    for (service, expected) in [
        ("init: true", true),
        ("deploy: {restart_policy: {delay: 2s}}", true),
        ("x-swarm: {restart_in_place: false}", false),
        ("deploy: {replicas: 2}", false),
        ("deploy: {replicas: 2, restart_policy: {delay: 2s}}, x-swarm: {restart_in_place: true}", true),
    ] {
        let mut stack = stack(service).unwrap();
        stack.apply_container_defaults();
        assert_eq!(stack.services["web"].spec.task.restart.in_place, expected, "{service}");
    }
}

#[test]
fn exact_mode_has_compose_s_defaults_and_keeps_explicit_settings() {
    use swarm_model::{FailureAction, RestartCondition};
    let exact = |service: &str| {
        let mut stack = stack(service).unwrap();
        stack.apply_container_defaults();
        stack.apply_exact_defaults("app").map(|()| stack.services["web"].spec.clone())
    };
    for (service, restarts, continues) in [
        ("init: true", false, true),
        ("deploy: {replicas: 3}", false, true),
        ("restart: always", true, true),
        ("deploy: {restart_policy: {condition: on-failure}}", true, true),
        ("ports: ['80:80']", false, false),
        ("deploy: {update_config: {failure_action: rollback}}", false, false),
    ] {
        let spec = exact(service).unwrap();
        assert!(spec.task.restart.in_place, "{service}");
        assert_eq!(spec.task.restart.condition != RestartCondition::None, restarts, "{service}");
        assert_eq!(spec.update.failure_action == FailureAction::Continue, continues, "{service}");
    }
    let mut scaled = stack("container_name: web").unwrap();
    scaled.services.get_mut("web").unwrap().spec.mode = swarm_model::ServiceMode::Replicated { replicas: 2 };
    let error = scaled.apply_exact_defaults("app").unwrap_err().to_string();
    assert!(error.contains("container_name"), "{error}");
}

#[test]
fn ports_are_discarded_with_a_note_on_the_host_network() {
    let stack = stack("network_mode: host, ports: ['8080:8080']").unwrap();
    assert_eq!(stack.services["web"].spec.ports, []);
    assert!(stack.notes.iter().any(|note| note.text.contains("ports are discarded")), "{:?}", stack.notes);
}

#[test]
fn a_hostname_that_is_not_a_dns_name_gets_no_alias() {
    check(
        "hostname: 'git.example:8929'",
        &[
            ("/task/container/hostname", r#""git.example:8929""#),
            ("/task/container/networks/app_default", r#"["web"]"#),
        ],
    );
}

/// Checks which of the services `web` and `other` have a placement group: `same`, `different`, `web` or `none`.
#[track_caller]
fn check_groups(web: &str, other: &str, expected: &str) {
    let stack = stack(&format!("{web}}}\n  other: {{image: other, {other}")).expect("the file is valid");
    let group = |name: &str| stack.services[name].spec.task.placement.group.clone();
    let found = match (group("web"), group("other")) {
        (Some(web), Some(other)) if web == other => "same",
        (Some(_), Some(_)) => "different",
        (Some(_), None) => "web",
        (None, Some(_)) => "other",
        (None, None) => "none",
    };
    assert_eq!(found, expected, "{web}; {other}");
}

#[test]
fn a_single_reader_of_a_host_directory_waits_for_its_node() {
    for (keys, waits) in [
        ("volumes: ['/srv/a:/a:ro']", true),
        ("volumes: ['/srv/a:/a:ro'], x-swarm: {on_node_loss: replace}", false),
        ("volumes: ['/srv/a:/a:ro'], deploy: {replicas: 2}", false),
        ("volumes: ['/etc/localtime:/etc/localtime:ro']", false),
    ] {
        let mut stack = stack(keys).unwrap();
        stack.apply_container_defaults();
        assert_eq!(stack.services["web"].spec.keeps_data(), waits, "{keys}");
    }
}

#[test]
fn services_that_share_a_writable_host_directory_form_a_placement_group() {
    let writer = "volumes: ['/srv/a:/a']";
    check_groups(writer, "volumes: ['/srv/a/b:/b:ro']", "same");
    check_groups(writer, "volumes_from: ['web:ro']", "same");
    check_groups(writer, "volumes: ['/srv/ab:/b']", "none");
    check_groups("volumes: ['/srv/a:/a', 'data:/d']", "volumes: ['data:/d']", "same");
    check_groups("volumes: ['/run/php:/a']", "volumes: ['/run/php:/a']", "same");
    let no_data = "volumes: ['/var/run/docker.sock:/s', '/etc/localtime:/etc/localtime:ro']";
    check_groups(no_data, no_data, "none");
    let reader = "volumes: ['/srv/a:/a:ro']";
    check_groups(reader, reader, "different");
    check_groups(reader, &format!("{reader}, deploy: {{replicas: 2}}"), "web");
    for explicit in [
        "deploy: {mode: global}",
        "deploy: {placement: {max_replicas_per_node: 1}}",
        "deploy: {replicas: 2}, ports: [{target: 80, published: 80, mode: host}]",
    ] {
        check_groups(writer, &format!("{writer}, {explicit}"), "none");
    }
    let on =
        |node: &str| format!("{writer}, deploy: {{placement: {{constraints: [node.hostname=={node}]}}}}");
    check_groups(&on("a"), writer, "same");
    check_groups(&on("a"), &on("b"), "none");
}

#[test]
fn only_a_forwarding_log_driver_changes_the_spec() {
    let expected = r#"{"name": "syslog", "options": {"syslog-facility": "16"}}"#;
    check(
        "logging: {driver: syslog, options: {syslog-facility: 16, labels-regex: a}}",
        &[("/task/container/log_driver", expected)],
    );
    check("logging: {driver: none}", &[("/task/container/log_driver/name", r#""none""#)]);
    for logging in ["{driver: json-file}", "{driver: loki}", "{options: {max-size: 1m}}"] {
        let stack = stack(&format!("logging: {logging}")).unwrap();
        assert_eq!(stack.services["web"].spec.task.container.log_driver, None);
    }
}

#[test]
fn stack_files_that_run_in_docker_swarm_are_accepted() {
    for keys in [
        "deploy: {mode: global, placement: {max_replicas_per_node: 1}}",
        "deploy: {placement: {preferences: [{spread: node.hostname}]}}",
        "deploy: {rollback_config: {failure_action: rollback}}",
        "deploy: {mode: replicated-job, restart_policy: {condition: any}}",
        "deploy: {resources: {limits: {memory: 8m}, reservations: {memory: 16m}}}",
        "ports: [{target: 80, mode: host}]",
        "secrets: [{source: key, target: ./key, mode: 777}]",
        "cgroup_parent: x, external_links: [x], mac_address: '02:42:ac:11:65:43', ipc: host",
        "credential_spec: {file: x.json}",
        "volumes: ['/:/host:ro,rslave']",
    ] {
        assert_eq!(stack(keys).err(), None, "{keys}");
    }
    let template = "A={{if .Task.Slot}}{{len .Node.ID}}{{end}}";
    check(&format!("environment: ['{template}']"), &[("/task/container/env", &format!("[{template:?}]"))]);
}

#[test]
fn x_swarm_sets_the_docker_api_access() {
    check("x-swarm: {docker_api_scope: node}", &[("/task/container/docker_api_node_scope", "true")]);
    check("x-swarm: {docker_api: read-only}", &[("/task/container/docker_api", r#""ReadOnly""#)]);
}
