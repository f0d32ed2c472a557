//! Measures the complete start of a container: network, root file system, limits, isolation and the exec of its
//! command. Alternates with `runc run` and `crun run` on the same files.
//!
//! runc and crun do less work: they use no overlay and no veth pair, and their default spec has no seccomp filter.
//! But they start as programs, whereas this runtime is called as a library and has network namespaces prepared.

mod host;
mod leaks;
mod memory;
mod reference;

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde_json::Value;

use super::Report;
use super::statistics::{Timings, milliseconds, rounded};
use host::Host;
use reference::ReferenceRuntime;

/// A node has only 1,012 addresses for tasks.
const MAX_CONTAINERS: u32 = 1_000;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Containers that are started one after the other
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..))]
    count: u32,
    /// Containers that are started at once, to see how many a second there are
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_CONTAINERS)))]
    burst: u32,
    /// Containers of the burst that are being started at any one time
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=64))]
    parallel: u32,
}

/// The times of containers that were started sequentially.
#[derive(Debug, Default)]
struct SequentialTimes {
    /// The times from the call until the command runs.
    start_times: Vec<Duration>,
    /// The times from the call until the command, `true`, has exited.
    exit_times: Vec<Duration>,
    /// The times from the call until the container is removed, which `runc run` and `crun run` include too.
    removal_times: Vec<Duration>,
}

/// Fails if a container does not start or exit, or if resources leak.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let host = Host::open()?;
    let mut references = ["runc", "crun"].map(|program| ReferenceRuntime::prepare(program, &host));
    let mut series = SequentialTimes::default();
    // The first run of each runtime only warms the caches.
    for number in 0..=options.count {
        let measured = host.run_to_exit(number)?;
        if number > 0 {
            series.start_times.push(measured.start_time);
            series.exit_times.push(measured.exit_time);
            series.removal_times.push(measured.removal_time);
        }
        for reference in &mut references {
            reference.run(number);
        }
    }
    let burst = start_burst(&host, options)?;
    let shim_private_kib = memory::stable_median_kib(&burst.shims)?;
    host.remove_all(options.burst)?;
    let leaks = host.close()?;
    let report = report(&series, &references, &burst, shim_private_kib, &leaks)?;
    ensure!(leaks.is_empty(), "{}\nleft behind: {leaks:?}", report.table);
    Ok(report)
}

/// Running containers that were started concurrently, `parallel` at a time.
struct Burst {
    shims: Vec<i32>,
    count: u32,
    parallel: u32,
    elapsed: Duration,
}

fn start_burst(host: &Host, options: &Options) -> anyhow::Result<Burst> {
    let started = Instant::now();
    let shims = thread::scope(|scope| {
        let starters: Vec<_> = (0..options.parallel)
            .map(|first| {
                let numbers = (first..options.burst).step_by(options.parallel as usize);
                scope.spawn(move || numbers.map(|number| host.start_sleeper(number)).collect())
            })
            .collect();
        let results =
            starters.into_iter().map(|starter| starter.join().expect("starters return their errors"));
        results.collect::<anyhow::Result<Vec<Vec<i32>>>>()
    })?;
    let elapsed = started.elapsed();
    Ok(Burst { shims: shims.concat(), count: options.burst, parallel: options.parallel, elapsed })
}

fn report(
    series: &SequentialTimes,
    references: &[ReferenceRuntime],
    burst: &Burst,
    shim_private_kib: u64,
    leaks: &[String],
) -> anyhow::Result<Report> {
    let mut report = Report::new(&["START", "FIGURE", "OF"]);
    let started = Timings::new(series.start_times.clone()).context("nothing measured")?;
    let exited = Timings::new(series.exit_times.clone()).context("nothing measured")?;
    let removed = Timings::new(series.removal_times.clone()).context("nothing measured")?;
    for (label, metric, ms) in [
        ("until the command runs, median", "median_ms", started.median_ms()),
        ("until the command runs, 99th percentile", "p99_ms", started.percentile_ms(99)),
        ("until `true` has ended, median", "to_exit_median_ms", exited.median_ms()),
        ("until it is removed, median", "to_removal_median_ms", removed.median_ms()),
    ] {
        report.row(label, format!("{ms:.2} ms"), format!("{} containers", started.count()));
        report.metric(metric, ms);
    }
    for reference in references {
        let (text, details, value) = match reference.times() {
            Ok(times) => {
                let ms = times.median_ms();
                (format!("{ms:.2} ms"), format!("{} containers", times.count()), Value::from(ms))
            }
            Err(reason) => ("-".to_owned(), reason, Value::Null),
        };
        report.row(
            &format!("`{} run` of `true` until it is removed, median", reference.program()),
            text,
            details,
        );
        report.metric(format!("{}_median_ms", reference.program()), value);
    }
    let per_second = rounded(f64::from(burst.count) / burst.elapsed.as_secs_f64());
    let details =
        format!("{} in {:.0} ms, {} at a time", burst.count, milliseconds(burst.elapsed), burst.parallel);
    report.row("started a second", format!("{per_second:.0}"), details);
    report.metric("starts_per_s", per_second);
    let details = format!("median of {} shims", burst.shims.len());
    report.row("private memory of a shim", format!("{shim_private_kib} KiB"), details);
    report.metric("shim_private_kib", shim_private_kib);
    let details = "mounts, cgroups, networks, processes, directories".to_owned();
    report.row("left behind", leaks.len().to_string(), details);
    report.metric("leaks", leaks.len());
    Ok(report)
}
