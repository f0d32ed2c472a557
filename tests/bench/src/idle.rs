//! Measures the memory and CPU usage of idle daemons: a manager and a worker, each with one container.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use swarm_tests::e2e::{self, Cluster, binary, busybox_image};

use super::Report;
use super::process::{Usage, anonymous_bytes};
use super::statistics::rounded;

const ROLES: [&str; 2] = ["manager", "agent"];

#[derive(Debug, clap::Args)]
pub struct Options {
    /// For how long nothing happens
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    /// Directory with another build of swarmd, whose memory is measured too and subtracted
    #[arg(long)]
    baseline: Option<PathBuf>,
}

/// The resource usage of one idle daemon.
struct IdleUsage {
    resident_mib: f64,
    /// Resident memory without the program's code, whose mapped size varies with the page cache.
    anonymous_mib: f64,
    cpu_percent: f64,
}

/// Runs the benchmark.
///
/// # Errors
///
/// A daemon has exited.
///
/// # Panics
///
/// The cluster does not start, or a host has leaked resources afterwards.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let current = measure(binary("swarmd").parent().context("a directory")?, options.seconds)?;
    let baseline = options.baseline.as_ref().map(|it| measure(it, options.seconds)).transpose()?;
    let mut report = Report::new(&["IDLE", "FIGURE", "OF"]);
    for (role, IdleUsage { resident_mib, anonymous_mib, cpu_percent }) in ROLES.into_iter().zip(&current) {
        let memory = format!("{resident_mib} MiB, {anonymous_mib} MiB anonymous");
        report.row(&format!("{role}, resident"), memory, format!("{cpu_percent} % of a core"));
        report.metric(format!("{role}_rss_mib"), *resident_mib);
        report.metric(format!("{role}_anonymous_mib"), *anonymous_mib);
        report.metric(format!("{role}_cpu_percent"), *cpu_percent);
    }
    for ((role, current), before) in ROLES.into_iter().zip(&current).zip(baseline.iter().flatten()) {
        let resident = rounded(current.resident_mib - before.resident_mib);
        let anonymous = rounded(current.anonymous_mib - before.anonymous_mib);
        let added = format!("{resident:+} MiB, {anonymous:+} MiB anonymous");
        report.row(&format!("{role}, added"), added, format!("{} MiB in the baseline", before.resident_mib));
        report.metric(format!("{role}_added_rss_mib"), resident);
        report.metric(format!("{role}_added_anonymous_mib"), anonymous);
    }
    Ok(report)
}

/// Measures the daemons from the directory `programs`. The results are in the order of [`ROLES`].
fn measure(programs: &Path, seconds: u64) -> anyhow::Result<Vec<IdleUsage>> {
    let programs = Some(programs.to_owned());
    let cluster = Cluster::with(e2e::Options { nodes: 2, programs, ..e2e::Options::default() });
    cluster.load(&busybox_image("idle:1"));
    cluster.ctl_ok("service create --mode global --stop-signal KILL idle:1");
    let daemons = [cluster.daemon_pid(1), cluster.daemon_pid(2)];
    let before = daemons.map(Usage::for_pid);
    std::thread::sleep(Duration::from_secs(seconds));
    let mib = |bytes: u64| rounded(bytes as f64 / f64::from(1 << 20));
    let mut usages = Vec::new();
    for (pid, before) in daemons.into_iter().zip(before) {
        let usage = Usage::for_pid(pid)?.since(before?);
        usages.push(IdleUsage {
            resident_mib: mib(usage.resident_bytes),
            anonymous_mib: mib(anonymous_bytes(pid)?),
            cpu_percent: rounded(usage.cpu.as_secs_f64() * 100.0 / seconds as f64),
        });
    }
    cluster.finish();
    Ok(usages)
}
