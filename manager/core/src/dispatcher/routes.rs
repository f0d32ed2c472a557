//! The table for the HTTP proxies: each service's routes and backends, and each host name's TLS certificate.
//!
//! A cluster without routes sends nothing. Rows are read from the store when they are sent.
//!
//! Only the proxy's nodes follow the table. Every other node gets one empty table, which stops a proxy that runs there
//! and replaces its keys. Nothing waits for such a node to acknowledge it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use swarm_model::{
    HostKeys, ManagerMessage, NodeId, ProxySettings, RoutesApplied, RoutesDelta, Service, ServiceId, Task,
    Timestamp,
};

use super::mesh::MAX_SEND_INTERVAL;
use super::route_backends::{BackendSource, service_row};
use super::versioned_table::{Recipient, VersionedTable};
use crate::interface::{Effect, SessionId};
use crate::store::{Store, host_mode_port};

/// The minimum interval between two versions of the route table grows by this much for each connected agent.
const INTERVAL_PER_AGENT: Duration = Duration::from_micros(200);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum RouteRow {
    Service(ServiceId),
    Host(String),
    /// The proxy options, which every delta carries.
    Options,
}

#[derive(Debug)]
pub(crate) struct Routes {
    table: VersionedTable<RouteRow>,
    /// All connected agents. They receive nothing until the cluster starts using routes.
    sessions: BTreeMap<NodeId, SessionId>,
    settings: ProxySettings,
    proxy_nodes: BTreeSet<NodeId>,
    /// Whether `proxy_nodes` must be computed again.
    is_placement_stale: bool,
    /// The connected nodes outside `proxy_nodes` that have not got their empty table yet.
    nodes_to_clear: BTreeSet<NodeId>,
    is_used: bool,
    /// For each node, the removed backends to which its proxy still has requests in flight. No set is empty.
    draining_backends: BTreeMap<NodeId, BTreeSet<Ipv4Addr>>,
    next_send_at: Timestamp,
}

impl Routes {
    pub fn new(epoch: u64, store: &Store) -> Self {
        Self {
            table: VersionedTable::new(epoch),
            sessions: BTreeMap::new(),
            settings: store.proxy_settings().clone(),
            proxy_nodes: store.proxy_placement().nodes().map(|node| node.id).collect(),
            is_placement_stale: false,
            nodes_to_clear: BTreeSet::new(),
            is_used: store.routed_hosts().next().is_some(),
            draining_backends: BTreeMap::new(),
            next_send_at: Timestamp::ZERO,
        }
    }

    /// Starts sending the table, even without routes, to stop a proxy that missed the last route's removal.
    pub fn start_sending(&mut self) {
        if !std::mem::replace(&mut self.is_used, true) {
            self.sessions.clone().into_iter().for_each(|(node, session)| self.subscribe(node, session));
        }
    }

    pub fn connect(&mut self, node: NodeId, session: SessionId) {
        self.sessions.insert(node, session);
        if self.is_used {
            self.subscribe(node, session);
        }
    }

    /// Schedules the full table for a node of the proxy, and an empty table for any other node.
    fn subscribe(&mut self, node: NodeId, session: SessionId) {
        if self.is_proxy_node(node) {
            self.nodes_to_clear.remove(&node);
            self.table.connect(node, session);
        } else {
            self.table.disconnect(node);
            self.nodes_to_clear.insert(node);
        }
    }

    pub fn disconnect(&mut self, node: NodeId) {
        self.sessions.remove(&node);
        self.nodes_to_clear.remove(&node);
        self.draining_backends.remove(&node);
        self.table.disconnect(node);
    }

    pub fn is_proxy_node(&self, node: NodeId) -> bool {
        self.proxy_nodes.contains(&node)
    }

    /// Returns whether the settings have changed.
    pub fn set_settings(&mut self, settings: &ProxySettings) -> bool {
        let is_changed = self.settings != *settings;
        if is_changed {
            self.settings.clone_from(settings);
            self.table.mark_dirty(RouteRow::Options);
            self.is_placement_stale = true;
        }
        is_changed
    }

    pub fn mark_nodes(&mut self) {
        self.is_placement_stale = true;
    }

    /// Marks the proxy's nodes as stale if this version of a changed service publishes a port of the proxy.
    pub fn mark_publisher(&mut self, service: &Service) {
        self.is_placement_stale |= host_mode_port(&service.ports, &self.settings).is_some();
    }

    /// Marks the proxy's nodes as stale if a task that is no longer live may have excluded its node.
    pub fn mark_ended_task(&mut self, task: &Task, store: &Store) {
        store.service(task.service).into_iter().for_each(|service| self.mark_publisher(service));
    }

    /// Computes the proxy's nodes again. Returns whether that affects a connected agent.
    fn update_placement(&mut self, store: &Store) -> bool {
        let nodes = store.proxy_placement().nodes().map(|node| node.id).collect();
        let before = std::mem::replace(&mut self.proxy_nodes, nodes);
        let moved = before.symmetric_difference(&self.proxy_nodes);
        let moved: Vec<_> = moved.filter_map(|node| Some((*node, *self.sessions.get(node)?))).collect();
        moved.iter().for_each(|(node, session)| self.subscribe(*node, *session));
        !moved.is_empty()
    }

    /// Marks a service whose row may have changed or been removed.
    pub fn mark_service(&mut self, service: ServiceId) {
        self.start_sending();
        self.table.mark_dirty(RouteRow::Service(service));
    }

    pub fn mark_host(&mut self, host: &str) {
        self.table.mark_dirty(RouteRow::Host(host.to_owned()));
    }

    pub fn resend_all(&mut self, node: NodeId) {
        self.table.resend_all(node);
        if self.is_used && self.sessions.contains_key(&node) && !self.is_proxy_node(node) {
            self.nodes_to_clear.insert(node);
        }
    }

    pub fn acknowledge(&mut self, node: NodeId, RoutesApplied { version, draining_backends }: RoutesApplied) {
        self.table.acknowledge(node, version);
        if draining_backends.is_empty() {
            self.draining_backends.remove(&node);
        } else {
            self.draining_backends.insert(node, draining_backends);
        }
    }

    /// Returns the node's acknowledged version and the newest version, or `None` if the node is not connected.
    pub fn sync_progress(&self, node: NodeId) -> Option<(u64, u64)> {
        self.table.sync_progress(node)
    }

    /// Returns the version that will contain every change made so far. The first version is 1.
    pub fn pending_version(&self) -> u64 {
        self.table.pending_version().max(1)
    }

    pub fn acknowledged_by_all(&self) -> u64 {
        self.table.acknowledged_by_all()
    }

    /// Whether a proxy has a request in flight to this removed backend.
    pub fn is_draining(&self, address: Ipv4Addr) -> bool {
        self.draining_backends.values().any(|addresses| addresses.contains(&address))
    }

    pub fn next_flush(&self) -> Option<Timestamp> {
        self.table.last_dirty().filter(|_| self.is_used).map(|_| self.next_send_at)
    }

    pub fn flush(
        &mut self,
        now: Timestamp,
        store: &Store,
        tasks: &BackendSource<'_>,
        effects: &mut Vec<Effect>,
    ) {
        if !self.is_used {
            return;
        }
        // A node that joins or leaves the table needs a new version, so that its earlier acknowledgements do not count.
        let has_moved_agents = std::mem::take(&mut self.is_placement_stale) && self.update_placement(store);
        if self.table.has_no_version() || has_moved_agents || self.next_flush().is_some_and(|due| now >= due)
        {
            let agents = u32::try_from(self.table.agent_count()).unwrap_or(u32::MAX);
            self.next_send_at = now + INTERVAL_PER_AGENT.saturating_mul(agents).min(MAX_SEND_INTERVAL);
            let changes = self.table.take_dirty();
            self.table.create_version(changes, |row| match row {
                RouteRow::Service(id) => routed_service(store, *id).is_some(),
                RouteRow::Host(host) => store.certificate(host).is_some(),
                RouteRow::Options => true,
            });
        }
        for session in
            std::mem::take(&mut self.nodes_to_clear).iter().filter_map(|node| self.sessions.get(node))
        {
            let empty = RoutesDelta { version: self.table.newest_version(), ..RoutesDelta::default() };
            effects.push(Effect::Session { session: *session, message: ManagerMessage::Routes(empty) });
        }
        let mut deltas: BTreeMap<Option<u64>, RoutesDelta> = BTreeMap::new();
        for Recipient { session, base_version } in self.table.take_recipients() {
            let delta =
                deltas.entry(base_version).or_insert_with(|| self.build_delta(base_version, store, tasks));
            effects.push(Effect::Session { session, message: ManagerMessage::Routes(delta.clone()) });
        }
    }

    fn build_delta(&self, base: Option<u64>, store: &Store, tasks: &BackendSource<'_>) -> RoutesDelta {
        let rows: BTreeSet<RouteRow> = match base {
            // Rows are read from the current store. Without the dirty rows, a route that moved could be in neither row.
            Some(base) => self.table.changed_since(base).chain(self.table.dirty_rows()).cloned().collect(),
            None => {
                let hosts = store.certificates().map(|record| RouteRow::Host(record.host.clone()));
                let services =
                    store.routed_services().chain(store.auth_services().map(|(service, _)| service));
                services.map(|service| RouteRow::Service(service.id)).chain(hosts).collect()
            }
        };
        let base = base.map(|number| self.table.version(number));
        let (version, options) = (self.table.newest_version(), self.settings.options.clone());
        let mut delta = RoutesDelta { base, version, options, ..RoutesDelta::default() };
        for row in rows {
            match row {
                RouteRow::Service(id) => {
                    delta.services.insert(
                        id,
                        routed_service(store, id).map(|it| Arc::new(service_row(it, store, tasks))),
                    );
                }
                RouteRow::Host(host) => {
                    let keys = store.certificate(&host).map(|record| Arc::new(HostKeys::from(&**record)));
                    delta.hosts.insert(host, keys);
                }
                RouteRow::Options => {}
            }
        }
        delta
    }
}

fn routed_service(store: &Store, id: ServiceId) -> Option<&Arc<Service>> {
    store.service(id).filter(|service| store.has_route_row(&service.spec))
}
