//! Identifies and authorises the caller of every gRPC call.

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryFutureExt};
use http::{Request, Response};
use swarm_manager_core::interface::{Operators, RemovedNodes};
use swarm_model::{Actor, OperatorKind, OperatorRole, Principal, Scope};
use swarm_pki::{Caller, OperatorIdentity};
use tokio::sync::watch;
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tower::Service;

use super::grpc_status::removed_node_status;
use super::{forward_to_leader, redaction};
use crate::engine::Clock;
use crate::operations::permissions::{CLOSED_TO_TOKENS, check_permission, check_scoping};

const PATH_PREFIX: &str = "/swarm.v1.";
/// How long a call waits for this manager to apply the account that its certificate needs.
const ACCOUNT_TIMEOUT: Duration = Duration::from_secs(3);

/// A gRPC service whose calls are checked against the permissions table.
#[derive(Debug, Clone)]
pub struct GuardedService<S> {
    service: S,
    authorizer: CallAuthorizer,
}

#[derive(Debug, Clone)]
pub struct CallAuthorizer {
    pub listener: Listener,
    /// The host name of this manager's node, which identifies the local root user in the audit trail.
    pub hostname: Arc<str>,
    pub removed_nodes: watch::Receiver<RemovedNodes>,
    pub operators: watch::Receiver<Operators>,
    pub clock: Clock,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Listener {
    /// The TLS port, where certificates identify the callers.
    Network,
    /// The node's local socket, which only root can open: every caller is root.
    Local,
    /// In-process calls for a task's Docker socket. Each carries the task's [`Caller`] and [`Actor`].
    Task,
}

impl<S> GuardedService<S> {
    pub fn new(service: S, authorizer: CallAuthorizer) -> Self {
        Self { service, authorizer }
    }
}

impl CallAuthorizer {
    /// Replaces a forwarding manager with the original caller, unless that manager was removed.
    fn identify(&self, request: &mut Request<Body>) -> Result<(), Status> {
        self.check_not_removed(request.extensions().get().copied())?;
        if self.listener == Listener::Local {
            request.extensions_mut().insert(forward_to_leader::root_actor(&self.hostname));
        }
        forward_to_leader::apply_caller_header(request);
        Ok(())
    }

    /// Returns a wait for the caller's account, if the certificate needs an account that this manager lacks.
    fn wait_for_account(&self, request: &Request<Body>) -> Option<impl Future<Output = ()> + use<>> {
        let Some(Caller::Operator(OperatorIdentity { operator, kind, .. })) =
            request.extensions().get().copied()
        else {
            return None;
        };
        let is_known =
            move |all: &Operators| all.account(operator).is_some() || all.removal(operator).is_some();
        if kind == OperatorKind::Unscoped || is_known(&self.operators.borrow()) {
            return None;
        }
        let mut operators = self.operators.clone();
        Some(async move {
            let _ = tokio::time::timeout(ACCOUNT_TIMEOUT, operators.wait_for(is_known)).await;
        })
    }

    /// Authorises an identified call. Removed nodes and operators, and callers without permission, get
    /// PERMISSION_DENIED.
    fn authorize(&self, request: &mut Request<Body>) -> Result<(), Status> {
        let caller = request.extensions().get::<Caller>().copied();
        self.check_not_removed(caller)?;
        if let Some(Caller::Operator(identity)) = caller
            && self.listener != Listener::Task
        {
            let (actor, scope) = self.access(identity).map_err(Status::permission_denied)?;
            request.extensions_mut().insert(actor);
            if let Some(scope) = scope {
                request.extensions_mut().insert(scope);
            }
        }
        let operation = operation_name(request.uri().path());
        check_permission(operation, caller, request.extensions().get()).map_err(Status::permission_denied)?;
        if matches!(caller, Some(Caller::Operator(it)) if it.kind == OperatorKind::Token)
            && CLOSED_TO_TOKENS.contains(&operation)
        {
            return Err(Status::permission_denied(format!(
                "a reusable token cannot grant access, because that access would outlive the token; {} \
                 requires a context or a manager's local socket",
                operation.replacen('/', ".", 1)
            )));
        }
        let scope = request.extensions().get::<Arc<Scope>>();
        scope.map_or(Ok(()), |scope| check_scoping(operation, scope)).map_err(Status::permission_denied)
    }

    /// Returns the operator's name, role and scope. Only an unscoped operator's certificate is valid without its
    /// account; the ID then serves as the name.
    fn access(&self, identity: OperatorIdentity) -> Result<(Actor, Option<Arc<Scope>>), String> {
        let OperatorIdentity { operator, role, kind, .. } = identity;
        match self.operators.borrow().account(operator) {
            Some(account) if kind == OperatorKind::Token && account.is_expired(self.clock.now()) => {
                Err(format!("the token {} has expired", account.name))
            }
            Some(account) if account.kind() == kind => {
                Ok((Actor { name: account.name.clone(), role }, account.scope.clone().map(Arc::new)))
            }
            None if kind == OperatorKind::Unscoped => Ok((Actor { name: operator.to_string(), role }, None)),
            Some(_) | None => Err(format!(
                "the account of this certificate was not found on {}: the account was replaced, the cluster \
                 was restored from an older backup, or this manager is behind the others",
                self.hostname
            )),
        }
    }

    /// Rejects removed nodes and operators despite valid certificates. A node's error includes its removal time.
    fn check_not_removed(&self, caller: Option<Caller>) -> Result<(), Status> {
        match caller {
            Some(Caller::Node(identity)) => match self.removed_nodes.borrow().get(identity.node) {
                Some(record) => Err(removed_node_status(identity.node, record.at)),
                None => Ok(()),
            },
            Some(Caller::Operator(identity)) => match self.operators.borrow().removal(identity.operator) {
                Some(record) if identity.kind == OperatorKind::Token => Err(Status::permission_denied(
                    format!("the token {} was revoked by {}", record.name, record.by),
                )),
                Some(record) => Err(Status::permission_denied(format!(
                    "the operator {} was removed by {}; an admin can create a new token with \
                     `swarmctl cluster operator-token`",
                    record.name, record.by
                ))),
                None => Ok(()),
            },
            Some(Caller::Root | Caller::Anonymous(_)) | None => Ok(()),
        }
    }
}

/// Returns the operation's name in [`crate::operations::permissions::PERMISSIONS`], or "" for a foreign path.
pub fn operation_name(path: &str) -> &str {
    path.strip_prefix(PATH_PREFIX).unwrap_or_default()
}

pub fn split_principal<T>(request: tonic::Request<T>) -> Result<(Principal, T), Status> {
    Ok((principal(&request)?, request.into_inner()))
}

fn is_read_only(extensions: &http::Extensions) -> bool {
    matches!(extensions.get::<Caller>(), Some(Caller::Operator(it)) if it.role == OperatorRole::ReadOnly)
}

/// Returns the calling operator, or PERMISSION_DENIED. A call never acts as [`Principal::Manager`].
pub fn principal<T>(request: &tonic::Request<T>) -> Result<Principal, Status> {
    let actor = request.extensions().get::<Actor>().cloned();
    match (actor, request.extensions().get::<Arc<Scope>>()) {
        (Some(actor), Some(scope)) => Ok(Principal::Scoped(actor, Arc::clone(scope))),
        (Some(actor), None) => Ok(Principal::Operator(actor)),
        (None, _) => Err(Status::permission_denied("this request requires operator credentials")),
    }
}

impl<S: NamedService> NamedService for GuardedService<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for GuardedService<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send + 'static>
        + Clone
        + Send
        + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if self.authorizer.listener == Listener::Local {
            request.extensions_mut().insert(Caller::Root);
        }
        if let Err(status) = self.authorizer.identify(&mut request) {
            return ready(Ok(status.into_http())).boxed();
        }
        let Some(wait) = self.authorizer.wait_for_account(&request) else {
            return self.call_identified(request);
        };
        let mut this = self.clone();
        wait.then(move |()| this.call_identified(request)).boxed()
    }
}

impl<S> GuardedService<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send + 'static>,
{
    fn call_identified(
        &mut self,
        mut request: Request<Body>,
    ) -> BoxFuture<'static, Result<Response<Body>, Infallible>> {
        if let Err(status) = self.authorizer.authorize(&mut request) {
            return ready(Ok(status.into_http())).boxed();
        }
        if !is_read_only(request.extensions()) {
            return self.service.call(request).boxed();
        }
        // Redaction cannot read compressed messages, here or on a follower that has forwarded the call.
        request.headers_mut().remove("grpc-accept-encoding");
        let rewrite = redaction::rewrite_for(operation_name(request.uri().path()));
        self.service.call(request).map_ok(move |it| redaction::redact_response(it, rewrite)).boxed()
    }
}

#[cfg(test)]
mod account_tests;

#[cfg(test)]
mod tests {
    use prost::Message;
    use swarm_model::{ClusterId, NodeId, NodeRole, OperatorId, RemovedNode, Timestamp};
    use swarm_pki::NodeIdentity;

    use super::*;
    use crate::operations::permissions::PERMISSIONS;

    fn node(role: NodeRole) -> Caller {
        let (node, cluster) = (NodeId::from_u128(1), ClusterId::from_u128(2));
        Caller::Node(NodeIdentity { node, role, cluster })
    }

    fn operator(role: OperatorRole) -> Caller {
        let (operator, cluster) = (OperatorId::from_u128(3), ClusterId::from_u128(2));
        Caller::Operator(OperatorIdentity { operator, role, kind: OperatorKind::Unscoped, cluster })
    }

    #[test]
    fn each_role_has_the_permissions_of_the_lower_roles() {
        let allowed = |role| {
            let paths = PERMISSIONS
                .iter()
                .filter(|(path, ..)| check_permission(path, Some(operator(role)), None).is_ok());
            paths.map(|(path, ..)| *path).collect::<Vec<_>>()
        };
        let roles = OperatorRole::ALL.map(allowed);
        assert!(roles.is_sorted_by(|less, more| less.iter().all(|path| more.contains(path))));
        let may = |role: usize, path: &str| roles[role].iter().any(|allowed| allowed.ends_with(path));
        assert!(may(0, "Services/List") && may(0, "Logs/Subscribe") && !may(0, "Services/Create"));
        assert!(may(1, "Services/Create") && may(1, "Images/Load"));
        assert!(!may(1, "Nodes/Update") && !may(1, "Clusters/GetJoinToken") && !may(1, "Operators/Invite"));
        assert!(may(2, "Nodes/Update") && may(2, "Operators/Invite"));
        assert!(!may(2, "Local/Leave") && !may(2, "Raft/Send") && !may(2, "Sessions/Open"));
        let actor = Actor { name: "alice".to_owned(), role: OperatorRole::ReadOnly };
        let refused =
            check_permission("Services/Create", Some(operator(actor.role)), Some(&actor)).unwrap_err();
        assert_eq!(refused, "you are alice (read-only); Services.Create requires the deployer or admin role");
    }

    #[test]
    fn every_call_of_the_protocol_is_in_the_table_and_nothing_else() {
        let set = prost_types::FileDescriptorSet::decode(swarm_proto::FILE_DESCRIPTOR_SET).unwrap();
        let mut calls: Vec<String> = Vec::new();
        for file in &set.file {
            for service in &file.service {
                let path = |method: &str| format!("/{}.{}/{method}", file.package(), service.name());
                calls.extend(service.method.iter().map(|method| path(method.name())));
            }
        }
        calls.sort();
        let table: Vec<String> =
            PERMISSIONS.iter().map(|(operation, ..)| format!("{PATH_PREFIX}{operation}")).collect();
        assert!(table.is_sorted(), "the table is in order");
        assert_eq!(table, calls);
    }

    #[test]
    fn a_call_without_an_operator_is_denied() {
        let mut request = tonic::Request::new(());
        request.extensions_mut().insert(node(NodeRole::Manager));
        assert_eq!(principal(&request).unwrap_err().code(), tonic::Code::PermissionDenied);
        let actor = Actor { name: "dora".to_owned(), role: OperatorRole::Deployer };
        request.extensions_mut().insert(actor.clone());
        assert_eq!(principal(&request).unwrap(), Principal::Operator(actor));
    }

    #[test]
    fn unlisted_operations_are_denied_to_all_callers() {
        for caller in [None, Some(Caller::Root), Some(node(NodeRole::Manager)), Some(Caller::Anonymous(None))]
        {
            assert!(check_permission("Services/Burn", caller, None).is_err());
            assert!(check_permission("", caller, None).is_err());
        }
        assert!(check_permission("CertificateAuthority/GetRoot", None, None).is_err());
    }

    #[test]
    fn each_kind_of_caller_gets_exactly_its_operations() {
        let allowed = |caller| {
            let paths =
                PERMISSIONS.iter().filter(|(path, ..)| check_permission(path, Some(caller), None).is_ok());
            paths.map(|(path, ..)| *path).collect::<Vec<_>>()
        };
        let everyone = [
            "CertificateAuthority/ExchangeToken",
            "CertificateAuthority/GetClock",
            "CertificateAuthority/GetRoot",
            "CertificateAuthority/IssueNodeCertificate",
            "CertificateAuthority/IssueOperatorCertificate",
        ];
        assert_eq!(allowed(Caller::Anonymous(None)), everyone);
        let of_nodes = [
            "CertificateAuthority/RenewNodeCertificate",
            "DockerSocket/Relay",
            "Images/GetBlob",
            "Images/ListFrames",
            "Images/Share",
            "Logs/Publish",
            "Registries/GetAccess",
            "Sessions/CheckMachine",
            "Sessions/Open",
            "Sessions/RenewLeases",
            "TaskStreams/Answer",
            "TaskStreams/FindBaseImage",
            "TaskStreams/FindMissingLayers",
            "TaskStreams/LoadFinishedLayers",
            "Usage/Report",
            "Usage/ReportNode",
            "Volumes/ReportToHold",
        ];
        assert_eq!(allowed(node(NodeRole::Worker)), [&everyone[..], &of_nodes].concat());
        let of_managers = [
            &everyone[..],
            &of_nodes[..2],
            &["Images/CollectGarbage"],
            &of_nodes[2..6],
            &["Raft/Send"],
            &of_nodes[6..],
        ]
        .concat();
        assert_eq!(allowed(node(NodeRole::Manager)), of_managers);
        assert!(!allowed(Caller::Root).contains(&"Sessions/Open"));
        assert!(allowed(Caller::Root).contains(&"Services/Create"));
    }

    /// Sends a call through the gate to a service that accepts everything, and returns the error code, if any.
    fn call_status(
        path: &str,
        listener: Listener,
        caller: Option<Caller>,
        stated: Option<&str>,
    ) -> Option<tonic::Code> {
        let removed_nodes = RemovedNode::new(Timestamp::from_micros(7));
        let (_, removed_nodes) =
            watch::channel([(NodeId::from_u128(9), removed_nodes)].into_iter().collect());
        let through = tower::service_fn(|_: Request<Body>| ready(Ok(Response::new(Body::empty()))));
        let (_, operators) = watch::channel(Operators::default());
        let gate = CallAuthorizer {
            listener,
            hostname: "node-1".into(),
            removed_nodes,
            operators,
            clock: Clock::start(None),
        };
        let mut guarded = GuardedService::new(through, gate);
        let mut request = Request::builder().uri(path);
        if let Some(stated) = stated {
            request = request.header("swarm-caller", stated);
        }
        let mut request = request.body(Body::empty()).unwrap();
        request.extensions_mut().extend(
            caller
                .map(|caller| {
                    let mut extensions = http::Extensions::new();
                    extensions.insert(caller);
                    extensions
                })
                .unwrap_or_default(),
        );
        let response = guarded.call(request).now_or_never().unwrap().unwrap();
        Status::from_header_map(response.headers()).map(|status| status.code())
    }

    fn removed_nodes(role: NodeRole) -> Caller {
        let (node, cluster) = (NodeId::from_u128(9), ClusterId::from_u128(2));
        Caller::Node(NodeIdentity { node, role, cluster })
    }

    #[test]
    fn every_call_is_open_to_exactly_its_audience() {
        let denied = Some(tonic::Code::PermissionDenied);
        let members = [node(NodeRole::Worker), node(NodeRole::Manager)];
        for (operation, audience, ..) in PERMISSIONS {
            let path = &format!("{PATH_PREFIX}{operation}");
            let remote_status =
                |caller, stated: Option<&str>| call_status(path, Listener::Network, caller, stated);
            let operators = OperatorRole::ALL.map(operator);
            let others = [Caller::Anonymous(None), Caller::Root].into_iter().chain(operators);
            for caller in members.into_iter().chain(others) {
                let expect = if audience.includes(caller) { None } else { denied };
                assert_eq!(remote_status(Some(caller), None), expect, "{path} of {caller:?}");
            }
            // Removed nodes are denied even public operations, and so are calls that a removed node forwards.
            for role in [NodeRole::Worker, NodeRole::Manager] {
                let caller = Some(removed_nodes(role));
                assert_eq!(remote_status(caller, None), denied, "{path}, removed");
                assert_eq!(remote_status(caller, Some("root node-1")), denied, "{path}, removed");
            }
            let manager = Some(node(NodeRole::Manager));
            let stated = format!("manager {}", NodeId::from_u128(9));
            assert_eq!(remote_status(manager, Some(&stated)), denied, "{path}, for a removed one");
            let worker = Some(node(NodeRole::Worker));
            let expect = if audience.includes(node(NodeRole::Worker)) { None } else { denied };
            assert_eq!(remote_status(worker, Some("root node-1")), expect, "{path}, a liar");
            let local = if audience.includes(Caller::Root) { None } else { denied };
            assert_eq!(call_status(path, Listener::Local, None, None), local, "{path}, locally");
            // A path must match the table exactly.
            let (service, method) = path.rsplit_once('/').unwrap();
            let (upper, encoded) = (path.to_uppercase(), format!("{service}%2f{method}"));
            for malformed in
                [&path[1..], &format!("/{path}"), &format!("{path}/"), &upper, &encoded, &path.to_lowercase()]
            {
                if malformed.parse::<http::Uri>().is_ok() && !malformed.starts_with("//") {
                    let answer = call_status(malformed, Listener::Local, None, None);
                    assert_eq!(answer, denied, "{malformed}");
                }
            }
        }
    }
}
