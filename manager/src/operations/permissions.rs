//! The table of who may call each operation and which manager runs it. Operations that are not listed are rejected.

use swarm_model::{Actor, NodeRole, OperatorRole, Scope};
use swarm_pki::Caller;

/// The callers that may use an operation. Root on the manager's local socket counts as an admin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Audience {
    /// Root on the manager's own node.
    Root,
    /// Operators of any role, who may inspect, watch and read logs.
    Readers,
    /// Operators who may change services, tasks, images and volumes. Options that give root access to a node still
    /// require an admin (`manager/core/api/src/admission/host_access.rs`).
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

/// What an operation allows a caller whose role is limited to a [`Scope`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scoping {
    /// The call is rejected.
    Denied,
    /// The operation concerns no stack.
    Open,
    /// The operation's handler limits the call to the caller's scope.
    Limited,
}

/// A row of the table, which starts with the operation's name.
pub type Permission = (&'static str, Audience, Routing, Scoping);

use Audience::{Admins, Deployers, Everyone, Managers, Nodes, Readers, Root};
use Routing::{Local, Read, Upload, Write};
use Scoping::{Denied, Limited, Open};

/// Every operation, sorted by name for binary search.
pub const PERMISSIONS: &[Permission] = &[
    ("Adoptions/Forget", Admins, Write, Denied),
    ("Adoptions/ImportImage", Admins, Write, Denied),
    ("Adoptions/Inspect", Admins, Read, Denied),
    ("Adoptions/List", Admins, Read, Denied),
    ("Adoptions/Renew", Admins, Read, Denied),
    ("Adoptions/Replace", Admins, Write, Denied),
    ("Adoptions/Start", Admins, Write, Denied),
    ("Adoptions/Undo", Admins, Write, Denied),
    ("CertificateAuthority/ExchangeToken", Everyone, Read, Open),
    ("CertificateAuthority/GetClock", Everyone, Local, Open),
    ("CertificateAuthority/GetRoot", Everyone, Read, Open),
    ("CertificateAuthority/IssueNodeCertificate", Everyone, Write, Open),
    ("CertificateAuthority/IssueOperatorCertificate", Everyone, Write, Open),
    ("CertificateAuthority/RenewNodeCertificate", Nodes, Write, Denied),
    ("CertificateAuthority/RenewOperatorCertificate", Readers, Write, Open),
    ("Clusters/Backup", Admins, Write, Denied),
    ("Clusters/ContinueRebuild", Admins, Write, Denied),
    ("Clusters/Get", Readers, Read, Limited),
    ("Clusters/GetAlertWebhook", Readers, Read, Denied),
    ("Clusters/GetBackups", Admins, Read, Denied),
    ("Clusters/GetJoinToken", Admins, Read, Denied),
    ("Clusters/GetProxy", Readers, Read, Limited),
    ("Clusters/GetUnlockKey", Admins, Read, Denied),
    ("Clusters/RenewTunnelKeys", Admins, Write, Denied),
    ("Clusters/RotateJoinToken", Admins, Write, Denied),
    ("Clusters/RotateRoot", Admins, Write, Denied),
    ("Clusters/RotateUnlockKey", Admins, Write, Denied),
    ("Clusters/SetAlertWebhook", Admins, Write, Denied),
    ("Clusters/SetAutolock", Admins, Write, Denied),
    ("Clusters/SetBackups", Admins, Write, Denied),
    ("Clusters/SetBindPaths", Admins, Write, Denied),
    ("Clusters/SetCertificateLife", Admins, Write, Denied),
    ("Clusters/SetDockerSettings", Admins, Write, Denied),
    ("Clusters/SetEncryption", Admins, Write, Denied),
    ("Clusters/SetHealthPort", Admins, Write, Denied),
    ("Clusters/SetImageRetention", Admins, Write, Denied),
    ("Clusters/SetNodeLoss", Admins, Write, Denied),
    ("Clusters/SetPrivileges", Admins, Write, Denied),
    ("Clusters/SetProxy", Admins, Write, Denied),
    ("Clusters/SetTrashRetention", Admins, Write, Denied),
    ("Clusters/StoreBackup", Admins, Write, Denied),
    ("Clusters/TestAlertWebhook", Admins, Write, Denied),
    ("DockerSocket/Relay", Nodes, Upload, Denied),
    ("Events/Subscribe", Readers, Local, Limited),
    ("Files/Create", Deployers, Write, Limited),
    ("Files/Get", Readers, Read, Limited),
    ("Files/List", Readers, Read, Limited),
    ("Files/Remove", Deployers, Write, Limited),
    ("Files/Update", Deployers, Write, Limited),
    ("Images/AddLayer", Deployers, Upload, Limited),
    ("Images/CollectGarbage", Managers, Local, Denied),
    ("Images/Combine", Deployers, Write, Limited),
    ("Images/GetBlob", Nodes, Local, Denied),
    ("Images/GetDefaults", Readers, Read, Limited),
    ("Images/Inspect", Readers, Local, Limited),
    ("Images/List", Readers, Read, Limited),
    ("Images/ListFrames", Nodes, Local, Denied),
    ("Images/Load", Deployers, Upload, Limited),
    ("Images/PlanBuild", Deployers, Read, Limited),
    ("Images/Prune", Deployers, Write, Limited),
    ("Images/Pull", Deployers, Write, Limited),
    ("Images/Push", Deployers, Local, Limited),
    ("Images/Remove", Deployers, Write, Limited),
    ("Images/Resolve", Deployers, Read, Limited),
    ("Images/Save", Deployers, Local, Limited),
    ("Images/Share", Nodes, Read, Denied),
    ("Images/Tag", Deployers, Write, Limited),
    ("Local/Examine", Root, Local, Denied),
    ("Local/Init", Root, Local, Denied),
    ("Local/Join", Root, Local, Denied),
    ("Local/Leave", Root, Local, Denied),
    ("Local/Reconnect", Root, Local, Denied),
    ("Local/Recover", Root, Local, Denied),
    ("Local/Renew", Root, Local, Denied),
    ("Local/Restore", Root, Local, Denied),
    ("Local/RestoreLayer", Root, Local, Denied),
    ("Local/Status", Root, Local, Denied),
    ("Local/Unlock", Root, Local, Denied),
    ("Logs/Publish", Nodes, Local, Denied),
    ("Logs/Subscribe", Readers, Write, Limited),
    ("Networks/Create", Deployers, Write, Limited),
    ("Networks/Get", Readers, Read, Limited),
    ("Networks/List", Readers, Read, Limited),
    ("Networks/Remove", Deployers, Write, Limited),
    ("Nodes/Get", Readers, Read, Limited),
    ("Nodes/List", Readers, Read, Limited),
    ("Nodes/ListLeavingData", Readers, Read, Limited),
    ("Nodes/Remove", Admins, Write, Denied),
    ("Nodes/Update", Admins, Write, Denied),
    ("Operators/CreateToken", Admins, Write, Denied),
    ("Operators/Invite", Admins, Write, Denied),
    ("Operators/List", Admins, Read, Denied),
    ("Operators/Remove", Admins, Write, Denied),
    ("Operators/SetScope", Admins, Write, Denied),
    ("Overview/Explain", Readers, Read, Limited),
    ("Overview/Get", Readers, Read, Limited),
    ("Overview/GetCapacity", Readers, Read, Limited),
    ("Overview/Watch", Readers, Read, Limited),
    ("Raft/Send", Managers, Local, Denied),
    ("Registries/GetAccess", Nodes, Local, Denied),
    ("Registries/List", Readers, Read, Limited),
    ("Registries/Update", Deployers, Write, Denied),
    ("Routes/List", Readers, Read, Limited),
    ("Routes/Renew", Deployers, Write, Limited),
    ("Routes/SetAcme", Admins, Write, Denied),
    ("Services/Create", Deployers, Write, Limited),
    ("Services/Get", Readers, Read, Limited),
    ("Services/List", Readers, Read, Limited),
    ("Services/ListRevisions", Readers, Read, Limited),
    ("Services/Promote", Deployers, Write, Limited),
    ("Services/Relocate", Deployers, Write, Limited),
    ("Services/Remove", Deployers, Write, Limited),
    ("Services/Rollback", Deployers, Write, Limited),
    ("Services/Update", Deployers, Write, Limited),
    ("Services/Wake", Deployers, Write, Limited),
    ("Sessions/CheckMachine", Nodes, Local, Denied),
    ("Sessions/Open", Nodes, Local, Denied),
    ("Sessions/RenewLeases", Nodes, Local, Denied),
    ("Stacks/Deploy", Deployers, Write, Limited),
    ("Stacks/Get", Readers, Read, Limited),
    ("Stacks/List", Readers, Read, Limited),
    ("Stacks/Remove", Deployers, Write, Limited),
    ("Stacks/Rollback", Deployers, Write, Limited),
    ("Stacks/Verify", Deployers, Write, Limited),
    ("TaskStreams/Answer", Nodes, Local, Denied),
    ("TaskStreams/Attach", Deployers, Local, Limited),
    ("TaskStreams/Build", Deployers, Upload, Limited),
    ("TaskStreams/Call", Readers, Write, Limited),
    ("TaskStreams/Copy", Deployers, Local, Limited),
    ("TaskStreams/Exec", Deployers, Local, Limited),
    ("TaskStreams/FetchLayers", Deployers, Upload, Limited),
    ("TaskStreams/FindBaseImage", Nodes, Local, Denied),
    ("TaskStreams/FindMissingLayers", Nodes, Local, Denied),
    ("TaskStreams/LoadFinishedLayers", Nodes, Local, Denied),
    ("TaskStreams/Stats", Readers, Local, Limited),
    ("TaskStreams/Top", Readers, Local, Limited),
    ("Tasks/Get", Readers, Read, Limited),
    ("Tasks/List", Readers, Read, Limited),
    ("Usage/Report", Nodes, Local, Denied),
    ("Usage/ReportNode", Nodes, Local, Denied),
    ("Volumes/AcceptMixedData", Deployers, Write, Limited),
    ("Volumes/Create", Deployers, Write, Limited),
    ("Volumes/EndRestore", Deployers, Write, Limited),
    ("Volumes/Get", Readers, Read, Limited),
    ("Volumes/GetRestore", Deployers, Read, Limited),
    ("Volumes/Hold", Deployers, Write, Limited),
    ("Volumes/List", Readers, Read, Limited),
    ("Volumes/ListUnregistered", Readers, Read, Limited),
    ("Volumes/Move", Deployers, Write, Limited),
    ("Volumes/PlanRestore", Deployers, Read, Limited),
    ("Volumes/RecordBackup", Deployers, Write, Limited),
    ("Volumes/Remove", Deployers, Write, Limited),
    ("Volumes/RemoveCopy", Deployers, Write, Limited),
    ("Volumes/ReportToHold", Nodes, Read, Denied),
    ("Volumes/ResumeRestore", Deployers, Write, Limited),
    ("Volumes/SetBackups", Deployers, Write, Limited),
    ("Volumes/SetDirectory", Admins, Write, Denied),
    ("Volumes/SetFallbackFiles", Admins, Write, Denied),
    ("Volumes/StartRestore", Deployers, Write, Limited),
    ("Volumes/Update", Deployers, Write, Limited),
    ("Volumes/UpdateHold", Deployers, Read, Limited),
    ("Volumes/UpdateTransientMount", Deployers, Write, Denied),
    ("Watch/Watch", Readers, Read, Limited),
];

impl Audience {
    pub fn includes(self, caller: Caller) -> bool {
        match (self.min_role(), caller) {
            (_, Caller::Root) => self != Managers && self != Nodes,
            (Some(least), Caller::Operator(operator)) => operator.role >= least,
            (None, Caller::Operator(_) | Caller::Anonymous(_)) => self == Everyone,
            (None, Caller::Node(node)) => match self {
                Everyone | Nodes => true,
                Managers => node.role == NodeRole::Manager,
                Root | Readers | Deployers | Admins => false,
            },
            (Some(_), Caller::Node(_) | Caller::Anonymous(_)) => false,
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

fn find_operation(operation: &str) -> Option<&'static Permission> {
    PERMISSIONS.binary_search_by_key(&operation, |(known, ..)| known).ok().map(|at| &PERMISSIONS[at])
}

/// Returns where an operation runs. Unknown operations have already been rejected by [`check_permission`].
pub fn operation_routing(operation: &str) -> Routing {
    find_operation(operation).map_or(Local, |(.., routing, _)| *routing)
}

/// Fails if `caller` may not use the operation. The message names the caller and the required credentials.
pub fn check_permission(
    operation: &str,
    caller: Option<Caller>,
    actor: Option<&Actor>,
) -> Result<(), String> {
    let audience = match (find_operation(operation), caller) {
        (Some((_, audience, ..)), Some(caller)) if audience.includes(caller) => return Ok(()),
        (Some((_, audience, ..)), _) => audience.describe_requirement(),
        (None, _) => "is not a known operation",
    };
    let who = actor.map_or_else(String::new, |actor| format!("you are {actor}; "));
    Err(format!("{who}{} {audience}", operation.replacen('/', ".", 1)))
}

/// The operations that grant access which would outlive the revocation of the caller's token.
pub const CLOSED_TO_TOKENS: [&str; 4] = [
    "CertificateAuthority/RenewOperatorCertificate",
    "Operators/CreateToken",
    "Operators/Invite",
    "Operators/SetScope",
];

/// Fails if the operation is closed to scoped callers.
pub fn check_scoping(operation: &str, scope: &Scope) -> Result<(), String> {
    match find_operation(operation) {
        Some((.., Open | Limited)) => Ok(()),
        Some((.., Denied)) | None => Err(format!(
            "your access is limited to {scope}; {} requires access to the whole cluster",
            operation.replacen('/', ".", 1)
        )),
    }
}
