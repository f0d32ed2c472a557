//! Gates: a task that gets connections is told to stop only after nobody sends it new ones.
//!
//! A gate opens when every connected agent has acknowledged a version of the routing mesh and one of its networks that no longer
//! offer the task, or when its time is up: one hung agent must not keep tasks alive.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_model::{TaskId, Timestamp};

use super::request_drains::Drains;

/// Longest time that a stop waits.
const MAX_WAIT: Duration = Duration::from_secs(2);

/// Of the mesh and of the networks.
pub(crate) type Versions = [u64; 2];

#[derive(Debug, Default)]
pub(crate) struct Gates {
    tasks: BTreeMap<TaskId, (Versions, Timestamp)>,
    /// What is not acknowledged yet.
    by_version: [BTreeSet<(u64, TaskId)>; 2],
    by_deadline: BTreeSet<(Timestamp, TaskId)>,
    /// Tasks with routes are also held until their requests have finished.
    pub requests: Drains,
}

impl Gates {
    /// Holds the stop of `task` until these versions are acknowledged everywhere.
    pub fn hold(&mut self, task: TaskId, versions: Versions, now: Timestamp) {
        if self.tasks.contains_key(&task) {
            return;
        }
        let deadline = now + MAX_WAIT;
        self.tasks.insert(task, (versions, deadline));
        for (waiting, version) in self.by_version.iter_mut().zip(versions) {
            waiting.insert((version, task));
        }
        self.by_deadline.insert((deadline, task));
    }

    pub fn is_held(&self, task: TaskId) -> bool {
        self.tasks.contains_key(&task) || self.requests.is_held(task)
    }

    /// Tasks that may stop now.
    pub fn open(&mut self, acknowledged: Versions, now: Timestamp) -> Vec<TaskId> {
        let mut opened = Vec::new();
        for (at, acknowledged) in acknowledged.into_iter().enumerate() {
            while let Some(&(version, task)) = self.by_version[at].first()
                && version <= acknowledged
            {
                self.by_version[at].pop_first();
                if !self.waits(task) {
                    self.forget(task);
                    opened.push(task);
                }
            }
        }
        while let Some(&(deadline, task)) = self.by_deadline.first()
            && deadline <= now
        {
            self.forget(task);
            opened.push(task);
        }
        opened
    }

    fn waits(&self, task: TaskId) -> bool {
        let Some((versions, _)) = self.tasks.get(&task) else { return false };
        self.by_version.iter().zip(versions).any(|(waiting, version)| waiting.contains(&(*version, task)))
    }

    /// The time begins anew for all that are held.
    pub fn wait_again(&mut self, now: Timestamp) {
        let deadline = now + MAX_WAIT;
        self.tasks.values_mut().for_each(|(_, at)| *at = deadline);
        self.by_deadline = self.tasks.keys().map(|task| (deadline, *task)).collect();
    }

    /// The task ended by itself.
    pub fn release(&mut self, task: TaskId) {
        self.forget(task);
        self.requests.release(task);
    }

    fn forget(&mut self, task: TaskId) {
        if let Some((versions, deadline)) = self.tasks.remove(&task) {
            for (waiting, version) in self.by_version.iter_mut().zip(versions) {
                waiting.remove(&(version, task));
            }
            self.by_deadline.remove(&(deadline, task));
        }
    }

    pub fn next_deadline(&self) -> Option<Timestamp> {
        self.by_deadline
            .first()
            .map(|(deadline, _)| *deadline)
            .into_iter()
            .chain(self.requests.next_deadline())
            .min()
    }
}
