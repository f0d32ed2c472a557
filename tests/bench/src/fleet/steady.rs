//! Measures the manager's resource usage in a large cluster: at rest, with an overview watch, and with task churn.

use std::time::Duration;

use anyhow::Context;
use futures_util::future::try_join_all;
use swarm_proto::v1;
use swarm_proto::v1::networks_client::NetworksClient;
use swarm_proto::v1::overview_client::OverviewClient;
use swarm_tests::load::service_spec;
use tokio::time::{Instant, interval_at, sleep};

use super::start_fleet;
use crate::Report;
use crate::operator::Operator;
use crate::process::Usage;
use crate::statistics::{milliseconds, rounded};

const SECOND: Duration = Duration::from_secs(1);
/// The time for the manager to checkpoint the new objects and release their memory.
const SETTLE_TIME: Duration = Duration::from_secs(10);
const MAX_MESSAGE_BYTES: usize = 256 << 20;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Nodes, each with an agent and a certificate of its own
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u16).range(1..=4_000))]
    agents: u16,
    /// Services, each on a network of its own
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    services: u32,
    /// Tasks of each
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    replicas: u32,
    /// The same without networks, to compare
    #[arg(long)]
    no_networks: bool,
    /// Length of each phase
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..=3_600))]
    seconds: u32,
}

/// Runs the benchmark.
///
/// # Errors
///
/// Nodes cannot join, or a task does not run.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    tokio::runtime::Builder::new_multi_thread().enable_all().build()?.block_on(measure(options))
}

async fn measure(options: &Options) -> anyhow::Result<Report> {
    let (_home, manager, operator, fleet) = start_fleet(options.agents).await?;
    for number in 0..options.services {
        create_service(&operator, number, options).await?;
    }
    sleep(SETTLE_TIME).await;
    let mut phases = PhaseRecorder { pid: manager.pid(), report: Report::new(&["MANAGER", "FIGURE", "OF"]) };
    let wait = || async {
        sleep(SECOND * options.seconds).await;
        anyhow::Ok(())
    };
    phases.measure("at rest", "rest", wait()).await?;

    let (started, request) = (Instant::now(), v1::GetOverviewRequest::default());
    let mut client = OverviewClient::new(operator.channel()).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let mut views = client.watch(request).await?.into_inner();
    views.message().await?.context("a first view")?;
    let open_ms = milliseconds(started.elapsed());
    let details = format!("{} tasks", options.services * options.replicas);
    phases.report.row("a view opens", format!("{open_ms} ms"), details);
    phases.report.metric("view_opens_ms", open_ms);
    let view = tokio::spawn(async move { while let Ok(Some(_)) = views.message().await {} });
    phases.measure("with that view open", "view", wait()).await?;
    view.abort();

    let changes =
        try_join_all((0..options.services).map(|number| toggle_replicas(&operator, number, options)));
    phases.measure("a change a second of each service", "changes", changes).await?;
    fleet.stop().await;
    manager.stop()?;
    Ok(phases.report)
}

struct PhaseRecorder {
    pid: u32,
    report: Report,
}

impl PhaseRecorder {
    async fn measure<T>(
        &mut self,
        label: &str,
        key: &str,
        phase: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<()> {
        let (started, before) = (Instant::now(), Usage::for_pid(self.pid)?);
        phase.await?;
        let (usage, seconds) = (Usage::for_pid(self.pid)?.since(before), started.elapsed().as_secs_f64());
        let percent = rounded(usage.cpu.as_secs_f64() * 100.0 / seconds);
        let of = format!("{seconds:.0} s, {} MiB resident", usage.resident_bytes >> 20);
        self.report.row(label, format!("{percent} % of a core"), of);
        self.report.metric(format!("{key}_cpu_percent"), percent);
        self.report.metric(format!("{key}_rss_bytes"), usage.resident_bytes);
        Ok(())
    }
}

fn service_name(number: u32) -> String {
    format!("web-{number}")
}

async fn create_service(operator: &Operator, number: u32, options: &Options) -> anyhow::Result<()> {
    let image = v1::ImageRef { name: "shop/web:1".to_owned(), no_resolve: true, ..v1::ImageRef::default() };
    let mut spec = service_spec(&service_name(number), image, options.replicas);
    if !options.no_networks {
        let network =
            v1::CreateNetworkRequest { name: service_name(number), ..v1::CreateNetworkRequest::default() };
        NetworksClient::new(operator.channel()).create(network).await?;
        let container = spec.task.get_or_insert_default().container.get_or_insert_default();
        container.networks.push(v1::NetworkUse { name: service_name(number), ..v1::NetworkUse::default() });
    }
    operator.run_service(spec, options.replicas).await.map(drop)
}

/// Alternately adds and removes one task, once per second. Each service has a different offset within the second.
async fn toggle_replicas(operator: &Operator, number: u32, options: &Options) -> anyhow::Result<()> {
    let mut turns = interval_at(Instant::now() + SECOND * number / options.services, SECOND);
    for turn in 1..=options.seconds {
        turns.tick().await;
        operator.set_replicas(&service_name(number), options.replicas + turn % 2).await?;
    }
    Ok(())
}
