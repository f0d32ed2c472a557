//! Small files written so that a reader, or a crash, never sees half of one.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use rustix::io::Errno;

/// How much must survive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// A crash of the process: enough for what is only true while the host is up.
    Process,
    /// A power cut.
    Host,
}

/// Replaces `path` by a file with these bytes, mode 0600.
pub fn replace(path: &Path, bytes: &[u8], durability: Durability) -> io::Result<()> {
    let temporary = temporary(path);
    let mut file = open(&temporary)?;
    file.write_all(bytes)?;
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

/// Opens a path that may not lead out of a directory.
pub fn open_inside(
    directory: impl AsFd,
    path: &Path,
    flags: OFlags,
    resolve: ResolveFlags,
) -> Result<OwnedFd, Errno> {
    /// The kernel gives up where a mount or a rename anywhere on the host comes in between, and asks to be asked again.
    const TRIES: u32 = 128;
    let resolve = resolve | ResolveFlags::NO_MAGICLINKS;
    let open = || openat2(&directory, path, flags | OFlags::CLOEXEC, Mode::empty(), resolve);
    let again = |result: &Result<OwnedFd, Errno>| !matches!(result, Err(Errno::AGAIN));
    (1..TRIES).map(|_| open()).find(again).unwrap_or_else(open)
}

/// Takes the space of a later [`replace`] with at most so many bytes, which then succeeds on a full disk too.
pub fn reserve(path: &Path, bytes: usize) -> io::Result<()> {
    open(&temporary(path))?.write_all(&vec![b' '; bytes])
}

fn temporary(path: &Path) -> PathBuf {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".new");
    temporary.into()
}

/// What is there is overwritten: cutting it off would give its space away.
fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)
}

/// Most of what is read is smaller, and so read at once.
const USUAL_BYTES: usize = 4096;

/// Reads at most `limit` bytes of a file; more is an error.
pub fn read_bounded(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(USUAL_BYTES);
    File::open(path)?.take(limit + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > limit {
        return Err(io::Error::new(
            io::ErrorKind::FileTooLarge,
            format!("the file exceeds the limit of {limit} bytes"),
        ));
    }
    Ok(bytes)
}
