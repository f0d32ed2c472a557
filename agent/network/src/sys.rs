//! The crate's only `unsafe` code: spawning a process in another network namespace, and adopting inherited sockets.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};

use nix::sched::{CloneFlags, setns};

/// Spawns a process in `netns` without changing the caller's namespace.
pub fn spawn_within(netns: OwnedFd, command: &mut Command) -> io::Result<Child> {
    // SAFETY: the closure runs between fork and exec, where only async-signal-safe calls are allowed: it makes one
    // system call on a descriptor that it owns, and neither allocates nor locks.
    unsafe {
        command.pre_exec(move || Ok(setns(netns.as_fd(), CloneFlags::CLONE_NEWNET)?));
    }
    command.spawn()
}

/// Returns the cookie of the socket's network namespace. The kernel never reuses a cookie.
pub fn netns_cookie(socket: BorrowedFd<'_>) -> io::Result<u64> {
    let mut number = 0u64;
    let mut length = libc::socklen_t::try_from(size_of::<u64>()).expect("a length in one digit");
    // SAFETY: the kernel writes at most `length` bytes to `number`, which has that size, and updates `length`.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_NETNS_COOKIE,
            (&raw mut number).cast(),
            &raw mut length,
        )
    };
    if result == 0 { Ok(number) } else { Err(io::Error::last_os_error()) }
}
