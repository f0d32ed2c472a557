//! Remembers which service had a released network address, until every node on the network has learned of the release.
//!
//! A node that is cut off from the managers still sends that service's connections to the address. The records are not
//! replicated, but [`Node::outdated_since`](swarm_model::Node::outdated_since) is. Until a node has acknowledged a table
//! of a new leader, the address of any task created since that time, or since the election, may be a reused one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use swarm_model::{NetworkId, NodeId, ServiceId, Task, Timestamp};

use crate::store::{Action, Store};

const MAX_RECORDS: usize = 16_384;

#[derive(Debug, Default)]
pub(super) struct ReleasedAddresses {
    releases: BTreeMap<(NetworkId, Ipv4Addr), Release>,
    /// The newest table version that each node has acknowledged, also in an earlier session.
    acked_versions: BTreeMap<NodeId, u64>,
    /// The nodes without an acknowledgement in this term, each after the latest time that its tables can be from.
    unheard: BTreeSet<(Timestamp, NodeId)>,
    /// For each node that is kept from some tasks, the creation time of the oldest one.
    outdated_since: BTreeMap<NodeId, Timestamp>,
    /// The nodes whose entry in `outdated_since` has changed since it was last proposed.
    unproposed: BTreeSet<NodeId>,
}

#[derive(Debug)]
struct Release {
    /// `None` if several services have had the address.
    service: Option<ServiceId>,
    /// The first table version without the last of those tasks.
    version: u64,
}

impl ReleasedAddresses {
    pub fn new(store: &Store, now: Timestamp) -> Self {
        let unheard = store.nodes().map(|node| {
            let known = node.downtime.iter().map(|it| it.since).chain(node.outdated_since);
            (known.min().unwrap_or(now), node.id)
        });
        let outdated_since = store.nodes().filter_map(|it| Some((it.id, it.outdated_since?))).collect();
        Self { unheard: unheard.collect(), outdated_since, ..Self::default() }
    }

    pub fn record(&mut self, address: (NetworkId, Ipv4Addr), service: ServiceId, version: u64) {
        if let Some(release) = self.releases.get_mut(&address) {
            *release = Release { service: release.service.filter(|it| *it == service), version };
        } else if self.releases.len() < MAX_RECORDS {
            self.releases.insert(address, Release { service: Some(service), version });
        }
    }

    /// Returns whether the node was kept from a task. `is_current` says that no change is left to send to it.
    pub fn acknowledge(&mut self, node: NodeId, version: u64, is_current: bool) -> bool {
        if self.acked_versions.insert(node, version).is_none() {
            self.unheard.retain(|it| it.1 != node);
        }
        let was_outdated = self.outdated_since.contains_key(&node);
        if was_outdated && is_current {
            self.outdated_since.remove(&node);
            self.unproposed.insert(node);
        }
        was_outdated
    }

    pub fn record_outdated(&mut self, node: NodeId, task: &Task) {
        if self.outdated_since.get(&node).is_none_or(|since| task.created_at < *since) {
            self.outdated_since.insert(node, task.created_at);
            self.unproposed.insert(node);
        }
    }

    pub fn outdated_actions(&self) -> impl Iterator<Item = Action> {
        let since = |node| self.outdated_since.get(node).copied();
        self.unproposed.iter().map(move |node| Action::SetOutdatedSince { node: *node, since: since(node) })
    }

    pub fn outdated_proposed(&mut self) {
        self.unproposed.clear();
    }

    /// Returns the nodes whose tables are older than the task, unless its service had the address at that time too.
    pub fn unheard_nodes(
        &self,
        (network, address): (NetworkId, Ipv4Addr),
        task: &Task,
        store: &Store,
    ) -> Vec<NodeId> {
        let mut older = self.unheard.iter().take_while(|it| it.0 <= task.created_at).peekable();
        if older.peek().is_none() {
            return Vec::new();
        }
        let reserver = store
            .service(task.service)
            .filter(|it| it.replica_addresses.get(&network).is_some_and(|it| it.contains(&address)));
        let same_slot = store
            .tasks_of_slot(task.service, task.slot)
            .filter(|it| it.networks.get(&network) == Some(&address));
        let owned_since = same_slot.map(|it| it.created_at).chain(reserver.map(|it| it.created_at)).min();
        older.filter(|it| owned_since.is_none_or(|since| it.0 <= since)).map(|it| it.1).collect()
    }

    /// Returns those of `nodes` that may still take the address for that of another service than `service`.
    pub fn outdated_nodes(
        &self,
        address: (NetworkId, Ipv4Addr),
        service: ServiceId,
        nodes: impl Iterator<Item = NodeId>,
    ) -> Vec<NodeId> {
        let Some(release) = self.releases.get(&address).filter(|it| it.service != Some(service)) else {
            return Vec::new();
        };
        nodes.filter(|node| self.acked_version(*node) < release.version).collect()
    }

    /// Forgets the releases that all nodes on their network have acknowledged.
    pub fn prune<T>(&mut self, members: &BTreeMap<NetworkId, BTreeMap<NodeId, T>>) {
        let networks = BTreeSet::from_iter(self.releases.keys().map(|it| it.0));
        let oldest_version = |network| members.get(&network)?.keys().map(|it| self.acked_version(*it)).min();
        let oldest =
            BTreeMap::from_iter(networks.into_iter().filter_map(|it| Some((it, oldest_version(it)?))));
        self.releases
            .retain(|(network, _), release| oldest.get(network).is_some_and(|it| *it < release.version));
    }

    pub fn forget_node(&mut self, node: NodeId) {
        self.acked_versions.remove(&node);
        self.outdated_since.remove(&node);
        self.unproposed.remove(&node);
        self.unheard.retain(|it| it.1 != node);
    }

    fn acked_version(&self, node: NodeId) -> u64 {
        self.acked_versions.get(&node).copied().unwrap_or(0)
    }
}
