//! Uses file metadata to detect how a project path changed since its last upload.
//!
//! Content alone does not show that a backup was unpacked, because the backup may equal the uploaded files.

use std::collections::BTreeSet;
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use swarm_model::FullUpload;

use super::snapshot::is_placeholder;
use crate::deploy::directory_stats::{MAX_COMPARED_FILES, walk};

/// A file whose modification time is this much older than its change time was copied with its old time.
const PRESERVED_TIME_GAP: Duration = Duration::from_secs(2);

/// The state of a project path at an upload.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UploadStamp {
    /// A hash of the client's host name and project directory. `None` if an older client uploaded the path.
    pub workspace_hash: Option<u64>,
    /// The path's creation time, or its inode number on file systems without one. `None` if the path was missing.
    pub path_identity: Option<u64>,
    /// The time since the Unix epoch, by the client's clock.
    pub taken_at: Duration,
    pub has_files: bool,
    pub full_upload: Option<FullUpload>,
    /// The version that `full_upload` has replaced, until a revision records that. `compose run` creates no such revision.
    pub replaced: Option<FullUpload>,
    /// The number of the last rollback that this stamp takes into account.
    pub rollback: u64,
}

impl UploadStamp {
    pub fn encode(&self) -> String {
        let (workspace, identity) = (self.workspace_hash.unwrap_or(0), self.path_identity.unwrap_or(0));
        let rollback = if self.rollback > 0 { format!("-{:x}", self.rollback) } else { String::new() };
        let versions = self.full_upload.iter().chain(&self.replaced);
        let full = Vec::from_iter(
            versions.map(|it| format!("-{:x}-{:x}-{:x}", it.newest_micros, it.bytes, it.digest)),
        )
        .concat();
        format!(
            "{workspace:x}-{identity:x}-{:x}-{}{full}{rollback}",
            self.taken_at.as_nanos(),
            u8::from(self.has_files)
        )
    }

    pub fn decode(text: &str) -> Option<Self> {
        let numbers: Option<Vec<u64>> = text.split('-').map(|it| u64::from_str_radix(it, 16).ok()).collect();
        let [workspace, identity, at, has_files, ref full @ ..] = numbers.as_ref()?[..] else { return None };
        let mut versions = full.as_chunks().0.iter().map(|&[newest_micros, bytes, digest]| FullUpload {
            newest_micros,
            bytes,
            digest,
        });
        Some(Self {
            workspace_hash: (workspace != 0).then_some(workspace),
            path_identity: (identity != 0).then_some(identity),
            taken_at: Duration::from_nanos(at),
            has_files: has_files != 0,
            full_upload: versions.next(),
            replaced: versions.next(),
            rollback: full.as_chunks::<3>().1.first().copied().unwrap_or(0),
        })
    }
}

/// Which workspace (client machine and project directory) made the last upload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Uploader {
    ThisWorkspace,
    /// Another machine or checkout, whose file times and inodes are not comparable.
    OtherWorkspace,
    Unknown,
}

/// A project path now, compared with the stamp of its last upload.
#[derive(Debug)]
pub struct PathScan {
    pub previous_stamp: UploadStamp,
    pub current: UploadStamp,
    /// Files that were written since the upload, by relative path. Holds at most [`MAX_COMPARED_FILES`].
    pub rewritten_files: BTreeSet<PathBuf>,
    /// A rewritten file has an old modification time, as after `tar -x` or `cp -a`.
    pub has_preserved_times: bool,
    has_untouched_files: bool,
    has_changed_entries: bool,
}

impl PathScan {
    /// Scans `path`, which is `None` if it does not exist. Placeholders and `.git` are left out.
    pub fn new(path: Option<&Path>, workspace: u64, previous_stamp: UploadStamp) -> io::Result<Self> {
        let current = UploadStamp {
            workspace_hash: Some(workspace),
            taken_at: since_epoch(SystemTime::now()),
            full_upload: previous_stamp.full_upload,
            replaced: previous_stamp.replaced,
            rollback: previous_stamp.rollback,
            ..UploadStamp::default()
        };
        let mut scan = Self {
            previous_stamp,
            current,
            rewritten_files: BTreeSet::new(),
            has_preserved_times: false,
            has_untouched_files: false,
            has_changed_entries: false,
        };
        let Some(root) = path.filter(|path| !matches!(path.try_exists(), Ok(false))) else { return Ok(scan) };
        walk(root, |path, metadata| {
            scan.add(path.strip_prefix(root).unwrap_or(path), metadata);
            true
        })?;
        Ok(scan)
    }

    fn add(&mut self, path: &Path, metadata: &Metadata) {
        if path.as_os_str().is_empty() {
            let created = metadata.created().ok().and_then(|at| since_epoch(at).as_nanos().try_into().ok());
            self.current.path_identity = Some(created.filter(|at| *at != 0).unwrap_or(metadata.ino()));
        }
        if is_placeholder(path) || path.iter().any(|name| name == ".git") {
            return;
        }
        let changed = timestamp(metadata.ctime(), metadata.ctime_nsec());
        let is_changed = changed > self.previous_stamp.taken_at;
        self.has_changed_entries |= is_changed;
        if metadata.is_dir() {
            return;
        }
        self.current.has_files = true;
        self.has_untouched_files |= !is_changed;
        if is_changed {
            let modified = timestamp(metadata.mtime(), metadata.mtime_nsec());
            // Archives usually store whole seconds.
            let is_rounded = modified.subsec_nanos() == 0 && modified != changed;
            self.has_preserved_times |= is_rounded || modified + PRESERVED_TIME_GAP < changed;
            if self.rewritten_files.len() < MAX_COMPARED_FILES {
                self.rewritten_files.insert(path.to_owned());
            }
        }
    }

    pub fn uploader(&self) -> Uploader {
        match self.previous_stamp.workspace_hash {
            None => Uploader::Unknown,
            same if same == self.current.workspace_hash => Uploader::ThisWorkspace,
            Some(_) => Uploader::OtherWorkspace,
        }
    }

    pub fn is_same_workspace(&self) -> bool {
        self.uploader() == Uploader::ThisWorkspace
    }

    /// Whether the path is certainly unchanged since the upload.
    pub fn is_untouched(&self) -> bool {
        self.is_same_workspace() && !self.has_changed_entries && !self.is_recreated()
    }

    pub fn is_emptied(&self) -> bool {
        !self.current.has_files
            && (self.is_same_workspace() && self.previous_stamp.has_files || self.is_recreated())
    }

    pub fn is_replaced(&self) -> bool {
        // Needs earlier files, because a first file moved into an empty directory also has an old mtime.
        let is_unpacked =
            self.previous_stamp.has_files && self.is_fully_rewritten() && self.has_preserved_times;
        self.current.has_files && (self.is_recreated() || is_unpacked)
    }

    pub fn is_fully_rewritten(&self) -> bool {
        self.current.has_files && !self.has_untouched_files
    }

    pub fn is_newly_filled(&self) -> bool {
        self.current.has_files && !self.previous_stamp.has_files
    }

    fn is_recreated(&self) -> bool {
        self.is_same_workspace()
            && self.previous_stamp.path_identity.is_some()
            && self.previous_stamp.path_identity != self.current.path_identity
    }
}

fn since_epoch(time: SystemTime) -> Duration {
    time.duration_since(UNIX_EPOCH).unwrap_or_default()
}

fn timestamp(seconds: i64, nanoseconds: i64) -> Duration {
    Duration::new(seconds.try_into().unwrap_or(0), nanoseconds.try_into().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use super::*;

    const WORKSPACE: u64 = 7;

    /// Each row holds an upload's stamp and the expected results of `is_untouched` and `is_replaced`.
    #[test]
    fn a_restore_differs_from_an_edit_and_from_another_checkout() {
        let home = tempfile::tempdir().unwrap();
        let scan = |before| PathScan::new(Some(home.path()), WORKSPACE, before).unwrap();
        let file = File::create(home.path().join("table")).unwrap();
        let stamp = scan(UploadStamp::default()).current;
        assert_eq!(UploadStamp::decode(&stamp.encode()), Some(stamp));
        let earlier = UploadStamp { taken_at: Duration::ZERO, ..stamp };
        for (before, expected) in [
            (stamp, (true, false)),
            (earlier, (false, false)),
            (UploadStamp { path_identity: Some(1), ..stamp }, (false, true)),
            (UploadStamp { path_identity: Some(1), workspace_hash: Some(1), ..earlier }, (false, false)),
        ] {
            assert_eq!((scan(before).is_untouched(), scan(before).is_replaced()), expected, "{before:?}");
        }
        file.set_modified(UNIX_EPOCH + Duration::from_secs(1)).unwrap();
        assert!(
            scan(earlier).is_replaced() && !scan(UploadStamp { has_files: false, ..earlier }).is_replaced()
        );
        fs::rename(home.path().join("table"), home.path().join(".gitkeep")).unwrap();
        assert!(scan(stamp).is_emptied() && PathScan::new(None, WORKSPACE, stamp).unwrap().is_emptied());
        assert!(!scan(UploadStamp { workspace_hash: Some(1), ..stamp }).is_emptied());
        assert!(!scan(UploadStamp { has_files: false, ..stamp }).is_emptied());
    }
}
