//! The leader's timers, each of which has at most one deadline.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_model::{ServiceId, Timestamp};

use crate::observed::LIVENESS_CHECK_INTERVAL;

/// A longer gap between two batches means that the process was stopped, starved or paused. This gap plus one heartbeat
/// interval is still shorter than the time after which a node is marked as down.
const STALL_THRESHOLD: Duration = Duration::from_millis(600);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// A node may have been unresponsive for too long.
    NodeLiveness,
    /// A periodic wakeup that lets the leader detect its own stalls.
    StallCheck,
    /// A delayed task stop has timed out waiting for the nodes to stop sending traffic to the task.
    DrainTimeout,
    /// The next version of the mesh, network or route tables may be sent.
    FlushTables,
    /// The set of faulty nodes may have changed.
    FaultyNodes,
    /// The periodic reconciliation of all services is due.
    Sweep,
    /// Ejections expire, and tasks may be moved: to spread them, to free capacity or to replace outliers.
    Rebalance,
    Autoscale,
    /// Idle services may fall asleep.
    Sleep,
    /// The updates that visitors can notice are due for a check.
    Releases,
    /// Stack deployments may have progressed.
    Stacks,
    /// A service is due for reconciliation, e.g. after a restart delay or an update's monitor period.
    Service(ServiceId),
}

#[derive(Debug)]
pub(crate) struct Timers {
    deadlines_by_timer: BTreeMap<Timer, Timestamp>,
    timers_by_deadline: BTreeSet<(Timestamp, Timer)>,
    last_batch_at: Timestamp,
    sweep_interval: Duration,
}

impl Timers {
    pub fn new(sweep_interval: Duration, now: Timestamp) -> Self {
        let mut timers = Self {
            deadlines_by_timer: BTreeMap::new(),
            timers_by_deadline: BTreeSet::new(),
            last_batch_at: now,
            sweep_interval,
        };
        timers.schedule_sweep(now);
        timers.start_batch(now);
        timers
    }

    pub fn schedule_sweep(&mut self, now: Timestamp) {
        self.set(Timer::Sweep, Some(now + self.sweep_interval));
    }

    /// Records the start of a batch. Returns the time since the previous batch if the leader was stalled.
    pub fn start_batch(&mut self, now: Timestamp) -> Option<Duration> {
        self.set(Timer::StallCheck, Some(now + LIVENESS_CHECK_INTERVAL));
        Some(now.since(std::mem::replace(&mut self.last_batch_at, now))).filter(|gap| *gap > STALL_THRESHOLD)
    }

    /// Sets a timer's deadline. `None` cancels the timer.
    pub fn set(&mut self, timer: Timer, at: Option<Timestamp>) {
        let before = match at {
            Some(at) => self.deadlines_by_timer.insert(timer, at),
            None => self.deadlines_by_timer.remove(&timer),
        };
        if before == at {
            return;
        }
        if let Some(before) = before {
            self.timers_by_deadline.remove(&(before, timer));
        }
        self.timers_by_deadline.extend(at.map(|at| (at, timer)));
    }

    /// Sets a timer's deadline, unless it already has an earlier one.
    pub fn set_if_earlier(&mut self, timer: Timer, at: Timestamp) {
        self.set(timer, Some(self.deadlines_by_timer.get(&timer).map_or(at, |known| at.min(*known))));
    }

    pub fn pop_due(&mut self, now: Timestamp) -> Option<Timer> {
        let (at, timer) = *self.timers_by_deadline.first()?;
        if at > now {
            return None;
        }
        self.set(timer, None);
        Some(timer)
    }

    pub fn next_deadline(&self) -> Option<Timestamp> {
        self.timers_by_deadline.first().map(|(at, _)| *at)
    }
}
