//! Tests full disks: running tasks continue, no new tasks are placed, and removals free space.

use std::io::Read;

use serde_json::Value;
use swarm_tests::e2e::{Cluster, Options, eventually};

#[test]
fn a_full_node_gets_no_tasks_and_a_full_manager_can_remove_and_restart() {
    let mut cluster = Cluster::with(Options { nodes: 2, small_disks: 2, ..Options::default() }).with_demo();
    cluster.ctl_ok("service create --name before --replicas 2 demo:1");

    cluster.fill_disk(2);
    cluster.wait_stdout("node inspect node-2", |node| node.contains("the disk is nearly full"));
    cluster.ctl_ok("service create --name after --replicas 3 demo:1");
    let tasks = cluster.wait_running("after", 3);
    assert!(tasks.iter().all(|task| task.node == "node-1"), "{tasks:?}");
    cluster.ctl_ok("service rm before");
    let containers = cluster.data(2).join("agent/containers");
    eventually("the full node removes what was there", || {
        // Entries that start with a dot are internal to the runtime.
        let entries = std::fs::read_dir(&containers).expect("a directory").flatten();
        match entries.filter(|entry| !entry.file_name().to_string_lossy().starts_with('.')).count() {
            0 => Ok(()),
            left => Err(format!("{left} left{}", cluster.logs())),
        }
    });

    cluster.fill_disk(1);
    cluster.kill(1);
    cluster.fill_disk(1);
    cluster.restart(1);
    cluster.wait_running("after", 3);
    cluster.ctl_ok("service rm after");

    for number in [1, 2] {
        cluster.free_disk(number);
    }
    cluster.wait_stdout("node inspect node-1 node-2", |nodes| !nodes.contains("nearly full"));
    cluster.ctl_ok("service create --name later --replicas 2 demo:1");
    // The scheduler avoids a recently unavailable node at first, and rebalances the tasks later.
    eventually("each node runs one", || {
        let tasks = cluster.running("later");
        if tasks.len() == 2 && tasks[0].node != tasks[1].node { Ok(()) } else { Err(format!("{tasks:?}")) }
    });
    cluster.finish();
}

const BLOB_BYTES: u64 = 2 << 20;

/// Builds `app:VERSION` with a layer that no other version shares and that does not compress.
fn build_version(cluster: &Cluster, version: u32) {
    let mut blob = Vec::new();
    let random = std::fs::File::open("/dev/urandom").expect("a source of random bytes");
    random.take(BLOB_BYTES).read_to_end(&mut blob).expect("random bytes");
    std::fs::create_dir_all(cluster.path("app")).expect("a directory");
    cluster.write("app/blob", blob);
    cluster.write("app/Dockerfile", "FROM demo:1\nCOPY blob /blob\n");
    cluster.ctl_ok(&format!("image build -q -t app:{version} '{}'", cluster.path("app")));
}

/// Returns the number of versions that fit into a part of the node's disk, by the output of `system df`.
fn versions_in(output: &str, part: &str) -> Option<u64> {
    Some(serde_json::from_str::<Value>(output).ok()?[format!("{part}Bytes")].as_u64()? / BLOB_BYTES)
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn pruning_frees_what_it_reports_even_on_a_full_manager() {
    const DF: &str = "system df --nodes --format json";
    let cluster = Cluster::with(Options { nodes: 1, small_disks: 1, ..Options::default() }).with_demo();
    (1..=3).for_each(|version| build_version(&cluster, version));
    cluster.ctl_ok("service create --name web app:1");
    cluster.ctl_ok("service update --detach --image app:2 web");
    cluster.wait_stdout("node ls --format '{{.DiskUsage}} {{.MemoryUsage}}'", |it| {
        it.matches("%)").count() == 2
    });

    let table = cluster.ctl_ok("node ls");
    assert_eq!(table.split_whitespace().nth_back(1), Some(&*cluster.address(1).to_string()), "{table}");

    // A prune makes the node measure again.
    assert!(cluster.ctl_ok("builder prune --force --filter until=1h").contains("Total reclaimed space: 0B"));
    cluster.wait_stdout(DF, |df| {
        versions_in(df, "BuildCache") >= Some(3) && versions_in(df, "ImageStore") >= Some(3)
    });
    cluster.ctl_ok("volume create loose");
    cluster.ctl_ok("volume create --label com.docker.stack.namespace=shop shop_data");
    cluster.ctl_fails("system prune", 64, "confirmation is required");
    assert!(cluster.ctl_ok("system prune --force").contains("of build cache"));
    cluster.wait_stdout(DF, |df| versions_in(df, "BuildCache") == Some(0));
    assert_eq!(cluster.ctl_ok("volume ls -q"), "loose\nshop_data\n");
    assert!(cluster.ctl_ok("system prune --force --volumes").contains("volume prune --all"));
    assert_eq!(cluster.ctl_ok("volume ls -q"), "loose\nshop_data\n");
    assert_eq!(cluster.ctl_ok("image ls -q app").lines().count(), 3);

    cluster.fill_disk(1);
    cluster.wait_output(1, "status", |status| status.stdout.contains("swarmctl system prune"));
    let store = cluster.data(1).join("manager/images");
    let stored = || swarm_runtime::stored_bytes(&store, u64::MAX).expect("the image store").0;
    let before = stored();
    let pruned = cluster.ctl_ok("image prune --force");
    assert!(
        pruned.contains("Image store: freed 2.") && pruned.contains("service web, revision 1: 2."),
        "{pruned}"
    );
    assert_eq!((before - stored()) / BLOB_BYTES, 1, "{pruned}");
    cluster.free_disk(1);
    cluster.finish();
}
