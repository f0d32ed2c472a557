//! Completes interrupted operations, and deletes the trash entries that have expired or whose disk is short of space.

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, SystemTime};

use crate::volumes::VolumeStore;
use crate::volumes::directory::Directory;
use crate::volumes::trash::{Entry, Phase, has_spare_space};

/// Beyond this number, the stack with the most entries loses its oldest one.
const MAX_ENTRIES: usize = 1024;
/// One of these versions may be that of a failed release.
const KEPT_UPLOADS: usize = 2;
/// The record of a slot that cannot be found outlives its expiry by this long, because the disk may be mounted again.
const MISSING_SLOT_GRACE: Duration = Duration::from_secs(30 * 24 * 3600);

/// The disks are swept separately, because a user's file system may hang.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Disks {
    Store,
    Others,
}

impl VolumeStore {
    /// Returns the errors, each with its volume.
    pub(crate) fn sweep(&self, disks: Disks, now: SystemTime) -> Vec<(String, String)> {
        // A removal does not begin before its hold is stored, so a failure here only delays a release.
        let _ = self.trash().holds.store_ids();
        let mut entries = self.trash().scan();
        let excess = find_excess(&entries);
        entries.retain(|entry| self.trash().is_in_store(entry) == (disks == Disks::Store));
        // Tasks wait for interrupted renames, and leftovers must go before any data that can be recovered.
        entries.sort_by_key(|it| (!it.phase.is_swapping(), it.phase == Phase::Kept));
        let sweep = |entry: Entry| {
            let (volume, is_excess) = (entry.record.volume.clone(), excess.as_ref() == Some(&entry.key));
            self.sweep_entry(entry, is_excess, now).err().map(|error| (volume, error.to_string()))
        };
        entries.into_iter().filter_map(sweep).collect()
    }

    /// A stack can be rolled back at any time, so the latest earlier versions of a directory do not expire.
    fn is_previous_upload(&self, entry: &Entry) -> bool {
        let is_version = |it: &Entry| it.record.volume == entry.record.volume && it.record.upload.is_some();
        is_version(entry)
            && self.directory().join(&entry.record.volume).exists()
            && self
                .trash()
                .scan()
                .into_iter()
                .rev()
                .filter(is_version)
                .take(KEPT_UPLOADS)
                .any(|it| it.key == entry.key)
    }

    fn sweep_entry(&self, entry: Entry, is_excess: bool, now: SystemTime) -> io::Result<()> {
        if entry.phase.is_swapping() {
            return self.trash().claim(entry).map_or(Ok(()), |mut claim| self.swap(&mut claim).map(drop));
        }
        if entry.phase == Phase::Kept && self.trash().is_held(&entry) {
            return Ok(());
        }
        let slot = self.trash().slot_path(&entry);
        let lacks_space = slot.as_ref().is_some_and(|slot| has_spare_space(slot).is_ok_and(|has| !has));
        let is_due = match slot {
            Some(_) => {
                entry.phase != Phase::Kept
                    || entry.remaining(now).is_zero() && !self.is_previous_upload(&entry)
                    || lacks_space
            }
            None => {
                entry.since + MISSING_SLOT_GRACE < now && entry.remaining(now - MISSING_SLOT_GRACE).is_zero()
            }
        };
        let Some(claim) = (is_due || is_excess).then_some(entry).and_then(|it| self.trash().claim(it)) else {
            return Ok(());
        };
        let volume = claim.entry.record.volume.clone();
        claim.delete()?;
        match lacks_space {
            true => tracing::warn!(volume, "the disk is short of space; deleted data from the trash"),
            false => tracing::info!(volume, "deleted data from the trash"),
        }
        // Some file systems free the space later, and the next entry must not be deleted meanwhile.
        slot.filter(|_| lacks_space)
            .map_or(Ok(()), |slot| Directory::open_parent(&slot)?.0.sync_file_system())
    }
}

fn find_excess(entries: &[Entry]) -> Option<String> {
    let mut by_stack: BTreeMap<_, Vec<&Entry>> = BTreeMap::new();
    for entry in entries.iter().filter(|it| entries.len() > MAX_ENTRIES && it.phase == Phase::Kept) {
        by_stack.entry(entry.record.metadata.as_ref().map(|it| &it.terms.stack)).or_default().push(entry);
    }
    Some(by_stack.into_values().max_by_key(Vec::len)?.first()?.key.clone())
}
