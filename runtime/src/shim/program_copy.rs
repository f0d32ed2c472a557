//! The program that shims run: a copy of the daemon's, out of reach of containers.
//!
//! A program cannot be overwritten while it runs, and shims outlive the daemon; so they run a copy, and the daemon's file can
//! be replaced as soon as the daemon has stopped.
//!
//! Until a container's command runs, its first process still is a shim, and `/proc/PID/exe` leads
//! a hostile image to that program (CVE-2019-5736: it was opened for writing from inside). So it
//! is run from a mount of its own that refuses writes and that is attached nowhere.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{CWD, StatVfsMountFlags, statvfs};
use rustix::mount::{OpenTreeFlags, open_tree};

use crate::process::this_boot;
use crate::sys;

/// Names of copies begin so; no container has such a name.
const PREFIX: &str = ".shim-";

/// A program on a read-only mount.
#[derive(Debug)]
pub struct Program {
    /// What was configured, for messages.
    name: PathBuf,
    mount: OwnedFd,
}

impl Program {
    /// Copies the program into a directory and mounts the copy. Needs Linux 5.12.
    pub fn open(path: &Path, directory: &Path) -> io::Result<Self> {
        let copy = copy_program(path, directory).unwrap_or_else(|error| {
            // A full disk must not keep the daemon from starting.
            tracing::warn!(%error, "cannot copy the swarmd binary; container supervisor processes run from the original file, \
                so it cannot be overwritten in place while containers run");
            path.to_owned()
        });
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
        let mount = open_tree(CWD, &copy, flags)?;
        sys::make_read_only(mount.as_fd())?;
        Ok(Self { name: path.to_owned(), mount })
    }

    pub fn name(&self) -> &Path {
        &self.name
    }

    /// A path that leads there in this process and, until it runs the program, in a child of it.
    pub fn path(&self) -> PathBuf {
        PathBuf::from(format!("/proc/self/fd/{}", self.mount.as_raw_fd()))
    }
}

/// Has this process go on from a mount that refuses writes, with the same arguments, unless it does already: containers whose first
/// process it becomes reach its file (CVE-2019-5736).
pub fn run_protected() -> io::Result<()> {
    const OWN: &str = "/proc/self/exe";
    if statvfs(OWN)?.f_flag.contains(StatVfsMountFlags::RDONLY) {
        return Ok(());
    }
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let mount = open_tree(CWD, OWN, flags)?;
    sys::make_read_only(mount.as_fd())?;
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_default();
    let program = format!("/proc/self/fd/{}", mount.as_raw_fd());
    Err(Command::new(program).arg0(name).args(arguments).exec())
}

/// Returns the copy of `path` in `directory`, and removes other copies. A copy from an earlier boot is not reused,
/// because a power cut may have left it incomplete.
///
/// # Errors
/// The program cannot be read, or the directory cannot be written.
pub fn copy_program(path: &Path, directory: &Path) -> io::Result<PathBuf> {
    let mut program = File::open(path)?;
    let found = program.metadata()?;
    let version = format!("{:x}-{:x}-{:x}", found.len(), found.mtime(), found.mtime_nsec());
    let name = format!("{PREFIX}{:x}-{version}", this_boot()?);
    let copy = directory.join(&name);
    if !copy.exists() {
        let unfinished = directory.join(format!("{PREFIX}new-{}", std::process::id()));
        let mut file =
            OpenOptions::new().write(true).create(true).truncate(true).mode(0o700).open(&unfinished)?;
        io::copy(&mut program, &mut file)
            .and_then(|_| fs::rename(&unfinished, &copy))
            .inspect_err(|_| drop(fs::remove_file(&unfinished)))?;
    }
    for entry in fs::read_dir(directory)? {
        let other = entry?.file_name();
        if other != *name && other.to_str().is_some_and(|other| other.starts_with(PREFIX)) {
            // Shims that run it keep what they need of it.
            let _ = fs::remove_file(directory.join(other));
        }
    }
    Ok(copy)
}
