//! Forwards leader-only calls from a follower to the leader, together with the caller's identity.
//!
//! A call is retried at the current leader, up to a deadline, if it was rejected by a non-leader, if it is a read, or
//! if no connection was established. A write whose connection broke is not retried, because its outcome is unknown.

use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderValue, Request, Response};
use http_body_util::{BodyExt, Full, Limited};
use swarm_manager_core::interface::Leadership;
use swarm_model::{Actor, NodeRole, OperatorRole};
use swarm_pki::{Caller, NodeIdentity, OperatorIdentity};
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::transport::Channel;
use tower::Service;

use super::callers::operation_name;
use super::grpc_status::{is_not_leader, is_unknown_call};
use super::max_message_bytes;
use super::no_quorum::no_leader_status;
use super::older_leader::{OlderLeaderCheck, unknown_call_status};
use crate::engine::Engine;
use crate::operations::permissions::{Routing, operation_routing};
use crate::raft_transport::Peers;

/// How long a call waits for a leader. An election takes well under a second.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before an unreachable leader is tried again.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long to wait for an in-flight response from a manager that has lost leadership.
const FORMER_LEADER_GRACE: Duration = Duration::from_millis(200);
const GRPC_HEADER_BYTES: usize = 5;
/// The header with the original caller of a forwarded call. It is trusted only if a manager sent it.
const CALLER_HEADER: &str = "swarm-caller";

/// Marks a call that was already forwarded, so that it is not forwarded again.
#[derive(Debug, Clone, Copy)]
pub struct ForwardedMarker;

#[derive(Clone)]
pub struct LeaderForwarder {
    pub engine: Engine,
    pub peers: Peers,
    pub older_leader_check: OlderLeaderCheck,
}

/// A gRPC service whose leader-only calls run on the leader.
#[derive(Clone)]
pub struct ForwardingService<S> {
    service: S,
    forwarder: LeaderForwarder,
}

impl<S> ForwardingService<S> {
    pub fn new(service: S, forwarder: LeaderForwarder) -> Self {
        Self { service, forwarder }
    }
}

impl<S: NamedService> NamedService for ForwardingService<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for ForwardingService<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>
        + NamedService
        + Clone
        + Send
        + 'static,
    S::Future: Send,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let way = operation_routing(operation_name(request.uri().path()));
        if way == Routing::Local || request.extensions().get::<ForwardedMarker>().is_some() {
            return Box::pin(self.service.call(request));
        }
        let (service, forwarder) = (self.service.clone(), self.forwarder.clone());
        Box::pin(async move {
            let result = if way == Routing::Upload {
                forwarder.call_once(request, service).await
            } else {
                forwarder.call_with_retries(request, service, way).await
            };
            Ok(result.unwrap_or_else(Status::into_http))
        })
    }
}

enum LeaderLocation {
    Local,
    Remote(u64, Channel),
}

/// The failure of a forwarded call that got no response.
struct ForwardFailure {
    is_unsent: bool,
}

impl LeaderForwarder {
    async fn call_once<S>(&self, request: Request<Body>, mut service: S) -> Result<Response<Body>, Status>
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    {
        match self.find_leader(Instant::now() + LEADER_TIMEOUT).await? {
            LeaderLocation::Local => Ok(service.call(request).await.unwrap_or_else(|never| match never {})),
            LeaderLocation::Remote(leader, channel) => {
                self.send(leader, channel, request).await.map_err(|_| unknown_outcome_status())
            }
        }
    }

    async fn call_with_retries<S>(
        &self,
        request: Request<Body>,
        service: S,
        routing: Routing,
    ) -> Result<Response<Body>, Status>
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + NamedService + Clone,
    {
        let deadline = Instant::now() + LEADER_TIMEOUT;
        let (parts, body) = request.into_parts();
        let limit = max_message_bytes(S::NAME) + GRPC_HEADER_BYTES;
        let body = Limited::new(body, limit).collect().await;
        let body = body.map_err(|_| Status::invalid_argument("the request is truncated or too large"))?;
        let body = body.to_bytes();
        let mut leadership = self.engine.leadership();
        loop {
            leadership.mark_unchanged();
            match self.attempt_call((&parts, &body), service.clone(), routing, deadline).await? {
                Some(response) if !is_not_leader(response.headers()) || Instant::now() >= deadline => {
                    return Ok(response);
                }
                Some(_) | None => drop(tokio::time::timeout(RETRY_DELAY, leadership.changed()).await),
            }
        }
    }

    /// Runs the call once on the leader. Returns `None` if it got no response and can safely be retried.
    async fn attempt_call<S>(
        &self,
        (parts, body): (&Parts, &Bytes),
        mut service: S,
        routing: Routing,
        deadline: Instant,
    ) -> Result<Option<Response<Body>>, Status>
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    {
        let request = Request::from_parts(parts.clone(), Body::new(Full::new(body.clone())));
        match self.find_leader(deadline).await? {
            LeaderLocation::Local => {
                Ok(Some(service.call(request).await.unwrap_or_else(|never| match never {})))
            }
            LeaderLocation::Remote(leader, channel) => {
                let (path, message) = (parts.uri.path(), body.get(GRPC_HEADER_BYTES..).unwrap_or_default());
                self.older_leader_check.check(&self.engine, path, message).await?;
                match self.send(leader, channel, request).await {
                    Ok(response) if is_unknown_call(response.headers()) => Err(unknown_call_status()),
                    Ok(response) => Ok(Some(response)),
                    Err(failure) if failure.is_unsent || routing == Routing::Read => Ok(None),
                    Err(_) => Err(unknown_outcome_status()),
                }
            }
        }
    }

    /// Waits until the leader is known and reachable.
    async fn find_leader(&self, deadline: Instant) -> Result<LeaderLocation, Status> {
        let mut leadership = self.engine.leadership();
        loop {
            let now = *leadership.borrow_and_update();
            match now {
                Leadership::Leader { .. } => return Ok(LeaderLocation::Local),
                Leadership::Follower { leader: Some(leader) } => {
                    // Dialling a leader whose host is down can take seconds, and a new one may be elected meanwhile.
                    tokio::select! {
                        dialled = timeout_at(deadline, self.peers.connect_to_leader(leader)) => match dialled {
                            Ok(Ok(channel)) => return Ok(LeaderLocation::Remote(leader, channel)),
                            Ok(Err(_)) | Err(_) => {
                                let _ = tokio::time::timeout(RETRY_DELAY, leadership.changed()).await;
                            }
                        },
                        _ = leadership.changed() => {}
                    }
                }
                Leadership::Follower { leader: None } => {
                    let _ = timeout_at(deadline, leadership.changed()).await;
                }
            }
            if Instant::now() >= deadline {
                return Err(no_leader_status(&self.engine, &self.peers).await);
            }
        }
    }

    async fn send(
        &self,
        leader: u64,
        mut channel: Channel,
        mut request: Request<Body>,
    ) -> Result<Response<Body>, ForwardFailure> {
        add_caller_header(&mut request);
        let sent = async {
            poll_fn(|context| channel.poll_ready(context)).await?;
            channel.call(request).await
        };
        let is_unsent = tokio::select! {
            biased;
            sent = sent => match sent {
                Ok(response) => return Ok(response),
                Err(error) => is_connect_error(&error),
            },
            () = self.wait_for_leader_change(leader) => false,
        };
        self.peers.disconnect_leader(leader).await;
        Err(ForwardFailure { is_unsent })
    }

    /// Waits until `leader` has lost leadership. The connection to a partitioned leader can take long to break.
    async fn wait_for_leader_change(&self, leader: u64) {
        let mut leadership = self.engine.leadership();
        let is_leader = |now: &Leadership| *now == Leadership::Follower { leader: Some(leader) };
        while leadership.wait_for(|now| !is_leader(now)).await.is_ok() {
            tokio::time::sleep(FORMER_LEADER_GRACE).await;
            if !is_leader(&leadership.borrow()) {
                return;
            }
        }
        // The engine is stopping, which also cancels the call.
        std::future::pending().await
    }
}

fn add_caller_header(request: &mut Request<Body>) {
    let caller = match request.extensions().get::<Caller>() {
        Some(Caller::Root) => {
            let actor = request.extensions().get::<Actor>().map_or("root", |actor| actor.name.as_str());
            format!("root {}", actor.strip_prefix("root@").unwrap_or(actor))
        }
        Some(Caller::Operator(identity)) => {
            format!("operator {} {}", identity.operator, identity.access_text())
        }
        Some(Caller::Node(NodeIdentity { node, role: NodeRole::Manager, .. })) => format!("manager {node}"),
        Some(Caller::Node(NodeIdentity { node, role: NodeRole::Worker, .. })) => format!("worker {node}"),
        Some(Caller::Anonymous(_)) | None => "anyone".to_owned(),
    };
    let value = HeaderValue::from_str(&caller).expect("ids and host names are graphic ASCII");
    request.headers_mut().insert(CALLER_HEADER, value);
}

/// Returns the actor for root on the node `hostname`. Characters other than printable ASCII become `_`.
pub fn root_actor(hostname: &str) -> Actor {
    let graphic = |c: char| if c.is_ascii_graphic() { c } else { '_' };
    Actor {
        name: format!("root@{}", hostname.chars().map(graphic).collect::<String>()),
        role: OperatorRole::Admin,
    }
}

/// Replaces the caller with the one in the caller header, if a manager sent the request. Otherwise drops the header.
pub fn apply_caller_header(request: &mut Request<Body>) {
    let Some(header) = request.headers_mut().remove(CALLER_HEADER) else { return };
    let Some(Caller::Node(sender)) = request.extensions().get::<Caller>().copied() else { return };
    if sender.role != NodeRole::Manager {
        return;
    }
    if let Some((caller, actor)) = header.to_str().ok().and_then(|header| parse_caller(header, sender)) {
        request.extensions_mut().insert(caller);
        request.extensions_mut().insert(ForwardedMarker);
        if let Some(actor) = actor {
            request.extensions_mut().insert(actor);
        }
    }
}

fn parse_caller(header: &str, sender: NodeIdentity) -> Option<(Caller, Option<Actor>)> {
    let node = |role, id: &str| Some(Caller::Node(NodeIdentity { node: id.parse().ok()?, role, ..sender }));
    let caller = match header.split_once(' ') {
        None if header == "anyone" => Caller::Anonymous(None),
        Some(("root", hostname)) => return Some((Caller::Root, Some(root_actor(hostname)))),
        Some(("operator", operator)) => {
            let (id, access) = operator.split_once(' ')?;
            let (operator, (kind, role)) = (id.parse().ok()?, OperatorIdentity::parse_access(access)?);
            Caller::Operator(OperatorIdentity { operator, role, kind, cluster: sender.cluster })
        }
        Some(("manager", id)) => node(NodeRole::Manager, id)?,
        Some(("worker", id)) => node(NodeRole::Worker, id)?,
        None | Some(_) => return None,
    };
    Some((caller, None))
}

fn is_connect_error(error: &tonic::transport::Error) -> bool {
    let mut cause: Option<&dyn std::error::Error> = Some(error);
    while let Some(error) = cause {
        if let Some(error) = error.downcast_ref::<io::Error>() {
            return matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::TimedOut);
        }
        cause = error.source();
    }
    false
}

fn unknown_outcome_status() -> Status {
    Status::unavailable(
        "the outcome is unknown: the connection to the leader was lost; check whether the change \
         was applied before you retry",
    )
}

#[cfg(test)]
mod tests {
    use swarm_model::{ClusterId, NodeId};

    use super::*;

    fn caller_after(sender: Option<Caller>, header: &str) -> (Option<Caller>, bool) {
        let mut request = Request::new(Body::empty());
        request.extensions_mut().insert(Caller::Anonymous(None));
        if let Some(sender) = sender {
            request.extensions_mut().insert(sender);
        }
        request.headers_mut().insert(CALLER_HEADER, HeaderValue::from_str(header).unwrap());
        apply_caller_header(&mut request);
        assert!(!request.headers().contains_key(CALLER_HEADER));
        let forwarded = request.extensions().get::<ForwardedMarker>().is_some();
        (request.extensions().get::<Caller>().copied(), forwarded)
    }

    fn node(role: NodeRole) -> Caller {
        let (node, cluster) = (NodeId::from_u128(1), ClusterId::from_u128(2));
        Caller::Node(NodeIdentity { node, role, cluster })
    }

    #[test]
    fn only_managers_may_forward_a_caller() {
        let manager = node(NodeRole::Manager);
        assert_eq!(caller_after(Some(manager), "root node-1"), (Some(Caller::Root), true));
        assert_eq!(caller_after(Some(manager), "nonsense"), (Some(manager), false));
        assert_eq!(caller_after(Some(manager), "worker x"), (Some(manager), false));
        let worker = node(NodeRole::Worker);
        assert_eq!(caller_after(Some(worker), "root node-1"), (Some(worker), false));
        assert_eq!(caller_after(None, "root node-1"), (Some(Caller::Anonymous(None)), false));
    }

    #[test]
    fn the_caller_header_round_trips() {
        let identity = OperatorIdentity {
            operator: swarm_model::OperatorId::from_u128(5),
            role: OperatorRole::Deployer,
            kind: swarm_model::OperatorKind::Scoped,
            cluster: ClusterId::from_u128(2),
        };
        let operator = Caller::Operator(identity);
        for caller in
            [Caller::Root, operator, Caller::Anonymous(None), node(NodeRole::Worker), node(NodeRole::Manager)]
        {
            let mut request = Request::new(Body::empty());
            request.extensions_mut().insert(caller);
            add_caller_header(&mut request);
            let header = request.headers()[CALLER_HEADER].to_str().unwrap().to_owned();
            assert_eq!(caller_after(Some(node(NodeRole::Manager)), &header).0, Some(caller));
        }
    }
}
