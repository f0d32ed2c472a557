//! Explanations for operators of why a plan defers or skips an expected action.

use std::fmt;

use swarm_model::TaskId;

use super::input::UnmetDependency;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StatusReason {
    RestartsExhausted {
        slot: u32,
        restarts: u64,
    },
    /// The slot's task exited, and the restart condition allows no restart.
    Exited {
        slot: u32,
    },
    Stopped {
        slot: u32,
        lifecycle: swarm_model::Lifecycle,
    },
    /// The slot is in a crash loop, and the next task waits for its restart delay.
    RestartDelayed {
        slot: u32,
        restarts: u32,
    },
    /// The node rejected the last task, and the next task waits for its retry delay.
    RetryDelayed {
        slot: u32,
    },
    /// The replacement is prepared, and starts when `task` has exited (stop-first).
    WaitsForStop {
        slot: u32,
        task: TaskId,
    },
    /// The replacement has no node yet, and the old task's node pulls its image.
    PullsImage {
        slot: u32,
    },
    /// The slot waits for a dependency on another service.
    WaitsForDependency {
        slot: u32,
        dependency: UnmetDependency,
    },
    /// The node of one of the slot's tasks has not reported to this leader yet.
    NodeUnknown {
        slot: u32,
    },
    /// The old task keeps running, because its replacement does not fit on the node that holds the data.
    NoCapacityOnDataNode {
        slot: u32,
    },
    /// No node has capacity for the replacement, so a stop-first update leaves the old task running.
    NoCapacityForReplacement {
        slot: u32,
    },
    /// The slot's data is on a node that is down, so no task starts elsewhere.
    DataOnLostNode {
        slot: u32,
    },
    NodeDown {
        slot: u32,
    },
    /// The task's node is down, and the task may still write to shared storage.
    WaitsForFencing {
        slot: u32,
    },
    /// The slots to remove are chosen once all nodes have reported.
    ScaleDownWaits {
        surplus: u32,
    },
    /// Removed tasks may still write to the storage that new tasks would use.
    CreationWaitsForFencing {
        slots: u32,
    },
    /// These slots are evicted after the evictions in progress have finished.
    EvictionQueued {
        slots: u32,
    },
    /// These slots are updated after the slots in progress have finished.
    UpdateWaits {
        slots: u32,
        slots_in_progress: u32,
    },
    /// These slots are updated once a dependency is met.
    UpdateWaitsForDependency {
        slots: u32,
        dependency: UnmetDependency,
    },
    /// The update is paused, and these slots still run the previous spec.
    UpdatePaused {
        slots: u32,
    },
    NextRun {
        at: String,
    },
    /// The next plan creates the remaining slots.
    CreationContinues {
        slots: u32,
    },
}

const NO_CAPACITY_ON_DATA_NODE: &str = "old task keeps running: its replacement must run on the node that holds its data, which cannot \
     accept it now";

impl StatusReason {
    /// Returns the affected slot, or `None` if the reason concerns the whole service.
    pub fn slot(&self) -> Option<u32> {
        match self {
            Self::RestartsExhausted { slot, .. }
            | Self::Exited { slot }
            | Self::Stopped { slot, .. }
            | Self::RestartDelayed { slot, .. }
            | Self::RetryDelayed { slot }
            | Self::PullsImage { slot }
            | Self::WaitsForStop { slot, .. }
            | Self::WaitsForDependency { slot, .. }
            | Self::NodeUnknown { slot }
            | Self::NoCapacityOnDataNode { slot }
            | Self::NoCapacityForReplacement { slot }
            | Self::DataOnLostNode { slot }
            | Self::NodeDown { slot }
            | Self::WaitsForFencing { slot } => Some(*slot),
            Self::ScaleDownWaits { .. }
            | Self::CreationWaitsForFencing { .. }
            | Self::EvictionQueued { .. }
            | Self::UpdateWaits { .. }
            | Self::UpdateWaitsForDependency { .. }
            | Self::UpdatePaused { .. }
            | Self::NextRun { .. }
            | Self::CreationContinues { .. } => None,
        }
    }

    pub fn text(&self) -> String {
        match self {
            Self::RestartsExhausted { restarts, .. } => {
                format!("restart attempts exhausted (restarts: {restarts})")
            }
            Self::Exited { .. } => "task exited; its restart condition does not allow a restart".to_owned(),
            Self::Stopped { lifecycle, .. } => format!("the service is {}", lifecycle.label()),
            Self::RestartDelayed { restarts, .. } => {
                format!("task keeps exiting: restart {restarts} waits for its delay")
            }
            Self::RetryDelayed { .. } => "the node rejected the task; retrying after a delay".to_owned(),
            Self::PullsImage { .. } => {
                "old task keeps running until its node has pulled the new image".to_owned()
            }
            Self::WaitsForStop { task, .. } => format!("waiting for task {task} to stop"),
            Self::WaitsForDependency { dependency, .. } => {
                format!("waits for {}: {}", dependency.service, dependency.reason)
            }
            Self::NodeUnknown { .. } => "the task's node has not reported to the new leader yet".to_owned(),
            Self::NoCapacityOnDataNode { .. } => NO_CAPACITY_ON_DATA_NODE.to_owned(),
            Self::NoCapacityForReplacement { .. } => {
                "old task keeps running: no suitable node for the new version; check its \
                 constraints and reservations"
                    .to_owned()
            }
            Self::DataOnLostNode { .. } => {
                "the task is not rescheduled because its data is on a node that is down".to_owned()
            }
            Self::NodeDown { .. } => "the task's node is down".to_owned(),
            Self::WaitsForFencing { .. } => {
                "the task's node is down; a replacement starts once the old task can no longer \
                 write to shared storage"
                    .to_owned()
            }
            Self::ScaleDownWaits { surplus } => {
                format!(
                    "{} will be removed once all nodes have reported to the new leader",
                    format_replicas(*surplus)
                )
            }
            Self::CreationWaitsForFencing { slots } => {
                format!(
                    "{} will be created once the removed tasks can no longer write to shared storage",
                    format_replicas(*slots)
                )
            }
            Self::EvictionQueued { slots } => {
                format!("{} queued to move to another node", format_replicas(*slots))
            }
            Self::UpdateWaits { slots, slots_in_progress } => {
                format!("update: {} remaining, {slots_in_progress} in progress", format_replicas(*slots))
            }
            Self::UpdateWaitsForDependency { slots, dependency } => {
                format!(
                    "update: {} remaining, waits for {}: {}",
                    format_replicas(*slots),
                    dependency.service,
                    dependency.reason
                )
            }
            Self::UpdatePaused { slots } => {
                format!("update paused: {} not replaced", format_replicas(*slots))
            }
            Self::NextRun { at } => format!("next run at {at}"),
            Self::CreationContinues { slots } => {
                format!("{} will be created shortly; tasks are created in batches", format_replicas(*slots))
            }
        }
    }
}

impl fmt::Display for StatusReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.slot() {
            Some(slot) => write!(f, "slot {slot}: {}", self.text()),
            None => f.write_str(&self.text()),
        }
    }
}

fn format_replicas(slots: u32) -> String {
    if slots == 1 { "1 replica".to_owned() } else { format!("{slots} replicas") }
}
