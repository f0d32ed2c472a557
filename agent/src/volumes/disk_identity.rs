//! Records which directory each volume is. Otherwise a volume whose disk is unmounted or replaced would look empty: its
//! service would start without data, and its warm copies and backups would become empty too.
//!
//! A directory is identified by its creation time, which survives reboots and new device numbers, and differs in every
//! copy. Empty directories are not recorded, because they hold no data and may be mount points. File systems without
//! creation times are not checked.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use swarm_errors::ignore_not_found;
use swarm_model::{NodeId, Successor};
use tokio::sync::Notify;

use super::trash::Trash;
use super::{create_volumes_directory, volume_names};
use crate::state_store::VOLUME_RECORD_EXTENSION;

/// The volume directories of a node, and the records that identify them.
#[derive(Debug, Clone)]
pub struct VolumeStore {
    directory: PathBuf,
    /// The directory of the record files, which hold each volume directory's creation time.
    records_directory: PathBuf,
    changed: Arc<Notify>,
    trash: Arc<Trash>,
}

impl VolumeStore {
    pub fn new(directory: PathBuf, records_directory: PathBuf) -> Self {
        Self {
            trash: Arc::new(Trash::new(&directory)),
            directory,
            records_directory,
            changed: Arc::default(),
        }
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    pub(crate) fn trash(&self) -> &Trash {
        &self.trash
    }

    /// Returns a volume's directory after [`Self::check_identity`], and creates it if the volume is new.
    pub fn open(&self, name: &str) -> io::Result<PathBuf> {
        self.check_identity(name)?;
        self.forget_stored_copy(name)?;
        create_volumes_directory(&self.directory)?;
        let path = self.directory.join(name);
        match fs::create_dir(&path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(path),
            created => created.map(|()| path).inspect(|_| self.notify_changed()),
        }
    }

    /// Renames a volume's old directory once a host path backs the volume, so the old data can be removed separately.
    /// The copy of a transient mount stays.
    pub fn prepare_host_mount(&self, name: &str, host_path: &str) -> io::Result<()> {
        self.mark_copy_outdated(name, host_path)?;
        let path = self.directory.join(name);
        if !path.exists() || self.has_stored_copy(name) {
            return Ok(());
        }
        let seconds = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        self.forget_identity(name)?;
        ignore_not_found(fs::rename(path, self.directory.join(format!("{name}.aside-{seconds}"))))?;
        self.forget_identity(name)
    }

    pub fn notify_changed(&self) {
        self.changed.notify_one();
    }

    /// Waits for a [`Self::notify_changed`] call since the last wait. Supports only one waiter.
    pub async fn wait_for_change(&self) {
        self.changed.notified().await;
    }

    /// Fails with a message for operators if the volume's recorded directory is missing or was replaced.
    pub fn check_identity(&self, name: &str) -> io::Result<()> {
        self.trash.await_settled(name)?;
        let path = self.directory.join(name);
        let Some(recorded) = self.recorded_identity(name) else { return Ok(()) };
        let found = match creation_time(&path) {
            Ok(Some(created)) if created != recorded => "is not the volume's original directory",
            Ok(_) => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => "is missing",
            Err(error) => return Err(error),
        };
        Err(io::Error::other(format!(
            "{} {found}: is its disk mounted? To use the path for the volume anyway, run on this \
             node: rm {}",
            path.display(),
            self.record_path(name).display()
        )))
    }

    /// Records that the volume is about to be deleted here. `epoch` is a counter that grows when its owner changes.
    pub fn record_deleted(&self, name: &str, epoch: u64) -> io::Result<()> {
        fs::write(self.deletion_record_path(name), epoch.to_string())
    }

    /// Fails if the volume was deleted from this node at or after `epoch` (0 skips the check). Managers that were
    /// restored from a backup may still regard this node as the owner. The error is a message for operators.
    pub fn check_epoch(&self, name: &str, epoch: u64) -> io::Result<()> {
        let deleted_epoch = fs::read_to_string(self.deletion_record_path(name))
            .ok()
            .and_then(|text| text.parse::<u64>().ok());
        if deleted_epoch.is_none_or(|deleted_epoch| epoch == 0 || epoch > deleted_epoch)
            || self.directory.join(name).exists()
        {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "the managers were restored from a backup taken before the volume was moved or removed \
             from this node. If it was moved: swarmctl volume move --adopt {name} NODE (volume \
             inspect lists the nodes). If it was removed: scale its service to 0, then swarmctl \
             volume restore {name}. To start with an empty volume, run on this node: rm {}",
            self.deletion_record_path(name).display()
        )))
    }

    /// Records that a task mounts the volume at this ownership epoch. Managers that were restored from an older backup
    /// compare the epochs to find the node with the newest data.
    pub fn record_mounted(&self, name: &str, epoch: u64) -> io::Result<()> {
        if self.mounted_epoch(name) >= Some(epoch) {
            return Ok(());
        }
        let mut file = fs::File::create(self.epoch_path(name))?;
        file.write_all(epoch.to_string().as_bytes())?;
        file.sync_all()
    }

    /// Returns the highest ownership epoch (a counter of owner changes) at which a task here mounted the volume.
    pub fn mounted_epoch(&self, name: &str) -> Option<u64> {
        fs::read_to_string(self.epoch_path(name)).ok()?.parse().ok()
    }

    /// Records that another node has taken over a volume that is here. Restored managers then wait for that node.
    pub fn record_successor(&self, name: &str, successor: Successor) -> io::Result<()> {
        let is_here = swarm_model::check_volume_dir_name(name).is_ok() && self.mounted_epoch(name).is_some();
        if !is_here || self.successor(name) == Some(successor) {
            return Ok(());
        }
        let mut file = fs::File::create(self.successor_path(name))?;
        file.write_all(format!("{} {}", successor.node, successor.epoch).as_bytes())?;
        self.notify_changed();
        file.sync_all()
    }

    pub fn successor(&self, name: &str) -> Option<Successor> {
        let text = fs::read_to_string(self.successor_path(name)).ok()?;
        let (node, epoch) = text.split_once(' ')?;
        Some(Successor { node: node.parse::<NodeId>().ok()?, epoch: epoch.parse().ok()? })
    }

    /// Deletes the records of a removed volume's mounts, unless a new volume has taken its name.
    pub(crate) fn forget_use(&self, name: &str) -> io::Result<()> {
        if self.has_data(name) {
            return Ok(());
        }
        self.accept_host_path(name);
        self.forget_stored_copy(name)?;
        ignore_not_found(fs::remove_file(self.successor_path(name)))?;
        ignore_not_found(fs::remove_file(self.epoch_path(name)))
    }

    fn successor_path(&self, name: &str) -> PathBuf {
        self.record_path(&format!("{name}@next"))
    }

    fn epoch_path(&self, name: &str) -> PathBuf {
        self.record_path(&format!("{name}@epoch"))
    }

    /// Returns the path of the deletion record. No volume's record has this path, because volume names contain no `@`.
    fn deletion_record_path(&self, name: &str) -> PathBuf {
        self.record_path(&format!("{name}@gone"))
    }

    /// Deletes the volume's record when its directory is replaced or removed. Operators can do the same by hand.
    pub fn forget_identity(&self, name: &str) -> io::Result<()> {
        self.notify_changed();
        ignore_not_found(fs::remove_file(self.record_path(name)))
    }

    /// Records the identity of each non-empty volume that has no record yet. Blocks on file operations.
    pub fn record_identities(&self) {
        // Listing fails if there are no volumes yet or their disk is not mounted.
        let names = volume_names(&self.directory).unwrap_or_default();
        for name in names.iter().filter(|name| self.recorded_identity(name).is_none()) {
            if let Err(error) = self.record_identity(name) {
                tracing::debug!(volume = name, %error, "cannot record the creation time of the volume's directory (used to detect an \
                     unmounted disk)");
            }
        }
    }

    fn record_identity(&self, name: &str) -> io::Result<()> {
        let path = self.directory.join(name);
        let Some(created) =
            creation_time(&path)?.filter(|_| fs::read_dir(&path).is_ok_and(|mut it| it.next().is_some()))
        else {
            return Ok(());
        };
        fs::write(self.record_path(name), created.to_string())?;
        // If the directory was replaced meanwhile, the record just written describes the old one, so delete it.
        if creation_time(&path).ok().flatten() != Some(created) {
            self.forget_identity(name)?;
        }
        Ok(())
    }

    /// Reads the recorded creation time. A record that a power loss left empty counts as missing and is rewritten.
    fn recorded_identity(&self, name: &str) -> Option<u128> {
        fs::read_to_string(self.record_path(name)).ok()?.parse().ok()
    }

    pub(super) fn record_path(&self, name: &str) -> PathBuf {
        self.records_directory.join(format!("{name}.{VOLUME_RECORD_EXTENSION}"))
    }
}

/// Returns the creation time in nanoseconds since the Unix epoch, or `None` if the file system has none.
pub(super) fn creation_time(directory: &Path) -> io::Result<Option<u128>> {
    let created = fs::metadata(directory)?.created().ok();
    Ok(created.and_then(|created| created.duration_since(UNIX_EPOCH).ok()).map(|since| since.as_nanos()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restored_managers_cannot_recreate_a_volume_that_was_moved_away() {
        let home = tempfile::tempdir().unwrap();
        let store = VolumeStore::new(home.path().join("volumes"), home.path().to_owned());
        store.check_epoch("data", 10).unwrap();
        store.record_deleted("data", 20).unwrap();
        assert_eq!(
            [0, 10, 20, 30].map(|epoch| store.check_epoch("data", epoch).is_ok()),
            [true, false, false, true]
        );
        store.open("data").unwrap();
        store.check_epoch("data", 10).expect("it came back");
    }

    #[test]
    fn a_successor_is_stored_only_for_a_mounted_volume_and_until_its_removal() {
        let home = tempfile::tempdir().unwrap();
        let store = VolumeStore::new(home.path().join("volumes"), home.path().to_owned());
        let successor = Successor { node: NodeId::from_u128(3), epoch: 20 };
        store.record_mounted("data", 10).unwrap();
        for (name, stored) in [("data", Some(successor)), ("other", None), ("../data", None)] {
            store.record_successor(name, successor).unwrap();
            assert_eq!(store.successor(name), stored, "{name}");
        }
        store.forget_use("data").unwrap();
        assert_eq!(store.successor("data"), None);
    }

    #[test]
    fn an_unmounted_disk_is_not_mistaken_for_an_empty_volume() {
        let home = tempfile::tempdir().unwrap();
        let (volumes, disk) = (home.path().join("volumes"), home.path().join("disk"));
        let store = VolumeStore::new(volumes.clone(), home.path().to_owned());
        let data = store.open("data").unwrap();
        // An empty directory, e.g. a future mount point, is not recorded.
        store.record_identities();
        fs::remove_dir(&data).unwrap();
        store.open("data").unwrap();
        fs::write(data.join("file"), "precious").unwrap();
        store.record_identities();
        store.check_identity("data").unwrap();

        fs::rename(&volumes, &disk).unwrap();
        let missing = store.open("data").unwrap_err().to_string();
        assert!(missing.contains("volumes/data is missing: is its disk mounted?"), "{missing}");
        assert!(missing.ends_with(&format!("rm {}/data.volume", home.path().display())), "{missing}");
        assert!(!data.exists(), "nothing was made in its place");
        store.open("new").unwrap();
        fs::create_dir(&data).unwrap();
        store.record_identities();
        let replaced = store.check_identity("data").unwrap_err().to_string();
        assert!(replaced.contains("is not the volume's original directory"), "{replaced}");

        fs::remove_dir_all(&volumes).unwrap();
        fs::rename(&disk, &volumes).unwrap();
        assert_eq!(fs::read(store.open("data").unwrap().join("file")).unwrap(), b"precious");
        fs::remove_dir_all(&data).unwrap();
        store.forget_identity("data").unwrap();
        store.open("data").unwrap();
    }
}

#[cfg(test)]
mod stored_tests {
    use super::*;

    #[test]
    fn stored_records_detect_missing_volumes() {
        for recording in swarm_stored::recordings_since(12) {
            let store =
                VolumeStore::new(recording.path("unmounted"), recording.path("worker/agent/state/tasks"));
            assert!(store.check_identity("data").is_err() && store.check_identity("unknown").is_ok());
            assert!(store.check_epoch("moved", 1).is_err() && store.check_epoch("moved", u64::MAX).is_ok());
        }
    }
}
