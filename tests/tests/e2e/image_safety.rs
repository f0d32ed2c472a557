//! Tests that a successfully loaded image survives the loss of a manager, and that a cluster backup preserves images if
//! all managers are lost.

use std::collections::BTreeSet;
use std::fs;

use swarm_tests::e2e::{Cluster, Options, busybox_image};

pub fn blobs(cluster: &Cluster, number: u16) -> BTreeSet<String> {
    let entries = fs::read_dir(cluster.data(number).join("manager/images/blobs/sha256"));
    let entries = entries.into_iter().flatten().flatten();
    entries.map(|entry| entry.file_name().display().to_string()).collect()
}

#[test]
fn a_load_succeeds_only_when_a_majority_of_managers_has_the_image() {
    let mut cluster = Cluster::with_managers(3, 3);
    let image = busybox_image("busybox:1").write(cluster.directory()).display().to_string();
    cluster.crash_host(3);
    // Node 2 still votes, but cannot store blobs.
    let store = cluster.data(2).join("manager/images/blobs/sha256");
    fs::remove_dir(&store).unwrap();
    cluster.ctl_fails(&["image", "load", "-i", &image], 1, "was copied to only 1 of 3 managers");
    assert_eq!(cluster.ctl_ok("image ls -q"), "");

    fs::create_dir(&store).unwrap();
    cluster.ctl_ok(&["image", "load", "-i", &image]);
    cluster.crash_host(1);
    assert_eq!(blobs(&cluster, 2), blobs(&cluster, 1));
    assert_eq!(blobs(&cluster, 2).len(), 3, "a manifest, a configuration and a layer");
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_backup_with_images_restores_images_that_lost_their_name_and_reports_missing_ones() {
    let mut cluster = Cluster::with(Options { nodes: 2, spares: 1, ..Options::default() });
    let (full, plain) = (cluster.path("full.backup"), cluster.path("plain.backup"));
    cluster.load(&busybox_image("busybox:1"));
    cluster.ctl_ok("service create --name web --stop-signal KILL busybox:1");
    cluster.ctl_ok(&["cluster", "backup", &plain]);
    cluster.ctl_ok("image rm --force busybox:1");
    cluster.ctl_ok(&["cluster", "backup", &full, "--images"]);
    assert!(cluster.ctl_ok(&["cluster", "backup", "--verify", &full]).contains("1 included"));
    assert!(cluster.ctl_ok(&["cluster", "backup", "--verify", &plain]).contains("not included"));
    cluster.crash_host(1);

    let address = cluster.address(2).to_string();
    let at_2 = |line: &str| {
        let output = cluster.ctl_at(2, line);
        output.assert_code(0);
        output
    };
    at_2(&format!("cluster restore --yes --advertise-addr {address} '{plain}'"));
    let warning = at_2(&format!("cluster backup '{plain}.2' --images")).stderr;
    assert!(warning.contains("MISSING") && warning.contains("busybox:1"), "{warning}");
    at_2("cluster leave --force");
    at_2(&format!("cluster restore --yes --advertise-addr {address} '{full}'"));
    at_2("service scale web=2");
    assert_eq!(blobs(&cluster, 2), blobs(&cluster, 1));
}
