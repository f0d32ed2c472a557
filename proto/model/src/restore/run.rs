//! The replicated record of a restore that the leader runs. It never contains a decryption key.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{Actor, BackupLocation, Principal, Scope, Timestamp};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreRun {
    pub id: String,
    pub steps: Vec<RestoreStep>,
    pub target: RestoreTarget,
    /// See [`crate::UndoOptions`].
    pub undo_id: String,
    pub purge: bool,
    /// Each step has the permissions of this operator and scope.
    pub by: Option<Actor>,
    pub scope: Option<Scope>,
    pub since: Timestamp,
    /// One entry for each finished step.
    pub outcomes: Vec<OldDataOutcome>,
    pub state: RestoreState,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreStep {
    pub volume: String,
    /// The node's ID, or empty for the volume's node.
    pub node: String,
    pub location: BackupLocation,
    /// The name under which the backup is stored.
    pub source: String,
    pub backup: String,
    pub is_encrypted: bool,
    /// Whether the volume may already have data on the node.
    pub replaces: bool,
    /// The volumes of later steps, which may be inside this volume's host path.
    pub together: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreTarget {
    /// The hold with the run's undo ID stops the services. A timeout of zero sets no limit of its own.
    Held { stop_timeout: Duration },
    /// No service mounts the volumes yet.
    Unused,
    /// The volumes' node is lost.
    OtherNode(NewOwner),
}

/// The change of ownership after the last step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewOwner {
    pub node: String,
    /// One of the lost volumes, and its epoch before the restore.
    pub volume: String,
    pub epoch: u64,
    pub empty_volumes: BTreeSet<String>,
}

/// What became of the data that a step has replaced.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldDataOutcome {
    pub existed: bool,
    pub is_kept: bool,
    pub retention_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreState {
    Running,
    /// Only an earlier leader had the decryption key.
    AwaitsKey,
    Done,
    Failed(RestoreFailure),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreFailure {
    pub kind: RestoreFailureKind,
    pub reason: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreFailureKind {
    Rejected,
    Denied,
    /// The cause may pass, e.g. a lost connection.
    Interrupted,
    TimedOut,
}

impl RestoreRun {
    pub fn is_active(&self) -> bool {
        matches!(self.state, RestoreState::Running | RestoreState::AwaitsKey)
    }

    pub fn next_step(&self) -> Option<&RestoreStep> {
        self.steps.get(self.outcomes.len())
    }

    pub fn hold_id(&self) -> Option<&str> {
        matches!(self.target, RestoreTarget::Held { .. }).then_some(&self.undo_id)
    }

    /// May return a name twice.
    pub fn volumes(&self) -> impl Iterator<Item = &String> {
        let lost =
            if let RestoreTarget::OtherNode(owner) = &self.target { Some(&owner.volume) } else { None };
        self.steps.iter().map(|it| &it.volume).chain(lost)
    }

    pub fn principal(&self) -> Principal {
        match (self.by.clone(), self.scope.clone()) {
            (Some(actor), Some(scope)) => Principal::Scoped(actor, scope.into()),
            (Some(actor), None) => Principal::Operator(actor),
            (None, _) => Principal::Manager,
        }
    }
}
