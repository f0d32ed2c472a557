//! The steps and results of restores.

use swarm_model::restore::plan::StoredBackup;
use swarm_model::{BackupLocation, Timestamp};

use super::required;
use crate::v1 as wire;

enums! {
    RestoreFailureKind: "kind of failure" { Rejected, Denied, Interrupted, TimedOut };
}

messages! {
    RestoreStep |it| {
        volume as name, node, source as of, backup, is_encrypted, replaces as replace, together;
        from_wire { location: BackupLocation::try_from(&required("backup location", it.place)?)? }
        to_wire { place: Some((&it.location).into()) }
    }
    NewOwner { node, volume as name, epoch, empty_volumes as empty }
    RestoreFailure { kind, reason }
}

impl From<wire::Backup> for StoredBackup {
    fn from(it: wire::Backup) -> Self {
        Self {
            name: it.name,
            at: Timestamp::from_micros(it.at),
            bytes: it.bytes,
            is_scheduled: it.scheduled,
            is_unverified: it.unverified,
            is_inconsistent: it.inconsistent,
            is_incomplete: it.incomplete,
            is_encrypted: it.encrypted,
            is_empty: it.empty,
        }
    }
}

impl From<wire::RestoreStep> for wire::RestoreVolume {
    fn from(step: wire::RestoreStep) -> Self {
        let wire::RestoreStep { name, node, place, of, backup, is_encrypted: _, replace, together } = step;
        Self { name, node, place, of, backup, replace, together, ..Self::default() }
    }
}
