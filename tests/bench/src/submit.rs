//! Measures the time from an API call to running containers, with three real `swarmd` processes: one task on an idle
//! cluster, and a hundred tasks at once.
//!
//! Every node has the image and calls go to the manager's socket, so the results exclude pulls and CLI startup.

use std::time::Duration;

use anyhow::Context;
use swarm_proto::v1;
use swarm_tests::e2e::{Cluster, busybox_image};
use swarm_tests::load::service_spec;

use super::Report;
use super::operator::Operator;
use super::statistics::Timings;

const NODES: u16 = 3;
const IMAGE: &str = "swarm-bench-busybox:1";

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Services of one task, one after the other
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    count: u32,
    /// Replicas of the large service
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=3_000))]
    replicas: u32,
    /// Times that the large service is made; the figure is the median
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
}

pub fn run(options: &Options) -> anyhow::Result<Report> {
    let cluster = Cluster::start(NODES);
    cluster.load(&busybox_image(IMAGE));
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let (single, large) = runtime.block_on(measure(options, &cluster))?;
    cluster.finish();
    let mut report = Report::new(&["SUBMIT", "FIGURE", "OF"]);
    let details = format!("{} services, one after the other", single.count());
    report.row("one task until it runs, median", format!("{:.1} ms", single.median_ms()), details);
    report.metric("median_ms", single.median_ms());
    report.row("  the slowest of them", format!("{:.1} ms", single.percentile_ms(100)), String::new());
    report.metric("slowest_ms", single.percentile_ms(100));
    let details = format!("median of {} times, on {NODES} nodes", large.count());
    let label = format!("{} replicas until all run", options.replicas);
    report.row(&label, format!("{:.2} s", large.median_s()), details);
    report.metric("hundred_running_s", large.median_s());
    Ok(report)
}

async fn measure(options: &Options, cluster: &Cluster) -> anyhow::Result<(Timings, Timings)> {
    let operator = Operator::connect(&cluster.socket(1)).await?;
    // Warm-up: get the image onto every node.
    run_once(&operator, "warm", u32::from(NODES) * 2).await?;
    let mut single = Vec::new();
    for number in 0..options.count {
        single.push(run_once(&operator, &format!("one-{number}"), 1).await?);
    }
    let mut large = Vec::new();
    for number in 0..options.rounds {
        large.push(run_once(&operator, &format!("many-{number}"), options.replicas).await?);
    }
    let times = |times| Timings::new(times).context("nothing was measured");
    Ok((times(single)?, times(large)?))
}

async fn run_once(operator: &Operator, name: &str, replicas: u32) -> anyhow::Result<Duration> {
    let image = v1::ImageRef { name: IMAGE.to_owned(), ..v1::ImageRef::default() };
    let service = operator.run_service(service_spec(name, image, replicas), replicas).await?;
    operator.check_none_exited(&service).await?;
    let took = service.startup_time;
    operator.remove(service).await?;
    Ok(took)
}
