//! `cluster upgrade`: restarts one daemon at a time with a new package. Containers keep running.

use futures_util::{StreamExt, TryStreamExt, stream};
use swarm_model::PREVIOUS_FORMAT;
use swarm_proto::v1;

use super::health::{self, HealthGoal};
use super::host::{
    DaemonConnection, Host, OMIT_HOST_HINT, PARALLEL_UPLOADS, STAGED_SWARMCTL, Staged, hosts_or_context,
};
use super::package::{Package, PackageSource};
use super::upgrade_path;
use crate::cli::UpgradeClusterArgs;
use crate::commands::doctor::hostname;
use crate::connection::client::Client;
use crate::connection::context::Target;
use crate::connection::ssh::Destination;
use crate::failure::{Failure, Result};

/// A host to which the new swarmd package has been uploaded.
struct StagedHost {
    host: Host,
    package: Package,
    staged: Staged,
}

/// A [`StagedHost`] whose daemon runs.
struct StagedNode<'a> {
    host: &'a Host,
    package: &'a Package,
    daemon: DaemonConnection,
    is_up_to_date: bool,
}

/// Upgrades the cluster. `context` is used only if the arguments name no hosts.
pub async fn upgrade(context: Result<Target>, args: UpgradeClusterArgs) -> Result<()> {
    let (hosts, cluster) = hosts_or_context(&args.hosts, context, "upgrade")?;
    let hosts = stage_packages(&hosts, &args).await?;
    let mut members = connect_daemons(&hosts).await?;
    let manager = find_manager(&members, cluster.as_deref())?;
    let format = read_state_format(&manager).await?;
    check_upgrade_path(&hosts, format).await?;
    let nodes = health::list_nodes(&manager).await?;
    // A repeated run checks the upgraded nodes first.
    //
    // The leader is upgraded after the other managers, so that leadership changes only once.
    members.sort_by_key(|StagedNode { daemon: DaemonConnection { status, .. }, is_up_to_date, .. }| {
        let is_leader = nodes.iter().any(|node| node.leader && node.id == status.node_id);
        (!is_up_to_date, status.connected, status.role() != v1::NodeRole::Manager, is_leader)
    });
    for (index, member) in members.iter().enumerate() {
        let stopped = format!("upgrade stopped after {index} of {} nodes", members.len());
        upgrade_node(member, &manager, format, &args)
            .await
            .map_err(|failure| failure.with_subject(&stopped))?;
    }
    remove_uploads(&hosts).await?;
    let is_listed = |node: &v1::Node| members.iter().any(|member| member.daemon.status.node_id == node.id);
    let others: Vec<&str> = nodes.iter().filter(|node| !is_listed(node)).map(hostname).collect();
    if others.is_empty() {
        println!("All nodes are up to date.");
    } else if args.hosts.is_empty() {
        return Err(Failure::failed(format!(
            "these nodes are not in the context and were skipped: {}",
            others.join(", ")
        ))
        .hint("add them to the context with swarmctl node add USER@HOST, or list all hosts as arguments"));
    } else {
        println!("The listed nodes are up to date. Not listed: {}", others.join(", "));
    }
    Ok(())
}

/// Uploads the packages to all hosts. No installed file is changed.
async fn stage_packages(destinations: &[Destination], args: &UpgradeClusterArgs) -> Result<Vec<StagedHost>> {
    let mut packages = PackageSource::new(args.install.package.as_deref())?;
    let mut chosen = Vec::new();
    for host in Host::probe_all(destinations, args.install.accept_new_host_keys).await? {
        if host.platform.installed_format.is_none() {
            return Err(host
                .failure(Failure::failed("swarmd is not installed in /usr/bin or /usr/local/bin"))
                .hint(OMIT_HOST_HINT));
        }
        if !host.runs_daemon && !args.start_stopped {
            return Err(host
                .failure(Failure::failed("swarmd is not running"))
                .hint("start swarmd on that host, or pass --start-stopped to upgrade and start it"));
        }
        chosen.push((packages.choose(&host.platform).await.map_err(|failure| host.failure(failure))?, host));
    }
    let uploads = stream::iter(&chosen).map(|(package, host)| host.stage(package));
    let staged: Vec<Staged> = uploads.buffered(PARALLEL_UPLOADS).try_collect().await?;
    let hosts = chosen.into_iter().zip(staged);
    Ok(hosts.map(|((package, host), staged)| StagedHost { host, package, staged }).collect())
}

/// Installs the package at once where the daemon is stopped, because the new version may fix its failure to start.
async fn connect_daemons(hosts: &[StagedHost]) -> Result<Vec<StagedNode<'_>>> {
    if hosts.iter().any(|it| !it.host.runs_daemon)
        && let Some(format) = estimate_state_format(hosts).await?
    {
        check_upgrade_path(hosts, format).await?;
    }
    let mut members = Vec::new();
    for StagedHost { host, package, staged } in hosts {
        if !host.runs_daemon {
            host.activate(package).await?;
        }
        let daemon = host.connect_daemon(STAGED_SWARMCTL).await?;
        members.push(StagedNode {
            host,
            package,
            daemon,
            is_up_to_date: staged.is_current || !host.runs_daemon,
        });
    }
    Ok(members)
}

/// Returns the state format or, if the running managers have no quorum, the highest format that it can be. Without a
/// running manager, the stopped ones are upgraded together, which works from any format.
async fn estimate_state_format(hosts: &[StagedHost]) -> Result<Option<u32>> {
    let mut daemons = Vec::new();
    for StagedHost { host, .. } in hosts.iter().filter(|it| it.host.runs_daemon) {
        daemons.push(host.connect_daemon(STAGED_SWARMCTL).await?);
    }
    daemons.retain(|daemon| daemon.status.role() == v1::NodeRole::Manager);
    let Some(manager) = best_manager(daemons.iter()) else { return Ok(None) };
    let supported = daemons.iter().map(|daemon| daemon.status.state_format).min();
    Ok(read_state_format(&manager.client).await.ok().or(supported))
}

/// Returns 0 if the leader is too old to report the format.
async fn read_state_format(manager: &Client) -> Result<u32> {
    let get = || async { manager.clusters().get(v1::GetClusterRequest {}).await };
    Ok(manager.retry(get).await?.into_inner().state_format())
}

/// Removes the uploads and fails if a package is too new for the cluster.
async fn check_upgrade_path(hosts: &[StagedHost], format: u32) -> Result<()> {
    let outcome = hosts.iter().try_for_each(|it| upgrade_path::check(format, &it.staged.version));
    if outcome.is_err() {
        remove_uploads(hosts).await?;
    }
    outcome
}

async fn remove_uploads(hosts: &[StagedHost]) -> Result<()> {
    for StagedHost { host, .. } in hosts {
        host.remove_staged().await?;
    }
    Ok(())
}

fn best_manager<'a>(daemons: impl Iterator<Item = &'a DaemonConnection>) -> Option<&'a DaemonConnection> {
    let managers = daemons.filter(|daemon| daemon.status.role() == v1::NodeRole::Manager);
    managers.min_by_key(|daemon| (daemon.status.locked, !daemon.status.connected))
}

/// Returns a connection to a manager, after checking that all hosts are in one cluster.
fn find_manager(members: &[StagedNode<'_>], cluster: Option<&str>) -> Result<Client> {
    let manager = best_manager(members.iter().map(|member| &member.daemon)).ok_or_else(|| {
        Failure::usage("none of the hosts is a manager")
            .hint("add a manager to the host arguments; a node that is up to date is not restarted")
    })?;
    let cluster = cluster.unwrap_or(&manager.status.cluster_id);
    match members.iter().find(|member| member.daemon.status.cluster_id != cluster) {
        Some(StagedNode { host, .. }) => Err(host
            .failure(Failure::failed(format!("the host is not a node of cluster {cluster}")))
            .hint(OMIT_HOST_HINT)),
        None => Ok(manager.client.clone()),
    }
}

async fn upgrade_node(
    member: &StagedNode<'_>,
    manager: &Client,
    format: u32,
    args: &UpgradeClusterArgs,
) -> Result<()> {
    let StagedNode { host, package, is_up_to_date, .. } = member;
    // The key is read before the restart, which locks a manager if the cluster uses autolock.
    let unlock_key = health::read_unlock_key(manager).await?;
    if !is_up_to_date {
        if !args.force {
            let advice =
                "fix the cause and run this command again, or pass --force to restart the node anyway";
            check_safe_to_restart(member, manager, format, args)
                .await
                .map_err(|failure| failure.hint(advice))?;
        }
        if !unlock_key.is_empty() && member.daemon.status.role() == v1::NodeRole::Manager {
            host.report(
                "the restart locks this manager (autolock is enabled); if the upgrade is \
                 interrupted, run swarmctl cluster unlock there",
            );
        }
        host.activate(package).await?;
    }
    let daemon = host.connect_unlocked(STAGED_SWARMCTL, &unlock_key).await?;
    let goal = if args.force { HealthGoal::Ready } else { HealthGoal::Healthy };
    health::wait(host, &daemon, manager, goal, args.install.timeout).await?;
    host.report(if *is_up_to_date { "up to date" } else { "upgraded" });
    Ok(())
}

async fn check_safe_to_restart(
    member: &StagedNode<'_>,
    manager: &Client,
    format: u32,
    args: &UpgradeClusterArgs,
) -> Result<()> {
    // A worker that missed the last upgrade is not ready until it is upgraded. In an older cluster, the daemons may
    // not report their format.
    let is_left_behind = format >= PREVIOUS_FORMAT && member.daemon.status.state_format < format;
    if !is_left_behind {
        member.host.report("checking the node's health");
        health::wait(member.host, &member.daemon, manager, HealthGoal::Healthy, args.install.timeout).await?;
    }
    let missing = health::list_nodes(manager).await?.iter().find_map(health::non_voter_reason);
    missing.map_or(Ok(()), |missing| Err(Failure::failed(missing)))
}
