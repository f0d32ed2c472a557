//! Names for tasks: where the services and tasks of their networks are, and everything else as the node's own name servers
//! say it.
//!
//! Questions arrive on sockets inside each task's network namespace, so a task is known by where it asks. What it may ask for
//! is a table of plain values; whoever changes that is answered from it at once.

#![forbid(unsafe_code)]

mod answer;
mod cache;
mod forward;
mod search;
mod server;
mod zone;

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::RwLock;
use swarm_model::{NetworkId, NetworkTable};
use tokio::sync::Semaphore;
use tokio_util::task::TaskTracker;

use cache::Cache;
pub use forward::{PORT, Upstream, look_up};
pub use search::SearchDomains;
pub use server::{Answering, Asker};
use zone::Zone;

/// Questions of all tasks that wait for other name servers: each takes a socket.
const FORWARDED_AT_ONCE: usize = 1024;

/// The names of every network that has a task on this node.
#[derive(Debug)]
pub struct Names {
    zones: RwLock<BTreeMap<NetworkId, Arc<Zone>>>,
    forwarded: Semaphore,
    cache: Cache,
    /// Forwarded queries and TCP connections.
    in_flight: TaskTracker,
}

impl Default for Names {
    fn default() -> Self {
        Self {
            zones: RwLock::default(),
            forwarded: Semaphore::new(FORWARDED_AT_ONCE),
            cache: Cache::default(),
            in_flight: TaskTracker::new(),
        }
    }
}

impl Names {
    /// Replaces what is known. Costs as much as there is in the networks that have changed.
    pub fn set_networks(&self, networks: &BTreeMap<NetworkId, Arc<NetworkTable>>) {
        let before = self.zones.read().clone();
        let zone = |(id, table): (&NetworkId, &Arc<NetworkTable>)| match before.get(id) {
            Some(zone) if zone.is_of(table) => (*id, Arc::clone(zone)),
            Some(_) | None => (*id, Arc::new(Zone::new(table))),
        };
        let after = networks.iter().map(zone).collect();
        *self.zones.write() = after;
    }

    /// Waits until no forwarded query or TCP connection is left.
    pub async fn drain(&self) {
        self.in_flight.close();
        self.in_flight.wait().await;
    }

    /// Of these networks, those that are known.
    fn zones<'a>(&self, networks: impl IntoIterator<Item = &'a NetworkId>) -> Vec<Arc<Zone>> {
        let zones = self.zones.read();
        networks.into_iter().filter_map(|id| zones.get(id).cloned()).collect()
    }
}
