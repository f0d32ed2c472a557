//! Follows the logs of tasks as they appear. Each stream ends with its task.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;

use super::{LogTarget, StderrMode, stream_logs};
use crate::cli::LogDisplayArgs;
use crate::connection::client::Client;

/// How long to wait for the last log lines after the containers have exited.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

pub struct LogFollower<'a> {
    client: &'a Client,
    stderr: StderrMode,
    followed_tasks: BTreeSet<String>,
    streams: FuturesUnordered<LocalBoxFuture<'a, ()>>,
}

impl<'a> LogFollower<'a> {
    /// Prints the containers' stderr to stdout.
    pub fn merged(client: &'a Client) -> Self {
        Self {
            client,
            stderr: StderrMode::Merged,
            followed_tasks: BTreeSet::new(),
            streams: FuturesUnordered::new(),
        }
    }

    pub fn separate(client: &'a Client) -> Self {
        Self { stderr: StderrMode::Separate, ..Self::merged(client) }
    }

    /// Follows the task, unless it is followed already. `afterwards` runs when its last line has been printed.
    pub fn follow(
        &mut self,
        task_id: &str,
        lines: &LogDisplayArgs,
        afterwards: impl Future<Output = ()> + 'a,
    ) {
        if !self.followed_tasks.insert(task_id.to_owned()) {
            return;
        }
        let (client, stderr, target) = (self.client, self.stderr, LogTarget::live_task(task_id.to_owned()));
        let lines = LogDisplayArgs { follow: true, ..lines.clone() };
        self.streams.push(Box::pin(async move {
            match stream_logs(client, vec![target], &lines, stderr).await {
                Ok(()) => afterwards.await,
                Err(failure) if failure.is_broken_pipe() => {}
                Err(failure) => eprintln!("warning: some log lines are missing: {}", failure.to_one_line()),
            }
        }));
    }

    /// Prints lines until `work` is done.
    pub async fn print_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        tokio::pin!(work);
        loop {
            tokio::select! {
                result = &mut work => return result,
                _ = self.streams.next(), if !self.streams.is_empty() => {}
            }
        }
    }

    pub async fn drain(self) {
        if tokio::time::timeout(DRAIN_TIMEOUT, self.streams.count()).await.is_err() {
            eprintln!(
                "warning: timed out waiting for the last log lines; to read them: swarmctl compose logs"
            );
        }
    }
}
