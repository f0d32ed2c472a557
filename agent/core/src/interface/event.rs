//! The inputs of the agent's state machine.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_model::{
    CopyProgress, EngineDescription, ManagerMessage, MoveKey, MoveState, ShutdownNotice, TaskId,
};

#[cfg(doc)]
use super::{Effect, Operation};
use super::{Exit, SessionId};
use crate::DownBackends;
use crate::port_watch::Listeners;
use crate::readiness::{Check, ProbeKind, ProbeResult};

#[derive(Debug)]
pub enum Event {
    /// Ends a batch of events and runs the deferred work. Sent once the event queue is empty or a timer is due.
    Wakeup,
    /// Packets queue on the link to the managers.
    SlowLink,
    /// The tables from before a reboot, with version zero.
    SavedTablesLoaded(Box<(swarm_model::MeshDelta, swarm_model::RoutesDelta)>),

    /// The connection requested by [`Effect::Connect`] is open, so the agent can register.
    SessionOpened {
        session: SessionId,
    },
    SessionMessage {
        session: SessionId,
        message: ManagerMessage,
    },
    SessionClosed {
        session: SessionId,
        reason: CloseReason,
    },

    /// Manager addresses from the operator or from a certificate renewal. All stored addresses may be outdated.
    ManagersAdded {
        managers: Vec<String>,
    },

    /// The node's description has changed since it was last sent to the managers.
    EngineChanged {
        engine: Box<EngineDescription>,
    },

    /// The node is about to restart, shut down or leave the cluster; `None` cancels leaving. The I/O layer stops the
    /// agent once [`crate::PendingShutdown`] is complete.
    ShutdownAnnounced {
        notice: Option<ShutdownNotice>,
    },
    /// The node leaves the cluster now, or its host is about to power off. The I/O layer stops the agent once
    /// [`crate::AgentCore::is_final_notice_finished`] is true.
    FinalNoticeDue,

    /// The result of [`Operation::OpenNetwork`]. Like all errors in events, the text is for the operator, cause first.
    NetworkOpened {
        result: Result<(), String>,
    },
    /// The result of [`Operation::ProgramMesh`].
    MeshProgrammed {
        result: Result<(), String>,
    },
    /// The result of [`Operation::ProgramNetworks`]: how many networks the kernel rejected. The others are unaffected.
    NetworksProgrammed {
        result: Result<usize, String>,
    },
    /// The result of [`Operation::ProbeHosts`]: the count of probed hosts, and the node indexes of unresponsive ones.
    HostsProbed {
        probed_count: usize,
        unresponsive: BTreeSet<u16>,
    },
    /// The result of [`Operation::PollDownBackends`]: how many nodes were polled, and the reports that arrived.
    DownBackendsPolled {
        polled_count: usize,
        reports: BTreeMap<u16, DownBackends>,
    },
    /// The result of [`Operation::Prepare`], even if cancelled, with the health check from the spec and the image.
    Prepared {
        task: TaskId,
        result: Result<Option<Check>, PrepareFailure>,
    },
    /// The result of [`Operation::Start`]: the PID of the container's init process.
    Started {
        task: TaskId,
        result: Result<u32, StartFailure>,
    },
    /// The result of [`Operation::Probe`], sent even after [`Operation::CancelProbe`].
    Probed {
        task: TaskId,
        kind: ProbeKind,
        result: ProbeResult,
    },
    /// The result of [`Operation::FindListeners`].
    ListenersFound {
        task: TaskId,
        pid: u32,
        listeners: Listeners,
    },
    /// The result of [`Operation::ApplySettings`], with the settings version of its assignment.
    SettingsApplied {
        task: TaskId,
        version: u64,
        result: Result<(), String>,
    },
    /// The host paths that a prepared or adopted task writes to, without symbolic links.
    PathsResolved {
        task: TaskId,
        paths: Vec<std::path::PathBuf>,
    },
    /// A copy of its volume freezes the task for at most this long from now. Zero means that it runs again.
    Frozen {
        task: TaskId,
        limit: std::time::Duration,
    },
    /// The container whose init process has this PID was paused or unpaused, or was found paused.
    PauseChanged {
        task: TaskId,
        pid: u32,
        is_paused: bool,
    },
    /// An operator's non-interactive `exec` has started or exited.
    ExecChanged {
        task: TaskId,
        pid: u32,
        is_running: bool,
    },
    RestartRequested {
        task: TaskId,
    },
    /// An operator overrode the grace period of the container's next stop.
    StopTimeoutSet {
        task: TaskId,
        timeout: Duration,
    },
    /// A started or recovered container exited.
    Exited {
        task: TaskId,
        exit: Exit,
    },
    /// The result of [`Operation::Remove`].
    Removed {
        task: TaskId,
        result: Result<(), String>,
    },
    /// The result of a disk space check. `shortage` is the message for the operator while the disk is nearly full.
    DiskChecked {
        shortage: Option<String>,
    },
    /// The progress of a preparation, e.g. "pulling 63 %". This event may be dropped.
    Progress {
        task: TaskId,
        message: String,
    },
    /// The progress of [`Operation::SendVolume`]. This event may be dropped.
    CopyProgressed {
        key: MoveKey,
        progress: CopyProgress,
    },
    /// [`Operation::RefreshCopy`] is about to read the snapshot that it will date `at`.
    SnapshotStarting {
        key: MoveKey,
        at: swarm_model::Timestamp,
    },
    /// The progress of [`Operation::HoldCopy`] or [`Operation::RefreshCopy`].
    WarmCopyProgressed {
        key: MoveKey,
        state: MoveState,
    },
    /// The last event of a volume transfer or a warm copy operation, sent even after [`Operation::CancelMove`].
    MoveEnded {
        key: MoveKey,
        result: Result<(), MoveFailure>,
    },
    /// The result of [`Operation::DeleteVolume`].
    VolumeDeleted {
        volume: String,
        result: Result<(), String>,
    },
}

/// Why a volume could not be copied, as a text for the operator. The volume is unchanged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MoveFailure {
    /// A retry may succeed, e.g. because the other node was unreachable.
    Transient(String),
    /// A retry would fail again.
    Permanent(String),
}

/// Why a task could not be prepared, as a text for the operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PrepareFailure {
    /// A retry may succeed, e.g. because a registry or manager did not respond.
    Transient(String),
    /// A retry would fail again.
    Permanent(String),
    /// The registry with this domain denied access to the image. This failure is not retried.
    Denied { registry: String, error: String },
}

/// Why a container did not start, as a text for the operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartFailure {
    /// This node lacks something that the task needs, such as the source of a bind mount.
    Rejected(String),
    /// The task is a sidecar, and the container of its primary task is not running.
    NoPrimary(String),
    /// The command cannot be executed or the user does not exist, and files on a shared mount are not the cause.
    Unstartable(String),
    /// Any other failure of the image, the command or the host.
    Failed(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CloseReason {
    NotLeader {
        leader: Option<String>,
    },
    /// The node is no longer a member of the cluster.
    Removed,
    /// The leader has recorded the agent's final notice.
    Left,
    /// A connection, certificate or protocol error, as a text for the operator.
    Failed(String),
}
