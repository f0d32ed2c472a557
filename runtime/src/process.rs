//! Identifies a process by PID, start time and boot ID, so that a reused PID is never mistaken for it.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};

use procfs::ProcError;
use procfs::process::Process;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use serde::{Deserialize, Serialize};

/// The identity of a process on this host, which may have exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessId {
    /// The host PID.
    pub pid: i32,
    /// Clock ticks from boot to the start of the process, field 22 of `/proc/PID/stat`.
    pub started_ticks: u64,
    /// The boot ID, because a PID and start time can recur after a reboot. It is `None` in records of older versions.
    #[serde(default)]
    pub boot: Option<u64>,
}

impl ProcessId {
    /// Identifies the process that currently has this PID.
    pub fn from_pid(pid: i32) -> io::Result<Self> {
        Ok(Self { pid, started_ticks: started_ticks(pid)?, boot: Some(current_boot_id()?) })
    }

    /// Opens a pidfd for the process; `None` if the process has exited and was reaped.
    pub fn open(self) -> io::Result<Option<OwnedFd>> {
        let Some(pid) = Pid::from_raw(self.pid) else {
            return Ok(None);
        };
        if self.boot.is_some() && self.boot != Some(current_boot_id()?) {
            return Ok(None);
        }
        let pidfd = match pidfd_open(pid, PidfdFlags::empty()) {
            Ok(pidfd) => pidfd,
            Err(rustix::io::Errno::SRCH | rustix::io::Errno::INVAL) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        // Check the start time to detect a reused PID. Do so after opening the pidfd, which pins one process.
        match started_ticks(self.pid) {
            Ok(ticks) if ticks == self.started_ticks => Ok(Some(pidfd)),
            Ok(_) => Ok(None),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Returns the first 64 bits of the kernel's random boot ID.
pub fn current_boot_id() -> io::Result<u64> {
    const BOOT_ID_DIGITS: usize = 16;
    let id = procfs::sys::kernel::random::boot_id().map_err(proc_error)?;
    let digits: String = id.chars().filter(char::is_ascii_hexdigit).take(BOOT_ID_DIGITS).collect();
    u64::from_str_radix(&digits, 16).map_err(io::Error::other)
}

fn started_ticks(pid: i32) -> io::Result<u64> {
    Ok(Process::new(pid).and_then(|it| it.stat()).map_err(proc_error)?.starttime)
}

/// The kind is `NotFound` if the process has exited.
pub(crate) fn proc_error(error: ProcError) -> io::Error {
    match error {
        ProcError::NotFound(_) => io::Error::new(io::ErrorKind::NotFound, error),
        _ => io::Error::other(error),
    }
}

pub fn has_exited(pidfd: BorrowedFd<'_>) -> io::Result<bool> {
    let mut fds = [PollFd::new(&pidfd, PollFlags::IN)];
    let now = Timespec { tv_sec: 0, tv_nsec: 0 };
    Ok(poll(&mut fds, Some(&now))? > 0)
}

/// The lowest `oom_score_adj` that still allows an OOM kill.
const PROTECTED_OOM_SCORE: &str = "-999";

/// Makes the kernel kill this process last. This has no effect without `CAP_SYS_RESOURCE`.
pub fn protect_from_oom_killer() {
    let _ = std::fs::write("/proc/self/oom_score_adj", PROTECTED_OOM_SCORE);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_with_parentheses_does_not_shift_the_start_time() {
        let own = rustix::thread::gettid().as_raw_pid();
        let before = started_ticks(own).unwrap();
        for name in [c"a) b (c", c"caf\xe9"] {
            rustix::thread::set_name(name).unwrap();
            assert_eq!(started_ticks(own).unwrap(), before);
        }
        assert_eq!(started_ticks(i32::MAX).unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn a_reused_pid_is_another_process() {
        let own_pid = i32::try_from(std::process::id()).unwrap();
        let me = ProcessId::from_pid(own_pid).unwrap();
        assert!(me.open().unwrap().is_some());
        let other = ProcessId { started_ticks: me.started_ticks + 1, ..me };
        assert!(other.open().unwrap().is_none());
    }

    #[test]
    fn the_same_pid_and_time_after_a_reboot_are_another_process() {
        let me = ProcessId::from_pid(i32::try_from(std::process::id()).unwrap()).unwrap();
        let before = ProcessId { boot: me.boot.map(|boot| boot ^ 1), ..me };
        assert!(before.open().unwrap().is_none());
        let legacy_json = format!(r#"{{"pid":{},"started_ticks":{}}}"#, me.pid, me.started_ticks);
        let read: ProcessId = serde_json::from_str(&legacy_json).unwrap();
        assert!(read.open().unwrap().is_some());
    }
}
