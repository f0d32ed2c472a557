//! Decides whether the directory of a transient mount, or its copy in the volume store, has the containers' newest output.
//!
//! A runner may reuse the path for a new checkout, or clean it. The node therefore records one entry that containers
//! wrote. While that entry exists, the directory is the one that was copied.

use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use swarm_errors::ignore_not_found;

use super::{VolumeStore, create_volumes_directory};

impl VolumeStore {
    /// Whether the volume's directory in the store is the copy of a transient mount.
    pub(super) fn has_stored_copy(&self, volume: &str) -> bool {
        self.output_record(volume).exists()
    }

    /// Creates an empty stored copy, unless there is one.
    pub(crate) fn create_stored_copy(&self, volume: &str) -> io::Result<()> {
        self.check_identity(volume)?;
        create_volumes_directory(self.directory())?;
        fs::File::options().append(true).create(true).open(self.output_record(volume))?;
        fs::create_dir_all(self.directory().join(volume))
    }

    /// Returns the first start of a container whose output may be missing from the copy. `None` if there was none.
    pub(crate) fn written_since(&self, volume: &str) -> Option<SystemTime> {
        let first_start =
            || fs::metadata(self.start_record(volume)).and_then(|it| it.modified()).unwrap_or(UNIX_EPOCH);
        (!self.current_record(volume).exists()).then(first_start)
    }

    /// Call this before a container starts on the host path.
    pub(super) fn mark_copy_outdated(&self, volume: &str, path: &str) -> io::Result<()> {
        let record = self.start_record(volume);
        if !fs::read(&record).is_ok_and(|it| it == path.as_bytes()) {
            // A full disk must not stop the task. Without the record, every file counts as output.
            let _ = fs::write(&record, path).or_else(|_| fs::remove_file(&record));
        }
        remove_record(&self.current_record(volume))
    }

    /// `output` comes from [`Self::find_output`], if the directory was copied.
    pub(crate) fn mark_copy_current(&self, volume: &str, output: Option<&[u8]>) -> io::Result<()> {
        output.map_or(Ok(()), |it| fs::write(self.output_record(volume), it))?;
        fs::write(self.current_record(volume), "")?;
        remove_record(&self.start_record(volume))
    }

    /// Makes the next copy take the host path as it is, e.g. after a restore.
    pub(super) fn mark_all_as_output(&self, volume: &str, path: &str) -> io::Result<()> {
        self.mark_copy_outdated(volume, path)?;
        ignore_not_found(fs::File::open(self.start_record(volume)).and_then(|it| it.set_modified(UNIX_EPOCH)))
    }

    pub(super) fn forget_stored_copy(&self, volume: &str) -> io::Result<()> {
        remove_record(&self.current_record(volume))?;
        remove_record(&self.start_record(volume))?;
        remove_record(&self.output_record(volume))
    }

    /// Describes an entry that containers wrote below `root`. `None` means that the stored copy should stay.
    pub(crate) fn find_output(&self, volume: &str, root: &Path) -> io::Result<Option<Vec<u8>>> {
        let recorded = fs::read(self.output_record(volume))?;
        let Some(since) = self.written_since(volume) else {
            let path = recorded.splitn(2, |it| *it == b' ').nth(1).map(|it| Path::new(OsStr::from_bytes(it)));
            let found = path.and_then(|path| Some(describe(path, &root.join(path).symlink_metadata().ok()?)));
            return Ok(found.filter(|it| *it == recorded));
        };
        let (mut pending, mut directory_output) = (vec![PathBuf::new()], None);
        while let Some(directory) = pending.pop() {
            let metadata = root.join(&directory).symlink_metadata()?;
            // A directory that was created for the mount must not displace an earlier job's output.
            if has_changed(&metadata, since)
                && (recorded.is_empty() || metadata.created().is_ok_and(|it| it < since))
            {
                directory_output = Some(describe(&directory, &metadata));
            }
            for entry in fs::read_dir(root.join(&directory))? {
                let entry = entry?;
                let (path, metadata) = (directory.join(entry.file_name()), entry.metadata()?);
                if metadata.is_dir() {
                    pending.push(path);
                } else if has_changed(&metadata, since) {
                    return Ok(Some(describe(&path, &metadata)));
                }
            }
        }
        Ok(directory_output)
    }

    fn output_record(&self, volume: &str) -> PathBuf {
        self.record_path(&format!("{volume}@output"))
    }

    fn start_record(&self, volume: &str) -> PathBuf {
        self.record_path(&format!("{volume}@start"))
    }

    fn current_record(&self, volume: &str) -> PathBuf {
        self.record_path(&format!("{volume}@current"))
    }
}

/// Uses the change time, because `tar` and `mv` preserve modification times.
fn has_changed(metadata: &Metadata, since: SystemTime) -> bool {
    let (seconds, nanos) =
        (metadata.ctime().try_into().unwrap_or(0), metadata.ctime_nsec().try_into().unwrap_or(0));
    UNIX_EPOCH + Duration::new(seconds, nanos) >= since
}

/// A file keeps its creation time when the job edits it, but not when git restores it.
fn describe(path: &Path, metadata: &Metadata) -> Vec<u8> {
    let time = metadata.created().ok().filter(|_| !metadata.is_dir()).or_else(|| metadata.modified().ok());
    let nanos = time.and_then(|it| it.duration_since(UNIX_EPOCH).ok()).unwrap_or_default().as_nanos();
    [format!("{nanos} ").as_bytes(), path.as_os_str().as_bytes()].concat()
}

/// On a read-only file system, even the removal of a missing file fails.
fn remove_record(path: &Path) -> io::Result<()> {
    if path.exists() { ignore_not_found(fs::remove_file(path)) } else { Ok(()) }
}
