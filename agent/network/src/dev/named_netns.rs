//! Named network namespaces in the file system, compatible with `ip netns`.

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use swarm_errors::{if_found, ignore_not_found};

use crate::{DevError, netns};

const NETNS_DIRECTORY: &str = "/run/netns";

fn path(name: &str) -> PathBuf {
    Path::new(NETNS_DIRECTORY).join(name)
}

/// Creates a named namespace and moves the calling thread into it.
pub fn create(name: &str) -> Result<OwnedFd, DevError> {
    let failed = |source| DevError::Namespace { name: name.to_owned(), source };
    share_directory().map_err(failed)?;
    netns::enter_new().map_err(failed)?;
    File::options().write(true).create_new(true).open(path(name)).map_err(failed)?;
    mount(Some("/proc/thread-self/ns/net"), &path(name), NONE, MsFlags::MS_BIND, NONE)
        .map_err(|errno| failed(errno.into()))?;
    netns::current().map_err(failed)
}

const NONE: Option<&str> = None;

/// Makes the directory a shared mount. Otherwise a container's copy of a mount would keep a removed namespace alive.
fn share_directory() -> io::Result<()> {
    fs::create_dir_all(NETNS_DIRECTORY)?;
    let share = || mount(NONE, NETNS_DIRECTORY, NONE, MsFlags::MS_SHARED | MsFlags::MS_REC, NONE);
    match share() {
        // The directory is not a mount point yet.
        Err(Errno::EINVAL) => {
            mount(Some(NETNS_DIRECTORY), NETNS_DIRECTORY, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)?;
            Ok(share()?)
        }
        outcome => Ok(outcome?),
    }
}

/// Removes the name, if it exists. The namespace disappears when its last process exits.
pub fn remove(name: &str) -> Result<(), DevError> {
    let failed = |source| DevError::Namespace { name: name.to_owned(), source };
    match umount2(&path(name), MntFlags::MNT_DETACH) {
        Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => {}
        Err(errno) => return Err(failed(errno.into())),
    }
    ignore_not_found(fs::remove_file(path(name))).map_err(failed)
}

/// Returns the number, name and path of each namespace whose name is `prefix` followed by a number.
pub fn list(prefix: &str) -> Result<Vec<(u16, String, PathBuf)>, DevError> {
    let failed = |source| DevError::Namespace { name: prefix.to_owned(), source };
    let Some(entries) = if_found(fs::read_dir(NETNS_DIRECTORY)).map_err(failed)? else {
        return Ok(Vec::new());
    };
    let mut found = Vec::new();
    for entry in entries {
        let entry = entry.map_err(failed)?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let number = name.strip_prefix(prefix).and_then(|number| number.parse().ok());
        found.extend(number.map(|number| (number, name, entry.path())));
    }
    found.sort();
    Ok(found)
}
