//! An open directory. Containers may rename its parents or replace them with links, and it stays the same directory.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2, syncfs};
use swarm_errors::if_found;
use swarm_volume::TRASH_PREFIX;

use super::xattrs;

const FLAGS: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

#[derive(Debug)]
pub(super) struct Directory(File);

impl Directory {
    /// Fails if the path has a symbolic link.
    pub fn open(path: &Path) -> io::Result<Self> {
        Ok(Self(openat2(CWD, path, FLAGS, Mode::empty(), ResolveFlags::NO_SYMLINKS)?.into()))
    }

    pub fn open_parent(path: &Path) -> io::Result<(Self, &OsStr)> {
        let (parent, name) = path.parent().zip(path.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
        Ok((Self::open(parent)?, name))
    }

    /// Fails for a symbolic link or a mount point.
    pub fn child(&self, name: impl AsRef<OsStr>) -> io::Result<Self> {
        let resolve = ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        Ok(Self(openat2(&self.0, name.as_ref(), FLAGS, Mode::empty(), resolve)?.into()))
    }

    pub fn create_child(&self, name: impl AsRef<OsStr>) -> io::Result<Self> {
        if !self.has(&name)? {
            fs::create_dir(self.join(&name))?;
        }
        self.child(name)
    }

    /// Returns a path that is valid while this value lives.
    pub fn join(&self, name: impl AsRef<OsStr>) -> PathBuf {
        Path::new(&format!("/proc/self/fd/{}", self.0.as_raw_fd())).join(name.as_ref())
    }

    pub fn has(&self, name: impl AsRef<OsStr>) -> io::Result<bool> {
        Ok(if_found(self.join(name).symlink_metadata())?.is_some())
    }

    /// Returns the names of the entries that are data, which the trash and an empty `lost+found` are not.
    pub fn data_names(&self) -> io::Result<impl Iterator<Item = io::Result<OsString>>> {
        let is_empty =
            |name: &OsString| fs::read_dir(self.join(name)).is_ok_and(|mut it| it.next().is_none());
        let is_other = move |name: &OsString| {
            name.as_bytes().starts_with(TRASH_PREFIX.as_bytes()) || name == "lost+found" && is_empty(name)
        };
        let names = fs::read_dir(self.join("."))?.map(|entry| Ok(entry?.file_name()));
        Ok(names.filter(move |name| !name.as_ref().is_ok_and(is_other)))
    }

    /// Moves an entry, if it exists. It replaces nothing but an empty directory.
    pub fn move_entry(
        &self,
        name: impl AsRef<OsStr>,
        to: &Self,
        new_name: impl AsRef<OsStr>,
    ) -> io::Result<()> {
        if !self.has(&name)? {
            return Ok(());
        }
        // NFS does not support `RENAME_NOREPLACE`.
        if to.join(&new_name).symlink_metadata().is_ok_and(|it| !it.is_dir()) {
            return Err(io::Error::other(format!("{} already exists", new_name.as_ref().display())));
        }
        rename(&self.join(name), &to.join(new_name))
    }

    pub fn move_entries(&self, to: &Self) -> io::Result<()> {
        self.copy_attributes(to)?;
        // Some file systems skip entries when a directory changes while it is being read.
        while self.data_names()?.next().is_some() {
            self.data_names()?
                .try_for_each(|name| name.and_then(|name| self.move_entry(&name, to, &name)))?;
        }
        self.sync().and_then(|()| to.sync())
    }

    pub fn copy_attributes(&self, to: &Self) -> io::Result<()> {
        let found = self.0.metadata()?;
        fchown(&to.0, Some(found.uid()), Some(found.gid()))?;
        to.0.set_permissions(found.permissions())?;
        xattrs::set_xattrs(&to.0, &xattrs::read_xattrs(&self.0)?)
    }

    pub fn sync(&self) -> io::Result<()> {
        self.0.sync_all()
    }

    pub fn sync_file_system(&self) -> io::Result<()> {
        Ok(syncfs(&self.0)?)
    }
}

#[cfg(test)]
thread_local! {
    /// The number of renames after which this thread panics, as if the power had failed.
    pub(super) static RENAMES_UNTIL_CRASH: std::cell::Cell<usize> = const { std::cell::Cell::new(usize::MAX) };
}

/// Every step of a removal or replacement is a call of this function.
pub(super) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    #[cfg(test)]
    match RENAMES_UNTIL_CRASH.get().checked_sub(1) {
        Some(left) => RENAMES_UNTIL_CRASH.set(left),
        None => std::panic::resume_unwind(Box::new(())),
    }
    fs::rename(from, to)
}
