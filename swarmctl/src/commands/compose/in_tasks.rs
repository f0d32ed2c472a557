//! `compose exec|attach|cp|export|top|stats|port`: the commands that need running tasks.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::ExitCode;

use swarm_client::container::{has_containers, is_one_off};
use swarm_client::{Api, Container, ContainerState, first_placement};
use swarm_model::PortMode;
use swarm_proto::v1;

use super::deployed::{DeployedServices, running_tasks};
use crate::cli::{
    AttachArgs, ComposeCopyArgs, ComposeExportArgs, ComposePortArgs, ComposeStatsArgs, CopyArgs, ExecArgs,
    ProjectArgs, StatsArgs,
};
use crate::commands::exec::{self, stats};
use crate::commands::{cp, for_each_name, node};
use crate::connection::client::Client;
use crate::display::output::Format;
use crate::failure::{Failure, Result};
use crate::progress::published_ports;
use crate::services;

pub async fn exec(
    client: &Client,
    project: &ProjectArgs,
    index: Option<u32>,
    detach: bool,
    args: ExecArgs,
) -> Result<ExitCode> {
    let task = running_tasks(client, project, &args.task, index).await?.remove(0);
    if detach {
        return exec::exec_detached(
            client,
            ExecArgs { task: task.id, interactive: Some(false), tty: false, ..args },
        )
        .await;
    }
    let tty = !args.no_tty && exec::is_on_terminal();
    exec::exec(client, ExecArgs { task: task.id, interactive: args.interactive.or(Some(true)), tty, ..args })
        .await
}

pub async fn attach(
    client: &Client,
    project: &ProjectArgs,
    index: Option<u32>,
    args: AttachArgs,
) -> Result<ExitCode> {
    let task = running_tasks(client, project, &args.task, index).await?.remove(0);
    exec::attach(client, AttachArgs { task: task.id, ..args }).await
}

pub async fn export(client: &Client, project: &ProjectArgs, args: ComposeExportArgs) -> Result<()> {
    let task = running_tasks(client, project, &args.service, args.index).await?.remove(0);
    cp::export_file_system(client, &task.id, args.output).await
}

pub async fn stats(client: &Client, project: &ProjectArgs, args: ComposeStatsArgs) -> Result<()> {
    let deployed = DeployedServices::find_in_cluster(client, project, &args.services).await?;
    let running = deployed.containers().into_iter().filter(Container::is_up).filter_map(|it| it.task);
    let targets: Vec<String> = running.map(|task| task.id.clone()).collect();
    if targets.is_empty() {
        return Ok(());
    }
    stats::stats(
        client,
        StatsArgs { targets, connections: false, no_stream: args.no_stream, format: args.format.format },
    )
    .await
}

/// Runs `compose cp`. As in Compose, it copies from the first replica, or to all replicas.
pub async fn copy(client: &Client, project: &ProjectArgs, args: ComposeCopyArgs) -> Result<()> {
    let CopyArgs { source, target, archive, follow_link } = args.copy;
    let copy = async |source: &str, target: &str| {
        let (source, target) = (source.to_owned(), target.to_owned());
        cp::run(client, CopyArgs { source, target, archive, follow_link }).await.map(drop)
    };
    match (cp::split_task_path(&source), cp::split_task_path(&target)) {
        (Some((service, path)), None) => {
            let task = tasks_with_files(client, project, service, args.index).await?.remove(0);
            copy(&format!("{}:{path}", task.id), &target).await
        }
        (None, Some((service, path))) => {
            let tasks = tasks_with_files(client, project, service, args.index).await?;
            if source == "-" && tasks.len() > 1 {
                return Err(Failure::usage(format!("cannot copy stdin to several replicas of {service}"))
                    .hint("select one replica with --index N"));
            }
            let targets: Vec<_> = tasks.iter().map(|task| format!("{}:{path}", task.id)).collect();
            for_each_name(&targets, async |target| copy(&source, target).await).await
        }
        (Some(_), Some(_)) | (None, None) => {
            Err(Failure::usage("either the source or the destination must be SERVICE:PATH, but not both")
                .hint("swarmctl compose cp web:/etc/hosts ./hosts"))
        }
    }
}

/// Returns the running tasks or, if there are none, the last tasks of the containers that have exited.
async fn tasks_with_files(
    client: &Client,
    project: &ProjectArgs,
    service: &str,
    index: Option<u32>,
) -> Result<Vec<v1::Task>> {
    let failure = match running_tasks(client, project, service, index).await {
        Ok(tasks) => return Ok(tasks),
        Err(failure) => failure,
    };
    let deployed = DeployedServices::find_in_cluster(client, project, &[service.to_owned()]).await?;
    let mut exited = deployed.containers();
    if !exited.is_empty() && exited.iter().all(|it| it.state == ContainerState::Created) {
        let mut placed = Vec::new();
        for it in
            exited.iter().filter(|it| has_containers(it.service) && index.is_none_or(|slot| slot == it.slot))
        {
            placed.push(first_placement::place(Api::clone(client), it.service.id.clone(), it.slot).await?);
        }
        if !placed.is_empty() {
            return Ok(placed);
        }
        return Err(Failure::failed(format!("service {service} has no files until its first start"))
            .hint(format!("start it first, or copy into its volume with swarmctl compose run --rm -v PATH:/from {service} …")));
    }
    exited.retain(|it| it.exit_code().is_some() && index.is_none_or(|slot| slot == it.slot));
    if exited.iter().any(|it| !is_one_off(it.service)) {
        exited.retain(|it| !is_one_off(it.service));
    }
    let tasks: Vec<_> = exited.iter().filter_map(|it| it.task).cloned().collect();
    if tasks.is_empty() { Err(failure) } else { Ok(tasks) }
}

pub async fn top(client: &Client, project: &ProjectArgs, services: &[String]) -> Result<()> {
    let mut tasks = DeployedServices::find_in_cluster(client, project, services).await?.tasks();
    v1::Task::remove_standbys(&mut tasks);
    tasks.retain(|it| it.has_container() && !it.container_restarts().is_waiting);
    tasks.sort_by(|one, other| (&one.service_name, one.slot).cmp(&(&other.service_name, other.slot)));
    let ids: Vec<String> = tasks.iter().map(|task| task.id.clone()).collect();
    let mut names = tasks.iter().map(v1::Task::name);
    for_each_name(&ids, async |id| {
        println!("{}", names.next().unwrap_or_default());
        stats::top(client, id.to_owned(), &Format::Table).await?;
        println!();
        Ok(())
    })
    .await
}

/// Prints `ADDRESS:PORT`. The address is 0.0.0.0 for a port that every node publishes at all its addresses.
pub async fn port(client: &Client, project: &ProjectArgs, args: &ComposePortArgs) -> Result<()> {
    let ComposePortArgs { service, port: target, index, protocol } = args;
    let task = running_tasks(client, project, service, *index).await?.remove(0);
    let mut service_ports = services::get(client, &task.service_id).await?.ports;
    // The task has the numbers of its host-mode ports, which can differ between tasks.
    let is_host = |port: &v1::PortSpec| port.mode() == v1::port_spec::Mode::Host;
    service_ports.retain(|port| !is_host(port));
    service_ports.extend(task.ports.iter().filter(|port| is_host(port)).cloned());
    let ports = published_ports::from_wire(&service_ports);
    let found = ports.iter().find_map(|port| {
        let is_match = port.target == *target && port.protocol.to_string().eq_ignore_ascii_case(protocol);
        Some((port, port.published.filter(|_| is_match)?))
    });
    let Some((port, published)) = found else {
        let failure = Failure::failed(format!("service {service} does not publish port {target}/{protocol}"));
        return Err(match published_ports::list(&service_ports) {
            all if all.is_empty() => failure,
            all => failure.cause(format!("its published ports are {all}")),
        });
    };
    let address = match (port.host_ips.first(), port.mode) {
        (Some(address), _) => Some(*address),
        (None, PortMode::Host) => {
            node::get(client, &task.node_id).await?.engine.and_then(|engine| engine.data_address.parse().ok())
        }
        (None, PortMode::Ingress) => None,
    };
    println!("{}", SocketAddr::new(address.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED)), published));
    Ok(())
}
