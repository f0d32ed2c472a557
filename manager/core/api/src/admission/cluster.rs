//! Commands for the cluster object: its bootstrap, join secrets, root CA, autolock, node timeouts and other settings.

mod alerts;
mod proxy;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use ipnet::Ipv4Net;
use swarm_model::{
    Autolock, Cluster, ClusterEncryption, ClusterId, DataPort, HostPort, JoinSecrets, MAX_CERTIFICATE_LIFE,
    NodeLossTimeouts, NodeRole, NodeState, PortSpec, PrivilegeProfile, Protocol, RootRotation, STATE_FORMAT,
    Secret, is_normalized_source,
};

use super::node::{NewNode, new_node};
use super::ports::reserved_ports;
use super::{Admission, AdmissionDecision, AdmittedCommand, Claims, Command, CommandSubject};
use crate::store::{Action, addresses};
use crate::views::{ApiError, ClusterView, ResourceKind, lookup};
pub use alerts::{RecordAlertDelivery, SetAlertWebhook};
pub use proxy::SetProxy;

/// The allowed range for the time that a node may be unresponsive before its tasks are replaced.
const NODE_TIMEOUT_RANGE: std::ops::RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(24 * 60 * 60);

/// The maximum number of paths that deployers may mount. Each path is limited to the kernel's `PATH_MAX`.
const MAX_BIND_PATHS: usize = 256;
const MAX_BIND_PATH_BYTES: usize = 4096;

/// Bootstraps a cluster: makes this manager the only Raft member, and writes the cluster object and its first node.
/// Repeating the command with the same cluster ID returns the same response.
#[derive(Debug, Clone)]
pub struct CreateCluster {
    pub id: ClusterId,
    /// The root CA certificate, as PEM.
    pub root_certificate: String,
    /// The root CA's private key, as PKCS#8 PEM.
    pub root_key: String,
    pub join: JoinSecrets,
    pub gateway_pool: Ipv4Net,
    pub data_port: DataPort,
    /// The heartbeat interval of a small cluster. The interval grows with the number of nodes.
    pub heartbeat_ms: u32,
    pub node: NewNode,
}

impl Command for Box<CreateCluster> {
    type Response = ClusterView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let create = *self;
        if let Some(cluster) = admission.store.cluster() {
            return if cluster.id == create.id {
                Ok(AdmissionDecision::AlreadyDone(CommandSubject::Cluster))
            } else {
                Err(ApiError::FailedPrecondition(format!(
                    "this node is already part of cluster {}; run `swarmctl cluster leave` first",
                    cluster.id
                )))
            };
        }
        let capacity = addresses::max_node_count(create.gateway_pool);
        if capacity == 0 {
            return Err(ApiError::FailedPrecondition(format!(
                "gateway pool {} is too small: each node needs a /22 subnet, and the first /22 is \
                 reserved; use a larger pool, e.g. 10.192.0.0/10",
                create.gateway_pool
            )));
        }
        let cluster = Cluster {
            id: create.id,
            version: 0,
            created_at: admission.now,
            updated_at: admission.now,
            root_certificate: create.root_certificate,
            root_key: create.root_key,
            join: create.join,
            gateway_pool: create.gateway_pool,
            heartbeat_ms: create.heartbeat_ms.max(1),
            certificate_life: MAX_CERTIFICATE_LIFE,
            rotation: None,
            former_roots: Vec::new(),
            autolock: Autolock::default(),
            node_loss: NodeLossTimeouts::default(),
            bind_paths: Vec::new(),
            health_port: 0,
            trash_retention: None,
            image_retention: 0,
            awaits_nodes: false,
            alert_webhook: None,
            alert_format: swarm_model::AlertFormat::Json,
            announced_problems: [].into(),
            removed_binds: Vec::new(),
            memory_placement_since: None,
            adoptions: [].into(),
            rebuild: None,
            alert_failure: None,
            issuers: swarm_model::Issuers::default(),
            proxy: swarm_model::ProxySettings::default(),
            backups: None,
            data_port: create.data_port,
            tunnel_keys_since: None,
            docker_settings: swarm_model::DockerSettings::default(),
            privileges: PrivilegeProfile::Docker,
            encryption: ClusterEncryption::Off,
            format: STATE_FORMAT,
        };
        let node = new_node(create.node, 1, admission.now);
        Ok(AdmissionDecision::Propose(AdmittedCommand {
            actions: vec![Action::CreateCluster(Box::new(cluster)), Action::CreateNode(Box::new(node))],
            claims: Claims { node_index: Some(1), ..Claims::default() },
            subject: CommandSubject::Cluster,
        }))
    }
}

/// Replaces one join secret. The old secret is rejected from then on.
#[derive(Debug, Clone)]
pub struct RotateJoinSecret {
    pub role: NodeRole,
    pub secret: String,
}

impl Command for RotateJoinSecret {
    type Response = ClusterView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self { role, secret } = self;
        admission.propose_cluster_change(Action::SetJoinSecret { role, secret })
    }
}

/// Starts a root CA rotation, replacing any in progress. Fails unless the cluster is at `base_version`.
#[derive(Debug, Clone)]
pub struct RotateRoot {
    pub base_version: u64,
    pub rotation: Box<RootRotation>,
}

impl Command for RotateRoot {
    type Response = ClusterView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self { base_version: base, rotation } = self;
        let current = admission.require_cluster()?.version;
        if current != base {
            let kind = ResourceKind::Cluster;
            return Err(ApiError::VersionMismatch { kind, base_version: base, current });
        }
        admission.propose_cluster_change(Action::StartRootRotation { base, rotation })
    }
}

#[derive(Debug, Clone)]
pub struct SetCertificateLife {
    pub life: Duration,
    /// Lowers the minimum to one second, so that a test can wait for a certificate to expire.
    pub for_testing: bool,
}

impl Command for SetCertificateLife {
    type Response = ClusterView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self { life, for_testing } = self;
        admission.require_cluster()?;
        let minimum = if for_testing { Duration::from_secs(1) } else { Cluster::MIN_CERTIFICATE_LIFE };
        if life < minimum {
            let reason = "must be from 1h to 2160h (90 days)".to_owned();
            return Err(ApiError::Invalid(swarm_model::SpecError::Invalid { field: "cert-expiry", reason }));
        }
        if life > MAX_CERTIFICATE_LIFE {
            return Err(ApiError::TooLarge {
                subject: "the certificate validity period in seconds",
                size: life.as_secs(),
                limit: MAX_CERTIFICATE_LIFE.as_secs(),
            });
        }
        admission.propose_cluster_change(Action::SetCertificateLife { life })
    }
}

/// Sets how long nodes may be unresponsive. `None` leaves a timeout unchanged.
#[derive(Debug, Clone)]
pub struct SetNodeLoss {
    pub host_timeout: Option<Duration>,
    pub agent_timeout: Option<Duration>,
    pub mass_outage_timeout: Option<Duration>,
}

impl Command for SetNodeLoss {
    type Response = ClusterView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let now = admission.require_cluster()?.node_loss;
        let loss = NodeLossTimeouts {
            host: self.host_timeout.unwrap_or(now.host),
            agent: self.agent_timeout.unwrap_or(now.agent),
            mass_outage: self.mass_outage_timeout.unwrap_or(now.mass_outage),
        };
        if [loss.host, loss.agent, loss.mass_outage].iter().any(|time| !NODE_TIMEOUT_RANGE.contains(time)) {
            return Err(ApiError::FailedPrecondition(
                "the node heartbeat timeouts --host-silence, --agent-silence and --mass-silence \
                 must be between 1 second and 1 day"
                    .to_owned(),
            ));
        }
        if loss.host > loss.agent || loss.host > loss.mass_outage {
            return Err(ApiError::FailedPrecondition(format!(
                "--host-silence ({:?}) must not exceed --agent-silence ({:?}) or --mass-silence \
                 ({:?}); increase those too",
                loss.host, loss.agent, loss.mass_outage
            )));
        }
        admission.propose_cluster_change(Action::SetNodeLoss { loss })
    }
}

/// Changes the host paths that deployers may mount. A path includes its subdirectories, so `/` allows everything.
#[derive(Debug, Clone)]
pub struct SetBindPaths {
    pub add: Vec<String>,
    pub remove: Vec<String>,
}

impl Command for SetBindPaths {
    type Response = ClusterView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        if let Some(bad) = self
            .add
            .iter()
            .find(|path| path.len() > MAX_BIND_PATH_BYTES || !is_normalized_source(Path::new(path)))
        {
            let shown: String = bad.chars().take(80).collect();
            return Err(ApiError::FailedPrecondition(format!(
                "invalid bind path {shown:?}: must be a normalized absolute path or SERVER:/PATH"
            )));
        }
        let mut paths: BTreeSet<String> = admission.require_cluster()?.bind_paths.iter().cloned().collect();
        if let Some(unknown) = self.remove.iter().find(|path| !paths.contains(*path)) {
            return Err(ApiError::FailedPrecondition(format!(
                "{unknown:?} is not in the list of paths that deployers may mount; run `swarmctl \
                 cluster info` to see the list"
            )));
        }
        paths.retain(|path| !self.remove.contains(path));
        paths.extend(self.add);
        if paths.len() > MAX_BIND_PATHS {
            let (size, limit) = (paths.len() as u64, MAX_BIND_PATHS as u64);
            return Err(ApiError::TooLarge { subject: "the number of allowed bind paths", size, limit });
        }
        admission.propose_cluster_change(Action::SetBindPaths { paths: paths.into_iter().collect() })
    }
}

/// Sets the port on which nodes report to load balancers which published ports they serve. 0 disables it.
#[derive(Debug, Clone)]
pub struct SetHealthPort(pub u16);

impl Command for SetHealthPort {
    type Response = ClusterView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let Self(port) = self;
        let uses_port = |published_port: &PortSpec| {
            published_port.protocol == Protocol::Tcp && published_port.published == Some(port)
        };
        super::proxy_ports::check_proxy_port(
            admission.store,
            admission.claims,
            HostPort { protocol: Protocol::Tcp, published: port },
            None,
        )?;
        if let Some(holder) = admission.store.services().find(|service| service.ports.iter().any(uses_port)) {
            return Err(ApiError::AlreadyExists {
                object: format!("port {port}/tcp"),
                holder: format!("service {:?}, which publishes it", holder.spec.name),
                advice: "choose another port",
            });
        }
        if admission.claims.has_port(HostPort { protocol: Protocol::Tcp, published: port }) {
            let text = format!("port {port} is about to be published by a service; choose another port");
            return Err(ApiError::FailedPrecondition(text));
        }
        let is_reserved = reserved_ports(admission.store)
            .contains_key(&HostPort { protocol: Protocol::Tcp, published: port });
        if is_reserved && port != admission.require_cluster()?.health_port {
            return Err(ApiError::FailedPrecondition(format!(
                "port {port} is in use by the managers; choose another port"
            )));
        }
        admission.propose_cluster_change(Action::SetHealthPort { port })
    }
}

/// Replaces the settings of `docker swarm`. Existing networks keep their subnets.
#[derive(Debug, Clone)]
pub struct SetDockerSettings(pub swarm_model::DockerSettings);

impl Command for SetDockerSettings {
    type Response = ClusterView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        self.0.validate().map_err(ApiError::Invalid)?;
        admission.propose_cluster_change(Action::SetDockerSettings { settings: self.0 })
    }
}

/// Sets the default privileges of new tasks. Running tasks keep theirs.
#[derive(Debug, Clone)]
pub struct SetPrivileges(pub PrivilegeProfile);

impl Command for SetPrivileges {
    type Response = ClusterView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        admission.propose_cluster_change(Action::SetPrivileges { profile: self.0 })
    }
}

/// Makes every node generate new tunnel keys, and switch to them without packet loss.
#[derive(Debug, Clone)]
pub struct RenewTunnelKeys;

impl Command for RenewTunnelKeys {
    type Response = ClusterView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let is_cluster_wide = admission.require_cluster()?.encryption != ClusterEncryption::Off;
        if !is_cluster_wide && !admission.store.networks().any(|network| network.spec.encrypted) {
            return Err(ApiError::FailedPrecondition(
                "there are no network keys to renew because no network is encrypted. Create one \
                 with `swarmctl network create --opt encrypted NAME`, or encrypt all networks with \
                 `swarmctl cluster update --encrypt-networks=true`"
                    .to_owned(),
            ));
        }
        admission.propose_cluster_change(Action::RenewTunnelKeys)
    }
}

/// Enables or disables the encryption of all task traffic between nodes. Enabling sets [`ClusterEncryption::Starting`];
/// the leader switches to `On` once no node sends plaintext.
#[derive(Debug, Clone)]
pub struct SetEncryption(pub bool);

impl Command for SetEncryption {
    type Response = ClusterView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        let before = admission.require_cluster()?.encryption;
        if self.0 == (before != ClusterEncryption::Off) {
            return Ok(AdmissionDecision::AlreadyDone(CommandSubject::Cluster));
        }
        let unreachable =
            admission.store.nodes().find(|node| (admission.node_state)(node.id) != NodeState::Ready);
        if let Some(node) = unreachable.filter(|_| !self.0) {
            let name = admission.store.node_argument(node);
            return Err(ApiError::FailedPrecondition(format!(
                "cannot disable encryption while node {name} is unreachable: the node would still \
                 accept only encrypted packets, which would cut its tasks off from other nodes. \
                 Nothing was changed; retry when the node is back, or remove it: swarmctl node rm \
                 {name}"
            )));
        }
        let encryption = if self.0 { ClusterEncryption::Starting } else { ClusterEncryption::Off };
        admission.propose_cluster_change(Action::SetEncryption { encryption })
    }
}

/// Enables autolock with this unlock key, or disables it with `None`.
#[derive(Debug, Clone)]
pub struct SetAutolock(pub Option<Secret>);

impl Command for SetAutolock {
    type Response = ClusterView;

    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError> {
        admission.propose_cluster_change(Action::SetAutolock { unlock_key: self.0 })
    }
}

impl Admission<'_> {
    pub(super) fn require_cluster(&self) -> Result<&Cluster, ApiError> {
        self.store.cluster().map(|cluster| &**cluster).ok_or_else(lookup::no_cluster_error)
    }

    pub(super) fn propose_cluster_change(&self, action: Action) -> Result<AdmissionDecision, ApiError> {
        self.require_cluster()?;
        Ok(AdmissionDecision::propose_one(action, CommandSubject::Cluster))
    }
}
