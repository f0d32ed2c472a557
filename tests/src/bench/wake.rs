//! Measures the first response of a sleeping service against `docker start`, and a burst that wakes the service.
//!
//! Both run the same image. They take turns, so that load on the machine affects both.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};

use super::Report;
use super::docker_engine::DockerEngine;
use super::process::{anonymous_bytes, in_netns, load_average, output, raise_open_file_limit};
use super::statistics::{Timings, milliseconds, rounded};
use crate::e2e::{Cluster, RouteClient, demo_image, poll_until, request_burst};

const IMAGE: &str = "bench/demo:1";
const CONTAINER: &str = "swarm-bench-wake";
const SERVICE: &str = "wake_web";
const HOST: &str = "wake.test";
/// The pause before each measurement, in which the kernel finishes removing the last container's network.
const SETTLE_TIME: Duration = Duration::from_millis(300);
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// An attempt to reach Docker's container is repeated after this time, so that a dropped packet does not cost a second.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(20);
const START_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Number of wakes, and of starts with Docker. The image bench/demo:1 and the container swarm-bench-wake are replaced
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..=1_000))]
    rounds: u16,
    /// Number of simultaneous requests in the burst
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u16).range(1..=2_500))]
    burst: u16,
    /// Number of other stacks that sleep on the node meanwhile
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u16).range(0..=500))]
    idle_stacks: u16,
}

/// Fails if a request fails, if the burst causes more than one start, or if a sleeping stack keeps a process.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    raise_open_file_limit(u64::from(options.burst) + 1_024)?;
    let cluster = Cluster::start(1);
    let docker = DockerContainer::create(cluster.directory(), &cluster.load(&demo_image(IMAGE, "1")))?;
    let mut report = Report::new(&["WAKE", "FIGURE", "OF"]);
    deploy(&cluster, "wake");
    measure_idle_stacks(&cluster, options.idle_stacks, &mut report)?;

    let (mut ours, mut dockers) = (Vec::new(), Vec::new());
    for _ in 0..options.rounds {
        wait_until_asleep(&cluster, SERVICE);
        dockers.push(docker.time_start()?);
        std::thread::sleep(SETTLE_TIME);
        let started = Instant::now();
        let response = RouteClient::http(cluster.address(1), HOST).get("/").map_err(|it| anyhow!(it))?;
        ours.push(started.elapsed());
        ensure!(response.status == 200, "the first request failed: {response:?}");
    }
    let (ours, dockers) = Timings::new(ours).zip(Timings::new(dockers)).context("no round")?;
    let details = format!("{} rounds, load average {}", options.rounds, load_average());
    for (label, key, times) in
        [("sleeping service", "wake", &ours), ("docker start", "docker_start", &dockers)]
    {
        let (median, p99) = (times.median_ms(), times.percentile_ms(99));
        let figure = format!("median {median:.1} ms, 99th percentile {p99:.1} ms");
        report.row(&format!("first byte, {label}"), figure, details.clone());
        report.metric(format!("{key}_median_ms"), median);
        report.metric(format!("{key}_p99_ms"), p99);
    }
    let ratio = rounded(ours.median_ms() / dockers.median_ms());
    report.row("ratio of the medians", format!("{ratio:.2}"), "target: at most 0.2".to_owned());
    report.metric("vs_docker_start", ratio);

    measure_burst(&cluster, options.burst, &mut report);
    drop(docker);
    cluster.finish();
    Ok(report)
}

fn deploy(cluster: &Cluster, stack: &str) {
    let options = format!("{{sleep: 1s, routes: [{{host: {stack}.test, port: 80, tls: off}}]}}");
    let text = format!("services: {{web: {{image: '{IMAGE}', stop_signal: KILL, x-swarm: {options}}}}}");
    cluster.ctl_ok(&["up", "-p", stack, "-f", &cluster.write("compose.yaml", text)]);
}

fn wait_until_asleep(cluster: &Cluster, service: &str) {
    cluster.wait_asleep(service);
    std::thread::sleep(SETTLE_TIME);
}

fn measure_idle_stacks(cluster: &Cluster, count: u16, report: &mut Report) -> anyhow::Result<()> {
    if count == 0 {
        return Ok(());
    }
    wait_until_asleep(cluster, SERVICE);
    let (processes, memory) = (cluster.all_processes(1).len(), anonymous_bytes(cluster.daemon_pid(1))?);
    (0..count).for_each(|number| deploy(cluster, &format!("idle{number}")));
    (0..count).for_each(|number| cluster.wait_asleep(&format!("idle{number}_web")));
    poll_until("sleeping stacks have no process", || cluster.all_processes(1), |it| it.len() <= processes);
    let added_kib = anonymous_bytes(cluster.daemon_pid(1))?.saturating_sub(memory) >> 10;
    let per_stack = added_kib / u64::from(count);
    report.row(
        "memory per sleeping stack",
        format!("{per_stack} KiB"),
        format!("{count} stacks, no process"),
    );
    report.metric("idle_stack_kib", per_stack);
    Ok(())
}

fn measure_burst(cluster: &Cluster, requests: u16, report: &mut Report) {
    wait_until_asleep(cluster, SERVICE);
    let before = cluster.tasks(SERVICE);
    let started = Instant::now();
    let failures = request_burst(cluster.address(1), HOST, requests.into());
    let took = milliseconds(started.elapsed());
    let starts =
        cluster.tasks(SERVICE).iter().filter(|task| before.iter().all(|it| it.id != task.id)).count();
    let figure = format!("starts: {starts}, errors: {}", failures.len());
    report.row("burst", figure, format!("{requests} requests in {took:.0} ms"));
    report.metric("burst_requests", requests);
    report.metric("burst_starts", starts);
    report.metric("burst_errors", failures.len());
    report.metric("burst_ms", took);
    report.errors.extend((starts != 1).then(|| format!("the burst caused {starts} starts")));
    report.errors.extend(failures.first().map(|it| format!("{} requests failed, e.g. {it}", failures.len())));
}

/// A stopped container with a published port, at the engine that `docker` reaches or else at a private one.
struct DockerContainer {
    engine: Option<DockerEngine>,
    netns: OwnedFd,
    address: SocketAddr,
}

impl DockerContainer {
    fn create(directory: &Path, archive: &Path) -> anyhow::Result<Self> {
        let has_engine = output(Command::new("docker").arg("version")).is_ok();
        let engine = (!has_engine).then(|| DockerEngine::start(&directory.join("docker"))).transpose()?;
        let pid = engine.as_ref().map_or_else(std::process::id, DockerEngine::pid);
        let netns = std::fs::File::open(format!("/proc/{pid}/ns/net"))?.into();
        let address = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?;
        let container = Self { engine, netns, address };
        output(container.docker("load -i").arg(archive))?;
        container.remove();
        output(&mut container.docker(&format!("create --name {CONTAINER} -p {address}:80 {IMAGE}")))?;
        // The service has also run before it is measured.
        container.time_start()?;
        Ok(container)
    }

    fn docker(&self, arguments: &str) -> Command {
        let mut command = self.engine.as_ref().map_or_else(|| Command::new("docker"), DockerEngine::client);
        command.args(arguments.split(' '));
        command
    }

    /// Returns the time from `docker start` to the first byte, which may precede the command's exit, and stops the
    /// container again.
    fn time_start(&self) -> anyhow::Result<Duration> {
        let (mut start, address) = (self.docker(&format!("start {CONTAINER}")), self.address);
        let took = std::thread::scope(|scope| {
            let started = Instant::now();
            let command = scope.spawn(|| output(&mut start));
            let took = in_netns(&self.netns, || {
                while read_first_byte(address).ok() != Some(b'H') {
                    ensure!(started.elapsed() < START_TIMEOUT, "Docker's container is not responding");
                    std::thread::sleep(POLL_INTERVAL);
                }
                Ok(started.elapsed())
            });
            command.join().map_err(|_| anyhow!("a thread panicked"))??;
            took?
        })?;
        output(&mut self.docker(&format!("stop {CONTAINER}")))?;
        Ok(took)
    }

    fn remove(&self) {
        // The container may not exist.
        let _ = output(&mut self.docker(&format!("rm -f {CONTAINER}")));
    }
}

impl Drop for DockerContainer {
    fn drop(&mut self) {
        self.remove();
    }
}

fn read_first_byte(address: SocketAddr) -> std::io::Result<u8> {
    let (mut stream, mut byte) = (TcpStream::connect_timeout(&address, ATTEMPT_TIMEOUT)?, [0]);
    stream.set_read_timeout(Some(ATTEMPT_TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n")?;
    stream.read_exact(&mut byte)?;
    Ok(byte[0])
}
