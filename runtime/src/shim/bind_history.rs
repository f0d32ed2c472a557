//! Records which host paths existed when containers mounted them, so that data on an unmounted disk is not replaced by an
//! empty directory.
//!
//! Each record is an empty file named after a hash of the path, so shims need no lock.

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, Dir, Mode, OFlags, StatxAttributes, StatxFlags, fstat, openat, stat, statat, statx,
};
use rustix::io::Errno;

use crate::container_directory::ContainerDir;

/// The directory is in the runtime's root. No container ID starts with a dot.
const HISTORY_DIR: &str = ".bind-history";
/// These directories hold no data, and their entries disappear in normal operation.
pub const VOLATILE_DIRS: [&str; 5] = ["/dev", "/proc", "/run", "/sys", "/var/run"];
/// Many hosts empty this directory at boot, so its records are valid for one boot.
const TMP_DIR: &str = "/tmp";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathFact {
    /// The path was a bind source, or a directory above one.
    Existed,
    /// A file system was mounted at the path.
    WasMountPoint,
    /// The path was on another file system than the root directory.
    WasOffRoot,
}

impl PathFact {
    /// Returns the most specific fact about an open path.
    pub fn of(found: &OwnedFd) -> io::Result<Self> {
        let attributes = statx(found, "", AtFlags::EMPTY_PATH, StatxFlags::TYPE)?.stx_attributes;
        Ok(if attributes.contains(StatxAttributes::MOUNT_ROOT) {
            Self::WasMountPoint
        } else if fstat(found)?.st_dev == stat("/")?.st_dev {
            Self::Existed
        } else {
            Self::WasOffRoot
        })
    }
}

#[derive(Debug)]
pub struct BindHistory {
    directory: PathBuf,
}

impl BindHistory {
    pub fn for_container(container: &ContainerDir) -> Self {
        Self { directory: container.path().with_file_name(HISTORY_DIR) }
    }

    pub fn in_root(root: &Path) -> Self {
        Self { directory: root.join(HISTORY_DIR) }
    }

    /// Whether `found`, the directory at `source`, is the one that the source's disk hides when it is mounted. Such a
    /// directory is empty, or has not changed since the disk was recorded. This call accesses the path, and may hang.
    pub fn is_unmounted(&self, source: &Path, found: &OwnedFd) -> io::Result<bool> {
        let lost_facts: &[PathFact] = match PathFact::of(found)? {
            PathFact::WasMountPoint => &[],
            PathFact::WasOffRoot => &[PathFact::WasMountPoint],
            PathFact::Existed => &[PathFact::WasMountPoint, PathFact::WasOffRoot],
        };
        for fact in lost_facts {
            let Ok(record) = self.record_path(source, *fact)?.metadata() else { continue };
            let changes = [fstat(found), statat(found, ".keep", AtFlags::SYMLINK_NOFOLLOW)];
            let is_changed = changes.iter().flatten().any(|it| {
                (it.st_ctime, i128::from(it.st_ctime_nsec)) > (record.mtime(), record.mtime_nsec().into())
            });
            return Ok(!is_changed || *fact == PathFact::WasMountPoint && is_empty_directory(found)?);
        }
        Ok(false)
    }

    pub fn has_record(&self, path: &Path, fact: PathFact) -> io::Result<bool> {
        self.record_path(path, fact)?.try_exists()
    }

    /// Records that `source` and its parents exist. The records survive a power loss.
    pub fn record(&self, source: &Path, current: PathFact) -> io::Result<()> {
        if VOLATILE_DIRS.iter().any(|directory| source.starts_with(directory)) {
            return Ok(());
        }
        let facts = source.ancestors().map(|path| (path, PathFact::Existed));
        let mut is_changed = false;
        for (path, fact) in facts.chain([(source, current)]) {
            if !self.has_record(path, fact)? {
                fs::create_dir_all(&self.directory)?;
                File::create(self.record_path(path, fact)?)?;
                is_changed = true;
            }
        }
        if is_changed {
            self.directory.ancestors().take(2).try_for_each(|directory| File::open(directory)?.sync_all())?;
        }
        for outdated in
            [PathFact::WasMountPoint, PathFact::WasOffRoot].into_iter().filter(|it| *it != current)
        {
            // Ignore errors: the record rarely exists, and another shim may have removed it.
            let _ = fs::remove_file(self.record_path(source, outdated)?);
        }
        Ok(())
    }

    fn record_path(&self, path: &Path, fact: PathFact) -> io::Result<PathBuf> {
        let mut key = path.components().collect::<PathBuf>().as_os_str().as_bytes().to_vec();
        if path.starts_with(TMP_DIR) {
            key.extend(fs::read("/proc/sys/kernel/random/boot_id")?);
        }
        let ending = match fact {
            PathFact::Existed => "existed",
            PathFact::WasMountPoint => "mounted",
            PathFact::WasOffRoot => "off-root",
        };
        Ok(self.directory.join(format!("{:016x}.{ending}", fnv1a(&key))))
    }
}

fn is_empty_directory(found: &OwnedFd) -> io::Result<bool> {
    let directory = match openat(found, ".", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty()) {
        Err(Errno::NOTDIR) => return Ok(false),
        opened => opened?,
    };
    for entry in Dir::new(directory)? {
        if !matches!(entry?.file_name().to_bytes(), b"." | b"..") {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Hashes a path identically in every release. A collision only makes a new bind source count as vanished.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_and_its_parents_are_recorded_under_stable_names() {
        let root = tempfile::tempdir().unwrap();
        let history = BindHistory::for_container(&ContainerDir::new(root.path().join("container")));
        history.record(Path::new("/srv//db/"), PathFact::WasMountPoint).unwrap();
        history.record(Path::new("/run/app"), PathFact::Existed).unwrap();
        let has = |path, fact| history.has_record(Path::new(path), fact).unwrap();
        assert!(has("/srv/db", PathFact::Existed) && has("/srv", PathFact::Existed));
        assert!(!has("/srv/web", PathFact::Existed) && !has("/run/app", PathFact::Existed));
        assert!(has("/srv/db", PathFact::WasMountPoint) && !has("/srv", PathFact::WasMountPoint));
        history.record(Path::new("/srv/db"), PathFact::Existed).unwrap();
        assert!(!has("/srv/db", PathFact::WasMountPoint));
        let file = history.record_path(Path::new("a"), PathFact::Existed).unwrap();
        assert_eq!(file, root.path().join(".bind-history/af63dc4c8601ec8c.existed"));
    }
}
