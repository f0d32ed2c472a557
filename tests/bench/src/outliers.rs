//! Measures what visitors see when some or all replicas of a service are bad.
//!
//! HAProxy, nginx and the client run in the network namespace of this project's proxy. All proxies balance over the same
//! tasks at the same time.

mod cases;
mod client;

use std::collections::BTreeSet;
use std::fs::File;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context;
use nix::sched::{CloneFlags, setns};
use swarm_tests::e2e::{Cluster, RouteClient, demo_image, eventually, proxy_pids};

use self::cases::{Case, Kind};
use self::client::{Figures, Request};
use super::Report;
use super::peers::{self, Peer, RunningPeer};
use super::statistics::rounded;

const OURS: &str = "swarm";
const FIRST_PEER_PORT: u16 = 8000;
/// The leader shows an ejection for at least 3 s.
const EJECTION_POLL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Duration of each measurement, in seconds, after 5 s of settling
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(5..=120))]
    seconds: u32,
}

/// One proxy in one case.
struct Target<'a> {
    case: &'a Case,
    proxy: String,
    address: SocketAddr,
}

/// Runs the benchmark.
///
/// # Errors
///
/// HAProxy or nginx cannot be started.
///
/// # Panics
///
/// The cluster or a proxy does not start.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let cluster = Cluster::start(1);
    cluster.load(&demo_image("demo:1", "0"));
    let (groups, mut results, mut ejected) = (cases::groups(), Vec::new(), BTreeSet::new());
    for group in &groups {
        let (mut targets, mut running) = (Vec::new(), Vec::new());
        for (port, case) in (FIRST_PEER_PORT..).step_by(2).zip(group) {
            running.extend(deploy(&cluster, case, port, &mut targets)?);
        }
        let figures = measure(&cluster, &targets, options.seconds, &mut ejected)?;
        results.extend(targets.into_iter().zip(figures));
    }
    let replaced = cluster.ctl_ok("service ps -q all_bad").lines().count() - 3;
    cluster.finish();
    let mut report = summarize(&results);
    report.metric("all_bad_replaced_tasks", replaced);
    report.metric("healthy_ejections", ejected.len());
    report.row(
        "without an outlier",
        format!("{} services with an ejection", ejected.len()),
        format!("{replaced} tasks replaced"),
    );
    report.errors.extend(ejected.iter().map(|name| format!("a replica of {name} was ejected")));
    Ok(report)
}

fn host(case: &Case) -> String {
    format!("{}.test", case.name.replace('_', "-"))
}

fn proxy_pid(cluster: &Cluster) -> anyhow::Result<i32> {
    proxy_pids(cluster, 1).first().copied().context("proxy process not found")
}

fn deploy<'a>(
    cluster: &Cluster,
    case: &'a Case,
    port: u16,
    targets: &mut Vec<Target<'a>>,
) -> anyhow::Result<Vec<RunningPeer>> {
    let Case { name, replicas, flags, kind, .. } = case;
    let route = format!("{}:80,tls=off,retry={}", host(case), *kind == Kind::AllBadWithRetry);
    cluster.ctl_ok(&format!(
        "service create --name {name} --replicas {replicas} --stop-signal KILL --route {route} {flags} demo:1"
    ));
    RouteClient::http(cluster.address(1), &host(case)).wait("/health");
    targets.push(Target { case, proxy: OURS.to_owned(), address: ([127, 0, 0, 1], 80).into() });
    if matches!(kind, Kind::Disturbed | Kind::AllBadWithRetry) {
        return Ok(Vec::new());
    }
    let tasks = cluster.wait_running(name, *replicas);
    let servers =
        |line: &str| tasks.iter().map(|task| line.replace('@', &format!("{}:80", task.address))).collect();
    let values = [
        ("@NAMED_SERVERS@", servers("  server @ @\n")),
        ("@SERVERS@", servers("server @; ")),
        ("@TUNED_SERVERS@", servers("server @ max_fails=3 fail_timeout=10s; ")),
    ];
    let start = |peer: &Peer| {
        let target = |(last, suffix)| Target {
            case,
            proxy: format!("{}{suffix}", peer.program.name),
            address: ([127, 0, 0, last], peer.port).into(),
        };
        targets.extend([(1, ""), (2, "_tuned")].map(target));
        peer.start(proxy_pid(cluster)?, cluster.directory(), &values)
    };
    peers::for_outliers(port).iter().map(start).collect()
}

/// Loads all targets at once. Adds the services that have an ejection but no outlier to `ejected`.
fn measure(
    cluster: &Cluster,
    targets: &[Target<'_>],
    seconds: u32,
    ejected: &mut BTreeSet<String>,
) -> anyhow::Result<Vec<Figures>> {
    let namespace = File::open(format!("/proc/{}/ns/net", proxy_pid(cluster)?))?;
    let load = |Target { case, proxy, address }: &Target<'_>| {
        setns(&namespace, CloneFlags::CLONE_NEWNET)?;
        eventually(&format!("{proxy} responds"), || {
            client::send(*address, &host(case), Request::Other("/health")).map_err(|it| it.to_string())
        });
        Ok(client::measure(*address, &host(case), case.rate, seconds, case.other))
    };
    std::thread::scope(|scope| {
        let loads: Vec<_> = targets.iter().map(|target| scope.spawn(move || load(target))).collect();
        while !loads.iter().all(|it| it.is_finished()) {
            std::thread::sleep(EJECTION_POLL_INTERVAL);
            let names = targets
                .iter()
                .filter(|it| it.proxy == OURS && it.case.kind != Kind::SomeBad)
                .map(|it| &it.case.name);
            ejected.extend(
                names
                    .filter(|name| cluster.ctl_ok(&format!("service ps {name}")).contains("ejected"))
                    .cloned(),
            );
        }
        loads.into_iter().map(|it| it.join().expect("the proxy responds")).collect()
    })
}

fn summarize(results: &[(Target<'_>, Figures)]) -> Report {
    let mut report = Report::new(&["OUTLIERS", "FAILED", "99TH PERCENTILE"]);
    let mut cells = serde_json::Map::new();
    for (
        Target { case, proxy, .. },
        Figures { failed_get_percent: get, failed_post_percent: post, p99_ms },
    ) in results
    {
        report.row(
            &format!("{}, {proxy}", case.name),
            format!("{get}% of GET, {post}% of POST"),
            format!("{p99_ms} ms"),
        );
        cells.insert(
            format!("{}_{proxy}", case.name),
            serde_json::json!({ "failed_get_percent": get, "failed_post_percent": post, "p99_ms": p99_ms }),
        );
    }
    report.metric("cases", cells);
    let worst = |proxy: &str, kind, figure: fn(&Figures) -> f64| {
        results
            .iter()
            .filter(|(it, _)| it.proxy == proxy && it.case.kind == kind)
            .map(|(_, it)| figure(it))
            .fold(0.0, f64::max)
    };
    for (Target { proxy, .. }, healthy) in results.iter().filter(|(it, _)| it.case.kind == Kind::Healthy) {
        let prefix = if proxy == OURS { String::new() } else { format!("{proxy}_") };
        let failed = worst(proxy, Kind::SomeBad, Figures::failed_percent);
        let ratio = rounded(worst(proxy, Kind::SomeBad, |it| it.p99_ms) / healthy.p99_ms);
        report.row(
            &format!("worst case with an outlier, {proxy}"),
            format!("{failed}%"),
            format!("{ratio} times the healthy one"),
        );
        report.metric(format!("{prefix}one_bad_failed_percent"), failed);
        report.metric(format!("{prefix}one_bad_p99_ratio"), ratio);
        let mean = worst(proxy, Kind::AllBad, |it| {
            rounded(f64::midpoint(it.failed_get_percent, it.failed_post_percent))
        });
        report.metric(format!("{prefix}all_bad_failed_percent"), mean);
    }
    report.metric(
        "all_bad_retry_failed_get_percent",
        worst(OURS, Kind::AllBadWithRetry, |it| it.failed_get_percent),
    );
    report
}
