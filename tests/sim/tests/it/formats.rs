//! Tests that state written by earlier versions is read unchanged. `manager/core/tests/data/format-N.txt` holds, as
//! lines of hexadecimal, a manager's disk in format N and the objects that result from its log.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use swarm_manager_core::api::{
    AnyResponse, CreateFile, CreateService, DeployStack, InviteOperator, ListVolumes, LocalManagerState,
    PutImage, RegisterOperator, RemoveService, Request,
};
use swarm_manager_core::interface::{CheckpointState, LogEntry, ObjectKey, RecoveredState, StoredObject};
use swarm_model::{
    FileContent, FileKind, Image, Mount, NetworkSpec, NodeRole, OperatorRole, Platform, PortMode,
    STATE_FORMAT, Timestamp, VolumeScope,
};
use swarm_sim::script::TestWorld;
use swarm_sim::script::specs::{self, deploy_request, with_volumes};

const FORMAT_0: &str = include_str!("../../../../manager/core/tests/data/format-0.txt");

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").expect("a string takes everything");
        text
    })
}

fn from_hex(hex: &str) -> Bytes {
    let pair = |at| u8::from_str_radix(&hex[at..at + 2], 16).expect("a hexadecimal number");
    (0..hex.len()).step_by(2).map(pair).collect()
}

fn local_state(world: &mut TestWorld) -> LocalManagerState {
    world.send_and_wait(Request::LocalState).map(AnyResponse::into_typed).expect("it is answered at once")
}

/// Returns the manager's disk after a feature-rich scenario, as fixture text. Each new format records this once.
fn record_fixture() -> String {
    let mut world = TestWorld::with_agents(70, 1, 2);
    let mut spec = specs::service("web", 2);
    spec.ports = vec![specs::port(Some(8080), PortMode::Ingress), specs::port(Some(9090), PortMode::Host)];
    let bind = Mount { read_only: true, ..specs::bind_mount("/srv", "/srv") };
    spec.task.container.mounts = vec![specs::volume_mount("data", "/data"), bind];
    world.run_service(&spec, 2);
    world.update(specs::with_image(&spec, "2"));
    world.run_for(Duration::from_secs(3));
    world.run_service(&specs::service("gone", 1), 1);
    world.command(RemoveService("gone".to_owned())).expect("it is done");
    let image = Image {
        name: "docker.io/library/web:1".to_owned(),
        version: 0,
        created_at: Timestamp::ZERO,
        digest: format!("sha256:{}", "0".repeat(64)),
        manifest_bytes: 7,
        total_bytes: 70,
        platform: Platform { os: "linux".to_owned(), arch: "amd64".to_owned() },
        stack: None,
        other_platforms: Vec::new(),
        is_private: false,
    };
    world.command(PutImage(image)).expect("it is done");
    let (name, content) = ("conf".to_owned(), FileContent("a = b".to_owned().into()));
    let create = CreateFile { kind: FileKind::Config, name, labels: [].into(), content, is_template: true };
    world.command(create).expect("it is done");
    let mut stack = specs::stack("shop", &[&specs::service("shop_web", 1)]);
    stack.networks.push(NetworkSpec { name: "shop_net".to_owned(), ..NetworkSpec::default() });
    world.command(deploy_request(&stack)).expect("it is done");
    let (name, role) = ("ann".to_owned(), OperatorRole::Deployer);
    let invite = InviteOperator {
        name,
        role,
        scope: None,
        secret_hash: [7; 32],
        token_lifetime: Duration::from_secs(60),
    };
    world.command(invite).expect("it is done");
    world.command(RegisterOperator { secret_hash: [7; 32], key_hash: [8; 32] }).expect("it is done");
    world.run_for(Duration::from_secs(2));

    let disk = world.disk(0);
    let capture = local_state(&mut world).capture;
    let mut text = String::new();
    let mut line = |words: &[&str]| writeln!(text, "{}", words.join(" ")).expect("a string takes everything");
    line(&["hard-state", &hex(&disk.hard_state.expect("it has voted"))]);
    assert_eq!(capture.index(), disk.entries.last().expect("a log").index);
    for entry in disk.entries {
        line(&["entry", &entry.index.to_string(), &entry.term.to_string(), &hex(&entry.data)]);
    }
    for object in capture.objects() {
        line(&["object", &hex(&object.key.0), &hex(&object.value)]);
    }
    text
}

/// Parses a fixture into the disk and the objects that result from its log.
fn parse_fixture(text: &str) -> (RecoveredState, Vec<StoredObject>) {
    let (mut disk, mut objects) = (RecoveredState::default(), Vec::new());
    for line in text.lines() {
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["hard-state", state] => disk.hard_state = Some(from_hex(state)),
            ["entry", index, term, data] => disk.entries.push(LogEntry {
                index: index.parse().expect("a number"),
                term: term.parse().expect("a number"),
                data: from_hex(data),
            }),
            ["object", key, value] => {
                objects.push(StoredObject { key: ObjectKey(from_hex(key)), value: from_hex(value) });
            }
            _ => panic!("{line}"),
        }
    }
    (disk, objects)
}

#[test]
fn format_0_log_produces_the_recorded_objects() {
    let (disk, objects) = parse_fixture(FORMAT_0);
    assert!(
        disk.latest_timestamp() > Some(Timestamp::from_micros(1_700_000_000_000_000)),
        "a clock that lost its time"
    );
    let mut world = TestWorld::with_disk(71, disk);
    let actual: Vec<_> = local_state(&mut world).capture.objects().collect();
    assert_eq!(actual, objects);
}

/// With `RECORD_FORMAT` set, this test also writes the fixture file for the current format.
#[test]
fn this_version_reads_what_it_writes() {
    let record = record_fixture();
    if std::env::var_os("RECORD_FORMAT").is_some() {
        let path =
            format!("{}/../../manager/core/tests/data/format-{STATE_FORMAT}.txt", env!("CARGO_MANIFEST_DIR"));
        std::fs::write(path, &record).expect("the file is written");
    }
    let (disk, objects) = parse_fixture(&record);
    let actual: Vec<_> = local_state(&mut TestWorld::with_disk(74, disk)).capture.objects().collect();
    assert_eq!(actual, objects);
}

#[test]
fn a_checkpoint_of_the_first_format_is_read() {
    let (disk, objects) = parse_fixture(FORMAT_0);
    let last = disk.entries.last().expect("a log");
    // `eraftpb::ConfState` with the voter 1.
    let conf_state = Bytes::from_static(&[0x08, 0x01]);
    let checkpoint =
        CheckpointState { index: last.index, term: last.term, conf_state, objects: objects.clone() };
    let disk =
        RecoveredState { checkpoint: Some(checkpoint), hard_state: disk.hard_state, entries: Vec::new() };
    let mut world = TestWorld::with_disk(72, disk);
    let actual: Vec<_> = local_state(&mut world).capture.objects().collect();
    assert_eq!(actual, objects);
}

/// Returns a cluster in format 0 whose manager and worker both run an older swarmd.
fn old_cluster(seed: u64) -> TestWorld {
    let (disk, _) = parse_fixture(FORMAT_0);
    let mut world = TestWorld::with_disk(seed, disk);
    for host in 0..2 {
        world.join(host);
        world.agents[host].state_format = 0;
    }
    world.run_for(Duration::from_secs(2));
    world
}

fn upgrade(world: &mut TestWorld, host: usize) {
    world.agents[host].state_format = STATE_FORMAT;
    world.restart_agent(host);
    world.run_for(Duration::from_secs(2));
}

fn state_format(world: &mut TestWorld) -> u32 {
    local_state(world).capture.cluster().expect("a cluster").format
}

/// Older managers would silently drop `--limit-disk`.
#[test]
fn disk_limit_is_rejected_during_a_rolling_upgrade() {
    let mut world = old_cluster(75);
    let mut spec = specs::service("logs", 1);
    spec.task.limits.disk_bytes = Some(1 << 30);
    let create = CreateService { spec: Arc::new(spec), request_id: None };
    let mut refused =
        || world.command(create.clone()).expect_err("somebody would drop the limit").to_string();
    assert!(refused().starts_with("cannot use --limit-disk until"), "{}", refused());
    assert!(refused().contains("run an older swarmd: host-0, host-1."), "{}", refused());
    upgrade(&mut world, 0);
    let refused = world.command(create.clone()).expect_err("a worker would drop it").to_string();
    assert!(refused.contains("run an older swarmd: host-1."), "{refused}");
    upgrade(&mut world, 1);
    let logs = world.command(create).expect("every node knows it");
    assert_eq!(logs.service.spec.task.limits.disk_bytes, Some(1 << 30));
}

#[test]
fn worker_that_missed_the_upgrade_does_not_block_it_and_gets_no_new_tasks() {
    let mut world = old_cluster(76);
    world.power_off(1);
    upgrade(&mut world, 0);
    world.run_until("the format is raised", |world| state_format(world) == STATE_FORMAT);
    world.power_on(1);
    world.run_service(&specs::service("new", 4), 4);
    assert_eq!(world.hosts("new"), [specs::node_id(0)].into());
    let promotion =
        |world: &mut TestWorld| world.change_node(specs::node_id(1), |spec| spec.role = NodeRole::Manager);
    let refused = promotion(&mut world).expect_err("it could not read the log").to_string();
    assert!(refused.starts_with("node host-1 runs an older swarmd"), "{refused}");
    upgrade(&mut world, 1);
    promotion(&mut world).expect("it can by now");
}

fn loopback_stack() -> DeployStack {
    let mut web = specs::service("shop_web", 1);
    web.ports = vec![specs::port(Some(7170), PortMode::Ingress), specs::port(Some(7171), PortMode::Ingress)];
    web.ports[0].host_ips = vec![std::net::Ipv4Addr::LOCALHOST.into()];
    deploy_request(&specs::stack("shop", &[&web]))
}

#[test]
fn port_at_a_host_address_is_rejected_while_older_nodes_remain() {
    let mut world = old_cluster(77);
    world.agents[0].state_format = STATE_FORMAT;
    world.agents[1].state_format = 12;
    (0..2).for_each(|host| world.restart_agent(host));
    world.run_until("the format is raised", |world| state_format(world) == 12);
    let mut deploy = loopback_stack();
    deploy.spec.services[0].ports[0].host_ips = vec![[192, 168, 1, 5].into()];
    let refused = world.command(deploy).expect_err("host-1 would open the port").to_string();
    assert!(refused.starts_with("cannot use a port published at a host address until"), "{refused}");
    assert!(refused.contains("run an older swarmd: host-1."), "{refused}");
}

#[test]
fn route_rules_are_rejected_instead_of_stripped_while_older_nodes_remain() {
    let mut world = old_cluster(79);
    world.agents[0].state_format = STATE_FORMAT;
    world.agents[1].state_format = 13;
    (0..2).for_each(|host| world.restart_agent(host));
    world.run_until("the format is raised", |world| state_format(world) == 13);
    let mut web = specs::routed("shop_web", 1, "/");
    web.routes[0].rules.allow = vec!["10.0.0.0/8".parse().expect("the network is valid")];
    let deployed = world.command(deploy_request(&specs::stack("shop", &[&web]))).map(drop);
    for result in [deployed, world.try_create(&web).map(drop)] {
        let error = result.expect_err("host-1 would ignore the rules").to_string();
        assert!(error.starts_with("cannot use route rules until"), "{error}");
    }
}

#[test]
fn a_worker_that_missed_the_upgrade_gets_no_loopback_port() {
    let mut world = old_cluster(78);
    world.power_off(1);
    upgrade(&mut world, 0);
    world.run_until("the format is raised", |world| state_format(world) == STATE_FORMAT);
    world.command(loopback_stack()).expect("every node that is up supports it");
    world.power_on(1);
    let has = |world: &TestWorld, host: usize, port| {
        world.agents[host].mesh.contains_key(&(swarm_model::Protocol::Tcp, port))
    };
    world.run_until("the worker has the open port", |world| has(world, 1, 7171));
    assert!(has(&world, 0, 7170) && !has(&world, 1, 7170));
    upgrade(&mut world, 1);
    assert!(has(&world, 1, 7170));
}

#[test]
fn no_gated_feature_is_written_before_every_node_supports_it() {
    let mut world = old_cluster(73);
    // Features of format 0 still work. Debug builds check that the stored objects hold nothing newer.
    world.run_service(&with_volumes("db", 1, &["db"]), 1);
    assert!(local_state(&mut world).capture.objects().count() > 0);
    upgrade(&mut world, 1);
    assert_eq!(state_format(&mut world), 0, "the manager's host still has an older swarmd");
    assert!(world.query(ListVolumes).expect("a list").is_empty());
    upgrade(&mut world, 0);
    assert_eq!(state_format(&mut world), STATE_FORMAT);
    let home = world.hosts("db").first().copied();
    let volumes = world.query(ListVolumes).expect("a list").into_iter();
    let volumes: Vec<_> =
        volumes.map(|it| (it.volume.name.clone(), it.volume.scope, it.volume.owner.node)).collect();
    let expect = [("data", VolumeScope::PerNode, None), ("db", VolumeScope::Single, home)];
    assert_eq!(volumes, expect.map(|(name, scope, owner)| (name.to_owned(), scope, owner)));
}

#[test]
fn compose_defaults_are_dropped_until_all_nodes_are_upgraded_and_the_service_changes() {
    let mut world = old_cluster(77);
    for host in 0..2 {
        world.agents[host].state_format = 12;
        world.restart_agent(host);
    }
    world.run_until("the cluster has format 12", |world| state_format(world) == 12);
    let mut spec = specs::service("shop_web", 1);
    spec.task.container.keep_unhealthy = true;
    spec.task.restart.in_place = true;
    spec.task.restart.delay = Duration::from_millis(100);
    spec.task.restart.backoff_reset = Some(Duration::from_secs(10));
    spec.ports.push(specs::port(Some(9191), PortMode::Ingress));
    spec.ports[0].host_ips = vec![[127, 0, 0, 1].into()];
    let deploy = |world: &mut TestWorld, spec: &swarm_model::ServiceSpec| {
        let deploy = deploy_request(&specs::stack("shop", &[spec]));
        let warnings = world.command(deploy).expect("the stack is deployed").warnings;
        (world.service("shop_web").service.spec.clone(), warnings)
    };

    let (stored, warnings) = deploy(&mut world, &spec);
    assert!(matches!(&warnings[..], [it] if it.contains("loopback address has no effect until all nodes")));
    assert!(stored.ports.is_empty() && !stored.needs_format_13());
    assert_eq!(stored.task.restart, swarm_model::RestartPolicy::default());

    upgrade(&mut world, 0);
    upgrade(&mut world, 1);
    let (kept, warnings) = deploy(&mut world, &spec);
    assert!(
        kept == stored && matches!(&warnings[..], [it] if it.contains("up --force-recreate")),
        "{warnings:?}"
    );
    spec.task.force_update = 1;
    let (stored, warnings) = deploy(&mut world, &spec);
    assert_eq!((&stored.task, &stored.ports, warnings.len()), (&spec.task, &spec.ports, 0));
}

/// Returns a spec with every setting that some earlier release translated differently.
fn translated_differently(name: &str) -> swarm_model::ServiceSpec {
    use swarm_model::{BindFlags, DependencyCondition, LogDriver, Mount, MountKind};
    let mut spec = specs::service(name, 1);
    spec.exposed_ports = vec!["80".to_owned()];
    spec.depends_on.insert("shop_db".to_owned(), specs::dependency(DependencyCondition::Launched));
    spec.task.restart.in_place = true;
    spec.task.container.log_driver = Some(LogDriver { name: "none".to_owned(), options: [].into() });
    let flags = BindFlags { no_exec: true, no_symfollow: false };
    let kinds = [
        ("/a", MountKind::Bind { source: "/srv".to_owned(), create: false, flags }),
        ("/b", MountKind::Tmpfs { size_bytes: None, mode: None, exec: true, uid: 0, gid: 0 }),
    ];
    spec.task.container.mounts =
        kinds.map(|(target, kind)| Mount { kind, target: target.to_owned(), read_only: true }).into();
    spec
}

#[test]
fn an_upgrade_changes_no_service_until_its_own_definition_changes() {
    use crate::stacks::{deploy_and_wait, roll_back, wait_for};
    for format in [12, 13] {
        let mut world = old_cluster(78);
        for host in 0..2 {
            world.agents[host].state_format = format;
            world.restart_agent(host);
        }
        world.run_until("the cluster has the format", |world| state_format(world) == format);
        let (db, mut web, api) = (
            specs::service("shop_db", 1),
            translated_differently("shop_web"),
            translated_differently("shop_api"),
        );
        deploy_and_wait(&mut world, &specs::stack("shop", &[&db, &web, &api]));
        if format == 12 {
            let order = Some(swarm_model::UpdateOrder::StopFirst);
            (web.update.order, web.rollback.order) = (order, order);
        }
        let original = specs::stack("shop", &[&db, &web, &api]);
        let tasks = world.running_ids("shop_web");
        (0..2).for_each(|host| upgrade(&mut world, host));
        assert_eq!(state_format(&mut world), STATE_FORMAT);
        let changed_services = |world: &mut TestWorld, stack| -> Vec<String> {
            let plan = swarm_manager_core::api::DeployStack { dry_run: true, ..deploy_request(stack) };
            world.command(plan).unwrap().changes.into_iter().map(|change| change.name).collect()
        };
        assert_eq!(changed_services(&mut world, &original), [""; 0], "format {format}");

        let new_api = specs::with_image(&api, "2");
        let edited = specs::stack("shop", &[&db, &web, &new_api]);
        assert_eq!(changed_services(&mut world, &edited), ["shop_api"]);
        deploy_and_wait(&mut world, &edited);
        assert_eq!(world.service("shop_api").service.spec.task, new_api.task);
        assert_eq!(changed_services(&mut world, &edited), [""; 0]);

        roll_back(&mut world, None).unwrap();
        wait_for(&mut world, swarm_model::StackState::Done);
        assert_eq!(changed_services(&mut world, &original), [""; 0]);
        assert_eq!(world.running_ids("shop_web"), tasks);
    }
}

#[test]
fn empty_values_that_format_14_ignored_replace_no_task() {
    let mut world = old_cluster(81);
    for host in 0..2 {
        world.agents[host].state_format = 14;
        world.restart_agent(host);
    }
    world.run_until("the cluster has the format", |world| state_format(world) == 14);
    let mut web = specs::service("shop_web", 1);
    web.task.container.entrypoint = swarm_model::empty_values::without_entrypoint();
    web.task.container.env = vec!["UNSET".to_owned()];
    let stack = specs::stack("shop", &[&web]);
    crate::stacks::deploy_and_wait(&mut world, &stack);
    (0..2).for_each(|host| upgrade(&mut world, host));
    assert_eq!(world.command(deploy_request(&stack)).unwrap().changes.len(), 0);

    let edited = specs::with_image(&web, "2");
    crate::stacks::deploy_and_wait(&mut world, &specs::stack("shop", &[&edited]));
    assert_eq!(world.service("shop_web").service.spec.task, edited.task);
}

#[test]
fn a_setting_is_a_change_for_a_service_of_this_release() {
    let mut world = TestWorld::with_agents(79, 1, 1);
    let (db, mut web) = (specs::service("shop_db", 1), translated_differently("shop_web"));
    let complete = specs::stack("shop", &[&db, &web]);
    web.translate_like_release(13);
    crate::stacks::deploy_and_wait(&mut world, &specs::stack("shop", &[&db, &web]));
    assert_eq!(world.command(deploy_request(&complete)).unwrap().changes.len(), 1);
}

#[test]
fn an_upgrade_moves_nothing_and_keeps_old_reservations_valid() {
    use crate::memory::{reserving, run_reporting};
    for limit in [None, Some(1 << 30)] {
        let mut world = old_cluster(80);
        for name in ["a", "b"] {
            world.run_service(&reserving(name, 45), 1);
        }
        world.create(&reserving("waiting", 80));
        let before = ["a", "b"].map(|it| world.running_ids(it));
        for host in 0..2 {
            world.agents[host].engine.memory_limit_bytes = limit;
            upgrade(&mut world, host);
        }
        run_reporting(&mut world, 9);
        assert_eq!(
            (state_format(&mut world), ["a", "b"].map(|it| world.running_ids(it))),
            (STATE_FORMAT, before)
        );
        world.update(specs::with_image(&reserving("a", 45), "2"));
        world.wait_update("a", swarm_model::UpdateState::Completed);
    }
}
