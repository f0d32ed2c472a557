//! `docker service ls` and `docker ps` against this project's Docker API and against Docker Engine.
//!
//! Both servers have the same services and client. They take turns, so that load on the machine affects both.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use swarm_tests::docker_engine::{DockerEngine, connect};
use swarm_tests::e2e::{Cluster, busybox_image, eventually, output};

use super::Report;
use super::process::load_average;
use super::statistics::{Timings, rounded};

const IMAGE: &str = "bench/busybox:1";
const REPLICAS: usize = 10;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Number of services, each with ten tasks
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..=50))]
    services: u16,
    /// How often each command is timed
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..=1_000))]
    rounds: u16,
}

/// Runs the benchmark.
///
/// # Errors
///
/// A list is incomplete.
///
/// # Panics
///
/// A server or its tasks do not start.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let services = usize::from(options.services);
    let cluster = Cluster::start(1);
    let engine = DockerEngine::start_swarm(&cluster)?;
    let sockets = [cluster.socket(1).with_extension("docker.sock"), engine.socket()];
    let archive = busybox_image(IMAGE).write(cluster.directory());
    for socket in &sockets {
        deploy(socket, &archive, services)?;
    }

    let mut report = Report::new(&["DOCKER API", "FIGURE", "OF"]);
    let tasks = services * REPLICAS;
    for (command, rows) in [("service ls", services), ("ps", tasks)] {
        let mut samples = [Vec::new(), Vec::new()];
        for _ in 0..options.rounds {
            for (socket, times) in sockets.iter().zip(&mut samples) {
                times.push(time_list(socket, command, rows)?);
            }
        }
        let [ours, theirs] = samples.map(|times| Timings::new(times).map(|times| times.median_ms()));
        let (ours, theirs) = ours.zip(theirs).context("no round")?;
        let (ratio, key) = (rounded(ours / theirs), command.replace(' ', "_"));
        report.row(
            &format!("docker {command}"),
            format!("{ours:.1} ms, Docker {theirs:.1} ms, ratio {ratio:.2}"),
            format!("{tasks} tasks, median of {}, load average {}", options.rounds, load_average()),
        );
        report.metric(format!("{key}_ms"), ours);
        report.metric(format!("docker_{key}_ms"), theirs);
        report.metric(format!("{key}_ratio"), ratio);
    }
    drop(engine);
    cluster.finish();
    Ok(report)
}

fn docker(socket: &Path, arguments: &str) -> Command {
    let mut command = connect(Command::new("docker"), socket);
    command.args(arguments.split(' '));
    command
}

fn deploy(socket: &Path, archive: &Path, services: usize) -> anyhow::Result<()> {
    output(docker(socket, "load -i").arg(archive))?;
    for number in 1..=services {
        let options = format!("--detach --no-resolve-image --stop-signal KILL --replicas {REPLICAS}");
        output(&mut docker(socket, &format!("service create {options} --name s{number} {IMAGE} sleep 1d")))?;
        eventually("the tasks run", || {
            time_list(socket, "ps", number * REPLICAS).map_err(|it| it.to_string())
        });
    }
    Ok(())
}

fn time_list(socket: &Path, command: &str, rows: usize) -> anyhow::Result<Duration> {
    let started = Instant::now();
    let table = output(&mut docker(socket, command))?;
    let took = started.elapsed();
    ensure!(table.lines().count() == rows + 1, "docker {command} should list {rows} rows:\n{table}");
    Ok(took)
}
