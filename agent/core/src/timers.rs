//! All deadlines of the core, in one ordered set.

use std::collections::{BTreeMap, BTreeSet};

use swarm_model::{TaskId, Timestamp};

/// What is due at a deadline. At most one deadline of each is set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// Try the next manager.
    Connect,
    /// The manager has not welcomed us.
    Welcome,
    Heartbeat,
    /// Check that the manager responds, before exits are reported.
    Ping,
    /// Statuses that could wait have waited long enough.
    Report,
    /// Try again to prepare a task.
    Prepare(TaskId),
    /// The restart delay of a task is over.
    Restart(TaskId),
    /// Check a task's health.
    Check(TaskId),
    /// Look for a task's listeners.
    Ports(TaskId),
    /// An unhealthy task is out of the mesh by now.
    GiveUp(TaskId),
    /// Look at the probes that run.
    Probes,
    /// The grace period of a stopping task is over.
    Kill(TaskId),
    /// Try again to remove a task.
    Remove(TaskId),
    /// Try again to program the mesh.
    Mesh,
    /// Try again the networks that the kernel refused.
    Networks,
    /// See which other hosts answer.
    AskHosts,
    /// Poll the other nodes for their dead backends.
    PollBackends,
    /// Copy a volume anew.
    Volumes,
    /// Try again to open the data path.
    Network,
    CollectGarbage,
    /// The managers had time to move tasks, or what is left had time to end.
    Departure,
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

    pub fn clear(&mut self, timer: Timer) {
        if let Some(at) = self.by_timer.remove(&timer) {
            self.by_time.remove(&(at, timer));
        }
    }

    /// Takes a timer whose deadline has come.
    pub fn pop_due(&mut self, now: Timestamp) -> Option<Timer> {
        let (at, timer) = *self.by_time.first()?;
        if at > now {
            return None;
        }
        self.clear(timer);
        Some(timer)
    }

    pub fn next(&self) -> Option<Timestamp> {
        self.by_time.first().map(|(at, _)| *at)
    }
}
