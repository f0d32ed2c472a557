//! Measures how long an updated secret and its reload signal take to reach every task, without a restart.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use swarm_tests::e2e::{Cluster, busybox_image};

use super::Report;
use super::process::load_average;
use super::statistics::Timings;

const NODES: u16 = 3;
const IMAGE: &str = "swarm-bench-busybox:1";
const POLL_INTERVAL: Duration = Duration::from_millis(1);
const UPDATE_TIMEOUT: Duration = Duration::from_secs(60);
/// On SIGHUP, each task copies the secret to a bind mount that the benchmark reads.
const RELOAD_SCRIPT: &str =
    "trap 'cat /run/secrets/key > /seen/$SLOT' HUP; sleep 1000000 & while :; do wait; done";

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Times that the secret changes
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    updates: u32,
    /// Tasks that read it, on three nodes
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    replicas: u32,
}

/// Fails if a task does not read the new secret, or is replaced.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let cluster = Cluster::with_managers(NODES, NODES);
    cluster.load(&busybox_image(IMAGE));
    let seen = cluster.directory().join("seen");
    fs::create_dir(&seen)?;
    ctl_with_stdin(&cluster, &["secret", "create", "key", "-"], "first")?;
    let mount = format!("type=bind,source={},target=/seen", seen.display());
    let replicas = options.replicas.to_string();
    let create = ["service", "create", "--name", "web", "--replicas", &replicas, "--secret", "key"];
    let task_args = ["--env", "SLOT={{.Task.Slot}}", "--mount", &mount, IMAGE, "sh", "-c", RELOAD_SCRIPT];
    cluster.ctl_ok(&[&create[..], &task_args].concat());
    let ids = || cluster.running("web").into_iter().map(|task| task.id).collect::<Vec<_>>();
    let first = ids();
    let mut times = Vec::new();
    for number in 0..options.updates {
        let secret = format!("secret {number}");
        let started = Instant::now();
        ctl_with_stdin(&cluster, &["secret", "update", "-q", "--signal", "HUP", "key", "-"], &secret)?;
        while !all_have_read(&seen, options.replicas, &secret) {
            let has_time = started.elapsed() < UPDATE_TIMEOUT;
            ensure!(has_time, "not every task has the new secret{}", cluster.logs());
            std::thread::sleep(POLL_INTERVAL);
        }
        times.push(started.elapsed());
    }
    ensure!(ids() == first, "tasks were replaced");
    cluster.finish();
    let times = Timings::new(times).context("no update")?;
    let mut report = Report::new(&["SECRET", "FIGURE", "OF"]);
    let details = format!(
        "{} tasks on {NODES} nodes, {} updates, load average {}",
        options.replicas,
        times.count(),
        load_average()
    );
    let median = format!("{:.0} ms", times.median_ms());
    report.row("changed, until all tasks have read it, median", median, details);
    report.metric("read_median_ms", times.median_ms());
    report.row("  longest", format!("{:.0} ms", times.percentile_ms(100)), String::new());
    report.metric("read_longest_ms", times.percentile_ms(100));
    Ok(report)
}

fn all_have_read(seen: &Path, replicas: u32, secret: &str) -> bool {
    (1..=replicas)
        .all(|slot| fs::read_to_string(seen.join(slot.to_string())).is_ok_and(|found| found == secret))
}

/// Runs `swarmctl` with `secret` on stdin.
fn ctl_with_stdin(cluster: &Cluster, arguments: &[&str], secret: &str) -> anyhow::Result<()> {
    let mut command = cluster.ctl_command(1, arguments);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?;
    child.stdin.take().context("piped")?.write_all(secret.as_bytes())?;
    ensure!(child.wait()?.success(), "swarmctl {arguments:?} failed{}", cluster.logs());
    Ok(())
}
