//! Starts real daemons from recorded data directories, as an upgrade with all managers stopped does.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use swarm_stored::{Recording, recordings_since};
use swarm_tests::e2e::{Cluster, Options};

use crate::stored_stacks::copy;

/// Starts one node for each directory, at its recorded address.
fn start(recording: &Recording, directories: &[&str]) -> Cluster {
    let nodes = directories.len().try_into().unwrap();
    let mut cluster =
        Cluster::with(Options { nodes, unformed: true, has_docker: true, ..Options::default() });
    // The adopted service waits for this resource.
    cluster.add_daemon_flag("--node-generic-resource=licence=1".to_owned());
    for (number, directory) in (1..).zip(directories) {
        cluster.terminate(number);
        copy(&recording.path(&format!("{directory}/.")), &cluster.data(number));
        let record: serde_json::Value =
            serde_json::from_slice(&recording.read(&format!("{directory}/node.json"))).unwrap();
        let address = record["data_address"].as_str().unwrap();
        cluster.run_on(number, &format!("ip address replace {address}/24 dev eth0"));
    }
    (1..=nodes).for_each(|number| cluster.restart(number));
    cluster
}

#[test]
fn a_recorded_restore_and_adoption_continue_on_three_managers() {
    for recording in recordings_since(16) {
        // The restore's record names this path.
        let backups = format!("/var/tmp/swarm-record-{}", recording.format);
        copy(&recording.path("busy/backups/."), Path::new(&backups));
        assert_eq!(recording.text("busy/node-2/volumes/shop_data/row"), "damaged");
        // A node refuses a volume whose directory has another inode, until its operator deletes this record.
        for (node, volume) in [(2, "shop_data"), (2, "shop_wal"), (3, "blog_data")] {
            fs::remove_file(recording.path(&format!("busy/node-{node}/agent/state/tasks/{volume}.volume")))
                .unwrap();
        }
        let cluster = start(&recording, &["busy/node-1", "busy/node-2", "busy/node-3"]);
        cluster.wait_current_format();

        cluster.wait_output(1, "exec shop_db /bin/busybox cat /data/row /wal/row", |it| {
            it.stdout == "saved\nsaved\n"
        });
        fs::remove_dir_all(backups).unwrap();

        cluster.wait_output(1, "exec blog_db /bin/busybox cat /data/row", |it| it.stdout == "docker\n");
        // An unfinished or failed adoption is in the status, and only a finished one can be forgotten.
        cluster.wait_output(1, "status", |it| it.code == 0 && !it.unwrapped().contains("Docker"));
        cluster.ctl_ok("adopt --forget blog");
    }
}

/// The worker is not started, because the manager would reject its certificate once that has expired.
#[test]
fn the_manager_of_the_first_release_starts() {
    let recording = Recording::unpack(0);
    let cluster = start(&recording, &["manager"]);
    cluster.ctl_with_stdin(1, "cluster unlock", &recording.read("unlock-key")).assert_code(0);
    // The recorded certificate lasts ten days, after which the manager must renew it at once.
    cluster.wait_node(1, "Ready");
    cluster.ctl_ok("node rm --force node-2");
    cluster.wait_current_format();
    let services = cluster.ctl_ok("service ls --format {{.Name}}");
    assert_eq!(
        BTreeSet::from_iter(services.lines()),
        ["after-options", "before-options", "db", "failed", "idle"].into()
    );
    cluster.ctl_ok(
        "service create --name new --mount type=bind,source=/bin/busybox,target=/bin/busybox app:1 /bin/busybox httpd -f",
    );
    assert!(cluster.ctl_ok("exec new /bin/busybox cat /etc/passwd").starts_with("root:x:0:0"));
}
