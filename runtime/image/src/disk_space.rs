//! Room on a disk: what is pulled or unpacked never takes the last of it, on which running containers and the managers'
//! log depend.

use std::io;
use std::path::{Path, PathBuf};

/// Of a disk, this part is left to others, and this much at the most.
const KEPT_PART: u64 = 20;
const KEPT_AT_MOST_BYTES: u64 = 1 << 30;
/// Where a file system has a fixed number of inodes, this part of them is kept.
const KEPT_INODES_PART: u64 = 100;
/// Written between two looks. A look takes a microsecond.
const STEP_BYTES: u64 = 4 << 20;
/// What a small file takes.
const FILE_BYTES: u64 = 4 << 10;

/// What is left of a file system for everybody.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Room {
    /// Bytes.
    pub free_bytes: u64,
    /// Bytes of the whole file system.
    pub total_bytes: u64,
    /// Files that can still be made.
    pub free_inodes: u64,
    /// 0 where there is no fixed number.
    pub total_inodes: u64,
}

impl Room {
    /// Of the file system that holds `path`.
    pub fn of(path: &Path) -> io::Result<Self> {
        let system = rustix::fs::statvfs(path)?;
        Ok(Self {
            free_bytes: system.f_bavail.saturating_mul(system.f_frsize),
            total_bytes: system.f_blocks.saturating_mul(system.f_frsize),
            free_inodes: system.f_favail,
            total_inodes: system.f_files,
        })
    }

    /// Less free than this is too little.
    pub fn kept_bytes(&self) -> u64 {
        (self.total_bytes / KEPT_PART).min(KEPT_AT_MOST_BYTES)
    }

    /// What is lacking, for the operator; `None` where there is enough.
    pub fn shortage(&self) -> Option<String> {
        let mib = |bytes: u64| bytes >> 20;
        if self.free_bytes < self.kept_bytes() {
            let (free, kept) = (mib(self.free_bytes), mib(self.kept_bytes()));
            Some(format!(
                "the disk is nearly full: {free} MiB free, and the last {kept} MiB are reserved for \
                 running workloads"
            ))
        } else if self.free_inodes < self.total_inodes / KEPT_INODES_PART {
            Some(format!("the disk is nearly out of inodes: {} free", self.free_inodes))
        } else {
            None
        }
    }
}

/// Somebody who writes a lot, and stops before the disk is full.
#[derive(Debug)]
pub(crate) struct Spender {
    directory: PathBuf,
    unchecked_bytes: u64,
}

impl Spender {
    pub(crate) fn new(directory: &Path) -> Self {
        Self { directory: directory.to_owned(), unchecked_bytes: STEP_BYTES }
    }

    /// To be called before a file is made or written to.
    pub(crate) fn spend(&mut self, bytes: u64) -> io::Result<()> {
        self.unchecked_bytes += bytes + FILE_BYTES;
        if self.unchecked_bytes < STEP_BYTES {
            return Ok(());
        }
        self.unchecked_bytes = 0;
        match Room::of(&self.directory)?.shortage() {
            Some(shortage) => Err(io::Error::new(io::ErrorKind::StorageFull, shortage)),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn room(free_bytes: u64, total_bytes: u64, free_inodes: u64) -> Room {
        Room { free_bytes, total_bytes, free_inodes, total_inodes: 1_000 }
    }

    #[test]
    fn the_last_of_a_disk_is_kept() {
        assert_eq!(room(60 << 20, 1 << 30, 500).shortage(), None);
        let text = room(40 << 20, 1 << 30, 500).shortage().unwrap();
        assert!(text.contains("40 MiB free") && text.contains("51 MiB"), "{text}");
        assert_eq!(room(2 << 30, 1 << 40, 500).shortage(), None, "of a large disk no more than 1 GiB");
        assert!(room(1 << 30, 1 << 30, 5).shortage().unwrap().contains("inodes: 5 free"));
    }
}
