//! Injects faults into real processes under load, singly or in pairs. Daemons are killed, stopped, partitioned, run out
//! of disk space or are all restarted at once, while clients read and write.
//!
//! After each fault is lifted, the cluster must converge: all managers agree on one leader, every node is ready, and
//! every task runs exactly once. Control plane faults must not affect containers or their clients. `swarmctl status`
//! must report each lasting fault and its end (`status.rs`), and every outage that clients see (`outage_monitor.rs`).
//! No acknowledged write may be lost. The seed determines the faults and their targets, but not the timing.

pub(crate) mod checks;
pub(crate) mod clients;
mod faults;
mod outage_monitor;
mod outages;
mod pairs;
mod status;
mod traffic;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use crate::e2e::{Cluster, Options as ClusterOptions, demo_image};
use clients::Clients;
pub use faults::Fault;
use outage_monitor::OutageMonitor;
pub use pairs::PairFault;

/// The first three nodes are managers. They also run tasks.
pub(crate) const MANAGERS: u16 = 3;
pub(crate) const NODES: u16 = 5;
pub(crate) const SERVICE: &str = "web";
const REPLICAS: usize = 5;
pub(crate) const PORT: u16 = 8080;

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Rounds of all kinds of faults, each in an order of its own
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub rounds: u32,
    /// Decides the order of faults and whom they hit
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Only this kind of fault (may be repeated)
    #[arg(long = "fault", value_enum)]
    pub faults: Vec<Fault>,
    /// Instead of single faults, inject up to this many pairs of overlapping faults per round
    #[arg(long, value_name = "COUNT", conflicts_with = "faults")]
    pub pairs: Option<usize>,
    /// Form pairs only from this kind of fault (repeat it at least twice)
    #[arg(long = "pair-fault", value_enum, requires = "pairs")]
    pub pair_faults: Vec<PairFault>,
    /// Where to keep the daemons' logs; without it, their ends are printed if a fault is not survived
    #[arg(long, value_name = "DIRECTORY")]
    pub logs: Option<PathBuf>,
}

/// The totals of a successful chaos run.
#[derive(Debug, Clone)]
pub struct ChaosSummary {
    pub faults: u32,
    pub writes: u64,
    pub requests: u64,
    /// The number of `status` runs at times when most client requests had failed for 15 s.
    pub outage_checks: u64,
    /// The fault with the longest time from being lifted to convergence, and that time.
    pub slowest: (String, Duration),
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Single(Fault),
    Pair([PairFault; 2]),
}

impl std::fmt::Display for Step {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Single(fault) => write!(f, "{fault:?}"),
            Self::Pair([first, second]) => write!(f, "{first:?} and {second:?}"),
        }
    }
}

/// Fails if the cluster does not converge after a fault, if a control plane fault affects containers or clients, or if
/// a write is lost.
pub fn run(options: &Options, mut log_progress: impl FnMut(&str)) -> anyhow::Result<ChaosSummary> {
    let size = ClusterOptions { nodes: NODES, managers: MANAGERS, ..ClusterOptions::default() };
    let mut cluster = Cluster::with(ClusterOptions { small_disks: MANAGERS, ..size });
    deploy(&cluster, &["--route", outage_monitor::ROUTE])?;
    let (clients, monitor) = (Clients::start(&cluster)?, OutageMonitor::start(&cluster));
    let mut random = StdRng::seed_from_u64(options.seed);
    let slowest = (String::new(), Duration::ZERO);
    let mut summary = ChaosSummary { faults: 0, writes: 0, requests: 0, outage_checks: 0, slowest };
    for _ in 0..options.rounds {
        for step in plan_round(options, &mut random) {
            let took = run_step(step, &mut cluster, &clients, &monitor, &mut random)
                .inspect_err(|_| save_logs(&cluster, options))
                .with_context(|| format!("fault {} ({step}), seed {}", summary.faults + 1, options.seed))?;
            summary.faults += 1;
            summary.outage_checks = monitor.outage_checks();
            if took > summary.slowest.1 {
                summary.slowest = (step.to_string(), took);
            }
            log_progress(&format!(
                "{:>3}  {step}: whole again after {:.1} s; so far {} writes and {} status checks during outages",
                summary.faults,
                took.as_secs_f64(),
                clients.writes(),
                summary.outage_checks
            ));
        }
    }
    drop(monitor);
    (summary.writes, summary.requests) = clients.stop()?;
    if let Some(directory) = &options.logs {
        cluster.copy_logs(directory);
    }
    cluster.finish();
    Ok(summary)
}

fn plan_round(options: &Options, random: &mut StdRng) -> Vec<Step> {
    if let Some(count) = options.pairs {
        let pairs = pairs::generate(&options.pair_faults, random);
        return pairs.into_iter().take(count).map(Step::Pair).collect();
    }
    let mut kinds = if options.faults.is_empty() { Fault::all() } else { options.faults.clone() };
    kinds.shuffle(random);
    kinds.into_iter().map(Step::Single).collect()
}

fn save_logs(cluster: &Cluster, options: &Options) {
    match &options.logs {
        Some(directory) => cluster.copy_logs(directory),
        None => eprintln!("{}", cluster.logs()),
    }
}

/// Deploys the service under test, with the additional `flags`.
pub(crate) fn deploy(cluster: &Cluster, flags: &[&str]) -> anyhow::Result<()> {
    cluster.load(&demo_image("demo:1", "1"));
    let (replicas, port) = (REPLICAS.to_string(), format!("{PORT}:80"));
    // With stop-first, tasks are not moved for rebalancing, which would look like a replacement.
    let order = ["--update-order", "stop-first"];
    let create = ["service", "create", "--name", SERVICE, "--replicas", &replicas, "-p", &port];
    cluster.ctl_ok(&[&create[..], &order, flags, &["demo:1"]].concat());
    checks::wait_converged(cluster).map(drop)
}

/// Injects and lifts the faults of one step. Returns the time that the cluster took to converge.
fn run_step(
    step: Step,
    cluster: &mut Cluster,
    clients: &Clients,
    monitor: &OutageMonitor,
    random: &mut StdRng,
) -> anyhow::Result<Duration> {
    let mut inject = |cluster: &mut Cluster| match step {
        Step::Single(fault) => fault.inject(cluster, clients, monitor, random),
        Step::Pair(pair) => pairs::inject_pair(pair, cluster, random),
    };
    let took = if matches!(step, Step::Single(fault) if fault.is_control_plane_only()) {
        expect_no_disruption(cluster, clients, inject)?
    } else {
        inject(cluster)?;
        let lifted = Instant::now();
        checks::wait_converged(cluster)?;
        lifted.elapsed()
    };
    status::expect_green(cluster, &clients.traffic)?;
    monitor.check()?;
    Ok(took)
}

/// Runs `action`, which must neither replace containers nor fail requests. Returns the time to converge.
pub(crate) fn expect_no_disruption(
    cluster: &mut Cluster,
    clients: &Clients,
    action: impl FnOnce(&mut Cluster) -> anyhow::Result<()>,
) -> anyhow::Result<Duration> {
    let before = checks::container_pids(cluster)?;
    let failed = clients.traffic.failure_count();
    action(cluster)?;
    let done = Instant::now();
    checks::wait_converged(cluster)?;
    let recovery_time = done.elapsed();
    let after = checks::container_pids(cluster)?;
    let lost = clients.traffic.failure_count().saturating_sub(failed);
    ensure!(lost == 0, "{lost} requests failed: {:?}", clients.traffic.last_failure());
    let replaced: Vec<_> = before.iter().filter(|(task, pid)| after.get(*task) != Some(pid)).collect();
    ensure!(replaced.is_empty(), "containers of these tasks were replaced: {replaced:?}");
    Ok(recovery_time)
}
