//! Surviving the loss of a node: groups of warm volumes, the writes that a failover loses, and lost tasks.

use std::fmt;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{FAILOVER_DELAY, Failover, NodeId, Timestamp, Volume};

/// The warm volumes of a stack that one node owns are copied at the same instant, and fail over together.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WarmGroup {
    pub stack: String,
    /// Only an operator can fail over to a copy that lags by more than this.
    pub max_lag: Duration,
}

impl WarmGroup {
    /// The limit is low, because each copy pauses the tasks every few seconds.
    pub const MAX_COPIES: u32 = 3;
    pub const MAX_VOLUMES: usize = 64;
    pub const DEFAULT_MAX_LAG: Duration = Duration::from_secs(60);
    pub const MAX_LAG_RANGE: RangeInclusive<Duration> = Duration::from_secs(15)..=Duration::from_hours(24);
}

/// The interval that contains every write which a failover has lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostWrites {
    pub since: Timestamp,
    pub until: Timestamp,
}

impl Failover {
    /// An owner that is only cut off accepts writes until its lease ends.
    pub fn lost_writes(&self) -> LostWrites {
        LostWrites { since: self.copied_at, until: self.at.min(self.lost_at + FAILOVER_DELAY) }
    }
}

impl Volume {
    /// Returns the node that keeps the data from before a failover, or the candidates if an operator had abandoned it.
    pub fn old_copy_nodes(&self, from: Option<NodeId>, to: NodeId) -> impl Iterator<Item = NodeId> {
        self.nodes.iter().copied().filter(move |it| *it != to && from.is_none_or(|from| from == *it))
    }
}

impl fmt::Display for LostWrites {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (since, until) = (self.since.as_micros() / 1_000_000, self.until.as_micros().div_ceil(1_000_000));
        let clock = |seconds: u64| {
            format!("{:02}:{:02}:{:02}", seconds / 3_600 % 24, seconds / 60 % 60, seconds % 60)
        };
        write!(
            f,
            "any writes from {} to {} UTC ({} s) are lost",
            clock(since),
            clock(until),
            until.saturating_sub(since)
        )
    }
}

/// A task that was replaced or fenced without closing its connections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostTask {
    pub addresses: Vec<LostAddress>,
    /// The time since the task was given up. A connection that has received data since then has another peer.
    pub age: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LostAddress {
    /// The [`crate::Network::number`], or `None` for the gateway network.
    pub network: Option<u16>,
    pub address: Ipv4Addr,
}
