//! The `-t` flag of `stop`, `restart`, `down` and `up`: overrides the grace period of the containers' next stop.
//!
//! The timeout is sent to the tasks that have a node before the stop. A task that is created or placed later gets the
//! timeout when it stops, as long as this process runs.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::try_join_all;
use futures_util::{StreamExt, stream};
use swarm_client::Watch;
use swarm_model::{Stack, TaskSpec};
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use tokio::time::Instant;

use super::control;
use crate::cli::{StopTimeout, WaitArgs};
use crate::connection::client::Client;
use crate::connection::task_stream;
use crate::failure::Result;

/// The maximum number of requests in flight. A node accepts 128 concurrent requests for its tasks.
const MAX_PARALLEL_REQUESTS: usize = 16;
/// How long the search for stopping tasks that lack the timeout lasts.
const FOLLOW_DURATION: Duration = Duration::from_mins(10);

pub async fn stop(client: &Client, names: &[String], timeout: StopTimeout, wait: &WaitArgs) -> Result<()> {
    let Some((mut sender, watch)) = TimeoutSender::start(client, names, timeout).await? else {
        return control::stop(client, names, wait).await;
    };
    if !wait.detach {
        tokio::spawn(sender.follow(watch));
        return control::stop(client, names, wait).await;
    }
    control::stop(client, names, wait).await?;
    sender.send(&client.list_tasks().await?, |_| true).await;
    Ok(())
}

/// Sets the timeout for the tasks of the services and of their sidecars. A task that does not accept it, e.g. on a node
/// that is down, only causes a warning, because its service must still be able to stop.
pub async fn set(client: &Client, names: &[String], timeout: StopTimeout) -> Result<()> {
    if let Some((sender, watch)) = TimeoutSender::start(client, names, timeout).await? {
        tokio::spawn(sender.follow(watch));
    }
    Ok(())
}

/// Sends a timeout once to each task of some services.
struct TimeoutSender {
    client: Client,
    services: Vec<String>,
    seconds: u32,
    /// Whether a task with a longer grace period keeps it.
    only_extends: bool,
    /// The IDs of the tasks that need no further request.
    done: BTreeSet<String>,
}

impl TimeoutSender {
    /// Sends the timeout to the current tasks. Returns `None` if there is no timeout or no service.
    async fn start(client: &Client, names: &[String], timeout: StopTimeout) -> Result<Option<(Self, Watch)>> {
        let Some(seconds) = timeout.seconds().filter(|_| !names.is_empty()) else { return Ok(None) };
        let named = try_join_all(names.iter().map(|name| super::get(client, name))).await?;
        let stack = |it: &v1::Service| it.spec.as_ref()?.labels.get(Stack::LABEL).cloned();
        let shared =
            stack(&named[0]).filter(|first| named.iter().all(|it| stack(it).as_ref() == Some(first)));
        let watch = Watch::stack(client, &shared.unwrap_or_default()).await?;
        let services = named.into_iter().map(|it| it.id).collect();
        let only_extends = timeout.stop_timeout.is_none();
        let mut sender =
            Self { client: client.clone(), services, seconds, only_extends, done: BTreeSet::new() };
        sender.send(&client.list_tasks().await?, |_| true).await;
        Ok(Some((sender, watch)))
    }

    /// Sends the timeout to the tasks that stop without it. A replacement that keeps running must not get it.
    async fn follow(mut self, mut watch: Watch) {
        let deadline = Instant::now() + FOLLOW_DURATION;
        while Instant::now() < deadline {
            // The command itself reports unreachable managers.
            let _ = watch.refresh().await;
            self.send(&Vec::from_iter(watch.tasks.values().cloned()), |task| !task.is_live()).await;
        }
    }

    async fn send(&mut self, tasks: &[v1::Task], is_wanted: fn(&v1::Task) -> bool) {
        let mut tasks = stoppable_tasks(tasks, &self.services);
        tasks.retain(|task| is_wanted(task) && !self.done.contains(&task.id));
        let requests: Vec<_> = tasks.iter().map(|task| self.send_to(task)).collect();
        let results: Vec<bool> = stream::iter(requests).buffered(MAX_PARALLEL_REQUESTS).collect().await;
        let done = tasks.iter().zip(results).filter(|(_, is_done)| *is_done);
        self.done.extend(done.map(|(task, _)| task.id.clone()));
    }

    /// Returns whether the task needs no further request.
    async fn send_to(&self, task: &v1::Task) -> bool {
        if self.only_extends && !self.is_longer_than_grace_period(task).await {
            return true;
        }
        let action = What::SetStopTimeout(v1::SetStopTimeout { seconds: self.seconds, ..Default::default() });
        let Err(failure) = task_stream::send_request(&self.client, task.id.clone(), action).await else {
            return true;
        };
        // A task that is not running yet gets another request. A task that has just ended needs no warning.
        if !task.has_container() || self.get(task).await.is_none_or(|it| it.has_ended()) {
            return false;
        }
        eprintln!(
            "warning: {}.{} keeps its own stop grace period, because the stop timeout could not be set: {}",
            task.service_name,
            task.slot,
            failure.to_one_line()
        );
        true
    }

    /// Returns `false` if the task's grace period is unknown, so that the task keeps it.
    async fn is_longer_than_grace_period(&self, task: &v1::Task) -> bool {
        let spec = self.get(task).await.and_then(|task| TaskSpec::try_from(task.spec?).ok());
        spec.is_some_and(|spec| spec.container.stop_grace_period < Duration::from_secs(self.seconds.into()))
    }

    async fn get(&self, task: &v1::Task) -> Option<v1::Task> {
        let request = v1::GetTaskRequest { task: task.id.clone() };
        let found = self.client.retry(|| async { self.client.tasks().get(request.clone()).await }).await;
        found.ok().map(tonic::Response::into_inner)
    }
}

/// Returns the tasks of the services and of their sidecars that have a node and have not ended.
fn stoppable_tasks<'a>(tasks: &'a [v1::Task], services: &[String]) -> Vec<&'a v1::Task> {
    let named = tasks.iter().filter(|task| services.contains(&task.service_id));
    let named: BTreeSet<&String> = named.map(|task| &task.id).collect();
    let placed = tasks.iter().filter(|task| !task.node_id.is_empty() && !task.has_ended());
    placed.filter(|task| named.contains(&task.id) || named.contains(&task.network_of)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_gets_the_timeout_before_it_runs() {
        use v1::TaskState::{Assigned, Failed, Pending, Preparing, Running};
        let tasks = [
            ("assigned", "web", "node", Assigned, ""),
            ("preparing", "web", "node", Preparing, ""),
            ("unplaced", "web", "", Pending, ""),
            ("ended", "web", "node", Failed, ""),
            ("sidecar", "agent", "node", Running, "preparing"),
            ("other", "db", "node", Running, ""),
        ];
        let tasks = tasks.map(|(id, service, node, state, primary)| v1::Task {
            id: id.to_owned(),
            service_id: service.to_owned(),
            node_id: node.to_owned(),
            network_of: primary.to_owned(),
            status: Some(v1::TaskStatus { state: state.into(), ..Default::default() }),
            ..Default::default()
        });
        let chosen = stoppable_tasks(&tasks, &["web".to_owned()]);
        assert_eq!(Vec::from_iter(chosen.iter().map(|it| &*it.id)), ["assigned", "preparing", "sidecar"]);
    }
}
