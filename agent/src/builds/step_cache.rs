//! What steps of builds have left, for later builds: kept below a ceiling, least recently used first to go.
//!
//! What builds that run are made of is never removed; it may be above the ceiling for as long as they do.

use std::collections::BTreeMap;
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
/// Files of one layer that are counted. Of more, the rest is taken to be nothing.
const ENTRIES_COUNTED: u64 = 1_000_000;

pub(super) struct Store {
    directory: PathBuf,
    limit_bytes: u64,
    /// Of this boot of the machine: files that were written in an earlier one and never synced may be damaged.
    pub boot: String,
    next: AtomicU64,
    layers: Mutex<BTreeMap<String, Weak<Layer>>>,
    caches: Mutex<BTreeMap<String, usize>>,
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

#[derive(Serialize, Deserialize)]
struct Record {
    layer: String,
    bytes: u64,
    made_s: i64,
    /// In which its files were written; `None`: they have been synced since.
    boot: Option<String>,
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
            tracing::warn!(%error, path = %self.path.display(), "files of a build are left until the agent starts again");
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
        self.directory.file_name().unwrap_or_default().to_string_lossy().into_owned()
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
        let fresh = self.directory.join(format!("archive.{:?}", std::thread::current().id()));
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
        Digest::of(text.as_bytes()).hex()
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
        let (bytes, _) = stored_bytes(files, ENTRIES_COUNTED)?;
        let made_s = jiff::Timestamp::now().as_second();
        let record = Record { layer: self.new_name(), bytes, made_s, boot: Some(self.boot.clone()) };
        let layer = self.hold(&mut self.layers.lock(), &record);
        fs::create_dir(&layer.directory)?;
        fs::rename(files, layer.files())?;
        self.write(&self.record_path(key), &record)?;
        Ok(layer)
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

    /// Removes what is above the ceiling, and what nothing leads to.
    pub fn shrink(&self) -> io::Result<()> {
        // Held all the while, so that nobody begins to use what is being removed.
        let mut layers = self.layers.lock();
        let caches = self.caches.lock();
        layers.retain(|_, layer| layer.strong_count() > 0);
        let mut kept = Vec::new();
        for path in list(&self.directory.join("steps"))? {
            match (self.read(&path), fs::metadata(&path).and_then(|found| found.modified())) {
                (Some(record), Ok(used)) => {
                    let packed = self.directory.join("layers").join(&record.layer).join("archive");
                    let packed = fs::metadata(packed).map_or(0, |archive| archive.len());
                    kept.push((used, record.bytes + packed, path, Some(record.layer)));
                }
                _ => fs::remove_file(path)?,
            }
        }
        for path in list(&self.directory.join("caches"))? {
            let used = fs::metadata(&path)?.modified()?;
            kept.push((used, stored_bytes(&path, ENTRIES_COUNTED)?.0, path, None));
        }
        kept.sort_unstable();
        let mut bytes: u64 = kept.iter().map(|(_, bytes, ..)| bytes).sum();
        kept.retain(|(_, size, path, layer)| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let in_use = match layer {
                Some(layer) => layers.contains_key(layer),
                None => caches.contains_key(&*name),
            };
            let stays = bytes <= self.limit_bytes || in_use;
            if !stays {
                bytes -= size;
                if let Err(error) = remove(path) {
                    tracing::warn!(%error, path = %path.display(), "a build's cache cannot be removed");
                }
            }
            stays
        });
        let is_needed = |name: &str| {
            layers.contains_key(name) || kept.iter().any(|(.., layer)| layer.as_deref() == Some(name))
        };
        for path in list(&self.directory.join("layers"))? {
            if !is_needed(&path.file_name().unwrap_or_default().to_string_lossy()) {
                remove(&path)?;
            }
        }
        Ok(())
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
            let used = fs::metadata(&path)?.modified()?;
            self.write(&path, &Record { boot: None, ..record })?;
            File::open(&path)?.set_modified(used)?;
        }
        Ok(())
    }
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
