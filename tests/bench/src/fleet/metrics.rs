//! `swarm-bench metrics`: the duration of an HTTP scrape of a large cluster's leader.
//!
//! The agents have no containers, so the scrape has no usage or health check series.

use std::net::SocketAddrV4;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use swarm_proto::v1;
use swarm_tests::e2e::get_path;
use swarm_tests::load::service_spec;

use super::start_fleet;
use crate::Report;
use crate::statistics::{Timings, milliseconds};

const SCRAPES: usize = 50;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Number of nodes
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=4_000))]
    agents: u16,
    /// Number of services
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    services: u32,
    /// Tasks per service
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    replicas: u32,
}

/// Runs the benchmark.
///
/// # Errors
///
/// The cluster does not start, or a scrape reports the wrong number of tasks.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    tokio::runtime::Runtime::new()?.block_on(measure(options))
}

async fn measure(options: &Options) -> anyhow::Result<Report> {
    let (_home, manager, operator, fleet) = start_fleet(options.agents).await?;
    let image = v1::ImageRef { name: "shop/web:1".to_owned(), no_resolve: true, ..v1::ImageRef::default() };
    for number in 0..options.services {
        let spec = service_spec(&format!("web-{number}"), image.clone(), options.replicas);
        operator.run_service(spec, options.replicas).await?;
    }
    let tasks = options.services * options.replicas;
    let first_ms = milliseconds(scrape(manager.metrics, tasks)?);
    let later = (0..SCRAPES).map(|_| scrape(manager.metrics, tasks)).collect::<anyhow::Result<_>>()?;
    let later_ms = Timings::new(later).context("no scrapes")?.median_ms();
    fleet.stop().await;
    manager.stop()?;

    let mut report = Report::new(&["METRICS", "FIGURE", "OF"]);
    report.row("first scrape, nothing cached", format!("{first_ms:.1} ms"), format!("{tasks} tasks"));
    report.row("later scrapes", format!("{later_ms:.1} ms"), format!("median of {SCRAPES}"));
    report.metric("first_scrape_ms", first_ms);
    report.metric("scrape_ms", later_ms);
    Ok(report)
}

fn scrape(address: SocketAddrV4, tasks: u32) -> anyhow::Result<Duration> {
    let started = Instant::now();
    let body = get_path(address, "/metrics").map_err(anyhow::Error::msg)?;
    let took = started.elapsed();
    let lines = body.lines().filter(|line| line.starts_with("swarm_service_running_replicas{"));
    let running: f64 = lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum();
    ensure!(running == f64::from(tasks), "the scrape reports {running} running tasks, not {tasks}");
    Ok(took)
}
