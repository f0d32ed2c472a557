//! Maintains [`Network::releases`].

use std::sync::Arc;

use swarm_model::{AddressRelease, Network, Task, Timestamp};

use crate::store::Store;

const MAX_RELEASES: usize = 8_192;
/// The releases that all nodes know are dropped whenever the number of records is a multiple of this.
const PRUNE_STEP: usize = 32;

impl Store {
    /// Call this with a task that is about to lose, or has just lost, its addresses.
    pub(super) fn record_releases(&mut self, task: &Task) {
        if self.state_format() < 16 || task.outcome.is_some() {
            return;
        }
        let (service, at) = (task.service, self.clock());
        for (id, address) in &task.networks {
            let Some(network) = self.network(*id) else { continue };
            let earlier_at = network.foreign_release(*address, service);
            let is_added = !network.releases.contains_key(address);
            let known_until = (is_added && network.releases.len() % PRUNE_STEP == PRUNE_STEP - 1)
                .then(|| self.releases_known_until(network));
            let Some(network) = self.tables.networks.get_mut(id) else { continue };
            let releases = Arc::make_mut(&mut Arc::make_mut(network).releases);
            if let Some(known_until) = known_until {
                releases.retain(|_, it| it.at >= known_until);
            }
            releases.insert(*address, AddressRelease { service, at, earlier_at });
        }
    }

    /// Returns the time before which releases can be forgotten. A full network forgets its older half.
    fn releases_known_until(&self, network: &Network) -> Timestamp {
        let outdated = self.nodes().filter_map(|it| it.outdated_since);
        let known_until = outdated.fold(self.clock() - AddressRelease::MAX_UNRECORDED_LAG, Timestamp::min);
        if network.releases.len() + 1 < MAX_RELEASES {
            return known_until;
        }
        let mut times = Vec::from_iter(network.releases.values().map(|it| it.at));
        known_until.max(*times.select_nth_unstable(MAX_RELEASES / 2).1 + std::time::Duration::from_micros(1))
    }

    pub(super) fn rewind_releases(&mut self, now: Timestamp) {
        let late = self.networks().filter(|it| it.releases.values().any(|it| it.at > now));
        for id in Vec::from_iter(late.map(|it| it.id)) {
            let Some(network) = self.tables.networks.get_mut(&id) else { continue };
            for release in Arc::make_mut(&mut Arc::make_mut(network).releases).values_mut() {
                (release.at, release.earlier_at) = (release.at.min(now), release.earlier_at.min(Some(now)));
            }
        }
        let late = self.nodes().filter(|it| it.outdated_since > Some(now));
        for id in Vec::from_iter(late.map(|it| it.id)) {
            let Some(node) = self.tables.nodes.get_mut(&id) else { continue };
            Arc::make_mut(node).outdated_since = Some(now);
        }
    }
}
