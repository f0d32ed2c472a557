//! Sends each node the tables of the service networks that its tasks use, and no others.
//!
//! No table is cached: the rows that changed since a node's last message are read from the store when they are sent.
//! Each node has at most one unacknowledged message, so a slow node gets a few large deltas.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use swarm_model::{
    EndpointMode, ManagerMessage, Network, NetworkChange, NetworkId, NetworkService, NetworkTable,
    NetworksDelta, NodeId, Service, ServiceId, ServiceSpec, TableVersion, Task, TaskId, Timestamp,
};

use super::connection_holds::HeldPorts;
use super::mesh::{MAX_ENTRIES_PER_SECOND, MAX_SEND_INTERVAL, MESSAGE_OVERHEAD_ENTRIES};
use super::released_addresses::ReleasedAddresses;
use crate::interface::{Effect, SessionId};
use crate::store::{Action, Store};

#[derive(Debug)]
pub(crate) struct NetworkDispatcher {
    epoch: u64,
    /// The table version in the newest message to any node.
    last_version: u64,
    /// The tasks that have not exited, by network and node.
    members: BTreeMap<NetworkId, BTreeMap<NodeId, BTreeSet<TaskId>>>,
    /// Removed services that are still in the store. Other services may take over their names and addresses.
    removed_services: BTreeMap<NetworkId, BTreeSet<ServiceId>>,
    held_ports: HeldPorts,
    released: ReleasedAddresses,
    /// Whether the outdated nodes of `guarded_rows` may have changed.
    are_reused_rows_dirty: bool,
    /// The addresses whose rows were last built with outdated nodes.
    guarded_rows: BTreeSet<(NetworkId, Ipv4Addr)>,
    nodes: BTreeMap<NodeId, AgentSync>,
    /// The nodes that have unsent changes or an unacknowledged message.
    pending_nodes: BTreeSet<NodeId>,
    next_send_at: Timestamp,
}

#[derive(Debug)]
struct AgentSync {
    session: SessionId,
    /// The table version in the last message to this agent. `None` if the agent needs the full tables.
    sent_version: Option<u64>,
    acked_version: u64,
    pending_changes: BTreeMap<NetworkId, PendingChange>,
}

#[derive(Debug)]
enum PendingChange {
    /// The node has just joined the network and needs the whole table.
    FullTable,
    DirtyRows(BTreeSet<NetworkRow>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum NetworkRow {
    Endpoint(Ipv4Addr),
    Service(ServiceId),
}

/// Returns the addresses of a service's tasks that get new connections in a network, and their avoided ports.
pub(crate) type BackendSelector<'a> =
    &'a dyn Fn(NetworkId, ServiceId) -> (BTreeSet<Ipv4Addr>, BTreeSet<SocketAddrV4>);

impl NetworkDispatcher {
    pub fn new(epoch: u64, store: &Store) -> Self {
        Self {
            epoch,
            last_version: 0,
            members: BTreeMap::new(),
            removed_services: BTreeMap::new(),
            held_ports: HeldPorts::new(),
            released: ReleasedAddresses::new(store),
            guarded_rows: BTreeSet::new(),
            are_reused_rows_dirty: false,
            nodes: BTreeMap::new(),
            pending_nodes: BTreeSet::new(),
            next_send_at: Timestamp::ZERO,
        }
    }

    pub fn connect(&mut self, node: NodeId, session: SessionId) {
        self.nodes.insert(
            node,
            AgentSync { session, sent_version: None, acked_version: 0, pending_changes: BTreeMap::new() },
        );
        self.pending_nodes.insert(node);
    }

    pub fn disconnect(&mut self, node: NodeId) {
        self.nodes.remove(&node);
        self.pending_nodes.remove(&node);
    }

    pub fn forget_node(&mut self, node: NodeId) {
        self.released.forget_node(node);
        self.are_reused_rows_dirty |= !self.guarded_rows.is_empty();
    }

    pub fn resend_all(&mut self, node: NodeId) {
        if let Some(&AgentSync { session, .. }) = self.nodes.get(&node) {
            self.connect(node, session);
        }
    }

    /// Adds a task to its networks, or removes it if it has exited or was deleted from the store.
    pub fn set_task(&mut self, task: &Task, is_present: bool, store: &Store) {
        let Some(node) = task.node else { return };
        for (network, address) in &task.networks {
            let members = self.members.entry(*network).or_default();
            let tasks = members.entry(node).or_default();
            let was_member = !tasks.is_empty();
            let changed = if is_present { tasks.insert(task.id) } else { tasks.remove(&task.id) };
            let is_member = !tasks.is_empty();
            if !is_member {
                members.remove(&node);
            }
            if members.is_empty() {
                self.members.remove(network);
            }
            if was_member != is_member {
                self.join_or_leave(*network, node, is_member);
            }
            if changed {
                self.mark_row(*network, NetworkRow::Endpoint(*address));
                self.mark_row(*network, NetworkRow::Service(task.service));
            }
            if changed && is_present {
                self.mark_removed_rows(*network);
            } else if changed
                && let Some(release) = store.network(*network).and_then(|it| it.releases.get(address))
            {
                let nodes = self.members.get(network).into_iter().flat_map(BTreeMap::keys);
                self.released.record(nodes.copied(), release.at);
            }
        }
    }

    fn mark_reused_rows(&mut self, store: &Store) {
        let is_reused = |it: &(NetworkId, Ipv4Addr)| store.task_by_address(it.0, it.1).is_some();
        for (network, address) in std::mem::take(&mut self.guarded_rows).into_iter().filter(is_reused) {
            self.mark_row(network, NetworkRow::Endpoint(address));
        }
    }

    fn join_or_leave(&mut self, network: NetworkId, node: NodeId, joins: bool) {
        self.are_reused_rows_dirty |= !self.guarded_rows.is_empty();
        if let Some(sync) = self.nodes.get_mut(&node) {
            // For a leaving node, an empty change suffices: `flush` sees that it has no task on the network any more.
            sync.pending_changes.insert(
                network,
                if joins { PendingChange::FullTable } else { PendingChange::DirtyRows(BTreeSet::new()) },
            );
            self.pending_nodes.insert(node);
        }
    }

    pub fn mark_service(&mut self, network: NetworkId, service: ServiceId) {
        self.mark_row(network, NetworkRow::Service(service));
    }

    pub fn set_held_ports(&mut self, held: HeldPorts) {
        let before = std::mem::take(&mut self.held_ports);
        for (network, service) in before.keys().chain(held.keys()).filter(|it| before.get(it) != held.get(it))
        {
            self.mark_service(*network, *service);
        }
        self.held_ports = held;
    }

    pub fn mark_endpoints(&mut self, task: &Task) {
        for (network, address) in &task.networks {
            self.mark_row(*network, NetworkRow::Endpoint(*address));
        }
    }

    pub fn add_removed_service(&mut self, service: &Service, store: &Store) {
        for network in service.revisions.values().flat_map(|spec| store.networks_of(spec)) {
            self.removed_services.entry(network.id).or_default().insert(service.id);
        }
    }

    pub fn forget_removed_service(&mut self, service: ServiceId) {
        self.removed_services.retain(|_, services| !(services.remove(&service) && services.is_empty()));
    }

    /// Marks the rows of removed services, because a new service or task may have taken their names or addresses.
    pub fn mark_removed_rows(&mut self, network: NetworkId) {
        for service in self.removed_services.get(&network).cloned().unwrap_or_default() {
            self.mark_row(network, NetworkRow::Service(service));
        }
    }

    fn mark_row(&mut self, network: NetworkId, row: NetworkRow) {
        for node in self.members.get(&network).into_iter().flat_map(BTreeMap::keys) {
            let Some(sync) = self.nodes.get_mut(node) else { continue };
            let changed = sync
                .pending_changes
                .entry(network)
                .or_insert_with(|| PendingChange::DirtyRows(BTreeSet::new()));
            if let PendingChange::DirtyRows(rows) = changed {
                rows.insert(row);
            }
            self.pending_nodes.insert(*node);
        }
    }

    /// Returns the node's acknowledged and newest versions, or `None` if it is disconnected or lacks network support.
    pub fn sync_progress(&self, node: NodeId) -> Option<(u64, u64)> {
        let sync = self.nodes.get(&node)?;
        let lacks = sync.sent_version.is_none() || !sync.pending_changes.is_empty();
        Some((sync.acked_version, sync.sent_version.unwrap_or_default() + u64::from(lacks)))
    }

    /// Returns the version that will contain every change made so far.
    pub fn pending_version(&self) -> u64 {
        self.last_version + 1
    }

    pub fn acknowledge(&mut self, node: NodeId, version: TableVersion) {
        let Some(sync) = self.nodes.get_mut(&node) else { return };
        if version.epoch == self.epoch && sync.sent_version == Some(version.number) {
            sync.acked_version = version.number;
            self.are_reused_rows_dirty |= self.released.acknowledge(node) && !self.guarded_rows.is_empty();
            if sync.pending_changes.is_empty() {
                self.pending_nodes.remove(&node);
            }
        }
    }

    /// Returns the actions that tell later leaders which nodes have outdated tables.
    pub fn outdated_actions(&mut self, now: Timestamp) -> Vec<Action> {
        self.released.outdated_actions(now)
    }

    pub fn outdated_proposed(&mut self, actions: &[Action]) {
        self.released.record_proposed(actions);
    }

    /// Returns the version that every connected node has, or `u64::MAX` if all are up to date.
    pub fn acknowledged_by_all(&self) -> u64 {
        let pending = self.pending_nodes.iter().filter_map(|node| self.nodes.get(node));
        pending.map(|sync| sync.acked_version).min().unwrap_or(u64::MAX)
    }

    pub fn next_flush(&self) -> Option<Timestamp> {
        let is_due = self.pending_nodes.iter().any(|node| self.nodes[node].is_send_due());
        (is_due || self.are_reused_rows_dirty).then_some(self.next_send_at)
    }

    pub fn flush(
        &mut self,
        now: Timestamp,
        store: &Store,
        select_backends: BackendSelector<'_>,
        effects: &mut Vec<Effect>,
    ) {
        if now < self.next_send_at {
            return;
        }
        if std::mem::take(&mut self.are_reused_rows_dirty) {
            self.mark_reused_rows(store);
        }
        let due: Vec<NodeId> =
            self.pending_nodes.iter().filter(|node| self.nodes[node].is_send_due()).copied().collect();
        if due.is_empty() {
            return;
        }
        let mut rows = RowCache {
            store,
            select_backends,
            released: &self.released,
            members: &self.members,
            guarded_rows: &mut self.guarded_rows,
            held_ports: &self.held_ports,
            services: BTreeMap::new(),
            tables: BTreeMap::new(),
        };
        let mut entries = 0;
        for &node in &due {
            let Some(sync) = self.nodes.get_mut(&node) else { continue };
            self.last_version += 1;
            let changed = std::mem::take(&mut sync.pending_changes);
            let base = sync.sent_version.replace(self.last_version);
            let on = |network: &NetworkId| {
                self.members.get(network).is_some_and(|members| members.contains_key(&node))
            };
            let networks: BTreeMap<NetworkId, NetworkChange> = if base.is_some() {
                changed.into_iter().map(|(id, what)| (id, rows.build_change(id, what, on(&id)))).collect()
            } else {
                let all = self.members.keys().filter(|id| on(id));
                all.map(|id| (*id, rows.build_change(*id, PendingChange::FullTable, true))).collect()
            };
            entries += MESSAGE_OVERHEAD_ENTRIES + networks.values().map(entry_count).sum::<u64>();
            let version = |number| TableVersion { epoch: self.epoch, number };
            let delta =
                NetworksDelta { base: base.map(version), version: version(self.last_version), networks };
            let message = ManagerMessage::Networks(delta);
            effects.push(Effect::Session { session: sync.session, message });
        }
        due.into_iter().for_each(|node| self.released.record_sent(node));
        let cost = Duration::from_micros(entries * 1_000_000 / MAX_ENTRIES_PER_SECOND);
        self.next_send_at = now + cost.min(MAX_SEND_INTERVAL);
    }
}

impl AgentSync {
    /// Whether the agent needs an update and has no unacknowledged message.
    fn is_send_due(&self) -> bool {
        match self.sent_version {
            None => true,
            Some(sent) => sent == self.acked_version && !self.pending_changes.is_empty(),
        }
    }
}

fn entry_count(change: &NetworkChange) -> u64 {
    let (endpoints, services) = match change {
        NetworkChange::Left => (0, 0),
        NetworkChange::Rows { endpoints, services } => (endpoints.len(), services.len()),
        NetworkChange::Full(table) => (table.endpoints.len(), table.services.len()),
    };
    (endpoints + services) as u64
}

/// Caches the current rows during one flush, because many nodes receive the same rows.
struct RowCache<'a> {
    store: &'a Store,
    select_backends: BackendSelector<'a>,
    held_ports: &'a HeldPorts,
    released: &'a ReleasedAddresses,
    members: &'a BTreeMap<NetworkId, BTreeMap<NodeId, BTreeSet<TaskId>>>,
    guarded_rows: &'a mut BTreeSet<(NetworkId, Ipv4Addr)>,
    services: BTreeMap<(NetworkId, ServiceId), Option<NetworkService>>,
    tables: BTreeMap<NetworkId, Arc<NetworkTable>>,
}

impl RowCache<'_> {
    fn build_change(&mut self, id: NetworkId, changed: PendingChange, is_member: bool) -> NetworkChange {
        let Some(network) = self.store.network(id).filter(|_| is_member) else { return NetworkChange::Left };
        let PendingChange::DirtyRows(rows) = changed else {
            return NetworkChange::Full(self.network_table(network));
        };
        let (mut endpoints, mut services) = (BTreeMap::new(), BTreeMap::new());
        for row in rows {
            match row {
                NetworkRow::Endpoint(address) => {
                    let task = self.store.task_by_address(id, address);
                    endpoints
                        .insert(address, task.and_then(|task| self.endpoint_row(network, address, task)));
                }
                NetworkRow::Service(service) => {
                    drop(services.insert(service, self.service_row(network, service)))
                }
            }
        }
        NetworkChange::Rows { endpoints, services }
    }

    fn network_table(&mut self, network: &Network) -> Arc<NetworkTable> {
        if let Some(table) = self.tables.get(&network.id) {
            return Arc::clone(table);
        }
        let store = self.store;
        let tasks = || store.tasks_on_network(network.id);
        let attached = self.store.services_on_network(&network.spec.name).map(|service| service.id);
        let services: BTreeSet<ServiceId> = attached.chain(tasks().map(|(_, task)| task.service)).collect();
        let endpoints =
            tasks().filter_map(|(address, task)| Some((address, self.endpoint_row(network, address, task)?)));
        let endpoints = endpoints.collect();
        let table = Arc::new(NetworkTable {
            name: network.spec.name.clone(),
            number: network.number,
            subnet: network.subnet,
            gateway: network.gateway,
            mtu: network.spec.mtu,
            internal: network.spec.internal,
            ipv6_subnet: network.ipv6_subnet,
            encrypted: network.spec.encrypted,
            endpoints,
            services: services
                .into_iter()
                .filter_map(|id| Some((id, self.service_row(network, id)?)))
                .collect(),
        });
        self.tables.insert(network.id, Arc::clone(&table));
        table
    }

    fn endpoint_row(
        &mut self,
        network: &Network,
        address: Ipv4Addr,
        task: &Task,
    ) -> Option<swarm_model::Endpoint> {
        // The clients of a static address mean whatever has that address.
        let is_static =
            |it: &ServiceSpec| it.task.container.chosen_addresses.contains_key(&network.spec.name);
        let release = network
            .foreign_release(address, task.service)
            .filter(|_| !self.store.spec_of(task).is_some_and(is_static));
        let mut outdated_nodes = BTreeSet::new();
        if let Some((at, members)) = release.zip(self.members.get(&network.id)) {
            let outdated = members
                .keys()
                .filter(|it| Some(**it) != task.node && self.released.may_have_missed(**it, at));
            outdated_nodes.extend(outdated.filter_map(|it| Some(self.store.node(*it)?.index)));
        }
        self.guarded_rows.extend((!outdated_nodes.is_empty()).then_some((network.id, address)));
        build_endpoint(self.store, task, outdated_nodes)
    }

    fn service_row(&mut self, network: &Network, id: ServiceId) -> Option<NetworkService> {
        let found = self.services.entry((network.id, id));
        let build = || {
            let held_ports = self.held_ports.get(&(network.id, id)).cloned().unwrap_or_default();
            Some(NetworkService {
                held_ports,
                ..network_service(self.store, network, id, self.select_backends)?
            })
        };
        found.or_insert_with(build).clone()
    }
}

fn build_endpoint(
    store: &Store,
    task: &Task,
    outdated_nodes: BTreeSet<u16>,
) -> Option<swarm_model::Endpoint> {
    let service = &store.service_record(task.service)?.service;
    let name = format!("{}.{}", service.spec.name, task.slot);
    let node = store.node(task.node?)?;
    let container = service.task_spec(task.revision).map(|spec| &spec.container);
    let facts = swarm_model::TemplateContext {
        service: service.id,
        service_name: &service.spec.name,
        service_labels: &service.spec.labels,
        task: task.id,
        slot: task.slot,
        node: node.id,
        hostname: &node.engine.hostname,
        os: &node.engine.platform.os,
        arch: &node.engine.platform.arch,
        literal_text: container.is_some_and(|it| it.literal_text),
    };
    let given = container.and_then(|it| it.hostname.as_deref());
    let hostname =
        given.map_or_else(|| task.default_hostname(), |given| facts.expand_fields(given).unwrap_or_default());
    Some(swarm_model::Endpoint { node: node.index, service: task.service, name, hostname, outdated_nodes })
}

/// Builds a service's row, or returns `None` if the service is not on the network. During an update, only tasks of an
/// earlier revision may still be attached.
fn network_service(
    store: &Store,
    network: &Network,
    id: ServiceId,
    select_backends: BackendSelector<'_>,
) -> Option<NetworkService> {
    let record = store.service_record(id)?;
    let service = &record.service;
    let aliases = |spec: &ServiceSpec| spec.task.container.networks.get(&network.spec.name).cloned();
    let former = || {
        let tasks = store.tasks_of_service(id).filter(|task| task.outcome.is_none());
        let revisions =
            tasks.filter(|task| task.networks.contains_key(&network.id)).map(|task| task.revision);
        aliases(service.revisions.get(&revisions.max()?)?)
    };
    let aliases = aliases(&service.spec).or_else(former)?;
    let address = match service.spec.endpoint_mode {
        EndpointMode::Vip => service.addresses.get(&network.id).copied(),
        EndpointMode::Dnsrr => None,
    };
    let (backends, avoided_ports) = select_backends(network.id, id);
    let affinity = service.spec.session_affinity;
    let replica_address =
        address.and_then(|_| store.replica_address(service, network.id, |it| backends.contains(it)));
    let reserved = address.and(service.replica_addresses.get(&network.id)).into_iter().flatten().copied();
    let extra_addresses = reserved.filter(|it| store.task_by_address(network.id, *it).is_none()).collect();
    let name = service.spec.name.clone();
    let row = NetworkService {
        name,
        aliases,
        address,
        backends,
        affinity,
        replica_address,
        extra_addresses,
        avoided_ports,
        held_ports: BTreeSet::new(),
    };
    if record.removed { removed_service_row(row, store, network) } else { Some(row) }
}

/// Adjusts the row of a removed service, which stays reachable until its containers have exited. Other services may
/// take its names and address immediately.
fn removed_service_row(mut row: NetworkService, store: &Store, network: &Network) -> Option<NetworkService> {
    if row.backends.is_empty() || store.service_by_name(&row.name).is_some() {
        return None;
    }
    for other in store.services_on_network(&network.spec.name) {
        let aliases = other.spec.task.container.networks.get(&network.spec.name);
        row.aliases.retain(|it| *it != other.spec.name && !aliases.is_some_and(|all| all.contains(it)));
    }
    row.address.take_if(|address| store.is_address_taken(network.id, *address));
    row.extra_addresses.retain(|address| !store.is_address_taken(network.id, *address));
    row.replica_address.take_if(|address| !row.backends.contains(address));
    Some(row)
}
