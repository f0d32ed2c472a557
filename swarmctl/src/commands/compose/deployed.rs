//! Finds the deployed services and tasks of a Compose project by their names in the files.

use std::collections::BTreeSet;

use swarm_client::container::is_one_off;
use swarm_client::{Container, ContainerState, ProjectState};
use swarm_compose::Project;
use swarm_compose::cluster::pre_start_owner;
use swarm_proto::v1;

use crate::cli::ProjectArgs;
use crate::cli::compose_mode::ComposeMode;
use crate::commands::exec;
use crate::connection::client::Client;
use crate::deploy::{name_clash, project, resolve_name, seed_volumes};
use crate::failure::{Failure, Result};

/// The services that a command applies to.
pub struct DeployedServices {
    pub state: ProjectState,
    /// In exact mode, the files reduced to the named services and their dependencies, if Compose would read them.
    pub files: Option<Project>,
    /// The short names of the selected services. `None` selects all.
    selected: Option<BTreeSet<String>>,
    mode: ComposeMode,
}

impl DeployedServices {
    /// Finds the services with the short `names`, or all if `names` is empty. An undeployed project has no services.
    ///
    /// In native mode, a name must be deployed. In exact mode, it must be in the files, and only the services of their
    /// active profiles are selected.
    pub async fn find(client: &Client, args: &ProjectArgs, names: &[String]) -> Result<Self> {
        let mode = args.mode;
        let files = if mode.selects_from_files { open_files(args, names)? } else { None };
        let stack = match &files {
            Some(files) if args.preview.is_none() => {
                name_clash::check_origin(client, files, &seed_volumes::list_volumes(client).await?).await?;
                files.project_name.clone()
            }
            None if mode.selects_from_files => resolve_name(client, stated_name(args), args).await?,
            Some(_) | None => resolve_name(client, args.project_name.clone(), args).await?,
        };
        let state = crate::containers::fetch(client, &stack).await?;
        if let Some(name) = names
            .iter()
            .find(|name| !mode.selects_from_files && state.service(&format!("{stack}_{name}")).is_none())
        {
            return Err(Failure::failed(format!("service {name:?} not found in stack {stack}"))
                .hint("swarmctl compose ps --all --services lists the deployed services"));
        }
        let selected = match names {
            [] => files.as_ref().map(service_names),
            _ => Some(names.iter().cloned().collect()),
        };
        Ok(Self { state, files, selected, mode })
    }

    /// Like [`Self::find`], but ignores whether the files have the services.
    pub async fn find_in_cluster(client: &Client, args: &ProjectArgs, names: &[String]) -> Result<Self> {
        if !args.mode.selects_from_files {
            return Self::find(client, args, names).await;
        }
        let selected = (!names.is_empty()).then(|| names.iter().cloned().collect());
        Ok(Self { selected, ..Self::find(client, args, &[]).await? })
    }

    /// Selects the dependencies of the named services too, if the files were read.
    pub fn with_dependencies(self) -> Self {
        Self { selected: self.files.as_ref().map(service_names).or(self.selected), ..self }
    }

    pub fn select_all(&mut self) {
        self.selected = None;
    }

    pub fn is_selected(&self, service: &v1::Service) -> bool {
        let name = self.state.short_name(service);
        let is_step_of =
            |names: &BTreeSet<String>| self.mode.selects_from_files && names.contains(pre_start_owner(name));
        self.selected.as_ref().is_none_or(|names| names.contains(name) || is_step_of(names))
    }

    /// Returns the selected services of the stack.
    pub fn services(&self) -> impl Iterator<Item = &v1::Service> {
        self.state.services.iter().filter(|service| !is_one_off(service) && self.is_selected(service))
    }

    /// Returns the containers of the selected services, including their one-off containers.
    pub fn containers(&self) -> Vec<Container<'_>> {
        self.state.containers().into_iter().filter(|it| self.is_selected(it.service)).collect()
    }

    pub fn tasks(&self) -> Vec<v1::Task> {
        self.services().flat_map(|service| self.state.tasks_of(service)).cloned().collect()
    }

    /// Returns the full names of the selected services. In native mode, it is an error if there are none.
    pub fn full_names(&self) -> Result<Vec<String>> {
        let names: Vec<String> = self.services().map(|service| service.name().to_owned()).collect();
        if names.is_empty() && !self.mode.selects_from_files {
            return Err(
                Failure::failed(format!("stack {} has no services", self.state.stack)).hint("swarmctl up")
            );
        }
        Ok(names)
    }

    /// Returns the full names of the services that the files no longer have, and of the one-off containers that exited.
    pub fn orphans(&self, files: &Project) -> Vec<String> {
        let is_declared = |name: &str| {
            let service = pre_start_owner(name);
            files
                .entries("services")
                .chain(&files.disabled_services)
                .any(|(it, _)| it == name || it == service)
        };
        let is_orphan = |service: &&v1::Service| match is_one_off(service) {
            true => self.state.containers_of(service).iter().all(|it| it.state == ContainerState::Exited),
            false => !is_declared(self.state.short_name(service)),
        };
        self.state.services.iter().filter(is_orphan).map(|service| service.name().to_owned()).collect()
    }
}

fn service_names(files: &Project) -> BTreeSet<String> {
    files.entries("services").map(|(name, _)| name.clone()).collect()
}

fn stated_name(args: &ProjectArgs) -> Option<String> {
    args.project_name
        .clone()
        .or_else(|| std::env::var("COMPOSE_PROJECT_NAME").ok().filter(|name| !name.is_empty()))
}

/// As Compose, reads no files after `-p` without `-f`, and does without them if `COMPOSE_PROJECT_NAME` is set.
fn open_files(args: &ProjectArgs, names: &[String]) -> Result<Option<Project>> {
    if args.project_name.is_some() && args.file.is_empty() {
        return Ok(None);
    }
    match project::open_selected(args, names) {
        Err(_)
            if args.project_name.is_none() && stated_name(args).is_some() && project::open(args).is_err() =>
        {
            Ok(None)
        }
        opened => opened.map(Some),
    }
}

/// Returns one running task per replica, ordered by slot. Waits for a starting service, and fails if no task runs.
pub async fn running_tasks(
    client: &Client,
    project: &ProjectArgs,
    service: &str,
    index: Option<u32>,
) -> Result<Vec<v1::Task>> {
    let mut deployed = DeployedServices::find_in_cluster(client, project, &[service.to_owned()]).await?;
    let stack = deployed.state.stack.clone();
    exec::await_replica(client, &format!("{stack}_{service}"), index).await;
    deployed.state = crate::containers::fetch(client, &stack).await?;
    let mut tasks = deployed.tasks();
    // Compose falls back to a one-off container of the service.
    if tasks.iter().all(|task| !task.has_container()) && index.is_none() && deployed.mode.keeps_one_offs {
        tasks = deployed.containers().iter().filter_map(|it| it.task).cloned().collect();
    }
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
        let message = match deployed.mode.prints_containers {
            true => format!("service {service:?} is not running{slot}"),
            false => format!("service {service} has no running task{slot}"),
        };
        return Err(Failure::failed(message).hint("swarmctl compose ps --all"));
    }
    Ok(tasks)
}
