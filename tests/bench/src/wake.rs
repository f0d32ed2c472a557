//! Measures the first response of a sleeping service against `docker start`, and a burst that wakes the service.
//!
//! Both run the same image. They take turns, so that load on the machine affects both.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddrV4, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use swarm_tests::docker_engine::DockerEngine;
use swarm_tests::e2e::{Cluster, RouteClient, demo_image, in_netns, poll_until, request_burst};

use super::Report;
use super::process::{anonymous_bytes, load_average, raise_open_file_limit, settle};
use super::statistics::{Timings, milliseconds, rounded};

const IMAGE: &str = "bench/demo:1";
const CONTAINER: &str = "swarm-bench-wake";
const SERVICE: &str = "wake_web";
const HOST: &str = "wake.test";
/// The container's published port, in the engine's private network namespace.
const PUBLISHED: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::LOCALHOST, 8080);
const POLL_INTERVAL: Duration = Duration::from_millis(1);
const START_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Number of wakes, and of starts with Docker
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
    let docker = DockerEngine::start(&cluster)?;
    docker.load(&cluster.load(&demo_image(IMAGE, "1")))?;
    docker.run(&format!("create --name {CONTAINER} --stop-signal KILL -p {PUBLISHED}:80 {IMAGE}"))?;
    // The service has also run before it is measured.
    time_docker_start(&docker)?;
    let mut report = Report::new(&["WAKE", "FIGURE", "OF"]);
    deploy(&cluster, "wake");
    measure_idle_stacks(&cluster, options.idle_stacks, &mut report)?;

    let (mut ours, mut dockers, mut commands) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..options.rounds {
        wait_until_asleep(&cluster, SERVICE);
        let [command, first_byte] = time_docker_start(&docker)?;
        commands.push(command);
        dockers.push(first_byte);
        settle();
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
    let command = Timings::new(commands).context("no round")?.median_ms();
    report.row("exit of docker start", format!("median {command:.1} ms"), details);
    report.metric("docker_command_median_ms", command);
    let ratio = rounded(ours.median_ms() / dockers.median_ms());
    report.row("ratio of the medians", format!("{ratio:.2}"), String::new());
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
    settle();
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

/// Returns the times until `docker start` exits and until the first byte, and stops the container again.
///
/// The request follows the command. An earlier request would lose its ARP request or SYN, and delay all later ones
/// until the retransmission after one second.
fn time_docker_start(docker: &DockerEngine) -> anyhow::Result<[Duration; 2]> {
    in_netns(&docker.netns()?, || {
        let started = Instant::now();
        docker.run(&format!("start {CONTAINER}"))?;
        let command = started.elapsed();
        while read_first_byte().ok() != Some(b'H') {
            ensure!(started.elapsed() < START_TIMEOUT, "Docker's container is not responding");
            std::thread::sleep(POLL_INTERVAL);
        }
        let first_byte = started.elapsed();
        docker.run(&format!("stop {CONTAINER}"))?;
        Ok([command, first_byte])
    })?
}

fn read_first_byte() -> std::io::Result<u8> {
    let (mut stream, mut byte) = (TcpStream::connect_timeout(&PUBLISHED.into(), START_TIMEOUT)?, [0]);
    stream.set_read_timeout(Some(START_TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n")?;
    stream.read_exact(&mut byte)?;
    Ok(byte[0])
}
