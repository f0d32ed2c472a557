//! Kills the processes in a cgroup and removes it.

use std::collections::HashSet;
use std::fs;
use std::io;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use procfs::process::Process;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use super::{Cgroup, CgroupError, Controller, read_text, write_file};

/// How long to wait for killed processes to exit. A process that is stuck in the kernel, e.g. on a dead network file
/// system, may never exit. The cgroup then stays and the caller gets an error.
const DESTROY_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between attempts to remove a cgroup. Cgroup v1 does not notify when a cgroup becomes empty.
const DESTROY_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The maximum number of scans for newly forked processes while a Unix session (`setsid`) is being killed.
const MAX_SESSION_SCANS: usize = 100;
/// How long a session leader may take to reap the killed members and exit.
const LEADER_EXIT_TIMEOUT: Timespec = Timespec { tv_sec: 3, tv_nsec: 0 };
/// The maximum depth of child cgroups that are removed. Only containers that may mount can create child cgroups.
const MAX_CGROUP_DEPTH: u32 = 32;

impl Cgroup {
    /// Kills the cgroup's processes, waits for their exit, and removes the directories. Ignores a missing cgroup.
    pub fn destroy(&self) -> Result<(), CgroupError> {
        let deadline = Instant::now() + DESTROY_TIMEOUT;
        loop {
            self.kill()?;
            match self.remove_directories() {
                Ok(()) => return Ok(()),
                Err(error) if Instant::now() > deadline => return Err(error),
                Err(_) => thread::sleep(DESTROY_POLL_INTERVAL),
            }
        }
    }

    /// Kills and then thaws a frozen v1 cgroup. Its processes die only once thawed, so all are signalled first.
    pub fn kill_if_frozen(&self) -> Result<(), CgroupError> {
        let state = self.legacy_directory(Controller::Freezer).map(|path| path.join("freezer.state"));
        let Some(state) = state.filter(|state| read_text(state).is_ok_and(|it| it.trim() != "THAWED")) else {
            return Ok(());
        };
        self.kill()?;
        write_file(&state, "THAWED")
    }

    /// Returns the host PIDs of the cgroup's processes.
    pub fn member_pids(&self) -> io::Result<HashSet<Pid>> {
        let directory = self.directories().next().ok_or(io::ErrorKind::NotFound)?;
        // A removed cgroup must be an error, not an empty set.
        directory.metadata()?;
        member_pids(directory).map_err(io::Error::other)
    }

    /// Kills the session of `leader`, which has every process that a command started except those that called `setsid`,
    /// as daemons do. The leader is killed last, because it reaps the others.
    pub fn kill_session(&self, leader: i32) {
        if let Some(pid) = Pid::from_raw(leader)
            && let Ok(process) = pidfd_open(pid, PidfdFlags::empty())
        {
            self.kill_session_except(leader, Some(pid));
            let _ = poll(&mut [PollFd::new(&process, PollFlags::IN)], Some(&LEADER_EXIT_TIMEOUT));
        }
        self.kill_session_except(leader, None);
    }

    fn kill_session_except(&self, leader: i32, spared: Option<Pid>) {
        let mut killed: HashSet<Pid> = spared.into_iter().collect();
        // Repeat the scan, because a process may fork just before it is killed.
        for _ in 0..MAX_SESSION_SCANS {
            let members = self.member_pids().unwrap_or_default();
            let is_survivor = |pid: &Pid| !killed.contains(pid) && session_id(*pid) == Some(leader);
            let survivors: Vec<Pid> = members.into_iter().filter(is_survivor).collect();
            if survivors.is_empty() {
                return;
            }
            for pid in survivors {
                // The PID may have been reused, so check the session again after opening the pidfd.
                let pidfd = pidfd_open(pid, PidfdFlags::empty());
                if let Ok(process) = pidfd
                    && session_id(pid) == Some(leader)
                {
                    let _ = pidfd_send_signal(process, Signal::KILL);
                }
                killed.insert(pid);
            }
        }
    }

    fn kill(&self) -> Result<(), CgroupError> {
        if let Some(path) = &self.unified {
            let file = path.join("cgroup.kill");
            if file.exists() {
                match write_file(&file, "1") {
                    Err(error) if error.is_removed() => {}
                    other => other?,
                }
            }
        }
        // Kill in v1 too: on a hybrid host, an interrupted start may have put a process into only some hierarchies.
        for directory in &self.legacy {
            kill_members(&directory.path)?;
        }
        if let (Some(path), true) = (&self.unified, self.legacy.is_empty()) {
            kill_members(path)?;
        }
        Ok(())
    }

    fn remove_directories(&self) -> Result<(), CgroupError> {
        self.directories().try_for_each(|path| remove_tree(path, MAX_CGROUP_DEPTH))
    }
}

impl CgroupError {
    fn is_removed(&self) -> bool {
        self.source.kind() == io::ErrorKind::NotFound || self.source.raw_os_error() == Some(libc::ENODEV)
    }
}

/// Kills the cgroup's processes. Rereads `cgroup.procs` after opening their pidfds, because PIDs may be reused.
fn kill_members(directory: &Path) -> Result<(), CgroupError> {
    let mut opened = Vec::new();
    for pid in member_pids(directory)? {
        if let Ok(pidfd) = pidfd_open(pid, PidfdFlags::empty()) {
            opened.push((pid, pidfd));
        }
    }
    if opened.is_empty() {
        return Ok(());
    }
    let still_listed = member_pids(directory)?;
    for (pid, pidfd) in opened {
        if still_listed.contains(&pid) {
            // This fails only if the process has just exited.
            let _ = pidfd_send_signal(&pidfd, Signal::KILL);
        }
    }
    Ok(())
}

/// Returns the session ID of a process, or `None` if it has exited.
fn session_id(pid: Pid) -> Option<i32> {
    Some(Process::new(pid.as_raw_pid()).ok()?.stat().ok()?.session)
}

fn member_pids(directory: &Path) -> Result<HashSet<Pid>, CgroupError> {
    let file = directory.join("cgroup.procs");
    match read_text(&file) {
        Ok(text) => Ok(text.lines().filter_map(|line| Pid::from_raw(line.parse().ok()?)).collect()),
        Err(source) => match CgroupError::new("read", &file, source) {
            error if error.is_removed() => Ok(HashSet::new()),
            error => Err(error),
        },
    }
}

fn remove_tree(path: &Path, depth: u32) -> Result<(), CgroupError> {
    let failed = |source| CgroupError::new("remove cgroup", path, source);
    match fs::remove_dir(path) {
        Ok(()) => return Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) if depth == 0 => return Err(failed(error)),
        Err(_) => {}
    }
    for entry in fs::read_dir(path).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        if entry.file_type().map_err(failed)?.is_dir() {
            kill_members(&entry.path())?;
            remove_tree(&entry.path(), depth - 1)?;
        }
    }
    fs::remove_dir(path).map_err(failed)
}
