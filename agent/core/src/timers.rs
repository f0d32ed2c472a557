//! All deadlines of the agent's state machine, in one ordered set.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::{TaskId, Timestamp};

/// Identifies a deadline. Each timer has at most one deadline at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// Try the next manager.
    Connect,
    /// The manager's welcome has timed out.
    WelcomeTimeout,
    Heartbeat,
    /// Send an extra heartbeat. Container exits are reported only once a manager has responded.
    Ping,
    /// Send the delayed intermediate statuses.
    Report,
    Prepare(TaskId),
    Restart(TaskId),
    Check(TaskId),
    ScanPorts(TaskId),
    /// Stop an unhealthy task, after load balancers have had time to remove it.
    StopUnhealthy(TaskId),
    /// Check the running probes for timeouts.
    ProbeTimeouts,
    /// The grace period of a stopping task is over.
    Kill(TaskId),
    Remove(TaskId),
    /// Stop tasks even if the tables of the new session are not in the kernel yet.
    CatchUp,
    RetryMesh,
    /// Retry the networks that the kernel rejected.
    RetryNetworks,
    /// Apply the backends that were collected during a burst of starts.
    BatchBackends,
    ProbeHosts,
    /// Poll the other nodes for their dead backends.
    PollBackends,
    /// Retry a failed volume copy.
    RetryVolumes,
    /// Try again to set up the node's container networking.
    OpenNetwork,
    CollectGarbage,
    /// The time for the managers to move tasks, or for the remaining tasks to stop, has expired.
    Shutdown,
    /// No manager has confirmed the final notice in time.
    FinalNotice,
}

#[derive(Debug, Default)]
pub(crate) struct Timers {
    by_timer: BTreeMap<Timer, Timestamp>,
    by_time: BTreeSet<(Timestamp, Timer)>,
}

impl Timers {
    /// Sets the deadline of `timer`, replacing an earlier one.
    pub fn set(&mut self, timer: Timer, at: Timestamp) {
        self.clear(timer);
        self.by_timer.insert(timer, at);
        self.by_time.insert((at, timer));
    }

    /// Sets the deadline of `timer` unless it has one already.
    pub fn set_if_unset(&mut self, timer: Timer, at: Timestamp) {
        if !self.by_timer.contains_key(&timer) {
            self.set(timer, at);
        }
    }

    pub fn is_set(&self, timer: Timer) -> bool {
        self.by_timer.contains_key(&timer)
    }

    pub fn clear(&mut self, timer: Timer) {
        if let Some(at) = self.by_timer.remove(&timer) {
            self.by_time.remove(&(at, timer));
        }
    }

    pub fn pop_due(&mut self, now: Timestamp) -> Option<Timer> {
        let (at, timer) = *self.by_time.first()?;
        if at > now {
            return None;
        }
        self.clear(timer);
        Some(timer)
    }

    pub fn next_deadline(&self) -> Option<Timestamp> {
        self.by_time.first().map(|(at, _)| *at)
    }
}
