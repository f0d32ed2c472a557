//! The `volume` commands on per-slot volumes, old copies, and copies that a failover set aside.

use std::fs;

use swarm_tests::e2e::{Cluster, eventually};

/// Starts a cluster, and returns it with a directory for backups.
fn start(nodes: u16) -> (Cluster, String) {
    let cluster = Cluster::start(nodes).with_busybox();
    let nas = cluster.path("nas");
    fs::create_dir(&nas).unwrap();
    (cluster, nas)
}

fn wait_for_list(cluster: &Cluster, format: &str, expected: &str) {
    cluster.wait_stdout(&["volume", "ls", "--format", format], |list| list == expected);
}

fn wait_for_file(cluster: &Cluster, task: &str, expected: &str) {
    cluster.wait_output(1, &["exec", task, "cat", "/data/file"], |output| output.stdout == expected);
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn per_slot_volumes_are_listed_backed_up_restored_and_removed() {
    let (mut cluster, nas) = start(2);
    cluster.ctl_ok("node update --availability pause node-1");
    cluster.ctl_ok(
        "service create --name kv --replicas 2 --stop-signal KILL \
         --mount source=kv-{{.Task.Slot}},target=/data busybox:1",
    );
    cluster.ctl_ok("node update --availability active node-1");
    let format = "{{.Name}} {{.Scope}} {{.Node}} {{.Services}}";
    wait_for_list(&cluster, format, "kv-1 per-slot node-2 kv.1\nkv-2 per-slot node-2 kv.2\n");
    assert_eq!(cluster.ctl_ok("volume inspect kv-2 --format {{.Slot}}"), "kv.2\n");
    for slot in [1, 2] {
        cluster.ctl_ok(&format!("exec kv.{slot} sh -c 'echo {slot} > /data/slot'"));
        let (volume, dump) = (format!("kv-{slot}"), "echo slot $(cat /data/slot) > /data/file");
        cluster.ctl_ok(&["volume", "backup", &volume, "--to", &nas, "--pre-backup", dump]);
    }
    assert!(cluster.ctl_ok("volume export kv-2").contains("slot 2\n"));
    cluster.ctl_fails(
        &format!("volume backup kv-1 --to '{nas}' --every 1h"),
        64,
        "cannot schedule backups of volume kv-1",
    );
    cluster.ctl_fails("volume rm kv-1", 1, "is used by kv");

    cluster.ctl_ok("exec kv.1 sh -c 'echo broken > /data/file'");
    let restore = ["volume", "restore", "kv-1", "--from", &nas, "--force"];
    cluster.ctl_fails(&restore, 1, "service scale kv=0");
    cluster.ctl_ok("service scale kv=0");
    cluster.wait_output(1, &restore, |output| output.code == 0);
    cluster.ctl_ok("service scale kv=2");
    wait_for_file(&cluster, "kv.1", "slot 1\n");

    cluster.crash_host(2);
    cluster.wait_node(2, "Down");
    cluster.ctl_fails(&["volume", "restore", "--all", "--from", &nas], 64, "--yes");
    cluster.ctl_ok(&format!("volume restore --all --from '{nas}' --yes"));
    wait_for_file(&cluster, "kv.1", "slot 1\n");
    wait_for_file(&cluster, "kv.2", "slot 2\n");
    cluster.restart(2);
    cluster.wait_node(2, "Ready");
    wait_for_list(&cluster, "{{.Name}} {{.Node}} {{.OldCopies}}", "kv-1 node-1 node-2\nkv-2 node-1 node-2\n");

    cluster.ctl_ok("service rm kv");
    wait_for_list(&cluster, "{{.Name}} {{.Scope}}", "kv-1 unregistered\nkv-2 unregistered\n");
    cluster.ctl_ok("volume rm kv-1");
    wait_for_list(&cluster, "{{.Name}}", "kv-2\n");
    for number in [1, 2] {
        let exists = |name: &str| cluster.data(number).join("volumes").join(name).exists();
        assert!(!exists("kv-1") && exists("kv-2"), "node {number}");
    }
    cluster.finish();
}

#[test]
fn old_copies_and_copies_set_aside_are_listed_read_and_removed() {
    let (cluster, nas) = start(2);
    let write =
        |text: &str| cluster.ctl_ok(&["exec", "db", "sh", "-c", &format!("echo {text} > /data/file")]);
    let relocate = |from: &str, to: &str| {
        cluster.ctl_ok(&format!("node update --availability active {to}"));
        cluster.ctl_ok(&format!("node update --availability drain {from}"));
        cluster.ctl_ok("service relocate --yes db");
    };
    cluster.ctl_ok("node update --availability pause node-1");
    cluster.ctl_ok("service create --name db --stop-signal KILL --mount source=data,target=/data busybox:1");
    write("first");
    relocate("node-2", "node-1");
    write("second");
    wait_for_list(&cluster, "{{.Name}} {{.Node}} {{.OldCopies}}", "data node-1 node-2\n");
    cluster.ctl_fails("volume rm --yes --node node-1 data", 1, "it is the current data");

    // A failover to node 2 sets its old copy aside.
    cluster.ctl_ok("node update --availability active node-2");
    cluster.ctl_ok("volume update --warm-copy 1 data");
    cluster.wait_stdout("volume inspect data --format '{{json .WarmCopies.Copies}}'", |copies| {
        let parsed: serde_json::Value = serde_json::from_str(copies).unwrap();
        parsed[0]["AgeSeconds"].is_number()
    });
    cluster.ctl_fails("volume rm --yes --node node-2 data", 1, "the warm (standby) copy on that node");
    relocate("node-1", "node-2");
    wait_for_file(&cluster, "db", "second\n");
    let aside = eventually("the copy is listed", || {
        let list = cluster.ctl_ok("volume ls -q -f scope=unregistered");
        if list.starts_with("data.aside-") { Ok(list.trim().to_owned()) } else { Err(list) }
    });
    assert!(cluster.ctl_ok(&["volume", "export", &aside]).contains("first\n"));
    cluster.ctl_ok(&["volume", "backup", &aside, "--to", &nas]);
    cluster.ctl_ok(&["volume", "rm", &aside]);
    cluster.ctl_ok(&format!("volume restore rescued --of {aside} --from '{nas}'"));
    assert!(cluster.ctl_ok("volume export rescued").contains("first\n"));

    cluster.ctl_fails("volume rm --node node-1 data", 64, "--yes");
    cluster.ctl_ok("volume rm --yes --node node-1 data");
    eventually("both copies are deleted", || {
        let paths = [cluster.data(1).join("volumes/data"), cluster.data(2).join("volumes").join(&aside)];
        paths.iter().find(|path| path.exists()).map_or(Ok(()), |path| Err(path.display().to_string()))
    });
    wait_for_list(&cluster, "{{.Name}}:{{.OldCopies}}", "data:\nrescued:\n");
    wait_for_file(&cluster, "db", "second\n");
    cluster.finish();
}
