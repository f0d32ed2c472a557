//! Admission of nodes: who shows a valid join token becomes a member and gets its certificate.
//!
//! A node's id comes of its public key, so a join that is repeated with the same key is the same node.

mod operators;

use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

use ipnet::Ipv4Net;
use swarm_manager_core::api::{
    AdmitNode, ApiError, ClusterView, GetMember, GetSecrets, ListNodes, NewNode, RotateRoot, SeatManager,
};
use swarm_model::{
    Cluster, EngineDescription, JoinSecrets, Node, NodeId, NodeRole, Platform, Principal, Resources,
    RootRotation, Timestamp,
};
use swarm_pki::{
    Authority, AuthorityError, FormerError, JoinSecret, JoinToken, NodeIdentity, SigningRequest,
    former_member,
};
use tracing::info;

use crate::engine::Engine;
use crate::raft_transport::Peers;
pub use operators::Grant;

/// As in DNS.
const MAX_HOSTNAME_BYTES: usize = 253;
/// A joining host must not use this many address blocks after the last allocated one.
const SPARE_BLOCKS: u32 = 8;

/// Signs with the cluster's root, which it takes from the replicated state each time, so that there is one truth.
#[derive(Clone)]
pub struct ClusterAuthority {
    engine: Engine,
    peers: Peers,
}

/// What a joining node says about itself.
#[derive(Debug)]
pub struct Candidate {
    /// PKCS#10, PEM.
    pub request: String,
    pub token: String,
    pub hostname: String,
    pub data_address: String,
    /// Where it will answer, if it becomes a manager.
    pub manager_address: String,
    /// Of a member that comes back after its certificate expired; else empty. PEM.
    pub expired_certificate: String,
    /// The host's IPv4 addresses and routes, in CIDR notation. Older nodes send none.
    pub host_networks: Vec<String>,
}

/// A new member's certificate.
#[derive(Debug)]
pub struct Admission {
    pub identity: NodeIdentity,
    /// PEM, leaf first.
    pub certificate_chain: String,
    /// To be believed, PEM.
    pub root_certificates: String,
    pub managers: Vec<String>,
    /// Of a manager.
    pub raft_id: Option<u64>,
}

/// Why a node was not admitted; for its operator. It never repeats the token.
#[derive(Debug, thiserror::Error)]
pub enum AdmissionError {
    #[error("invalid operator token: {0}")]
    OperatorToken(swarm_pki::ParseOperatorTokenError),
    #[error("invalid join token: {0}")]
    Token(swarm_pki::ParseTokenError),
    #[error(
        "the join token is not valid: it was rotated or belongs to another cluster; run `swarmctl \
         cluster join-token worker` on a manager to get the current token"
    )]
    Refused,
    #[error("node {0} is no longer a member of this cluster")]
    Stranger(NodeId),
    #[error("cannot verify from the node's expired certificate that the node belongs to this cluster")]
    Former(#[source] FormerError),
    #[error(
        "this node is a manager and cannot use a worker token; run `swarmctl cluster join-token \
         manager` to get the manager token"
    )]
    TokenOfWorker,
    #[error("this node was demoted but has not been removed from the managers yet; retry in a few seconds")]
    Leaving,
    #[error("invalid {what} {value:?}")]
    Description { what: &'static str, value: String },
    #[error("cannot issue a certificate: the certificate signing request was rejected")]
    Request(#[source] AuthorityError),
    #[error("the cluster's certificate authority cannot issue a certificate")]
    Authority(#[source] AuthorityError),
    #[error("cannot read the cluster's stored join tokens")]
    Stored,
    #[error(transparent)]
    Api(#[from] ApiError),
}

impl ClusterAuthority {
    pub fn new(engine: Engine, peers: Peers) -> Self {
        Self { engine, peers }
    }

    /// Begins to replace the root: the new one issues from now on, and takes over once every node has a certificate of it.
    ///
    /// # Errors
    /// The manager cannot write, or the cluster changed at the same moment.
    pub async fn rotate(&self, by: Principal) -> Result<ClusterView, AdmissionError> {
        let cluster = self.cluster().await?;
        let old = load(&cluster)?;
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
        let rotate = RotateRoot { base: cluster.version, rotation: Box::new(rotation) };
        let view = self.engine.command(by, rotate).await?;
        info!("root CA rotation started");
        Ok(view)
    }

    /// The root certificate that join tokens pin, and all that are to be believed, PEM.
    ///
    /// # Errors
    /// The manager cannot answer.
    pub async fn roots(&self) -> Result<(String, String), AdmissionError> {
        let cluster = self.cluster().await?;
        Ok((cluster.root_certificate.clone(), cluster.roots()))
    }

    /// The current token for nodes of `role`.
    ///
    /// # Errors
    /// The manager cannot answer.
    pub async fn join_token(&self, role: NodeRole) -> Result<JoinToken, AdmissionError> {
        let cluster = self.cluster().await?;
        let root = load(&cluster)?.root_digest();
        Ok(JoinToken { root, secret: secret(&cluster, role)? })
    }

    /// `host:port` of the managers, as this one knows them: to ask the core for all nodes would cost it more than the rest
    /// of a join.
    pub fn managers(&self) -> Vec<String> {
        let mut addresses: Vec<_> =
            self.engine.members().borrow().iter().map(|it| it.address.clone()).collect();
        self.peers.correct(&mut addresses);
        addresses
    }

    /// Makes the candidate a member.
    ///
    /// # Errors
    /// The token or the request is refused, or the manager cannot write.
    pub async fn admit(&self, candidate: Candidate) -> Result<Admission, AdmissionError> {
        let token: JoinToken = candidate.token.parse().map_err(AdmissionError::Token)?;
        let cluster = self.cluster().await?;
        let authority = load(&cluster)?;
        let role = self.role_of(&token, &cluster, &authority)?;
        let request = SigningRequest::parse(&candidate.request).map_err(AdmissionError::Request)?;
        if !candidate.expired_certificate.is_empty() {
            return self.take_back(&cluster, role, &request, candidate).await;
        }
        self.check_pool(cluster.gateway_pool, &candidate).await?;
        let node = NewNode::id_of_key(&request.key_digest());
        self.enter(node, role, candidate).await?;
        let member = self.member(node).await?;
        self.certify(&request, &cluster, &member, role)
    }

    /// A route that is larger than the pool is no conflict, because the cluster's more specific routes take precedence.
    async fn check_pool(&self, pool: Ipv4Net, candidate: &Candidate) -> Result<(), ApiError> {
        let conflict = |used: Ipv4Net| {
            ApiError::FailedPrecondition(format!(
                "this host uses {used}, which is inside the cluster's gateway pool {pool} (an \
                 address range reserved for tasks); remove that address or route, or create the \
                 cluster with another --gateway-pool"
            ))
        };
        if let Ok(address) = candidate.data_address.parse::<Ipv4Addr>()
            && pool.contains(&address)
        {
            return Err(conflict(address.into()));
        }
        let lowest = candidate
            .host_networks
            .iter()
            .filter_map(|it| it.parse::<Ipv4Net>().ok())
            .filter(|it| pool.contains(it))
            .min_by_key(Ipv4Net::network);
        let Some(lowest) = lowest else { return Ok(()) };
        let block =
            (lowest.network().to_bits() - pool.network().to_bits()) >> (32 - Cluster::NODE_BLOCK_PREFIX);
        let nodes = self.engine.query(ListNodes).await?;
        let last_allocated = nodes.iter().map(|view| u32::from(view.node.index)).max().unwrap_or(0);
        if block <= last_allocated + SPARE_BLOCKS { Err(conflict(lowest)) } else { Ok(()) }
    }

    /// A member whose certificate expired while it was off: it proves the key of that certificate, and has a token that is
    /// as good as what it is.
    async fn take_back(
        &self,
        cluster: &Cluster,
        token: NodeRole,
        request: &SigningRequest,
        candidate: Candidate,
    ) -> Result<Admission, AdmissionError> {
        let former = former_member(&candidate.expired_certificate, request, &cluster.roots());
        let former = former.map_err(AdmissionError::Former)?;
        if former.cluster != cluster.id || self.engine.removed().borrow().get(former.node).is_some() {
            return Err(AdmissionError::Stranger(former.node));
        }
        let member = self.member(former.node).await?;
        if (member.acting_role(), token) == (NodeRole::Manager, NodeRole::Worker) {
            return Err(AdmissionError::TokenOfWorker);
        }
        let member = self.seated(member, candidate.manager_address).await?;
        let role = member.spec.role;
        self.certify(request, cluster, &member, role)
    }

    /// A certificate for this manager itself, from what it knows without asking the others: its own expired, so that they
    /// do not listen, and all of theirs may have, too. Whoever removed it meanwhile refuses it all the same.
    ///
    /// # Errors
    /// It is no manager, as far as it knows.
    pub async fn renew_own(&self, node: NodeId, request: &str) -> Result<Admission, AdmissionError> {
        let request = SigningRequest::parse(request).map_err(AdmissionError::Request)?;
        let state = self.engine.own_state().await?.capture;
        let member = state.nodes().find(|member| member.id == node && member.raft_id.is_some());
        let (Some(cluster), Some(member)) = (state.cluster(), member) else {
            return Err(AdmissionError::Stranger(node));
        };
        self.certify(&request, cluster, member, NodeRole::Manager)
    }

    /// Signs a new key of the member `node`, with the role that it has now.
    ///
    /// # Errors
    /// It is no member, its request is refused, or the manager cannot write.
    pub async fn renew(
        &self,
        node: NodeId,
        request: &str,
        manager_address: String,
    ) -> Result<Admission, AdmissionError> {
        let cluster = self.cluster().await?;
        let request = SigningRequest::parse(request).map_err(AdmissionError::Request)?;
        let member = self.seated(self.member(node).await?, manager_address).await?;
        let role = member.spec.role;
        self.certify(&request, &cluster, &member, role)
    }

    /// As the member is to be from its next certificate on: a promoted one gets its place among the managers.
    async fn seated(&self, member: Arc<Node>, manager_address: String) -> Result<Arc<Node>, AdmissionError> {
        match (member.spec.role, member.raft_id) {
            (NodeRole::Worker, Some(_)) => Err(AdmissionError::Leaving),
            (NodeRole::Worker, None) | (NodeRole::Manager, Some(_)) => Ok(member),
            (NodeRole::Manager, None) => {
                let (node, address) = (member.id, checked_address(manager_address)?);
                Ok(self.engine.command(Principal::Manager, SeatManager { node, address }).await?.node)
            }
        }
    }

    fn certify(
        &self,
        request: &SigningRequest,
        cluster: &Cluster,
        member: &Node,
        role: NodeRole,
    ) -> Result<Admission, AdmissionError> {
        let identity = NodeIdentity { node: member.id, role, cluster: cluster.id };
        let issuer = load_issuer(cluster)?;
        let chain =
            issuer.issue(request, &identity, self.engine.clock().system_time(), cluster.certificate_life);
        Ok(Admission {
            identity,
            certificate_chain: chain.map_err(AdmissionError::Authority)?,
            root_certificates: cluster.roots(),
            managers: self.managers(),
            raft_id: member.raft_id,
        })
    }

    async fn member(&self, node: NodeId) -> Result<Arc<Node>, AdmissionError> {
        self.engine.query(GetMember(node)).await.map_err(|error| match error {
            ApiError::NotFound { .. } => AdmissionError::Stranger(node),
            error => error.into(),
        })
    }

    /// Both secrets are compared whatever the first comparison says, each in constant time.
    fn role_of(
        &self,
        token: &JoinToken,
        cluster: &Cluster,
        authority: &Authority,
    ) -> Result<NodeRole, AdmissionError> {
        let worker = token.secret.matches(&secret(cluster, NodeRole::Worker)?);
        let manager = token.secret.matches(&secret(cluster, NodeRole::Manager)?);
        match (token.root == authority.root_digest(), worker, manager) {
            (true, true, _) => Ok(NodeRole::Worker),
            (true, false, true) => Ok(NodeRole::Manager),
            (true, false, false) | (false, _, _) => Err(AdmissionError::Refused),
        }
    }

    async fn enter(&self, id: NodeId, role: NodeRole, candidate: Candidate) -> Result<(), AdmissionError> {
        let refuse = |what, value: &str| AdmissionError::Description {
            what,
            value: value.chars().take(MAX_HOSTNAME_BYTES).collect(),
        };
        let hostname = candidate.hostname;
        let clean = |byte: u8| byte.is_ascii_graphic();
        if hostname.is_empty() || hostname.len() > MAX_HOSTNAME_BYTES || !hostname.bytes().all(clean) {
            return Err(refuse("hostname", &hostname));
        }
        let data_address = candidate.data_address.parse();
        let engine = EngineDescription {
            hostname,
            // The rest comes with its first session.
            platform: Platform { os: "linux".to_owned(), arch: String::new() },
            resources: Resources::default(),
            labels: std::collections::BTreeMap::new(),
            data_address: data_address.map_err(|_| refuse("data address", &candidate.data_address))?,
            version: String::new(),
            generic_resources: [].into(),
            devices: [].into(),
        };
        let manager_address = match role {
            NodeRole::Worker => None,
            NodeRole::Manager => Some(checked_address(candidate.manager_address)?),
        };
        let node = NewNode { id, role, engine, manager_address };
        self.engine.command(Principal::Manager, AdmitNode(node)).await?;
        Ok(())
    }

    async fn cluster(&self) -> Result<Arc<Cluster>, AdmissionError> {
        Ok(self.engine.query(GetSecrets).await?)
    }
}

/// `host:port`, as a manager says of itself. Other managers will dial it.
fn checked_address(address: String) -> Result<String, AdmissionError> {
    match address.parse::<SocketAddrV4>() {
        Ok(parsed) if !parsed.ip().is_unspecified() && parsed.port() != 0 => Ok(address),
        Ok(_) | Err(_) => Err(AdmissionError::Description {
            what: "manager address",
            value: address.chars().take(MAX_HOSTNAME_BYTES).collect(),
        }),
    }
}

/// Who issues: the root to come, while there is one.
fn load_issuer(cluster: &Cluster) -> Result<Authority, AdmissionError> {
    match &cluster.rotation {
        None => load(cluster),
        Some(rotation) => {
            let next = Authority::load(&rotation.root_certificate, &rotation.root_key);
            Ok(next.map_err(AdmissionError::Authority)?.vouched_for(rotation.cross_signed.clone()))
        }
    }
}

fn load(cluster: &Cluster) -> Result<Authority, AdmissionError> {
    Authority::load(&cluster.root_certificate, &cluster.root_key).map_err(AdmissionError::Authority)
}

fn secret(cluster: &Cluster, role: NodeRole) -> Result<JoinSecret, AdmissionError> {
    let stored = match role {
        NodeRole::Worker => &cluster.join.worker,
        NodeRole::Manager => &cluster.join.manager,
    };
    stored.parse().map_err(|_| AdmissionError::Stored)
}
