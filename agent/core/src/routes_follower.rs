//! The proxy's table, followed from the leader's differences.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_model::{HostKeys, RoutedService, RoutesDelta, ServiceId, TableVersion};

use crate::table_version::{Table, Verdict};

/// It has private keys, so it is never written to disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RouteTable {
    pub version: TableVersion,
    pub services: BTreeMap<ServiceId, Arc<RoutedService>>,
    pub hosts: BTreeMap<String, Arc<HostKeys>>,
}

#[derive(Debug, Default)]
pub(crate) struct RoutesFollower {
    pub table: Table,
    pub routes: Arc<RouteTable>,
}

impl RoutesFollower {
    pub fn receive(&mut self, epoch: u64, delta: RoutesDelta) -> Verdict {
        let verdict = self.table.judge(epoch, delta.base, delta.version);
        match verdict {
            Verdict::Replace => self.routes = Arc::default(),
            Verdict::Advance => {}
            Verdict::Gap | Verdict::Deposed | Verdict::Stale => return verdict,
        }
        let routes = Arc::make_mut(&mut self.routes);
        routes.version = delta.version;
        apply(&mut routes.services, delta.services);
        apply(&mut routes.hosts, delta.hosts);
        verdict
    }
}

fn apply<K: Ord, V>(rows: &mut BTreeMap<K, V>, changes: BTreeMap<K, Option<V>>) {
    for (key, row) in changes {
        match row {
            Some(row) => rows.insert(key, row),
            None => rows.remove(&key),
        };
    }
}
