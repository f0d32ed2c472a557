//! Tests that the stacks in the recording of each release have an empty plan after an upgrade.

use std::fs;
use std::process::Command;

use swarm_stored::Recording;
use swarm_test_support::run_bounded;
use swarm_tests::e2e::{Cluster, Options, Output};

/// The Compose file of the stacks in the recordings of formats 12 and 13, which do not contain the file.
const UNRECORDED_FILE: &str = r#"
services:
  web: {image: "app:1", command: [web], deploy: {replicas: 0}, secrets: [token], volumes: ["files:/files"]}
secrets: {token: {file: stack-secret}}
volumes: {files: {}}
"#;

#[test]
fn recorded_stacks_have_an_empty_plan_and_keep_their_tasks() {
    std::thread::scope(|scope| {
        swarm_stored::recordings().for_each(|recording| _ = scope.spawn(move || check(&recording)));
    });
}

/// Restores the recorded state on one new node, which raises the state format once the recorded nodes are removed.
fn upgrade(recording: &Recording) -> Cluster {
    let cluster = Cluster::with(Options { nodes: 1, unformed: true, ..Options::default() });
    let (address, backup) = (cluster.address(1).to_string(), recording.path("plain.backup"));
    let restore = ["cluster", "restore", "--yes", "--advertise-addr", &address, backup.to_str().unwrap()];
    cluster.ctl_ok(&restore);
    let mut copy_images = Command::new("cp");
    copy_images.arg("-a").arg(recording.path("manager/manager/images")).arg(cluster.data(1).join("manager"));
    assert!(run_bounded(&mut copy_images).unwrap().status.success());
    cluster.ctl_ok("node rm --force node-2");
    if recording.format < swarm_model::STATE_FORMAT {
        cluster.wait_stdout("events --since 1h", |events| events.contains("all nodes are upgraded"));
    }
    cluster
}

fn check(recording: &Recording) {
    let cluster = upgrade(recording);
    cluster.write("stack-secret", "from a stack");
    let stacks = cluster.ctl_ok("stack ls --format {{.Name}}");
    let stacks: Vec<&str> = stacks.lines().filter(|name| !name.contains("pr-1")).collect();
    assert!(stacks.len() >= 2, "format {}: {stacks:?}", recording.format);
    for stack in stacks {
        let file = match recording.format {
            ..14 => UNRECORDED_FILE.to_owned(),
            _ => recording.text(&format!("stacks/{stack}.yaml")),
        };
        fs::write(cluster.directory().join("compose.yaml"), file).unwrap();
        let run = |line: &str| Output::of(cluster.ctl_command(1, line).current_dir(cluster.directory()));
        let tasks = run(&format!("stack ps -q {stack}")).stdout;
        let plan = run(&format!("stack plan {stack}"));
        assert_eq!(plan.code, 0, "format {}: {plan:?}", recording.format);
        run(&format!("up --detach -p {stack}")).assert_code(0);
        assert_eq!(run(&format!("stack ps -q {stack}")).stdout, tasks, "format {}", recording.format);
    }
}
