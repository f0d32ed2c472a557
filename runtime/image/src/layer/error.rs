//! The errors of the layer store.

use std::io;
use std::path::PathBuf;

use crate::{Digest, IngestError, StoreError, TarError};

/// Why a layer could not be unpacked. No partial result is kept.
#[derive(Debug, thiserror::Error)]
pub enum LayerError {
    #[error("the layer store in {} is in use by another process", dir.display())]
    InUse { dir: PathBuf },
    /// An operation on the blob store or on a directory of the layer store failed.
    #[error("cannot access the node's unpacked image layers")]
    Store {
        #[from]
        source: StoreError,
    },
    /// A layer's blob could not be rebuilt from its previous version.
    #[error("cannot rebuild an image layer from its previous version and the downloaded changes")]
    Rebuild {
        #[source]
        source: IngestError,
    },
    /// The layer is not a valid tar archive.
    #[error("cannot read layer {layer}")]
    Archive {
        layer: Digest,
        #[source]
        source: TarError,
    },
    #[error("invalid layer {layer}: entry {entry:?} {problem}")]
    InvalidEntry {
        layer: Digest,
        /// The entry's path in the archive.
        entry: String,
        /// The end of the error message, e.g. "has `..` in its path".
        problem: String,
    },
    #[error("layer {layer}: cannot {action} {entry:?}")]
    Entry {
        layer: Digest,
        /// The failed operation, as a verb.
        action: &'static str,
        /// The entry's path in the archive.
        entry: String,
        #[source]
        source: io::Error,
    },
    /// The decompressed layer does not match its `diff_id` in the image configuration.
    #[error(
        "image layer {layer} is corrupt: its uncompressed content has digest {actual}, but the image configuration expects {expected}"
    )]
    DigestMismatch { layer: Digest, expected: Digest, actual: Digest },
}
