//! The task spec: the part of a service's spec whose changes replace the service's tasks.

use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    ConstraintError, ContainerSpec, DockerApiAccess, Limits, NameError, Placement, Resources, RestartPolicy,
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
