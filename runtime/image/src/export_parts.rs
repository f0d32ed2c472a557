//! An image as it leaves a store, for a registry or an archive.

use crate::manifest::{self, Document, ManifestError};
use crate::{ContentStore, Descriptor, ImageManifest, MediaKind, Platform};

/// An index may point to indexes.
const MAX_DEPTH: usize = 3;

/// All that an image consists of: each blob once, and what names others after them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Parts {
    blobs: Vec<Descriptor>,
    target: Descriptor,
}

impl Parts {
    /// Of an index, all images if they are in the store: a pull brings one platform's alone, and then it is that one.
    ///
    /// # Errors
    /// The store has no image that `target` leads to.
    pub fn of(store: &ContentStore, target: &Descriptor) -> Result<Self, ManifestError> {
        let mut blobs = Vec::new();
        if gather(store, target, MAX_DEPTH, &mut blobs)? {
            return Ok(Self { blobs, target: target.clone() });
        }
        let image = ImageManifest::load_any(store, target)?;
        let mut blobs = Vec::new();
        let layers = image.layers.iter().map(|layer| &layer.blob);
        layers.chain([&image.config_blob, &image.manifest]).for_each(|blob| add(&mut blobs, blob));
        Ok(Self { blobs, target: image.manifest })
    }

    /// Its target last.
    pub fn blobs(&self) -> &[Descriptor] {
        &self.blobs
    }

    /// What leads to all others.
    pub fn target(&self) -> &Descriptor {
        &self.target
    }
}

/// Whether all is there.
fn gather(
    store: &ContentStore,
    at: &Descriptor,
    depth: usize,
    blobs: &mut Vec<Descriptor>,
) -> Result<bool, ManifestError> {
    let Some(bytes) = manifest::read(store, at)?.filter(|_| depth > 0) else { return Ok(false) };
    let named: Vec<Descriptor> = match Document::parse(&bytes, at)? {
        Document::Index(entries) => entries.into_iter().map(|entry| entry.descriptor).collect(),
        Document::Manifest(manifest) => manifest.layers.into_iter().chain([manifest.config]).collect(),
    };
    for blob in &named {
        if blobs.iter().any(|known| known.digest == blob.digest) {
            continue;
        }
        let is_there = match blob.kind() {
            MediaKind::Index | MediaKind::Manifest => gather(store, blob, depth - 1, blobs)?,
            MediaKind::Config | MediaKind::Layer(_) | MediaKind::Unknown => store.contains(&blob.digest),
        };
        if !is_there {
            return Ok(false);
        }
        add(blobs, blob);
    }
    add(blobs, at);
    Ok(true)
}

fn add(blobs: &mut Vec<Descriptor>, blob: &Descriptor) {
    if blobs.iter().all(|known| known.digest != blob.digest) {
        blobs.push(blob.clone());
    }
}

impl ImageManifest {
    /// The image for this machine's platform, or else for the first one that `target` names.
    ///
    /// # Errors
    /// It is not in the store.
    pub fn load_any(store: &ContentStore, target: &Descriptor) -> Result<Self, ManifestError> {
        match Self::load(store, target, &Platform::current()) {
            Err(ManifestError::NoPlatform { offered, .. }) if !offered.is_empty() => {
                Self::load(store, target, &offered[0])
            }
            found => found,
        }
    }
}
