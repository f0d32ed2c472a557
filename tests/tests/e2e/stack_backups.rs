//! Tests backups that a Compose file declares, `stack restore`, and scheduled backups of the cluster state.

use std::fs;
use std::process::Command;

use swarm_test_support::run_bounded;
use swarm_tests::e2e::{Cluster, Options, SmallDisk};

const COMPOSE: &str = "
x-swarm:
  backup: {to: NAS, every: 1h, encrypt_to: KEY}
services:
  db:
    image: busybox:1
    volumes: ['data:/data', 'wal:/wal', 'cache:/cache']
    stop_signal: KILL
    deploy: {update_config: {monitor: 300ms}}
volumes:
  data:
  wal:
  cache: {x-swarm: {backup: false}}
";

pub fn shell(cluster: &Cluster, script: &str) -> String {
    let output =
        run_bounded(Command::new("sh").args(["-ec", script]).current_dir(cluster.directory())).unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

fn check_verify(cluster: &Cluster) {
    let verify = |key| format!("stack verify shop --identity '{}'", cluster.path(key));
    let objects =
        || ["stack", "service", "volume", "network"].map(|kind| cluster.ctl_ok(&[kind, "ls", "-q"]));
    let before = (objects(), cluster.running("shop_db"));
    cluster.ctl_fails(&verify("other.key"), 1, "the verification of stack shop failed");
    cluster.wait_text(1, "status", 0, "swarmctl stack verify shop");
    cluster.ctl_ok(&verify("backup.key"));
    assert!(!cluster.ctl_ok("status").contains("stack verify"));
    assert_eq!((objects(), cluster.running("shop_db")), before);
    cluster.wait_text(1, "status --backups", 0, "shop_cache");
    assert!(cluster.ctl_ok("status --backups").contains("passed"));
    let key = |file| format!("--encrypt-to {}", shell(cluster, &format!("age-keygen -y {file}")));
    for file in ["other.key", "backup.key"] {
        cluster.ctl_ok(&format!("volume backup shop_data --every 1h {}", key(file)));
    }
    assert!(!cluster.ctl_ok("status --backups").contains("passed"));
}

fn check_stack_restore(cluster: &Cluster, nas: &str, key: &str) {
    let file = cluster.write("compose.yaml", COMPOSE.replace("NAS", nas).replace("KEY", key));
    let up = |stack| cluster.ctl_ok(&["up", "-d", "-f", &file, "-p", stack]);
    let read = |stack| cluster.ctl_ok(&format!("exec {stack}_db cat /data/f /wal/f"));
    let wait_for_backups = || {
        cluster.wait_stdout("volume backups --format {{.Last}}", |listed| listed.matches("ago").count() == 4);
    };
    up("shop");
    up("staging");
    wait_for_backups();
    cluster.wait_text(1, "status", 0, "No backup schedule: volume shop_cache and 1 more.");
    cluster.ctl_ok("exec shop_db sh -c 'echo orders > /data/f; echo log > /wal/f'");
    cluster.ctl_ok("volume backup shop_data");
    check_verify(cluster);

    let task = cluster.running("staging_db");
    let restore = |arguments: &str, key: &str| {
        format!("stack restore {arguments} -y --allow-partial --identity '{}'", cluster.path(key))
    };
    cluster.ctl_fails("stack restore staging --of shop -y", 1, "no backup of shop_cache was found");
    cluster.ctl_fails(&restore("staging --of shop", "other.key"), 1, "nothing was changed");
    assert_eq!(cluster.running("staging_db"), task);
    cluster.ctl_ok(&restore("staging --of shop", "backup.key"));
    assert_eq!(read("staging"), "orders\nlog\n");

    // The new, empty volumes get no backups that a restore would prefer.
    cluster.ctl_ok("stack rm --volumes shop");
    up("shop");
    for volume in ["shop_data", "shop_wal"] {
        cluster.wait_text(
            1,
            "status --format json",
            1,
            &format!("has backups of an earlier volume named {volume}"),
        );
    }
    let manual = cluster.ctl("volume backup shop_data");
    assert!(manual.code == 0 && manual.stderr.contains("has backups of an earlier volume"), "{manual:?}");
    cluster.ctl_ok(&restore("shop", "backup.key"));
    assert_eq!(read("shop"), "orders\nlog\n");
    wait_for_backups();
    cluster.wait_text(1, "status", 0, "");
}

#[test]
fn stacks_and_the_cluster_are_restored_from_scheduled_backups() {
    let cluster = Cluster::start(1).with_busybox();
    let key = shell(
        &cluster,
        "mkdir nas; age-keygen -o other.key; age-keygen -o backup.key; age-keygen -y backup.key",
    );
    let (nas, identity) = (cluster.path("nas"), cluster.path("backup.key"));
    check_stack_restore(&cluster, &nas, &key);

    cluster.ctl_ok("cluster update --autolock=true");
    let schedule = format!("cluster backup --to '{nas}' --every 1s --keep 1");
    cluster.ctl_fails(&schedule, 64, "--encrypt-to is required");
    cluster.ctl_ok(&format!("{schedule} --encrypt-to {key}"));
    fs::rename(&nas, cluster.path("away")).unwrap();
    cluster.wait_text(1, "status --format json", 1, "is it mounted?");
    fs::rename(cluster.path("away"), &nas).unwrap();
    cluster.ctl_ok("cluster backup");
    cluster.wait_text(1, "status", 0, "");
    assert!(cluster.ctl_ok("cluster backups -q").contains("-scheduled"));
    cluster.ctl_ok("cluster backup --stop-schedule");

    let backup = cluster.path(&shell(&cluster, "ls nas/_cluster-*/*Z.tar.zst.age"));
    shell(&cluster, &format!("age -d -i backup.key '{backup}' | zstd -d | tar x"));
    cluster.ctl_ok(&["cluster", "backup", "--verify", &cluster.path("cluster.backup")]);
    cluster.ctl_fails(&["cluster", "backup", "--verify", &backup], 64, "is encrypted with age");
    cluster.ctl_ok(&["cluster", "backup", "--verify", &backup, "--identity", &identity]);

    let restored = Cluster::with(Options { nodes: 1, unformed: true, ..Options::default() });
    let address = restored.address(1).to_string();
    restored.ctl_ok(&[
        "cluster",
        "restore",
        &backup,
        "-y",
        "--identity",
        &identity,
        "--advertise-addr",
        &address,
    ]);
    assert_eq!(restored.ctl_ok("cluster unlock-key -q"), cluster.ctl_ok("cluster unlock-key -q"));
    restored.wait_text(1, "status --format json", 1, "swarmctl cluster backup --every 1s");
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_verification_fails_if_the_restored_database_never_listens() {
    let cluster = Cluster::start(1).with_busybox();
    let command = "command: [sh, -c, 'test -e /data/corrupt && sleep 1d; httpd -f -p 5432']\n    stop_signal";
    let file = COMPOSE
        .replace(", encrypt_to: KEY", "")
        .replace("stop_signal", command)
        .replace("NAS", &shell(&cluster, "mkdir nas; realpath nas"));
    cluster.ctl_ok(&["up", "-d", "-f", &cluster.write("compose.yaml", file), "-p", "shop"]);
    cluster.wait_stdout("volume backups --format {{.Last}}", |it| it.matches("ago").count() == 2);
    cluster.ctl("stack verify shop").assert_exit(0, "verified: volume shop_data");
    cluster.ctl_ok("exec shop_db touch /data/corrupt");
    cluster.ctl_ok("volume backup shop_data");
    cluster.ctl_fails("stack verify shop --timeout 15s", 1, "does not listen on port 5432");
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_verification_fails_if_the_service_keeps_crashing_after_it_listens() {
    let cluster = Cluster::start(1).with_busybox();
    let script = "httpd; test -e /data/bad && sleep 6 && exit 1; sleep 1d";
    let db = format!(
        "image: 'busybox:1', init: true, restart: always, volumes: ['data:/data'], command: [sh, -c, '{script}']"
    );
    let file = cluster.write("late.yaml", format!("{{volumes: {{data: }}, services: {{db: {{{db}}}}}}}"));
    cluster.ctl_ok(&["stack", "deploy", "-c", &file, "late"]);
    cluster.ctl_ok("exec late_db touch /data/bad");
    cluster.ctl_ok(&["volume", "backup", "late_data", "--to", &cluster.path(""), "--every", "6h"]);
    let output = cluster.ctl("stack verify late --timeout 16s");
    assert!(output.code != 0 && output.stderr.contains("restoring backup"), "{output:?}");
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_backup_succeeds_without_space_for_the_other_volumes() {
    let cluster = Cluster::start(1).with_busybox();
    let file = "{services: {web: {image: 'busybox:1', init: true, volumes: ['db:/db', 'media:/media']}}, volumes: {db: , media: }}";
    cluster.ctl_ok(&["up", "--settle=0", "-p", "shop", "-f", &cluster.write("compose.yaml", file)]);
    let nas = shell(&cluster, "mkdir nas; realpath nas");
    let _disk = SmallDisk::tmpfs(nas.as_ref(), "4m").unwrap();
    let back_up = |message: &str| {
        cluster.ctl_ok("volume backup shop_db --stop-schedule");
        cluster
            .ctl(&format!("volume backup shop_db --to '{nas}' --every 24h --keep 1"))
            .assert_exit(0, message);
    };
    let sets = || cluster.ctl_ok("volume backups shop_db --format {{.Incomplete}}");
    back_up("");
    back_up("");
    assert_eq!(sets(), "false\n");

    // Either volume fits, but not both.
    cluster.ctl_ok(
        "exec shop_web sh -c 'for it in db media; do head -c 2500000 /dev/urandom > /$it/file; done'",
    );
    back_up("the backup set is incomplete: cannot back up volume shop_media");
    assert_eq!(sets(), "true\nfalse\n");
    cluster.ctl_ok("compose -p shop stop -t 0");
    let restored = cluster.ctl("volume restore --force shop_db");
    restored.assert_exit(0, "incomplete set");
    assert!(!restored.stderr.contains("volume restore"), "{restored:?}");
}
