//! Deliberate bugs that prove that the checks detect faults. Most are implemented in `tampering` and `hidden_settings`,
//! and none is part of the product.

use std::collections::BTreeMap;

use swarm_manager_core::api::AnyResponse;
use swarm_model::AssignmentsDelta;

use super::hidden_settings::OriginalSpecs;
use super::rng::SimRng;

macro_rules! mutations {
    ($($(#[doc = $text:literal])+ $name:ident,)+) => {
        /// A deliberate bug.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Mutation { $($(#[doc = $text])+ $name,)+ }

        impl Mutation {
            pub const ALL: &[Self] = &[$(Self::$name,)+];

            /// Returns the name that the command line uses.
            pub fn name(self) -> &'static str {
                match self { $(Self::$name => stringify!($name),)+ }
            }

            /// Returns a description of the bug.
            pub fn describe(self) -> &'static str {
                match self { $(Self::$name => concat!($($text),+).trim_ascii(),)+ }
            }
        }
    };
}

mutations! {
    /// the log is reported as synced but is not
    SkipSync,
    /// a write is acknowledged before it is durable
    AnswerPersistedEarly,
    /// the last durable entry is lost at a crash
    LoseLastEntry,
    /// a vote is forgotten at a crash
    ForgetVote,
    /// every vote request is granted, even several in one term
    GrantEveryVote,
    /// a manager whose disk was lost rejoins with its old Raft ID
    ReturnWithEmptyDisk,
    /// disk corruption is not detected
    OverlookRot,
    /// a torn record is accepted as complete
    OverlookTear,
    /// a checkpoint is reported as synced but is not
    SkipCheckpoint,
    /// a stored object vanishes without a trace
    LoseObject,
    /// a checkpoint lacks an object that changed
    CheckpointLacksObject,
    /// a checkpoint forgets who the members are
    CheckpointForgetsMembers,
    /// more of the log is compacted than the checkpoint covers
    TruncateTooMuch,
    /// an entry is altered on its way to the disk
    AlterEntryOnDisk,
    /// an entry is altered on its way to a follower
    AlterEntryOnWire,
    /// an entry is left out of a write
    DropEntryOnDisk,
    /// a follower serves reads from its own, possibly stale state
    FollowerAnswersAtOnce,
    /// a read is answered from memory
    AnswerFromMemory,
    /// an update ignores the expected version of the service
    IgnoreVersion,
    /// a removal is acknowledged and never done
    AcknowledgeUndone,
    /// an unknown outcome is reported as success
    AcknowledgeUnknown,
    /// an image is acknowledged before it is committed
    AcknowledgeBeforeCommit,
    /// agents accept assignments from a deposed leader
    ObeyDeposed,
    /// an assignment is lost, and the next delta hides the gap
    DropAssignment,
    /// a stop instruction is lost
    DropStop,
    /// an old assignment is delivered again
    ReplayAssignment,
    /// an assignment goes to another node too
    AssignTwice,
    /// a task is set to running too early
    RunTooEarly,
    /// a task is stopped without a reason
    StopUnasked,
    /// two tasks are given one address
    SameAddress,
    /// a stop signal is never sent, nor the kill
    IgnoreStops,
    /// a failed task is reported as running
    ReportRunning,
    /// task exits are not reported
    SwallowEnds,
    /// a running task is reported as failed
    ReportFailed,
    /// heartbeats and reports are lost
    LoseHeartbeats,
    /// a registration names none of the tasks
    RegisterNothing,
    /// a node claims four times the memory it has
    ClaimMemory,
    /// a node claims labels that it lacks
    ClaimLabels,
    /// a restarted agent forgets a container
    ForgetContainer,
    /// the mesh leaves a change out
    MeshLacksChange,
    /// the tables of networks leave a change out
    NetworkLacksChange,
    /// two tasks are given one address in a network
    SameNetworkAddress,
    /// one host port of a node is given to several tasks
    IgnoreHostPorts,
    /// more memory is reserved on a node than it has
    IgnoreReservations,
    /// tasks are placed against their constraints
    IgnoreConstraints,
    /// more tasks of a service are placed on a node than it allows
    IgnoreMaxReplicas,
    /// an update takes all slots at once
    IgnoreParallelism,
    /// an update starts first where it is to stop first
    IgnoreStopFirst,
    /// an update stops first where it is to start first
    IgnoreStartFirst,
    /// a failed task is started again without delay
    IgnoreDelay,
    /// a failed task is started again and again
    IgnoreAttempts,
    /// tasks are replaced anywhere, though their data is on their node
    IgnoreData,
    /// an agent starts a task beside the one that still writes the same data
    ShareData,
    /// a volume move is reported as complete too early
    CallMovedEarly,
    /// a process outlives its container, and keeps writing
    WriteOn,
    /// an agent's restart notice is lost
    LoseRestartNotice,
    /// a node is allowed to leave before its tasks run elsewhere
    LeaveAtOnce,
    /// a host's probe responses are ignored while its agent is unresponsive
    IgnoreHostAnswers,
    /// nodes are marked as down at once during a mass outage
    HoldNobody,
    /// a node whose disk was full never gets tasks again
    ShunNodeForEver,
    /// the overview does not change during an outage
    FreezeOverview,
    /// the overview keeps its problems after an outage
    KeepProblems,
    /// a preview's volume on a node that is down blocks the next preview
    BlockPreviewName,
    /// a recovered cluster deletes a preview that was renewed after the backup
    ExpireRestoredPreview,
    /// a stack's rollback leaves its backups off
    RollBackWithoutBackups,
    /// the overview omits an asleep service that cannot wake
    OverlookBlockedWake,
    /// a wake waits for a dependency that is stopped
    AwaitStoppedDependency,
    /// the overview omits a service that does not become ready after a power cut
    OverlookSlowRestart,
    /// the requests to a stopped site wait for a backend
    HoldStoppedSite,
    /// a stack takes the names of a stack that has only a token so far
    TakeLongerName,
    /// a request wakes a service while its volume is being restored
    WakeDuringRestore,
}

/// The active mutation of a run, and the state that it needs.
#[derive(Debug)]
pub struct Mutator {
    mutation: Option<Mutation>,
    pub rng: SimRng,
    /// An old assignments delta for each host, which a mutation sends again.
    pub old_assignments: BTreeMap<usize, AssignmentsDelta>,
    pub cached_response: Option<(String, AnyResponse)>,
    pub original_specs: OriginalSpecs,
}

impl Mutator {
    pub fn new(mutation: Option<Mutation>, rng: SimRng) -> Self {
        let (old_assignments, cached_response, original_specs) = Default::default();
        Self { mutation, rng, old_assignments, cached_response, original_specs }
    }

    pub fn mutation(&self) -> Option<Mutation> {
        self.mutation
    }

    pub fn is_active(&self, mutation: Mutation) -> bool {
        self.mutation == Some(mutation)
    }

    /// Whether `mutation` is active and takes effect this time, with a chance of 30%.
    pub fn triggers(&mut self, mutation: Mutation) -> bool {
        self.is_active(mutation) && self.rng.per_mille(300)
    }

    pub fn offset_if_active(&self, mutation: Mutation, by: u64) -> u64 {
        if self.is_active(mutation) { by } else { 0 }
    }
}
