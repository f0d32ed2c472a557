//! Tracks recent task failures per service revision and node, so that a node on which tasks fail is tried last.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use swarm_model::{NodeId, ServiceId, Timestamp};

/// How long a failure counts against a node.
const FAILURE_WINDOW: Duration = Duration::from_secs(5 * 60);
/// After this many failures of a revision within [`FAILURE_WINDOW`], a node is used for it only if no other fits.
const FAILURE_LIMIT: u32 = 5;
/// A node that rejected this many revisions of a service is used only if no other fits. Revisions are counted because
/// an update may try only once. Container failures do not count: two broken versions in a row are common.
const REJECTED_REVISION_LIMIT: usize = 2;
/// The maximum number of stored failures, which is 333 per second over the window and about 12 MB.
const MAX_STORED_FAILURES: usize = 100_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FailureSource {
    /// The node rejected the task or could not pull its image.
    Node,
    Program,
}

type FailureKey = (ServiceId, NodeId, u64, FailureSource);

#[derive(Debug, Default)]
pub(super) struct RecentFailures {
    /// The failures within the window, oldest first.
    recent: VecDeque<(Timestamp, FailureKey)>,
    counts: BTreeMap<FailureKey, u32>,
}

impl RecentFailures {
    /// Records a failure. `at` is from the leader's clock, so it never decreases between calls.
    pub(super) fn record(
        &mut self,
        service: ServiceId,
        revision: u64,
        node: NodeId,
        fault: FailureSource,
        at: Timestamp,
    ) {
        let key = (service, node, revision, fault);
        if self.recent.len() == MAX_STORED_FAILURES {
            self.drop_oldest();
        }
        self.recent.push_back((at, key));
        *self.counts.entry(key).or_default() += 1;
    }

    pub(super) fn expire(&mut self, now: Timestamp) {
        while self.recent.front().is_some_and(|(at, _)| now.since(*at) >= FAILURE_WINDOW) {
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) {
        let Some((_, key)) = self.recent.pop_front() else { return };
        if let Some(count) = self.counts.get_mut(&key) {
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&key);
            }
        }
    }

    /// Returns the nodes on which this service failed so often that they are used only if no other node fits.
    pub(super) fn failing_nodes(&self, service: ServiceId, revision: u64) -> Vec<NodeId> {
        let node = NodeId::from_u128;
        let all = (service, node(0), 0, FailureSource::Node)
            ..=(service, node(u128::MAX), u64::MAX, FailureSource::Program);
        // Count each node's failures of this revision, and the revisions that it rejected.
        let mut by_node: BTreeMap<NodeId, (u32, usize)> = BTreeMap::new();
        for (&(_, node, failed, fault), count) in self.counts.range(all) {
            let (failures, rejected) = by_node.entry(node).or_default();
            *failures += if failed == revision { *count } else { 0 };
            *rejected += usize::from(fault == FailureSource::Node);
        }
        by_node.retain(|_, (failures, rejected)| {
            *failures >= FAILURE_LIMIT || *rejected >= REJECTED_REVISION_LIMIT
        });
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
        let mut failures = RecentFailures::default();
        for at in 1..=5 {
            assert_eq!(failures.failing_nodes(service, 7), []);
            failures.record(service, 7, node, FailureSource::Program, seconds(at));
        }
        failures.expire(seconds(300));
        assert_eq!(failures.failing_nodes(service, 7), [node]);
        assert_eq!(failures.failing_nodes(service, 8), []);
        failures.expire(seconds(301));
        assert_eq!(failures.failing_nodes(service, 7), []);
        failures.expire(seconds(1_000));
        assert!(failures.counts.is_empty() && failures.recent.is_empty());
    }

    #[test]
    fn a_node_that_rejected_two_revisions_is_the_last_choice_for_the_next() {
        let (service, [bad, good]) = (ServiceId::from_u128(1), [2, 3].map(NodeId::from_u128));
        let mut failures = RecentFailures::default();
        failures.record(service, 7, bad, FailureSource::Node, seconds(1));
        failures.record(service, 7, good, FailureSource::Node, seconds(1));
        failures.record(service, 8, bad, FailureSource::Node, seconds(2));
        assert_eq!(failures.failing_nodes(service, 9), [bad]);
        assert_eq!(failures.failing_nodes(ServiceId::from_u128(2), 9), []);
    }

    #[test]
    fn program_failures_of_two_revisions_do_not_count_against_a_node() {
        let (service, node) = (ServiceId::from_u128(1), NodeId::from_u128(2));
        let mut failures = RecentFailures::default();
        for revision in [7, 8] {
            failures.record(service, revision, node, FailureSource::Program, seconds(1));
        }
        assert_eq!(failures.failing_nodes(service, 9), []);
    }

    #[test]
    fn memory_is_bounded() {
        let mut failures = RecentFailures::default();
        for n in 0..MAX_STORED_FAILURES as u128 + 10 {
            let (service, node) = (ServiceId::from_u128(n), NodeId::from_u128(n));
            failures.record(service, 1, node, FailureSource::Program, seconds(0));
        }
        assert_eq!(
            (failures.recent.len(), failures.counts.len()),
            (MAX_STORED_FAILURES, MAX_STORED_FAILURES)
        );
    }
}
