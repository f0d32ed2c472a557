//! Lists a volume's directory tree: every path and the inode that it refers to.
//!
//! Programs change the volume meanwhile, and may replace a directory with a symbolic link that leads out of it. Links
//! are therefore never followed, and other file systems are never entered.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, ResolveFlags, Stat, fstat, makedev, openat2, statat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::memory_budget::{MemoryBudget, MemoryReservation, host_memory_bytes};

/// A path relative to the volume's root directory, which is the empty path. It contains no NUL byte.
pub type Path = Vec<u8>;
/// Seconds and nanoseconds since 1970.
pub type Time = (i64, u32);

/// A volume's file list may use this fraction of the host's memory, but at least `MIN_LIST_BYTES`. With 100-byte paths,
/// a 16 GiB host can copy volumes of 2.5 million files. A sender holds two lists.
const LIST_MEMORY_DIVISOR: u64 = 32;
const MIN_LIST_BYTES: u64 = 256 << 20;
/// The memory per entry besides its path: the path's pointer, the metadata, and map and allocator overhead.
const ENTRY_OVERHEAD_BYTES: u64 = 112;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum FileKind {
    Directory,
    File,
    Link,
    Pipe,
    Socket,
    /// A character device with the number 0:0, which marks a removed file in overlayfs.
    Whiteout,
}

/// The identity of an inode. Two paths with the same ID are hard links.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct InodeId {
    pub kind: FileKind,
    pub inode: u64,
    /// The ctime of a symlink or special file, whose inode number may have been reused. Zero for files and directories.
    version: Time,
}

#[derive(Debug, Clone, Copy)]
pub struct TreeEntry {
    pub id: InodeId,
    /// The time of the last change to the content or metadata.
    pub ctime: Time,
    pub disk_bytes: u64,
}

#[derive(Debug)]
pub struct Tree {
    pub entries: BTreeMap<Path, TreeEntry>,
    /// The number of device nodes, which are not copied.
    pub skipped_devices: u64,
    /// The memory that the entries use. It may not exceed `limit_bytes`.
    memory_reservation: MemoryReservation,
    limit_bytes: u64,
}

impl Tree {
    pub fn empty(memory: &MemoryBudget) -> Self {
        let limit_bytes = MIN_LIST_BYTES.max(host_memory_bytes() / LIST_MEMORY_DIVISOR);
        let memory_reservation = memory.empty_reservation();
        Self { entries: BTreeMap::new(), skipped_devices: 0, memory_reservation, limit_bytes }
    }
}

impl TreeEntry {
    /// Returns `None` for device nodes.
    pub fn from_stat(stat: &Stat) -> Option<Self> {
        let kind = match FileType::from_raw_mode(stat.st_mode) {
            FileType::Directory => FileKind::Directory,
            FileType::RegularFile => FileKind::File,
            FileType::Symlink => FileKind::Link,
            FileType::Fifo => FileKind::Pipe,
            FileType::Socket => FileKind::Socket,
            FileType::CharacterDevice if stat.st_rdev == makedev(0, 0) => FileKind::Whiteout,
            _ => return None,
        };
        let ctime = (stat.st_ctime, stat.st_ctime_nsec as u32);
        let version = if matches!(kind, FileKind::File | FileKind::Directory) { (0, 0) } else { ctime };
        let id = InodeId { kind, inode: stat.st_ino, version };
        Some(Self { id, ctime, disk_bytes: stat.st_blocks as u64 * 512 })
    }
}

impl InodeId {
    /// Returns an ID that matches no current inode, which makes the next round recreate the entry.
    pub fn invalidated(self) -> Self {
        Self { version: (i64::MIN, 0), ..self }
    }
}

#[cfg(test)]
impl TreeEntry {
    pub fn example(kind: FileKind, inode: u64) -> Self {
        Self { id: InodeId { kind, inode, version: (0, 0) }, ctime: (0, 0), disk_bytes: 0 }
    }
}

pub fn read(root: BorrowedFd<'_>, memory: &MemoryBudget) -> Result<Tree, (Path, io::Error)> {
    read_into(Tree::empty(memory), root)
}

fn read_into(mut tree: Tree, root: BorrowedFd<'_>) -> Result<Tree, (Path, io::Error)> {
    let root_stat = fstat(root).map_err(|error| (Path::new(), error.into()))?;
    tree.entries.extend(TreeEntry::from_stat(&root_stat).map(|entry| (Path::new(), entry)));
    let mut pending = vec![Path::new()];
    while let Some(path) = pending.pop() {
        read_directory(root, &path, &mut tree, &mut pending).map_err(|error| (path, error))?;
    }
    Ok(tree)
}

fn read_directory(
    root: BorrowedFd<'_>,
    path: &Path,
    tree: &mut Tree,
    pending: &mut Vec<Path>,
) -> io::Result<()> {
    let Some(directory) = none_if_vanished(open(root, path, OFlags::RDONLY | OFlags::DIRECTORY))? else {
        return Ok(());
    };
    // A Btrfs subvolume is not a mount, but its files reuse inode numbers and would be taken for hard links.
    if fstat(&directory)?.st_dev != fstat(root)?.st_dev {
        return Err(io::Error::other("the directory is a separate file system or subvolume"));
    }
    for entry in Dir::read_from(&directory)? {
        let entry = entry?;
        let name = entry.file_name().to_bytes();
        if matches!(name, b"." | b"..") || name.starts_with(crate::TRASH_PREFIX.as_bytes()) {
            continue;
        }
        let stat = statat(&directory, entry.file_name(), AtFlags::SYMLINK_NOFOLLOW);
        let Some(stat) = none_if_vanished(stat.map_err(io::Error::from))? else { continue };
        let Some(found) = TreeEntry::from_stat(&stat) else {
            tree.skipped_devices += 1;
            continue;
        };
        let path = join(path, name);
        if !tree.memory_reservation.try_grow(ENTRY_OVERHEAD_BYTES + path.len() as u64) {
            let text = "too many files: the file lists of the volumes that this node is copying have \
                    reached their combined memory limit";
            return Err(io::Error::new(io::ErrorKind::OutOfMemory, text));
        }
        if tree.memory_reservation.bytes > tree.limit_bytes {
            return Err(io::Error::other(format!(
                "the volume's file list exceeds the limit of {} MiB: there are too many files, or \
                 their paths are too long",
                tree.limit_bytes >> 20
            )));
        }
        if found.id.kind == FileKind::Directory {
            pending.push(path.clone());
        }
        tree.entries.insert(path, found);
    }
    Ok(())
}

/// Opens a path below `root` without following symbolic links.
pub fn open(root: BorrowedFd<'_>, path: &[u8], flags: OFlags) -> io::Result<OwnedFd> {
    let path = if path.is_empty() { b"." } else { path };
    let inside = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    Ok(openat2(root, path, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty(), inside)?)
}

/// Returns `None` if the path was removed or replaced since it was listed. Other errors are passed on.
pub fn none_if_vanished<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    let gone = [Errno::NOENT, Errno::NOTDIR, Errno::LOOP].map(Errno::raw_os_error);
    match result {
        Err(error) if error.raw_os_error().is_some_and(|code| gone.contains(&code)) => Ok(None),
        other => other.map(Some),
    }
}

pub fn split_parent(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|byte| *byte == b'/') {
        Some(slash) => (&path[..slash], &path[slash + 1..]),
        None => (&[], path),
    }
}

fn join(directory: &[u8], name: &[u8]) -> Path {
    if directory.is_empty() { name.to_vec() } else { [directory, b"/", name].concat() }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn long_paths_count_against_the_memory_limits() {
        let home = tempfile::tempdir().unwrap();
        let deep = (0..10).fold(home.path().to_owned(), |path, _| path.join("d".repeat(200)));
        fs::create_dir_all(&deep).unwrap();
        fs::write(deep.join("0"), "").unwrap();
        (1..100).for_each(|number| fs::hard_link(deep.join("0"), deep.join(number.to_string())).unwrap());
        let root = File::open(home.path()).unwrap();
        let read = |limit_bytes, memory: &MemoryBudget| {
            read_into(Tree { limit_bytes, ..Tree::empty(memory) }, root.as_fd())
                .map_err(|(_, it)| it.to_string())
        };
        let memory = MemoryBudget::with_bytes(400_000);
        let first = read(300_000, &memory).unwrap();
        assert_eq!(first.entries.len(), 111);
        assert!(read(300_000, &memory).unwrap_err().contains("combined memory limit"));
        drop(first);
        assert!(read(100_000, &memory).unwrap_err().contains("too long"));
    }
}
