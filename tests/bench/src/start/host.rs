//! A test host for containers, with a private network namespace, cgroup and directory.

use std::fs;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use nix::sched::{CloneFlags, unshare};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use swarm_network::{FirewallSocket, NodeNetwork, NodeNetworkConfig};
use swarm_runtime::{Container, ContainerSpec, Network, Outcome, Resources, Runtime, RuntimeConfig};
use swarm_tests::e2e::{cgroup_name, parent_pid, unique_name};
use tempfile::TempDir;

use super::leaks;

const NODE: u16 = 1;
/// Ethernet's MTU. The namespace has no underlay interface to detect the MTU from.
const MTU: u16 = 1500;
/// The first addresses of a node's block are reserved.
const FIRST_TASK_OFFSET: u32 = 11;
const EXIT_TIMEOUT: Timespec = Timespec { tv_sec: 30, tv_nsec: 0 };
/// The limits of each container are sufficient for busybox, and all differ from their defaults.
pub const MEMORY_BYTES: u64 = 64 << 20;
pub const CPU_NANOS: u64 = 500_000_000;
pub const PIDS: u64 = 100;

pub struct Host {
    temp_dir: TempDir,
    network: NodeNetwork,
    runtime: Runtime,
    cgroup_parent: String,
}

/// The times until one container started, exited and was removed.
#[derive(Debug, Clone, Copy)]
pub struct ContainerTimes {
    pub start_time: Duration,
    pub exit_time: Duration,
    pub removal_time: Duration,
}

impl Host {
    /// Moves the calling thread into a new network namespace. Must be called before other threads are spawned.
    pub fn open() -> anyhow::Result<Self> {
        ensure!(rustix::process::geteuid().is_root(), "containers need root: run swarm-bench as root");
        unshare(CloneFlags::CLONE_NEWNET).context("cannot make a network namespace")?;
        let temp_dir = tempfile::Builder::new().prefix("swarm-bench-").tempdir()?;
        create_layer(&layer(temp_dir.path()))?;
        let config =
            NodeNetworkConfig { mtu: Some(MTU), ..NodeNetworkConfig::new(NODE, Ipv4Addr::LOCALHOST) };
        let network = NodeNetwork::open(config, FirewallSocket::open()?)?;
        let cgroup_parent = cgroup_name(&unique_name());
        let runtime = Runtime::open(RuntimeConfig::new(containers(temp_dir.path()), cgroup_parent.clone()))?;
        Ok(Self { temp_dir, network, runtime, cgroup_parent })
    }

    pub fn directory(&self) -> &Path {
        self.temp_dir.path()
    }

    pub fn layer(&self) -> PathBuf {
        layer(self.temp_dir.path())
    }

    pub fn run_to_exit(&self, number: u32) -> anyhow::Result<ContainerTimes> {
        let called_at = Instant::now();
        let container = self.start(number, &["true"])?;
        let start_time = called_at.elapsed();
        wait_for_exit(&container)?;
        let exit_time = called_at.elapsed();
        self.remove(number)?;
        Ok(ContainerTimes { start_time, exit_time, removal_time: called_at.elapsed() })
    }

    /// Starts a long-running container, and returns the PID of its shim.
    pub fn start_sleeper(&self, number: u32) -> anyhow::Result<i32> {
        let container = self.start(number, &["sleep", "1000000"])?;
        parent_pid(container.init_pid())
    }

    fn start(&self, number: u32, command: &[&str]) -> anyhow::Result<Container> {
        let name = name(number);
        let netns = self.network.attach(&name, address(number))?;
        let mut spec = ContainerSpec::new(&name, command.iter().copied());
        spec.layers = vec![self.layer()];
        spec.network = Network::Netns(netns);
        spec.resources = Resources {
            memory_bytes: Some(MEMORY_BYTES),
            cpu_nanos: Some(CPU_NANOS),
            cpu_shares: None,
            pids: Some(PIDS),
            ..Resources::default()
        };
        Ok(self.runtime.start(spec)?)
    }

    fn remove(&self, number: u32) -> anyhow::Result<()> {
        self.runtime.remove(&name(number))?;
        Ok(self.network.detach(&name(number))?)
    }

    /// Removes the first `count` containers, whether they run or not.
    pub fn remove_all(&self, count: u32) -> anyhow::Result<()> {
        (0..count).try_for_each(|number| self.remove(number))
    }

    /// Tears the host down, and returns the resources that the containers leaked.
    pub fn close(self) -> anyhow::Result<Vec<String>> {
        self.network.teardown()?;
        let leaked = leaks::wait_for_cleanup(
            self.temp_dir.path(),
            &containers(self.temp_dir.path()),
            &self.cgroup_parent,
        )?;
        leaks::remove_parents(&self.cgroup_parent);
        Ok(leaked)
    }
}

fn name(number: u32) -> String {
    format!("bench-{number}")
}

fn containers(home: &Path) -> PathBuf {
    home.join("containers")
}

fn layer(home: &Path) -> PathBuf {
    home.join("layer")
}

/// Addresses wrap around. This is safe because a sequential container is removed before the next one starts.
fn address(number: u32) -> Ipv4Addr {
    let block = NodeNetworkConfig::DEFAULT_POOL.network().to_bits() + (u32::from(NODE) << 10);
    (block + FIRST_TASK_OFFSET + number % super::MAX_CONTAINERS).into()
}

fn wait_for_exit(container: &Container) -> anyhow::Result<()> {
    let shim = container.shim_pidfd();
    let exited = poll(&mut [PollFd::new(&shim.as_fd(), PollFlags::IN)], Some(&EXIT_TIMEOUT))?;
    ensure!(exited == 1, "container {} does not end", container.id());
    match container.exit_status()? {
        Some(Outcome::Exited(exit)) if exit.code == 0 => Ok(()),
        other => bail!("container {} ended as {other:?}", container.id()),
    }
}

/// Creates an image layer that contains Debian's static busybox.
fn create_layer(layer: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(layer.join("bin"))?;
    fs::copy("/bin/busybox", layer.join("bin/busybox"))
        .context("/bin/busybox is needed: apt-get install -y busybox-static")?;
    for command in ["true", "sleep"] {
        symlink("busybox", layer.join("bin").join(command))?;
    }
    // The reference runtimes use a read-only root, so the mount points must exist.
    for directory in ["proc", "sys", "dev"] {
        fs::create_dir(layer.join(directory))?;
    }
    Ok(())
}
