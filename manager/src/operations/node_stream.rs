//! The leader's own streams to nodes. They start on a node's session, so a former leader cannot open one.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use swarm_manager_core::api::{ApiError, GetNode, ListNodes};
use swarm_model::{Node, NodeId, NodeState, Principal};
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::docker_request::Action;
use swarm_proto::v1::from_task::Message as TaskReply;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::{OperationError, Operations};
use crate::task_streams::StreamReservation;

const OPEN_TIMEOUT: Duration = Duration::from_secs(15);
/// The first round of a large volume's copy reports nothing.
const IDLE_TIMEOUT: Duration = Duration::from_hours(48);
const MAX_OUTPUT_BYTES: usize = 64 << 20;
const MAX_ASKED_NODES: usize = 128;
const MAX_CONCURRENT_NODES: usize = 32;

/// Dropping the stream cancels the node's work.
pub struct NodeStream {
    hostname: String,
    input: mpsc::Sender<Result<v1::ToTask, tonic::Status>>,
    replies: Streaming<v1::FromTask>,
    _reservation: StreamReservation,
}

pub fn docker_request(project: &str, action: Action) -> What {
    What::Docker(v1::DockerRequest { project: project.to_owned(), action: Some(action) })
}

pub(super) fn failure(text: impl Into<String>) -> OperationError {
    ApiError::FailedPrecondition(text.into()).into()
}

impl Operations {
    pub async fn open_node_stream(&self, node: NodeId, what: What) -> Result<NodeStream, OperationError> {
        let (by, (input, messages)) = (Principal::Manager, mpsc::channel(1));
        let begin = v1::BeginTaskStream { task: String::new(), what: Some(what) };
        let registered =
            self.task_streams.register_operator(by.clone(), begin, ReceiverStream::new(messages).boxed());
        let (reservation, agent) = registered.ok_or(OperationError::Exhausted("too many open streams"))?;
        let is_unknown = async || {
            self.query(&by, GetNode(node.to_string())).await.is_ok_and(|it| it.state == NodeState::Unknown)
        };
        while self.engine.awaits_agents() && is_unknown().await {
            tokio::time::sleep(crate::engine::AGENT_POLL_INTERVAL).await;
        }
        let manager = self.peers.own_address().to_owned();
        let hostname =
            self.request_node_stream(&by, node.to_string(), reservation.id.to_string(), manager).await?;
        match timeout(OPEN_TIMEOUT, agent).await {
            Ok(Ok(replies)) => Ok(NodeStream { hostname, input, replies, _reservation: reservation }),
            Ok(Err(_)) | Err(_) => Err(failure(format!("{hostname} is not responding"))),
        }
    }

    /// Returns the decoded output of each node that is not down.
    pub async fn query_nodes<T: prost::Message + Default>(
        &self,
        what: What,
        limit: Duration,
    ) -> Result<Vec<(Arc<Node>, Result<T, OperationError>)>, OperationError> {
        let mut nodes = self.query(&Principal::Manager, ListNodes).await?;
        nodes.retain(|it| it.state != NodeState::Down);
        let what = &what;
        let queries = Vec::from_iter(nodes.into_iter().take(MAX_ASKED_NODES).map(|view| async move {
            let read = async {
                let output = self.open_node_stream(view.node.id, what.clone()).await?.output().await?;
                T::decode(&*output).map_err(|error| failure(error.to_string()))
            };
            let result = timeout(limit, read).await;
            let result = result
                .unwrap_or_else(|_| Err(failure(format!("{} is not responding", view.node.engine.hostname))));
            (view.node, result)
        }));
        Ok(stream::iter(queries).buffered(MAX_CONCURRENT_NODES).collect().await)
    }
}

impl NodeStream {
    /// Returns the next piece of output, which is empty for `begun`, or `None` after the request has succeeded.
    pub async fn next(&mut self) -> Result<Option<Bytes>, OperationError> {
        loop {
            let reply = timeout(IDLE_TIMEOUT, self.replies.message()).await;
            let reason = match reply.ok().and_then(|it| it.ok()??.message) {
                Some(TaskReply::Stdout(bytes)) => return Ok(Some(bytes)),
                Some(TaskReply::Begun(_)) => return Ok(Some(Bytes::new())),
                Some(TaskReply::Ended(it)) if it.exit_code == 0 => return Ok(None),
                Some(TaskReply::Refused(it)) => it.reason,
                Some(TaskReply::Stderr(text)) => String::from_utf8_lossy(&text).trim_end().to_owned(),
                Some(TaskReply::Ended(_)) | None => "swarmd was restarted or is unreachable".to_owned(),
                Some(_) => continue,
            };
            return Err(failure(format!("{}: {reason}", self.hostname)));
        }
    }

    /// Waits until the request has succeeded.
    pub async fn output(mut self) -> Result<Vec<u8>, OperationError> {
        let mut output = Vec::new();
        while let Some(bytes) = self.next().await? {
            output.extend_from_slice(&bytes);
            if output.len() > MAX_OUTPUT_BYTES {
                return Err(OperationError::Exhausted("the node's response is too large"));
            }
        }
        Ok(output)
    }

    pub async fn finish(self) -> Result<(), OperationError> {
        let end = v1::to_task::Message::InputEnd(v1::to_task::InputEnd {});
        // The replies show whether the stream has ended.
        let _ = self.input.send(Ok(v1::ToTask { message: Some(end) })).await;
        self.output().await.map(drop)
    }
}
