//! Layers as containers see them, for who reads or writes files there without running anything.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};

use super::blueprint::Identity;
use super::rootfs::{Overlay, RootFs};
use super::user;

/// Directories that lie one over the other. It is mounted nowhere, so nobody else sees it, and it is gone with this handle. Its
/// files are found below the open directory that it is; their links are not to be trusted.
#[derive(Debug)]
pub struct MergedLayers(RootFs);

impl MergedLayers {
    /// Layers are absolute and come bottom first. What is written goes to `upper` in `directory`, which must be empty.
    ///
    /// # Errors
    /// The kernel refuses it, or the directory cannot be written to.
    pub fn mount(layers: &[PathBuf], directory: &Path) -> io::Result<Self> {
        Ok(Self(Overlay::prepare(layers, directory, None)?.mount_for_holder()?))
    }

    /// Numbers of a user and his group, given as `name[:group]` or by numbers, by the files in there.
    ///
    /// # Errors
    /// They know no such user or group; the reason, for people.
    pub fn find_user(&self, user: &str) -> Result<(u32, u32), String> {
        let found = user::resolve(&self.0, &Identity::Named { user: user.to_owned(), groups: Vec::new() })
            .map_err(|failure| failure.to_string())?;
        Ok((found.uid, found.gid))
    }
}

impl AsFd for MergedLayers {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
