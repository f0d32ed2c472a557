//! Runs a private `dockerd` for tests and benchmarks, which never use the machine's own engine.

use std::fs::{self, File};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::ensure;
use rustix::process::Signal;
use serde_json::json;
use swarm_test_support::BoundedChild;
use tempfile::TempDir;

use crate::e2e::{Cluster, cgroup_name, eventually, output, signal, unique_name};
use crate::programs::{COMPOSE, IPTABLES};

/// A private `/run` hides the machine's containerd, and holds the engine's network namespaces.
const START_SCRIPT: &str = r#"mount -t tmpfs run /run && ip link set lo up &&
    PATH="$PWD/bin:$PATH" exec dockerd --config-file daemon.json"#;

/// A Docker Engine with its own network and mount namespaces, and no route out. The supervisor removes its cgroup.
pub struct DockerEngine {
    daemon: Child,
    directory: TempDir,
}

impl DockerEngine {
    /// Starts an engine on the same disk as the cluster's nodes. It must be dropped before the cluster.
    pub fn start(cluster: &Cluster) -> anyhow::Result<Self> {
        Self::start_in(cluster, None)
    }

    /// Starts an engine in the network namespace of a node, which needs `Options::has_docker`.
    pub fn beside(cluster: &Cluster, node: u16) -> anyhow::Result<Self> {
        cluster.run_on(node, "echo 1 >/proc/sys/net/ipv4/ip_forward");
        let engine = Self::start_in(cluster, Some(node))?;
        std::os::unix::fs::symlink(engine.socket(), cluster.engine_socket(node))?;
        Ok(engine)
    }

    fn start_in(cluster: &Cluster, node: Option<u16>) -> anyhow::Result<Self> {
        let directory = tempfile::tempdir_in(cluster.directory())?;
        let path = |name| directory.path().join(name);
        let config = json!({
            "data-root": path("data"),
            "hosts": [format!("unix://{}", path("sock").display())],
            "cgroup-parent": format!("/{}", cgroup_name(&unique_name())),
            "exec-opts": ["native.cgroupdriver=cgroupfs"],
        });
        fs::write(path("daemon.json"), config.to_string())?;
        // Docker's rules need kernel modules for iptables-nft that some machines lack.
        fs::create_dir(path("bin"))?;
        std::os::unix::fs::symlink(IPTABLES.path()?, path("bin/iptables"))?;
        let log = path("log");
        let mut command = Command::new("unshare");
        command
            .args(node.is_none().then_some("--net"))
            .args(["--mount", "sh", "-c", START_SCRIPT])
            .current_dir(&directory)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&log)?);
        let daemon = match node {
            Some(node) => cluster.network().spawn(node, &mut command)?,
            None => command.spawn()?,
        };
        let mut engine = Self { daemon, directory };
        let log = || fs::read_to_string(&log).unwrap_or_default();
        let is_running = eventually("dockerd listens", || match engine.daemon.try_wait() {
            Ok(None) => engine.run("version").map(|_| true).map_err(|error| format!("{error}\n{}", log())),
            _ => Ok(false),
        });
        ensure!(is_running, "dockerd exited:\n{}", log());
        Ok(engine)
    }

    /// Like [`Self::start`], but the engine is the only node of a swarm.
    pub fn start_swarm(cluster: &Cluster) -> anyhow::Result<Self> {
        let engine = Self::start(cluster)?;
        engine.run("swarm init --advertise-addr 127.0.0.1")?;
        Ok(engine)
    }

    pub fn socket(&self) -> PathBuf {
        self.directory.path().join("sock")
    }

    pub fn netns(&self) -> anyhow::Result<OwnedFd> {
        Ok(File::open(format!("/proc/{}/ns/net", self.daemon.id()))?.into())
    }

    pub fn client(&self) -> Command {
        connect(Command::new("docker"), &self.socket())
    }

    pub fn compose(&self) -> Command {
        connect(COMPOSE.command(), &self.socket())
    }

    /// Runs `docker` with space-separated arguments.
    pub fn run(&self, arguments: &str) -> anyhow::Result<String> {
        output(self.client().args(arguments.split(' ')))
    }

    pub fn load(&self, archive: &Path) -> anyhow::Result<()> {
        output(self.client().args(["load", "-i"]).arg(archive)).map(drop)
    }
}

/// Points a Docker client at `socket`, whatever the user's contexts and environment select.
pub fn connect(mut client: Command, socket: &Path) -> Command {
    client
        .env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap_or_default())
        .env("HOME", std::env::temp_dir())
        .env("DOCKER_HOST", format!("unix://{}", socket.display()));
    client
}

impl Drop for DockerEngine {
    /// Sends SIGTERM, after which `dockerd` stops its containers and waits at most 15 s for them.
    fn drop(&mut self) {
        if matches!(self.daemon.try_wait(), Ok(None)) {
            signal(&self.daemon, Signal::TERM);
            let _ = self.daemon.wait_bounded();
        }
    }
}
