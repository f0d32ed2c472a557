//! `up`, `down` and `stack`: manage an application from Compose files as one cluster object.

mod colocated_members;
pub mod compose;
mod deploy;
mod deploy_request;
mod directory_stats;
mod failure_logs;
mod foreground;
mod host_directories;
mod images;
mod list_rollback_remove;
mod local_files;
mod name_clash;
mod note_filter;
mod one_off;
pub mod preview;
mod print_changes;
mod progress;
mod project;
mod pulled_images;
pub mod refresh;
mod secret_commands;
mod seed_volumes;
mod traefik;
mod up_options;

use std::process::ExitCode;

use swarm_proto::v1;

use super::{for_each_name, logs, service, stop_timeout};
use crate::cli::{DownArgs, ProjectArgs, ServiceCommand, StackCommand, StackSpecArgs, UpArgs, UpOptions};
use crate::client::Client;
use crate::failure::Result;
use progress::FollowUntil;
pub use project::config;
pub use traefik::print_routes;

pub async fn up(client: &Client, args: UpArgs) -> Result<ExitCode> {
    let UpArgs { services, mut deploy, monitor, dry_run, no_deps, stop, foreground, .. } = args;
    let (is_foreground, exit_code_service) = (foreground.is_requested(), foreground.exit_code_from.clone());
    deploy.stack_args.up = UpOptions { no_deps, is_foreground, exit_code_service, stop_timeout: stop };
    if dry_run {
        let format = crate::output::Format::Table;
        return deploy::plan(client, &deploy.stack_args, &services, &format).await;
    }
    if is_foreground {
        return foreground::up(client, deploy, &services, &foreground).await;
    }
    deploy.wait.detach &= !deploy.wait_anyway;
    let until = if monitor { FollowUntil::MonitoringDone } else { FollowUntil::Settled };
    deploy::up(client, &deploy, &services, until).await.map(|_| ExitCode::SUCCESS)
}

pub async fn down(client: &Client, mut args: DownArgs) -> Result<()> {
    args.volumes |= args.project.preview.is_some();
    // With a project name, the Compose files are not read: they may be on another machine, or deleted.
    let name = resolve_name(client, args.project.project_name.clone(), &args.project).await?;
    if args.stop.seconds().is_some() {
        let services = client.services().list(v1::ListServicesRequest {}).await?.into_inner().services;
        let specs = services.into_iter().filter_map(|service| service.spec);
        let in_stack = specs.filter(|spec| spec.labels.get(swarm_model::Stack::LABEL) == Some(&name));
        stop_timeout::set(client, &in_stack.map(|spec| spec.name).collect::<Vec<_>>(), args.stop).await?;
    }
    list_rollback_remove::down(client, &name, &args).await
}

pub async fn run(client: &Client, command: StackCommand) -> Result<ExitCode> {
    match command {
        StackCommand::Deploy { name, mut deploy } => {
            deploy.stack_args.project.project_name = name.or(deploy.stack_args.project.project_name);
            deploy.wait.detach &= !deploy.wait_anyway;
            deploy::deploy(client, &deploy, &[], FollowUntil::MonitoringDone).await?;
        }
        StackCommand::Plan { name, mut stack_args, format } => {
            stack_args.project.project_name = name.or(stack_args.project.project_name);
            return deploy::plan(client, &stack_args, &[], &format.format).await;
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
            let name = resolve_name(client, name, &ProjectArgs::default()).await?;
            logs::show(client, vec![logs::LogTarget::stack(client, name).await?], &lines).await?;
        }
        StackCommand::History { name, format } => {
            list_rollback_remove::history(&get(client, name).await?, &format.format)?;
        }
        StackCommand::Rollback { name, to, dry_run, wait } => {
            let name = resolve_name(client, name, &ProjectArgs::default()).await?;
            return list_rollback_remove::roll_back(client, name, to.unwrap_or(0), dry_run, &wait).await;
        }
        StackCommand::Restore(args) => super::stack_restore::run(client, &args).await?,
        StackCommand::Rm { names, volumes, purge, wait } => {
            for_each_name(&names, async |name| {
                list_rollback_remove::remove(client, name, volumes, purge, &wait).await
            })
            .await?;
        }
        // `stack config` needs no cluster, so it was handled before connecting.
        StackCommand::Config(_) => {}
    }
    Ok(ExitCode::SUCCESS)
}

/// Loads the selected services of the project, and creates the undeclared volumes that `compose run -v` names.
async fn open_for_deployment(
    client: &Client,
    stack_args: &StackSpecArgs,
    services: &[String],
) -> Result<swarm_compose::Project> {
    let mut project = open_selected(&preview::project_args(client, stack_args).await?, services)?;
    if stack_args.up.no_deps {
        project.skip_dependencies(services);
    }
    secret_commands::check_deployed(client, &project, &stack_args.secrets).await?;
    secret_commands::run(&mut project, &stack_args.secrets).await?;
    // A preview declares these volumes as its own.
    if project.preview.is_none() {
        one_off::mounts::create_missing_volumes(client, &project).await?;
    }
    Ok(project)
}

/// Reads the project, reduced to `services` and their dependencies. Naming a service activates its profiles.
fn open_selected(args: &ProjectArgs, services: &[String]) -> Result<swarm_compose::Project> {
    let mut project = project::open(args)?;
    let activates_profile = services.iter().any(|name| project.disabled_services.contains_key(name));
    project.select(services).map_err(project::to_failure)?;
    // Reload with the new profiles, as the first load skipped inactive services' files. Stdin cannot be reread.
    if activates_profile && !args.file.iter().any(|file| file == "-") {
        project = project::open(&ProjectArgs { profile: project.active_profiles, ..args.clone() })?;
        project.select(services).map_err(project::to_failure)?;
    }
    Ok(project)
}

async fn get(client: &Client, name: Option<String>) -> Result<v1::Stack> {
    let name = resolve_name(client, name, &ProjectArgs::default()).await?;
    Ok(client.stacks().get(v1::GetStackRequest { name }).await?.into_inner())
}

/// Returns `name`, or without it the name of the Compose project that `here` selects. With `--preview`, returns the
/// stack of that project's preview.
pub async fn resolve_name(client: &Client, name: Option<String>, here: &ProjectArgs) -> Result<String> {
    if let Some(preview) = &here.preview {
        let stack = match name {
            Some(of) => swarm_model::Preview::stack_name(&of, preview),
            None => project::open(here)?.project_name,
        };
        return preview::find(client, &stack, preview).await.map(|_| stack);
    }
    if let Some(name) = name {
        return Ok(name);
    }
    let project = project::open(here)?;
    name_clash::check_origin(client, &project, &seed_volumes::list_volumes(client).await?).await?;
    Ok(project.project_name)
}

/// The name and directory of the Compose project that the current directory belongs to.
pub fn project_directory() -> Option<(String, String)> {
    project::open(&ProjectArgs::default()).ok().map(|project| (project.project_name, project.directory))
}
