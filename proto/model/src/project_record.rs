//! The record of where a deployment stores each path of its Compose project. See ADR 34.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::NodeId;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectRecord {
    /// By the path as the Compose files write it, e.g. `./data`.
    pub paths: BTreeMap<String, PathRecord>,
    /// The absolute paths of the Compose files, if the client ran on a node.
    pub files: Vec<String>,
    /// Whether a CI job created the stack. Later jobs store their new writable directories in volumes too.
    pub is_from_ci: bool,
    /// The read-only directories whose files this revision replaced, by volume name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub deliveries: BTreeMap<String, Delivery>,
    /// The node that the stack's new data prefers. Only a stack's first deployment sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home_node: Option<NodeId>,
    /// By service name, the nodes that have the service's host paths, if other nodes lack them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub path_nodes: BTreeMap<String, PathNodes>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathNodes {
    pub nodes: BTreeSet<NodeId>,
}

/// A version of a directory that services only read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FullUpload {
    /// The latest modification time, in microseconds since the Unix epoch.
    pub newest_micros: u64,
    pub bytes: u64,
    pub digest: u64,
}

/// The replacement of one version of a directory by another.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivery {
    pub before: FullUpload,
    pub after: FullUpload,
    /// 0 if a client has uploaded `after`. For a rollback, the node takes `after` from its trash, and this number
    /// exceeds that of every earlier rollback.
    pub rollback: u64,
}

impl ProjectRecord {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathRecord {
    pub storage: PathStorage,
    /// For a direct mount, the path without symbolic links.
    pub real_path: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PathStorage {
    /// Services mount the real path on its node.
    Direct,
    /// Services mount a volume that started as a copy of the path.
    Volume,
    /// The files are part of each deployment, as configs and secrets.
    Upload,
}

impl PathStorage {
    pub const ALL: [Self; 3] = [Self::Direct, Self::Volume, Self::Upload];

    /// The value in `x-swarm.storage`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Volume => "volume",
            Self::Upload => "upload",
        }
    }
}
