//! What a container gets when it mounts the Docker socket.

use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::{ContainerSpec, Mount, MountKind, OperatorRole};

const SOCKET_PATHS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];

/// The API behind a bind mount of `/var/run/docker.sock`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DockerApiAccess {
    /// The cluster's Docker API, read-only, without environment values and config contents.
    Restricted,
    ReadOnly,
    Deployer,
    Admin,
    /// The socket of the node's own Docker daemon.
    Host,
}

impl DockerApiAccess {
    pub const ALL: [Self; 5] = [Self::Restricted, Self::ReadOnly, Self::Deployer, Self::Admin, Self::Host];

    /// The value of `--docker-api`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Restricted => "restricted",
            Self::ReadOnly => "read-only",
            Self::Deployer => "deployer",
            Self::Admin => "admin",
            Self::Host => "host",
        }
    }

    /// The role that the task has in the cluster's API. `None`: it has no access.
    pub fn role(self) -> Option<OperatorRole> {
        match self {
            Self::Restricted | Self::ReadOnly => Some(OperatorRole::ReadOnly),
            Self::Deployer => Some(OperatorRole::Deployer),
            Self::Admin => Some(OperatorRole::Admin),
            Self::Host => None,
        }
    }
}

impl Mount {
    /// Whether the source is the Docker socket. Templates are not expanded, so managers and agents always agree.
    pub fn is_docker_socket(&self) -> bool {
        let MountKind::Bind { source, .. } = &self.kind else { return false };
        SOCKET_PATHS.map(Path::new).contains(&Path::new(source))
    }
}

impl ContainerSpec {
    pub fn mounts_docker_socket(&self) -> bool {
        self.mounts.iter().any(Mount::is_docker_socket)
    }

    /// Whether the mount gets the task's socket for the cluster's Docker API, and no path of the node.
    pub fn is_task_socket(&self, mount: &Mount) -> bool {
        self.docker_api.and_then(DockerApiAccess::role).is_some() && mount.is_docker_socket()
    }
}
