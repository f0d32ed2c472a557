//! Tests that volumes are backed up to a directory, and restored unchanged after they are destroyed.

use std::fs;
use std::path::Path;
use std::process::Command;

use swarm_test_support::run_bounded;
use swarm_tests::e2e::{Cluster, ensure, eventually};

fn create(cluster: &Cluster, name: &str, volume: &str, script: &str) {
    let mount = format!("type=volume,source={volume},target=/data");
    let script = format!("{script}; exec sleep 1000");
    let service =
        ["service", "create", "--name", name, "--constraint", "node.hostname==node-2", "--mount", &mount];
    cluster.ctl_ok(&[&service[..], &["busybox:1", "sh", "-c", &script]].concat());
}

/// Describes the volume's contents and metadata, for comparison after a restore.
fn describe_volume(cluster: &Cluster, service: &str) -> String {
    let script = "cd /data; stat -c '%u:%g %a' .; stat -c '%n %u:%g %a %h %Y' inner/file second large; stat -c '%s %b' hole; readlink link; md5sum large | cut -c1-32; \
                cat inner/file prepared; ls -A";
    cluster.ctl_ok(&["exec", service, "sh", "-c", script])
}

fn backup_names(cluster: &Cluster) -> Vec<String> {
    cluster.ctl_ok("volume backups data -q").lines().map(str::to_owned).collect()
}

/// Checks scheduled backups, and the errors that are reported when they fail.
fn check_schedule(cluster: &Cluster, directory: &Path) {
    let nas = directory.display().to_string();
    // A missing destination is reported before the schedule is stored.
    let hook = ["--pre-backup", "echo prepared > /data/prepared; [ ! -e /etc/hold ] || sleep 777"];
    let schedule = ["volume", "backup", "data", "--to", &nas, "--every", "2s", "--keep", "1"];
    cluster.ctl_fails(&schedule, 1, "does not exist on this node; is it mounted?");
    fs::create_dir(directory).unwrap();
    let failing = [&schedule[..], &["--pre-backup", "echo no; exit 3"]].concat();
    cluster.ctl_fails(&failing, 1, "failed with exit code 3: no");
    let failures = cluster.ctl_ok(&["events", "--type", "volume", "--filter", "verb=backup failed"]);
    assert!(failures.contains("failed with exit code 3"), "{failures}");
    let planned = cluster.ctl_ok(&[&schedule[..], &hook].concat());
    assert!(
        planned.contains("volume data is backed up every 2s, and the newest 1 will be kept"),
        "{planned}"
    );
    let first = backup_names(cluster);
    eventually("another one takes the place of the first", || match backup_names(cluster) {
        now if now.len() == 1 && now != first => Ok(()),
        now => Err(format!("{now:?}, first {first:?}")),
    });
    // The destination disappears and returns.
    let moved = cluster.directory().join("away");
    fs::rename(directory, &moved).unwrap();
    cluster.wait_stdout("volume ls --format '{{.Name}} {{.Backup}}'", |listed| {
        let found = cluster.ctl("cluster doctor").stdout;
        listed == "data FAILED\n" && found.contains("is it mounted?")
    });
    fs::rename(&moved, directory).unwrap();
    cluster.wait_stdout("volume ls --format {{.Backup}}", |listed| listed.contains("ago"));
    // Stopping the schedule aborts a backup in progress.
    let hook_is_running = |expect| {
        let processes = cluster.ctl_ok("exec db ps");
        if processes.contains("sleep 777") == expect { Ok(()) } else { Err(processes) }
    };
    cluster.ctl_ok("exec db touch /etc/hold");
    eventually("a backup takes long", || hook_is_running(true));
    cluster.ctl_ok("volume backup data --stop-schedule");
    eventually("it has ended", || hook_is_running(false));
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_destroyed_volume_is_restored_from_its_backup() {
    let cluster = Cluster::start(2).with_busybox();
    let directory = cluster.directory().join("nas");
    let nas = directory.display().to_string();
    let fill = "cd /data; mkdir inner; echo hello > inner/file; chown 1000:1001 inner/file; chmod 4750 inner/file; \
                ln inner/file second; ln -s inner/file link; dd if=/dev/urandom of=large bs=1M count=8 2>/dev/null; \
                busybox truncate -s 15000000000000 hole; touch done";
    create(&cluster, "db", "data", fill);
    cluster.running("db");
    eventually("it has written", || match cluster.ctl("exec db ls /data/done").code {
        0 => Ok(()),
        code => Err(code.to_string()),
    });

    check_schedule(&cluster, &directory);
    let before = describe_volume(&cluster, "db");
    assert!(
        before.contains("inner/file 1000:1001 4750 2") && before.contains("hello\nprepared\n"),
        "{before}"
    );
    let from_directory = ["volume", "restore", "data", "--from", &nas, "--node", "node-2"];
    cluster.ctl_fails(&from_directory, 1, "tasks of db are using volume data; stop them first");

    cluster.ctl_ok("service rm db");
    cluster.ctl_ok("volume rm data");
    eventually("nothing is left", || {
        let (listed, left) = (cluster.ctl_ok("volume ls -q"), cluster.data(2).join("volumes/data").exists());
        if listed.is_empty() && !left { Ok(()) } else { Err(listed) }
    });
    cluster.ctl_ok(&from_directory);
    cluster.ctl_fails(&from_directory, 1, "volume data is not empty; to replace its contents, add --force");
    cluster.ctl_ok(&format!("volume restore copy --of data --node node-2 --from '{nas}'"));
    for (service, volume) in [("db", "data"), ("other", "copy")] {
        create(&cluster, service, volume, "true");
        cluster.running(service);
        assert_eq!(describe_volume(&cluster, service), before, "{volume}");
    }

    // Restoring a corrupt backup changes nothing.
    let backup = fs::read_dir(directory.join("data")).unwrap().next().unwrap().unwrap().path();
    let mut bytes = fs::read(&backup).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&backup, bytes).unwrap();
    cluster.ctl_ok("service rm db");
    cluster.wait_output(1, &[&from_directory[..], &["--force"]].concat(), |restored| {
        restored.stderr.contains("is corrupt")
    });
    create(&cluster, "db", "data", "true");
    cluster.running("db");
    assert_eq!(describe_volume(&cluster, "db"), before);
    cluster.finish();
}

/// A task counts in two volumes, always first in `a`. Only a copy of one instant has `a` equal to `b` or one ahead.
#[test]
fn the_volumes_of_a_service_are_backed_up_at_one_instant_and_encrypted() {
    let cluster = Cluster::start(1).with_busybox();
    let (nas, key) = (cluster.path("nas"), cluster.path("key"));
    fs::create_dir(&nas).unwrap();
    let shell = |script: String| {
        let output = run_bounded(Command::new("bash").args(["-euo", "pipefail", "-c", &script])).unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let recipient = shell(format!("age-keygen -o {key}; age-keygen -y {key}"));
    cluster.ctl_ok(
        "service create --name db --stop-signal KILL --mount source=a,target=/a --mount source=b,target=/b busybox:1 \
         sh -c 'while :; do echo >> /a/count; echo >> /b/count; usleep 2000; done'",
    );
    cluster.wait_stdout("exec db ls /b", |files| files == "count\n");
    cluster.ctl_ok(&format!(
        "volume backup a --to '{nas}' --every 1s --keep 99 --encrypt-to {}",
        recipient.trim()
    ));
    let list = |volume: &str| {
        cluster.ctl_ok(&format!(
            "volume backups {volume} --from '{nas}' --format '{{{{.Name}}}} {{{{.Notes}}}}'"
        ))
    };
    let shared = eventually("the command and the schedule have each backed up both volumes", || {
        let (a, b) = (list("a"), list("b"));
        let shared: Vec<String> = a.lines().filter(|line| b.contains(line)).map(str::to_owned).collect();
        if shared.len() >= 2 { Ok(shared) } else { Err(format!("{a}\n{b}")) }
    });
    for volume in ["a", "b"] {
        cluster.ctl_ok(&format!("volume backup {volume} --stop-schedule"));
    }
    for line in &shared {
        assert!(!line.contains("NOT CONSISTENT") && line.ends_with("encrypted"), "{line}");
        let name = line.split(' ').next().unwrap();
        let [a, b] = ["a", "b"].map(|volume| {
            shell(format!(
                "age -d -i {key} {nas}/{volume}/{name}.tar.zst.age | zstd -d | tar xO --wildcards '*count'"
            ))
            .len()
        });
        assert!(b > 0 && (a == b || a == b + 1), "{name}: {a} and {b}");
    }
    let restore = format!("volume restore copy --of a --from '{nas}'");
    cluster.ctl_fails(&restore, 1, "add --identity");
    cluster.ctl_ok(&format!("{restore} --identity '{key}'"));
    cluster.finish();
}

/// Runs `db` on node 2 with a file in each of the volumes `data`, `wal` and `cache`. Only `data` and `wal` are backed up.
fn cluster_with_backups() -> Cluster {
    let cluster = Cluster::start(3).with_busybox();
    let nas = cluster.path("nas");
    fs::create_dir(&nas).unwrap();
    for node in ["node-1", "node-3"] {
        cluster.ctl_ok(&format!("node update --availability pause {node}"));
    }
    cluster.ctl_ok(
        "service create --name db --init --mount source=data,target=/data --mount source=wal,target=/wal \
         --mount source=cache,target=/cache busybox:1 sleep 1000",
    );
    cluster.wait_running("db", 1);
    cluster.ctl_ok("exec db sh -c 'for v in data wal cache; do echo $v > /$v/f; done'");
    cluster.ctl_ok(&format!("volume backup data --to '{nas}' --every 1h --only"));
    cluster.ctl_ok(&["volume", "backup", "wal", "--to", &nas, "--only"]);
    cluster.ctl_ok("exec db sh -c 'echo newer > /data/f'");
    cluster.ctl_ok("node update --availability active node-3");
    cluster
}

fn assert_restored(cluster: &Cluster) {
    eventually("db runs on node 3", || match &cluster.running("db")[..] {
        [task] if task.node == "node-3" => Ok(()),
        _ => Err(format!("{:?}", cluster.tasks("db"))),
    });
    assert_eq!(cluster.ctl_ok("exec db sh -c 'cat /data/f /wal/f; ls /cache'"), "data\nwal\n");
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn volumes_of_a_down_node_are_restored_before_their_service_starts() {
    let mut cluster = cluster_with_backups();
    cluster.crash_host(2);
    cluster.wait_node(2, "Down");
    eventually("status offers the restore before relocate", || {
        let status = cluster.ctl("status").unwrapped();
        ensure(
            status.split_once("swarmctl volume restore data").is_some_and(|(before, after)| {
                before.contains("newest scheduled backup of volume data")
                    && after.contains("service relocate db")
            }),
            status,
        )
    });
    assert_eq!(backup_names(&cluster).len(), 1);
    let restore = ["volume", "restore", "data", "--empty", "cache", "--yes"];
    cluster.ctl_fails(&restore[..3], 1, "found no backup of volume cache");
    cluster.ctl_fails(&restore[..5], 64, "--yes");

    // The second volume fails after the first is restored.
    let backup = fs::read_dir(cluster.directory().join("nas/wal")).unwrap().next().unwrap().unwrap().path();
    let whole = fs::read(&backup).unwrap();
    fs::write(&backup, &whole[..whole.len() / 2]).unwrap();
    cluster.ctl_fails(&restore, 1, "cannot restore volume wal on node-3");
    cluster.restart_daemon(1);
    cluster.wait_node(3, "Ready");
    cluster.wait_node(2, "Down");
    assert_eq!(cluster.ctl_ok("volume ls --format {{.Node}}"), "node-2\n".repeat(3));
    assert!(cluster.tasks("db").iter().all(|task| task.node == "node-2"), "{:?}", cluster.tasks("db"));

    fs::write(&backup, whole).unwrap();
    cluster.ctl_fails(&restore, 1, "add --node NODE --force");
    cluster.ctl_ok(&[&restore[..], &["--node", "node-3", "--force"]].concat());
    assert_restored(&cluster);

    cluster.restart(2);
    cluster.wait_node(2, "Ready");
    assert!(cluster.ctl_ok("volume export --node node-2 data").contains("newer\n"));
    assert_restored(&cluster);
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn volumes_of_a_removed_node_are_restored_for_a_service_without_replicas() {
    let mut cluster = cluster_with_backups();
    cluster.ctl_ok("service scale db=0");
    cluster.crash_host(2);
    cluster.wait_node(2, "Down");
    cluster.ctl_ok("node rm --force node-2");
    cluster.ctl_fails("volume restore data --empty other", 1, "invalid --empty other");
    cluster.ctl_ok("volume restore data --empty cache");
    cluster.ctl_ok("service scale db=1");
    assert_restored(&cluster);
}
