//! [`ContainerSpec`] and its validation. Anything that depends on the image (users, directories, the command) is
//! checked when the container starts.

pub(crate) mod capabilities;
mod exec;
mod hooks;
mod ulimit;

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::confidential::ConfidentialData;
pub use exec::{CopySpec, ExecSpec, WindowSize};
pub use hooks::{Hook, Hooks};
pub use ulimit::{Ulimit, rlimit_by_name};

/// The newest version of the OCI runtime specification that this crate follows.
pub const OCI_VERSION: &str = "1.2.0";

/// The maximum number of layers that overlayfs supports.
pub const MAX_LAYERS: usize = 500;

/// This limit suits all known servers, and stops a fork bomb from filling the default `pid_max` of 32,768.
pub const DEFAULT_PIDS_LIMIT: u64 = 4096;

/// The complete, fully resolved description of one container.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerSpec {
    /// The name of the container's directory and cgroup: 1 to 128 of `[A-Za-z0-9_.-]`, not starting with a dot.
    pub id: String,
    /// The absolute paths of the unpacked image layers, bottom first. The layers are never modified.
    pub layers: Vec<PathBuf>,
    /// The command and its arguments. A command without a slash is looked up in `PATH` of `env`.
    pub args: Vec<String>,
    /// `NAME=value` entries, of which later ones win. `PATH` and `HOME` are added if missing.
    pub env: Vec<String>,
    /// The absolute working directory in the container, which is created if missing. Empty means `/`.
    pub cwd: String,
    /// `uid[:gid]` or `name[:group]`, resolved in the image. Empty means root.
    pub user: String,
    /// Supplementary groups by GID or name, in addition to the user's groups in the image's `/etc/group`.
    pub additional_groups: Vec<String>,
    pub hostname: String,
    /// The NIS domain name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub domain_name: Option<String>,
    /// The container's network namespace. This field is not serialized.
    #[serde(skip)]
    pub network: Network,
    /// Files that the shim holds open so that they survive a daemon restart. The container does not inherit them.
    #[serde(skip)]
    pub kept_fds: Vec<OwnedFd>,
    /// Secret variables and files, which must never be written to disk.
    #[serde(skip)]
    pub confidential: ConfidentialData,
    /// Directories in which other users or hosts can create symlinks. A bind source must not resolve outside them.
    pub shared: Vec<PathBuf>,
    /// The mounts on top of the image, in mount order.
    pub mounts: Vec<Mount>,
    /// The bind sources that an operator chose. The node records that these paths existed.
    pub host_paths: BTreeMap<PathBuf, IfMissing>,
    pub read_only_root: bool,
    pub resources: Resources,
    /// Whether the default set also has `AUDIT_WRITE`, `MKNOD` and `NET_RAW`, as in Docker.
    pub docker_capabilities: bool,
    /// Capabilities on top of the default set, with or without `CAP_`, or `ALL`.
    pub cap_add: Vec<String>,
    /// Capabilities to remove from the default set, or `ALL`.
    pub cap_drop: Vec<String>,
    /// Sysctls by their dotted names. Only namespaced sysctls are allowed.
    pub sysctls: BTreeMap<String, String>,
    /// The rlimits of the first process, which all other processes inherit.
    pub ulimits: Vec<Ulimit>,
    /// Whether the container gets all capabilities and devices, with no masked paths and no seccomp filter.
    pub privileged: bool,
    /// Host devices in addition to the default devices.
    pub devices: Vec<Device>,
    /// OCI hooks that run while the container starts. `poststart` and `poststop` hooks are not run.
    pub hooks: Hooks,
    pub host_pid: bool,
    /// Whether the container shares the host's UTS namespace. `hostname` and `domain_name` are then not applied.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub host_uts: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub host_ipc: bool,
    /// Devices that the container may open in addition to `devices`. This field is not serialized.
    #[serde(skip)]
    pub device_rules: Vec<DeviceRule>,
    /// Whether all users, including root, map to unprivileged host IDs. Files keep their owners inside the container.
    pub private_users: bool,
    /// Whether programs can gain privileges, which `sudo` and similar programs need.
    pub new_privileges: bool,
    pub seccomp_unconfined: bool,
    /// The size of `/dev/shm`; `None` means 64 MiB.
    pub shm_bytes: Option<u64>,
    /// The OOM score adjustment, from -1000 to 1000. A higher value makes an OOM kill more likely.
    pub oom_score_adj: i32,
    /// Whether the command gets a terminal instead of pipes. Its output is then a single stream.
    pub terminal: bool,
    /// Whether stdin is open for the first client that attaches. Output is buffered until then. A terminal stays open
    /// afterwards, but a pipe closes with the client. Without this flag or a terminal, stdin is empty.
    pub stdin: bool,
    /// The time since boot at which the container is frozen unless the lease is renewed. `None` means no limit.
    pub lease: Option<Duration>,
    /// Whether a minimal init runs as PID 1 to forward signals and reap orphans.
    pub init: bool,
    pub etc_files: EtcFiles,
    /// Opaque labels, which are stored in the container's directory and passed as OCI annotations.
    pub labels: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum IfMissing {
    /// The container does not start.
    Fail,
    /// The source is created as a directory, unless it existed before.
    Create,
}

#[derive(Debug, Default)]
pub enum Network {
    /// The caller's own network namespace.
    #[default]
    Host,
    Netns(OwnedFd),
}

/// A mount on top of the image. Each `target` is an absolute path that is resolved inside the container, so that a
/// symlink never leads outside. A missing target is created.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Mount {
    /// A file or directory of the host.
    Bind {
        /// An existing absolute host path, or a relative path for a private directory with the container's lifetime.
        source: PathBuf,
        target: String,
        /// Whether the mount and all mounts below it are read-only.
        readonly: bool,
        /// Whether an empty source directory is populated with the image's files at the target.
        #[serde(default)]
        from_image: bool,
        #[serde(default)]
        flags: BindFlags,
    },
    /// An NFS export that is mounted only for this container.
    Nfs {
        /// `SERVER:/PATH`, where the server is a host name or an IP address.
        source: String,
        /// Options in the format of `mount`, e.g. `vers=4.2,hard`.
        options: String,
        target: String,
        readonly: bool,
    },
    Tmpfs {
        target: String,
        /// The size limit; 0 means half of the host's memory, as in the kernel.
        size_bytes: u64,
        /// The permissions of the root directory.
        #[serde(default = "default_tmpfs_mode")]
        mode: u32,
        /// A read-only tmpfs contains only the mount points of the mounts below it.
        #[serde(default)]
        readonly: bool,
        #[serde(default)]
        exec: bool,
        /// The UID and GID of the root directory. `None` means root.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        owner: Option<(u32, u32)>,
    },
    /// A path in an overlay of layers. Writes to the mount disappear with the container.
    Layers {
        /// The absolute paths of the layers, bottom first. The layers are never modified.
        layers: Vec<PathBuf>,
        /// The path to mount, which is resolved inside the layers and must exist.
        path: String,
        target: String,
        readonly: bool,
    },
}

fn default_tmpfs_mode() -> u32 {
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

/// The restrictions of a bind mount. They also apply to the mounts below it.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct BindFlags {
    pub no_exec: bool,
    /// Needs Linux 5.14.
    pub no_symfollow: bool,
}

/// A host device, or a directory whose devices are all included.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    /// The paths on the host and in the container. Both must be under `/dev`.
    pub source: PathBuf,
    pub target: PathBuf,
    /// A combination of `r` (read), `w` (write) and `m` (mknod).
    pub access: String,
    /// The mode, UID and GID in the container. `None` uses the value from the host.
    #[serde(default)]
    pub mode: Option<u32>,
    #[serde(default)]
    pub uid: Option<u32>,
    #[serde(default)]
    pub gid: Option<u32>,
}

/// A rule that grants access to additional devices. `None` matches any device type or number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceRule {
    pub is_block: Option<bool>,
    pub major: Option<u32>,
    pub minor: Option<u32>,
    /// The permissions, as a combination of `r` (read), `w` (write) and `m` (mknod).
    pub access: String,
}

/// Limits and weights of a container; `None` means no limit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resources {
    /// The memory limit, including page cache and kernel memory.
    pub memory_bytes: Option<u64>,
    /// The limit for memory plus swap. `u64::MAX` allows unlimited swap, and `None` allows no swap.
    #[serde(default)]
    pub memory_swap_bytes: Option<u64>,
    /// CPU nanoseconds per second of wall time: 1.5 CPUs are 1,500,000,000.
    pub cpu_nanos: Option<u64>,
    /// The period over which `cpu_nanos` is enforced; `None` means 100 ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_period_micros: Option<u64>,
    /// From 0 to 100. Cgroup v2 has no such setting, so it has no effect there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_swappiness: Option<u32>,
    /// The share of a contended CPU in cgroup v1's unit: 1,024 is one CPU's worth.
    pub cpu_shares: Option<u64>,
    /// The limit for processes and threads; `None` means [`DEFAULT_PIDS_LIMIT`].
    pub pids: Option<u64>,
    /// The CPUs and memory nodes that the container may use, e.g. `0-3,5`.
    #[serde(default)]
    pub cpuset_cpus: Option<String>,
    #[serde(default)]
    pub cpuset_mems: Option<String>,
    /// The container's share of a contended disk, from 10 to 1000.
    #[serde(default)]
    pub blkio_weight: Option<u32>,
    /// Further settings, which need no code of their own.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<CgroupFile>,
    /// Whether the container may get a cpuset while it runs. It matters only until the cgroup is created.
    #[serde(skip)]
    pub is_adjustable: bool,
}

/// A value for a file of the container's cgroup, with the file's name in cgroup v1 and v2.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CgroupFile {
    pub legacy: String,
    pub unified: String,
    pub value: String,
}

/// The contents of the network-related files in `/etc`. `None` keeps the image's file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EtcFiles {
    pub hosts: Option<String>,
    pub resolv_conf: Option<String>,
    pub hostname: Option<String>,
}

/// An error in a spec that does not depend on the image.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {reason}")]
pub struct InvalidSpec {
    /// The field, as it is named in [`ContainerSpec`].
    pub field: &'static str,
    /// The problem and the expected value.
    pub reason: String,
}

const MAX_HOSTNAME_BYTES: usize = 64;
/// The maximum length of each list. The kernel itself limits arguments to 128 KiB each and 2 MiB in total.
const MAX_LIST_ENTRIES: usize = 10_000;
/// The lowest memory limit with which a container can start, because the launching process counts against the limit.
const MIN_MEMORY_BYTES: u64 = 4 << 20;
/// The lowest PID limit. Creating a container takes three processes.
const MIN_PIDS: u64 = 4;
/// The sysctls that the IPC namespace isolates, apart from `fs.mqueue.*`.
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
/// Paths that the runtime mounts itself.
const RESERVED_MOUNT_TARGETS: [&str; 6] = ["/", "/proc", "/sys", "/dev", "/dev/pts", "/dev/mqueue"];

impl ContainerSpec {
    /// Returns a spec with this command, no layers and default settings. The host name is the ID.
    pub fn new<S: Into<String>>(id: &str, args: impl IntoIterator<Item = S>) -> Self {
        Self {
            id: id.to_owned(),
            args: args.into_iter().map(Into::into).collect(),
            hostname: id.chars().take(MAX_HOSTNAME_BYTES).collect(),
            ..Self::default()
        }
    }

    /// Returns the `clone` flags of the namespaces that the container shares with the host.
    pub(crate) fn shared_namespaces(&self) -> libc::c_int {
        let flag = |is_shared, flag| if is_shared { flag } else { 0 };
        flag(self.host_pid, libc::CLONE_NEWPID)
            | flag(self.host_uts, libc::CLONE_NEWUTS)
            | flag(self.host_ipc, libc::CLONE_NEWIPC)
    }

    /// Whether `id` is a valid container ID. The ID is used as a directory and cgroup name.
    #[must_use]
    pub fn is_valid_id(id: &str) -> bool {
        const MAX_ID_BYTES: usize = 128;
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'.' | b'-');
        (1..=MAX_ID_BYTES).contains(&id.len()) && !id.starts_with('.') && id.bytes().all(allowed)
    }

    /// Checks everything that does not depend on the image, and reports the first invalid field.
    pub fn validate(&self) -> Result<(), InvalidSpec> {
        self.validate_names()?;
        self.validate_lists()?;
        self.validate_mounts()?;
        self.validate_resources()?;
        self.validate_sysctls()?;
        for limit in &self.ulimits {
            if rlimit_by_name(&limit.name).is_none() {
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
        capabilities::for_spec(self).map(drop)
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
        if !Self::is_valid_id(&self.id) {
            let reason = format!("{:?} must be 1 to 128 characters from A-Z a-z 0-9 _ . -", self.id);
            return invalid("id", reason);
        }
        if !self.cwd.is_empty() && !self.cwd.starts_with('/') {
            return invalid("cwd", format!("{:?} is not an absolute path", self.cwd));
        }
        if self.hostname.is_empty() || self.hostname.len() > MAX_HOSTNAME_BYTES {
            return invalid("hostname", format!("must have 1 to {MAX_HOSTNAME_BYTES} characters"));
        }
        Ok(())
    }

    fn validate_lists(&self) -> Result<(), InvalidSpec> {
        check_arguments(&self.args)?;
        check_environment(&self.env)?;
        check_environment(&self.confidential.env)?;
        check_length("mounts", self.mounts.len())?;
        check_length("additional_groups", self.additional_groups.len())?;
        if self.layers.len() > MAX_LAYERS {
            return invalid("layers", format!("the image has more than {MAX_LAYERS} layers"));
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
            if in_kernel || RESERVED_MOUNT_TARGETS.iter().any(|reserved| normal == Path::new(reserved)) {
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
        if memory_bytes.is_some_and(|bytes| bytes < MIN_MEMORY_BYTES) {
            let reason = format!("the memory limit must be at least {MIN_MEMORY_BYTES} bytes");
            return invalid("resources", reason);
        }
        if pids.is_some_and(|pids| pids < MIN_PIDS) {
            return invalid("resources", format!("the PID limit must be at least {MIN_PIDS}"));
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
            let ipc = name.starts_with("fs.mqueue.") || IPC_SYSCTLS.contains(&name.as_str());
            let isolated = network || ipc && !self.host_ipc;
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

fn check_arguments(args: &[String]) -> Result<(), InvalidSpec> {
    if args.first().is_none_or(String::is_empty) {
        return invalid("args", "no command specified, and the image has no ENTRYPOINT or CMD".to_owned());
    }
    check_strings("args", args)
}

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
    if length > MAX_LIST_ENTRIES {
        return invalid(field, format!("has more than {MAX_LIST_ENTRIES} entries"));
    }
    Ok(())
}

fn invalid(field: &'static str, reason: String) -> Result<(), InvalidSpec> {
    Err(InvalidSpec { field, reason })
}
