//! Starts containers as Compose does, and decides when they have started or cannot start.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use swarm_client::container::{exit_code, is_outdated, is_up, replica_count};
use swarm_client::{Container, ContainerState, ProjectState};
use swarm_model::{Lifecycle, SystemFields};
use swarm_proto::v1;
use v1::dependency::Condition;
use v1::update_status::State as UpdateState;

use crate::cli::WaitArgs;
use crate::cli::flags::Mode;
use crate::connection::client::Client;
use crate::failure::{Failure, Result};
use crate::services::{self, reruns, restart};

/// Compose checks the health of containers this long after their start, so an immediate exit fails `up --wait`.
const FIRST_HEALTH_CHECK: Duration = Duration::from_millis(500);

/// What a command waits for.
#[derive(Debug, Default)]
pub struct StartGoal {
    /// The full names of the services whose containers must start.
    pub services: Vec<String>,
    /// The conditions that must hold besides those of the services' own dependencies.
    pub conditions: Vec<v1::Dependency>,
    /// Whether the containers must also be running and healthy, unless a service waits for their completion.
    pub until_healthy: bool,
}

/// The services of the cluster before a command changes them, by name.
#[derive(Debug, Default)]
pub struct Startup {
    before: BTreeMap<String, v1::Service>,
}

impl Startup {
    pub async fn begin(client: &Client) -> Result<Self> {
        let services = client.list_services().await?.into_iter();
        Ok(Self { before: services.map(|service| (service.name().to_owned(), service)).collect() })
    }

    /// Waits for the goal, and restarts the running services whose dependencies with `restart: true` were recreated.
    pub async fn finish(
        &self,
        client: &Client,
        stack: &str,
        goal: &StartGoal,
        timeout: Duration,
    ) -> Result<()> {
        let state = self.wait(client, stack, goal, false, timeout).await?;
        let is_recreated = |name: &str| {
            let revisions = self.before.get(name).zip(state.service(name));
            revisions.is_some_and(|(before, now)| before.id != now.id || before.revision != now.revision)
        };
        let is_dependant = |service: &&v1::Service| {
            let has_run = self.before.get(service.name()).is_some_and(|it| it.running_tasks > 0);
            has_run && !is_recreated(service.name()) && restarts_with(service).any(is_recreated)
        };
        let selected = goal.services.iter().filter_map(|name| state.service(name));
        let dependants: Vec<_> = selected.filter(is_dependant).collect();
        for service in &dependants {
            restart::restart_containers(client, service, timeout).await?;
        }
        if goal.until_healthy || !dependants.is_empty() {
            self.wait(client, stack, goal, goal.until_healthy, timeout).await?;
        }
        Ok(())
    }

    async fn wait(
        &self,
        client: &Client,
        stack: &str,
        goal: &StartGoal,
        until_healthy: bool,
        timeout: Duration,
    ) -> Result<ProjectState> {
        let (started, mut is_rejected) = (Instant::now(), false);
        let check = |state: &ProjectState| {
            let awaited = self.awaited(state, goal, until_healthy).inspect_err(|_| is_rejected = true)?;
            let is_early = until_healthy && started.elapsed() < FIRST_HEALTH_CHECK.min(timeout);
            Ok(awaited.or_else(|| is_early.then(|| "the containers to keep running".to_owned())))
        };
        let result = super::wait_until(client, stack, timeout, check).await;
        if is_rejected && let Err(failure) = stop_waiting_services(client, stack, &goal.services).await {
            eprintln!("warning: {}", failure.to_one_line());
        }
        result
    }

    /// Returns what the goal still lacks. Fails if the goal is unreachable, but only once the containers that can
    /// start have started.
    pub(super) fn awaited(
        &self,
        state: &ProjectState,
        goal: &StartGoal,
        until_healthy: bool,
    ) -> Result<Option<String>> {
        let (mut awaited, mut failure, mut blocked) = (None, None, Vec::new());
        let specs = goal.services.iter().filter_map(|name| state.service(name)?.spec.clone());
        let specs = reruns::sort_by_dependencies(specs.collect());
        for (spec, service) in specs.iter().filter_map(|spec| Some((spec, state.service(&spec.name)?))) {
            if spec.depends_on.iter().any(|it| it.required && blocked.contains(&&it.service)) {
                blocked.push(&spec.name);
                continue;
            }
            let progress = first_unmet(state, &spec.depends_on)
                .and_then(|unmet| Ok(unmet.or(self.unstarted(state, service)?)));
            match progress {
                Ok(unmet) => awaited = awaited.or(unmet),
                Err(cause) => {
                    blocked.push(&spec.name);
                    failure.get_or_insert(cause);
                }
            }
        }
        if awaited.is_some() {
            return Ok(awaited);
        }
        failure.map_or(Ok(()), Err)?;
        let health = specs.iter().filter(|_| until_healthy).map(|spec| {
            let is_step = specs.iter().flat_map(reruns::awaited_dependencies).any(|name| name == spec.name);
            let condition = if is_step || Mode::from_spec(spec).is_job() {
                Condition::Completed
            } else {
                Condition::Healthy
            };
            v1::Dependency {
                service: spec.name.clone(),
                condition: condition.into(),
                required: true,
                restart: false,
            }
        });
        first_unmet(state, &goal.conditions.iter().cloned().chain(health).collect::<Vec<_>>())
    }

    /// Returns what the service lacks until each replica has started its current container.
    fn unstarted(&self, state: &ProjectState, service: &v1::Service) -> Result<Option<String>> {
        let (name, before) = (service.name(), self.before.get(service.name()));
        let update = service.update.as_ref();
        if let Some(update) = update.filter(|_| before.is_none_or(|it| it.update != service.update))
            && !matches!(update.state(), UpdateState::Updating | UpdateState::Completed)
            && before.is_none_or(|it| update.to_revision >= it.revision)
        {
            return Err(Failure::failed(format!("the update of {name} failed"))
                .cause(&update.message)
                .hint(format!("swarmctl service logs {name}")));
        }
        let is_job = service.spec.as_ref().is_some_and(|spec| Mode::from_spec(spec).is_job());
        if is_job || service.is_asleep() || update.is_some_and(|it| it.canary.is_some()) {
            return Ok(None);
        }
        if service.is_stopped() {
            return Err(Failure::failed(format!("another command stopped {name}")));
        }
        let containers = state.containers_of(service);
        let is_old = |it: &Container<'_>| it.task.is_some_and(|task| is_outdated(service, task));
        let is_current =
            |task: &&v1::Task| containers.iter().any(|it| it.task.is_some_and(|it| it.id == task.id));
        let has_old = state.tasks_of(service).filter(|task| !is_current(task)).any(is_up);
        let holds_update = |it: &&Container<'_>| {
            it.health() == v1::HealthState::Unhealthy
                && !is_old(it)
                && (has_old || containers.iter().any(is_old))
        };
        if let Some(unhealthy) = containers.iter().find(holds_update) {
            return Err(container_failure(unhealthy, "is unhealthy, so the old containers keep running"));
        }
        for container in &containers {
            if !has_started(state, container)? {
                return Ok(Some(format!("{} to start", container.name())));
            }
        }
        let has_surplus = containers.len() > replica_count(service) as usize;
        Ok((has_old || has_surplus).then(|| format!("the old containers of {name} to stop")))
    }
}

/// Returns the full names of the dependencies whose restart also restarts the service.
pub fn restarts_with(service: &v1::Service) -> impl Iterator<Item = &str> {
    service.spec.iter().filter_map(|spec| spec.labels.restarts_with()).flat_map(|names| names.split(','))
}

fn container_failure(container: &Container<'_>, problem: &str) -> Failure {
    Failure::failed(format!("container {} {problem}", container.name()))
        .hint(format!("swarmctl service logs {}", container.service.name()))
}

/// Whether the task has ended by itself, and no command has stopped its service since.
fn has_exited_by_itself(task: &v1::Task) -> bool {
    task.has_ended() && task.desired() == v1::DesiredState::Running
}

fn has_started(state: &ProjectState, container: &Container<'_>) -> Result<bool> {
    let mut tasks = state.tasks_of(container.service).filter(|task| task.slot == container.slot);
    let is_rejected = |task: &&v1::Task| {
        has_exited_by_itself(task) && !is_outdated(container.service, task) && exit_code(task).is_none()
    };
    let is_current = container.task.is_some_and(|task| !is_outdated(container.service, task));
    if let Some(rejected) = tasks.find(is_rejected).filter(|_| !(is_current && container.is_up())) {
        return Err(
            container_failure(container, "cannot start").cause(crate::progress::task_reason(rejected))
        );
    }
    match container.state {
        _ if !is_current => Ok(false),
        ContainerState::Running if container.is_paused() => {
            Err(container_failure(container, "is paused").hint("swarmctl compose unpause"))
        }
        ContainerState::Running => Ok(container.task.is_some_and(v1::Task::is_live)),
        ContainerState::Restarting => Ok(true),
        ContainerState::Exited => Ok(container.task.is_some_and(has_exited_by_itself)),
        ContainerState::Created => Ok(false),
    }
}

/// Returns the first condition on health or completion that does not hold yet. Fails if one cannot hold any more.
fn first_unmet(state: &ProjectState, dependencies: &[v1::Dependency]) -> Result<Option<String>> {
    let mut awaited = None;
    for dependency in dependencies.iter().filter(|it| it.required) {
        let Some(service) = state.service(&dependency.service) else {
            return Err(Failure::failed(format!("the dependency {} is not deployed", dependency.service))
                .hint("swarmctl compose up"));
        };
        let is_idle =
            service.is_asleep() || service.spec.as_ref().is_some_and(|spec| spec.schedule.is_some());
        for container in state.containers_of(service).iter().filter(|_| !is_idle) {
            if !meets(state, container, dependency.condition())? {
                let goal =
                    if dependency.condition() == Condition::Completed { "complete" } else { "be healthy" };
                awaited.get_or_insert(format!("{} to {goal}", container.name()));
            }
        }
    }
    Ok(awaited)
}

fn meets(state: &ProjectState, container: &Container<'_>, condition: Condition) -> Result<bool> {
    if matches!(condition, Condition::Started | Condition::Launched) {
        return Ok(true);
    }
    if !has_started(state, container)? {
        return Ok(false);
    }
    match (condition, container.exit_code(), container.health()) {
        (Condition::Completed, Some(0), _) => Ok(true),
        (_, Some(code), _) => Err(container_failure(container, &format!("exited ({code})"))),
        (Condition::Completed, None, _) | (_, None, v1::HealthState::Starting) => Ok(false),
        (_, None, v1::HealthState::Unhealthy) => Err(container_failure(container, "is unhealthy")),
        (_, None, v1::HealthState::Healthy | v1::HealthState::Unspecified) => Ok(container.is_running()),
    }
}

/// Stops the services whose containers have all exited. Starting a stopped service keeps its containers' files,
/// whereas running it again by force would not.
pub async fn stop_exited(client: &Client, stack: &str, names: &[String], timeout: Duration) -> Result<()> {
    let state = super::fetch(client, stack).await?;
    let has_exited = |service: &&v1::Service| {
        let tasks = state.tasks_of(service);
        let is_job = service.spec.as_ref().is_some_and(|spec| Mode::from_spec(spec).is_job());
        !is_job
            && !service.is_asleep()
            && tasks.clone().all(v1::Task::has_ended)
            && tasks.clone().any(has_exited_by_itself)
    };
    let exited: Vec<_> = names.iter().filter_map(|name| state.service(name)).filter(has_exited).collect();
    stop_silently(client, stack, &exited, timeout).await
}

/// After a failure, keeps the services that have no container from starting later without a command.
async fn stop_waiting_services(client: &Client, stack: &str, names: &[String]) -> Result<()> {
    let state = super::fetch(client, stack).await?;
    let is_waiting = |service: &&v1::Service| {
        let containers = state.containers_of(service);
        let has_run = |it: &Container<'_>| it.is_up() || it.task.is_some_and(has_exited_by_itself);
        service.spec.as_ref().is_some_and(|spec| !spec.depends_on.is_empty() && spec.schedule.is_none())
            && !service.is_asleep()
            && !containers.is_empty()
            && !containers.iter().any(has_run)
    };
    let waiting: Vec<_> = names.iter().filter_map(|name| state.service(name)).filter(is_waiting).collect();
    stop_silently(client, stack, &waiting, WaitArgs::default().timeout).await
}

async fn stop_silently(
    client: &Client,
    stack: &str,
    stopped: &[&v1::Service],
    timeout: Duration,
) -> Result<()> {
    let names: Vec<String> = stopped.iter().map(|service| service.name().to_owned()).collect();
    for service in stopped {
        services::print_warnings(swarm_client::control::stop(client, service).await?);
    }
    await_stop(client, stack, &names, timeout).await
}

/// Waits until the managers have stopped all tasks of the stopped ones among the services, and their containers have exited.
pub async fn await_stop(client: &Client, stack: &str, names: &[String], timeout: Duration) -> Result<()> {
    if names.is_empty() {
        return Ok(());
    }
    let check = |state: &ProjectState| {
        let is_active = |service: &&v1::Service| {
            // A job keeps the results of its tasks.
            let is_job = service.spec.as_ref().is_some_and(|spec| Mode::from_spec(spec).is_job());
            state.tasks_of(service).any(|it| is_up(it) || it.is_live() || !is_job && has_exited_by_itself(it))
        };
        let services = names.iter().filter_map(|name| state.service(name));
        let active = services.filter(|it| it.current_lifecycle() == Lifecycle::Stopped).find(is_active);
        Ok(active.map(|service| format!("{} to stop", service.name())))
    };
    super::wait_until(client, stack, timeout, check).await.map(drop)
}
