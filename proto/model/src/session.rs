//! The messages between a manager and an agent on a node's session stream.
//!
//! Every delta has a base version and a resulting version. A receiver that is not at the base version applies nothing
//! and requests the full tables. A version from an older epoch is dropped, so a deposed leader's instructions are never
//! followed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use crate::{
    ClusterId, DataPort, DesiredState, EncryptionReport, EncryptionSettings, EngineDescription, FileKey,
    FileVersion, HostPort, MountKind, MoveKey, MoveOrder, MoveState, NamedResources, NetworkId,
    NetworksDelta, NodeId, NodeRole, NodeVolumes, PortMode, PortPolicy, PortSpec, PrivilegeProfile, Protocol,
    ServiceId, ShutdownNotice, ShutdownResponse, TaskId, TaskNetwork, TaskSpec, TaskStatus, Timestamp,
    TunnelKey,
};

/// The version of a table that a leader sends: its term, then a number that rises within the term.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TableVersion {
    pub epoch: u64,
    pub number: u64,
}

/// An agent's first message in a new session, which is a full report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Registration {
    pub engine: EngineDescription,
    /// The status of every task for which the agent holds any state.
    pub statuses: Vec<(TaskId, TaskStatus)>,
    /// The agent's [`crate::STATE_FORMAT`].
    pub state_format: u32,
    /// Set if the node is about to restart, shut down or leave.
    pub shutdown_notice: Option<ShutdownNotice>,
    /// The machine that runs the agent.
    pub machine: Option<crate::Machine>,
}

/// A message from an agent to a manager, after the registration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AgentMessage {
    Heartbeat {
        /// The reason why nothing new should be written to the node's disk, for operators.
        disk_shortage: Option<String>,
        /// Set if the node is about to restart, shut down or leave. `None` also cancels an earlier notice.
        shutdown_notice: Option<ShutdownNotice>,
    },
    /// The newest status of each task whose status changed.
    Statuses(Vec<(TaskId, TaskStatus)>),
    /// The agent has programmed this version of the routing mesh into the kernel.
    MeshApplied(TableVersion),
    /// The agent has programmed this version of the overlay networks into the kernel, and resolves their names.
    NetworksApplied(TableVersion),
    /// The proxy's state. Sent only after a [`ManagerMessage::Routes`], and then whenever it changes.
    RoutesApplied(crate::RoutesApplied),
    /// Request counts, sent every second while the node's proxy runs.
    Traffic(Vec<crate::RouteTraffic>),
    /// The services that can sleep and had an admitted request held or in flight since the last such message. Sent at
    /// once for a held request, and then every second. It wakes the services and keeps them awake.
    Demand(BTreeSet<ServiceId>),
    /// The agent has this version of its secrets and configs.
    FilesReceived(TableVersion),
    /// Requests all tables in full, because a delta's base version did not match the agent's version.
    NeedFullTables,
    /// The node's certificate. Sent at the start of a session and on every change.
    Certificate(CertificateReport),
    /// The names of the host programs that listen on the node's ports. Sent at session start and on every change.
    HostListeners(BTreeMap<HostPort, String>),
    Docker(crate::DockerObjects),
    /// The probed hosts that responded.
    HostsReachable(Vec<NodeId>),
    /// The probed hosts that did not respond within [`HostProbe::TIMEOUT`]. They may still respond later.
    HostsUnreachable(Vec<NodeId>),
    /// The node's volumes. Sent at the start of a session and on every change.
    Volumes(NodeVolumes),
    /// Confirms that these volumes of [`VolumeOrders::deletions`] are completely deleted.
    VolumesDeleted(BTreeMap<String, u64>),
    /// The state of all volume moves on the node. Sent at the start of a session and on every change.
    Moves(BTreeMap<MoveKey, MoveState>),
    /// The node's description, if it has changed since the registration.
    Engine(EngineDescription),
    /// The node's tunnel keys, oldest first. If it has any, they are sent at session start and on every change.
    TunnelKeys(Vec<TunnelKey>),
    /// Packets queue on the link to the manager, so heartbeats and probes may be seconds late.
    SlowLink,
    /// The state of the encrypted tunnels. Sent at the start of a session and on every change.
    Encryption(EncryptionReport),
    /// The node's faults. Sent at the start of a session, on every change, and periodically.
    Health(crate::HealthReport),
    /// The last message of a node that leaves the cluster or shuts down. None of its tasks is running any more.
    Leaving,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CertificateReport {
    /// The digest of the issuing root, as it appears in join tokens.
    pub root_digest: String,
    /// The validity period.
    pub valid_from: Timestamp,
    pub valid_until: Timestamp,
}

impl CertificateReport {
    /// A certificate should have been renewed before less than `1 / OVERDUE_DIVISOR` of its lifetime remains.
    const OVERDUE_DIVISOR: u32 = 4;

    /// Returns the remaining lifetime if the certificate's renewal is overdue.
    pub fn lifetime_if_overdue(&self, now: Timestamp) -> Option<Duration> {
        let (left, life) = (self.valid_until.since(now), self.valid_until.since(self.valid_from));
        (!life.is_zero() && left < life / Self::OVERDUE_DIVISOR).then_some(left)
    }
}

impl AgentMessage {
    pub const MAX_LISTENING_PROGRAMS: usize = 256;
    pub const MAX_VOLUMES: usize = 4_096;
    /// The maximum length of the error that a node reports for a volume move.
    pub const MAX_REASON_BYTES: usize = 1_024;
}

/// A message from a manager to an agent.
#[derive(Debug, Clone, PartialEq)]
pub enum ManagerMessage {
    Welcome(Welcome),
    Assignments(AssignmentsDelta),
    Mesh(MeshDelta),
    Networks(NetworksDelta),
    Files(FilesDelta),
    /// Sent only if routes are in use.
    Routes(crate::RoutesDelta),
    /// Instructs the agent to open a log stream for this subscription.
    SubscribeLogs(LogSubscription),
    CancelLogs(u64),
    /// The response to an agent's heartbeat, which lets the agent detect an unresponsive manager and disconnect. It
    /// sets the next interval, which depends on the number of nodes.
    Heartbeat {
        heartbeat_ms: u32,
    },
    /// The root certificates to trust (PEM); the last one issues. Sent at session start and on every change.
    TrustedRoots(Arc<str>),
    /// The `host:port` of every manager. Sent when the list changes.
    Managers(Vec<String>),
    /// Requests probes of these hosts, whose agents have stopped sending heartbeats.
    ProbeHosts(Vec<HostProbe>),
    /// Sent for every shutdown notice of the node, and whenever the response changes.
    ShutdownResponse(ShutdownResponse),
    /// Instructs the agent to open a stream, because an operator requested access to a task on this node.
    OpenTaskStream(TaskStreamCall),
    Volumes(VolumeOrders),
    /// Requests a reset of the connections to these tasks.
    LostTasks(Vec<crate::LostTask>),
}

/// The complete set of a node's volume operations. The node stops any operation that is not listed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VolumeOrders {
    pub version: TableVersion,
    pub moves: BTreeMap<MoveKey, MoveOrder>,
    /// The volumes to delete, each with its owner's epoch, which the node returns in its confirmation. No task on the
    /// node mounts them any more.
    pub deletions: BTreeMap<String, u64>,
    /// The deletions whose data goes to the trash.
    pub trash: BTreeMap<String, crate::TrashMetadata>,
    /// The IDs of the removals that an unfinished adoption may reverse. Their data stays even on a full disk.
    pub held_trash: BTreeSet<String>,
    /// The images of the services that would fail over to this node.
    pub standby_images: Vec<crate::ImageRef>,
    /// The images of the jobs and the idle services that have run on this node.
    pub idle_images: Vec<crate::ImageRef>,
    /// The owners of the volumes that this node once owned. It records them for managers that a backup sets back.
    pub successors: BTreeMap<String, crate::Successor>,
}

/// Identifies an operator's stream (e.g. `exec`), and the manager that waits for the agent to connect it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskStreamCall {
    /// The stream's ID, which also proves that the manager invited this agent.
    pub stream_id: String,
    /// `None` if the stream is not for a task, e.g. for a volume.
    pub task: Option<TaskId>,
    /// The `host:port` of the manager that the operator is connected to.
    pub manager: String,
    /// Whether the stream only reads, e.g. `stats` or `top`. Any role may open these; they have their own limit.
    pub is_read_only: bool,
    /// Set if the stream is about a volume that is a host path on this node.
    pub source: Option<crate::HostSource>,
    /// Set if the stream may replace data or use the trash.
    pub rules: Option<Box<crate::DataRules>>,
}

/// A request to check whether a host is alive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostProbe {
    pub node: NodeId,
    /// The host's addresses, one in each network that leads to it.
    pub addresses: Vec<Ipv4Addr>,
}

impl HostProbe {
    /// Shorter than the leader's probe interval, so that the report arrives before the leader's next check.
    pub const TIMEOUT: Duration = Duration::from_millis(200);
}

/// A manager's first message in a new session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Welcome {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// The node's unique index, which selects its address block. See [`crate::Node::index`].
    pub node_index: u16,
    pub gateway_pool: Ipv4Net,
    /// Whether all nodes support IPv6 task addresses in the gateway network.
    pub ipv6: bool,
    pub data_port: DataPort,
    pub heartbeat_ms: u32,
    /// The node's desired role. A node whose certificate has another role renews the certificate.
    pub role: NodeRole,
    /// The `host:port` of every manager, which the agent keeps for reconnecting.
    pub managers: Vec<String>,
}

/// An update to the tasks that are assigned to a node.
#[derive(Debug, Clone, PartialEq)]
pub struct AssignmentsDelta {
    /// The version that the delta applies to. With `None`, the delta is the full table, and unlisted tasks are removed.
    pub base: Option<TableVersion>,
    pub version: TableVersion,
    pub upsert: Vec<Assignment>,
    /// Tasks to stop and forget.
    pub remove: Vec<TaskId>,
}

/// One task, with all that its agent needs to run it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    pub task: TaskId,
    pub service: ServiceId,
    pub service_name: String,
    pub service_labels: BTreeMap<String, String>,
    pub slot: u32,
    pub desired: DesiredState,
    pub address: Ipv4Addr,
    pub spec: Arc<TaskSpec>,
    /// The service's ports, each with its published number set.
    pub ports: Vec<PortSpec>,
    /// Whether the slot keeps data, which only one of its tasks may write.
    #[serde(default)]
    pub keeps_data: bool,
    /// Whether the task may run only while the managers renew its lease.
    #[serde(default)]
    pub is_fenced: bool,
    /// The entries of [`crate::Cluster::bind_paths`] that contain the task's bind sources. Other users, even on other
    /// nodes, may have created symbolic links in them, so no link may lead outside.
    #[serde(default)]
    pub bind_paths: Vec<String>,
    /// The ownership epoch of each mounted single-node volume, so that a past owner does not recreate the volume.
    #[serde(default)]
    pub volume_epochs: BTreeMap<String, u64>,
    /// The mounted volumes that are host paths on this node.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub volume_sources: BTreeMap<String, crate::HostSource>,
    #[serde(rename = "given_names", default)]
    pub named_resources: NamedResources,
    /// The task's address and aliases in each overlay network. The built-in gateway network is not included.
    #[serde(default)]
    pub networks: BTreeMap<NetworkId, TaskNetwork>,
    /// For a sidecar, the primary task on this node, whose network namespace and addresses it shares.
    #[serde(default)]
    pub network_of: Option<TaskId>,
    /// The cluster's default privileges for containers. They apply when the container is created.
    #[serde(default, skip_serializing_if = "is_strict")]
    pub privileges: PrivilegeProfile,
    /// The consecutive restarts of the slot that led to this task. They count against `max_attempts` when the agent restarts
    /// the container without a manager.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub earlier_restarts: u32,
    /// The container ports that the proxies connect to.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub route_ports: BTreeSet<u16>,
    /// The container ports that need a listener before the task counts as running.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub required_ports: BTreeSet<u16>,
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub waivable_ports: crate::WaivablePorts,
    /// Whether the agent reports all listeners of the container, because other tasks may connect to any of them.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub reports_listeners: bool,
    /// The ports that get a limited time to open before the task counts as running.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub expected_ports: BTreeSet<u16>,
    /// The container's writable layer is kept after the task stops, for the next task of the slot.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub keeps_files: bool,
    /// The service may be put to sleep, so the image is kept after the task stops, and a start should be fast.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub can_sleep: bool,
    /// Whether the task follows a sleep of its service, with no update by an operator in between.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub is_wake: bool,
    /// [`crate::Volume::file_rollback`] by volume name. These are live settings.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub file_rollbacks: BTreeMap<String, crate::Delivery>,
    /// The service's version if it is a standalone container, whose live settings may change. Otherwise the time of
    /// the last live change or rollback of files, in microseconds, or 0. It is not stored,
    /// so a new agent process applies the settings again.
    #[serde(skip)]
    pub settings_version: u64,
}

fn is_strict(profile: &PrivilegeProfile) -> bool {
    *profile == PrivilegeProfile::Strict
}

impl Assignment {
    /// Whether the container has its own network stack, i.e. its network mode is not host, none or another task's.
    pub fn has_own_network(&self) -> bool {
        self.spec.container.has_gateway() && self.network_of.is_none()
    }

    /// Returns `ports`, plus the routes' ports as routing mesh ports without a published number.
    pub fn reachable_ports(&self) -> Vec<PortSpec> {
        let route_port = |target: &u16| PortSpec {
            protocol: Protocol::Tcp,
            mode: PortMode::Ingress,
            target: *target,
            published: None,
            traffic: crate::TrafficPolicy::Cluster,
            proxy_protocol: false,
            host_ips: Vec::new(),
            published_range: None,
        };
        self.ports.iter().cloned().chain(self.route_ports.iter().map(route_port)).collect()
    }

    /// Whether the tasks cannot share a node, because they need the same address, host port, named resource or data.
    pub fn conflicts_with(&self, other: &Self) -> bool {
        let ports = |ports: &[PortSpec]| -> BTreeSet<_> {
            let host = ports.iter().filter(|port| port.mode == PortMode::Host);
            host.filter_map(|port| Some((port.protocol, port.published?))).collect()
        };
        let ours = ports(&self.ports);
        let same_slot = (self.service, self.slot) == (other.service, other.slot);
        let same_name = self.named_resources.iter().any(|(kind, names)| {
            other
                .named_resources
                .get(kind)
                .is_some_and(|theirs| names.iter().any(|name| theirs.contains(name)))
        });
        let same_address = self.networks.iter().any(|(network, ours)| {
            other.networks.get(network).is_some_and(|theirs| theirs.address == ours.address)
        });
        let are_apart = self.network_of.is_none() && other.network_of.is_none();
        are_apart && (self.address == other.address || same_address)
            || same_name
            || same_slot && self.keeps_data && other.keeps_data
            || !ours.is_empty() && !ports(&other.ports).is_disjoint(&ours)
    }

    /// Returns the volume names and host paths that the task writes to. A volume name never equals a host path.
    pub fn written_sources(&self) -> impl Iterator<Item = &Path> {
        let mounts = self.spec.container.mounts.iter().filter(|mount| mount.holds_data());
        let sources = mounts.filter_map(|mount| match &mount.kind {
            MountKind::Volume { name, .. } => Some(Path::new(name)),
            MountKind::Bind { source, .. } => Some(Path::new(source)),
            MountKind::Anonymous { .. } | MountKind::Nfs { .. } | MountKind::Tmpfs { .. } => None,
        });
        sources.flat_map(|it| {
            it.to_str()
                .and_then(|it| self.volume_sources.get(it))
                .map(|it| Path::new(&it.path))
                .into_iter()
                .chain([it])
        })
    }
}

/// An update to the routing mesh: its nodes, and the task addresses behind each published port.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MeshDelta {
    /// The version that the delta applies to. With `None`, the delta is the full table.
    pub base: Option<TableVersion>,
    pub version: TableVersion,
    /// The underlay address of each node, by node index. `None` removes the node.
    pub nodes: BTreeMap<u16, Option<Ipv4Addr>>,
    /// The backends of each ingress port. `None` removes the port. An empty list means that no task runs.
    pub ports: BTreeMap<(Protocol, u16), Option<Vec<SocketAddrV4>>>,
    /// The policies of the ports in `ports` that do not use the default.
    pub policies: BTreeMap<(Protocol, u16), PortPolicy>,
    /// [`PortSpec::host_ips`] of the ports in `ports` that have any.
    pub host_ips: BTreeMap<(Protocol, u16), Vec<IpAddr>>,
    /// The port on which nodes answer the health checks of load balancers. 0 disables it; `None` leaves it unchanged.
    pub health_port: Option<u16>,
    /// The tunnel keys of the nodes in `nodes` that have any.
    pub tunnel_keys: BTreeMap<u16, Vec<TunnelKey>>,
    /// `None` leaves the settings unchanged.
    pub encryption: Option<EncryptionSettings>,
}

/// An update to the secrets and configs that the node's tasks need.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FilesDelta {
    /// The version that the delta applies to. With `None`, the delta is the full table.
    pub base: Option<TableVersion>,
    pub version: TableVersion,
    /// The files, keyed as in the tasks' specs. `None` removes a file that no task on the node needs any more.
    pub files: BTreeMap<FileKey, Option<FileVersion>>,
}

/// Selects the logs that an agent must send in a separate gRPC call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogSubscription {
    pub id: u64,
    pub tasks: Vec<TaskId>,
    pub follow: bool,
    /// The number of most recent lines per task. `None` selects all stored lines.
    pub tail: Option<u64>,
    /// Selects only lines after this time, in microseconds since the Unix epoch.
    pub since_micros: Option<u64>,
    /// Whether to send the output of the latest health checks instead of the container's output.
    pub health_checks: bool,
    /// Selects the logs instead of `tasks`.
    pub search: Option<crate::LogSearch>,
}
