//! Holds: the replicated record of an operation that replaces the data of volumes. No task may use those volumes
//! meanwhile. See ADR 43.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{NodeId, SuspensionCause, Timestamp};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeHold {
    pub id: String,
    pub operation: VolumeOperation,
    pub volumes: BTreeMap<String, HeldData>,
    pub holder: Holder,
    pub since: Timestamp,
    /// The log index of the last renewal. `None` once the holder has finished or has timed out.
    pub renewal: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeOperation {
    Restore,
    Import,
    Undo,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Holder {
    /// One request on this node. Services with tasks on other nodes, which use other data, keep running.
    Stream(NodeId),
    /// A client that replaces several volumes in turn. The hold's ID is also its undo ID.
    Client {
        /// The arguments of `stack restore` or `volume undo` that continue the operation. They are untrusted.
        arguments: Vec<String>,
        is_scoped: bool,
        /// For an undo, the IDs of the operations that it takes back.
        undone_ids: BTreeSet<String>,
    },
}

/// The data that a held volume has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum HeldData {
    Old,
    /// The node was allowed to replace the data, and has not confirmed that it did.
    Unknown,
    New,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum HoldEvent {
    Renew,
    /// The node is about to replace the volume's data. It must not do so if this event is rejected.
    Replacing,
    Replaced,
    StreamEnded,
    /// The holder replaces nothing more.
    Finish,
}

impl VolumeHold {
    pub const RENEWAL_INTERVAL: Duration = Duration::from_secs(3);
    /// A holder that has sent no renewal for this long counts as finished.
    pub const TIMEOUT: Duration = Duration::from_secs(15);

    /// Whether all volumes are old or all are new. A node replaces a single volume atomically.
    pub fn is_consistent(&self) -> bool {
        let are_all = |data| self.volumes.values().all(|it| *it == data);
        self.volumes.len() <= 1 || are_all(HeldData::Old) || are_all(HeldData::New)
    }

    fn undone_ids(&self) -> impl Iterator<Item = &String> {
        match &self.holder {
            Holder::Client { undone_ids, .. } => Some(undone_ids),
            Holder::Stream(_) => None,
        }
        .into_iter()
        .flatten()
    }

    /// Returns what a volume of this hold has after `other` has replaced it.
    pub fn data_after(&self, other: &Self) -> HeldData {
        let continues =
            other.id == self.id || other.undone_ids().any(|id| self.undone_ids().any(|own| own == id));
        if other.undone_ids().any(|id| *id == self.id) {
            HeldData::Old
        } else if continues || other.operation != VolumeOperation::Undo {
            HeldData::New
        } else {
            HeldData::Unknown
        }
    }

    pub fn cause(&self) -> SuspensionCause {
        match self.operation {
            _ if self.renewal.is_none() => SuspensionCause::MixedData,
            VolumeOperation::Restore | VolumeOperation::Undo => SuspensionCause::Restore,
            VolumeOperation::Import => SuspensionCause::Import,
        }
    }
}
