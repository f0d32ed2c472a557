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

    /// Whether the free bytes or inodes are less than this multiple of their reserve.
    pub fn is_below(&self, reserves: u64) -> bool {
        self.free_bytes < reserves * self.reserved_bytes()
            || self.free_inodes < reserves * (self.total_inodes / INODE_RESERVE_DIVISOR)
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
#[cfg(test)]
mod tests {
    use super::*;

    fn disk_space(free_bytes: u64, total_bytes: u64, free_inodes: u64) -> DiskSpace {
        DiskSpace { free_bytes, total_bytes, free_inodes, total_inodes: 1_000 }
    }

    #[test]
    fn a_shortage_is_reported_below_the_reserve() {
        assert_eq!(disk_space(60 << 20, 1 << 30, 500).shortage_message(), None);
        let text = disk_space(40 << 20, 1 << 30, 500).shortage_message().unwrap();
        assert!(text.contains("40 MiB free") && text.contains("51 MiB"), "{text}");
        let large = disk_space(2 << 30, 1 << 40, 500);
        assert_eq!(large.shortage_message(), None, "of a large disk no more than 1 GiB");
        assert!(disk_space(1 << 30, 1 << 30, 5).shortage_message().unwrap().contains("inodes: 5 free"));
    }
}
