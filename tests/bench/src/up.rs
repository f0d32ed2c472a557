//! Measures `swarmctl up` of an application with many services.

mod docker;
mod sizes;

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use swarm_tests::e2e::{Cluster, busybox_image};
use swarm_tests::programs::{BUSYBOX, COMPOSE, DOCKER, Program};

use super::Report;
use super::process::load_average;
use super::statistics::{Timings, rounded};

#[derive(Debug, clap::Args)]
pub struct Options {
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=500))]
    services: u32,
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    rounds: u32,
    /// Compare five services with Docker Compose on a private engine instead. DOCKER_COMPOSE names the Compose program
    #[arg(long, conflicts_with = "services")]
    docker: bool,
    /// Measure only first deployments, of these numbers of services, e.g. 50,500
    #[arg(long, value_delimiter = ',', conflicts_with_all = ["services", "docker"], value_parser = clap::value_parser!(u32).range(1..=500))]
    sizes: Vec<u32>,
}

impl Options {
    pub fn programs(&self) -> Vec<Program> {
        if self.docker { [&DOCKER[..], &[COMPOSE, BUSYBOX]].concat() } else { vec![BUSYBOX] }
    }
}

/// Fails if any task changes, or if a command fails in the comparison with Docker.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    if options.docker {
        return docker::run(options.rounds);
    }
    if !options.sizes.is_empty() {
        return sizes::run(&options.sizes, options.rounds);
    }
    let application = Application::prepare(options.services);
    let first = application.up();
    let before = application.tasks();
    let times = Timings::new((0..options.rounds).map(|_| application.up()).collect()).context("no round")?;
    ensure!(application.tasks() == before, "tasks were touched");
    application.remove();
    let mut report = Report::new(&["UP", "FIGURE", "OF"]);
    let details = format!("{} services, load average {}", options.services, load_average());
    report.row("from nothing", format!("{:.1} s", first.as_secs_f64()), details);
    let details = format!("{} times", times.count());
    report.row("nothing changed, median", format!("{:.0} ms", times.median_ms()), details);
    report.metric("first_s", rounded(first.as_secs_f64()));
    report.metric("unchanged_ms", times.median_ms());
    Ok(report)
}

/// A Compose file, and a new cluster of three nodes for it.
struct Application {
    cluster: Cluster,
    file: String,
}

impl Application {
    fn prepare(services: u32) -> Self {
        let cluster = Cluster::start(3);
        cluster.load(&busybox_image("app:1"));
        let service = |number| {
            format!("  s{number}: {{image: 'app:1', stop_signal: SIGKILL, environment: {{N: {number}}}}}\n")
        };
        let file = cluster.write(
            "compose.yaml",
            format!("name: many\nservices:\n{}", (0..services).map(service).collect::<String>()),
        );
        Self { cluster, file }
    }

    fn up(&self) -> Duration {
        let started = Instant::now();
        self.cluster.ctl_ok(&["up", "-f", &self.file]);
        started.elapsed()
    }

    fn tasks(&self) -> String {
        self.cluster.ctl_ok("stack ps many --format '{{.ID}} {{.State}}'")
    }

    fn remove(self) {
        self.cluster.ctl_ok("stack rm many");
        self.cluster.finish();
    }
}
