//! A container as Docker clients see it: a task, or a *standalone* service that `docker run` created.
//!
//! A standalone container has its service's ID and name, which outlive its tasks.

pub mod compose;

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use swarm_client::ContainerState;
use swarm_client::container::{has_containers, is_up};
use swarm_client::standalone::{is_auto_removed, is_standalone, never_started, newest_task, service_label};
use swarm_model::{Stack, SystemFields};
use swarm_proto::v1;

use crate::cluster::{Cluster, FullTask};
use crate::error::{Error, Result, none_if_not_found};

const NOT_STARTED_EXIT_CODE: i32 = 128;

#[derive(Clone)]
pub struct Container {
    pub service: Arc<v1::Service>,
    pub spec: Arc<v1::TaskSpec>,
    /// The container's task, or `None` for a container that was created but never started.
    pub task: Option<v1::Task>,
    pub slot: u32,
}

fn newest_run(tasks: &[v1::Task]) -> Option<&v1::Task> {
    newest_task(tasks.iter().filter(|task| !never_started(task)))
}

impl From<FullTask> for Container {
    fn from(FullTask { task, service, spec }: FullTask) -> Self {
        Self { service, spec, slot: task.slot, task: Some(task) }
    }
}

impl Container {
    pub fn from_service(service: Arc<v1::Service>, task: Option<&v1::Task>) -> Self {
        let spec = service.spec.as_ref().and_then(|spec| spec.task.clone()).unwrap_or_default();
        Self { service, spec: Arc::new(spec), slot: task.map_or(1, |it| it.slot), task: task.cloned() }
    }

    /// Finds a container by name, ID or unique ID prefix. Exact names take precedence over prefixes.
    pub async fn find(cluster: &Cluster, name: &str) -> Result<Self> {
        let name = name.trim_start_matches('/');
        let not_found = || Error::not_found(format!("No such container: {name}"));
        let (service, task) = tokio::join!(cluster.service(name), cluster.task(name));
        let service = match (none_if_not_found(service)?.filter(is_standalone), none_if_not_found(task)?) {
            (Some(service), Some(_)) if service.spec.as_ref().is_some_and(|spec| spec.name != name) => {
                return Err(Error::invalid(format!("several containers have the ID prefix {name}")));
            }
            (Some(service), _) => Arc::new(service),
            (None, Some(task)) if is_standalone(&task.service) => task.service,
            (None, Some(task)) if has_containers(&task.service) => {
                return compose::find_by_task(cluster, task).await?.ok_or_else(not_found);
            }
            (None, Some(task)) => return Ok(task.into()),
            (None, None) => return compose::find_by_name(cluster, name).await?.ok_or_else(not_found),
        };
        let tasks = cluster.list_tasks(&service.id).await?;
        Ok(Self::from_service(service, newest_run(&tasks)))
    }

    /// Lists the containers whose state passes `state_filter`, newest first.
    pub async fn list(cluster: &Cluster, state_filter: fn(ContainerState) -> bool) -> Result<Vec<Self>> {
        let (services, mut tasks) = tokio::try_join!(cluster.list_services(), cluster.list_tasks(""))?;
        v1::Task::remove_standbys(&mut tasks);
        let (standalone, services): (Vec<_>, Vec<_>) = services.into_iter().partition(is_standalone);
        let mut by_service: BTreeMap<String, Vec<v1::Task>> = BTreeMap::new();
        tasks.into_iter().for_each(|task| by_service.entry(task.service_id.clone()).or_default().push(task));
        let mut containers = Vec::new();
        for service in standalone {
            let tasks = by_service.remove(&service.id).unwrap_or_default();
            containers.push(Self::from_service(Arc::new(service), newest_run(&tasks)));
        }
        for service in services.iter().filter(|it| has_containers(it)) {
            let tasks = by_service.entry(service.id.clone()).or_default();
            let state = compose::state_of(service, tasks);
            let replicas = state.containers_of(service);
            tasks.retain(|task| is_up(task) || replicas.iter().any(|it| it.id() == task.id));
            let created = replicas.iter().filter(|it| it.task.is_none() && cluster.sees_node(""));
            containers.extend(
                created
                    .map(|it| Self { slot: it.slot, ..Self::from_service(Arc::new(service.clone()), None) }),
            );
        }
        containers.retain(|container| state_filter(container.state()));
        let tasks = services.iter().filter_map(|service| by_service.remove(&service.id)).flatten();
        let is_listed = |task: &v1::Task| {
            !task.node_id.is_empty() && task.status.iter().map(ContainerState::from_status).any(state_filter)
        };
        let tasks = tasks.filter(is_listed).collect();
        containers.extend(cluster.load_task_specs(tasks, services).await?.into_iter().map(Self::from));
        containers.sort_by_key(|container| std::cmp::Reverse(container.created_at()));
        Ok(containers)
    }

    pub fn is_standalone(&self) -> bool {
        is_standalone(&self.service)
    }

    pub fn is_auto_removed(&self) -> bool {
        is_auto_removed(&self.service)
    }

    fn view(&self) -> swarm_client::Container<'_> {
        let view = swarm_client::Container::of_task(&self.service, self.task.as_ref());
        swarm_client::Container { slot: self.slot, ..view }
    }

    /// Whether this is a replica that behaves like a Compose container.
    pub fn is_of_compose(&self) -> bool {
        has_containers(&self.service)
    }

    pub fn outlives_tasks(&self) -> bool {
        self.is_standalone() || self.is_of_compose()
    }

    /// Returns the names that filters match.
    pub fn names(&self) -> [String; 2] {
        [self.name(), self.view().swarm_name()]
    }

    pub fn id(&self) -> &str {
        self.view().id()
    }

    pub fn name(&self) -> String {
        self.view().docker_name()
    }

    pub fn created_at(&self) -> u64 {
        self.view().service_task().map_or(self.service.meta, |task| task.meta).unwrap_or_default().created_at
    }

    pub fn container_spec(&self) -> &v1::ContainerSpec {
        static EMPTY_DEFAULT: LazyLock<v1::ContainerSpec> = LazyLock::new(Default::default);
        self.spec.container.as_ref().unwrap_or(&EMPTY_DEFAULT)
    }

    pub fn status(&self) -> &v1::TaskStatus {
        static EMPTY_DEFAULT: LazyLock<v1::TaskStatus> = LazyLock::new(Default::default);
        self.task.as_ref().and_then(|task| task.status.as_ref()).unwrap_or(&EMPTY_DEFAULT)
    }

    pub fn state(&self) -> ContainerState {
        self.view().state
    }

    /// A paused container's [`Self::state`] is running.
    pub fn is_paused(&self) -> bool {
        self.view().is_paused()
    }

    /// Returns the state as Docker names it.
    pub fn state_name(&self) -> &'static str {
        self.view().state_name()
    }

    pub fn task_id(&self) -> &str {
        self.task.as_ref().map_or("", |task| &task.id)
    }

    pub fn running_task_id(&self) -> Result<&str> {
        if self.state() == ContainerState::Running {
            return Ok(self.task_id());
        }
        Err(Error::conflict(format!("container {} is not running", self.id())))
    }

    pub fn restart_count(&self) -> u32 {
        self.status().restarts.map_or(0, |restarts| restarts.count)
    }

    /// Returns Docker's `RestartCount`, which is zero after `docker restart`. Such a restart records no exit code.
    pub fn reported_restart_count(&self) -> u32 {
        let restarts = self.status().restarts.filter(|it| it.last_exit_code.is_some());
        restarts.map_or(0, |it| it.count)
    }

    /// Counts how many runs of the current task have started, and how many have exited.
    fn start_exit_counts(&self) -> (u32, u32) {
        let restarts = self.restart_count();
        match self.state() {
            ContainerState::Created | ContainerState::Restarting => (restarts, restarts),
            ContainerState::Running => (restarts + 1, restarts),
            ContainerState::Exited => (restarts + u32::from(self.status().exit_code.is_some()), restarts + 1),
        }
    }

    fn start_exit_counts_for(&self, task_id: &str) -> (u32, u32) {
        if self.task_id() == task_id { self.start_exit_counts() } else { (0, 0) }
    }

    pub fn has_started_since(&self, earlier: &Self) -> bool {
        self.start_exit_counts().0 > earlier.start_exit_counts_for(self.task_id()).0
    }

    pub fn has_exited_since(&self, earlier: &Self) -> bool {
        let is_end_of_task =
            self.state() == ContainerState::Exited && earlier.state() != ContainerState::Exited;
        is_end_of_task || self.start_exit_counts().1 > earlier.start_exit_counts_for(self.task_id()).1
    }

    pub fn exit_code(&self) -> i32 {
        let status = self.status();
        let without_code = if status.state() > v1::TaskState::Complete { NOT_STARTED_EXIT_CODE } else { 0 };
        status
            .exit_code
            .or(status.restarts.and_then(|restarts| restarts.last_exit_code))
            .unwrap_or(without_code)
    }

    pub fn started_at(&self) -> Option<u64> {
        let status = self.status();
        let has_run = self.state().is_up() || status.exit_code.is_some();
        has_run.then(|| status.at.saturating_sub(status.ran_micros.unwrap_or(0)))
    }

    pub fn health(&self) -> &'static str {
        match self.status().health() {
            v1::HealthState::Unspecified => "none",
            v1::HealthState::Starting => "starting",
            v1::HealthState::Healthy => "healthy",
            v1::HealthState::Unhealthy => "unhealthy",
        }
    }

    /// Returns the labels, including those that Swarm and Compose add. Traefik groups replicas by the Compose labels.
    pub fn labels(&self) -> BTreeMap<String, String> {
        let mut labels = self.container_spec().labels.clone();
        let mut add = |name: &str, value: &str| labels.insert(name.to_owned(), value.to_owned());
        if let Some(task) = self.view().service_task() {
            add("com.docker.swarm.node.id", &task.node_id);
            add("com.docker.swarm.service.id", &task.service_id);
            add("com.docker.swarm.service.name", &task.service_name);
            add("com.docker.swarm.task", "");
            add("com.docker.swarm.task.id", &task.id);
            add("com.docker.swarm.task.name", &self.view().swarm_name());
        }
        if let Some(stack) = service_label(&self.service, Stack::LABEL).filter(|_| !self.is_standalone()) {
            add(Stack::LABEL, stack);
            add(Stack::COMPOSE_PROJECT_LABEL, stack);
            add("com.docker.compose.service", self.view().service_name());
        }
        if self.is_of_compose() {
            add(Stack::COMPOSE_ONE_OFF_LABEL, "False");
            add("com.docker.compose.container-number", &self.slot.to_string());
            let definition = self.service.spec.as_ref().filter(|it| it.task.as_ref() == Some(&*self.spec));
            if let Some(hash) = definition.and_then(|it| it.labels.config_hash()) {
                add("com.docker.compose.config-hash", hash);
            }
            if let Some((_, file)) =
                self.service.spec.as_ref().and_then(|it| it.labels.origin()?.split_once(':'))
            {
                add("com.docker.compose.project.config_files", file);
                add("com.docker.compose.project.working_dir", file.rsplit_once('/').unwrap_or_default().0);
            }
        }
        labels
    }
}
