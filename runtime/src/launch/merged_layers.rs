//! The merged view of layers, for callers that read or write files without running a container.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};

use rustix::fs::CWD;
use rustix::mount::MountAttrFlags;
use rustix::process::{chroot, fchdir};
use rustix::thread::{UnshareFlags, unshare_unsafe};

use super::blueprint::UserIdentity;
use super::detached_mounts::DetachedMount;
use super::rootfs::{Overlay, RootFs};
use super::user;

/// A detached overlay that lives as long as this handle. Access is through its descriptor; its symlinks are untrusted.
#[derive(Debug)]
pub struct MergedLayers(RootFs);

impl MergedLayers {
    /// Mounts `layers` (absolute paths, bottom first). Writes go to `upper` in `directory`, which must be empty.
    pub fn mount(layers: &[PathBuf], directory: &Path) -> io::Result<Self> {
        Ok(Self(Overlay::prepare(layers, directory, None)?.mount_unattached()?))
    }

    /// Like [`read_layer`], for the merged view.
    pub fn read<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        with_root(self.as_fd(), work)
    }

    /// Resolves `name[:group]` or `uid[:gid]` to a UID and GID, using the files in the layers. Fails with a readable
    /// message if the user or group is not found.
    pub fn find_user(&self, user: &str) -> Result<(u32, u32), String> {
        let found =
            user::resolve(&self.0, &UserIdentity::Named { user: user.to_owned(), groups: Vec::new() })
                .map_err(|failure| failure.to_string())?;
        Ok((found.uid, found.gid))
    }
}

impl AsFd for MergedLayers {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Runs `work` in a thread whose root directory is `layer`. A running container may change the layer meanwhile: no
/// symlink leads outside, and no device can be opened.
pub fn read_layer<T: Send>(layer: &Path, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let attributes = MountAttrFlags::MOUNT_ATTR_NODEV | MountAttrFlags::MOUNT_ATTR_RDONLY;
    with_root(DetachedMount::clone_tree(CWD, layer, attributes)?.as_fd(), work)
}

fn with_root<T: Send>(root: BorrowedFd<'_>, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let confined = move || {
        // SAFETY: the file table stays shared. The thread gets its own root directory, and exits after this closure.
        unsafe { unshare_unsafe(UnshareFlags::FS) }?;
        fchdir(root)?;
        chroot(".")?;
        work()
    };
    std::thread::scope(|scope| scope.spawn(confined).join())
        .unwrap_or_else(|_| Err(io::Error::other("internal error: the thread that reads the files panicked")))
}
