//! Cuts the link for good at several points of commands that change a stack, its data or the cluster.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use swarm_tests::e2e::{Cluster, FarLaptop, KillOnDrop, Servers, busybox_image, ensure, eventually};

const PROJECT: &str = "name: shop
services:
  web: {image: 'busybox:1', stop_signal: SIGKILL, restart: always, depends_on: [db], environment: ['V=${V:-}']}
  db: {image: 'busybox:1', stop_signal: SIGKILL, restart: always, volumes: ['data:/data', /cache]}
volumes: {data: {}}";

/// A command that prepares the test, the command to cut, and whether the stack must then run without any further command.
const COMMANDS: [(&str, &str, bool); 13] = [
    ("true", "swarmctl up -V db", true),
    ("true", "V=2 swarmctl up", true),
    ("true", "swarmctl up --force-recreate", true),
    ("true", "swarmctl compose restart", true),
    ("true", "swarmctl compose stop", false),
    ("swarmctl compose stop", "swarmctl compose start", false),
    ("swarmctl compose stop", "swarmctl up", false),
    ("true", "swarmctl compose scale web=2", false),
    ("true", "swarmctl down", false),
    ("true", "swarmctl compose kill", false),
    ("true", "swarmctl cp other-1.tar shop_db:/data/copy", true),
    ("true", "swarmctl image load -i other-1.tar", true),
    ("true", "swarmctl service update --force --wait-until ready shop_web", true),
];

const SPOIL: &str = "swarmctl exec shop_db sh -c 'echo spoilt >/data/row'";
const DATA_COMMANDS: [(&str, &str, bool); 8] = [
    (
        "swarmctl volume export shop_data >data.tar",
        "swarmctl volume backup shop_data --to $HOME/backups",
        true,
    ),
    ("swarmctl compose stop", "swarmctl volume import --force shop_data data.tar", false),
    ("swarmctl compose stop", "swarmctl volume restore --force shop_data --from $HOME/backups", false),
    (SPOIL, "swarmctl stack restore shop --yes --allow-partial --from $HOME/backups", false),
    (
        "V=3 swarmctl up --monitor; swarmctl stack ls --format {{.Revision}} >revision; swarmctl up",
        "swarmctl stack rollback --to $(cat revision) shop",
        true,
    ),
    ("true", "swarmctl node update --label-add disk=ssd node-1", true),
    ("true", "swarmctl cluster update --trash-retention 48h", true),
    ("true", "swarmctl volume create spare", true),
];

const NEW_CONTEXT: &str = "mkdir -p context; head -c 300k /dev/urandom >context/file
    printf 'FROM busybox:1\\nCOPY file /\\nRUN true' >context/Dockerfile";
const TO_NODE_2: &str =
    "swarmctl node update --availability active node-2; swarmctl volume move shop_data node-2";
const NODE_COMMANDS: [(&str, &str, bool); 4] = [
    (NEW_CONTEXT, "swarmctl build -t built:1 context", true),
    (TO_NODE_2, "swarmctl volume move shop_data node-1", true),
    (TO_NODE_2, "swarmctl node drain --yes --move-data node-2", true),
    ("swarmctl node update --availability active node-2", "swarmctl node drain --yes node-2", true),
];

#[test]
fn an_interrupted_build_move_or_drain_can_be_repeated_within_a_minute() {
    interrupt_each(2, sample(&NODE_COMMANDS, 2), &[2, 7], 60);
}

/// A stopped process keeps its connections open, as a laptop does whose lid is closed.
#[test]
#[ignore = "long; run tools/test --all long"]
fn provisioning_continues_after_its_laptop_was_suspended_in_any_ssh_session() {
    let servers = Servers::start(2).with_launcher();
    let sessions = || {
        std::fs::read_to_string(servers.path("commands"))
            .unwrap_or_default()
            .matches("-oControlMaster=no")
            .count()
    };
    let mut suspended = Vec::new();
    for (command, version) in [("cluster create s1", 1), ("node add s2", 1), ("cluster upgrade s1 s2", 2)] {
        let command = format!("{command} --accept-new-host-keys '{}'", servers.package(version));
        for count in 1.. {
            assert!(count < 50, "{command} never ends");
            let limit = sessions() + count;
            let mut child = KillOnDrop(servers.laptop.command(&command).spawn().unwrap());
            let exit = eventually("the command starts a session or ends", || {
                let exit = child.0.try_wait().unwrap();
                ensure(exit.is_some() || sessions() >= limit, &command).map(|()| exit)
            });
            if let Some(exit) = exit {
                assert!(exit.success() && count > 1, "{command}: attempt {count}: {exit}");
                break;
            }
            servers.shell(&format!("kill -STOP {}", child.0.id()));
            suspended.push(child);
        }
    }
    assert_eq!(servers.laptop.ok("node ls --format {{.Status}}"), "Ready\nReady\n");
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn provisioning_waits_for_a_daemon_that_an_interrupted_command_is_starting() {
    let servers = Servers::start(1).with_launcher();
    let start = servers.local_path(1, "start");
    std::fs::write(&start, format!("sleep 4; {}", std::fs::read_to_string(&start).unwrap())).unwrap();
    let pid = || std::fs::read_to_string(servers.local_path(1, "pid")).unwrap_or_default();
    for (command, version) in [("cluster create s1", 1), ("cluster upgrade s1", 2)] {
        let command = format!("{command} --accept-new-host-keys '{}'", servers.package(version));
        let before = pid();
        let interrupted = KillOnDrop(servers.laptop.command(&command).spawn().unwrap());
        eventually("a new daemon starts", || ensure(pid() != before, &before));
        drop(interrupted);
        servers.laptop.ok(&command);
    }
    assert_eq!(servers.laptop.ok("node ls --format {{.Status}}"), "Ready\n");
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn provisioning_waits_for_a_join_that_an_interrupted_command_has_started() {
    let servers = Servers::start(2).with_launcher();
    let options = format!("--accept-new-host-keys '{}'", servers.package(1));
    servers.laptop.ok(&format!("cluster create s1 {options}"));
    let (command, manager) = (format!("node add s2 {options}"), servers.cluster.address(1));
    // The join continues until its packets reach the manager again.
    servers.cluster.nft(2, "add table ip cut; add chain ip cut out { type filter hook output priority 0; }");
    servers.cluster.nft(2, &format!("add rule ip cut out ip daddr {manager} drop"));
    let interrupted = KillOnDrop(servers.laptop.command(&command).spawn().unwrap());
    eventually("the daemon dials the manager", || {
        let dials = servers.shell(&format!("ssh -F config s2 ss -Htn state syn-sent dst {manager}"));
        ensure(!dials.is_empty(), "no connection")
    });
    drop(interrupted);
    let mut repeated = KillOnDrop(servers.laptop.command(&command).stderr(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(repeated.0.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.contains("waiting for") || line.contains("joining")));
    servers.cluster.nft(2, "delete table ip cut");
    let rest: Vec<String> = lines.collect();
    assert!(repeated.0.wait().unwrap().success(), "{rest:?}");
    assert_eq!(servers.laptop.ok("node ls --format {{.Status}}"), "Ready\nReady\n");
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_stalled_upload_of_a_package_releases_the_host() {
    let servers = Servers::start(1).with_launcher();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../swarmctl/src/commands/provision/host.sh");
    let mut upload = Command::new("ssh");
    upload.arg("-F").arg(servers.path("config")).args(["s1", "sh", script, "stage", "tar", "0"]);
    let _upload = KillOnDrop(upload.stdin(Stdio::piped()).spawn().unwrap());
    eventually("the upload has the lock", || {
        ensure(servers.local_path(1, "lib/swarm-staging").exists(), "no directory")
    });
    servers.laptop.ok(&format!("cluster create s1 '{}'", servers.package(1)));
}

#[test]
fn an_interrupted_command_loses_nothing_and_can_be_repeated() {
    interrupt_each(1, sample(&COMMANDS, 2), &[2, 5, 9], 0);
}

#[test]
fn an_interrupted_data_command_can_be_repeated_within_a_minute() {
    interrupt_each(1, sample(&DATA_COMMANDS, 1), &[1, 4, 7], 60);
}

/// `SWARM_CUT_POINTS=all` tries every point of every command.
fn is_exhaustive() -> bool {
    std::env::var_os("SWARM_CUT_POINTS").is_some()
}

/// The first `count` commands, or all of them in an exhaustive run.
fn sample<T>(commands: &[T], count: usize) -> &[T] {
    if is_exhaustive() { commands } else { &commands[..count] }
}

fn interrupt_each(nodes: u16, commands: &[(&str, &str, bool)], points: &[u32], max_locked_seconds: u64) {
    let cluster = Cluster::start(nodes).with_busybox();
    let laptop = FarLaptop::connect(&cluster);
    std::fs::write(laptop.home().join("compose.yaml"), PROJECT).expect("the home directory exists");
    busybox_image("other:1").write(laptop.home());
    laptop.ok("mkdir backups; swarmctl up; swarmctl exec shop_db sh -c 'echo kept >/data/row'");
    laptop.set_round_trip(Duration::from_millis(10));
    let points = if is_exhaustive() { (1..20).collect() } else { points.to_vec() };
    let read_row = "exec shop_db cat /data/row";
    for &(preparation, command, keeps_running) in commands {
        for &turns in &points {
            eprintln!("{command}, cut after {turns} exchanges");
            laptop.ok(preparation);
            let is_cut = laptop.vanish_during(command, turns);
            assert!(is_cut || turns > points[0], "{command} was never cut");
            if keeps_running {
                cluster.wait_text(1, read_row, 0, "kept");
                cluster.wait_running("shop_web", 1);
            }
            // No process may be left frozen.
            cluster.wait_output(1, "exec shop_db cat /proc/1/status", |it| !it.stdout.contains("(stopped)"));
            // Each abandoned load may resume for a minute, so a long series of them reaches the limit of transfers.
            let is_long_series = command.contains("image load") && turns > points[2];
            let max_locked_seconds = if is_long_series { 60 } else { max_locked_seconds };
            laptop.ok(&format!(
                "end=$(($(date +%s) + {max_locked_seconds}))
                until {command}; do [ $(date +%s) -lt $end ] || exit 1; sleep 1; done; swarmctl up"
            ));
            assert_eq!(cluster.ctl_ok(read_row), "kept\n");
            if !is_cut {
                break;
            }
        }
    }
}
