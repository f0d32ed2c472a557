//! Sends a plan to the leader, and prints its progress.

use std::time::Duration;

use swarm_client::is_transient;
use swarm_model::restore::plan::StoredBackup;
use swarm_proto::v1;
use swarm_proto::v1::start_restore_request::Target;

use super::plan::{Step, check_identity};
use crate::commands::volume::moving::ProgressLine;
use crate::connection::client::Client;
use crate::connection::task_stream::undo;
use crate::display::output::{format_size, time_ago};
use crate::failure::{Failure, FailureCode, Result};

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Each attempt retries for some seconds.
const MAX_FAILED_POLLS: u32 = 6;

pub const CONTINUES_WARNING: &str =
    "warning: cannot reach the managers, so the restore may continue; swarmctl status shows how to cancel it";

pub struct Restore<'a> {
    client: &'a Client,
    steps: &'a [Step],
    request: v1::StartRestoreRequest,
    /// The number of steps that are known to have finished.
    finished: usize,
}

impl<'a> Restore<'a> {
    pub fn new(
        client: &'a Client,
        steps: &'a [Step],
        target: Option<Target>,
        identity: &str,
        purge: bool,
    ) -> Self {
        let request = v1::StartRestoreRequest {
            id: format!("{:012x}", rand::random::<u64>() >> 16),
            steps: steps.iter().map(|it| it.request.clone()).collect(),
            undo: undo::undo_options(purge),
            identity: identity.to_owned(),
            target,
        };
        Self { client, steps, request, finished: 0 }
    }

    pub fn finished_steps(&self) -> &'a [Step] {
        &self.steps[..self.finished.min(self.steps.len())]
    }

    pub fn failed_step(&self) -> Option<&'a Step> {
        self.steps.get(self.finished)
    }

    /// Only the failure of a step has no hint. After a lost connection, the restore may still be running.
    pub async fn run(&mut self) -> Result<()> {
        check_identity(self.steps, &self.request.identity)?;
        let status = self
            .client
            .retry(|| async { self.client.volumes().start_restore(self.request.clone()).await })
            .await?;
        self.follow(status.into_inner()).await
    }

    async fn follow(&mut self, mut status: v1::RestoreStatus) -> Result<()> {
        let (mut line, mut interval) = (ProgressLine::default(), MIN_POLL_INTERVAL);
        loop {
            for receipt in status.finished_steps.iter().skip(self.finished).filter(|it| !it.volume.is_empty())
            {
                std::mem::take(&mut line).finish();
                undo::print_receipt(receipt);
            }
            self.finished = status.finished_steps.len();
            if status.is_done || status.failure.is_some() {
                line.finish();
                // The leader forgets the result later if this request is lost.
                drop(self.end().await);
                return status.failure.map_or(Ok(()), |it| Err(to_failure(it)));
            }
            line.show(&format!("restored: {}", format_size(status.done_bytes)), "");
            tokio::time::sleep(interval).await;
            interval = MAX_POLL_INTERVAL.min(interval * 5 / 4);
            let polled = match self.poll(status.awaits_key).await {
                // This key has been checked, so the cause may pass. The leader limits the wait.
                Err(_) if status.awaits_key && !self.steps.is_empty() => self.poll(false).await,
                polled => polled,
            };
            status = polled.inspect_err(|_| line.finish())?;
        }
    }

    async fn poll(&self, sends_key: bool) -> Result<v1::RestoreStatus> {
        let call = || async {
            let (id, mut api) = (self.request.id.clone(), self.client.volumes());
            match sends_key {
                true => {
                    api.resume_restore(v1::ResumeRestoreRequest {
                        id,
                        identity: self.request.identity.clone(),
                    })
                    .await
                }
                false => api.get_restore(v1::RestoreSelector { id }).await,
            }
        };
        for _ in 0..MAX_FAILED_POLLS {
            match self.client.retry(call).await {
                Err(status) if is_transient(&status) || status.code() == tonic::Code::DeadlineExceeded => {}
                status => return Ok(status?.into_inner()),
            }
        }
        Err(Failure::new(
            FailureCode::Unreachable,
            "lost contact with the managers; the restore continues in the cluster",
        )
        .hint("swarmctl status"))
    }

    /// Cancels the restore, unless it has finished.
    pub async fn end(&self) -> Result<()> {
        let end = || async {
            self.client.volumes().end_restore(v1::RestoreSelector { id: self.request.id.clone() }).await
        };
        Ok(self.client.retry(end).await.map(drop)?)
    }
}

fn to_failure(failure: v1::RestoreFailure) -> Failure {
    let code = match failure.kind() {
        v1::RestoreFailureKind::Denied => FailureCode::NotAllowed,
        v1::RestoreFailureKind::TimedOut => FailureCode::Timeout,
        v1::RestoreFailureKind::Interrupted => FailureCode::Unreachable,
        v1::RestoreFailureKind::Rejected | v1::RestoreFailureKind::Unspecified => FailureCode::Failed,
    };
    Failure::new(code, failure.reason)
}

async fn find(client: &Client, id: String, identity: String) -> Result<(Restore<'_>, v1::RestoreStatus)> {
    let restore = Restore {
        client,
        steps: &[],
        request: v1::StartRestoreRequest { id, identity, ..Default::default() },
        finished: 0,
    };
    restore.poll(!restore.request.identity.is_empty()).await.map(|status| (restore, status))
}

pub async fn resume(client: &Client, id: String, identity: String) -> Result<()> {
    let (mut restore, status) = find(client, id, identity).await?;
    let id = undo::CONTINUED_ID.get_or_init(|| status.undo_id.clone()).clone();
    restore.follow(status).await?;
    // The hold, if there is one, would otherwise have to time out.
    drop(
        client
            .volumes()
            .update_hold(v1::UpdateHoldRequest {
                id,
                event: v1::HoldEvent::Finish.into(),
                volume: String::new(),
            })
            .await,
    );
    println!("the volumes were restored, and their services are starting");
    Ok(())
}

pub async fn cancel(client: &Client, id: String) -> Result<()> {
    let (restore, status) = find(client, id, String::new()).await?;
    restore.end().await?;
    println!(
        "the restore has ended after {} of its volumes; see swarmctl status",
        status.finished_steps.len()
    );
    Ok(())
}

pub fn report_restored(volume: &str, backup: &StoredBackup) {
    println!(
        "volume {volume} was restored from backup {} (taken {})",
        backup.name,
        time_ago(backup.at.as_micros())
    );
    if backup.is_inconsistent {
        eprintln!(
            "warning: that backup is not consistent, so a database may not start from it. For older backups, \
             see swarmctl volume backups"
        );
    }
    if backup.is_incomplete {
        eprintln!(
            "warning: that backup is from an incomplete set, so the volumes that are mounted with {volume} may have no \
             backup from the same instant. For complete sets, see swarmctl volume backups {volume}"
        );
    }
    if backup.is_unverified {
        eprintln!("note: that backup was not verified when it was made, but its checksum is right");
    }
}
