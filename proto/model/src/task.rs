//! A task: one attempt to run one slot of a service on one node. It never moves, and never starts after it has ended.
//!
//! With [`crate::RestartPolicy::in_place`], the agent restarts the task's container. The task then returns to
//! [`TaskState::Starting`] with a higher [`ContainerRestarts::count`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{
    DesiredState, FailingCheck, FailureCause, HealthState, NamedResources, NetworkId, NodeId, PortSpec,
    PortStatus, ServiceId, TaskId, TaskState, Timestamp, stored_text,
};

/// A task's replicated state: the managers' decisions and the task's outcome.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    pub id: TaskId,
    pub service: ServiceId,
    /// The slot number, starting at 1.
    pub slot: u32,
    /// The revision of the service's spec that the task runs; see [`crate::Service::task_spec`].
    pub revision: u64,
    /// The log index of the last change.
    pub version: u64,
    pub created_at: Timestamp,
    pub desired_since: Timestamp,
    pub desired: DesiredState,
    /// `None` while the task waits for a suitable node.
    pub node: Option<NodeId>,
    /// The task's address in the gateway network, from its node's block. It is set exactly when `node` is set.
    pub address: Option<Ipv4Addr>,
    /// The end of the restart delay, at which `desired` advances from Ready to Running.
    pub not_before: Option<Timestamp>,
    /// The number of consecutive restarts of the slot, for the backoff. 0 for the first task.
    pub restarts: u32,
    /// Set when the task's node is lost. The task gets no more leases, so another task may replace it.
    #[serde(rename = "unleased", default, skip_serializing_if = "std::ops::Not::not")]
    pub lease_revoked: bool,
    /// Set once, when the task finishes.
    pub outcome: Option<Outcome>,
    /// The named generic resources of the node that are assigned to the task.
    #[serde(rename = "given_names", default, skip_serializing_if = "NamedResources::is_empty")]
    pub named_resources: NamedResources,
    /// The task's address in each network of its revision. The addresses are set together with `node`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub networks: BTreeMap<NetworkId, Ipv4Addr>,
    /// The primary task whose network a sidecar shares. It is chosen at placement; `None` if no primary task was left.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network_of: Option<TaskId>,
    /// The container ports that the slot's previous task listened on. This task must open them to count as running.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub inherited_ports: BTreeSet<u16>,
    /// The undeclared ports of the task that this one replaces. This task gets a limited time to open them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub expected_ports: BTreeSet<u16>,
    /// The node's port for each host-mode port of the revision that has no number, in order. Set together with `node`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub host_ports: Vec<u16>,
    /// The host name of the slot. With `None`, the host name is the start of the task's ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Outcome {
    /// A final state.
    pub state: TaskState,
    pub exit_code: Option<i32>,
    /// Whether the kernel killed the container at its memory limit.
    #[serde(default)]
    pub oom_killed: bool,
    /// The failure text for operators, empty on success. If `cause` is set, this is derived from it, not stored.
    pub reason: String,
    /// Why the task failed. `None` on success, and in outcomes that were stored before state format 14.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<Box<FailureCause>>,
    pub at: Timestamp,
    /// The time at which the task was first reported as running, if it ever was.
    pub ran_since: Option<Timestamp>,
    /// Whether the container failed to start in a way that no retry can fix, e.g. because its command is missing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unstartable: bool,
    /// The container ports of the routes that the task served. The slot's next task inherits them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub served_ports: BTreeSet<u16>,
    /// See [`crate::PortStatus::client_ports`].
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub client_ports: BTreeSet<u16>,
    /// The restarts of the container within the task, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restarts: Option<ContainerRestarts>,
}

impl Outcome {
    /// Creates the outcome of a task that has no exit code and never ran.
    pub fn new(state: TaskState, at: Timestamp, cause: Option<FailureCause>) -> Self {
        Self {
            state,
            exit_code: None,
            oom_killed: false,
            reason: cause.as_ref().map(ToString::to_string).unwrap_or_default(),
            cause: cause.map(Box::new),
            at,
            ran_since: None,
            is_unstartable: false,
            served_ports: BTreeSet::new(),
            client_ports: BTreeSet::new(),
            restarts: None,
        }
    }

    /// Returns the failure text. It includes the exit code only if no more specific cause is known.
    pub fn summary(&self) -> String {
        self.cause
            .as_ref()
            .map_or_else(|| stored_text::exit_cause(&self.reason).to_owned(), |it| it.summary())
    }

    /// Returns the registry that denied access to the task's image.
    pub fn denied_registry(&self) -> Option<&str> {
        let Some(cause) = &self.cause else { return stored_text::denied_registry(&self.reason) };
        let FailureCause::Rejected { denied_registry, .. } = &**cause else { return None };
        denied_registry.as_deref()
    }
}

// These impls wrap serde's derived functions (`remote = "Self"`) to omit `reason` when `cause` is stored.
impl Serialize for Outcome {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.cause {
            Some(_) => Self::serialize(&Self { reason: String::new(), ..self.clone() }, serializer),
            None => Self::serialize(self, serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Outcome {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let stored = Self::deserialize(deserializer)?;
        Ok(Self { reason: stored.cause.as_ref().map_or(stored.reason, ToString::to_string), ..stored })
    }
}

/// A task's observed state: the latest report of its agent. Only the leader holds it; it is never replicated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskStatus {
    pub state: TaskState,
    /// The time at which the state was reached, by the agent's clock.
    pub at: Timestamp,
    /// The current activity, e.g. "pulling 63 %".
    pub message: String,
    /// The error, starting with its cause, or empty.
    pub error: String,
    pub exit_code: Option<i32>,
    pub oom_killed: bool,
    /// The host PID of the container's PID 1.
    pub pid: Option<u32>,
    /// `None` if the task has no health check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthState>,
    /// How long the task had run at the time of this report or of its exit. A duration does not depend on clock
    /// offsets. `None` if the task has not run, or its agent does not report it.
    #[serde(rename = "ran", default)]
    pub run_duration: Option<Duration>,
    /// For a rejected task, the domain of the registry that denied access to the image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub denied_registry: Option<String>,
    /// The container did not start, and a retry cannot fix that: its command is missing or cannot be executed, or its
    /// user does not exist.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unstartable: bool,
    /// The agent's restarts of the container within this task, or `None` if there have been no such exits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restarts: Option<ContainerRestarts>,
    /// The container's listening ports. `None` if it is not running, or if its agent predates state format 14.
    #[serde(skip)]
    pub ports: Option<PortStatus>,
    /// Whether an operator has paused the container. It keeps its state, but gets no traffic.
    #[serde(skip)]
    pub is_paused: bool,
    /// The [`crate::Assignment::settings_version`] that the agent last applied. `error` is set if that failed.
    #[serde(skip)]
    pub settings_version: u64,
    #[serde(skip)]
    pub failing_check: Option<FailingCheck>,
    /// The start of the newest running non-interactive `exec`, by the agent's clock.
    #[serde(skip)]
    pub exec_started_at: Option<Timestamp>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerRestarts {
    /// The number of exits that were or will be followed by a restart.
    pub count: u32,
    /// The number of consecutive failed runs. A run of ten minutes restarts the count, and exit code 0 after the
    /// backoff reset clears it.
    pub short_runs: u32,
    /// The container has exited and waits for its restart.
    pub is_waiting: bool,
    pub last_exit_code: Option<i32>,
    pub last_oom_killed: bool,
}

impl TaskStatus {
    pub fn new(state: TaskState, at: Timestamp) -> Self {
        let (message, error) = (String::new(), String::new());
        Self {
            state,
            at,
            message,
            error,
            exit_code: None,
            oom_killed: false,
            pid: None,
            health: None,
            run_duration: None,
            denied_registry: None,
            is_unstartable: false,
            ports: None,
            is_paused: false,
            failing_check: None,
            exec_started_at: None,
            settings_version: 0,
            restarts: None,
        }
    }
}

impl Task {
    /// Returns `ports`, which are those of the task's revision, with the task's own port numbers filled in.
    pub fn with_host_ports(&self, ports: &[PortSpec]) -> impl Iterator<Item = PortSpec> {
        let mut numbers = self.host_ports.iter().copied();
        ports.iter().map(move |port| {
            let published = if port.is_chosen_per_task() { numbers.next() } else { port.published };
            PortSpec { published, ..port.clone() }
        })
    }

    /// Whether the task has not finished and has not been instructed to stop.
    pub fn is_live(&self) -> bool {
        self.outcome.is_none() && self.desired <= DesiredState::Running
    }
}
