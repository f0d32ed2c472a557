//! An incomplete copy, stored in a directory next to its destination. The directory is removed on drop, unless the
//! sender is expected to reconnect. A retry then reuses the data received so far.

mod changes;
mod reuse;

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use backon::{BlockingRetryable, ConstantBuilder};
use rustix::fs::{
    FlockOperation, Mode, OFlags, RenameFlags, flock, fsync, open, openat, renameat_with, statvfs, syncfs,
};
use rustix::io::Errno;
use swarm_remove::remove_tree;

use crate::memory_budget::MemoryBudget;
use crate::tree;
pub use reuse::{hash_parts, is_single_link_file};

/// The separator in an incomplete copy's directory name, between the volume's name and the transfer's ID.
const INCOMING_INFIX: &str = ".incoming-";
/// The subdirectories for the copy itself, and for files that are temporarily stashed during a rename.
pub const VOLUME_DIR: &str = "volume";
const STASH_DIR: &str = "kept";
/// The subdirectory with the data of earlier, interrupted transfers, each in a numbered directory.
const EARLIER_ATTEMPTS_DIR: &str = "earlier";
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(5);

#[derive(Debug, Clone, Copy)]
pub struct Destination<'a> {
    /// The directory that contains the volumes.
    pub directory: &'a Path,
    pub name: &'a str,
    /// The ID of this transfer. Until the copy is complete, it is named `NAME.incoming-ID`.
    pub id: &'a str,
    pub keep_free_bytes: u64,
    pub free_up_space: Option<FreeUpSpace>,
}

/// Tries to leave this many bytes free on the directory's disk.
type FreeUpSpace = fn(&Path, u64);

#[derive(Debug)]
pub struct PartialCopy {
    name: String,
    directory: OwnedFd,
    keep_free_bytes: u64,
    free_up_space: Option<FreeUpSpace>,
    path: PathBuf,
    /// The copy's working directory. It is locked so that the cleanup of abandoned copies skips it.
    work_dir: OwnedFd,
    volume: OwnedFd,
    stash_dir: OwnedFd,
    file: Option<File>,
    /// Whether nothing has changed since the last sync.
    synced: bool,
    /// The copies from interrupted transfers, newest first. `reusable_bytes` is their disk usage.
    earlier_attempts: Vec<OwnedFd>,
    reusable_bytes: u64,
    keep_on_drop: bool,
    /// Whether the incoming changes may have been partly applied before. Repeating a change is then not an error.
    is_replay: bool,
}

/// Returns the directory name of a volume's copy while it is incomplete.
#[must_use]
pub fn incoming_dir_name(volume: &str, id: &str) -> String {
    format!("{volume}{INCOMING_INFIX}{id}")
}

/// Locks a directory. Retries, because a forked child keeps a released lock alive until it calls `execve`.
fn lock(directory: &OwnedFd) -> io::Result<()> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    let lock = || flock(directory, FlockOperation::NonBlockingLockExclusive);
    let attempts = lock.retry(ConstantBuilder::new().with_delay(LOCK_RETRY_DELAY).without_max_times());
    Ok(attempts.when(|error| *error == Errno::AGAIN && Instant::now() < deadline).call()?)
}

impl PartialCopy {
    pub fn create(to: Destination<'_>) -> Result<Self, String> {
        if [to.name, to.id].iter().any(|part| part.is_empty() || part.contains('/')) {
            return Err(
                "cannot receive the volume: its name or the transfer's ID is empty or contains a slash"
                    .to_owned(),
            );
        }
        let name = incoming_dir_name(to.name, to.id);
        Self::start(to, &name).map_err(|error| format!("cannot create {name}: {error}"))
    }

    /// Starts an empty copy in the directory `name`. Data of earlier attempts is reused where possible.
    pub fn start(to: Destination<'_>, name: &str) -> io::Result<Self> {
        create_private_dir(&to.directory.join(name))?;
        let earlier = reuse::collect_earlier_attempts(&to.directory.join(name))?;
        Self::open_as(to, name, earlier)
    }

    /// Opens the existing copy in the directory `name` without changing it.
    pub fn resume(to: Destination<'_>, name: &str) -> io::Result<Self> {
        Self::open_as(to, name, Vec::new())
    }

    fn open_as(to: Destination<'_>, name: &str, earlier_attempts: Vec<OwnedFd>) -> io::Result<Self> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let directory = open(to.directory, flags, Mode::empty())?;
        let work_dir = openat(&directory, name, flags, Mode::empty())?;
        lock(&work_dir)?;
        let path = to.directory.join(name);
        let mut reusable_bytes = 0;
        for copy in &earlier_attempts {
            let tree = tree::read(copy.as_fd(), &MemoryBudget::default()).map_err(|(_, error)| error)?;
            reusable_bytes += tree.entries.values().map(|found| found.disk_bytes).sum::<u64>();
        }
        let make = |name: &str| {
            create_private_dir(&path.join(name))?;
            Ok::<_, io::Error>(openat(&work_dir, name, flags, Mode::empty())?)
        };
        let (volume, stash_dir) = (make(VOLUME_DIR)?, make(STASH_DIR)?);
        Ok(Self {
            name: to.name.to_owned(),
            directory,
            keep_free_bytes: to.keep_free_bytes,
            free_up_space: to.free_up_space,
            path,
            work_dir,
            volume,
            stash_dir,
            file: None,
            synced: false,
            earlier_attempts,
            reusable_bytes,
            keep_on_drop: false,
            is_replay: false,
        })
    }

    pub fn mark_as_replay(&mut self) {
        self.is_replay = true;
    }

    pub fn check_free_space(&self, bytes: u64) -> Result<(), String> {
        // The data of earlier attempts is reused or removed, so its space counts as available.
        let needed = bytes.saturating_add(self.keep_free_bytes.saturating_sub(self.reusable_bytes));
        check_free_space(&self.path, needed, self.free_up_space)
    }

    /// Keeps the directory on drop, so that a later attempt can continue.
    pub fn keep_for_retry(&mut self) {
        self.keep_on_drop = true;
    }

    pub fn sync(&mut self) -> io::Result<()> {
        if !self.earlier_attempts.is_empty() {
            // The first pass over the volume is complete, so the data of interrupted transfers is no longer needed.
            self.earlier_attempts.clear();
            self.reusable_bytes = 0;
            remove_tree(self.path.join(EARLIER_ATTEMPTS_DIR))?;
        }
        self.file = None;
        syncfs(&self.work_dir)?;
        for stashed in fs::read_dir(self.path.join(STASH_DIR))? {
            fs::remove_file(stashed?.path())?;
        }
        self.synced = true;
        Ok(())
    }

    /// Renames the copy to the volume's name. Fails unless everything was synced.
    pub fn commit(&mut self) -> Result<(), String> {
        if !self.synced {
            return Err(
                "volume transfer protocol error: the source node ended the transfer before the data was synced to disk"
                    .to_owned(),
            );
        }
        let name = &*self.name;
        match renameat_with(&self.work_dir, VOLUME_DIR, &self.directory, name, RenameFlags::NOREPLACE) {
            Err(Errno::EXIST) => return Err(format!("volume {name} already exists")),
            result => result.and_then(|()| fsync(&self.directory)),
        }
        .map_err(|error| format!("cannot rename the copied volume to its final name: {error}"))
    }
}

pub fn check_free_space(
    directory: &Path,
    needed: u64,
    free_up_space: Option<FreeUpSpace>,
) -> Result<(), String> {
    let disk = statvfs(directory).map_err(|error| error.to_string())?;
    let free = disk.f_bavail * disk.f_frsize;
    if free >= needed {
        return Ok(());
    }
    if let Some(free_up_space) = free_up_space {
        free_up_space(directory, needed);
        return check_free_space(directory, needed, None);
    }
    let mib = |bytes: u64| bytes >> 20;
    Err(format!("not enough disk space: {} MiB free, {} MiB needed", mib(free), mib(needed)))
}

pub fn create_private_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

impl Drop for PartialCopy {
    fn drop(&mut self) {
        if self.keep_on_drop {
            return;
        }
        // If this fails, `remove_stale_copies` removes the directory later.
        let _ = remove_tree(&self.path);
    }
}

/// Removes incomplete copies from a directory of volumes, unless `is_needed` accepts their directory name.
pub fn remove_stale_copies(directory: &Path, is_needed: impl Fn(&str) -> bool) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if !entry.file_type()?.is_dir() || !name.contains(INCOMING_INFIX) || is_needed(&name) {
            continue;
        }
        let copy = File::open(entry.path())?;
        // A copy that is still being written is locked.
        if flock(&copy, FlockOperation::NonBlockingLockExclusive).is_ok() {
            remove_tree(entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
