//! The cluster of the benchmark, and the commands that the events share.

use std::ops::RangeInclusive;
use std::path::Path;
use std::time::{Duration, Instant};

use swarm_tests::e2e::{self, Cluster, Output, back_off};

use super::client::Site;

pub const NODES: u16 = 4;
/// The timeout is shorter than the harness's, so that a stuck deployment still gets its row.
const UP: &str = "up --timeout 4m";
const DISK_BYTES: u64 = 4 << 30;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(180);

pub fn start(programs: Option<&Path>, nodes: u16, managers: u16) -> Cluster {
    Cluster::with(e2e::Options {
        nodes,
        managers,
        small_disks: nodes,
        disk_bytes: Some(DISK_BYTES),
        programs: programs.map(Path::to_owned),
        swarmctl: programs.map(|it| it.join("swarmctl")),
        ..e2e::Options::default()
    })
}

/// Visitors enter through node 1, which is never drained.
pub fn site(cluster: &Cluster, stack: String) -> Site {
    Site { timeout: super::client::TIMEOUT, stack, address: cluster.endpoint(1, 80).into() }
}

pub fn up(cluster: &Cluster, stack: &str, content: &str, arguments: &str) -> Output {
    let file = cluster.write(&format!("{stack}.yaml"), content);
    cluster.ctl(&format!("{UP} -f '{file}' {arguments}"))
}

/// Pauses the other nodes, which places new tasks without a constraint in the Compose file.
pub fn activate_only(cluster: &Cluster, nodes: RangeInclusive<u16>) {
    for node in 1..=NODES {
        let availability = if nodes.contains(&node) { "active" } else { "pause" };
        cluster.ctl_ok(&format!("node update --availability {availability} node-{node}"));
    }
}

/// Drains a node, and waits for a bounded time until its tasks have stopped.
pub fn drain(cluster: &Cluster, node: &str, flags: &str) -> Output {
    let (output, started) = (cluster.ctl(&format!("node drain --yes {flags} {node}")), Instant::now());
    let has_tasks = || cluster.ctl_ok(&["node", "ps", node, "--format", "{{.State}}"]).contains("Running");
    while output.code == 0 && started.elapsed() < DRAIN_TIMEOUT && has_tasks() {
        back_off(started);
    }
    output
}

/// The shell's `&&`.
pub fn and_then(first: Output, second: impl FnOnce() -> Output) -> Output {
    if first.code == 0 { second() } else { first }
}

pub fn in_parallel<T: Copy + Send, R: Send>(items: &[T], work: impl Fn(T) -> R + Sync) -> Vec<R> {
    let work = &work;
    std::thread::scope(|scope| {
        let threads: Vec<_> = items.iter().map(|&item| scope.spawn(move || work(item))).collect();
        threads.into_iter().map(|it| it.join().expect("the thread does not panic")).collect()
    })
}
