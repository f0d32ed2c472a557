//! Maintains the proxy's route table from the leader's deltas.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use swarm_model::{
    Cluster, HostKeys, ProxyOptions, RoutedService, RoutesDelta, ServiceId, TableVersion, merge_rows,
};

use crate::down_backends::{ExcludedBackends, SkippedBackends};
use crate::table_version::{UpdateVerdict, VersionTracker};

/// The routes that the proxy serves. The table contains private keys, which reach the disk only on request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RouteTable {
    pub version: TableVersion,
    pub services: BTreeMap<ServiceId, Arc<RoutedService>>,
    pub hosts: BTreeMap<String, Arc<HostKeys>>,
    pub options: ProxyOptions,
}

impl RouteTable {
    fn backend_addresses(&self) -> impl Iterator<Item = Ipv4Addr> + Clone {
        let lists = self.services.values().flat_map(|service| {
            service.routes.iter().map(|(_, backends)| backends).chain(service.auth_backends.values())
        });
        lists.flatten().map(|backend| *backend.address.ip())
    }
}

#[derive(Debug, Default)]
pub(crate) struct RoutesFollower {
    pub table: VersionTracker,
    routes: Arc<RouteTable>,
    excluded: ExcludedBackends,
    last_excluded: ExcludedBackends,
    /// Whether a table has arrived that the proxy does not have yet.
    is_dirty: bool,
}

impl RoutesFollower {
    pub fn receive(&mut self, epoch: u64, delta: RoutesDelta) -> UpdateVerdict {
        let verdict = self.table.record_update(epoch, delta.base, delta.version);
        match verdict {
            UpdateVerdict::Replace => self.routes = Arc::default(),
            UpdateVerdict::ApplyDelta => {}
            UpdateVerdict::Gap | UpdateVerdict::FromDeposedLeader | UpdateVerdict::Stale => return verdict,
        }
        let routes = Arc::make_mut(&mut self.routes);
        routes.version = delta.version;
        routes.options = delta.options;
        merge_rows(&mut routes.services, delta.services);
        merge_rows(&mut routes.hosts, delta.hosts);
        self.is_dirty = true;
        verdict
    }

    /// Returns the numbers of the per-node subnets that contain a backend of any route.
    pub fn backend_blocks(&self) -> BTreeSet<u32> {
        self.routes.backend_addresses().map(Cluster::address_block_index).collect()
    }

    pub fn set_unreachable(&mut self, unreachable: &BTreeSet<u32>) {
        self.excluded.unreachable_blocks =
            if unreachable.is_empty() { BTreeSet::new() } else { unreachable & &self.backend_blocks() };
    }

    pub fn set_down_backends(&mut self, down: &SkippedBackends<Ipv4Addr>) {
        self.excluded.set_down(down, self.routes.backend_addresses());
    }

    /// Returns a new table for the proxy if the managers' table or the excluded backends have changed.
    pub fn take_update(&mut self) -> Option<Arc<RouteTable>> {
        if !std::mem::take(&mut self.is_dirty) && self.last_excluded == self.excluded {
            return None;
        }
        self.last_excluded = self.excluded.clone();
        let mut table = Arc::clone(&self.routes);
        if !self.excluded.is_empty() {
            for service in Arc::make_mut(&mut table).services.values_mut().map(Arc::make_mut) {
                let of_routes = service.routes.iter_mut().map(|(_, backends)| backends);
                for backends in of_routes.chain(service.auth_backends.values_mut()) {
                    self.excluded.remove_from(backends, |backend| *backend.address.ip());
                }
            }
        }
        Some(table)
    }
}
