//! `swarm-bench` checks for its peers before it starts. Supervised programs leave nothing behind when they are interrupted.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;
use swarm_model::STATE_FORMAT;
use swarm_network::DevNetwork;
use swarm_test_support::BoundedChild;
use swarm_tests::e2e::{
    KillOnDrop, Output, binary, cgroup_name, cgroups_named, children, name_prefix, poll_until, signal,
};

#[test]
#[ignore = "long; run tools/test --all long"]
fn a_benchmark_reports_all_missing_peers_before_it_starts() {
    let empty = tempfile::tempdir().unwrap();
    for (arguments, peers) in [
        ("wake", "docker dockerd"),
        ("ready", "dockerd"),
        ("docker-api", "dockerd"),
        ("build --docker", "dockerd"),
        ("up --docker", "dockerd docker-compose"),
        ("ingress", "wrk nginx caddy traefik curl"),
        ("outliers", "haproxy nginx"),
        ("logs", "zstdgrep"),
        ("rebuild", "rclone age zstd"),
    ] {
        let mut command = Command::new(binary("swarm-bench"));
        command.envs(["PATH", "DOCKER_COMPOSE", "TRAEFIK", "RCLONE"].map(|name| (name, empty.path())));
        let output = Output::of(command.args(arguments.split(' ')));
        output.assert_exit(1, "cannot start the benchmark");
        peers.split(' ').for_each(|peer| output.assert_stderr(&format!(" {peer} not found; run ")));
    }
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn an_interrupted_benchmark_leaves_nothing_behind() {
    for interruption in [Signal::INT, Signal::TERM, Signal::HUP] {
        check_interruption("swarm-bench", &["up", "--services=1", "--rounds=1000"], interruption);
    }
}

#[test]
#[ignore = "long; run tools/test --all long"]
fn interrupted_chaos_and_upgrade_tests_leave_nothing_behind() {
    check_interruption("swarm-chaos", &[], Signal::TERM);
    let from = format!("--from={}", binary("swarmd").parent().unwrap().display());
    check_interruption("swarm-upgrade", &[&from, &format!("--from-format={STATE_FORMAT}")], Signal::TERM);
}

fn check_interruption(program: &str, arguments: &[&str], interruption: Signal) {
    let temporary = tempfile::tempdir().unwrap();
    let mut command = Command::new(binary(program));
    command.args(arguments).env("TMPDIR", temporary.path());
    let mut supervisor = KillOnDrop(command.spawn().unwrap());
    let mut pids =
        poll_until("the child starts", || children(supervisor.0.id()).unwrap(), |it| it.len() == 1);
    let name = format!("{}00", name_prefix(pids.first().unwrap().cast_unsigned()));
    let cgroups = || (1..=5).flat_map(|node| cgroups_named(&format!("{}-{node}", cgroup_name(&name))));
    pids.extend(poll_until("a container runs", || container_pids(cgroups()), |it| !it.is_empty()));
    pids.extend(DevNetwork::list_processes(&name).unwrap().into_iter().map(|(_, pid)| pid));
    let mut paths = vec![
        binary("swarmd").with_file_name("e2e").join(&name),
        format!("/run/netns/swarm-{name}-1").into(),
        format!("/sys/class/net/sw-{name}").into(),
        fs::read_dir(&temporary).unwrap().next().unwrap().unwrap().path(),
    ];
    assert!(paths.iter().all(|it| it.exists()), "{paths:?}");

    signal(&supervisor.0, interruption);
    assert_eq!(supervisor.0.wait_bounded().unwrap().code(), Some(128 + interruption.as_raw()));
    paths.extend(cgroups().chain(pids.iter().map(|pid| Path::new("/proc").join(pid.to_string()))));
    paths.retain(|it| it.exists());
    assert!(paths.is_empty(), "{program} left after {interruption:?}: {paths:?}");
}

fn container_pids(parents: impl Iterator<Item = PathBuf>) -> Vec<i32> {
    let cgroups = parents.flat_map(fs::read_dir).flatten().flatten();
    let lines: String = cgroups.flat_map(|it| fs::read_to_string(it.path().join("cgroup.procs"))).collect();
    lines.lines().map(|line| line.parse().unwrap()).collect()
}
