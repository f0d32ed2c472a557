//! Benchmarks load balancing with ten tasks on three hosts, under internal and external load, during updates and random
//! changes. Measures failed requests, the delay of balancers and DNS servers, and how evenly connections spread.

mod load;
mod tables;

use std::collections::BTreeMap;
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use anyhow::{Context, ensure};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use swarm_tests::e2e::{Cluster, eventually, kill};

use super::Report;
use super::process::load_average;
use super::statistics::{Timings, rounded};
use load::{ClientPath, LoadGenerator};
use tables::{BackendTable, LeaderView};

const NODES: u16 = 3;
const PORT: u16 = 8080;
const REPLICAS: usize = 10;
/// The number of connections for measuring evenness. With ten tasks, chance alone still moves a task's share by 2%.
const SPREAD_CONNECTIONS: usize = 24_000;
/// Slots with this many restarts are not killed again, because their restart delay would last for seconds.
const MAX_RESTARTS: u32 = 3;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Rolling updates in a row
    #[arg(long, default_value_t = 20)]
    updates: u32,
    /// Tasks that are added, removed or killed; one change in a hundred cuts a host off until its tasks run elsewhere
    #[arg(long, default_value_t = 1_000)]
    changes: u32,
    /// Decides the changes
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

struct Bench {
    cluster: Cluster,
    paths: Vec<ClientPath>,
    leader_view: LeaderView,
    tables: Vec<BackendTable>,
    replicas: usize,
    /// The delays from a leader's decision until a table reflected it.
    lags: Vec<Duration>,
}

/// Runs the benchmark.
///
/// # Errors
///
/// A request fails without an injected fault, or a table stays wrong.
///
/// # Panics
///
/// The cluster does not start, or a host has leaked resources afterwards.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let mut bench = Bench::start()?;
    let mut report = Report::new(&["BALANCE", "FIGURE", "OF"]);
    let load = LoadGenerator::start(&bench.paths);
    (0..options.updates).try_for_each(|_| bench.update())?;
    let requests = load.stop().ensure_no_failures().context("during updates")?;
    let details = format!("{requests}, {} updates", options.updates);
    report.row("failed requests in updates", "0".to_owned(), details);

    let (planned, faults) = bench.apply_random_changes(options)?;
    report.row("failed requests in scaling", "0".to_owned(), planned.to_string());
    report.row("  where tasks or hosts were lost", faults.failed.to_string(), faults.requests.to_string());
    report.metric("failed_in_faults", faults.failed);
    let lags = Timings::new(std::mem::take(&mut bench.lags)).context("nothing was changed")?;
    let of = format!("{} times, load average {}", lags.count(), load_average());
    report.row("a table follows a decision, median", format!("{} ms", lags.median_ms()), of);
    for (what, percent) in [("  99 of 100 within", 99), ("  the slowest", 100)] {
        report.row(what, format!("{} ms", lags.percentile_ms(percent)), String::new());
        report.metric(format!("follows_p{percent}_ms"), lags.percentile_ms(percent));
    }

    bench.scale(REPLICAS)?;
    let uneven = rounded(bench.unevenness()? * 100.0);
    let details = format!("{SPREAD_CONNECTIONS} connections");
    report.row("a task's share is off by at most", format!("{uneven} %"), details);
    report.metric("uneven_percent", uneven);
    drop((bench.paths, bench.tables, bench.leader_view));
    bench.cluster.finish();
    Ok(report)
}

impl Bench {
    fn start() -> anyhow::Result<Self> {
        let cluster = Cluster::start(NODES).with_demo();
        cluster.ctl_ok("network create app");
        cluster
            .ctl_ok("service create --name client --network app --mode global --endpoint-mode dnsrr demo:1");
        let quick = "--update-monitor 100ms --restart-delay 0s";
        cluster.ctl_ok(&format!(
            "service create --name web --network app --replicas {REPLICAS} -p {PORT}:80 {quick} demo:1"
        ));
        let (mut paths, mut tables) = (Vec::new(), Vec::new());
        for client in cluster.running("client") {
            let node: u16 = client.node.trim_start_matches("node-").parse()?;
            let inside = File::open(format!("/proc/{}/ns/net", cluster.pid(&client.id)))?.into();
            let host = cluster.network().netns_fd(node).context("a host")?.try_clone_to_owned()?;
            let service: Ipv4Addr = tables::resolve(&inside, "web")?.pop_first().context("no address")?;
            tables.extend([
                BackendTable::routing_mesh(node, &host)?,
                BackendTable::task_balancer(node, &inside)?,
                BackendTable::dns_server(node, &inside)?,
            ]);
            paths.push(ClientPath::from_task(inside, SocketAddrV4::new(service, 80)));
            paths.push(ClientPath::from_host(cluster.endpoint(node, PORT))?);
        }
        let leader_view = LeaderView::watch(&cluster, "web");
        let mut bench = Self { cluster, paths, leader_view, tables, replicas: REPLICAS, lags: Vec::new() };
        bench.wait_for_convergence(None)?;
        bench.lags.clear();
        Ok(bench)
    }

    fn update(&mut self) -> anyhow::Result<()> {
        self.cluster.ctl_ok("service update --force web");
        self.wait_for_convergence(None)
    }

    fn scale(&mut self, replicas: usize) -> anyhow::Result<()> {
        self.replicas = replicas;
        self.cluster.ctl_ok(&format!("service scale --detach web={replicas}"));
        self.wait_for_convergence(None)
    }

    /// Applies random changes under load. Returns the request count during scaling, and the tally during faults.
    fn apply_random_changes(&mut self, options: &Options) -> anyhow::Result<(u64, load::RequestTally)> {
        let mut random = StdRng::seed_from_u64(options.seed);
        let (mut planned, mut faults) = (0, load::RequestTally::default());
        let mut load = LoadGenerator::start(&self.paths);
        for number in 1..=options.changes {
            let kind = random.random_range(0..100);
            if kind >= 20 {
                let grows = self.replicas < REPLICAS - 1 || self.replicas <= REPLICAS + 1 && random.random();
                self.scale(if grows { self.replicas + 1 } else { self.replicas - 1 })?;
                continue;
            }
            planned += load.stop().ensure_no_failures().with_context(|| format!("before change {number}"))?;
            load = LoadGenerator::start(&self.paths);
            if kind == 0 {
                self.cut_off(random.random_range(2..=NODES))?;
            } else {
                self.kill_random_task(&mut random)?;
            }
            faults.add(load.stop());
            load = LoadGenerator::start(&self.paths);
        }
        Ok((planned + load.stop().ensure_no_failures()?, faults))
    }

    fn kill_random_task(&mut self, random: &mut StdRng) -> anyhow::Result<()> {
        let mut tasks = self.leader_view.serving();
        tasks.retain(|task| task.restarts < MAX_RESTARTS);
        let Some(task) = tasks.choose(random) else { return self.update() };
        kill(self.cluster.pid(&task.id));
        self.wait_until_none_serving(|serving| serving.id == task.id);
        self.wait_for_convergence(None)
    }

    fn cut_off(&mut self, node: u16) -> anyhow::Result<()> {
        self.cluster.cut_off(node);
        self.cluster.wait_node(node, "Down");
        self.wait_until_none_serving(|serving| serving.node_hostname == format!("node-{node}"));
        self.wait_for_convergence(Some(node))?;
        self.cluster.reconnect(node);
        self.cluster.wait_node(node, "Ready");
        self.wait_for_convergence(None)
    }

    fn wait_until_none_serving(&self, is_affected: impl Fn(&swarm_proto::v1::Task) -> bool) {
        eventually("tasks are given up", || {
            match self.leader_view.serving().into_iter().find(&is_affected) {
                Some(task) => Err(task.id),
                None => Ok(()),
            }
        });
    }

    /// Waits until all replicas run and every table lists exactly those replicas. The tables of node `away` are
    /// skipped.
    fn wait_for_convergence(&mut self, away: Option<u16>) -> anyhow::Result<()> {
        eventually("all replicas run", || match self.leader_view.serving().len() {
            count if count == self.replicas => Ok(()),
            count => Err(format!("{count} of {}", self.replicas)),
        });
        for table in self.tables.iter_mut().filter(|table| Some(table.node) != away) {
            self.lags.extend(table.measure_lags(&self.leader_view)?);
        }
        Ok(())
    }

    /// Returns the largest deviation of a task from an even share of connections, as a fraction of that share.
    fn unevenness(&self) -> anyhow::Result<f64> {
        let mut responses: BTreeMap<String, usize> = BTreeMap::new();
        for path in &self.paths {
            for responder in path.sample_responders(SPREAD_CONNECTIONS / self.paths.len())? {
                *responses.entry(responder).or_default() += 1;
            }
        }
        ensure!(responses.len() == REPLICAS, "these answered: {responses:?}");
        let even = (SPREAD_CONNECTIONS / REPLICAS) as f64;
        Ok(responses.values().map(|count| (*count as f64 / even - 1.0).abs()).fold(0.0, f64::max))
    }
}
