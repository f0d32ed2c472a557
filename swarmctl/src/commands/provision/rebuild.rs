//! `cluster rebuild`: brings a cluster back on blank servers, from its backup location.
//!
//! The rebuilt cluster records its own progress, so a repeated command skips the steps that are done.

mod forecast;
mod report;
mod volumes;

use std::num::NonZeroUsize;

use futures_util::future;
use swarm_proto::v1;
use swarm_proto::v1::continue_rebuild_request::Step;

use super::health::{self, HealthGoal};
use super::host::{DaemonConnection, Host};
use super::join::{check_arguments, prepare_hosts, request_join, running_daemons};
use crate::cli::{RebuildArgs, Role};
use crate::commands::overview::backups::writable_binds;
use crate::commands::recovery::source::ClusterBackup;
use crate::commands::volume::backup::all_volumes;
use crate::commands::volume::restore_lost::is_lost;
use crate::connection::client::Client;
use crate::connection::context::{ContextEntry, ContextStore, check_name};
use crate::display::prompt::confirm;
use crate::failure::{Failure, Result};

pub async fn rebuild(args: &RebuildArgs) -> Result<()> {
    let (contexts, packages) = (ContextStore::open()?, check_arguments(&args.new)?);
    check_context(&contexts, args)?;
    let backup = ClusterBackup::find(&args.from, &args.access).await?.with_volume_backups(Vec::new()).await?;
    let state = backup.header.state.clone().unwrap_or_default();
    let managers = manager_count(args, state.managers.len())?;
    forecast::print(&backup, args.hold_jobs)?;
    backup.check_layers()?;
    let hosts = Host::probe_all(&args.new.hosts, args.new.install.accept_new_host_keys).await?;
    let platforms = Vec::from_iter(
        hosts.iter().filter_map(|it| swarm_model::Platform::parse(&format!("linux/{}", it.platform.arch))),
    );
    backup
        .contents
        .iter()
        .flat_map(|it| forecast::platform_warnings(it, &platforms))
        .for_each(|it| eprintln!("warning: {it}"));
    let running = running_daemons(&hosts).await?;
    check_blank(&hosts, &running, &state.cluster_id).await?;
    if args.dry_run {
        return Ok(());
    }
    confirm(args.yes).await?;
    let daemons = prepare_hosts(&hosts, running, &state.cluster_id, packages).await?;
    restore_state(&hosts, &daemons, &backup, args).await?;
    hosts
        .iter()
        .try_for_each(|host| contexts.add_ssh_host(&args.name, &state.cluster_id, &host.destination))?;
    contexts.set_current(Some(&args.name))?;
    let manager = &daemons[0].client;
    prepare_jobs(manager, &backup, args.hold_jobs).await?;
    let rebuild = join_nodes(&hosts, &daemons, managers, args).await?;
    report::print_nodes(manager, &rebuild).await?;
    let backup = backup
        .with_volume_backups(all_volumes(manager).await?.into_iter().map(|it| it.name).collect())
        .await?;
    let outcomes = volumes::restore_all(manager, &backup, &rebuild).await?;
    release_pinned_services(manager, &rebuild).await?;
    report::finish(manager, &backup, &rebuild, &outcomes, args).await
}

/// A context with other hosts could lead to the original cluster, which has the same ID.
fn check_context(contexts: &ContextStore, RebuildArgs { name, new, .. }: &RebuildArgs) -> Result<()> {
    check_name(name)?;
    if !contexts.names()?.contains(name)
        || matches!(contexts.entry(name)?, ContextEntry::Ssh { ssh, .. } if ssh.contains(&new.hosts[0]))
    {
        return Ok(());
    }
    Err(Failure::failed(format!("context {name:?} already exists")).hint("choose another name with --name"))
}

fn manager_count(args: &RebuildArgs, former: usize) -> Result<usize> {
    let hosts = args.new.hosts.len();
    let largest_odd = (hosts - 1) | 1;
    match args.managers.map_or(if former <= hosts { former.max(1) } else { largest_odd }, NonZeroUsize::get) {
        managers if managers > hosts => {
            Err(Failure::usage(format!("--managers {managers} exceeds the number of hosts")))
        }
        managers => Ok(managers),
    }
}

/// Fails unless each host is blank, or is a node of an unconfirmed rebuild that the first host has begun.
async fn check_blank(hosts: &[Host], running: &[Option<DaemonConnection>], cluster: &str) -> Result<()> {
    let mut members = Vec::new();
    if let Some(first) = running[0]
        .as_ref()
        .filter(|it| it.status.cluster_id == cluster && it.status.role() == v1::NodeRole::Manager)
    {
        let get =
            || async { first.client.clusters().get_backups(v1::GetClusterBackupsRequest::default()).await };
        let backups = first.client.retry(get).await.map_err(|it| {
            hosts[0].failure(it).with_subject("the server is not blank, and its cluster is not responding")
        })?;
        if backups.get_ref().rebuild.is_some() {
            println!(
                "Resuming the rebuild that {} has begun; its cluster state is kept.",
                hosts[0].destination
            );
            members = health::list_nodes(&first.client).await?;
        }
    }
    for (host, daemon) in hosts.iter().zip(running) {
        let reason = match daemon.as_ref().map(|it| &it.status).filter(|it| !it.cluster_id.is_empty()) {
            Some(status) if members.iter().any(|node| node.id == status.node_id) => continue,
            Some(status) => format!("it is a node of cluster {}", status.cluster_id),
            None if host.has_data().await? => {
                "/var/lib/swarm contains volumes or a cluster membership".to_owned()
            }
            None => continue,
        };
        return Err(host
            .failure(Failure::failed("the server is not blank; nothing was changed"))
            .cause(reason)
            .hint("use another server; to resume an unconfirmed rebuild, list the same servers in the same order"));
    }
    Ok(())
}

async fn restore_state(
    hosts: &[Host],
    daemons: &[DaemonConnection],
    backup: &ClusterBackup,
    args: &RebuildArgs,
) -> Result<()> {
    let (host, first) = (&hosts[0], daemons[0].refreshed().await?);
    if first.status.cluster_id.is_empty() {
        host.report("restoring the images and the cluster state");
        let advertise_address = args.new.advertise_addr.clone().unwrap_or_default();
        let begin = v1::RestoreBegin { advertise_address, rebuild: true, ..Default::default() };
        backup.restore(first.local, begin).await.map_err(|failure| host.failure(failure))?;
    }
    Ok(())
}

/// Runs while the nodes are still paused, so that no job has started.
async fn prepare_jobs(manager: &Client, backup: &ClusterBackup, holds_jobs: bool) -> Result<()> {
    manager
        .retry(|| async { manager.clusters().get_backups(v1::GetClusterBackupsRequest::default()).await })
        .await?;
    if holds_jobs {
        let request = v1::ContinueRebuildRequest { step: Step::HoldJobs.into() };
        manager.retry(|| async { manager.clusters().continue_rebuild(request).await }).await?;
    }
    if backup.contents.is_none() {
        let active = manager.list_services().await?.into_iter().filter(|it| !it.is_stopped());
        let jobs = active.filter_map(|it| it.spec).filter(|it| it.schedule.is_some());
        forecast::print_jobs(&jobs.map(|it| it.name).collect::<Vec<_>>(), holds_jobs);
    }
    Ok(())
}

async fn join_nodes(
    hosts: &[Host],
    daemons: &[DaemonConnection],
    managers: usize,
    args: &RebuildArgs,
) -> Result<v1::Rebuild> {
    let manager: &Client = &daemons[0].client;
    for (index, (host, daemon)) in hosts.iter().zip(daemons).enumerate() {
        request_join(
            host,
            daemon,
            manager,
            if index < managers { Role::Manager } else { Role::Worker },
            &args.new,
        )
        .await?;
    }
    let waits = hosts.iter().zip(daemons).map(|(host, daemon)| {
        health::wait(host, daemon, manager, HealthGoal::Ready, args.new.install.timeout)
    });
    future::try_join_all(waits).await?;
    let request = v1::ContinueRebuildRequest { step: Step::ReplaceNodes.into() };
    let response = manager.retry(|| async { manager.clusters().continue_rebuild(request).await }).await?;
    response
        .into_inner()
        .rebuild
        .ok_or_else(|| Failure::failed("the rebuild was confirmed while this command ran"))
}

/// Relocates the services that wait for a former node although nothing can be restored, e.g. a per-node volume.
async fn release_pinned_services(manager: &Client, rebuild: &v1::Rebuild) -> Result<()> {
    let volumes = all_volumes(manager).await?;
    for service in manager.list_services().await? {
        let pinned = service.data.iter().filter(|it| rebuild.replacements.contains_key(&it.node_id));
        let slots: Vec<u32> = pinned.map(|it| it.slot).collect();
        let has_data = |spec: &v1::ServiceSpec| {
            // A relocation would abandon a single volume, even a restored one.
            let mut mounted = volumes.iter().filter(|it| it.services.contains(&spec.name));
            mounted.any(|it| is_lost(it) || !it.unregistered && it.scope() == v1::VolumeScope::Single)
                || writable_binds(spec).next().is_some()
        };
        if slots.is_empty() || service.spec.as_ref().is_none_or(has_data) {
            continue;
        }
        let (name, request) =
            (service.name(), v1::RelocateServiceRequest { service_id: service.id.clone(), slots });
        match manager.services().relocate(request).await {
            Ok(_) => eprintln!(
                "warning: service {name} starts without the host files and per-node volumes of its former node"
            ),
            Err(status) => eprintln!("warning: cannot relocate service {name}: {}", status.message()),
        }
    }
    Ok(())
}
