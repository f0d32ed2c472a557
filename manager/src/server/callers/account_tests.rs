//! Tests that the certificates of scoped operators and tokens are valid only together with their accounts.

use swarm_model::{
    ClusterId, NodeId, NodeRole, OperatorAccount, OperatorId, ReusableToken, Timestamp, TokenProof,
};
use swarm_pki::NodeIdentity;

use super::*;

fn account(kind: OperatorKind, role: OperatorRole, expires_at: u64) -> OperatorAccount {
    let expires_at = Some(Timestamp::from_micros(expires_at));
    let token = ReusableToken { proof: TokenProof::Secret([0; 32]), expires_at, last_used_at: None };
    let scope = Scope { stacks: vec!["shop".to_owned()], ..Scope::default() };
    OperatorAccount {
        id: OperatorId::from_u128(3),
        name: "ci".to_owned(),
        role,
        created_at: Timestamp::ZERO,
        created_by: "ann".to_owned(),
        invitation: None,
        registration: None,
        scope: (kind != OperatorKind::Unscoped && role != OperatorRole::Admin).then_some(scope),
        token: (kind == OperatorKind::Token).then(|| Box::new(token)),
    }
}

/// Starts a call with the account's certificate, directly or through another manager. It yields the gate's error, or
/// whether the handler got a scope.
fn call(
    account: &OperatorAccount,
    operation: &str,
    operators: watch::Receiver<Operators>,
    is_forwarded: bool,
) -> impl Future<Output = String> + use<> {
    let handler = tower::service_fn(|request: Request<Body>| {
        let scope = request.extensions().get::<Arc<Scope>>();
        ready(Ok(Status::aborted(if scope.is_some() { "scoped" } else { "unscoped" }).into_http()))
    });
    let (removed_nodes, clock) = (watch::channel(RemovedNodes::default()).1, Clock::start(None));
    let gate =
        CallAuthorizer { listener: Listener::Network, hostname: "a".into(), removed_nodes, operators, clock };
    let cluster = ClusterId::from_u128(2);
    let identity =
        OperatorIdentity { operator: account.id, role: account.role, kind: account.kind(), cluster };
    let request = Request::builder().uri(format!("{PATH_PREFIX}{operation}"));
    let request = if is_forwarded {
        let manager = NodeIdentity { node: NodeId::from_u128(1), role: NodeRole::Manager, cluster };
        let header = format!("operator {} {}", account.id, identity.access_text());
        request.extension(Caller::Node(manager)).header("swarm-caller", header)
    } else {
        request.extension(Caller::Operator(identity))
    };
    let response = GuardedService::new(handler, gate).call(request.body(Body::empty()).unwrap());
    response.map(|it| Status::from_header_map(it.unwrap().headers()).unwrap().message().to_owned())
}

#[tokio::test(start_paused = true)]
async fn a_limited_certificate_is_never_treated_as_unscoped() {
    for is_forwarded in [false, true] {
        for kind in [OperatorKind::Scoped, OperatorKind::Token] {
            let account = account(kind, OperatorRole::Deployer, u64::MAX);
            let (applied, operators) = watch::channel(Operators::default());
            let missing = call(&account, "Services/List", operators.clone(), is_forwarded).await;
            assert!(missing.contains("was not found"), "{missing}");
            let waiting = call(&account, "Services/List", operators, is_forwarded);
            applied.send([account].into_iter().collect()).unwrap();
            assert_eq!(waiting.await, "scoped");
        }
        let unscoped = account(OperatorKind::Unscoped, OperatorRole::Deployer, 0);
        let operators = watch::channel(Operators::default()).1;
        assert_eq!(call(&unscoped, "Services/List", operators, is_forwarded).await, "unscoped");
    }
}

#[tokio::test]
async fn an_admin_token_grants_no_access_and_ends_at_its_expiry() {
    let outcome = |expires_at, operation| {
        let account = account(OperatorKind::Token, OperatorRole::Admin, expires_at);
        call(&account, operation, watch::channel([account.clone()].into_iter().collect()).1, false)
    };
    assert_eq!(outcome(u64::MAX, "Nodes/Update").await, "unscoped");
    assert_eq!(outcome(1, "Nodes/Update").await, "the token ci has expired");
    for operation in CLOSED_TO_TOKENS {
        assert!(outcome(u64::MAX, operation).await.contains("cannot grant access"), "{operation}");
    }
}
