//! The outputs of the agent's state machine: I/O for its caller to perform.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use swarm_model::{
    AgentMessage, Assignment, DataPort, ImageRef, MoveKey, NetworkId, NetworkTable, NodeId, Registration,
    TaskId,
};

use super::{HealthPortState, NodeAddressing, NodeRecord, SessionId, TaskRecord};
use crate::readiness::{Probe, ProbeKind};
use crate::task_files::TaskFile;
use crate::{DownBackends, Mesh, Networks, RouteTable};

#[derive(Debug, PartialEq)]
pub enum Effect {
    /// Write these changes to disk. This effect precedes the operations and messages of its batch.
    Persist(Vec<RecordChange>),
    Execute(Operation),
    /// Connect to this manager. The result is `SessionOpened` or `SessionClosed`.
    Connect {
        session: SessionId,
        manager: String,
    },
    /// Send the registration, which is the first message of a session.
    Register {
        session: SessionId,
        registration: Registration,
    },
    Send {
        session: SessionId,
        message: AgentMessage,
    },
    /// Close the session. The state machine needs no further events from it.
    Disconnect {
        session: SessionId,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "nearly all changes are tasks")]
pub enum RecordChange {
    Node(NodeRecord),
    Task(TaskRecord),
    DeleteTask(TaskId),
    /// Stores a network's table, or deletes it (`None`) once no task on this node uses the network.
    Network(NetworkId, Option<Arc<NetworkTable>>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// Set up the node's container networking, or reconfigure it for new addresses.
    OpenNetwork(NodeAddressing),
    /// Program the published ports' backends into the kernel. The next update is sent only after the result.
    ProgramMesh(Arc<Mesh>),
    /// Program these networks into the kernel and DNS. The next update is sent only after the result.
    ProgramNetworks(Networks),
    /// Give the HTTP proxy this table, and start or stop the proxy as needed. The executor reports to the leader itself.
    ServeRoutes(Arc<RouteTable>),
    /// Serve the health checks of external load balancers with this state.
    SetHealthPort(HealthPortState),
    /// Check which hosts respond within [`super::HOST_PROBE_TIMEOUT`]. The keys are node indexes.
    ProbeHosts {
        addresses: BTreeMap<u16, Ipv4Addr>,
        port: DataPort,
    },
    /// Serve this list of the node's down backends to every node that polls from now on.
    PublishDownBackends(Arc<DownBackends>),
    /// Fetch the lists of down backends from the nodes with these indexes.
    PollDownBackends(BTreeSet<u16>),
    /// Pull, verify and unpack the task's image.
    Prepare(Arc<Assignment>),
    CancelPrepare(TaskId),
    /// Create and start the prepared task's container with these secrets and configs. Its exit is a separate event. If
    /// the task has an exited container, that container restarts with its files.
    Start(Arc<Assignment>, Vec<TaskFile>),
    /// Replace the secrets and configs of a running container if they differ, and signal the container.
    RefreshFiles(Arc<Assignment>, Vec<TaskFile>),
    /// Run a health check or hook in a running container. On timeout, the state machine sends `CancelProbe`.
    Probe {
        assignment: Arc<Assignment>,
        kind: ProbeKind,
        probe: Probe,
    },
    /// List the TCP listeners of the container whose init process has this PID.
    FindListeners {
        assignment: Arc<Assignment>,
        pid: u32,
        needs_clients: bool,
    },
    /// Cancel the probe and kill all processes that it started.
    CancelProbe {
        task: TaskId,
        kind: ProbeKind,
    },
    /// Adopt the network of a running container whose record was lost, now that its assignment is known.
    Adopt(Arc<Assignment>),
    /// Update the ports that are forwarded to a running task.
    SetPorts(Arc<Assignment>),
    /// Give a running container the assignment's cgroup limits and networks.
    ApplySettings(Arc<Assignment>),
    /// End an operator's pause of the container.
    Unpause(TaskId),
    /// Send the stop signal of the spec, or else of the image, or else SIGTERM.
    Stop(Arc<Assignment>),
    Kill(TaskId),
    /// Delete the container's writable layer. Sent when a task ends for which [`crate::may_restart`] is true.
    DiscardFiles(TaskId),
    /// Sent instead of `DiscardFiles`: sync the container's files to disk, so that they can be reused after a reboot. Files
    /// from an earlier boot that were never synced are deleted.
    KeepFiles(TaskId),
    /// Make the next start of `task` reuse the writable layer of the first task in `from` whose layer is intact.
    InheritFiles {
        task: TaskId,
        from: Vec<TaskId>,
    },
    /// Make the removal of `task` also delete the writable layer of its service. See
    /// [`Assignment::keeps_container_files`].
    RemoveFilesWith {
        task: TaskId,
        service: swarm_model::ServiceId,
    },
    /// Remove all of the task's resources from the node, starting with its container if that is still running.
    Remove(TaskId),
    /// Accept a volume transfer from the node `from`, after these images have been pulled or have failed to pull.
    ReceiveVolume {
        key: MoveKey,
        from: NodeId,
        images: Vec<ImageRef>,
    },
    /// Copy a volume to the node `to`, whose index is `node_index`, in repeated passes while tasks write to it.
    SendVolume {
        key: MoveKey,
        to: NodeId,
        node_index: u16,
        /// The read limit of the first copy pass, in bytes per second.
        max_rate_bytes: Option<u64>,
        /// Set if the volume is a host path on this node.
        source: Option<swarm_model::HostSource>,
    },
    /// Store a volume's standby copy: report its age, and apply updates from the node `from` until they stop.
    HoldCopy {
        key: MoveKey,
        from: NodeId,
    },
    /// Keep the standby copy on the node `to` up to date. `epoch` is the generation of this node's ownership.
    RefreshCopy {
        key: MoveKey,
        to: NodeId,
        node_index: u16,
        epoch: u64,
        /// The other copies of the group, with their epochs.
        others: BTreeMap<MoveKey, u64>,
    },
    /// Pull the images that a failover to this node would need.
    PullImages(Vec<ImageRef>),
    ResetConnections(Vec<swarm_model::LostTask>),
    /// Replace the volume with its standby copy on this node. This operation is idempotent.
    FailOver(MoveKey),
    /// Delete this node's standby copy of a volume.
    DropCopy(MoveKey),
    /// Send the remaining changes and make the receiver store the volume. No task writes to the volume any more.
    FinishSending(MoveKey),
    /// Cancel the move and delete its partial data on the receiver.
    CancelMove(MoveKey),
    /// Keep the trash entries with these IDs, and release the others. Must take effect before the next operation.
    HoldTrash(BTreeSet<String>),
    /// Store who has taken over each of these volumes, and report that with the node's volumes.
    RecordSuccessors(BTreeMap<String, swarm_model::Successor>),
    /// Delete a volume's data. The executor must free the name at once, because the next operation may reuse it.
    DeleteVolume {
        volume: String,
        epoch: u64,
        /// `None` deletes the data at once.
        trash: Option<Box<swarm_model::TrashMetadata>>,
    },
    /// Remove the images that are not in `images` and have been unused for `unused_retention`.
    CollectGarbage {
        images: BTreeSet<ImageRefKey>,
        unused_retention: Duration,
        /// Images to remove however recently they were used, unless they are in `images`.
        discarded: BTreeSet<ImageRefKey>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ImageRefKey {
    pub name: String,
    pub digest: Option<String>,
}

impl From<&ImageRef> for ImageRefKey {
    fn from(image: &ImageRef) -> Self {
        Self { name: image.name.clone(), digest: image.digest.clone() }
    }
}
