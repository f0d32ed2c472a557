//! Measures a service's downtime while its volume moves to another node under write load, excluding the service's own
//! stop and start. Fails if data is lost.

mod database;

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use swarm_tests::e2e::{Cluster, busybox_image};
use swarm_tests::programs::{BUSYBOX, POSTGRES, Program};

use super::Report;
use super::process::load_average;
use super::statistics::{Timings, rounded};

const IMAGE: &str = "swarm-bench-busybox:1";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The timeout is long because creating and checksumming large volumes is limited by disk speed.
const WAIT_TIMEOUT: Duration = Duration::from_hours(1);
/// The interval between moves. Each move also transfers the data that was written in this interval.
const MOVE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Size of the volume
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(16..=1 << 20))]
    mib: u64,
    /// Written to it meanwhile, a tenth of it at a time, to random places
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=1_000))]
    mb_per_second: u64,
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    moves: u32,
    /// In the volume is a database of that size under pgbench, which Debian's package postgresql has
    #[arg(long)]
    postgres: bool,
    /// Transactions of pgbench in a second
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    transactions: u32,
}

impl Options {
    pub fn programs(&self) -> Vec<Program> {
        if self.postgres { vec![BUSYBOX, POSTGRES] } else { vec![BUSYBOX] }
    }
}

/// The downtime of each move.
struct Downtimes {
    label: &'static str,
    times: Vec<Duration>,
}

pub fn run(options: &Options) -> anyhow::Result<Report> {
    let cluster = Cluster::start(2);
    cluster.load(&busybox_image(IMAGE));
    let away = if options.postgres {
        database::measure_downtime(&cluster, options)?
    } else {
        measure_downtime(&cluster, options)?
    };
    cluster.finish();
    let times = Timings::new(away.times).context("no move")?;
    let mut report = Report::new(&["MOVE", "FIGURE", "OF"]);
    let details = format!("{} moves of {} MiB, load average {}", times.count(), options.mib, load_average());
    report.row(&format!("{}, median", away.label), format!("{:.2} s", times.median_s()), details);
    report.metric("away_median_s", times.median_s());
    report.row("  longest", format!("{:.2} s", times.longest_s()), String::new());
    report.metric("away_longest_s", times.longest_s());
    Ok(report)
}

/// A shell script that keeps writing to a file, stores its checksum on stop and verifies the checksum on start. Starts
/// and stops are recorded with the kernel's uptime, which all nodes share.
fn writer_script(options: &Options) -> String {
    const PAGE: u64 = 4096;
    let pages = options.mib * (1 << 20) / PAGE;
    let pages_per_write = (options.mb_per_second * 1_000_000 / 10 / PAGE).min(pages / 2);
    let offsets = pages - pages_per_write;
    format!(
        "cd /data; note() {{ read now rest < /proc/uptime; echo $now >> times; }}; note; \
         [ -e large ] || dd if=/dev/urandom of=large bs=1M count={} 2>/dev/null; [ ! -e sum ] || md5sum -c sum >> found; \
         trap 'md5sum large > sum; note; exit' TERM; echo >> ready; \
         while :; do sleep 0.1 & dd if=/dev/urandom of=large bs={PAGE} count={pages_per_write} \
         seek=$(((RANDOM * 32768 + RANDOM) % {offsets})) conv=notrunc 2>/dev/null; wait; done",
        options.mib
    )
}

/// Measures the time from the exit of the old task to the start of the new task, for each move.
fn measure_downtime(cluster: &Cluster, options: &Options) -> anyhow::Result<Downtimes> {
    let create = ["service", "create", "--name", "db", "--mount", "source=data,target=/data"];
    let script = writer_script(options);
    let command = ["--stop-grace-period", "1h", IMAGE, "sh", "-c", &script];
    cluster.ctl_ok(&[&create[..], &command].concat());
    let read = |file: &str| cluster.ctl(&["exec", "db", "cat", file]).stdout;
    for number in 1..=options.moves as usize {
        wait_until(cluster, "it writes", || read("/data/ready").len() == number)?;
        move_volume(cluster);
    }
    let moves = options.moves as usize;
    wait_until(cluster, "it has looked at what it found", || read("/data/ready").len() > moves)?;
    let found = read("/data/found");
    ensure!(found == "large: OK\n".repeat(moves), "the volume has changed on its way: {found}");
    let timestamps = read("/data/times");
    let timestamps: Vec<f64> = timestamps.lines().map(str::parse).collect::<Result<_, _>>()?;
    // The first start has no preceding stop.
    let times = timestamps[1..]
        .as_chunks::<2>()
        .0
        .iter()
        .map(|pair| Duration::from_secs_f64(rounded(pair[1] - pair[0])));
    Ok(Downtimes { label: "from its end until it begins elsewhere", times: times.collect() })
}

fn move_volume(cluster: &Cluster) {
    std::thread::sleep(MOVE_INTERVAL);
    let current_node = cluster.running("db").pop().map(|task| task.node);
    let to = if current_node.as_deref() == Some("node-1") { "node-2" } else { "node-1" };
    cluster.ctl_ok(&["volume", "move", "data", to]);
}

fn wait_until(cluster: &Cluster, what: &str, mut condition: impl FnMut() -> bool) -> anyhow::Result<()> {
    let started = Instant::now();
    while !condition() {
        ensure!(started.elapsed() < WAIT_TIMEOUT, "{what}: not after {WAIT_TIMEOUT:?}{}", cluster.logs());
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
