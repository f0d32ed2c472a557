//! The cluster object, which holds the cluster-wide settings and keys.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use crate::{ClusterEncryption, ClusterId, DataPort, MAX_CERTIFICATE_LIFE, SpecError, Timestamp};

/// The newest format of the replicated state that this version reads and writes. Increase it for any action, field or
/// way of applying an action that an older manager would misread or drop. `manager/core/state/src/store/format_versions.rs`
/// marks what the newest format adds.
pub const STATE_FORMAT: u32 = 17;

/// The state format of the previous release, the oldest one that this version runs beside. The leader raises older
/// stored data to this format before it does anything else.
pub const PREVIOUS_FORMAT: u32 = 16;

/// The version of the release with [`PREVIOUS_FORMAT`].
pub const PREVIOUS_RELEASE: &str = "0.4.0";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    pub id: ClusterId,
    pub version: u64,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    /// The certificate of the cluster's CA, as PEM.
    pub root_certificate: String,
    /// The CA's private key, as PKCS#8 PEM. It never leaves the managers.
    pub root_key: String,
    pub join: JoinSecrets,
    /// The address range of the gateway network, which carries tasks' outside traffic. Node i gets the i-th /22.
    pub gateway_pool: Ipv4Net,
    /// The heartbeat interval that is sent to agents.
    pub heartbeat_ms: u32,
    #[serde(default = "max_certificate_life")]
    pub certificate_life: Duration,
    /// The rotation in progress, while the root CA is being replaced.
    #[serde(default)]
    pub rotation: Option<Box<RootRotation>>,
    /// The replaced roots, oldest first, each as PEM and followed by its cross-signed successor. They let a reusable
    /// token that pins a former root verify the current one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_roots: Vec<String>,
    #[serde(default)]
    pub autolock: Autolock,
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub node_loss: NodeLossTimeouts,
    /// The format of the replicated state, which every manager can read. It rises when the last manager is upgraded.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub format: u32,
    /// The host paths that deployers may bind-mount, including their subdirectories. The list is sorted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub bind_paths: Vec<String>,
    /// The HTTP port on which each node reports to load balancers which published ports it serves. 0 disables it.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub health_port: u16,
    /// How long nodes keep removed data. `None` means [`crate::TrashTerms::DEFAULT_RETENTION`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trash_retention: Option<Duration>,
    /// How many numbered tags of each repository the image store keeps. 0 keeps all.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub image_retention: u32,
    /// Whether the state is from a backup, and no volume is used until every node has reported its copies.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_nodes: bool,
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub data_port: DataPort,
    /// Nodes must replace tunnel keys that are older than this time. With `None`, they rotate on their own schedule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tunnel_keys_since: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub encryption: ClusterEncryption,
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub privileges: PrivilegeProfile,
    /// The URL to which the leader posts new and resolved problems.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub alert_webhook: Option<Secret>,
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub alert_format: AlertFormat,
    /// The unresolved problems that the webhook has received, by ID.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub announced_problems: BTreeMap<String, AnnouncedProblem>,
    /// Where removed services left bind-mount data, oldest first. A recreated service returns to those nodes.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub removed_binds: Vec<crate::RemovedBinds>,
    /// Only formats 15 and 16 store this time of an upgrade.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_placement_since: Option<Timestamp>,
    /// By stack name.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub adoptions: std::collections::BTreeMap<String, std::sync::Arc<crate::Adoption>>,
    /// The last delivery error, while deliveries to the alert webhook keep failing.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub alert_failure: Option<String>,
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub issuers: crate::Issuers,
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub proxy: crate::ProxySettings,
    /// The schedule on which the leader backs up the cluster state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backups: Option<Box<crate::BackupSchedule>>,
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub docker_settings: DockerSettings,
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub rebuild: Option<Box<crate::Rebuild>>,
}

/// The settings that only `docker swarm init` and `docker swarm update` change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DockerSettings {
    /// The ranges of automatically chosen subnets, in order of use. Empty selects [`crate::Network::subnet_pool`].
    pub subnet_pools: Vec<Ipv4Net>,
    /// The prefix length of the subnets that are taken from `subnet_pools`.
    pub subnet_size: u32,
    /// How a Docker client spelled the cluster's settings. Only the Docker API reads it.
    pub docker_as_sent: String,
}

impl DockerSettings {
    const MAX_SUBNET_POOLS: usize = 64;

    pub fn validate(&self) -> Result<(), SpecError> {
        let (field, size, count) = ("default-addr-pool", self.subnet_size, self.subnet_pools.len());
        if count > Self::MAX_SUBNET_POOLS {
            return Err(SpecError::TooMany { field, count, limit: Self::MAX_SUBNET_POOLS });
        }
        for pool in &self.subnet_pools {
            let is_reserved =
                |it: Ipv4Addr| it.is_loopback() || it.is_link_local() || !(1..224).contains(&it.octets()[0]);
            let reason = if pool.prefix_len() < 8 || is_reserved(pool.network()) {
                format!("{pool} is a reserved range or larger than /8")
            } else if !(u32::from(pool.prefix_len())..=29).contains(&size) {
                format!("{pool} cannot be divided into /{size} subnets; the smallest subnet is /29")
            } else {
                continue;
            };
            return Err(SpecError::Invalid { field, reason });
        }
        crate::check_docker_as_sent(&self.docker_as_sent)
    }
}

/// A problem as the alert webhook last received it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnnouncedProblem {
    pub title: String,
    pub is_warning: bool,
    /// The labels by which Alertmanager identifies the alert. Empty for other formats.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub labels: BTreeMap<String, String>,
}

/// The kind of request that the alert webhook receives.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AlertFormat {
    /// The cluster's own JSON body, which Slack also accepts.
    #[default]
    Json,
    Discord,
    GoogleChat,
    Teams,
    Ntfy,
    Alertmanager,
}

impl AlertFormat {
    pub const ALL: [Self; 6] =
        [Self::Json, Self::Discord, Self::GoogleChat, Self::Teams, Self::Ntfy, Self::Alertmanager];

    /// The value of `--alert-format`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Json => "json",
            Self::Discord => "discord",
            Self::GoogleChat => "google-chat",
            Self::Teams => "teams",
            Self::Ntfy => "ntfy",
            Self::Alertmanager => "alertmanager",
        }
    }

    pub fn is_default(&self) -> bool {
        crate::is_default(self)
    }

    /// The advice for a webhook whose URL belongs to this format's service, but which has another format.
    pub fn advice(self) -> String {
        format!(
            "the URL probably needs another format: swarmctl cluster update --alert-format {}",
            self.name()
        )
    }
}

/// The privileges of a container whose spec sets none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PrivilegeProfile {
    /// Docker's default capabilities without `AUDIT_WRITE`, `MKNOD` and `NET_RAW`, and no setuid programs. Clusters that were
    /// created before state format 13 have this profile.
    #[default]
    Strict,
    /// Docker's default capabilities, and setuid programs work.
    Docker,
}

/// How long a node may be unresponsive before its tasks are replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLossTimeouts {
    /// The timeout if the agent sends no heartbeats and the host does not respond to probes from other nodes.
    pub host: Duration,
    /// The timeout if the agent sends no heartbeats but the host responds.
    pub agent: Duration,
    /// The timeout that replaces `host` while at least half of all nodes (two or more) are unresponsive.
    #[serde(rename = "many")]
    pub mass_outage: Duration,
}

impl NodeLossTimeouts {
    /// For this long after a node has reported a slow link, its host gets the timeout of its agent.
    pub const SLOW_LINK_PERIOD: Duration = Duration::from_hours(1);
}

impl Default for NodeLossTimeouts {
    fn default() -> Self {
        let long_timeout = Duration::from_secs(30);
        Self { host: Duration::from_millis(1_500), agent: long_timeout, mass_outage: long_timeout }
    }
}

fn max_certificate_life() -> Duration {
    MAX_CERTIFICATE_LIFE
}

/// The next root CA. It issues certificates at once, and replaces the old root when every node has one.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RootRotation {
    pub started_at: Timestamp,
    /// The new root certificate, as PEM.
    pub root_certificate: String,
    /// The new root's private key, as PKCS#8 PEM. It never leaves the managers.
    pub root_key: String,
    /// The new root signed by the current root, as PEM, for peers that do not trust the new root yet.
    pub cross_signed: String,
    /// The new root's digest, as it appears in join tokens and in the nodes' reports.
    pub root_digest: String,
    /// The join secrets that apply once the rotation has finished.
    pub join: JoinSecrets,
}

/// Omits the keys, so that they do not appear in logs.
impl std::fmt::Debug for RootRotation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RootRotation")
            .field("started_at", &self.started_at)
            .field("root_digest", &self.root_digest)
            .finish_non_exhaustive()
    }
}

/// The setting that makes managers encrypt their disk keys with an unlock key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Autolock {
    /// `None` disables autolock.
    pub unlock_key: Option<Secret>,
    /// The log index of the setting's last change, or 0. Of two copies of the setting, the higher version wins.
    pub version: u64,
}

/// A string that `Debug` redacts, so that it cannot be logged by accident.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(String);

impl Secret {
    pub fn new(text: String) -> Self {
        Self(text)
    }

    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret(…)")
    }
}

/// The secret halves of the two join tokens: 25 base36 characters each.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinSecrets {
    pub worker: String,
    pub manager: String,
}

/// Omits the secrets, so that they do not appear in logs.
impl std::fmt::Debug for JoinSecrets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("JoinSecrets(…)")
    }
}

impl Cluster {
    /// Returns a network of a host that conflicts with the nodes' blocks of the gateway pool. A route that is larger than the
    /// pool is no conflict, because the cluster's more specific routes take precedence.
    pub fn pool_conflict(pool: Ipv4Net, last_node_index: u16, host_networks: &[Ipv4Net]) -> Option<Ipv4Net> {
        /// A joining host's own networks must not overlap the next this many per-node subnets of the gateway pool.
        const SPARE_ADDRESS_BLOCKS: u32 = 8;
        let lowest =
            host_networks.iter().copied().filter(|it| pool.contains(it)).min_by_key(Ipv4Net::network)?;
        let block = (lowest.network().to_bits() - pool.network().to_bits()) >> (32 - Self::NODE_BLOCK_PREFIX);
        (block <= u32::from(last_node_index) + SPARE_ADDRESS_BLOCKS).then_some(lowest)
    }

    pub const MIN_CERTIFICATE_LIFE: Duration = Duration::from_secs(60 * 60);
    pub const MAX_FORMER_ROOTS: usize = 8;

    /// Returns the root certificates that nodes must trust, as PEM. The last root issues new certificates.
    pub fn trusted_roots(&self) -> String {
        let next = self.rotation.as_ref().map_or("", |rotation| &rotation.root_certificate);
        format!("{}{next}", self.root_certificate)
    }

    /// The prefix length of each node's address block: 1,024 addresses, of which the first 11 are reserved.
    pub const NODE_BLOCK_PREFIX: u8 = 22;
    /// The offset of the first address in a node's address block that can be assigned to a task.
    pub const FIRST_TASK_OFFSET: u16 = 11;

    pub fn address_block_index(address: Ipv4Addr) -> u32 {
        address.to_bits() >> (32 - Self::NODE_BLOCK_PREFIX)
    }
}
