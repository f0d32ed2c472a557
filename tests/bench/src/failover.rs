//! Measures how long three real managers under load accept no write after their leader is killed, and checks that no
//! acknowledged write is lost. A probe starts writing to a surviving manager at the kill, and the result is the time
//! until its first acknowledgement.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use swarm_proto::v1;
use swarm_proto::v1::nodes_client::NodesClient;
use swarm_tests::e2e::Cluster;
use swarm_tests::load::{WriteStats, Writer};
use tokio::runtime::Runtime;

use super::Report;
use super::operator::Operator;
use super::statistics::Timings;

const MANAGERS: u16 = 3;
/// How long to wait for a new leader, or for a killed manager to return.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const RETRY_DELAY: Duration = Duration::from_millis(5);

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Leaders that are killed, one after the other
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    kills: u32,
    /// Clients that write all the time
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u16).range(1..=1_000))]
    clients: u16,
}

/// Runs the benchmark.
///
/// # Errors
///
/// The cluster does not start, has no leader within a minute, or loses an acknowledged write.
///
/// # Panics
///
/// The daemons cannot be started.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let mut cluster = Cluster::with_managers(MANAGERS, MANAGERS);
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let sockets: Vec<PathBuf> = (1..=MANAGERS).map(|number| cluster.socket(number)).collect();
    let tally = Arc::new(WriteStats::default());
    let writers: Vec<_> = (0..options.clients)
        .map(|number| {
            let writer = Writer::new(&format!("load-{number}"), sockets.clone(), usize::from(number));
            runtime.spawn(writer.write_until_stopped(Arc::clone(&tally)))
        })
        .collect();
    let mut gaps = Vec::new();
    for kill in 0..options.kills {
        gaps.push(kill_leader(&mut cluster, &runtime, kill).with_context(|| format!("kill {kill}"))?);
    }
    tally.stop.store(true, Ordering::Relaxed);
    for writer in writers {
        runtime.block_on(writer)??;
    }
    let lost = tally.lost.load(Ordering::Relaxed);
    ensure!(lost == 0, "{lost} acknowledged writes are lost");
    let invented = tally.phantom.load(Ordering::Relaxed);
    ensure!(invented == 0, "{invented} writes are there that nobody made");
    Ok(report(options, gaps, &tally))
}

fn report(options: &Options, gaps: Vec<Duration>, tally: &WriteStats) -> Report {
    let mut report = Report::new(&["FAILOVER", "FIGURE", "OF"]);
    let times = Timings::new(gaps).expect("at least one kill");
    let of = format!("{} kills of the leader under the load of {} clients", times.count(), options.clients);
    report.row("first write after the kill, median", format!("{:.0} ms", times.median_ms()), of);
    report.metric("median_ms", times.median_ms());
    report.row("  the worst of them", format!("{:.0} ms", times.percentile_ms(100)), String::new());
    report.metric("worst_ms", times.percentile_ms(100));
    let acknowledged = tally.acknowledged.load(Ordering::Relaxed);
    report.row("acknowledged writes that are lost", "0".to_owned(), format!("{acknowledged} writes"));
    report.metric("lost_writes", 0);
    report.metric("writes", acknowledged);
    report
}

/// Kills the leader and returns the time until a new write is acknowledged. Then restarts the killed manager.
fn kill_leader(cluster: &mut Cluster, runtime: &Runtime, kill: u32) -> anyhow::Result<Duration> {
    let leader = runtime.block_on(wait_for_all_managers(&cluster.socket(1)))?;
    let survivor = cluster.socket(leader % MANAGERS + 1);
    let mut probe = Writer::new(&format!("probe-{kill}"), vec![survivor], 0);
    runtime.block_on(probe.read_or_create())?;
    let started = Instant::now();
    cluster.kill(leader);
    runtime.block_on(async {
        while probe.write().await.is_err() {
            ensure!(started.elapsed() < RECOVERY_TIMEOUT, "no write for {} s", RECOVERY_TIMEOUT.as_secs());
            tokio::time::sleep(RETRY_DELAY).await;
            let _ = probe.read_or_create().await;
        }
        Ok(())
    })?;
    let took = started.elapsed();
    cluster.restart(leader);
    Ok(took)
}

/// Waits until all managers are reachable voters, and returns the leader's number.
async fn wait_for_all_managers(socket: &Path) -> anyhow::Result<u16> {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    loop {
        if let Ok(Some(leader)) = leader_if_all_reachable(socket).await {
            return Ok(leader);
        }
        if Instant::now() > deadline {
            bail!("not all managers vote after {} s", RECOVERY_TIMEOUT.as_secs());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn leader_if_all_reachable(socket: &Path) -> anyhow::Result<Option<u16>> {
    let mut client = NodesClient::new(Operator::connect(socket).await?.channel());
    let nodes = client.list(v1::ListNodesRequest {}).await?.into_inner().nodes;
    let reachable = nodes.iter().filter(|node| node.manager_status() == v1::ManagerStatus::Reachable).count();
    let leader = nodes.iter().find(|node| node.leader).and_then(|node| node.engine.as_ref());
    let number = leader.and_then(|engine| engine.hostname.strip_prefix("node-")?.parse().ok());
    Ok(number.filter(|_| reachable + 1 == usize::from(MANAGERS)))
}
