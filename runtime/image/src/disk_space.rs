//! Free space checks. Pulling and unpacking never fill the disk, because running containers and the Raft log need it.

use std::io;
use std::path::Path;

/// One twentieth of a disk is reserved for other uses, up to `MAX_RESERVED_BYTES`.
const SPACE_RESERVE_DIVISOR: u64 = 20;
const MAX_RESERVED_BYTES: u64 = 1 << 30;
/// On a file system with a fixed number of inodes, one hundredth of them is reserved.
const INODE_RESERVE_DIVISOR: u64 = 100;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskSpace {
    pub free_bytes: u64,
    pub total_bytes: u64,
    pub free_inodes: u64,
    /// The total number of inodes, or 0 if the file system has no fixed number.
    pub total_inodes: u64,
}

impl DiskSpace {
    pub fn for_path(path: &Path) -> io::Result<Self> {
        let system = rustix::fs::statvfs(path)?;
        Ok(Self {
            free_bytes: system.f_bavail.saturating_mul(system.f_frsize),
            total_bytes: system.f_blocks.saturating_mul(system.f_frsize),
            free_inodes: system.f_favail,
            total_inodes: system.f_files,
        })
    }

    pub fn reserved_bytes(&self) -> u64 {
        (self.total_bytes / SPACE_RESERVE_DIVISOR).min(MAX_RESERVED_BYTES)
    }

    /// Whether caches should shrink, well before anything fails.
    pub fn is_low(&self) -> bool {
        self.free_bytes < 3 * self.reserved_bytes()
            || self.free_inodes < 10 * (self.total_inodes / INODE_RESERVE_DIVISOR)
    }

    /// Returns a message for the operator if space or inodes are low.
    pub fn shortage_message(&self) -> Option<String> {
        let mib = |bytes: u64| bytes >> 20;
        if self.free_bytes < self.reserved_bytes() {
            let (free, reserved) = (mib(self.free_bytes), mib(self.reserved_bytes()));
            Some(format!(
                "the disk is nearly full: {free} MiB free, and the last {reserved} MiB are reserved for \
                 running workloads"
            ))
        } else if self.free_inodes < self.total_inodes / INODE_RESERVE_DIVISOR {
            Some(format!("the disk is nearly out of inodes: {} free", self.free_inodes))
        } else {
            None
        }
    }
}
