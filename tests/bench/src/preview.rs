//! Measures how soon a preview of five services serves HTTPS, and checks that sleeping and expired previews cost nothing.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use swarm_tests::e2e::{Cluster, RouteClient, container_directories};

use super::Report;
use super::process::load_average;
use super::statistics::Timings;

const COMPOSE: &str = "
name: shop
services:
  web:
    build: {dockerfile_inline: \"FROM demo:1\\nCOPY compose.yaml /\"}
    depends_on: [api]
    x-swarm: {routes: ['shop.test:80']}
  api:
    build: {dockerfile_inline: \"FROM demo:1\\nCOPY compose.yaml /api\"}
    depends_on: [db, cache]
    secrets: [password]
  worker: {image: 'busybox:1', stop_signal: KILL, command: [sh, -c, 'echo started; sleep 100000']}
  cache: {image: 'busybox:1', stop_signal: KILL}
  db: {image: 'busybox:1', stop_signal: KILL, volumes: ['data:/data']}
volumes:
  data:
secrets:
  password: {file: compose.yaml}
";
const SERVE_TIMEOUT: Duration = Duration::from_secs(60);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(180);

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Previews that sleep at the same time
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=500))]
    previews: u32,
}

/// Fails if a sleeping preview runs a process, or if an expired preview leaves anything behind.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let cluster = Cluster::start(1).with_busybox().with_demo();
    fs::create_dir_all(cluster.path("app"))?;
    let file = cluster.write("app/compose.yaml", COMPOSE);
    // The original stack warms the build cache.
    cluster.ctl_ok(&["up", "-f", &file]);
    let (objects, processes) = (inventory(&cluster), cluster.processes(1).len());
    let up =
        |number: u32, flags: &str| format!("up -f '{file}' --preview pr-{number} --sleep-after 3s {flags}");
    let mut times = Vec::new();
    for number in 0..options.previews {
        let mut client = RouteClient::https(&cluster, 1, &format!("pr-{number}.shop.test"));
        let started = Instant::now();
        cluster.ctl_ok(&up(number, ""));
        while !client.get("/").is_ok_and(|response| response.status == 200) {
            ensure!(started.elapsed() < SERVE_TIMEOUT, "preview pr-{number} does not serve");
            std::thread::sleep(Duration::from_millis(5));
        }
        times.push(started.elapsed());
    }
    let times = Timings::new(times).context("no preview")?;
    await_none("sleeping previews still run", || {
        let running = cluster.processes(1);
        if running.len() > processes { running.iter().map(i32::to_string).collect() } else { Vec::new() }
    })?;
    for number in 0..options.previews {
        // The preview may expire before the command has finished.
        cluster.ctl(&up(number, "--ttl 1s --detach"));
    }
    await_none("expired previews left", || {
        inventory(&cluster).into_iter().filter(|it| !objects.contains(it)).collect()
    })?;
    let logs = cluster.ctl("stack logs shop-pr-0");
    ensure!(logs.stdout.is_empty(), "an expired preview still has logs: {}", logs.stdout);
    cluster.ctl_ok("stack rm --volumes shop");
    cluster.finish();

    let mut report = Report::new(&["PREVIEW", "FIGURE", "OF"]);
    let details = format!("{} previews of five services, load average {}", times.count(), load_average());
    report.row("until HTTPS is served, median", format!("{:.2} s", times.median_s()), details);
    report.row("until HTTPS is served, longest", format!("{:.2} s", times.longest_s()), String::new());
    report.row("processes while asleep", "0".to_owned(), format!("{} previews", options.previews));
    report.row("objects, images and volumes after expiry", "0".to_owned(), String::new());
    report.metric("serve_s", times.median_s());
    report.metric("serve_longest_s", times.longest_s());
    report.metric("sleeping_previews", options.previews);
    Ok(report)
}

/// Returns the cluster's objects, and the node's directories of containers and volumes.
fn inventory(cluster: &Cluster) -> Vec<String> {
    let lists =
        ["stack", "service", "network", "volume", "secret", "config"].map(|kind| format!("{kind} ls -q"));
    let commands = lists.iter().map(String::as_str).chain(["image ls --format {{.Repository}}:{{.Tag}}"]);
    let listed: String = commands.map(|command| cluster.ctl_ok(command)).collect();
    let volumes = fs::read_dir(cluster.data(1).join("volumes")).into_iter().flatten().flatten();
    let volumes = volumes.map(|entry| entry.path().display().to_string());
    listed.lines().map(str::to_owned).chain(volumes).chain(container_directories(&cluster.data(1))).collect()
}

fn await_none(failure: &str, mut find: impl FnMut() -> Vec<String>) -> anyhow::Result<()> {
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    loop {
        match find() {
            found if found.is_empty() => return Ok(()),
            found if Instant::now() >= deadline => bail!("{failure}: {}", found.join(", ")),
            _ => std::thread::sleep(Duration::from_millis(250)),
        }
    }
}
