//! Records the failure of a stream whose start is in the audit trail, so that the start is not taken for a success.
//!
//! The manager that relays the stream detects the failure, and the leader records it with the operator's permissions.

use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};
use swarm_manager_core::api::RecordFailedVolumeAccess;
use swarm_model::{OperatorRole, Principal};
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::from_task::Message as TaskReply;
use tonic::Status;

use super::{ResponseStream, backups};
use crate::operations::Operations;

/// The maximum length of the error output that is kept as the reason.
const MAX_REASON_BYTES: usize = 1_024;
const INTERRUPTED_REASON: &str = "the connection closed before the node reported a result";

/// Marks a request whose sender records its failure, as a backup schedule does.
#[derive(Debug, Clone, Copy)]
pub struct RecordsOwnFailure;

/// Sends the reason of a failure to the leader.
pub type FailureReport = Box<dyn FnOnce(String) -> BoxFuture<'static, ()> + Send>;

/// Records a failure on the leader. `task_verb` is the verb under which a request for a task was recorded.
pub async fn record(
    operations: &Operations,
    by: Principal,
    (task, what): (&str, &What),
    task_verb: Option<swarm_model::Verb>,
    reason: String,
) -> Result<(), Status> {
    if by.actor_lacking_role(OperatorRole::Deployer).is_some() {
        return Err(Status::permission_denied("recording a failure requires the deployer or admin role"));
    }
    if let Some(request) = backups::volume_request(what, "", "")?
        && let Some(access) = request.access
    {
        operations.command(by, RecordFailedVolumeAccess { volume: request.volume, access, reason }).await?;
    } else if let (Some(verb), Ok(task)) = (task_verb, task.parse()) {
        operations.record_failed_task_request(by, task, verb, &reason).await?;
    }
    Ok(())
}

/// Whether the request is an audited access to a volume's data.
pub fn accesses_volume(what: &What) -> bool {
    backups::volume_request(what, "", "").is_ok_and(|request| request.is_some_and(|it| it.access.is_some()))
}

/// Relays the node's messages. A failure is reported before the operator receives it.
pub fn watch(
    what: &What,
    messages: ResponseStream<v1::FromTask>,
    report: FailureReport,
) -> ResponseStream<v1::FromTask> {
    let watcher = Watcher { outcome: Outcome::new(what), report: Some(report) };
    let next = |(mut messages, mut watcher): (ResponseStream<v1::FromTask>, Watcher)| async move {
        let message = messages.next().await?;
        if let Some(result) = watcher.outcome.read(&message)
            && let Some(report) = watcher.report.take()
            && let Err(reason) = result
        {
            // A separate task completes the report even if the operator disconnects.
            let _ = tokio::spawn(report(reason)).await;
        }
        Some((message, (messages, watcher)))
    };
    stream::unfold((messages, watcher), next).boxed()
}

struct Watcher {
    outcome: Outcome,
    /// `None` once the result is known.
    report: Option<FailureReport>,
}

impl Drop for Watcher {
    fn drop(&mut self) {
        if let Some(report) = self.report.take().filter(|_| self.outcome.kind == StreamKind::VolumeTransfer)
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(report(INTERRUPTED_REASON.to_owned()));
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StreamKind {
    /// Only a rejection is a failure. An exit code is the result of the operator's own command.
    Session,
    /// An exit code other than 0 is also a failure. Docker clients disconnect when they have read enough.
    FileTransfer,
    /// A disconnect is also a failure.
    VolumeTransfer,
}

/// Derives the result of a request from the node's messages.
struct Outcome {
    kind: StreamKind,
    stderr: Vec<u8>,
}

impl Outcome {
    fn new(what: &What) -> Self {
        let kind = match what {
            What::CopyIn(_) | What::CopyOut(_) => StreamKind::FileTransfer,
            _ if accesses_volume(what) => StreamKind::VolumeTransfer,
            _ => StreamKind::Session,
        };
        Self { kind, stderr: Vec::new() }
    }

    /// Returns the result, if `message` decides it.
    fn read(&mut self, message: &Result<v1::FromTask, Status>) -> Option<Result<(), String>> {
        let is_transfer = self.kind != StreamKind::Session;
        match message.as_ref().map(|it| it.message.as_ref()) {
            Ok(Some(TaskReply::Refused(rejection))) => Some(Err(rejection.reason.clone())),
            Ok(Some(TaskReply::Stderr(text))) if is_transfer => {
                self.stderr.extend(text.iter().take(MAX_REASON_BYTES - self.stderr.len()));
                None
            }
            Ok(Some(TaskReply::Ended(ended))) if is_transfer && ended.exit_code != 0 => {
                Some(Err(String::from_utf8_lossy(&self.stderr).trim_end().to_owned()))
            }
            Ok(Some(TaskReply::Ended(_))) => Some(Ok(())),
            Err(status) if is_transfer => Some(Err(status.message().to_owned())),
            Ok(_) | Err(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn reported(what: &What, replies: Vec<TaskReply>) -> Option<String> {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let report: FailureReport = Box::new(|reason| Box::pin(async { drop(sender.send(reason)) }));
        let messages = stream::iter(replies).map(|reply| Ok(v1::FromTask { message: Some(reply) }));
        watch(what, messages.boxed(), report).count().await;
        receiver.await.ok()
    }

    #[tokio::test]
    async fn a_request_that_did_not_succeed_is_reported() {
        let ended = |exit_code| {
            vec![TaskReply::Stderr("full\n".into()), TaskReply::Ended(v1::TaskCommandEnded { exit_code })]
        };
        let rejection = TaskReply::Refused(v1::TaskStreamRefused { exit_code: 1, reason: "no".to_owned() });
        for (what, on_error, on_disconnect) in [
            (What::Exec(Default::default()), None, None),
            (What::CopyIn(Default::default()), Some("full"), None),
            (What::ExportVolume(Default::default()), Some("full"), Some(INTERRUPTED_REASON)),
        ] {
            assert_eq!(reported(&what, ended(0)).await, None);
            assert_eq!(reported(&what, ended(1)).await.as_deref(), on_error);
            assert_eq!(reported(&what, vec![rejection.clone()]).await.as_deref(), Some("no"));
            assert_eq!(reported(&what, Vec::new()).await.as_deref(), on_disconnect);
        }
    }
}
