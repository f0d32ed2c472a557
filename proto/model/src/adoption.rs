//! The record of a project's move from Docker into the cluster, and back. See ADR 55.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{Actor, NodeId, StackRevision, Timestamp, Volume};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Adoption {
    pub plan: AdoptionPlan,
    pub phase: AdoptionPhase,
    /// Identifies the operator's last request. Work for an earlier request has no effect.
    pub request: u64,
    pub since: Timestamp,
    /// Why the request is being reversed, or was reversed. Empty if nothing has failed.
    pub failure: String,
    /// Why the last attempt of a phase that cannot be reversed has failed.
    pub obstacle: String,
    /// Whether the cluster's data replaces Docker's on the way back.
    pub copies_back: bool,
    /// The services that ran when the way back stopped them.
    pub stopped_services: Vec<String>,
    /// Whether a container did not keep running after the way back.
    #[serde(default)]
    pub has_docker_failed: bool,
    /// Only while the adoption is unfinished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced: Option<Arc<ReplacedObjects>>,
}

/// What `adopt --replace` has removed. The leader brings it back if the move fails.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplacedObjects {
    pub by: Option<Actor>,
    pub removed_at: Timestamp,
    pub trash_id: String,
    pub volumes: Vec<Volume>,
    /// The stack as it ran. `None` if there was none.
    pub stack: Option<Arc<StackRevision>>,
}

impl Adoption {
    /// Changes with the request and the phase, so that only one of two concurrent changes is applied.
    pub fn token(&self) -> u64 {
        self.request.wrapping_add(self.phase as u64)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdoptionPlan {
    pub engines: Vec<AdoptedEngine>,
    /// The services that ran in Docker, and so must run in the cluster.
    pub running: BTreeSet<String>,
    /// How long those services may take to become ready.
    pub timeout: Duration,
}

impl AdoptionPlan {
    pub fn volumes(&self) -> impl Iterator<Item = (NodeId, &String)> {
        self.engines.iter().flat_map(|it| it.volumes.keys().map(|name| (it.node, name)))
    }
}

/// The objects of the project in one node's Docker Engine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdoptedEngine {
    pub node: NodeId,
    /// The containers of a Compose project.
    pub containers: Vec<AdoptedContainer>,
    /// The services of a stack, on one manager of its Swarm, in the order of their start.
    pub services: Vec<AdoptedService>,
    /// Docker's names of the copied volumes, by their names in the cluster.
    pub volumes: BTreeMap<String, String>,
    /// The IDs of the running containers with data. If one is replaced before the switch, the plan is outdated.
    pub writers: Vec<String>,
    /// The host paths that Swarm's tasks mounted. Swarm removes their containers, so the way back cannot ask those.
    #[serde(default)]
    pub task_paths: BTreeSet<String>,
    /// The ports that those tasks published, e.g. `80/tcp`.
    #[serde(default)]
    pub task_ports: BTreeSet<String>,
}

impl AdoptedEngine {
    /// Whether the node is only in the plan because Swarm may run tasks there.
    pub fn is_idle(&self) -> bool {
        self.containers.is_empty()
            && self.services.is_empty()
            && self.volumes.is_empty()
            && self.writers.is_empty()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdoptedContainer {
    pub name: String,
    pub restart_policy: String,
    pub max_retries: u32,
    pub was_running: bool,
    /// Whether the container was already unhealthy or crashing.
    #[serde(default)]
    pub was_failing: bool,
    /// The length of the container's longest chain of dependencies.
    pub depth: u32,
    /// Whether another container waits until this one is healthy.
    pub is_awaited: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdoptedService {
    pub name: String,
    /// False for a service that was already crashing.
    pub was_running: bool,
    /// The Swarm's ID of the node with the service's data, or empty.
    pub data_node: String,
    /// The task's anonymous volumes by target. A new task would get empty ones.
    pub anonymous_volumes: BTreeMap<String, String>,
}

/// A phase is recorded before its work starts, and all work can be repeated. Tokens depend on the order of the variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AdoptionPhase {
    /// Docker's containers are unchanged.
    Copying,
    /// Docker's containers stop, and the remaining changes are copied.
    StoppingDocker,
    Deploying,
    AwaitingTasks,
    Adopted,
    /// The cluster serves.
    CopyingBack,
    /// The tasks stop, and the remaining changes are copied.
    StoppingTasks,
    /// The way back has failed.
    ResumingTasks,
    /// The stack is removed, the copies replace Docker's data, and its containers start.
    StartingDocker,
    /// A failure is only recorded, because Docker may already have accepted writes.
    CheckingDocker,
    /// The cluster's volumes move to the trash.
    Cleaning,
    Returned,
    /// The first phase of a replacement: the old objects are removed, and the client prepares the deployment.
    Replacing,
    /// Follows `Cleaning` in a replacement.
    RestoringReplaced,
}

impl AdoptionPhase {
    pub fn is_finished(self) -> bool {
        matches!(self, Self::Adopted | Self::Returned)
    }

    pub fn after_success(self, has_replaced: bool) -> Self {
        match self {
            // Only the client's next request lets the move begin.
            Self::Replacing => Self::Cleaning,
            Self::Copying => Self::StoppingDocker,
            Self::StoppingDocker => Self::Deploying,
            Self::Deploying => Self::AwaitingTasks,
            Self::AwaitingTasks | Self::ResumingTasks | Self::Adopted => Self::Adopted,
            Self::CopyingBack => Self::StoppingTasks,
            Self::StoppingTasks => Self::StartingDocker,
            Self::StartingDocker => Self::CheckingDocker,
            Self::CheckingDocker => Self::Cleaning,
            Self::Cleaning if has_replaced => Self::RestoringReplaced,
            Self::Cleaning | Self::RestoringReplaced | Self::Returned => Self::Returned,
        }
    }

    /// A failure leads towards the side that has the newest data. The same phase means a retry.
    pub fn after_failure(self, is_deployed: bool) -> Self {
        match self {
            Self::Replacing | Self::Copying | Self::CheckingDocker => Self::Cleaning,
            Self::Deploying if is_deployed => Self::CopyingBack,
            Self::StoppingDocker | Self::Deploying => Self::StartingDocker,
            Self::AwaitingTasks => Self::CopyingBack,
            Self::CopyingBack => Self::Adopted,
            Self::StoppingTasks => Self::ResumingTasks,
            Self::ResumingTasks
            | Self::StartingDocker
            | Self::Cleaning
            | Self::RestoringReplaced
            | Self::Adopted
            | Self::Returned => self,
        }
    }

    pub fn description(self) -> &'static str {
        match self {
            Self::Copying => "copying the data before the switch",
            Self::StoppingDocker => "stopping Docker's containers, and copying the rest",
            Self::Deploying => "deploying the stack",
            Self::AwaitingTasks => "waiting for the services to become ready",
            Self::Adopted => "the project runs in the cluster",
            Self::CopyingBack => "preparing the way back",
            Self::StoppingTasks => "stopping the services",
            Self::ResumingTasks => "starting the services again",
            Self::StartingDocker => "starting Docker's containers",
            Self::CheckingDocker => "checking that Docker's containers keep running",
            Self::Cleaning => "removing the cluster's copies of the volumes",
            Self::Returned => "the project is in Docker",
            Self::Replacing => "removing the cluster's stack and volumes, and preparing the deployment",
            Self::RestoringReplaced => "restoring what --replace has removed",
        }
    }
}

/// What Docker has on a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DockerObjects {
    /// The named volumes with data.
    pub volumes: Vec<String>,
    /// The Compose projects and stacks with a running container.
    pub projects: Vec<String>,
    pub binds: Vec<DockerBind>,
}

/// A directory with data that a container of a project mounts for writing.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DockerBind {
    /// With the project's prefix.
    pub service: String,
    pub source: String,
    /// The source without symbolic links.
    pub real_source: String,
    pub target: String,
    pub is_running: bool,
}

impl DockerObjects {
    pub const MAX_BINDS: usize = 256;
}
