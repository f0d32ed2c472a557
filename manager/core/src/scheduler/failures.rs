//! Failures of the last minutes per service revision and node, so that a node that breaks tasks is tried last.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use swarm_model::{NodeId, ServiceId, Timestamp};

/// How long a failure counts.
const WINDOW: Duration = Duration::from_secs(5 * 60);
/// Failures of one service revision within [`WINDOW`] that make a node the last choice for it.
const LIMIT: u32 = 5;
/// So do failures of so many revisions of the service, of which each may have tried only once before its update was given up:
/// then it is rather the node, unless that happened on other nodes as well.
const REVISION_LIMIT: usize = 2;
/// Failures remembered, the oldest ones forgotten first: 333 per second over the window, some 12 MB.
const MAX_REMEMBERED: usize = 100_000;

type Subject = (ServiceId, NodeId, u64);

#[derive(Debug, Default)]
pub(super) struct Failures {
    /// In the order in which they were recorded.
    recent: VecDeque<(Timestamp, Subject)>,
    counts: BTreeMap<Subject, u32>,
}

impl Failures {
    /// `at` is the leader's clock, so it does not run backwards from one call to the next.
    pub(super) fn record(&mut self, service: ServiceId, revision: u64, node: NodeId, at: Timestamp) {
        let subject = (service, node, revision);
        if self.recent.len() == MAX_REMEMBERED {
            self.forget_first();
        }
        self.recent.push_back((at, subject));
        *self.counts.entry(subject).or_default() += 1;
    }

    /// Forgets what is too old at `now`.
    pub(super) fn expire(&mut self, now: Timestamp) {
        while self.recent.front().is_some_and(|(at, _)| now.since(*at) >= WINDOW) {
            self.forget_first();
        }
    }

    fn forget_first(&mut self) {
        let Some((_, subject)) = self.recent.pop_front() else { return };
        if let Some(count) = self.counts.get_mut(&subject) {
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&subject);
            }
        }
    }

    /// The nodes that are the last choice for that revision.
    pub(super) fn failing(&self, service: ServiceId, revision: u64) -> Vec<NodeId> {
        let node = NodeId::from_u128;
        let failed = self.counts.range((service, node(0), 0)..=(service, node(u128::MAX), u64::MAX));
        let failed: Vec<(NodeId, u64, u32)> =
            failed.map(|((_, node, revision), count)| (*node, *revision, *count)).collect();
        let by_node = || failed.chunk_by(|(one, ..), (other, ..)| one == other);
        let has_many = |of_node: &[(NodeId, u64, u32)]| of_node.len() >= REVISION_LIMIT;
        let is_one_node = by_node().filter(|of_node| has_many(of_node)).count() == 1;
        let is_failing = |of_node: &&[(NodeId, u64, u32)]| {
            is_one_node && has_many(of_node)
                || of_node.iter().any(|(_, failed, count)| *failed == revision && *count >= LIMIT)
        };
        by_node().filter(is_failing).map(|of_node| of_node[0].0).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(seconds: u64) -> Timestamp {
        Timestamp::from_micros(seconds * 1_000_000)
    }

    #[test]
    fn five_failures_in_five_minutes_count_and_are_forgotten() {
        let (service, node) = (ServiceId::from_u128(1), NodeId::from_u128(2));
        let mut failures = Failures::default();
        for at in 1..=5 {
            assert_eq!(failures.failing(service, 7), []);
            failures.record(service, 7, node, seconds(at));
        }
        failures.expire(seconds(300));
        assert_eq!(failures.failing(service, 7), [node]);
        assert_eq!(failures.failing(service, 8), []);
        failures.expire(seconds(301));
        assert_eq!(failures.failing(service, 7), []);
        failures.expire(seconds(1_000));
        assert!(failures.counts.is_empty() && failures.recent.is_empty());
    }

    #[test]
    fn a_node_on_which_two_revisions_failed_is_the_last_choice_for_the_next() {
        let (service, [bad, good]) = (ServiceId::from_u128(1), [2, 3].map(NodeId::from_u128));
        let mut failures = Failures::default();
        failures.record(service, 7, bad, seconds(1));
        failures.record(service, 7, good, seconds(1));
        failures.record(service, 8, bad, seconds(2));
        assert_eq!(failures.failing(service, 9), [bad]);
        assert_eq!(failures.failing(ServiceId::from_u128(2), 9), []);
    }

    #[test]
    fn two_broken_revisions_sent_all_tasks_to_the_node_that_had_not_tried_them() {
        let service = ServiceId::from_u128(1);
        let mut failures = Failures::default();
        for (revision, node) in [(7, 2), (7, 3), (8, 2), (8, 3)] {
            failures.record(service, revision, NodeId::from_u128(node), seconds(1));
        }
        assert_eq!(failures.failing(service, 9), []);
    }

    #[test]
    fn memory_is_bounded() {
        let mut failures = Failures::default();
        for n in 0..MAX_REMEMBERED as u128 + 10 {
            failures.record(ServiceId::from_u128(n), 1, NodeId::from_u128(n), seconds(0));
        }
        assert_eq!((failures.recent.len(), failures.counts.len()), (MAX_REMEMBERED, MAX_REMEMBERED));
    }
}
