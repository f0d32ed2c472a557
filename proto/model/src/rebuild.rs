//! A cluster that was rebuilt on new servers from a backup.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Node, NodeId, Timestamp};

/// Exists until an operator confirms that the original cluster no longer runs. Until then, no backup schedule runs and
/// no backup is deleted, because both clusters use the same backup locations.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rebuild {
    pub started_at: Timestamp,
    /// The time of the cluster backup.
    pub backup_at: Timestamp,
    pub former_nodes: Vec<Node>,
    /// The node that takes the place of each former node.
    pub replacements: BTreeMap<NodeId, NodeId>,
    /// Whether scheduled jobs wait for the confirmation.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub holds_jobs: bool,
}

impl Rebuild {
    /// Whether the new nodes are still joining. They are paused meanwhile, so that the first does not get all tasks.
    pub fn awaits_nodes(&self) -> bool {
        self.replacements.is_empty()
    }
}

/// What a client needs to know about a stored cluster backup to plan a rebuild. It cannot read the state itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupContents {
    pub volumes: Vec<ListedVolume>,
    pub scheduled_jobs: Vec<String>,
    pub missing_images: Vec<String>,
    /// The platforms on which the services' images may run, by image name.
    #[serde(default)]
    pub image_platforms: std::collections::BTreeSet<(String, Vec<crate::Platform>)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedVolume {
    pub name: String,
    /// See [`crate::restore::plan::VolumeBackups::services`].
    pub services: Vec<String>,
    pub is_per_node: bool,
    /// The location and the interval of its schedule.
    pub schedule: Option<(String, std::time::Duration)>,
}

impl BackupContents {
    /// The name in the backup's archive.
    pub const FILE: &str = "contents.json";
}
