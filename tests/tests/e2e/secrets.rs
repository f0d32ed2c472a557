//! Tests that secrets and configs reach every task that uses them, and are never written to disk in plain text.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use swarm_test_support::BoundedChild;
use swarm_tests::e2e::{Arguments, Cluster, eventually};

/// A script that counts the SIGHUP reload signals that it receives.
const COUNT_SIGHUPS: &str =
    "n=0; trap 'n=$((n+1)); echo told $n' HUP; echo ready; while :; do sleep 0.05; done";

/// Runs `swarmctl` with `input` on stdin, so that the input appears neither on disk nor in an argument.
pub fn with_input(cluster: &Cluster, number: u16, arguments: impl Arguments, input: &str) {
    cluster.ctl_with_stdin(number, arguments, input.as_bytes()).assert_code(0);
}

fn read(cluster: &Cluster, task: &str, path: &str) -> String {
    cluster.ctl_ok(&["exec", task, "cat", path])
}

pub fn files_containing(directory: &Path, texts: &[&str]) -> Vec<String> {
    let mut grep = Command::new("grep");
    // The patterns are passed on stdin, so that they too appear neither on disk nor in an argument.
    grep.args(["--recursive", "--text", "--files-with-matches", "--fixed-strings", "--file=-"]);
    // The shims' program is a link to `swarmd`, which is large.
    grep.arg("--exclude=.shim-*");
    let mut child =
        grep.arg(directory).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("grep starts");
    child.stdin.take().expect("a pipe").write_all(texts.join("\n").as_bytes()).expect("it reads");
    let output = child.output_bounded().expect("it ends");
    String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect()
}

fn all_command_lines() -> Vec<u8> {
    let processes = std::fs::read_dir("/proc").expect("it is mounted").flatten();
    processes.flat_map(|process| std::fs::read(process.path().join("cmdline")).unwrap_or_default()).collect()
}

#[test]
fn secret_contents_appear_on_no_disk_of_the_cluster() {
    let mut cluster = Cluster::with_managers(3, 3).with_busybox();
    let canary = |name: &str| format!("{name}-{:032x}", rand::random::<u128>());
    let [file, variable, config] = ["file", "variable", "config"].map(canary);
    with_input(&cluster, 1, "secret create db.key -", &file);
    with_input(&cluster, 2, "secret create token -", &variable);
    with_input(&cluster, 3, "config create conf -", &config);
    let template = "{{.Task.Slot}} {{env \"MODE\"}} {{secret \"db.key\"}}";
    with_input(&cluster, 1, "config create --template-driver golang told -", template);
    let conf = "source=conf,target=/etc/app/conf,uid=1000,mode=0400";
    cluster.ctl_ok(&format!(
        "service create --name web --replicas 3 --health-cmd 'test -n \"$TOKEN\"' --secret db.key \
         --secret source=token,env=TOKEN -e MODE=fast --config told --config {conf} busybox:1 sleep 1000"
    ));
    for (task, slot) in [("web.1", 1), ("web.2", 2), ("web.3", 3)] {
        assert_eq!(read(&cluster, task, "/run/secrets/db.key"), file);
        assert_eq!(read(&cluster, task, "/told"), format!("{slot} fast {file}"));
        assert_eq!(read(&cluster, task, "/etc/app/conf"), config);
        assert_eq!(cluster.ctl_ok(&["exec", task, "sh", "-c", "echo -n $TOKEN"]), variable);
        let modes = ["busybox", "stat", "-c", "%a %u", "/run/secrets/db.key", "/etc/app/conf"];
        assert_eq!(cluster.ctl_ok(&[&["exec", task], &modes[..]].concat()), "444 0\n400 1000\n");
    }

    // Restart nodes, to also cover the files that agents and managers write at startup.
    for number in [2, 3] {
        cluster.kill_and_restart(number);
    }
    cluster.wait_voting(3);
    let backup = cluster.path("state.backup");
    let key = cluster.path("key");
    cluster.ctl_ok(&["cluster", "backup", "--key-file", &key, &backup]);
    assert!(cluster.ctl_ok(&["cluster", "backup", "--verify", &backup]).contains("with unlock key"));
    let canaries = [file.as_str(), &variable, &config];
    assert_eq!(files_containing(cluster.directory(), &canaries), [""; 0]);
    let arguments = all_command_lines();
    assert!(!canaries.iter().any(|text| arguments.windows(text.len()).any(|part| part == text.as_bytes())));
    let shown = [
        cluster.ctl_ok("secret inspect db.key token"),
        cluster.ctl_ok("service inspect web"),
        cluster.ctl_ok("task inspect web.1"),
        cluster.ctl_ok("events --format json"),
    ];
    assert!(canaries.iter().all(|text| !shown.concat().contains(text)), "{shown:?}");
    assert!(cluster.ctl_ok("config inspect --pretty conf").contains(&config));
    cluster.ctl_fails("secret rm token", 1, "secret token is used by web; update them with --secret-rm");
    cluster.ctl_ok("service rm web");
    cluster.ctl_ok("secret rm token db.key");
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_new_version_replaces_tasks_or_only_the_file() {
    let mut cluster = Cluster::with_managers(3, 3).with_busybox();
    with_input(&cluster, 1, "config create conf -", "one");
    let create = ["service", "create", "--name", "web", "--replicas", "3", "--stop-signal", "KILL"];
    cluster.ctl_ok(&[&create[..], &["--config", "conf", "busybox:1", "sh", "-c", COUNT_SIGHUPS]].concat());
    let ids = |cluster: &Cluster| -> Vec<String> {
        let mut ids: Vec<_> = cluster.wait_running("web", 3).into_iter().map(|task| task.id).collect();
        ids.sort();
        ids
    };
    let first = ids(&cluster);

    // A node that is briefly unavailable receives the new version when it returns.
    cluster.kill(3);
    with_input(&cluster, 1, "config update --signal HUP conf -", "two");
    cluster.restart(3);
    for task in ["web.1", "web.2", "web.3"] {
        eventually("all have the new version, and were told", || {
            let log = cluster.ctl(&["service", "logs", "--raw", task]).stdout;
            let there = cluster.ctl(&["exec", task, "cat", "/conf"]).stdout;
            let is_updated = log == "ready\ntold 1\n" && there == "two";
            if is_updated { Ok(()) } else { Err(format!("{there:?} {log:?}")) }
        });
    }
    assert_eq!(ids(&cluster), first, "nothing was replaced");

    with_input(&cluster, 1, "config update conf -", "three");
    let second = ids(&cluster);
    assert!(second.iter().all(|task| !first.contains(task)));
    assert_eq!(read(&cluster, "web.2", "/conf"), "three");
    cluster.ctl_ok("service rollback web");
    assert_eq!(read(&cluster, "web.2", "/conf"), "two");
    cluster.finish();
}
