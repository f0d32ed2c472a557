//! Receives images that nodes have built. A node sends only the layers that this store lacks.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::io::Read;
use std::sync::Arc;

use bytes::Bytes;
use swarm_image::archive::{ImportedImage, KnownLayers};
use swarm_image::{Digest, Platform, Reference};
use swarm_manager_core::api::ListImages;
use swarm_model::{Image, Principal};
use tokio::sync::OwnedRwLockReadGuard;

use super::{ImageError, Images, ImportNames};

/// How many earlier images of the same repositories are searched for reusable layers, newest first.
const MAX_EARLIER_IMAGES: usize = 16;

/// Stored layers that an incoming image reuses. Garbage collection is blocked while this value exists.
pub struct PinnedLayers {
    pub layers: KnownLayers,
    gc_guard: OwnedRwLockReadGuard<()>,
}

/// A build's base image or finished lower layers. They stay in the store while this value exists, even without a name.
pub struct UnnamedImage {
    pub digest: Arc<Digest>,
}

impl Images {
    /// Imports the only image of an archive without naming it.
    pub async fn load_unnamed(
        &self,
        source: impl Read + Send + 'static,
        pinned: Option<PinnedLayers>,
    ) -> Result<UnnamedImage, ImageError> {
        let _gc_guard = self.0.gc_lock.read().await;
        Ok(self.keep_unnamed(self.read_only_image(source, pinned).await?.target.digest).await)
    }

    pub(super) async fn read_only_image(
        &self,
        source: impl Read + Send + 'static,
        pinned: Option<PinnedLayers>,
    ) -> Result<ImportedImage, ImageError> {
        let import =
            self.read_archive(source, pinned.map(|pinned| pinned.layers).unwrap_or_default()).await?;
        let [only] = <[_; 1]>::try_from(import.images)
            .map_err(|all| ImageError::NotSingleImage { images: all.len() })?;
        Ok(only)
    }

    /// Protects an image from this manager's garbage collection until the result is dropped.
    pub async fn keep_unnamed(&self, digest: Digest) -> UnnamedImage {
        let digest = Arc::new(digest);
        self.0.unnamed_digests.lock().await.push(Arc::downgrade(&digest));
        UnnamedImage { digest }
    }

    /// Returns the digests of the unnamed images that are still in use.
    pub(super) async fn unnamed_digests(&self) -> Vec<Digest> {
        let mut unnamed = self.0.unnamed_digests.lock().await;
        unnamed.retain(|image| image.strong_count() > 0);
        unnamed.iter().filter_map(|image| image.upgrade().as_deref().copied()).collect()
    }

    /// Pins the layers that a node need not upload for an image that it built under `names`. Only layers of earlier
    /// versions and of `images`, which the node may already read, qualify. Knowing a digest therefore gives a node no
    /// access to a layer.
    ///
    /// `layers` lists all layers of the built image. `documents` holds metadata of some of `images`, which this store
    /// may lack.
    pub async fn pin_layers(
        &self,
        (names, layers): (&[String], Vec<Digest>),
        mut images: Vec<Digest>,
        documents: Vec<Bytes>,
        platform: Platform,
    ) -> Result<PinnedLayers, ImageError> {
        let repository = |name: &String| name.parse::<Reference>().ok().map(|name| name.name());
        let repositories: BTreeSet<String> = names.iter().filter_map(repository).collect();
        let mut earlier = self.0.engine.query(ListImages).await?;
        earlier.retain(|image| repository(&image.name).is_some_and(|it| repositories.contains(&it)));
        earlier.sort_unstable_by_key(|image| Reverse(image.version));
        let earlier = earlier.iter().filter_map(|image| image.digest.parse::<Digest>().ok());
        let last = earlier.clone().next();
        images.extend(earlier.take(MAX_EARLIER_IMAGES));
        let gc_guard = Arc::clone(&self.0.gc_lock).read_owned().await;
        let content = self.0.content.clone();
        let find_layers = move || {
            let mut known = KnownLayers::from_images(&content, &images, &documents, &platform);
            if let Some(last) = last {
                known.add_frames(&content, last, &layers, &platform);
            }
            known
        };
        let layers = tokio::task::spawn_blocking(find_layers).await.map_err(|_| ImageError::Interrupted)?;
        Ok(PinnedLayers { layers, gc_guard })
    }

    /// Imports the only image of an archive under `names`. The caller must start a garbage collection afterwards.
    pub async fn load_built(
        &self,
        by: Principal,
        source: impl Read + Send + 'static,
        names: Vec<Reference>,
        pinned: Option<PinnedLayers>,
    ) -> Result<Vec<Arc<Image>>, ImageError> {
        let (known, _pinned) = pinned.map(|pinned| (pinned.layers, pinned.gc_guard)).unzip();
        self.import(by, source, ImportNames::Explicit(names), known.unwrap_or_default()).await
    }
}
