//! Measures how long tasks take to run elsewhere after their host loses power or is partitioned, with real daemons and
//! containers. Also checks whether healthy nodes are marked down when all CPUs are busy.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::ensure;
use swarm_proto::v1;
use swarm_proto::v1::nodes_client::NodesClient;
use swarm_tests::e2e::busybox_image;
use swarm_tests::load::service_spec;

use super::Report;
use super::fleet::agents::Fleet;
use super::managers::Managers;
use super::process::load_average;
use super::statistics::rounded;

const MANAGERS: u16 = 3;
const WORKERS: u16 = 3;
const REPLICAS: u32 = 9;
const IMAGE: &str = "swarm-bench-busybox:1";
const NODE_POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Agents that must not be lost, while every CPU is busy; 0 leaves this part out
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u16).range(0..=4_000))]
    agents: u16,
    /// For how long they are watched
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=600))]
    minutes: u16,
}

pub fn run(options: &Options) -> anyhow::Result<Report> {
    let load = load_average();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let mut report = Report::new(&["NODE LOSS", "FIGURE", "OF"]);
    let details = format!("{REPLICAS} tasks on {WORKERS} hosts; load average {load} before");
    report.metric("load_average", load);
    let crash = rounded(
        measure_recovery(&runtime, |managers, number| managers.cluster.crash_host(number))?.as_secs_f64(),
    );
    report.row("a host without power: its tasks run elsewhere", format!("{crash:.2} s"), details.clone());
    report.metric("crash_s", crash);
    let cut = rounded(
        measure_recovery(&runtime, |managers, number| managers.cluster.cut_off(number))?.as_secs_f64(),
    );
    report.row("a host that is cut off: its tasks run elsewhere", format!("{cut:.2} s"), details);
    report.metric("cut_s", cut);
    if options.agents > 0 {
        let lost = runtime.block_on(count_false_downs(options))?;
        let details = format!("{} agents, all CPUs busy for {} min", options.agents, options.minutes);
        report.row("nodes that were taken for lost", lost.to_string(), details);
        report.metric("false_downs", lost);
        report.metric("minutes", options.minutes);
    }
    Ok(report)
}

/// Injects `fault` into the last worker, and returns the time until its tasks have been replaced on other nodes.
fn measure_recovery(
    runtime: &tokio::runtime::Runtime,
    fault: impl FnOnce(&mut Managers, u16),
) -> anyhow::Result<Duration> {
    let mut managers = Managers::with_workers(MANAGERS, WORKERS)?;
    managers.cluster.load(&busybox_image(IMAGE));
    let leader = runtime.block_on(managers.leader())?;
    let operator = runtime.block_on(managers.operator(leader))?;
    let image = v1::ImageRef { name: IMAGE.to_owned(), ..v1::ImageRef::default() };
    let mut service =
        runtime.block_on(operator.run_service(service_spec("web", image, REPLICAS), REPLICAS))?;
    runtime.block_on(operator.check_none_exited(&service))?;
    let victim = MANAGERS + WORKERS;
    let host = format!("node-{victim}");
    let victim_tasks = managers.cluster.running("web").iter().filter(|task| task.node == host).count();
    ensure!(victim_tasks > 0, "no task runs on {host}");
    let started = Instant::now();
    fault(&mut managers, victim);
    runtime.block_on(operator.wait_for_replacement(&mut service))?;
    Ok(started.elapsed())
}

/// Keeps all CPUs busy, and returns the number of nodes that were marked down at any time.
async fn count_false_downs(options: &Options) -> anyhow::Result<usize> {
    let managers = Managers::start(MANAGERS)?;
    let leader = managers.leader().await?;
    let operator = managers.operator(leader).await?;
    let token = operator.worker_token().await?;
    let fleet = Fleet::join(&token, &managers.addresses(), options.agents).await?;
    operator.wait_for_nodes(usize::from(options.agents) + usize::from(MANAGERS)).await?;
    let stop = Arc::new(AtomicBool::new(false));
    let cpus = std::thread::available_parallelism()?.get();
    let busy: Vec<_> = (0..cpus).map(|_| std::thread::spawn(spin(Arc::clone(&stop)))).collect();
    let mut nodes = NodesClient::new(operator.channel()).max_decoding_message_size(64 << 20);
    let deadline = Instant::now() + Duration::from_secs(60) * u32::from(options.minutes);
    let mut lost = BTreeSet::new();
    while Instant::now() < deadline {
        let list = nodes.list(v1::ListNodesRequest {}).await?.into_inner().nodes;
        let down = list.into_iter().filter(|node| node.state() == v1::NodeState::Down);
        lost.extend(down.map(|node| node.id));
        tokio::time::sleep(NODE_POLL_INTERVAL).await;
    }
    stop.store(true, Ordering::Relaxed);
    for thread in busy {
        let _ = thread.join();
    }
    fleet.stop().await;
    Ok(lost.len())
}

fn spin(stop: Arc<AtomicBool>) -> impl FnOnce() + Send {
    move || {
        while !stop.load(Ordering::Relaxed) {
            std::hint::spin_loop();
        }
    }
}
