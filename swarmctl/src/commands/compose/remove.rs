//! `compose rm`: removes stopped services and, only with `--volumes`, their anonymous volumes.

use swarm_client::ProjectState;
use swarm_model::SystemFields;
use swarm_proto::v1;

use crate::cli::{ComposeRmArgs, ProjectArgs, ServiceCommand, VolumeCommand, WaitArgs};
use crate::commands::{service, volume};
use crate::connection::client::Client;
use crate::display::prompt::{self};
use crate::failure::{Failure, Result};
use crate::services::control;

pub async fn run(client: &Client, project: &ProjectArgs, args: &ComposeRmArgs) -> Result<()> {
    let deployed = super::lifecycle::select(client, project, &args.services).await?;
    let stopped = deployed.services().filter(|service| args.stop || is_stopped(&deployed.state, service));
    let names: Vec<String> = stopped.map(|service| service.name().to_owned()).collect();
    if names.is_empty() {
        eprintln!("no stopped services");
        return Ok(());
    }
    let volumes = if args.volumes { anonymous_volumes(client, &names).await? } else { Vec::new() };
    if !confirm(&names, &volumes, args.force).await? {
        let cancelled =
            Failure::failed("cancelled; nothing was changed").hint("to skip the confirmation, add --force");
        return if project.mode.has_compose_exit_codes { Ok(()) } else { Err(cancelled) };
    }
    let wait = WaitArgs { detach: false, quiet: true, timeout: args.timeout };
    if args.stop {
        control::stop(client, &names, &wait).await?;
    }
    service::run(client, ServiceCommand::Rm { services: names, wait }).await?;
    volume::run(client, VolumeCommand::Rm { volumes, force: false, node: None, purge: false }).await
}

/// Stops the services in the order of their dependencies, and removes them.
pub async fn remove_services(client: &Client, names: &[String], wait: &WaitArgs) -> Result<()> {
    if names.is_empty() {
        return Ok(());
    }
    let services = client.list_services().await?;
    let mut specs = services.iter().filter(|it| !it.is_stopped()).flat_map(|it| &it.spec);
    // A removal stops all services at once.
    if specs.any(|spec| names.contains(&spec.name) && !spec.depends_on.is_empty()) {
        control::stop(client, names, &WaitArgs { detach: false, ..*wait }).await?;
    }
    service::run(client, ServiceCommand::Rm { services: names.to_vec(), wait: WaitArgs { ..*wait } }).await
}

/// Whether the service was stopped or all its tasks have exited permanently. A scheduled job counts only if stopped.
fn is_stopped(state: &ProjectState, service: &v1::Service) -> bool {
    let Some(spec) = &service.spec else { return false };
    let tasks: Vec<_> = state.tasks_of(service).collect();
    let restart = spec.task.as_ref().and_then(|task| task.restart).unwrap_or_default().condition();
    let may_restart = restart == v1::restart_policy::Condition::Any && service.completed_tasks.is_none();
    let has_exited =
        spec.schedule.is_none() && !may_restart && !tasks.is_empty() && tasks.iter().all(|it| it.has_ended());
    service.is_stopped() || has_exited && !service.current_lifecycle().stops_tasks()
}

/// The anonymous volumes that these services mount and no other service does.
pub async fn anonymous_volumes(client: &Client, services: &[String]) -> Result<Vec<String>> {
    let volumes = client.list_volumes().await?;
    let is_exclusive = |volume: &v1::Volume| {
        let owner = volume.labels.anonymous_owner().filter(|owner| volume.services.contains(owner));
        owner.is_some() && volume.services.iter().all(|user| services.contains(user))
    };
    Ok(volumes.into_iter().filter(is_exclusive).map(|volume| volume.name).collect())
}

/// Prompts for confirmation. As in Compose, the response may come from a pipe.
async fn confirm(services: &[String], volumes: &[String], force: bool) -> Result<bool> {
    eprintln!("going to remove {}", services.join(", "));
    if !volumes.is_empty() {
        eprintln!("going to delete the data in {}", volumes.join(", "));
    }
    Ok(force || prompt::is_confirmed().await?)
}
