//! Starting, stopping and removing containers.
//!
//! A standalone container is stopped and started through its service. A service's task can only be signalled, and its
//! restart policy then applies, as in Docker Swarm.

use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use bollard_stubs::models as docker;
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use tokio::time::timeout;

use super::anonymous_volumes;
use crate::call::ApiCall;
use crate::cluster::Cluster;
use crate::container::{Container, ContainerState};
use crate::error::{Error, Result, none_if_not_found};
use crate::response::{empty, json};
use crate::sessions::Sessions;
use crate::task_stream::TaskStream;
use crate::to_docker::non_default;
use crate::watch::Watch;

const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a container may take to start, including the image pull.
const START_TIMEOUT: Duration = Duration::from_secs(30 * 60);
const KILL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long attached clients may take to read the output before `--rm` deletes it.
pub const OUTPUT_READ_TIMEOUT: Duration = Duration::from_secs(60 * 60);
const MAX_UPDATE_ATTEMPTS: u32 = 5;

pub async fn edit_service(cluster: &Cluster, id: &str, change: impl Fn(&mut v1::ServiceSpec)) -> Result<()> {
    let mut attempts = 1;
    loop {
        let service = cluster.service(id).await?;
        let mut spec = service.spec.unwrap_or_default();
        change(&mut spec);
        match cluster.update_service(id, service.meta.unwrap_or_default().version, spec).await {
            Err(status) if status.code() == tonic::Code::Aborted && attempts < MAX_UPDATE_ATTEMPTS => {
                attempts += 1
            }
            result => return Ok(result.map(drop)?),
        }
    }
}

pub async fn start(call: ApiCall) -> Result {
    let container = Container::find(call.cluster(), &call.id).await?;
    if container.task.is_some() && container.state() != ContainerState::Exited {
        return empty(StatusCode::NOT_MODIFIED);
    }
    if !container.is_standalone() {
        return Err(Error::conflict(
            "a service's task cannot be started again; use `docker service update --force`",
        ));
    }
    let (cluster, id) = (call.cluster(), container.id());
    let mut watch = Watch::open(cluster, id).await?;
    // Holding this lock keeps `--rm` from removing the container before the result of the start is known.
    let console = call.sessions().console(id);
    let _reading = console.output_reader_lock.read().await;
    let run_again = |spec: &mut v1::ServiceSpec| {
        spec.stopped = false;
        spec.task.get_or_insert_default().force_update += u64::from(container.task.is_some());
    };
    edit_service(cluster, id, run_again).await?;
    tokio::spawn(clean_up_after_exit(cluster.clone(), Arc::clone(call.sessions()), container.clone()));
    let is_new = |it: &Container| it.task_id() != container.task_id();
    let is_placed = |it: &Container| is_new(it) && it.status().state() >= v1::TaskState::Assigned;
    let started = match timeout(PLACEMENT_TIMEOUT, watch.wait_until(id, is_placed)).await {
        Ok(Ok(_)) => {
            timeout(START_TIMEOUT, watch.wait_until(id, |it| it.state() != ContainerState::Created)).await
        }
        failed => failed,
    };
    let Ok(started) = started else {
        edit_service(cluster, id, |spec| spec.stopped = true).await?;
        let status = watch.containers.get(id).unwrap_or(&container).status();
        return Err(Error::failed(format!(
            "timed out waiting for the container to start: {}{}",
            status.error, status.message
        )));
    };
    match started? {
        Some(it) if it.has_started_since(&container) => empty(StatusCode::NO_CONTENT),
        Some(it) => Err(Error::invalid(format!("cannot start the container: {}", it.status().error))),
        None => Err(Error::not_found(format!("container {id} was removed while it was starting"))),
    }
}

/// After the exit, applies `--rm`, or marks the service as stopped so that no replica is reported as missing.
async fn clean_up_after_exit(cluster: Cluster, sessions: Arc<Sessions>, before: Container) {
    if has_restart_policy(&before) {
        return;
    }
    let id = before.id();
    let result = async {
        let has_exited =
            |it: &Container| it.task_id() != before.task_id() && it.state() == ContainerState::Exited;
        let Some(exited) = Watch::open(&cluster, id).await?.wait_until(id, has_exited).await? else {
            return Ok(());
        };
        if exited.is_auto_removed() {
            let _ = timeout(OUTPUT_READ_TIMEOUT, sessions.console(id).output_reader_lock.write()).await;
            return cluster.remove_service(id).await;
        }
        let run = before.spec.force_update + u64::from(before.task.is_some());
        edit_service(&cluster, id, |spec| {
            spec.stopped |= spec.task.iter().any(|task| task.force_update == run)
        })
        .await
    };
    if let Err(error) = none_if_not_found(result.await) {
        tracing::warn!(
            container = id,
            error = error.message,
            "cannot clean up after a `docker run` container"
        );
    }
}

fn has_restart_policy(container: &Container) -> bool {
    container.spec.restart.unwrap_or_default().condition() != v1::restart_policy::Condition::None
}

async fn send_signal(cluster: &Cluster, container: &Container, signal: &str) -> Result<()> {
    let request = What::Signal(v1::SignalTask { signal: signal.to_owned() });
    TaskStream::request(cluster, container.running_task_id()?, request).await.map(drop)
}

/// Stops the container, kills it after `grace`, and waits for its exit.
async fn terminate(cluster: &Cluster, container: &Container, grace: Duration) -> Result<()> {
    let mut watch = Watch::open(cluster, &container.service.id).await?;
    let has_exited = |it: &Container| it.has_exited_since(container);
    let stop_signal =
        non_default(&container.container_spec().stop_signal).unwrap_or_else(|| "TERM".to_owned());
    // Stopping the service sends the stop signal, and kills after the container's own timeout. A plain kill must skip
    // that signal and a longer timeout must delay that kill, so both send their own signals.
    let needs_signals = grace.is_zero() || grace > stop_timeout(container);
    let by_signals =
        needs_signals && !has_restart_policy(container) && container.state() == ContainerState::Running;
    if container.is_standalone() && !by_signals {
        edit_service(cluster, container.id(), |spec| spec.stopped = true).await?;
    } else if !grace.is_zero() {
        send_signal(cluster, container, &stop_signal).await?;
    }
    if let Ok(exited) = timeout(grace, watch.wait_until(container.id(), has_exited)).await {
        return exited.map(drop);
    }
    match send_signal(cluster, container, "KILL").await {
        // A conflict means that the container is no longer running.
        Err(error) if error.status != StatusCode::CONFLICT && !error.is_not_found() => return Err(error),
        Ok(()) | Err(_) => {}
    }
    let exited = timeout(KILL_TIMEOUT, watch.wait_until(container.id(), has_exited)).await;
    exited
        .map_err(|_| Error::failed(format!("timed out waiting for container {} to exit", container.id())))?
        .map(drop)
}

fn stop_timeout(container: &Container) -> Duration {
    Duration::from_micros(container.container_spec().stop_grace_period())
}

/// Returns the stop timeout that the caller requested. With `is_capped`, it may not exceed the container's own timeout,
/// after which the node kills the container.
fn grace_period(call: &ApiCall, container: &Container, is_capped: bool) -> Result<Duration> {
    let container_timeout = stop_timeout(container);
    let requested = call
        .query_number::<i64>("t")?
        .map_or(container_timeout, |it| it.try_into().map_or(Duration::MAX, Duration::from_secs));
    if is_capped && requested > container_timeout {
        return Err(Error::invalid(format!(
            "the timeout cannot exceed the container's --stop-timeout of {} s; to wait longer, run `docker kill \
             --signal TERM` and `docker wait`",
            container_timeout.as_secs()
        )));
    }
    Ok(requested)
}

pub async fn stop(call: ApiCall) -> Result {
    let container = Container::find(call.cluster(), &call.id).await?;
    if container.task.is_none() || container.state() == ContainerState::Exited {
        return empty(StatusCode::NOT_MODIFIED);
    }
    let grace = grace_period(&call, &container, container.is_standalone() && has_restart_policy(&container))?;
    terminate(call.cluster(), &container, grace).await?;
    empty(StatusCode::NO_CONTENT)
}

pub async fn restart(call: ApiCall) -> Result {
    let container = Container::find(call.cluster(), &call.id).await?;
    if !container.state().is_up() {
        return start(call).await;
    }
    let policy = container.spec.restart.unwrap_or_default();
    grace_period(&call, &container, policy.in_place)?;
    if !policy.in_place {
        if policy.condition() != v1::restart_policy::Condition::Any || policy.max_attempts != 0 {
            return Err(Error::conflict(
                "cannot restart the container: its service's restart policy might not start a new one; use \
                 `docker service update --force`",
            ));
        }
        return stop(call).await;
    }
    let mut watch = Watch::open(call.cluster(), &container.service.id).await?;
    TaskStream::request(call.cluster(), container.task_id(), What::Restart(v1::RestartTask {})).await?;
    let limit = container.container_spec().stop_grace_period.map_or(Duration::ZERO, Duration::from_micros)
        + KILL_TIMEOUT;
    let restarted =
        timeout(limit, watch.wait_until(container.id(), |it| it.has_started_since(&container))).await;
    restarted.map_err(|_| {
        Error::failed(format!("timed out waiting for container {} to restart", container.id()))
    })??;
    empty(StatusCode::NO_CONTENT)
}

pub async fn kill(call: ApiCall) -> Result {
    let container = Container::find(call.cluster(), &call.id).await?;
    match call.query_text("signal").unwrap_or("KILL").to_uppercase().as_str() {
        "KILL" | "SIGKILL" | "9" if container.state().is_up() => {
            terminate(call.cluster(), &container, Duration::ZERO).await?
        }
        other => send_signal(call.cluster(), &container, other).await?,
    }
    empty(StatusCode::NO_CONTENT)
}

pub async fn remove(call: ApiCall) -> Result {
    let container = Container::find(call.cluster(), &call.id).await?;
    let name = container.name();
    if container.state().is_up() {
        if !call.query_flag("force") {
            return Err(Error::conflict(format!(
                "cannot remove container {name}: container is running: stop the container before removing or force remove"
            )));
        }
        terminate(call.cluster(), &container, Duration::ZERO).await?;
    } else if !container.is_standalone() {
        return Err(Error::conflict(format!(
            "cannot remove container {name}: it belongs to a service, and the cluster removes a service's \
             stopped containers automatically"
        )));
    }
    if container.is_standalone() {
        none_if_not_found(call.cluster().remove_service(container.id()).await)?;
        if call.query_flag("v") {
            anonymous_volumes::remove(call.cluster(), &container).await?;
        }
    }
    empty(StatusCode::NO_CONTENT)
}

pub async fn prune(call: ApiCall) -> Result {
    let filters = call.filters(&["label", "label!", "until"])?;
    let until = filters.until_micros()?;
    let mut deleted = Vec::new();
    for container in Container::list(call.cluster(), |state| !state.is_up()).await? {
        let is_stopped = container.service.spec.as_ref().is_some_and(|spec| spec.stopped);
        let is_finished =
            is_stopped || container.state() == ContainerState::Exited && !has_restart_policy(&container);
        let is_old = container.created_at() < until;
        if container.is_standalone() && is_finished && is_old && filters.should_prune(&container.labels()) {
            deleted.extend(
                none_if_not_found(call.cluster().remove_service(container.id()).await)?
                    .map(|()| container.id().to_owned()),
            );
        }
    }
    json(docker::ContainerPruneResponse { containers_deleted: Some(deleted), space_reclaimed: Some(0) })
}
