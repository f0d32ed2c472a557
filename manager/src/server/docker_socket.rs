//! Carries the connections of tasks' Docker sockets between their agents and the daemon's Docker API.

use std::sync::OnceLock;
use std::time::Duration;

use futures_util::StreamExt;
use swarm_model::{OperatorId, TaskId};
use swarm_pki::{Caller, OperatorIdentity};
use swarm_proto::task_stream::CHUNK_BYTES;
use swarm_proto::v1;
use swarm_proto::v1::docker_socket_server::DockerSocket;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio_util::io::ReaderStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

use super::callers::Listener;
use super::{Reply, ResponseStream};
use crate::operations::{Operations, TaskConnection};

const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection is closed at most this long after its task has stopped or this manager has lost leadership.
const ACCESS_CHECK_INTERVAL: Duration = Duration::from_secs(5);

pub struct DockerSocketCalls {
    operations: Operations,
    routes: OnceLock<Routes>,
}

impl DockerSocketCalls {
    pub fn new(operations: Operations) -> Self {
        Self { operations, routes: OnceLock::new() }
    }
}

impl DockerSocket for DockerSocketCalls {
    type RelayStream = ResponseStream<v1::DockerSocketData>;

    async fn relay(&self, request: Request<Streaming<v1::DockerSocketData>>) -> Reply<Self::RelayStream> {
        let Some(Caller::Node(caller)) = request.extensions().get().copied() else {
            return Err(Status::permission_denied("this request requires a node certificate"));
        };
        let (mut incoming, node, operations) = (request.into_inner(), caller.node, self.operations.clone());
        let first =
            tokio::time::timeout(FIRST_MESSAGE_TIMEOUT, incoming.message()).await.unwrap_or(Ok(None))?;
        let task: TaskId = first.and_then(|message| message.task_id.parse().ok()).ok_or_else(|| {
            Status::invalid_argument(
                "protocol error: a node forwarded a container's Docker API connection \
                 without its task ID",
            )
        })?;
        let (access, has_node_scope, actor) = operations.docker_access(node, task).await?;
        let serve =
            operations.docker_server.get().ok_or_else(|| Status::unavailable("the manager is starting"))?;
        let (role, mut identity) = (actor.role, http::Extensions::new());
        identity.insert(Caller::Operator(OperatorIdentity {
            operator: OperatorId(task.0),
            role,
            kind: swarm_model::OperatorKind::Unscoped,
            cluster: caller.cluster,
        }));
        identity.insert(actor);
        let routes = self.routes.get_or_init(|| operations.routes(Listener::Task)).clone();
        let (stream, ours) = tokio::io::duplex(CHUNK_BYTES);
        serve(TaskConnection { stream, node, access, has_node_scope, role, routes, identity });

        let (reader, writer) = tokio::io::split(ours);
        let stopping = operations.stop_token.clone().cancelled_owned();
        let writing = AbortOnDropHandle::new(tokio::spawn(copy_to_socket(incoming, writer)));
        let revoked = async move {
            let _writing = writing;
            loop {
                tokio::time::sleep(ACCESS_CHECK_INTERVAL).await;
                if operations.docker_access(node, task).await.is_err() {
                    return;
                }
            }
        };
        let outgoing = ReaderStream::with_capacity(reader, CHUNK_BYTES)
            .map(|data| Ok(v1::DockerSocketData { task_id: String::new(), data: data? }));
        Ok(Response::new(outgoing.take_until(revoked).take_until(stopping).boxed()))
    }
}

async fn copy_to_socket(
    mut incoming: Streaming<v1::DockerSocketData>,
    mut writer: impl AsyncWrite + Unpin,
) -> std::io::Result<()> {
    while let Ok(Some(message)) = incoming.message().await {
        writer.write_all(&message.data).await?;
    }
    writer.shutdown().await
}
