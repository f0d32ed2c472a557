//! Starting, stopping and removing containers.
//!
//! A standalone container is stopped and started through its service. So is a replica in exact mode. Any other
//! task can only be signalled, and its restart policy then applies, as in Docker Swarm.

use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use bollard_stubs::models as docker;
use swarm_client::first_placement::{PLACEMENT_TIMEOUT, pin_to_node};
use swarm_client::{ContainerState, control};
use swarm_model::SystemFields;
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::from_task::Message as Received;
use tokio::time::timeout;

use super::{anonymous_volumes, archive, replicas};
use crate::call::ApiCall;
use crate::cluster::Cluster;
use crate::container::Container;
use crate::error::{Error, Result, none_if_not_found};
use crate::from_docker::reject_if_set;
use crate::response::{empty, json};
use crate::sessions::Sessions;
use crate::task_stream::TaskStream;
use crate::watch::Watch;

/// How long a container may take to start, including the image pull.
pub const START_TIMEOUT: Duration = Duration::from_secs(30 * 60);
const KILL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long attached clients may take to read the output before `--rm` deletes it.
pub const OUTPUT_READ_TIMEOUT: Duration = Duration::from_secs(60 * 60);
/// How long a removal waits for the container's log streams. docker-py reads the logs only after the removal.
const LOG_READ_TIMEOUT: Duration = Duration::from_secs(5);
const KEEP_INTERVAL: Duration = Duration::from_secs(4);

pub async fn edit_service(cluster: &Cluster, id: &str, change: impl Fn(&mut v1::ServiceSpec)) -> Result<()> {
    let change = |spec: &mut v1::ServiceSpec| {
        change(spec);
        Ok(())
    };
    try_edit_service(cluster, id, change).await.map(drop)
}

/// Changes a service's spec, and retries after a concurrent change. Returns the former spec and the new metadata.
pub async fn try_edit_service(
    cluster: &Cluster,
    id: &str,
    change: impl Fn(&mut v1::ServiceSpec) -> Result<()>,
) -> Result<(v1::ServiceSpec, v1::Meta)> {
    let edited = Box::pin(control::try_edit(cluster, cluster.service(id).await?, false, change)).await?;
    Ok((edited.before, edited.service.meta.unwrap_or_default()))
}

pub async fn start(call: ApiCall) -> Result {
    let container = Container::find(call.cluster(), &call.id).await?;
    reject_if_set(&[("--checkpoint", call.query_text("checkpoint").is_some_and(|it| !it.is_empty()))])?;
    let is_wanted = !container.service.is_stopped()
        && container.service.spec.as_ref().is_some_and(|it| !it.labels.is_held());
    let is_starting = container.task.is_some() && container.state() == ContainerState::Created && is_wanted;
    if container.state().is_up() || is_starting {
        return empty(StatusCode::NOT_MODIFIED);
    }
    if container.is_of_compose() {
        Box::pin(replicas::start(call.cluster(), &container)).await?;
        return empty(StatusCode::NO_CONTENT);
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
        pin_to_node(spec);
        spec.task.get_or_insert_default().force_update += u64::from(container.task.is_some());
    };
    control::start(cluster, &container.service, run_again).await?;
    tokio::spawn(clean_up_after_exit(cluster.clone(), Arc::clone(call.sessions()), container.clone()));
    let is_new = |it: &Container| it.task_id() != container.task_id();
    let is_placed = |it: &Container| is_new(it) && it.status().state() >= v1::TaskState::Assigned;
    // The container loses its new task if it is stopped before it has started.
    let has_result = |it: &Container| it.state() != ContainerState::Created || it.task.is_none();
    let started = match timeout(PLACEMENT_TIMEOUT, watch.wait_until(id, is_placed)).await {
        Ok(Ok(_)) => timeout(START_TIMEOUT, watch.wait_until(id, has_result)).await,
        failed => failed,
    };
    let Ok(started) = started else {
        // After a failed start, `docker run --rm` waits until the container is removed.
        if container.is_auto_removed() {
            none_if_not_found(cluster.remove_service(id).await)?;
        } else {
            control::stop(cluster, &container.service).await?;
        }
        let status = watch.containers.get(id).unwrap_or(&container).status();
        return Err(Error::failed(format!(
            "timed out waiting for the container to start: {}{}",
            status.error, status.message
        )));
    };
    match started? {
        Some(it) if it.has_started_since(&container) => empty(StatusCode::NO_CONTENT),
        Some(it) if it.task.is_none() => {
            Err(Error::conflict(format!("container {id} was stopped while it was starting")))
        }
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
            // The leader removes the container after a delay, which each wake restarts.
            let console = sessions.console(id);
            let read = async {
                while timeout(KEEP_INTERVAL, console.output_reader_lock.write()).await.is_err() {
                    let _ = cluster.services().wake(v1::GetServiceRequest { service: id.to_owned() }).await;
                }
            };
            let _ = timeout(OUTPUT_READ_TIMEOUT, read).await;
            return remove_after_logs(&cluster, &sessions, id).await;
        }
        if has_restart_policy(&exited) {
            return Ok(());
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

/// Removes a container that has exited. As in Docker, a log stream that is already open still gets all output.
async fn remove_after_logs(cluster: &Cluster, sessions: &Sessions, id: &str) -> Result<()> {
    drop(timeout(LOG_READ_TIMEOUT, sessions.console(id).log_reader_lock.write()).await);
    cluster.remove_service(id).await
}

fn has_restart_policy(container: &Container) -> bool {
    container.spec.restart.unwrap_or_default().condition() != v1::restart_policy::Condition::None
}

async fn send_signal(cluster: &Cluster, container: &Container, signal: &str) -> Result<()> {
    let request = What::Signal(v1::SignalTask { signal: signal.to_owned() });
    TaskStream::request(cluster, container.running_task_id()?, request).await.map(drop)
}

/// How a container is stopped.
#[derive(Default)]
struct StopOptions<'a> {
    /// An empty string stands for the stop signal of the container or its image, which only the node knows.
    signal: &'a str,
    /// The time until the container is killed.
    grace: Duration,
}

impl<'a> StopOptions<'a> {
    fn from_query(call: &'a ApiCall, container: &Container) -> Result<Self> {
        let own = Duration::from_micros(container.container_spec().stop_grace_period());
        // A negative time means no limit.
        let grace = call
            .query_number::<i64>("t")?
            .map_or(own, |it| it.try_into().map_or(Duration::MAX, Duration::from_secs));
        Ok(Self { signal: call.query_text("signal").unwrap_or(""), grace })
    }

    /// Makes the node use these options for the container's next stop.
    async fn send(&self, cluster: &Cluster, container: &Container) -> Result<()> {
        if container.state() != ContainerState::Running {
            return Ok(());
        }
        let seconds = self.grace.as_secs().try_into().unwrap_or(u32::MAX);
        let request = What::SetStopTimeout(v1::SetStopTimeout { seconds, signal: self.signal.to_owned() });
        let sent = async { TaskStream::open(cluster, container.task_id(), request).await?.next().await };
        match sent.await {
            Ok(Received::Refused(rejection)) => Err(Error::invalid(rejection.reason)),
            // A conflict means that the container has exited or that its node is down. It must still be marked as stopped.
            Err(error) if error.status != StatusCode::CONFLICT => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }
}

/// Stops the container, kills it after the grace period, and waits for its exit.
async fn terminate(cluster: &Cluster, container: &Container, options: StopOptions<'_>) -> Result<()> {
    let mut watch = Watch::open(cluster, &container.service.id).await?;
    let has_exited = |it: &Container| it.has_exited_since(container) || it.task.is_none();
    let mut grace = options.grace;
    let is_plain_kill =
        grace.is_zero() && !has_restart_policy(container) && container.state() == ContainerState::Running;
    if container.is_standalone() && !is_plain_kill {
        options.send(cluster, container).await?;
        control::stop(cluster, &container.service).await?;
    } else if container.is_of_compose() {
        let options = if grace.is_zero() { StopOptions { signal: "KILL", grace } } else { options };
        options.send(cluster, container).await?;
        Box::pin(replicas::stop(cluster, container)).await?;
        // The node kills the container itself. A signal that overtook the order would count as a crash, which discards its files.
        grace = grace.saturating_add(KILL_TIMEOUT);
    } else if !grace.is_zero() {
        send_signal(cluster, container, options.signal).await?;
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

pub async fn stop(call: ApiCall) -> Result {
    let container = Container::find(call.cluster(), &call.id).await?;
    if container.task.is_none() || container.state() == ContainerState::Exited {
        return empty(StatusCode::NOT_MODIFIED);
    }
    terminate(call.cluster(), &container, StopOptions::from_query(&call, &container)?).await?;
    empty(StatusCode::NO_CONTENT)
}

pub async fn restart(call: ApiCall) -> Result {
    let container = Container::find(call.cluster(), &call.id).await?;
    if !container.state().is_up() {
        return Box::pin(start(call)).await;
    }
    let policy = container.spec.restart.unwrap_or_default();
    if !policy.in_place && container.is_of_compose() {
        Box::pin(terminate(call.cluster(), &container, StopOptions::from_query(&call, &container)?)).await?;
        return Box::pin(start(call)).await;
    }
    if !policy.in_place {
        if policy.condition() != v1::restart_policy::Condition::Any || policy.max_attempts != 0 {
            return Err(Error::conflict(
                "cannot restart the container: its service's restart policy might not start a new one; use \
                 `docker service update --force`",
            ));
        }
        return Box::pin(stop(call)).await;
    }
    let mut watch = Watch::open(call.cluster(), &container.service.id).await?;
    let options = StopOptions::from_query(&call, &container)?;
    options.send(call.cluster(), &container).await?;
    TaskStream::request(call.cluster(), container.task_id(), What::Restart(v1::RestartTask {})).await?;
    let limit = options.grace.saturating_add(KILL_TIMEOUT);
    let restarted =
        timeout(limit, watch.wait_until(container.id(), |it| it.has_started_since(&container))).await;
    restarted.map_err(|_| {
        Error::failed(format!("timed out waiting for container {} to restart", container.id()))
    })??;
    empty(StatusCode::NO_CONTENT)
}

pub async fn kill(call: ApiCall) -> Result {
    let container = Container::find(call.cluster(), &call.id).await?;
    match call.query_text("signal").filter(|it| !it.is_empty()).unwrap_or("KILL").to_uppercase().as_str() {
        "KILL" | "SIGKILL" | "9" if container.state().is_up() => {
            terminate(call.cluster(), &container, StopOptions::default()).await?
        }
        other => send_signal(call.cluster(), &container, other).await?,
    }
    empty(StatusCode::NO_CONTENT)
}

pub async fn remove(call: ApiCall) -> Result {
    let container = Container::find(call.cluster(), &call.id).await?;
    let name = container.name();
    // Ignoring this option would remove the container instead of a link to it.
    reject_if_set(&[("rm --link", call.query_flag("link"))])?;
    if container.state().is_up() {
        if !call.query_flag("force") {
            return Err(Error::conflict(format!(
                "cannot remove container {name}: container is running: stop the container before removing or force remove"
            )));
        }
        terminate(call.cluster(), &container, StopOptions::default()).await?;
    } else if !container.outlives_tasks() {
        return Err(Error::conflict(format!(
            "cannot remove container {name}: it belongs to a service, and the cluster removes a service's \
             stopped containers automatically"
        )));
    }
    if container.is_of_compose() {
        Box::pin(replicas::remove(call.cluster(), &container)).await?;
    } else if container.is_standalone() {
        none_if_not_found(remove_after_logs(call.cluster(), call.sessions(), container.id()).await)?;
    }
    if call.query_flag("v") && container.outlives_tasks() {
        anonymous_volumes::remove(call.cluster(), &container).await?;
    }
    empty(StatusCode::NO_CONTENT)
}

pub async fn prune(call: ApiCall) -> Result {
    let filters = call.filters(&["label", "label!", "until"])?;
    let until = filters.until_micros()?;
    let (mut deleted, mut reclaimed_bytes) = (Vec::new(), 0u64);
    for container in Container::list(call.cluster(), |state| !state.is_up()).await? {
        let is_stopped = container.service.is_stopped()
            || swarm_client::container::stopped_slots(&container.service).contains(&container.slot);
        // The cluster also stops replicas, e.g. to let them sleep or to move them.
        let has_exited_itself = container.is_standalone()
            || container.task.iter().any(|it| it.desired() == v1::DesiredState::Running);
        let is_finished = is_stopped
            || container.state() == ContainerState::Exited
                && has_exited_itself
                && !has_restart_policy(&container);
        let is_old = container.created_at() < until;
        if container.outlives_tasks() && is_finished && is_old && filters.should_prune(&container.labels()) {
            let bytes = archive::layer_bytes(call.cluster(), &container).await;
            let removed = match container.is_of_compose() {
                true => Box::pin(replicas::remove(call.cluster(), &container)).await,
                false => call.cluster().remove_service(container.id()).await,
            };
            let is_in_use = removed.as_ref().is_err_and(|it| it.status == StatusCode::CONFLICT);
            if !is_in_use && none_if_not_found(removed)?.is_some() {
                deleted.push(container.id().to_owned());
                reclaimed_bytes = reclaimed_bytes.saturating_add(bytes);
            }
        }
    }
    json(docker::ContainerPruneResponse {
        containers_deleted: Some(deleted),
        space_reclaimed: reclaimed_bytes.try_into().ok(),
    })
}
