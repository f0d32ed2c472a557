//! Tests that state written by earlier versions is read unchanged. `manager/core/tests/data/format-N.txt` holds, as
//! lines of hexadecimal, a manager's disk in format N and the objects that result from its log.

use std::fmt::Write as _;
use std::time::Duration;

use bytes::Bytes;
use swarm_manager_core::api::{
    AnyResponse, CreateFile, InviteOperator, LocalManagerState, PutImage, RegisterOperator, RemoveService,
    Request,
};
use swarm_manager_core::interface::{CheckpointState, LogEntry, ObjectKey, RecoveredState, StoredObject};
use swarm_manager_core::recovery::SalvagedState;
use swarm_model::{
    FileContent, FileKind, Image, Mount, NetworkSpec, OperatorRole, Platform, PortMode, STATE_FORMAT,
    Timestamp,
};
use swarm_sim::script::TestWorld;
use swarm_sim::script::specs::{self, deploy_request};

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

pub fn local_state(world: &mut TestWorld) -> LocalManagerState {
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

fn replayed_objects(disk: &RecoveredState) -> Vec<StoredObject> {
    SalvagedState::from_disk(disk).expect("the disk is readable").capture().objects().collect()
}

pub fn disk_of_format_0() -> RecoveredState {
    parse_fixture(FORMAT_0).0
}

#[test]
fn format_0_log_produces_the_recorded_objects() {
    let (disk, objects) = parse_fixture(FORMAT_0);
    assert!(
        disk.latest_timestamp() > Some(Timestamp::from_micros(1_700_000_000_000_000)),
        "a clock that lost its time"
    );
    assert_eq!(replayed_objects(&disk), objects);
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
    assert_eq!(replayed_objects(&disk), objects);
}
