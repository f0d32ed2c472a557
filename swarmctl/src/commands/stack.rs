//! `up`, `down` and `stack`: applications that Compose files describe, as one thing of the cluster.

pub mod compose;
mod deploy;
mod deploy_request;
mod directory_survey;
mod failure_logs;
mod images;
mod list_rollback_remove;
mod local_files;
mod name_clash;
mod note_filter;
mod one_off;
mod print_changes;
mod progress;
mod project;
mod seed_volumes;

use std::process::ExitCode;

use swarm_proto::v1;

use super::{each, logs, service};
use crate::cli::{DownArgs, ProjectArgs, ServiceCommand, StackCommand, UpArgs};
use crate::client::Client;
use crate::failure::Result;
use progress::Until;
pub use project::config;

pub async fn up(client: &Client, args: UpArgs) -> Result<ExitCode> {
    let UpArgs { services, deploy, monitor, dry_run } = args;
    if dry_run {
        let format = crate::output::Format::Table;
        return deploy::plan(client, &deploy.wish, &services, &format).await;
    }
    let until = if monitor { Until::Monitored } else { Until::Settled };
    deploy::deploy(client, &deploy, &services, until).await.map(|()| ExitCode::SUCCESS)
}

pub async fn down(client: &Client, args: DownArgs) -> Result<()> {
    // What is named needs no files: they may be on another machine, or gone.
    let name = name_or_here(client, args.project.project_name.clone(), &args.project).await?;
    list_rollback_remove::remove(client, &name, args.volumes, &args.wait).await
}

pub async fn run(client: &Client, command: StackCommand) -> Result<ExitCode> {
    match command {
        StackCommand::Deploy { name, mut deploy } => {
            deploy.wish.project.project_name = name.or(deploy.wish.project.project_name);
            deploy::deploy(client, &deploy, &[], Until::Monitored).await?;
        }
        StackCommand::Plan { name, mut wish, format } => {
            wish.project.project_name = name.or(wish.project.project_name);
            return deploy::plan(client, &wish, &[], &format.format).await;
        }
        StackCommand::Ls(args) => list_rollback_remove::list(client, &args).await?,
        StackCommand::Ps { name, list } => {
            let services = get(client, name).await?.services;
            service::run(client, ServiceCommand::Ps { services, list }).await?;
        }
        StackCommand::Services { name, list } => {
            let stack = get(client, name).await?;
            service::list(client, &list, |spec| stack.services.contains(&spec.name)).await?;
        }
        StackCommand::Logs { name, lines } => {
            let mut requests = Vec::new();
            for service in get(client, name).await?.services {
                let found = client.services().get(v1::GetServiceRequest { service }).await?.into_inner();
                requests.push(v1::SubscribeLogsRequest { service_id: found.id, ..Default::default() });
            }
            logs::show(client, requests, &lines).await?;
        }
        StackCommand::History { name, format } => {
            list_rollback_remove::history(&get(client, name).await?, &format.format)?;
        }
        StackCommand::Rollback { name, to, dry_run, wait } => {
            let name = name_or_here(client, name, &ProjectArgs::default()).await?;
            return list_rollback_remove::roll_back(client, name, to.unwrap_or(0), dry_run, &wait).await;
        }
        StackCommand::Rm { names, volumes, wait } => {
            each(&names, async |name| list_rollback_remove::remove(client, name, volumes, &wait).await)
                .await?;
        }
        // It needs no cluster, and was run before there was one.
        StackCommand::Config(_) => {}
    }
    Ok(ExitCode::SUCCESS)
}

/// Reads the project, reduced to `services` and their dependencies. Naming a service activates its profiles.
fn open_selected(args: &ProjectArgs, services: &[String]) -> Result<swarm_compose::Project> {
    let mut project = project::open(args)?;
    let activates_profile = services.iter().any(|name| project.disabled.contains_key(name));
    project.select(services).map_err(project::failure)?;
    // The first pass skipped the env files, volumes and secrets of inactive services. Stdin cannot be read twice.
    if activates_profile && !args.file.iter().any(|file| file == "-") {
        project = project::open(&ProjectArgs { profile: project.profiles, ..args.clone() })?;
        project.select(services).map_err(project::failure)?;
    }
    Ok(project)
}

async fn get(client: &Client, name: Option<String>) -> Result<v1::Stack> {
    let name = name_or_here(client, name, &ProjectArgs::default()).await?;
    Ok(client.stacks().get(v1::GetStackRequest { name }).await?.into_inner())
}

/// Without a name, the application of the Compose file here is meant.
pub async fn name_or_here(client: &Client, name: Option<String>, here: &ProjectArgs) -> Result<String> {
    if let Some(name) = name {
        return Ok(name);
    }
    let project = project::open(here)?;
    name_clash::of(client, &project, &seed_volumes::volumes(client).await?).await?;
    Ok(project.name)
}
