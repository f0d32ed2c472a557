//! The file that names the snapshot of a warm copy or of a logged interval.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use atomic_write_file::AtomicWriteFile;

use super::SNAPSHOT_FILE;
use crate::protocol::SnapshotId;

pub(super) fn write_snapshot(directory: &Path, snapshot: SnapshotId) -> io::Result<()> {
    let mut file = AtomicWriteFile::open(directory.join(SNAPSHOT_FILE))?;
    file.write_all(&rmp_serde::to_vec(&snapshot).map_err(io::Error::other)?)?;
    file.commit()
}

pub(super) fn read_snapshot(path: &Path) -> io::Result<Option<SnapshotId>> {
    match fs::read(path) {
        Ok(bytes) => rmp_serde::from_slice(&bytes).map(Some).map_err(io::Error::other),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

pub(super) fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}
