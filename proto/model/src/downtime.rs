//! Node downtime: the shutdown notices that nodes send, and the managers' record of why a node is unavailable.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{TaskId, Timestamp};

/// A node's announcement that it is about to restart, shut down or leave.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ShutdownNotice {
    /// Only swarmd restarts. The node's containers keep running.
    Restart,
    /// The host shuts down and will return with its disk.
    Shutdown,
    Leave,
}

impl ShutdownNotice {
    /// A node that is not back after this time counts as lost. Even a large server boots faster.
    pub const MAX_DOWNTIME: Duration = Duration::from_secs(10 * 60);
}

/// The record of a node that is unavailable or is about to be.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Downtime {
    pub since: Timestamp,
    pub cause: DowntimeCause,
    /// The tasks that were running on the node. Recorded only if they keep running while the agent is away.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub running: BTreeSet<TaskId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum DowntimeCause {
    #[serde(rename = "Departure")]
    ShutdownNotice(ShutdownNotice),
    Left,
    /// The agent sends no heartbeats, and the host does not respond to probes.
    #[serde(rename = "HostSilent")]
    HostUnresponsive,
    /// The agent sends no heartbeats, but the host responds to probes.
    #[serde(rename = "AgentSilent")]
    AgentUnresponsive,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ShutdownResponse {
    /// Whether the notice is replicated, so that it survives a change of leader.
    pub is_recorded: bool,
    /// The names of some tasks that must move or stop before the node may shut down or leave, e.g. `web.3`.
    pub blocking_tasks: Vec<String>,
    /// The slots whose data is on the node, e.g. `db.1`. The node does not leave while it has their data.
    pub data_slots: Vec<String>,
}

impl ShutdownResponse {
    /// The maximum number of names in each list.
    pub const MAX_LISTED_NAMES: usize = 20;

    pub fn may_proceed(&self) -> bool {
        self.is_recorded && self.blocking_tasks.is_empty() && self.data_slots.is_empty()
    }
}
