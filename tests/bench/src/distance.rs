//! Measures commands and transfers from a laptop that is far from the cluster.

use std::time::{Duration, Instant};

use rand::RngExt;
use swarm_tests::docker_engine::DockerEngine;
use swarm_tests::e2e::{Cluster, FarLaptop, append, busybox_image};
use swarm_tests::programs::{BUSYBOX, COMPOSE, DOCKER, Program};

use super::Report;
use super::process::load_average;
use super::statistics::{median, rounded};

const ROUND_TRIP: Duration = Duration::from_millis(100);
const PROJECT_SIZES: [u32; 2] = [5, 50];

#[derive(Debug, clap::Args)]
pub struct Options {
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// The size of each transfer
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u32).range(1..=1_024))]
    mib: u32,
}

pub fn programs() -> Vec<Program> {
    [&DOCKER[..], &[COMPOSE, BUSYBOX, Program::debian("/usr/sbin/sshd", "openssh-server")]].concat()
}

struct Run<'a> {
    cluster: &'a Cluster,
    laptop: FarLaptop,
    options: &'a Options,
    report: Report,
    /// The value of the variable that the first service of the project uses.
    version: u32,
}

pub fn run(options: &Options) -> anyhow::Result<Report> {
    let cluster = Cluster::start(1);
    let docker = DockerEngine::start(&cluster)?;
    docker.load(&cluster.load(&busybox_image("app:1")))?;
    let mut laptop = FarLaptop::connect(&cluster);
    laptop.add_ssh(&cluster, &docker.socket());
    let mut run = Run {
        cluster: &cluster,
        laptop,
        options,
        report: Report::new(&["AT 100 MS", "FIGURE", "OF"]),
        version: 0,
    };
    run.count_round_trips()?;
    run.compare_with_compose()?;
    run.compare_transfers()?;
    let Run { report, laptop, .. } = run;
    drop((laptop, docker));
    cluster.ctl_ok("stack rm app");
    Ok(report)
}

impl Run<'_> {
    fn deploy(&mut self, services: u32) -> anyhow::Result<()> {
        let service = |number| {
            let value = if number == 0 { "$VERSION" } else { "fixed" };
            format!(
                "  s{number}: {{image: 'app:1', stop_signal: SIGKILL, restart: always, environment: [V={value}]}}\n"
            )
        };
        let text = format!("name: app\nservices:\n{}", (0..services).map(service).collect::<String>());
        std::fs::write(self.laptop.home().join("compose.yaml"), text)?;
        self.time("swarmctl up", false, Duration::ZERO);
        Ok(())
    }

    /// Times a script. Afterwards it waits for the monitor period, so that no deployment supersedes another.
    fn time(&mut self, script: &str, changes_project: bool, round_trip: Duration) -> Duration {
        self.version += u32::from(changes_project);
        self.laptop.set_round_trip(round_trip);
        let started = Instant::now();
        self.laptop.ok(&format!("export VERSION={}; {script}", self.version));
        let time = started.elapsed();
        self.cluster.wait_stdout("stack ls --format {{.State}}", |state| state == "done\n");
        time
    }

    fn count_round_trips(&mut self) -> anyhow::Result<()> {
        let commands = [
            ("status", "status", false),
            ("ps", "compose ps", false),
            ("up_unchanged", "up", false),
            ("up_changed", "up", true),
        ];
        let mut worst = [0.0_f64; 4];
        for size in PROJECT_SIZES {
            self.deploy(size)?;
            for ((key, command, changes), worst) in commands.into_iter().zip(&mut worst) {
                let added = (0..self.options.rounds).map(|_| {
                    let [near, far] = [Duration::ZERO, ROUND_TRIP]
                        .map(|it| self.time(&format!("swarmctl {command}"), changes, it));
                    far.saturating_sub(near).div_duration_f64(ROUND_TRIP)
                });
                let count = rounded(median(added.collect()));
                let details = format!("median of {}, load average {}", self.options.rounds, load_average());
                self.report.row(
                    &format!("{key}, {size} services"),
                    format!("{count:.1} round trips"),
                    details,
                );
                *worst = worst.max(count);
            }
        }
        commands
            .iter()
            .zip(worst)
            .for_each(|((key, ..), count)| self.report.metric(format!("{key}_round_trips"), count));
        Ok(())
    }

    fn compare_with_compose(&mut self) -> anyhow::Result<()> {
        self.deploy(PROJECT_SIZES[0])?;
        let compose = format!("DOCKER_HOST=ssh://root@server '{}' up --detach", COMPOSE.path()?.display());
        self.time(&compose, false, Duration::ZERO);
        let (ours, theirs): (Vec<_>, Vec<_>) = (0..self.options.rounds)
            .map(|_| {
                (
                    self.time("swarmctl --context ssh up", true, ROUND_TRIP),
                    self.time(&compose, false, ROUND_TRIP),
                )
            })
            .unzip();
        for (part, script, changes, round_trip) in [
            ("an SSH login alone", "ssh server true", false, ROUND_TRIP),
            ("up_changed without delay", "swarmctl up", true, Duration::ZERO),
        ] {
            let time = self.time(script, changes, round_trip);
            self.report.row(part, format!("{time:.2?}"), "one run, as a part of the next row".to_owned());
        }
        self.report.compare_with_docker("up_changed over SSH", "ssh_up", &ours, &theirs)
    }

    /// Each transfer has new random data, so that no cache or compression helps.
    fn compare_transfers(&mut self) -> anyhow::Result<()> {
        let mut transfer = |script: &str| -> anyhow::Result<Duration> {
            let (mut data, mut layer) =
                (vec![0_u8; (self.options.mib as usize) << 20], tar::Builder::new(Vec::new()));
            rand::rng().fill(&mut data[..]);
            append(&mut layer, "data", &data, 0o644);
            swarm_tests::e2e::Archive { layers: vec![layer.into_inner()?], ..busybox_image("data:1") }
                .write(self.laptop.home());
            Ok(self.time(script, false, ROUND_TRIP))
        };
        let pipe = transfer("ssh server 'cat >copy' <data-1.tar")?;
        let mut results = Vec::new();
        for (key, command) in
            [("cp", "cp data-1.tar app_s1:/data"), ("image_load", "image load -i data-1.tar")]
        {
            for (transport, context) in [("tls", "prod"), ("ssh", "ssh")] {
                results.push((
                    format!("{key}_{transport}"),
                    transfer(&format!("swarmctl --context {context} {command}"))?,
                ));
            }
        }
        for (key, time) in results {
            let ratio = rounded(pipe.div_duration_f64(time));
            let details = format!("{} MiB in {time:.1?}; the pipe takes {pipe:.1?}", self.options.mib);
            self.report.row(&key, format!("{ratio:.2} of the rate of an ssh pipe"), details);
            self.report.metric(format!("{key}_rate_ratio"), ratio);
        }
        Ok(())
    }
}
