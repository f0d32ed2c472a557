//! `up`, `down` and `compose`: apply the ordinary commands to the services of a project.

mod build;
mod deployed;
pub mod down;
mod events;
mod foreground;
mod in_tasks;
mod lifecycle;
mod list;
mod logs;
mod one_off;
pub mod progress_json;
mod ps;
mod pull;
mod remove;
pub mod up;
mod watch;

use std::process::ExitCode;

use swarm_client::container::is_one_off;

use crate::cli::compose_mode::COMPOSE_VERSION;
use crate::cli::{ComposeArgs, ComposeCommand, ComposeVersionArgs, ProjectArgs};
use crate::connection::client::Client;
use crate::failure::{Failure, Result};
use crate::services::control::MixedDataPolicy;

pub async fn run(client: &Client, ComposeArgs { project, global, command }: ComposeArgs) -> Result<ExitCode> {
    if global.dry_run && !only_reads(&command) {
        return dry_run(client, &project, &command).await.map(|()| ExitCode::SUCCESS);
    }
    match command {
        ComposeCommand::Ps(args) => ps::run(client, &project, args).await?,
        ComposeCommand::Logs(args) => logs::run(client, &project, args).await?,
        ComposeCommand::Exec { index, detach, exec } => {
            return in_tasks::exec(client, &project, index, detach, exec).await;
        }
        ComposeCommand::Attach { index, attach, .. } => {
            return in_tasks::attach(client, &project, index, attach).await;
        }
        ComposeCommand::Build(args) => build::build(client, &project, &args).await?,
        ComposeCommand::Push(args) => build::push(client, &project, &args).await?,
        ComposeCommand::Restart(args) => lifecycle::restart(client, &project, &args).await?,
        ComposeCommand::Stop(args) => lifecycle::stop(client, &project, &args).await?,
        ComposeCommand::Start { target, refuse_mixed_data } => {
            let policy = if refuse_mixed_data { MixedDataPolicy::Refuse } else { MixedDataPolicy::Accept };
            lifecycle::start(client, &project, &target, policy).await?
        }
        ComposeCommand::Kill { kill, remove_orphans } => {
            lifecycle::kill(client, &project, &kill, remove_orphans).await?
        }
        ComposeCommand::Pause { services } => {
            lifecycle::set_paused(client, &project, &services, true).await?
        }
        ComposeCommand::Unpause { services } => {
            lifecycle::set_paused(client, &project, &services, false).await?
        }
        ComposeCommand::Wait { services, down_project } => {
            return lifecycle::wait(client, project, &services, down_project).await;
        }
        ComposeCommand::Run(args) => return one_off::run(client, project, &args).await,
        ComposeCommand::Pull(_) if project.preview.is_some() => {
            return Err(Failure::usage(
                "compose pull does not support --preview, because stacks share pulled images",
            )
            .hint("swarmctl up --preview NAME --pull always"));
        }
        ComposeCommand::Pull(args) => pull::run(client, &project, &args).await?,
        ComposeCommand::Cp(args) => in_tasks::copy(client, &project, args).await?,
        ComposeCommand::Export(args) => in_tasks::export(client, &project, args).await?,
        ComposeCommand::Port(args) => in_tasks::port(client, &project, &args).await?,
        ComposeCommand::Top { services } => in_tasks::top(client, &project, &services).await?,
        ComposeCommand::Stats(args) => in_tasks::stats(client, &project, args).await?,
        ComposeCommand::Events(args) => events::run(client, &project, &args).await?,
        ComposeCommand::Images(args) => list::list_images(client, &project, &args).await?,
        ComposeCommand::Volumes(args) => list::list_volumes(client, &project, &args).await?,
        ComposeCommand::Ls(args) => list::list_projects(client, project.mode, &args).await?,
        ComposeCommand::Rm(args) => remove::run(client, &project, &args).await?,
        ComposeCommand::Watch(args) => watch::run(client, &project, &args).await?,
        ComposeCommand::Up(_)
        | ComposeCommand::Create(_)
        | ComposeCommand::Scale(_)
        | ComposeCommand::Down(_)
        | ComposeCommand::Config(_)
        | ComposeCommand::Version(_) => unreachable!("the command is an alias, or needs no cluster"),
    }
    Ok(ExitCode::SUCCESS)
}

/// Lists the containers that a command would act on.
async fn dry_run(client: &Client, project: &ProjectArgs, command: &ComposeCommand) -> Result<()> {
    let (verb, services) = match command {
        ComposeCommand::Down(args) if args.volumes => ("remove, with its volumes,", &args.services),
        ComposeCommand::Down(args) => ("remove", &args.services),
        ComposeCommand::Stop(args) => ("stop", &args.target.services),
        ComposeCommand::Start { target, .. } => ("start", &target.services),
        ComposeCommand::Restart(args) => ("restart", &args.services),
        ComposeCommand::Kill { kill, .. } => ("signal", &kill.target.services),
        ComposeCommand::Pause { services } => ("pause", services),
        ComposeCommand::Unpause { services } => ("resume", services),
        _ => return Err(Failure::usage("this command does not support --dry-run; nothing was changed")),
    };
    let mut selection = project.clone();
    if let ComposeCommand::Down(args) = command {
        selection.clone_from(&args.project);
        selection.inherit(project.clone());
    }
    let deployed = deployed::DeployedServices::find(client, &selection, services).await?;
    for container in deployed.containers().iter().filter(|it| !is_one_off(it.service)) {
        progress_json::print_dry_run(command, container);
        eprintln!("dry run: would {verb} {} ({})", container.name(), container.state_name());
    }
    Ok(())
}

fn only_reads(command: &ComposeCommand) -> bool {
    use ComposeCommand::{Events, Images, Logs, Ls, Port, Ps, Stats, Top, Volumes};
    matches!(
        command,
        Ps(_) | Logs(_) | Port(_) | Top { .. } | Stats(_) | Events(_) | Images(_) | Volumes(_) | Ls(_)
    )
}

/// Scripts check Compose's version before they use a feature, so this is the version that exact mode follows.
pub fn print_version(args: &ComposeVersionArgs) {
    match (args.short, args.format.as_str()) {
        (true, _) => println!("{COMPOSE_VERSION}"),
        (false, "json") => println!("{}", serde_json::json!({ "version": format!("v{COMPOSE_VERSION}") })),
        (false, _) => {
            println!("Docker Compose version v{COMPOSE_VERSION}");
            eprintln!("provided by swarmctl {}", env!("CARGO_PKG_VERSION"));
        }
    }
}
