//! Incremental transfer of directories that are sent repeatedly, such as build contexts.
//!
//! Each file has a fingerprint that changes whenever the file does. The receiver reports the fingerprints that it has.
//! The archive then starts with the fingerprints of removed files, followed by the new files, each with its fingerprint
//! in the user name field.

mod spooled;

use std::cell::Cell;
use std::collections::{BTreeMap, HashSet};
use std::ffi::OsStr;
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::{Inclusion, LimitedReader, MAX_HEADER_BYTES, SourceEntry, append_entry, walk};
pub use spooled::SpooledArchive;

/// The maximum number of files in all directories together. Each file needs a few hundred bytes of memory at both ends.
const MAX_FILES: usize = 1_000_000;
/// A file changed this recently is always resent, because another change might not alter its timestamps.
const RECENT_CHANGE_WINDOW: Duration = Duration::from_secs(2);
/// The name of the first archive entry, which lists the removed fingerprints as eight bytes each.
const REMOVAL_LIST_NAME: &str = "gone";

/// Identifies one version of one file.
pub type FileFingerprint = u64;

/// The files to send, with their fingerprints at the time of the scan.
pub struct Listing(Vec<(FileFingerprint, SourceEntry)>);

impl Listing {
    /// Scans `directories`, each of which is stored under its index. `choose` gets that index and a path relative to
    /// the directory. Fails if a directory cannot be read or there are too many files.
    pub fn scan(directories: &[PathBuf], choose: impl Fn(usize, &Path) -> Inclusion) -> io::Result<Self> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Self::scan_at(now, directories, choose)
    }

    pub(crate) fn scan_at(
        now: Duration,
        directories: &[PathBuf],
        choose: impl Fn(usize, &Path) -> Inclusion,
    ) -> io::Result<Self> {
        let mut all = Vec::new();
        for (number, directory) in directories.iter().enumerate() {
            let name = PathBuf::from(number.to_string());
            let choose = |path: &Path| match path.strip_prefix(&name) {
                Ok(below) => choose(number, below),
                Err(_) => Inclusion::Include,
            };
            walk(directory.canonicalize()?, name.clone(), choose, |entry_info| {
                if all.len() >= MAX_FILES {
                    return Err(io::Error::other(format!(
                        "the directory to copy exceeds the limit of {MAX_FILES} files"
                    )));
                }
                let is_sent = entry_info.metadata.is_dir()
                    || entry_info.metadata.is_symlink()
                    || entry_info.metadata.is_file();
                if is_sent {
                    all.push((compute_fingerprint(&entry_info, now), entry_info));
                }
                Ok(())
            })?;
        }
        Ok(Self(all))
    }

    /// Returns the local path of each regular file, by its path in the archive.
    pub fn files(&self) -> BTreeMap<&Path, &Path> {
        let files = self.0.iter().map(|(_, entry)| entry).filter(|entry| entry.metadata.is_file());
        files.map(|entry| (entry.name.as_path(), entry.path.as_path())).collect()
    }

    /// Writes an archive of the changes for a receiver that has the fingerprints `remote`.
    pub fn pack(&self, remote: &HashSet<FileFingerprint>, out: impl Write) -> io::Result<()> {
        let local: HashSet<FileFingerprint> = self.0.iter().map(|(mark, _)| *mark).collect();
        let removed_list: Vec<u8> = remote.difference(&local).flat_map(|mark| mark.to_le_bytes()).collect();
        let mut archive = tar::Builder::new(out);
        let mut header = tar::Header::new_gnu();
        header.set_size(removed_list.len() as u64);
        archive.append_data(&mut header, REMOVAL_LIST_NAME, &*removed_list)?;
        for (mark, entry_info) in self.0.iter().filter(|(mark, _)| !remote.contains(mark)) {
            match append_entry(&mut archive, entry_info, Some(&format!("{mark:016x}"))) {
                // The file may have been deleted since the scan.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                done => done?,
            }
        }
        archive.into_inner()?.flush()
    }
}

fn compute_fingerprint(entry_info: &SourceEntry, now: Duration) -> FileFingerprint {
    let mut hasher = DefaultHasher::new();
    entry_info.name.hash(&mut hasher);
    entry_info.metadata.mode().hash(&mut hasher);
    // A directory's fingerprint ignores its contents, which have their own fingerprints.
    if !entry_info.metadata.is_dir() {
        let metadata = &entry_info.metadata;
        (metadata.dev(), metadata.ino(), metadata.size()).hash(&mut hasher);
        (metadata.mtime(), metadata.mtime_nsec(), metadata.ctime(), metadata.ctime_nsec()).hash(&mut hasher);
        let changed = Duration::from_secs(u64::try_from(metadata.ctime()).unwrap_or_default());
        if changed + RECENT_CHANGE_WINDOW > now {
            now.hash(&mut hasher);
        }
    }
    hasher.finish()
}

/// The receiver's copy of the directories, as of the last transfer.
pub struct ReceivedTree {
    base_dir: PathBuf,
    /// An ID from the caller, such as the boot ID. Files written under another ID may be corrupt and are discarded.
    epoch: String,
    files: BTreeMap<FileFingerprint, PathBuf>,
}

impl ReceivedTree {
    /// Opens the copy in `home`, which needs exclusive use. Clears it if incomplete or written under another `epoch`.
    pub fn open(home: &Path, epoch: &str, clear: impl Fn(&Path) -> io::Result<()>) -> io::Result<Self> {
        let mut tree = Self { base_dir: home.to_owned(), epoch: epoch.to_owned(), files: BTreeMap::new() };
        match fs::read(tree.index_path()).ok().and_then(|index| parse_index(&index, epoch)) {
            Some(files) => tree.files = files,
            None => {
                clear(&tree.root_dir())?;
                fs::create_dir(tree.root_dir())?;
            }
        }
        Ok(tree)
    }

    /// Returns the path that contains the received directories, each named by its index.
    pub fn root_dir(&self) -> PathBuf {
        self.base_dir.join("files")
    }

    fn index_path(&self) -> PathBuf {
        self.base_dir.join("index")
    }

    pub fn fingerprints(&self) -> impl Iterator<Item = FileFingerprint> {
        self.files.keys().copied()
    }

    /// Applies an archive from [`Listing::pack`]. The archive is untrusted: it cannot write outside the directories,
    /// and may contain only files, directories and symlinks. After an error, everything must be sent again.
    pub fn update(&mut self, input: impl Read) -> io::Result<()> {
        if self.index_path().exists() {
            fs::remove_file(self.index_path())?;
        }
        let (top, remaining) = (self.root_dir(), Cell::new(0));
        let mut archive = tar::Archive::new(LimitedReader { input, remaining: &remaining });
        archive.set_preserve_permissions(true);
        let mut entries = archive.entries()?;
        let mut is_first = true;
        loop {
            remaining.set(MAX_HEADER_BYTES);
            let Some(mut entry) = entries.next().transpose()? else { break };
            remaining.set(u64::MAX);
            if std::mem::take(&mut is_first) {
                let mut removed_list = Vec::new();
                entry
                    .by_ref()
                    .take((MAX_FILES * size_of::<FileFingerprint>()) as u64)
                    .read_to_end(&mut removed_list)?;
                self.remove_files(&removed_list)?;
                continue;
            }
            let path = entry.path()?.into_owned();
            let invalid_entry = || {
                io::Error::other(format!(
                    "cannot extract {}: invalid archive entry or too many files",
                    path.display()
                ))
            };
            // Sparse files are rejected, because a few bytes could expand to any size.
            let is_plain = matches!(
                entry.header().entry_type(),
                tar::EntryType::Regular | tar::EntryType::Directory | tar::EntryType::Symlink
            );
            let mark = entry.header().username().ok().flatten();
            let mark = mark
                .and_then(|mark| FileFingerprint::from_str_radix(mark, 16).ok())
                .ok_or_else(invalid_entry)?;
            if !is_plain || self.files.len() >= MAX_FILES || !entry.unpack_in(&top)? {
                return Err(invalid_entry());
            }
            self.files.insert(mark, path);
        }
        // Consume any padding after the end of the archive.
        io::copy(&mut archive.into_inner().input, &mut io::sink())?;
        fs::write(self.index_path(), encode_index(&self.files, &self.epoch))
    }

    fn remove_files(&mut self, removed_list: &[u8]) -> io::Result<()> {
        let top = self.root_dir().canonicalize()?;
        let marks = removed_list.as_chunks().0.iter().copied().map(FileFingerprint::from_le_bytes);
        let mut paths: Vec<PathBuf> = marks.filter_map(|mark| self.files.remove(&mark)).collect();
        // Remove a directory's entries before the directory itself.
        paths.sort_unstable_by(|one, other| other.cmp(one));
        for path in paths {
            let parent = path.parent().unwrap_or(Path::new(""));
            let removed = match top.join(parent).canonicalize() {
                // Skip a path with a symlink among its parents, because it leads elsewhere.
                Ok(entry_info) if entry_info == top.join(parent) => remove_entry(&top.join(&path)),
                Ok(_) => Ok(()),
                Err(error) => Err(error),
            };
            match removed {
                Err(error) if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::DirectoryNotEmpty) => {
                    return Err(error);
                }
                // A non-empty directory stays: it was listed as removed only because its mode, and so its fingerprint,
                // changed.
                _ => {}
            }
        }
        Ok(())
    }
}

fn remove_entry(path: &Path) -> io::Result<()> {
    if fs::symlink_metadata(path)?.is_dir() { fs::remove_dir(path) } else { fs::remove_file(path) }
}

fn encode_index(files: &BTreeMap<FileFingerprint, PathBuf>, epoch: &str) -> Vec<u8> {
    let mut index = epoch.as_bytes().to_vec();
    for (mark, path) in files {
        index.push(0);
        index.extend(format!("{mark:016x}").bytes());
        index.extend(path.as_os_str().as_bytes());
    }
    index
}

fn parse_index(index: &[u8], epoch: &str) -> Option<BTreeMap<FileFingerprint, PathBuf>> {
    let mut parts = index.split(|byte| *byte == 0);
    let file = |part: &[u8]| {
        let (mark, path) = part.split_at_checked(16)?;
        let mark = FileFingerprint::from_str_radix(std::str::from_utf8(mark).ok()?, 16).ok()?;
        Some((mark, PathBuf::from(OsStr::from_bytes(path))))
    };
    if parts.next()? != epoch.as_bytes() { None } else { parts.map(file).collect() }
}
