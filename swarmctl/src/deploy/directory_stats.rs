//! Inspects a local path that initializes a volume: its size, whether it is readable and whether it has changed.

use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::{Access, access};
use sha2::{Digest, Sha256};

/// The limits for directories that are compared at each deployment. Larger ones are unlikely to be edited by hand.
pub const MAX_COMPARED_FILES: usize = 2_000;
pub const MAX_COMPARED_BYTES: u64 = 16 << 20;

/// A directory's file count, size and latest modification time. Equal values mean that nothing was written.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DirectoryStats {
    pub files: usize,
    pub bytes: u64,
    pub last_modified: Option<SystemTime>,
}

impl DirectoryStats {
    /// Scans a directory recursively, or a single file. An error names the path that cannot be read.
    pub fn scan(path: &Path) -> io::Result<Self> {
        let mut stats = Self::default();
        walk(path, |_, metadata| {
            stats.files += usize::from(!metadata.is_dir());
            stats.bytes += if metadata.is_file() { metadata.len() } else { 0 };
            stats.last_modified = stats.last_modified.max(metadata.modified().ok());
            true
        })?;
        Ok(stats)
    }
}

/// Returns a hash of the file names and contents, ignoring times and owners. `None` if the path is too large.
pub fn content_digest(path: &Path) -> io::Result<Option<String>> {
    let (mut files, mut bytes) = (Vec::new(), 0);
    walk(path, |path, metadata| {
        if metadata.is_file() {
            files.push(path.to_owned());
            bytes += metadata.len();
        }
        files.len() <= MAX_COMPARED_FILES && bytes <= MAX_COMPARED_BYTES
    })?;
    if files.len() > MAX_COMPARED_FILES || bytes > MAX_COMPARED_BYTES {
        return Ok(None);
    }
    files.sort();
    let mut digest = Sha256::new();
    for file in files {
        let name = file.strip_prefix(path).unwrap_or(&file).as_os_str().as_bytes();
        let mut content = Vec::new();
        File::open(&file)?.take(MAX_COMPARED_BYTES).read_to_end(&mut content)?;
        for part in [name, &content] {
            digest.update((part.len() as u64).to_le_bytes());
            digest.update(part);
        }
    }
    Ok(Some(hex::encode(&digest.finalize()[..16])))
}

/// Visits all entries until `visit` returns false. Does not follow symlinks below `root`, and skips vanished files.
pub fn walk(root: &Path, mut visit: impl FnMut(&Path, &Metadata) -> bool) -> io::Result<()> {
    let with_path =
        |path: &Path, error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
    let mut pending: Vec<PathBuf> = vec![root.to_owned()];
    while let Some(path) = pending.pop() {
        let metadata = if path == root { fs::metadata(&path) } else { fs::symlink_metadata(&path) };
        let metadata = match metadata {
            Err(error) if error.kind() == io::ErrorKind::NotFound && path != root => continue,
            metadata => metadata.map_err(|error| with_path(&path, error))?,
        };
        if metadata.is_dir() {
            for entry in fs::read_dir(&path).map_err(|error| with_path(&path, error))? {
                pending.push(entry.map_err(|error| with_path(&path, error))?.path());
            }
        } else if metadata.is_file() {
            access(&path, Access::READ_OK).map_err(|error| with_path(&path, error.into()))?;
        }
        if !visit(&path, &metadata) {
            break;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_detected_and_a_copy_has_the_same_digest() {
        let home = tempfile::tempdir().expect("a directory");
        let [one, other] = ["one", "other"].map(|name| home.path().join(name));
        for directory in [&one, &other] {
            fs::create_dir_all(directory.join("below")).expect("made");
            fs::write(directory.join("below/a"), "1").expect("written");
        }
        let before = DirectoryStats::scan(&one).expect("read");
        assert_eq!((before.files, before.bytes), (1, 1));
        assert_eq!(content_digest(&one).expect("read"), content_digest(&other).expect("read"));
        fs::write(one.join("below/a"), "2").expect("written");
        let later = SystemTime::now() + std::time::Duration::from_secs(1);
        File::open(one.join("below/a")).and_then(|file| file.set_modified(later)).expect("changed");
        assert_ne!(DirectoryStats::scan(&one).expect("read"), before);
        assert_ne!(content_digest(&one).expect("read"), content_digest(&other).expect("read"));
        assert!(DirectoryStats::scan(&home.path().join("none")).is_err());
    }
}
