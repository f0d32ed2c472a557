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
    /// Distinguishes paths that were created within one tick of the file clock. `None` if an older client uploaded the path.
    pub inode: Option<u64>,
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
        let versions = self.full_upload.iter().chain(&self.replaced);
        let full = Vec::from_iter(
            versions.map(|it| format!("-{:x}-{:x}-{:x}", it.newest_micros, it.bytes, it.digest)),
        )
        .concat();
        // Clients read three further numbers as a version, so at most two can follow the versions.
        format!(
            "{workspace:x}-{identity:x}-{:x}-{}{full}-{:x}-{:x}",
            self.taken_at.as_nanos(),
            u8::from(self.has_files),
            self.rollback,
            self.inode.unwrap_or(0)
        )
    }

    pub fn decode(text: &str) -> Option<Self> {
        let numbers: Option<Vec<u64>> = text.split('-').map(|it| u64::from_str_radix(it, 16).ok()).collect();
        let [workspace, identity, at, has_files, ref full @ ..] = numbers.as_ref()?[..] else { return None };
        let (versions, rest) = full.as_chunks();
        let mut versions = versions.iter().map(|&[newest_micros, bytes, digest]| FullUpload {
            newest_micros,
            bytes,
            digest,
        });
        Some(Self {
            workspace_hash: (workspace != 0).then_some(workspace),
            path_identity: (identity != 0).then_some(identity),
            inode: rest.get(1).copied().filter(|it| *it != 0),
            taken_at: Duration::from_nanos(at),
            has_files: has_files != 0,
            full_upload: versions.next(),
            replaced: versions.next(),
            rollback: rest.first().copied().unwrap_or(0),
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
    may_have_moved: bool,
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
            may_have_moved: path.is_some_and(|path| may_have_moved(path, previous_stamp.taken_at)),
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
            self.current.inode = Some(metadata.ino());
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
        let (before, now) = (self.previous_stamp, self.current);
        let has_other_identity = before.path_identity.is_some() && before.path_identity != now.path_identity;
        // Another inode number alone shows nothing, because FAT and some network file systems renumber their files.
        let is_swapped = before.inode.is_some() && before.inode != now.inode && self.may_have_moved;
        self.is_same_workspace() && (has_other_identity || is_swapped)
    }
}

/// Whether a component of `path` may have been replaced, which changes both the component and its parent.
fn may_have_moved(path: &Path, since: Duration) -> bool {
    let is_changed = |it: Metadata| timestamp(it.ctime(), it.ctime_nsec()) > since;
    path.ancestors().any(|component| {
        component.symlink_metadata().is_ok_and(is_changed)
            && component.parent().is_some_and(|parent| parent.metadata().is_ok_and(is_changed))
    })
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
    use std::process::Command;

    use swarm_test_support::{run_bounded, wait_until};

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

    /// The stamp gets the path's final creation time, as if all copies had been created at once.
    #[test]
    fn a_copy_with_the_same_creation_time_replaces_the_path_but_a_new_inode_number_does_not() {
        // The mounted path, the change after its upload, and whether that replaces the path.
        for (path, change, is_replaced) in [
            ("a/data", "mv a/data a/old; mv b/data a", true),
            ("a/data", "mv a/data a/old; mv b/data a; touch a/data/new", true),
            ("a/data", "mv a old; mv b a", true),
            ("a/data/table", "mv b/data/table a/data", true),
            ("link", "ln -sfn b link", true),
            ("link/data", "ln -sfn b link", true),
            ("a/data", "mv a/data old; mv old a/data", false),
            ("a/data", "touch a/new a/data/new", false),
        ] {
            let (before, after) = scan_around(path, change);
            let stamp = UploadStamp { path_identity: after.current.path_identity, ..before };
            assert_eq!(
                PathScan { previous_stamp: stamp, ..after }.is_replaced(),
                is_replaced,
                "{path}: {change}"
            );
        }
        for change in ["true", "touch a/new", "touch a/data/new"] {
            let (before, after) = scan_around("a/data", change);
            let renumbered = UploadStamp { inode: before.inode.map(|it| it + 1), ..before };
            assert!(!PathScan { previous_stamp: renumbered, ..after }.is_replaced(), "{change}");
        }
    }

    /// Returns the stamp of `path` before the shell command `change`, and the scan after it.
    fn scan_around(path: &str, change: &str) -> (UploadStamp, PathScan) {
        let home = tempfile::tempdir().unwrap();
        let run = |script| {
            let output = run_bounded(Command::new("sh").args(["-ec", script]).current_dir(&home)).unwrap();
            assert!(output.status.success(), "{script}: {output:?}");
        };
        let scan = |before| PathScan::new(Some(&home.path().join(path)), WORKSPACE, before).unwrap();
        run("mkdir -p a/data; touch a/data/table clock; cp -r a b; ln -s a link");
        let before = scan(UploadStamp::default()).current;
        wait_until("the file clock passes the stamp", || {
            let clock = home.path().join("clock");
            fs::write(&clock, "tick").unwrap();
            since_epoch(clock.metadata().unwrap().modified().unwrap()) > before.taken_at
        });
        run(change);
        (before, scan(before))
    }

    #[test]
    fn a_stamp_keeps_the_positions_that_older_clients_read() {
        let version = FullUpload { newest_micros: 4, bytes: 5, digest: 6 };
        let plain = UploadStamp {
            workspace_hash: Some(1),
            path_identity: Some(2),
            taken_at: Duration::from_nanos(3),
            has_files: true,
            ..UploadStamp::default()
        };
        let full = UploadStamp { full_upload: Some(version), ..plain };
        let rolled_back = UploadStamp { replaced: Some(version), rollback: 7, ..full };
        for (stamp, old, new) in [
            (plain, "1-2-3-1", "1-2-3-1-0-8"),
            (full, "1-2-3-1-4-5-6", "1-2-3-1-4-5-6-0-8"),
            (rolled_back, "1-2-3-1-4-5-6-4-5-6-7", "1-2-3-1-4-5-6-4-5-6-7-8"),
        ] {
            assert_eq!(UploadStamp::decode(old), Some(stamp));
            assert_eq!(UploadStamp::decode(&stamp.encode()), Some(stamp));
            let stamp = UploadStamp { inode: Some(8), ..stamp };
            assert_eq!((stamp.encode().as_str(), UploadStamp::decode(new)), (new, Some(stamp)));
        }
    }
}
