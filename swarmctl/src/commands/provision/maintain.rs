//! `cluster maintain`: patches and reboots one node at a time, and stops at the first failure.

mod plan;
#[cfg(test)]
mod plan_tests;
mod turn;

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_proto::v1;

use super::health;
use super::host::{Host, OMIT_HOST_HINT, hosts_or_context};
use crate::cli::MaintainArgs;
use crate::commands::capacity::node_loss_warnings;
use crate::commands::doctor::hostname;
use crate::commands::node_drain::format_names;
use crate::connection::client::Client;
use crate::connection::context::Target;
use crate::connection::ssh::Destination;
use crate::connection::ssh::tunnel::Tunnel;
use crate::display::prompt::confirm;
use crate::failure::{Failure, FailureCode, Result};
use plan::{Baseline, Snapshot};
use turn::Turn;

/// The checks before the start are repeated, because a new leader needs a moment to receive all reports.
const START_RETRIES: u32 = 20;
const START_RETRY_DELAY: Duration = Duration::from_millis(500);
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(120);

/// A host to maintain, and its node.
struct Member {
    host: Host,
    node_id: String,
}

pub async fn maintain(context: Result<Target>, args: MaintainArgs) -> Result<()> {
    let (mut members, manager) = connect(context, &args).await?;
    let mut snapshot = read_snapshot(&manager).await?;
    for _ in 0..START_RETRIES {
        if check_start(&snapshot, &members, &args).is_ok() {
            break;
        }
        tokio::time::sleep(START_RETRY_DELAY).await;
        snapshot = read_snapshot(&manager).await?;
    }
    members.sort_by_key(|member| snapshot.rank(&member.node_id));
    print_plan(&snapshot, &members, &args)?;
    for member in members.iter().filter(|_| snapshot.nodes.len() > 1) {
        node_loss_warnings(&manager, &member.node_id).await.iter().for_each(|warning| eprintln!("{warning}"));
    }
    check_start(&snapshot, &members, &args).map_err(|failure| failure.with_subject("nothing was changed"))?;
    if args.dry_run {
        return Ok(());
    }
    confirm(args.yes).await?;
    let (baseline, total, mut done) = (snapshot.baseline(), members.len(), args.skip.clone());
    while !members.is_empty() {
        let stopped = format!("maintenance stopped after {} of {total} nodes", total - members.len());
        let renewed = read_snapshot(&manager).await;
        snapshot = renewed.map_err(|failure| failure.with_subject(&stopped).hint(resume_hint(&done)))?;
        // The leader may have changed.
        members.sort_by_key(|member| snapshot.rank(&member.node_id));
        let member = members.remove(0);
        let mut turn = Turn::new(&member, &manager, &baseline, &args);
        let outcome = turn.run(&snapshot).await;
        if turn.is_host_done {
            done.push(member.host.destination.clone());
        }
        if let Err(failure) = outcome {
            let next = match members.len() {
                0 if turn.is_host_done => "no node remains; find the cause with swarmctl status".to_owned(),
                _ => resume_hint(&done),
            };
            let hint = format!("{}\n        {next}", turn.describe_state());
            return Err(failure.with_subject(&stopped).hint(hint));
        }
    }
    println!("Maintenance is complete on {total} of {} nodes.", snapshot.nodes.len());
    Ok(())
}

fn resume_hint(done: &[Destination]) -> String {
    let done: Vec<String> = done.iter().map(ToString::to_string).collect();
    let skip = if done.is_empty() { String::new() } else { format!(" with --skip {}", done.join(",")) };
    format!("fix the cause, then run this command again{skip}")
}

/// Checks the hosts without changing them, and connects to the managers.
async fn connect(context: Result<Target>, args: &MaintainArgs) -> Result<(Vec<Member>, Client)> {
    let known = match &context {
        Ok(Target::SshManagers { hosts, cluster, .. }) => Some((hosts.clone(), cluster.clone())),
        _ => None,
    };
    let (mut hosts, mut cluster) = hosts_or_context(&args.hosts, context, "maintain")?;
    if let Some(unknown) = args.skip.iter().find(|host| !hosts.contains(host)) {
        let hosts: Vec<String> = hosts.iter().map(ToString::to_string).collect();
        return Err(Failure::usage(format!("invalid --skip {unknown}: must be one of {}", hosts.join(", "))));
    }
    let selected: Vec<Destination> = hosts.iter().filter(|host| !args.skip.contains(host)).cloned().collect();
    let mut members: Vec<Member> = Vec::new();
    for host in Host::probe_all(&selected, args.accept_new_host_keys).await? {
        check_host(&host, args).await?;
        let status = host.connect_daemon("swarmctl").await?.status;
        if status.node_id.is_empty()
            || *cluster.get_or_insert_with(|| status.cluster_id.clone()) != status.cluster_id
        {
            return Err(host
                .failure(Failure::failed("the host is not a node of this cluster"))
                .hint(OMIT_HOST_HINT));
        }
        if members.iter().any(|member| member.node_id == status.node_id) {
            return Err(host.failure(Failure::usage("the node is listed twice")));
        }
        members.push(Member { host, node_id: status.node_id });
    }
    let cluster =
        cluster.filter(|_| !members.is_empty()).ok_or_else(|| Failure::usage("all hosts are skipped"))?;
    let others = known.filter(|(_, id)| *id == cluster).into_iter().flat_map(|(others, _)| others);
    hosts.extend(others.filter(|host| !hosts.contains(host)).collect::<Vec<_>>());
    let channel = Tunnel::to_managers(hosts, &cluster).connect().await.map_err(|failure| {
        failure.hint(
            "add a running manager to the host arguments; to leave it unchanged, also pass it to --skip",
        )
    })?;
    Ok((members, Client::for_node(channel).gated()))
}

async fn check_host(host: &Host, args: &MaintainArgs) -> Result<()> {
    let fail = |message: &str, hint: &str| Err(host.failure(Failure::failed(message)).hint(hint));
    if !host.runs_daemon {
        return fail("swarmd is not running", "start swarmd on that host, or pass the host to --skip");
    }
    if args.patch && args.patch_command.is_none() && !host.has_package_manager {
        return fail(
            "no supported package manager found (apt-get, dnf, yum, zypper, pacman)",
            "pass --patch-command",
        );
    }
    // Containers share the boot ID of their host, so the host name is compared too.
    let local = |name: &str| std::fs::read_to_string(format!("/proc/sys/kernel/{name}")).unwrap_or_default();
    if args.reboot.is_some()
        && local("hostname").trim() == host.hostname
        && local("random/boot_id").trim() == host.boot_id().await?
    {
        return fail(
            "this command runs on that host and would not survive its reboot",
            "run it on another machine, or pass the host to --skip",
        );
    }
    Ok(())
}

fn print_plan(snapshot: &Snapshot, members: &[Member], args: &MaintainArgs) -> Result<()> {
    for Member { host, node_id } in members {
        let removed =
            || host.failure(Failure::failed("the node was removed from the cluster")).hint(OMIT_HOST_HINT);
        let node = snapshot.node(node_id).ok_or_else(removed)?;
        println!("{}", snapshot.describe(node, args.patches(), args.reboot).join("\n"));
    }
    let others = snapshot.nodes.iter().filter(|node| members.iter().all(|member| member.node_id != node.id));
    let others: Vec<String> = others.map(|node| hostname(node).to_owned()).collect();
    if !others.is_empty() {
        println!("Not included: {}", format_names(&others));
    }
    Ok(())
}

fn check_start(snapshot: &Snapshot, members: &[Member], args: &MaintainArgs) -> Result<()> {
    let first = members.iter().min_by_key(|member| snapshot.rank(&member.node_id));
    if let Some(risk) = first.and_then(|first| snapshot.quorum_risk(&first.node_id)) {
        return Err(Failure::failed("a manager is missing from the quorum")
            .cause(risk)
            .hint("bring that manager back, or demote it; see swarmctl node ls"));
    }
    for node in members.iter().filter_map(|member| snapshot.node(&member.node_id)) {
        let stranded = snapshot.stranded_tasks(node);
        if !stranded.is_empty() {
            return Err(Failure::failed(format!("node {} is paused", hostname(node)))
                .cause(format!("these tasks could not start again: {}", format_names(&stranded)))
                .hint("make the node active, or pass its host to --skip"));
        }
    }
    let degraded = snapshot.degraded_services(&Baseline::default());
    if degraded.is_empty() || args.allow_degraded {
        return Ok(());
    }
    Err(Failure::failed("some services are missing tasks")
        .cause(format_names(&degraded))
        .hint("fix the cause (swarmctl status), or pass --allow-degraded"))
}

async fn read_snapshot(manager: &Client) -> Result<Snapshot> {
    read_snapshot_with(manager, manager.snapshot().list_tasks()).await
}

/// Returns all tasks of the services that have a container on the node.
async fn tasks_around(manager: &Client, node_id: &str) -> Result<Vec<v1::Task>> {
    let request = || v1::ListTasksRequest { node_id: node_id.to_owned(), ..Default::default() };
    let own = manager.retry(|| async { manager.tasks().list(request()).await }).await?.into_inner().tasks;
    let services: BTreeSet<_> = own.iter().filter(|it| it.has_container()).map(|it| &it.service_id).collect();
    Ok(futures_util::future::try_join_all(services.into_iter().map(|id| manager.tasks_of(id)))
        .await?
        .concat())
}

async fn read_snapshot_with(
    manager: &Client,
    tasks: impl Future<Output = Result<Vec<v1::Task>>>,
) -> Result<Snapshot> {
    let read = async {
        let nodes = health::list_nodes(manager).await?;
        let services = manager.retry(|| async { manager.services().list(v1::ListServicesRequest {}).await });
        let services = services.await?.into_inner().services;
        let tasks = tasks.await?;
        let overview =
            manager.retry(|| async { manager.overview().get(v1::GetOverviewRequest::default()).await });
        Ok(Snapshot { nodes, services, tasks, overview: overview.await?.into_inner() })
    };
    let timed_out = |_| Failure::new(FailureCode::Timeout, "the managers are not responding");
    tokio::time::timeout(SNAPSHOT_TIMEOUT, read).await.map_err(timed_out)?
}
