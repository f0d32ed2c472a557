//! Tests a rolling upgrade from the previous release, with real processes under load: a partial upgrade, a downgrade,
//! and then the full upgrade.
//!
//! Containers and their clients must be unaffected, and no acknowledged write may be lost. After every step, every
//! manager must report a converged cluster to clients of both versions.

mod contents;
mod names;
mod routes;

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use swarm_model::PREVIOUS_FORMAT;
use swarm_proto::v1;

use crate::chaos::clients::Clients;
use crate::chaos::{MANAGERS, NODES, PORT, SERVICE, deploy, expect_no_disruption};
use crate::e2e::{Cluster, Options as ClusterOptions, binary, eventually, try_get};
use contents::StoredData;
use routes::Routes;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Version {
    Earlier,
    This,
}
use Version::{Earlier, This};

/// Two managers and a worker are upgraded and downgraded again before the full upgrade.
const UPGRADE_AND_DOWNGRADE: [(u16, Version); 6] =
    [(1, This), (2, This), (4, This), (2, Earlier), (4, Earlier), (1, Earlier)];
const UPGRADE_ALL_BUT_LAST: [(u16, Version); 4] = [(3, This), (1, This), (4, This), (5, This)];
const LAST_UPGRADE: (u16, Version) = (2, This);

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Directory with the swarmd and swarmctl of the previous release
    #[arg(long, value_name = "DIRECTORY")]
    pub from: PathBuf,
    /// Where to keep the daemons' logs; without it, their ends are printed if something fails
    #[arg(long, value_name = "DIRECTORY")]
    pub logs: Option<PathBuf>,
}

/// Runs the upgrade, and returns the numbers of writes and requests. Fails if clients or containers are affected, or if
/// the versions are incompatible.
pub fn run(options: &Options, log_progress: impl FnMut(&str)) -> anyhow::Result<(u64, u64)> {
    let size = ClusterOptions { nodes: NODES, managers: MANAGERS, ..ClusterOptions::default() };
    let mut cluster = Cluster::with(ClusterOptions { programs: Some(options.from.clone()), ..size });
    let result = upgrade(&mut cluster, options, log_progress);
    match &options.logs {
        Some(directory) => cluster.copy_logs(directory),
        None if result.is_err() => eprintln!("{}", cluster.logs()),
        None => {}
    }
    let result = result?;
    cluster.finish();
    Ok(result)
}

fn upgrade(
    cluster: &mut Cluster,
    options: &Options,
    mut log_progress: impl FnMut(&str),
) -> anyhow::Result<(u64, u64)> {
    let from = &*options.from;
    deploy(cluster, &["--mount", "type=volume,source=data,target=/data"])?;
    let contents = StoredData::create(cluster, &from.join("swarmctl"))?;
    let mut routes = Routes::create(cluster, &from.join("swarmctl"))?;
    names::create(cluster);
    let clients = Clients::start(cluster)?;
    for step in UPGRADE_AND_DOWNGRADE.into_iter().chain(UPGRADE_ALL_BUT_LAST).chain([LAST_UPGRADE]) {
        let format = cluster.state_format();
        ensure!(format == Some(PREVIOUS_FORMAT), "the state format is {format:?} before the last upgrade");
        let load = names::Load::start(cluster, step.0);
        let report = switch_version(cluster, &clients, from, step)?;
        let failures = load.stop()?;
        ensure!(failures.is_empty(), "{report}; requests that resolve a name failed: {failures:?}");
        routes.check_replaced(cluster, step.0).with_context(|| report.clone())?;
        log_progress(&report);
    }
    cluster.wait_current_format();
    expect_no_disruption(cluster, &clients, |cluster| check_downgrade_rejected(cluster, from))
        .context("an earlier swarmd on a state that it cannot read")?;
    for node in 1..=NODES {
        let load = names::Load::start(cluster, node);
        expect_no_disruption(cluster, &clients, |cluster| names::upgrade_again(cluster, node))?;
        let failures = load.stop()?;
        ensure!(failures.is_empty(), "requests that resolve a name failed on node {node}: {failures:?}");
    }
    log_progress("names: no request failed in a second upgrade of all nodes");
    let requests = routes.finish(cluster)?;
    log_progress(&format!("routes: {requests} HTTPS requests, none failed; the certificates are unchanged"));
    let counts = clients.stop()?;
    contents.check(cluster)?;
    log_progress("intact after the upgrade: volume, secret, config, volume backup, stack");
    Ok(counts)
}

/// Installs `version` on one node, and returns a summary.
fn switch_version(
    cluster: &mut Cluster,
    clients: &Clients,
    from: &Path,
    (number, version): (u16, Version),
) -> anyhow::Result<String> {
    let (description, swarmd) = match version {
        Earlier => (format!("node {number} goes back to the earlier version"), from.join("swarmd")),
        This => (format!("node {number} is upgraded"), binary("swarmd")),
    };
    let reinstall = |cluster: &mut Cluster| {
        cluster.install(number, &swarmd);
        cluster.restart_daemon(number);
        Ok(())
    };
    let recovery_time =
        expect_no_disruption(cluster, clients, reinstall).with_context(|| description.clone())?;
    check_lists(cluster, from).with_context(|| description.clone())?;
    check_network(cluster, number);
    let (recovery_time, writes) = (recovery_time.as_secs_f64(), clients.writes());
    Ok(format!("{description}: whole after {recovery_time:.1} s, {writes} writes so far"))
}

/// Asserts that the node's agent can still change its network: a newly published port must reach the service.
fn check_network(cluster: &Cluster, number: u16) {
    let published = PORT + number;
    cluster.update_repeatedly(1, SERVICE, 1, |spec, _| {
        let port = v1::PortSpec { published: published.into(), ..spec.ports[0].clone() };
        spec.ports.push(port);
    });
    eventually(&format!("a new port answers on node {number}"), || {
        try_get(cluster.endpoint(number, published)).map(drop)
    });
    cluster.update_repeatedly(1, SERVICE, 1, |spec, _| spec.ports.truncate(1));
}

/// Checks that clients of both versions can list all nodes and services on every manager.
fn check_lists(cluster: &Cluster, from: &Path) -> anyhow::Result<()> {
    let nodes: Vec<String> = (1..=NODES).map(|number| format!("node-{number}")).collect();
    let lists = [("node", "{{.Hostname}}", nodes), ("service", "{{.Name}}", vec![SERVICE.to_owned()])];
    for swarmctl in [from.join("swarmctl"), binary("swarmctl")] {
        for number in 1..=MANAGERS {
            for (command, format, expect) in &lists {
                let output = cluster.ctl_with(&swarmctl, number, &[command, "ls", "--format", format]);
                let all = expect.iter().all(|name| output.stdout.lines().any(|line| line == name));
                let is_listed = output.code == 0 && all;
                ensure!(is_listed, "node {number}: {} {command} ls: {output:?}", swarmctl.display());
            }
        }
    }
    Ok(())
}

/// Checks that the earlier version refuses to run as a manager after the last upgrade, because it would drop unknown
/// fields.
fn check_downgrade_rejected(cluster: &mut Cluster, from: &Path) -> anyhow::Result<()> {
    cluster.install(1, &from.join("swarmd"));
    cluster.terminate(1);
    cluster.start_daemon(1);
    eventually("the earlier version says that it is too old", || {
        let log = std::fs::read_to_string(cluster.log(1)).unwrap_or_default();
        let is_rejected =
            log.contains("a newer manager wrote it") || log.contains("this manager is older than");
        if is_rejected { Ok(()) } else { Err(log.lines().rev().take(5).collect::<Vec<_>>().join("\n")) }
    });
    cluster.install(1, &binary("swarmd"));
    cluster.terminate(1);
    cluster.restart(1);
    Ok(())
}
