//! The table of who may call each operation and which manager runs it. Operations that are not listed are rejected.

use swarm_model::{Actor, NodeRole, OperatorRole};
use swarm_pki::Caller;

/// The callers that may use an operation. Root on the manager's local socket counts as an admin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Audience {
    /// Root on the manager's own node.
    Root,
    /// Operators of any role, who may inspect, watch and read logs.
    Readers,
    /// Operators who may change services, tasks, images and volumes. Options that give root access to a node still
    /// require an admin (`manager/core/src/admission/host_access.rs`).
    Deployers,
    /// Operators who may change everything.
    Admins,
    Managers,
    /// All nodes of the cluster, including managers.
    Nodes,
    /// Anyone who can reach the port, because a joining node has no certificate yet.
    Everyone,
}

/// Which manager runs an operation, and whether a forwarded call is retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Routing {
    /// Runs on the manager that received the call. Agents find the leader themselves, and every manager has image
    /// content, the audit trail and a clock.
    Local,
    /// Runs on the leader, and is retried until it gets a response.
    Read,
    /// Runs on the leader, and is retried only if it cannot have taken effect.
    Write,
    /// Runs on the leader, and is never retried because the upload is not buffered.
    Upload,
}

use Audience::{Admins, Deployers, Everyone, Managers, Nodes, Readers, Root};
use Routing::{Local, Read, Upload, Write};

/// Every operation, sorted by name for binary search.
pub const PERMISSIONS: &[(&str, Audience, Routing)] = &[
    ("CertificateAuthority/GetClock", Everyone, Local),
    ("CertificateAuthority/GetRoot", Everyone, Read),
    ("CertificateAuthority/IssueNodeCertificate", Everyone, Write),
    ("CertificateAuthority/IssueOperatorCertificate", Everyone, Write),
    ("CertificateAuthority/RenewNodeCertificate", Nodes, Write),
    ("CertificateAuthority/RenewOperatorCertificate", Readers, Write),
    ("Clusters/Backup", Admins, Write),
    ("Clusters/Get", Readers, Read),
    ("Clusters/GetAlertWebhook", Readers, Read),
    ("Clusters/GetBackups", Admins, Read),
    ("Clusters/GetJoinToken", Admins, Read),
    ("Clusters/GetProxy", Readers, Read),
    ("Clusters/GetUnlockKey", Admins, Read),
    ("Clusters/RenewTunnelKeys", Admins, Write),
    ("Clusters/RotateJoinToken", Admins, Write),
    ("Clusters/RotateRoot", Admins, Write),
    ("Clusters/RotateUnlockKey", Admins, Write),
    ("Clusters/SetAlertWebhook", Admins, Write),
    ("Clusters/SetAutolock", Admins, Write),
    ("Clusters/SetBackups", Admins, Write),
    ("Clusters/SetBindPaths", Admins, Write),
    ("Clusters/SetCertificateLife", Admins, Write),
    ("Clusters/SetDockerSettings", Admins, Write),
    ("Clusters/SetEncryption", Admins, Write),
    ("Clusters/SetHealthPort", Admins, Write),
    ("Clusters/SetNodeLoss", Admins, Write),
    ("Clusters/SetPrivileges", Admins, Write),
    ("Clusters/SetProxy", Admins, Write),
    ("Clusters/StoreBackup", Admins, Write),
    ("Clusters/TestAlertWebhook", Admins, Write),
    ("DockerSocket/Relay", Nodes, Upload),
    ("Events/Subscribe", Readers, Local),
    ("Files/Create", Deployers, Write),
    ("Files/Get", Readers, Read),
    ("Files/List", Readers, Read),
    ("Files/Remove", Deployers, Write),
    ("Files/Update", Deployers, Write),
    ("Images/AddLayer", Deployers, Upload),
    ("Images/CollectGarbage", Managers, Local),
    ("Images/GetBlob", Nodes, Local),
    ("Images/GetDefaults", Readers, Read),
    ("Images/Inspect", Readers, Local),
    ("Images/List", Readers, Read),
    ("Images/ListFrames", Nodes, Local),
    ("Images/Load", Deployers, Upload),
    ("Images/Prune", Deployers, Write),
    ("Images/Pull", Deployers, Write),
    ("Images/Push", Deployers, Local),
    ("Images/Remove", Deployers, Write),
    ("Images/Resolve", Deployers, Read),
    ("Images/Save", Deployers, Local),
    ("Images/Share", Nodes, Read),
    ("Images/Tag", Deployers, Write),
    ("Local/Examine", Root, Local),
    ("Local/Init", Root, Local),
    ("Local/Join", Root, Local),
    ("Local/Leave", Root, Local),
    ("Local/Reconnect", Root, Local),
    ("Local/Recover", Root, Local),
    ("Local/Renew", Root, Local),
    ("Local/Restore", Root, Local),
    ("Local/Status", Root, Local),
    ("Local/Unlock", Root, Local),
    ("Logs/Publish", Nodes, Local),
    ("Logs/Subscribe", Readers, Write),
    ("Networks/Create", Deployers, Write),
    ("Networks/Get", Readers, Read),
    ("Networks/List", Readers, Read),
    ("Networks/Remove", Deployers, Write),
    ("Nodes/Get", Readers, Read),
    ("Nodes/List", Readers, Read),
    ("Nodes/ListLeavingData", Readers, Read),
    ("Nodes/Remove", Admins, Write),
    ("Nodes/Update", Admins, Write),
    ("Operators/Invite", Admins, Write),
    ("Operators/List", Admins, Read),
    ("Operators/Remove", Admins, Write),
    ("Overview/Explain", Readers, Read),
    ("Overview/Get", Readers, Read),
    ("Overview/Watch", Readers, Read),
    ("Raft/Send", Managers, Local),
    ("Registries/GetAccess", Nodes, Local),
    ("Registries/List", Readers, Read),
    ("Registries/Update", Deployers, Write),
    ("Routes/List", Readers, Read),
    ("Routes/Renew", Deployers, Write),
    ("Routes/SetAcme", Admins, Write),
    ("Services/Create", Deployers, Write),
    ("Services/Get", Readers, Read),
    ("Services/List", Readers, Read),
    ("Services/ListRevisions", Readers, Read),
    ("Services/Promote", Deployers, Write),
    ("Services/Relocate", Deployers, Write),
    ("Services/Remove", Deployers, Write),
    ("Services/Rollback", Deployers, Write),
    ("Services/Update", Deployers, Write),
    ("Sessions/CheckMachine", Nodes, Local),
    ("Sessions/Open", Nodes, Local),
    ("Sessions/RenewLeases", Nodes, Local),
    ("Stacks/Deploy", Deployers, Write),
    ("Stacks/Get", Readers, Read),
    ("Stacks/List", Readers, Read),
    ("Stacks/Remove", Deployers, Write),
    ("Stacks/Rollback", Deployers, Write),
    ("TaskStreams/Answer", Nodes, Local),
    ("TaskStreams/Attach", Deployers, Local),
    ("TaskStreams/Build", Deployers, Upload),
    ("TaskStreams/Call", Readers, Write),
    ("TaskStreams/Copy", Deployers, Local),
    ("TaskStreams/Exec", Deployers, Local),
    ("TaskStreams/FetchLayers", Deployers, Upload),
    ("TaskStreams/FindBaseImage", Nodes, Local),
    ("TaskStreams/FindMissingLayers", Nodes, Local),
    ("TaskStreams/LoadFinishedLayers", Nodes, Local),
    ("TaskStreams/Stats", Readers, Local),
    ("TaskStreams/Top", Readers, Local),
    ("Tasks/Get", Readers, Read),
    ("Tasks/List", Readers, Read),
    ("Usage/Report", Nodes, Local),
    ("Usage/ReportNode", Nodes, Local),
    ("Volumes/Create", Deployers, Write),
    ("Volumes/FinishRestore", Deployers, Write),
    ("Volumes/Get", Readers, Read),
    ("Volumes/List", Readers, Read),
    ("Volumes/ListUnregistered", Readers, Read),
    ("Volumes/Move", Deployers, Write),
    ("Volumes/PlanRestore", Deployers, Read),
    ("Volumes/RecordBackup", Deployers, Write),
    ("Volumes/Remove", Deployers, Write),
    ("Volumes/RemoveCopy", Deployers, Write),
    ("Volumes/SetBackups", Deployers, Write),
    ("Volumes/SetDirectory", Admins, Write),
    ("Volumes/Update", Deployers, Write),
    ("Watch/Watch", Readers, Read),
];

impl Audience {
    pub fn includes(self, caller: Caller) -> bool {
        match (self.min_role(), caller) {
            (_, Caller::Root) => self != Managers && self != Nodes,
            (Some(least), Caller::Operator(operator)) => operator.role >= least,
            (None, Caller::Operator(_) | Caller::Anonymous) => self == Everyone,
            (None, Caller::Node(node)) => match self {
                Everyone | Nodes => true,
                Managers => node.role == NodeRole::Manager,
                Root | Readers | Deployers | Admins => false,
            },
            (Some(_), Caller::Node(_) | Caller::Anonymous) => false,
        }
    }

    /// Returns the lowest operator role in this audience, or `None` if the audience is not defined by a role.
    fn min_role(self) -> Option<OperatorRole> {
        match self {
            Readers => Some(OperatorRole::ReadOnly),
            Deployers => Some(OperatorRole::Deployer),
            Admins => Some(OperatorRole::Admin),
            Root | Managers | Nodes | Everyone => None,
        }
    }

    fn describe_requirement(self) -> &'static str {
        match self {
            Root => "requires root on the node's local socket",
            Readers => "requires operator credentials",
            Deployers => "requires the deployer or admin role",
            Admins => "requires the admin role",
            Managers => "requires a manager certificate",
            Nodes => "requires a node certificate",
            Everyone => "requires a connection over TLS or the local socket",
        }
    }
}

fn find_operation(operation: &str) -> Option<&'static (&'static str, Audience, Routing)> {
    PERMISSIONS.binary_search_by_key(&operation, |(known, ..)| known).ok().map(|at| &PERMISSIONS[at])
}

/// Returns where an operation runs. Unknown operations have already been rejected by [`check_permission`].
pub fn operation_routing(operation: &str) -> Routing {
    find_operation(operation).map_or(Local, |(.., routing)| *routing)
}

/// Fails if `caller` may not use the operation. The message names the caller and the required credentials.
pub fn check_permission(
    operation: &str,
    caller: Option<Caller>,
    actor: Option<&Actor>,
) -> Result<(), String> {
    let audience = match (find_operation(operation), caller) {
        (Some((_, audience, _)), Some(caller)) if audience.includes(caller) => return Ok(()),
        (Some((_, audience, _)), _) => audience.describe_requirement(),
        (None, _) => "is not a known operation",
    };
    let who = actor.map_or_else(String::new, |actor| format!("you are {actor}; "));
    Err(format!("{who}{} {audience}", operation.replacen('/', ".", 1)))
}
