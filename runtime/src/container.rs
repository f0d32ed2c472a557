//! The handle of a container that was started or found again.

use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::time::Duration;

use rustix::io::Errno;
use rustix::param::clock_ticks_per_second;
use rustix::process::{Pid, PidfdGetfdFlags, pidfd_getfd};

use crate::atomic_files::read_bounded;
use crate::cgroup::{Cgroup, Usage};
use crate::confidential::GivenFile;
use crate::container_directory::{self, Directory};
use crate::error::ContainerError;
use crate::exit::{Exit, Outcome};
use crate::launch::given_files;
use crate::process::{ProcessId, ended};
use crate::shim::FIRST_KEPT;
use crate::signal::Signal;
use crate::sys;

/// Of the arguments of a process, as many as are shown.
const COMMAND_LIMIT_BYTES: u64 = 4096;

/// A container with a shim. The handle owns nothing: dropping it changes nothing.
#[derive(Debug)]
pub struct Container {
    pub(crate) id: String,
    pub(crate) directory: Directory,
    pub(crate) cgroup: Cgroup,
    pub(crate) init: ProcessId,
    pub(crate) shim: OwnedFd,
}

/// A process of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Process {
    /// Its number inside of the container.
    pub pid: i32,
    pub uid: u32,
    /// CPU time since its start.
    pub cpu: Duration,
    pub memory_bytes: u64,
    /// With its arguments; only the name, in brackets, where it has none. Whatever a program calls itself: any characters.
    pub command: String,
}

impl Container {
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Number of the container's first process on the host.
    #[must_use]
    pub fn init_pid(&self) -> i32 {
        self.init.pid
    }

    /// Copies of the files that the container's shim keeps for the daemon, in their order: see [`crate::ContainerSpec::kept`].
    ///
    /// # Errors
    /// The shim has ended, or the kernel lets nobody look into processes (`kernel.yama.ptrace_scope=3`).
    pub fn kept(&self) -> io::Result<Vec<OwnedFd>> {
        let mut files = Vec::new();
        for number in FIRST_KEPT.. {
            match pidfd_getfd(&self.shim, number, PidfdGetfdFlags::empty()) {
                Ok(file) => files.push(file),
                Err(Errno::BADF) => break,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(files)
    }

    /// Sends a signal to the first process. As process 1 of its namespace it ignores every signal
    /// that it does not handle, except `SIGKILL` and `SIGSTOP`.
    ///
    /// # Errors
    /// [`ContainerError::NotRunning`] where it has ended.
    pub fn signal(&self, signal: Signal) -> Result<(), ContainerError> {
        let failed = |source| ContainerError::Signal { id: self.id.clone(), signal, source };
        let not_running = || ContainerError::NotRunning { id: self.id.clone() };
        let init = self.init.open().map_err(failed)?.ok_or_else(not_running)?;
        match sys::send_signal(init.as_fd(), signal) {
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => Err(not_running()),
            other => other.map_err(failed),
        }
    }

    /// Asks the container to end, once: many programs take a second signal for "at once". Whoever asks again, after a restart
    /// too, only waits. A crash at this very moment may send it twice, but never not at all.
    ///
    /// # Errors
    /// As [`Self::signal`].
    pub fn stop(&self, signal: Signal) -> Result<(), ContainerError> {
        let asked = self.directory.join(container_directory::ASKED_TO_STOP);
        if asked.exists() {
            return Ok(());
        }
        self.signal(signal)?;
        // A disk may be too full for that; it is no reason to go on running.
        let _ = fs::File::create(asked);
        Ok(())
    }

    /// Makes the files that it was given equal to these, while it runs: whoever opens one finds the old content or the new.
    /// Answers the paths of those that were exchanged.
    ///
    /// # Errors
    /// The container has ended, or has put something else in their place.
    pub fn renew_files(&self, files: &[GivenFile]) -> Result<Vec<String>, ContainerError> {
        let failed = |source| ContainerError::RenewFiles { id: self.id.clone(), source };
        let init = self.init.open().map_err(failed)?;
        let not_running = || ContainerError::NotRunning { id: self.id.clone() };
        let init = init.ok_or_else(not_running)?;
        let renewed = given_files::renew(&init, self.init.pid, files, &self.directory);
        renewed
            .map_err(|error| if ended(init.as_fd()).unwrap_or(false) { not_running() } else { failed(error) })
    }

    /// Kills the container at once.
    ///
    /// # Errors
    /// [`ContainerError::NotRunning`] where it has ended.
    pub fn kill(&self) -> Result<(), ContainerError> {
        let failed = |source| ContainerError::Signal { id: self.id.clone(), signal: Signal::KILL, source };
        self.cgroup.kill_if_frozen().map_err(|error| failed(io::Error::other(error)))?;
        self.signal(Signal::KILL)
    }

    /// A handle of the shim: it polls readable when the container has ended, and then
    /// [`Container::exit_status`] tells how.
    #[must_use]
    pub fn shim_pidfd(&self) -> BorrowedFd<'_> {
        self.shim.as_fd()
    }

    /// How the container ended; `None` while its shim lives.
    ///
    /// Where the shim was killed, what is left of the container is killed too before this
    /// returns [`Outcome::Lost`]: nobody would notice its end any more.
    ///
    /// # Errors
    /// Where the record cannot be read, or a lost container cannot be killed.
    pub fn exit_status(&self) -> Result<Option<Outcome>, ContainerError> {
        let failed = |source| ContainerError::ExitStatus { id: self.id.clone(), source };
        if !ended(self.shim.as_fd()).map_err(failed)? {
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

    /// What the container uses now.
    ///
    /// # Errors
    /// Where it has ended, or the kernel's figures cannot be read.
    pub fn stats(&self) -> Result<Usage, ContainerError> {
        let usage = self.cgroup.usage().map_err(|source| self.no_figures(source))?;
        let (received_bytes, sent_bytes) =
            network_bytes(self.init.pid).map_err(|source| self.no_figures(source))?;
        Ok(Usage { received_bytes, sent_bytes, ..usage })
    }

    /// Its processes now, by their numbers. Those that end meanwhile may be missing.
    ///
    /// # Errors
    /// As [`Self::stats`].
    pub fn processes(&self) -> Result<Vec<Process>, ContainerError> {
        let members = self.cgroup.members().map_err(|source| self.no_figures(source))?;
        let mut processes: Vec<Process> = members.into_iter().filter_map(Process::read).collect();
        processes.sort_by_key(|process| process.pid);
        Ok(processes)
    }

    fn no_figures(&self, source: io::Error) -> ContainerError {
        match source.kind() {
            io::ErrorKind::NotFound => ContainerError::NotRunning { id: self.id.clone() },
            _ => ContainerError::Stats { id: self.id.clone(), source },
        }
    }
}

impl Process {
    /// `None` where it has ended.
    fn read(pid: Pid) -> Option<Self> {
        /// Fields between the command, which may hold anything, and the user time.
        const FIELDS_BETWEEN: usize = 11;
        let directory = PathBuf::from(format!("/proc/{}", pid.as_raw_pid()));
        let status = fs::read_to_string(directory.join("status")).ok()?;
        let field = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
            Some(line?.split_ascii_whitespace())
        };
        let stat = fs::read_to_string(directory.join("stat")).ok()?;
        let times = stat.rsplit_once(')')?.1.split_ascii_whitespace().skip(FIELDS_BETWEEN).take(2);
        let ticks: u64 = times.filter_map(|time| time.parse::<u64>().ok()).sum();
        let arguments = read_bounded(&directory.join("cmdline"), COMMAND_LIMIT_BYTES).unwrap_or_default();
        let arguments = String::from_utf8_lossy(&arguments).replace('\0', " ");
        let command = match arguments.trim_end() {
            "" => format!("[{}]", field("Name")?.next()?),
            arguments => arguments.to_owned(),
        };
        Some(Self {
            // The last of its numbers is that of the innermost namespace.
            pid: field("NSpid")?.next_back()?.parse().ok()?,
            uid: field("Uid")?.nth(1)?.parse().ok()?,
            cpu: Duration::from_millis(ticks * 1000 / clock_ticks_per_second()),
            memory_bytes: field("VmRSS").and_then(|mut kib| kib.next()?.parse().ok()).unwrap_or(0) << 10,
            command,
        })
    }
}

/// Received and sent in the network namespace of a process, but for what stays in it.
fn network_bytes(pid: i32) -> io::Result<(u64, u64)> {
    /// Where the bytes that were sent are counted, behind the device's name.
    const SENT: usize = 8;
    let (mut received, mut sent) = (0, 0);
    for line in fs::read_to_string(format!("/proc/{pid}/net/dev"))?.lines() {
        let Some((_, counts)) = line.split_once(':').filter(|(name, _)| name.trim() != "lo") else {
            continue;
        };
        let counts: Vec<u64> =
            counts.split_ascii_whitespace().filter_map(|count| count.parse().ok()).collect();
        received += counts.first().copied().unwrap_or(0);
        sent += counts.get(SENT).copied().unwrap_or(0);
    }
    Ok((received, sent))
}
