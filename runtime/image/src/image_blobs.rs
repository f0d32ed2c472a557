//! Collects the blobs of an image for export to a registry or an archive.

use crate::manifest::{self, Document, ManifestError};
use crate::{ContentStore, Descriptor, ImageManifest, MediaKind, Platform};

/// The maximum depth of nested indexes.
const MAX_INDEX_DEPTH: usize = 3;

/// All blobs of an image, without duplicates. Each blob comes after the blobs that it refers to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageBlobs {
    blobs: Vec<Descriptor>,
    target: Descriptor,
}

impl ImageBlobs {
    /// Collects the blobs of `target`. If the store lacks some platforms of an index, as after a pull, only one
    /// platform's image is used. Fails if the store has no complete image for `target`.
    pub fn collect_from(store: &ContentStore, target: &Descriptor) -> Result<Self, ManifestError> {
        let mut blobs = Vec::new();
        if collect_blobs(store, target, MAX_INDEX_DEPTH, &mut blobs)? {
            return Ok(Self { blobs, target: target.clone() });
        }
        let image = ImageManifest::load_any_platform(store, target)?;
        let mut blobs = Vec::new();
        let layers = image.layers.iter().map(|layer| &layer.blob);
        layers.chain([&image.config_blob, &image.manifest]).for_each(|blob| push_unique(&mut blobs, blob));
        Ok(Self { blobs, target: image.manifest })
    }

    /// Returns the blobs, with the top-level index or manifest last.
    pub fn blobs(&self) -> &[Descriptor] {
        &self.blobs
    }

    /// Returns the index or manifest from which all other blobs are reachable.
    pub fn root_descriptor(&self) -> &Descriptor {
        &self.target
    }
}

/// Appends the blobs that are reachable from `at`. Returns whether all of them are in the store.
fn collect_blobs(
    store: &ContentStore,
    at: &Descriptor,
    depth: usize,
    blobs: &mut Vec<Descriptor>,
) -> Result<bool, ManifestError> {
    let Some(bytes) = manifest::read(store, at)?.filter(|_| depth > 0) else { return Ok(false) };
    let referenced: Vec<Descriptor> = match Document::parse(&bytes, at)? {
        Document::Index(entries) => entries.into_iter().map(|entry| entry.descriptor).collect(),
        Document::Manifest(manifest) => manifest.layers.into_iter().chain([manifest.config]).collect(),
    };
    for blob in &referenced {
        if blobs.iter().any(|known| known.digest == blob.digest) {
            continue;
        }
        let is_present = match blob.kind() {
            MediaKind::Index | MediaKind::Manifest => collect_blobs(store, blob, depth - 1, blobs)?,
            MediaKind::Config | MediaKind::Layer(_) | MediaKind::Unknown => store.contains(&blob.digest),
        };
        if !is_present {
            return Ok(false);
        }
        push_unique(blobs, blob);
    }
    push_unique(blobs, at);
    Ok(true)
}

fn push_unique(blobs: &mut Vec<Descriptor>, blob: &Descriptor) {
    if blobs.iter().all(|known| known.digest != blob.digest) {
        blobs.push(blob.clone());
    }
}

impl ImageManifest {
    /// Loads the image for this machine's platform, or else for the first platform of `target` that the store has.
    pub fn load_any_platform(store: &ContentStore, target: &Descriptor) -> Result<Self, ManifestError> {
        Self::load(store, target, &Platform::current()).or_else(|error| {
            // No image is for this platform, so the error lists all that there are.
            let nowhere = Platform { architecture: "none".to_owned(), ..Platform::current() };
            let Err(ManifestError::NoPlatform { offered, .. }) = Self::load(store, target, &nowhere) else {
                return Err(error);
            };
            offered.iter().find_map(|it| Self::load(store, target, it).ok()).ok_or(error)
        })
    }
}
