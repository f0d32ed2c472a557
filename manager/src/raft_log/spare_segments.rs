//! Segments made in advance: the log goes on for some time on a disk that others have filled, and a write that begins a
//! segment does not wait for it to be made.

use std::io;

use tracing::debug;

use super::disk::{Disk, DiskFile};

/// 16 MiB: tens of thousands of removals and reports, while nothing that needs space is admitted.
const NAMES: [&str; 2] = ["spare.0", "spare.1"];

/// What there is of them. A spare is all zeros, but for a header that was begun.
#[derive(Debug)]
pub struct Spares {
    names: Vec<&'static str>,
    size: u64,
}

impl Spares {
    /// Finds those that an earlier process made. One of another size is removed.
    pub fn find(disk: &impl Disk, size: u64) -> io::Result<Self> {
        let there = disk.list()?;
        let mut names = Vec::new();
        for name in NAMES.into_iter().filter(|name| there.iter().any(|one| one == name)) {
            if disk.open(name)?.size()? == size {
                names.push(name);
            } else {
                disk.remove(name)?;
            }
        }
        Ok(Self { names, size })
    }

    /// A file of `size` zero bytes under that name, if there is a spare.
    pub fn take<D: Disk>(&mut self, disk: &D, size: u64, name: &str) -> io::Result<Option<D::File>> {
        let Some(spare) = (size == self.size).then(|| self.names.pop()).flatten() else { return Ok(None) };
        disk.rename(spare, name)?;
        // Not with what follows: the same file must never be a segment and a spare.
        disk.sync_directory()?;
        disk.open(name).map(Some)
    }

    /// Makes one that is lacking, if there is space; whether it did. `temporary` is the name of a file in the making.
    pub fn make_one(&mut self, disk: &impl Disk, temporary: &str) -> bool {
        let Some(name) = NAMES.into_iter().find(|name| !self.names.contains(name)) else { return false };
        let made = disk.create(temporary, self.size).and_then(|_| disk.rename(temporary, name));
        if let Err(error) = made.and_then(|()| disk.sync_directory()) {
            debug!(%error, "cannot reserve disk space for the next Raft log file");
            // Half of one would take the last of the disk.
            let _ = disk.remove(temporary);
            return false;
        }
        self.names.push(name);
        true
    }

    /// Removes one: who starts on a full disk needs some space before the log is open.
    pub fn give_way(disk: &impl Disk) -> io::Result<()> {
        let there = disk.list()?;
        let spare = NAMES.into_iter().find(|name| there.iter().any(|one| one == name));
        spare.map_or(Ok(()), |name| disk.remove(name))
    }
}
