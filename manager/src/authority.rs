//! Admits nodes: a node that presents a valid join token becomes a member and gets its certificate.
//!
//! A node's ID is derived from its public key, so a join that is repeated with the same key yields the same node.

mod oidc_rules;
mod operators;
mod tokens;

use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

use ipnet::Ipv4Net;
use swarm_manager_core::api::{
    AdmitNode, ApiError, ClusterView, GetMember, GetSecrets, ListNodes, NewNode, RegisterManager, RotateRoot,
};
use swarm_model::{
    Cluster, EngineDescription, JoinSecrets, Node, NodeId, NodeRole, Platform, Principal, Resources,
    RootRotation, Timestamp,
};
use swarm_pki::{
    Authority, AuthorityError, FormerMemberError, JoinSecret, JoinToken, NodeIdentity, SigningRequest,
    verify_former_member,
};
use tracing::info;

use crate::engine::Engine;
use crate::raft_transport::Peers;
pub use operators::OperatorGrant;

/// The maximum length of a DNS name.
const MAX_HOSTNAME_BYTES: usize = 253;

/// Issues certificates with the root CA, which is read from the replicated state each time so that it is never stale.
#[derive(Clone)]
pub struct ClusterAuthority {
    engine: Engine,
    peers: Peers,
    oidc: oidc_rules::OidcLogins,
}

#[derive(Debug)]
pub struct JoinCandidate {
    /// The PKCS#10 certificate signing request, in PEM format.
    pub csr: String,
    pub token: String,
    pub hostname: String,
    pub data_address: String,
    /// The address at which the node will listen if it becomes a manager.
    pub manager_address: String,
    /// The expired certificate (PEM) of a returning member. It is empty for a new node.
    pub expired_certificate: String,
    /// The host's IPv4 addresses and routes, in CIDR notation.
    pub host_networks: Vec<String>,
}

#[derive(Debug)]
pub struct NodeAdmission {
    pub identity: NodeIdentity,
    /// The certificate chain in PEM format, leaf first.
    pub certificate_chain: String,
    /// The root certificates to trust, in PEM format.
    pub root_certificates: String,
    pub managers: Vec<String>,
    /// The node's Raft ID, if it is a manager.
    pub raft_id: Option<u64>,
}

/// The reason why a node or operator was not admitted. The message never contains the token.
#[derive(Debug, thiserror::Error)]
pub enum AdmissionError {
    #[error("invalid operator token: {0}")]
    InvalidOperatorToken(swarm_pki::ParseOperatorTokenError),
    #[error("invalid token: {0}")]
    InvalidAccessToken(swarm_pki::ParseAccessTokenError),
    #[error("OIDC rule {0:?} not found; an admin can list the rules with `swarmctl token ls`")]
    OidcRuleNotFound(String),
    #[error("the OIDC rule {rule} did not accept this job")]
    Oidc { rule: String, source: crate::oidc::OidcError },
    #[error("invalid issuer CA: {0}")]
    InvalidIssuerCa(String),
    #[error("invalid join token: {0}")]
    InvalidToken(swarm_pki::ParseTokenError),
    #[error(
        "the join token is not valid: it was rotated or belongs to another cluster; run `swarmctl \
         cluster join-token worker` on a manager to get the current token"
    )]
    TokenRejected,
    #[error("node {0} is no longer a member of this cluster")]
    NotAMember(NodeId),
    #[error("cannot verify from the node's expired certificate that the node belongs to this cluster")]
    UnverifiedMember(#[source] FormerMemberError),
    #[error(
        "this node is a manager and cannot use a worker token; run `swarmctl cluster join-token \
         manager` to get the manager token"
    )]
    ManagerTokenRequired,
    #[error("this node was demoted but has not been removed from the managers yet; retry in a few seconds")]
    DemotionPending,
    #[error("invalid {field} {value:?}")]
    InvalidField { field: &'static str, value: String },
    #[error("cannot issue a certificate: the certificate signing request was rejected")]
    SigningRequest(#[source] AuthorityError),
    #[error("the cluster's certificate authority cannot issue a certificate")]
    Authority(#[source] AuthorityError),
    #[error("cannot read the cluster's stored join tokens")]
    CorruptStoredToken,
    #[error(transparent)]
    Api(#[from] ApiError),
}

impl ClusterAuthority {
    pub fn new(engine: Engine, peers: Peers) -> Self {
        Self { engine, peers, oidc: oidc_rules::OidcLogins::default() }
    }

    /// Starts a root CA rotation. The new root issues certificates from now on, and replaces the old root once every
    /// node has one. Fails if the cluster object changes concurrently.
    pub async fn rotate_root(&self, by: Principal) -> Result<ClusterView, AdmissionError> {
        let cluster = self.cluster().await?;
        let old = load_authority(&cluster)?;
        let now = self.engine.clock().system_time();
        let (new, root_key) = Authority::generate(cluster.id, now).map_err(AdmissionError::Authority)?;
        let cross_signed = old.cross_sign(&new, cluster.id, now).map_err(AdmissionError::Authority)?;
        let rotation = RootRotation {
            started_at: Timestamp::ZERO,
            root_certificate: new.root_pem().to_owned(),
            root_key,
            cross_signed,
            root_digest: new.root_digest().to_string(),
            join: JoinSecrets {
                worker: JoinSecret::generate().reveal(),
                manager: JoinSecret::generate().reveal(),
            },
        };
        let rotate = RotateRoot { base_version: cluster.version, rotation: Box::new(rotation) };
        let view = self.engine.command(by, rotate).await?;
        info!("root CA rotation started");
        Ok(view)
    }

    pub async fn join_token(&self, role: NodeRole) -> Result<JoinToken, AdmissionError> {
        let cluster = self.cluster().await?;
        let root = load_authority(&cluster)?.root_digest();
        Ok(JoinToken { root, secret: join_secret(&cluster, role)? })
    }

    /// Returns each manager's `host:port` from this manager's member list, which is cheaper than listing all nodes.
    pub fn manager_addresses(&self) -> Vec<String> {
        let mut addresses: Vec<_> =
            self.engine.members().borrow().iter().map(|it| it.address.clone()).collect();
        self.peers.correct_addresses(&mut addresses);
        addresses
    }

    /// Validates the join request, makes the node a member and issues its certificate.
    pub async fn admit(&self, candidate: JoinCandidate) -> Result<NodeAdmission, AdmissionError> {
        let token: JoinToken = candidate.token.parse().map_err(AdmissionError::InvalidToken)?;
        let cluster = self.cluster().await?;
        let authority = load_authority(&cluster)?;
        let role = self.token_role(&token, &cluster, &authority)?;
        let request = SigningRequest::parse(&candidate.csr).map_err(AdmissionError::SigningRequest)?;
        if !candidate.expired_certificate.is_empty() {
            return self.readmit(&cluster, role, &request, candidate).await;
        }
        self.check_gateway_pool(cluster.gateway_pool, &candidate).await?;
        let node = NewNode::id_of_key(&request.key_digest());
        self.register_node(node, role, candidate).await?;
        let member = self.member(node).await?;
        self.issue_certificate(&request, &cluster, &member, role)
    }

    async fn check_gateway_pool(&self, pool: Ipv4Net, candidate: &JoinCandidate) -> Result<(), ApiError> {
        let last_index =
            self.engine.query(ListNodes).await?.iter().map(|it| it.node.index).max().unwrap_or(0);
        let networks = Vec::from_iter(candidate.host_networks.iter().flat_map(|it| it.parse()));
        let own =
            candidate.data_address.parse::<Ipv4Addr>().ok().filter(|it| pool.contains(it)).map(Ipv4Net::from);
        own.or(Cluster::pool_conflict(pool, last_index, &networks)).map_or(Ok(()), |used| {
            Err(ApiError::FailedPrecondition(format!(
                "this host uses {used}, which is inside the cluster's gateway pool {pool} (an \
                 address range reserved for tasks); remove that address or route, or create the \
                 cluster with another --gateway-pool"
            )))
        })
    }

    /// Readmits a member whose certificate expired while it was offline. The node must prove possession of that
    /// certificate's key, and present a token that is sufficient for its role.
    async fn readmit(
        &self,
        cluster: &Cluster,
        token: NodeRole,
        request: &SigningRequest,
        candidate: JoinCandidate,
    ) -> Result<NodeAdmission, AdmissionError> {
        let former = verify_former_member(&candidate.expired_certificate, request, &cluster.trusted_roots());
        let former = former.map_err(AdmissionError::UnverifiedMember)?;
        if former.cluster != cluster.id || self.engine.removed_nodes().borrow().get(former.node).is_some() {
            return Err(AdmissionError::NotAMember(former.node));
        }
        let member = self.member(former.node).await?;
        if (member.acting_role(), token) == (NodeRole::Manager, NodeRole::Worker) {
            return Err(AdmissionError::ManagerTokenRequired);
        }
        let member = self.apply_role(member, candidate.manager_address).await?;
        let role = member.spec.role;
        self.issue_certificate(request, cluster, &member, role)
    }

    /// Issues a certificate for this manager from its local state, because the other managers reject its expired
    /// certificate, and theirs may have expired too. If this manager was removed in the meantime, the others still
    /// reject it.
    ///
    /// Fails if the local state does not list the node as a manager.
    pub async fn renew_own_certificate(
        &self,
        node: NodeId,
        request: &str,
    ) -> Result<NodeAdmission, AdmissionError> {
        let request = SigningRequest::parse(request).map_err(AdmissionError::SigningRequest)?;
        let state = self.engine.local_state().await?.capture;
        let member = state.nodes().find(|member| member.id == node && member.raft_id.is_some());
        let (Some(cluster), Some(member)) = (state.cluster(), member) else {
            return Err(AdmissionError::NotAMember(node));
        };
        self.issue_certificate(&request, cluster, member, NodeRole::Manager)
    }

    /// Issues a certificate for a new key of the member `node`, with the node's current role.
    pub async fn renew(
        &self,
        node: NodeId,
        request: &str,
        manager_address: String,
    ) -> Result<NodeAdmission, AdmissionError> {
        let cluster = self.cluster().await?;
        let request = SigningRequest::parse(request).map_err(AdmissionError::SigningRequest)?;
        let member = self.apply_role(self.member(node).await?, manager_address).await?;
        let role = member.spec.role;
        self.issue_certificate(&request, &cluster, &member, role)
    }

    /// Returns the node's record for issuing a certificate, after registering a newly promoted node as a manager.
    async fn apply_role(&self, member: Arc<Node>, address: String) -> Result<Arc<Node>, AdmissionError> {
        match (member.spec.role, member.raft_id) {
            (NodeRole::Worker, Some(_)) => Err(AdmissionError::DemotionPending),
            (NodeRole::Worker, None) | (NodeRole::Manager, Some(_)) => Ok(member),
            (NodeRole::Manager, None) => {
                let (node, address) = (member.id, validate_address(address)?);
                Ok(self.engine.command(Principal::Manager, RegisterManager { node, address }).await?.node)
            }
        }
    }

    fn issue_certificate(
        &self,
        request: &SigningRequest,
        cluster: &Cluster,
        member: &Node,
        role: NodeRole,
    ) -> Result<NodeAdmission, AdmissionError> {
        let identity = NodeIdentity { node: member.id, role, cluster: cluster.id };
        let issuer = load_issuer(cluster)?;
        let chain =
            issuer.issue(request, &identity, self.engine.clock().system_time(), cluster.certificate_life);
        Ok(NodeAdmission {
            identity,
            certificate_chain: chain.map_err(AdmissionError::Authority)?,
            root_certificates: cluster.trusted_roots(),
            managers: self.manager_addresses(),
            raft_id: member.raft_id,
        })
    }

    async fn member(&self, node: NodeId) -> Result<Arc<Node>, AdmissionError> {
        self.engine.query(GetMember(node)).await.map_err(|error| match error {
            ApiError::NotFound { .. } => AdmissionError::NotAMember(node),
            error => error.into(),
        })
    }

    /// Returns the role that a token grants. Both secrets are always compared, each in constant time.
    fn token_role(
        &self,
        token: &JoinToken,
        cluster: &Cluster,
        authority: &Authority,
    ) -> Result<NodeRole, AdmissionError> {
        let worker = token.secret.matches(&join_secret(cluster, NodeRole::Worker)?);
        let manager = token.secret.matches(&join_secret(cluster, NodeRole::Manager)?);
        match (token.root == authority.root_digest(), worker, manager) {
            (true, true, _) => Ok(NodeRole::Worker),
            (true, false, true) => Ok(NodeRole::Manager),
            (true, false, false) | (false, _, _) => Err(AdmissionError::TokenRejected),
        }
    }

    async fn register_node(
        &self,
        id: NodeId,
        role: NodeRole,
        candidate: JoinCandidate,
    ) -> Result<(), AdmissionError> {
        let invalid = |field, value: &str| AdmissionError::InvalidField {
            field,
            value: value.chars().take(MAX_HOSTNAME_BYTES).collect(),
        };
        let hostname = candidate.hostname;
        let clean = |byte: u8| byte.is_ascii_graphic();
        if hostname.is_empty() || hostname.len() > MAX_HOSTNAME_BYTES || !hostname.bytes().all(clean) {
            return Err(invalid("hostname", &hostname));
        }
        let data_address = candidate.data_address.parse();
        let engine = EngineDescription {
            hostname,
            // The node reports the remaining fields in its first session.
            platform: Platform { os: "linux".to_owned(), arch: String::new() },
            resources: Resources::default(),
            labels: std::collections::BTreeMap::new(),
            data_address: data_address.map_err(|_| invalid("data address", &candidate.data_address))?,
            version: String::new(),
            generic_resources: [].into(),
            devices: [].into(),
            unsupported_limits: Default::default(),
            memory_limit_bytes: None,
            lacks_ipv6_mtu: false,
        };
        let manager_address = match role {
            NodeRole::Worker => None,
            NodeRole::Manager => Some(validate_address(candidate.manager_address)?),
        };
        let node = NewNode { id, role, engine, manager_address };
        self.engine.command(Principal::Manager, AdmitNode(node)).await?;
        Ok(())
    }

    pub(crate) async fn cluster(&self) -> Result<Arc<Cluster>, AdmissionError> {
        Ok(self.engine.query(GetSecrets).await?)
    }
}

/// Validates the `host:port` address that a manager advertises, which other managers will dial.
fn validate_address(address: String) -> Result<String, AdmissionError> {
    match address.parse::<SocketAddrV4>() {
        Ok(parsed) if !parsed.ip().is_unspecified() && parsed.port() != 0 => Ok(address),
        Ok(_) | Err(_) => Err(AdmissionError::InvalidField {
            field: "manager address",
            value: address.chars().take(MAX_HOSTNAME_BYTES).collect(),
        }),
    }
}

/// Loads the CA that issues certificates: the new root during a rotation, else the current root.
fn load_issuer(cluster: &Cluster) -> Result<Authority, AdmissionError> {
    match &cluster.rotation {
        None => load_authority(cluster),
        Some(rotation) => {
            let next = Authority::load(&rotation.root_certificate, &rotation.root_key);
            Ok(next.map_err(AdmissionError::Authority)?.with_cross_signed(rotation.cross_signed.clone()))
        }
    }
}

fn load_authority(cluster: &Cluster) -> Result<Authority, AdmissionError> {
    Authority::load(&cluster.root_certificate, &cluster.root_key).map_err(AdmissionError::Authority)
}

fn join_secret(cluster: &Cluster, role: NodeRole) -> Result<JoinSecret, AdmissionError> {
    let stored = match role {
        NodeRole::Worker => &cluster.join.worker,
        NodeRole::Manager => &cluster.join.manager,
    };
    stored.parse().map_err(|_| AdmissionError::CorruptStoredToken)
}
