//! Admission turns a command into actions, or rejects it without changing anything.
//!
//! `ServiceSpec::validate` has already run the checks that need no store. The checks against the applied state are
//! repeated when the entry is applied, because other entries may come first. The response is built only after that.

pub(crate) mod access_volume;
pub mod adoption;
mod any;
pub mod autoscale;
pub mod backup;
pub mod canary;
pub mod certificates;
mod claims;
pub mod cluster;
mod data_rule;
mod dependencies;
mod docker_api;
pub mod file;
pub mod hold;
mod host_access;
mod host_sharing;
pub mod image;
pub mod move_volume;
pub mod network;
pub mod node;
pub mod operator;
mod ports;
mod proxy_ports;
pub mod rebuild;
pub(crate) mod relocate;
pub(crate) mod remove_volume;
pub mod restore_run;
pub(crate) mod restore_volume;
pub mod rollback;
mod route_access;
mod route_auth;
mod routes;
mod scope;
pub mod service;
mod sidecars;
mod split_volumes;
pub mod stack;
pub(crate) mod task_access;
#[cfg(test)]
mod tests;
pub(crate) mod transient_mount;
pub mod volume;
pub(crate) mod volume_directory;

use swarm_model::{
    FileId, FileKind, HostPort, Id, NetworkId, NodeId, NodeState, OperatorId, Principal, ServiceId, Task,
    Timestamp,
};

use crate::observed::raft_membership::RaftStatus;
use crate::observed::volumes::ObservedVolumes;
use crate::queries::AnyResponse;
use crate::store::{Action, ApplyError, Store};
use crate::views::{ApiError, ResourceKind, StackChange};

pub use any::AnyCommand;
pub use claims::{Claims, PendingClaims};
pub use data_rule::rollback::StorageInUse;
pub use rollback::automatic_rollback;
pub use route_access::opened_routes_suffix;

pub(crate) const MAX_SERVICES: usize = 100_000;
/// The maximum number of desired tasks in a cluster. At 1 to 2 KiB each, they use up to 2 GiB of a manager's memory.
pub const MAX_TASKS: u64 = 1_000_000;
pub(crate) const MAX_IMAGES: usize = 10_000;
pub(crate) const MAX_VOLUMES: usize = 100_000;
/// The maximum size of an encoded service spec. The store keeps ten revisions of each service's spec.
pub(crate) const MAX_SPEC_BYTES: u64 = 1 << 20;
pub(crate) const MAX_NODE_LABELS: usize = 256;
pub(crate) const MAX_NODE_LABEL_BYTES: u64 = 64 << 10;

/// A request to change the replicated state. The leader admits it, and responds once it is committed and applied.
/// Fields such as `node` and `service` accept an ID, a unique ID prefix or a name.
pub trait Command: Into<AnyCommand> {
    /// The response: the state of the command's [`CommandSubject`] after the command has been applied.
    type Response: TryFrom<AnyResponse>;
    /// Whether the command is rejected when the disk is nearly full. Removals must still work then.
    const NEEDS_DISK_SPACE: bool = true;

    /// Validates the command and returns its actions. An error's text is shown to the operator.
    fn admit(self, admission: &mut Admission<'_>) -> Result<AdmissionDecision, ApiError>;
}

/// The state against which a command is validated.
pub struct Admission<'a> {
    pub store: &'a Store,
    /// The same as `store`, but without the earlier parts of a stack deployment.
    pub committed_store: &'a Store,
    pub now: Timestamp,
    pub caller: &'a Principal,
    /// Returns whether a node is ready, down or unknown, as the leader observes it.
    pub node_state: &'a dyn Fn(NodeId) -> NodeState,
    /// Whether a node's swarmd is too old to read the current state format.
    pub is_outdated: &'a dyn Fn(NodeId) -> bool,
    /// Returns the nodes on which a host program listens on a port, each with a description for the operator.
    pub programs_on_port: &'a dyn Fn(HostPort) -> Vec<(NodeId, String)>,
    pub has_started: &'a dyn Fn(&Task) -> bool,
    /// Returns the last report about a task that has not ended.
    pub task_status: &'a dyn Fn(&Task) -> Option<swarm_model::TaskStatus>,
    /// Returns warnings about tasks that would not fit, for a stack and a store that contains its deployment.
    pub try_placement: &'a dyn Fn(&str, &Store) -> Vec<String>,
    /// The nodes' reports on their volumes.
    pub volume_reports: &'a ObservedVolumes,
    pub raft_status: &'a RaftStatus,
    /// The ports, names and objects that writes have reserved while they wait to be applied.
    pub claims: &'a PendingClaims,
    /// Whether the command is a part of a stack deployment, which checks the routes of all its services together.
    pub is_stack_part: bool,
    pub random_id: &'a mut dyn FnMut() -> Id,
}

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "returned once and never stored")]
pub enum AdmissionDecision {
    Propose(AdmittedCommand),
    /// The command has already taken effect, so the response can be read from the store.
    AlreadyDone(CommandSubject),
}

#[derive(Debug)]
pub struct AdmittedCommand {
    pub actions: Vec<Action>,
    pub claims: Claims,
    pub subject: CommandSubject,
}

/// The object that a command affects. The response describes it once the entry is applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CommandSubject {
    Nothing,
    Cluster,
    Node(NodeId),
    Service(ServiceId),
    UpdatedService { service: ServiceId, warnings: Vec<String> },
    Image(String),
    Operator(OperatorId),
    File(FileKind, FileId),
    Volume(String),
    Network(NetworkId),
    Deployment { stack: String, changes: Vec<StackChange>, warnings: Vec<String>, reruns: Vec<String> },
}

impl AdmissionDecision {
    pub fn propose_one(action: Action, subject: CommandSubject) -> Self {
        Self::Propose(AdmittedCommand { actions: vec![action], claims: Claims::default(), subject })
    }
}

/// Converts an error from applying an already validated command, i.e. a concurrent change, to an API error.
pub fn conflict_error(error: ApplyError, subject: &CommandSubject) -> ApiError {
    let kind = match subject {
        CommandSubject::Node(_) => ResourceKind::Node,
        CommandSubject::Service(_) | CommandSubject::UpdatedService { .. } => ResourceKind::Service,
        CommandSubject::Image(_) => ResourceKind::Image,
        CommandSubject::Operator(_) => ResourceKind::Operator,
        CommandSubject::File(kind, _) => (*kind).into(),
        CommandSubject::Volume(_) => ResourceKind::Volume,
        CommandSubject::Network(_) => ResourceKind::Network,
        CommandSubject::Deployment { .. } => ResourceKind::Stack,
        CommandSubject::Cluster | CommandSubject::Nothing => ResourceKind::Cluster,
    };
    match error {
        ApplyError::VersionMismatch { base_version, current } => {
            ApiError::VersionMismatch { kind, base_version, current }
        }
        ApplyError::NameTaken(name) => {
            name_taken_error(&name, &format!("a {kind} that was created concurrently"))
        }
        ApplyError::InUse(what) => ApiError::FailedPrecondition(format!(
            "the {what} is in use by a service that was created or updated concurrently; nothing \
             was changed"
        )),
        ApplyError::PortTaken(port) => ApiError::AlreadyExists {
            object: format!("published port {port}"),
            holder: "a service that was created concurrently".to_owned(),
            advice: "publish another port",
        },
        ApplyError::NotFound(what) => ApiError::FailedPrecondition(format!(
            "the {what} was removed by a concurrent request; nothing was changed"
        )),
        ApplyError::LastManager => ApiError::FailedPrecondition(
            "cannot demote or remove the node: it is now the last manager, and a cluster needs at \
             least one"
                .to_owned(),
        ),
        ApplyError::TokenUsedOrExpired => operator::invalid_token_error(),
        full @ (ApplyError::NetworkFull(_) | ApplyError::NoSubnet) => {
            ApiError::FailedPrecondition(format!("{full}; create a network with an explicit --subnet"))
        }
        other @ (ApplyError::ClusterExists
        | ApplyError::NoCluster
        | ApplyError::IdTaken(_)
        | ApplyError::NodeIndexTaken(_)
        | ApplyError::HasTasks
        | ApplyError::RevisionChanged
        | ApplyError::AddressTaken(_)
        | ApplyError::BadAddress
        | ApplyError::NotPlaceable
        | ApplyError::InvalidRaftMember
        | ApplyError::OwnerChanged
        | ApplyError::WouldRegress) => ApiError::FailedPrecondition(format!(
            "conflict with a concurrent change: {other}; retry the command"
        )),
    }
}

fn name_taken_error(name: &str, holder: &str) -> ApiError {
    ApiError::AlreadyExists {
        object: format!("the name {name:?}"),
        holder: holder.to_owned(),
        advice: "choose another name, or remove the existing object first",
    }
}

fn concurrent_change_error(what: &str) -> ApiError {
    ApiError::Unavailable(format!(
        "{what} is being changed by another request; nothing was changed, retry the command"
    ))
}
