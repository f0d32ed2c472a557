//! Remembers which service had a released network address, until every node on the network has learned of the release.
//!
//! A node that is cut off from the managers still sends that service's connections to the address. The records are not
//! replicated. Until a node has acknowledged a table of a new leader, any address that a task got after its last
//! contact may be a reused one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use swarm_model::{NetworkId, NodeId, ServiceId, Task, Timestamp};

use crate::store::Store;

const MAX_RECORDS: usize = 16_384;

#[derive(Debug, Default)]
pub(super) struct ReleasedAddresses {
    releases: BTreeMap<(NetworkId, Ipv4Addr), Release>,
    /// The newest table version that each node has acknowledged, also in an earlier session.
    acked_versions: BTreeMap<NodeId, u64>,
    /// The nodes without an acknowledgement in this term, each after the latest time that its tables can be from.
    unheard: BTreeSet<(Timestamp, NodeId)>,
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
        let unheard = store
            .nodes()
            .map(|it| (it.downtime.as_ref().map_or(now, |it| it.last_contact.unwrap_or(it.since)), it.id));
        Self { unheard: unheard.collect(), ..Self::default() }
    }

    pub fn record(&mut self, address: (NetworkId, Ipv4Addr), service: ServiceId, version: u64) {
        if let Some(release) = self.releases.get_mut(&address) {
            *release = Release { service: release.service.filter(|it| *it == service), version };
        } else if self.releases.len() < MAX_RECORDS {
            self.releases.insert(address, Release { service: Some(service), version });
        }
    }

    /// Returns whether this is the node's first acknowledgement.
    pub fn acknowledge(&mut self, node: NodeId, version: u64) -> bool {
        let is_first = self.acked_versions.insert(node, version).is_none();
        if is_first {
            self.unheard.retain(|it| it.1 != node);
        }
        is_first
    }

    /// Returns the nodes whose tables are older than the task, unless its service had the address at that time too.
    pub fn unheard_nodes(
        &self,
        (network, address): (NetworkId, Ipv4Addr),
        task: &Task,
        store: &Store,
    ) -> Vec<NodeId> {
        let mut older = self.unheard.iter().take_while(|it| it.0 < task.created_at).peekable();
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
        older.filter(|it| owned_since.is_none_or(|since| it.0 < since)).map(|it| it.1).collect()
    }

    pub fn addresses(&self) -> impl Iterator<Item = (NetworkId, Ipv4Addr)> {
        self.releases.keys().copied()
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
        let networks = BTreeSet::from_iter(self.addresses().map(|it| it.0));
        let oldest_version = |network| members.get(&network)?.keys().map(|it| self.acked_version(*it)).min();
        let oldest =
            BTreeMap::from_iter(networks.into_iter().filter_map(|it| Some((it, oldest_version(it)?))));
        self.releases
            .retain(|(network, _), release| oldest.get(network).is_some_and(|it| *it < release.version));
    }

    pub fn forget_node(&mut self, node: NodeId) {
        self.acked_versions.remove(&node);
        self.unheard.retain(|it| it.1 != node);
    }

    fn acked_version(&self, node: NodeId) -> u64 {
        self.acked_versions.get(&node).copied().unwrap_or(0)
    }
}
