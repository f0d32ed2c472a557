//! A container as Docker and Compose show it, derived from a service and its tasks.

use swarm_model::{Stack, SystemFields};
use swarm_proto::v1;
use v1::update_status::State as UpdateState;

use crate::standalone::{is_standalone, never_started};

pub const SERVICE_LABEL: &str = "com.docker.compose.service";
pub const ONE_OFF_LABEL: &str = Stack::COMPOSE_ONE_OFF_LABEL;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContainerState {
    Created,
    Running,
    Restarting,
    Exited,
}

impl ContainerState {
    pub fn from_status(status: &v1::TaskStatus) -> Self {
        match status.state() {
            state if state >= v1::TaskState::Complete => Self::Exited,
            _ if status.restarts.is_some_and(|restarts| restarts.is_waiting) => Self::Restarting,
            v1::TaskState::Running => Self::Running,
            v1::TaskState::Starting if status.pid != 0 => Self::Running,
            _ => Self::Created,
        }
    }

    pub fn is_up(self) -> bool {
        matches!(self, Self::Running | Self::Restarting)
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Running => "running",
            Self::Restarting => "restarting",
            Self::Exited => "exited",
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Container<'a> {
    pub service: &'a v1::Service,
    pub slot: u32,
    /// The task that runs the container, or ran it last.
    pub task: Option<&'a v1::Task>,
    pub state: ContainerState,
}

impl<'a> Container<'a> {
    /// Returns the container of one task, as in Docker Swarm. Without a task, it has never started.
    pub fn of_task(service: &'a v1::Service, task: Option<&'a v1::Task>) -> Self {
        let state = task
            .and_then(|it| it.status.as_ref())
            .map_or(ContainerState::Created, ContainerState::from_status);
        Self { service, slot: task.map_or(1, |it| it.slot), task, state }
    }

    /// Returns the container of a replica, as in Compose, whichever of the slot's tasks have run it.
    pub fn of_slot(service: &'a v1::Service, slot: u32, tasks: &[&'a v1::Task]) -> Self {
        let (task, state) = slot_state(service, tasks);
        Self { service, slot, task, state }
    }

    fn stack(&self) -> &'a str {
        project_of(self.service).unwrap_or_default()
    }

    /// Returns the task, unless the container is standalone and outlives it.
    pub fn service_task(&self) -> Option<&'a v1::Task> {
        self.task.filter(|_| !is_standalone(self.service))
    }

    /// Returns the name under which the Docker API serves the container.
    pub fn docker_name(&self) -> String {
        if has_containers(self.service) { self.name() } else { self.swarm_name() }
    }

    /// Returns the name that Docker Swarm gives the container.
    pub fn swarm_name(&self) -> String {
        match self.service_task() {
            Some(task) => format!("{}.{}.{}", task.service_name, task.slot, task.id),
            None => self.service.name().to_owned(),
        }
    }

    /// Returns the name that Compose gives the container, e.g. `shop-web-1`.
    pub fn name(&self) -> String {
        let (stack, name) = (self.stack(), self.service.name());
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
        if name == format!("{}-{numbered}", self.stack()) { numbered } else { name }
    }

    pub fn service_name(&self) -> &'a str {
        short_name(self.stack(), self.service)
    }

    /// Returns the ID under which the Docker API serves the container.
    pub fn id(&self) -> &'a str {
        self.service_task().map_or(&self.service.id, |task| &task.id)
    }

    pub fn is_up(&self) -> bool {
        self.state.is_up()
    }

    /// The state of a paused container is running.
    pub fn is_paused(&self) -> bool {
        self.state == ContainerState::Running
            && self.task.iter().flat_map(|it| &it.status).any(|it| it.is_paused)
    }

    /// Whether the container runs and is not paused.
    pub fn is_running(&self) -> bool {
        self.state == ContainerState::Running && !self.is_paused()
    }

    pub fn state_name(&self) -> &'static str {
        if self.is_paused() { "paused" } else { self.state.name() }
    }

    pub fn exit_code(&self) -> Option<i32> {
        self.task.filter(|_| self.state == ContainerState::Exited).and_then(exit_code)
    }

    pub fn health(&self) -> v1::HealthState {
        let running = self.task.filter(|_| self.is_running());
        running
            .and_then(|task| task.status.as_ref())
            .map_or(v1::HealthState::Unspecified, v1::TaskStatus::health)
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

/// Whether each replica is a Compose container, which outlives its tasks.
pub fn has_containers(service: &v1::Service) -> bool {
    service.spec.as_ref().is_some_and(|it| it.labels.has_containers())
}

pub fn stopped_slots(service: &v1::Service) -> std::collections::BTreeSet<u32> {
    service.spec.as_ref().map(|it| it.labels.stopped_slots()).unwrap_or_default()
}

pub fn is_one_off(service: &v1::Service) -> bool {
    let is_in_stack = service.spec.as_ref().is_some_and(|spec| spec.labels.contains_key(Stack::LABEL));
    !is_in_stack && container_label(service, ONE_OFF_LABEL) == Some("True")
}

pub(crate) fn short_name<'a>(stack: &str, service: &'a v1::Service) -> &'a str {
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

pub fn exit_code(task: &v1::Task) -> Option<i32> {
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

fn slot_state<'a>(service: &v1::Service, tasks: &[&'a v1::Task]) -> (Option<&'a v1::Task>, ContainerState) {
    let newest = |matches: &dyn Fn(&v1::Task) -> bool| {
        let matching = tasks.iter().copied().filter(|task| matches(task));
        matching.max_by_key(|task| (task.is_live(), task.meta.map(|meta| meta.created_at)))
    };
    if let Some(task) = newest(&is_up) {
        return (Some(task), Container::of_task(service, Some(task)).state);
    }
    let last = newest(&|task| !is_outdated(service, task));
    // An earlier run belongs to another container if the slot has had a task of a newer revision since.
    let is_run =
        |task: &v1::Task| Some(task.revision) == last.map(|it| it.revision) && exit_code(task).is_some();
    match newest(&is_run) {
        Some(run) if last.is_some_and(|next| next.is_live() && next.restarts > 0) => {
            (Some(run), ContainerState::Restarting)
        }
        Some(run) => (Some(run), ContainerState::Exited),
        None => (last.filter(|it| !has_containers(service) || !never_started(it)), ContainerState::Created),
    }
}
