//! The build cache: the layers of earlier steps, with a size limit and least-recently-used eviction.
//!
//! Entries that a running build uses are never evicted, so the cache may exceed its limit meanwhile. If the disk is
//! nearly full, all other entries are evicted before a build fails.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use swarm_build::CacheSharing;
use swarm_image::{Digest, DiskSpace, PackedLayer, eviction, pack_layer};
use swarm_remove::remove_tree;
use swarm_runtime::stored_bytes;
use tempfile::NamedTempFile;

/// The build cache may use 1/N of the disk, up to `MAX_CACHE_BYTES`.
const DISK_SHARE_DIVISOR: u64 = 5;
const MAX_CACHE_BYTES: u64 = 50 << 30;
/// Part of every cache key. Increment it whenever the same step produces different files than in an earlier release.
const CACHE_VERSION: u32 = 2;

pub(super) struct StepCache {
    directory: PathBuf,
    limit_bytes: u64,
    /// The current boot ID. Files that were written in an earlier boot and never synced may be damaged.
    pub boot_id: String,
    name_counter: AtomicU64,
    layers: Mutex<BTreeMap<String, Weak<Layer>>>,
    cache_users: Mutex<BTreeMap<String, usize>>,
    prune_lock: Mutex<()>,
    /// Held while a `RUN --mount` cache is acquired and, if it is new, filled.
    pub fill_lock: Mutex<()>,
    /// Held while a step is repeated after a lack of space.
    pub retry_lock: Mutex<()>,
}

/// A layer that is in use. It is not evicted while a reference to it exists.
#[derive(Debug)]
pub(super) struct Layer {
    directory: PathBuf,
    /// When the layer's step ran, in Unix seconds.
    pub created_secs: i64,
}

#[derive(PartialEq, Serialize, Deserialize)]
struct StepRecord {
    layer: String,
    bytes: u64,
    made_s: i64,
    /// The ID of the boot in which the layer was written. `None` once its files have been synced.
    boot: Option<String>,
}

/// A step record or cache directory, with its size and last use at the time of the scan.
struct CacheEntry {
    last_used: SystemTime,
    bytes: u64,
    path: PathBuf,
    /// The layer's name, or `None` for a cache directory.
    layer: Option<String>,
}

/// A temporary directory for work in progress, removed on drop.
pub(super) struct ScratchDir {
    path: PathBuf,
    next_number: AtomicU64,
}

impl ScratchDir {
    pub fn path_of(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    pub fn new_directory(&self) -> io::Result<PathBuf> {
        let path = self.path.join(self.next_number.fetch_add(1, Ordering::Relaxed).to_string());
        fs::create_dir(&path)?;
        Ok(path)
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        if let Err(error) = remove_path(&self.path) {
            tracing::warn!(%error, path = %self.path.display(), "cannot remove temporary build files; they remain until swarmd restarts");
        }
    }
}

/// Marks a `RUN --mount=type=cache` directory as in use until dropped.
pub(super) struct CacheGuard {
    store: Arc<StepCache>,
    id: String,
    pub path: PathBuf,
}

impl Drop for CacheGuard {
    fn drop(&mut self) {
        let mut caches = self.store.cache_users.lock();
        let users = caches.get_mut(&self.id).expect("it is used");
        *users -= 1;
        if *users == 0 {
            caches.remove(&self.id);
        }
    }
}

impl Layer {
    /// Returns the layer's name, which is never reused on this node.
    pub fn file_name(&self) -> String {
        file_name(&self.directory)
    }

    /// Returns the directory with the layer's files in overlayfs format.
    pub fn files(&self) -> PathBuf {
        self.directory.join("files")
    }

    pub fn archive(&self) -> io::Result<File> {
        File::open(self.directory.join("archive"))
    }

    /// Packs the layer into an archive, unless it is already packed.
    pub fn pack(&self, check_cancelled: impl Fn() -> io::Result<()>) -> io::Result<PackedLayer> {
        if let Some(packed) = self.packed_metadata() {
            return Ok(packed);
        }
        // Two builds may pack the same layer concurrently. Both produce the same archive.
        let (file, temporary) = NamedTempFile::new_in(self.directory.join("../../unfinished"))?.into_parts();
        let packed = pack_layer(&self.files(), file, check_cancelled)?;
        temporary.persist(self.directory.join("archive"))?;
        fs::write(self.directory.join("packed.json"), serde_json::to_vec(&packed)?)?;
        Ok(packed)
    }

    /// Returns the archive's metadata, or `None` if the layer is not packed yet.
    pub fn packed_metadata(&self) -> Option<PackedLayer> {
        let record = fs::read(self.directory.join("packed.json")).ok()?;
        serde_json::from_slice(&record).ok().filter(|_| self.directory.join("archive").exists())
    }
}

impl StepCache {
    pub fn open(directory: &Path) -> io::Result<Self> {
        for name in ["steps", "layers", "caches"] {
            DirBuilder::new().recursive(true).mode(0o700).create(directory.join(name))?;
        }
        let next = u64::try_from(jiff::Timestamp::now().as_microsecond()).unwrap_or(0);
        let unfinished = directory.join("unfinished");
        if unfinished.exists() {
            // Moves unfinished work among the layers, where the next prune deletes it, so that startup is not delayed.
            fs::rename(&unfinished, directory.join("layers").join(next.to_string()))?;
        }
        // The error is ignored: creation fails on a full disk, where no build can run anyway.
        let _ = DirBuilder::new().mode(0o700).create(unfinished);
        let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned();
        let space = DiskSpace::for_path(directory)?;
        Ok(Self {
            directory: directory.to_owned(),
            limit_bytes: (space.total_bytes / DISK_SHARE_DIVISOR).min(MAX_CACHE_BYTES),
            boot_id,
            name_counter: AtomicU64::new(next + 1),
            layers: Mutex::default(),
            cache_users: Mutex::default(),
            prune_lock: Mutex::default(),
            fill_lock: Mutex::default(),
            retry_lock: Mutex::default(),
        })
    }

    pub fn new_name(&self) -> String {
        self.name_counter.fetch_add(1, Ordering::Relaxed).to_string()
    }

    pub fn new_scratch_dir(&self) -> io::Result<ScratchDir> {
        let path = self.directory.join("unfinished").join(self.new_name());
        fs::create_dir_all(&path)?;
        Ok(ScratchDir { path, next_number: AtomicU64::new(0) })
    }

    pub fn hash_key(&self, text: &str) -> String {
        Digest::of(format!("{CACHE_VERSION} {text}").as_bytes()).hex()
    }

    fn record_path(&self, key: &str) -> PathBuf {
        self.directory.join("steps").join(format!("{key}.json"))
    }

    /// Returns the cached layer of a step, and marks it as recently used.
    pub fn find(&self, key: &str) -> Option<Arc<Layer>> {
        let path = self.record_path(key);
        let mut layers = self.layers.lock();
        let record = self.read_record(&path)?;
        File::open(&path).and_then(|file| file.set_modified(SystemTime::now())).ok()?;
        Some(self.share_layer(&mut layers, &record))
    }

    /// Reads a step record. Returns `None` if its layer is missing or may be damaged.
    fn read_record(&self, path: &Path) -> Option<StepRecord> {
        let record: StepRecord = serde_json::from_slice(&fs::read(path).ok()?).ok()?;
        let is_intact = record.boot.as_ref().is_none_or(|boot| *boot == self.boot_id);
        (is_intact && self.directory.join("layers").join(&record.layer).join("files").exists())
            .then_some(record)
    }

    fn share_layer(&self, layers: &mut BTreeMap<String, Weak<Layer>>, record: &StepRecord) -> Arc<Layer> {
        if let Some(layer) = layers.get(&record.layer).and_then(Weak::upgrade) {
            return layer;
        }
        let directory = self.directory.join("layers").join(&record.layer);
        let layer = Arc::new(Layer { directory, created_secs: record.made_s });
        layers.insert(record.layer.clone(), Arc::downgrade(&layer));
        layer
    }

    /// Adds a step's layer to the cache. `files` is renamed, never copied.
    pub fn add(&self, key: &str, files: &Path) -> io::Result<Arc<Layer>> {
        let bytes = self.tree_size(files)?;
        let made_s = jiff::Timestamp::now().as_second();
        let record = StepRecord { layer: self.new_name(), bytes, made_s, boot: Some(self.boot_id.clone()) };
        let layer = self.share_layer(&mut self.layers.lock(), &record);
        fs::create_dir(&layer.directory)?;
        fs::rename(files, layer.files())?;
        let _records = self.layers.lock();
        self.write_record(&self.record_path(key), &record)?;
        Ok(layer)
    }

    /// Returns a tree's size. A tree that is too deep to measure counts as larger than the cache limit.
    fn tree_size(&self, files: &Path) -> io::Result<u64> {
        let (bytes, is_all) = stored_bytes(files, u64::MAX)?;
        Ok(if is_all { bytes } else { bytes.max(self.limit_bytes + 1) })
    }

    fn write_record(&self, path: &Path, record: &StepRecord) -> io::Result<()> {
        let temporary = NamedTempFile::new_in(self.directory.join("unfinished"))?.into_temp_path();
        fs::write(&temporary, serde_json::to_vec(record)?)?;
        Ok(temporary.persist(path)?)
    }

    /// Acquires a cache directory and returns whether it is new. Fails with `WouldBlock` if a locked cache is in use.
    pub fn acquire_mount_cache(
        self: &Arc<Self>,
        id: &str,
        sharing: CacheSharing,
        is_fresh: bool,
    ) -> io::Result<(CacheGuard, bool)> {
        let mut caches = self.cache_users.lock();
        let digest = Digest::of(id.as_bytes()).hex();
        let free = |id: &String| !caches.contains_key(id);
        let numbered = (0..).map(|number| format!("{digest}-{number}")).find(free).unwrap_or_default();
        let id = if sharing == CacheSharing::Private { numbered } else { format!("{digest}-0") };
        if sharing == CacheSharing::Locked && !free(&id) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let path = self.directory.join("caches").join(&id);
        if is_fresh && !caches.contains_key(&id) {
            remove_path(&path)?;
        }
        let is_new = !path.exists();
        if is_new {
            fs::create_dir(&path)?;
        }
        File::open(&path)?.set_modified(SystemTime::now())?;
        *caches.entry(id.clone()).or_default() += 1;
        Ok((CacheGuard { store: Arc::clone(self), id, path }, is_new))
    }

    /// Returns an error message if the disk is nearly full.
    pub fn disk_shortage(&self) -> io::Result<Option<String>> {
        Ok(DiskSpace::for_path(&self.directory)?.shortage_message())
    }

    pub fn ensure_free_space(&self) -> io::Result<()> {
        eviction::ensure_free_space(&self.directory)
    }

    pub fn evict_all_caches(&self) {
        eviction::evict(&self.directory, eviction::Extent::Everything);
    }

    /// Evicts entries down to the size limit, and deletes orphan layers. Measuring and deleting files holds no lock that
    /// builds need.
    pub fn prune(&self) -> io::Result<()> {
        let _guard = self.prune_lock.lock();
        let mut entries = self.entries()?;
        entries.sort_unstable_by_key(|entry| entry.last_used);
        let mut bytes: u64 = entries.iter().map(|entry| entry.bytes).sum();
        for entry in entries {
            if bytes > self.limit_bytes && self.evict(&entry)? {
                bytes -= entry.bytes;
            }
        }
        self.orphaned_layers()?.iter().try_for_each(|path| remove_path(path))
    }

    /// Deletes the entries that have been unused for `min_unused`, oldest first, until `kept_bytes` are left. Returns the
    /// size of the deleted files.
    pub fn clear(&self, min_unused: Duration, kept_bytes: u64) -> io::Result<u64> {
        let _guard = self.prune_lock.lock();
        let mut entries = self.entries()?;
        entries.sort_unstable_by_key(|entry| entry.last_used);
        let mut bytes: u64 = entries.iter().map(|entry| entry.bytes).sum();
        for entry in entries {
            let is_old = entry.last_used.elapsed().unwrap_or_default() >= min_unused;
            if is_old && (bytes > kept_bytes || kept_bytes == 0) && self.evict(&entry)? {
                bytes -= entry.bytes;
            }
        }
        let mut freed = 0;
        for path in self.orphaned_layers()? {
            let size = stored_bytes(&path, u64::MAX).map_or(0, |(bytes, _)| bytes);
            remove_path(&path)?;
            freed += size;
        }
        Ok(freed)
    }

    fn entries(&self) -> io::Result<Vec<CacheEntry>> {
        let mut entries = Vec::new();
        for path in list_directory(&self.directory.join("steps"))? {
            let Some(record) = self.read_record(&path) else { continue };
            let packed = self.directory.join("layers").join(&record.layer).join("archive");
            let bytes = record.bytes + fs::metadata(packed).map_or(0, |archive| archive.len());
            entries.push(CacheEntry { last_used: last_use(&path)?, bytes, path, layer: Some(record.layer) });
        }
        for path in list_directory(&self.directory.join("caches"))? {
            // Errors are skipped, because a `no_cache` build may be deleting the directory right now.
            if let (Ok(last_used), Ok(bytes)) = (last_use(&path), self.tree_size(&path)) {
                entries.push(CacheEntry { last_used, bytes, path, layer: None });
            }
        }
        Ok(entries)
    }

    /// Unlists an entry so that `prune` deletes its files, unless it is in use or was used after the scan.
    fn evict(&self, entry: &CacheEntry) -> io::Result<bool> {
        // Locks `cache_users` first: it may be held for long, and waiting with `layers` locked would block build steps.
        let (caches, layers) = (self.cache_users.lock(), self.layers.lock());
        let in_use = match &entry.layer {
            Some(layer) => layers.get(layer).is_some_and(|held| held.strong_count() > 0),
            None => caches.contains_key(&file_name(&entry.path)),
        };
        if in_use || last_use(&entry.path).ok() != Some(entry.last_used) {
            return Ok(false);
        }
        match entry.layer {
            Some(_) => fs::remove_file(&entry.path)?,
            None => fs::rename(&entry.path, self.directory.join("layers").join(self.new_name()))?,
        }
        Ok(true)
    }

    /// Returns the layers that no record and no running build refers to.
    fn orphaned_layers(&self) -> io::Result<Vec<PathBuf>> {
        let mut layers = self.layers.lock();
        layers.retain(|_, layer| layer.strong_count() > 0);
        let mut needed: BTreeSet<String> = layers.keys().cloned().collect();
        for path in list_directory(&self.directory.join("steps"))? {
            match self.read_record(&path) {
                Some(record) => drop(needed.insert(record.layer)),
                None => fs::remove_file(path)?,
            }
        }
        let mut orphans = list_directory(&self.directory.join("layers"))?;
        orphans.retain(|path| !needed.contains(&file_name(path)));
        Ok(orphans)
    }

    /// Prunes the cache and makes new layers survive a power cut, with a single file system sync.
    pub fn prune_and_sync(&self) -> io::Result<()> {
        self.prune()?;
        let paths = list_directory(&self.directory.join("steps"))?;
        let unsynced = paths.into_iter().filter_map(|path| Some((self.read_record(&path)?, path)));
        let unsynced: Vec<_> = unsynced.filter(|(record, _)| record.boot.is_some()).collect();
        if unsynced.is_empty() {
            return Ok(());
        }
        rustix::fs::syncfs(File::open(&self.directory)?)?;
        for (record, path) in unsynced {
            let _records = self.layers.lock();
            // Skips a record that a rerun of the step has replaced, because the new layer may not be synced.
            if self.read_record(&path).as_ref() != Some(&record) {
                continue;
            }
            let used = last_use(&path)?;
            self.write_record(&path, &StepRecord { boot: None, ..record })?;
            File::open(&path)?.set_modified(used)?;
        }
        Ok(())
    }
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn last_use(path: &Path) -> io::Result<SystemTime> {
    fs::metadata(path)?.modified()
}

fn list_directory(directory: &Path) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect()
}

/// Removes a file or a directory tree of any depth. A missing path is not an error.
pub(super) fn remove_path(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => remove_tree(path),
        Ok(_) => fs::remove_file(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES: usize = 100_000;

    fn add(store: &StepCache, key: &str, used_s: u64) -> Arc<Layer> {
        let scratch = store.new_scratch_dir().unwrap();
        let files = scratch.new_directory().unwrap();
        fs::write(files.join("file"), vec![1; BYTES]).unwrap();
        let layer = store.add(key, &files).unwrap();
        set_last_use(&store.record_path(key), used_s);
        layer
    }

    fn cache(store: &Arc<StepCache>, id: &str, used_s: u64) -> CacheGuard {
        let (cache, _) = store.acquire_mount_cache(id, CacheSharing::Shared, false).unwrap();
        fs::write(cache.path.join("file"), vec![1; BYTES]).unwrap();
        set_last_use(&cache.path, used_s);
        cache
    }

    fn set_last_use(path: &Path, seconds: u64) {
        File::open(path)
            .unwrap()
            .set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds))
            .unwrap();
    }

    #[test]
    fn clearing_obeys_its_limits_skips_entries_in_use_and_reports_what_it_deleted() {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
        for (min_unused, kept_bytes, expected) in [
            (Duration::ZERO, 0, [false, false, false]),
            (Duration::from_hours(24), 0, [false, false, true]),
            (Duration::ZERO, BYTES as u64 * 9 / 2, [false, true, true]),
            (Duration::MAX, 0, [true, true, true]),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let store = Arc::new(StepCache::open(directory.path()).unwrap());
            let held = (add(&store, "held", 1), cache(&store, "held", 2));
            let paths = [
                add(&store, "old", 3).files(),
                cache(&store, "old", 4).path.clone(),
                add(&store, "new", now).files(),
            ];
            let freed = store.clear(min_unused, kept_bytes).unwrap();
            assert_eq!(paths.map(|path| path.exists()), expected);
            assert_eq!(freed / BYTES as u64, expected.iter().filter(|stays| !**stays).count() as u64);
            assert!(held.0.files().exists() && held.1.path.exists() && store.find("held").is_some());
        }
    }

    #[test]
    fn eviction_is_least_recently_used_first_and_skips_entries_in_use() {
        let directory = tempfile::tempdir().unwrap();
        let limit_bytes = BYTES as u64 * 7 / 2;
        let store = Arc::new(StepCache { limit_bytes, ..StepCache::open(directory.path()).unwrap() });
        let held = (add(&store, "held", 1), cache(&store, "held", 2));
        let (old, old_cache) = (add(&store, "old", 3).files(), cache(&store, "old", 4).path.clone());
        let new = add(&store, "new", 5).files();
        store.prune().unwrap();
        let are_there = [&held.0.files(), &held.1.path, &old, &old_cache, &new].map(|path| path.exists());
        assert_eq!(are_there, [true, true, false, false, true]);
        assert!(store.find("old").is_none() && store.find("new").is_some());
        assert_eq!(list_directory(&directory.path().join("layers")).unwrap().len(), 2);
        store.prune().unwrap();
        assert_eq!([&held.0.files(), &held.1.path, &new].map(|path| path.exists()), [true; 3]);
    }
}

#[cfg(test)]
mod stored_tests {
    use swarm_stored::{Encoding, check_samples};

    #[test]
    fn stored_step_records_are_decoded_without_loss() {
        check_samples::<super::StepRecord>("build-step", Encoding::Json);
        check_samples::<super::PackedLayer>("build-packed-layer", Encoding::Json);
    }
}
