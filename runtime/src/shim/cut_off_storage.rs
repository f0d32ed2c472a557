//! Takes the way to file servers from a container whose lease is over.
//!
//! Its program stands still by then. But what that had begun to write is the kernel's, which sends it as soon as the way to the
//! server is open again, over what somebody else has written there since.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use rustix::fs::{Mode, OFlags, open};
use rustix::mount::{UnmountFlags, unmount};
use rustix::process::{Pid, fchdir};
use rustix::thread::{ThreadNameSpaceType, move_into_thread_name_spaces};

use super::abort_connections;
use super::mount_sources::Bind;
use super::nfs;
use crate::launch::Source;

/// A container's directories of NFS servers.
#[derive(Debug)]
pub struct Storage {
    /// Where they are mounted.
    namespace: OwnedFd,
    /// Held, so that nothing unmounts them.
    mounts: Vec<OwnedFd>,
    ports: Vec<u16>,
}

impl Storage {
    /// `None` where there are none, or the container has ended. `sources` are those of `binds`.
    pub fn of(init: Pid, binds: &[Bind<'_>], sources: Vec<Source>) -> Option<Self> {
        let of_servers = binds.iter().zip(sources);
        let (mounts, ports): (Vec<_>, Vec<_>) = of_servers
            .filter_map(|(bind, source)| Some((source.mount, nfs::port(bind.nfs_options?))))
            .unzip();
        if mounts.is_empty() {
            return None;
        }
        let namespace = format!("/proc/{}/ns/mnt", init.as_raw_pid());
        let namespace = open(namespace, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty()).ok()?;
        Some(Self { namespace, mounts, ports })
    }

    /// What must stay open.
    pub fn files(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.mounts.iter().map(AsFd::as_fd)
    }

    /// Goes where [`Self::cut_off`] can be called. For a process that does nothing else.
    pub fn enter(&self) -> io::Result<()> {
        let own_files = open("/proc/self/fd", OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        move_into_thread_name_spaces(self.namespace.as_fd(), ThreadNameSpaceType::MOUNT)?;
        Ok(fchdir(own_files)?)
    }

    /// Whatever is under way fails, for everybody on this node who has the same directory mounted in the same way.
    pub fn cut_off(&self) {
        for mount in &self.mounts {
            // By its number, as no path leads there without asking the server. It is in use, so it stays mounted.
            let _ = unmount(mount.as_raw_fd().to_string(), UnmountFlags::FORCE);
        }
        for port in &self.ports {
            // Other requests on the same connection are repeated on another one.
            let _ = abort_connections::end_unsent(*port);
        }
    }
}
