//! Detects that a host directory is no longer the one that containers use. These calls hang if its file system does.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, ResolveFlags, open, openat2};

use crate::container_directory::LaunchRecord;
use crate::shim::bind_history::{BindHistory, VOLATILE_DIRS};
use crate::spec::Mount;
use crate::{Container, Runtime};

/// A mounted directory that is no longer at its host path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DetachedMount {
    pub source: PathBuf,
    /// Whether the path now leads to another directory.
    pub is_replaced: bool,
}

impl Container {
    /// Omits files, because editors replace them routinely.
    pub fn detached_mounts(&self) -> io::Result<Vec<DetachedMount>> {
        let spec = LaunchRecord::read(&self.directory)?.spec;
        let root = File::open(format!("/proc/{}/root", self.init_pid()))?;
        // Such a container may have mounted something else at the target, so only a deleted directory counts.
        let can_mount =
            spec.privileged || spec.cap_add.iter().any(|it| it.ends_with("SYS_ADMIN") || it == "ALL");
        let check = |mount: Mount| {
            let Mount::Bind { source, target, .. } = mount else { return None };
            if !source.is_absolute() || VOLATILE_DIRS.iter().any(|it| source.starts_with(it)) {
                return None;
            }
            let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
            let mounted = openat2(&root, target, flags, Mode::empty(), ResolveFlags::IN_ROOT).ok()?;
            let mounted = File::from(mounted).metadata().ok()?;
            let is_replaced = match fs::metadata(&source) {
                Ok(found) if (found.dev(), found.ino()) == (mounted.dev(), mounted.ino()) => return None,
                Ok(_) if !can_mount || mounted.nlink() == 0 => true,
                Err(error) if error.kind() == io::ErrorKind::NotFound => false,
                Ok(_) | Err(_) => return None,
            };
            Some(DetachedMount { source, is_replaced })
        };
        Ok(spec.mounts.into_iter().filter_map(check).collect())
    }
}

impl Runtime {
    /// Fails with a message for operators if containers used the path on a disk that is not mounted now.
    pub fn check_disk_mounted(&self, path: &Path) -> io::Result<()> {
        let Ok(found) = open(path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()) else {
            return Ok(());
        };
        if BindHistory::in_root(&self.config.root).is_unmounted(path, &found)? {
            return Err(io::Error::other(format!(
                "{} was on a file system that is not mounted now; mount it, or create the file .keep there to continue \
                 without it",
                path.display()
            )));
        }
        Ok(())
    }
}
