//! A process that keeps one of the daemon's descriptors open after the daemon exits, so that the next daemon can
//! retrieve it. Examples are the socket that owns the firewall's tables and the namespace of the encrypted tunnels. A
//! holder can also run a subcommand of the daemon's program, with the descriptor as stdin.
//!
//! A holder is a shim without a container. Containers and their shims never inherit the descriptor: they are not
//! children of the holder, and the spawner closes its copy before it reads the next request.

use std::convert::Infallible;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::Command;

use rustix::event::{PollFd, PollFlags, Timespec, pause, poll};
use rustix::pipe::{PipeFlags, pipe_with};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, Signal, pidfd_getfd, pidfd_open, pidfd_send_signal};

use super::Spawner;
use super::client::kill_and_wait;
use crate::cgroup::ShimCgroup;
use crate::sys;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeldResource {
    /// The socket that owns the firewall's tables.
    Firewall,
    /// The network namespace of encrypted tunnels.
    Tunnels,
    /// The network namespace of the HTTP proxy.
    Proxy,
    /// The DNS server's connection to the daemon that started it.
    DnsServer,
}

impl HeldResource {
    const ALL: [Self; 4] = [Self::Firewall, Self::Tunnels, Self::Proxy, Self::DnsServer];

    /// The process title after the program name. Operators see the title, and later daemons find the holder by it.
    const fn process_title(self) -> &'static str {
        match self {
            Self::Firewall => "(keeps the firewall's tables)",
            Self::Tunnels => "(keeps the encrypted tunnels)",
            Self::Proxy => "(supervises the HTTP proxy)",
            Self::DnsServer => "(answers DNS queries)",
        }
    }
}
const START_TIMEOUT: Timespec = Timespec { tv_sec: 10, tv_nsec: 0 };
const MAX_ERROR_BYTES: u64 = 1_024;
const HELD_FD: i32 = 0;

/// A handle to a helper process that keeps a descriptor open across daemon restarts. Dropping it kills nothing.
/// It has the pidfd and the PID.
#[derive(Debug)]
pub struct FdHolder(OwnedFd, i32);

impl FdHolder {
    /// Finds a holder that this daemon or an earlier daemon started.
    pub(crate) fn find(cgroup: &ShimCgroup, resource: HeldResource) -> Option<Self> {
        Self::find_all(cgroup, resource).next()
    }

    /// Finds all holders of `resource`. There are several while one holder replaces another.
    pub(crate) fn find_all(
        cgroup: &ShimCgroup,
        resource: HeldResource,
    ) -> impl Iterator<Item = Self> + use<> {
        cgroup.member_pids().into_iter().filter_map(move |pid| Self::open(pid, resource))
    }

    fn open(pid: i32, resource: HeldResource) -> Option<Self> {
        let process = pidfd_open(Pid::from_raw(pid)?, PidfdFlags::empty()).ok()?;
        let title = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        title
            .starts_with(format!("swarm-shim {}", resource.process_title()).as_bytes())
            .then_some(Self(process, pid))
    }

    /// Starts a holder with a copy of `file`. The holder runs `subcommand` unless that is empty.
    pub(crate) fn start(
        spawner: &Spawner,
        resource: HeldResource,
        file: BorrowedFd<'_>,
        subcommand: &[&OsStr],
    ) -> io::Result<Self> {
        let (ready_reader, ready_writer) = pipe_with(PipeFlags::CLOEXEC)?;
        let arguments: Vec<OsString> =
            [resource.process_title().as_ref()].iter().chain(subcommand).map(Into::into).collect();
        let (process, id) = spawner.fork(&arguments, file, &ready_writer)?;
        drop(ready_writer);
        let mut error_text = String::new();
        if poll(&mut [PollFd::new(&ready_reader, PollFlags::IN)], Some(&START_TIMEOUT))? > 0 {
            File::from(ready_reader).take(MAX_ERROR_BYTES).read_to_string(&mut error_text)?;
        }
        // Test now that the descriptor can be retrieved, or the next daemon could not take over the held resource.
        let start_error = || match error_text.trim() {
            "" => io::Error::other(
                "cannot start the helper process that keeps the firewall, encrypted tunnels or routes active \
                 while swarmd restarts: the process was not found after launch",
            ),
            error_text => io::Error::other(error_text),
        };
        let found = Self::open(id.pid, resource).filter(|_| spawner.cgroup().member_pids().contains(&id.pid));
        match found.ok_or_else(start_error).and_then(|found| found.duplicate_fd()) {
            Ok(_) => Ok(Self(process, id.pid)),
            Err(error) => Self(process, id.pid).kill().and(Err(error)),
        }
    }

    /// Returns a duplicate of the held descriptor. Fails if the holder has exited, or the kernel forbids ptrace access
    /// (`kernel.yama.ptrace_scope=3`).
    pub fn duplicate_fd(&self) -> io::Result<OwnedFd> {
        Ok(pidfd_getfd(&self.0, HELD_FD, PidfdGetfdFlags::empty())?)
    }

    /// Returns the holder's pidfd, which becomes readable when the process exits.
    pub fn pidfd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }

    /// Sends SIGTERM without waiting.
    pub fn terminate(&self) {
        // This fails only if the process has exited.
        let _ = pidfd_send_signal(&self.0, Signal::TERM);
    }

    /// Kills the processes that the holder's subcommand has started, and waits for their exit. Fails if there are none.
    pub fn kill_children(&self) -> io::Result<()> {
        let children = || fs::read_to_string(format!("/proc/{0}/task/{0}/children", self.1));
        let open = |pid: &str| pidfd_open(Pid::from_raw(pid.parse().ok()?)?, PidfdFlags::empty()).ok();
        let listed = children()?;
        let mut found = Vec::from_iter(listed.split_whitespace().filter_map(|it| Some((it, open(it)?))));
        // A PID may have been reused before its pidfd was opened.
        let current = children()?;
        found.retain(|(pid, _)| current.split_whitespace().any(|it| it == *pid));
        if found.is_empty() {
            return Err(io::ErrorKind::NotFound.into());
        }
        found.iter().try_for_each(|it| kill_and_wait(it.1.as_fd()))
    }

    /// Kills the holder and waits for its exit. This closes the held file unless another process has it open.
    pub fn kill(self) -> io::Result<()> {
        kill_and_wait(self.0.as_fd())
    }
}

pub fn is_holder_command(arguments: &[OsString]) -> bool {
    let title = arguments.first();
    title.is_some_and(|title| HeldResource::ALL.iter().any(|resource| title == resource.process_title()))
}

/// The holder's main function: sleeps until it is killed, or executes the requested subcommand. Stdin is the held file.
pub fn run_holder(arguments: &[OsString]) -> io::Result<Infallible> {
    crate::process::protect_from_oom_killer();
    if let [title, subcommand @ ..] = arguments
        && !subcommand.is_empty()
    {
        let mut name = OsString::from("swarm-shim ");
        name.push(title);
        return Err(Command::new("/proc/self/exe").arg0(name).args(subcommand).exec());
    }
    let _ = rustix::thread::set_name(c"swarm-shim");
    // Closing all other descriptors also closes the pipe on which the daemon waits for the start.
    let _file = sys::keep_only_fd(io::stdin().as_fd().try_clone_to_owned()?);
    loop {
        pause();
    }
}
