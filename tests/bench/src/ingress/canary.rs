//! Canary updates under load: the requests that a bad version fails, and how many good versions are promoted.
//!
//! The clients send no cookies, so the proxy chooses a version for each request.

use std::time::Instant;

use swarm_tests::e2e::{Cluster, RouteLoad, eventually};

use super::{IMAGE, ready_client, start_cluster};
use crate::Report;
use crate::statistics::rounded;

const FLAGS: &str = "--replicas 2 --stop-signal KILL --canary steps=5:25:50,interval=1s,promote=auto";
/// The number of services that are updated to good versions concurrently, which shortens the run.
const SERVICES: usize = 5;
/// These clients send about 700 requests per second. The first canary step needs about 2,000 requests.
const CLIENTS_PER_SERVICE: usize = 4;
const FAIL_PERCENT: u32 = 20;

pub fn measure(versions: u16, report: &mut Report) -> anyhow::Result<()> {
    let cluster = start_cluster(1);
    let services: Vec<String> = (1..=SERVICES).map(|number| format!("web{number}")).collect();
    for name in &services {
        cluster.ctl_ok(&format!("service create --name {name} {FLAGS} --route {name}.test:80 {IMAGE}"));
    }
    measure_good_versions(&cluster, &services, versions, report);
    measure_bad_version(&cluster, &services[0], report);
    cluster.finish();
    Ok(())
}

fn measure_good_versions(cluster: &Cluster, services: &[String], count: u16, report: &mut Report) {
    let load = start_load(cluster, services);
    let versions: Vec<u16> = (1..=count).collect();
    let mut promoted = 0_u16;
    for batch in versions.chunks(services.len()) {
        for (service, version) in services.iter().zip(batch) {
            cluster.ctl_ok(&format!("service update -d --env-add VERSION={version} {service}"));
        }
        for service in &services[..batch.len()] {
            let status = final_status(cluster, service);
            if status.starts_with("completed") {
                promoted += 1;
            } else {
                eprintln!("a good version of {service} was not promoted: {status}");
            }
        }
    }
    let (requests, failures) = load.stop();
    let of = format!("{count} versions; {} of {requests} requests failed", failures.len());
    report.row("good canaries promoted", promoted.to_string(), of);
    report.metric("good_canaries", count);
    report.metric("good_canaries_promoted", promoted);
    report.metric("good_canaries_requests", requests);
    report.metric("good_canaries_failed_requests", failures.len());
}

/// Deploys a failing version, and counts the requests from the update command until the end of the rollback.
fn measure_bad_version(cluster: &Cluster, service: &str, report: &mut Report) {
    let load = start_load(cluster, &[service.to_owned()]);
    let started = Instant::now();
    cluster.ctl_ok(&format!("service update -d --env-add FAIL_PERCENT={FAIL_PERCENT} {service}"));
    let is_rolled_back = final_status(cluster, service).starts_with("rollback_completed");
    let seconds = rounded(started.elapsed().as_secs_f64());
    let (requests, failures) = load.stop();
    let percent = rounded(failures.len() as f64 * 100.0 / requests as f64);
    let outcome = if is_rolled_back { "rolled back" } else { "not rolled back" };
    report.row(
        &format!("canary that fails {FAIL_PERCENT}%"),
        format!("{outcome}, {percent}% of requests failed"),
        format!("{requests} requests in {seconds} s"),
    );
    report.metric("bad_canary_rolled_back", is_rolled_back);
    report.metric("bad_canary_seconds", seconds);
    report.metric("bad_canary_requests", requests);
    report.metric("bad_canary_failed_requests", failures.len());
    report.metric("bad_canary_failed_percent", percent);
}

/// Starts the load, after connecting all clients.
fn start_load(cluster: &Cluster, services: &[String]) -> RouteLoad {
    let names = services.iter().flat_map(|name| std::iter::repeat_n(name, CLIENTS_PER_SERVICE));
    let clients: Vec<_> = names.map(|name| ready_client(cluster, 1, &format!("{name}.test"))).collect();
    RouteLoad::start(clients, "/")
}

/// Waits for the end of the service's update. Returns its state, followed by its message.
fn final_status(cluster: &Cluster, service: &str) -> String {
    eventually("the update ends", || {
        let format = "{{.UpdateStatus.State}}: {{.UpdateStatus.Message}}";
        let status = cluster.ctl_ok(&["service", "inspect", "--format", format, service]);
        let is_active = status.starts_with("updating") || status.starts_with("rollback_started");
        if is_active { Err(status) } else { Ok(status) }
    })
}
