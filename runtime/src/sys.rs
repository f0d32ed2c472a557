//! System calls that no safe crate offers in the form needed here.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, IntoRawFd, OwnedFd, RawFd};

use rustix::mount::{MountAttrFlags, MountPropagationFlags};
use rustix::process::Pid;

use crate::signal::Signal;

/// Sends a signal, which may be a real-time signal, to the process of a pidfd.
pub fn send_signal(process: BorrowedFd<'_>, signal: Signal) -> io::Result<()> {
    // SAFETY: the arguments are plain integers and a null pointer, for which the kernel uses the default.
    let result = unsafe {
        libc::syscall(
            libc::SYS_pidfd_send_signal,
            process.as_raw_fd(),
            signal.number(),
            std::ptr::null::<libc::siginfo_t>(),
            0,
        )
    };
    check_syscall(result).map(drop)
}

/// Makes one mount read-only, but not the mounts below it, and clears its `noexec` flag.
pub fn make_read_only(mount: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: `mount_attr` is plain data for which all zeroes is valid.
    let mut change: libc::mount_attr = unsafe { std::mem::zeroed() };
    change.attr_set = libc::MOUNT_ATTR_RDONLY;
    change.attr_clr = libc::MOUNT_ATTR_NOEXEC;
    mount_setattr(mount, &change, libc::AT_EMPTY_PATH)
}

/// A change to the attributes of a mount, optionally including all mounts below it.
#[derive(Debug, Clone, Copy)]
pub struct MountChange {
    pub set: MountAttrFlags,
    pub clear: MountAttrFlags,
    /// Empty flags leave the propagation unchanged.
    pub propagation: MountPropagationFlags,
    pub recursive: bool,
}

impl MountChange {
    /// A non-recursive change that has no effect.
    pub const NO_CHANGE: Self = Self {
        set: MountAttrFlags::empty(),
        clear: MountAttrFlags::empty(),
        propagation: MountPropagationFlags::empty(),
        recursive: false,
    };

    /// Sets these attributes on a whole mount tree, and makes the tree private so that it is independent of its source.
    pub const fn private_tree(set: MountAttrFlags) -> Self {
        Self { set, propagation: MountPropagationFlags::PRIVATE, recursive: true, ..Self::NO_CHANGE }
    }
}

pub fn change_mounts(mount: BorrowedFd<'_>, change: MountChange) -> io::Result<()> {
    // SAFETY: `mount_attr` is plain data for which all zeroes is valid.
    let mut attributes: libc::mount_attr = unsafe { std::mem::zeroed() };
    attributes.attr_set = u64::from(change.set.bits());
    attributes.attr_clr = u64::from(change.clear.bits());
    attributes.propagation = u64::from(change.propagation.bits());
    let deep = if change.recursive { libc::AT_RECURSIVE } else { 0 };
    mount_setattr(mount, &attributes, libc::AT_EMPTY_PATH | deep)
}

/// ID-maps a detached mount tree, so that a file with UID 0 on disk belongs to UID 0 of the user namespace.
pub fn idmap_mount(mount: BorrowedFd<'_>, users: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: `mount_attr` is plain data for which all zeroes is valid.
    let mut attributes: libc::mount_attr = unsafe { std::mem::zeroed() };
    attributes.attr_set = libc::MOUNT_ATTR_IDMAP;
    attributes.userns_fd = u64::try_from(users.as_raw_fd()).expect("an open file's number");
    mount_setattr(mount, &attributes, libc::AT_EMPTY_PATH | libc::AT_RECURSIVE)
}

/// Whether the kernel has `mount_setattr`, which every container needs.
#[must_use]
pub fn has_mount_setattr() -> bool {
    // SAFETY: the kernel rejects the size 0 before it reads either pointer.
    let result = unsafe {
        libc::syscall(libc::SYS_mount_setattr, -1, c"".as_ptr(), 0, std::ptr::null::<u8>(), 0usize)
    };
    check_syscall(result).err().and_then(|error| error.raw_os_error()) != Some(libc::ENOSYS)
}

fn mount_setattr(mount: BorrowedFd<'_>, change: &libc::mount_attr, flags: libc::c_int) -> io::Result<()> {
    // SAFETY: the path is an empty string, as `AT_EMPTY_PATH` requires, and the size argument matches the structure.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            mount.as_raw_fd(),
            c"".as_ptr(),
            flags,
            &raw const *change,
            std::mem::size_of::<libc::mount_attr>(),
        )
    };
    check_syscall(result).map(drop)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fork {
    Child,
    Parent { child: i32 },
}

/// The `libc` crate defines this flag with too narrow a type.
const CLONE_INTO_CGROUP: u64 = 0x2_0000_0000;

/// The namespaces that every container gets. The cgroup namespace is created after the process has joined its cgroup.
pub const CONTAINER_NAMESPACES: i32 =
    libc::CLONE_NEWNS | libc::CLONE_NEWPID | libc::CLONE_NEWIPC | libc::CLONE_NEWUTS;

/// Forks a child into new namespaces and directly into a v2 cgroup, which avoids the kernel grace period that a later
/// move would wait for. The caller must be single-threaded.
pub fn fork_into(cgroup: Option<BorrowedFd<'_>>, namespaces: i32) -> io::Result<Fork> {
    // SAFETY: `clone_args` is plain data for which all zeroes is valid.
    let mut arguments: libc::clone_args = unsafe { std::mem::zeroed() };
    arguments.exit_signal = libc::SIGCHLD as u64;
    arguments.flags = u64::from(namespaces.cast_unsigned());
    if let Some(cgroup) = cgroup {
        arguments.flags |= CLONE_INTO_CGROUP;
        arguments.cgroup = u64::try_from(cgroup.as_raw_fd()).expect("an open file's number");
    }
    // SAFETY: without `CLONE_VM` this is a fork, so the child has its own copy of memory. The caller is
    // single-threaded, so no other thread can hold a lock.
    let result = unsafe {
        libc::syscall(libc::SYS_clone3, &raw mut arguments, std::mem::size_of::<libc::clone_args>())
    };
    match check_syscall(result)? {
        0 => Ok(Fork::Child),
        child => Ok(Fork::Parent { child: i32::try_from(child).expect("a process number") }),
    }
}

/// Forks a child of this process's parent via `clone`, as seccomp blocks `clone3`. Needs a single-threaded caller.
pub fn fork_sibling() -> io::Result<Fork> {
    const UNUSED_ARG: usize = 0;
    // SAFETY: see [`fork_into`]. Without a new stack, the child continues on a copy of this stack.
    let result = unsafe {
        libc::syscall(
            libc::SYS_clone,
            libc::CLONE_PARENT | libc::SIGCHLD,
            UNUSED_ARG,
            UNUSED_ARG,
            UNUSED_ARG,
            UNUSED_ARG,
        )
    };
    match check_syscall(result)? {
        0 => Ok(Fork::Child),
        child => Ok(Fork::Parent { child: i32::try_from(child).expect("a process number") }),
    }
}

/// Unlocks and opens the slave end of the terminal with this master.
pub fn open_pty_slave(master: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let unlocked: libc::c_int = 0;
    let flags = libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC;
    // SAFETY: the first call reads one integer. The second returns a new descriptor that has no other owner.
    unsafe {
        check_syscall(libc::ioctl(master.as_raw_fd(), libc::TIOCSPTLCK, &raw const unlocked).into())?;
        let slave = check_syscall(libc::ioctl(master.as_raw_fd(), libc::TIOCGPTPEER, flags).into())?;
        Ok(OwnedFd::from_raw_fd(RawFd::try_from(slave).expect("an open file's number")))
    }
}

/// Sends a signal, which may be a real-time signal, to the process group of `leader`.
pub fn signal_group(leader: Pid, signal: Signal) -> io::Result<()> {
    // SAFETY: plain integers.
    check_syscall(unsafe { libc::kill(-leader.as_raw_pid(), signal.number()) }.into()).map(drop)
}

/// Exits the process immediately, without running destructors or exit handlers.
pub fn exit_now(code: i32) -> ! {
    // SAFETY: `_exit` never returns and touches nothing.
    unsafe { libc::_exit(code) }
}

/// Resets every signal to its default action and unblocks all signals, as a new program expects.
pub fn reset_signals() -> io::Result<()> {
    /// The kernel's `struct sigaction`. All zeroes means the default action without flags.
    const DEFAULT_SIGACTION: [u64; 4] = [0; 4];
    const SIGSET_BYTES: usize = 8;
    for number in 1..=64 {
        // SAFETY: the kernel reads at most the size of `DEFAULT_SIGACTION`. The raw call is needed because the C
        // library reserves two signals. It fails harmlessly for SIGKILL and SIGSTOP, which cannot be changed.
        unsafe {
            libc::syscall(
                libc::SYS_rt_sigaction,
                number,
                DEFAULT_SIGACTION.as_ptr(),
                std::ptr::null_mut::<u8>(),
                SIGSET_BYTES,
            )
        };
    }
    nix::sys::signal::SigSet::empty().thread_set_mask()?;
    Ok(())
}

/// Redirects stdio to `/dev/null` and closes all other descriptors, so that a long-lived process keeps no pipe open
/// that others wait on. `closed` only documents which descriptor the caller needs closed.
pub fn close_inherited_fds(closed: RawFd) {
    debug_assert!(closed > 2, "a standard file is not closed");
    // SAFETY: the caller is a dedicated process that uses no descriptor after this call.
    unsafe {
        let null = libc::open(c"/dev/null".as_ptr(), libc::O_RDWR | libc::O_CLOEXEC);
        for standard in 0..=2 {
            if null >= 0 {
                libc::dup2(null, standard);
            }
        }
        libc::syscall(libc::SYS_close_range, 3, u32::MAX, 0);
    }
}

/// Moves `file` to descriptor 0 and closes all other descriptors.
pub fn keep_only_fd(file: OwnedFd) -> OwnedFd {
    // SAFETY: the caller is a dedicated process that uses no other descriptor afterwards. The result owns descriptor 0.
    unsafe {
        libc::dup2(file.into_raw_fd(), 0);
        libc::syscall(libc::SYS_close_range, 1, u32::MAX, 0);
        OwnedFd::from_raw_fd(0)
    }
}

/// Closes all descriptors but stdio, the next `extra_fds`, and `file`, which is renumbered and marked close-on-exec.
pub fn keep_stdio_and(file: OwnedFd, extra_fds: u32) -> io::Result<OwnedFd> {
    let next = 3 + extra_fds;
    let target_fd = RawFd::try_from(next).expect("few files");
    let number = file.into_raw_fd();
    // SAFETY: the caller is a dedicated process that uses no other descriptor afterwards. The result owns `target_fd`.
    unsafe {
        if number != target_fd {
            check_syscall(libc::dup3(number, target_fd, libc::O_CLOEXEC).into())?;
        }
        check_syscall(libc::syscall(libc::SYS_close_range, next + 1, u32::MAX, 0))?;
        Ok(OwnedFd::from_raw_fd(target_fd))
    }
}

/// Closes all descriptors except stdio and `kept`.
pub fn close_all_but(kept: impl Iterator<Item = RawFd>) -> io::Result<()> {
    let mut kept: Vec<libc::c_uint> = kept.map(RawFd::cast_unsigned).collect();
    kept.sort_unstable();
    let mut next = 3;
    for number in kept.into_iter().chain([libc::c_uint::MAX]) {
        if next < number {
            // SAFETY: the caller is a dedicated process that uses no other descriptor afterwards.
            check_syscall(unsafe { libc::syscall(libc::SYS_close_range, next, number - 1, 0) })?;
        }
        next = number.saturating_add(1);
    }
    Ok(())
}

/// Installs these files as stdin, stdout and stderr. None of them may already be a stdio descriptor.
pub fn set_stdio(files: [BorrowedFd<'_>; 3]) -> io::Result<()> {
    for (number, file) in (0..).zip(files) {
        // SAFETY: the arguments are plain integers, and users of stdio expect that it can be redirected.
        check_syscall(unsafe { libc::c_long::from(libc::dup2(file.as_raw_fd(), number)) })?;
    }
    Ok(())
}

/// Marks all descriptors close-on-exec except stdio and the next `extra_fds` descriptors.
pub fn limit_inherited_fds(extra_fds: u32) -> io::Result<()> {
    // SAFETY: plain integers; files stay open in this process.
    let result =
        unsafe { libc::syscall(libc::SYS_close_range, 3 + extra_fds, u32::MAX, libc::CLOSE_RANGE_CLOEXEC) };
    check_syscall(result).map(drop)
}

/// Sets the host UID and GID that own new files. The kernel then clears root's effective file capabilities.
pub fn set_fs_ids(user: u32, group: u32) {
    // SAFETY: the arguments are plain integers. The calls never fail, but have no effect without the privilege.
    unsafe {
        libc::setfsgid(group);
        libc::setfsuid(user);
    }
}

/// Joins a new session keyring, so that this process loses access to its parent's session keys.
pub fn new_session_keyring() -> io::Result<()> {
    const JOIN_SESSION_KEYRING: libc::c_long = 1;
    // SAFETY: a null name is valid, and makes the kernel create a new keyring.
    check_syscall(unsafe { libc::syscall(libc::SYS_keyctl, JOIN_SESSION_KEYRING, std::ptr::null::<u8>()) })
        .map(drop)
}

/// Makes the kernel reap exited children automatically. [`reset_signals`] undoes this.
pub fn ignore_sigchld() -> io::Result<()> {
    // SAFETY: no handler is set that could run.
    unsafe {
        nix::sys::signal::signal(nix::sys::signal::Signal::SIGCHLD, nix::sys::signal::SigHandler::SigIgn)
    }?;
    Ok(())
}

/// Sets the process title, truncated to the space of the original arguments. The arguments are unreadable afterwards.
pub fn set_process_title(title: &[u8]) -> io::Result<()> {
    let stat = procfs::process::Process::myself().and_then(|it| it.stat()).map_err(io::Error::other)?;
    let [Some(start), Some(end)] = [stat.arg_start, stat.arg_end].map(|it| usize::try_from(it?).ok()) else {
        return Err(io::ErrorKind::InvalidData.into());
    };
    let Some(capacity) = end.checked_sub(start + 1).filter(|_| start != 0) else { return Ok(()) };
    let length = title.len().min(capacity.saturating_sub(1));
    let arguments = std::ptr::with_exposed_provenance_mut::<u8>(start);
    // SAFETY: the kernel put the arguments in writable memory from `start` to `end`, and nothing reads them any more. A
    // non-zero last byte makes the kernel treat the area as a title.
    unsafe {
        arguments.write_bytes(0, capacity);
        arguments.copy_from_nonoverlapping(title.as_ptr(), length);
        arguments.add(capacity).write(b'.');
    }
    Ok(())
}

pub fn trim_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the function is thread-safe and accepts any argument.
    unsafe {
        libc::malloc_trim(0);
    }
}

fn check_syscall(result: libc::c_long) -> io::Result<libc::c_long> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}
