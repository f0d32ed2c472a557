//! Finds the data that a replacement affects, and checks that all of it belongs to the volume.

use std::collections::VecDeque;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;
use std::{fs, io};

use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use swarm_backup::Backup;
use swarm_model::{ProtectedPath, Stack, TrashCause, check_volume_dir_name};
use swarm_volume::TRASH_PREFIX;

use super::{Replacement, mirror};
use crate::volumes::directory::Directory;
use crate::volumes::trash::{DataLayout, DataLocation};
use crate::volumes::{create_volumes_directory, host_path};

/// The managers know only the locations of scheduled backups. The search for others stops after this many entries.
const MAX_SEARCHED_ENTRIES: usize = 200_000;
/// A path that does not resolve in this time is on another file system, which hangs.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

impl DataLocation {
    pub(super) fn resolve(volumes: &Path, request: &Replacement<'_>) -> io::Result<Self> {
        check_volume_dir_name(request.volume).map_err(io::Error::other)?;
        create_volumes_directory(volumes)?;
        let in_store = volumes.canonicalize()?.join(request.volume);
        let path = match request.source {
            // If an admin has linked the volume to a directory, a removal takes only the link.
            _ if request.cause == TrashCause::Removal => in_store,
            Some(source) => host_path::resolve(source)?,
            None => in_store.canonicalize().unwrap_or(in_store),
        };
        // A less privileged user's container may have linked the new path of a conversion to a system directory.
        if let Some(source) =
            request.source.filter(|it| request.cause == TrashCause::Convert && path != Path::new(&it.path))
        {
            return Err(io::Error::other(format!(
                "{} leads through a symbolic link to {}; if the data belongs there, pass that path to volume convert",
                source.path,
                path.display()
            )));
        }
        if let Some(new) = request.keep_as
            && new.file_name().is_none_or(|name| path.with_file_name(name).symlink_metadata().is_ok())
        {
            return Err(io::Error::other(format!("cannot rename {} to {}", path.display(), new.display())));
        }
        let found = path.symlink_metadata().ok();
        if request.cause != TrashCause::Removal && found.as_ref().is_some_and(fs::Metadata::is_symlink) {
            let text =
                format!("{} is a symbolic link to a missing path: is its disk mounted?", path.display());
            return Err(io::Error::other(text));
        }
        let layout = if request.source.is_some_and(|it| it.is_file) {
            DataLayout::File
        } else if found.is_some_and(|it| it.is_dir()) && mount_of(&path) != path.parent().and_then(mount_of) {
            DataLayout::MountPoint
        } else {
            DataLayout::Directory
        };
        Ok(Self { path, layout, host_path: request.source.map(|it| it.path.clone()) })
    }

    /// The directory in which the renames take place.
    pub(crate) fn container(&self) -> &Path {
        self.path.parent().filter(|_| self.layout != DataLayout::MountPoint).unwrap_or(&self.path)
    }

    /// The root of the data's file system, and the directory that holds the data.
    pub(super) fn slot_parents(&self) -> Vec<PathBuf> {
        let (container, mount) = (self.container(), mount_of(self.container()));
        let root = container.ancestors().skip(1).take_while(|it| mount_of(it) == mount).last();
        root.into_iter().chain([container]).map(Path::to_owned).collect()
    }

    /// Whether renames can bring the data that came from `origin`, and is now in `slot`, to this location.
    pub(super) fn can_rename(&self, origin: &Self, slot: &Path) -> bool {
        let is_file = |it: &Self| it.layout == DataLayout::File;
        // Containers can reach the slot inside a mount point, so that slot may hold a link instead of a directory.
        let is_alike = is_file(origin) == is_file(self)
            && (origin.layout == DataLayout::MountPoint) == (self.layout == DataLayout::MountPoint);
        let is_near = origin.path == self.path || origin.host_path.is_none() && self.host_path.is_none();
        is_alike && is_near && mount_of(slot) == mount_of(self.container())
    }

    pub(crate) fn is_empty(&self) -> io::Result<bool> {
        match self.path.symlink_metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
            found if self.layout == DataLayout::File => Ok(found?.len() == 0),
            _ => Ok(Directory::open(&self.path)?.data_names()?.next().is_none()),
        }
    }

    /// Checks the staged data. For a link to a file, gives the staged file the name of the link's target.
    pub(super) fn check_content(&self, new: &Directory) -> io::Result<()> {
        if matches!(self.layout, DataLayout::Live(_)) {
            return mirror::check_depth(new, 0);
        }
        let Some(host_path) = self.host_path.as_ref().filter(|_| self.layout == DataLayout::File) else {
            return Ok(());
        };
        let [name, real_name] =
            [Path::new(host_path), &self.path].map(|it| it.file_name().unwrap_or_default());
        if new.data_names()?.count() != 1 || !new.join(name).symlink_metadata().is_ok_and(|it| it.is_file()) {
            let text =
                format!("the volume is the file {host_path}, so its archive must contain only that file");
            return Err(io::Error::other(text));
        }
        fs::rename(new.join(name), new.join(real_name))
    }

    pub(super) fn check_owner(&self, volumes: &Path, protected: &[ProtectedPath]) -> io::Result<()> {
        let volumes = volumes.canonicalize()?;
        let is_users = self.host_path.is_some() || self.path.parent() != Some(&volumes);
        let foreign = match self.find_mount()? {
            None if is_users => self.find_foreign_data(&volumes, protected),
            mount => mount.map(|path| (path, "a mounted file system".to_owned())),
        };
        let Some((path, what)) = foreign else { return Ok(()) };
        Err(io::Error::other(format!(
            "cannot replace {}: it holds {what} ({}). Nothing was changed. Restore or import into a new volume instead, \
             and copy the files that you need from its export",
            self.path.display(),
            path.display()
        )))
    }

    fn find_mount(&self) -> io::Result<Option<PathBuf>> {
        let table = fs::read("/proc/thread-self/mountinfo")?;
        let is_inside = |it: &PathBuf| {
            it.starts_with(&self.path) && (*it != self.path || self.layout == DataLayout::File)
        };
        Ok(swarm_runtime::parse_mounts(&table).into_iter().map(|it| it.mount_point).find(is_inside))
    }

    fn find_foreign_data(&self, volumes: &Path, protected: &[ProtectedPath]) -> Option<(PathBuf, String)> {
        let own = identity(&self.path)?;
        let known = protected.iter().map(|it| (PathBuf::from(&it.path), it.description.as_str()));
        let by_name = Stack::COMPOSE_FILES.map(|name| (self.path.join(name), "a Compose file"));
        let mut candidates = known.chain(by_name).chain([(volumes.to_owned(), "the volumes of this node")]);
        let found = candidates.find(|(path, _)| leads_through(path, own));
        let found = found.or_else(|| Some((find_backups(&self.path)?, "a backup location")));
        found.map(|(path, what)| (path, what.to_owned()))
    }
}

/// Identifies the mount and the device, because a rename can leave neither a mount nor a Btrfs subvolume.
fn mount_of(path: &Path) -> Option<(u64, u32, u32)> {
    let found = statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::MNT_ID).ok()?;
    Some((found.stx_mnt_id, found.stx_dev_major, found.stx_dev_minor))
}

fn identity(path: &Path) -> Option<(u64, u64)> {
    path.metadata().ok().map(|found| (found.dev(), found.ino()))
}

/// Whether `path` exists, and it or a link on the way to it is in the tree with the identity `root`.
fn leads_through(path: &Path, root: (u64, u64)) -> bool {
    let ((sender, result), path) = (mpsc::channel(), path.to_owned());
    std::thread::spawn(move || {
        let mut real_paths = path.ancestors().filter_map(|it| it.canonicalize().ok());
        let _ = sender.send(
            path.exists() && real_paths.any(|real| real.ancestors().any(|it| identity(it) == Some(root))),
        );
    });
    result.recv_timeout(RESOLVE_TIMEOUT).unwrap_or(false)
}

/// Returns a directory with a backup file. The search is breadth-first, because users keep backups near the top.
fn find_backups(root: &Path) -> Option<PathBuf> {
    let (mut pending, mut left) = (VecDeque::from([root.to_owned()]), MAX_SEARCHED_ENTRIES);
    while let Some(directory) = pending.pop_front() {
        // One large directory must not use up the budget.
        for entry in fs::read_dir(&directory).into_iter().flatten().flatten().take(MAX_SEARCHED_ENTRIES / 20)
        {
            left = left.checked_sub(1)?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if Backup::from_file_name(&name, 0).is_some() {
                return Some(directory);
            } else if entry.file_type().is_ok_and(|it| it.is_dir()) && !name.starts_with(TRASH_PREFIX) {
                pending.push_back(entry.path());
            }
        }
    }
    None
}
