//! The trash entries that are safe from expiry and from lack of space, because an operation may still need them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use swarm_model::TrashMetadata;

use super::create_volumes_directory;

/// How long an entry is safe after an undo has chosen it.
const UNDO_HOLD_TIME: Duration = Duration::from_secs(3600);
/// An empty file with this suffix keeps the hold of an ID over a restart.
const MARKER_SUFFIX: &str = ".held";

#[derive(Debug)]
pub(crate) struct TrashHolds {
    directory: PathBuf,
    /// The entries that an undo is about to recover, each with the start of that undo.
    keys: Mutex<BTreeMap<String, Instant>>,
    /// The removals that the leader may reverse. `None` until it has sent them.
    ids: Mutex<Option<BTreeSet<String>>>,
    marker_lock: Mutex<()>,
}

impl TrashHolds {
    pub(super) fn new(directory: PathBuf) -> Self {
        Self { directory, keys: Mutex::default(), ids: Mutex::default(), marker_lock: Mutex::default() }
    }

    pub(super) fn hold_key(&self, key: &str) {
        let mut held = self.keys.lock();
        held.retain(|_, since| since.elapsed() < UNDO_HOLD_TIME);
        held.insert(key.to_owned(), Instant::now());
    }

    pub(super) fn has_key(&self, key: &str) -> bool {
        self.keys.lock().get(key).is_some_and(|since| since.elapsed() < UNDO_HOLD_TIME)
    }

    /// Does no I/O. The next removal or sweep stores the change.
    pub fn set_ids(&self, mut ids: BTreeSet<String>) {
        ids.retain(|id| id.bytes().all(|it| it.is_ascii_alphanumeric()));
        *self.ids.lock() = Some(ids);
    }

    pub(super) fn has_removal(&self, metadata: Option<&TrashMetadata>) -> bool {
        metadata.is_some_and(|TrashMetadata { terms, .. }| {
            let known = self.ids.lock().as_ref().map(|ids| ids.contains(&terms.id));
            known.unwrap_or_else(|| self.marked_ids().contains(&terms.id))
        })
    }

    pub(super) fn store_ids(&self) -> io::Result<()> {
        let _guard = self.marker_lock.lock();
        let Some(wanted) = self.ids.lock().clone() else { return Ok(()) };
        let (marked, path) = (self.marked_ids(), |id| self.directory.join(format!("{id}{MARKER_SUFFIX}")));
        if marked == wanted {
            return Ok(());
        }
        create_volumes_directory(&self.directory)?;
        marked.difference(&wanted).try_for_each(|id| fs::remove_file(path(id)))?;
        wanted.difference(&marked).try_for_each(|id| File::create(path(id)).map(drop))?;
        File::open(&self.directory)?.sync_all()
    }

    fn marked_ids(&self) -> BTreeSet<String> {
        let files = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        files
            .filter_map(|it| Some(it.file_name().to_str()?.strip_suffix(MARKER_SUFFIX)?.to_owned()))
            .collect()
    }
}
