//! Certificates, tokens and connections together, over real sockets.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use arc_swap::ArcSwap;
use swarm_model::{ClusterId, MAX_CERTIFICATE_LIFE as LIFE, NodeId, NodeRole};
use swarm_pki::{
    Authority, Caller, Credentials, Dialler, JoinError, JoinRequest, JoinSecret, JoinToken, NodeIdentity,
    NodeKey, RevocationList, SigningRequest, accept_tls, join, server_config,
};
use swarm_proto::v1;
use swarm_proto::v1::certificate_authority_client::CertificateAuthorityClient;
use swarm_proto::v1::certificate_authority_server::{CertificateAuthority, CertificateAuthorityServer};
use tonic::{Request, Response, Status};

struct Cluster {
    id: ClusterId,
    authority: Authority,
    /// The root CA's private key, as PEM.
    key: String,
    token: JoinToken,
}

impl Cluster {
    fn new(id: u128) -> Self {
        let id = ClusterId::from_u128(id);
        let (authority, key) = Authority::generate(id, SystemTime::now()).unwrap();
        let reloaded = Authority::load(authority.root_pem(), &key).unwrap();
        let token = JoinToken { root: authority.root_digest(), secret: JoinSecret::generate() };
        Self { id, authority: reloaded, key, token }
    }

    fn member(&self, node: u128, role: NodeRole) -> Credentials {
        self.member_issued_at(node, role, SystemTime::now(), LIFE)
    }

    fn member_issued_at(
        &self,
        node: u128,
        role: NodeRole,
        now: SystemTime,
        lifetime: Duration,
    ) -> Credentials {
        let key = NodeKey::generate().unwrap();
        let request = SigningRequest::parse(&key.signing_request().unwrap()).unwrap();
        let identity = NodeIdentity { node: NodeId::from_u128(node), role, cluster: self.id };
        let chain = self.authority.issue(&request, &identity, now, lifetime).unwrap();
        key.into_credentials(&chain, self.authority.root_pem()).unwrap()
    }
}

/// A CA service that issues certificates to callers with the token, and records each caller.
struct FakeCa {
    cluster: Cluster,
    callers: Arc<Mutex<Vec<Caller>>>,
}

impl FakeCa {
    fn issue(&self, csr: &str, role: NodeRole, wire_role: v1::NodeRole) -> v1::IssueNodeCertificateResponse {
        let (authority, csr) = (&self.cluster.authority, SigningRequest::parse(csr).unwrap());
        let identity = NodeIdentity { node: NodeId::from_u128(7), role, cluster: self.cluster.id };
        v1::IssueNodeCertificateResponse {
            node_id: identity.node.to_string(),
            role: wire_role as i32,
            certificate_chain: authority.issue(&csr, &identity, SystemTime::now(), LIFE).unwrap(),
            cluster_id: self.cluster.id.to_string(),
            managers: vec!["10.0.0.1:2377".to_owned()],
            raft_id: 0,
            root_certificates: authority.root_pem().to_owned(),
        }
    }

    fn record_caller<T>(&self, request: &Request<T>) {
        self.callers.lock().unwrap().push(*request.extensions().get::<Caller>().expect("always there"));
    }
}

impl CertificateAuthority for FakeCa {
    async fn get_root(
        &self,
        request: Request<v1::GetRootRequest>,
    ) -> Result<Response<v1::GetRootResponse>, Status> {
        self.record_caller(&request);
        let root_certificate = self.cluster.authority.root_pem().to_owned();
        Ok(Response::new(v1::GetRootResponse { root_certificate, ..Default::default() }))
    }

    async fn get_clock(
        &self,
        _: Request<v1::GetClockRequest>,
    ) -> Result<Response<v1::GetClockResponse>, Status> {
        Ok(Response::new(v1::GetClockResponse::default()))
    }

    async fn issue_node_certificate(
        &self,
        request: Request<v1::IssueNodeCertificateRequest>,
    ) -> Result<Response<v1::IssueNodeCertificateResponse>, Status> {
        self.record_caller(&request);
        let request = request.into_inner();
        let token: JoinToken = request.token.parse().map_err(|_| Status::invalid_argument("no token"))?;
        if !token.secret.matches(&self.cluster.token.secret) {
            return Err(Status::permission_denied("the join token is not valid"));
        }
        Ok(Response::new(self.issue(&request.csr, NodeRole::Worker, v1::NodeRole::Worker)))
    }

    /// Promotes the node to manager.
    async fn renew_node_certificate(
        &self,
        request: Request<v1::RenewNodeCertificateRequest>,
    ) -> Result<Response<v1::IssueNodeCertificateResponse>, Status> {
        self.record_caller(&request);
        let issued = self.issue(&request.into_inner().csr, NodeRole::Manager, v1::NodeRole::Manager);
        Ok(Response::new(v1::IssueNodeCertificateResponse { raft_id: 9, ..issued }))
    }

    async fn exchange_token(
        &self,
        _: Request<v1::ExchangeTokenRequest>,
    ) -> Result<Response<v1::IssueOperatorCertificateResponse>, Status> {
        Err(Status::unimplemented("not asked for here"))
    }

    async fn issue_operator_certificate(
        &self,
        _: Request<v1::IssueOperatorCertificateRequest>,
    ) -> Result<Response<v1::IssueOperatorCertificateResponse>, Status> {
        Err(Status::unimplemented("not asked for here"))
    }

    async fn renew_operator_certificate(
        &self,
        _: Request<v1::RenewOperatorCertificateRequest>,
    ) -> Result<Response<v1::IssueOperatorCertificateResponse>, Status> {
        Err(Status::unimplemented("not asked for here"))
    }
}

struct Server {
    address: String,
    token: JoinToken,
    callers: Arc<Mutex<Vec<Caller>>>,
}

async fn serve(cluster: Cluster, credentials: &Credentials) -> Server {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let config = Arc::new(ArcSwap::new(server_config(credentials).unwrap()));
    let incoming = accept_tls(listener, config, cluster.id, RevocationList::default());
    let (token, callers) = (cluster.token, Arc::default());
    let server_cluster = FakeCa { cluster, callers: Arc::clone(&callers) };
    let router =
        tonic::transport::Server::builder().add_service(CertificateAuthorityServer::new(server_cluster));
    tokio::spawn(router.serve_with_incoming(incoming));
    Server { address, token, callers }
}

async fn manager(id: u128) -> Server {
    let cluster = Cluster::new(id);
    let credentials = cluster.member(1, NodeRole::Manager);
    serve(cluster, &credentials).await
}

fn request(token: JoinToken, managers: &[&str]) -> JoinRequest {
    JoinRequest {
        token,
        managers: managers.iter().map(|address| (*address).to_owned()).collect(),
        hostname: "node-7".to_owned(),
        data_address: "10.0.0.7".to_owned(),
        manager_address: String::new(),
        host_networks: Vec::new(),
    }
}

#[tokio::test]
async fn a_node_joins_with_the_token_and_is_identified_by_its_certificate() {
    let server = manager(1).await;
    // Nothing listens at the first address, port 1 on loopback.
    let joined = join(&request(server.token, &["127.0.0.1:1", &server.address])).await.unwrap();
    assert_eq!(joined.managers, ["10.0.0.1:2377"]);

    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("node.pem");
    assert!(Credentials::load(&path).unwrap().is_none());
    joined.credentials.save(&path).unwrap();
    joined.credentials.save(&path).unwrap();
    let loaded = Credentials::load(&path).unwrap().unwrap();
    assert_eq!(loaded.identity(), joined.credentials.identity());
    use std::os::unix::fs::PermissionsExt;
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);

    let reversed = |text: &str| text.chars().rev().collect::<String>();
    let wrapped = folder.path().join("wrapped.pem");
    joined.credentials.save_encrypted(&wrapped, reversed).unwrap();
    assert!(!std::fs::read_to_string(&wrapped).unwrap().contains("BEGIN PRIVATE KEY"));
    assert!(Credentials::load(&wrapped).is_err());
    assert_eq!(Credentials::load_identity(&wrapped).unwrap().as_ref(), Some(loaded.identity()));
    for either in [&wrapped, &path] {
        let again = Credentials::load_encrypted(either, |text| Some(reversed(text))).unwrap().unwrap();
        assert!(Dialler::new(&again).is_ok());
    }

    let channel = Dialler::new(&loaded).unwrap().connect(&server.address).await.unwrap();
    CertificateAuthorityClient::new(channel).get_root(v1::GetRootRequest {}).await.unwrap();
    let callers = server.callers.lock().unwrap().clone();
    let anonymous = Caller::Anonymous(Some([127, 0, 0, 1].into()));
    assert_eq!(callers, [anonymous, anonymous, Caller::Node(*loaded.identity())]);
}

#[tokio::test]
async fn a_wrong_secret_and_a_wrong_root_are_refused() {
    let server = manager(2).await;
    let wrong_secret = JoinToken { secret: JoinSecret::generate(), ..server.token };
    let error = join(&request(wrong_secret, &[&server.address])).await.unwrap_err();
    assert!(matches!(error, JoinError::Rejected { code: tonic::Code::PermissionDenied, .. }), "{error}");

    let wrong_root = JoinToken { root: Cluster::new(2).token.root, ..server.token };
    let calls = server.callers.lock().unwrap().len();
    let error = join(&request(wrong_root, &[&server.address])).await.unwrap_err();
    assert!(matches!(error, JoinError::WrongRoot { .. }), "{error}");
    assert_eq!(server.callers.lock().unwrap().len(), calls + 1, "the secret was sent to an unproven manager");

    let nobody = join(&request(server.token, &["127.0.0.1:1"])).await.unwrap_err();
    assert!(nobody.to_string().contains("127.0.0.1:1: Connection refused"), "{nobody}");
}

#[tokio::test]
async fn members_of_another_cluster_and_workers_posing_as_managers_are_refused() {
    let server = manager(3).await;
    let foreign = Dialler::new(&Cluster::new(3).member(9, NodeRole::Manager)).unwrap();
    assert!(foreign.connect(&server.address).await.is_err());

    let cluster = Cluster::new(4);
    let (worker, dialler) =
        (cluster.member(5, NodeRole::Worker), Dialler::new(&cluster.member(6, NodeRole::Worker)).unwrap());
    let posing = serve(cluster, &worker).await;
    assert!(dialler.connect(&posing.address).await.is_err());
}

#[tokio::test]
async fn a_manager_is_dialled_by_its_node_id() {
    let cluster = Cluster::new(5);
    let (first, worker) = (cluster.member(1, NodeRole::Manager), cluster.member(2, NodeRole::Worker));
    let server = serve(cluster, &first).await;
    let dialler = Dialler::new(&worker).unwrap();
    assert!(dialler.connect_to(NodeId::from_u128(1), &server.address).await.is_ok());
    assert!(dialler.connect_to(NodeId::from_u128(3), &server.address).await.is_err());
    assert!(dialler.connect("no port").await.is_err());
}

#[tokio::test]
async fn a_stalled_handshake_does_not_block_other_callers() {
    let server = manager(6).await;
    let _silent = tokio::net::TcpStream::connect(&server.address).await.unwrap();
    join(&request(server.token, &[&server.address])).await.unwrap();
}

#[test]
fn signing_requests_are_checked() {
    assert!(SigningRequest::parse("nonsense").is_err());
    assert!(SigningRequest::parse(&"x".repeat(10_000)).is_err());
    let good = NodeKey::generate().unwrap().signing_request().unwrap();
    let flipped = good.replace("MI", "MJ");
    assert!(SigningRequest::parse(&flipped).is_err());
    assert!(SigningRequest::parse(&good).is_ok());
}

#[tokio::test]
async fn a_member_renews_its_certificate_and_gets_its_role() {
    let server = manager(3).await;
    let joined = join(&request(server.token, &[&server.address])).await.unwrap();
    let managers = ["127.0.0.1:1".to_owned(), server.address.clone()];
    let renewed = swarm_pki::renew(&joined.credentials, &managers, "10.0.0.7:2377").await.unwrap();
    assert_eq!(renewed.raft_id, Some(9));
    let identity = renewed.credentials.identity();
    assert_eq!((identity.node, identity.role), (joined.credentials.identity().node, NodeRole::Manager));
}

/// Whether a client with the credentials `caller` and a server with the credentials `manager` accept each other.
async fn can_connect(caller: &Credentials, manager: &Credentials, cluster: &Cluster) -> bool {
    let authority = Authority::load(cluster.authority.root_pem(), &cluster.key).unwrap();
    let server = serve(Cluster { authority, key: cluster.key.clone(), ..*cluster }, manager).await;
    let Ok(channel) = Dialler::new(caller).unwrap().connect(&server.address).await else { return false };
    let called = CertificateAuthorityClient::new(channel).get_root(v1::GetRootRequest {}).await;
    called.is_ok() && *server.callers.lock().unwrap() == [Caller::Node(*caller.identity())]
}

#[tokio::test]
async fn a_certificate_issued_by_a_fast_clock_is_accepted() {
    let cluster = Cluster::new(9);
    let certified_at = |node, now, lifetime| cluster.member_issued_at(node, NodeRole::Manager, now, lifetime);
    let (now, day) = (SystemTime::now(), Duration::from_secs(24 * 60 * 60));
    let (right, ahead) = (certified_at(1, now, LIFE), certified_at(2, now + 9 * day, LIFE));
    assert!(can_connect(&ahead, &right, &cluster).await && can_connect(&right, &ahead, &cluster).await);
    let expired = certified_at(3, now - 9 * day, day);
    assert!(!can_connect(&expired, &right, &cluster).await && !can_connect(&right, &expired, &cluster).await);
}

#[tokio::test]
async fn both_roots_work_during_a_ca_rotation_and_only_the_new_one_afterwards() {
    let cluster = Cluster::new(8);
    let now = SystemTime::now();
    let (new, key) = Authority::generate(cluster.id, now).unwrap();
    let cross_signed = cluster.authority.cross_sign(&new, cluster.id, now).unwrap();
    let issuer = Authority::load(new.root_pem(), &key).unwrap().with_cross_signed(cross_signed);
    let (old_root, both) = (
        cluster.authority.root_pem().to_owned(),
        format!("{}{}", cluster.authority.root_pem(), new.root_pem()),
    );
    let next = Cluster { id: cluster.id, authority: issuer, key, token: cluster.token };
    let certified =
        |by: &Cluster, node, roots: &str| by.member(node, NodeRole::Manager).with_roots(roots).unwrap();
    // In order: a node that does not trust the new root yet, one that does, one that has also renewed its certificate,
    // and one that has renewed without receiving the new root.
    let members = [
        certified(&cluster, 1, &old_root),
        certified(&cluster, 2, &both),
        certified(&next, 3, &both),
        certified(&next, 4, &old_root),
    ];
    let root = |authority: &Authority| authority.root_digest();
    assert_eq!(members[1].issuer_root_digest().unwrap(), Some(root(&cluster.authority)));
    assert_eq!(members[1].newest_root_digest().unwrap(), root(&new));
    assert_eq!(members[2].issuer_root_digest().unwrap(), Some(root(&new)));
    assert_eq!(members[3].issuer_root_digest().unwrap(), None);
    for caller in &members {
        for manager in &members {
            assert!(can_connect(caller, manager, &cluster).await, "{caller:?} at {manager:?}");
        }
    }
    let after = certified(&next, 5, new.root_pem());
    assert!(
        can_connect(&members[2], &after, &cluster).await && can_connect(&after, &members[2], &cluster).await
    );
    for old in &members[..2] {
        assert!(!can_connect(old, &after, &cluster).await && !can_connect(&after, old, &cluster).await);
    }

    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("node.pem");
    members[2].save(&path).unwrap();
    // Loading and saving leaves the file unchanged.
    let written = std::fs::read(&path).unwrap();
    Credentials::load(&path).unwrap().unwrap().save(&path).unwrap();
    assert_eq!(std::fs::read(&path).unwrap(), written);
    let loaded = Credentials::load(&path).unwrap().unwrap();
    assert_eq!((loaded.roots_pem(), loaded.issuer_root_digest().unwrap()), (both.as_str(), Some(root(&new))));
    assert!(can_connect(&loaded, &members[0], &cluster).await);
    assert!(loaded.with_roots("").is_err() && loaded.with_roots(&format!("{both}{both}")).is_err());
}

#[test]
fn the_issue_time_is_derived_correctly_for_short_lifetimes() {
    let cluster = Cluster::new(9);
    let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_700_000_000);
    for seconds in [10, 3_599, 3_600, 7_200, 86_400] {
        let lifetime = Duration::from_secs(seconds);
        let credentials = cluster.member_issued_at(1, NodeRole::Worker, now, lifetime);
        assert_eq!(credentials.issued_at().unwrap(), now, "{seconds}");
        assert_eq!(credentials.validity().unwrap().1, now + lifetime);
    }
}

#[tokio::test]
async fn a_handshake_between_nodes_uses_x25519_in_one_round_trip() {
    let cluster = Cluster::new(1);
    let server = swarm_pki::server_config(&cluster.member(1, NodeRole::Manager)).unwrap();
    let client = swarm_pki::client_config(&cluster.member(2, NodeRole::Worker)).unwrap();
    let (near, far) = tokio::io::duplex(1 << 16);
    let name = "swarm-manager".try_into().unwrap();
    let (connected, _accepted) = tokio::join!(
        tokio_rustls::TlsConnector::from(client).connect(name, near),
        tokio_rustls::TlsAcceptor::from(server).accept(far),
    );
    let (_, connection) = connected.unwrap().into_inner();
    assert_eq!(connection.handshake_kind(), Some(rustls::HandshakeKind::Full));
    assert_eq!(connection.negotiated_key_exchange_group().unwrap().name(), rustls::NamedGroup::X25519);
}
