//! The managers' instructions for data that a node removes or replaces. The node keeps that data in its trash for a
//! while, so that the command can be undone. See ADR 42.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{BackupSchedule, Scope, Timestamp, VolumeScope};

/// The part of a request that decides whether it can be undone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UndoOptions {
    /// Requests with the same ID are undone together. `None` lets the managers choose one.
    pub id: Option<String>,
    /// Deletes the data at once.
    pub purge: bool,
}

/// How long removed data is kept, and who may recover it. Both are fixed at the removal.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashTerms {
    /// See [`UndoOptions::id`].
    pub id: String,
    /// The time of the removal, by the leader's clock.
    pub at: Timestamp,
    /// Zero keeps nothing.
    pub retention: Duration,
    pub stack: Option<String>,
    /// The IDs of the scoped accounts that may recover the data.
    pub accounts: BTreeSet<String>,
}

impl TrashTerms {
    pub const DEFAULT_RETENTION: Duration = Duration::from_secs(24 * 3600);
    pub const MAX_RETENTION: Duration = Duration::from_secs(365 * 24 * 3600);
    pub const MAX_ID_BYTES: usize = 32;
}

/// What a node stores beside removed data: the terms, and the settings with which the volume can be created again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashMetadata {
    pub terms: TrashTerms,
    pub labels: BTreeMap<String, String>,
    pub scope: VolumeScope,
    pub warm_copies: u32,
    pub backups: Option<BackupSchedule>,
    /// Whether another node had the volume's current data.
    pub is_old_copy: bool,
}

/// The operation that put data into the trash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TrashCause {
    Removal,
    Import,
    Restore,
    Undo,
    Convert,
    /// `up` has delivered a new version of a read-only directory.
    Upload,
}

/// A host path that the replacement of an enclosing directory would destroy.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProtectedPath {
    pub path: String,
    /// For messages, e.g. "the Compose file of stack shop".
    pub description: String,
}

/// The trash entries that the caller of a stream may list, recover and purge.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TrashAccess {
    /// The contents of host paths require the admin role.
    pub is_admin: bool,
    /// The ID of a scoped caller's account.
    pub account: Option<String>,
    /// The stack patterns that the scope of that account has now.
    pub stacks: Vec<String>,
}

impl TrashAccess {
    pub fn allows(&self, terms: &TrashTerms, is_host_path: bool) -> bool {
        let scope = Scope { stacks: self.stacks.clone(), ..Scope::default() };
        let is_in_scope = |account: &String| {
            terms.accounts.contains(account) && terms.stack.as_ref().is_some_and(|it| scope.allows_stack(it))
        };
        (self.is_admin || !is_host_path) && self.account.as_ref().is_none_or(is_in_scope)
    }
}

/// The facts from the cluster state that a node needs for a stream that replaces data or uses the trash.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DataRules {
    /// `None` if the replaced data is to be deleted at once.
    pub trash: Option<TrashMetadata>,
    pub protected_paths: Vec<ProtectedPath>,
    pub access: TrashAccess,
    /// The ID of the [`crate::VolumeHold`] to which the node reports.
    pub hold: Option<String>,
}
