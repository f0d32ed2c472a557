//! `compose start|stop|restart|kill|pause|unpause|wait`.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use swarm_client::container::is_one_off;
use swarm_client::{Container, ProjectState};
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;

use super::deployed::DeployedServices;
use crate::cli::{ComposeRestartArgs, DownArgs, KillArgs, ProjectArgs, ServicesArgs, StopArgs, WaitArgs};
use crate::commands::{exec, for_each_name};
use crate::connection::client::Client;
use crate::connection::task_stream;
use crate::containers::startup::{self, StartGoal, Startup, restarts_with};
use crate::deploy::refresh;
use crate::failure::{Failure, Result};
use crate::services::{self, control, reruns, restart, stop_timeout};

/// Finds the services of a command that changes them. Compose prints nothing to stdout for such a command.
pub async fn select(client: &Client, project: &ProjectArgs, names: &[String]) -> Result<DeployedServices> {
    if project.mode.prints_containers {
        crate::stdio::print_results_to_stderr();
    }
    DeployedServices::find(client, project, names).await
}

pub async fn stop(
    client: &Client,
    project: &ProjectArgs,
    StopArgs { stop, target }: &StopArgs,
) -> Result<()> {
    let names = select(client, project, &target.services).await?.full_names()?;
    stop_timeout::stop(client, &names, *stop, &target.wait).await
}

pub async fn start(
    client: &Client,
    project: &ProjectArgs,
    args: &ServicesArgs,
    policy: control::MixedDataPolicy,
) -> Result<()> {
    let deployed = select(client, project, &args.services).await?.with_dependencies();
    let (state, mut names) = (&deployed.state, deployed.full_names()?);
    refresh::warn_of_transient_mounts(client, &names).await;
    if !project.mode.starts_containers {
        return control::start_with(client, &names, policy, &args.wait).await;
    }
    if state.containers().iter().all(|it| is_one_off(it.service))
        && (deployed.files.is_some() || !names.is_empty())
    {
        return Err(Failure::failed(format!("project {} has no container to start", state.stack))
            .hint("swarmctl compose up"));
    }
    let mut index = 0;
    while let Some(spec) = names.get(index).and_then(|name| state.service(name)?.spec.as_ref()) {
        let needed =
            spec.depends_on.iter().map(|it| &it.service).filter(|name| state.service(name).is_some());
        names.extend(needed.filter(|name| !names.contains(name)).cloned().collect::<Vec<_>>());
        index += 1;
    }
    start_containers(client, state, names, &args.wait).await
}

/// Starts the services that do not run. Dependencies on other services are dropped until the next `up` if they are
/// unmet, because the managers would wait for them.
async fn start_containers(
    client: &Client,
    state: &ProjectState,
    names: Vec<String>,
    wait: &WaitArgs,
) -> Result<()> {
    let startup = Startup::begin(client).await?;
    startup::stop_exited(client, &state.stack, &names, wait.timeout).await?;
    let is_awaited = |dependency: &v1::Dependency| {
        let runs = |service: &v1::Service| state.containers_of(service).iter().any(Container::is_up);
        names.contains(&dependency.service)
            || match state.service(&dependency.service) {
                Some(service) => {
                    runs(service) && dependency.condition() != v1::dependency::Condition::Completed
                }
                None => dependency.condition() != v1::dependency::Condition::Launched,
            }
    };
    let specs = names.iter().filter_map(|name| state.service(name)?.spec.clone());
    for spec in reruns::sort_by_dependencies(specs.collect()) {
        let service = services::get(client, &spec.name).await?;
        if service.is_stopped() || !swarm_client::container::stopped_slots(&service).is_empty() {
            let started =
                swarm_client::control::start(client, &service, |it| it.depends_on.retain(is_awaited));
            services::print_warnings(started.await?);
            println!("{}", spec.name);
        } else if service.is_asleep() {
            services::wake(client, &service.id).await?;
        }
    }
    let goal = StartGoal { services: names.clone(), ..StartGoal::default() };
    if wait.detach { Ok(()) } else { startup.finish(client, &state.stack, &goal, wait.timeout).await }
}

pub async fn restart(client: &Client, project: &ProjectArgs, args: &ComposeRestartArgs) -> Result<()> {
    let deployed = select(client, project, &args.services).await?;
    let is_idle_job =
        |it: &v1::Service| it.spec.as_ref().is_some_and(|spec| spec.schedule.is_some()) && !it.is_stopped();
    let selected = deployed.services().filter(|service| !is_idle_job(service) || !args.services.is_empty());
    let mut names: Vec<String> = selected.map(|service| service.name().to_owned()).collect();
    if !project.mode.starts_containers {
        stop_timeout::set(client, &names, args.stop).await?;
        return refresh::restart(client, project, &names, &args.wait).await;
    }
    let active = select(client, project, &[]).await?;
    while let Some(dependant) = active.services().filter(|_| !args.no_deps).find(|service| {
        !names.iter().any(|name| name == service.name())
            && restarts_with(service).any(|it| names.iter().any(|name| name == it))
    }) {
        names.push(dependant.name().to_owned());
    }
    stop_timeout::set(client, &names, args.stop).await?;
    let names = refresh::before_restart(client, project, &names, &args.wait).await?;
    let specs = names.iter().filter_map(|name| deployed.state.service(name)?.spec.clone());
    for spec in reruns::sort_by_dependencies(specs.collect()) {
        restart_service(client, &deployed.state.stack, &spec.name, &args.wait).await?;
    }
    Ok(())
}

/// Compose waits only for the dependencies that restart the service.
async fn restart_service(client: &Client, stack: &str, name: &str, wait: &WaitArgs) -> Result<()> {
    let state = crate::containers::fetch(client, stack).await?;
    let Some(service) = state.service(name) else { return Ok(()) };
    let mut conditions = service.spec.as_ref().map(|spec| spec.depends_on.clone()).unwrap_or_default();
    conditions.retain(|it| {
        restarts_with(service).any(|name| name == it.service) && state.service(&it.service).is_some()
    });
    if !conditions.is_empty() {
        let goal = StartGoal { conditions, ..StartGoal::default() };
        Startup::default().finish(client, stack, &goal, wait.timeout).await?;
    }
    if state.containers_of(service).iter().any(Container::is_up) {
        println!("{name}");
        restart::restart_containers(client, service, wait.timeout).await?;
        if swarm_client::container::stopped_slots(service).is_empty() {
            return Ok(());
        }
    }
    start_containers(client, &state, vec![name.to_owned()], wait).await
}

pub async fn kill(
    client: &Client,
    project: &ProjectArgs,
    args: &KillArgs,
    includes_orphans: bool,
) -> Result<()> {
    let KillArgs { signal, target } = args;
    let mut deployed = select(client, project, &target.services).await?;
    if includes_orphans && target.services.is_empty() {
        deployed.select_all();
    }
    let names = match project.mode.starts_containers {
        true => running_services(&deployed.containers()),
        false => deployed.full_names()?,
    };
    if names.is_empty() {
        eprintln!("no container to kill");
        return Ok(());
    }
    refresh::kill(client, project, &names, signal, &target.wait).await
}

fn running_services(containers: &[Container<'_>]) -> Vec<String> {
    let names: BTreeSet<&str> =
        containers.iter().filter(|it| it.is_up()).map(|it| it.service.name()).collect();
    names.into_iter().map(str::to_owned).collect()
}

/// Refreshes the state once the selected services have the containers that are about to start, e.g. after `up -d`.
async fn await_containers(client: &Client, deployed: &mut DeployedServices) -> Result<()> {
    for service in deployed.services().filter(|service| !service.is_asleep()) {
        for container in deployed.state.containers_of(service) {
            exec::await_replica(client, service.name(), Some(container.slot)).await;
        }
    }
    deployed.state = crate::containers::fetch(client, &deployed.state.stack).await?;
    Ok(())
}

pub async fn set_paused(
    client: &Client,
    project: &ProjectArgs,
    names: &[String],
    is_paused: bool,
) -> Result<()> {
    let mut deployed = select(client, project, names).await?;
    if is_paused {
        await_containers(client, &mut deployed).await?;
    }
    let mut containers = deployed.containers();
    containers.retain(|it| it.is_up() && !is_one_off(it.service));
    let is_done = |it: &Container<'_>| it.is_paused() == is_paused;
    let (done, changed): (Vec<_>, Vec<_>) = containers.into_iter().partition(is_done);
    let tasks: Vec<String> = changed.iter().filter_map(|it| Some(it.task?.id.clone())).collect();
    let pause = || What::Pause(v1::PauseTask { is_paused });
    for_each_name(&tasks, async |task| task_stream::send_request(client, task.to_owned(), pause()).await)
        .await?;
    let check = |state: &ProjectState| {
        let is_pending = |it: &Container<'_>| {
            it.is_up() && !is_done(it) && it.task.is_some_and(|it| tasks.contains(&it.id))
        };
        Ok(state.containers().into_iter().find(is_pending).map(|it| format!("the status of {}", it.name())))
    };
    crate::containers::wait_until(client, &deployed.state.stack, WaitArgs::default().timeout, check).await?;
    changed.iter().filter_map(|it| it.task).for_each(|task| println!("{}", task.name()));
    match done.first().filter(|_| project.mode.has_compose_exit_codes) {
        Some(it) if is_paused => Err(Failure::failed(format!("container {} is already paused", it.name()))),
        Some(it) => Err(Failure::failed(format!("container {} is not paused", it.name()))),
        None => Ok(()),
    }
}

/// Waits for the next exit of each container. Compose ignores containers that have exited already.
pub async fn wait(
    client: &Client,
    project: ProjectArgs,
    names: &[String],
    removes_project: bool,
) -> Result<ExitCode> {
    let mut deployed = DeployedServices::find_in_cluster(client, &project, names).await?;
    if !project.mode.starts_containers {
        await_containers(client, &mut deployed).await?;
    }
    let mut containers = deployed.containers();
    containers.retain(|it| it.is_up() || !project.mode.starts_containers && it.exit_code().is_some());
    let (stack, mut code) = (&deployed.state.stack, 0);
    let mut waiting: Vec<&v1::Task> = containers.iter().filter_map(|it| it.task).collect();
    if waiting.is_empty() {
        return Err(Failure::failed(format!(
            "no running containers of {} in project {stack}",
            names.join(", ")
        )));
    }
    let check = |state: &ProjectState| {
        waiting.retain(|before| {
            let Some(exit) = next_exit(state, before) else { return true };
            println!("container {:?} exited with status code {exit}", before.id);
            code = exit;
            false
        });
        Ok(waiting.first().map(|task| task.name()))
    };
    crate::containers::wait_until(client, stack, Duration::MAX, check).await?;
    if removes_project {
        super::down::run(client, DownArgs { project, remove_orphans: true, ..DownArgs::default() }).await?;
    }
    Ok(exec::exit_code(code))
}

/// Returns the exit code of the run that `before` shows, once that run is over. A removed task counts as killed.
fn next_exit(state: &ProjectState, before: &v1::Task) -> Option<i32> {
    let killed = i32::from(exec::SIGNAL_EXIT_BASE) + 9;
    let Some(task) = state.task(&before.id) else { return Some(killed) };
    let restarts = task.container_restarts();
    if restarts.count > before.container_restarts().count {
        return Some(restarts.last_exit_code.unwrap_or(0));
    }
    task.has_ended().then(|| task.status.as_ref().and_then(|it| it.exit_code).unwrap_or(killed))
}
