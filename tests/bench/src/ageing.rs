//! Runs a year's deployments, job runs and previews on small disks, and measures what grows in the second half.

use std::time::{Duration, Instant};

use swarm_tests::e2e::{self, Cluster};

use crate::Report;
use crate::process::Usage;
use crate::statistics::rounded;

const NODES: u16 = 2;
const JOBS: u32 = 10;
const DEPLOYMENTS_PER_PREVIEW: u32 = 10;
const STATUS_CALLS: usize = 101;
/// The time for the retention, the removal of the last preview, and the daemons to release their free memory.
const SETTLE_TIME: Duration = Duration::from_secs(15);
const DOCKERFILE: &str = "FROM busybox:1\nCOPY lock /lock\n\
    RUN head -c 1000000 /dev/urandom >/program; mkdir /modules; for i in $(seq 200); do echo $i >/modules/$i; done\n";

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Each builds an image with a new tag and runs ten jobs; every tenth also has a preview
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(2..=100_000))]
    deployments: u32,
}

pub fn run(options: &Options) -> anyhow::Result<Report> {
    let cluster = Cluster::with(e2e::Options {
        nodes: NODES,
        small_disks: NODES,
        disk_bytes: Some(1 << 30),
        ..Default::default()
    })
    .with_busybox();
    cluster.ctl_ok("cluster update --image-retention 10");
    for job in 0..JOBS {
        cluster.ctl_ok(&format!("service create --name job-{job} --mode replicated-job busybox:1 echo done"));
    }
    std::fs::create_dir(cluster.path("shop"))?;
    cluster.write("shop/Dockerfile", DOCKERFILE);
    let (half, all) = (options.deployments / 2, options.deployments);
    let mut failed = (1..=half).filter(|it| !deploy(&cluster, *it)).count();
    let (mut report, mut worst) = (Report::new(&["MEASUREMENT", "GROWTH", "OF"]), f64::MIN);
    report_unpruned(&cluster, &mut report, half)?;
    let before = measure(&cluster)?;
    failed += (half + 1..=all).filter(|it| !deploy(&cluster, *it)).count();
    report_unpruned(&cluster, &mut report, all)?;
    for ((name, before), (_, after)) in before.into_iter().zip(measure(&cluster)?) {
        let percent = (after / before - 1.0) * 100.0;
        report.row(&name, format!("{percent:.1}%"), format!("{before:.1} to {after:.1}"));
        worst = worst.max(percent);
    }
    report.row("failed deployments", failed.to_string(), format!("{all}, with their jobs and previews"));
    report.metric("failed_deployments", failed);
    report.metric("worst_growth_percent", rounded(worst));
    Ok(report)
}

/// Returns whether all commands of the round succeeded.
fn deploy(cluster: &Cluster, number: u32) -> bool {
    cluster.write("shop/lock", number.to_string());
    let web = format!(
        "{{build: ., image: 'shop:{number}', stop_signal: KILL, deploy: {{replicas: 2, update_config: {{parallelism: 0, monitor: 100ms}}}}, command: [sh, -c, 'date; sleep 1d']}}"
    );
    let file = cluster.write("shop/compose.yaml", format!("{{name: shop, services: {{web: {web}}}}}"));
    let succeeds = |line: String| {
        let output = cluster.ctl(&line);
        if output.code != 0 {
            eprintln!("deployment {number}: {line}: {}", output.stderr);
        }
        output.code == 0
    };
    std::thread::scope(|scope| {
        let jobs = Vec::from_iter(
            (0..JOBS)
                .map(|it| scope.spawn(move || succeeds(format!("service update --quiet --force job-{it}")))),
        );
        let mut is_ok = succeeds(format!("up --quiet --settle 0 -f '{file}'"));
        if number.is_multiple_of(DEPLOYMENTS_PER_PREVIEW) {
            is_ok &= ["up --settle 0", "down"]
                .iter()
                .all(|it| succeeds(format!("{it} --quiet --preview pr-{number} -f '{file}'")));
        }
        is_ok && jobs.into_iter().all(|it| it.join().unwrap_or(false))
    })
}

/// Shows how full the caches keep the disks.
fn report_unpruned(cluster: &Cluster, report: &mut Report, deployments: u32) -> anyhow::Result<()> {
    for node in 1..=NODES {
        let disk = rustix::fs::statvfs(cluster.data(node))?;
        let [bytes, inodes] = [(disk.f_bfree, disk.f_blocks), (disk.f_ffree, disk.f_files)]
            .map(|(free, all)| 100 - free * 100 / all.max(1));
        report.row(
            &format!("node {node} with caches"),
            "-".to_owned(),
            format!("{bytes}% of bytes and {inodes}% of inodes after {deployments}"),
        );
    }
    Ok(())
}

/// Prunes first. Caches fill a small disk in either half, and would hide what else grows.
fn measure(cluster: &Cluster) -> anyhow::Result<Vec<(String, f64)>> {
    std::thread::sleep(SETTLE_TIME);
    cluster.ctl_ok("system prune --force");
    let mut times = [(); STATUS_CALLS].map(|()| {
        let started = Instant::now();
        cluster.ctl_ok("status");
        started.elapsed()
    });
    times.sort();
    std::thread::sleep(SETTLE_TIME);
    let mut values = vec![("status, ms".to_owned(), times[STATUS_CALLS / 2].as_secs_f64() * 1e3)];
    for node in 1..=NODES {
        let (disk, memory) = (
            rustix::fs::statvfs(cluster.data(node))?,
            Usage::for_pid(cluster.daemon_pid(node))?.resident_bytes,
        );
        let used = [
            ("memory, KiB", memory >> 10),
            ("disk, KiB", ((disk.f_blocks - disk.f_bfree) * disk.f_frsize) >> 10),
            ("inodes", disk.f_files - disk.f_ffree),
        ];
        values.extend(used.map(|(name, it)| (format!("node {node} {name}"), it as f64)));
    }
    Ok(values)
}
