//! What steps of builds have left, for later builds: kept below a ceiling, least recently used first to go.
//!
//! What builds that run are made of is never removed; it may be above the ceiling for as long as they do. Where the disk runs short,
//! the rest goes before a build fails.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::SystemTime;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use swarm_build::Sharing;
use swarm_image::{Digest, PackedLayer, Room, pack_layer};
use swarm_remove::remove_tree;
use swarm_runtime::stored_bytes;

/// Of the disk, all layers and caches of builds may take this part, and so much at the most.
const PART: u64 = 5;
const AT_MOST_BYTES: u64 = 50 << 30;
/// Counts up whenever the same step comes to leave other files than in an earlier version.
const RULES: u32 = 2;

pub(super) struct Store {
    directory: PathBuf,
    limit_bytes: u64,
    /// Of this boot of the machine: files that were written in an earlier one and never synced may be damaged.
    pub boot: String,
    next: AtomicU64,
    layers: Mutex<BTreeMap<String, Weak<Layer>>>,
    caches: Mutex<BTreeMap<String, usize>>,
    /// Held by who removes something.
    shrinking: Mutex<()>,
    /// Held while a cache of `RUN --mount` is taken, and filled if it is new.
    pub filling: Mutex<()>,
}

/// A layer that somebody uses.
#[derive(Debug)]
pub(super) struct Layer {
    directory: PathBuf,
    /// When its step was done, in seconds since 1970.
    pub made_s: i64,
}

#[derive(PartialEq, Serialize, Deserialize)]
struct Record {
    layer: String,
    bytes: u64,
    made_s: i64,
    /// In which its files were written; `None`: they have been synced since.
    boot: Option<String>,
}

/// The record of a step or a cache, as it was counted.
struct Entry {
    used: SystemTime,
    bytes: u64,
    path: PathBuf,
    /// `None`: it is a cache.
    layer: Option<String>,
}

/// A directory for what is being made; it goes with this.
pub(super) struct Scratch {
    path: PathBuf,
    next: AtomicU64,
}

impl Scratch {
    /// Something in it that has this name.
    pub fn named(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// A new directory in it.
    pub fn directory(&self) -> io::Result<PathBuf> {
        let path = self.path.join(self.next.fetch_add(1, Ordering::Relaxed).to_string());
        fs::create_dir(&path)?;
        Ok(path)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(error) = remove(&self.path) {
            tracing::warn!(%error, path = %self.path.display(), "cannot remove temporary build files; they remain until swarmd restarts");
        }
    }
}

/// A directory of `RUN --mount=type=cache`, while somebody uses it.
pub(super) struct CacheUse {
    store: Arc<Store>,
    id: String,
    pub path: PathBuf,
}

impl Drop for CacheUse {
    fn drop(&mut self) {
        let mut caches = self.store.caches.lock();
        let users = caches.get_mut(&self.id).expect("it is used");
        *users -= 1;
        if *users == 0 {
            caches.remove(&self.id);
        }
    }
}

impl Layer {
    /// No other layer of this node ever has it.
    pub fn name(&self) -> String {
        name(&self.directory)
    }

    /// The layer as overlayfs has it.
    pub fn files(&self) -> PathBuf {
        self.directory.join("files")
    }

    pub fn archive(&self) -> io::Result<File> {
        File::open(self.directory.join("archive"))
    }

    /// Packs it unless that was done before.
    pub fn pack(&self, proceed: impl Fn() -> io::Result<()>) -> io::Result<PackedLayer> {
        if let Some(packed) = self.packed() {
            return Ok(packed);
        }
        // Two builds may do it at the same time, with the same outcome.
        let name = format!("../../unfinished/{}.{:?}", self.name(), std::thread::current().id());
        let fresh = self.directory.join(name);
        let packed = pack_layer(&self.files(), File::create(&fresh)?, proceed);
        let packed = packed.inspect_err(|_| drop(fs::remove_file(&fresh)))?;
        fs::rename(&fresh, self.directory.join("archive"))?;
        fs::write(self.directory.join("packed.json"), serde_json::to_vec(&packed)?)?;
        Ok(packed)
    }

    /// `None`: it is not, or not yet.
    pub fn packed(&self) -> Option<PackedLayer> {
        let record = fs::read(self.directory.join("packed.json")).ok()?;
        serde_json::from_slice(&record).ok().filter(|_| self.directory.join("archive").exists())
    }
}

impl Store {
    pub fn open(directory: &Path) -> io::Result<Self> {
        for name in ["steps", "layers", "caches"] {
            DirBuilder::new().recursive(true).mode(0o700).create(directory.join(name))?;
        }
        let next = u64::try_from(jiff::Timestamp::now().as_microsecond()).unwrap_or(0);
        let unfinished = directory.join("unfinished");
        if unfinished.exists() {
            // A layer that nothing leads to: the next look removes it. The agent does not wait for that, nor for the sizes of all else.
            fs::rename(&unfinished, directory.join("layers").join(next.to_string()))?;
        }
        // On a full disk nothing is built.
        let _ = DirBuilder::new().mode(0o700).create(unfinished);
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned();
        let room = Room::of(directory)?;
        Ok(Self {
            directory: directory.to_owned(),
            limit_bytes: (room.total_bytes / PART).min(AT_MOST_BYTES),
            boot,
            next: AtomicU64::new(next + 1),
            layers: Mutex::default(),
            caches: Mutex::default(),
            shrinking: Mutex::default(),
            filling: Mutex::default(),
        })
    }

    pub fn new_name(&self) -> String {
        self.next.fetch_add(1, Ordering::Relaxed).to_string()
    }

    pub fn scratch(&self) -> io::Result<Scratch> {
        let path = self.directory.join("unfinished").join(self.new_name());
        fs::create_dir_all(&path)?;
        Ok(Scratch { path, next: AtomicU64::new(0) })
    }

    pub fn key(&self, text: &str) -> String {
        Digest::of(format!("{RULES} {text}").as_bytes()).hex()
    }

    fn record_path(&self, key: &str) -> PathBuf {
        self.directory.join("steps").join(format!("{key}.json"))
    }

    /// What a step has left before.
    pub fn find(&self, key: &str) -> Option<Arc<Layer>> {
        let path = self.record_path(key);
        let mut layers = self.layers.lock();
        let record = self.read(&path)?;
        File::open(&path).and_then(|file| file.set_modified(SystemTime::now())).ok()?;
        Some(self.hold(&mut layers, &record))
    }

    /// A record of a layer that is there, whole.
    fn read(&self, path: &Path) -> Option<Record> {
        let record: Record = serde_json::from_slice(&fs::read(path).ok()?).ok()?;
        let is_whole = record.boot.as_ref().is_none_or(|boot| *boot == self.boot);
        (is_whole && self.directory.join("layers").join(&record.layer).join("files").exists())
            .then_some(record)
    }

    fn hold(&self, layers: &mut BTreeMap<String, Weak<Layer>>, record: &Record) -> Arc<Layer> {
        if let Some(layer) = layers.get(&record.layer).and_then(Weak::upgrade) {
            return layer;
        }
        let directory = self.directory.join("layers").join(&record.layer);
        let layer = Arc::new(Layer { directory, made_s: record.made_s });
        layers.insert(record.layer.clone(), Arc::downgrade(&layer));
        layer
    }

    /// Takes what a step has left: `files` is renamed, never copied.
    pub fn add(&self, key: &str, files: &Path) -> io::Result<Arc<Layer>> {
        let bytes = self.size(files)?;
        let made_s = jiff::Timestamp::now().as_second();
        let record = Record { layer: self.new_name(), bytes, made_s, boot: Some(self.boot.clone()) };
        let layer = self.hold(&mut self.layers.lock(), &record);
        fs::create_dir(&layer.directory)?;
        fs::rename(files, layer.files())?;
        let _records = self.layers.lock();
        self.write(&self.record_path(key), &record)?;
        Ok(layer)
    }

    /// A tree that is too deep to be counted is too large to be kept.
    fn size(&self, files: &Path) -> io::Result<u64> {
        let (bytes, is_all) = stored_bytes(files, u64::MAX)?;
        Ok(if is_all { bytes } else { bytes.max(self.limit_bytes + 1) })
    }

    fn write(&self, path: &Path, record: &Record) -> io::Result<()> {
        let fresh = self.directory.join("unfinished").join(format!("{}.json", self.new_name()));
        fs::write(&fresh, serde_json::to_vec(record)?)?;
        fs::rename(fresh, path)
    }

    /// A cache, and whether it is new. `WouldBlock`: it is wanted for one alone, and somebody has it.
    pub fn use_cache(
        self: &Arc<Self>,
        id: &str,
        sharing: Sharing,
        is_fresh: bool,
    ) -> io::Result<(CacheUse, bool)> {
        let mut caches = self.caches.lock();
        let digest = Digest::of(id.as_bytes()).hex();
        let free = |id: &String| !caches.contains_key(id);
        let numbered = (0..).map(|number| format!("{digest}-{number}")).find(free).unwrap_or_default();
        let id = if sharing == Sharing::Private { numbered } else { format!("{digest}-0") };
        if sharing == Sharing::Locked && !free(&id) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let path = self.directory.join("caches").join(&id);
        if is_fresh && !caches.contains_key(&id) {
            remove(&path)?;
        }
        let is_new = !path.exists();
        if is_new {
            fs::create_dir(&path)?;
        }
        File::open(&path)?.set_modified(SystemTime::now())?;
        *caches.entry(id.clone()).or_default() += 1;
        Ok((CacheUse { store: Arc::clone(self), id, path }, is_new))
    }

    /// What the disk lacks, if it is nearly full.
    pub fn shortage(&self) -> io::Result<Option<String>> {
        Ok(Room::of(&self.directory)?.shortage())
    }

    /// An error if the disk is nearly full, even without what no build uses.
    pub fn ensure_room(&self) -> io::Result<()> {
        while self.shortage()?.is_some() {
            if !self.shrink()?
                && let Some(shortage) = self.shortage()?
            {
                return Err(io::Error::new(io::ErrorKind::StorageFull, shortage));
            }
        }
        Ok(())
    }

    /// Removes what is above the ceiling, half of all if the disk is nearly full, and what nothing leads to. Whether anything went.
    /// Builds go on meanwhile: no lock of theirs is held while files are counted or deleted.
    pub fn shrink(&self) -> io::Result<bool> {
        let _alone = self.shrinking.lock();
        let mut entries = self.entries()?;
        entries.sort_unstable_by_key(|entry| entry.used);
        let mut bytes: u64 = entries.iter().map(|entry| entry.bytes).sum();
        let is_short = self.shortage()?.is_some();
        let limit = if is_short { self.limit_bytes.min(bytes / 2) } else { self.limit_bytes };
        for entry in entries {
            if bytes > limit && self.evict(&entry)? {
                bytes -= entry.bytes;
            }
        }
        let orphans = self.orphans()?;
        orphans.iter().try_for_each(|path| remove(path))?;
        Ok(!orphans.is_empty())
    }

    fn entries(&self) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        for path in list(&self.directory.join("steps"))? {
            let Some(record) = self.read(&path) else { continue };
            let packed = self.directory.join("layers").join(&record.layer).join("archive");
            let bytes = record.bytes + fs::metadata(packed).map_or(0, |archive| archive.len());
            entries.push(Entry { used: last_use(&path)?, bytes, path, layer: Some(record.layer) });
        }
        for path in list(&self.directory.join("caches"))? {
            // A build without earlier ones may be emptying it.
            if let (Ok(used), Ok(bytes)) = (last_use(&path), self.size(&path)) {
                entries.push(Entry { used, bytes, path, layer: None });
            }
        }
        Ok(entries)
    }

    /// Makes an orphan of it, unless it is in use, or was since it was counted.
    fn evict(&self, entry: &Entry) -> io::Result<bool> {
        // In this order: a cache that is being emptied holds up no step.
        let (caches, layers) = (self.caches.lock(), self.layers.lock());
        let in_use = match &entry.layer {
            Some(layer) => layers.get(layer).is_some_and(|held| held.strong_count() > 0),
            None => caches.contains_key(&name(&entry.path)),
        };
        if in_use || last_use(&entry.path).ok() != Some(entry.used) {
            return Ok(false);
        }
        match entry.layer {
            Some(_) => fs::remove_file(&entry.path)?,
            None => fs::rename(&entry.path, self.directory.join("layers").join(self.new_name()))?,
        }
        Ok(true)
    }

    /// Layers that no record names and no build holds: nobody can find them any more.
    fn orphans(&self) -> io::Result<Vec<PathBuf>> {
        let mut layers = self.layers.lock();
        layers.retain(|_, layer| layer.strong_count() > 0);
        let mut needed: BTreeSet<String> = layers.keys().cloned().collect();
        for path in list(&self.directory.join("steps"))? {
            match self.read(&path) {
                Some(record) => drop(needed.insert(record.layer)),
                None => fs::remove_file(path)?,
            }
        }
        let mut orphans = list(&self.directory.join("layers"))?;
        orphans.retain(|path| !needed.contains(&name(path)));
        Ok(orphans)
    }

    /// Makes layers durable, so that they are still there after a power cut: with one sync, if there are new ones.
    pub fn settle(&self) -> io::Result<()> {
        self.shrink()?;
        let paths = list(&self.directory.join("steps"))?;
        let unsynced = paths.into_iter().filter_map(|path| Some((self.read(&path)?, path)));
        let unsynced: Vec<_> = unsynced.filter(|(record, _)| record.boot.is_some()).collect();
        if unsynced.is_empty() {
            return Ok(());
        }
        rustix::fs::syncfs(File::open(&self.directory)?)?;
        for (record, path) in unsynced {
            let _records = self.layers.lock();
            // Its step may have been done again meanwhile.
            if self.read(&path).as_ref() != Some(&record) {
                continue;
            }
            let used = last_use(&path)?;
            self.write(&path, &Record { boot: None, ..record })?;
            File::open(&path)?.set_modified(used)?;
        }
        Ok(())
    }
}

fn name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn last_use(path: &Path) -> io::Result<SystemTime> {
    fs::metadata(path)?.modified()
}

fn list(directory: &Path) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect()
}

/// Whatever it is, and however deep.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => remove_tree(path),
        Ok(_) => fs::remove_file(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const BYTES: usize = 100_000;

    fn add(store: &Store, key: &str, used_s: u64) -> Arc<Layer> {
        let scratch = store.scratch().unwrap();
        let files = scratch.directory().unwrap();
        fs::write(files.join("file"), vec![1; BYTES]).unwrap();
        let layer = store.add(key, &files).unwrap();
        date(&store.record_path(key), used_s);
        layer
    }

    fn cache(store: &Arc<Store>, id: &str, used_s: u64) -> CacheUse {
        let (cache, _) = store.use_cache(id, Sharing::Shared, false).unwrap();
        fs::write(cache.path.join("file"), vec![1; BYTES]).unwrap();
        date(&cache.path, used_s);
        cache
    }

    fn date(path: &Path, seconds: u64) {
        File::open(path)
            .unwrap()
            .set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds))
            .unwrap();
    }

    #[test]
    fn what_was_used_longest_ago_goes_first_and_what_is_in_use_never() {
        let directory = tempfile::tempdir().unwrap();
        let limit_bytes = BYTES as u64 * 7 / 2;
        let store = Arc::new(Store { limit_bytes, ..Store::open(directory.path()).unwrap() });
        let held = (add(&store, "held", 1), cache(&store, "held", 2));
        let (old, old_cache) = (add(&store, "old", 3).files(), cache(&store, "old", 4).path.clone());
        let new = add(&store, "new", 5).files();
        assert!(store.shrink().unwrap());
        let are_there = [&held.0.files(), &held.1.path, &old, &old_cache, &new].map(|path| path.exists());
        assert_eq!(are_there, [true, true, false, false, true]);
        assert!(store.find("old").is_none() && store.find("new").is_some());
        assert_eq!(list(&directory.path().join("layers")).unwrap().len(), 2);
        assert!(!store.shrink().unwrap());
    }
}

#[cfg(test)]
mod stored_tests {
    use swarm_stored::{Encoding, check_samples};

    #[test]
    fn cached_steps_are_read_whole() {
        check_samples::<super::Record>("build-step", Encoding::Json);
        check_samples::<super::PackedLayer>("build-packed-layer", Encoding::Json);
    }
}
