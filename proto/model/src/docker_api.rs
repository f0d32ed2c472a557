//! What a container gets when it mounts the Docker socket.

use serde::{Deserialize, Serialize};

use crate::OperatorRole;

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
