//! Finds the deployed services and tasks of a Compose project by their names in the files.

use swarm_proto::v1;

use crate::cli::ProjectArgs;
use crate::client::Client;
use crate::commands::exec;
use crate::deploy::resolve_name;
use crate::failure::{Failure, Result};

pub struct DeployedServices {
    /// The prefix of the services' full names: the project name followed by `_`.
    pub prefix: String,
    pub services: Vec<v1::Service>,
}

impl DeployedServices {
    /// Finds the services with the short `names`, or all if `names` is empty. An undeployed project has no services.
    pub async fn find(client: &Client, project: &ProjectArgs, names: &[String]) -> Result<Self> {
        let stack = resolve_name(client, project.project_name.clone(), project).await?;
        let prefix = format!("{stack}_");
        let mut services = client.list_services().await?;
        services.retain(|service| {
            service
                .spec
                .as_ref()
                .is_some_and(|spec| spec.labels.get(swarm_model::Stack::LABEL) == Some(&stack))
        });
        let is_named = |service: &v1::Service, name: &String| {
            service.spec.as_ref().is_some_and(|spec| spec.name.strip_prefix(&prefix) == Some(name))
        };
        if let Some(name) = names.iter().find(|name| !services.iter().any(|service| is_named(service, name)))
        {
            return Err(Failure::failed(format!("service {name:?} not found in stack {stack}"))
                .hint("swarmctl compose ps --all --services lists the deployed services"));
        }
        services.retain(|service| names.is_empty() || names.iter().any(|name| is_named(service, name)));
        Ok(Self { prefix, services })
    }

    pub async fn tasks(&self, client: &Client) -> Result<Vec<v1::Task>> {
        let mut tasks = Vec::new();
        for service in &self.services {
            tasks.extend(client.tasks_of(&service.id).await?);
        }
        Ok(tasks)
    }
}

/// Returns the full names of the selected services. Fails if there are none.
pub async fn full_names(client: &Client, project: &ProjectArgs, names: &[String]) -> Result<Vec<String>> {
    let DeployedServices { prefix, services } = DeployedServices::find(client, project, names).await?;
    if services.is_empty() {
        let stack = prefix.strip_suffix('_').unwrap_or(&prefix);
        return Err(Failure::failed(format!("stack {stack} has no services")).hint("swarmctl up"));
    }
    Ok(services.into_iter().filter_map(|service| Some(service.spec?.name)).collect())
}

/// Returns one running task per replica, ordered by slot. Waits for a starting service, and fails if no task runs.
pub async fn running_tasks(
    client: &Client,
    project: &ProjectArgs,
    service: &str,
    index: Option<u32>,
) -> Result<Vec<v1::Task>> {
    let deployed = DeployedServices::find(client, project, &[service.to_owned()]).await?;
    exec::await_replica(client, &format!("{}{service}", deployed.prefix), index).await;
    let mut tasks = deployed.tasks(client).await?;
    tasks.retain(|it| it.has_container() && index.is_none_or(|slot| slot == it.slot));
    // A task that is shutting down counts only if there is no other.
    let should_run = |task: &v1::Task| task.desired() == v1::DesiredState::Running;
    if tasks.iter().any(should_run) {
        tasks.retain(should_run);
    }
    tasks.sort_by_key(|task| (task.slot, std::cmp::Reverse(task.meta.map(|meta| meta.created_at))));
    tasks.dedup_by_key(|task| task.slot);
    if tasks.is_empty() {
        let slot = index.map(|slot| format!(" for replica {slot}")).unwrap_or_default();
        return Err(Failure::failed(format!("service {service} has no running task{slot}"))
            .hint("swarmctl compose ps --all"));
    }
    Ok(tasks)
}
