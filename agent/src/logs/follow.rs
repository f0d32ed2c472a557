//! Sends one task's output for one subscription, from the requested start to the end.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use swarm_model::{LogSubscription, TaskId};
use swarm_proto::v1::{self as wire, LogEntry, PublishLogsRequest};
use tokio::sync::mpsc;

use crate::core_queries::{CoreQueries, TaskSummary};
use crate::executor::{Executor, LogLine, LogOptions, LogReader};

/// How often new output is polled: fast enough to look live, at about 10 file reads per second and task.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct LogFollower {
    pub task: TaskId,
    pub subscription: LogSubscription,
    pub executor: Arc<dyn Executor>,
    pub queries: CoreQueries,
    pub hostname: Arc<str>,
    pub batches: mpsc::Sender<PublishLogsRequest>,
}

struct Disconnected;

impl LogFollower {
    pub async fn run(self) {
        // Both results are normal: all output was sent, or the subscriber disconnected.
        let _ = self.follow().await;
    }

    async fn follow(&self) -> Result<(), Disconnected> {
        if self.subscription.health_checks {
            return self.send_check_results().await;
        }
        let (mut reader, mut last_info) = (None, None);
        loop {
            // Query the state before reading, so that the read includes all output of a task that has exited.
            let current = self.queries.task_summary(self.task).await;
            // A task can exit and be removed between two polls. Its open log still has the last lines.
            let has_ended = current.as_ref().is_none_or(|it| it.state.is_final());
            last_info = current.or(last_info);
            let Some(task_info) = &last_info else { return Ok(()) };
            if reader.is_none() {
                reader = self.executor.open_log(self.task, self.log_options());
            }
            if let Some(open) = reader.take() {
                reader = Some(self.send_all(open, task_info).await?);
            }
            if has_ended || !self.subscription.follow {
                return Ok(());
            }
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                () = self.batches.closed() => return Err(Disconnected),
            }
        }
    }

    async fn send_check_results(&self) -> Result<(), Disconnected> {
        let Some(task_info) = self.queries.task_summary(self.task).await else { return Ok(()) };
        let entries = task_info.check_results.iter().map(|check| {
            let line = LogLine {
                at_micros: check.at.as_micros(),
                is_stderr: false,
                bytes: check.output.clone().into_bytes(),
                is_partial: false,
            };
            let result = wire::CheckResult {
                passed: check.passed,
                took_micros: u64::try_from(check.took.as_micros()).unwrap_or(u64::MAX),
                exit_code: check.exit_code,
            };
            LogEntry { check: Some(result), ..self.log_entry(line, &task_info) }
        });
        self.send(entries.collect()).await
    }

    fn log_options(&self) -> LogOptions {
        let since = |micros| -> Option<SystemTime> { UNIX_EPOCH.checked_add(Duration::from_micros(micros)) };
        LogOptions {
            tail: self.subscription.tail,
            since: self.subscription.since_micros.and_then(since),
            follow: self.subscription.follow,
        }
    }

    /// Sends everything that has been written so far.
    async fn send_all(
        &self,
        mut reader: Box<dyn LogReader>,
        task_info: &TaskSummary,
    ) -> Result<Box<dyn LogReader>, Disconnected> {
        loop {
            let read = tokio::task::spawn_blocking(move || {
                let lines = reader.read_batch();
                (reader, lines)
            });
            let lines;
            (reader, lines) = read.await.map_err(|_| Disconnected)?;
            let entries = match lines {
                Ok(lines) if lines.is_empty() => return Ok(reader),
                Ok(lines) => lines.into_iter().map(|line| self.log_entry(line, task_info)).collect(),
                Err(error) => {
                    self.send(vec![self.notice_entry(error, task_info)]).await?;
                    return Err(Disconnected);
                }
            };
            self.send(entries).await?;
        }
    }

    async fn send(&self, entries: Vec<LogEntry>) -> Result<(), Disconnected> {
        let request = PublishLogsRequest { subscription_id: self.subscription.id, entries, search: None };
        self.batches.send(request).await.map_err(|_| Disconnected)
    }

    fn log_entry(&self, line: LogLine, task_info: &TaskSummary) -> LogEntry {
        LogEntry {
            task_id: self.task.to_string(),
            service_name: task_info.service_name.clone(),
            slot: task_info.slot,
            node_hostname: self.hostname.to_string(),
            at: line.at_micros,
            stderr: line.is_stderr,
            line: line.bytes.into(),
            partial: line.is_partial,
            ..LogEntry::default()
        }
    }

    fn notice_entry(&self, notice: String, task_info: &TaskSummary) -> LogEntry {
        let empty_line = LogLine { at_micros: 0, is_stderr: false, bytes: Vec::new(), is_partial: false };
        LogEntry { notice, ..self.log_entry(empty_line, task_info) }
    }
}
