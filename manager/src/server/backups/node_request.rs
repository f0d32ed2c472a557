//! Sends a request of the leader to a volume's node, through the same checks as an operator's stream.

use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::from_task::Message as TaskReply;
use swarm_proto::v1::task_streams_client::TaskStreamsClient;
use swarm_proto::v1::task_streams_server::TaskStreamsServer;
use swarm_proto::v1::to_task::Message as TaskRequest;
use tokio::sync::oneshot;
use tonic::{Extensions, Request, Status};

use crate::operations::Operations;
use crate::server::task_streams::TaskStreamCalls;

/// The longest time without a report from the node, which sends none while it reads a backup back.
const IDLE_TIMEOUT: Duration = Duration::from_secs(48 * 3600);

impl Operations {
    /// `caller` has the operator's identity. An error that the node reports has the code `FailedPrecondition`.
    pub(crate) async fn request_on_node(
        &self,
        caller: Extensions,
        what: What,
        mut on_reply: impl FnMut(TaskReply),
    ) -> Result<(), Status> {
        let begin = v1::BeginTaskStream { task: String::new(), what: Some(what) };
        let begin = v1::ToTask { message: Some(TaskRequest::Begin(begin)) };
        // Dropping this future closes the request stream, which cancels the work on the node.
        let (_keep_open, closed) = oneshot::channel::<()>();
        let until_closed = stream::once(closed).filter_map(|_| std::future::ready(None));
        let mut request = Request::new(stream::iter([begin]).chain(until_closed));
        *request.extensions_mut() = caller;
        let calls = TaskStreamCalls { operations: self.clone(), forwarder: self.forwarder() };
        let mut client = TaskStreamsClient::new(TaskStreamsServer::new(calls));
        let (mut responses, mut reason) = (client.copy(request).await?.into_inner(), String::new());
        let timed_out = |_| {
            Status::deadline_exceeded(format!(
                "the node reported no progress for {} hours",
                IDLE_TIMEOUT.as_secs() / 3600
            ))
        };
        while let Some(message) =
            tokio::time::timeout(IDLE_TIMEOUT, responses.message()).await.map_err(timed_out)??
        {
            match message.message {
                Some(TaskReply::Stderr(text)) => reason.push_str(&String::from_utf8_lossy(&text)),
                Some(TaskReply::Refused(rejection)) => {
                    return Err(Status::failed_precondition(rejection.reason));
                }
                Some(TaskReply::Ended(ended)) if ended.exit_code == 0 => return Ok(()),
                Some(TaskReply::Ended(_)) => return Err(Status::failed_precondition(reason)),
                Some(other) => on_reply(other),
                None => {}
            }
        }
        Err(Status::unavailable("the volume's node aborted the request"))
    }
}
