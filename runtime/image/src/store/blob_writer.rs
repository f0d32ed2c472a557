//! Writes a blob to an unnamed file, and links it into the store once it is verified and synced.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;

use rustix::fs::{AtFlags, CWD, Mode, OFlags};

use super::{ContentStore, StoreError, sync_dir};
use crate::Digest;
use crate::digest::Hasher;
use crate::eviction::FreeSpaceGuard;
use crate::store::IngestOutcome;

/// Creates a temporary file in the store's directory. It is deleted on close unless it was linked.
pub(super) fn create_unnamed_file(store: &ContentStore) -> Result<File, StoreError> {
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let file = rustix::fs::open(&*store.blobs, flags, Mode::RUSR | Mode::WUSR);
    file.map(File::from)
        .map_err(|errno| StoreError::io("create a temporary file in", &store.blobs)(errno.into()))
}

/// A blob that is being written. Dropping it discards the data.
pub struct BlobWriter {
    store: ContentStore,
    file: File,
    hasher: Hasher,
    size: u64,
    space_guard: FreeSpaceGuard,
}

impl BlobWriter {
    pub(super) fn create(store: ContentStore) -> Result<Self, StoreError> {
        let file = create_unnamed_file(&store)?;
        let space_guard = FreeSpaceGuard::new(&store.blobs);
        Ok(Self { store, file, hasher: Hasher::default(), size: 0, space_guard })
    }

    /// Returns a second handle to the file, for reading the data written so far.
    pub(super) fn reader(&self) -> io::Result<File> {
        self.file.try_clone()
    }

    pub fn write(&mut self, bytes: &[u8]) -> Result<(), StoreError> {
        let written =
            self.space_guard.check_write(bytes.len() as u64).and_then(|()| self.file.write_all(bytes));
        written.map_err(StoreError::io("write a blob in", &self.store.blobs))?;
        self.hasher.update(bytes);
        self.size += bytes.len() as u64;
        Ok(())
    }

    pub fn size(&self) -> u64 {
        self.size
    }

    /// Finishes the blob without committing it to the store.
    pub fn finish(self) -> StagedBlob {
        StagedBlob { store: self.store, file: self.file, digest: self.hasher.finish(), size: self.size }
    }
}

/// A complete blob that is not yet committed to the store. Dropping it discards the data.
#[derive(Debug)]
pub struct StagedBlob {
    pub(super) store: ContentStore,
    pub(super) file: File,
    pub(super) digest: Digest,
    pub(super) size: u64,
}

impl StagedBlob {
    pub fn digest(&self) -> &Digest {
        &self.digest
    }

    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns the blob's file, for reading at any offset.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Syncs the blob and links it into the store under its digest.
    pub fn commit(self) -> Result<IngestOutcome, StoreError> {
        let path = self.store.path(&self.digest);
        let name = StoreError::io("store blob", &path);
        if self.store.contains(&self.digest) {
            return Ok(IngestOutcome::AlreadyPresent);
        }
        self.file.sync_all().map_err(StoreError::io("sync blob", &path))?;
        match self.link(&path) {
            Ok(()) => {
                sync_dir(&self.store.blobs)?;
                Ok(IngestOutcome::New)
            }
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(IngestOutcome::AlreadyPresent),
            Err(error) => Err(name(error)),
        }
    }

    fn link(&self, path: &std::path::Path) -> io::Result<()> {
        let unnamed = format!("/proc/self/fd/{}", self.file.as_raw_fd());
        Ok(rustix::fs::linkat(CWD, unnamed, CWD, path, AtFlags::SYMLINK_FOLLOW)?)
    }
}
