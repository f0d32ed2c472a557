//! Volumes: named data that outlives tasks, with its owner, moves and warm copies.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    BackupSchedule, ContainerSpec, DataOwner, ImageRef, MountKind, NodeId, OnNodeLoss, ServiceMode,
    ServiceSpec, Timestamp, Unmount,
};

/// A volume's replicated state. Each node that has the volume stores its content in a directory of the same name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// The name identifies the volume.
    pub name: String,
    /// The log index of the last change that an operator made.
    pub version: u64,
    pub created_at: Timestamp,
    pub labels: BTreeMap<String, String>,
    pub scope: VolumeScope,
    /// For a single-node volume, the only node where tasks may mount it. If unset, the first task's node is used.
    pub owner: DataOwner,
    /// The nodes on which a task with this volume was ever placed. Each of them may have a copy.
    pub nodes: BTreeSet<NodeId>,
    /// Set when an operator removes the volume. The name stays in use until all `nodes` have deleted their copies.
    #[serde(default)]
    pub removed: bool,
    /// The move to another node that is in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<VolumeMove>,
    /// The nodes that must delete their copies, because the volume moved away or a move to them was aborted.
    #[serde(rename = "leftovers", default, skip_serializing_if = "BTreeSet::is_empty")]
    pub stale_copies: BTreeSet<NodeId>,
    /// The reason why the last move was aborted, for operators.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub move_failure: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backups: Option<BackupSchedule>,
    /// The desired number of warm copies: standby replicas on other nodes that are a few seconds old.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub warm_copies: u32,
    /// The existing and planned warm copies, by node. A warm copy does not add its node to `nodes`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub copies: BTreeMap<NodeId, WarmCopy>,
    /// The last failover to a warm copy.
    #[serde(rename = "take_over", default, skip_serializing_if = "Option::is_none")]
    pub failover: Option<Failover>,
    /// Whether `owner` was restored from a cluster backup and may predate a failover. Placing a task clears it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub owner_unverified: bool,
    /// The services that stopped mounting the volume, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unmounts: Vec<Unmount>,
    /// The user's directory or file that holds the data on one node, if any. Cleared when that copy is dropped.
    #[serde(rename = "directory", default, skip_serializing_if = "Option::is_none")]
    pub host_path: Option<crate::VolumeHostPath>,
    /// A copy of the host path, if services only read that path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fallback_files: Option<crate::FallbackFiles>,
    /// The files that a rollback of the stack has ordered back, until a deployment delivers others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file_rollback: Option<crate::Delivery>,
    /// The options of Docker's `local` driver. A volume with options has no data: see [`crate::LocalVolume`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub driver_options: BTreeMap<String, String>,
    /// The time at which `host_path` was set, if that was in state format 15 or later.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_path_since: Option<Timestamp>,
    /// The nodes that must move their copy to the trash instead of deleting it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub pending_trash: BTreeMap<NodeId, crate::TrashTerms>,
    /// Whether the volume has an owner only because of tasks whose containers never started.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unwritten: bool,
    /// Set while a Compose file's warm copies apply to the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warm_group: Option<crate::WarmGroup>,
    /// When the volume last started empty because its node was lost and no backup was restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub emptied_at: Option<Timestamp>,
    /// After a deployment has renewed the volume, the earlier owner until it has removed the data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renewed_from: Option<NodeId>,
}

/// A replica of a volume on another node, a few seconds behind the original.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WarmCopy {
    /// The log index at which the copy was created. It identifies the copy, as [`VolumeMove::id`] identifies a move.
    pub id: u64,
    #[serde(default)]
    pub dropped: bool,
}

/// The record of a failover to a warm copy, which shows the period whose writes were lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failover {
    /// The previous owner, which keeps its old data. `None` if an operator had already abandoned that data.
    pub from: Option<NodeId>,
    pub at: Timestamp,
    /// The time at which the previous owner was lost.
    pub lost_at: Timestamp,
    /// The time of the snapshot that the warm copy held.
    pub copied_at: Timestamp,
}

/// Identifies the snapshot that a warm copy holds. A greater version is newer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SnapshotVersion {
    /// The epoch of the volume's owner, which increases whenever the owner changes.
    pub epoch: u64,
    /// The time by the owner's clock, forced to increase even if the clock is set back. Use it only for ordering.
    pub at: Timestamp,
}

impl Volume {
    pub fn new(name: String, scope: VolumeScope) -> Self {
        Self {
            name,
            version: 0,
            created_at: Timestamp::ZERO,
            labels: BTreeMap::new(),
            scope,
            owner: DataOwner { node: None, epoch: 0 },
            nodes: BTreeSet::new(),
            removed: false,
            moving: None,
            stale_copies: BTreeSet::new(),
            move_failure: None,
            backups: None,
            warm_copies: 0,
            copies: BTreeMap::new(),
            failover: None,
            owner_unverified: false,
            unmounts: Vec::new(),
            host_path: None,
            fallback_files: None,
            file_rollback: None,
            driver_options: BTreeMap::new(),
            host_path_since: None,
            pending_trash: BTreeMap::new(),
            is_unwritten: false,
            warm_group: None,
            emptied_at: None,
            renewed_from: None,
        }
    }

    /// Whether the volume has had no owner yet, so that its stale copies hold the data of an earlier volume of that name.
    pub fn is_new(&self) -> bool {
        self.owner.node.is_none() && (self.owner.epoch == self.version || self.renewed_from.is_some())
    }

    pub fn has_stale_copy_on(&self, node: NodeId) -> bool {
        self.stale_copies.contains(&node) || self.removed && self.nodes.contains(&node)
    }

    /// Whether a copy on this node would be unknown to the managers.
    pub fn is_untracked_on(&self, node: NodeId) -> bool {
        !self.removed && !self.nodes.contains(&node) && self.moving.as_ref().is_none_or(|it| it.to != node)
    }

    /// Whether the volume cannot be mounted, because a move is in its final stage or a failover is pending.
    pub fn is_in_transit(&self) -> bool {
        let awaits_copy = self.owner.node.is_none() && self.active_copies().next().is_some();
        awaits_copy || self.moving.as_ref().is_some_and(|it| it.stage != MoveStage::Copying)
    }

    /// Returns the node and ID of each warm copy that is not being deleted.
    pub fn active_copies(&self) -> impl Iterator<Item = (NodeId, u64)> {
        self.copies.iter().filter(|(_, copy)| !copy.dropped).map(|(node, copy)| (*node, copy.id))
    }

    /// Whether a warm copy is replacing the volume.
    pub fn is_failing_over(&self) -> bool {
        self.moving.as_ref().is_some_and(|it| it.stage == MoveStage::FailingOver)
    }
}

/// The transfer of a volume to another node. If it is aborted, the old node remains the owner in a new epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeMove {
    /// The log index at which the move started. Volumes that are mounted together move together, with the same ID.
    pub id: u64,
    pub to: NodeId,
    pub stage: MoveStage,
    /// The downtime limit: tasks are stopped only once the remaining data can be sent within this time.
    pub max_pause: Duration,
    /// The read rate limit of the first copy round, in bytes per second. `None` sets no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_rate_bytes: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveStage {
    /// The volume is copied while its tasks keep running and writing.
    Copying,
    /// The tasks are stopped, and then the remaining changes are sent.
    Stopping,
    /// The owner is lost and can no longer write, so a warm copy replaces the volume.
    #[serde(rename = "TakingOver")]
    FailingOver,
}

/// Identifies one volume of a move in messages between nodes and managers.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct MoveKey {
    /// The [`VolumeMove::id`] or [`WarmCopy::id`].
    pub id: u64,
    pub volume: String,
}

/// An instruction to a node about a volume move or a warm copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MoveOrder {
    /// Receive the volume from node `from`, after pulling the images of the tasks that will mount it.
    Receive {
        from: NodeId,
        images: Vec<ImageRef>,
    },
    /// Send the volume to node `to`, whose [`crate::Node::index`] is `node_index`.
    Send {
        to: NodeId,
        node_index: u16,
        stage: SendStage,
        max_rate_bytes: Option<u64>,
        source: Option<crate::HostSource>,
    },
    /// Store a warm copy that node `from` sends.
    StoreCopy {
        from: NodeId,
    },
    /// Keep the warm copy on node `to` up to date, as the volume's owner in `epoch`.
    Refresh {
        to: NodeId,
        node_index: u16,
        epoch: u64,
        /// The other copies of the volume's group on that node, with their volumes' epochs. They get no order of their own.
        others: BTreeMap<MoveKey, u64>,
    },
    /// Replace the volume with this node's warm copy.
    Failover,
    DeleteCopy,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SendStage {
    /// Copy in repeated rounds while the tasks write.
    Copy,
    /// Continue a copy that is in progress, but do not start a new one: the tasks are stopping.
    Continue,
    /// Send the remaining changes. No task can write any more.
    Finish,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MoveState {
    Receiving,
    Copying(CopyProgress),
    /// The receiver has the whole volume on disk, or an order for a warm copy has been completed.
    Sent,
    /// The snapshot that this node's warm copy holds, or `None` if the copy has never been complete.
    HasCopy(Option<SnapshotVersion>),
    /// This node keeps a warm copy on another node up to date.
    Refreshing(Refresh),
    /// The error, for operators. Nothing was changed on this node.
    Failed(String),
}

/// The state of the updates that an owner sends to a warm copy.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Refresh {
    /// How long the tasks were paused for the last snapshot.
    pub last_pause: Duration,
    /// The reason why the copy is not being updated, for operators. Empty if it is.
    pub problem: String,
    /// No task has mounted the group's volumes since the snapshot with this [`SnapshotVersion::at`] began.
    pub unmounted_since: Option<Timestamp>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CopyProgress {
    /// Round 0 copies everything. Each later round copies the changes that were made during the previous round.
    pub round: u32,
    /// The bytes to scan in this round, of which `done_bytes` have been scanned.
    pub total_bytes: u64,
    pub done_bytes: u64,
    /// The duration of the last round that copied only changes. It estimates the downtime of the final round.
    pub last_round_time: Option<Duration>,
    /// Whether more rounds would not shorten the final round, and the tasks have prepared for their stop.
    pub is_ready: bool,
}

/// Whether a volume exists once or on each node. The scope is fixed at creation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum VolumeScope {
    /// The volume exists once, so all tasks that mount it run on one node.
    Single,
    /// Each node on which a task mounts the volume has an independent copy.
    PerNode,
}

impl VolumeScope {
    /// Returns the scope of a volume that is created implicitly because this service mounts it.
    pub fn for_service(spec: &ServiceSpec) -> Self {
        let has_one_task = match spec.mode {
            ServiceMode::Replicated { replicas } => replicas <= 1,
            ServiceMode::ReplicatedJob { completions, max_concurrent } => {
                completions <= 1 || max_concurrent == 1
            }
            ServiceMode::Global | ServiceMode::GlobalJob => false,
        };
        let is_replaced = spec.on_node_loss == Some(OnNodeLoss::Replace);
        if !has_one_task || is_replaced { Self::PerNode } else { Self::Single }
    }
}

/// The node that owns a volume since `epoch`, while a former owner still has its own older data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Successor {
    pub node: NodeId,
    pub epoch: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeVolumes {
    pub sizes: BTreeMap<String, VolumeSize>,
    /// For each single-node volume, its ownership epoch when a task last mounted it on this node.
    pub epochs: BTreeMap<String, u64>,
    /// The owners that took over from this node, as [`crate::VolumeOrders::successors`] named them.
    pub successors: BTreeMap<String, Successor>,
    /// The disk space that volumes may still use, rounded down. `None` if unknown.
    pub free_bytes: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VolumeSize {
    /// The disk space in use.
    pub bytes: u64,
    /// Whether all files were counted. If not, `bytes` is a lower bound.
    pub is_complete: bool,
}

impl ContainerSpec {
    /// Returns the names of the mounted volumes, except templated names, which expand differently for each slot.
    pub fn volumes(&self) -> impl Iterator<Item = &str> {
        self.mounts.iter().filter_map(|mount| match &mount.kind {
            MountKind::Volume { name, .. } if !name.contains("{{") => Some(name.as_str()),
            MountKind::Volume { .. }
            | MountKind::Anonymous { .. }
            | MountKind::Bind { .. }
            | MountKind::Nfs { .. }
            | MountKind::Tmpfs { .. } => None,
        })
    }

    /// Returns the templated volume names, which are expanded for each task.
    pub fn templated_volumes(&self) -> impl Iterator<Item = &str> {
        self.mounts.iter().filter_map(|mount| match &mount.kind {
            MountKind::Volume { name, .. } if name.contains("{{") => Some(name.as_str()),
            MountKind::Volume { .. }
            | MountKind::Anonymous { .. }
            | MountKind::Bind { .. }
            | MountKind::Nfs { .. }
            | MountKind::Tmpfs { .. } => None,
        })
    }
}
