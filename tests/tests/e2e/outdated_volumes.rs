//! Tests that after `cluster restore`, a service does not run on a volume that has failed over since the backup.

use std::fs;

use swarm_tests::e2e::{Cluster, Options, ensure, eventually};

/// Runs `db` on node 2 with a warm copy on node 3, and returns a cluster backup of that state. Node 4 is a spare.
fn cluster_with_backup() -> (Cluster, String) {
    let cluster = Cluster::with(Options { nodes: 4, spares: 1, ..Options::default() }).with_busybox();
    cluster.ctl_ok("node update --availability pause node-3");
    cluster.ctl_ok("volume create --warm-copy 1 data");
    let create = "service create --name db --stop-signal KILL --constraint node.role==worker --mount source=data,target=/data \
                  busybox:1 sh -c";
    let script = "echo started >> /data/starts; exec sleep 1000";
    cluster.ctl_ok(&format!("{create} '{script}'"));
    cluster.ctl_ok("node update --availability active node-3");
    eventually("the warm copy has the data", || {
        let copies = fs::read_dir(cluster.data(3).join("volumes")).into_iter().flatten().flatten();
        let copies: Vec<_> = copies.map(|copy| copy.path()).collect();
        ensure(
            copies.iter().any(|it| it.join("volume/starts").exists() && it.join("moment").exists()),
            copies,
        )
    });
    let backup = cluster.path("state.backup");
    cluster.ctl_ok(&["cluster", "backup", &backup, "--images"]);
    (cluster, backup)
}

/// Replaces the manager with node 4, which has another address.
fn restore(cluster: &mut Cluster, backup: &str, flags: &str) {
    cluster.crash_host(1);
    let address = cluster.address(4);
    let output =
        cluster.ctl_at(4, &format!("cluster restore --yes --advertise-addr {address} '{backup}' {flags}"));
    assert_eq!(output.stdout.contains("add --wait-for-nodes"), flags.is_empty(), "{output:?}");
    assert!(output.code == 0 && output.stdout.contains("cluster join --token"), "{output:?}");
}

fn point_at_new_manager(cluster: &Cluster, number: u16) {
    let token = cluster.ctl_at(4, "cluster join-token -q worker").stdout;
    let manager = cluster.address(4).to_string();
    // The node accepts a new manager only after it has noticed the loss of the old one.
    cluster.wait_text(number, &["cluster", "join", "--token", token.trim(), &manager], 0, "");
    cluster.wait_text(4, "node ls --format {{.Hostname}}={{.Status}}", 0, &format!("node-{number}=Ready"));
}

#[test]
fn a_failover_since_the_backup_is_detected_before_the_service_starts() {
    let (mut cluster, backup) = cluster_with_backup();
    cluster.crash_host(2);
    cluster.wait_node(2, "Down");
    cluster.ctl_ok("service relocate --yes db");
    cluster.ctl_ok("exec db sh -c 'echo newer > /data/file'");
    cluster.restart(2);
    cluster.wait_node(2, "Ready");

    restore(&mut cluster, &backup, "");
    point_at_new_manager(&cluster, 2);
    cluster.wait_text(4, "service ps --no-trunc db", 0, "waiting for node node-3");
    point_at_new_manager(&cluster, 3);
    cluster.wait_text(4, "status", 1, "swarmctl volume move --adopt data node-3");
    cluster.wait_text(4, "volume move --adopt data node-3", 0, "");
    cluster.wait_text(4, "exec db cat /data/file", 0, "newer");
    let starts = fs::read_to_string(cluster.data(2).join("volumes/data/starts")).unwrap();
    assert_eq!(starts, "started\n", "the service never ran on the outdated data");
    cluster.wait_text(4, "status", 0, "");
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn without_a_failover_the_service_restarts_on_its_owner() {
    let (mut cluster, backup) = cluster_with_backup();
    restore(&mut cluster, &backup, "");
    for number in [2, 3] {
        point_at_new_manager(&cluster, number);
    }
    cluster.wait_text(4, "exec db cat /data/starts", 0, "started started");
    cluster.wait_text(4, "volume ls --format {{.Node}}", 0, "node-2");
}

/// Runs `db` with a single volume and `kv` with a per-slot volume on node 2, and returns a backup of that state.
fn cluster_with_plain_volumes() -> (Cluster, String) {
    let cluster = Cluster::with(Options { nodes: 4, spares: 1, ..Options::default() }).with_busybox();
    cluster.ctl_ok("node update --availability pause node-3");
    for (name, source) in [("db", "data"), ("kv", "kv-{{.Task.Slot}}")] {
        cluster.ctl_ok(&format!(
            "service create --name {name} --stop-signal KILL --constraint node.role==worker --mount source={source},target=/data \
             busybox:1 sh -c 'echo started >> /data/starts; exec sleep 1000'"
        ));
    }
    cluster.ctl_ok("node update --availability active node-3");
    let backup = cluster.path("state.backup");
    cluster.ctl_ok(&format!("cluster backup '{backup}' --images"));
    (cluster, backup)
}

fn relocate_from_node_2(cluster: &Cluster) {
    cluster.ctl_ok("node update --availability drain node-2");
    relocate(cluster);
    eventually("node 2 has recorded its successor", || {
        let records =
            ["data", "kv-1"].map(|it| cluster.data(2).join(format!("agent/state/tasks/{it}@next.volume")));
        ensure(records.iter().all(|it| it.exists()), &records)
    });
}

fn relocate(cluster: &Cluster) {
    for name in ["db", "kv"] {
        cluster.ctl_ok(&format!("service relocate --yes {name} --slot 1"));
        cluster.ctl_ok(&["exec", name, "sh", "-c", "echo newer > /data/file"]);
    }
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_restore_that_waits_for_its_nodes_never_runs_a_relocated_service_on_outdated_data() {
    let (mut cluster, backup) = cluster_with_plain_volumes();
    // The former owner is away, so it cannot name its successor.
    cluster.crash_host(2);
    cluster.wait_node(2, "Down");
    relocate(&cluster);
    restore(&mut cluster, &backup, "--wait-for-nodes");
    cluster.restart(2);
    point_at_new_manager(&cluster, 2);
    for name in ["db", "kv"] {
        cluster.wait_text(4, &format!("service ps --no-trunc {name}"), 0, "waiting for node node-3");
    }
    cluster.wait_text(4, "status", 1, "swarmctl node rm --force node-3");
    point_at_new_manager(&cluster, 3);
    for (name, volume) in [("db", "data"), ("kv", "kv-1")] {
        cluster.wait_text(4, "status", 1, &format!("swarmctl volume move --adopt {volume} node-3"));
        let starts = fs::read_to_string(cluster.data(2).join("volumes").join(volume).join("starts"));
        assert_eq!(starts.unwrap(), "started\n", "{name} never ran on the outdated data");
        cluster.wait_text(4, &format!("volume move --adopt {volume} node-3"), 0, "is on node-3");
        cluster.wait_text(4, &format!("exec {name} cat /data/file"), 0, "newer");
    }
    cluster.wait_text(4, "status", 0, "");
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn the_wait_for_nodes_ends_for_good_when_the_absent_node_is_removed() {
    let (mut cluster, backup) = cluster_with_plain_volumes();
    restore(&mut cluster, &backup, "--wait-for-nodes");
    point_at_new_manager(&cluster, 2);
    cluster.wait_text(4, "service ps --no-trunc db", 0, "waiting for node node-3");
    cluster.wait_text(4, "node rm --force node-3", 0, "");
    for name in ["db", "kv"] {
        cluster.wait_text(4, &format!("exec {name} cat /data/starts"), 0, "started started");
    }
    // A later leader does not wait for a node that is away.
    cluster.wait_text(
        4,
        "service create --name own --constraint node.role==manager --mount source=own,target=/data busybox:1",
        0,
        "",
    );
    cluster.crash_host(2);
    cluster.restart(4);
    cluster.wait_text(4, "service update --force own", 0, "");
}

/// Reconnects the former owner, whose services must wait for node 3.
fn await_successor(cluster: &Cluster) {
    point_at_new_manager(cluster, 2);
    for (name, volume) in [("db", "data"), ("kv", "kv-1")] {
        let reason = format!("waiting for node node-3: it took over volume {volume}");
        cluster.wait_text(4, &format!("service ps --no-trunc {name}"), 0, &reason);
        cluster.wait_output(4, &format!("exec {name} true"), |it| it.code != 0);
    }
    cluster.wait_text(4, "status", 1, "swarmctl node rm --force node-3");
    for volume in ["data", "kv-1"] {
        let starts = fs::read_to_string(cluster.data(2).join("volumes").join(volume).join("starts"));
        assert_eq!(starts.unwrap(), "started\n", "no task ran on the outdated volume {volume}");
    }
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn newer_data_on_a_former_manager_is_reported_and_can_be_adopted_after_it_joins_again() {
    let (mut cluster, backup) = cluster_with_plain_volumes();
    cluster.ctl_ok("node update --availability pause node-3");
    for name in ["db", "kv"] {
        cluster.ctl_ok(&format!("service update --detach --constraint-rm node.role==worker {name}"));
    }
    relocate_from_node_2(&cluster);
    restore(&mut cluster, &backup, "");
    for number in [2, 3] {
        point_at_new_manager(&cluster, number);
    }
    for volume in ["data", "kv-1"] {
        cluster.wait_text(4, "status", 1, &format!("volume {volume} on node node-2 is outdated"));
    }
    cluster.restart(1);
    cluster.wait_text(1, "cluster leave --force", 0, "");
    point_at_new_manager(&cluster, 1);
    for (name, volume) in [("db", "data"), ("kv", "kv-1")] {
        cluster.wait_text(4, &format!("volume move --adopt {volume} node-1"), 0, "is on node-1");
        cluster.wait_text(4, &format!("exec {name} cat /data/file"), 0, "newer");
    }
    cluster.wait_text(4, "status", 0, "");
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn the_former_owner_serves_again_once_its_lost_successor_is_removed() {
    let (mut cluster, backup) = cluster_with_plain_volumes();
    relocate_from_node_2(&cluster);
    restore(&mut cluster, &backup, "");
    await_successor(&cluster);
    cluster.wait_text(4, "node rm --force node-3", 0, "");
    for name in ["db", "kv"] {
        cluster.wait_text(4, &format!("exec {name} cat /data/starts"), 0, "started started");
    }
    cluster.wait_text(4, "status", 0, "");
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn newer_data_from_a_relocation_since_the_backup_is_reported_and_protected() {
    let (mut cluster, backup) = cluster_with_plain_volumes();
    relocate_from_node_2(&cluster);
    cluster.run_on(4, "ip route add 10.192.4.0/24 dev lo");
    cluster
        .ctl_at(4, &format!("cluster restore --yes --advertise-addr {} '{backup}'", cluster.address(4)))
        .assert_exit(1, "gateway pool");
    cluster.run_on(4, "ip route del 10.192.4.0/24 dev lo");
    restore(&mut cluster, &backup, "");
    await_successor(&cluster);
    point_at_new_manager(&cluster, 3);
    for volume in ["data", "kv-1"] {
        cluster.wait_text(4, "status", 1, &format!("swarmctl volume move --adopt {volume} node-3"));
    }
    for name in ["db", "kv"] {
        cluster.wait_text(4, &format!("service ps --no-trunc {name}"), 0, "newer");
        cluster.wait_output(4, &format!("exec {name} true"), |it| it.code != 0);
    }
    cluster.wait_text(4, "service rm db", 0, "");
    cluster.ctl_at(4, "volume prune --all --force").assert_exit(1, "newer data");
    for volume in ["data", "kv-1"] {
        cluster.wait_text(4, &format!("volume move --adopt {volume} node-3"), 0, "is on node-3");
    }
    cluster.wait_text(4, "exec kv cat /data/file", 0, "newer");
    cluster.wait_text(4, "volume export data", 0, "newer");
    cluster.wait_text(4, "status", 0, "");
}
