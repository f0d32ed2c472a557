//! Stores unpacked layers for overlayfs. Each is unpacked once, named by its `diff_id`, and shared by all images.
//!
//! A layer is unpacked into a staging directory, verified while it streams, and renamed into place. Everything under
//! `layers/sha256/` is therefore complete, and the remains of a crash are removed when the store is opened. Root is
//! required to set owners, devices and `trusted.` attributes.
//!
//! Unpacking does not sync, because syncing so many files delays all other syncs, including those of the Raft log.
//! Instead, a layer is marked as unsynced until [`LayerStore::sync_layers`]. Only a power cut can damage it, so a layer
//! that is still marked after a reboot is removed and unpacked again when needed.
//!
//! A new version of a layer may be stored as a delta: a directory of changes on top of an earlier version. A delta's
//! `diff_id` is never computed, so it is named by its blob digest, which an image with a different blob cannot claim.
//!
//! The store does not mount layers or track which ones are in use. See [`LayerStore::remove_unused`].

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, PoisonError};

use rustix::fs::FlockOperation;
use serde::Serialize;
use serde::de::DeserializeOwned;
use swarm_errors::ignore_not_found;

use crate::eviction::FreeSpaceGuard;
use crate::manifest::Layer;
use crate::store::create_private_dir;
use crate::{ContentStore, Digest, ImageManifest, IncrementalLayer, StoreError};

mod confined;
mod delta;
mod error;
mod frame_index;
mod implicit_parents;
mod locks;
mod pack;
mod path;
mod staging;
mod unpack;

use delta::{Delta, DeltaBase};
pub use error::LayerError;
use implicit_parents::ListedLayer;
use locks::{BusyLayers, lock};
pub use pack::{PackedLayer, pack_layer, pack_plain_layer};
use staging::{StagingDir, clear_staging, remove_tree};
pub use unpack::{MAX_LAYER_BYTES, MAX_LAYER_ENTRIES, unpack_archive};
use unpack::{UnpackLimits, UnpackResult, Unpacker};

/// The maximum number of layers that are unpacked at once, across all callers. Decompressing and hashing take about 4
/// ns of CPU per byte, and the node's containers need CPU too.
const MAX_PARALLEL_UNPACKS: usize = 2;
/// The limit for an image's layers stored as base plus changes. Each adds a lower directory, which kernels limit.
const MAX_DELTA_LAYERS: usize = 8;
/// The kinds of layer metadata, each stored in its own subdirectory.
const FRAME_INDEXES_DIR: &str = "indexes";
const DELTAS_DIR: &str = "deltas";
const IMPLICIT_PARENTS_DIR: &str = "implicit-parents";

/// The unpacked layers in one directory. Clones share the same store.
#[derive(Debug, Clone)]
pub struct LayerStore {
    shared: Arc<LayerStoreInner>,
}

#[derive(Debug)]
struct LayerStoreInner {
    layers: PathBuf,
    staging_dir: PathBuf,
    /// The directory of layer metadata, e.g. frame indexes and delta records, named like the layers' directories.
    metadata: PathBuf,
    /// The directory with an empty marker file for each layer that was unpacked in this boot and is not yet synced.
    unsynced_dir: PathBuf,
    limits: UnpackLimits,
    state: Mutex<BusyLayers>,
    layer_released: Condvar,
    /// Locked while the store is open, because a second instance would delete this one's staging directories.
    _lock: File,
}

impl LayerStore {
    /// Opens the store in `dir`. A missing directory is created with access for its owner only.
    pub fn open(dir: impl AsRef<Path>) -> Result<Self, LayerError> {
        Self::open_with_limits(dir.as_ref(), UnpackLimits::DEFAULT)
    }

    fn open_with_limits(dir: &Path, limits: UnpackLimits) -> Result<Self, LayerError> {
        let path = Path::new("/proc/sys/kernel/random/boot_id");
        let boot = fs::read_to_string(path).map_err(StoreError::io("read", path))?;
        Self::open_in_boot(dir, limits, boot.trim())
    }

    fn open_in_boot(dir: &Path, limits: UnpackLimits, boot: &str) -> Result<Self, LayerError> {
        let (layers, staging_dir) = (dir.join("layers/sha256"), dir.join("staging"));
        let boots = dir.join("unsynced");
        let unsynced_dir = boots.join(boot);
        for path in [&layers, &staging_dir, &boots] {
            create_private_dir(path)?;
        }
        let lock = File::open(&staging_dir).map_err(StoreError::io("open", &staging_dir))?;
        rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive)
            .map_err(|_| LayerError::InUse { dir: dir.to_owned() })?;
        clear_staging(&staging_dir)?;
        let (state, layer_released) = (Mutex::default(), Condvar::new());
        let metadata = dir.join("notes");
        let shared = LayerStoreInner {
            layers,
            staging_dir,
            metadata,
            unsynced_dir,
            limits,
            state,
            layer_released,
            _lock: lock,
        };
        let store = Self { shared: Arc::new(shared) };
        store.remove_unsynced(&boots)?;
        // If the disk is still full, nothing can be unpacked, but the store must open anyway.
        let _ = create_private_dir(&store.shared.unsynced_dir);
        Ok(store)
    }

    /// Removes layers that an earlier boot of the machine left unsynced.
    fn remove_unsynced(&self, boots: &Path) -> Result<(), LayerError> {
        for boot in fs::read_dir(boots).map_err(StoreError::io("list", boots))? {
            let boot = boot.map_err(StoreError::io("list", boots))?.path();
            if boot == self.shared.unsynced_dir {
                continue;
            }
            for layer in list_digests(&boot)? {
                if self.path(&layer).exists() {
                    self.remove(&layer)?;
                }
            }
            remove_tree(&boot)?;
        }
        Ok(())
    }

    /// Makes all layers durable with one sync of the whole file system, unless they already are. Blocks.
    ///
    /// Call this some time after unpacking, when the kernel has already written most of the data.
    pub fn sync_layers(&self) -> Result<(), LayerError> {
        let LayerStoreInner { unsynced_dir, staging_dir, _lock: file, .. } = &*self.shared;
        let layers = list_digests(unsynced_dir)?;
        if layers.is_empty() {
            return Ok(());
        }
        rustix::fs::syncfs(file).map_err(|errno| StoreError::io("sync", staging_dir)(errno.into()))?;
        for layer in layers {
            let marker = unsynced_dir.join(layer.hex());
            fs::remove_file(&marker).map_err(StoreError::io("remove", &marker))?;
        }
        Ok(())
    }

    /// Returns the directories of an image's layers, bottom first, and unpacks the missing ones. Blocks.
    ///
    /// Callers that need the same layer wait for one another. Overlayfs takes the directories as `lowerdir`s in the
    /// opposite order. The caller must keep these layers in calls to [`LayerStore::remove_unused`]. The last directory
    /// may be an extra layer that the image does not list. [`LayerStore::layer_digest`] returns its name.
    pub fn unpack(&self, image: &ImageManifest, store: &ContentStore) -> Result<Vec<PathBuf>, LayerError> {
        self.unpack_incremental(image, store, &BTreeMap::new())
    }

    /// Like [`Self::unpack`], but `incremental_layers` are not stored yet. If possible, only their changes are
    /// unpacked.
    pub fn unpack_incremental(
        &self,
        image: &ImageManifest,
        store: &ContentStore,
        incremental_layers: &BTreeMap<Digest, Arc<IncrementalLayer>>,
    ) -> Result<Vec<PathBuf>, LayerError> {
        let is_unpacked = |layer: &Layer| self.path(&layer.diff_id).exists();
        let may_be_delta = |blob: &Digest| incremental_layers.contains_key(blob) || self.path(blob).exists();
        let missing = image.layers.iter().filter(|it| !is_unpacked(it) && !may_be_delta(&it.blob.digest));
        self.ensure_all_unpacked(&missing.collect::<Vec<_>>(), store)?;
        let (mut directories, mut deltas) = (Vec::new(), 0);
        for layer in &image.layers {
            let (blob, incremental) = (layer.blob.digest, incremental_layers.get(&layer.blob.digest));
            if !is_unpacked(layer) {
                let delta = (deltas < MAX_DELTA_LAYERS)
                    .then(|| self.ensure_delta(blob, incremental.map(Arc::as_ref), store));
                if let Some(delta) = delta.flatten().filter(|it| it.is_safe_above(&directories)) {
                    directories.extend([self.path(&delta.base), self.path(&blob)]);
                    deltas += 1;
                    continue;
                }
                let assembled = incremental.map(|incremental| incremental.assemble(store)).transpose();
                assembled.map_err(|source| LayerError::Rebuild { source })?;
                self.ensure_unpacked(layer, store)?;
            }
            directories.push(self.path(&layer.diff_id));
        }
        let extra = self.correct_implicit_parents(&directories)?;
        directories.extend(extra);
        Ok(directories)
    }

    /// Returns an extra top layer, if one is needed to restore the owner and mode of directories that layers omit.
    fn correct_implicit_parents(&self, directories: &[PathBuf]) -> Result<Option<PathBuf>, LayerError> {
        let mut lists = Vec::new();
        for name in directories.iter().filter_map(|directory| Self::layer_digest(directory)) {
            let metadata = self.metadata_path(IMPLICIT_PARENTS_DIR, &name);
            lists.push(ignore_not_found(fs::read(&metadata)).map_err(StoreError::io("read", &metadata))?);
        }
        let layers: Vec<_> =
            directories.iter().zip(&lists).map(|(root, list)| ListedLayer::new(root, list)).collect();
        let corrections = implicit_parents::find_corrections(&layers)
            .map_err(StoreError::io("read", &self.shared.layers))?;
        if corrections.is_empty() {
            return Ok(None);
        }
        let name = implicit_parents::extra_layer_name(&corrections);
        let _guard = self.lock_for_unpack(name);
        if !self.path(&name).exists() {
            let staging = StagingDir::create(self.shared.staging_dir.join(name.hex()))?;
            let mut unpacker = Unpacker::new(name, io::empty(), &staging.path, self.shared.limits)?;
            for (path, layer) in corrections {
                unpacker.unpack_entry(
                    &delta::directory_entry(layer, path).map_err(StoreError::io("read", layer))?,
                )?;
            }
            unpacker.finish_archive()?;
            self.publish_layer(&staging, &name)?;
        }
        Ok(Some(self.path(&name)))
    }

    fn ensure_all_unpacked(&self, missing: &[&Layer], store: &ContentStore) -> Result<(), LayerError> {
        let next = Mutex::new(missing.iter());
        let failure = Mutex::new(None);
        // A closure releases the lock at once. In the loop's condition it would be held while the layer is unpacked.
        let next_layer = || lock(&next).next();
        let work = || {
            while let Some(layer) = next_layer() {
                if let Err(error) = self.ensure_unpacked(layer, store) {
                    // Report the first failure and skip the remaining layers.
                    lock(&failure).get_or_insert(error);
                    lock(&next).by_ref().for_each(drop);
                }
            }
        };
        std::thread::scope(|scope| {
            for _ in 1..missing.len().min(MAX_PARALLEL_UNPACKS) {
                scope.spawn(work);
            }
            work();
        });
        failure.into_inner().unwrap_or_else(PoisonError::into_inner).map_or(Ok(()), Err)
    }

    /// Removes all layers whose `diff_id`, and all deltas whose blob digest, is not in `keep`. The base of a kept delta
    /// is also kept. Returns the removed digests. Blocks.
    ///
    /// The caller must keep the layers of every mounted root file system and of every image being prepared.
    pub fn remove_unused(&self, keep: &BTreeSet<Digest>) -> Result<Vec<Digest>, LayerError> {
        let mut removed = Vec::new();
        let bases: BTreeSet<Digest> =
            keep.iter().filter_map(|blob| Some(self.existing_delta(blob)?.base)).collect();
        for diff_id in list_digests(&self.shared.layers)? {
            if !keep.contains(&diff_id) && !bases.contains(&diff_id) && self.remove(&diff_id)? {
                removed.push(diff_id);
            }
        }
        for kind in [FRAME_INDEXES_DIR, DELTAS_DIR, IMPLICIT_PARENTS_DIR] {
            for layer in list_digests(&self.shared.metadata.join(kind)).unwrap_or_default() {
                if let Some(_guard) = self.try_lock_for_removal(layer).filter(|_| !self.path(&layer).exists())
                {
                    let metadata = self.metadata_path(kind, &layer);
                    fs::remove_file(&metadata).map_err(StoreError::io("remove", &metadata))?;
                }
            }
        }
        removed.sort_unstable();
        Ok(removed)
    }

    /// Returns the directory that contains one subdirectory per complete layer.
    pub fn directory(&self) -> &Path {
        &self.shared.layers
    }

    /// Returns the digest that protects a directory of [`LayerStore::unpack`] from [`LayerStore::remove_unused`].
    pub fn layer_digest(directory: &Path) -> Option<Digest> {
        Digest::from_hex(directory.file_name()?.to_str()?).ok()
    }

    fn path(&self, diff_id: &Digest) -> PathBuf {
        self.shared.layers.join(diff_id.hex())
    }

    fn ensure_unpacked(&self, layer: &Layer, store: &ContentStore) -> Result<(), LayerError> {
        let _guard = self.lock_for_unpack(layer.diff_id);
        if self.path(&layer.diff_id).exists() {
            return Ok(());
        }
        let staging = StagingDir::create(self.shared.staging_dir.join(layer.diff_id.hex()))?;
        let UnpackResult { index, implicit_dir_inodes } =
            unpack::unpack(layer, store, &staging.path, self.shared.limits)?;
        if !implicit_dir_inodes.is_empty() {
            let root = staging.path.join(unpack::ROOT_DIR);
            let list = implicit_parents::list_directories(&root, implicit_dir_inodes)
                .map_err(StoreError::io("list", &root))?;
            let metadata = self.metadata_path(IMPLICIT_PARENTS_DIR, &layer.diff_id);
            create_private_dir(&self.shared.metadata.join(IMPLICIT_PARENTS_DIR))?;
            fs::write(&metadata, list).map_err(StoreError::io("write", &metadata))?;
        }
        if let Some(index) = index {
            // The index is optional. Without it, the next version is unpacked in full.
            let _ = self.write_metadata(FRAME_INDEXES_DIR, &layer.diff_id, &index);
        }
        self.publish_layer(&staging, &layer.diff_id)
    }

    /// Returns the blob's delta (its changes, unpacked on top of an earlier version), creating it if possible.
    fn ensure_delta(
        &self,
        blob: Digest,
        incremental: Option<&IncrementalLayer>,
        store: &ContentStore,
    ) -> Option<Delta> {
        let _guard = self.lock_for_unpack(blob);
        if self.path(&blob).exists() {
            return self.existing_delta(&blob);
        }
        let incremental = incremental?;
        // If the earlier version is itself stored as changes, use its fully unpacked base, so that chains never form.
        let Layer { diff_id, blob: earlier, .. } = &incremental.earlier_version;
        let is_unpacked = self.path(diff_id).exists();
        let diff_id = if is_unpacked { *diff_id } else { self.existing_delta(&earlier.digest)?.base };
        let base = DeltaBase {
            diff_id,
            directory: self.path(&diff_id),
            index: self.read_metadata(FRAME_INDEXES_DIR, &diff_id)?,
        };
        let staging = StagingDir::create(self.shared.staging_dir.join(blob.hex())).ok()?;
        let delta = delta::create_delta(incremental, &base, store, &staging.path, self.shared.limits)?;
        self.write_metadata(DELTAS_DIR, &blob, &delta)?;
        self.publish_layer(&staging, &blob).ok().map(|()| delta)
    }

    /// Returns the record of a blob unpacked as changes to a base layer, if both directories still exist.
    fn existing_delta(&self, blob: &Digest) -> Option<Delta> {
        let delta: Delta = self.read_metadata(DELTAS_DIR, blob)?;
        (self.path(blob).exists() && self.path(&delta.base).exists()).then_some(delta)
    }

    fn publish_layer(&self, staging: &StagingDir, name: &Digest) -> Result<(), LayerError> {
        // Create the marker first. File systems order such changes, so the marker is durable whenever the rename is.
        let (marker, path) = (self.shared.unsynced_dir.join(name.hex()), self.path(name));
        create_private_dir(&self.shared.unsynced_dir)?;
        File::create(&marker).map_err(StoreError::io("create", &marker))?;
        Ok(fs::rename(staging.path.join(unpack::ROOT_DIR), &path)
            .map_err(StoreError::io("move the unpacked layer to", &path))?)
    }

    fn metadata_path(&self, kind: &str, name: &Digest) -> PathBuf {
        self.shared.metadata.join(kind).join(name.hex())
    }

    /// Writes a layer's metadata. Call it before publishing the layer, so that both become durable together.
    fn write_metadata(&self, kind: &str, name: &Digest, metadata: &impl Serialize) -> Option<()> {
        create_private_dir(&self.shared.metadata.join(kind)).ok()?;
        let bytes = serde_json::to_vec(metadata).ok()?;
        FreeSpaceGuard::new(&self.shared.metadata).check_write(bytes.len() as u64).ok()?;
        fs::write(self.metadata_path(kind, name), bytes).ok()
    }

    fn read_metadata<T: DeserializeOwned>(&self, kind: &str, name: &Digest) -> Option<T> {
        serde_json::from_slice(&fs::read(self.metadata_path(kind, name)).ok()?).ok()
    }

    /// Removes a layer. Returns `false` if another call is working on it.
    fn remove(&self, diff_id: &Digest) -> Result<bool, LayerError> {
        let Some(_guard) = self.try_lock_for_removal(*diff_id) else { return Ok(false) };
        let (path, staging) = (self.path(diff_id), self.shared.staging_dir.join(diff_id.hex()));
        // Rename first, so that a half-removed layer is never mistaken for a complete one.
        fs::rename(&path, &staging).map_err(StoreError::io("rename", &path))?;
        remove_tree(&staging)?;
        Ok(true)
    }
}

fn list_digests(directory: &Path) -> Result<Vec<Digest>, StoreError> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).map_err(StoreError::io("list", directory))? {
        let name = entry.map_err(StoreError::io("list", directory))?.file_name();
        found.extend(name.to_str().and_then(|hex| Digest::from_hex(hex).ok()));
    }
    Ok(found)
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod stored_tests;
