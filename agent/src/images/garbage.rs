//! Removes unused images that are too old or exceed the size limit, and unreferenced content. Works on a full disk.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use swarm_agent_core::ImageRefKey;
use swarm_errors::chain;
use swarm_image::{Digest, ImageManifest, LayerStore};
use swarm_runtime::stored_bytes;

use super::usage_records::ImageRecord;
use super::{ImageStore, Images};
use crate::volumes::MAX_COUNTED_FILES;

/// How long blobs that belong to no image are kept, so that a failed fetch can resume.
const ORPHAN_BLOB_RETENTION: Duration = Duration::from_secs(3600);
/// Unused images may occupy 1/20 of the disk in compressed form, up to [`MAX_UNUSED_BYTES`]. Their unpacked layers take
/// about three times as much in addition.
const UNUSED_DISK_DIVISOR: u64 = 20;
const MAX_UNUSED_BYTES: u64 = 10 << 30;

pub(super) fn unused_limit_bytes(disk_bytes: u64) -> u64 {
    (disk_bytes / UNUSED_DISK_DIVISOR).min(MAX_UNUSED_BYTES)
}

pub(crate) struct GcRoots {
    pub images: BTreeSet<ImageRefKey>,
    pub unused_retention: Duration,
    /// Images that get no retention period.
    pub discarded: BTreeSet<ImageRefKey>,
    /// The layer directories that containers use, regardless of image records. After an error, all layers are kept.
    pub layers: io::Result<BTreeSet<PathBuf>>,
}

/// The images that a collection removed, and the disk space that it freed.
#[derive(Debug)]
pub(crate) struct RemovedImages {
    count: usize,
    pub bytes: u64,
}

impl Images {
    /// Returns the directory that contains one subdirectory per unpacked layer.
    pub fn layers_directory(&self) -> &Path {
        self.shared.layers.directory()
    }

    /// Removes unneeded images, layers and blobs. Does nothing while an image is being prepared.
    pub async fn collect_garbage(&self, needed: GcRoots) {
        match self.try_collect(needed).await {
            None | Some(Ok(RemovedImages { count: 0, .. })) => {}
            Some(Ok(removed)) => tracing::info!(images = removed.count, "removed old unused images"),
            Some(Err(error)) => tracing::warn!(error, "cannot remove unused images"),
        }
    }

    /// Like [`Self::collect_garbage`], but returns the result, or `None` while an image is being prepared.
    pub async fn try_collect(&self, mut needed: GcRoots) -> Option<Result<RemovedImages, String>> {
        let store = Arc::clone(&self.shared);
        let _collecting = self.shared.gc_lock.try_write().ok()?;
        // An image that is dropped from this cache is checked again on its next use, which updates its last-use time.
        // An image with other references is kept, because a container is about to start from it.
        self.shared.ready_images.lock().retain(|image, ready| {
            let key = ImageRefKey::from(image);
            needed.images.contains(&key) || Arc::strong_count(ready) > 1 && needed.images.insert(key)
        });
        let collected = tokio::task::spawn_blocking(move || store.collect(needed, SystemTime::now())).await;
        Some(collected.unwrap_or_else(|error| Err(error.to_string())))
    }
}

impl ImageStore {
    /// Removes the layers that are not in `keep`, and returns their size.
    fn remove_layers(&self, keep: &BTreeSet<Digest>) -> Result<u64, String> {
        let entries = std::fs::read_dir(self.layers.directory()).map_err(|error| chain(&error))?;
        let size_if_unused = |entry: std::fs::DirEntry| {
            let layer = LayerStore::layer_digest(&entry.path()).filter(|layer| !keep.contains(layer))?;
            Some((layer, stored_bytes(&entry.path(), MAX_COUNTED_FILES).ok()?.0))
        };
        let sizes: BTreeMap<Digest, u64> = entries.flatten().filter_map(size_if_unused).collect();
        let removed = self.layers.remove_unused(keep).map_err(|error| chain(&error))?;
        Ok(removed.iter().filter_map(|layer| sizes.get(layer)).sum())
    }

    fn collect(&self, needed: GcRoots, now: SystemTime) -> Result<RemovedImages, String> {
        let (mut blobs, mut layers) = (BTreeSet::new(), BTreeSet::new());
        let mut removed = RemovedImages { count: 0, bytes: 0 };
        let age = |then: SystemTime| now.duration_since(then).unwrap_or(Duration::ZERO);
        let mut records = self.records.list().map_err(|error| chain(&error))?;
        let is_needed = |record: &ImageRecord| is_used(&needed.images, &record.name, &record.target.digest);
        // Sort images in use first, so that layers they share do not count as unused; then by most recent use.
        records.sort_by_key(|(record, last_use)| (!is_needed(record), Reverse(*last_use)));
        let (mut unused_bytes, mut evicted) = (0, BTreeSet::new());
        for (record, last_use) in records {
            let digest = record.target.digest;
            let image = self.load_manifest(&record.target);
            let image_blobs = || image.iter().flat_map(ImageManifest::blobs);
            if is_needed(&record) {
                self.records.touch(&digest, now).map_err(|error| chain(&error))?;
            } else {
                let unshared = image_blobs().filter(|blob| !blobs.contains(&blob.digest));
                let bytes: u64 = unshared.map(|blob| blob.size).sum();
                if age(last_use) >= needed.unused_retention
                    || is_used(&needed.discarded, &record.name, &digest)
                    || unused_bytes + bytes > self.unused_limit_bytes
                {
                    self.records.remove(&digest).map_err(|error| chain(&error))?;
                    evicted.extend(image_blobs().map(|blob| blob.digest));
                    removed.count += 1;
                    continue;
                }
                unused_bytes += bytes;
            }
            blobs.insert(digest);
            blobs.extend(image_blobs().map(|blob| blob.digest));
            layers.extend(image.iter().flat_map(|it| &it.layers).flat_map(|it| [it.diff_id, it.blob.digest]));
        }
        blobs.extend(self.unassembled_layers.lock().values().flat_map(|renewal| renewal.source_blobs()));
        // A ready image may have an extra layer that its manifest does not list.
        for ready in self.ready_images.lock().values() {
            layers.extend(ready.layers.iter().filter_map(|directory| LayerStore::layer_digest(directory)));
        }
        match needed.layers {
            Ok(in_use) => {
                layers.extend(in_use.iter().filter_map(|directory| LayerStore::layer_digest(directory)));
                removed.bytes += self.remove_layers(&layers)?;
            }
            Err(error) => {
                tracing::warn!(%error, "unused image layers were not removed: cannot determine which layers a container uses");
            }
        }
        for (digest, bytes) in self.content.list().map_err(|error| chain(&error))? {
            let written = self.content.written_at(&digest).map_err(|error| chain(&error))?;
            let is_expired = evicted.contains(&digest)
                || age(written) >= needed.unused_retention.min(ORPHAN_BLOB_RETENTION);
            if !blobs.contains(&digest) && is_expired {
                self.content.remove(&digest).map_err(|error| chain(&error))?;
                removed.bytes += bytes;
            }
        }
        self.distribution.prune_removed();
        self.layers.sync_layers().map_err(|error| chain(&error))?;
        Ok(removed)
    }
}

fn is_used(used: &BTreeSet<ImageRefKey>, name: &str, digest: &Digest) -> bool {
    let digest = digest.to_string();
    used.iter().any(|image| match &image.digest {
        Some(used) => *used == digest,
        None => image.name == name,
    })
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use swarm_image::{Platform, RegistryOptions, media_type};
    use swarm_model::{ImageRef, PullSource};

    use super::*;
    use crate::manager_connections::{Managers, UnreachableError};

    fn open(directory: &Path) -> Images {
        let unreachable = |manager| {
            let reason = "nobody is there".to_owned();
            std::future::ready(Err(UnreachableError { manager, reason })).boxed()
        };
        Images::open(directory, Managers::new(unreachable), RegistryOptions::default()).unwrap()
    }

    /// Stores an image with one empty layer, as if the image had been fetched.
    fn image(images: &Images) -> ImageRef {
        image_with_size(images, 1024)
    }

    fn image_with_size(images: &Images, bytes: usize) -> ImageRef {
        let ImageStore { content, records, .. } = &*images.shared;
        let layer = vec![0; bytes];
        let blob = content.write_bytes(media_type::OCI_LAYER, &layer).unwrap();
        let config = serde_json::json!({
            "os": "linux", "architecture": Platform::current().architecture,
            "rootfs": {"type": "layers", "diff_ids": [Digest::of(&layer).to_string()]},
        });
        let config = content.write_bytes(media_type::OCI_CONFIG, config.to_string().as_bytes()).unwrap();
        let manifest = serde_json::json!({
            "schemaVersion": 2, "mediaType": media_type::OCI_MANIFEST, "config": config, "layers": [blob],
        });
        let target = content.write_bytes(media_type::OCI_MANIFEST, manifest.to_string().as_bytes()).unwrap();
        records.write("web:1", &target).unwrap();
        let digest = Some(target.digest.to_string());
        ImageRef { name: "web:1".to_owned(), digest, source: PullSource::Cluster }
    }

    async fn collect(images: &Images, unused_retention: Duration, layers: io::Result<BTreeSet<PathBuf>>) {
        images
            .collect_garbage(GcRoots {
                discarded: BTreeSet::new(),
                images: BTreeSet::new(),
                unused_retention,
                layers,
            })
            .await;
    }

    #[tokio::test]
    async fn container_layers_are_kept_even_without_image_records() {
        let directory = tempfile::tempdir().unwrap();
        let images = open(directory.path());
        let image = image(&images);
        let ready = images.ensure_ready(&image, |_| {}).await.unwrap();
        let layers = ready.layers.clone();
        collect(&images, Duration::ZERO, Ok(BTreeSet::new())).await;
        assert!(layers[0].exists(), "a container of it is about to start");

        drop(ready);
        images.shared.records.remove(&image.digest.unwrap().parse().unwrap()).unwrap();
        collect(&images, Duration::ZERO, Ok(layers.iter().cloned().collect())).await;
        assert!(layers[0].exists(), "a container has it");
        collect(&images, Duration::ZERO, Err(io::Error::other("damaged"))).await;
        assert!(layers[0].exists(), "a container may have it");
        collect(&images, Duration::ZERO, Ok(BTreeSet::new())).await;
        assert!(!layers[0].exists());
    }

    #[tokio::test]
    async fn least_recently_used_images_are_evicted_above_the_limit_unless_in_use() {
        let directory = tempfile::tempdir().unwrap();
        let mut images = open(directory.path());
        Arc::get_mut(&mut images.shared).unwrap().unused_limit_bytes = 25_000;
        let all = [100_000, 10_001, 10_002, 10_003, 50_000].map(|bytes| image_with_size(&images, bytes));
        let (store, now) = (&images.shared, SystemTime::now());
        let digest = |image: &ImageRef| image.digest.as_ref().unwrap().parse().unwrap();
        for (image, minutes) in all.iter().zip([9, 1, 3, 2, 0]) {
            store.records.touch(&digest(image), now - Duration::from_mins(minutes)).unwrap();
        }
        let (images, unused_retention) = ([ImageRefKey::from(&all[0])].into(), Duration::from_hours(24));
        let stored = || store.content.list().unwrap().iter().map(|(_, bytes)| bytes).sum::<u64>();
        let before = stored();
        let removed = store.collect(
            GcRoots { discarded: BTreeSet::new(), images, unused_retention, layers: Ok(BTreeSet::new()) },
            now,
        );
        assert_eq!(removed.map(|it| (it.count, it.bytes)), Ok((2, before - stored())));
        let has = |bytes| store.content.contains(&Digest::of(&vec![0; bytes]));
        assert_eq!([100_000, 10_001, 10_002, 10_003, 50_000].map(has), [true, true, false, true, false]);
    }

    #[tokio::test]
    async fn blobs_of_a_rejected_image_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        let images = open(directory.path());
        image(&images);
        let content = &images.shared.content;
        let refused = content.write_bytes(media_type::OCI_LAYER, b"no archive").unwrap();
        collect(&images, Duration::from_secs(86_400), Ok(BTreeSet::new())).await;
        assert!(content.contains(&refused.digest), "the next attempt may go on from it");

        let later = SystemTime::now() + Duration::from_secs(7_200);
        let needed = GcRoots {
            discarded: BTreeSet::new(),
            images: BTreeSet::new(),
            unused_retention: Duration::from_secs(86_400),
            layers: Ok(BTreeSet::new()),
        };
        assert_eq!(images.shared.collect(needed, later).map(|it| it.count), Ok(0));
        assert_eq!(content.list().unwrap().len(), 3, "those of the image that was not used lately");
    }
}
