//! Tracks running probes and their timeouts.
//!
//! If the agent or the host is paused, deadlines pass although the probes had no time to run. The agent therefore
//! checks the clock often while a probe runs, and does not count stalls towards a timeout. See docs/internals/adr/0011.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_model::{TaskId, Timestamp};

use crate::readiness::ProbeKind;

const CLOCK_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A longer gap between clock checks means that the agent was paused or starved. The leader uses the same value.
const STALL_THRESHOLD: Duration = Duration::from_millis(600);

#[derive(Debug, Default)]
pub(crate) struct Probes {
    running: BTreeMap<(TaskId, ProbeKind), RunningProbe>,
    clock_checked_at: Timestamp,
    frozen_until: BTreeMap<TaskId, Timestamp>,
}

/// A running probe. Its start time and deadline are shifted by the length of any agent stall.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RunningProbe {
    pub started_at: Timestamp,
    pub timeout: Duration,
    deadline: Timestamp,
    pub timed_out: bool,
    pub was_stalled: bool,
}

impl Probes {
    pub fn start(&mut self, task: TaskId, kind: ProbeKind, now: Timestamp, timeout: Duration) {
        self.detect_stall(now);
        let frozen = self.frozen_for(task, now);
        let deadline = now + frozen + timeout;
        let run = RunningProbe { started_at: now, timeout, deadline, timed_out: false, was_stalled: false };
        self.running.insert((task, kind), run);
    }

    pub fn frozen_for(&self, task: TaskId, now: Timestamp) -> Duration {
        self.frozen_until.get(&task).map_or(Duration::ZERO, |it| it.since(now))
    }

    /// The time for which a task is frozen does not count towards the timeouts of its probes.
    pub fn freeze(&mut self, task: TaskId, now: Timestamp, limit: Duration) {
        let unused = self.frozen_for(task, now);
        for (_, run) in self.running.iter_mut().filter(|it| it.0.0 == task) {
            (run.deadline, run.was_stalled) = (now + run.deadline.since(now + unused) + limit, true);
        }
        self.frozen_until.insert(task, now + limit);
        self.frozen_until.retain(|_, until| *until > now);
    }

    pub fn is_running(&self, task: TaskId, kind: ProbeKind) -> bool {
        self.running.contains_key(&(task, kind))
    }

    /// Detects a stall and shifts the probes' times by its length. Call this before any decision that depends on time.
    pub fn detect_stall(&mut self, now: Timestamp) {
        let gap = now.since(std::mem::replace(&mut self.clock_checked_at, now));
        if gap > STALL_THRESHOLD {
            for run in self.running.values_mut() {
                (run.started_at, run.deadline, run.was_stalled) =
                    (run.started_at + gap, run.deadline + gap, true);
            }
        }
    }

    /// Marks and returns the probes that have timed out. Each probe is returned only once.
    pub fn take_timed_out(&mut self, now: Timestamp) -> Vec<(TaskId, ProbeKind)> {
        let over = self.running.iter_mut().filter(|(_, run)| !run.timed_out && run.deadline <= now);
        over.map(|(which, run)| {
            run.timed_out = true;
            *which
        })
        .collect()
    }

    /// Removes a probe whose result has arrived.
    pub fn finish(&mut self, task: TaskId, kind: ProbeKind) -> Option<RunningProbe> {
        self.running.remove(&(task, kind))
    }

    pub fn next_deadline(&self) -> Option<Timestamp> {
        let deadlines = self.running.values().filter(|run| !run.timed_out).map(|run| run.deadline);
        let clock_check = (!self.running.is_empty()).then(|| self.clock_checked_at + CLOCK_CHECK_INTERVAL);
        deadlines.chain(clock_check).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_freeze_extends_a_timeout_by_its_real_length() {
        let (task, seconds) = (TaskId::from_u128(1), Duration::from_secs);
        let at = |second| Timestamp::ZERO + seconds(second);
        let mut probes = Probes::default();
        probes.start(task, ProbeKind::Check, at(0), seconds(3));
        probes.freeze(task, at(1), seconds(30));
        assert_eq!(probes.take_timed_out(at(6)), []);
        probes.freeze(task, at(6), Duration::ZERO);
        assert_eq!([7, 8].map(|it| probes.take_timed_out(at(it)).len()), [0, 1]);
    }
}
