//! Helpers for finding the built programs and signalling a test's processes.

use std::path::PathBuf;
use std::process::Child;

use rustix::process::{Pid, Signal, kill_process};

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
