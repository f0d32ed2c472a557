//! Imports image archives written by `docker save`, `podman save`, `skopeo`, `buildctl` and `ctr`.
//!
//! Docker archives (`manifest.json` with layer files) and OCI layouts (`index.json` with blobs) are accepted as a tar
//! stream, optionally compressed with gzip, zstd, xz or bzip2. An OCI layout may also be a directory. A stream is read
//! only once, so it may come from a socket.
//!
//! Nothing enters the store until everything is verified: digests, sizes, media types, and each layer's `diff_id`.
//! Until then, the contents are in unnamed temporary files that need no cleanup.
//!
//! [`save`] writes an archive of images in a store, and [`write`] of an image outside any store. The store does not
//! record image names, so the caller must keep those of [`ImportedImage`].

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use crate::{
    ContentStore, Descriptor, Digest, ImageManifest, ManifestError, Platform, Reference, ReferenceError,
    StoreError, TarError,
};

mod add_layer;
mod docker;
mod known_layers;
mod members;
mod oci;
mod patch;
mod save;
mod verify;
mod write;

pub use add_layer::{add_image, add_layer};
pub use known_layers::KnownLayers;
pub use save::{SaveError, save};
pub use write::{ReceiverInventory, write};

use members::ArchiveFiles;

/// The limit for an archive's decompressed size, enough for several of the largest images in use.
pub const MAX_ARCHIVE_BYTES: u64 = 64 << 30;
/// The limit for an archive's entries: 100 images of 100 layers, with three files each in Docker's old format.
const MAX_ARCHIVE_ENTRIES: usize = 30_000;
/// The limit for blobs in temporary files. Each holds a descriptor, and the usual soft limit is 1,024.
const MAX_STAGED_FILES: usize = 512;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportResult {
    /// The images, in the archive's order.
    pub images: Vec<ImportedImage>,
    /// The blobs that were not in the store before.
    pub new_blobs: Vec<Digest>,
}

/// An imported image, all of whose blobs are in the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportedImage {
    /// The image's names. An archive may contain an image without a name.
    pub names: Vec<Reference>,
    /// The manifest, or an index over several platforms.
    pub target: Descriptor,
    /// The manifests of `platforms`. Unlike an index, they refer only to blobs that the archive contained.
    pub manifests: Vec<Descriptor>,
    /// The platforms for which all blobs are present.
    pub platforms: Vec<Platform>,
    /// All blobs of the image, with `root_descriptor` last.
    pub blobs: Vec<Descriptor>,
}

/// Why an import failed. No blob was added to the store, unless the store itself failed during the final commit.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error("cannot read {}", path.display())]
    Open {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot read the archive")]
    Tar {
        #[from]
        source: TarError,
    },
    #[error(
        "the archive contains no image: neither `index.json` nor `manifest.json` was found; create \
         the archive with `docker save`"
    )]
    NoImage,
    #[error("the archive exceeds a limit: {description}")]
    LimitExceeded { description: String },
    #[error("`{file}` in the archive {problem}")]
    InvalidMember {
        file: String,
        /// The end of the error message, e.g. "is missing".
        problem: String,
    },
    #[error("`{file}` in the archive is malformed")]
    Json {
        file: String,
        #[source]
        source: serde_json::Error,
    },
    /// A layer does not match its `diff_id` in the image configuration.
    #[error("layer {layer} in the archive does not match diff ID {diff_id} in the image configuration")]
    LayerMismatch {
        /// The digest of the layer's blob.
        layer: Digest,
        /// The digest that the decompressed layer should have.
        diff_id: Digest,
    },
    #[error("layer {layer} in the archive cannot be decompressed")]
    Layer {
        /// The digest of the layer's blob.
        layer: Digest,
        #[source]
        source: io::Error,
    },
    #[error("an image in the archive has an invalid name")]
    Name {
        #[source]
        source: ReferenceError,
    },
    /// A manifest, index or configuration is invalid, or a blob is missing.
    #[error("an image in the archive is not usable")]
    Image {
        #[from]
        source: ManifestError,
    },
    #[error("cannot write the archive's images to the image store")]
    Store {
        #[from]
        source: StoreError,
    },
}

impl ImportError {
    fn member(file: &str, problem: impl Into<String>) -> Self {
        Self::InvalidMember { file: crate::digest::truncate_for_error(file), problem: problem.into() }
    }
}

/// Imports an archive from a stream. Blocks.
pub fn import(source: impl Read, store: &ContentStore) -> Result<ImportResult, ImportError> {
    import_incremental(source, store, KnownLayers::default())
}

/// Imports an archive that may omit the `known` layers and layer parts. The store must keep those meanwhile. Blocks.
pub fn import_incremental(
    source: impl Read,
    store: &ContentStore,
    known: KnownLayers,
) -> Result<ImportResult, ImportError> {
    verify_and_commit(ArchiveFiles::from_tar(source, store, known)?)
}

/// Imports an archive file, or a directory that is an OCI layout. Blocks.
pub fn import_path(path: &Path, store: &ContentStore) -> Result<ImportResult, ImportError> {
    let open = |source| ImportError::Open { path: path.to_owned(), source };
    let file = File::open(path).map_err(open)?;
    if file.metadata().map_err(open)?.is_dir() {
        verify_and_commit(ArchiveFiles::from_directory(path, &file, store)?)
    } else {
        import(file, store)
    }
}

/// An image whose blobs are all present, but whose layers are not yet verified.
struct UnverifiedImage {
    names: Vec<Reference>,
    target: Descriptor,
    /// One manifest per platform.
    manifests: Vec<ImageManifest>,
    /// The indexes between `root_descriptor` and the manifests, outermost first.
    indexes: Vec<Descriptor>,
}

fn verify_and_commit(mut files: ArchiveFiles) -> Result<ImportResult, ImportError> {
    let candidates = if files.contains("index.json") {
        oci::find_images(&files)?
    } else if files.contains("manifest.json") {
        docker::find_images(&mut files)?
    } else {
        return Err(ImportError::NoImage);
    };
    let frames = std::thread::scope(|scope| {
        // Find the layers' independently compressed parts now, so that nodes do not wait for that when they pull.
        let frames = scope.spawn(|| scan_layer_frames(&files, &candidates));
        verify::verify_layers(&files, &candidates).map(|()| frames.join().unwrap_or_default())
    })?;
    let images: Vec<_> = candidates.into_iter().map(ImportedImage::from).collect();
    let mut new_blobs = Vec::new();
    for blob in images.iter().flat_map(|image| &image.blobs) {
        if files.commit(&blob.digest)? {
            new_blobs.push(blob.digest);
        }
    }
    frames.iter().for_each(|(blob, frames)| files.store.cache_frames(blob, frames));
    Ok(ImportResult { images, new_blobs })
}

/// Splits each layer in the archive into its independently compressed parts (frames).
fn scan_layer_frames(
    files: &ArchiveFiles,
    candidates: &[UnverifiedImage],
) -> Vec<(Digest, Vec<crate::Frame>)> {
    let layers = candidates.iter().flat_map(|it| &it.manifests).flat_map(|image| &image.layers);
    let blobs: std::collections::BTreeSet<Digest> = layers.map(|layer| layer.blob.digest).collect();
    blobs
        .into_iter()
        .filter_map(|blob| Some((blob, crate::frames::scan_frames(files.reader(&blob)?).ok()?)))
        .collect()
}

impl ImportedImage {
    /// Makes `target` refer to `manifests` and nothing else. Blocks.
    pub fn rewrite_target(&mut self, store: &ContentStore) -> Result<(), crate::StoreError> {
        if let [only] = &self.manifests[..] {
            self.target = only.clone();
            return Ok(());
        }
        let entries = self.manifests.iter().zip(&self.platforms).map(|(it, Platform { os, architecture, variant })| {
            let mut platform = serde_json::json!({"os": os, "architecture": architecture});
            if !variant.is_empty() {
                platform["variant"] = variant.as_str().into();
            }
            serde_json::json!({"mediaType": it.media_type, "digest": it.digest, "size": it.size, "platform": platform})
        });
        let kind = crate::media_type::OCI_INDEX;
        let index =
            serde_json::json!({"schemaVersion": 2, "mediaType": kind, "manifests": Vec::from_iter(entries)});
        self.target = store.write_bytes(kind, index.to_string().as_bytes())?;
        Ok(())
    }

    /// Adds the platforms of another image, but leaves `target` unchanged.
    pub fn merge(&mut self, mut other: Self) {
        other.blobs.retain(|it| !self.blobs.contains(it));
        self.blobs.extend(other.blobs);
        self.manifests.extend(other.manifests);
        self.platforms.extend(other.platforms);
    }
}

impl From<UnverifiedImage> for ImportedImage {
    fn from(candidate: UnverifiedImage) -> Self {
        let platforms = candidate.manifests.iter().map(|image| image.config.platform.clone()).collect();
        let mut blobs: Vec<Descriptor> = Vec::new();
        let all = candidate.manifests.iter().flat_map(ImageManifest::blobs);
        for blob in all.chain(candidate.indexes.iter().rev()) {
            if blobs.iter().all(|known| known.digest != blob.digest) {
                blobs.push(blob.clone());
            }
        }
        let manifests = candidate.manifests.iter().map(|image| image.manifest.clone()).collect();
        Self { names: candidate.names, target: candidate.target, manifests, platforms, blobs }
    }
}
