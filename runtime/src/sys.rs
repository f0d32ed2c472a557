//! System calls that no safe crate offers in the form needed here.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, IntoRawFd, OwnedFd, RawFd};

use rustix::mount::{MountAttrFlags, MountPropagationFlags};
use rustix::process::Pid;

use crate::signal::Signal;

/// `pidfd_send_signal`, for real-time signals too.
pub fn send_signal(process: BorrowedFd<'_>, signal: Signal) -> io::Result<()> {
    // SAFETY: plain integers, and a null pointer where the kernel fills in the default.
    let result = unsafe {
        libc::syscall(
            libc::SYS_pidfd_send_signal,
            process.as_raw_fd(),
            signal.number(),
            std::ptr::null::<libc::siginfo_t>(),
            0,
        )
    };
    check(result).map(drop)
}

/// Makes one mount refuse writes, not those below it. Programs may run from it, even if its place forbids that.
pub fn make_read_only(mount: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: `mount_attr` is plain data for which all zeroes is valid.
    let mut change: libc::mount_attr = unsafe { std::mem::zeroed() };
    change.attr_set = libc::MOUNT_ATTR_RDONLY;
    change.attr_clr = libc::MOUNT_ATTR_NOEXEC;
    change_mount(mount, &change, libc::AT_EMPTY_PATH)
}

/// A change of a mount, or of it and all below it.
#[derive(Debug, Clone, Copy)]
pub struct MountChange {
    pub set: MountAttrFlags,
    pub clear: MountAttrFlags,
    /// Whom it tells of mounts below it; nothing leaves that as it is.
    pub propagation: MountPropagationFlags,
    pub recursive: bool,
}

impl MountChange {
    /// None, of the mount itself.
    pub const NOTHING: Self = Self {
        set: MountAttrFlags::empty(),
        clear: MountAttrFlags::empty(),
        propagation: MountPropagationFlags::empty(),
        recursive: false,
    };

    /// These attributes for all mounts of a tree, which is untied from those that it is a copy of.
    pub const fn of_copy(set: MountAttrFlags) -> Self {
        Self { set, propagation: MountPropagationFlags::PRIVATE, recursive: true, ..Self::NOTHING }
    }
}

pub fn change_mounts(mount: BorrowedFd<'_>, change: MountChange) -> io::Result<()> {
    // SAFETY: as above.
    let mut attributes: libc::mount_attr = unsafe { std::mem::zeroed() };
    attributes.attr_set = u64::from(change.set.bits());
    attributes.attr_clr = u64::from(change.clear.bits());
    attributes.propagation = u64::from(change.propagation.bits());
    let deep = if change.recursive { libc::AT_RECURSIVE } else { 0 };
    change_mount(mount, &attributes, libc::AT_EMPTY_PATH | deep)
}

/// Shows the files of a mount that is attached nowhere yet, and of all below it, as those of other users: who has number 0 on
/// disk is the one that number 0 of the user namespace is.
pub fn map_owners(mount: BorrowedFd<'_>, users: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: as above.
    let mut attributes: libc::mount_attr = unsafe { std::mem::zeroed() };
    attributes.attr_set = libc::MOUNT_ATTR_IDMAP;
    attributes.userns_fd = u64::try_from(users.as_raw_fd()).expect("an open file's number");
    change_mount(mount, &attributes, libc::AT_EMPTY_PATH | libc::AT_RECURSIVE)
}

/// Whether the kernel has `mount_setattr`, which every container needs.
#[must_use]
pub fn has_mount_setattr() -> bool {
    // SAFETY: the kernel rejects the size 0 before it reads either pointer.
    let result = unsafe {
        libc::syscall(libc::SYS_mount_setattr, -1, c"".as_ptr(), 0, std::ptr::null::<u8>(), 0usize)
    };
    check(result).err().and_then(|error| error.raw_os_error()) != Some(libc::ENOSYS)
}

fn change_mount(mount: BorrowedFd<'_>, change: &libc::mount_attr, flags: libc::c_int) -> io::Result<()> {
    // SAFETY: the path is an empty string, as the flag asks for, and the structure has the size
    // that is passed.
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
    check(result).map(drop)
}

/// Which side of [`fork_into`] this is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fork {
    Child,
    Parent { child: i32 },
}

/// `CLONE_INTO_CGROUP`; the C library's crate has it in too narrow a type.
const CLONE_INTO_CGROUP: u64 = 0x2_0000_0000;

/// Namespaces that every container has to itself. That of cgroups is made once it is in its own.
pub const CONTAINER_NAMESPACES: i32 =
    libc::CLONE_NEWNS | libc::CLONE_NEWPID | libc::CLONE_NEWIPC | libc::CLONE_NEWUTS;

/// Forks a child into new namespaces. It is born in a version 2 cgroup, which costs no wait for a grace period as moving it
/// there would. The caller must have one thread only.
pub fn fork_into(cgroup: Option<BorrowedFd<'_>>, namespaces: i32) -> io::Result<Fork> {
    // SAFETY: `clone_args` is plain data for which all zeroes is valid.
    let mut arguments: libc::clone_args = unsafe { std::mem::zeroed() };
    arguments.exit_signal = libc::SIGCHLD as u64;
    arguments.flags = u64::from(namespaces.cast_unsigned());
    if let Some(cgroup) = cgroup {
        arguments.flags |= CLONE_INTO_CGROUP;
        arguments.cgroup = u64::try_from(cgroup.as_raw_fd()).expect("an open file's number");
    }
    // SAFETY: without CLONE_VM this is a fork: the child has its own copy of everything, and with
    // one thread no lock can be held by another.
    let result = unsafe {
        libc::syscall(libc::SYS_clone3, &raw mut arguments, std::mem::size_of::<libc::clone_args>())
    };
    match check(result)? {
        0 => Ok(Fork::Child),
        child => Ok(Fork::Parent { child: i32::try_from(child).expect("a process number") }),
    }
}

/// Forks a process that is this one's sibling: its parent is the parent of this one. By the older call, which filters of
/// system calls let through. The caller must have one thread only.
pub fn fork_sibling() -> io::Result<Fork> {
    const NOTHING: usize = 0;
    // SAFETY: as in [`fork_into`]; without a stack of its own the child goes on with a copy of this one.
    let result = unsafe {
        libc::syscall(libc::SYS_clone, libc::CLONE_PARENT | libc::SIGCHLD, NOTHING, NOTHING, NOTHING, NOTHING)
    };
    match check(result)? {
        0 => Ok(Fork::Child),
        child => Ok(Fork::Parent { child: i32::try_from(child).expect("a process number") }),
    }
}

/// The inner end of a terminal whose outer end this is: the one that programs run in.
pub fn open_inner_terminal(outer: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let unlocked: libc::c_int = 0;
    let flags = libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC;
    // SAFETY: the first call reads one integer, the second returns a new open file that nobody else owns.
    unsafe {
        check(libc::ioctl(outer.as_raw_fd(), libc::TIOCSPTLCK, &raw const unlocked).into())?;
        let inner = check(libc::ioctl(outer.as_raw_fd(), libc::TIOCGPTPEER, flags).into())?;
        Ok(OwnedFd::from_raw_fd(RawFd::try_from(inner).expect("an open file's number")))
    }
}

/// Sends a signal to a process group, real-time signals too.
pub fn signal_group(leader: Pid, signal: Signal) -> io::Result<()> {
    // SAFETY: plain integers.
    check(unsafe { libc::kill(-leader.as_raw_pid(), signal.number()) }.into()).map(drop)
}

/// Ends the process without running anything more of it.
pub fn exit_now(code: i32) -> ! {
    // SAFETY: `_exit` never returns and touches nothing.
    unsafe { libc::_exit(code) }
}

/// Sets every signal to its default and blocks none, as a new program expects.
pub fn reset_signals() -> io::Result<()> {
    /// The kernel's `struct sigaction`, all zeroes: the default, no flags.
    const DEFAULT: [u64; 4] = [0; 4];
    /// Bytes in the kernel's set of signals.
    const SET_BYTES: usize = 8;
    for number in 1..=64 {
        // SAFETY: the kernel reads a structure that is no larger than this. Not through the C
        // library, which keeps two signals to itself. It fails for SIGKILL and SIGSTOP, which
        // have no other disposition.
        unsafe {
            libc::syscall(
                libc::SYS_rt_sigaction,
                number,
                DEFAULT.as_ptr(),
                std::ptr::null_mut::<u8>(),
                SET_BYTES,
            )
        };
    }
    nix::sys::signal::SigSet::empty().thread_set_mask()?;
    Ok(())
}

/// Closes every file but the standard three, and those are let go to `/dev/null`: a process that
/// stays must not keep a pipe open that others wait on. `closed` is one of them, named so that
/// the caller says which file it is about.
pub fn close_all_but_standard(closed: RawFd) {
    debug_assert!(closed > 2, "a standard file is not closed");
    // SAFETY: the caller is a process of its own that uses no file after this.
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

/// Closes every file of this process but one, which gets another number.
pub fn keep_only(file: OwnedFd) -> OwnedFd {
    // SAFETY: the caller is a process of its own that uses no other file after this; number 0 is then owned by what is
    // returned.
    unsafe {
        libc::dup2(file.into_raw_fd(), 0);
        libc::syscall(libc::SYS_close_range, 1, u32::MAX, 0);
        OwnedFd::from_raw_fd(0)
    }
}

/// Closes every file of this process but the standard ones, so many that follow them, and one, which gets another number and is
/// closed with the next program.
pub fn keep_only_standard_and(file: OwnedFd, further: u32) -> io::Result<OwnedFd> {
    let next = 3 + further;
    let place = RawFd::try_from(next).expect("few files");
    let number = file.into_raw_fd();
    // SAFETY: the caller is a process of its own that uses no other file after this; this number is then owned by what is
    // returned.
    unsafe {
        if number != place {
            check(libc::dup3(number, place, libc::O_CLOEXEC).into())?;
        }
        check(libc::syscall(libc::SYS_close_range, next + 1, u32::MAX, 0))?;
        Ok(OwnedFd::from_raw_fd(place))
    }
}

/// Closes every file of this process but the standard ones and these.
pub fn close_all_but(kept: impl Iterator<Item = RawFd>) -> io::Result<()> {
    let mut kept: Vec<libc::c_uint> = kept.map(RawFd::cast_unsigned).collect();
    kept.sort_unstable();
    let mut next = 3;
    for number in kept.into_iter().chain([libc::c_uint::MAX]) {
        if next < number {
            // SAFETY: the caller is a process of its own that uses no other file after this.
            check(unsafe { libc::syscall(libc::SYS_close_range, next, number - 1, 0) })?;
        }
        next = number.saturating_add(1);
    }
    Ok(())
}

/// Makes these the standard input, output and error output. None of them may be one already.
pub fn set_standard_files(files: [BorrowedFd<'_>; 3]) -> io::Result<()> {
    for (number, file) in (0..).zip(files) {
        // SAFETY: plain integers; whoever uses a standard file expects that it may be another one.
        check(unsafe { libc::c_long::from(libc::dup2(file.as_raw_fd(), number)) })?;
    }
    Ok(())
}

/// Leaves the next program of this process only the standard files and so many that follow them.
pub fn hand_over_standard_files_and(further: u32) -> io::Result<()> {
    // SAFETY: plain integers; files stay open in this process.
    let result =
        unsafe { libc::syscall(libc::SYS_close_range, 3 + further, u32::MAX, libc::CLOSE_RANGE_CLOEXEC) };
    check(result).map(drop)
}

/// Files that this process makes from now on belong to these on the host. It takes rights away that only root has by itself.
pub fn own_files_as(user: u32, group: u32) {
    // SAFETY: plain integers. They never fail, but change nothing without the right to.
    unsafe {
        libc::setfsgid(group);
        libc::setfsuid(user);
    }
}

/// Leaves the keys of whoever started this process behind.
pub fn begin_key_session() -> io::Result<()> {
    const JOIN_SESSION_KEYRING: libc::c_long = 1;
    // SAFETY: without a name the kernel makes a new one.
    check(unsafe { libc::syscall(libc::SYS_keyctl, JOIN_SESSION_KEYRING, std::ptr::null::<u8>()) }).map(drop)
}

/// Has the kernel collect the children that end. [`reset_signals`] undoes it.
pub fn ignore_children() -> io::Result<()> {
    // SAFETY: no handler is set that could run.
    unsafe {
        nix::sys::signal::signal(nix::sys::signal::Signal::SIGCHLD, nix::sys::signal::SigHandler::SigIgn)
    }?;
    Ok(())
}

/// Changes what the list of processes shows, within the room that the arguments of this process take. The arguments cannot
/// be read after.
pub fn set_title(title: &[u8]) -> io::Result<()> {
    /// Fields between the command and the address of the arguments in `/proc/self/stat`.
    const FIELDS_BETWEEN: usize = 45;
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    let fields = stat.rsplit_once(')').map(|(_, fields)| fields).unwrap_or_default();
    let mut addresses = fields.split_ascii_whitespace().skip(FIELDS_BETWEEN).map(str::parse::<usize>);
    let (Some(Ok(start)), Some(Ok(end))) = (addresses.next(), addresses.next()) else {
        return Err(io::ErrorKind::InvalidData.into());
    };
    let Some(room) = end.checked_sub(start + 1).filter(|_| start != 0) else { return Ok(()) };
    let length = title.len().min(room.saturating_sub(1));
    let arguments = std::ptr::with_exposed_provenance_mut::<u8>(start);
    // SAFETY: the kernel put the arguments there, writable, from `start` to `end`; nobody reads them any more. One byte at
    // their end that is not zero tells the kernel that they are a title now.
    unsafe {
        arguments.write_bytes(0, room);
        arguments.copy_from_nonoverlapping(title.as_ptr(), length);
        arguments.add(room).write(b'.');
    }
    Ok(())
}

/// Gives memory that the allocator holds free back to the kernel.
pub fn trim_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: no arguments that could be wrong; thread-safe.
    unsafe {
        libc::malloc_trim(0);
    }
}

fn check(result: libc::c_long) -> io::Result<libc::c_long> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}
