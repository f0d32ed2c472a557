//! Maintains the overlay networks of this node's tasks from the leader's updates, and programs them into the kernel.
//! They are stored on disk, so that tasks still reach each other if the agent restarts without a manager.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use swarm_model::{
    Assignment, NetworkChange, NetworkId, NetworkService, NetworkTable, NetworksDelta, TableVersion,
};

use crate::down_backends::SkippedBackends;
use crate::table_programming::KernelSync;
use crate::table_version::{UpdateVerdict, VersionTracker};

/// The tables of all networks that this node needs.
pub type Networks = BTreeMap<NetworkId, Arc<NetworkTable>>;

type Backend = (NetworkId, Ipv4Addr);

/// The input of one kernel update. `version` is `None` for tables that were recovered from disk.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct NetworkInputs {
    version: Option<TableVersion>,
    unreachable_nodes: BTreeSet<u16>,
    down_backends: SkippedBackends<Backend>,
    networks: BTreeSet<NetworkId>,
    /// The retry counter. Changing it forces a new update for the networks that the kernel rejected.
    attempt: u32,
}

/// The retry delay after the kernel rejects a network. It doubles from the minimum to the maximum.
const MIN_BACKOFF: Duration = Duration::from_secs(2);
const MAX_BACKOFF: Duration = Duration::from_secs(300);

/// The most urgent kind of change since the last kernel update started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum PendingChange {
    #[default]
    None,
    NewBackends,
    Other,
}

#[derive(Debug, Default)]
pub(crate) struct NetworksFollower {
    pub table: VersionTracker,
    networks: Networks,
    /// The networks whose file on disk is outdated.
    unsaved_networks: BTreeSet<NetworkId>,
    /// The indexes of the nodes whose hosts do not respond to this node's probes.
    unreachable_nodes: BTreeSet<u16>,
    down_backends: SkippedBackends<Backend>,
    attempt: u32,
    /// The number of consecutive updates in which the kernel rejected a network.
    failures: u32,
    pending: PendingChange,
    pub kernel_sync: KernelSync<NetworkInputs>,
}

impl NetworksFollower {
    pub fn from_stored(networks: Networks) -> Self {
        Self { networks, ..Self::default() }
    }

    pub fn receive(&mut self, epoch: u64, delta: NetworksDelta) -> UpdateVerdict {
        let verdict = self.table.record_update(epoch, delta.base, delta.version);
        match verdict {
            UpdateVerdict::Gap | UpdateVerdict::FromDeposedLeader | UpdateVerdict::Stale => return verdict,
            UpdateVerdict::Replace => {
                self.pending = PendingChange::Other;
                let named = |id: &NetworkId| delta.networks.contains_key(id);
                self.unsaved_networks.extend(self.networks.keys().filter(|id| !named(id)));
                self.networks.retain(|id, _| named(id));
            }
            UpdateVerdict::ApplyDelta => {}
        }
        for (id, change) in delta.networks {
            self.pending = self.pending.max(self.classify(id, &change));
            match change {
                NetworkChange::Full(table) => drop(self.networks.insert(id, table)),
                NetworkChange::Left => drop(self.networks.remove(&id)),
                NetworkChange::Rows { endpoints, services } => {
                    if let Some(table) = self.networks.get_mut(&id) {
                        Arc::make_mut(table).apply_rows(endpoints, services);
                    }
                }
            }
            self.unsaved_networks.insert(id);
        }
        verdict
    }

    fn classify(&self, id: NetworkId, change: &NetworkChange) -> PendingChange {
        let (Some(table), NetworkChange::Rows { endpoints, services }) = (self.networks.get(&id), change)
        else {
            return PendingChange::Other;
        };
        let only_gains_backends = |(before, after): (&NetworkService, &NetworkService)| {
            before.backends.is_subset(&after.backends)
                && *after == NetworkService { backends: after.backends.clone(), ..before.clone() }
        };
        let is_addition = endpoints.iter().all(|(address, row)| table.endpoints.get(address) == row.as_ref())
            && services
                .iter()
                .all(|(id, row)| table.services.get(id).zip(row.as_ref()).is_some_and(only_gains_backends));
        if is_addition { PendingChange::NewBackends } else { PendingChange::Other }
    }

    pub fn lacks_only_new_backends(&self) -> bool {
        self.pending == PendingChange::NewBackends
    }

    /// Returns the tables to write to disk. `None` means that the network's file must be deleted.
    pub fn take_unsaved(&mut self) -> impl Iterator<Item = (NetworkId, Option<Arc<NetworkTable>>)> {
        let unsaved = std::mem::take(&mut self.unsaved_networks);
        unsaved.into_iter().map(|id| (id, self.networks.get(&id).cloned()))
    }

    /// Returns the indexes of the nodes that have a backend on any of these networks.
    pub fn backend_nodes(&self) -> BTreeSet<u16> {
        let tables = self.networks.values();
        let backends = tables.flat_map(|table| {
            let backends = table.services.values().flat_map(|service| &service.backends);
            backends.filter_map(|address| Some(table.endpoints.get(address)?.node))
        });
        backends.collect()
    }

    pub fn set_unreachable(&mut self, unreachable: BTreeSet<u16>) {
        if self.unreachable_nodes != unreachable {
            (self.unreachable_nodes, self.pending) = (unreachable, PendingChange::Other);
        }
    }

    /// Whether the table lists this backend as running on `node`.
    pub fn is_backend_on(&self, node: u16, (network, address): Backend) -> bool {
        let Some(table) = self.networks.get(&network) else { return false };
        let endpoint = table.endpoints.get(&address).filter(|endpoint| endpoint.node == node);
        let service = endpoint.and_then(|endpoint| table.services.get(&endpoint.service));
        service.is_some_and(|service| service.backends.contains(&address))
    }

    pub fn set_down_backends(&mut self, down: SkippedBackends<Backend>) {
        if self.down_backends != down {
            (self.down_backends, self.pending) = (down, PendingChange::Other);
        }
    }

    pub fn start_update(&mut self) -> Option<Networks> {
        let networks: BTreeSet<_> = self.networks.keys().copied().collect();
        let version = self.table.version();
        if version.is_none() && networks.is_empty() {
            return None;
        }
        let (unreachable_nodes, down_backends) = (self.unreachable_nodes.clone(), self.down_backends.clone());
        let inputs =
            NetworkInputs { version, unreachable_nodes, down_backends, networks, attempt: self.attempt };
        let has_started = self.kernel_sync.try_start(inputs);
        has_started.then(|| {
            self.pending = PendingChange::None;
            let tables = self.networks.iter();
            tables
                .map(|(id, table)| {
                    (*id, filter_backends(*id, table, &self.unreachable_nodes, &self.down_backends))
                })
                .collect()
        })
    }

    /// Returns the retry delay after the kernel rejected `rejected` networks, or `None` if it accepted all.
    pub fn retry_delay(&mut self, rejected: usize) -> Option<Duration> {
        if rejected == 0 {
            self.failures = 0;
            return None;
        }
        Some(swarm_model::backoff(MIN_BACKOFF, MAX_BACKOFF, self.failures))
    }

    /// Forces a new kernel update, to retry the networks that the kernel rejected.
    pub fn retry_rejected(&mut self) {
        self.attempt = self.attempt.wrapping_add(1);
        self.failures = self.failures.saturating_add(1);
    }

    /// Records that the kernel update succeeded, and returns the version that is now in the kernel.
    pub fn finish_update(&mut self) -> Option<TableVersion> {
        self.kernel_sync.record_success()?.version
    }

    /// Returns the table's version if it is already in the kernel, so that it can be acknowledged to a new manager.
    pub fn applied_version(&self) -> Option<TableVersion> {
        self.kernel_sync.applied()?.version.filter(|version| Some(*version) == self.table.version())
    }

    /// Whether all of the task's networks are programmed. A network that is being removed because its last local task
    /// ended is not ready; the managers send it again for the new task.
    pub fn are_ready_for(&self, assignment: &Assignment) -> bool {
        let programmed = self.kernel_sync.applied().map(|inputs| &inputs.networks);
        let is_programmed = |id| {
            self.networks.contains_key(id) && programmed.is_some_and(|programmed| programmed.contains(id))
        };
        // Waits while the task's address is still a virtual IP, because local peers would reject their replies to it.
        let is_virtual = |(id, attachment): (&NetworkId, &swarm_model::TaskNetwork)| {
            let service = self.networks.get(id).and_then(|table| table.services.get(&assignment.service));
            service.is_some_and(|service| service.extra_addresses.contains(&attachment.address))
        };
        assignment.networks.keys().all(is_programmed) && !assignment.networks.iter().any(is_virtual)
    }
}

/// Removes the local backends that are down. Also removes remote backends that are down or on `unreachable` nodes, if
/// their service has other backends.
fn filter_backends(
    id: NetworkId,
    table: &Arc<NetworkTable>,
    unreachable: &BTreeSet<u16>,
    down: &SkippedBackends<Backend>,
) -> Arc<NetworkTable> {
    if unreachable.is_empty() && !down.local.iter().chain(&down.remote).any(|(network, _)| *network == id) {
        return Arc::clone(table);
    }
    let mut filtered = NetworkTable::clone(table);
    for service in filtered.services.values_mut() {
        service.backends.retain(|address| !down.local.contains(&(id, *address)));
        let is_down = |address: &Ipv4Addr| down.remote.contains(&(id, *address));
        if !service.backends.iter().all(is_down) {
            service.backends.retain(|address| !is_down(address));
        }
        let is_unreachable =
            |address: &_| table.endpoints.get(address).is_some_and(|it| unreachable.contains(&it.node));
        if !service.backends.iter().all(is_unreachable) {
            service.backends.retain(|address| !is_unreachable(address));
        }
    }
    Arc::new(filtered)
}
