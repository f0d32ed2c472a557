//! Images that nodes have built: they send what this store lacks, and nothing else.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::io::Read;
use std::sync::Arc;

use bytes::Bytes;
use swarm_image::archive::KnownLayers;
use swarm_image::{Digest, Platform, Reference};
use swarm_manager_core::api::ListImages;
use swarm_model::{Image, Principal};
use tokio::sync::OwnedRwLockReadGuard;

use super::{ImageError, Images, Names};

/// Images of the same repositories in which layers are looked for, the newest first.
const MAX_EARLIER: usize = 16;

/// Layers that an image consists of which is about to come. While this is there, nothing is removed from the store.
pub struct HeldLayers {
    pub layers: KnownLayers,
    collecting: OwnedRwLockReadGuard<()>,
}

/// The lower layers of an image that is being built. They stay in the store while this is there.
pub struct NamelessImage {
    pub digest: Arc<Digest>,
}

impl Images {
    /// Brings in the one image of an archive.
    ///
    /// # Errors
    /// As [`Self::load_built`].
    pub async fn load_nameless(
        &self,
        source: impl Read + Send + 'static,
        held: Option<HeldLayers>,
    ) -> Result<NamelessImage, ImageError> {
        let _collecting = self.0.collecting.read().await;
        let import = self.read_archive(source, held.map(|held| held.layers).unwrap_or_default()).await?;
        let [only] = import.images.as_slice() else {
            return Err(ImageError::NotOne { images: import.images.len() });
        };
        let digest = Arc::new(only.target.digest);
        self.0.nameless.lock().await.push(Arc::downgrade(&digest));
        Ok(NamelessImage { digest })
    }

    /// Those that are still held.
    pub(super) async fn nameless(&self) -> Vec<Digest> {
        let mut nameless = self.0.nameless.lock().await;
        nameless.retain(|image| image.strong_count() > 0);
        nameless.iter().filter_map(|image| image.upgrade().as_deref().copied()).collect()
    }

    /// The layers that a node need not send of an image which it has built under these names: those of earlier versions, and those of
    /// `images`, which it may read anyway. So a digest that a node has heard of gives it nothing.
    ///
    /// `layers`: all of the image. `documents`: what some of the images say about themselves, as this store may lack it.
    ///
    /// # Errors
    /// This manager has no state.
    pub async fn hold_layers(
        &self,
        (names, layers): (&[String], Vec<Digest>),
        mut images: Vec<Digest>,
        documents: Vec<Bytes>,
        platform: Platform,
    ) -> Result<HeldLayers, ImageError> {
        let repository = |name: &String| name.parse::<Reference>().ok().map(|name| name.name());
        let wanted: BTreeSet<String> = names.iter().filter_map(repository).collect();
        let mut earlier = self.0.engine.query(ListImages).await?;
        earlier.retain(|image| repository(&image.name).is_some_and(|it| wanted.contains(&it)));
        earlier.sort_unstable_by_key(|image| Reverse(image.version));
        let earlier = earlier.iter().filter_map(|image| image.digest.parse::<Digest>().ok());
        let last = earlier.clone().next();
        images.extend(earlier.take(MAX_EARLIER));
        let collecting = Arc::clone(&self.0.collecting).read_owned().await;
        let content = self.0.content.clone();
        let look = move || {
            let mut known = KnownLayers::of(&content, &images, &documents, &platform);
            if let Some(last) = last {
                known.add_frames(&content, last, &layers, &platform);
            }
            known
        };
        let layers = tokio::task::spawn_blocking(look).await.map_err(|_| ImageError::Interrupted)?;
        Ok(HeldLayers { layers, collecting })
    }

    /// Brings in the one image of an archive, under these names. Who calls it has what is not needed any more collected afterwards.
    ///
    /// # Errors
    /// As [`Self::load`]; or it is not one image.
    pub async fn load_built(
        &self,
        by: Principal,
        source: impl Read + Send + 'static,
        names: Vec<Reference>,
        held: Option<HeldLayers>,
    ) -> Result<Vec<Arc<Image>>, ImageError> {
        let (known, _held) = held.map(|held| (held.layers, held.collecting)).unzip();
        self.import(by, source, Names::Given(names), known.unwrap_or_default()).await
    }
}
