//! Packs and unpacks the tar streams that copy files between an operator and a task. An archive has one top-level
//! entry, which already has its destination name.
//!
//! Both ends use this crate, and neither trusts the other: unpacking never writes outside the target directory. Files
//! may change while they are packed.
#![forbid(unsafe_code)]

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, open};

mod incremental;

pub use incremental::{FileFingerprint, Listing, ReceivedTree, SpooledArchive};

/// The maximum size of the headers before one file's content.
const MAX_HEADER_BYTES: u64 = 8 << 20;
/// Each directory in an archive needs a few hundred bytes of memory until all files are unpacked.
const MAX_DIRECTORIES: usize = 500_000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopyTarget {
    pub directory: PathBuf,
    /// The new name; `None` keeps the source's name.
    pub name: Option<String>,
}

impl CopyTarget {
    /// Interprets `target` as `cp` does: an existing directory receives the copy, and any other path is its new name.
    /// Fails if the parent directory does not exist, the name is invalid, or the target is a symlink or special file.
    pub fn resolve(target: &Path) -> io::Result<Self> {
        if fs::metadata(target).is_ok_and(|found| found.is_dir()) {
            return Ok(Self { directory: target.to_owned(), name: None });
        }
        // A symlink or special file would be replaced, not written to. A symlink is not followed either, because an
        // earlier copy from a task may have created it.
        if fs::symlink_metadata(target).is_ok_and(|found| !found.is_file()) {
            let what = match fs::read_link(target) {
                Ok(to) => format!("a symbolic link to {}: specify the link's target instead", to.display()),
                Err(_) => "not a regular file or directory".to_owned(),
            };
            return Err(io::Error::other(format!("{} is {what}", target.display())));
        }
        let directory = match target.parent() {
            Some(parent) if parent == Path::new("") => Path::new("."),
            Some(parent) => parent,
            None => Path::new("/"),
        };
        let missing = |path: &Path| {
            io::Error::new(io::ErrorKind::NotFound, format!("no such directory: {}", path.display()))
        };
        if target.as_os_str().as_encoded_bytes().ends_with(b"/") {
            return Err(missing(target));
        }
        if !fs::metadata(directory).is_ok_and(|found| found.is_dir()) {
            return Err(missing(directory));
        }
        let name = target.file_name().and_then(OsStr::to_str).ok_or_else(|| missing(target))?;
        Ok(Self { directory: directory.to_owned(), name: Some(name.to_owned()) })
    }
}

/// Returns the file name of `path`, or `.` if the path refers to a directory's contents, e.g. `/etc/.` or `/`.
pub fn entry_name(path: &Path) -> String {
    let contents = path.as_os_str().as_encoded_bytes().ends_with(b"/.");
    let name = path.file_name().filter(|_| !contents);
    name.map_or_else(|| ".".to_owned(), |name| name.to_string_lossy().into_owned())
}

/// Archives the tree at `path` as `name`, without sockets, FIFOs and devices. `follow` follows a symlink at `path`.
pub fn pack(path: &Path, name: &str, follow: bool, out: impl Write) -> io::Result<()> {
    let mut archive = tar::Builder::new(out);
    let path = if follow { path.canonicalize()? } else { path.to_owned() };
    append_tree(&mut archive, path, PathBuf::from(name), |_| Inclusion::Include)?;
    archive.into_inner()?.flush()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Inclusion {
    Include,
    /// Excludes the path and everything below it.
    Exclude,
    /// Searches the directory, and includes it only if something below it is included.
    Descend,
}

/// A file, directory or symlink to pack.
struct SourceEntry {
    path: PathBuf,
    /// The path in the archive.
    name: PathBuf,
    metadata: fs::Metadata,
}

fn append_tree(
    archive: &mut tar::Builder<impl Write>,
    top: PathBuf,
    top_name: PathBuf,
    choose: impl Fn(&Path) -> Inclusion,
) -> io::Result<()> {
    walk(top, top_name, choose, |found| append_entry(archive, &found, None))
}

/// Calls `visit` for each included entry, and for a directory before its contents.
fn walk(
    top: PathBuf,
    top_name: PathBuf,
    choose: impl Fn(&Path) -> Inclusion,
    mut visit: impl FnMut(SourceEntry) -> io::Result<()>,
) -> io::Result<()> {
    // These directories are included as soon as something below them is.
    let mut deferred: BTreeMap<PathBuf, SourceEntry> = BTreeMap::new();
    // The stack holds paths instead of open directories, so a deep tree needs no descriptors.
    let mut remaining = vec![(top, top_name.clone())];
    while let Some((path, name)) = remaining.pop() {
        let choice = if name == top_name { Inclusion::Include } else { choose(&name) };
        if choice == Inclusion::Exclude {
            continue;
        }
        let metadata = match fs::symlink_metadata(&path) {
            // Only the top path must exist. Other files may be deleted during the walk.
            Err(error) if error.kind() == io::ErrorKind::NotFound && name != top_name => continue,
            found => found.map_err(|error| error_with_path(&path, &error))?,
        };
        let is_directory = metadata.is_dir();
        if is_directory {
            for entry in fs::read_dir(&path).map_err(|error| error_with_path(&path, &error))? {
                let entry = entry.map_err(|error| error_with_path(&path, &error))?;
                remaining.push((entry.path(), name.join(entry.file_name())));
            }
        }
        let found = SourceEntry { path, name, metadata };
        if choice == Inclusion::Descend {
            if is_directory {
                deferred.insert(found.name.clone(), found);
            }
            continue;
        }
        if !deferred.is_empty() {
            let mut above: Vec<&Path> = found.name.ancestors().skip(1).collect();
            above.reverse();
            for directory in above {
                deferred.remove(directory).map_or(Ok(()), &mut visit)?;
            }
        }
        visit(found)?;
    }
    Ok(())
}

fn error_with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Appends one entry. `fingerprint` is stored in the user name field.
fn append_entry(
    archive: &mut tar::Builder<impl Write>,
    found: &SourceEntry,
    fingerprint: Option<&str>,
) -> io::Result<()> {
    let SourceEntry { path, name, metadata } = found;
    let header = |metadata: &fs::Metadata| {
        let mut header = tar::Header::new_gnu();
        header.set_metadata(metadata);
        fingerprint.map_or(Ok(()), |fingerprint| header.set_username(fingerprint)).map(|()| header)
    };
    if metadata.is_dir() {
        let mut header = header(metadata)?;
        header.set_size(0);
        return archive.append_data(&mut header, name, io::empty());
    }
    if metadata.is_symlink() {
        let mut header = header(metadata)?;
        header.set_size(0);
        return archive.append_link(
            &mut header,
            name,
            fs::read_link(path).map_err(|error| error_with_path(path, &error))?,
        );
    }
    if !metadata.is_file() {
        return Ok(());
    }
    // If the file was replaced meanwhile, a FIFO must not block the open and a symlink must not be followed.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file =
        File::from(open(path, flags, Mode::empty()).map_err(|error| error_with_path(path, &error.into()))?);
    let now = file.metadata()?;
    if !now.is_file() {
        return Ok(());
    }
    // Write exactly the size in the header, even if the file grows or shrinks meanwhile.
    archive.append_data(&mut header(&now)?, name, file.chain(io::repeat(0)).take(now.len()))
}

/// Extracts an archive into `directory`, replacing existing files. With `owners`, files keep their owners. Fails if the
/// archive is invalid or truncated, exceeds a limit or would write outside the directory.
pub fn unpack(input: impl Read, directory: &Path, owners: bool) -> io::Result<()> {
    let mut input = EofWatcher { input, reached_eof: false };
    let unpacked = unpack_entries(&mut input, directory, owners);
    // As in Docker, the end marker may be missing after a complete entry.
    if input.reached_eof && unpacked.is_err() {
        let text = "the archive is truncated; files that were already copied may be incomplete";
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, text));
    }
    unpacked.map_err(|error| {
        // The innermost cause has the OS error. The causes around it only repeat paths.
        let causes = std::iter::successors(std::error::Error::source(&error), |cause| cause.source());
        let cause = causes.last().map(ToString::to_string);
        let text = error.to_string();
        io::Error::new(error.kind(), cause.map_or(text.clone(), |cause| format!("{text}: {cause}")))
    })
}

fn unpack_entries(input: impl Read, directory: &Path, owners: bool) -> io::Result<()> {
    let remaining = Cell::new(0);
    let mut archive = tar::Archive::new(LimitedReader { input, remaining: &remaining });
    archive.set_preserve_permissions(true);
    archive.set_preserve_ownerships(owners);
    let mut directories = Vec::new();
    let mut entries = archive.entries()?;
    loop {
        remaining.set(MAX_HEADER_BYTES);
        let Some(mut entry) = entries.next().transpose()? else { break };
        remaining.set(u64::MAX);
        match entry.header().entry_type() {
            tar::EntryType::GNUSparse => return Err(io::Error::other("sparse files are not supported")),
            tar::EntryType::Directory if directories.len() == MAX_DIRECTORIES => {
                return Err(io::Error::other(format!(
                    "the archive exceeds the limit of {MAX_DIRECTORIES} directories"
                )));
            }
            tar::EntryType::Directory => directories.push(entry),
            _ => drop(entry.unpack_in(directory)?),
        }
    }
    // Directories may be read-only, so they are unpacked after their contents, innermost first.
    directories.sort_by(|one, other| other.path_bytes().cmp(&one.path_bytes()));
    for mut entry in directories {
        entry.unpack_in(directory)?;
    }
    Ok(())
}

struct EofWatcher<R> {
    input: R,
    reached_eof: bool,
}

impl<R: Read> Read for EofWatcher<R> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let read = self.input.read(bytes)?;
        self.reached_eof |= read == 0 && !bytes.is_empty();
        Ok(read)
    }
}

/// A reader with an adjustable byte limit. It bounds an entry's name and attributes, which are held in memory.
struct LimitedReader<'a, R> {
    input: R,
    remaining: &'a Cell<u64>,
}

impl<R: Read> Read for LimitedReader<'_, R> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        if self.remaining.get() == 0 {
            return Err(io::Error::other(
                "the name and attributes of an archive entry exceed the size limit",
            ));
        }
        let max_bytes = usize::try_from(self.remaining.get()).unwrap_or(usize::MAX).min(bytes.len());
        let read = self.input.read(&mut bytes[..max_bytes])?;
        self.remaining.set(self.remaining.get() - read as u64);
        Ok(read)
    }
}

#[cfg(test)]
mod tests;
