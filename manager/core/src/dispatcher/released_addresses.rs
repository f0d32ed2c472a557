//! Tracks which releases of network addresses each node has yet to learn of.
//!
//! A node that is cut off from the managers still sends a service's connections to an address that the service has
//! released. The [releases](swarm_model::Network::releases) are replicated, and so is a node's
//! [lag](swarm_model::Node::outdated_since) once it lasts. A new leader therefore knows what each node may have missed.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_model::{AddressRelease, NodeId, Timestamp};

use crate::store::{Action, Store};

/// A lag is replicated after this time, which leaves the rest of [`AddressRelease::MAX_UNRECORDED_LAG`] for the commit.
const RECORDED_LAG: Duration = Duration::from_secs(4);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct ReleasedAddresses {
    /// For each node, the time of the oldest release that was not sent to it.
    unsent: BTreeMap<NodeId, Timestamp>,
    /// The same for the releases that were sent, also in an earlier session, but not acknowledged.
    unacked: BTreeMap<NodeId, Timestamp>,
    /// The lags that are replicated or proposed.
    recorded: BTreeMap<NodeId, Timestamp>,
    checked_at: Timestamp,
}

impl ReleasedAddresses {
    pub fn new(store: &Store) -> Self {
        let recorded = BTreeMap::from_iter(store.nodes().filter_map(|it| Some((it.id, it.outdated_since?))));
        let mut released = Self {
            unsent: recorded.clone(),
            unacked: BTreeMap::new(),
            recorded,
            checked_at: Timestamp::ZERO,
        };
        let recent = store.clock() - AddressRelease::MAX_UNRECORDED_LAG;
        for network in store.networks() {
            let times = network.releases.values().flat_map(|it| it.earlier_at.into_iter().chain([it.at]));
            if let Some(oldest) = times.filter(|at| *at >= recent).min() {
                released.record(store.tasks_on_network(network.id).filter_map(|it| it.1.node), oldest);
            }
        }
        released
    }

    /// Records that `nodes` have yet to learn of a release at the time `at`.
    pub fn record(&mut self, nodes: impl Iterator<Item = NodeId>, at: Timestamp) {
        for node in nodes {
            self.unsent.entry(node).and_modify(|it| *it = at.min(*it)).or_insert(at);
        }
    }

    pub fn record_sent(&mut self, node: NodeId) {
        if let Some(at) = self.unsent.remove(&node) {
            self.unacked.entry(node).or_insert(at);
        }
    }

    /// Returns whether the node has learned of a release.
    pub fn acknowledge(&mut self, node: NodeId) -> bool {
        self.unacked.remove(&node).is_some()
    }

    pub fn may_have_missed(&self, node: NodeId, release_at: Timestamp) -> bool {
        self.oldest_missed(node).is_some_and(|it| it <= release_at)
    }

    fn oldest_missed(&self, node: NodeId) -> Option<Timestamp> {
        self.unacked.get(&node).or(self.unsent.get(&node)).copied()
    }

    /// Returns the actions that tell later leaders which nodes lag. Pass them to [`Self::record_proposed`].
    pub fn outdated_actions(&mut self, now: Timestamp) -> Vec<Action> {
        if (self.checked_at..self.checked_at + CHECK_INTERVAL).contains(&now) {
            return Vec::new();
        }
        self.checked_at = now;
        let nodes = self.unsent.keys().chain(self.unacked.keys()).chain(self.recorded.keys());
        let lag = |node| self.oldest_missed(node).filter(|at| now.since(*at) >= RECORDED_LAG);
        let lags = BTreeMap::from_iter(nodes.map(|node| (*node, lag(*node))));
        let changed = lags.into_iter().filter(|(node, since)| self.recorded.get(node) != since.as_ref());
        changed.map(|(node, since)| Action::SetOutdatedSince { node, since }).collect()
    }

    pub fn record_proposed(&mut self, actions: &[Action]) {
        for action in actions {
            if let Action::SetOutdatedSince { node, since } = action {
                self.recorded.remove(node);
                self.recorded.extend(since.map(|since| (*node, since)));
            }
        }
    }

    pub fn forget_node(&mut self, node: NodeId) {
        for times in [&mut self.unsent, &mut self.unacked, &mut self.recorded] {
            times.remove(&node);
        }
    }
}
