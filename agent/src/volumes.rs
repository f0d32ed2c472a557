//! The volumes of this node: directories with operators' data. This module measures them.
//! Containers may write to a volume meanwhile, so symbolic links are never followed.

pub(crate) mod archive;
mod directory;
mod disk_identity;
pub(crate) mod host_identity;
pub(crate) mod host_path;
mod locks;
pub(crate) mod replace;
pub(crate) mod snapshot;
mod sparse;
mod stored_copy;
pub(crate) mod trash;
mod trash_holds;
mod xattrs;

pub use disk_identity::VolumeStore;
pub use locks::{LockPurpose, VolumeLocks};

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::{Duration, Instant};

use swarm_errors::chain;
use swarm_image::DiskSpace;
use swarm_model::{AgentMessage, VolumeSize, check_volume_dir_name};

/// The maximum number of files and directories counted per volume, which takes a few seconds of disk time.
pub(crate) const MAX_COUNTED_FILES: u64 = 1_000_000;
/// A volume is measured again after this interval, or [`REMEASURE_FACTOR`] times the last duration if that is longer.
const MIN_REMEASURE_INTERVAL: Duration = Duration::from_secs(10);
const REMEASURE_FACTOR: u32 = 100;
/// After this long, a scan starts no further measurements and reports the known sizes.
const SCAN_TIME_BUDGET: Duration = Duration::from_secs(1);

const UNMEASURED_SIZE: VolumeSize = VolumeSize { bytes: 0, is_complete: false };

/// The disk space that an incoming volume must leave free for logs, images and the growth of other volumes.
pub(crate) const RESERVED_FREE_BYTES: u64 = 1 << 30;
/// Free space is reported in multiples of this, because the exact value changes constantly.
const FREE_SPACE_STEP_BYTES: u64 = 256 << 20;

/// Counts `cache_bytes` as free, because an incoming volume evicts them.
pub(crate) fn free_bytes(volumes: &Path, cache_bytes: u64) -> Option<u64> {
    let free =
        (DiskSpace::for_path(volumes).ok()?.free_bytes + cache_bytes).saturating_sub(RESERVED_FREE_BYTES);
    Some(free - free % FREE_SPACE_STEP_BYTES)
}

/// Creates the volumes directory with mode 0700. The volumes inside it must stay accessible to container users.
pub(crate) fn create_volumes_directory(volumes: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(volumes)
}

#[derive(Debug, Default)]
pub(crate) struct VolumeSizeCache(BTreeMap<String, Measurement>);

#[derive(Debug)]
struct Measurement {
    size: VolumeSize,
    remeasure_at: Instant,
}

impl VolumeSizeCache {
    /// Lists the volumes and measures those that are due. Blocks for about [`SCAN_TIME_BUDGET`], or longer for a large one.
    pub fn scan(&mut self, volumes: &Path) -> BTreeMap<String, VolumeSize> {
        let names = match volume_names(volumes) {
            Ok(names) => names,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => {
                tracing::debug!(error = chain(&error), "cannot list the volumes on this node");
                return self.cached_sizes();
            }
        };
        self.0.retain(|name, _| names.contains(name));
        let scan_start = Instant::now();
        for name in names {
            // Include unmeasured volumes, because managers would treat an omitted volume as missing.
            let measurement = self
                .0
                .entry(name.clone())
                .or_insert(Measurement { size: UNMEASURED_SIZE, remeasure_at: scan_start });
            let volume_start = Instant::now();
            if volume_start - scan_start >= SCAN_TIME_BUDGET || volume_start < measurement.remeasure_at {
                continue;
            }
            // Errors are ignored: a volume that is being deleted is gone by the next scan.
            if let Ok((bytes, is_complete)) =
                swarm_runtime::stored_bytes(&volumes.join(&name), MAX_COUNTED_FILES)
            {
                // Measure a new volume again soon, because its first files are just being written.
                let min_interval =
                    if measurement.size == UNMEASURED_SIZE { Duration::ZERO } else { MIN_REMEASURE_INTERVAL };
                let remeasure_at =
                    Instant::now() + min_interval.max(volume_start.elapsed() * REMEASURE_FACTOR);
                *measurement = Measurement { size: VolumeSize { bytes, is_complete }, remeasure_at };
            }
        }
        self.cached_sizes()
    }

    fn cached_sizes(&self) -> BTreeMap<String, VolumeSize> {
        self.0.iter().map(|(name, measured)| (name.clone(), measured.size)).collect()
    }
}

pub fn volume_names(volumes: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(volumes)? {
        let entry = entry?;
        if let Ok(name) = entry.file_name().into_string()
            && check_volume_dir_name(&name).is_ok()
            && entry.file_type()?.is_dir()
        {
            names.push(name);
        }
    }
    names.sort_unstable();
    names.truncate(AgentMessage::MAX_VOLUMES);
    Ok(names)
}

#[cfg(test)]
mod tests {
    use swarm_model::check_volume_name;

    use super::*;

    #[test]
    fn auxiliary_directory_names_are_not_valid_volume_names() {
        for name in [&*swarm_volume::incoming_dir_name("data", "1"), "data.held-1", "data.aside-1", ".trash"]
        {
            assert!(check_volume_name(name).is_err(), "{name}");
        }
        assert!(check_volume_name("data.held").is_ok());
    }

    #[test]
    fn volumes_are_measured_and_deleted_without_following_symlinks() {
        let home = tempfile::tempdir().unwrap();
        let (volumes, outside) = (home.path().join("volumes"), home.path().join("outside"));
        fs::create_dir_all(volumes.join("data/deep")).unwrap();
        fs::create_dir_all(&outside).unwrap();
        fs::create_dir_all(volumes.join(".import-data")).unwrap();
        fs::write(volumes.join("data/deep/file"), vec![7; 1 << 20]).unwrap();
        fs::write(outside.join("precious"), vec![7; 8 << 20]).unwrap();
        std::os::unix::fs::symlink(&outside, volumes.join("data/link")).unwrap();
        let mut sizes = VolumeSizeCache::default();
        let measurement = sizes.scan(&volumes);
        assert_eq!(measurement.keys().collect::<Vec<_>>(), ["data"]);
        assert!(
            measurement["data"].is_complete && (1 << 20..2 << 20).contains(&measurement["data"].bytes),
            "{measurement:?}"
        );
        let store = VolumeStore::new(volumes.clone(), home.path().to_owned());
        assert!(store.remove("../outside", None).is_err());
        store.remove("data", None).unwrap();
        fs::create_dir(volumes.join("data")).unwrap();
        store.remove_copies("data", None).unwrap();
        assert!(volumes.join("data").exists(), "a new volume of the name");
        store.remove("data", None).unwrap();
        assert_eq!(fs::read_dir(&volumes).unwrap().count(), 0, "also what was about to be imported");
        assert!(outside.join("precious").exists());
        assert_eq!(sizes.scan(&volumes), BTreeMap::new());
    }
}
