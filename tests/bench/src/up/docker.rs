//! Compares `swarmctl up` with `docker compose up`: a fresh deployment of five services, then one changed variable.
//!
//! Both tools get the same file and image. They alternate, so that changes in machine load affect both.
//! Compose also runs with `--detach`, because `--wait` first polls the containers 500 ms after they have started.
//! `--settle 0` is our counterpart, which does not wait for an immediate exit either.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::ensure;
use swarm_tests::docker_engine::DockerEngine;
use swarm_tests::e2e::{Cluster, busybox_image, eventually, output};

use crate::Report;
use crate::process::settle;

const IMAGE: &str = "bench/busybox:1";
const PROJECT: &str = "swarm-bench-up";

/// The times of one tool: for a fresh deployment, and for one changed variable.
type Samples = [Vec<Duration>; 2];

pub(super) fn run(rounds: u32) -> anyhow::Result<Report> {
    let cluster = Cluster::start(1);
    let docker = DockerEngine::start(&cluster)?;
    docker.load(&cluster.load(&busybox_image(IMAGE)))?;
    let file = cluster.directory().join("compose.yaml");
    let swarmctl = || cluster.ctl_command(1, "compose");
    // Wait for the managers to finish monitoring the first deployment, which the second would otherwise supersede.
    let until_monitored = || {
        eventually("the stack is done", || match cluster.ctl_ok("stack ls --format {{.State}}") {
            state if state == "done\n" => Ok(()),
            state => Err(state),
        });
    };
    let compose = || docker.compose();
    // The first round of each tool only warms the caches.
    run_round(&swarmctl, "--wait", &until_monitored, &file, &mut Samples::default())?;
    run_round(&compose, "--detach", &|| {}, &file, &mut Samples::default())?;
    let [mut ours, mut waiting, mut unsettled, mut detached] = <[Samples; 4]>::default();
    for _ in 0..rounds {
        run_round(&swarmctl, "--wait", &until_monitored, &file, &mut ours)?;
        run_round(&compose, "--wait", &|| {}, &file, &mut waiting)?;
        run_round(&swarmctl, "--settle=0", &until_monitored, &file, &mut unsettled)?;
        run_round(&compose, "--detach", &|| {}, &file, &mut detached)?;
    }
    drop(docker);
    cluster.finish();
    let mut report = Report::new(&["UP", "FIGURE", "OF"]);
    let kinds = [("five services from nothing", "fresh"), ("one changed variable", "changed")];
    for (index, (label, key)) in kinds.into_iter().enumerate() {
        for (flags, suffix, ours, theirs) in [
            ("against --wait", "", &ours, &waiting),
            ("against --detach", "_detach", &ours, &detached),
            ("--settle 0 against --detach", "_unsettled", &unsettled, &detached),
        ] {
            let (label, key) = (format!("{label}, {flags}"), format!("{key}{suffix}"));
            report.compare_with_docker(&label, &key, &ours[index], &theirs[index])?;
        }
    }
    Ok(report)
}

/// Deploys, updates and removes the project. `after_deploy` runs after each deployment and is not timed.
fn run_round(
    tool: &dyn Fn() -> Command,
    flag: &str,
    after_deploy: &dyn Fn(),
    file: &Path,
    samples: &mut Samples,
) -> anyhow::Result<()> {
    let compose = |arguments: &[&str]| output(tool().arg("-f").arg(file).args(arguments));
    let measured = samples.iter_mut().enumerate().try_for_each(|(version, times)| {
        std::fs::write(file, compose_file(version))?;
        settle();
        let started = Instant::now();
        compose(&["up", flag])?;
        times.push(started.elapsed());
        ensure!(compose(&["ps", "-q"])?.lines().count() == 5, "not all five services run");
        let seen = compose(&["exec", "-T", "api", "sh", "-c", "echo $VERSION"])?;
        ensure!(seen.trim() == version.to_string(), "api runs version {seen:?} instead of {version}");
        after_deploy();
        Ok(())
    });
    let removed = compose(&["down"]);
    measured.and(removed.map(drop))
}

fn compose_file(version: usize) -> String {
    let common = format!("image: '{IMAGE}', command: [sh, -c, 'trap exit TERM; sleep 1d & wait']");
    format!(
        "name: {PROJECT}
services:
  db: {{{common}}}
  cache: {{{common}}}
  api: {{{common}, depends_on: [db, cache], environment: {{VERSION: {version}}}}}
  worker: {{{common}, depends_on: [db]}}
  web: {{{common}, depends_on: [api]}}
"
    )
}
