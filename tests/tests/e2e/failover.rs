//! Tests the wiring of a stack's failover, from a dead disk to the notice. `swarm-bench visitors` has the other faults.

use std::fs;

use swarm_tests::e2e::{Cluster, Options, ensure, eventually};

/// `db` appends to two volumes in turn, and first records their sizes. `client` waits on one connection to it.
const COMPOSE: &str = "
x-swarm: {warm_copies: 1}
services:
  db:
    image: busybox:1
    entrypoint: [sh, -c]
    command:
      - |
        touch /a/rows /b/rows; stat -c %s /a/rows /b/rows > /found
        while echo >> /a/rows && echo >> /b/rows; do sleep 0.1; done &
        exec nc -ll -p 7 -e sh -c 'echo connected; exec sleep 1000'
    stop_signal: KILL
    volumes: ['data:/a', /b]
    deploy: {placement: {constraints: [node.hostname!=node-1]}}
  client:
    image: busybox:1
    entrypoint: [sh, -c, 'mkfifo /in; while true; do nc db 7 <> /in >> /seen; sleep 1; done']
    stop_signal: KILL
    deploy: {placement: {constraints: [node.hostname==node-1]}}
volumes: {data: }
";

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_stacks_volumes_leave_a_dead_disk_together_and_clients_reconnect() {
    let mut cluster = Cluster::with(Options {
        nodes: 3,
        managers: 3,
        small_disks: 3,
        disk_bytes: Some(4 << 30),
        ..Options::default()
    })
    .with_busybox();
    cluster.ctl_ok(&["up", "-p", "shop", "-f", &cluster.write("compose.yaml", COMPOSE)]);
    let first = cluster.running("shop_db").remove(0);
    let (owner, standby) = if first.node == "node-2" { (2, 3) } else { (3, 2) };
    cluster.wait_output(1, "exec shop_client cat /seen", |it| it.stdout == "connected\n");
    cluster.wait_output(1, "capacity", |it| it.stdout.contains("shop_db fails over to its warm copy"));
    eventually("both copies have rows", || {
        let copies = fs::read_dir(cluster.data(standby).join("volumes")).unwrap().flatten();
        let sizes: Vec<_> =
            copies.filter_map(|it| Some(it.path().join("volume/rows").metadata().ok()?.len())).collect();
        ensure(sizes.len() == 2 && !sizes.contains(&0), sizes)
    });

    cluster.disk(owner).abort().unwrap();
    cluster.wait_output(1, "exec shop_client cat /seen", |it| it.stdout.lines().count() > 1);
    cluster.wait_output(1, "status", |it| {
        it.code == 1 && it.stdout.contains("disk") && it.stdout.contains("has an old copy")
    });
    assert_eq!(cluster.running("shop_db")[0].node, format!("node-{standby}"));
    let found: Vec<u32> =
        cluster.ctl_ok("exec shop_db cat /found").lines().map(|it| it.parse().unwrap()).collect();
    assert!(found[1] > 0 && (found[1]..=found[1] + 1).contains(&found[0]), "mixed instants: {found:?}");

    cluster.cut_power(owner);
    cluster.disk(owner).recover().unwrap();
    cluster.restart(owner);
    cluster.wait_output(1, "status", |it| it.code == 0);

    // A shutdown hands the data back with every row.
    cluster.wait_output(1, "capacity", |it| it.stdout.contains("shop_db fails over to its warm copy"));
    cluster.shut_down_host(standby);
    let rows = fs::metadata(cluster.data(standby).join("volumes/shop_data/rows")).unwrap().len();
    cluster.wait_output(1, "exec shop_db cat /found", |it| it.stdout.starts_with(&format!("{rows}\n")));
    cluster.restart(standby);
    cluster.finish();
}
