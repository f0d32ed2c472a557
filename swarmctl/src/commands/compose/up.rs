//! `up`, `compose create` and `compose scale`.

use std::process::ExitCode;

use swarm_client::container::is_one_off;

use super::deployed::DeployedServices;
use super::foreground;
use super::remove::remove_services;
use crate::cli::{ProjectArgs, ProjectFiles, TransientServices, UpArgs, UpOptions, WaitArgs};
use crate::commands::stack::plan;
use crate::connection::client::Client;
use crate::deploy::apply::{self, ExitedServicePolicy};
use crate::deploy::progress::FollowUntil;
use crate::deploy::project;
use crate::display::output::Format;
use crate::failure::{Failure, Result};

pub async fn run(client: &Client, args: UpArgs) -> Result<ExitCode> {
    let UpArgs { services, mut deploy, foreground, .. } = args;
    let mode = deploy.stack_args.project.mode;
    let awaited = foreground.exit_code_from.iter().map(|name| ("--exit-code-from", name.clone()));
    deploy.stack_args.up = UpOptions {
        no_deps: args.no_deps,
        no_start: args.no_start,
        no_recreate: args.no_recreate,
        recreates_dependencies: args.always_recreate_deps,
        renews_anonymous_volumes: args.renew_anon_volumes,
        expects_exits: foreground.aborts() && !mode.starts_containers,
        transient: if foreground.aborts() && !args.no_start {
            TransientServices::All
        } else {
            TransientServices::None
        },
        run_target: None,
        named_services: awaited
            .chain(foreground.attach.iter().map(|name| ("--attach", name.clone())))
            .collect(),
        stop_timeout: args.stop,
        adopted: None,
    };
    if args.is_scale {
        deploy.stack_args.project_files = ProjectFiles::from_environment().map_err(Failure::usage)?;
    }
    deploy.stack_args.force_recreate |= args.renew_anon_volumes;
    if args.dry_run {
        let code = plan::plan(client, &deploy.stack_args, &services, &Format::Table).await?;
        return Ok(if mode.has_compose_exit_codes { ExitCode::SUCCESS } else { code });
    }
    let is_detached = deploy.wait.detach || deploy.wait_anyway || args.no_start || args.is_scale;
    let attaches = foreground.is_requested() && !args.no_start || mode.attaches && !is_detached;
    if mode.prints_containers && !attaches {
        crate::stdio::print_results_to_stderr();
    }
    if mode.keeps_orphans {
        let project = &deploy.stack_args.project;
        handle_orphans(client, project, deploy.stack_args.remove_orphans, !services.is_empty()).await?;
    }
    if attaches {
        return foreground::up(client, deploy, &services, &foreground).await;
    }
    // In exact mode, `-d` only keeps the logs from being shown.
    deploy.wait.detach &= !deploy.wait_anyway && !mode.attaches;
    let settled = args.settle.map_or(FollowUntil::SETTLED, FollowUntil::Settled);
    let until = if args.monitor { FollowUntil::MonitoringDone } else { settled };
    apply::deploy(client, &deploy, &services, until, ExitedServicePolicy::Rerun).await?;
    Ok(ExitCode::SUCCESS)
}

/// Removes the services that are no longer in the files, or warns of them. A deployment of the whole project removes
/// the stack's own orphans in the same revision, where the data rule sees a renamed service.
pub async fn handle_orphans(
    client: &Client,
    args: &ProjectArgs,
    removes: bool,
    is_partial: bool,
) -> Result<()> {
    if args.preview.is_some() {
        return Ok(());
    }
    let (deployed, files) = (DeployedServices::find(client, args, &[]).await?, project::open(args)?);
    let mut orphans = deployed.orphans(&files);
    if removes {
        orphans.retain(|name| is_partial || deployed.state.service(name).is_some_and(is_one_off));
        return remove_services(client, &orphans, &WaitArgs { quiet: true, ..WaitArgs::default() }).await;
    }
    if !orphans.is_empty()
        && files.variables.get("COMPOSE_IGNORE_ORPHANS").is_none_or(|it| it == "false" || it == "0")
    {
        eprintln!(
            "warning: found orphan containers of {}; to remove them, add --remove-orphans",
            orphans.join(", ")
        );
    }
    Ok(())
}
