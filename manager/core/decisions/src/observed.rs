//! The state that the leader has observed in its term: which nodes are up, and their reports about tasks, volumes and
//! themselves.
//!
//! This state is not replicated: a new leader starts empty and rebuilds it from the agents' reports. The leader writes
//! it, and the scheduler, admission and the views read it.

pub mod autoscale_limits;
pub mod ejections;
mod facts;
pub mod failovers;
pub mod fleet;
pub mod memory;
mod memory_peaks;
pub mod node_health;
mod observations;
pub mod oom_kills;
pub mod raft_membership;
pub mod releases;
pub mod responses;
mod restarts;
pub mod route_errors;
mod serving;
mod sites;
pub mod traffic;
pub mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_model::{DesiredState, NodeId, ServiceId, ShutdownNotice, Task, TaskState, Timestamp};

use crate::store::Store;
use facts::NodeFacts;
use fleet::Fleet;
pub use observations::Crash;
pub use observations::{ObservedTask, StatusChange, TaskObservations};
use serving::ServingTasks;
pub use serving::{Backend, FallbackBackend};
use volumes::ObservedVolumes;

/// The maximum time between two runs of the leader's event processing, which also checks node liveness.
pub const LIVENESS_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The store moves its times back if they are further ahead.
const MAX_INHERITED_SKEW: Duration = Duration::from_secs(60);

#[derive(Default)]
pub struct ObservedState {
    pub term: u64,
    /// The time at which this leader was elected. All observations in this struct were made after it.
    pub elected_at: Timestamp,
    /// Earlier leaders dated their entries before this time. It is after the election if their clocks were ahead.
    pub inherited_until: Timestamp,
    pub fleet: Fleet,
    pub tasks: TaskObservations,
    pub serving: ServingTasks,
    pub traffic: traffic::Traffic,
    pub ejections: ejections::Ejections,
    pub releases: releases::ReleaseTrials,
    pub memory: memory::ObservedMemory,
    pub autoscale_limits: autoscale_limits::AutoscaleLimits,
    pub volumes: ObservedVolumes,
    pub failovers: failovers::Failovers,
    /// Why the records of a DNS name could not be updated, by name.
    pub dns_failures: BTreeMap<String, String>,
    pub node_facts: BTreeMap<NodeId, NodeFacts>,
    /// The number of restarts per service, of the same container or as a new task. Zero counts have no entry.
    pub restart_counts: BTreeMap<ServiceId, u64>,
}

impl ObservedState {
    pub fn new(term: u64, store: &Store, now: Timestamp) -> Self {
        let inherited_until = store.clock().clamp(now, now + MAX_INHERITED_SKEW);
        Self {
            term,
            elected_at: now,
            inherited_until,
            volumes: ObservedVolumes::new(store),
            ..Self::default()
        }
    }

    /// Whether the node announced that it shuts down or leaves. Its tasks move where possible, and it gets no new ones.
    pub fn is_shutting_down(&self, node: NodeId) -> bool {
        match self.fleet.shutdown_notice(node) {
            Some(ShutdownNotice::Shutdown | ShutdownNotice::Leave) => true,
            Some(ShutdownNotice::Restart) | None => false,
        }
    }

    /// Returns the ports on which a task listens, or was expected to listen if it has never run.
    pub fn usual_ports(&self, task: &Task) -> BTreeSet<u16> {
        match self.tasks.get(task.id).filter(|it| it.running_since.is_some()) {
            Some(observed) => observed.last_listening_ports.clone(),
            None if task.outcome.as_ref().is_some_and(|it| it.ran_since.is_some()) => BTreeSet::new(),
            None => task.expected_ports.clone(),
        }
    }

    /// Whether the task should run, is starting and not healthy yet, and no time limit will stop it.
    pub fn may_keep_starting(&self, task: &Task, store: &Store) -> bool {
        self.tasks.state(task.id) == Some(TaskState::Starting)
            && !self.tasks.awaits_restart(task.id)
            && task.outcome.is_none()
            && task.desired == DesiredState::Running
            && task.node.is_some_and(|node| self.fleet.may_serve(node))
            && keeps_unhealthy(task, store)
    }
}

fn keeps_unhealthy(task: &Task, store: &Store) -> bool {
    let spec = store.service_record(task.service).and_then(|record| record.service.task_spec(task.revision));
    spec.is_some_and(|spec| spec.container.keep_unhealthy)
}
