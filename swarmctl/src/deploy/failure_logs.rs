//! Shows the last log lines of the tasks that fail during a deployment, which usually show the cause.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use futures_util::StreamExt;
use swarm_model::terminal_text;
use swarm_proto::v1;

use crate::cli::WaitArgs;
use crate::connection::client::Client;
use crate::progress::ProgressWatcher;

const MAX_LINES: usize = 10;
const MAX_REPORTED_SERVICES: usize = 5;
/// The timeout for fetching logs, so that an unresponsive node does not block the error message.
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);

/// Prints the log lines of each service's first crash at once. The managers fail a deployment only after several.
pub struct CrashReporter {
    /// The start of the deployment on the managers' clock.
    started_at: u64,
    is_quiet: bool,
    reported_services: BTreeSet<String>,
    /// The time of each service's last checked crash. Without log lines, the next crash is checked too.
    checked_until: BTreeMap<String, u64>,
}

impl CrashReporter {
    pub fn new(started_at: u64, wait: &WaitArgs) -> Self {
        Self {
            started_at,
            is_quiet: wait.quiet,
            reported_services: BTreeSet::new(),
            checked_until: BTreeMap::new(),
        }
    }

    /// Checks at most one crash, so that the caller's wait continues in between.
    pub async fn print_new(&mut self, client: &Client, stack: &v1::Stack, watcher: &mut ProgressWatcher) {
        if self.is_quiet || stack.state() != v1::stack::State::Deploying {
            return;
        }
        let Some(task) = watcher.current_tasks().find(|task| self.is_new_crash(task)) else { return };
        self.checked_until.insert(task.service_id.clone(), status_time(task));
        let mut lines = VecDeque::new();
        let _ = tokio::time::timeout(FETCH_TIMEOUT, collect_task_lines(client, task.id.clone(), &mut lines))
            .await;
        if lines.is_empty() {
            return;
        }
        self.reported_services.insert(task.service_id.clone());
        let notice = format!("{} failed; its last log lines:{}", task.name(), quote(&lines));
        watcher.print_notice(&notice);
    }

    fn is_new_crash(&self, task: &v1::Task) -> bool {
        let restarts = task.container_restarts();
        let has_crashed =
            task.state() == v1::TaskState::Failed || restarts.last_exit_code.is_some_and(|code| code != 0);
        has_crashed
            && (restarts.is_waiting || task.meta.unwrap_or_default().created_at >= self.started_at)
            && self.reported_services.len() < MAX_REPORTED_SERVICES
            && !self.reported_services.contains(&task.service_id)
            && self.checked_until.get(&task.service_id).is_none_or(|at| *at < status_time(task))
    }
}

fn status_time(task: &v1::Task) -> u64 {
    task.status.as_ref().map_or(0, |status| status.at)
}

/// Returns log lines to append to the stack's message, or an empty string if none are available.
///
/// `started_at` is the start of the deployment on the managers' clock.
pub async fn last_log_lines(client: &Client, stack: &v1::Stack, started_at: u64) -> String {
    let service = stack.failed_service();
    if service.is_empty() {
        return String::new();
    }
    let mut lines = VecDeque::new();
    // After a timeout or an error, the lines received so far are still shown.
    let _ =
        tokio::time::timeout(FETCH_TIMEOUT, collect_log_lines(client, service, started_at, &mut lines)).await;
    quote(&lines)
}

fn quote(lines: &VecDeque<String>) -> String {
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
    collect_task_lines(client, task_id, lines).await
}

async fn collect_task_lines(
    client: &Client,
    task_id: String,
    lines: &mut VecDeque<String>,
) -> crate::failure::Result<()> {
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
