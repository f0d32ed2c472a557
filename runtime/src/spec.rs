//! What a container is asked to be: [`ContainerSpec`] and its parts, and the checks that need
//! nothing but the words themselves. What depends on the image (users, directories, the command)
//! is checked when the container starts.

pub(crate) mod capabilities;
mod exec;
mod hooks;
mod ulimit;

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::confidential::Confidential;
pub use exec::{CopySpec, ExecSpec, WindowSize};
pub use hooks::{Hook, Hooks};
pub use ulimit::{Ulimit, limited_resource};

/// The newest version of the OCI runtime specification that this crate follows.
pub const OCI_VERSION: &str = "1.2.0";

/// Most layers that the kernel stacks.
pub const LAYERS_LIMIT: usize = 500;

/// Processes and threads of a container that names no limit of its own. Enough for every server we
/// know, and too few for a fork bomb to fill the default `pid_max` of 32,768.
pub const DEFAULT_PIDS_LIMIT: u64 = 4096;

/// One container, ready to start: every choice is made, nothing is looked up elsewhere.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerSpec {
    /// Name of the container's directory and cgroup: 1 to 128 of `[A-Za-z0-9_.-]`, not starting
    /// with a dot.
    pub id: String,
    /// Unpacked image layers, bottom to top, absolute. They are only read.
    pub layers: Vec<PathBuf>,
    /// The command and its arguments. A command without a slash is looked up in `PATH` of `env`.
    pub args: Vec<String>,
    /// `NAME=value`, later entries winning. `PATH` and `HOME` are added where absent.
    pub env: Vec<String>,
    /// Working directory inside the container, absolute; made if missing. Empty means `/`.
    pub cwd: String,
    /// `uid[:gid]` or `name[:group]`, resolved in the image. Empty means root.
    pub user: String,
    /// Further groups, by number or by name in the image, on top of those that the image's
    /// `/etc/group` gives the user.
    pub additional_groups: Vec<String>,
    /// Host name of the container's own UTS namespace.
    pub hostname: String,
    /// Where the container's network comes from. Never written to disk.
    #[serde(skip)]
    pub network: Network,
    /// Open files that are to outlive the daemon, as long as the container runs: see [`crate::Container::kept`]. The container
    /// has none of them.
    #[serde(skip)]
    pub kept: Vec<OwnedFd>,
    /// What may be on no disk.
    #[serde(skip)]
    pub confidential: Confidential,
    /// Directories that others may put links into, also from other hosts. None leads a bind mount out of them.
    pub shared: Vec<PathBuf>,
    /// Mounts on top of the image, in this order.
    pub mounts: Vec<Mount>,
    /// The bind sources that an operator chose. The node records that they existed.
    pub host_paths: BTreeMap<PathBuf, IfMissing>,
    /// The root filesystem refuses writes.
    pub read_only_root: bool,
    /// Limits and weights.
    pub resources: Resources,
    /// The default set also has `AUDIT_WRITE`, `MKNOD` and `NET_RAW`, as in Docker.
    pub docker_capabilities: bool,
    /// Capabilities on top of the default set, with or without `CAP_`, or `ALL`.
    pub cap_add: Vec<String>,
    /// Capabilities taken from the default set, or `ALL`.
    pub cap_drop: Vec<String>,
    /// Kernel settings by their dotted names; only those that a namespace isolates.
    pub sysctls: BTreeMap<String, String>,
    /// Resource limits of the first process, inherited by all.
    pub ulimits: Vec<Ulimit>,
    /// Every capability and device, nothing of the kernel hidden, no system call filtered.
    pub privileged: bool,
    /// Devices of the host beside the harmless ones that every container has.
    pub devices: Vec<Device>,
    /// Programs of the host that are run on the container's way. Nothing runs those of its end.
    pub hooks: Hooks,
    /// The host's processes are seen, too.
    pub host_pid: bool,
    /// Its users, root too, are nobody on the host. Files of its layers and mounts keep their owners' numbers.
    pub private_users: bool,
    /// Programs may give their user more rights: without it, `sudo` and the like do not work.
    pub new_privileges: bool,
    /// No system call is filtered.
    pub seccomp_unconfined: bool,
    /// Most that `/dev/shm` may hold; `None`: 64 MiB.
    pub shm_bytes: Option<u64>,
    /// -1000 to 1000: the higher, the sooner the kernel ends it when memory runs out.
    pub oom_score_adj: i32,
    /// The command has a terminal of its own instead of pipes; its output is one stream then.
    pub terminal: bool,
    /// It is there for a client: what the command reads comes from the first one that attaches, and what it writes before is
    /// kept for that one. A terminal stays open, any other input ends with that client. Without it there is nothing to read but
    /// from a terminal.
    pub stdin: bool,
    /// It may run until then, and longer when that is renewed; by the clock that counts from the machine's boot. Without it the
    /// container stands still. `None`: for ever.
    pub lease: Option<Duration>,
    /// Run a small reaper as process 1, which forwards signals and collects orphans.
    pub init: bool,
    /// Contents of the files of `/etc` that depend on the network.
    pub etc_files: EtcFiles,
    /// Kept in the container's directory and in its OCI annotations; no meaning here.
    pub labels: BTreeMap<String, String>,
}

/// What happens if the source of a bind mount does not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum IfMissing {
    /// The container does not start.
    Fail,
    /// The source is created as a directory, unless it existed before.
    Create,
}

/// Where a container's network comes from.
#[derive(Debug, Default)]
pub enum Network {
    /// The caller's own network namespace.
    #[default]
    Host,
    /// This network namespace.
    Netns(OwnedFd),
}

/// A mount on top of the image. Targets are absolute paths inside the container and are resolved
/// there: a symbolic link of the image never leads outside.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Mount {
    /// A file or directory of the host.
    Bind {
        /// Absolute path on the host; must exist. A relative one is a directory of the container's own, made for it and
        /// removed with it.
        source: PathBuf,
        /// Made if missing.
        target: String,
        /// Refuse writes, also in mounts below the source.
        readonly: bool,
        /// If the source is an empty directory, it gets what the image has at the target.
        #[serde(default)]
        from_image: bool,
    },
    /// A directory of an NFS server, mounted for this container alone.
    Nfs {
        /// `SERVER:/PATH`, by name or address.
        source: String,
        /// As `mount` has them: `vers=4.2,hard`.
        options: String,
        /// Made if missing.
        target: String,
        /// Refuse writes.
        readonly: bool,
    },
    /// Memory that disappears with the container.
    Tmpfs {
        /// Made if missing.
        target: String,
        /// Most it may hold; 0 means half of the host's memory, as in the kernel.
        size_bytes: u64,
        /// Its permissions.
        #[serde(default = "everybody")]
        mode: u32,
        /// It holds nothing but the places of what is mounted below it.
        #[serde(default)]
        readonly: bool,
        /// Programs in it can be run.
        #[serde(default)]
        exec: bool,
    },
    /// What is at a path of directories that lie one over the other, bottom first. What is written there disappears with the
    /// container.
    Layers {
        /// Absolute, and only read.
        layers: Vec<PathBuf>,
        /// Resolved inside of them; must exist.
        path: String,
        /// Made if missing.
        target: String,
        /// Refuse writes.
        readonly: bool,
    },
}

/// As of `/tmp`.
fn everybody() -> u32 {
    0o1777
}

impl Mount {
    /// The path inside the container.
    #[must_use]
    pub fn target(&self) -> &str {
        match self {
            Self::Bind { target, .. }
            | Self::Nfs { target, .. }
            | Self::Tmpfs { target, .. }
            | Self::Layers { target, .. } => target,
        }
    }
}

/// A device of the host, or a directory with all devices in it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    /// Below `/dev`, on the host and in the container.
    pub source: PathBuf,
    pub target: PathBuf,
    /// Made of `r`, `w` and `m`: read, write, make nodes of it.
    pub access: String,
    /// Permissions, user and group in the container; `None`: as on the host.
    #[serde(default)]
    pub mode: Option<u32>,
    #[serde(default)]
    pub uid: Option<u32>,
    #[serde(default)]
    pub gid: Option<u32>,
}

/// Limits and weights of a container; `None` means no limit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resources {
    /// Memory with page cache and kernel memory.
    pub memory_bytes: Option<u64>,
    /// Memory and swap together; `u64::MAX` is no limit of swap. `None`: swap adds nothing to the memory limit.
    #[serde(default)]
    pub memory_swap_bytes: Option<u64>,
    /// CPU time per second of wall time, in nanoseconds: 1.5 CPUs are 1,500,000,000. Enforced
    /// per period of 100 ms.
    pub cpu_nanos: Option<u64>,
    /// Share of a contended CPU in cgroup v1's unit: 1,024 is one CPU's worth.
    pub cpu_shares: Option<u64>,
    /// Processes and threads; [`DEFAULT_PIDS_LIMIT`] where absent.
    pub pids: Option<u64>,
    /// CPUs and memory nodes that it may use, as `0-3,5`.
    #[serde(default)]
    pub cpuset_cpus: Option<String>,
    #[serde(default)]
    pub cpuset_mems: Option<String>,
    /// 10 to 1000: share of a contended disk.
    #[serde(default)]
    pub blkio_weight: Option<u32>,
}

/// Contents of the files of `/etc` that depend on the network; `None` leaves the image's own.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EtcFiles {
    pub hosts: Option<String>,
    pub resolv_conf: Option<String>,
    pub hostname: Option<String>,
}

/// A specification that can never become a container, whatever the image holds.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {reason}")]
pub struct InvalidSpec {
    /// The field, as it is named in [`ContainerSpec`].
    pub field: &'static str,
    /// What is wrong with it and what would be right.
    pub reason: String,
}

/// Longest host name that the kernel takes.
const HOSTNAME_LIMIT: usize = 64;
/// Most entries of each list. The kernel's limit on arguments is 128 KiB a string and 2 MiB in
/// all; it says so itself.
const ENTRIES_LIMIT: usize = 10_000;
/// Least memory that a container can start in: the launching process is accounted to it.
const MEMORY_LEAST_BYTES: u64 = 4 << 20;
/// Least number of processes: making a container takes three.
const PIDS_LEAST: u64 = 4;
/// Kernel settings beside `net.` and `fs.mqueue.` that are isolated by the IPC namespace.
const IPC_SYSCTLS: [&str; 8] = [
    "kernel.msgmax",
    "kernel.msgmnb",
    "kernel.msgmni",
    "kernel.sem",
    "kernel.shmall",
    "kernel.shmmax",
    "kernel.shmmni",
    "kernel.shm_rmid_forced",
];
/// Directories that the runtime itself fills.
const RESERVED_TARGETS: [&str; 6] = ["/", "/proc", "/sys", "/dev", "/dev/pts", "/dev/mqueue"];

impl ContainerSpec {
    /// A container with this command, of an empty image, with nothing else asked for. Its host
    /// name is its id.
    pub fn new<S: Into<String>>(id: &str, args: impl IntoIterator<Item = S>) -> Self {
        Self {
            id: id.to_owned(),
            args: args.into_iter().map(Into::into).collect(),
            hostname: id.chars().take(HOSTNAME_LIMIT).collect(),
            ..Self::default()
        }
    }

    /// Whether this may name a container: it becomes a directory and a cgroup.
    #[must_use]
    pub fn is_id(id: &str) -> bool {
        const ID_LIMIT: usize = 128;
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'.' | b'-');
        (1..=ID_LIMIT).contains(&id.len()) && !id.starts_with('.') && id.bytes().all(allowed)
    }

    /// Checks everything that does not depend on the image.
    ///
    /// # Errors
    /// The first field that is wrong.
    pub fn validate(&self) -> Result<(), InvalidSpec> {
        self.validate_names()?;
        self.validate_lists()?;
        self.validate_mounts()?;
        self.validate_resources()?;
        self.validate_sysctls()?;
        for limit in &self.ulimits {
            if limited_resource(&limit.name).is_none() {
                return invalid("ulimits", format!("unknown resource limit {:?}", limit.name));
            }
            if limit.soft > limit.hard {
                let name = &limit.name;
                return invalid("ulimits", format!("the soft limit of {name} exceeds the hard limit"));
            }
        }
        self.validate_devices()?;
        if self.private_users && self.privileged {
            let reason = "a privileged container must use the host's user namespace".to_owned();
            return invalid("private_users", reason);
        }
        capabilities::of(self).map(drop)
    }

    fn validate_devices(&self) -> Result<(), InvalidSpec> {
        let below_dev = |path: &Path| {
            let plain =
                path.components().all(|part| matches!(part, Component::RootDir | Component::Normal(_)));
            plain && path.starts_with("/dev")
        };
        for Device { source, target, access, .. } in &self.devices {
            if !below_dev(source) || !below_dev(target) {
                let reason = format!(
                    "source {} and target {} must both be under /dev",
                    source.display(),
                    target.display()
                );
                return invalid("devices", reason);
            }
            if access.is_empty() || !access.chars().all(|one| "rwm".contains(one)) {
                return invalid(
                    "devices",
                    format!("invalid permissions {access:?}: must be a combination of r, w and m"),
                );
            }
        }
        check_length("devices", self.devices.len())
    }

    fn validate_names(&self) -> Result<(), InvalidSpec> {
        if !Self::is_id(&self.id) {
            let reason = format!("{:?} must be 1 to 128 characters from A-Z a-z 0-9 _ . -", self.id);
            return invalid("id", reason);
        }
        if !self.cwd.is_empty() && !self.cwd.starts_with('/') {
            return invalid("cwd", format!("{:?} is not an absolute path", self.cwd));
        }
        if self.hostname.is_empty() || self.hostname.len() > HOSTNAME_LIMIT {
            return invalid("hostname", format!("must have 1 to {HOSTNAME_LIMIT} characters"));
        }
        Ok(())
    }

    fn validate_lists(&self) -> Result<(), InvalidSpec> {
        check_arguments(&self.args)?;
        check_environment(&self.env)?;
        check_environment(&self.confidential.env)?;
        check_length("mounts", self.mounts.len())?;
        check_length("additional_groups", self.additional_groups.len())?;
        if self.layers.len() > LAYERS_LIMIT {
            return invalid("layers", format!("the image has more than {LAYERS_LIMIT} layers"));
        }
        match self.layers.iter().find(|layer| !layer.is_absolute()) {
            Some(layer) => invalid("layers", format!("{} is not an absolute path", layer.display())),
            None => Ok(()),
        }
    }

    fn validate_mounts(&self) -> Result<(), InvalidSpec> {
        let files = self.confidential.files.iter().map(|file| file.target.as_str());
        for target in self.mounts.iter().map(Mount::target).chain(files) {
            let parts = || Path::new(target).components();
            let plain = parts().all(|part| matches!(part, Component::RootDir | Component::Normal(_)));
            if !target.starts_with('/') || !plain {
                return invalid("mounts", format!("target {target:?} must be an absolute path without `..`"));
            }
            let normal: PathBuf = parts().collect();
            let in_kernel = normal.starts_with("/proc") || normal.starts_with("/sys");
            if in_kernel || RESERVED_TARGETS.iter().any(|reserved| normal == Path::new(reserved)) {
                return invalid("mounts", format!("target {target:?} is reserved by the container runtime"));
            }
        }
        for mount in &self.mounts {
            let plain = |source: &Path| source.components().all(|part| matches!(part, Component::Normal(_)));
            if let Mount::Bind { source, .. } = mount
                && !source.is_absolute()
                && !plain(source)
            {
                return invalid(
                    "mounts",
                    format!(
                        "relative source {} must stay inside the container's directory",
                        source.display()
                    ),
                );
            }
        }
        Ok(())
    }

    fn validate_resources(&self) -> Result<(), InvalidSpec> {
        let Resources { memory_bytes, memory_swap_bytes, cpu_nanos, cpu_shares, pids, .. } = self.resources;
        if memory_swap_bytes.is_some_and(|both| memory_bytes.is_none_or(|memory| both < memory)) {
            let reason = "the memory+swap limit requires a memory limit and must not be below it".to_owned();
            return invalid("resources", reason);
        }
        if memory_bytes.is_some_and(|bytes| bytes < MEMORY_LEAST_BYTES) {
            let reason = format!("the memory limit must be at least {MEMORY_LEAST_BYTES} bytes");
            return invalid("resources", reason);
        }
        if pids.is_some_and(|pids| pids < PIDS_LEAST) {
            return invalid("resources", format!("the PID limit must be at least {PIDS_LEAST}"));
        }
        let zero = [("cpu_nanos", cpu_nanos), ("cpu_shares", cpu_shares)];
        match zero.into_iter().find(|(_, value)| *value == Some(0)) {
            Some((name, _)) => invalid("resources", format!("{name} cannot be 0; omit it for no limit")),
            None => Ok(()),
        }
    }

    fn validate_sysctls(&self) -> Result<(), InvalidSpec> {
        for name in self.sysctls.keys() {
            let dotted = name.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b));
            let network = name.starts_with("net.");
            if network && matches!(self.network, Network::Host) {
                let reason =
                    format!("{name} cannot be set with host networking, because it would affect the host");
                return invalid("sysctls", reason);
            }
            let isolated = network || name.starts_with("fs.mqueue.") || IPC_SYSCTLS.contains(&name.as_str());
            if !dotted || name.contains("..") || !isolated {
                return invalid(
                    "sysctls",
                    format!("{name:?} is not a namespaced sysctl and cannot be set for a container"),
                );
            }
        }
        Ok(())
    }
}

/// Checks a command and its arguments.
fn check_arguments(args: &[String]) -> Result<(), InvalidSpec> {
    if args.first().is_none_or(String::is_empty) {
        return invalid("args", "no command specified, and the image has no ENTRYPOINT or CMD".to_owned());
    }
    check_strings("args", args)
}

/// Checks entries of an environment.
fn check_environment(env: &[String]) -> Result<(), InvalidSpec> {
    check_strings("env", env)?;
    match env.iter().find(|entry| entry.find('=').is_none_or(|at| at == 0)) {
        Some(entry) => invalid("env", format!("invalid entry {entry:?}: must be NAME=value")),
        None => Ok(()),
    }
}

fn check_strings(field: &'static str, list: &[String]) -> Result<(), InvalidSpec> {
    check_length(field, list.len())?;
    if list.iter().any(|entry| entry.contains('\0')) {
        return invalid(field, "an entry contains a NUL byte".to_owned());
    }
    Ok(())
}

fn check_length(field: &'static str, length: usize) -> Result<(), InvalidSpec> {
    if length > ENTRIES_LIMIT {
        return invalid(field, format!("has more than {ENTRIES_LIMIT} entries"));
    }
    Ok(())
}

fn invalid(field: &'static str, reason: String) -> Result<(), InvalidSpec> {
    Err(InvalidSpec { field, reason })
}
