//! Compares `service create` and `service update` with `--wait-until ready` against the same commands on Docker Swarm.
//!
//! Both systems get the same image and flags on one node. They alternate, so that changes in machine load affect both.
//! The Docker CLI watches the running tasks for 5 s before it exits, so its time without that wait is reported too.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use swarm_test_support::{BoundedChild, BoundedReader};
use swarm_tests::docker_engine::DockerEngine;
use swarm_tests::e2e::{Cluster, busybox_image, eventually, output};

use super::Report;
use super::process::settle;

const IMAGE: &str = "bench/busybox:1";
const SERVICE: &str = "swarm-bench-ready";
const REPLICAS: usize = 3;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Number of rounds; the figures are medians
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
}

struct CommandTimes {
    exit: Duration,
    /// The time until the Docker CLI reports that all tasks run, and starts to verify them.
    running: Option<Duration>,
}

/// A CLI under test (`swarmctl` or `docker`), and its measured times.
struct Tool<'a> {
    command: &'a dyn Fn() -> Command,
    /// Extra flags for `service create` and `service update`.
    flags: &'a [&'a str],
    create_times: Vec<CommandTimes>,
    update_times: Vec<CommandTimes>,
}

/// Fails if a command returns before all replicas are replaced and running.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let cluster = Cluster::start(1);
    let engine = DockerEngine::start_swarm(&cluster)?;
    let docker = || engine.client();
    let archive = busybox_image(IMAGE).write(cluster.directory());
    let swarmctl = || cluster.ctl_command(1, "");
    let mut tools =
        [Tool::new(&swarmctl, &["--wait-until", "ready"]), Tool::new(&docker, &["--no-resolve-image"])];
    for tool in &tools {
        output((tool.command)().args(["image", "load", "-i"]).arg(&archive))?;
    }
    for _ in 0..options.rounds {
        tools.iter_mut().try_for_each(Tool::run_round)?;
    }
    let [ours, docker] = tools.map(|tool| [tool.create_times, tool.update_times]);
    drop(engine);
    cluster.finish();

    let mut report = Report::new(&["READY", "FIGURE", "OF"]);
    for (verb, (ours, docker)) in ["create", "update"].into_iter().zip(ours.into_iter().zip(docker)) {
        let running: Option<Vec<_>> = docker.iter().map(|it| it.running).collect();
        let running = running.context("the Docker CLI did not report when its tasks ran")?;
        let [ours, docker] = [ours, docker].map(|times| times.iter().map(|it| it.exit).collect::<Vec<_>>());
        report.compare_with_docker(&format!("{verb} {REPLICAS} replicas"), verb, &ours, &docker)?;
        let label = format!("{verb}, until Docker's tasks run");
        report.compare_with_docker(&label, &format!("{verb}_running"), &ours, &running)?;
    }
    Ok(report)
}

impl<'a> Tool<'a> {
    fn new(command: &'a dyn Fn() -> Command, flags: &'a [&'a str]) -> Self {
        Self { command, flags, create_times: Vec::new(), update_times: Vec::new() }
    }

    /// Creates, updates and removes the service.
    fn run_round(&mut self) -> anyhow::Result<()> {
        let replicas = format!("--replicas={REPLICAS}");
        let create = ["--name", SERVICE, &replicas, IMAGE, "sh", "-c", "trap exit TERM; sleep 1d & wait"];
        self.create_times.push(self.timed("create", &create)?);
        let updated = self.update();
        let removed = self.service(&["rm", SERVICE]);
        self.update_times.push(updated?);
        removed.map(drop)
    }

    fn update(&self) -> anyhow::Result<CommandTimes> {
        let old = self.running_tasks()?;
        let took = self.timed("update", &["--env-add", "VERSION=2", SERVICE])?;
        let new = self.running_tasks()?;
        ensure!(
            new.iter().all(|task| !old.contains(task)),
            "the update returned before it replaced all tasks"
        );
        eventually("the update completes", || {
            match self.service(&["inspect", "--format", "{{.UpdateStatus.State}}", SERVICE]) {
                Ok(state) if state.trim() == "completed" => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        Ok(took)
    }

    /// The IDs of the running tasks. Fails unless all replicas run.
    fn running_tasks(&self) -> anyhow::Result<Vec<String>> {
        let tasks = self.service(&["ps", "--format", "{{.ID}} {{.CurrentState}}", SERVICE])?;
        let running = tasks.lines().filter_map(|line| line.split_once(" Running"));
        let ids: Vec<String> = running.map(|(id, _)| id.to_owned()).collect();
        ensure!(ids.len() == REPLICAS, "the command returned while the tasks were:\n{tasks}");
        Ok(ids)
    }

    fn timed(&self, verb: &str, arguments: &[&str]) -> anyhow::Result<CommandTimes> {
        let mut command = (self.command)();
        command.args(["service", verb]).args(self.flags).args(arguments);
        settle();
        let (started, mut running) = (Instant::now(), None);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        for line in BufReader::new(BoundedReader::new(child.stdout.take().context("piped")?)).lines() {
            if line?.starts_with("verify:") {
                running.get_or_insert_with(|| started.elapsed());
            }
        }
        let output = child.output_bounded()?;
        ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(CommandTimes { exit: started.elapsed(), running })
    }

    fn service(&self, arguments: &[&str]) -> anyhow::Result<String> {
        output((self.command)().arg("service").args(arguments))
    }
}
