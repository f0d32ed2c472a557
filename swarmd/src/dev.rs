//! `swarmd dev`: a temporary cluster on this machine, with a network namespace and a directory for each node.
//!
//! A termination signal removes the cluster. If the process is killed, the next run cleans up.

mod context;
mod directory;
mod nodes;
mod port_proxy;
mod ports;

use std::time::{Duration, Instant};

use anyhow::Context;
use swarm_network::DevNetwork;
use tokio::signal::unix::{SignalKind, signal};

use crate::cli::DevArgs;
use directory::ClusterDirs;
use nodes::NodeProcesses;
use port_proxy::PortProxy;

/// How long the nodes may take to remove their containers and images at shutdown. It exceeds their own limit.
const STOP_TIMEOUT: Duration = Duration::from_secs(70);

/// Runs the cluster until a signal arrives. Fails, leaving nothing behind, if the user is not root, a cluster with that
/// name is already running, or a node does not start.
pub async fn run(args: DevArgs) -> anyhow::Result<()> {
    anyhow::ensure!(
        rustix::process::geteuid().is_root(),
        "swarmd dev must run as root to start containers; use sudo"
    );
    let mut signals = ShutdownSignals::listen()?;
    let started = Instant::now();
    let dirs = ClusterDirs::acquire(&args.name)?;
    dirs.clean_up().context("cannot clean up after an earlier dev cluster")?;
    let network = DevNetwork::create(&args.name, args.nodes).context("cannot create the nodes' networks")?;
    let mut cluster = DevCluster { dirs, network, nodes: NodeProcesses::default() };
    let outcome = tokio::select! {
        outcome = cluster.start_and_serve(&args, started) => outcome,
        () = signals.recv() => Ok(()),
    };
    cluster.tear_down().await.and(outcome)
}

struct DevCluster {
    dirs: ClusterDirs,
    network: DevNetwork,
    nodes: NodeProcesses,
}

impl DevCluster {
    async fn start_and_serve(&mut self, args: &DevArgs, started: Instant) -> anyhow::Result<()> {
        for number in 1..=args.nodes {
            self.nodes.start(number, &self.network, &self.dirs)?;
        }
        self.nodes.form_cluster(&self.network, &self.dirs).await?;
        let mut proxy =
            PortProxy::new(&self.network).context("cannot set up forwarding of published ports")?;
        context::write(&args.name, &self.dirs.socket(1))?;
        println!(
            "cluster {:?} of {} nodes is ready in {:.1} s; try: swarmctl --context {} node ls",
            args.name,
            args.nodes,
            started.elapsed().as_secs_f64(),
            args.name,
        );
        let manager = self.dirs.socket(1);
        tokio::select! {
            () = ports::sync_ports(&manager, &self.network, &mut proxy) => Ok(()),
            outcome = self.nodes.watch() => outcome,
        }
    }

    /// Removes the cluster. Every step runs even if an earlier step fails, and the first error is returned.
    async fn tear_down(mut self) -> anyhow::Result<()> {
        let stopped = self.nodes.stop(STOP_TIMEOUT).await;
        let context_removed = context::remove(self.dirs.name(), &self.dirs.socket(1));
        let cleaned = self.dirs.clean_up();
        let destroyed = self.network.destroy().context("cannot remove the nodes' networks");
        let released = self.dirs.release();
        stopped.and(context_removed).and(cleaned).and(destroyed).and(released)
    }
}

struct ShutdownSignals([tokio::signal::unix::Signal; 4]);

impl ShutdownSignals {
    fn listen() -> anyhow::Result<Self> {
        let kinds =
            [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup(), SignalKind::quit()];
        let [a, b, c, d] = kinds.map(signal);
        Ok(Self([a?, b?, c?, d?]))
    }

    async fn recv(&mut self) {
        let [a, b, c, d] = &mut self.0;
        tokio::select! { _ = a.recv() => {}, _ = b.recv() => {}, _ = c.recv() => {}, _ = d.recv() => {} }
    }
}
