//! Creates and removes a test cluster of hosts on this machine.

mod client;
mod daemons;
mod faults;
mod queries;
mod shim_program;

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::process::Signal;
use swarm_network::DevNetwork;

use super::disk::SmallDisk;
use super::process::{binary, kill, require_root, signal};
use super::{Registry, eventually, leaks};

pub use client::connect;
pub use queries::TaskRow;

#[derive(Debug, Clone, Default)]
pub struct Options {
    pub nodes: u16,
    /// The number of managers, which are the first nodes. 0 is treated as 1.
    pub managers: u16,
    /// The manager port of node 1, or `None` for the default.
    pub manager_port: Option<u16>,
    pub daemon_flags: Vec<String>,
    /// The number of nodes that start their daemon but do not join the cluster. They are the last nodes.
    pub spares: u16,
    /// Whether to only start the daemons, without `cluster init` and `cluster join`.
    pub unformed: bool,
    /// Whether to run a registry without TLS on node 1.
    pub registry: bool,
    /// The number of nodes, from node 1, that have a small disk that can be filled.
    pub small_disks: u16,
    /// The size of those disks, or `None` for the default.
    pub disk_bytes: Option<u64>,
    /// Whether the data directories of all nodes are on tmpfs.
    pub in_memory: bool,
    /// Whether each node expects a Docker Engine at [`Cluster::engine_socket`].
    pub has_docker: bool,
    /// The directory of the `swarmd` that the nodes start with, or `None` to use this build.
    pub programs: Option<PathBuf>,
    /// The `swarmctl` that runs the commands, or `None` to use this build.
    pub swarmctl: Option<PathBuf>,
}

/// Nodes are numbered from 1, and node 1 is the first manager. The test machine acts as a client across the bridge.
#[derive(Debug)]
pub struct Cluster {
    name: String,
    root: PathBuf,
    network: Option<DevNetwork>,
    nodes: Vec<Node>,
    options: Options,
    registry: Option<Registry>,
}

#[derive(Debug)]
struct Node {
    /// The node's new address after an address change.
    address: Option<Ipv4Addr>,
    child: Option<Child>,
    disk: Option<SmallDisk>,
    swarmd: PathBuf,
    /// After a simulated reboot, the file that is mounted over the kernel's boot ID.
    boot_id: Option<PathBuf>,
}

static NEXT_NAME_NUMBER: AtomicU32 = AtomicU32::new(0);

impl Cluster {
    /// Starts a cluster of `nodes` hosts, and waits until all nodes are ready.
    pub fn start(nodes: u16) -> Self {
        Self::with_managers(nodes, 1)
    }

    /// Like [`Cluster::start`], but the first `managers` nodes are managers.
    pub fn with_managers(nodes: u16, managers: u16) -> Self {
        Self::with(Options { nodes, managers, ..Options::default() })
    }

    /// Panics if the test does not run as root, or the hosts do not start.
    pub fn with(mut options: Options) -> Self {
        require_root();
        let name = unique_name();
        let root = test_directory().join(&name);
        std::fs::create_dir_all(&root).expect("a directory for the hosts");
        let network = DevNetwork::create(&name, options.nodes).expect("networks for the hosts");
        let node =
            |_| Node { address: None, child: None, disk: None, swarmd: binary("swarmd"), boot_id: None };
        let nodes = (0..options.nodes).map(node).collect();
        let registry = options.registry.then(|| Registry::start(&network, 1, &root));
        if let Some(registry) = &registry {
            options.daemon_flags.extend(["--insecure-registry".to_owned(), registry.host()]);
        }
        let mut cluster = Self { name, root, network: Some(network), nodes, options, registry };
        let in_memory = if cluster.options.in_memory { cluster.options.nodes } else { 0 };
        for number in 1..=cluster.options.small_disks.max(in_memory) {
            let directory = cluster.data(number);
            std::fs::create_dir_all(&directory).expect("a directory");
            let disk = match cluster.options.disk_bytes {
                _ if in_memory > 0 => SmallDisk::in_memory(&directory),
                Some(bytes) => SmallDisk::with_size(&directory, bytes),
                None => SmallDisk::mount(&directory),
            };
            cluster.node(number).disk = Some(disk.expect("a disk"));
        }
        for number in 1..=cluster.options.nodes {
            // An earlier test with the same PID may have left empty cgroups, which `finish` would report as leaks.
            leaks::remove_cgroups(&cluster.cgroup_parent(number));
            if let Some(programs) = &cluster.options.programs {
                let swarmd = programs.join("swarmd");
                cluster.install(number, &swarmd);
            } else if cluster.node(number).disk.is_none() {
                shim_program::link_into(&cluster.data(number), &test_directory())
                    .expect("a link to the shims' program");
            }
            cluster.restart(number);
        }
        if !cluster.options.unformed {
            cluster.form();
        }
        cluster
    }

    fn form(&self) {
        self.init();
        let (worker, manager) = (self.join_token("worker"), self.join_token("manager"));
        for number in 2..=self.options.nodes - self.options.spares {
            let token = if number <= self.options.managers { &manager } else { &worker };
            self.join(number, token);
        }
        self.wait_voting(usize::from(self.options.managers.max(1)));
        let count = usize::from(self.options.nodes - self.options.spares);
        eventually("all nodes ready", || {
            let ready = self.node_states().into_iter().filter(|(_, state)| state == "Ready").count();
            if ready == count { Ok(()) } else { Err(format!("{ready} of {count} ready")) }
        });
    }

    /// Initializes the cluster on node 1.
    pub fn init(&self) {
        self.ctl_ok(&format!("cluster init --advertise-addr {}", self.address(1)));
    }

    pub fn join_token(&self, role: &str) -> String {
        self.ctl_ok(&["cluster", "join-token", "-q", role]).trim().to_owned()
    }

    /// Joins a node with a token, through node 1.
    pub fn join(&self, number: u16, token: &str) {
        let (own, manager) = (self.address(number), self.address(1));
        let join = format!("cluster join --token {token} --advertise-addr {own} {manager}");
        self.ctl_at(number, &join).assert_code(0);
    }

    /// Panics if the options did not request a registry.
    pub fn registry(&self) -> &Registry {
        self.registry.as_ref().expect("the options ask for a registry")
    }

    pub fn stop_registry(&mut self) {
        self.registry = None;
    }

    pub fn network(&self) -> &DevNetwork {
        self.network.as_ref().expect("there until the end")
    }

    pub fn address(&self, number: u16) -> Ipv4Addr {
        let changed = self.nodes.get(usize::from(number).wrapping_sub(1)).and_then(|node| node.address);
        changed.unwrap_or_else(|| self.network().node_address(number))
    }

    pub fn endpoint(&self, number: u16, port: u16) -> SocketAddrV4 {
        SocketAddrV4::new(self.address(number), port)
    }

    /// The test's private directory, which is removed with the cluster.
    pub fn directory(&self) -> &Path {
        &self.root
    }

    /// The path of `name` in the test's directory, for use as an argument.
    pub fn path(&self, name: &str) -> String {
        self.root.join(name).display().to_string()
    }

    /// Writes a file into the test's directory, and returns its path.
    pub fn write(&self, name: &str, content: impl AsRef<[u8]>) -> String {
        std::fs::write(self.root.join(name), content).expect("the directory is writable");
        self.path(name)
    }

    pub fn data(&self, number: u16) -> PathBuf {
        self.root.join(format!("node-{number}"))
    }

    pub fn socket(&self, number: u16) -> PathBuf {
        self.root.join(format!("{number}.sock"))
    }

    pub fn engine_socket(&self, number: u16) -> PathBuf {
        self.socket(number).with_extension("engine")
    }

    pub fn cgroup_parent(&self, number: u16) -> String {
        format!("{}-{number}", cgroup_name(&self.name))
    }

    fn node(&mut self, number: u16) -> &mut Node {
        &mut self.nodes[usize::from(number) - 1]
    }

    /// Runs checks that share this cluster, which saves its start-up. Each one finds a cluster without services.
    pub fn run_in_turn(self, checks: &[fn(&Self)]) {
        for check in checks {
            check(&self);
            self.remove_services();
        }
    }

    /// Removes every service, and asserts that no resources remain on the hosts.
    pub fn finish(self) {
        self.remove_services();
    }

    fn remove_services(&self) {
        let services = self.ctl_ok("service ls -q");
        let mut remove = vec!["service", "rm"];
        remove.extend(services.lines());
        if remove.len() > 2 {
            self.ctl_ok(&remove);
        }
        eventually("nothing is left on the hosts", || {
            let remaining: BTreeSet<String> =
                (1..=self.options.nodes).flat_map(|number| leaks::on_node(self, number)).collect();
            if remaining.is_empty() { Ok(()) } else { Err(format!("{remaining:?}\n{}", self.logs())) }
        });
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // A process that waits for a frozen disk cannot be killed.
        self.nodes.iter().filter_map(|it| it.disk.as_ref()).for_each(|it| it.thaw());
        if std::thread::panicking() {
            eprintln!("{}", self.logs());
        }
        for node in &mut self.nodes {
            if let Some(child) = &mut node.child {
                signal(child, Signal::KILL);
                let _ = child.wait();
            }
        }
        // Kill the remaining shims. Each container dies with its shim.
        for _ in 0..100 {
            let remaining = DevNetwork::list_processes(&self.name).unwrap_or_default();
            if remaining.is_empty() {
                break;
            }
            remaining.iter().for_each(|(_, pid)| kill(*pid));
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
        for number in 1..=self.options.nodes {
            leaks::remove_cgroups(&self.cgroup_parent(number));
        }
        if let Some(network) = self.network.take()
            && let Err(error) = network.destroy()
        {
            eprintln!("the test's network is left: {error}");
        }
        self.nodes.clear();
        let _ = std::fs::remove_dir_all(&self.root);
    }
}

/// A directory inside the build directory, whose file system supports overlayfs upper layers.
pub fn test_directory() -> PathBuf {
    binary("swarmd").parent().expect("a directory").join("e2e")
}

/// The name (`t`, the PID and a counter) is unique on the machine and short enough for interface names.
pub fn unique_name() -> String {
    let number = NEXT_NAME_NUMBER.fetch_add(1, Ordering::Relaxed);
    format!("{}{}", name_prefix(std::process::id()), base36(number, 2))
}

/// The start of every [`unique_name`] of a process.
pub fn name_prefix(pid: u32) -> String {
    format!("t{}", base36(pid, 3))
}

/// The name of the top-level cgroup for a [`unique_name`].
pub fn cgroup_name(name: &str) -> String {
    format!("swarm-e2e-{name}")
}

fn base36(value: u32, digits: u32) -> String {
    let digit = |place| char::from_digit(value / 36_u32.pow(place) % 36, 36).expect("a base-36 digit");
    (0..digits).rev().map(digit).collect()
}
