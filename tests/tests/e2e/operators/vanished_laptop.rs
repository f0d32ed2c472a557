//! Cuts the link for good at several points of each command that changes a stack.

use std::time::Duration;

use swarm_tests::e2e::{Cluster, FarLaptop, busybox_image};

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

/// `SWARM_CUT_POINTS=all` tries every point of every command.
#[test]
fn an_interrupted_command_loses_nothing_and_can_be_repeated() {
    let cluster = Cluster::start(1).with_busybox();
    let laptop = FarLaptop::connect(&cluster);
    std::fs::write(laptop.home().join("compose.yaml"), PROJECT).unwrap();
    busybox_image("other:1").write(laptop.home());
    laptop.ok("swarmctl up; swarmctl exec shop_db sh -c 'echo kept >/data/row'");
    laptop.set_round_trip(Duration::from_millis(10));
    let points =
        if std::env::var_os("SWARM_CUT_POINTS").is_some() { (1..20).collect() } else { vec![2, 5, 9] };
    let read_row = "exec shop_db cat /data/row";
    for (preparation, command, keeps_running) in COMMANDS {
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
            laptop.ok(&format!("{command}; swarmctl up"));
            assert_eq!(cluster.ctl_ok(read_row), "kept\n");
            if !is_cut {
                break;
            }
        }
    }
}
