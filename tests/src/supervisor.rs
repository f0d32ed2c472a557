//! Runs a benchmark or long test in a child process, and removes what the child leaves behind, also after a signal.
//!
//! The supervisor is a subreaper, so it inherits every orphaned daemon and container. It trusts the child to keep
//! its other resources in `TMPDIR`, or to name them with [`crate::e2e::unique_name`].

use std::collections::BTreeSet;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use anyhow::ensure;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use rustix::process::{getpid, set_child_subreaper};

use crate::e2e::{Leftovers, children, kill, unmount_and_remove};

const CHILD_VARIABLE: &str = "SWARM_TEST_SUPERVISED";
const KILL_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Starts this program again, where the same call runs `work`. Must be called before any thread is spawned.
pub fn supervise(work: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<ExitCode> {
    let signals = SigSet::from_iter([Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP, Signal::SIGCHLD]);
    if std::env::var_os(CHILD_VARIABLE).is_some() {
        signals.thread_unblock()?;
        return work().map(|()| ExitCode::SUCCESS);
    }
    signals.thread_block()?;
    set_child_subreaper(Some(getpid()))?;
    // A shell can pass on children of its own, e.g. with `> >(tee log)`.
    let inherited = children(std::process::id())?;
    let mut command = Command::new(std::env::current_exe()?);
    let directory = tempfile::Builder::new().permissions(Permissions::from_mode(0o755)).tempdir()?;
    command.args(std::env::args_os().skip(1)).env(CHILD_VARIABLE, "1").env("TMPDIR", directory.path());
    let pid = command.spawn()?.id();
    let (directory, leftovers) = (directory.keep(), Leftovers::of_process(pid));

    let code = wait_for_exit_or_signal(Pid::from_raw(pid.cast_signed()), &signals);
    kill_descendants(&inherited, &leftovers)?;
    leftovers.remove().and(unmount_and_remove(&directory))?;
    Ok(u8::try_from(code?)?.into())
}

/// Returns the exit code that a shell would report.
fn wait_for_exit_or_signal(child: Pid, signals: &SigSet) -> anyhow::Result<i32> {
    let code_of = |signal| 128 + signal as i32;
    loop {
        let signal = signals.wait()?;
        if signal != Signal::SIGCHLD {
            return Ok(code_of(signal));
        }
        match reap().into_iter().find(|status| status.pid() == Some(child)) {
            Some(WaitStatus::Exited(_, code)) => return Ok(code),
            Some(WaitStatus::Signaled(_, signal, _)) => return Ok(code_of(signal)),
            _ => {}
        }
    }
}

/// Kills one generation at a time. The PID of a child cannot be reused before it is reaped.
fn kill_descendants(spared: &BTreeSet<i32>, leftovers: &Leftovers) -> anyhow::Result<()> {
    let deadline = Instant::now() + KILL_TIMEOUT;
    loop {
        let remaining = &children(std::process::id())? - spared;
        if remaining.is_empty() {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "timed out killing the processes {remaining:?}");
        remaining.into_iter().for_each(kill);
        leftovers.thaw();
        std::thread::sleep(POLL_INTERVAL);
        reap();
    }
}

fn reap() -> Vec<WaitStatus> {
    let flags = WaitPidFlag::WNOHANG | WaitPidFlag::__WALL;
    std::iter::from_fn(|| waitpid(None, Some(flags)).ok().filter(|it| *it != WaitStatus::StillAlive))
        .collect()
}
