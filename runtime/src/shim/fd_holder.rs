//! A process that holds one open file of the daemon, so that the file stays open when the daemon ends, and the next one takes it
//! back. The daemon has one for the socket that its firewall's tables belong to, and one for the namespace of its encrypted tunnels.
//! That one may go on as another part of the daemon's program, which then has the file as its standard input.
//!
//! It is a shim without a container. No container and no shim of one ever has the file: they are not its children, and the
//! process that forks them has let go of it before it hears of the next.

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
use super::startup::OOM_SCORE;
use crate::cgroup::ShimCgroup;
use crate::sys;

/// What a process holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Held {
    /// The socket of the firewall's tables.
    Firewall,
    /// The network namespace of encrypted tunnels.
    Tunnels,
    /// The network namespace of the HTTP proxy.
    Proxy,
    /// The DNS server's connection to the daemon that started it.
    DnsServer,
}

impl Held {
    const ALL: [Self; 4] = [Self::Firewall, Self::Tunnels, Self::Proxy, Self::DnsServer];

    /// What the list of processes shows after the program's name, so that an operator knows what ending it does. The next
    /// daemon, maybe of another version, finds it by this.
    const fn title(self) -> &'static str {
        match self {
            Self::Firewall => "(keeps the firewall's tables)",
            Self::Tunnels => "(keeps the encrypted tunnels)",
            Self::Proxy => "(supervises the HTTP proxy)",
            Self::DnsServer => "(answers DNS queries)",
        }
    }
}
/// How long it may take to begin: it is one fork.
const BEGIN_WAIT: Timespec = Timespec { tv_sec: 10, tv_nsec: 0 };
/// Of what a process says that cannot do its work.
const MAX_COMPLAINT_BYTES: u64 = 1_024;
/// Number of the file in the process.
const FILE: i32 = 0;

/// The process, seen from the daemon. Dropping this leaves it alone.
#[derive(Debug)]
pub struct Holder(OwnedFd);

impl Holder {
    /// The one that this daemon or an earlier one has started.
    pub(crate) fn find(cgroup: &ShimCgroup, held: Held) -> Option<Self> {
        Self::find_all(cgroup, held).next()
    }

    /// There are several while one replaces another.
    pub(crate) fn find_all(cgroup: &ShimCgroup, held: Held) -> impl Iterator<Item = Self> + use<> {
        cgroup.processes().into_iter().filter_map(move |pid| Self::open(pid, held))
    }

    fn open(pid: i32, held: Held) -> Option<Self> {
        let process = pidfd_open(Pid::from_raw(pid)?, PidfdFlags::empty()).ok()?;
        let title = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        title.starts_with(format!("swarm-shim {}", held.title()).as_bytes()).then_some(Self(process))
    }

    /// Starts one with a copy of this file. It goes on as `part` of the program, if there is one.
    pub(crate) fn start(
        spawner: &Spawner,
        held: Held,
        file: BorrowedFd<'_>,
        part: &[&OsStr],
    ) -> io::Result<Self> {
        let (begun, until_begun) = pipe_with(PipeFlags::CLOEXEC)?;
        let arguments: Vec<OsString> = [held.title().as_ref()].iter().chain(part).map(Into::into).collect();
        let (process, id) = spawner.fork(&arguments, file, &until_begun)?;
        drop(until_begun);
        let mut complaint = String::new();
        if poll(&mut [PollFd::new(&begun, PollFlags::IN)], Some(&BEGIN_WAIT))? > 0 {
            File::from(begun).take(MAX_COMPLAINT_BYTES).read_to_string(&mut complaint)?;
        }
        // A file that the next daemon could not take back would be worse than none.
        let lost = || match complaint.trim() {
            "" => io::Error::other(
                "cannot start the helper process that keeps the firewall, encrypted tunnels or routes active \
                 while swarmd restarts: the process was not found after launch",
            ),
            complaint => io::Error::other(complaint),
        };
        let found = Self::open(id.pid, held).filter(|_| spawner.cgroup().processes().contains(&id.pid));
        match found.ok_or_else(lost).and_then(|found| found.file()) {
            Ok(_) => Ok(Self(process)),
            Err(error) => Self(process).end().and(Err(error)),
        }
    }

    /// A copy of the file.
    ///
    /// # Errors
    /// The process has ended, or the kernel lets nobody look into processes (`kernel.yama.ptrace_scope=3`).
    pub fn file(&self) -> io::Result<OwnedFd> {
        Ok(pidfd_getfd(&self.0, FILE, PidfdGetfdFlags::empty())?)
    }

    /// Readable once the process has ended.
    pub fn pidfd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }

    /// Sends SIGTERM without waiting.
    pub fn terminate(&self) {
        // This fails only if the process has exited.
        let _ = pidfd_send_signal(&self.0, Signal::TERM);
    }

    /// Ends the process. If nobody else has the file, it is closed then.
    ///
    /// # Errors
    /// The process cannot be killed.
    pub fn end(self) -> io::Result<()> {
        kill_and_wait(self.0.as_fd())
    }
}

/// Whether a shim with these arguments is to be a holder.
pub fn is_wanted(arguments: &[OsString]) -> bool {
    let title = arguments.first();
    title.is_some_and(|title| Held::ALL.iter().any(|held| title == held.title()))
}

/// The process's life: it does nothing until it is ended, or goes on as the part of the program that was asked for. Its standard
/// input is the file.
pub fn hold(arguments: &[OsString]) -> io::Result<Infallible> {
    // Where the daemon lacks the right, protection is not worth failing for.
    let _ = fs::write("/proc/self/oom_score_adj", OOM_SCORE);
    if let [title, part @ ..] = arguments
        && !part.is_empty()
    {
        let mut name = OsString::from("swarm-shim ");
        name.push(title);
        return Err(Command::new("/proc/self/exe").arg0(name).args(part).exec());
    }
    let _ = rustix::thread::set_name(c"swarm-shim");
    // With the others goes the end of a pipe for which the daemon waits.
    let _file = sys::keep_only(io::stdin().as_fd().try_clone_to_owned()?);
    loop {
        pause();
    }
}
