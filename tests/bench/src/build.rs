//! Measures the time from saving a one-line change of an interpreted service until three nodes serve the new version.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use swarm_test_support::{BoundedChild, BoundedReader};
use swarm_tests::docker_engine::DockerEngine;
use swarm_tests::e2e::{Cluster, busybox_image, output, try_get};
use swarm_tests::programs::{BUSYBOX, DOCKER, Program};

use super::Report;
use super::process::{load_average, settle};
use super::statistics::Timings;

const NODES: u16 = 3;
const PORT: u16 = 8080;
const BASE_IMAGE: &str = "bench/busybox:1";
/// The number of source files. They are spread over 100 directories, and have about 10 KB each.
const FILES: usize = 2_000;
const FILE_BYTES: usize = 10_000;
/// The consecutive responses from the new version that each node must give, since a connection may reach any replica.
const REQUIRED_RESPONSES: usize = 10;
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Builds of each kind
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    builds: u32,
    /// Also run the same builds with BuildKit on a private Docker Engine
    #[arg(long)]
    docker: bool,
}

impl Options {
    pub fn programs(&self) -> Vec<Program> {
        if self.docker { [&DOCKER[..], &[BUSYBOX]].concat() } else { vec![BUSYBOX] }
    }
}

/// Runs the benchmark.
///
/// # Errors
///
/// A build fails, or the new version does not respond.
///
/// # Panics
///
/// The cluster does not start, or a host has leaked resources afterwards.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let cluster = Cluster::start(NODES);
    let archive = cluster.load(&busybox_image(BASE_IMAGE));
    let source = cluster.directory().join("source");
    write_source(&source)?;
    let path = source.to_str().context("a path in UTF-8")?;
    let docker = options.docker.then(|| DockerEngine::start(&cluster)).transpose()?;
    docker.iter().try_for_each(|it| it.load(&archive))?;
    // Both tools build the same versions in turns, and are timed until they exit.
    let build_both = || {
        let ours = time_build(cluster.ctl_command(1, ""), path)?;
        anyhow::Ok((ours, docker.as_ref().map(|it| time_build(it.client(), path)).transpose()?))
    };
    let (first, _) = build_both()?;
    cluster.ctl_ok(&format!("service create --name web --replicas {NODES} -p {PORT}:80 web"));
    // Very recently written files are uploaded again by the next build, so this waits and builds once more.
    std::thread::sleep(Duration::from_secs(2));
    build_both()?;
    let [mut unchanged, mut built, mut docker_unchanged, mut docker_built] = <[Vec<Duration>; 4]>::default();
    for _ in 0..options.builds {
        let (ours, theirs) = build_both()?;
        unchanged.push(ours);
        docker_unchanged.extend(theirs);
    }
    for number in 0..options.builds {
        fs::write(source.join("index.html"), format!("build {number}"))?;
        let (ours, theirs) = build_both()?;
        built.push(ours);
        docker_built.extend(theirs);
    }
    drop(docker);
    let served = (0..options.builds).map(|number| time_deployment(&cluster, &source, number));
    let served = served.collect::<anyhow::Result<_>>()?;
    cluster.finish();
    let mut report = Report::new(&["BUILD", "FIGURE", "OF"]);
    let of = format!("{FILES} files, {} MB, load average {}", FILES * FILE_BYTES / 1_000_000, load_average());
    report.row("the first build", format!("{:.2} s", first.as_secs_f64()), of);
    for (label, key, times) in [
        ("nothing changed, median", "unchanged_s", unchanged),
        ("one line changed, until it is built", "built_s", built),
        ("one line changed, until all answer so", "served_s", served),
        ("Docker: nothing changed", "docker_unchanged_s", docker_unchanged),
        ("Docker: one line changed, until it is built", "docker_built_s", docker_built),
    ] {
        let Some(times) = Timings::new(times) else { continue };
        report.row(label, format!("{:.2} s", times.median_s()), format!("{} builds", times.count()));
        report.metric(key, times.median_s());
    }
    Ok(report)
}

fn time_build(mut tool: Command, source: &str) -> anyhow::Result<Duration> {
    settle();
    let started = Instant::now();
    output(tool.args(["image", "build", "-q", "-t", "web", source]).env("DOCKER_BUILDKIT", "1"))?;
    Ok(started.elapsed())
}

fn time_deployment(cluster: &Cluster, source: &Path, number: u32) -> anyhow::Result<Duration> {
    let (version, started) = (format!("version {number}"), Instant::now());
    fs::write(source.join("index.html"), &version)?;
    let mut build =
        cluster.ctl_command(1, "image build -q --deploy web").arg(source).stdout(Stdio::piped()).spawn()?;
    // Polling would slow the build down, so it starts once the image's ID is printed.
    BufReader::new(BoundedReader::new(build.stdout.as_mut().context("piped")?))
        .read_line(&mut String::new())?;
    wait_for_version(cluster, &version)?;
    let took = started.elapsed();
    ensure!(build.wait_bounded()?.success(), "the update failed");
    Ok(took)
}

fn write_source(source: &Path) -> anyhow::Result<()> {
    for number in 0..FILES {
        let directory = source.join(format!("module-{}", number % 100));
        fs::create_dir_all(&directory)?;
        // Source code compresses to about a third of its size.
        let line = format!("{:x} let value_{number} = compute(value, other);\n", number * 7_919);
        fs::write(directory.join(format!("{number}.js")), line.repeat(FILE_BYTES / line.len()))?;
    }
    fs::write(source.join("index.html"), "first")?;
    let dockerfile = format!(
        "FROM {BASE_IMAGE}\nCOPY . /srv\nCMD [\"/bin/busybox\", \"httpd\", \"-f\", \"-p\", \"80\", \"-h\", \"/srv\"]\n"
    );
    Ok(fs::write(source.join("Dockerfile"), dockerfile)?)
}

/// Waits until every replica serves `version`.
fn wait_for_version(cluster: &Cluster, version: &str) -> anyhow::Result<()> {
    let deadline = Instant::now() + ROLLOUT_TIMEOUT;
    for number in 1..=NODES {
        let mut matches = 0;
        while matches < REQUIRED_RESPONSES {
            ensure!(Instant::now() < deadline, "{version} does not answer on node {number}");
            let response = try_get(cluster.endpoint(number, PORT));
            matches = if response.is_ok_and(|body| body == version) { matches + 1 } else { 0 };
        }
    }
    Ok(())
}
