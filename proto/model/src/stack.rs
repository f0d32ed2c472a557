//! Stacks: services that are deployed together, with their networks, volumes, secrets and configs.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{
    Actor, ChangeDetail, FileKey, MAX_CHANGE_BYTES, NetworkSpec, Preview, RevisionOutcome, ServiceSpec,
    StackChange, Timestamp, VolumeScope, shorten,
};

/// A stack's replicated state. The objects that belong to a stack have the label [`Stack::LABEL`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stack {
    /// The name is unique among stacks.
    pub name: String,
    /// The log index of the last deployment.
    pub version: u64,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    pub revision: u64,
    /// The last [`Stack::MAX_REVISIONS`] revisions and the last successful one, by number. Empty after removal.
    pub revisions: BTreeMap<u64, Arc<StackRevision>>,
    /// The last revision in which all services ran. The stack rolls back to it if a service fails.
    pub proven: Option<u64>,
    pub status: StackStatus,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preview: Option<Preview>,
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub verification: Option<crate::Verification>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StackRevision {
    pub at: Timestamp,
    /// The operator who deployed the revision, or `None` for an automatic rollback.
    pub by: Option<Actor>,
    /// The changes as text, which state formats before 14 store instead of `changes`.
    pub summary: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<StackChange>,
    /// For a rollback, the earlier revision that this revision restores.
    #[serde(rename = "back_to")]
    pub rollback_to: Option<u64>,
    /// The service specs by name, each with the versions of its secrets and configs.
    pub services: BTreeMap<String, Arc<ServiceSpec>>,
    pub networks: BTreeMap<String, NetworkSpec>,
    pub volumes: BTreeMap<String, VolumeSpec>,
    pub files: Vec<FileKey>,
    /// Recorded when the next revision replaces this one. Read it with [`Stack::outcome`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcome: Option<RevisionOutcome>,
    /// Only formats 15 and 16 store this: the state format of the release that deployed each service.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub client_formats: BTreeMap<String, u32>,
    #[serde(default, skip_serializing_if = "crate::ProjectRecord::is_empty")]
    pub project: crate::ProjectRecord,
    /// The backup schedules that the stack declared, by volume. Recorded when the next revision replaces this one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub backups: BTreeMap<String, crate::BackupSchedule>,
}

impl StackRevision {
    /// Returns the revision's changes, from the typed `changes` or else from the `summary` text of older formats.
    pub fn detail(&self) -> ChangeDetail {
        if self.changes.is_empty() {
            return ChangeDetail::Message(self.summary.clone());
        }
        ChangeDetail::Deployed(self.changes.clone())
    }

    /// Returns the revision's changes as one line, for display.
    pub fn description(&self) -> String {
        let mut text = self.detail().to_string();
        shorten(&mut text, MAX_CHANGE_BYTES);
        text
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSpec {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub scope: VolumeScope,
    /// The desired number of warm copies: replicas on other nodes that are a few seconds old.
    pub warm_copies: u32,
    /// If set, `warm_copies` also applies to an existing volume, which joins the stack's [`crate::WarmGroup`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_lag: Option<std::time::Duration>,
    /// The host path that should back the volume. Revisions omit it, so a rollback never restores an older path.
    #[serde(skip)]
    pub host_path: Option<crate::VolumeHostPath>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StackStatus {
    pub state: StackState,
    /// The start of the deployment, by the clock of the leader that accepted it.
    pub since: Timestamp,
    /// If set, a failed service follows only its own update policy, and the whole stack is not rolled back.
    pub keep_failed: bool,
    /// The reason for a failure, or empty.
    pub message: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub second_try: Option<crate::SecondTry>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum StackState {
    Deploying,
    Done,
    /// The deployment failed, and its objects stay unchanged.
    Failed,
    /// The stack is returning to the revision before a failed deployment.
    RollingBack,
    RolledBack,
    /// The stack's services are removed or stopping. Its other objects are removed once they are unused.
    Removing,
}

impl Stack {
    /// Docker's label for all objects of a stack. The value is the stack's name.
    pub const LABEL: &str = "com.docker.stack.namespace";
    /// Docker Compose's label for the objects of a project. The value is the project's name.
    pub const COMPOSE_PROJECT_LABEL: &str = "com.docker.compose.project";
    /// Docker Compose's container label that is `True` for a container of `compose run`.
    pub const COMPOSE_ONE_OFF_LABEL: &str = "com.docker.compose.oneoff";
    /// The default names of a Compose file, in order of preference.
    pub const COMPOSE_FILES: [&str; 4] =
        ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
    /// The number of revisions that `stack rollback` can return to.
    pub const MAX_REVISIONS: usize = 10;

    /// Returns the current revision, or `None` once the stack is removed.
    pub fn current_revision(&self) -> Option<&Arc<StackRevision>> {
        self.revisions.get(&self.revision)
    }
}
