//! Selects the image content for a cluster backup: everything that an image name, a service or a rollback refers to.

use std::io::{self, BufRead, BufReader};
use std::sync::Arc;

use swarm_image::{ContentStore, Digest, Hasher};
use swarm_manager_core::api::StateCapture;
use swarm_proto::v1;
use tokio::sync::OwnedRwLockReadGuard;

use super::garbage::stored_blobs;
use super::{ImageError, Images};

/// The maximum number of incomplete images that the backup's header lists.
const MAX_INCOMPLETE_IMAGES: usize = 20;

/// Blobs that are protected from garbage collection while this value exists.
pub struct ImageSnapshot {
    pub(crate) content: ContentStore,
    pub(crate) blobs: Vec<(Digest, u64)>,
    pub(crate) summary: v1::BackupImages,
    _gc_guard: OwnedRwLockReadGuard<()>,
}

fn is_damaged(content: &ContentStore, digest: &Digest) -> io::Result<bool> {
    let (mut file, mut hash) =
        (BufReader::new(std::fs::File::open(content.path(digest))?), Hasher::default());
    while !file.fill_buf()?.is_empty() {
        hash.update(file.buffer());
        file.consume(file.buffer().len());
    }
    Ok(hash.finish() != *digest)
}

impl Images {
    /// If `error` names a damaged blob, checks all blobs and removes the damaged ones. Returns whether it removed any.
    pub async fn discard_damaged_blobs(&self, error: &str) -> bool {
        let (content, error) = (self.0.content.clone(), error.to_owned());
        let discard = move || {
            let blobs = content.list().unwrap_or_default();
            let is_bad = |it: &&Digest| is_damaged(&content, it).unwrap_or(false);
            let digests = || blobs.iter().map(|it| &it.0);
            let removed = digests().filter(is_bad).filter(|it| content.remove(it).is_ok());
            let removed = removed.inspect(|digest| tracing::warn!(%digest, "removed a damaged image blob"));
            digests().any(|it| error.contains(&it.to_string()) && is_bad(&it)) && removed.count() > 0
        };
        tokio::task::spawn_blocking(discard).await.unwrap_or(false)
    }

    /// Fetches missing content from other managers first. The summary lists the images that no manager has completely.
    pub async fn snapshot(&self, capture: &StateCapture) -> Result<ImageSnapshot, ImageError> {
        let gc_guard = Arc::clone(&self.0.gc_lock).read_owned().await;
        let mut roots = self.gc_roots().await?;
        roots.extend(capture.images().filter_map(|image| image.digest.parse::<Digest>().ok()));
        let mut summary = v1::BackupImages::default();
        for root in &roots {
            let digest = root.to_string();
            let parts = self.image_blobs(&digest).await;
            if parts.is_ok_and(|parts| parts.blobs().iter().all(|blob| self.0.content.contains(&blob.digest)))
            {
                summary.count += 1;
            } else if summary.incomplete.len() < MAX_INCOMPLETE_IMAGES {
                let name =
                    capture.images().find(|image| image.digest == digest).map(|image| image.name.clone());
                summary.incomplete.push(name.unwrap_or(digest));
            }
        }
        let content = self.0.content.clone();
        let blobs = tokio::task::spawn_blocking(move || stored_blobs(&content, roots)).await;
        let blobs = blobs.map_err(|_| ImageError::Interrupted)?;
        summary.bytes = blobs.iter().map(|(_, size)| size).sum();
        Ok(ImageSnapshot { content: self.0.content.clone(), blobs, summary, _gc_guard: gc_guard })
    }
}
