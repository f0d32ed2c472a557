//! Decides whether an update to a versioned table is applied.

use swarm_model::TableVersion;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UpdateVerdict {
    Replace,
    ApplyDelta,
    /// The update is a delta from another version, so the full table must be requested.
    Gap,
    /// The update comes from a former leader, whose Raft term is older than the newest one seen.
    FromDeposedLeader,
    /// The update is older than the local version, or the full table has already been requested.
    Stale,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct VersionTracker {
    /// The version of the local table. `None` if no update has arrived since the process started.
    version: Option<TableVersion>,
    /// Whether the full table was requested and has not arrived yet.
    awaits_full_table: bool,
    /// Whether the local table was received in the latest session.
    is_from_session: bool,
}

impl VersionTracker {
    /// Classifies and records an update. `base` is `None` for a full table. `epoch` is the highest Raft term seen.
    pub fn record_update(
        &mut self,
        epoch: u64,
        base: Option<TableVersion>,
        version: TableVersion,
    ) -> UpdateVerdict {
        let verdict = self.classify(epoch, base, version);
        match verdict {
            UpdateVerdict::Replace | UpdateVerdict::ApplyDelta => {
                *self = Self { version: Some(version), awaits_full_table: false, is_from_session: true }
            }
            UpdateVerdict::Gap => self.awaits_full_table = true,
            UpdateVerdict::FromDeposedLeader | UpdateVerdict::Stale => {}
        }
        verdict
    }

    fn classify(&self, epoch: u64, base: Option<TableVersion>, version: TableVersion) -> UpdateVerdict {
        if version.epoch < epoch {
            return UpdateVerdict::FromDeposedLeader;
        }
        match (base, self.version) {
            (None, Some(local)) if version < local => UpdateVerdict::Stale,
            (None, _) => UpdateVerdict::Replace,
            (Some(_), _) if self.awaits_full_table => UpdateVerdict::Stale,
            (Some(base), Some(local)) if base == local && version >= local => UpdateVerdict::ApplyDelta,
            (Some(_), _) => UpdateVerdict::Gap,
        }
    }

    pub fn version(&self) -> Option<TableVersion> {
        self.version
    }

    pub fn is_from_session(&self) -> bool {
        self.is_from_session
    }

    /// Forgets a pending request for the full table, because a new session will not respond to it.
    pub fn reset_for_new_session(&mut self) {
        (self.awaits_full_table, self.is_from_session) = (false, false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(epoch: u64, number: u64) -> TableVersion {
        TableVersion { epoch, number }
    }

    #[test]
    fn a_delta_applies_only_to_its_base_version() {
        let mut table = VersionTracker::default();
        assert_eq!(table.record_update(0, Some(version(1, 1)), version(1, 2)), UpdateVerdict::Gap);
        let verdict = table.record_update(0, Some(version(1, 2)), version(1, 3));
        assert_eq!(verdict, UpdateVerdict::Stale, "asked already");
        assert_eq!(table.record_update(0, None, version(1, 3)), UpdateVerdict::Replace);
        assert_eq!(table.record_update(1, Some(version(1, 3)), version(1, 5)), UpdateVerdict::ApplyDelta);
        assert_eq!(table.record_update(1, Some(version(1, 3)), version(1, 6)), UpdateVerdict::Gap);
        assert_eq!(table.record_update(1, None, version(1, 4)), UpdateVerdict::Stale);
        assert_eq!(table.version(), Some(version(1, 5)));
    }

    #[test]
    fn updates_from_a_deposed_leader_are_rejected() {
        let mut table = VersionTracker::default();
        assert_eq!(table.record_update(3, None, version(2, 9)), UpdateVerdict::FromDeposedLeader);
        assert_eq!(table.record_update(3, None, version(3, 1)), UpdateVerdict::Replace);
        assert_eq!(
            table.record_update(4, Some(version(3, 1)), version(3, 2)),
            UpdateVerdict::FromDeposedLeader
        );
        assert_eq!(table.version(), Some(version(3, 1)));
    }
}
