//! The interface of the manager's state machine: its input ([`Event`]) and its output ([`Effect`]).
//!
//! The I/O layer passes each queued event to `ManagerCore::handle`, ends the batch with one [`Event::Wakeup`], and then
//! performs the effects in order. The state machine uses no socket, file, thread or clock.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use swarm_model::{
    AgentMessage, Autolock, ClaimVerdict, EventId, Machine, MachineId, ManagerMessage, NodeId, Principal,
    Registration, ServiceId, Timestamp,
};

use crate::api::Request;
use crate::background::{WorkId, WorkOrder, WorkResult};
pub use crate::observed::fleet::SessionId;
pub use crate::observed::memory::{MemoryReport, TaskMemory};
pub use crate::observed::raft_membership::RaftMember;
pub use crate::observed::traffic::CpuUse;
use crate::queries::AnyResponse;
use crate::store::UnsavedChanges;
pub use crate::store::{ObjectKey, Operators, RemovedNodes, StateCapture, StoredObject};
use crate::views::{ApiError, Change};

#[derive(Debug, Clone)]
pub struct Config {
    pub node_id: NodeId,
    /// The manager's Raft member ID. It is never 0 and never reused by another member.
    pub raft_id: u64,
    /// The seed for all randomness, including IDs and join secrets. Production takes it from the operating system.
    pub seed: [u8; 32],
    pub tick_interval: Duration,
    pub log: LogRetention,
    /// The interval at which all services are reconciled, even if no change to them was recorded.
    pub sweep_interval: Duration,
    /// The machine that this manager runs on, if known.
    pub machine: Option<MachineId>,
    /// Whether the host has rebooted since the manager last ran, so that its disk may be an old snapshot. The manager
    /// then checks the other managers' logs before it votes.
    pub may_be_restored: bool,
}

/// How often a checkpoint is written, and how much of the log before it is retained.
#[derive(Debug, Clone, Copy)]
pub struct LogRetention {
    pub entries_per_checkpoint: u64,
    /// The number of entries before a checkpoint that are retained for slow followers.
    pub retained_entries: usize,
}

impl Default for LogRetention {
    /// Replaying 1,000 entries at startup takes about 10 ms, and 500 entries cover a follower's restart.
    fn default() -> Self {
        Self { entries_per_checkpoint: 1_000, retained_entries: 500 }
    }
}

impl Config {
    /// Uses the production timings. An election starts after 20 to 40 ticks (0.6 to 1.2 s) without a leader's message.
    pub fn new(node_id: NodeId, raft_id: u64, seed: [u8; 32]) -> Self {
        let (tick_interval, sweep_interval) = (Duration::from_millis(30), Duration::from_secs(60));
        Self {
            node_id,
            raft_id,
            seed,
            tick_interval,
            log: LogRetention::default(),
            sweep_interval,
            machine: None,
            may_be_restored: false,
        }
    }
}

/// The Raft state on disk when the manager started. It is empty for a manager that was never part of a cluster.
#[derive(Debug, Clone, Default)]
pub struct RecoveredState {
    pub checkpoint: Option<CheckpointState>,
    /// The last persisted `eraftpb::HardState`, encoded.
    pub hard_state: Option<Bytes>,
    /// The log entries, ascending and without gaps. Entries that the checkpoint covers may be included, for slow
    /// followers.
    pub entries: Vec<LogEntry>,
}

/// The whole applied state at one log index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckpointState {
    pub index: u64,
    pub term: u64,
    /// The encoded `eraftpb::ConfState`.
    pub conf_state: Bytes,
    pub objects: Vec<StoredObject>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogEntry {
    pub index: u64,
    pub term: u64,
    /// The encoded `eraftpb::Entry`.
    pub data: Bytes,
}

/// The ID that the I/O layer assigns to a request. The request's [`Effect::Reply`] carries the same ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

#[derive(Debug)]
pub enum Event {
    /// The inbox is drained or `next_wakeup` has arrived. Every batch ends with exactly one `Wakeup`, which runs ticks,
    /// deadlines, decisions and all other per-batch work.
    Wakeup,
    /// An API request that the I/O layer has authorized. It gets exactly one `Reply`, unless the process exits.
    Request {
        id: RequestId,
        caller: Principal,
        request: Request,
    },
    /// An encoded, untrusted `eraftpb::Message` from a peer.
    Raft {
        message: Bytes,
    },
    /// A peer's [`Effect::SendSnapshot`]: the message, and the concatenated chunks of the state.
    RaftSnapshot {
        message: Bytes,
        state: Bytes,
    },
    /// The connection to this Raft member broke, or messages to it were dropped.
    PeerLost {
        peer: u64,
    },
    /// The process is about to exit, so this manager must transfer leadership to another member if there is one.
    StepDown,
    /// The [`Effect::Persist`] write with this `ready_number`, and all earlier writes, are durable.
    Persisted {
        ready_number: u64,
    },
    /// A disk write failed. The manager rejects all requests from now on.
    PersistFailed,
    /// The `Checkpoint` at that index is durable.
    Checkpointed {
        index: u64,
    },
    /// An agent opened its stream; `node` is the identity of its certificate.
    SessionOpened {
        session: SessionId,
        node: NodeId,
        registration: Registration,
    },
    SessionMessage {
        session: SessionId,
        message: AgentMessage,
    },
    SessionClosed {
        session: SessionId,
    },
    /// A machine requests to run as this node, which detects cloned disks. [`Effect::CloseSession`] is the reply.
    MachineClaim {
        session: SessionId,
        node: NodeId,
        machine: Machine,
    },
    /// A connection was rejected because the node's certificate has expired.
    CertificateExpired {
        node: NodeId,
    },
    /// A node's periodic CPU usage report, which replaces the previous one.
    CpuReported {
        node: NodeId,
        services: BTreeMap<ServiceId, CpuUse>,
    },
    /// A node's periodic memory report, which replaces the previous one.
    MemoryReported {
        node: NodeId,
        report: MemoryReport,
    },
    WorkFinished {
        id: WorkId,
        result: WorkResult,
    },
}

#[derive(Debug)]
pub enum Effect {
    /// Write `checkpoint`, `hard_state` and `entries` in order, then send [`Event::Persisted`] with `ready_number`.
    Persist(Persist),
    /// Send a message to a Raft member. Messages may be lost, but must not be reordered per peer.
    SendRaft {
        to: u64,
        message: Bytes,
    },
    /// Send a snapshot to a Raft member, in parallel with other messages: first `message`, then the [`Capture::chunks`]
    /// of the state, encoded while sending. If the transfer fails, send [`Event::PeerLost`].
    SendSnapshot {
        to: u64,
        message: Bytes,
        state: StateCapture,
    },
    Reply {
        id: RequestId,
        result: Result<AnyResponse, ApiError>,
    },
    Session {
        session: SessionId,
        message: ManagerMessage,
    },
    CloseSession {
        session: SessionId,
        reason: CloseReason,
    },
    /// Write a checkpoint in one atomic batch without delaying Raft acknowledgements, then send
    /// [`Event::Checkpointed`]. At most one checkpoint is in progress.
    Checkpoint(Box<PendingCheckpoint>),
    /// Log entries up to and including this index may be deleted.
    TruncateLog {
        up_to: u64,
    },
    /// Send changes to the watchers, in order.
    Publish(Publication),
    Leadership(Leadership),
    /// The managers that this manager may communicate with, including itself. Replaces the previous list.
    Members(Vec<RaftMember>),
    /// The nodes that must be rejected even with a valid certificate. Replaces the previous list, and precedes the
    /// reply to the request that removed a node.
    RemovedNodes(RemovedNodes),
    /// The autolock setting, which encrypts the manager's disk keys. Ignore it if a higher version is known.
    Autolock(Autolock),
    /// The current and removed operators. It replaces the previous list, and is emitted before a removal's reply.
    Operators(Operators),
    /// The audit trail has new events, up to and including the event with this ID.
    AuditAdvanced(EventId),
    /// The manager cannot continue and the process must exit. The reason is for the operator.
    Stop {
        reason: String,
    },
    /// Start or cancel background work. Send [`Event::WorkFinished`] for work that was not cancelled.
    Work(WorkOrder),
}

/// The data of one group commit to the Raft log.
#[derive(Debug, Clone)]
pub struct Persist {
    /// The number of the raft-rs `Ready`, which increases with each write and may skip values.
    pub ready_number: u64,
    /// A snapshot from the leader, which replaces the checkpoint store *and* the whole log. The snapshot and
    /// `hard_state` must be durable before older data is deleted.
    pub checkpoint: Option<CheckpointState>,
    /// The entries to append. If the first index is already stored, they replace the log from that index on.
    pub entries: Vec<LogEntry>,
    pub hard_state: Option<Bytes>,
    /// If `false`, nothing depends on this write's durability: it is confirmed at once and may wait for the next sync.
    pub must_sync: bool,
}

/// A captured checkpoint that is not encoded yet, so that the slow encoding can run on another thread.
#[derive(Debug)]
pub struct PendingCheckpoint {
    pub index: u64,
    pub(crate) term: u64,
    pub(crate) conf_state: Bytes,
    pub(crate) unsaved_changes: UnsavedChanges,
}

impl PendingCheckpoint {
    pub fn encode(self) -> Checkpoint {
        let Self { index, term, conf_state, unsaved_changes } = self;
        let (changed, removed) = unsaved_changes.encode();
        Checkpoint { index, term, conf_state, changed, removed }
    }
}

/// The changes since the previous checkpoint.
#[derive(Debug, Clone)]
pub struct Checkpoint {
    pub index: u64,
    pub term: u64,
    pub conf_state: Bytes,
    pub changed: Vec<StoredObject>,
    pub removed: Vec<ObjectKey>,
}

/// The changes to stored and observed state in one batch of events, for clients that watch the cluster.
#[derive(Debug, Clone)]
pub struct Publication {
    /// Increases by one per publication of this process. A watcher with a `Snapshot` at n continues at n + 1.
    pub sequence: u64,
    /// The log index that the changes reflect.
    pub index: u64,
    pub changes: Vec<Change>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Leadership {
    /// This manager is the leader and has applied all entries that were committed before its term.
    Leader { term: u64 },
    /// This manager is not the leader. `leader` is the leader's Raft ID, if known.
    Follower { leader: Option<u64> },
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CloseReason {
    #[error("this manager is not the leader")]
    NotLeader { leader: Option<u64> },
    #[error("node {0} is not a member of this cluster")]
    UnknownNode(NodeId),
    #[error("node {node} was removed from the cluster")]
    Removed { node: NodeId, at: Timestamp },
    #[error("node {0} reconnected to the leader, so its previous connection is closed")]
    Superseded(NodeId),
    #[error("the role of node {0} changed, so its certificate must be renewed")]
    RoleChanged(NodeId),
    #[error("timed out waiting for a heartbeat from node {0}")]
    HeartbeatTimeout(NodeId),
    #[error("node {0} is leaving the cluster")]
    Left(NodeId),
    #[error("{}", match .0 {
        ClaimVerdict::Granted => "this machine may run the node",
        ClaimVerdict::Wait => "another machine ran this node a moment ago and may still be running",
        ClaimVerdict::Duplicate => "another machine is running with this node's identity",
    })]
    Claim(ClaimVerdict),
    #[error("this manager has stopped")]
    Stopped,
}

/// Embeds the state in the message of an [`Effect::SendSnapshot`], for transports without streams.
pub fn embed_snapshot(message: &Bytes, state: &StateCapture) -> Bytes {
    use prost011::Message as _;
    let mut message = raft::eraftpb::Message::decode(&**message).expect("it was encoded by the core");
    message.snapshot.get_or_insert_default().data = state.chunks().collect::<Vec<_>>().concat();
    Bytes::from(message.encode_to_vec())
}
