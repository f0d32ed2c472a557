//! A minimal init for containers whose command is not designed to be PID 1. It forwards signals, reaps orphans and
//! exits with the command's exit code.
//!
//! Programs write to the log through `/proc/1/fd/1`, which the kernel allows only if they may also read the memory of
//! PID 1. This process holds the shim's memory, including secrets, so it executes a small program that holds none
//! (`runtime/init/main.rs`). If the host forbids that, this process stays the init and is not dumpable.

use std::ffi::CString;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{OwnedFd, RawFd};

use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{ForkResult, Pid, fexecve, fork};
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};

use crate::sys::{self, exit_now};

const PROGRAM: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/init"));
/// A process that a signal killed has this value plus the signal number as its exit code, as in a shell.
const SIGNAL_EXIT_BASE: i32 = 128;

/// Returns a sealed copy of the init program. Call it before the container's ulimits apply.
pub fn load_program() -> io::Result<OwnedFd> {
    let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    // Kernels before 6.3 reject the flag `EXEC`, and do not need it.
    let memfd = memfd_create("init", flags | MemfdFlags::EXEC).or_else(|_| memfd_create("init", flags))?;
    let mut file = File::from(memfd);
    file.write_all(PROGRAM)?;
    fcntl_add_seals(&file, SealFlags::SEAL | SealFlags::SHRINK | SealFlags::GROW | SealFlags::WRITE)?;
    Ok(file.into())
}

/// Forks and returns in the child. The parent stays behind as the init process, with the command's `environment`.
pub fn continue_in_child(report: RawFd, program: Option<OwnedFd>, environment: &[CString]) -> io::Result<()> {
    set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    SigSet::all().thread_set_mask()?;
    let (mut ready, not_ready) = io::pipe()?;
    // SAFETY: the process is single-threaded, so the child may call any function.
    match unsafe { fork() }? {
        ForkResult::Child => {
            // The pipe closes when the init process is ready, so that the command can use `/proc/1` at once.
            drop(not_ready);
            ready.read_to_end(&mut Vec::new())?;
            Ok(SigSet::empty().thread_set_mask()?)
        }
        ForkResult::Parent { child } => {
            if let (Some(program), Ok(pid)) = (program, CString::new(child.to_string())) {
                let _ = fexecve(program, &[c"init", &pid], environment);
            }
            // Close this copy of `report`, because the shim considers the command started only once all copies are
            // closed.
            sys::close_inherited_fds(report);
            exit_now(reap_until_exit(child))
        }
    }
}

/// Forwards signals and reaps children until the command exits, then returns its exit code.
fn reap_until_exit(command: Pid) -> i32 {
    // The call cannot fail, because the name is short.
    let _ = rustix::thread::set_name(c"init");
    let signals = SigSet::all();
    loop {
        if let Some(code) = reap_exited(command) {
            return code;
        }
        match signals.wait() {
            Ok(Signal::SIGCHLD) | Err(_) => {}
            // The command may have exited meanwhile.
            Ok(signal) => drop(kill(command, signal)),
        }
    }
}

/// Reaps all exited children, and returns the command's exit code if the command is among them.
fn reap_exited(command: Pid) -> Option<i32> {
    loop {
        match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
            Ok(WaitStatus::Exited(pid, code)) if pid == command => return Some(code),
            Ok(WaitStatus::Signaled(pid, signal, _)) if pid == command => {
                return Some(SIGNAL_EXIT_BASE + signal as i32);
            }
            Ok(WaitStatus::StillAlive) => return None,
            Ok(_) | Err(nix::errno::Errno::EINTR) => {}
            // This should be unreachable: no child is left, but the command was never reaped.
            Err(_) => return Some(SIGNAL_EXIT_BASE),
        }
    }
}
