//! `swarm-bench`: runs the benchmarks, one per subcommand. Exits with 1 if a result is wrong.
//!
//! Each benchmark is a module, and checks its own results.
#![forbid(unsafe_code)]

mod ageing;
mod backup;
mod balance;
mod build;
mod commit;
mod dashboard;
mod distance;
mod docker_api;
mod exec;
mod failover;
mod fleet;
mod grpc_client;
mod idle;
mod ingress;
mod logs;
mod managers;
mod moves;
mod network;
mod node_loss;
mod operator;
mod outliers;
mod overview;
mod peer_distribution;
mod peers;
mod placement;
mod preview;
mod process;
mod ready;
mod rebuild;
mod report;
mod scheduler;
mod secret;
mod shop;
mod start;
mod statistics;
mod store;
mod submit;
mod undo;
mod up;
mod visitors;
mod volume;
mod wake;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use swarm_runtime::allocator::Allocator;
use swarm_tests::programs::{
    self, BUSYBOX, CURL, DEMO, DOCKER, HAPROXY, IP, NGINX, Program, SWARMCTL, SWARMD,
};
use swarm_tests::supervisor::supervise;
use tracing_subscriber::EnvFilter;

use report::Report;

/// Measures parts of the system and checks that what they did is right.
#[derive(Debug, Parser)]
#[command(version)]
struct Arguments {
    /// Print one JSON object with the figures as the last line
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    benchmark: Benchmark,
}

#[derive(Debug, Subcommand)]
enum Benchmark {
    /// Placements per second over 1,000, 10,000 and 100,000 nodes, on one core
    Scheduler(scheduler::Options),
    /// How full a cluster gets before a node runs out of memory, against task counts and the scoring of Kubernetes
    Placement(placement::Options),
    /// Time and memory that real containers take to start; `runc` and `crun` beside it (root)
    Start(start::Options),
    /// Log entries applied per second, and writes acknowledged from disk per second
    Store(store::Options),
    /// Time until all replicas run on many agents without containers, and what it costs the manager
    Fleet(fleet::Options),
    /// Time from an API call to running containers, with real daemons as three hosts (root)
    Submit(submit::Options),
    /// Time without writes after the leader of three real managers is killed under load; lost writes (root)
    Failover(failover::Options),
    /// Writes per second that three real managers commit to their disks, and how long one takes (root)
    Commit(commit::Options),
    /// Time until the tasks of a lost host run elsewhere; nodes that are taken for lost and are not (root)
    NodeLoss(node_loss::Options),
    /// Time until a key appears in a shell inside of a task, and how fast output comes, with three real managers (root)
    Exec(exec::Options),
    /// How long programs stop while the volume that they write to moves to another disk (root)
    Volume(volume::Options),
    /// How long it takes to remove a volume and to undo that (root)
    Undo(undo::Options),
    /// How long a service is away while its volume, or its PostgreSQL database, moves to another node (root)
    Move(moves::Options),
    /// Failed restores of databases that are backed up under write load; how long a backup pauses them (root)
    Backup(backup::Options),
    /// Time and memory of a search of one node's log history, against `zstdgrep`
    Logs(logs::Options),
    /// Time until all tasks have read a secret that was changed, without a restart (root)
    Secret(secret::Options),
    /// Time from a changed line until all replicas on three nodes answer with it (root)
    Build(build::Options),
    /// Time until all nodes that need a new image have it, over slow links; pulls from its registry (root)
    Spread(peer_distribution::Options),
    /// Requests per second through a service's address, against those past it; how long a changed network takes a node (root)
    Network(network::Options),
    /// What it costs a leader to say what is wrong, of a large cluster: once, and while a view stays open
    Overview(overview::Options),
    /// Time until the dashboard's page of a stack with 500 services is usable in Chromium (root)
    Dashboard(dashboard::Options),
    /// Duration of a Prometheus scrape of the leader, by default with 10,000 tasks
    Metrics(fleet::metrics::Options),
    /// `docker service ls` and `docker ps` with 100 tasks, against a private Docker Engine (root)
    DockerApi(docker_api::Options),
    /// Failed requests in updates and random changes of a service; how soon balancers and names follow; how evenly they spread (root)
    Balance(balance::Options),
    /// Memory of a manager and an agent while nothing happens (root)
    Idle(idle::Options),
    /// HTTPS requests per second against nginx, Caddy and Traefik; failed requests during updates and canaries (root)
    Ingress(ingress::Options),
    /// Failed and slow requests when some replicas are bad, against HAProxy and nginx (root)
    Outliers(outliers::Options),
    /// Failed requests and false reports in releases, drains and scale-downs of real applications, against Docker Compose (root)
    Visitors(visitors::Options),
    /// What the manager of a large fleet spends at rest, with a view open, and on changes in many networks
    Steady(fleet::steady::Options),
    /// `up` of many services, new or unchanged, or of five services against Docker Compose (root)
    Up(up::Options),
    /// Round trips of commands, and rates of transfers, from a laptop at 100 ms, against Docker Compose and ssh (root)
    Distance(distance::Options),
    /// Lost writes and downtime while a site moves in from Docker and back, against docker compose restart (root)
    Adopt(visitors::adopt::Options),
    /// Failures and growth during many deployments, job runs and previews on small disks (root)
    Ageing(ageing::Options),
    /// `service create` and `update` of three replicas with `--wait-until ready`, against Docker Swarm (root)
    Ready(ready::Options),
    /// Time until a preview of five services serves HTTPS; what 100 sleeping and expired previews leave behind (root)
    Preview(preview::Options),
    /// Time to the first byte of a sleeping service, against `docker start`; starts and errors in a burst (root)
    Wake(wake::Options),
    /// The example's shop under load: deployments, lost hosts, a move of its database, a power cut; lost orders (root)
    Shop(shop::Options),
    /// The example shop loses all servers and is rebuilt from a bucket: lost orders and time (root)
    Rebuild(rebuild::Options),
    #[command(hide = true)]
    FleetManager(fleet::ServeOptions),
}

impl Benchmark {
    fn programs(&self) -> Vec<Program> {
        let cluster = |others: &[Program]| [&[SWARMD, SWARMCTL], others].concat();
        match self {
            Self::Scheduler(_)
            | Self::Placement(_)
            | Self::Store(_)
            | Self::Overview(_)
            | Self::Metrics(_)
            | Self::Steady(_)
            | Self::Network(_)
            | Self::FleetManager(_) => vec![],
            Self::Start(_) => vec![BUSYBOX],
            Self::Logs(_) => vec![Program::debian("zstdgrep", "zstd")],
            Self::Volume(_) => {
                vec![Program::debian("mkfs.ext4", "e2fsprogs"), Program::debian("losetup", "mount")]
            }
            Self::Fleet(options) => options.programs(),
            Self::Failover(_) => cluster(&[]),
            Self::Commit(_) => cluster(&[IP]),
            Self::Submit(_)
            | Self::NodeLoss(_)
            | Self::Exec(_)
            | Self::Undo(_)
            | Self::Secret(_)
            | Self::Idle(_) => cluster(&[BUSYBOX]),
            Self::Spread(_) => cluster(&[
                BUSYBOX,
                Program::debian("tc", "iproute2"),
                Program::debian("docker-registry", "docker-registry"),
            ]),
            Self::Dashboard(_) => cluster(&[BUSYBOX, IP, Program::debian("chromium", "chromium")]),
            Self::Balance(_) => cluster(&[DEMO, Program::debian("nft", "nftables")]),
            Self::Outliers(_) => cluster(&[DEMO, HAPROXY, NGINX]),
            Self::Visitors(_) => cluster(&visitors::PROGRAMS),
            Self::Preview(_) => cluster(&[DEMO, BUSYBOX]),
            Self::Ageing(_) => cluster(&[BUSYBOX]),
            Self::Shop(_) => cluster(&[CURL]),
            Self::DockerApi(_) | Self::Ready(_) => [cluster(&[BUSYBOX]), DOCKER.into()].concat(),
            Self::Wake(_) => [cluster(&[DEMO]), DOCKER.into()].concat(),
            Self::Move(options) => cluster(&options.programs()),
            Self::Backup(options) => cluster(&options.programs()),
            Self::Build(options) => cluster(&options.programs()),
            Self::Ingress(options) => cluster(&options.programs()),
            Self::Adopt(_) => cluster(&visitors::adopt::programs()),
            Self::Distance(_) => cluster(&distance::programs()),
            Self::Up(options) => cluster(&options.programs()),
            Self::Rebuild(options) => cluster(&options.programs()),
        }
    }

    /// The peers of benchmarks whose other figures are useful without them.
    fn optional_peers(&self) -> Vec<Program> {
        match self {
            Self::Start(_) => vec![Program::debian("runc", "runc"), Program::debian("crun", "crun")],
            Self::Network(_) => vec![HAPROXY],
            _ => vec![],
        }
    }
}

/// The same allocator as in `swarmd`, because simulated agents run the daemon's code.
#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn main() -> anyhow::Result<ExitCode> {
    if std::env::args_os().nth(1).is_some_and(|first| first == swarm_runtime::shim::SUBCOMMAND) {
        swarm_runtime::shim::main(std::env::args_os().skip(2));
    }
    ALLOCATOR.use_mimalloc();
    let arguments = Arguments::parse();
    supervise(|| run(&arguments))
}

fn run(arguments: &Arguments) -> anyhow::Result<()> {
    programs::require(&arguments.benchmark.programs())?;
    for error in arguments.benchmark.optional_peers().iter().filter_map(|it| it.path().err()) {
        eprintln!("warning: a comparison is left out: {error}");
    }
    // Print the logs of simulated agents if `SWARM_LOG` is set.
    if let Ok(filter) = EnvFilter::try_from_env("SWARM_LOG") {
        tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).init();
    }
    let report = match &arguments.benchmark {
        Benchmark::Scheduler(options) => scheduler::run(options)?,
        Benchmark::Placement(options) => placement::run(options)?,
        Benchmark::Start(options) => start::run(options)?,
        Benchmark::Store(options) => store::run(options)?,
        Benchmark::Fleet(options) => fleet::run(options)?,
        Benchmark::Submit(options) => submit::run(options)?,
        Benchmark::Failover(options) => failover::run(options)?,
        Benchmark::Commit(options) => commit::run(options)?,
        Benchmark::NodeLoss(options) => node_loss::run(options)?,
        Benchmark::Exec(options) => exec::run(options)?,
        Benchmark::Volume(options) => volume::run(options)?,
        Benchmark::Undo(options) => undo::run(options)?,
        Benchmark::Move(options) => moves::run(options)?,
        Benchmark::Backup(options) => backup::run(options)?,
        Benchmark::Logs(options) => logs::run(options)?,
        Benchmark::Secret(options) => secret::run(options)?,
        Benchmark::Build(options) => build::run(options)?,
        Benchmark::Spread(options) => peer_distribution::run(options)?,
        Benchmark::Network(options) => network::run(options)?,
        Benchmark::Overview(options) => overview::run(options)?,
        Benchmark::Dashboard(options) => dashboard::run(options)?,
        Benchmark::Metrics(options) => fleet::metrics::run(options)?,
        Benchmark::DockerApi(options) => docker_api::run(options)?,
        Benchmark::Balance(options) => balance::run(options)?,
        Benchmark::Idle(options) => idle::run(options)?,
        Benchmark::Ingress(options) => ingress::run(options)?,
        Benchmark::Outliers(options) => outliers::run(options)?,
        Benchmark::Visitors(options) => visitors::run(options)?,
        Benchmark::Steady(options) => fleet::steady::run(options)?,
        Benchmark::Ageing(options) => ageing::run(options)?,
        Benchmark::Adopt(options) => visitors::adopt::run(options)?,
        Benchmark::Distance(options) => distance::run(options)?,
        Benchmark::Up(options) => up::run(options)?,
        Benchmark::Preview(options) => preview::run(options)?,
        Benchmark::Ready(options) => ready::run(options)?,
        Benchmark::Wake(options) => wake::run(options)?,
        Benchmark::Rebuild(options) => rebuild::run(options)?,
        Benchmark::Shop(options) => shop::run(options)?,
        Benchmark::FleetManager(options) => return fleet::serve(options),
    };
    report.errors.iter().for_each(|error| eprintln!("error: {error}"));
    println!("{}", report.table);
    if arguments.json {
        println!("{}", serde_json::Value::Object(report.metrics));
    }
    anyhow::ensure!(report.errors.is_empty(), "wrong results: {}", report.errors.len());
    Ok(())
}
