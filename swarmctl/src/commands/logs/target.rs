//! Resolves the names of services, tasks and stacks to log requests, and starts searches of the log history.

use swarm_model::Stack;
use swarm_proto::v1::{self, SubscribeLogsRequest};
use tonic::{Code, Streaming};

use crate::cli::{LogDisplayArgs, ProjectArgs};
use crate::connection::client::Client;
use crate::deploy;
use crate::failure::{Failure, Result};

/// A name of at least this length that matches an ID is meant as that ID.
const SHORT_ID_BYTES: usize = 12;

/// The logs that one name stands for.
#[derive(Default)]
pub struct LogTarget {
    /// The requests for the tasks that the managers know. The list is empty if the name is not found.
    pub live: Vec<SubscribeLogsRequest>,
    /// The requests that search the nodes. The first that finds logs is used.
    searches: Vec<SubscribeLogsRequest>,
    /// A name whose history takes precedence, because the target matched only as a short ID prefix.
    preferred_name: Option<String>,
    /// The error if no node has logs. With `None`, that is not an error.
    not_found: Option<Failure>,
}

fn by_service(service_id: String) -> SubscribeLogsRequest {
    SubscribeLogsRequest { service_id, ..Default::default() }
}

fn by_name(name: String) -> SubscribeLogsRequest {
    SubscribeLogsRequest { name, ..Default::default() }
}

impl LogTarget {
    /// Selects the output of a task, without the log history.
    pub fn live_task(task_id: String) -> Self {
        Self { live: vec![SubscribeLogsRequest { task_id, ..Default::default() }], ..Self::default() }
    }

    fn service(id: String) -> Self {
        Self { live: vec![by_service(id.clone())], searches: vec![by_service(id)], ..Self::default() }
    }

    /// Resolves, in this order: the name of a service or task, a removed service of the project in this directory, an
    /// ID prefix, and any other name in the history.
    pub async fn resolve(client: &Client, name: &str) -> Result<Self> {
        let project_name = async || {
            let project = deploy::resolve_name(client, None, &ProjectArgs::default()).await.ok()?;
            Some(format!("{project}_{name}"))
        };
        let found = match client.services().get(v1::GetServiceRequest { service: name.to_owned() }).await {
            Ok(service) => {
                let service = service.into_inner();
                Ok((service.spec.is_some_and(|spec| spec.name == name), Self::service(service.id)))
            }
            Err(status) if status.code() == Code::NotFound => Self::task(client, name).await.ok_or(status),
            // The name is the ID prefix of several services.
            Err(status) if status.code() == Code::InvalidArgument => Err(status),
            Err(status) => return Err(status.into()),
        };
        match found {
            Ok((is_named, target)) if is_named || name.len() >= SHORT_ID_BYTES => Ok(target),
            Ok((_, target)) => Ok(Self { preferred_name: project_name().await, ..target }),
            Err(status) => {
                let names = project_name().await.into_iter().chain([name.to_owned()]);
                let searches = names.filter(|_| !name.is_empty()).map(by_name).collect();
                let not_found = Some(Failure::from(status).hint("swarmctl service ls"));
                Ok(Self { searches, not_found, ..Self::default() })
            }
        }
    }

    /// Resolves a task. Also returns whether `name` is a task name, not an ID.
    async fn task(client: &Client, name: &str) -> Option<(bool, Self)> {
        let task = client.tasks().get(v1::GetTaskRequest { task: name.to_owned() }).await.ok()?.into_inner();
        // The history of `SERVICE.SLOT` includes the slot's earlier tasks.
        let is_slot = name == format!("{}.{}", task.service_name, task.slot);
        let target = Self::live_task(task.id);
        let searches = if is_slot { vec![by_name(name.to_owned())] } else { target.live.clone() };
        Some((name.contains('.'), Self { searches, ..target }))
    }

    /// Resolves a stack. It is an error if the stack neither exists nor has logs.
    pub async fn stack(client: &Client, stack: String) -> Result<Self> {
        let mut target = Self::default();
        match client.stacks().get(v1::GetStackRequest { name: stack.clone() }).await {
            Ok(found) => {
                for service in found.into_inner().services {
                    let found = client.services().get(v1::GetServiceRequest { service }).await?;
                    target.live.push(by_service(found.into_inner().id));
                }
            }
            Err(status) if status.code() == Code::NotFound => target.not_found = Some(status.into()),
            Err(status) => return Err(status.into()),
        }
        target.searches.push(SubscribeLogsRequest { stack, ..Default::default() });
        Ok(target)
    }

    /// Resolves the short `names` of a Compose project's services, or the whole project if `names` is empty.
    pub async fn project(client: &Client, stack: String, names: &[String]) -> Result<Vec<Self>> {
        let services = client.list_services().await?;
        let deployed: Vec<(String, String)> = (services.into_iter())
            .filter_map(|service| Some((service.spec?, service.id)))
            .filter(|(spec, _)| spec.labels.get(Stack::LABEL) == Some(&stack))
            .map(|(spec, id)| (spec.name, id))
            .collect();
        if names.is_empty() {
            let live = deployed.into_iter().map(|(_, id)| by_service(id)).collect();
            let searches = vec![SubscribeLogsRequest { stack, ..Default::default() }];
            return Ok(vec![Self { live, searches, ..Self::default() }]);
        }
        let resolve = |name: &String| {
            let full_name = format!("{stack}_{name}");
            if let Some((_, id)) = deployed.iter().find(|(deployed, _)| *deployed == full_name) {
                return Self::service(id.clone());
            }
            let not_found = Failure::failed(format!("service {name:?} not found in stack {stack}"))
                .hint("swarmctl compose ps --all --services lists the deployed services");
            Self { searches: vec![by_name(full_name)], not_found: Some(not_found), ..Self::default() }
        };
        Ok(std::collections::BTreeSet::from_iter(names).into_iter().map(resolve).collect())
    }

    /// Starts a search with `filters` if the options or a removed target need one. With `None`, [`Self::live`] applies.
    pub async fn search(
        &mut self,
        client: &Client,
        options: &LogDisplayArgs,
        filters: &SubscribeLogsRequest,
    ) -> Result<Option<Streaming<v1::LogEntry>>> {
        let mut filters = filters.clone();
        // Without prefixes, a program that reads the lines could not distinguish requests from output.
        if options.raw && options.source.is_none() {
            filters.set_source(v1::LogSource::Output);
        }
        // The usual request below reports any error again.
        if let Some(name) = self.preferred_name.take()
            && let Ok(entries) =
                client.logs().subscribe(SubscribeLogsRequest { name, ..filters.clone() }).await
        {
            return Ok(Some(entries.into_inner()));
        }
        if self.searches.is_empty() || !(self.live.is_empty() || options.searches_history()) {
            return self.not_found.take().map_or(Ok(None), Err);
        }
        let mut cause = String::new();
        for SubscribeLogsRequest { service_id, task_id, name, stack, .. } in
            std::mem::take(&mut self.searches)
        {
            let request = SubscribeLogsRequest { service_id, task_id, name, stack, ..filters.clone() };
            match client.logs().subscribe(request).await {
                Ok(entries) => return Ok(Some(entries.into_inner())),
                Err(status) => match status.code() {
                    Code::NotFound if self.live.is_empty() => status.message().clone_into(&mut cause),
                    Code::InvalidArgument => return Err(Failure::usage(status.message())),
                    _ => return Err(status.into()),
                },
            }
        }
        if let Some(failure) = self.not_found.take() {
            return Err(failure.cause(cause));
        }
        eprintln!("warning: {cause}");
        Ok(None)
    }
}
