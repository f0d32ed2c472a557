//! Fetches the last log lines of the task that failed a deployment, which usually show the cause.

use std::collections::VecDeque;
use std::time::Duration;

use futures_util::StreamExt;
use swarm_model::terminal_text;
use swarm_proto::{legacy, v1};

use crate::client::Client;

const MAX_LINES: usize = 10;
/// The timeout for fetching logs, so that an unresponsive node does not block the error message.
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns log lines to append to the stack's message, or an empty string if none are available.
///
/// `started_at` is the start of the deployment on the managers' clock.
pub async fn last_log_lines(client: &Client, stack: &v1::Stack, started_at: u64) -> String {
    let Some(service) = legacy::failed_service(stack) else { return String::new() };
    let mut lines = VecDeque::new();
    // After a timeout or an error, the lines received so far are still shown.
    let _ =
        tokio::time::timeout(FETCH_TIMEOUT, collect_log_lines(client, service, started_at, &mut lines)).await;
    lines.iter().map(|line| format!("\n       | {line}")).collect()
}

async fn collect_log_lines(
    client: &Client,
    service: &str,
    started_at: u64,
    lines: &mut VecDeque<String>,
) -> crate::failure::Result<()> {
    let service_id = crate::services::get(client, service).await?.id;
    let tasks = client.tasks_of(&service_id).await?;
    // Prefers tasks of this deployment, because the logs of earlier versions would be misleading.
    let created_at = |task: &v1::Task| task.meta.unwrap_or_default().created_at;
    let state = |task: &v1::Task| task.status.as_ref().map(v1::TaskStatus::state);
    // Also prefer stopped tasks: a container that crashes and restarts in place ends as stopped, not as failed.
    let rank = |task: &&v1::Task| {
        let was_stopped = task.desired() >= v1::DesiredState::Shutdown;
        let has_failed = state(task) == Some(v1::TaskState::Failed);
        (created_at(task) >= started_at, has_failed, was_stopped, created_at(task))
    };
    let Some(task_id) = tasks.iter().max_by_key(rank).map(|task| task.id.clone()) else { return Ok(()) };
    let request = v1::SubscribeLogsRequest { task_id, tail: Some(MAX_LINES as u64), ..Default::default() };
    let mut entries = client.logs().subscribe(request).await?.into_inner();
    while let Some(entry) = entries.next().await {
        let entry = entry?;
        if entry.notice.is_empty() {
            lines
                .push_back(terminal_text::strip(&String::from_utf8_lossy(&entry.line)).trim_end().to_owned());
        }
        if lines.len() > MAX_LINES {
            lines.pop_front();
        }
    }
    Ok(())
}
