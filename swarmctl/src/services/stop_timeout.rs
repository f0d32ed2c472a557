//! The `-t` flag of `stop`, `restart`, `down` and `up`: overrides the grace period of running containers' next stop.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use swarm_model::TaskSpec;
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;

use super::control;
use crate::cli::{StopTimeout, WaitArgs};
use crate::client::Client;
use crate::failure::Result;
use crate::task_stream;

/// The maximum number of requests in flight. A node accepts 128 concurrent requests for its tasks.
const MAX_PARALLEL_REQUESTS: usize = 16;

pub async fn stop(client: &Client, names: &[String], timeout: StopTimeout, wait: &WaitArgs) -> Result<()> {
    set(client, names, timeout).await?;
    control::stop(client, names, wait).await
}

/// Sets the timeout for the running tasks of the services and of their sidecars. A task that does not accept it, e.g.
/// on a node with an older version, only causes a warning, because its service must still be able to stop.
pub async fn set(client: &Client, names: &[String], timeout: StopTimeout) -> Result<()> {
    let Some(seconds) = timeout.seconds() else { return Ok(()) };
    let mut ids = Vec::new();
    for name in names {
        ids.push(super::get(client, name).await?.id);
    }
    let running: Vec<v1::Task> =
        client.list_tasks().await?.into_iter().filter(v1::Task::has_container).collect();
    let is_named = |task: &v1::Task| ids.contains(&task.service_id);
    let is_sidecar = |task: &v1::Task| {
        !task.network_of.is_empty() && running.iter().any(|it| it.id == task.network_of && is_named(it))
    };
    let set_one = async |task: &v1::Task| {
        if timeout.stop_timeout.is_none() && !is_longer_than_grace_period(client, task, seconds).await {
            return;
        }
        let action = What::SetStopTimeout(v1::SetStopTimeout { seconds, ..Default::default() });
        let Err(failure) = task_stream::send_request(client, task.id.clone(), action).await else { return };
        eprintln!(
            "warning: {}.{} keeps its own stop grace period, because the stop timeout could not be set: {}",
            task.service_name,
            task.slot,
            failure.to_one_line()
        );
    };
    let tasks = running.iter().filter(|task| is_named(task) || is_sidecar(task));
    stream::iter(tasks).for_each_concurrent(MAX_PARALLEL_REQUESTS, set_one).await;
    Ok(())
}

/// Returns `false` if the task's grace period is unknown, so that the task keeps it.
async fn is_longer_than_grace_period(client: &Client, task: &v1::Task, seconds: u32) -> bool {
    let request = v1::GetTaskRequest { task: task.id.clone() };
    let found = client.retry(|| async { client.tasks().get(request.clone()).await }).await;
    let spec = found.ok().and_then(|task| TaskSpec::try_from(task.into_inner().spec?).ok());
    spec.is_some_and(|spec| spec.container.stop_grace_period < Duration::from_secs(seconds.into()))
}
