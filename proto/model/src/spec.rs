//! What a task is to run: the part of a service's spec that replaces tasks when it changes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    ChosenAddress, ConstraintError, Demand, DockerApiAccess, FileUse, HealthCheck, Hook, Limits, LogDriver,
    NameError, Placement, Resources, RestartPolicy,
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

/// One container. Empty lists and `None` mean "as the image says", else Docker's default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerSpec {
    pub image: ImageRef,
    /// Replaces the image's entrypoint if not empty.
    pub entrypoint: Vec<String>,
    /// Replaces the image's command if not empty.
    pub args: Vec<String>,
    /// `KEY=VALUE`, over the image's.
    pub env: Vec<String>,
    pub workdir: Option<String>,
    /// `uid[:gid]` or `name[:group]`.
    pub user: Option<String>,
    pub groups: Vec<String>,
    /// May hold `{{.Node.Hostname}}`, `{{.Task.Slot}}` and the like.
    pub hostname: Option<String>,
    /// Extra lines of /etc/hosts: (name, address).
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
    /// Name or number; `None`: the image's, else SIGTERM.
    pub stop_signal: Option<String>,
    /// Between the stop signal and SIGKILL.
    pub stop_grace_period: Duration,
    /// `None`: the image's, if it has one.
    #[serde(skip_serializing_if = "is_default")]
    pub health: Option<HealthCheck>,
    /// Run once its container has started; the task counts as running after it.
    #[serde(skip_serializing_if = "is_default")]
    pub post_start: Option<Hook>,
    /// Run before the stop signal.
    #[serde(skip_serializing_if = "is_default")]
    pub pre_stop: Option<Hook>,
    /// Every capability and device, and nothing of the kernel hidden.
    #[serde(skip_serializing_if = "is_default")]
    pub privileged: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub devices: Vec<Device>,
    /// With all that their vendors say belongs to them, as `nvidia.com/gpu=0`.
    #[serde(skip_serializing_if = "is_default")]
    pub named_devices: Vec<String>,
    /// The node's network instead of one of its own.
    #[serde(skip_serializing_if = "is_default")]
    pub host_network: bool,
    /// The node's processes are seen, too.
    #[serde(skip_serializing_if = "is_default")]
    pub host_pid: bool,
    /// Its users, root too, are nobody on the node.
    #[serde(skip_serializing_if = "is_default")]
    pub private_users: bool,
    /// Programs may give their user more rights, as `sudo` does.
    #[serde(skip_serializing_if = "is_default")]
    pub new_privileges: bool,
    /// No system call is filtered.
    #[serde(skip_serializing_if = "is_default")]
    pub seccomp_unconfined: bool,
    /// Of `/dev/shm`; `None`: 64 MiB.
    #[serde(skip_serializing_if = "is_default")]
    pub shm_bytes: Option<u64>,
    /// Addresses of name servers, search domains and options of `/etc/resolv.conf`; those of the node where there are none.
    #[serde(skip_serializing_if = "is_default")]
    pub dns: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub dns_search: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub dns_options: Vec<String>,
    /// -1000 to 1000: the higher, the sooner the kernel ends it when memory runs out.
    #[serde(skip_serializing_if = "is_default")]
    pub oom_score_adj: i32,
    /// Share of a contended CPU, 1024 being one CPU's worth; `None`: by its reservation.
    #[serde(skip_serializing_if = "is_default")]
    pub cpu_shares: Option<u64>,
    /// CPUs and memory nodes that it may use, as `0-3,5`.
    #[serde(skip_serializing_if = "is_default")]
    pub cpuset_cpus: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub cpuset_mems: Option<String>,
    /// Memory and swap together; [`ContainerSpec::UNLIMITED`] is as much as there is. `None`: no swap beyond the memory limit.
    #[serde(skip_serializing_if = "is_default")]
    pub memory_swap_bytes: Option<u64>,
    /// 10 to 1000: share of a contended disk.
    #[serde(skip_serializing_if = "is_default")]
    pub blkio_weight: Option<u32>,
    /// What it reads comes from the first client that attaches, and ends with that.
    #[serde(skip_serializing_if = "is_default")]
    pub open_stdin: bool,
    /// Secrets and configs.
    #[serde(skip_serializing_if = "is_default")]
    pub files: Vec<FileUse>,
    /// What it reserves of its node beside CPU and memory, by kind. It is told what it got.
    #[serde(skip_serializing_if = "is_default")]
    pub generic_resources: BTreeMap<String, Demand>,
    /// By name, those that it shares with other services, with what it is called there beside its service's name.
    #[serde(skip_serializing_if = "is_default")]
    pub networks: BTreeMap<String, BTreeSet<String>>,
    /// Its task is a guest: it has no network of its own, but that of a task of the service called so, and is where that is.
    #[serde(skip_serializing_if = "is_default")]
    pub network_of: Option<String>,
    /// Of those networks, where an operator chose the address of its only task.
    #[serde(skip_serializing_if = "is_default")]
    pub chosen_addresses: BTreeMap<String, ChosenAddress>,
    /// It has its own loopback, and nothing else.
    #[serde(skip_serializing_if = "is_default")]
    pub no_network: bool,
    /// A failing health check is reported and never stops the container. While its service has no running task, peers on its
    /// networks reach it before it is healthy.
    #[serde(skip_serializing_if = "is_default")]
    pub keep_unhealthy: bool,
    /// The network in `networks` that is `eth0`. Its address is that of the host name, of the default route and of published
    /// ports. `None`: the gateway interface has the default route and receives published traffic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub primary_network: Option<String>,
    /// Setuid programs gain no privileges, whatever the cluster's [`crate::PrivilegeProfile`] is.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_new_privileges: bool,
    /// What a mount of the Docker socket leads to. `None`: the node's own socket, as before state format 13.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub docker_api: Option<DockerApiAccess>,
    /// `None`: output is only kept on the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_driver: Option<LogDriver>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl ContainerSpec {
    /// Docker's.
    pub const DEFAULT_STOP_GRACE: Duration = Duration::from_secs(10);
    pub const UNLIMITED: u64 = u64::MAX;
    /// In `hosts`, this stands for the address at which the container reaches its node.
    pub const HOST_GATEWAY: &str = "host-gateway";

    /// One that asks for nothing but its image.
    pub fn new(image: ImageRef) -> Self {
        Self { image, stop_grace_period: Self::DEFAULT_STOP_GRACE, ..Self::default() }
    }

    /// Whether published ports lead to it, and a way to the world from it.
    pub fn has_gateway(&self) -> bool {
        !self.host_network && !self.no_network
    }

    pub fn mounts_docker_socket(&self) -> bool {
        self.mounts.iter().any(Mount::is_docker_socket)
    }

    /// Whether the mount gets the task's socket for the cluster's Docker API, and no path of the node.
    pub fn is_task_socket(&self, mount: &Mount) -> bool {
        self.docker_api.and_then(DockerApiAccess::role).is_some() && mount.is_docker_socket()
    }

    /// The longest that stopping may take before it is killed.
    pub fn stop_limit(&self) -> Duration {
        self.pre_stop.as_ref().map_or(Duration::ZERO, |hook| hook.timeout) + self.stop_grace_period
    }
}

/// An image as it was asked for, and the exact content that it was resolved to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ImageRef {
    /// Canonical name with tag, as `docker.io/library/nginx:latest`.
    pub name: String,
    /// Manifest digest `sha256:…`; `None` only with `--no-resolve-image`.
    pub digest: Option<String>,
    pub source: PullSource,
}

/// Where the agents get an image's content from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum PullSource {
    /// The registry in its name.
    #[default]
    Registry,
    /// The cluster's own image store, over the managers.
    Cluster,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    pub kind: MountKind,
    /// Absolute path in the container.
    pub target: String,
    pub read_only: bool,
}

impl Mount {
    /// Whether the source is the Docker socket. Templates are not expanded, so managers and agents always agree.
    pub fn is_docker_socket(&self) -> bool {
        const SOCKET_PATHS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];
        let MountKind::Bind { source, .. } = &self.kind else { return false };
        SOCKET_PATHS.map(Path::new).contains(&Path::new(source))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MountKind {
    /// An absolute path of the node.
    Bind {
        source: String,
        /// A missing source is created as a directory, unless the node has mounted it before.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        create: bool,
    },
    /// A directory of the node that outlives tasks, made on first use.
    Volume {
        name: String,
        /// It does not begin with what the image has in its place.
        #[serde(default, skip_serializing_if = "is_default")]
        no_copy: bool,
        /// Of it, only this directory, which must be there; empty: all.
        #[serde(default, skip_serializing_if = "is_default")]
        subpath: String,
    },
    /// A directory of the task's own, which goes with it.
    Anonymous { no_copy: bool },
    /// A directory of an NFS server, `SERVER:/PATH`, which each node mounts for its own tasks.
    Nfs {
        source: String,
        /// As `mount` has them: `vers=4.2,hard`.
        #[serde(default, skip_serializing_if = "is_default")]
        options: String,
    },
    Tmpfs {
        /// `None`: half of the node's memory.
        size_bytes: Option<u64>,
        /// Its permissions; `None`: 1777.
        #[serde(default, skip_serializing_if = "is_default")]
        mode: Option<u32>,
    },
}

impl MountKind {
    /// All of a volume.
    pub fn volume(name: String) -> Self {
        Self::Volume { name, no_copy: false, subpath: String::new() }
    }
}

/// A device of the node, or a directory of them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    /// Both are below `/dev`.
    pub path_on_host: String,
    pub path_in_container: String,
    /// Of `rwm`: read, write, make nodes of it.
    pub permissions: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ulimit {
    /// As in `ulimit`: nofile, nproc, core …
    pub name: String,
    pub soft: u64,
    pub hard: u64,
}

/// Why a spec was refused. The text goes to the operator.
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
