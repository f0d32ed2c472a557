//! The content of a log entry: a list of self-contained actions.
//!
//! The encoding is a format byte followed by MessagePack with named fields. Fields can be added with
//! `#[serde(default)]` without a new format, and an unknown format is detected instead of misread.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use swarm_model::{
    AcmeSettings, Actor, AlertFormat, AnnouncedProblem, BackupSchedule, Cluster, ClusterEncryption,
    DesiredState, DowntimeCause, EngineDescription, FileContent, FileId, FileObject, HostCertificate, Image,
    Network, NetworkId, Node, NodeId, NodeLossTimeouts, NodeRole, NodeSpec, OperatorAccount, OperatorId,
    OperatorRegistration, Outcome, PortSpec, PrivilegeProfile, RootRotation, STATE_FORMAT, Secret, Service,
    ServiceId, ServiceSpec, StackRevision, StackStatus, TaskId, Timestamp, TunnelKey, UpdateStatus, Volume,
};

/// The first byte of every payload.
const PAYLOAD_FORMAT: u8 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeAccessKind {
    Export,
    Import,
    BackUp,
    Restore,
}

/// One change to the store. Times and versions come from the log entry that contains the action.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Action {
    /// Creates the cluster. Has no effect if a cluster exists.
    CreateCluster(Box<Cluster>),
    SetJoinSecret {
        role: NodeRole,
        secret: String,
    },
    SetCertificateLife {
        life: Duration,
    },
    SetNodeLoss {
        loss: NodeLossTimeouts,
    },
    SetBindPaths {
        paths: Vec<String>,
    },
    SetHealthPort {
        port: u16,
    },
    SetDockerSettings {
        settings: swarm_model::DockerSettings,
    },
    SetProxy {
        settings: swarm_model::ProxySettings,
    },
    SetClusterBackups {
        schedule: Option<Box<BackupSchedule>>,
    },
    RecordClusterBackup {
        failure: Option<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        missing_images: Option<String>,
    },
    SetPrivileges {
        profile: PrivilegeProfile,
    },
    SetAlertWebhook {
        url: Option<Secret>,
        #[serde(default, skip_serializing_if = "AlertFormat::is_default")]
        format: AlertFormat,
    },
    /// Records an attempt to deliver alerts. Has no effect if the webhook's URL or format has changed.
    #[serde(rename = "NoteAlertDelivery")]
    RecordAlertDelivery {
        url: Secret,
        #[serde(default, skip_serializing_if = "AlertFormat::is_default")]
        format: AlertFormat,
        firing: BTreeMap<String, AnnouncedProblem>,
        resolved: Vec<String>,
        failure: Option<String>,
    },
    /// Sets the ACME settings. The stored account is dropped unless [`AcmeSettings::keeps_account`] allows it.
    SetAcme {
        settings: AcmeSettings,
    },
    /// Stores the ACME account. Has no effect if the current settings need another account.
    #[serde(rename = "NoteAcmeAccount")]
    RecordAcmeAccount {
        settings: AcmeSettings,
        account: Option<Secret>,
    },
    /// Creates the local CA, unless the cluster already has one.
    CreateLocalCa {
        certificate: String,
        key: Secret,
    },
    PutCertificate(Box<HostCertificate>),
    RequestCertificate {
        host: String,
    },
    RemoveCertificate {
        host: String,
    },
    /// Starts a root CA rotation for the cluster at version `base`. Replaces any rotation in progress.
    #[serde(rename = "BeginRootRotation")]
    StartRootRotation {
        base: u64,
        rotation: Box<RootRotation>,
    },
    /// Finishes a root CA rotation, unless another rotation has started since.
    FinishRootRotation {
        root_digest: String,
    },
    /// Makes every node replace its current keys for encrypted tunnels.
    RenewTunnelKeys,
    SetEncryption {
        encryption: ClusterEncryption,
    },
    /// Sets the key that locks the managers' disk encryption keys. `None` turns autolock off.
    SetAutolock {
        unlock_key: Option<Secret>,
    },
    /// Raises the state format once every manager supports it. Later entries may use the new format's features.
    RaiseFormat {
        to: u32,
    },
    CreateNode(Box<Node>),
    UpdateNode {
        node: NodeId,
        base: u64,
        spec: NodeSpec,
    },
    DescribeNode {
        node: NodeId,
        engine: EngineDescription,
    },
    /// Sets the tunnel keys that the node accepts, oldest first.
    SetTunnelKeys {
        node: NodeId,
        keys: Vec<TunnelKey>,
    },
    /// Records that a promoted node has its manager certificate and should become a Raft member.
    #[serde(rename = "SeatManager")]
    RegisterManager {
        node: NodeId,
        address: String,
        raft_id: u64,
    },
    SetManagerAddress {
        node: NodeId,
        address: String,
    },
    /// Records that a demoted node is no longer a Raft member.
    #[serde(rename = "UnseatManager")]
    UnregisterManager {
        node: NodeId,
        raft_id: u64,
    },
    RemoveNode {
        node: NodeId,
    },
    /// Records that a node is shutting down or lost. A `cause` of `None` records that it is back. For `running`, see
    /// [`swarm_model::Downtime`].
    #[serde(rename = "NoteAbsence")]
    RecordDowntime {
        node: NodeId,
        cause: Option<DowntimeCause>,
        running: BTreeSet<TaskId>,
    },
    SetOutdatedSince {
        node: NodeId,
        since: Option<Timestamp>,
    },
    RecordDeadDisk {
        node: NodeId,
        is_dead: bool,
    },
    CreateService(Box<Service>),
    /// Replaces a service's spec. The revision number rises only if the task spec or the ports changed.
    UpdateService(Box<ServiceUpdate>),
    /// Sets the replica count for the autoscaler, if the service is still at version `base`. Adds no revision.
    ScaleService {
        service: ServiceId,
        base: u64,
        replicas: u32,
        reason: String,
    },
    /// Records an update's progress, if the service is still at `revision`.
    SetUpdateStatus {
        service: ServiceId,
        revision: u64,
        update: UpdateStatus,
    },
    /// Puts a service to sleep or wakes it. Changes no version, and has no effect on a stopped or removed service.
    SetAsleep {
        service: ServiceId,
        is_asleep: bool,
    },
    /// Frees the service's name and ports. Its tasks are then stopped and forgotten.
    RemoveService {
        service: ServiceId,
    },
    /// Deletes the record of a removed service once its last task is gone.
    ForgetService {
        service: ServiceId,
    },
    /// Abandons the slot's data on node `from`, so that its task can run elsewhere.
    #[serde(rename = "GiveUpData")]
    AbandonData {
        service: ServiceId,
        slot: u32,
        from: NodeId,
    },
    CreateTask(NewTask),
    PlaceTask {
        task: TaskId,
        node: NodeId,
        address: Ipv4Addr,
    },
    SetDesired {
        task: TaskId,
        desired: DesiredState,
    },
    /// Revokes or restores the lease of a task that uses shared storage.
    SetUnleased {
        task: TaskId,
        unleased: bool,
    },
    FinishTask {
        task: TaskId,
        outcome: Outcome,
    },
    ForgetTask {
        task: TaskId,
    },
    /// Records an operator's access to a task in the audit trail. Changes no state.
    #[serde(rename = "NoteVisit")]
    RecordTaskAccess {
        task: TaskId,
        /// The kind of access, e.g. `exec`.
        verb: String,
        command: String,
    },
    /// Creates an operator account. Replaces an expired account with the same name.
    InviteOperator(Box<OperatorAccount>),
    /// Records that an operator used the invitation token.
    #[serde(rename = "EnrolOperator")]
    RegisterOperator {
        operator: OperatorId,
        #[serde(rename = "enrolment")]
        registration: Box<OperatorRegistration>,
    },
    RenewOperator {
        operator: OperatorId,
        valid_until: Timestamp,
    },
    SetOperatorScope {
        operator: OperatorId,
        scope: Box<swarm_model::Scope>,
    },
    /// Sets a reusable token's last use to the entry's time.
    RecordTokenUse {
        operator: OperatorId,
        /// The CI job that logs in for the first time, for the audit log.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        job: Option<Box<swarm_model::CiJob>>,
    },
    RemoveOperator {
        operator: OperatorId,
        by: String,
    },
    PutImage(Image),
    /// Records a failed build in the audit trail. Changes no state.
    #[serde(rename = "NoteFailedBuild")]
    RecordFailedBuild {
        /// The names that the image would have had.
        names: String,
        reason: String,
    },
    RemoveImage {
        name: String,
    },
    CreateFile {
        file: Box<FileObject>,
        content: NewContent,
    },
    /// Updates a secret or config, if it is still at version `base`.
    UpdateFile {
        file: FileId,
        base: u64,
        labels: BTreeMap<String, String>,
        content: Option<NewContent>,
    },
    RemoveFile {
        file: FileId,
    },
    CreateVolume(Box<Volume>),
    /// Records that an operator reads or replaces a volume's data on a node.
    #[serde(rename = "VisitVolume")]
    AccessVolume {
        volume: String,
        node: NodeId,
        #[serde(rename = "visit")]
        access: VolumeAccessKind,
    },
    /// Records in the audit trail that an access to a volume's data failed. Changes no state.
    RecordFailedVolumeAccess {
        volume: String,
        access: VolumeAccessKind,
        reason: String,
    },
    SetBackups {
        volume: String,
        schedule: Option<Box<BackupSchedule>>,
    },
    #[serde(rename = "NoteBackup")]
    RecordBackup {
        volume: String,
        failure: Option<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        inconsistency: Option<String>,
    },
    /// Removes a volume, whose data is then deleted on every node that has a copy.
    RemoveVolume {
        name: String,
        /// `None` deletes the data at once.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        trash: Option<swarm_model::TrashTerms>,
    },
    /// Removes the data of a single-node volume as [`Self::RemoveVolume`] does, but keeps the volume and its settings.
    RenewVolume {
        name: String,
        trash: Option<swarm_model::TrashTerms>,
    },
    /// Starts a service whose tasks have all exited, like a stop and a start.
    StartExited {
        service: ServiceId,
    },
    /// Records that a node deleted its copy of a volume. `epoch` is the volume's ownership version at that time.
    ForgetCopy {
        volume: String,
        node: NodeId,
        epoch: u64,
    },
    /// Records that a node has a copy of a volume, which the cluster state did not list.
    #[serde(rename = "NoteCopy")]
    RecordCopy {
        volume: String,
        node: NodeId,
    },
    /// Makes `node` the owner of volumes whose owner is lost, using the copies that `node` has.
    #[serde(rename = "TakeUpVolumes")]
    AdoptVolumes {
        volumes: Vec<String>,
        node: NodeId,
    },
    /// Orders a node to delete its old copy of a volume that another node owns.
    DiscardCopy {
        volume: String,
        node: NodeId,
        /// `None` deletes the data at once.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        trash: Option<swarm_model::TrashTerms>,
    },
    /// Records that the per-slot volumes of the lost node `from` were restored on `to`.
    RestoreSlot {
        service: ServiceId,
        slot: u32,
        from: NodeId,
        to: NodeId,
    },
    /// Starts to move volumes that belong together. If they are already moving to `to`, only changes the limits.
    #[serde(rename = "BeginMove")]
    StartMove {
        volumes: Vec<String>,
        to: NodeId,
        max_pause: Duration,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        max_rate_bytes: Option<u64>,
    },
    /// Starts the final stage of volume move `id`: its volumes may not be mounted, and their tasks must stop.
    StopForMove {
        id: u64,
    },
    /// Finishes volume move `id`: the destination node, which now has all data, becomes the owner.
    FinishMove {
        id: u64,
    },
    /// Aborts volume move `id`. The source node keeps the volumes, and their ownership version increases.
    #[serde(rename = "GiveUpMove")]
    AbortMove {
        id: u64,
        reason: String,
    },
    /// Makes a host path the volume's data, and its node the owner.
    #[serde(rename = "SetVolumeDirectory")]
    SetVolumeHostPath {
        volume: String,
        directory: swarm_model::VolumeHostPath,
    },
    /// Replaces the labels of a transient mount. With a `hold`, the node's stored copy replaces the host path.
    UpdateTransientMount {
        volume: String,
        labels: std::collections::BTreeMap<String, String>,
        hold: Option<String>,
    },
    /// Stores a copy of the volume's host path, or removes the copy if `files` is empty.
    SetFallbackFiles {
        volume: String,
        files: std::collections::BTreeMap<String, swarm_model::FallbackFile>,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_pinned: bool,
    },
    SetWarmCopies {
        /// The group that the volume joins. Without copies, it leaves its group.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        group: Option<swarm_model::WarmGroup>,
        volume: String,
        copies: u32,
    },
    AddCopy {
        volume: String,
        node: NodeId,
    },
    DropCopy {
        volume: String,
        node: NodeId,
    },
    ForgetWarmCopy {
        volume: String,
        node: NodeId,
        id: u64,
    },
    /// Starts a failover to the warm copy on `to`, which holds the data as of `copied_at`. The owner was lost at
    /// `lost_at`.
    #[serde(rename = "TakeOverVolume")]
    FailOverVolume {
        /// For the audit event.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        lost: Option<swarm_model::LostWrites>,
        volume: String,
        to: NodeId,
        lost_at: Timestamp,
        copied_at: Timestamp,
    },
    /// Creates a network. Its numeric ID and any automatic subnet are chosen when the action is applied.
    CreateNetwork(Box<Network>),
    /// Removes a network that no service uses.
    RemoveNetwork {
        network: NetworkId,
    },
    DeployStack(Box<StackDeployment>),
    /// Records the result of the deployment that created this version of the stack.
    SetStackStatus {
        stack: String,
        version: u64,
        status: StackStatus,
    },
    /// Sets a preview's expiry after a deployment that changed nothing else.
    RenewPreview {
        stack: String,
        expires_at: Timestamp,
    },
    /// Deletes the record of a removed stack once none of its objects is left.
    ForgetStack {
        stack: String,
    },
    SetTrashRetention {
        retention: Duration,
    },
    SetImageRetention {
        tags: u32,
    },
    SetAwaitsNodes {
        awaits: bool,
    },
    /// Records that the first container of a service or volume has started, so that its node has data from now on.
    RecordStart {
        task: TaskId,
    },
    CreateHold(Box<swarm_model::VolumeHold>),
    /// `volume` is empty if the event concerns the whole hold.
    UpdateHold {
        id: String,
        event: swarm_model::HoldEvent,
        volume: String,
    },
    /// Ends an interrupted hold, because an operator accepts its mixed data.
    RemoveHold {
        id: String,
    },
    /// A lost volume continues without a backup.
    RecordEmptyStart {
        volume: String,
    },
    /// Replaces the other restores of the same volumes.
    StartRestore(Box<swarm_model::RestoreRun>),
    AdvanceRestore {
        id: String,
        finished_step: Option<swarm_model::OldDataOutcome>,
        state: swarm_model::RestoreState,
    },
    RemoveRestore {
        id: String,
    },
    /// Stops the services of a preview that was restored and has expired.
    ExpirePreview {
        stack: String,
    },
    RecordVerification {
        stack: String,
        has_passed: bool,
    },
    SetRebuild {
        rebuild: Option<Box<swarm_model::Rebuild>>,
    },
    /// Fails unless the stored record has the `expected` token, which is 0 if there is no record.
    SetAdoption {
        stack: String,
        expected: u64,
        adoption: Option<Arc<swarm_model::Adoption>>,
    },
}

impl Action {
    /// Returns the state format that this action sets, if any.
    fn new_state_format(&self) -> Option<u32> {
        if let Self::RaiseFormat { to } = self {
            return Some(*to);
        }
        if let Self::CreateCluster(cluster) = self { Some(cluster.format) } else { None }
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ServiceUpdate {
    pub service: ServiceId,
    /// The version of the service on which the update is based.
    pub base: u64,
    pub spec: Arc<ServiceSpec>,
    pub revision: u64,
    pub ports: Vec<PortSpec>,
    pub update: Option<UpdateStatus>,
}

/// The changes of one stack deployment, which are applied atomically.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StackDeployment {
    pub stack: String,
    /// The version of the stack on which the deployment is based, or 0 for a new stack.
    pub base: u64,
    /// The stack revision to deploy, or `None` to remove the stack.
    pub revision: Option<Arc<StackRevision>>,
    pub status: StackStatus,
    /// The deployment's actions, in execution order.
    pub parts: Vec<Action>,
    /// Makes the stack a preview, or renews it. `None` leaves the stack as it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preview: Option<swarm_model::Preview>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NewContent {
    pub content: FileContent,
    /// If set, the content replaces earlier versions in running tasks, which receive this signal.
    pub signal: Option<String>,
    pub is_template: bool,
}

/// A task to create. If a node was found, the same action also places the task.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NewTask {
    pub id: TaskId,
    pub service: ServiceId,
    pub slot: u32,
    pub revision: u64,
    pub desired: DesiredState,
    pub place: Option<(NodeId, Ipv4Addr)>,
    pub not_before: Option<Timestamp>,
    pub restarts: u32,
    #[serde(default, skip_serializing_if = "std::collections::BTreeSet::is_empty")]
    pub inherited_ports: std::collections::BTreeSet<u16>,
    #[serde(default, skip_serializing_if = "std::collections::BTreeSet::is_empty")]
    pub expected_ports: std::collections::BTreeSet<u16>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Payload {
    /// The time of the proposal, by the clock of the manager that proposed it.
    pub at: Timestamp,
    /// The author of the change, or `None` if the cluster made it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<Actor>,
    pub actions: Vec<Action>,
}

/// An unreadable log entry. This is fatal: skipping a committed entry would make the managers' states diverge.
#[derive(Debug, thiserror::Error)]
pub enum PayloadError {
    #[error(
        "Raft log entry has encoding version {0}, but this swarmd supports version {PAYLOAD_FORMAT}: a \
         newer manager wrote it; upgrade swarmd"
    )]
    UnknownFormat(u8),
    #[error("Raft log entry is corrupt: it is empty")]
    Empty,
    #[error(
        "Raft log entry requires version {0} of the cluster state format, but this swarmd supports \
         up to {STATE_FORMAT}: a newer manager wrote it; upgrade swarmd"
    )]
    UnsupportedStateFormat(u32),
    #[error("cannot decode Raft log entry")]
    Decode(#[source] rmp_serde::decode::Error),
}

impl Payload {
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![PAYLOAD_FORMAT];
        rmp_serde::encode::write_named(&mut bytes, self).expect("plain data into memory always encodes");
        bytes
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, PayloadError> {
        match bytes.split_first() {
            Some((&PAYLOAD_FORMAT, rest)) => {
                let payload: Self = rmp_serde::from_slice(rest).map_err(PayloadError::Decode)?;
                match payload.actions.iter().find_map(Action::new_state_format) {
                    Some(format) if format > STATE_FORMAT => {
                        Err(PayloadError::UnsupportedStateFormat(format))
                    }
                    Some(_) | None => Ok(payload),
                }
            }
            Some((&format, _)) => Err(PayloadError::UnknownFormat(format)),
            None => Err(PayloadError::Empty),
        }
    }
}
