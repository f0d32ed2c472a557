//! `compose`: applies the ordinary commands to the services of a project.

mod deployed;
mod in_tasks;
mod list;
mod one_off;
mod pull;
mod remove;

use std::process::ExitCode;

use super::logs;
use crate::cli::{
    ComposeArgs, ComposeBuildArgs, ComposeCommand, ComposeRestartArgs, KillArgs, ProjectArgs, StopArgs,
};
use crate::client::Client;
use crate::deploy::images::{self, BuildPurpose};
use crate::deploy::{self, local_files, preview, project, refresh, secret_commands, seed_volumes};
use crate::failure::{Failure, Result};
use crate::services::{control, stop_timeout};
use deployed::{DeployedServices, full_names};

pub async fn run(client: &Client, ComposeArgs { project, command }: ComposeArgs) -> Result<ExitCode> {
    match command {
        ComposeCommand::Ps { services, names_only, ps } => {
            let deployed = DeployedServices::find(client, &project, &services).await?;
            list::list_tasks(client, &deployed, names_only, &ps).await?;
        }
        ComposeCommand::Logs { services, lines, .. } => {
            let stack = deploy::resolve_name(client, project.project_name.clone(), &project).await?;
            let targets = logs::LogTarget::project(client, stack, &services).await?;
            logs::show_merged(client, targets, &lines).await?;
        }
        ComposeCommand::Exec { index, exec } => return in_tasks::exec(client, &project, index, exec).await,
        ComposeCommand::Build(args) => build(client, &project, &args).await?,
        ComposeCommand::Restart(args) => restart(client, &project, &args).await?,
        ComposeCommand::Stop(StopArgs { stop, target }) => {
            let names = full_names(client, &project, &target.services).await?;
            stop_timeout::stop(client, &names, stop, &target.wait).await?;
        }
        ComposeCommand::Start(args) => {
            control::start(client, &full_names(client, &project, &args.services).await?, &args.wait).await?;
        }
        ComposeCommand::Kill(KillArgs { signal, target }) => {
            let names = full_names(client, &project, &target.services).await?;
            refresh::kill(client, &project, &names, &signal, &target.wait).await?;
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
        ComposeCommand::Port(args) => in_tasks::port(client, &project, &args).await?,
        ComposeCommand::Top { services } => in_tasks::top(client, &project, &services).await?,
        ComposeCommand::Images(args) => list::list_images(client, &project, &args).await?,
        ComposeCommand::Ls(args) => list::list_projects(client, &args).await?,
        ComposeCommand::Rm(args) => remove::run(client, &project, &args).await?,
        ComposeCommand::Up(_) | ComposeCommand::Down(_) | ComposeCommand::Config(_) => {
            unreachable!("Command::canonical replaces aliases")
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn restart(client: &Client, project: &ProjectArgs, args: &ComposeRestartArgs) -> Result<()> {
    let deployed = DeployedServices::find(client, project, &args.services).await?;
    let specs = deployed.services.into_iter().filter_map(|service| service.spec);
    let specs = specs.filter(|spec| spec.schedule.is_none() || spec.stopped || !args.services.is_empty());
    let names: Vec<String> = specs.map(|spec| spec.name).collect();
    stop_timeout::set(client, &names, args.stop).await?;
    refresh::restart(client, project, &names, &args.wait).await
}

async fn build(client: &Client, project: &ProjectArgs, args: &ComposeBuildArgs) -> Result<()> {
    let mut project = project::open_selected(project, &args.services)?;
    secret_commands::run(&mut project, &args.secrets).await?;
    let mut stack = local_files::to_stack(&project, &seed_volumes::list_volumes(client).await?)
        .map_err(project::to_failure)?;
    stack.services.retain(|name, _| args.services.is_empty() || args.services.contains(name));
    if stack.services.values().all(|member| member.build.is_none()) {
        eprintln!("warning: no service to build");
        return Ok(());
    }
    for build in stack.services.values_mut().filter_map(|member| member.build.as_mut()) {
        build.no_cache |= args.no_cache;
        let arguments = args.build_arg.iter().flatten().filter_map(|argument| argument.split_once('='));
        build.arguments.extend(arguments.map(|(name, value)| (name.to_owned(), value.to_owned())));
    }
    let current = preview::check(client, &project).await?;
    preview::Reservation::new(client, &project, current, None).await?;
    images::build(client, &mut stack, BuildPurpose::Store, args.quiet).await
}
