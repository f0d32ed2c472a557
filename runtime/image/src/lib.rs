//! Container images: references, a content-addressed blob store, archives, registries, and layers unpacked for
//! overlayfs.
//!
//! All input is untrusted, whether an operator's archive or a registry's blob. Stored data is verified against a
//! digest, every read is bounded, and a layer cannot touch a file outside its own directory.
//!
//! This crate does not deal with clusters, containers or mounts. Its final output is a list of directories for
//! overlayfs.

#![forbid(unsafe_code)]

mod reference;
pub use reference::{Reference, ReferenceError};

mod digest;
pub use digest::{Digest, DigestError, Hasher};

mod descriptor;
pub use descriptor::{Compression, Descriptor, MediaKind, Platform, PlatformError, media_type};

mod disk_space;
pub use disk_space::DiskSpace;
pub mod eviction;

mod store;
pub use store::{
    BlobWriter, ChunkedBlob, ContentStore, IngestError, IngestOutcome, MAX_BLOB_BYTES, StagedBlob, StoreError,
};

mod frames;
pub use frames::Frame;

mod incremental_layer;
pub use incremental_layer::{FrameLocations, IncrementalLayer};

mod compression;
mod tarball;
pub use tarball::{TarError, split_pax_record};

mod config;
pub use config::{Healthcheck, ImageConfig};

mod manifest;
pub use manifest::{
    ImageLookup, ImageManifest, Layer, MAX_DOCUMENT_BYTES, MAX_IMAGE_BYTES, MAX_LAYERS, ManifestError,
    media_type_of,
};

mod image_blobs;
pub use image_blobs::ImageBlobs;

pub mod archive;

mod layer;
pub use layer::{
    LayerError, LayerStore, MAX_LAYER_BYTES, MAX_LAYER_ENTRIES, PackedLayer, pack_layer, pack_plain_layer,
    unpack_archive,
};

mod registry;
pub use registry::{
    Credentials, Progress, Registry, RegistryCache, RegistryConfig, RegistryError, RegistryOptions,
    ResolvedImage, Timeouts, certificate_verifier, registry_domain, retry_after,
};
