//! Tests clusters with several managers. Any manager may die without affecting containers or acknowledged writes.

use std::collections::BTreeMap;

use swarm_tests::e2e::{Cluster, demo_image, ensure, eventually, get};

use crate::image_safety::blobs;

/// The manager status of each node by host name, as reported by node `number`.
fn statuses(cluster: &Cluster, number: u16) -> BTreeMap<String, String> {
    let output = cluster.ctl_at(number, "node ls --format '{{.Hostname}} {{.ManagerStatus}}'");
    let lines = output.stdout.lines().filter_map(|line| line.split_once(' '));
    lines.map(|(name, status)| (name.to_owned(), status.trim().to_owned())).collect()
}

fn wait_status(cluster: &Cluster, number: u16, name: &str, expect: &str) {
    eventually(&format!("{name} is {expect:?}"), || {
        let statuses = statuses(cluster, number);
        ensure(statuses.get(name).is_some_and(|status| status == expect), statuses)
    });
}

#[test]
fn a_killed_leader_is_replaced_without_affecting_containers() {
    let mut cluster = Cluster::with_managers(3, 3).with_demo();
    let old = cluster.wait_leader(1);
    let (follower, other) = (old % 3 + 1, (old + 1) % 3 + 1);
    let created = cluster.ctl_at(follower, "service create --name web --replicas 3 -p 8080:80 demo:1");
    assert_eq!(created.code, 0, "through a follower: {created:?}\n{}", cluster.logs());
    let before = cluster.containers("web");
    // An image that is loaded on one manager is replicated to all managers.
    let image = demo_image("demo:2", "2").write(cluster.directory());
    cluster.ctl_at(follower, &format!("image load -i '{}'", image.display())).assert_code(0);
    eventually("the image is copied", || {
        let held: Vec<_> = (1..=3).map(|number| blobs(&cluster, number)).collect();
        if held.iter().all(|blobs| *blobs == held[0]) { Ok(()) } else { Err(format!("{held:?}")) }
    });

    cluster.kill(old);
    cluster.wait_output(follower, "service update -d --label-add a=b web", |output| output.code == 0);
    assert!(get(cluster.endpoint(other, 8080)).contains("version=1"));
    let new = cluster.wait_leader(other);
    assert_ne!(new, old);
    wait_status(&cluster, other, &format!("node-{old}"), "Unreachable");

    cluster.restart(old);
    wait_status(&cluster, other, &format!("node-{old}"), "Reachable");
    wait_status(&cluster, old, &format!("node-{old}"), "Reachable");
    cluster.wait_node(old, "Ready");
    cluster.wait_running("web", 3);
    assert_eq!(cluster.containers("web"), before);
    cluster.ctl_at(other, "service create --name two --replicas 3 demo:2").assert_code(0);
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_manager_joins_from_a_snapshot_and_takes_over() {
    let mut cluster = Cluster::with_managers(3, 1).with_demo();
    // Write more than the log retains after a checkpoint. The snapshot is larger than one message.
    for number in 0..20 {
        let name = format!("s{number}");
        cluster.ctl_ok(&format!("service create -d --name {name} --replicas 0 demo:1"));
        let filler = "x".repeat(120 << 10);
        cluster.update_repeatedly(1, &name, 1, |spec, _| {
            drop(spec.labels.insert("filler".to_owned(), filler.clone()))
        });
    }
    cluster.update_repeatedly(1, "s19", 1_700, |spec, time| {
        spec.labels = [("time".to_owned(), time.to_string())].into();
    });
    cluster.ctl_ok("service create --name web --replicas 3 demo:1");
    let before = cluster.containers("web");
    cluster.ctl_ok("node promote node-2 node-3");
    wait_status(&cluster, 2, "node-2", "Reachable");
    wait_status(&cluster, 3, "node-3", "Reachable");
    cluster.kill(1);
    cluster.wait_output(2, "service scale -d s1=1", |output| output.code == 0);
    let services = cluster.ctl_at(3, "service ls -q").stdout;
    assert_eq!(services.lines().count(), 21, "{services}");
    cluster.restart(1);
    wait_status(&cluster, 2, "node-1", "Reachable");
    cluster.wait_node(1, "Ready");
    cluster.wait_running("s1", 1);
    cluster.wait_running("web", 3);
    assert_eq!(cluster.containers("web"), before);
    cluster.finish();
}

#[test]
fn managers_are_demoted_removed_and_leave() {
    let mut cluster = Cluster::with_managers(4, 3).with_demo();
    cluster.ctl_ok("service create --name web --replicas 4 demo:1");
    // The leader is demoted: another manager takes over, and the node continues as a worker.
    let old = cluster.wait_leader(1);
    let follower = old % 3 + 1;
    cluster.ctl_at(follower, &format!("node demote node-{old}")).assert_code(0);
    cluster.wait_leader(follower);
    cluster.wait_output(old, "service ls", |output| {
        output.stderr.contains("is not a manager") && !output.stderr.contains("cluster init")
    });
    // The doctor must check the current managers, not those from the time when the node joined.
    cluster.wait_output(4, "cluster doctor", |report| report.code == 0);
    // The node is promoted again as a new Raft member, and survives a restart.
    cluster.ctl_at(follower, &format!("node promote node-{old}")).assert_code(0);
    cluster.kill_and_restart(old);
    wait_status(&cluster, follower, &format!("node-{old}"), "Reachable");

    // With one manager dead, another cannot leave without losing the quorum. Removing the dead one unblocks changes.
    let dead = cluster.wait_leader(follower);
    let alive: Vec<u16> = (1..=3).filter(|number| *number != dead).collect();
    cluster.crash_host(dead);
    wait_status(&cluster, alive[0], &format!("node-{dead}"), "Unreachable");
    cluster.ctl_at(alive[0], &["node", "demote", &format!("node-{}", alive[1])]).assert_error("no quorum");
    cluster.ctl_at(alive[1], "cluster leave").assert_error("no quorum");
    cluster.ctl_at(alive[0], &format!("node rm --force node-{dead}")).assert_code(0);
    cluster.ctl_at(alive[1], "node promote node-4").assert_code(0);

    cluster.ctl_at(alive[1], "cluster leave").assert_code(0);
    cluster.ctl_at(alive[0], "cluster leave").assert_code(0);
    cluster.ctl_at(4, "cluster leave").assert_error("last manager");
    cluster.wait_output(4, "service ls --format {{.Replicas}}", |output| output.stdout.trim() == "4/4");
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_leader_that_is_stopped_hands_over_without_a_failed_write() {
    let mut cluster = Cluster::with_managers(3, 3).with_demo();
    cluster.ctl_ok("service create -d --name web --replicas 1 demo:1");
    let mut transfers = 0;
    for _ in 0..3 {
        let old = cluster.wait_leader(1);
        let follower = old % 3 + 1;
        let log = cluster.log(old);
        let step_downs =
            || std::fs::read_to_string(&log).expect("a log").matches("is no longer the leader").count();
        let before = step_downs();
        cluster.terminate(old);
        transfers += step_downs() - before;
        cluster.ctl_at(follower, &format!("service update -d --label-add by={old} web")).assert_code(0);
        cluster.restart(old);
        wait_status(&cluster, follower, &format!("node-{old}"), "Reachable");
    }
    // A leader exits without transferring leadership if a busy machine delays the transfer.
    assert!(transfers > 0, "every leader led until it exited{}", cluster.logs());
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn certificates_are_renewed_without_dropping_a_connection() {
    let mut cluster = Cluster::with_managers(3, 3).with_demo();
    cluster.ctl_ok("service create --name web --replicas 3 -p 8080:80 demo:1");
    let before = cluster.running("web");
    let certificates =
        |number| std::fs::read(cluster.data(number).join("node.pem")).expect("the node's credentials");
    for number in 1..=3 {
        let old = certificates(number);
        cluster.ctl_at(number, "cluster renew").assert_code(0);
        assert_ne!(certificates(number), old);
        assert!(cluster.node_states().iter().all(|(_, state)| state == "Ready"), "no session was lost");
    }
    // New connections use the renewed certificates, also after a restart.
    for number in 1..=3 {
        cluster.kill_and_restart(number);
    }
    cluster.wait_output(2, "service scale web=4", |output| output.code == 0);
    let after = cluster.running("web");
    assert!(before.iter().all(|task| after.iter().any(|now| now.id == task.id)), "{before:?} {after:?}");
    cluster.finish();
}
