//! The views that operators and watchers see: replicated objects combined with the leader's observations. Views are
//! cheap to clone, because all large parts are shared.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use derive_more::From;
pub use swarm_model::{ChangeAction, FieldChange, StackChange};
use swarm_model::{
    Cluster, CopyProgress, DataOwner, Event, FileKind, FileObject, Image, Network, NetworkId, Node, NodeId,
    NodeState, Resources, Service, ServiceId, ServiceSpec, Stack, Task, TaskId, TaskStatus, Timestamp,
    Volume, VolumeSize,
};

use crate::observed::raft_membership::ManagerStatus;
use crate::orchestrator::StatusReason;
use crate::store::StateCapture;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterView {
    pub cluster: Arc<Cluster>,
    pub managers: u32,
    pub nodes: u32,
    pub services: u32,
    pub tasks: u32,
    pub leader: Option<NodeId>,
    pub term: u64,
    pub applied_index: u64,
    /// The progress of the root certificate rotation, while one is under way.
    pub rotation: Option<RotationView>,
    /// A limited list of the nodes that do not apply the required encryption.
    pub unencrypted_nodes: Vec<PendingNode>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RotationView {
    /// The number of nodes that have a certificate from the new root.
    pub renewed_nodes: u32,
    pub total_nodes: u32,
    /// A truncated list of the nodes that have no certificate from the new root CA yet.
    pub pending_nodes: Vec<PendingNode>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingNode {
    pub node: NodeId,
    pub hostname: String,
    pub reason: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeView {
    pub node: Arc<Node>,
    pub state: NodeState,
    /// The time at which the node entered `state`.
    pub state_since: Timestamp,
    /// The time of the node's restart or shutdown notice, while the node is expected back.
    pub away_since: Option<Timestamp>,
    /// An explanation of the node's state. It may be empty.
    pub message: String,
    pub reserved_resources: Resources,
    pub generic_reserved: BTreeMap<String, u64>,
    /// The number of tasks on the node that may be running.
    pub tasks: u32,
    pub is_leader: bool,
    /// The node's Raft status, or `None` for a worker.
    pub manager_status: Option<ManagerStatus>,
    pub health: NodeHealth,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeHealth {
    pub freshness: crate::observed::node_health::ReportFreshness,
    /// The node's faults, each with a message for operators.
    pub faults: Vec<(swarm_model::NodeFault, String)>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceView {
    pub service: Arc<Service>,
    /// The number of tasks that should run and were observed running.
    pub running_tasks: u32,
    pub desired: u32,
    /// The number of slots that completed in the last run, if the service is a job.
    pub completed_slots: Option<u32>,
    /// The size of a scheduled job's last run, if that run succeeded and the job was scaled up since.
    pub smaller_run_slots: Option<u32>,
    /// The reasons why work on the service is delayed or was abandoned.
    pub status_reasons: Vec<StatusReason>,
    /// The reason why all replicas must run on one node. It is empty if they need not, or if there is only one.
    pub colocation_reason: String,
    /// The node that holds each slot's data. The map is empty for a stateless service.
    pub data_owners: BTreeMap<u32, DataOwner>,
    /// The service's virtual IP in each of its networks.
    pub addresses: Vec<NetworkAddress>,
    /// Warnings about the effects on the service's data. Only the response to an update or rollback has any.
    pub warnings: Vec<String>,
    pub lifecycle: swarm_model::Lifecycle,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkAddress {
    pub network: NetworkId,
    pub name: String,
    pub address: Ipv4Addr,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkView {
    pub network: Arc<Network>,
    pub services: Vec<Arc<Service>>,
    /// The attached tasks, each with its name and its node's name. It is empty in list responses.
    pub tasks: Vec<(Arc<Task>, String, String)>,
    pub free_addresses: usize,
}

/// The versions of the tables that the leader sends to a node, each as (version in the node's kernel, newest version).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TableProgress {
    pub node: NodeId,
    /// The (applied, newest) versions of the node's table of published ports and cluster nodes.
    pub ports: (u64, u64),
    /// The (applied, newest) versions of the node's overlay network table, or `None` if it has none.
    pub networks: Option<(u64, u64)>,
    /// The (applied, newest) versions of the node's HTTP route table, or `None` if it receives no routes.
    pub route_table_versions: Option<(u64, u64)>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeView {
    pub volume: Arc<Volume>,
    pub services: Vec<String>,
    /// The nodes that have, or may have, some of the volume's data.
    pub copies: Vec<VolumeCopy>,
    pub active_move: Option<MoveView>,
    pub warm_copies: Vec<WarmCopyView>,
    /// The reason why the volume has fewer standby copies than requested. It is empty if there are enough.
    pub warm_copy_problem: String,
    /// The host name of the node that was lost in the last failover.
    pub failed_over_from: String,
    /// Whether `volume` is derived from a slot or from the nodes' reports, because the store has no such object.
    pub is_unregistered: bool,
    pub slot: Option<(String, u32)>,
    /// The host that has newer data than the owner, or an empty string.
    pub newer_copy_host: String,
    /// The ID of the hold of a `stack restore` that has replaced only some of its volumes.
    pub unfinished_restore: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WarmCopyView {
    pub node: NodeId,
    pub hostname: String,
    /// The time of the copy's snapshot, or `None` if the copy was never complete or its node is unreachable.
    pub copied_at: Option<Timestamp>,
    /// How long the volume's tasks were paused during the last refresh of this standby copy.
    pub last_pause: Duration,
    /// Why the copy is not kept up to date, or the progress of the first copy. The text is empty in normal operation.
    pub problem: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MoveView {
    pub hostname: String,
    /// The progress of the copy, or `None` until the sending node reports it.
    pub progress: Option<CopyProgress>,
    /// Whether the move waits for the target node to delete its stale copy.
    pub waits_for_deletion: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeCopy {
    pub node: NodeId,
    /// The node's host name, or an empty string if the node has left the cluster.
    pub hostname: String,
    pub state: NodeState,
    /// The size of the copy, or `None` if it is not known yet.
    pub size: Option<VolumeSize>,
}

/// A secret or config.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileView {
    pub file: Arc<FileObject>,
    /// The names of the services that use the file.
    pub used_by: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskView {
    pub task: Arc<Task>,
    /// The last reported status, or the outcome of a finished task, or the scheduler's reason why the task is pending.
    pub status: TaskStatus,
    pub service_name: Arc<str>,
    /// The host name of the task's node, or an empty string until the task is placed.
    pub node_hostname: Arc<str>,
    /// The service spec of the task's revision, or `None` once that revision was pruned.
    pub spec: Option<Arc<ServiceSpec>>,
    pub networks: Vec<NetworkAddress>,
}

/// A stack with all its objects. For a removed stack, these are the objects that remain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StackView {
    pub stack: Arc<Stack>,
    pub services: Vec<Arc<Service>>,
    pub networks: Vec<String>,
    pub volumes: Vec<String>,
    pub files: Vec<(FileKind, String)>,
}

/// The result of a stack deployment or of its dry run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeploymentView {
    /// The stack, or `None` if it does not exist and the deployment had nothing to do.
    pub stack: Option<StackView>,
    pub changes: Vec<StackChange>,
    pub warnings: Vec<String>,
    /// The exited services that run again.
    pub reruns: Vec<String>,
}

/// One manager's local state, which may be behind that of other managers.
#[derive(Debug, Clone)]
pub struct LocalManagerState {
    /// The state as far as this manager has applied its log.
    pub capture: StateCapture,
    /// The number of later log entries that are not known to be committed.
    pub uncommitted_entries: u64,
    pub term: u64,
    /// The Raft ID of the leader, if this manager has one.
    pub leader: Option<u64>,
    pub voters: BTreeSet<u64>,
}

#[derive(Debug, Clone)]
pub struct WatchSnapshot {
    /// The sequence number of the last batch of watch notifications that `changes` already includes.
    pub sequence: u64,
    /// The log index that the snapshot reflects.
    pub index: u64,
    pub changes: Vec<Change>,
}

/// A notification for watchers: an object's current view, or its removal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    Service(ServiceView),
    Task(Box<TaskView>),
    Node(NodeView),
    Image(Arc<Image>),
    ServiceRemoved(ServiceId),
    TaskRemoved { task: TaskId, service: ServiceId },
    NodeRemoved(NodeId),
    ImageRemoved(String),
}

/// The ID of a watchable object. The sort order is the order in which watchers are notified.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, From)]
pub enum ObjectId {
    Node(NodeId),
    Service(ServiceId),
    Task(TaskId),
    Image(String),
}

impl Change {
    pub fn object(&self) -> ObjectId {
        match self {
            Self::Service(view) => view.service.id.into(),
            Self::ServiceRemoved(service) => (*service).into(),
            Self::Task(view) => view.task.id.into(),
            Self::TaskRemoved { task, .. } => (*task).into(),
            Self::Node(view) => view.node.id.into(),
            Self::NodeRemoved(node) => (*node).into(),
            Self::Image(image) => image.name.clone().into(),
            Self::ImageRemoved(name) => name.clone().into(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventView {
    pub event: Event,
    /// The host name, or an empty string if the event has no node or the node was removed.
    pub node_hostname: String,
}
