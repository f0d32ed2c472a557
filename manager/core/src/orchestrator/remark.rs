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

const NO_ROOM_BESIDE_DATA: &str =
    "goes on as it is: its data is on this node, which has no room now for what is to replace it";

impl Remark {
    /// The slot that it is about; `None`: the service.
    pub fn slot(&self) -> Option<u32> {
        match self {
            Self::RestartsExhausted { slot, .. }
            | Self::Ended { slot }
            | Self::Stopped { slot }
            | Self::RestartDelayed { slot, .. }
            | Self::RetryDelayed { slot }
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
                format!("restart attempts exhausted after {restarts}")
            }
            Self::Ended { .. } => "ended, and its restart condition wants no other".to_owned(),
            Self::Stopped { .. } => "the service is stopped".to_owned(),
            Self::RestartDelayed { restarts, .. } => {
                format!("restart {restarts} in a row waits for its delay")
            }
            Self::RetryDelayed { .. } => "was refused by its node, the next try waits".to_owned(),
            Self::WaitsForStop { task, .. } => format!("waits until {task} has stopped"),
            Self::WaitsForOther { other, .. } => format!("waits for {}: {}", other.service, other.reason),
            Self::NodeUnknown { .. } => "its node was not heard of yet".to_owned(),
            Self::NoRoomBesideData { .. } => NO_ROOM_BESIDE_DATA.to_owned(),
            Self::NoRoomForSuccessor { .. } => {
                "keeps running: the new version fits on no node; check its constraints and reservations"
                    .to_owned()
            }
            Self::DataOnLostNode { .. } => {
                "its data is on a node that is down, so nothing starts elsewhere".to_owned()
            }
            Self::NodeDown { .. } => "its node is down".to_owned(),
            Self::TakesOver { .. } => {
                "its node is down: another task starts once this one cannot write any more".to_owned()
            }
            Self::ScaleDownWaits { surplus } => {
                format!("{} too many: waits until all nodes were heard of", count(*surplus))
            }
            Self::CreationWaits { slots } => {
                format!("{} to create when removed tasks cannot write any more", count(*slots))
            }
            Self::EvictionQueued { slots } => {
                format!("{} to leave a node when those before have", count(*slots))
            }
            Self::UpdateWaits { slots, in_progress } => {
                format!("update: {} to go, {in_progress} in progress", count(*slots))
            }
            Self::UpdateWaitsForOther { slots, other } => {
                format!("update: {} to go, waits for {}: {}", count(*slots), other.service, other.reason)
            }
            Self::UpdatePaused { slots } => format!("update paused: {} not replaced", count(*slots)),
            Self::NextRun { at } => format!("runs next at {at}"),
            Self::CreationContinues { slots } => format!("{} to create with the next plan", count(*slots)),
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
    if slots == 1 { "1 slot".to_owned() } else { format!("{slots} slots") }
}
