//! The `Sessions` gRPC service. Each agent has one stream, for the node that its certificate identifies.
//!
//! Messages to an agent are buffered only in the engine's bounded queue, which disconnects an agent that is too slow.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, stream};
use swarm_manager_core::api::RenewLeases;
use swarm_manager_core::interface::CloseReason;
use swarm_model::{ClaimVerdict, ManagerMessage, NodeId, NodeRole, Principal, Registration, Welcome};
use swarm_pki::Caller;
use swarm_proto::convert::FromAgent;
use swarm_proto::v1;
use swarm_proto::v1::sessions_server::Sessions;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::sync::DropGuard;
use tonic::{Request, Response, Status, Streaming};
use tracing::debug;

use super::Reply;
use super::grpc_status::{from_api_error, from_convert_error, not_leader_status, removed_node_status};
use crate::engine::AgentSession;
use crate::operations::Operations;
use crate::raft_transport::Peers;

const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(10);
/// The limit exceeds the largest possible node count, because a reconnecting node briefly has two sessions.
const MAX_SESSIONS: usize = 8_192;

pub struct SessionCalls {
    operations: Operations,
    session_permits: Arc<Semaphore>,
}

impl SessionCalls {
    pub fn new(operations: Operations) -> Self {
        Self { operations, session_permits: Arc::new(Semaphore::new(MAX_SESSIONS)) }
    }
}

impl Sessions for SessionCalls {
    type OpenStream = Pin<Box<dyn Stream<Item = Result<v1::ManagerMessage, Status>> + Send>>;

    async fn open(&self, request: Request<Streaming<v1::AgentMessage>>) -> Reply<Self::OpenStream> {
        let node = calling_node(&request)?;
        let permit = Arc::clone(&self.session_permits).try_acquire_owned();
        let permit = permit
            .map_err(|_| Status::resource_exhausted("this manager has too many connections from nodes"))?;
        let mut inbound = request.into_inner();
        let registration = read_registration(&mut inbound).await?;
        let Operations { engine, peers, stop_token, .. } = &self.operations;
        let session = engine.open_session(node, registration).await;
        let mut session = session.map_err(|error| from_api_error(&error))?;
        let cancellation = stop_token.child_token();
        let (_, nothing) = mpsc::channel(1);
        let outbound = OutboundStream {
            messages: std::mem::replace(&mut session.messages, nothing),
            peers: peers.clone(),
            _cancel_on_drop: cancellation.clone().drop_guard(),
            _permit: permit,
        };
        tokio::spawn(async move {
            tokio::select! {
                () = receive_agent_messages(node, &session, inbound) => {}
                () = cancellation.cancelled() => {}
            }
            // Dropping the session closes it, and with it the outbound stream.
        });
        Ok(Response::new(Box::pin(stream::unfold(Some(outbound), OutboundStream::next))))
    }

    async fn check_machine(&self, request: Request<v1::Machine>) -> Reply<v1::CheckMachineResponse> {
        let node = calling_node(&request)?;
        let machine = request.into_inner().try_into().map_err(from_convert_error)?;
        let Operations { engine, peers, .. } = &self.operations;
        match engine.check_machine(node, machine).await.map_err(|error| from_api_error(&error))? {
            CloseReason::Claim(verdict) => Ok(Response::new(verdict.into())),
            reason => Err(close_status(&reason, peers)),
        }
    }

    async fn renew_leases(&self, request: Request<v1::RenewLeasesRequest>) -> Reply<v1::RenewLeasesResponse> {
        let node = calling_node(&request)?;
        let tasks = request.into_inner().tasks;
        let tasks = tasks.iter().filter_map(|task| task.parse().ok()).collect();
        let granted = self.operations.query(&Principal::Manager, RenewLeases { node, tasks }).await?;
        let tasks = granted.iter().map(ToString::to_string).collect();
        Ok(Response::new(v1::RenewLeasesResponse { tasks }))
    }
}

async fn read_registration(inbound: &mut Streaming<v1::AgentMessage>) -> Result<Registration, Status> {
    let first = tokio::time::timeout(REGISTRATION_TIMEOUT, inbound.message()).await;
    let first = first.map_err(|_| {
        Status::deadline_exceeded(
            "timed out waiting for the node to register after it connected to this manager",
        )
    })??;
    let first = first.ok_or_else(|| {
        Status::invalid_argument("the node closed its connection before it registered with this manager")
    })?;
    match FromAgent::try_from(first).map_err(from_convert_error)? {
        FromAgent::Registration(registration) => Ok(registration),
        FromAgent::Message(_) => Err(Status::invalid_argument(
            "protocol error: the first message from a connecting node must be a registration (a bug \
             or a version mismatch)",
        )),
    }
}

/// Passes the agent's messages to the manager's state machine until the stream closes or violates the protocol.
async fn receive_agent_messages(
    node: NodeId,
    session: &AgentSession,
    mut inbound: Streaming<v1::AgentMessage>,
) {
    loop {
        let message = match inbound.message().await {
            Ok(Some(message)) => message,
            Ok(None) => return,
            Err(status) => return debug!(node.id = %node, %status, "lost the connection to a node's swarmd"),
        };
        let message = match FromAgent::try_from(message) {
            Ok(FromAgent::Message(message)) => message,
            Ok(FromAgent::Registration(_)) => {
                return debug!(node.id = %node, "protocol error: a node registered twice; closed its connection");
            }
            Err(error) => {
                return debug!(node.id = %node, %error, "protocol error: a node sent an invalid message; closed its connection");
            }
        };
        if session.send(message).await.is_err() {
            return;
        }
    }
}

/// The stream of messages to the agent.
struct OutboundStream {
    messages: mpsc::Receiver<Result<ManagerMessage, CloseReason>>,
    peers: Peers,
    /// Stops the task that reads the agent's messages when this stream is dropped.
    _cancel_on_drop: DropGuard,
    _permit: OwnedSemaphorePermit,
}

impl OutboundStream {
    async fn next(this: Option<Self>) -> Option<(Result<v1::ManagerMessage, Status>, Option<Self>)> {
        let mut this = this?;
        match this.messages.recv().await {
            Some(Ok(mut message)) => {
                if let ManagerMessage::Welcome(Welcome { managers, .. })
                | ManagerMessage::Managers(managers) = &mut message
                {
                    this.peers.correct_addresses(managers);
                }
                Some((Ok((&message).into()), Some(this)))
            }
            Some(Err(reason)) => Some((Err(close_status(&reason, &this.peers)), None)),
            None => Some((Err(Status::unavailable("the manager closed the connection to this node")), None)),
        }
    }
}

fn close_status(reason: &CloseReason, peers: &Peers) -> Status {
    let message = reason.to_string();
    match reason {
        CloseReason::NotLeader { leader } => {
            let address = leader.and_then(|leader| peers.address(leader));
            not_leader_status(message, address.as_deref())
        }
        CloseReason::Removed { node, at } => removed_node_status(*node, *at),
        CloseReason::UnknownNode(_) => Status::permission_denied(message),
        CloseReason::Superseded(_) | CloseReason::RoleChanged(_) => Status::aborted(message),
        CloseReason::HeartbeatTimeout(_) => Status::deadline_exceeded(message),
        CloseReason::Left(_) => Status::cancelled(message),
        CloseReason::Claim(ClaimVerdict::Duplicate) => Status::already_exists(message),
        CloseReason::Claim(ClaimVerdict::Granted | ClaimVerdict::Wait) | CloseReason::Stopped => {
            Status::unavailable(message)
        }
    }
}

/// Returns the calling node. The permissions table admits only nodes to the calls that use this function.
pub fn calling_node<T>(request: &Request<T>) -> Result<NodeId, Status> {
    calling_member(request).map(|(node, _)| node)
}

/// Like [`calling_node`], but also returns the role in the node's certificate.
pub fn calling_member<T>(request: &Request<T>) -> Result<(NodeId, NodeRole), Status> {
    match request.extensions().get::<Caller>() {
        Some(Caller::Node(identity)) => Ok((identity.node, identity.role)),
        Some(Caller::Root | Caller::Operator(_) | Caller::Anonymous(_)) | None => {
            Err(Status::permission_denied("this request requires a node certificate"))
        }
    }
}
