//! Packs a volume into a tar archive and unpacks it, preserving owners, modes, times, extended attributes, links and
//! holes.
//!
//! Containers may write to a volume during packing, so names are resolved relative to open directories and symbolic
//! links are never followed. Archives are unpacked into a directory that no other process uses.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::ffi::{CStr, OsStr};
use std::fs::{self, File, Metadata};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Component, Path, PathBuf};

use rustix::fs::{
    Dir, Mode, OFlags, ResolveFlags, Timespec, Timestamps, UTIME_OMIT, fstatvfs, futimens, openat, openat2,
    readlinkat,
};
use swarm_errors::ignore_not_found;
use tar::{Archive, Builder, Entry, EntryType, Header};

use super::xattrs::{self, Attributes, XattrExtractor};
use super::{RESERVED_FREE_BYTES, sparse};

/// The maximum directory depth. Each level holds a file descriptor open.
const MAX_DIRECTORY_DEPTH: u32 = 128;
/// The number of hard-linked files that are tracked, to bound memory. Further links are packed as full copies.
const MAX_HARD_LINKS: usize = 100_000;
/// The size limit for the headers before one file's content. The file's name and attributes are held in memory.
pub(crate) const MAX_HEADER_BYTES: u64 = 8 << 20;
/// Free space is checked after this many archive bytes. Many small files take more space on disk than in an archive.
const SPACE_CHECK_BYTES: u64 = 16 << 20;

/// Writes the volume's content as an archive. Sockets, named pipes and devices are skipped.
pub(crate) fn pack(volume: &Path, out: impl Write) -> io::Result<()> {
    let directory = File::open(volume)?;
    let mut packer = Packer { archive: Builder::new(out), hard_links: HashMap::new() };
    packer.add_directory(&directory, Path::new("."), 0)?;
    packer.archive.into_inner()?.flush()?;
    // Check that the volume was not renamed away meanwhile, because packing silently skips vanished files.
    let id = |found: &Metadata| (found.dev(), found.ino());
    let packed_id = id(&directory.metadata()?);
    match fs::symlink_metadata(volume) {
        Ok(named) if id(&named) == packed_id => Ok(()),
        _ => Err(io::Error::other("the volume was moved, replaced or removed while it was being read")),
    }
}

struct Packer<W: Write> {
    archive: Builder<W>,
    /// The first packed path of each hard-linked file, by device and inode number.
    hard_links: HashMap<(u64, u64), PathBuf>,
}

impl<W: Write> Packer<W> {
    fn add_directory(&mut self, directory: &File, name: &Path, depth: u32) -> io::Result<()> {
        if depth == MAX_DIRECTORY_DEPTH {
            return Err(io::Error::other(format!(
                "directories are nested more than {MAX_DIRECTORY_DEPTH} levels deep: {}",
                name.display()
            )));
        }
        let mut header = tar_header(&directory.metadata()?, EntryType::Directory, 0);
        self.add_attributes(directory)?;
        self.archive.append_data(&mut header, name, io::empty())?;
        for entry in Dir::read_from(directory)? {
            let entry = entry?;
            let file_name = entry.file_name();
            let is_trash = file_name.to_bytes().starts_with(swarm_volume::TRASH_PREFIX.as_bytes());
            if file_name != c"." && file_name != c".." && !is_trash {
                let name = name.join(OsStr::from_bytes(file_name.to_bytes()));
                // The file may have been deleted after the directory was listed.
                ignore_not_found(self.add_entry(directory, file_name, &name, depth))?;
            }
        }
        Ok(())
    }

    fn add_entry(&mut self, directory: &File, file_name: &CStr, name: &Path, depth: u32) -> io::Result<()> {
        let open =
            |flags| openat(directory, file_name, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty());
        let found = File::from(open(OFlags::PATH)?).metadata()?;
        if found.is_dir() {
            let inner = File::from(open(OFlags::RDONLY | OFlags::DIRECTORY)?);
            self.add_directory(&inner, name, depth + 1)
        } else if found.is_symlink() {
            let target = readlinkat(directory, file_name, Vec::new())?;
            let target = Path::new(OsStr::from_bytes(target.to_bytes()));
            self.archive.append_link(&mut tar_header(&found, EntryType::Symlink, 0), name, target)
        } else if found.is_file() {
            // `NONBLOCK` prevents a hang if a named pipe has replaced the file.
            self.add_file(&File::from(open(OFlags::RDONLY | OFlags::NONBLOCK)?), name)
        } else {
            Ok(())
        }
    }

    /// Adds a regular file. Writes exactly the size in its header, even if the file changes meanwhile.
    fn add_file(&mut self, file: &File, name: &Path) -> io::Result<()> {
        let found = file.metadata()?;
        if !found.is_file() {
            return Ok(());
        }
        let id = (found.dev(), found.ino());
        if let Some(first) = self.hard_links.get(&id) {
            return self.archive.append_link(&mut tar_header(&found, EntryType::Link, 0), name, first);
        }
        if found.nlink() > 1 && self.hard_links.len() < MAX_HARD_LINKS {
            self.hard_links.insert(id, name.to_owned());
        }
        self.add_attributes(file)?;
        let (size, parts) = (found.len(), sparse::data_ranges(file, found.len())?);
        let mut header = tar_header(&found, EntryType::Regular, size);
        let is_dense = size == 0 || matches!(&parts[..], [part] if *part == (0..size));
        let sparse_map =
            if is_dense { Vec::new() } else { sparse::set_sparse_map(&mut header, &parts, size) };
        let content = sparse::RangeReader { file, ranges: parts.into_iter(), current: 0..0 };
        self.archive.append_data(&mut header, name, sparse_map.chain(content))
    }

    /// Adds a file's extended attributes as a pax header, which must precede the file's entry.
    fn add_attributes(&mut self, file: impl AsFd) -> io::Result<()> {
        let to_pax =
            |(name, value)| Some((format!("{}{}", xattrs::PAX_PREFIX, String::from_utf8(name).ok()?), value));
        let found: Vec<(String, Vec<u8>)> =
            xattrs::read_xattrs(file)?.into_iter().filter_map(to_pax).collect();
        self.archive
            .append_pax_extensions(found.iter().map(|(name, value)| (name.as_str(), value.as_slice())))
    }
}

fn tar_header(found: &Metadata, kind: EntryType, bytes: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_metadata(found);
    header.set_entry_type(kind);
    header.set_size(bytes);
    header
}

/// A reader that fails once the `remaining` byte budget is used up.
pub(crate) struct BudgetedReader<'a, R> {
    pub input: R,
    pub remaining: &'a Cell<u64>,
}

impl<R: Read> Read for BudgetedReader<'_, R> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        if self.remaining.get() == 0 {
            return Err(io::Error::other(
                "invalid archive: a file's name and attributes exceed the size limit",
            ));
        }
        let max_bytes = usize::try_from(self.remaining.get()).unwrap_or(usize::MAX).min(bytes.len());
        let read = self.input.read(&mut bytes[..max_bytes])?;
        self.remaining.set(self.remaining.get() - read as u64);
        Ok(read)
    }
}

/// A reader that fails when the destination disk's free space drops below the reserve.
struct DiskLimitedReader<'a, R> {
    input: R,
    disk: File,
    bytes_since_check: u64,
    at_eof: &'a Cell<bool>,
}

impl<R: Read> Read for DiskLimitedReader<'_, R> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        if self.bytes_since_check >= SPACE_CHECK_BYTES {
            self.bytes_since_check = 0;
            let disk = fstatvfs(&self.disk)?;
            // The reserve of a small disk stays below the level at which the trash is emptied.
            let reserve = RESERVED_FREE_BYTES.min(disk.f_blocks.saturating_mul(disk.f_frsize) / 10);
            if disk.f_bavail.saturating_mul(disk.f_frsize) < reserve {
                let text = format!(
                    "the disk that stores volumes has less than {} MiB left: free up or add disk space",
                    reserve >> 20
                );
                return Err(io::Error::new(io::ErrorKind::StorageFull, text));
            }
        }
        let read = self.input.read(bytes)?;
        self.at_eof.set(read == 0 && !bytes.is_empty());
        self.bytes_since_check += read as u64;
        Ok(read)
    }
}

/// Returns the innermost error message, because the outer errors repeat paths of this host.
fn root_cause(error: &io::Error) -> String {
    let cause = swarm_errors::root_cause(error);
    cause.to_string()
}

/// Unpacks an archive into an empty directory that no other process uses.
pub(crate) fn unpack(input: impl Read, directory: &Path) -> io::Result<()> {
    let at_eof = Cell::new(false);
    match (unpack_entries(input, directory, &at_eof), at_eof.get()) {
        (Ok(false), _) => Err(io::Error::other("invalid archive: the input is empty")),
        // Without this check, an archive that is truncated between two files would look complete.
        (_, true) => Err(io::Error::other("the archive is truncated: its end marker is missing")),
        (unpacked, false) => unpacked.map(drop),
    }
}

/// Unpacks all entries, and returns whether the archive had any.
fn unpack_entries(input: impl Read, directory: &Path, at_eof: &Cell<bool>) -> io::Result<bool> {
    let (left, found) = (Cell::new(0), RefCell::default());
    let disk = File::open(directory)?;
    let input = DiskLimitedReader { input, disk, bytes_since_check: SPACE_CHECK_BYTES, at_eof };
    let mut archive = Archive::new(XattrExtractor::new(BudgetedReader { input, remaining: &left }, &found));
    archive.set_preserve_permissions(true);
    archive.set_preserve_ownerships(true);
    let mut unpacker = Unpacker { directory, root: File::open(directory)?, pending_directories: Vec::new() };
    let mut is_empty = true;
    let mut entries = archive.entries()?;
    loop {
        left.set(MAX_HEADER_BYTES);
        let Some(entry) = entries.next() else { break };
        let mut entry = entry?;
        left.set(u64::MAX);
        is_empty = false;
        let path = entry.path()?.display().to_string();
        if path.contains("GNUSparseFile.") {
            // The file would be unpacked with its sparse map as part of its content.
            let advice = "create the archive with tar --format=gnu, or without --sparse";
            return Err(io::Error::other(format!(
                "{path}: sparse files in pax format are not supported; {advice}"
            )));
        }
        unpacker
            .unpack_entry(&mut entry, found.take())
            .map_err(|error| io::Error::new(error.kind(), format!("{path}: {}", root_cause(&error))))?;
    }
    unpacker.finish_directories(|_| true)?;
    Ok(!is_empty)
}

struct Unpacker<'a> {
    directory: &'a Path,
    root: File,
    /// The stack of directories that are being filled, outermost first.
    pending_directories: Vec<PendingDirectory>,
}

/// A directory whose mtime and attributes are set last, since new files would change the mtime and inherit its ACL.
struct PendingDirectory {
    path: PathBuf,
    attributes: Attributes,
    modified_seconds: u64,
}

impl Unpacker<'_> {
    fn unpack_entry(&mut self, entry: &mut Entry<'_, impl Read>, attributes: Attributes) -> io::Result<()> {
        let header = entry.header();
        let (kind, modified_seconds) = (header.entry_type(), header.mtime().unwrap_or_default());
        if kind.is_fifo() || kind.is_block_special() || kind.is_character_special() {
            return Ok(());
        }
        let is_volume = entry.path()?.components().all(|part| part == Component::CurDir);
        let named = |part: &Component<'_>| matches!(part, Component::Normal(_));
        let path: PathBuf = entry.path()?.components().filter(named).collect();
        self.finish_directories(|pending| !path.starts_with(&pending.path))?;
        if is_volume {
            let header = entry.header();
            let id = |number: u64| u32::try_from(number).map_err(io::Error::other);
            fchown(&self.root, Some(id(header.uid()?)?), Some(id(header.gid()?)?))?;
            self.root.set_permissions(fs::Permissions::from_mode(header.mode()?))?;
        } else if !entry.unpack_in(self.directory)? {
            return Err(io::Error::other("the path is outside of the volume"));
        }
        if is_volume || kind.is_dir() {
            self.push_directory(PendingDirectory { path, attributes, modified_seconds })
        } else if attributes.is_empty() || kind.is_symlink() || kind.is_hard_link() {
            Ok(())
        } else {
            xattrs::set_xattrs(self.open(&path)?, &attributes)
        }
    }

    fn push_directory(&mut self, directory: PendingDirectory) -> io::Result<()> {
        self.pending_directories.push(directory);
        let held = self.pending_directories.iter().flat_map(|pending| &pending.attributes);
        let held_bytes: usize = held.map(|(name, value)| name.len() + value.len()).sum();
        match held_bytes as u64 > MAX_HEADER_BYTES {
            true => Err(io::Error::other(
                "invalid archive: the directories along one of its paths have more extended attributes (xattrs) than the size limit allows",
            )),
            false => Ok(()),
        }
    }

    /// Pops directories off the stack while `is_done` holds, and applies their attributes and mtime.
    fn finish_directories(&mut self, is_done: impl Fn(&PendingDirectory) -> bool) -> io::Result<()> {
        while let Some(left) = self.pending_directories.pop_if(|pending| is_done(pending)) {
            let directory = self.open(&left.path)?;
            xattrs::set_xattrs(&directory, &left.attributes)?;
            let last_modification = Timespec { tv_sec: left.modified_seconds.cast_signed(), tv_nsec: 0 };
            let last_access = Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT };
            futimens(&directory, &Timestamps { last_access, last_modification })?;
        }
        Ok(())
    }

    /// Opens an unpacked path. Symbolic links from the archive cannot lead outside of the root.
    fn open(&self, path: &Path) -> io::Result<File> {
        let path = if path == Path::new("") { Path::new(".") } else { path };
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let inside = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
        Ok(openat2(&self.root, path, flags, Mode::empty(), inside)?.into())
    }
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod stored_tests;
