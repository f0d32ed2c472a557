//! `compose rm`: removes stopped services and, only with `--volumes`, their anonymous volumes.

use swarm_model::SystemFields;
use swarm_proto::v1;

use super::deployed::DeployedServices;
use crate::cli::{ComposeRmArgs, ProjectArgs, ServiceCommand, VolumeCommand, WaitArgs};
use crate::client::Client;
use crate::commands::{service, volume};
use crate::failure::{Failure, Result};
use crate::prompt::{self, Echo};
use crate::services::control;

pub async fn run(client: &Client, project: &ProjectArgs, args: &ComposeRmArgs) -> Result<()> {
    let mut names = Vec::new();
    for service in DeployedServices::find(client, project, &args.services).await?.services {
        if args.stop || is_stopped(client, &service).await? {
            names.extend(service.spec.map(|spec| spec.name));
        }
    }
    if names.is_empty() {
        eprintln!("no stopped services");
        return Ok(());
    }
    let volumes = if args.volumes { anonymous_volumes(client, &names).await? } else { Vec::new() };
    confirm(&names, &volumes, args.force).await?;
    let wait = WaitArgs { detach: false, quiet: true, timeout: args.timeout };
    if args.stop {
        control::stop(client, &names, &wait).await?;
    }
    service::run(client, ServiceCommand::Rm { services: names, wait }).await?;
    volume::run(client, VolumeCommand::Rm { volumes, force: false, node: None, purge: false }).await
}

/// Whether the service was stopped or all its tasks have exited permanently. A scheduled job counts only if stopped.
async fn is_stopped(client: &Client, service: &v1::Service) -> Result<bool> {
    let Some(spec) = &service.spec else { return Ok(false) };
    let tasks = client.tasks_of(&service.id).await?;
    let restart = spec.task.as_ref().and_then(|task| task.restart).unwrap_or_default().condition();
    let may_restart = restart == v1::restart_policy::Condition::Any && service.completed_tasks.is_none();
    let has_exited =
        spec.schedule.is_none() && !may_restart && !tasks.is_empty() && tasks.iter().all(v1::Task::has_ended);
    Ok(spec.stopped || has_exited && !service.current_lifecycle().stops_tasks())
}

/// The anonymous volumes that these services mount and no other service does.
async fn anonymous_volumes(client: &Client, services: &[String]) -> Result<Vec<String>> {
    let volumes = client.list_volumes().await?;
    let is_exclusive = |volume: &v1::Volume| {
        let owner = volume.labels.anonymous_owner().filter(|owner| volume.services.contains(owner));
        owner.is_some() && volume.services.iter().all(|user| services.contains(user))
    };
    Ok(volumes.into_iter().filter(is_exclusive).map(|volume| volume.name).collect())
}

/// Prompts for confirmation. As in Compose, the response may come from a pipe.
async fn confirm(services: &[String], volumes: &[String], force: bool) -> Result<()> {
    eprintln!("going to remove {}", services.join(", "));
    if !volumes.is_empty() {
        eprintln!("going to delete the data in {}", volumes.join(", "));
    }
    if force || matches!(prompt::read_line("Continue? [y/N] ", Echo::On).await?.trim(), "y" | "Y" | "yes") {
        return Ok(());
    }
    Err(Failure::failed("cancelled; nothing was changed").hint("to skip the confirmation, add --force"))
}
