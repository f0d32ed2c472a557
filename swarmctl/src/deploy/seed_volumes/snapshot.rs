//! Hashes of the entries of a project directory or a volume archive, and their three-way comparison.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use sha2::{Digest, Sha256};

use crate::deploy::directory_stats::{MAX_COMPARED_BYTES, MAX_COMPARED_FILES};

/// Hexadecimal digits per hash. A full snapshot takes 32 kB, half of the limit on a volume's labels.
const HASH_DIGITS: usize = 16;
/// A directory with only these files counts as empty, and deleting one of them is not an edit.
const PLACEHOLDER_FILES: [&str; 3] = [".gitkeep", ".keep", ".gitignore"];
const PERMISSION_BITS: u32 = 0o777;
const BUFFER_BYTES: usize = 64 << 10;

/// The hashes of the entries that were last uploaded to a volume.
///
/// A file that a container wrote to the project directory has its hash inverted. Such an output belongs to the services,
/// so neither its local copy nor its absence from the next checkout is an edit.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UploadedHashes(BTreeSet<u64>);

impl UploadedHashes {
    pub fn decode(text: &[u8]) -> Self {
        let hash = |digits| u64::from_str_radix(str::from_utf8(digits).ok()?, 16).ok();
        Self(text.chunks(HASH_DIGITS).filter_map(hash).collect())
    }

    fn has_output(&self, entry: &SnapshotEntry) -> bool {
        self.0.contains(&!entry.hash)
    }

    pub fn is_subset(&self, other: &Self) -> bool {
        self.0.is_subset(&other.0)
    }

    pub fn encode(&self) -> String {
        self.0.iter().map(|hash| format!("{hash:0HASH_DIGITS$x}")).collect::<Vec<_>>().concat()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EntryKind {
    Directory,
    File,
    Link,
    Other,
}

#[derive(Debug, Clone, Copy)]
struct SnapshotEntry {
    kind: EntryKind,
    /// The hash of the path, kind and content. Owners and modes are left out, because entrypoints often change them.
    hash: u64,
    mode: u32,
}

/// The entries of a directory or archive, by relative path.
#[derive(Debug, Default)]
pub struct Snapshot(BTreeMap<PathBuf, SnapshotEntry>);

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Comparison {
    /// Paths that are new or changed in the project, and that no service wrote.
    pub edited_paths: Vec<PathBuf>,
    /// Paths that were deleted in the project and are unchanged in the volume.
    pub deleted_paths: Vec<PathBuf>,
    /// Paths that changed in both the project and the volume.
    pub conflicts: Vec<PathBuf>,
    /// Paths that a service created, changed or deleted. They differ from the project even after an upload.
    pub changed_by_service: Vec<PathBuf>,
    /// Files with the same content but different permission bits.
    pub mode_mismatches: Vec<PathBuf>,
    /// The project may have deleted a file that a service changed. The uploaded hashes lack paths to confirm this.
    pub may_have_deletions: bool,
}

impl Comparison {
    pub fn retain(&mut self, keep: impl Fn(&Path) -> bool) {
        let Self {
            edited_paths,
            deleted_paths,
            conflicts,
            changed_by_service,
            mode_mismatches,
            may_have_deletions: _,
        } = self;
        for paths in [edited_paths, deleted_paths, conflicts, changed_by_service, mode_mismatches] {
            paths.retain(|path| keep(path));
        }
    }
}

impl Snapshot {
    /// Reads a directory, without its `.git`, and adds the `missing` subdirectories. Returns `None` if it is too large.
    pub fn from_directory(root: &Path, missing: &BTreeSet<String>) -> io::Result<Option<Self>> {
        Self::read(root, missing, MAX_COMPARED_FILES, MAX_COMPARED_BYTES)
    }

    /// Hashes the names, contents and modes in a directory of any size.
    pub fn digest(root: &Path, missing: &BTreeSet<String>) -> io::Result<u64> {
        let entries = Self::read(root, missing, usize::MAX, u64::MAX)?.unwrap_or_default().0.into_values();
        Ok(entries.fold(0, |sum, it| it.hash.wrapping_mul(u64::from(it.mode) << 1 | 1).wrapping_add(sum)))
    }

    fn read(
        root: &Path,
        missing: &BTreeSet<String>,
        max_files: usize,
        max_bytes: u64,
    ) -> io::Result<Option<Self>> {
        let (mut snapshot, mut bytes) = (Self::default(), 0);
        for directory in missing {
            snapshot.add(directory.into(), EntryKind::Directory, io::empty())?;
        }
        let mut pending = if root.exists() { vec![PathBuf::new()] } else { Vec::new() };
        while let Some(directory) = pending.pop() {
            for entry in fs::read_dir(root.join(&directory))? {
                let entry = entry?;
                let (path, metadata) = (directory.join(entry.file_name()), entry.metadata()?);
                bytes += if metadata.is_file() { metadata.len() } else { 0 };
                if snapshot.0.len() >= max_files || bytes > max_bytes {
                    return Ok(None);
                }
                if metadata.is_dir() && entry.file_name() != ".git" {
                    snapshot.add(path.clone(), EntryKind::Directory, io::empty())?;
                    pending.push(path);
                } else if metadata.is_symlink() {
                    let target = fs::read_link(entry.path())?;
                    snapshot.add(path, EntryKind::Link, target.as_os_str().as_bytes())?;
                } else if metadata.is_file() {
                    let content = File::open(entry.path())?.take(metadata.len());
                    snapshot.add(path, EntryKind::File, content)?.mode = metadata.mode() & PERMISSION_BITS;
                }
            }
        }
        Ok(Some(snapshot))
    }

    pub fn from_archive(archive: impl Read) -> io::Result<Self> {
        let mut snapshot = Self::default();
        for entry in tar::Archive::new(archive).entries()? {
            let entry = entry?;
            let path: PathBuf =
                entry.path()?.components().filter(|part| matches!(part, Component::Normal(_))).collect();
            match entry.header().entry_type() {
                tar::EntryType::Directory => snapshot.add(path, EntryKind::Directory, io::empty())?,
                tar::EntryType::Regular => {
                    let mode = entry.header().mode()? & PERMISSION_BITS;
                    let added = snapshot.add(path, EntryKind::File, entry)?;
                    added.mode = mode;
                    added
                }
                tar::EntryType::Symlink => {
                    snapshot.add(path, EntryKind::Link, &*entry.link_name_bytes().unwrap_or_default())?
                }
                _ => snapshot.add(path, EntryKind::Other, io::empty())?,
            };
        }
        Ok(snapshot)
    }

    fn add(
        &mut self,
        path: PathBuf,
        kind: EntryKind,
        mut content: impl Read,
    ) -> io::Result<&mut SnapshotEntry> {
        let mut digest = Sha256::new();
        digest.update(path.as_os_str().as_bytes());
        digest.update([0, kind as u8]);
        let mut buffer = vec![0; BUFFER_BYTES];
        while let read @ 1.. = content.read(&mut buffer)? {
            digest.update(&buffer[..read]);
        }
        let hash = digest.finalize().iter().take(8).fold(0, |hash, byte| hash << 8 | u64::from(*byte));
        Ok(self.0.entry(path).insert_entry(SnapshotEntry { kind, hash, mode: 0 }).into_mut())
    }

    pub fn is_uploaded(&self, path: &Path, uploaded: &UploadedHashes) -> bool {
        self.0.get(path).is_some_and(|entry| uploaded.0.contains(&entry.hash))
    }

    pub fn hashes(&self) -> UploadedHashes {
        UploadedHashes(self.0.values().map(|entry| entry.hash).collect())
    }

    pub fn hashes_with_outputs(
        &self,
        earlier: &UploadedHashes,
        is_output: impl Fn(&Path) -> bool,
    ) -> UploadedHashes {
        let hash = |(path, entry): (&PathBuf, &SnapshotEntry)| {
            if entry.kind != EntryKind::Directory && (earlier.has_output(entry) || is_output(path)) {
                !entry.hash
            } else {
                entry.hash
            }
        };
        UploadedHashes(self.0.iter().map(hash).collect())
    }

    /// Returns the hashes to record after an upload. The outputs in `earlier` remain outputs.
    pub fn hashes_after(&self, earlier: &UploadedHashes) -> UploadedHashes {
        self.hashes_with_outputs(earlier, |_| false)
    }

    /// Whether this project directory has changed since the upload.
    pub fn is_edited(&self, uploaded: &UploadedHashes) -> bool {
        if self.is_empty() {
            self.0
                .values()
                .any(|entry| entry.kind == EntryKind::Directory && !uploaded.0.contains(&entry.hash))
        } else {
            self.hashes_after(uploaded) != *uploaded
        }
    }

    /// Whether the directory has no real files, e.g. in a new checkout. That does not count as deleting them.
    fn is_empty(&self) -> bool {
        self.0.iter().all(|(path, entry)| entry.kind == EntryKind::Directory || is_placeholder(path))
    }

    /// Compares this project directory with its volume.
    pub fn compare(&self, uploaded: &UploadedHashes, volume: &Self) -> Comparison {
        let is_uploaded = |entry: &SnapshotEntry| uploaded.0.contains(&entry.hash);
        let mut comparison = Comparison::default();
        for (path, entry) in
            self.0.iter().filter(|(_, entry)| !is_uploaded(entry) && !uploaded.has_output(entry))
        {
            match volume.0.get(path) {
                Some(stored) if stored.hash == entry.hash => {}
                Some(stored) if !is_uploaded(stored) || stored.kind != entry.kind => {
                    comparison.conflicts.push(path.clone());
                }
                Some(_) | None => comparison.edited_paths.push(path.clone()),
            }
        }
        if !self.is_empty() {
            let files =
                volume.0.iter().filter(|(_, entry)| entry.kind != EntryKind::Directory && is_uploaded(entry));
            comparison.deleted_paths = files
                .map(|(path, _)| path.clone())
                .filter(|path| !self.0.contains_key(path) && !is_placeholder(path))
                .collect();
            self.add_service_changes(uploaded, volume, &mut comparison);
        }
        comparison
    }

    fn add_service_changes(&self, uploaded: &UploadedHashes, volume: &Self, comparison: &mut Comparison) {
        let is_uploaded = |entry: &SnapshotEntry| uploaded.0.contains(&entry.hash);
        let mut has_service_files = false;
        for (path, stored) in volume.0.iter().filter(|(_, entry)| entry.kind != EntryKind::Directory) {
            match self.0.get(path) {
                Some(local) if local.hash == stored.hash => {
                    comparison.mode_mismatches.extend((local.mode != stored.mode).then(|| path.clone()));
                }
                local if !is_uploaded(stored) => {
                    has_service_files |= local.is_none();
                    comparison.changed_by_service.push(path.clone());
                }
                Some(_) | None => {}
            }
        }
        let deleted =
            self.0.iter().filter(|(path, entry)| is_uploaded(entry) && !volume.0.contains_key(*path));
        comparison.changed_by_service.extend(deleted.map(|(path, _)| path.clone()));
        // A hash that neither side still has belongs to a deleted file, unless the file changed on both sides.
        let present: BTreeSet<u64> =
            self.0.values().chain(volume.0.values()).map(|entry| entry.hash).collect();
        let changed_twice = self.0.iter().filter(|(path, entry)| {
            !is_uploaded(entry) && volume.0.get(*path).is_some_and(|stored| !is_uploaded(stored))
        });
        comparison.may_have_deletions =
            has_service_files && uploaded.0.difference(&present).count() > changed_twice.count();
    }
}

pub fn is_placeholder(path: &Path) -> bool {
    PLACEHOLDER_FILES.iter().any(|name| path.ends_with(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot(files: &[(&str, &str)]) -> Snapshot {
        let mut snapshot = Snapshot::default();
        for (path, content) in files {
            snapshot.add(path.into(), EntryKind::File, content.as_bytes()).expect("memory is readable");
        }
        snapshot
    }

    #[test]
    fn an_output_is_neither_an_edit_nor_a_deletion() {
        let checkout = snapshot(&[("seed", "1"), ("rows", "1")]);
        let uploaded =
            checkout.hashes_with_outputs(&UploadedHashes::default(), |path| path.ends_with("rows"));
        assert!(!checkout.is_edited(&uploaded));
        for local in [snapshot(&[("seed", "2")]), snapshot(&[("seed", "2"), ("rows", "1")])] {
            for rows in ["1", "2"] {
                let diff = local.compare(&uploaded, &snapshot(&[("seed", "1"), ("rows", rows)]));
                assert_eq!(diff.edited_paths, [PathBuf::from("seed")]);
                assert!(diff.conflicts.is_empty() && diff.deleted_paths.is_empty(), "{diff:?}");
            }
        }
    }

    #[test]
    fn only_files_that_no_service_wrote_are_replaced() {
        let base =
            snapshot(&[("edited", "1"), ("written", "1"), ("both", "1"), ("deleted", "1"), ("same", "1")]);
        let local =
            snapshot(&[("edited", "2"), ("written", "1"), ("both", "2"), ("new", "2"), ("same", "2")]);
        let volume = snapshot(&[
            ("edited", "1"),
            ("written", "3"),
            ("both", "3"),
            ("deleted", "1"),
            ("same", "2"),
            ("log", "3"),
        ]);
        let uploaded = UploadedHashes::decode(base.hashes().encode().as_bytes());
        let paths = |names: &[&str]| names.iter().map(PathBuf::from).collect();
        assert_eq!(
            local.compare(&uploaded, &volume),
            Comparison {
                edited_paths: paths(&["edited", "new"]),
                deleted_paths: paths(&["deleted"]),
                conflicts: paths(&["both"]),
                changed_by_service: paths(&["both", "log", "written"]),
                ..Comparison::default()
            }
        );
        let without_written = snapshot(&[("edited", "1"), ("both", "2"), ("deleted", "1"), ("same", "2")]);
        assert!(without_written.compare(&uploaded, &volume).may_have_deletions);
        assert!(local.is_edited(&uploaded) && !base.is_edited(&uploaded));
        assert!(!snapshot(&[(".gitkeep", "")]).is_edited(&uploaded));
    }
}
