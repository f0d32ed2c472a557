//! Tests that planned downtime is not treated as a fault: daemon restarts, reboots and nodes that leave.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::process::Stdio;

use swarm_test_support::{BoundedChild, BoundedReader};
use swarm_tests::e2e::{Cluster, DemoLoad, TaskRow, ensure, eventually, get, signal};

/// The verbs of a node's events, oldest first.
fn events(cluster: &Cluster, node: &str) -> Vec<String> {
    let format = "{{.Name}} {{.Verb}}";
    let lines = cluster.ctl_ok(&["events", "--type", "node", "--format", format]);
    let of_node = lines.lines().filter_map(|line| line.strip_prefix(&format!("{node} ")));
    of_node.map(str::to_owned).collect()
}

fn task_ids_on<'a>(tasks: &'a [TaskRow], node: &str) -> Vec<&'a str> {
    tasks.iter().filter(|task| task.node == node).map(|task| task.id.as_str()).collect()
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_slow_graceful_restart_keeps_tasks_but_a_crash_replaces_them() {
    let mut cluster = Cluster::with_managers(4, 1).with_busybox().with_demo();
    cluster.ctl_ok("cluster update --agent-silence 2s");
    cluster.ctl_ok("service create --name web --replicas 4 -p 8080:80 demo:1");
    let before = cluster.running("web");
    cluster.terminate(2);
    cluster.kill(3);
    // Both agents are unresponsive for equally long, and both hosts respond to probes.
    cluster.wait_node(3, "Down");
    cluster.wait_node(2, "Away");
    // The old task keeps running until its replacement runs.
    let after = eventually("what ran on node 3 runs elsewhere", || {
        let running = cluster.wait_running("web", 4);
        if task_ids_on(&running, "node-3").is_empty() { Ok(running) } else { Err(format!("{running:?}")) }
    });
    assert_eq!(task_ids_on(&before, "node-2"), task_ids_on(&after, "node-2"));
    assert!(get(cluster.endpoint(2, 8080)).contains("version=1"));
    let doctor = cluster.ctl_ok("cluster doctor");
    assert!(doctor.contains("node-2 is away") && doctor.contains("not ready: node-3"), "{doctor}");
    cluster.restart(2);
    cluster.restart(3);
    cluster.wait_node(2, "Ready");
    cluster.wait_node(3, "Ready");
    assert_eq!(task_ids_on(&before, "node-2"), task_ids_on(&cluster.running("web"), "node-2"));
    eventually("all is told", || {
        let recorded = [events(&cluster, "node-2"), events(&cluster, "node-3")];
        let all = [vec!["join", "restart", "return"], vec!["join", "down", "return"]];
        if recorded == all { Ok(()) } else { Err(format!("{recorded:?}")) }
    });
    cluster.finish();
}

#[test]
fn before_a_reboot_tasks_move_and_a_database_stops_gracefully() {
    let mut cluster = Cluster::with_managers(3, 3).with_busybox().with_demo();
    // The script prints how the previous run exited, and records a graceful exit.
    let script =
        "cat /data/end; trap 'echo in good order > /data/end; exit 0' TERM; while :; do sleep 0.1; done";
    let create = "service create --name db --mount type=volume,source=data,target=/data --restart-delay 1m \
                  --constraint node.hostname==node-3 busybox:1";
    cluster.ctl_ok(&format!("{create} sh -c \"{script}\""));
    cluster.ctl_ok("service create --name web --replicas 3 -p 8080:80 demo:1");
    let left = cluster.shut_down_host(3);
    assert!(left.is_empty(), "all containers end before the daemon does: {left:?}");
    let running = cluster.running("web");
    assert!(running.len() == 3 && task_ids_on(&running, "node-3").is_empty(), "{running:?}");
    cluster.wait_node(3, "Away");
    let waiting =
        cluster.tasks("db").into_iter().find(|task| task.state == "Pending").expect("its successor");
    assert!(waiting.error.contains("temporarily shut down"), "{waiting:?}");

    cluster.restart(3);
    cluster.wait_node(3, "Ready");
    let back = cluster.wait_running("db", 1);
    assert_eq!(back[0].node, "node-3");
    cluster.wait_stdout("service logs db", |logs| logs.contains("in good order"));
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_node_leaves_under_load_without_a_failed_request_and_is_removed_at_once() {
    let cluster = Cluster::with_managers(4, 3).with_busybox().with_demo();
    cluster.ctl_ok("service create --name web --replicas 4 -p 8080:80 demo:1");
    let load = DemoLoad::start(cluster.endpoint(1, 8080), 5);
    for number in [4, 3] {
        cluster.ctl_at(number, "cluster leave").assert_code(0);
        cluster.ctl_ok(&format!("node rm node-{number}"));
    }
    let nodes: BTreeSet<String> = cluster.wait_running("web", 4).into_iter().map(|task| task.node).collect();
    load.finish();
    assert_eq!(nodes, ["node-1".to_owned(), "node-2".to_owned()].into());
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_blocked_leave_reports_the_reason_and_is_undone_when_interrupted() {
    let cluster = Cluster::with_managers(4, 3).with_busybox().with_demo();
    for (number, manager) in [(4, ""), (2, "Reachable")] {
        check_interrupted_leave(&cluster, number, manager);
    }
    cluster.finish();
}

/// Checks that an interrupted `cluster leave` restores the node. Regression: a manager was silently left as a worker.
fn check_interrupted_leave(cluster: &Cluster, number: u16, manager: &str) {
    let (node, service) = (format!("node-{number}"), format!("only{number}"));
    let here = format!("node.hostname=={node}");
    cluster.ctl_ok(&format!("service create --name {service} --constraint {here} busybox:1"));
    let mut leave = cluster.ctl_command(number, "cluster leave");
    let mut leaving = leave.stderr(Stdio::piped()).spawn().expect("swarmctl runs");
    let mut stderr_reader = BufReader::new(BoundedReader::new(leaving.stderr.take().expect("its messages")));
    let mut line = String::new();
    stderr_reader.read_line(&mut line).expect("it says something");
    assert!(line.contains(&format!("{service}.1 (no suitable node")), "{line}");
    signal(&leaving, rustix::process::Signal::TERM);
    leaving.wait_bounded().expect("it ends");
    eventually("the node gets tasks again", || {
        let format = "{{.Hostname}} {{.Condition}} {{.ManagerStatus}}";
        let output = cluster.ctl(&["node", "ls", "--format", format]);
        let as_before = format!("{node} Ready {manager}");
        ensure(output.stdout.lines().any(|line| line.trim() == as_before.trim()), output)
    });
    assert_eq!(cluster.running(&service).len(), 1);
}

#[test]
fn leaving_a_node_with_data_fails_and_lists_the_alternatives() {
    let cluster = Cluster::with_managers(2, 1).with_busybox().with_demo();
    let mount = ["--mount", "type=volume,source=data,target=/data", "--constraint", "node.hostname==node-2"];
    let create = [&["service", "create", "--name", "db"], &mount[..], &["busybox:1"]].concat();
    cluster.ctl_ok(&create);
    let refused = cluster.ctl_at(2, "cluster leave");
    let alternatives = ["db.1", "--move-data", "service relocate db", "--force"];
    assert!(refused.code == 1 && alternatives.iter().all(|way| refused.stderr.contains(way)), "{refused:?}");
    assert_eq!(cluster.running("db").len(), 1, "it goes on");
    cluster.ctl_at(2, "cluster leave --force").assert_code(0);
    cluster.ctl_ok("node rm node-2");
    cluster.finish();
}
