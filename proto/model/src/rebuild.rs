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
}

impl Rebuild {
    /// Whether the new nodes are still joining. They are paused meanwhile, so that the first does not get all tasks.
    pub fn awaits_nodes(&self) -> bool {
        self.replacements.is_empty()
    }
}
