//! What daemons cost while nothing happens: a manager with its agent, and an agent alone, each with one container.

use std::time::Duration;

use anyhow::Context;

use super::Report;
use super::figures::rounded;
use super::process::Usage;
use crate::e2e::{Cluster, busybox_image};

#[derive(Debug, clap::Args)]
pub struct Options {
    /// For how long nothing happens
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
}

/// # Errors
/// A daemon has ended.
///
/// # Panics
/// The cluster does not come up, or a host holds something afterwards.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let cluster = Cluster::start(2);
    let archive = busybox_image("idle:1").write(cluster.directory());
    cluster.ctl_ok(&["image", "load", "-i", archive.to_str().context("a path in UTF-8")?]);
    cluster.ctl_ok(&["service", "create", "--mode", "global", "--stop-signal", "KILL", "idle:1"]);
    let daemons = [("manager", cluster.daemon_pid(1)), ("agent", cluster.daemon_pid(2))];
    let before = daemons.map(|(_, pid)| Usage::of(pid));
    std::thread::sleep(Duration::from_secs(options.seconds));
    let mut report = Report::new(&["IDLE", "FIGURE", "OF"]);
    for ((name, pid), before) in daemons.into_iter().zip(before) {
        let usage = Usage::of(pid)?.since(before?);
        let mib = rounded(usage.resident_bytes as f64 / f64::from(1 << 20));
        let percent = rounded(usage.cpu.as_secs_f64() * 100.0 / options.seconds as f64);
        report.row(&format!("{name}, resident"), format!("{mib} MiB"), format!("{percent} % of a core"));
        report.figure(format!("{name}_rss_mib"), mib);
        report.figure(format!("{name}_cpu_percent"), percent);
    }
    cluster.finish();
    Ok(report)
}
