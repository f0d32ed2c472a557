//! The record of where a service last mounted a volume.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{Mount, MountKind, NodeId, ServiceMode, ServiceSpec, Timestamp};

/// A service stopped mounting a volume at a container path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unmount {
    pub service: String,
    pub stack: Option<String>,
    pub mount: Mount,
    pub at: Timestamp,
    /// The service had this mount when it was removed, and no service with its name was created since.
    pub is_service_removed: bool,
    /// For a per-node volume of a removed service, the node whose copy each slot used.
    pub slot_nodes: BTreeMap<u32, NodeId>,
}

impl Unmount {
    /// The number of records that one volume keeps.
    pub const MAX_PER_VOLUME: usize = 32;
}

/// The nodes where a removed service left data in bind mounts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedBinds {
    pub service: String,
    pub sources: BTreeSet<String>,
    pub slot_nodes: BTreeMap<u32, NodeId>,
}

impl RemovedBinds {
    /// The number of records that a cluster keeps. The oldest is dropped first.
    pub const MAX_RECORDS: usize = 1024;

    /// Returns the bind mount sources that pin a replicated service's slots to the nodes that have their data.
    pub fn sources_of(spec: &ServiceSpec) -> BTreeSet<String> {
        let is_tied = spec.keeps_data() && matches!(spec.mode, ServiceMode::Replicated { .. });
        let source = |mount: &Mount| match &mount.kind {
            MountKind::Bind { source, .. } if (Mount { read_only: false, ..mount.clone() }).holds_data() => {
                Some(source.clone())
            }
            _ => None,
        };
        spec.task.container.mounts.iter().filter(|_| is_tied).filter_map(source).collect()
    }
}
