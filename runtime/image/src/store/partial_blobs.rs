//! Lets readers access blobs that are still being written, and assembles blobs from chunks that arrive in any order.
//!
//! Data from a partial blob is not verified yet. A caller that forwards it must give the receiver a way to verify it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::blob_writer::create_unnamed_file;
use super::{ContentStore, IngestError, IngestOutcome, MAX_BLOB_BYTES, StagedBlob, StoreError};
use crate::digest::Hasher;
use crate::eviction::FreeSpaceGuard;
use crate::{Descriptor, Digest};

const READ_BUFFER_BYTES: usize = 1 << 20;

/// The blobs that are currently being written to one store.
#[derive(Debug, Clone, Default)]
pub(super) struct PartialBlobs(Arc<Mutex<BTreeMap<Digest, PartialBlob>>>);

#[derive(Debug, Clone)]
struct PartialBlob {
    file: Arc<File>,
    /// The length of the prefix that has been written.
    bytes: Arc<AtomicU64>,
}

/// Exposes a partial blob to readers until dropped. If two writers store the same blob, the first one is exposed.
#[derive(Debug)]
pub(super) struct PartialBlobGuard {
    partial_blobs: PartialBlobs,
    digest: Digest,
    bytes: Arc<AtomicU64>,
}

impl PartialBlobs {
    pub fn register(&self, digest: Digest, file: Arc<File>) -> PartialBlobGuard {
        let bytes = Arc::<AtomicU64>::default();
        self.lock().entry(digest).or_insert_with(|| PartialBlob { file, bytes: Arc::clone(&bytes) });
        PartialBlobGuard { partial_blobs: self.clone(), digest, bytes }
    }

    fn find(&self, digest: &Digest) -> Option<PartialBlob> {
        self.lock().get(digest).cloned()
    }

    /// Ignores poisoning, because a panic cannot break an invariant of the map.
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Digest, PartialBlob>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PartialBlobGuard {
    pub fn set_written_bytes(&self, bytes: u64) {
        self.bytes.store(bytes, Ordering::Release);
    }
}

impl Drop for PartialBlobGuard {
    fn drop(&mut self) {
        let mut partial_blobs = self.partial_blobs.lock();
        if partial_blobs
            .get(&self.digest)
            .is_some_and(|registration| Arc::ptr_eq(&registration.bytes, &self.bytes))
        {
            partial_blobs.remove(&self.digest);
        }
    }
}

impl ContentStore {
    /// Returns the length of a blob's readable prefix: its full size, or the bytes received so far.
    pub fn available_bytes(&self, digest: &Digest) -> u64 {
        // Check partial blobs first. A blob is committed before it is unregistered, so one of the two lookups finds it.
        let partial = self.partial_blobs.find(digest).map(|it| it.bytes.load(Ordering::Acquire));
        self.size(digest).ok().or(partial).unwrap_or(0)
    }

    /// Reads a range of a complete or partial blob. The caller must know that the range has been written. Blocks.
    pub fn read_part(&self, digest: &Digest, offset: u64, length: usize) -> Result<Vec<u8>, StoreError> {
        let partial = self.partial_blobs.find(digest);
        let file = match (self.open_blob(digest), partial) {
            (Ok(file), _) => Arc::new(file),
            (Err(_), Some(partial)) => partial.file,
            (Err(error), None) => return Err(error),
        };
        let mut bytes = vec![0; length];
        file.read_exact_at(&mut bytes, offset).map_err(StoreError::io("read", &self.path(digest)))?;
        Ok(bytes)
    }

    /// Starts a blob whose chunks can be written in any order.
    pub fn start_chunked_blob(&self, expected: &Descriptor) -> Result<ChunkedBlob, IngestError> {
        let Descriptor { digest, size, .. } = *expected;
        if size > MAX_BLOB_BYTES {
            return Err(IngestError::TooLarge { digest, size });
        }
        let file = create_unnamed_file(self).map_err(|source| IngestError::Store { digest, source })?;
        let file = Arc::new(file);
        let registration = self.partial_blobs.register(digest, Arc::clone(&file));
        let space_guard = Mutex::new(FreeSpaceGuard::new(&self.blobs));
        Ok(ChunkedBlob {
            store: self.clone(),
            digest,
            size,
            file,
            space_guard,
            prefix: Mutex::default(),
            _registration: registration,
        })
    }
}

/// A blob whose chunks are written in any order, from several threads. Dropping it discards the data.
#[derive(Debug)]
pub struct ChunkedBlob {
    store: ContentStore,
    digest: Digest,
    size: u64,
    file: Arc<File>,
    space_guard: Mutex<FreeSpaceGuard>,
    prefix: Mutex<HashedPrefix>,
    _registration: PartialBlobGuard,
}

/// The hash of a blob's contiguous prefix, computed while the rest still arrives.
#[derive(Default)]
struct HashedPrefix {
    hasher: Hasher,
    bytes: u64,
    /// The start and end offsets of the chunks that were written beyond the prefix.
    pending_chunks: BTreeMap<u64, u64>,
}

impl std::fmt::Debug for HashedPrefix {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{} bytes", self.bytes)
    }
}

impl HashedPrefix {
    fn hash_up_to(&mut self, file: &File, end: u64) -> io::Result<()> {
        while self.bytes < end {
            let mut bytes = vec![
                0;
                usize::try_from(end - self.bytes)
                    .map_or(READ_BUFFER_BYTES, |rest| rest.min(READ_BUFFER_BYTES))
            ];
            file.read_exact_at(&mut bytes, self.bytes)?;
            self.hasher.update(&bytes);
            self.bytes += bytes.len() as u64;
        }
        Ok(())
    }

    /// Records a written chunk, and hashes the data that has become contiguous.
    fn add_chunk(&mut self, file: &File, offset: u64, end: u64) -> io::Result<()> {
        if offset < self.bytes {
            // Data that was already hashed has been overwritten, so start again.
            *self = Self::default();
        }
        self.pending_chunks.insert(offset, end);
        while let Some(end) = self.pending_chunks.remove(&self.bytes) {
            self.hash_up_to(file, end)?;
        }
        Ok(())
    }
}

impl ChunkedBlob {
    /// Writes a chunk at `offset`. Blocks.
    pub fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), IngestError> {
        let Self { digest, size, .. } = *self;
        let length = bytes.len() as u64;
        if offset.checked_add(length).is_none_or(|end| end > size) {
            return Err(IngestError::TooLong { digest, size });
        }
        let space_guard = self.space_guard.lock().unwrap_or_else(PoisonError::into_inner).check_write(length);
        let written = space_guard.and_then(|()| self.file.write_all_at(bytes, offset));
        let written = written.and_then(|()| self.prefix().add_chunk(&self.file, offset, offset + length));
        written.map_err(|source| IngestError::Store {
            digest,
            source: StoreError::io("write a blob in", &self.store.blobs)(source),
        })
    }

    /// Verifies the blob's digest and commits it to the store. Blocks.
    pub fn commit(&self) -> Result<IngestOutcome, IngestError> {
        let Self { digest: expected, size, .. } = *self;
        let actual = self.hash().map_err(|source| IngestError::Read { digest: expected, source })?;
        if actual != expected {
            return Err(IngestError::DigestMismatch { expected, actual });
        }
        let file = self.file.try_clone();
        let file = file.map_err(|source| IngestError::Read { digest: expected, source })?;
        let staged = StagedBlob { store: self.store.clone(), file, digest: actual, size };
        staged.commit().map_err(|source| IngestError::Store { digest: expected, source })
    }

    fn hash(&self) -> io::Result<Digest> {
        let mut prefix = std::mem::take(&mut *self.prefix());
        prefix.hash_up_to(&self.file, self.size)?;
        Ok(prefix.hasher.finish())
    }

    fn prefix(&self) -> MutexGuard<'_, HashedPrefix> {
        self.prefix.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
