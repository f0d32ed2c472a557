//! An untrusted tar archive in a temporary file, which is sent on in the format of [`super::Listing::pack`].
//!
//! The archive is never unpacked here, so its names and links cannot refer to local files.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Component, Path, PathBuf};

use tar::EntryType;

use super::{FileFingerprint, MAX_FILES, REMOVAL_LIST_NAME};
use crate::{LimitedReader, MAX_HEADER_BYTES};

const MAX_ARCHIVE_BYTES: u64 = 16 << 30;
/// The limit for all names and link targets together, which are held in memory.
const MAX_NAME_BYTES: usize = 128 << 20;
const MAX_SYMLINK_HOPS: usize = 16;
/// The bytes written between two free space checks.
const SPACE_CHECK_BYTES: u64 = 4 << 20;

pub struct SpooledArchive {
    file: File,
    /// The entries by their relative path. Every ancestor of a path is present as a directory.
    entries: BTreeMap<PathBuf, SpooledEntry>,
    name_bytes: usize,
}

#[derive(Clone)]
struct SpooledEntry {
    content: Content,
    mode: u32,
    modified_secs: u64,
}

#[derive(Clone)]
enum Content {
    Directory,
    File { offset: u64, bytes: u64 },
    Symlink(PathBuf),
}

impl SpooledArchive {
    /// Copies `input` to the empty `file`. Hard links become copies, and devices and FIFOs are skipped. Blocks.
    pub fn receive(input: impl Read, file: File) -> io::Result<Self> {
        let remaining = Cell::new(0);
        let input = SpoolingReader { input, file: file.try_clone()?, bytes: 0 };
        let mut archive = tar::Archive::new(LimitedReader { input, remaining: &remaining });
        let mut spooled = Self { file, entries: BTreeMap::new(), name_bytes: 0 };
        let mut entries = archive.entries()?;
        loop {
            remaining.set(MAX_HEADER_BYTES);
            let Some(mut entry) = entries.next().transpose()? else { break };
            remaining.set(u64::MAX);
            spooled.add(&entry)?;
            if io::copy(&mut entry, &mut io::sink())? != entry.size() {
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the archive is truncated"));
            }
        }
        // Reading to the end verifies the checksum of a compressed input.
        io::copy(&mut archive.into_inner().input, &mut io::sink())?;
        spooled.add_parents()?;
        Ok(spooled)
    }

    fn add(&mut self, entry: &tar::Entry<'_, impl Read>) -> io::Result<()> {
        let name = entry.path()?;
        let invalid = |problem| io::Error::other(format!("{} in the archive {problem}", name.display()));
        let path = relative_path(&name).ok_or_else(|| invalid("is outside the top directory"))?;
        let (header, target) = (entry.header(), entry.link_name()?.unwrap_or_default());
        let content = match header.entry_type() {
            EntryType::Directory => Content::Directory,
            EntryType::Regular | EntryType::Continuous => {
                Content::File { offset: entry.raw_file_position(), bytes: entry.size() }
            }
            EntryType::Symlink => Content::Symlink(target.into_owned()),
            EntryType::Link => {
                let original = relative_path(&target).and_then(|target| self.entries.get(&target));
                original.ok_or_else(|| invalid("is a hard link to a missing file"))?.content.clone()
            }
            EntryType::GNUSparse => return Err(invalid("is a sparse file, which is not supported")),
            _ => return Ok(()),
        };
        let modified_secs = header.mtime().unwrap_or(0);
        self.insert(path, SpooledEntry { content, mode: header.mode()? & 0o7777, modified_secs })
    }

    fn insert(&mut self, path: PathBuf, entry: SpooledEntry) -> io::Result<()> {
        self.name_bytes += path.as_os_str().len();
        if let Content::Symlink(target) = &entry.content {
            self.name_bytes += target.as_os_str().len();
        }
        if self.entries.len() >= MAX_FILES || self.name_bytes > MAX_NAME_BYTES {
            return Err(io::Error::other(format!(
                "the archive exceeds the limit of {MAX_FILES} files or {} MiB of names",
                MAX_NAME_BYTES >> 20
            )));
        }
        self.entries.insert(path, entry);
        Ok(())
    }

    /// Adds the directories that the archive omits, so that the receiver knows and can later remove all of them.
    fn add_parents(&mut self) -> io::Result<()> {
        let mut pending: Vec<PathBuf> = self.entries.keys().cloned().collect();
        while let Some(path) = pending.pop() {
            let Some(parent) = path.parent() else { continue };
            match self.entries.get(parent).map(|entry| &entry.content) {
                Some(Content::Directory) => {}
                Some(Content::File { .. } | Content::Symlink(_)) => {
                    return Err(io::Error::other(format!(
                        "{} in the archive is not a directory",
                        parent.display()
                    )));
                }
                None => {
                    let directory =
                        SpooledEntry { content: Content::Directory, mode: 0o755, modified_secs: 0 };
                    self.insert(parent.to_owned(), directory)?;
                    pending.push(parent.to_owned());
                }
            }
        }
        Ok(())
    }

    /// Returns the content of a regular file, or `None` if the archive has none at `path`. Follows a final symlink.
    pub fn read(&self, path: &Path, max_bytes: u64) -> io::Result<Option<Vec<u8>>> {
        let mut next = relative_path(path);
        for _ in 0..MAX_SYMLINK_HOPS {
            let Some((path, entry)) = next.and_then(|path| self.entries.get_key_value(&path)) else { break };
            match &entry.content {
                Content::Directory => break,
                Content::Symlink(target) => next = relative_path(&path.with_file_name("").join(target)),
                Content::File { bytes, .. } if *bytes > max_bytes => {
                    return Err(io::Error::other(format!(
                        "{} exceeds the limit of {max_bytes} bytes",
                        path.display()
                    )));
                }
                Content::File { offset, bytes } => {
                    let mut content = Vec::new();
                    self.open(*offset, *bytes)?.read_to_end(&mut content)?;
                    return Ok(Some(content));
                }
            }
        }
        Ok(None)
    }

    /// Omits a file or symlink from [`Self::pack`].
    pub fn remove_file(&mut self, path: &Path) {
        let is_file = |entry: &SpooledEntry| !matches!(entry.content, Content::Directory);
        if let Some(path) = relative_path(path).filter(|path| self.entries.get(path).is_some_and(is_file)) {
            self.entries.remove(&path);
        }
    }

    fn open(&self, offset: u64, bytes: u64) -> io::Result<impl Read> {
        (&self.file).seek(SeekFrom::Start(offset))?;
        Ok((&self.file).take(bytes))
    }

    /// Writes an archive that replaces all files of a receiver that has the fingerprints `remote`. The files become its
    /// directory `0`. Blocks.
    pub fn pack(&self, remote: &[FileFingerprint], out: impl Write) -> io::Result<()> {
        let removed_list: Vec<u8> = remote.iter().flat_map(|mark| mark.to_le_bytes()).collect();
        let mut archive = tar::Builder::new(out);
        let mut header = tar::Header::new_gnu();
        header.set_size(removed_list.len() as u64);
        archive.append_data(&mut header, REMOVAL_LIST_NAME, &*removed_list)?;
        for (mark, (path, entry)) in self.entries.iter().enumerate() {
            let (name, mut header) = (Path::new("0").join(path), tar::Header::new_gnu());
            header.set_username(&format!("{mark:016x}"))?;
            header.set_mode(entry.mode);
            header.set_mtime(entry.modified_secs);
            header.set_size(0);
            match &entry.content {
                Content::Directory => {
                    header.set_entry_type(EntryType::Directory);
                    archive.append_data(&mut header, name, io::empty())?;
                }
                Content::Symlink(target) => {
                    header.set_entry_type(EntryType::Symlink);
                    archive.append_link(&mut header, name, target)?;
                }
                Content::File { offset, bytes } => {
                    header.set_entry_type(EntryType::Regular);
                    header.set_size(*bytes);
                    archive.append_data(&mut header, name, self.open(*offset, *bytes)?)?;
                }
            }
        }
        archive.into_inner()?.flush()
    }
}

/// Normalizes a path relative to the archive's top directory. Returns `None` if the path leads outside.
fn relative_path(path: &Path) -> Option<PathBuf> {
    let mut relative = PathBuf::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => relative.push(name),
            Component::ParentDir => relative.pop().then_some(())?,
            Component::CurDir | Component::RootDir | Component::Prefix(_) => {}
        }
    }
    Some(relative)
}

/// A reader that copies its input to a file. It fails before the file takes half of the free space.
struct SpoolingReader<R> {
    input: R,
    file: File,
    bytes: u64,
}

impl<R: Read> Read for SpoolingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.input.read(buffer)?;
        let before = self.bytes;
        self.bytes += read as u64;
        if self.bytes > MAX_ARCHIVE_BYTES {
            return Err(io::Error::other(format!(
                "the archive exceeds the limit of {} GiB",
                MAX_ARCHIVE_BYTES >> 30
            )));
        }
        if self.bytes / SPACE_CHECK_BYTES != before / SPACE_CHECK_BYTES {
            let disk = rustix::fs::fstatvfs(&self.file)?;
            if disk.f_bavail.saturating_mul(disk.f_frsize) < self.bytes {
                let text = "the archive needs more than half of the free space in the temporary directory";
                return Err(io::Error::new(io::ErrorKind::StorageFull, text));
            }
        }
        self.file.write_all(&buffer[..read])?;
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::ReceivedTree;

    /// Each entry has a type, a name, and its content or link target.
    fn archive(entries: &[(EntryType, &str, &str)]) -> Vec<u8> {
        let mut archive = tar::Builder::new(Vec::new());
        for (kind, name, text) in entries {
            let (mut header, content) = (tar::Header::new_gnu(), if kind.is_file() { text } else { "" });
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            header.set_link_name_literal(&text[content.len()..]).unwrap();
            header.set_entry_type(*kind);
            header.set_mode(0o755);
            header.set_size(content.len() as u64);
            header.set_cksum();
            archive.append(&header, content.as_bytes()).unwrap();
        }
        archive.into_inner().unwrap()
    }

    fn receive(archive: &[u8]) -> io::Result<SpooledArchive> {
        SpooledArchive::receive(archive, tempfile::tempfile().unwrap())
    }

    #[test]
    fn an_archive_replaces_all_files_of_the_receiver() {
        let home = tempfile::tempdir().unwrap();
        let mut tree = ReceivedTree::open(home.path(), "", |_| Ok(())).unwrap();
        let mut send = |spooled: &SpooledArchive| {
            let mut packed = Vec::new();
            spooled.pack(&tree.fingerprints().collect::<Vec<_>>(), &mut packed).unwrap();
            tree.update(&*packed).unwrap();
            tree.root_dir().join("0")
        };
        let first = receive(&archive(&[
            (EntryType::Regular, "./a/b/file", "old"),
            (EntryType::Regular, "/a/b/file", "new"),
            (EntryType::Link, "hard", "a/b/file"),
            (EntryType::Symlink, "a/soft", "../hard"),
            (EntryType::Fifo, "pipe", ""),
        ]))
        .unwrap();
        assert_eq!(first.read(Path::new("a/soft"), 3).unwrap().unwrap(), b"new");
        let top = send(&first);
        for name in ["a/b/file", "hard", "a/soft"] {
            assert_eq!(fs::read_to_string(top.join(name)).unwrap(), "new", "{name}");
        }
        send(&receive(&archive(&[(EntryType::Regular, "a", "file")])).unwrap());
        assert_eq!(fs::read_dir(&top).unwrap().count(), 1);
        assert_eq!(fs::read_to_string(top.join("a")).unwrap(), "file");
    }

    #[test]
    fn invalid_archives_are_rejected() {
        for (archive, expected) in [
            (archive(&[(EntryType::Regular, "a/../../b", "")]), "outside"),
            (archive(&[(EntryType::Link, "a", "missing")]), "missing file"),
            (archive(&[(EntryType::Symlink, "a", "b"), (EntryType::Regular, "a/c", "")]), "not a directory"),
            (archive(&[(EntryType::Regular, "a", "text")])[..514].to_vec(), "truncated"),
        ] {
            let error = receive(&archive).err().unwrap().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
