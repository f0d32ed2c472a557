//! The simulated network: reachability between hosts, latency, and the loss and duplication of Raft messages.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_model::Timestamp;

use super::rng::SimRng;

#[derive(Debug)]
pub struct Network {
    latency_rng: SimRng,
    loss_rng: SimRng,
    duplication_rng: SimRng,
    spike_rng: SimRng,
    /// The pairs `(from, to)` for which all traffic in that direction is blocked.
    blocked: BTreeSet<(usize, usize)>,
    /// The pairs `(from, to)` for which only Raft messages are dropped.
    raft_blocked: BTreeSet<(usize, usize)>,
    /// The share of Raft messages that are lost and break their connection.
    pub loss_per_mille: u64,
    /// The share of Raft messages that are delivered twice.
    pub duplicates_per_mille: u64,
    /// The share of messages with a high latency.
    pub spikes_per_mille: u64,
    /// The arrival time of the last message for each `(from, to)` pair. Later messages arrive after it.
    busy_until: BTreeMap<(usize, usize), Timestamp>,
}

impl Network {
    pub fn new(seed: u64) -> Self {
        Self {
            latency_rng: SimRng::new(seed, "network latency"),
            loss_rng: SimRng::new(seed, "network loss"),
            duplication_rng: SimRng::new(seed, "network duplication"),
            spike_rng: SimRng::new(seed, "network spike"),
            blocked: BTreeSet::new(),
            raft_blocked: BTreeSet::new(),
            loss_per_mille: 0,
            duplicates_per_mille: 0,
            spikes_per_mille: 0,
            busy_until: BTreeMap::new(),
        }
    }

    pub fn block(&mut self, from: usize, to: usize) {
        if from != to {
            self.blocked.insert((from, to));
        }
    }

    pub fn unblock_all(&mut self) {
        self.blocked.clear();
        self.unblock_raft();
    }

    pub fn block_raft(&mut self, from: usize, to: usize) {
        if from != to {
            self.raft_blocked.insert((from, to));
        }
    }

    pub fn unblock_raft(&mut self) {
        self.raft_blocked.clear();
    }

    pub fn delivers_raft(&self, from: usize, to: usize) -> bool {
        self.reaches(from, to) && !self.raft_blocked.contains(&(from, to))
    }

    pub fn unblock(&mut self, from: usize, to: usize) {
        self.blocked.remove(&(from, to));
    }

    pub fn reaches(&self, from: usize, to: usize) -> bool {
        !self.blocked.contains(&(from, to))
    }

    pub fn should_drop(&mut self) -> bool {
        let chance = self.loss_per_mille;
        chance > 0 && self.loss_rng.per_mille(chance)
    }

    pub fn should_duplicate(&mut self) -> bool {
        let chance = self.duplicates_per_mille;
        chance > 0 && self.duplication_rng.per_mille(chance)
    }

    /// Returns a random one-way latency.
    pub fn latency(&mut self) -> Duration {
        let chance = self.spikes_per_mille;
        if chance > 0 && self.spike_rng.per_mille(chance) {
            self.spike_rng.millis(5..120)
        } else {
            self.latency_rng.micros(80..400)
        }
    }

    /// Returns the arrival time of a message between two managers or within a host. Messages arrive in the order of sending.
    pub fn arrival_time(&mut self, from: usize, to: usize, now: Timestamp) -> Timestamp {
        let at = now + self.latency();
        let free = self.busy_until.entry((from, to)).or_default();
        let at = at.max(*free + Duration::from_micros(1));
        *free = at;
        at
    }
}
