//! Tests the protection and recovery of cluster state: locked managers, backups, and recovery from a lost quorum.

use std::path::Path;
use std::time::{Duration, Instant};

use swarm_test_support::require_program;
use swarm_tests::e2e::{Arguments, Cluster, Output, demo_image, eventually};

/// Runs `swarmctl` with `line` on stdin.
fn ctl_with_stdin(cluster: &Cluster, number: u16, arguments: impl Arguments, line: &str) -> Output {
    cluster.ctl_with_stdin(number, arguments, format!("{line}\n").as_bytes())
}

fn files_containing(directory: &Path, text: &str) -> Vec<String> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(directory).expect("a directory").flatten() {
        let path = entry.path();
        if path.is_dir() {
            found.extend(files_containing(&path, text));
        } else if let Ok(bytes) = std::fs::read(&path)
            && bytes.windows(text.len()).any(|window| window == text.as_bytes())
        {
            found.push(path.display().to_string());
        }
    }
    found
}

#[test]
fn a_locked_manager_exposes_no_data_and_resumes_when_unlocked() {
    let mut cluster = Cluster::start(1).with_demo();
    cluster.ctl_ok("service create --name web --env CANARY=c4n4ry-9f2e demo:1");
    let before = cluster.containers("web");
    let file = cluster.data(1).join("manager/data.key");
    let plain = std::fs::read_to_string(&file).expect("a key");
    let data_key = plain.split('"').find(|part| part.len() == 44).expect("32 bytes in base64").to_owned();

    let printed = cluster.ctl_ok("cluster update --autolock=true");
    let first =
        printed.split_whitespace().find(|word| word.starts_with("SWMKEY-1-")).expect("a key").to_owned();
    let second = cluster.ctl_ok("cluster unlock-key -q --rotate").trim().to_owned();
    assert_ne!(first, second);
    let manager = cluster.data(1).join("manager");
    for secret in [&data_key, &first, &second, "PRIVATE KEY-----\nM", "c4n4ry-9f2e"] {
        assert_eq!(files_containing(&manager, secret), [] as [String; 0], "{secret}");
    }
    let credentials = std::fs::read_to_string(cluster.data(1).join("node.pem")).expect("a file");
    assert!(!credentials.contains("BEGIN PRIVATE KEY"), "{credentials}");

    cluster.kill_and_restart(1);
    for arguments in ["cluster info", "cluster doctor", "node ls", "service ls"] {
        let output = cluster.ctl(arguments);
        let locked = output.code == 7 && output.stderr.contains("swarmctl cluster unlock");
        assert!(locked, "{arguments:?}: {output:?}");
    }
    let start = Instant::now();
    ctl_with_stdin(&cluster, 1, "cluster unlock", &first).assert_exit(5, "wrong unlock key");
    assert!(start.elapsed() >= Duration::from_secs(1), "guesses are slowed down");
    let alive = |pid: i32| Path::new(&format!("/proc/{pid}")).exists();
    assert!(before.iter().all(|(_, pid)| alive(*pid)), "containers go on while the manager is locked");
    ctl_with_stdin(&cluster, 1, "cluster unlock", &second).assert_code(0);
    cluster.wait_running("web", 1);
    assert_eq!(cluster.containers("web"), before);

    cluster.ctl_ok("cluster update --autolock=false");
    cluster.kill_and_restart(1);
    cluster.wait_running("web", 1);
    assert_eq!(cluster.containers("web"), before);
    cluster.finish();
}

#[test]
fn a_restored_manager_finds_its_workers_and_no_task_is_restarted() {
    let mut cluster = Cluster::start(3).with_demo();
    cluster.ctl_ok("node update --availability drain node-1");
    cluster.ctl_ok("cluster update --autolock=true");
    let key = cluster.ctl_ok("cluster unlock-key -q").trim().to_owned();
    let create = |name, replicas| {
        let flags = format!("--name {name} --replicas {replicas} --env CANARY=c4n4ry-77aa");
        cluster.ctl_ok(&format!("service create {flags} demo:1"));
    };
    create("web", "4");
    let before = cluster.containers("web");
    let file = cluster.path("state.backup");
    cluster.ctl_ok(&["cluster", "backup", &file]);
    create("later", "1");
    let shown = cluster.ctl_ok(&["cluster", "backup", "--verify", &file]);
    assert!(shown.contains("3 nodes, 1 service, 4 tasks") && shown.contains("unlock key"), "{shown}");
    let bytes = std::fs::read(&file).expect("a file");
    assert!(!bytes.windows(11).any(|window| window == b"c4n4ry-77aa"), "it is encrypted");
    let mut hurt = bytes.clone();
    hurt[bytes.len() / 2] ^= 1;
    let hurt_file = cluster.path("hurt.backup");
    std::fs::write(&hurt_file, hurt).expect("written");
    cluster.ctl_fails(&["cluster", "backup", "--verify", &hurt_file], 1, "not a valid backup");
    cluster.ctl_fails(&["cluster", "restore", "--yes", &hurt_file], 1, "not a valid backup");
    ctl_with_stdin(&cluster, 1, &["cluster", "restore", "--yes", &file], &key).assert_exit(1, "already");

    cluster.kill(1);
    std::fs::remove_dir_all(cluster.data(1)).expect("the manager's disk is lost");
    cluster.restart(1);
    let address = cluster.address(1).to_string();
    let restore = ["cluster", "restore", "--yes", "--advertise-addr", &address, &file];
    ctl_with_stdin(&cluster, 1, &restore, "SWMKEY-1-AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA")
        .assert_exit(1, "unlock key");
    cluster.ctl_fails("cluster info", 1, "not part of a cluster");
    ctl_with_stdin(&cluster, 1, &restore, &key).assert_code(0);
    for number in [2, 3] {
        cluster.wait_node(number, "Ready");
    }
    cluster.wait_running("web", 4);
    assert_eq!(cluster.containers("web"), before, "no task was restarted");
    assert_eq!(cluster.ctl_ok("service ls --format {{.Name}}").trim(), "web");
    assert_eq!(cluster.ctl_ok("cluster unlock-key -q").trim(), key);
    // The image store was lost with the disk.
    cluster.load(&demo_image("demo:1", "1"));
    cluster.ctl_ok("service scale web=5");
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_manager_recovered_from_a_lost_quorum_runs_alone_and_rejects_the_others() {
    let mut cluster = Cluster::with_managers(4, 3).with_demo();
    for number in 1..=3 {
        cluster.ctl_ok(&format!("node update --availability drain node-{number}"));
    }
    cluster.ctl_ok("service create --name web --replicas 3 demo:1");
    let before = cluster.containers("web");
    cluster.ctl_fails("cluster recover --yes", 1, "has a leader");
    cluster.ctl_ok("cluster update --autolock=true");
    let key = cluster.ctl_ok("cluster unlock-key -q").trim().to_owned();
    for number in 1..=3 {
        let file = cluster.data(number).join("manager/data.key");
        eventually("every manager is locked", || {
            let text = std::fs::read_to_string(&file).map_err(|error| error.to_string())?;
            if text.contains("locked_with") { Ok(()) } else { Err(text) }
        });
    }
    for number in [1, 2, 3] {
        cluster.kill(number);
    }
    cluster.restart(1);
    cluster.ctl_fails("cluster recover --yes", 1, "locked");
    assert_eq!(ctl_with_stdin(&cluster, 1, "cluster unlock", &key).code, 0, "{}", cluster.logs());

    let refused = cluster.ctl("service ls");
    let says = |text: &str| refused.stderr.contains(text);
    let is_explained = says("no leader") && says("swarmctl cluster recover");
    assert!(refused.code == 6 && is_explained, "{refused:?}");
    let named = says("node-2") && says(&cluster.address(3).to_string()) && says("2 of 3");
    assert!(named, "{refused:?}");
    assert!(cluster.ctl_ok("cluster info").contains("none"));

    let asked = ctl_with_stdin(&cluster, 1, "cluster recover", "y");
    assert!(
        asked.code == 64 && asked.stdout.contains("node-3") && asked.stderr.contains("--yes"),
        "{asked:?}"
    );
    cluster.ctl_ok("cluster recover --yes");
    cluster.wait_running("web", 3);
    cluster.wait_node(4, "Ready");
    assert_eq!(cluster.containers("web"), before, "no task was restarted");
    cluster.ctl_ok("service create --name more demo:1");

    cluster.restart(2);
    assert_eq!(ctl_with_stdin(&cluster, 2, "cluster unlock", &key).code, 0, "{}", cluster.logs());
    cluster.wait_output(2, "cluster info", |info| info.stderr.contains("was removed from the cluster"));
    cluster.ctl_at(2, "cluster leave --force").assert_code(0);
    cluster.join(2, &cluster.join_token("manager"));
    cluster.wait_stdout("node ls --format '{{.Hostname}} {{.ManagerStatus}}'", |listed| {
        listed.contains("node-2 Reachable")
    });
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_locked_manager_whose_key_is_lost_can_be_forced_to_leave() {
    let mut cluster = Cluster::start(1).with_demo();
    cluster.ctl_ok("service create --name web demo:1");
    let pid = cluster.containers("web").first().expect("a container").1;
    cluster.ctl_ok("cluster update --autolock=true");
    cluster.kill_and_restart(1);
    cluster.ctl_fails("cluster leave", 1, "locked");
    cluster.ctl_ok("cluster leave --force");
    assert!(!Path::new(&format!("/proc/{pid}")).exists(), "its container is gone");
    assert!(!cluster.data(1).join("manager").exists(), "so is its state");
    cluster.init();
    cluster.finish();
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_follower_that_is_cut_off_from_the_leader_neither_proposes_nor_allows_recovery() {
    if !require_program("nft") {
        return;
    }
    let cluster = Cluster::with_managers(3, 3);
    let status = |number: u16, code: i32, text: &str| {
        eventually(&format!("status on node {number} prints {text:?}"), || {
            let output = cluster.ctl_at(number, "status");
            let words = format!("{} {}", output.stdout, output.stderr);
            let words = words.split_whitespace().collect::<Vec<_>>().join(" ");
            if output.code == code && words.contains(text) { Ok(words) } else { Err(format!("{output:?}")) }
        })
    };
    // Node 3 keeps sending to both peers and can connect to them, but receives no Raft message.
    cluster.nft(
        3,
        "add table ip cut; add chain ip cut in { type filter hook prerouting priority -400; }; \
         add rule ip cut in tcp dport 2378 drop",
    );
    status(1, 1, "2 of 3 managers are reachable");
    // Node 3 now reaches only the other follower.
    let leader = eventually("node 1 or 2 leads", || {
        let listed = cluster.ctl("node ls --format '{{.Hostname}} {{.ManagerStatus}}'").stdout;
        [1, 2].into_iter().find(|number| listed.contains(&format!("node-{number} Leader"))).ok_or(listed)
    });
    cluster.nft(
        3,
        &format!("flush chain ip cut in; add rule ip cut in ip saddr {} drop", cluster.address(leader)),
    );
    let evidence = format!("has a leader according to node-{}", 3 - leader);
    let advice = status(3, 6, &evidence);
    assert!(!advice.contains("recover"), "{advice}");
    cluster.ctl_at(3, "cluster recover --yes").assert_exit(1, "refusing to recover");
    cluster.nft(3, "delete table ip cut");
    status(3, 0, "all 3 managers are reachable");
    cluster.finish();
}
