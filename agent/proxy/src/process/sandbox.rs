//! Removes the proxy's privileges. It must run before any thread exists, because threads inherit the result.

use std::collections::BTreeMap;
use std::fs;
use std::os::fd::OwnedFd;
use std::path::Path;

use anyhow::Context;
use nix::sched::{CloneFlags, setns};
use nix::unistd::{self, Gid, Uid};
use rustix::process::{Resource, Rlimit, Signal, getrlimit, set_parent_process_death_signal, setrlimit};
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
};

use super::NOBODY_ID;

/// The heap and stack limit: about 200 KiB for each of 10,000 connections. Above it, the proxy aborts and is restarted.
/// It includes the 1 GiB that mimalloc reserves at first use.
const MAX_MEMORY_BYTES: u64 = 2 << 30;
/// The descriptor limit: enough for 10,000 client connections plus their backend connections and pools.
const MAX_OPEN_FILES: u64 = 65_536;

#[rustfmt::skip]
const ALLOWED_SYSCALLS: &[libc::c_long] = {
    use libc::*;
    &[
        // Sockets.
        SYS_accept4, SYS_connect, SYS_getsockopt, SYS_setsockopt, SYS_getsockname, SYS_getpeername, SYS_shutdown,
        SYS_recvfrom, SYS_recvmsg, SYS_sendto, SYS_sendmsg, SYS_socketpair,
        // File descriptors, log files and the stored routing table.
        SYS_read, SYS_readv, SYS_write, SYS_writev, SYS_close, SYS_fcntl, SYS_openat, SYS_renameat2, SYS_statx,
        SYS_fstat, SYS_newfstatat, SYS_pread64, SYS_pwrite64, SYS_ftruncate,
        // Events and time.
        SYS_epoll_create1, SYS_epoll_ctl, SYS_epoll_pwait, SYS_eventfd2, SYS_ppoll, SYS_futex, SYS_clock_gettime,
        SYS_clock_nanosleep, SYS_nanosleep, SYS_gettimeofday, SYS_restart_syscall, SYS_getrandom,
        // Memory.
        SYS_brk, SYS_mmap, SYS_munmap, SYS_mremap, SYS_mprotect, SYS_madvise,
        // Threads and signals. `clone3` is allowed here so that the other seccomp filter can fail it with ENOSYS.
        SYS_clone3, SYS_set_robust_list, SYS_rseq, SYS_sched_yield, SYS_sched_getaffinity, SYS_getcpu, SYS_gettid,
        SYS_getpid, SYS_rt_sigaction, SYS_rt_sigprocmask, SYS_rt_sigreturn, SYS_sigaltstack, SYS_tgkill, SYS_exit,
        SYS_exit_group,
    ]
};

#[cfg(target_arch = "x86_64")]
const ALLOWED_ARCH_SYSCALLS: &[libc::c_long] = &[
    libc::SYS_epoll_wait,
    libc::SYS_poll,
    libc::SYS_open,
    libc::SYS_stat,
    libc::SYS_rename,
    libc::SYS_renameat,
];
/// The number of `renameat`, for which the libc crate has no constant on some arm64 targets.
#[cfg(not(target_arch = "x86_64"))]
const ALLOWED_ARCH_SYSCALLS: &[libc::c_long] = &[38];

pub fn enter(namespace: OwnedFd, log_directory: &Path) -> anyhow::Result<()> {
    setns(namespace, CloneFlags::CLONE_NEWNET).context("cannot enter the network namespace")?;
    rustix::thread::set_name(c"swarm-ingress").context("cannot set the process name")?;
    lower_oom_score().context("cannot set oom_score_adj")?;
    set_limit(Resource::Data, MAX_MEMORY_BYTES).context("cannot limit memory")?;
    set_limit(Resource::Nofile, MAX_OPEN_FILES).context("cannot limit open files")?;
    set_limit(Resource::Core, 0).context("cannot disable core dumps")?;
    unistd::chroot(log_directory).with_context(|| format!("cannot chroot to {}", log_directory.display()))?;
    unistd::chdir("/").context("cannot change to the new root directory")?;
    unistd::setgroups(&[]).context("cannot drop supplementary groups")?;
    unistd::setgid(Gid::from_raw(NOBODY_ID)).context("cannot change the group")?;
    unistd::setuid(Uid::from_raw(NOBODY_ID)).context("cannot change the user")?;
    // Die with the supervisor, or a hung proxy would keep the ports. Set after `setuid`, which clears the setting.
    set_parent_process_death_signal(Some(Signal::KILL)).context("cannot set the parent death signal")?;
    rustix::thread::set_no_new_privs(true).context("cannot set no_new_privs")?;
    restrict_system_calls().context("cannot install the seccomp filter")
}

/// Makes the kernel kill the proxy after all tasks.
fn lower_oom_score() -> std::io::Result<()> {
    match fs::write("/proc/self/oom_score_adj", "-998") {
        // Lowering the score needs CAP_SYS_RESOURCE. The process then has no OOM protection anyway.
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => Ok(()),
        result => result,
    }
}

/// Sets a resource limit, or uses the current hard limit if that is lower and cannot be raised.
fn set_limit(resource: Resource, value: u64) -> rustix::io::Result<()> {
    let set = |value| setrlimit(resource, Rlimit { current: Some(value), maximum: Some(value) });
    set(value).or_else(|_| set(getrlimit(resource).maximum.map_or(value, |it| it.min(value))))
}

fn restrict_system_calls() -> anyhow::Result<()> {
    let first_argument = |operation, value: libc::c_int| {
        SeccompRule::new(vec![SeccompCondition::new(0, SeccompCmpArgLen::Dword, operation, value as u64)?])
    };
    let mut allowed: BTreeMap<_, _> =
        ALLOWED_SYSCALLS.iter().chain(ALLOWED_ARCH_SYSCALLS).map(|it| (*it, Vec::new())).collect();
    let is_thread = SeccompCmpOp::MaskedEq(libc::CLONE_THREAD as u64);
    allowed.insert(libc::SYS_clone, vec![first_argument(is_thread, libc::CLONE_THREAD)?]);
    allowed.insert(libc::SYS_socket, vec![first_argument(SeccompCmpOp::Eq, libc::AF_INET)?]);
    allowed.insert(libc::SYS_prctl, vec![first_argument(SeccompCmpOp::Eq, libc::PR_SET_NAME)?]);
    // Seccomp cannot read the flags of `clone3`, so fail it with ENOSYS, which makes glibc fall back to `clone`.
    let clone3 = BTreeMap::from([(libc::SYS_clone3, Vec::new())]);
    install_filter(clone3, SeccompAction::Allow, SeccompAction::Errno(libc::ENOSYS as u32))?;
    install_filter(allowed, SeccompAction::Errno(libc::EPERM as u32), SeccompAction::Allow)
}

fn install_filter(
    rules: BTreeMap<i64, Vec<SeccompRule>>,
    otherwise: SeccompAction,
    matched: SeccompAction,
) -> anyhow::Result<()> {
    let filter = SeccompFilter::new(rules, otherwise, matched, std::env::consts::ARCH.try_into()?)?;
    Ok(seccompiler::apply_filter(&BpfProgram::try_from(filter)?)?)
}
