//! Garbage collection of content that no image name and no service references.
//!
//! A service retains its resolved image and its rollback images, even after the tag has moved. An unreadable manifest
//! protects no blobs, but does not cause the removal of blobs that other images reference.

use std::collections::BTreeSet;
use std::io::Read;
use std::sync::Arc;

use swarm_errors::chain;
use swarm_image::{ContentStore, Digest, StoreError};
use swarm_manager_core::api::{ApiError, GetImageRoots};
use swarm_manager_core::interface::Leadership;
use tracing::{info, warn};

use super::{ImageError, Images};
use crate::engine::Engine;

const MAX_DOCUMENT_BYTES: u64 = 4 << 20;
/// The maximum number of indexes and manifests in one image, including nested indexes.
pub(super) const MAX_MANIFESTS: usize = 1_000;

/// Removes unnamed content that a crash may have left. Waits for leadership, because the names are only known then.
pub async fn collect_on_first_election(engine: Engine, images: Images) {
    let mut leadership = engine.leadership();
    if leadership.wait_for(|now| matches!(now, Leadership::Leader { .. })).await.is_ok() {
        images.collect_garbage();
    }
}

impl Images {
    /// Starts a garbage collection in the background. A failure is only logged, because the next run may succeed.
    pub fn collect_garbage(&self) {
        let images = self.clone();
        tokio::spawn(async move {
            if let Err(error) = images.try_collect_garbage().await {
                warn!(error = chain(&error), "image garbage collection failed; keeping unused images");
            }
        });
    }

    /// Removes the unreferenced content. Returns `false` and removes nothing while content is imported or exported.
    pub(super) async fn try_collect_garbage(&self) -> Result<bool, ImageError> {
        let _collector = self.0.gc_run_lock.lock().await;
        // An import starts another collection when it finishes.
        let Ok(gc_guard) = Arc::clone(&self.0.gc_lock).try_write_owned() else { return Ok(false) };
        let mut roots = self.gc_roots().await?;
        roots.extend(self.unnamed_digests().await);
        roots.extend(self.part_digests().await);
        let content = self.0.content.clone();
        let removed = tokio::task::spawn_blocking(move || {
            // The thread holds the lock, because it keeps deleting if the caller disconnects.
            let _gc_guard = gc_guard;
            remove_unreachable(&content, roots)
        });
        let (blobs, bytes) = removed.await.map_err(|_| ImageError::Interrupted)??;
        if blobs > 0 {
            info!(blobs, bytes, "removed unused image blobs");
        }
        Ok(true)
    }

    pub(super) async fn gc_roots(&self) -> Result<BTreeSet<Digest>, ApiError> {
        let roots = self.0.engine.query(GetImageRoots).await?;
        Ok(roots.iter().filter_map(|digest| digest.parse().ok()).collect())
    }
}

/// Returns the number of blobs and bytes that were removed.
fn remove_unreachable(content: &ContentStore, roots: BTreeSet<Digest>) -> Result<(usize, u64), StoreError> {
    let mut keep = BTreeSet::new();
    for root in roots {
        mark_reachable(content, root, &mut keep);
    }
    let (mut blobs, mut bytes) = (0, 0);
    for (digest, size) in content.list()? {
        if !keep.contains(&digest) {
            content.remove(&digest)?;
            (blobs, bytes) = (blobs + 1, bytes + size);
        }
    }
    Ok((blobs, bytes))
}

/// The blobs of these images that are in the store, with their sizes.
pub(super) fn stored_blobs(content: &ContentStore, roots: BTreeSet<Digest>) -> Vec<(Digest, u64)> {
    let mut blobs = BTreeSet::new();
    for root in roots {
        mark_reachable(content, root, &mut blobs);
    }
    blobs.into_iter().filter_map(|digest| Some((digest, content.size(&digest).ok()?))).collect()
}

fn mark_reachable(content: &ContentStore, root: Digest, keep: &mut BTreeSet<Digest>) {
    let mut documents = vec![root];
    let mut read = 0;
    while let Some(document) = documents.pop() {
        if !keep.insert(document) || read == MAX_MANIFESTS {
            continue;
        }
        read += 1;
        let Some(named) = read_references(content, &document) else { continue };
        keep.extend(named.blobs);
        documents.extend(named.documents);
    }
}

pub(super) struct ManifestReferences {
    /// The configuration and the layers.
    pub blobs: Vec<Digest>,
    /// The nested manifests and indexes.
    pub documents: Vec<Digest>,
}

/// Returns `None` if the blob is missing or is not a JSON document.
pub(super) fn read_references(content: &ContentStore, document: &Digest) -> Option<ManifestReferences> {
    let json = read_document(content, document)?;
    let digest_in = |value: &serde_json::Value| value.get("digest")?.as_str()?.parse::<Digest>().ok();
    let list = |key: &str| json.get(key).and_then(serde_json::Value::as_array).into_iter().flatten();
    Some(ManifestReferences {
        blobs: list("layers").chain(json.get("config")).filter_map(digest_in).collect(),
        documents: list("manifests").filter_map(digest_in).collect(),
    })
}

fn read_document(content: &ContentStore, digest: &Digest) -> Option<serde_json::Value> {
    let mut bytes = Vec::new();
    content.open_blob(digest).ok()?.take(MAX_DOCUMENT_BYTES).read_to_end(&mut bytes).ok()?;
    serde_json::from_slice(&bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn referenced_blobs_are_kept_and_the_rest_removed() {
        let folder = tempfile::tempdir().unwrap();
        let content = ContentStore::open(folder.path()).unwrap();
        let put = |text: &str| content.write_bytes("application/json", text.as_bytes()).unwrap().digest;
        let (layer, config, stray) = (put("layer"), put("{\"os\":\"linux\"}"), put("stray"));
        let manifest = put(&format!(
            "{{\"config\":{{\"digest\":\"{config}\"}},\"layers\":[{{\"digest\":\"{layer}\"}}]}}"
        ));
        let index = put(&format!("{{\"manifests\":[{{\"digest\":\"{manifest}\"}}]}}"));
        let (blobs, bytes) = remove_unreachable(&content, BTreeSet::from([index])).unwrap();
        assert_eq!((blobs, bytes), (1, 5));
        assert!(!content.contains(&stray));
        for kept in [layer, config, manifest, index] {
            assert!(content.contains(&kept));
        }
        assert_eq!(remove_unreachable(&content, BTreeSet::new()).unwrap().0, 4);
    }
}
