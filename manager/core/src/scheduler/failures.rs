//! Failures of the last minutes per service revision and node, so that a node that breaks tasks is tried last.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use swarm_model::{NodeId, ServiceId, Timestamp};

/// How long a failure counts.
const WINDOW: Duration = Duration::from_secs(5 * 60);
/// Failures of one service revision within [`WINDOW`] that make a node the last choice for it.
const LIMIT: u32 = 5;
/// So does its refusal of so many revisions of the service, of which each may have tried only once before its update was given up.
/// Programs that fail say nothing here: two broken versions in a row are common.
const REVISION_LIMIT: usize = 2;
/// Failures remembered, the oldest ones forgotten first: 333 per second over the window, some 12 MB.
const MAX_REMEMBERED: usize = 100_000;

/// Where a task came to its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// The node did not take it, or could not get its image.
    Node,
    Program,
}

type Subject = (ServiceId, NodeId, u64, Fault);

#[derive(Debug, Default)]
pub(super) struct Failures {
    /// In the order in which they were recorded.
    recent: VecDeque<(Timestamp, Subject)>,
    counts: BTreeMap<Subject, u32>,
}

impl Failures {
    /// `at` is the leader's clock, so it does not run backwards from one call to the next.
    pub(super) fn record(
        &mut self,
        service: ServiceId,
        revision: u64,
        node: NodeId,
        fault: Fault,
        at: Timestamp,
    ) {
        let subject = (service, node, revision, fault);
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
        let all = (service, node(0), 0, Fault::Node)..=(service, node(u128::MAX), u64::MAX, Fault::Program);
        // Failures of this revision, and revisions that it refused.
        let mut by_node: BTreeMap<NodeId, (u32, usize)> = BTreeMap::new();
        for (&(_, node, failed, fault), count) in self.counts.range(all) {
            let (failures, refused) = by_node.entry(node).or_default();
            *failures += if failed == revision { *count } else { 0 };
            *refused += usize::from(fault == Fault::Node);
        }
        by_node.retain(|_, (failures, refused)| *failures >= LIMIT || *refused >= REVISION_LIMIT);
        by_node.into_keys().collect()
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
            failures.record(service, 7, node, Fault::Program, seconds(at));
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
    fn a_node_that_refused_two_revisions_is_the_last_choice_for_the_next() {
        let (service, [bad, good]) = (ServiceId::from_u128(1), [2, 3].map(NodeId::from_u128));
        let mut failures = Failures::default();
        failures.record(service, 7, bad, Fault::Node, seconds(1));
        failures.record(service, 7, good, Fault::Node, seconds(1));
        failures.record(service, 8, bad, Fault::Node, seconds(2));
        assert_eq!(failures.failing(service, 9), [bad]);
        assert_eq!(failures.failing(ServiceId::from_u128(2), 9), []);
    }

    #[test]
    fn two_broken_revisions_sent_all_tasks_to_the_node_that_had_not_tried_them() {
        let (service, node) = (ServiceId::from_u128(1), NodeId::from_u128(2));
        let mut failures = Failures::default();
        for revision in [7, 8] {
            failures.record(service, revision, node, Fault::Program, seconds(1));
        }
        assert_eq!(failures.failing(service, 9), []);
    }

    #[test]
    fn memory_is_bounded() {
        let mut failures = Failures::default();
        for n in 0..MAX_REMEMBERED as u128 + 10 {
            failures.record(ServiceId::from_u128(n), 1, NodeId::from_u128(n), Fault::Program, seconds(0));
        }
        assert_eq!((failures.recent.len(), failures.counts.len()), (MAX_REMEMBERED, MAX_REMEMBERED));
    }
}
