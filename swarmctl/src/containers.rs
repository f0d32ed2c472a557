//! A Compose project as containers: one per replica, in one of Docker's states, whichever tasks have run it.

pub mod startup;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_docker::ContainerState;
use swarm_model::{DockerContainer, Stack, SystemFields};
use swarm_proto::v1;
use v1::update_status::State as UpdateState;

use crate::cli::ContainerStatus;
use crate::connection::client::Client;
use crate::connection::client::watch::Watch;
use crate::failure::{Failure, FailureCode, Result};

pub const SERVICE_LABEL: &str = "com.docker.compose.service";
pub const ONE_OFF_LABEL: &str = Stack::COMPOSE_ONE_OFF_LABEL;

/// The services of a stack and of its one-off containers, with their tasks.
#[derive(Debug, Default)]
pub struct ProjectState {
    pub stack: String,
    pub services: Vec<v1::Service>,
    tasks: Vec<v1::Task>,
}

#[derive(Debug, Clone, Copy)]
pub struct Container<'a> {
    stack: &'a str,
    pub service: &'a v1::Service,
    pub slot: u32,
    /// The task that runs the container, or ran it last.
    pub task: Option<&'a v1::Task>,
    pub status: ContainerStatus,
}

impl ProjectState {
    pub async fn fetch(client: &Client, stack: &str) -> Result<Self> {
        if !client.has_listed_tasks() {
            return Ok(Self::from_watch(stack, &Watch::stack(client, stack).await?));
        }
        Ok(Self::new(stack, &client.list_services().await?, &client.list_tasks().await?))
    }

    pub fn from_watch(stack: &str, watch: &Watch) -> Self {
        Self::new(stack, watch.services.values(), watch.tasks.values())
    }

    pub fn new<'a>(
        stack: &str,
        services: impl IntoIterator<Item = &'a v1::Service>,
        tasks: impl IntoIterator<Item = &'a v1::Task>,
    ) -> Self {
        let services: Vec<_> =
            services.into_iter().filter(|it| project_of(it) == Some(stack)).cloned().collect();
        let ids: BTreeSet<&str> = services.iter().map(|service| service.id.as_str()).collect();
        let tasks =
            tasks.into_iter().filter(|task| ids.contains(task.service_id.as_str())).cloned().collect();
        Self { stack: stack.to_owned(), services, tasks }
    }

    /// Waits until `check` returns `None`. Otherwise `check` names what it waits for.
    pub async fn wait_until(
        client: &Client,
        stack: &str,
        timeout: Duration,
        mut check: impl FnMut(&Self) -> Result<Option<String>>,
    ) -> Result<Self> {
        let mut watch = Watch::stack(client, stack).await?;
        match watch.wait(timeout, |watch| check(&Self::from_watch(stack, watch))).await? {
            None => Ok(Self::from_watch(stack, &watch)),
            Some(awaited) => {
                Err(Failure::new(FailureCode::Timeout, format!("timed out waiting for {awaited}"))
                    .hint(format!("swarmctl explain stack {stack}")))
            }
        }
    }

    pub fn service(&self, full_name: &str) -> Option<&v1::Service> {
        self.services.iter().find(|service| service.name() == full_name)
    }

    pub fn task(&self, id: &str) -> Option<&v1::Task> {
        self.tasks.iter().find(|task| task.id == id)
    }

    pub fn tasks_of<'a>(&'a self, service: &'a v1::Service) -> impl Iterator<Item = &'a v1::Task> + Clone {
        self.tasks.iter().filter(|task| task.service_id == service.id)
    }

    /// Returns the service's name in the Compose files. For a one-off container, that is the service that it runs.
    pub fn short_name<'a>(&self, service: &'a v1::Service) -> &'a str {
        short_name(&self.stack, service)
    }

    /// Returns all containers, including one-off containers, ordered by name.
    pub fn containers(&self) -> Vec<Container<'_>> {
        let mut all: Vec<_> = self.services.iter().flat_map(|service| self.containers_of(service)).collect();
        // The leader removes such a container some seconds after its exit.
        let is_gone = |it: &Container<'_>| {
            let labels = it.service.spec.as_ref().map(|spec| &spec.labels);
            it.status == ContainerStatus::Exited
                && labels.and_then(SystemFields::docker_container) == Some(DockerContainer::AutoRemove)
        };
        all.retain(|container| !is_gone(container));
        all.sort_by_cached_key(Container::name);
        all
    }

    /// Returns the service's containers, ordered by slot. A replica without a task counts as created.
    pub fn containers_of<'a>(&'a self, service: &'a v1::Service) -> Vec<Container<'a>> {
        let mut slots: BTreeMap<u32, Vec<&v1::Task>> = BTreeMap::new();
        for task in self.tasks_of(service).filter(|task| task.desired() != v1::DesiredState::Remove) {
            slots.entry(task.slot).or_default().push(task);
        }
        let missing = (replica_count(service) as usize).saturating_sub(slots.len());
        let free: Vec<u32> = (1..).filter(|slot| !slots.contains_key(slot)).take(missing).collect();
        slots.extend(free.into_iter().map(|slot| (slot, Vec::new())));
        let container = |(slot, tasks): (u32, Vec<&'a v1::Task>)| {
            let (task, status) = slot_status(service, &tasks);
            Container { stack: &self.stack, service, slot, task, status }
        };
        slots.into_iter().map(container).collect()
    }

    /// Returns the tasks that have run the container. A stop and a start keep the container, but replace its task.
    pub fn runs_of<'a>(&'a self, container: &Container<'a>) -> impl Iterator<Item = &'a v1::Task> {
        let (slot, revision) = (container.slot, container.task.map(|task| task.revision));
        self.tasks_of(container.service).filter(move |task| {
            let has_run = is_up(task) || exit_code(task).is_some();
            has_run && (task.slot, Some(task.revision)) == (slot, revision)
        })
    }
}

impl<'a> Container<'a> {
    /// Returns the name that Compose gives the container, e.g. `shop-web-1`.
    pub fn name(&self) -> String {
        let (stack, name) = (self.stack, self.service.name());
        if is_one_off(self.service) {
            let is_generated = |rest: &&str| rest.contains("-run-");
            let generated = name.strip_prefix(&format!("{stack}_")).filter(is_generated);
            return generated.map_or_else(|| name.to_owned(), |rest| format!("{stack}-{rest}"));
        }
        let stated = self.service.spec.as_ref().and_then(|spec| spec.labels.container_name());
        stated.cloned().unwrap_or_else(|| format!("{stack}-{}-{}", self.service_name(), self.slot))
    }

    /// Returns the name without the project's, as in the prefix of a log line.
    pub fn short_name(&self) -> String {
        let numbered = format!("{}-{}", self.service_name(), self.slot);
        let name = self.name();
        if name == format!("{}-{numbered}", self.stack) { numbered } else { name }
    }

    pub fn service_name(&self) -> &'a str {
        short_name(self.stack, self.service)
    }

    /// Returns the ID under which the Docker API serves the container.
    pub fn id(&self) -> &'a str {
        let is_standalone =
            self.service.spec.as_ref().is_some_and(|it| it.labels.docker_container().is_some());
        self.task.filter(|_| !is_standalone).map_or(&self.service.id, |task| &task.id)
    }

    pub fn is_up(&self) -> bool {
        matches!(
            self.status,
            ContainerStatus::Running | ContainerStatus::Paused | ContainerStatus::Restarting
        )
    }

    pub fn exit_code(&self) -> Option<i32> {
        self.task.filter(|_| self.status == ContainerStatus::Exited).and_then(exit_code)
    }

    pub fn health(&self) -> v1::HealthState {
        let running = self.task.filter(|_| self.status == ContainerStatus::Running);
        running
            .and_then(|task| task.status.as_ref())
            .map_or(v1::HealthState::Unspecified, v1::TaskStatus::health)
    }
}

impl ContainerStatus {
    pub fn name(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Restarting => "restarting",
            Self::Exited => "exited",
            Self::Removing => "removing",
            Self::Dead => "dead",
        }
    }
}

fn container_label<'a>(service: &'a v1::Service, key: &str) -> Option<&'a str> {
    service.spec.as_ref()?.container()?.labels.get(key).map(String::as_str)
}

/// Returns the stack that the service belongs to, or whose `compose run` created it.
pub fn project_of(service: &v1::Service) -> Option<&str> {
    if is_one_off(service) {
        return container_label(service, Stack::COMPOSE_PROJECT_LABEL);
    }
    service.spec.as_ref()?.labels.get(Stack::LABEL).map(String::as_str)
}

pub fn is_one_off(service: &v1::Service) -> bool {
    let is_in_stack = service.spec.as_ref().is_some_and(|spec| spec.labels.contains_key(Stack::LABEL));
    !is_in_stack && container_label(service, ONE_OFF_LABEL) == Some("True")
}

fn short_name<'a>(stack: &str, service: &'a v1::Service) -> &'a str {
    let of_one_off = container_label(service, SERVICE_LABEL).filter(|_| is_one_off(service));
    of_one_off.or(service.name().strip_prefix(&format!("{stack}_"))).unwrap_or(service.name())
}

/// Returns the number of containers that the service has even before they have tasks.
pub fn replica_count(service: &v1::Service) -> u32 {
    use v1::service_mode::Mode;
    match service.spec.as_ref().and_then(|spec| spec.mode?.mode) {
        Some(Mode::Replicated(replicated)) => replicated.replicas,
        Some(Mode::Global(_)) => service.desired_tasks,
        Some(Mode::ReplicatedJob(_) | Mode::GlobalJob(_)) | None => 0,
    }
}

/// Whether the task's container runs, or waits for its restart.
pub fn is_up(task: &v1::Task) -> bool {
    task.status.as_ref().is_some_and(|status| ContainerState::from_status(status).is_up())
}

fn exit_code(task: &v1::Task) -> Option<i32> {
    let status = task.status.as_ref().filter(|_| task.has_ended())?;
    status.exit_code.or(task.container_restarts().last_exit_code)
}

/// Whether an update may still replace the task. The update of a stopped service waits for its start.
pub fn is_outdated(service: &v1::Service, task: &v1::Task) -> bool {
    let update = service.update.as_ref().filter(|update| update.to_revision == service.revision);
    let is_unfinished =
        update.is_none_or(|it| matches!(it.state(), UpdateState::Updating | UpdateState::RollbackStarted));
    is_unfinished && task.revision < service.revision
}

fn slot_status<'a>(service: &v1::Service, tasks: &[&'a v1::Task]) -> (Option<&'a v1::Task>, ContainerStatus) {
    let newest = |matches: &dyn Fn(&v1::Task) -> bool| {
        let matching = tasks.iter().copied().filter(|task| matches(task));
        matching.max_by_key(|task| (task.is_live(), task.meta.map(|meta| meta.created_at)))
    };
    if let Some(task) = newest(&is_up) {
        let status = match &task.status {
            _ if task.container_restarts().is_waiting => ContainerStatus::Restarting,
            Some(status) if status.is_paused => ContainerStatus::Paused,
            Some(_) | None => ContainerStatus::Running,
        };
        return (Some(task), status);
    }
    let last = newest(&|task| !is_outdated(service, task));
    // An earlier run belongs to another container if the slot has had a task of a newer revision since.
    let is_run =
        |task: &v1::Task| Some(task.revision) == last.map(|it| it.revision) && exit_code(task).is_some();
    match newest(&is_run) {
        Some(run) if last.is_some_and(|next| next.is_live() && next.restarts > 0) => {
            (Some(run), ContainerStatus::Restarting)
        }
        Some(run) => (Some(run), ContainerStatus::Exited),
        None => (last, ContainerStatus::Created),
    }
}
