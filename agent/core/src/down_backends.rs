//! Addresses that load balancers must skip, even if the managers' tables still list them.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};
use swarm_model::NetworkId;

/// The addresses of one node's tasks whose container has exited, or has restarted and is not healthy yet.
///
/// Nodes send this type to each other as JSON, so changes must stay compatible.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DownBackends {
    /// Gateway addresses, which the routing mesh uses.
    pub mesh: BTreeSet<Ipv4Addr>,
    pub networks: BTreeSet<(NetworkId, Ipv4Addr)>,
}

/// The backends of one table that are down.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Skipped<Address> {
    /// On this node. They never get connections.
    pub local: BTreeSet<Address>,
    /// On other nodes. Such a report may be stale, so they get connections if their service has no other backend.
    pub remote: BTreeSet<Address>,
}

impl<Address> Default for Skipped<Address> {
    fn default() -> Self {
        Self { local: BTreeSet::new(), remote: BTreeSet::new() }
    }
}

impl<Address: Ord> Skipped<Address> {
    pub fn is_empty(&self) -> bool {
        self.local.is_empty() && self.remote.is_empty()
    }

    pub fn insert(&mut self, address: Address, is_local: bool) {
        if is_local { &mut self.local } else { &mut self.remote }.insert(address);
    }
}
