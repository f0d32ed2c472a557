//! Measures the disk usage of a writable layer or a volume that may still be written to.
//!
//! The walk never leaves the directory: names are resolved one at a time below open directories, and symlinks are not
//! followed.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::{AtFlags, CWD, Dir, FileType, Mode, OFlags, StatxFlags, openat, statx};
use rustix::io::Errno;

use crate::container_directory::WRITABLE_DIRS;

/// The maximum recursion depth, as each level holds an open file. Deeper directories are queued for later.
const MAX_RECURSION_DEPTH: u32 = 128;
/// The limit for queued, deeply nested directories. With more, the usage counts as exceeding every quota.
const MAX_DEFERRED_DIRS: usize = 64;
/// The unit of `stx_blocks`, which does not depend on the file system's block size.
const BLOCK_BYTES: u64 = 512;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskUsage {
    /// The bytes on disk. A file counts as at least [`Self::MIN_FILE_BYTES`], so a byte limit also bounds inodes.
    pub bytes: u64,
    /// The number of directory entries, including directories and each hard link.
    pub files: u64,
}

impl DiskUsage {
    /// The disk space that a small file uses.
    pub const MIN_FILE_BYTES: u64 = 4 << 10;
    /// The usage reported for a container whose files are nested too deeply to count.
    pub const UNCOUNTABLE: Self = Self { bytes: u64::MAX, files: u64::MAX };
}

/// Measures the container in `directory`. Stops as soon as the usage exceeds `stop_after_bytes`.
pub fn measure_container(directory: &Path, stop_after_bytes: u64) -> io::Result<DiskUsage> {
    let directory = openat(CWD, directory, directory_flags(), Mode::empty())?;
    let mut walker = UsageWalker {
        bytes: 0,
        files: 0,
        stop_after_bytes,
        min_file_bytes: DiskUsage::MIN_FILE_BYTES,
        remaining_entries: u64::MAX,
        deferred_dirs: Vec::new(),
    };
    for part in WRITABLE_DIRS {
        // A part may be the runtime's own link to a kept layer.
        match openat(&directory, part, directory_flags() - OFlags::NOFOLLOW, Mode::empty()) {
            Ok(part) => walker.measure_tree(part)?,
            Err(error) => ignore_race_error(error)?,
        }
    }
    Ok(if walker.remaining_entries == 0 {
        DiskUsage::UNCOUNTABLE
    } else {
        DiskUsage { bytes: walker.bytes, files: walker.files }
    })
}

/// Returns the disk usage and whether it is complete. Visits at most `remaining_entries` files and directories.
pub fn stored_bytes(directory: &Path, remaining_entries: u64) -> io::Result<(u64, bool)> {
    let directory = openat(CWD, directory, directory_flags(), Mode::empty())?;
    let mut walker = UsageWalker {
        bytes: 0,
        files: 0,
        stop_after_bytes: u64::MAX,
        min_file_bytes: 0,
        remaining_entries,
        deferred_dirs: Vec::new(),
    };
    walker.measure_tree(directory)?;
    Ok((walker.bytes, walker.remaining_entries > 0))
}

fn directory_flags() -> OFlags {
    OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::RDONLY | OFlags::CLOEXEC
}

/// Ignores the errors that occur when the container removes or replaces an entry during the walk.
fn ignore_race_error(error: Errno) -> io::Result<()> {
    match error {
        Errno::NOENT | Errno::NOTDIR | Errno::LOOP => Ok(()),
        error => Err(error.into()),
    }
}

struct UsageWalker {
    bytes: u64,
    files: u64,
    stop_after_bytes: u64,
    min_file_bytes: u64,
    /// The number of entries that may still be visited.
    remaining_entries: u64,
    deferred_dirs: Vec<OwnedFd>,
}

impl UsageWalker {
    fn measure_tree(&mut self, directory: OwnedFd) -> io::Result<()> {
        self.deferred_dirs.push(directory);
        while let Some(directory) = self.deferred_dirs.pop() {
            self.measure_entries(directory.as_fd(), 0)?;
        }
        Ok(())
    }

    fn measure_entries(&mut self, directory: BorrowedFd<'_>, level: u32) -> io::Result<()> {
        for entry in Dir::read_from(directory)? {
            if self.bytes > self.stop_after_bytes || self.remaining_entries == 0 {
                break;
            }
            let entry = match entry {
                Err(Errno::NOENT) => break,
                other => other?,
            };
            let name = entry.file_name();
            if name == c"." || name == c".." {
                continue;
            }
            self.remaining_entries -= 1;
            self.files += 1;
            let file = match statx(directory, name, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::BASIC_STATS) {
                Ok(file) => file,
                Err(error) => {
                    ignore_race_error(error)?;
                    continue;
                }
            };
            let is_directory = FileType::from_raw_mode(file.stx_mode.into()) == FileType::Directory;
            // A file with several hard links counts once in total, with an equal share per link.
            let links = if is_directory { 1 } else { u64::from(file.stx_nlink).max(1) };
            self.bytes =
                self.bytes.saturating_add((file.stx_blocks * BLOCK_BYTES).max(self.min_file_bytes) / links);
            if !is_directory {
                continue;
            }
            match openat(directory, name, directory_flags(), Mode::empty()) {
                Ok(inner) if level < MAX_RECURSION_DEPTH => self.measure_entries(inner.as_fd(), level + 1)?,
                Ok(inner) if self.deferred_dirs.len() < MAX_DEFERRED_DIRS => self.deferred_dirs.push(inner),
                Ok(_) => {
                    self.remaining_entries = 0;
                    break;
                }
                Err(error) => ignore_race_error(error)?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn deep_files_count_and_too_many_deep_trees_make_the_count_incomplete() {
        let directory = tempfile::tempdir().unwrap();
        let below = |from: &Path| (0..150).fold(from.to_owned(), |path, _| path.join("d"));
        let deep = below(directory.path());
        fs::create_dir_all(&deep).unwrap();
        let empty = stored_bytes(directory.path(), u64::MAX).unwrap();
        fs::write(deep.join("file"), [1; 1 << 20]).unwrap();
        let (bytes, is_complete) = stored_bytes(directory.path(), u64::MAX).unwrap();
        assert!(bytes >= empty.0 + (1 << 20) && is_complete, "{bytes}");

        let many = directory.path().join("many");
        for number in 0..=MAX_DEFERRED_DIRS {
            fs::create_dir_all(
                (1..MAX_RECURSION_DEPTH)
                    .fold(many.clone(), |path, _| path.join("d"))
                    .join(format!("{number}/d")),
            )
            .unwrap();
        }
        let (bytes, is_complete) = stored_bytes(directory.path(), u64::MAX).unwrap();
        assert!(!is_complete && bytes < 1 << 30, "{bytes}");
    }
}
