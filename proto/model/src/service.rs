//! A service: the operator's spec, and the state that the managers record for it.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    Autoscale, CanaryPolicy, CanaryStep, DataOwner, Dependency, DockerContainer, EndpointMode, NetworkId,
    OnNodeLoss, PortSpec, ReadinessPolicy, Route, Schedule, ServiceId, ServiceKind, ServiceMode,
    SessionAffinity, SleepPolicy, SleepState, SystemFields, TaskSpec, Timestamp, UpdatePolicy,
};

/// A service as the operator defined it. The cluster does not change it on its own, except by autoscaling.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceSpec {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub mode: ServiceMode,
    pub task: TaskSpec,
    pub ports: Vec<PortSpec>,
    pub update: UpdatePolicy,
    pub rollback: UpdatePolicy,
    /// With `None`, the policy depends on the service's mounts: see [`ServiceSpec::on_node_loss`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_node_loss: Option<OnNodeLoss>,
    /// Whether the service is updated when its image tag points to a new digest.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follow_tag: bool,
    #[serde(default, skip_serializing_if = "is_vip")]
    pub endpoint_mode: EndpointMode,
    /// Applies to the service's published ports and virtual IPs.
    #[serde(default, skip_serializing_if = "SessionAffinity::is_default")]
    pub session_affinity: SessionAffinity,
    /// The services, by name, that must meet a condition before a task of this service starts.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub depends_on: BTreeMap<String, Dependency>,
    /// Only jobs can have a schedule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<Schedule>,
    /// The service runs no tasks, and keeps its mode, replica count and data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<Route>,
    /// If set, the leader changes the replica count in `mode`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub autoscale: Option<Autoscale>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub canary: Option<CanaryPolicy>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sleep: Option<SleepPolicy>,
    #[serde(default, skip_serializing_if = "ReadinessPolicy::is_default")]
    pub readiness: ReadinessPolicy,
    /// A task that stays ejected for this long is replaced, if that loses no data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replace_outliers: Option<Duration>,
    /// How a Docker client spelled this spec. Only the Docker API reads it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub docker_as_sent: String,
    /// The ports that the containers listen on, e.g. `80/tcp` or `7000-7010/udp`. Only the Docker API reads them. They are
    /// not in the task spec, so a change replaces no task.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exposed_ports: Vec<String>,
}

/// The maximum size of an object's `docker_as_sent`.
pub const MAX_DOCKER_AS_SENT_BYTES: usize = 64 << 10;

impl ServiceSpec {
    /// If this service is a sidecar, returns the service whose network namespace its tasks share.
    pub fn primary_service(&self) -> Option<&str> {
        self.task.container.network_of.as_deref()
    }
}

fn is_vip(mode: &EndpointMode) -> bool {
    *mode == EndpointMode::Vip
}

impl ServiceSpec {
    /// Whether the specs differ in more than their scale and whether they are stopped, which a rollback keeps.
    pub fn differs_for_rollback(&self, other: &Self) -> bool {
        let (mode, stopped, docker_as_sent) = (other.mode, other.stopped, other.docker_as_sent.clone());
        Self { mode, stopped, docker_as_sent, ..self.clone() } != *other
    }

    /// Whether this is a stopped container of the Docker API. As in Docker, its published ports and static addresses
    /// are checked only when it starts, because Compose creates a replacement while the old container runs. A
    /// container that only gets a node for its files counts as stopped.
    pub fn is_stopped_container(&self) -> bool {
        (self.stopped || self.is_held()) && self.labels.docker_container() == Some(DockerContainer::Keep)
    }

    /// Whether the service's only task has a static address, which no other task can have at the same time.
    pub fn has_static_address(&self) -> bool {
        !self.task.container.chosen_addresses.is_empty()
    }
}

/// A service's replicated state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    pub id: ServiceId,
    /// The log index of the last change. An update must specify this version.
    pub version: u64,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    pub spec: Arc<ServiceSpec>,
    /// The current revision number. It increases whenever the spec's task part or ports change.
    pub revision: u64,
    /// Specs by revision, the current one included: the last [`Service::MAX_REVISIONS`], and any that a task still runs.
    pub revisions: BTreeMap<u64, Arc<ServiceSpec>>,
    /// `None` before state format 15. It is not a part of the spec, so recording it changes no version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<ServiceKind>,
    /// The spec's ports with every published number filled in.
    pub ports: Vec<PortSpec>,
    pub update: Option<UpdateStatus>,
    /// The node that owns each placed slot's data, by slot number. Used only if the service keeps data.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub data: BTreeMap<u32, DataOwner>,
    /// The service's virtual IP in each network that any of its revisions uses.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub addresses: BTreeMap<NetworkId, Ipv4Addr>,
    /// The addresses that are reserved for the service's only replica, oldest first. The next task gets the last
    /// address. An address that no task has acts as another virtual IP, because clients may have cached it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub replica_addresses: BTreeMap<NetworkId, Vec<Ipv4Addr>>,
    /// The spec that the last update replaced, if that update created no revision, e.g. because it only scaled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced_spec: Option<Arc<ServiceSpec>>,
    /// A job's spec before its last change that created no revision. Scaling and stopping do not count as changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overwritten_job_spec: Option<Arc<ServiceSpec>>,
    /// Whether no container of this service has started yet, so that its slots have written no data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unwritten: bool,
    /// `None` if the service has never slept. It is not a part of the spec, so sleeping changes no version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sleep_state: Option<SleepState>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suspension: Option<crate::Suspension>,
}

impl Service {
    /// The number of revisions that are kept for `rollback`.
    pub const MAX_REVISIONS: usize = 10;

    pub fn replicas(&self) -> u32 {
        self.spec.mode.slot_count().unwrap_or(0)
    }

    /// Returns the revision that the current update may automatically roll back to.
    pub fn rollback_revision(&self) -> Option<u64> {
        let update = self.update.as_ref()?;
        match update.state {
            UpdateState::Updating | UpdateState::Paused => Some(update.from_revision),
            UpdateState::Completed
            | UpdateState::RollbackStarted
            | UpdateState::RollbackPaused
            | UpdateState::RollbackCompleted => None,
        }
    }

    /// Returns the spec that an automatic rollback could restore, if any, and then the current spec.
    pub fn active_specs(&self) -> impl Iterator<Item = &Arc<ServiceSpec>> {
        let before = self.rollback_revision().and_then(|revision| self.revisions.get(&revision));
        before.into_iter().chain([&self.spec])
    }

    /// Returns the spec before the last update, even if that update changed nothing. A rollback may restore another.
    pub fn spec_before_update(&self) -> Option<&Arc<ServiceSpec>> {
        let last_revision = self.revisions.range(..self.revision).next_back().map(|(_, spec)| spec);
        self.replaced_spec.as_ref().or(last_revision)
    }

    /// Returns the task spec of `revision`, or `None` if that revision has been dropped.
    pub fn task_spec(&self, revision: u64) -> Option<&TaskSpec> {
        self.revisions.get(&revision).map(|spec| &spec.task)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpdateState {
    Updating,
    Paused,
    Completed,
    RollbackStarted,
    RollbackPaused,
    RollbackCompleted,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateStatus {
    pub state: UpdateState,
    pub started_at: Timestamp,
    pub completed_at: Option<Timestamp>,
    /// The progress, or the reason for a pause or rollback, for operators.
    pub message: String,
    /// The revision that the update replaces with `to_revision`.
    pub from_revision: u64,
    pub to_revision: u64,
    /// Whether the deployer requested that all slots be replaced at once, regardless of the policy's parallelism.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub at_once: bool,
    /// The current canary step, or `None` after promotion. A rollback keeps the step that it interrupted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub canary: Option<CanaryStep>,
    /// The revision whose tasks failed most requests, in this update or in one that it supersedes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_revision: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub second_try: Option<SecondTry>,
}

/// A release that was rolled back for its failed requests is deployed once more if the restored version soon fails too,
/// because its database may have been migrated in between.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SecondTry {
    /// This is the automatic rollback of the first try.
    Allowed,
    /// This is the second try.
    Started,
}

impl SecondTry {
    /// Returns the status message of the second try of `revision`.
    pub fn message(revision: u64) -> String {
        format!("trying revision {revision} again, because the version that its rollback restored fails too")
    }
}

impl UpdateStatus {
    /// Creates the status of an unfinished update that follows its policy and has no canary.
    pub fn new(
        state: UpdateState,
        started_at: Timestamp,
        message: String,
        from_revision: u64,
        to_revision: u64,
    ) -> Self {
        Self {
            state,
            started_at,
            completed_at: None,
            message,
            from_revision,
            to_revision,
            at_once: false,
            failed_revision: None,
            second_try: None,
            canary: None,
        }
    }
}
