//! Benchmarks the HTTP proxy, with a new cluster for each part: throughput against other proxies, idle memory, and
//! failed requests during changes. Those failures are only counted, but an error in a throughput run is fatal.

mod canary;
mod memory;

mod throughput;
mod updates;
mod wrk;

use swarm_tests::e2e::{Cluster, RouteClient, demo_image};
use swarm_tests::programs::{CADDY, CURL, DEMO, NGINX, Program, TRAEFIK, WRK};

use super::Report;

const IMAGE: &str = "demo:1";

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Parts to run, separated by commas
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "peers,rules,routes,memory,updates,canary"
    )]
    parts: Vec<Part>,
    /// Throughput measurements of each proxy and each route count
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..=25))]
    rounds: u16,
    /// Duration of one throughput measurement, in seconds
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=30))]
    seconds: u16,
    /// Number of rolling updates, and of good canary versions
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=200))]
    updates: u16,
}

impl Options {
    pub fn programs(&self) -> Vec<Program> {
        let of_part = |part: &Part| match part {
            Part::Peers => vec![WRK, NGINX, CADDY, TRAEFIK],
            Part::Rules | Part::Routes => vec![WRK],
            Part::Updates => vec![CURL],
            Part::Memory | Part::Canary => vec![],
        };
        self.parts.iter().flat_map(of_part).chain([DEMO]).collect()
    }
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Part {
    /// HTTPS requests per second against nginx, Caddy and Traefik
    Peers,
    /// HTTPS requests per second with basic authentication, an allow list and headers, against a plain route
    Rules,
    /// HTTPS requests per second with 1,000 routes against 10
    Routes,
    /// Memory of the idle proxy, and proxy processes without routes
    Memory,
    /// Failed requests during rolling updates, a certificate renewal and a daemon upgrade
    Updates,
    /// Rollback of a failing version, and promotion of good versions
    Canary,
}

/// Runs the benchmark.
///
/// # Errors
///
/// A request fails during a throughput measurement.
///
/// # Panics
///
/// A cluster does not start, a `swarmctl` command fails, or a change times out.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let mut report = Report::new(&["INGRESS", "FIGURE", "OF"]);
    for part in &options.parts {
        match part {
            Part::Peers => throughput::against_peers(options, &mut report)?,
            Part::Rules => throughput::with_rules(options, &mut report)?,
            Part::Routes => throughput::with_many_routes(options, &mut report)?,
            Part::Memory => memory::measure(&mut report)?,
            Part::Updates => updates::measure(options.updates, &mut report)?,
            Part::Canary => canary::measure(options.updates, &mut report)?,
        }
    }
    Ok(report)
}

/// Returns an HTTPS client once the node serves the host.
fn ready_client(cluster: &Cluster, node: u16, host: &str) -> RouteClient {
    let mut client = RouteClient::https(cluster, node, host);
    client.wait("/");
    client
}

fn start_cluster(nodes: u16) -> Cluster {
    let cluster = Cluster::start(nodes);
    cluster.load(&demo_image(IMAGE, "0"));
    cluster
}
