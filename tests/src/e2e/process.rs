//! Finds the built programs, and runs, lists and signals a test's processes.

use std::collections::BTreeSet;
use std::fs;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::process::{Child, Command};

use anyhow::{Context, ensure};
use nix::sched::{CloneFlags, setns};
use rustix::process::{Pid, Signal, kill_process};
use swarm_test_support::run_bounded;

/// The path of a program that was built with the tests. Panics if the program was not built.
pub fn binary(name: &str) -> PathBuf {
    find_binary(name).unwrap_or_else(|| {
        panic!(
            "{name} is not built beside this program: run tools/test, or first `cargo build --workspace --bins` and \
             `cargo rustc -p swarm-demo -- -C target-feature=+crt-static`"
        )
    })
}

pub fn find_binary(name: &str) -> Option<PathBuf> {
    let test_exe = std::env::current_exe().expect("a test knows its program");
    test_exe.ancestors().map(|directory| directory.join(name)).find(|path| path.is_file())
}

pub fn require_root() {
    assert!(
        rustix::process::geteuid().is_root(),
        "this test runs real containers in network namespaces and needs root: sudo --preserve-env=PATH tools/test"
    );
}

/// Sends a signal to a child that has not been reaped yet.
pub fn signal(child: &Child, signal: Signal) {
    if let Some(pid) = i32::try_from(child.id()).ok().and_then(Pid::from_raw) {
        let _ = kill_process(pid, signal);
    }
}

/// Sends SIGKILL to a process, which may have exited already.
pub fn kill(pid: i32) {
    if let Some(pid) = Pid::from_raw(pid) {
        let _ = kill_process(pid, Signal::KILL);
    }
}

pub struct KillOnDrop(pub Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub fn parent_pid(pid: i32) -> anyhow::Result<i32> {
    let path = format!("/proc/{pid}/status");
    let status = fs::read_to_string(&path).context(path)?;
    let parent =
        status.lines().find_map(|line| line.strip_prefix("PPid:")).context("a process has a parent")?;
    Ok(parent.trim().parse()?)
}

pub fn children(parent: u32) -> anyhow::Result<BTreeSet<i32>> {
    let pids = fs::read_dir("/proc")?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    Ok(pids.filter(|pid| parent_pid(*pid).is_ok_and(|it| it.cast_unsigned() == parent)).collect())
}

/// Runs `work` on a thread in the network namespace `netns`.
pub fn in_netns<T: Send>(netns: &OwnedFd, work: impl FnOnce() -> T + Send) -> anyhow::Result<T> {
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            setns(netns, CloneFlags::CLONE_NEWNET)?;
            Ok(work())
        });
        thread.join().map_err(|_| anyhow::anyhow!("a thread panicked"))?
    })
}

/// The stdout of a command that must succeed.
pub fn output(command: &mut Command) -> anyhow::Result<String> {
    let output = run_bounded(command).with_context(|| format!("cannot run {command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
