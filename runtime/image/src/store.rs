//! The content-addressed blob store: a directory with one file per blob, named by its SHA-256.
//!
//! A blob exists under its name only when it is complete, verified and durable. It is written to an unnamed file
//! (`O_TMPFILE`), synced, and then linked. A crash therefore leaves nothing to clean up, and concurrent writers of one
//! digest do not interfere. The file system must support `O_TMPFILE`, as ext4, xfs, btrfs, tmpfs, zfs and overlayfs do.
//!
//! The store does not count references. The owner of the images decides when to call [`ContentStore::remove`].

use std::fs::{self, DirBuilder, File};
use std::io;
use std::io::Read;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use crate::{Descriptor, Digest};

mod blob_writer;
mod ingest;
mod partial_blobs;

pub use blob_writer::{BlobWriter, StagedBlob};
pub use ingest::{IngestError, IngestOutcome};
pub use partial_blobs::ChunkedBlob;
use partial_blobs::PartialBlobs;
use swarm_errors::ignore_not_found;

/// The largest blob that is accepted: 32 GiB, twice the largest layers that public machine-learning images have.
pub const MAX_BLOB_BYTES: u64 = 32 << 30;

/// The blobs under `<dir>/blobs/sha256/`. Clones share the same store.
#[derive(Debug, Clone)]
pub struct ContentStore {
    blobs: Arc<Path>,
    partial_blobs: PartialBlobs,
}

#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("cannot {action} {}", path.display())]
    Io {
        /// The failed operation, as a verb.
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("blob {digest} is not in the image store")]
    NotFound { digest: Digest },
    /// The blob on disk does not match its digest or expected size.
    #[error("blob {digest} in the image store is corrupt: {problem}; remove it and fetch the image again")]
    Corrupt { digest: Digest, problem: String },
}

impl StoreError {
    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io { action, path, source }
    }
}

impl ContentStore {
    /// Opens the store in `dir`. A missing directory is created with access for its owner only.
    pub fn open(dir: impl AsRef<Path>) -> Result<Self, StoreError> {
        let blobs = dir.as_ref().join("blobs/sha256");
        create_private_dir(&blobs)?;
        Ok(Self { blobs: blobs.into(), partial_blobs: PartialBlobs::default() })
    }

    pub fn path(&self, digest: &Digest) -> PathBuf {
        self.blobs.join(digest.hex())
    }

    /// Returns the path of the file that caches the list of a blob's independently compressed parts.
    pub(crate) fn frames_path(&self, digest: &Digest) -> PathBuf {
        self.blobs.with_file_name("frames").join(digest.hex())
    }

    /// Whether the store has the blob. A read error counts as missing.
    pub fn contains(&self, digest: &Digest) -> bool {
        self.size(digest).is_ok()
    }

    pub fn size(&self, digest: &Digest) -> Result<u64, StoreError> {
        let path = self.path(digest);
        match fs::symlink_metadata(&path) {
            Ok(metadata) => Ok(metadata.len()),
            Err(source) => Err(not_found_or(digest, "stat", &path, source)),
        }
    }

    pub fn written_at(&self, digest: &Digest) -> Result<SystemTime, StoreError> {
        let path = self.path(digest);
        let written = fs::symlink_metadata(&path).and_then(|metadata| metadata.modified());
        written.map_err(|source| not_found_or(digest, "stat", &path, source))
    }

    pub fn open_blob(&self, digest: &Digest) -> Result<File, StoreError> {
        let path = self.path(digest);
        File::open(&path).map_err(|source| not_found_or(digest, "open", &path, source))
    }

    /// Removes a blob if it exists. Readers that have it open can keep reading.
    pub fn remove(&self, digest: &Digest) -> Result<(), StoreError> {
        [self.frames_path(digest), self.path(digest)].iter().try_for_each(|path| {
            ignore_not_found(fs::remove_file(path)).map_err(StoreError::io("remove", path))
        })
    }

    /// Lists all blobs with their sizes in bytes, sorted by digest.
    pub fn list(&self) -> Result<Vec<(Digest, u64)>, StoreError> {
        let read = |source| StoreError::io("list", &self.blobs)(source);
        let mut found = Vec::new();
        for entry in fs::read_dir(&self.blobs).map_err(read)? {
            let name = entry.map_err(read)?.file_name();
            let Some(digest) = name.to_str().and_then(|hex| Digest::from_hex(hex).ok()) else { continue };
            match self.size(&digest) {
                Ok(size) => found.push((digest, size)),
                Err(StoreError::NotFound { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        found.sort_unstable();
        Ok(found)
    }

    /// Reads a whole blob, which must have its descriptor's size and at most `limit` bytes. The digest is verified
    /// again, because documents are small and decide what else is trusted.
    pub fn read(&self, descriptor: &Descriptor, limit: u64) -> Result<Vec<u8>, StoreError> {
        let digest = descriptor.digest;
        let corrupt = |problem: String| StoreError::Corrupt { digest, problem };
        let size = self.size(&digest)?;
        if size != descriptor.size || size > limit {
            let expected = descriptor.size;
            return Err(corrupt(format!(
                "its size is {size} bytes, but must be {expected} and at most {limit}"
            )));
        }
        let mut bytes = Vec::new();
        let read = self.open_blob(&digest)?.take(size + 1).read_to_end(&mut bytes);
        read.map_err(StoreError::io("read", &self.path(&digest)))?;
        match Digest::of(&bytes) {
            actual if actual == digest => Ok(bytes),
            actual => Err(corrupt(format!("the content has digest {actual}"))),
        }
    }

    /// Starts a blob whose digest is not known yet.
    pub fn writer(&self) -> Result<BlobWriter, StoreError> {
        BlobWriter::create(self.clone())
    }

    pub fn write_bytes(&self, media_type: &str, bytes: &[u8]) -> Result<Descriptor, StoreError> {
        let digest = Digest::of(bytes);
        if !self.contains(&digest) {
            let mut writer = self.writer()?;
            writer.write(bytes)?;
            writer.finish().commit()?;
        }
        Ok(Descriptor { media_type: media_type.into(), digest, size: bytes.len() as u64 })
    }
}

fn not_found_or(digest: &Digest, action: &'static str, path: &Path, source: io::Error) -> StoreError {
    match source.kind() {
        io::ErrorKind::NotFound => StoreError::NotFound { digest: *digest },
        _ => StoreError::io(action, path)(source),
    }
}

/// Creates a directory and its parents with mode 0700. Existing directories are not changed.
pub(crate) fn create_private_dir(path: &Path) -> Result<(), StoreError> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
    created.map_err(StoreError::io("create directory", path))
}

/// Syncs a directory, which makes links and renames in it durable.
pub(crate) fn sync_dir(path: &Path) -> Result<(), StoreError> {
    File::open(path).and_then(|dir| dir.sync_all()).map_err(StoreError::io("sync directory", path))
}

#[cfg(test)]
mod tests;
