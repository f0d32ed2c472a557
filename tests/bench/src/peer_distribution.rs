//! Measures the time and the registry pulls needed to distribute a new image to many nodes over rate-limited links.

use std::fs;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rand::Rng;
use swarm_tests::e2e::{Arguments, Cluster, Options as ClusterOptions, append, busybox_image};

use super::Report;
use super::process::load_average;
use super::statistics::rounded;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const DISTRIBUTION_TIMEOUT: Duration = Duration::from_mins(5);
/// The largest total image size over all nodes that is stored in memory. Each node stores the image packed and
/// unpacked.
const MAX_MB_IN_MEMORY: u32 = 3_000;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Nodes that need the image; the registry is on another one
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(2..=100))]
    nodes: u16,
    /// Size of the image
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    mb: u32,
    /// Nodes have the image already, but for one line of it
    #[arg(long)]
    changed: bool,
    /// What each node's link carries, each way
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    mbit: u32,
}

pub fn run(options: &Options) -> anyhow::Result<Report> {
    let nodes = options.nodes + 1;
    let in_memory = u32::from(nodes) * options.mb <= MAX_MB_IN_MEMORY;
    let cluster =
        Cluster::with(ClusterOptions { nodes, registry: true, in_memory, ..ClusterOptions::default() });
    cluster.ctl_ok("node update --availability drain node-1");
    if options.changed {
        return measure_changed_image(options, cluster);
    }
    let [one, all] = ["one", "all"].map(|name| Image::push(&cluster, name, options.mb));
    (1..=nodes).for_each(|number| cluster.limit_bandwidth(number, options.mbit));
    let alone = one.distribute(&cluster, 1)?;
    let together = all.distribute(&cluster, options.nodes)?;
    let pulls = cluster.registry().downloads(&all.layer_digest);
    cluster.finish();
    let last = together.last().context("no node")?.as_secs_f64();
    let first = together[0].as_secs_f64();
    let alone = alone[0].as_secs_f64();
    let mut report = Report::new(&["IMAGE", "FIGURE", "OF"]);
    let details = format!("{} MB, {} Mbit/s, load average {}", options.mb, options.mbit, load_average());
    report.row("one node has it", format!("{:.2} s", rounded(alone)), details);
    report.metric("one_s", alone);
    report.row("the first of many", format!("{:.2} s", rounded(first)), format!("{} nodes", options.nodes));
    report.row("  the last", format!("{:.2} s", rounded(last)), format!("{:.2} times one", last / alone));
    report.metric("last_s", last);
    report.metric("last_of_one", last / alone);
    report.row("  pulls from the registry", pulls.to_string(), String::new());
    report.metric("pulls", pulls);
    Ok(report)
}

struct Image {
    name: String,
    /// The digest of the image's large layer.
    layer_digest: String,
}

impl Image {
    /// Pushes an incompressible image. The repeated random block is larger than gzip's 32 KiB window.
    fn push(cluster: &Cluster, name: &str, mb: u32) -> Self {
        let mut block = vec![0; 1_000_000];
        rand::rng().fill_bytes(&mut block);
        let content = block.repeat(mb as usize);
        let mut layer_digest = tar::Builder::new(Vec::new());
        append(&mut layer_digest, "content", &content, 0o644);
        let mut archive = busybox_image("unused:1");
        archive.layers.push(layer_digest.into_inner().expect("memory"));
        let registry = cluster.registry();
        let layer_digest = registry.push(name, "1", &archive).pop().expect("it has layers");
        Self { name: format!("{}/{name}:1", registry.host()), layer_digest }
    }

    /// Deploys the image to `nodes` nodes, and returns the time until each node had the image, in ascending order.
    fn distribute(&self, cluster: &Cluster, nodes: u16) -> anyhow::Result<Vec<Duration>> {
        let replicas = nodes.to_string();
        let blob = self.layer_digest.replace("sha256:", "");
        arrival_times(
            cluster,
            &format!("service create -q --replicas {replicas} --replicas-max-per-node 1 {}", self.name),
            nodes,
            |number| blob_directory(cluster, number).join(&blob).exists(),
        )
    }
}

fn blob_directory(cluster: &Cluster, number: u16) -> PathBuf {
    cluster.data(number).join("agent/images/content/blobs/sha256")
}

/// Runs `command`, and returns the times at which the first `nodes` nodes satisfied `has_image`, in ascending order.
fn arrival_times(
    cluster: &Cluster,
    command: impl Arguments,
    nodes: u16,
    has_image: impl Fn(u16) -> bool,
) -> anyhow::Result<Vec<Duration>> {
    let started = Instant::now();
    let mut command = cluster.ctl_command(1, command).stdout(Stdio::null()).spawn()?;
    let mut waiting: Vec<u16> = (2..=cluster.network().node_count()).collect();
    let mut reached = Vec::new();
    while reached.len() < usize::from(nodes) {
        let has_time = started.elapsed() < DISTRIBUTION_TIMEOUT;
        ensure!(has_time, "{} of {nodes} nodes have it{}", reached.len(), cluster.logs());
        waiting.retain(|number| {
            let has_arrived = has_image(*number);
            reached.extend(has_arrived.then(|| started.elapsed()));
            !has_arrived
        });
        std::thread::sleep(POLL_INTERVAL);
    }
    ensure!(command.wait()?.success(), "the service does not run{}", cluster.logs());
    Ok(reached)
}

/// Measures the distribution of a locally built image after a one-line change.
fn measure_changed_image(options: &Options, cluster: Cluster) -> anyhow::Result<Report> {
    cluster.load(&busybox_image("base:1"));
    let source = cluster.directory().join("source");
    fs::create_dir(&source)?;
    let mut content = vec![0; 100_000];
    for number in 0..options.mb * 10 {
        rand::rng().fill_bytes(&mut content);
        fs::write(source.join(number.to_string()), &content)?;
    }
    fs::write(source.join("Dockerfile"), "FROM base:1\nCOPY . /srv\n")?;
    // Files that were modified just before a build would be uploaded twice.
    std::thread::sleep(Duration::from_secs(3));
    let build = ["image", "build", "-q", "-t", "web", source.to_str().context("a path in UTF-8")?];
    cluster.ctl_ok(&build);
    let replicas = options.nodes.to_string();
    cluster.ctl_ok(&format!(
        "service create -q --name web --stop-signal KILL --replicas {replicas} --replicas-max-per-node 1 web"
    ));
    fs::write(source.join("line"), "changed")?;
    (1..=cluster.network().node_count()).for_each(|number| cluster.limit_bandwidth(number, options.mbit));
    let saved = Instant::now();
    cluster.ctl_ok(&build);
    let built = saved.elapsed().as_secs_f64();
    // A node writes an image's record once containers can be created from the image.
    let has_both = |number| {
        let records = fs::read_dir(cluster.data(number).join("agent/images/images")).into_iter().flatten();
        let is_web =
            |record: &fs::DirEntry| fs::read_to_string(record.path()).is_ok_and(|it| it.contains("web:"));
        records.flatten().filter(is_web).count() == 2
    };
    let started = Instant::now();
    let reached = arrival_times(
        &cluster,
        "service update -q --update-parallelism 0 --update-monitor 0s --image web web",
        options.nodes,
        has_both,
    )?;
    let updated = started.elapsed().as_secs_f64();
    cluster.finish();
    let last = reached.last().context("no node")?.as_secs_f64();
    let mut report = Report::new(&["IMAGE", "FIGURE", "OF"]);
    let (nodes, mb, mbit) = (options.nodes, options.mb, options.mbit);
    let details = format!("{nodes} nodes, {mb} MB, {mbit} Mbit/s, load average {}", load_average());
    report.row("one line changed, the last node has it", format!("{:.2} s", rounded(last)), details);
    report.metric("changed_s", last);
    report.row("  the update is complete", format!("{:.2} s", rounded(updated)), String::new());
    report.metric("updated_s", updated);
    let label = "  before, until it was built and the manager had it";
    report.row(label, format!("{:.2} s", rounded(built)), String::new());
    report.metric("built_s", built);
    Ok(report)
}
