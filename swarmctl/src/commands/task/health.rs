//! Fetches a task's health check results from its node, for `inspect`.

use serde_json::Value;
use swarm_docker::inspect;
use swarm_proto::v1;
use tokio_stream::StreamExt;

use crate::connection::client::Client;

/// Returns the task's health in the format of Docker's `State.Health`, or null if the task was never checked.
pub async fn fetch(client: &Client, task: &v1::Task) -> Value {
    let status = task.status.clone().unwrap_or_default();
    // A finished task has no health in its status, but its node may still have the check results.
    let has_ended = status.state() >= v1::TaskState::Complete;
    if status.health() == v1::HealthState::Unspecified && !has_ended {
        return Value::Null;
    }
    let (log, notice) = match fetch_check_log(client, task).await {
        Ok(found) => found,
        Err(status) => (Vec::new(), status.message().to_owned()),
    };
    if status.health() == v1::HealthState::Unspecified && log.is_empty() {
        return Value::Null;
    }
    inspect::health(status.health(), &log, &notice)
}

/// Returns the latest health check results, oldest first, and a notice that explains missing results.
async fn fetch_check_log(
    client: &Client,
    task: &v1::Task,
) -> Result<(Vec<v1::LogEntry>, String), tonic::Status> {
    if task.node_id.is_empty() {
        return Ok(Default::default());
    }
    let (task_id, tail) = (task.id.clone(), Some(0));
    let request = v1::SubscribeLogsRequest { task_id, tail, checks: true, ..Default::default() };
    let mut entries = client.logs().subscribe(request).await?.into_inner();
    let (mut log, mut notice) = (Vec::new(), String::new());
    while let Some(entry) = entries.next().await {
        let entry = entry?;
        if entry.check.is_some() {
            log.push(entry);
        } else if !entry.notice.is_empty() {
            notice = entry.notice;
        }
    }
    Ok((log, notice))
}
