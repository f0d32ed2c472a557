//! Counts failed requests on two nodes during rolling updates, a certificate renewal and an upgrade of both daemons.

use std::path::Path;
use std::process::Command;

use anyhow::Context;
use swarm_tests::e2e::{Cluster, RouteLoad, binary, eventually, output, proxy_pids};

use super::{IMAGE, ready_client, start_cluster};
use crate::Report;

const HOST: &str = "shop.test";
const NODES: [u16; 2] = [1, 2];
const CLIENTS_PER_NODE: usize = 4;
const MAX_PRINTED_FAILURES: usize = 10;

pub fn measure(updates: u16, report: &mut Report) -> anyhow::Result<()> {
    let mut cluster = start_cluster(2);
    // SIGKILL aborts requests in flight, so only the proxy's draining can protect them.
    let flags = "--replicas 2 --stop-signal KILL --update-monitor 500ms";
    cluster.ctl_ok(&format!("service create --name web {flags} --route {HOST}:80 {IMAGE}"));

    let load = start_load(&cluster);
    for version in 1..=updates {
        update(&cluster, version);
    }
    let updated = load.stop();

    let load = start_load(&cluster);
    renew(&cluster)?;
    let renewed = load.stop();

    let load = start_load(&cluster);
    for node in NODES {
        upgrade(&mut cluster, node);
    }
    // The new proxies must also follow a change.
    update(&cluster, updates + 1);
    let upgraded = load.stop();
    cluster.finish();

    let (mut all_requests, mut all_failed) = (0_u64, 0_usize);
    for (name, (requests, failures)) in [("updates", updated), ("renewal", renewed), ("upgrade", upgraded)] {
        for failure in failures.iter().take(MAX_PRINTED_FAILURES) {
            eprintln!("failed request during the {name}: {failure}");
        }
        let label = format!("failed requests, {name}");
        report.row(&label, failures.len().to_string(), format!("{requests} requests"));
        report.metric(format!("{name}_requests"), requests);
        report.metric(format!("{name}_failed_requests"), failures.len());
        all_requests += requests;
        all_failed += failures.len();
    }
    report.metric("rolling_updates", updates);
    report.metric("requests", all_requests);
    report.metric("failed_requests", all_failed);
    Ok(())
}

/// Each request takes 20 ms, so most clients have one in flight at any time.
fn start_load(cluster: &Cluster) -> RouteLoad {
    let nodes = NODES.repeat(CLIENTS_PER_NODE);
    RouteLoad::start(nodes.into_iter().map(|node| ready_client(cluster, node, HOST)), "/sleep/20")
}

fn update(cluster: &Cluster, version: u16) {
    cluster.ctl_ok(&format!("service update --env-add VERSION={version} web"));
}

/// Renews the route's certificate, and waits until every node serves the new certificate.
fn renew(cluster: &Cluster) -> anyhow::Result<()> {
    let ca = cluster.directory().join("local-ca.pem");
    std::fs::write(&ca, cluster.ctl_ok("route ca"))?;
    let old = served_serial(cluster, 1, &ca)?;
    cluster.ctl_ok(&format!("route renew {HOST}"));
    for node in NODES {
        eventually("the node serves the new certificate", || {
            let serial = served_serial(cluster, node, &ca).map_err(|error| format!("{error:#}"))?;
            if serial == old { Err(serial) } else { Ok(()) }
        });
    }
    Ok(())
}

fn served_serial(cluster: &Cluster, node: u16, ca: &Path) -> anyhow::Result<String> {
    let text = output(
        Command::new("curl")
            .args("--silent --show-error --max-time 5 --noproxy * --write-out %{certs}".split(' '))
            .args(["--resolve", &format!("{HOST}:443:{}", cluster.address(node)), "--cacert"])
            .arg(ca)
            .arg(format!("https://{HOST}/")),
    )?;
    let serial = text.lines().find_map(|line| line.strip_prefix("Serial Number:"));
    serial.map(str::to_owned).context("curl printed no certificate; curl 7.88 or later is required")
}

/// Restarts the daemon from a new copy of its program. Returns when the old proxy has exited.
fn upgrade(cluster: &mut Cluster, node: u16) {
    let old = proxy_pids(cluster, node);
    cluster.install(node, &binary("swarmd"));
    cluster.restart_daemon(node);
    eventually("the new proxy has replaced the old one", || {
        let pids = proxy_pids(cluster, node);
        if pids.len() == 1 && pids != old { Ok(()) } else { Err(format!("{pids:?}")) }
    });
    cluster.wait_voting(1);
    cluster.wait_node(node, "Ready");
}
