//! The handle of a container that was started or adopted.

use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::time::Duration;

use procfs::process::Process;
use rustix::io::Errno;
use rustix::param::clock_ticks_per_second;
use rustix::process::{Pid, PidfdGetfdFlags, pidfd_getfd};

use crate::atomic_files::read_bounded;
use crate::cgroup::{Cgroup, Usage};
use crate::confidential::InjectedFile;
use crate::container_directory::{self, ContainerDir};
use crate::error::ContainerError;
use crate::exit::{Exit, Outcome};
use crate::launch::injected_files;
use crate::process::proc_error;
use crate::process::{ProcessId, has_exited};
use crate::shim::FIRST_KEPT_FD;
use crate::signal::Signal;
use crate::sys;

const MAX_COMMAND_BYTES: u64 = 4096;

/// A container with a shim. Dropping the handle does not affect the container.
#[derive(Debug)]
pub struct Container {
    pub(crate) id: String,
    pub(crate) directory: ContainerDir,
    pub(crate) cgroup: Cgroup,
    pub(crate) init: ProcessId,
    pub(crate) shim_pidfd: OwnedFd,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerProcess {
    /// The PID inside the container.
    pub pid: i32,
    pub uid: u32,
    /// The CPU time since the process started.
    pub cpu_time: Duration,
    pub memory_bytes: u64,
    /// The command line, or the name in brackets if that is empty. The process can put any characters in it.
    pub command: String,
}

impl Container {
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    #[must_use]
    pub fn init_pid(&self) -> i32 {
        self.init.pid
    }

    /// Duplicates, in order, the descriptors that the shim holds for the daemon: see [`crate::ContainerSpec::kept`].
    /// Fails if the shim has exited or the kernel forbids ptrace (`kernel.yama.ptrace_scope=3`).
    pub fn retained_fds(&self) -> io::Result<Vec<OwnedFd>> {
        let mut files = Vec::new();
        for number in FIRST_KEPT_FD.. {
            match pidfd_getfd(&self.shim_pidfd, number, PidfdGetfdFlags::empty()) {
                Ok(file) => files.push(file),
                Err(Errno::BADF) => break,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(files)
    }

    /// Sends a signal to the container's PID 1, which ignores unhandled signals except `SIGKILL` and `SIGSTOP`. Returns
    /// [`ContainerError::NotRunning`] if the container has exited.
    pub fn signal(&self, signal: Signal) -> Result<(), ContainerError> {
        let failed = |source| ContainerError::Signal { id: self.id.clone(), signal, source };
        let not_running = || ContainerError::NotRunning { id: self.id.clone() };
        let init = self.init.open().map_err(failed)?.ok_or_else(not_running)?;
        match sys::send_signal(init.as_fd(), signal) {
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => Err(not_running()),
            other => other.map_err(failed),
        }
    }

    /// Sends the stop signal once, because many programs exit immediately on a second signal. Later calls do nothing,
    /// even after a daemon restart. A crash during this call may cause a second signal, but never loses the first.
    pub fn stop(&self, signal: Signal) -> Result<(), ContainerError> {
        let stop_marker = self.directory.join(container_directory::STOP_MARKER);
        if stop_marker.exists() {
            return Ok(());
        }
        self.signal(signal)?;
        // Ignore errors: a full disk must not keep a container from stopping.
        let _ = fs::File::create(stop_marker);
        Ok(())
    }

    /// Atomically replaces each changed injected file in the running container, and returns the replaced paths. Fails
    /// if the container has exited or has put something else at one of the paths.
    pub fn update_files(&self, files: &[InjectedFile]) -> Result<Vec<String>, ContainerError> {
        let failed = |source| ContainerError::UpdateFiles { id: self.id.clone(), source };
        let init = self.init.open().map_err(failed)?;
        let not_running = || ContainerError::NotRunning { id: self.id.clone() };
        let init = init.ok_or_else(not_running)?;
        let renewed = injected_files::update_files(&init, self.init.pid, files, &self.directory);
        renewed.map_err(
            |error| if has_exited(init.as_fd()).unwrap_or(false) { not_running() } else { failed(error) },
        )
    }

    /// Kills the container immediately. Returns [`ContainerError::NotRunning`] if it has exited.
    pub fn kill(&self) -> Result<(), ContainerError> {
        let failed = |source| ContainerError::Signal { id: self.id.clone(), signal: Signal::KILL, source };
        self.cgroup.kill_if_frozen().map_err(|error| failed(io::Error::other(error)))?;
        self.signal(Signal::KILL)
    }

    /// The pidfd becomes readable when the container has exited and [`Container::exit_status`] is available.
    #[must_use]
    pub fn shim_pidfd(&self) -> BorrowedFd<'_> {
        self.shim_pidfd.as_fd()
    }

    /// Returns `None` while the shim runs. If the shim was killed, this kills the container's remaining processes,
    /// whose exit no process would observe, and returns [`Outcome::Lost`].
    pub fn exit_status(&self) -> Result<Option<Outcome>, ContainerError> {
        let failed = |source| ContainerError::ExitStatus { id: self.id.clone(), source };
        if !has_exited(self.shim_pidfd.as_fd()).map_err(failed)? {
            return Ok(None);
        }
        match Exit::read(&self.directory).map_err(failed)? {
            Some(exit) => Ok(Some(Outcome::Exited(exit))),
            None => {
                self.cgroup.destroy().map_err(|error| failed(io::Error::other(error)))?;
                Ok(Some(Outcome::Lost))
            }
        }
    }

    /// Fails if the container has exited.
    pub fn stats(&self) -> Result<Usage, ContainerError> {
        let usage = self.cgroup.usage().map_err(|source| self.stats_error(source))?;
        let (received_bytes, sent_bytes) =
            network_bytes(self.init.pid).map_err(|source| self.stats_error(source))?;
        Ok(Usage { received_bytes, sent_bytes, ..usage })
    }

    /// Whether the container has anonymous volumes or writable copies of files, which are removed with it.
    pub fn has_private_mounts(&self) -> bool {
        match fs::read_dir(self.directory.join(container_directory::PRIVATE_MOUNTS_DIR)) {
            Ok(mut entries) => entries.next().is_some(),
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        }
    }

    /// Lists the container's processes, sorted by PID. Processes that exit during the call may be missing.
    pub fn processes(&self) -> Result<Vec<ContainerProcess>, ContainerError> {
        let members = self.cgroup.member_pids().map_err(|source| self.stats_error(source))?;
        let mut processes: Vec<ContainerProcess> =
            members.into_iter().filter_map(ContainerProcess::read).collect();
        processes.sort_by_key(|process| process.pid);
        Ok(processes)
    }

    fn stats_error(&self, source: io::Error) -> ContainerError {
        match source.kind() {
            io::ErrorKind::NotFound => ContainerError::NotRunning { id: self.id.clone() },
            _ => ContainerError::Stats { id: self.id.clone(), source },
        }
    }
}

impl ContainerProcess {
    /// Reads a process from `/proc`. Returns `None` if it has exited.
    fn read(pid: Pid) -> Option<Self> {
        let process = Process::new(pid.as_raw_pid()).ok()?;
        let (status, stat) = (process.status().ok()?, process.stat().ok()?);
        let cmdline = PathBuf::from(format!("/proc/{}/cmdline", process.pid));
        let arguments = read_bounded(&cmdline, MAX_COMMAND_BYTES).unwrap_or_default();
        let arguments = String::from_utf8_lossy(&arguments).replace('\0', " ");
        let command = match arguments.trim_end() {
            "" => format!("[{}]", stat.comm),
            arguments => arguments.to_owned(),
        };
        Some(Self {
            // The last `NSpid` value is the PID in the innermost namespace.
            pid: *status.nspid?.last()?,
            uid: status.euid,
            cpu_time: Duration::from_millis((stat.utime + stat.stime) * 1000 / clock_ticks_per_second()),
            memory_bytes: status.vmrss.unwrap_or(0) << 10,
            command,
        })
    }
}

/// Returns the bytes received and sent in a process's network namespace, excluding loopback traffic.
fn network_bytes(pid: i32) -> io::Result<(u64, u64)> {
    let devices = Process::new(pid).and_then(|it| it.dev_status()).map_err(proc_error)?;
    let devices = devices.values().filter(|it| it.name != "lo");
    Ok(devices.fold((0, 0), |(received, sent), it| (received + it.recv_bytes, sent + it.sent_bytes)))
}
