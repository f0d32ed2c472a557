//! `restart`: restarts a service's containers within their tasks if so configured, else replaces the tasks.

use std::time::Duration;

use swarm_client::Watch;
use swarm_model::Lifecycle;
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;

use super::control;
use crate::cli::WaitArgs;
use crate::cli::flags::Mode;
use crate::connection::client::Client;
use crate::connection::task_stream;
use crate::failure::{Failure, FailureCode, Result};
use crate::progress;

/// Restarts one service after the other, and stops at the first failure. Stopped and asleep services start.
pub async fn restart(client: &Client, names: &[String], wait: &WaitArgs) -> Result<()> {
    let (mut stopped, mut running) = (Vec::new(), Vec::new());
    for name in names {
        let service = super::get(client, name).await?;
        let is_stopped = matches!(service.current_lifecycle(), Lifecycle::Stopped | Lifecycle::Asleep);
        if is_stopped { &mut stopped } else { &mut running }.push(name.clone());
    }
    if !stopped.is_empty() {
        control::start(client, &stopped, wait).await?;
    }
    for name in &running {
        let service = super::get(client, name).await?;
        let tasks = restartable_tasks(client, &service).await?;
        for task in &tasks {
            restart_in_place(client, &service, task, wait).await?;
        }
        if tasks.is_empty() {
            super::reruns::run_again(client, name).await?;
        }
        println!("{name}");
        if tasks.is_empty() {
            super::follow_update(client, name, wait).await?;
            let is_old = |task: &v1::Task| task.desired() > v1::DesiredState::Running;
            wait_for_exit(client, &service, is_old, wait).await?;
        }
    }
    Ok(())
}

/// Restarts the service's containers, and returns when each has started again, ready or not.
pub async fn restart_containers(client: &Client, service: &v1::Service, timeout: Duration) -> Result<()> {
    let wait = WaitArgs { detach: false, quiet: true, timeout };
    let tasks = restartable_tasks(client, service).await?;
    if tasks.is_empty() {
        return super::reruns::run_again(client, service.name()).await.map(drop);
    }
    for before in &tasks {
        task_stream::send_request(client, before.id.clone(), What::Restart(v1::RestartTask {})).await?;
        let is_old = |task: &v1::Task| {
            let (now, earlier) = (task.container_restarts(), before.container_restarts());
            let is_between_runs = now.is_waiting && now.last_exit_code.is_none();
            task.id == before.id && (now == earlier || is_between_runs)
        };
        wait_for_exit(client, service, is_old, &wait).await?;
    }
    Ok(())
}

/// Returns the service's current tasks if all have a container that can restart in place, otherwise an empty list.
async fn restartable_tasks(client: &Client, service: &v1::Service) -> Result<Vec<v1::Task>> {
    let in_place = |spec: &v1::ServiceSpec| {
        !Mode::from_spec(spec).is_job()
            && spec.task.as_ref().and_then(|task| task.restart).is_some_and(|it| it.in_place)
    };
    if !service.spec.as_ref().is_some_and(in_place) {
        return Ok(Vec::new());
    }
    let mut tasks = client.tasks_of(&service.id).await?;
    tasks.retain(|task| task.desired() == v1::DesiredState::Running);
    v1::Task::remove_standbys(&mut tasks);
    Ok(if tasks.iter().all(v1::Task::has_container) { tasks } else { Vec::new() })
}

async fn restart_in_place(
    client: &Client,
    service: &v1::Service,
    before: &v1::Task,
    wait: &WaitArgs,
) -> Result<()> {
    task_stream::send_request(client, before.id.clone(), What::Restart(v1::RestartTask {})).await?;
    if wait.detach {
        return Ok(());
    }
    let is_old =
        |task: &v1::Task| task.id == before.id && task.container_restarts() == before.container_restarts();
    wait_for_exit(client, service, is_old, wait).await?;
    progress::wait_settled(client, vec![service.clone()], wait).await
}

/// Waits until no task for which `is_old` holds has a container.
async fn wait_for_exit(
    client: &Client,
    service: &v1::Service,
    is_old: impl Fn(&v1::Task) -> bool,
    wait: &WaitArgs,
) -> Result<()> {
    if wait.detach {
        return Ok(());
    }
    let mut watch = Watch::service(client, &service.id).await?;
    let old = watch.wait_for_tasks(wait.timeout, |task| task.has_container() && is_old(task)).await?;
    let Some(name) = old.as_ref().map(v1::Task::name) else { return Ok(()) };
    let failure = Failure::new(FailureCode::Timeout, format!("timed out waiting for {name} to stop"));
    Err(failure.hint(format!("swarmctl explain {name}")))
}
