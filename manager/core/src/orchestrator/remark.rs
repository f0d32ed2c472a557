//! Why a plan does not do what one might expect. The texts are for operators.

use std::fmt;

use swarm_model::TaskId;

use super::input::Unmet;

/// Something that was not done, and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Remark {
    /// The restart policy's attempts are used up; `restarts` were made.
    RestartsExhausted { slot: u32, restarts: u64 },
    /// Its task ended, and the restart condition wants no other.
    Ended { slot: u32 },
    /// The operator stopped the service.
    Stopped { slot: u32 },
    /// In a crash loop: the next attempt waits for its time.
    RestartDelayed { slot: u32, restarts: u32 },
    /// Its node refused the last task: the next attempt waits for its time.
    RetryDelayed { slot: u32 },
    /// The replacement is prepared, and starts when this task has ended (stop-first).
    WaitsForStop { slot: u32, task: TaskId },
    /// The successor has no node yet, and the old task's node pulls its image.
    PullsImage { slot: u32 },
    /// For another service, which is not so far; why.
    WaitsForOther { slot: u32, other: Unmet },
    /// The node of one of its tasks was not heard of since this leader took over.
    NodeUnknown { slot: u32 },
    /// What is to replace it needs its data, and does not fit on that node: it goes on.
    NoRoomBesideData { slot: u32 },
    /// No node has room for the successor, so a stop-first update leaves the task running.
    NoRoomForSuccessor { slot: u32 },
    /// Its data is on a node that is down: nothing starts elsewhere.
    DataOnLostNode { slot: u32 },
    /// The node that it belongs to is down.
    NodeDown { slot: u32 },
    /// Its node is lost, and it may still write to the storage that others share.
    TakesOver { slot: u32 },
    /// Slots to remove are chosen when all nodes were heard of.
    ScaleDownWaits { surplus: u32 },
    /// What was removed may still write to the storage of new ones.
    CreationWaits { slots: u32 },
    /// Leave their nodes when slots before them have.
    EvictionQueued { slots: u32 },
    /// The update goes on with these when those before them are done.
    UpdateWaits { slots: u32, in_progress: u32 },
    /// The update goes on with these when another service is so far.
    UpdateWaitsForOther { slots: u32, other: Unmet },
    /// The update is paused; these slots still have what was before.
    UpdatePaused { slots: u32 },
    /// A job waits for its schedule.
    NextRun { at: String },
    /// The rest is created with the next plan.
    CreationContinues { slots: u32 },
}

const NO_ROOM_BESIDE_DATA: &str = "old task keeps running: its replacement must run on the node that holds its data, which cannot \
     accept it now";

impl Remark {
    /// The slot that it is about; `None`: the service.
    pub fn slot(&self) -> Option<u32> {
        match self {
            Self::RestartsExhausted { slot, .. }
            | Self::Ended { slot }
            | Self::Stopped { slot }
            | Self::RestartDelayed { slot, .. }
            | Self::RetryDelayed { slot }
            | Self::PullsImage { slot }
            | Self::WaitsForStop { slot, .. }
            | Self::WaitsForOther { slot, .. }
            | Self::NodeUnknown { slot }
            | Self::NoRoomBesideData { slot }
            | Self::NoRoomForSuccessor { slot }
            | Self::DataOnLostNode { slot }
            | Self::NodeDown { slot }
            | Self::TakesOver { slot } => Some(*slot),
            Self::ScaleDownWaits { .. }
            | Self::CreationWaits { .. }
            | Self::EvictionQueued { .. }
            | Self::UpdateWaits { .. }
            | Self::UpdateWaitsForOther { .. }
            | Self::UpdatePaused { .. }
            | Self::NextRun { .. }
            | Self::CreationContinues { .. } => None,
        }
    }

    /// Without the slot.
    pub fn text(&self) -> String {
        match self {
            Self::RestartsExhausted { restarts, .. } => {
                format!("restart attempts exhausted (restarts: {restarts})")
            }
            Self::Ended { .. } => "task exited; its restart condition does not allow a restart".to_owned(),
            Self::Stopped { .. } => "the service is stopped".to_owned(),
            Self::RestartDelayed { restarts, .. } => {
                format!("task keeps exiting: restart {restarts} waits for its delay")
            }
            Self::RetryDelayed { .. } => "the node rejected the task; retrying after a delay".to_owned(),
            Self::PullsImage { .. } => {
                "old task keeps running until its node has pulled the new image".to_owned()
            }
            Self::WaitsForStop { task, .. } => format!("waiting for task {task} to stop"),
            Self::WaitsForOther { other, .. } => format!("waits for {}: {}", other.service, other.reason),
            Self::NodeUnknown { .. } => "the task's node has not reported to the new leader yet".to_owned(),
            Self::NoRoomBesideData { .. } => NO_ROOM_BESIDE_DATA.to_owned(),
            Self::NoRoomForSuccessor { .. } => {
                "old task keeps running: no suitable node for the new version; check its \
                 constraints and reservations"
                    .to_owned()
            }
            Self::DataOnLostNode { .. } => {
                "the task is not rescheduled because its data is on a node that is down".to_owned()
            }
            Self::NodeDown { .. } => "the task's node is down".to_owned(),
            Self::TakesOver { .. } => {
                "the task's node is down; a replacement starts once the old task can no longer \
                 write to shared storage"
                    .to_owned()
            }
            Self::ScaleDownWaits { surplus } => {
                format!("{} will be removed once all nodes have reported to the new leader", count(*surplus))
            }
            Self::CreationWaits { slots } => {
                format!(
                    "{} will be created once the removed tasks can no longer write to shared storage",
                    count(*slots)
                )
            }
            Self::EvictionQueued { slots } => {
                format!("{} queued to move to another node", count(*slots))
            }
            Self::UpdateWaits { slots, in_progress } => {
                format!("update: {} remaining, {in_progress} in progress", count(*slots))
            }
            Self::UpdateWaitsForOther { slots, other } => {
                format!("update: {} remaining, waits for {}: {}", count(*slots), other.service, other.reason)
            }
            Self::UpdatePaused { slots } => format!("update paused: {} not replaced", count(*slots)),
            Self::NextRun { at } => format!("next run at {at}"),
            Self::CreationContinues { slots } => {
                format!("{} will be created shortly; tasks are created in batches", count(*slots))
            }
        }
    }
}

impl fmt::Display for Remark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.slot() {
            Some(slot) => write!(f, "slot {slot}: {}", self.text()),
            None => f.write_str(&self.text()),
        }
    }
}

fn count(slots: u32) -> String {
    if slots == 1 { "1 replica".to_owned() } else { format!("{slots} replicas") }
}
