//! The input for reconciling one service, borrowed from the leader's store and observations.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::{NodeId, Service, Task, TaskStatus, Timestamp};

use crate::observed::Crash;
use crate::observed::releases::ReleaseTrial;
use crate::observed::responses::VersionResponses;
use crate::observed::traffic::CanarySample;

/// A service with its tasks, except those of replicas that are known to need no change.
#[derive(Debug, Clone)]
pub struct ServiceInput<'a> {
    pub service: &'a Service,
    /// Whether the operator removed the service. Its tasks are then stopped and forgotten.
    pub removed: bool,
    pub leader_since: Timestamp,
    /// The tasks of all slots that are not in `clean_slots`, in any order. `Task::created_at` identifies the newer
    /// task, so it must rise strictly within a slot, even across leader changes.
    pub tasks: Vec<TaskInput<'a>>,
    /// The slots that needed no action in an earlier plan and have not changed since. Skipping them keeps the work
    /// proportional to the changes. Empty unless [`super::may_skip_clean_slots`] allows it.
    pub clean_slots: &'a BTreeSet<u32>,
    pub dependency_waits: DependencyWaits,
    /// The nodes that may run the service's tasks. Empty unless the service is global.
    pub global_slots: GlobalSlots,
    /// For the nodes of `tasks`, the values of the service's spread labels, outermost first.
    pub spread_labels: BTreeMap<NodeId, Vec<&'a str>>,
    /// Whether a sidecar of this service has data, which it can use only on the nodes of this service's tasks.
    pub has_sidecar_data: bool,
    /// The request statistics of the current canary step. `None` until the new version has received a request.
    pub canary_sample: Option<CanarySample>,
    pub responses: Option<VersionResponses>,
    /// `None` unless the service is being updated and a route leads to it.
    pub trial: Option<&'a ReleaseTrial>,
}

/// The nodes that may have a task of a global service, by node number, which is also the slot number.
pub type GlobalSlots = BTreeMap<u32, GlobalSlot>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GlobalSlot {
    /// The node gets a task.
    Eligible,
    /// The node only keeps its existing task, because it is paused or has not reported.
    KeepOnly,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DependencyWaits {
    /// The dependency that prevents tasks from starting in slots without a running task.
    pub start_blocker: Option<UnmetDependency>,
    /// The service that must be updated first, which prevents this update from starting further slots.
    pub update_blocker: Option<UnmetDependency>,
    /// The dependent service for which the containers of a stopped or removed service keep running.
    pub stop_blocker: Option<UnmetDependency>,
    /// The time at which these waits may expire without any event.
    pub recheck_at: Option<Timestamp>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnmetDependency {
    pub service: String,
    /// The explanation for the operator, e.g. `it is not healthy yet`.
    pub reason: String,
}

#[derive(Debug, Clone, Copy)]
pub struct TaskInput<'a> {
    pub task: &'a Task,
    /// Whether the task is ejected, unhealthy or unreachable, or its version fails requests. Such a task goes first.
    pub is_bad: bool,
    /// `None` until the agent has reported the task.
    pub observed: Option<ObservedStatus<'a>>,
    pub node: NodeCondition,
    pub volume_location: DataLocation,
    /// The time since which the task's lease to write to shared storage is revoked, as observed by this leader.
    pub unleased_since: Option<Timestamp>,
    pub capacity: SpareCapacity,
    pub primary_state: PrimaryState,
}

/// The state of the primary task whose network namespace a sidecar shares.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PrimaryState {
    NotSidecar,
    /// The primary task is not running yet.
    Starting,
    Running,
    /// The agent reported the primary task's exit. The sidecar is reconciled once that outcome is in the log.
    Exiting,
    /// The primary task has exited or was ordered to stop.
    Gone,
}

/// Whether there is capacity for a task's replacement or, if the task has no node yet, for the task itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpareCapacity {
    /// The replacement fits while the task is still running.
    Enough,
    /// The replacement fits only after the task has stopped.
    AfterStop,
    /// The replacement must run on the task's node, and does not fit there even after the task has stopped.
    NoneOnThisNode,
    /// The replacement fits on no node, even after the task has stopped.
    NoneOnAnyNode,
}

/// The location of a slot's data, relative to one of its tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DataLocation {
    /// The slot has no data, so its tasks may run anywhere.
    None,
    /// The data is on the task's node, or the task will be placed with the data.
    Here,
    /// The data belongs on another node, because an operator abandoned the copy on the task's node.
    Elsewhere,
}

/// The newest report of a task. Times are by the leader's clock.
#[derive(Debug, Clone, Copy)]
pub struct ObservedStatus<'a> {
    pub status: &'a TaskStatus,
    /// The time at which the task reached this state.
    pub since: Timestamp,
    /// The time at which the task started running, if this leader has observed that.
    pub ran_since: Option<Timestamp>,
    /// The container's last exit, if it was a failure and the container is restarted in place.
    pub crash: Option<Crash>,
    /// The checked ports that the task has listened on, also after it has ended.
    pub open_ports: Option<&'a BTreeSet<u16>>,
    /// The same for the ports that have had a connection from outside the container.
    pub client_ports: Option<&'a BTreeSet<u16>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeCondition {
    Unplaced,
    /// The node is ready, active or paused, and still suits the task.
    Usable,
    /// The node has not reported to this leader. Decisions that depend on the task's status are deferred.
    Unknown,
    /// The node is ready but is being drained, by the operator or before a shutdown.
    Draining,
    Down {
        since: Timestamp,
    },
    /// The node is no longer a cluster member.
    Gone,
    /// The node is ready, but no longer meets the task's placement rules (see [`super::placement_rules`]) or has become
    /// too small for the task.
    Mismatch,
    /// The task may stay, but should move to spread its service or to free capacity.
    Crowded,
}
