//! Runs a private `dockerd` for the benchmarks that compare with Docker.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::Context;
use rustix::process::{Pid, Signal, kill_process};

use super::process::output;
use crate::e2e::eventually;

/// A private Docker Engine, with its own network and mount namespaces.
pub struct DockerEngine {
    daemon: Child,
    pub socket: PathBuf,
}

impl DockerEngine {
    pub fn start(directory: &Path) -> anyhow::Result<Self> {
        output(Command::new("dockerd").arg("--version")).context("install Debian's docker.io")?;
        std::fs::create_dir_all(directory)?;
        let socket = directory.join("sock");
        let script = "mount -t tmpfs run /run && ip link set lo up && echo {} >config.json && exec dockerd \
            --config-file config.json --data-root $PWD/data --host unix://$PWD/sock --iptables=false";
        let daemon = Command::new("unshare")
            .args(["--net", "--mount", "sh", "-c", script])
            .current_dir(directory)
            .stdin(Stdio::null())
            .stderr(File::create(directory.join("log"))?)
            .spawn()?;
        let engine = Self { daemon, socket };
        eventually("dockerd listens", || {
            let log = |_| std::fs::read_to_string(directory.join("log")).unwrap_or_default();
            output(engine.client().arg("version")).map_err(log)
        });
        Ok(engine)
    }

    /// Returns a `docker` command that uses this engine.
    pub fn client(&self) -> Command {
        let mut command = Command::new("docker");
        command.arg("-H").arg(format!("unix://{}", self.socket.display()));
        command
    }

    pub fn pid(&self) -> u32 {
        self.daemon.id()
    }
}

impl Drop for DockerEngine {
    /// Sends SIGTERM, after which `dockerd` stops its containers and waits at most 15 s for them.
    fn drop(&mut self) {
        let _ = kill_process(Pid::from_child(&self.daemon), Signal::TERM);
        let _ = self.daemon.wait();
    }
}
