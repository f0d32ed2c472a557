//! The node's trash, which is also the journal of every removal and replacement of a volume's data. See ADR 42.
//!
//! Each operation has a *record*, a file in `volumes/.trash`, and a *slot*, a directory on the file system of the data.
//! The record never changes. Its file extension is the operation's [`Phase`], so progress needs no disk space.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use swarm_model::{TrashAccess, TrashCause, TrashMetadata};
use swarm_remove::remove_tree;
use swarm_volume::TRASH_PREFIX;

use super::create_volumes_directory;
use super::directory::{Directory, rename};
use super::trash_holds::TrashHolds;

const TRASH_DIRECTORY: &str = ".trash";
/// The names in a slot of the incoming data and of the data that it replaces.
pub(super) const NEW: &str = "new";
pub(super) const OLD: &str = "old";
/// The trash keeps data only while one part in this many of its disk is free.
const FREE_SPACE_DIVISOR: u64 = 5;
/// How long a task waits for the renames of an operation on its volume.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// The new data is being written. After a crash, the operation is abandoned.
    Staging,
    /// The old data is moving to the slot. From here on, an interrupted operation is completed.
    Clearing,
    Filling,
    Kept,
    Deleting,
}

impl Phase {
    const ALL: [Self; 5] = [Self::Staging, Self::Clearing, Self::Filling, Self::Kept, Self::Deleting];

    fn extension(self) -> &'static str {
        match self {
            Self::Staging => "staging",
            Self::Clearing => "clearing",
            Self::Filling => "filling",
            Self::Kept => "kept",
            Self::Deleting => "deleting",
        }
    }

    pub fn is_swapping(self) -> bool {
        matches!(self, Self::Clearing | Self::Filling)
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TrashRecord {
    pub volume: String,
    pub target: DataLocation,
    /// The directories that may hold the slot, apart from `volumes/.trash`.
    pub slot_parents: Vec<PathBuf>,
    /// The key of the entry whose data moves to the target, instead of staged data.
    pub recovers: Option<String>,
    pub cause: TrashCause,
    /// `None` if the old data is not kept.
    pub metadata: Option<TrashMetadata>,
    /// The old data gets this name beside the target, instead of staying in the trash.
    pub keep_as: Option<PathBuf>,
    /// The version of a read-only directory that the old data is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upload: Option<swarm_model::FullUpload>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct DataLocation {
    /// The path, without symbolic links above its last component.
    pub path: PathBuf,
    pub layout: DataLayout,
    /// The path as the volume names it, if it belongs to a user and not to the node's volume store.
    pub host_path: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DataLayout {
    Directory,
    /// A directory that cannot be renamed. Its entries move instead, and the slot is inside it.
    MountPoint,
    File,
    /// A directory that tasks are reading, with the relative paths at which they have other mounts.
    Live(Vec<PathBuf>),
}

#[derive(Debug, Clone)]
pub(crate) struct Entry {
    pub key: String,
    pub record: Arc<TrashRecord>,
    pub(super) phase: Phase,
    /// The start of the phase, by this node's clock.
    pub(super) since: SystemTime,
}

impl Entry {
    pub fn remaining(&self, now: SystemTime) -> Duration {
        let retention = self.record.metadata.as_ref().map_or(Duration::ZERO, |it| it.terms.retention);
        retention.saturating_sub(now.duration_since(self.since).unwrap_or_default())
    }
}

#[derive(Debug)]
pub(crate) struct Trash {
    directory: PathBuf,
    /// The parsed records, by file name. The lock also keeps a scan from missing a record that is being renamed.
    cache: Mutex<BTreeMap<PathBuf, Entry>>,
    claimed_keys: Mutex<BTreeSet<String>>,
    pub holds: TrashHolds,
}

impl Trash {
    pub(super) fn new(volumes: &Path) -> Self {
        Self {
            directory: volumes.join(TRASH_DIRECTORY),
            cache: Mutex::default(),
            claimed_keys: Mutex::default(),
            holds: TrashHolds::new(volumes.join(TRASH_DIRECTORY)),
        }
    }

    /// Returns all records, oldest first. Accesses no slot.
    pub(super) fn scan(&self) -> Vec<Entry> {
        let mut cache = self.cache.lock();
        let files = fs::read_dir(&self.directory).into_iter().flatten().flatten().map(|it| it.path());
        let found =
            files.filter_map(|path| cache.remove(&path).or_else(|| read_entry(&path)).map(|it| (path, it)));
        *cache = found.collect();
        let mut entries: Vec<Entry> = cache.values().cloned().collect();
        entries.sort_by_key(|entry| entry.since);
        entries
    }

    /// Returns the entries that the caller can recover, oldest first.
    pub fn list(&self, access: &TrashAccess) -> Vec<Entry> {
        let is_allowed = |it: &TrashRecord| {
            it.metadata
                .as_ref()
                .is_some_and(|metadata| access.allows(&metadata.terms, it.target.host_path.is_some()))
        };
        let is_kept = |it: &Entry| {
            it.phase == Phase::Kept
                && is_allowed(&it.record)
                && self.slot_path(it).is_some_and(|slot| slot.join(OLD).symlink_metadata().is_ok())
        };
        self.scan().into_iter().filter(is_kept).collect()
    }

    /// Claims an entry of [`Self::list`].
    pub fn take(&self, key: &str, access: &TrashAccess) -> io::Result<Claim<'_>> {
        let entry = self.list(access).into_iter().find(|entry| entry.key == key);
        let missing =
            || io::Error::other("the data is no longer in the trash, or another command is using it");
        entry.and_then(|entry| self.claim(entry)).ok_or_else(missing)
    }

    /// Protects an entry while an undo stops services and moves volumes, which may fill the disk.
    pub fn hold(&self, key: &str, access: &TrashAccess) -> io::Result<()> {
        let _claim = self.take(key, access)?;
        self.holds.hold_key(key);
        Ok(())
    }

    pub(super) fn is_held(&self, entry: &Entry) -> bool {
        self.holds.has_key(&entry.key) || self.holds.has_removal(entry.record.metadata.as_ref())
    }

    /// Whether data that is removed on these terms stays on the disk of `path`.
    pub(super) fn keeps(&self, metadata: Option<&TrashMetadata>, path: &Path) -> io::Result<bool> {
        if self.holds.has_removal(metadata) {
            return self.holds.store_ids().map(|()| true);
        }
        Ok(metadata.is_some() && has_spare_space(path)?)
    }

    /// Returns the slots that are inside a mount point, by each path under which a container may mount them.
    pub fn exposed_slots(&self) -> BTreeSet<PathBuf> {
        let mut slots = BTreeSet::new();
        for Entry { key, record, phase, .. } in self.scan() {
            if phase == Phase::Kept && record.target.layout == DataLayout::MountPoint {
                let named = record
                    .target
                    .host_path
                    .as_ref()
                    .map_or_else(|| self.directory.with_file_name(&record.volume), PathBuf::from);
                slots.extend([&named, &record.target.path].map(|it| it.join(slot_name(&key))));
            }
        }
        slots
    }

    /// Returns `None` if another operation uses the entry, or has changed it since the scan.
    pub(super) fn claim(&self, entry: Entry) -> Option<Claim<'_>> {
        let is_free = self.claimed_keys.lock().insert(entry.key.clone());
        let claim = is_free.then(|| Claim { trash: self, entry })?;
        let needs_it =
            |it: &Entry| it.phase.is_swapping() && it.record.recovers.as_ref() == Some(&claim.entry.key);
        let is_current = self.record_path(&claim.entry.key, claim.entry.phase).exists();
        (is_current && !self.scan().iter().any(needs_it)).then_some(claim)
    }

    /// Stores the record of a new operation. The caller then creates the slot.
    pub(super) fn begin(&self, record: TrashRecord) -> io::Result<Claim<'_>> {
        let (key, record) = (format!("{:016x}", rand::random::<u64>()), Arc::new(record));
        let path = self.record_path(&key, Phase::Staging);
        self.claimed_keys.lock().insert(key.clone());
        let claim = Claim {
            trash: self,
            entry: Entry { key, record, phase: Phase::Staging, since: SystemTime::now() },
        };
        create_volumes_directory(&self.directory)?;
        let mut file = File::create_new(&path)?;
        let written =
            file.write_all(&serde_json::to_vec(&*claim.entry.record)?).and_then(|()| file.sync_all());
        written.inspect_err(|_| drop(fs::remove_file(&path)))?;
        self.directory.ancestors().take(2).try_for_each(|it| File::open(it)?.sync_all())?;
        Ok(claim)
    }

    /// Fails with `NotFound` if the record is no longer in the phase of `entry`.
    pub(super) fn set_phase(&self, entry: &Entry, phase: Phase) -> io::Result<()> {
        let [from, to] = [entry.phase, phase].map(|it| self.record_path(&entry.key, it));
        File::open(&from)?.set_modified(SystemTime::now())?;
        {
            let _no_scan = self.cache.lock();
            rename(&from, &to)?;
        }
        File::open(&self.directory)?.sync_all()
    }

    /// Waits until the volume is wholly old or wholly new.
    pub fn await_settled(&self, volume: &str) -> io::Result<()> {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        while self.scan().iter().any(|it| it.phase.is_swapping() && it.record.volume == volume) {
            if Instant::now() >= deadline {
                return Err(io::Error::other(format!(
                    "the replacement of the data of volume {volume} has not finished: is its disk mounted? The log of \
                     swarmd has the cause"
                )));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Returns `None` if the entry has no slot, or if the slot's disk is not mounted.
    pub fn slot_path(&self, entry: &Entry) -> Option<PathBuf> {
        self.slot_candidates(entry).find(|path| path.symlink_metadata().is_ok())
    }

    pub(super) fn is_in_store(&self, entry: &Entry) -> bool {
        self.directory.join(slot_name(&entry.key)).exists()
    }

    fn slot_candidates(&self, entry: &Entry) -> impl Iterator<Item = PathBuf> {
        let parents =
            self.directory.canonicalize().into_iter().chain(entry.record.slot_parents.iter().cloned());
        parents.map(|parent| parent.join(slot_name(&entry.key)))
    }

    pub(super) fn open_slot(&self, entry: &Entry) -> io::Result<Directory> {
        let missing =
            || io::Error::other(format!("the disk of {} is not mounted", entry.record.target.path.display()));
        Directory::open(&self.slot_path(entry).ok_or_else(missing)?)
    }

    fn record_path(&self, key: &str, phase: Phase) -> PathBuf {
        self.directory.join(format!("{key}.{}", phase.extension()))
    }
}

/// The exclusive right to change an entry.
pub(crate) struct Claim<'a> {
    pub(super) trash: &'a Trash,
    pub entry: Entry,
}

impl Claim<'_> {
    /// Creates the slot beside the data, and moves it to the first candidate that a rename can reach. That keeps it out
    /// of the user's project, and proves that the data can be renamed into it.
    pub(super) fn create_slot(&self) -> io::Result<Directory> {
        let mut candidates: Vec<PathBuf> = self.trash.slot_candidates(&self.entry).collect();
        let nearest = candidates.pop().ok_or(io::ErrorKind::NotFound)?;
        let (parent, name) = Directory::open_parent(&nearest)?;
        create_volumes_directory(&parent.join(name))?;
        let path =
            candidates.iter().find(|path| rename(&parent.join(name), path).is_ok()).unwrap_or(&nearest);
        Directory::open_parent(path)?.0.sync()?;
        Directory::open(path)
    }

    /// An import into a directory of the store is unpacked here, under the volume's name, and then moves to the slot.
    pub(super) fn import_path(&self) -> PathBuf {
        self.trash
            .directory
            .with_file_name(format!(".import-{}.{}", self.entry.record.volume, self.entry.key))
    }

    pub(super) fn advance(&mut self, phase: Phase) -> io::Result<()> {
        self.trash.set_phase(&self.entry, phase)?;
        self.entry.phase = phase;
        Ok(())
    }

    /// Deletes the slot and then the record.
    pub fn delete(mut self) -> io::Result<()> {
        // The removal of its volume may have cancelled the operation already.
        if !self.trash.record_path(&self.entry.key, Phase::Deleting).exists() {
            self.advance(Phase::Deleting)?;
        }
        remove_tree(self.import_path())?;
        if let Some(slot) = self.trash.slot_path(&self.entry) {
            let (parent, name) = Directory::open_parent(&slot)?;
            remove_tree(parent.join(name))?;
            parent.sync()?;
        }
        fs::remove_file(self.trash.record_path(&self.entry.key, Phase::Deleting))
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.trash.claimed_keys.lock().remove(&self.entry.key);
    }
}

fn slot_name(key: &str) -> String {
    format!("{TRASH_PREFIX}{key}")
}

fn read_entry(path: &Path) -> Option<Entry> {
    let (key, extension) = path.file_name()?.to_str()?.split_once('.')?;
    let phase = Phase::ALL.into_iter().find(|phase| phase.extension() == extension)?;
    let record = Arc::new(serde_json::from_slice(&fs::read(path).ok()?).ok()?);
    Some(Entry { key: key.to_owned(), record, phase, since: path.metadata().ok()?.modified().ok()? })
}

/// Whether the disk of `path` can keep removed data.
pub(crate) fn has_spare_space(path: &Path) -> io::Result<bool> {
    spare_bytes(path).map(|it| it.is_some())
}

/// Returns the free space beyond the share that must stay free. As in `df`, blocks that are reserved for root do not count.
pub(crate) fn spare_bytes(path: &Path) -> io::Result<Option<u64>> {
    let disk = rustix::fs::statvfs(path)?;
    let usable_blocks = disk.f_blocks.saturating_sub(disk.f_bfree).saturating_add(disk.f_bavail);
    let blocks = disk.f_bavail.checked_sub(usable_blocks / FREE_SPACE_DIVISOR);
    Ok(blocks
        .filter(|_| disk.f_favail >= disk.f_files / FREE_SPACE_DIVISOR)
        .map(|it| it.saturating_mul(disk.f_frsize)))
}
