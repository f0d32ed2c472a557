//! Tests a rolling upgrade of real processes under load: a partial upgrade, a downgrade, and then the full upgrade.
//!
//! Containers and their clients must be unaffected, and no acknowledged write may be lost. After every step, every
//! manager must report a converged cluster to clients of both versions.

mod contents;
mod names;
mod routes;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use swarm_model::STATE_FORMAT;
use swarm_proto::v1;

use crate::chaos::checks;
use crate::chaos::clients::Clients;
use crate::chaos::{
    Disruption, MANAGERS, NODES, PORT, SERVICE, deploy, expect_no_disruption, expect_no_failed_requests,
};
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
/// With an unchanged state format, a manager can still be downgraded after the last upgrade.
const LATE_DOWNGRADE: [(u16, Version); 2] = [(1, Earlier), (1, This)];

/// How long a leader of the earliest versions waits for a restarting daemon, minus the time that the agent takes to
/// connect.
const EARLIER_RESTART_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Directory with the swarmd and swarmctl of the earlier version
    #[arg(long, value_name = "DIRECTORY")]
    pub from: PathBuf,
    /// State format of the earlier version
    #[arg(long, value_name = "NUMBER")]
    pub from_format: u32,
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
    let contents = StoredData::create(cluster, &from.join("swarmctl"), options.from_format)?;
    if options.from_format < 13 {
        check_new_client(cluster)?;
    }
    let has_routes = options.from_format >= routes::SINCE_FORMAT;
    let mut routes = has_routes.then(|| Routes::create(cluster, &from.join("swarmctl"))).transpose()?;
    let has_names = options.from_format >= names::SINCE_FORMAT;
    if has_names {
        names::create(cluster);
    }
    let clients = Clients::start(cluster)?;
    let mut upgraded = BTreeSet::new();
    let mut run_step = |cluster: &mut Cluster, step: (u16, Version)| {
        let load = has_names.then(|| names::Load::start(cluster, step.0));
        let mut report = switch_version(cluster, &clients, from, step, &mut upgraded)?;
        let failures = load.map_or(Ok(Vec::new()), names::Load::stop)?;
        if !failures.is_empty() {
            // Queries wait for the next daemon, so a request fails if the restart outlasts the client's timeout.
            let had_no_dns_process = step.1 == This && options.from_format < names::DNS_PROCESS_SINCE_FORMAT;
            ensure!(had_no_dns_process, "{report}; requests that resolve a name failed: {failures:?}");
            report += &format!("; the earlier version resolves no names while stopped: {failures:?}");
        }
        if let Some(routes) = &mut routes {
            routes.check_replaced(cluster, step.0).with_context(|| report.clone())?;
        }
        anyhow::Ok(report)
    };
    for step in UPGRADE_AND_DOWNGRADE.into_iter().chain(UPGRADE_ALL_BUT_LAST) {
        log_progress(&run_step(cluster, step)?);
    }
    if options.from_format < DISK_LIMIT_SINCE_FORMAT {
        check_new_option_rejected(cluster)?;
    }
    log_progress(&run_step(cluster, LAST_UPGRADE)?);
    eventually("what is new is possible after the last upgrade", || {
        let output = cluster.ctl(CREATE_WITH_DISK_LIMIT);
        if output.code == 0 { Ok(()) } else { Err(output.stderr) }
    });
    if options.from_format < STATE_FORMAT {
        expect_no_disruption(cluster, &clients, |cluster| check_downgrade_rejected(cluster, from))
            .context("an earlier swarmd on a state that it cannot read")?;
    } else {
        for step in LATE_DOWNGRADE {
            log_progress(&run_step(cluster, step)?);
        }
    }
    if has_names {
        for node in 1..=NODES {
            let load = names::Load::start(cluster, node);
            expect_no_disruption(cluster, &clients, |cluster| names::upgrade_again(cluster, node))?;
            let failures = load.stop()?;
            ensure!(failures.is_empty(), "requests that resolve a name failed on node {node}: {failures:?}");
        }
        log_progress("names: no request failed in a second upgrade of all nodes");
    }
    if let Some(routes) = routes {
        let requests = routes.finish(cluster)?;
        log_progress(&format!(
            "routes: {requests} HTTPS requests, none failed; the certificates are unchanged"
        ));
    }
    let counts = clients.stop()?;
    log_progress(&format!("intact after the upgrade: {}", contents.check(cluster)?.join(", ")));
    Ok(counts)
}

/// Installs `version` on one node, and returns a summary. `upgraded` holds the nodes that run this version.
fn switch_version(
    cluster: &mut Cluster,
    clients: &Clients,
    from: &Path,
    (number, version): (u16, Version),
    upgraded: &mut BTreeSet<u16>,
) -> anyhow::Result<String> {
    let (description, swarmd) = match version {
        Earlier => (format!("node {number} goes back to the earlier version"), from.join("swarmd")),
        This => (format!("node {number} is upgraded"), binary("swarmd")),
    };
    let mut downtime = Duration::ZERO;
    let reinstall = |cluster: &mut Cluster| {
        cluster.install(number, &swarmd);
        let started = Instant::now();
        cluster.terminate(number);
        cluster.restart(number);
        downtime = started.elapsed();
        Ok(())
    };
    let Disruption { recovery_time, replaced } =
        expect_no_failed_requests(cluster, clients, reinstall).with_context(|| description.clone())?;
    match version {
        Earlier => upgraded.remove(&number),
        This => upgraded.insert(number),
    };
    let leader = checks::wait_converged(cluster)?;
    let may_replace = !upgraded.contains(&leader) && downtime > EARLIER_RESTART_TIMEOUT;
    ensure!(replaced.is_empty() || may_replace, "{description}: containers were replaced: {replaced:?}");
    check_lists(cluster, from).with_context(|| description.clone())?;
    check_network(cluster, number);
    let replacement_note = match replaced.len() {
        0 => String::new(),
        count => format!(
            "; {count} tasks were replaced, as the earlier version leads and takes a node for lost whose daemon is away for {:.1} s",
            downtime.as_secs_f64()
        ),
    };
    let (recovery_time, writes) = (recovery_time.as_secs_f64(), clients.writes());
    Ok(format!("{description}: whole after {recovery_time:.1} s, {writes} writes so far{replacement_note}"))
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

const DISK_LIMIT_SINCE_FORMAT: u32 = 3;
const CREATE_WITH_DISK_LIMIT: &str =
    "service create --replicas=0 --name=limited --limit-disk 100M --detach demo:1";

/// Checks that upgraded managers reject an option that the last old manager would drop, regardless of which manager
/// leads.
fn check_new_option_rejected(cluster: &Cluster) -> anyhow::Result<()> {
    for number in (1..=MANAGERS).filter(|number| *number != LAST_UPGRADE.0) {
        let output = cluster.ctl_at(number, CREATE_WITH_DISK_LIMIT);
        let refused = output.code != 0 && output.stderr.contains("cannot use --limit-disk until all nodes");
        let last = LAST_UPGRADE.0;
        ensure!(refused, "a disk limit at node {number}, while node {last} knows none: {output:?}");
    }
    Ok(())
}

/// Checks that the new client rejects options that older managers would ignore, e.g. by opening the port on all
/// addresses.
fn check_new_client(cluster: &Cluster) -> anyhow::Result<()> {
    let loopback = ["service", "create", "--name=local", "--publish=127.0.0.1:9000:80", "--detach", "demo:1"];
    for (command, message) in [
        (&loopback[..], "that the managers do not support"),
        (&["stop", SERVICE], "the managers do not support stopped services"),
    ] {
        let output = cluster.ctl(command);
        let is_rejected = output.code == 1 && output.stderr.contains(message);
        ensure!(is_rejected, "{command:?} with older managers: {output:?}");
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
