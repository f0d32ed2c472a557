//! The task spec: the part of a service's spec whose changes replace the service's tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    ConstraintError, DockerApiAccess, FileUse, GenericDemand, HealthCheck, Hook, Limits, LogDriver,
    NameError, Placement, Resources, RestartPolicy, StaticAddress,
};

/// Everything that decides how one task runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskSpec {
    pub container: ContainerSpec,
    pub limits: Limits,
    pub reservations: Resources,
    pub restart: RestartPolicy,
    pub placement: Placement,
    /// Counts `service update --force`; a change replaces every task.
    pub force_update: u64,
}

/// One container. An empty list or `None` selects the image's value, or else Docker's default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerSpec {
    pub image: ImageRef,
    /// Replaces the image's entrypoint if not empty.
    pub entrypoint: Vec<String>,
    /// Replaces the image's command if not empty.
    pub args: Vec<String>,
    /// `KEY=VALUE` entries that override the image's environment.
    pub env: Vec<String>,
    pub workdir: Option<String>,
    /// `uid[:gid]` or `name[:group]`.
    pub user: Option<String>,
    pub groups: Vec<String>,
    /// May contain template placeholders, e.g. `{{.Node.Hostname}}` or `{{.Task.Slot}}`.
    pub hostname: Option<String>,
    /// Extra lines of `/etc/hosts`, as (name, address).
    pub hosts: Vec<(String, String)>,
    pub labels: BTreeMap<String, String>,
    pub mounts: Vec<Mount>,
    pub read_only: bool,
    pub init: bool,
    pub tty: bool,
    pub cap_add: Vec<String>,
    pub cap_drop: Vec<String>,
    pub sysctls: BTreeMap<String, String>,
    pub ulimits: Vec<Ulimit>,
    /// A signal name or number. `None` selects the image's stop signal, or else SIGTERM.
    pub stop_signal: Option<String>,
    /// The time between the stop signal and SIGKILL.
    pub stop_grace_period: Duration,
    /// `None` selects the image's health check, if it has one.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub health: Option<HealthCheck>,
    /// Runs after the container has started. The task counts as running only after this hook.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub post_start: Option<Hook>,
    /// Runs before the stop signal is sent.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub pre_stop: Option<Hook>,
    /// Grants all capabilities and devices, and hides no kernel interfaces.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub privileged: bool,
    #[serde(skip_serializing_if = "crate::is_default")]
    pub devices: Vec<Device>,
    /// CDI devices, e.g. `nvidia.com/gpu=0`, with everything that their vendors' specs add to the container.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub named_devices: Vec<String>,
    #[serde(skip_serializing_if = "crate::is_default")]
    pub host_network: bool,
    #[serde(skip_serializing_if = "crate::is_default")]
    pub host_pid: bool,
    /// Whether a user namespace maps the container's users, including root, to unprivileged host UIDs.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub private_users: bool,
    /// Whether setuid programs such as `sudo` may gain privileges.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub new_privileges: bool,
    #[serde(skip_serializing_if = "crate::is_default")]
    pub seccomp_unconfined: bool,
    /// The size of `/dev/shm`. `None` selects 64 MiB.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub shm_bytes: Option<u64>,
    /// The name servers, search domains and options for `/etc/resolv.conf`. An empty list selects the node's values.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub dns: Vec<String>,
    #[serde(skip_serializing_if = "crate::is_default")]
    pub dns_search: Vec<String>,
    #[serde(skip_serializing_if = "crate::is_default")]
    pub dns_options: Vec<String>,
    /// From -1000 to 1000. The OOM killer prefers containers with a higher value.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub oom_score_adj: i32,
    /// The weight on a contended CPU, where 1024 equals one CPU. `None` derives it from the CPU reservation.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub cpu_shares: Option<u64>,
    /// The CPUs and memory nodes that the container may use, e.g. `0-3,5`.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub cpuset_cpus: Option<String>,
    #[serde(skip_serializing_if = "crate::is_default")]
    pub cpuset_mems: Option<String>,
    /// The limit for memory plus swap, or [`ContainerSpec::UNLIMITED_SWAP`]. `None` allows no swap beyond the memory limit.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub memory_swap_bytes: Option<u64>,
    /// The weight on a contended disk, from 10 to 1000.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub blkio_weight: Option<u32>,
    /// Whether stdin is connected to the first client that attaches. It closes when that client's input ends.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub open_stdin: bool,
    #[serde(skip_serializing_if = "crate::is_default")]
    pub files: Vec<FileUse>,
    /// The generic resources to reserve on the node, by kind. The task receives its units in environment variables.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub generic_resources: BTreeMap<String, GenericDemand>,
    /// The overlay networks to attach to, by name, each with the service's aliases on it.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub networks: BTreeMap<String, BTreeSet<String>>,
    /// Makes the task a sidecar, which shares the node and the network namespace of a task of the named service.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub network_of: Option<String>,
    /// The static addresses of the service's only task, by network name.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub chosen_addresses: BTreeMap<String, StaticAddress>,
    #[serde(skip_serializing_if = "crate::is_default")]
    pub no_network: bool,
    /// If set, a failing health check is reported but never stops the container. While the service has no running task,
    /// peers on its networks can reach the container before it is healthy.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub keep_unhealthy: bool,
    /// The network in `networks` that is `eth0`. Its address is that of the host name, of the default route and of published
    /// ports. `None`: the gateway interface has the default route and receives published traffic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub primary_network: Option<String>,
    /// Setuid programs gain no privileges, whatever the cluster's [`crate::PrivilegeProfile`] is.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_new_privileges: bool,
    /// The API behind a mount of the Docker socket. `None` mounts the node's own socket, as before state format 13.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub docker_api: Option<DockerApiAccess>,
    /// Whether that API shows only the containers of the task's own node.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub docker_api_node_scope: bool,
    /// If set, the environment, host name and mounts are not templates, as in `docker run`.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub literal_text: bool,
    /// With `None`, output is only stored on the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_driver: Option<LogDriver>,
    /// The NIS domain name.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub domain_name: Option<String>,
    /// The MAC address of the gateway interface. It has no effect with a primary network.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub mac_address: Option<String>,
    /// The period over which the CPU limit is enforced. `None` selects 100 ms.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub cpu_period: Option<Duration>,
    /// From 0 to 100. Only cgroup v1 has this setting.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub memory_swappiness: Option<u32>,
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub host_uts: bool,
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub host_ipc: bool,
    /// The devices that the container may open besides `devices`, in the syntax of [`crate::DeviceCgroupRule`].
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub device_cgroup_rules: Vec<String>,
    /// DNS aliases that only this container resolves, each with the name that it stands for.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub links: BTreeMap<String, String>,
}

impl ContainerSpec {
    pub const DEFAULT_STOP_GRACE: Duration = Duration::from_secs(10);
    pub const UNLIMITED_SWAP: u64 = u64::MAX;
    /// In `hosts`, this stands for the address at which the container reaches its node.
    pub const HOST_GATEWAY: &str = "host-gateway";

    pub fn new(image: ImageRef) -> Self {
        Self { image, stop_grace_period: Self::DEFAULT_STOP_GRACE, ..Self::default() }
    }

    /// Whether the container is on the gateway network, which carries published ports and external traffic.
    pub fn has_gateway(&self) -> bool {
        !self.host_network && !self.no_network
    }

    pub fn mounts_docker_socket(&self) -> bool {
        self.mounts.iter().any(Mount::is_docker_socket)
    }

    /// Whether the mount gets the task's socket for the cluster's Docker API instead of a host path.
    pub fn is_cluster_api_mount(&self, mount: &Mount) -> bool {
        self.docker_api.and_then(DockerApiAccess::role).is_some() && mount.is_docker_socket()
    }

    /// Returns the longest time that a stop may take before the container is killed.
    pub fn max_stop_time(&self) -> Duration {
        self.pre_stop.as_ref().map_or(Duration::ZERO, |hook| hook.timeout) + self.stop_grace_period
    }
}

/// An image name as requested, and the digest that it was resolved to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ImageRef {
    /// The canonical name with its tag, e.g. `docker.io/library/nginx:latest`.
    pub name: String,
    /// The manifest digest, `sha256:…`. It is `None` only with `--no-resolve-image`.
    pub digest: Option<String>,
    pub source: PullSource,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum PullSource {
    /// The registry in the image's name.
    #[default]
    Registry,
    /// The cluster's image store on the managers.
    Cluster,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    pub kind: MountKind,
    /// The absolute path in the container.
    pub target: String,
    pub read_only: bool,
}

impl Mount {
    /// Whether the source is the Docker socket. Templates are not expanded, so managers and agents always agree.
    pub fn is_docker_socket(&self) -> bool {
        const DOCKER_SOCKET_PATHS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];
        let MountKind::Bind { source, .. } = &self.kind else { return false };
        DOCKER_SOCKET_PATHS.map(Path::new).contains(&Path::new(source))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MountKind {
    /// An absolute path on the node.
    Bind {
        source: String,
        /// Whether a missing source is created as a directory. A source that the node mounted before is not.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        create: bool,
        #[serde(default, skip_serializing_if = "crate::is_default")]
        flags: BindFlags,
    },
    /// A directory on the node that outlives tasks. It is created on first use.
    Volume {
        name: String,
        /// If set, a new volume is not populated with the image's content at the target path.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        no_copy: bool,
        /// An existing subdirectory to mount instead of the whole volume. Empty mounts the whole volume.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        subpath: String,
    },
    /// A directory that belongs to one task and is deleted with it.
    Anonymous { no_copy: bool },
    /// A directory of an NFS server, `SERVER:/PATH`, which each node mounts for its own tasks.
    Nfs {
        source: String,
        /// Options in the syntax of `mount`, e.g. `vers=4.2,hard`.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        options: String,
    },
    Tmpfs {
        /// `None` allows half of the node's memory.
        size_bytes: Option<u64>,
        /// The permission bits of the mount's root. `None` selects 1777.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        mode: Option<u32>,
        /// Whether programs in the mount can be executed.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        exec: bool,
        /// The owner of the mount's root.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        uid: u32,
        #[serde(default, skip_serializing_if = "crate::is_default")]
        gid: u32,
    },
}

/// The restrictions of a bind mount, from the `o` option of a volume.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BindFlags {
    /// Programs in the mount cannot be executed.
    pub no_exec: bool,
    /// Symbolic links in the mount are not followed.
    pub no_symfollow: bool,
}

impl BindFlags {
    /// The first state format with these flags.
    pub const FORMAT: u32 = 15;

    /// Returns the flags that are set, by the names that `mount` uses.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        [self.no_exec.then_some("noexec"), self.no_symfollow.then_some("nosymfollow")].into_iter().flatten()
    }
}

impl MountKind {
    /// A bind mount of a path that must exist.
    pub fn bind(source: String) -> Self {
        Self::Bind { source, create: false, flags: BindFlags::default() }
    }

    /// A tmpfs that root owns, and whose programs cannot be executed.
    pub const fn tmpfs(size_bytes: Option<u64>, mode: Option<u32>) -> Self {
        Self::Tmpfs { size_bytes, mode, exec: false, uid: 0, gid: 0 }
    }

    pub fn volume(name: String) -> Self {
        Self::Volume { name, no_copy: false, subpath: String::new() }
    }
}

/// A device on the node, or a directory of devices.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    /// Both paths are under `/dev`.
    pub path_on_host: String,
    pub path_in_container: String,
    /// A subset of `rwm`: read, write and mknod.
    pub permissions: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ulimit {
    /// The limit's name, e.g. `nofile`, `nproc` or `core`.
    pub name: String,
    pub soft: u64,
    pub hard: u64,
}

/// An invalid spec. The message is shown to the operator.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SpecError {
    #[error("invalid name")]
    Name(#[source] NameError),
    #[error("invalid placement")]
    Constraint(#[source] ConstraintError),
    #[error("{field} is required")]
    Missing { field: &'static str },
    #[error("{field}: {reason}")]
    Invalid { field: &'static str, reason: String },
    #[error("{field} has {count} entries, at most {limit} are allowed")]
    TooMany { field: &'static str, count: usize, limit: usize },
    #[error("{field} is {bytes} bytes long, at most {limit} are allowed")]
    TooLong { field: &'static str, bytes: usize, limit: usize },
    #[error("{0} is not supported by this swarmd version")]
    NotSupported(&'static str),
}
