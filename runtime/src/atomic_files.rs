//! Writes small files atomically, so that no reader sees a partial file, even after a crash.
//!
//! The temporary name is fixed. So space can be reserved under it, and the next write reuses what a crash left behind.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use rustix::io::Errno;

/// The kind of failure that a write must survive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// The write survives a process crash. This is enough for data that is only valid until the host reboots.
    Process,
    /// The write survives a power failure, because it is synced to disk.
    Host,
}

/// Atomically replaces `path` with a file that has these bytes and mode 0600.
pub fn replace(path: &Path, bytes: &[u8], durability: Durability) -> io::Result<()> {
    let temporary = temporary_path(path);
    let mut file = open_for_overwrite(&temporary)?;
    // A partial file is removed, because a full disk needs the space.
    file.write_all(bytes).inspect_err(|_| drop(fs::remove_file(&temporary)))?;
    file.set_len(bytes.len() as u64)?;
    if durability == Durability::Host {
        file.sync_all()?;
    }
    fs::rename(temporary, path)?;
    if durability == Durability::Host {
        let parent = path.parent().expect("a file in a directory of ours");
        File::open(parent)?.sync_all()?;
    }
    Ok(())
}

/// Opens `path` relative to `directory`. `resolve` must keep the path from escaping the directory.
pub(crate) fn open_inside(
    directory: impl AsFd,
    path: &Path,
    flags: OFlags,
    resolve: ResolveFlags,
) -> Result<OwnedFd, Errno> {
    /// `openat2` fails with EAGAIN if a mount or rename anywhere on the host races with it, and must be retried.
    const MAX_OPEN_ATTEMPTS: u32 = 128;
    let resolve = resolve | ResolveFlags::NO_MAGICLINKS;
    let open = || openat2(&directory, path, flags | OFlags::CLOEXEC, Mode::empty(), resolve);
    let is_final = |result: &Result<OwnedFd, Errno>| !matches!(result, Err(Errno::AGAIN));
    (1..MAX_OPEN_ATTEMPTS).map(|_| open()).find(is_final).unwrap_or_else(open)
}

/// Reserves disk space, so that a later [`replace`] with at most `bytes` bytes succeeds even on a full disk.
pub(crate) fn reserve(path: &Path, bytes: usize) -> io::Result<()> {
    open_for_overwrite(&temporary_path(path))?.write_all(&vec![b' '; bytes])
}

fn temporary_path(path: &Path) -> PathBuf {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".new");
    temporary.into()
}

/// Opens a file without truncating it, because truncation would release its reserved space.
fn open_for_overwrite(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)
}

/// The initial buffer size, which lets most files be read in one call.
const INITIAL_BUFFER_BYTES: usize = 4096;

pub(crate) fn read_bounded(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(INITIAL_BUFFER_BYTES);
    File::open(path)?.take(limit + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > limit {
        return Err(io::Error::new(
            io::ErrorKind::FileTooLarge,
            format!("the file exceeds the limit of {limit} bytes"),
        ));
    }
    Ok(bytes)
}
