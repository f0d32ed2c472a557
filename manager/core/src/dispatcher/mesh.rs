//! The routing mesh table for all agents: the nodes, and the task addresses behind each published port.
//!
//! Backends change in bursts, and a changed port is sent with all its backends to every agent. Changes are therefore
//! collected per batch, and the interval between versions grows with their cost.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use swarm_model::{
    Cluster, EncryptionSettings, HostPort, MAX_BACKENDS, ManagerMessage, MeshDelta, NodeId, PortMode,
    PortPolicy, PortSpec, Protocol, ServiceId, SessionAffinity, TableVersion, Timestamp, TrafficPolicy,
    TunnelKey,
};

use super::avoidance::{ALL_PORTS, may_avoid, remove_avoided};
use super::versioned_table::{Recipient, VersionedTable};
use crate::interface::{Effect, SessionId};

/// The send budget, in rows and backends summed over all agents. At 20 bytes each, it uses half a CPU core.
pub(super) const MAX_ENTRIES_PER_SECOND: u64 = 2_000_000;
/// The fixed cost of a message (two TLS records and an acknowledgement), as an equivalent number of rows.
pub(super) const MESSAGE_OVERHEAD_ENTRIES: u64 = 100;
/// The maximum interval between two versions, and thus the longest delay for an added or removed backend.
pub(super) const MAX_SEND_INTERVAL: Duration = Duration::from_millis(250);
/// Changes that affect only nodes wait longer, or until a backend changes. Otherwise, while thousands of nodes join,
/// every join would be sent to all nodes.
const NODE_INTERVAL_FACTOR: u32 = 10;
const MAX_NODE_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
struct PublishedPort {
    service: Option<ServiceId>,
    target: u16,
    policy: PortPolicy,
    host_ips: Vec<IpAddr>,
    backends: BTreeSet<SocketAddrV4>,
    /// The backends of older revisions that listen on a container port other than `target`, with that port.
    target_port_overrides: BTreeMap<Ipv4Addr, u16>,
}

impl PublishedPort {
    fn backend_addresses(&self) -> Vec<SocketAddrV4> {
        let target = |ip| self.target_port_overrides.get(ip).copied().unwrap_or(self.target);
        self.backends.iter().map(|backend| SocketAddrV4::new(*backend.ip(), target(backend.ip()))).collect()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum MeshRow {
    /// The port on which nodes serve the health checks of load balancers.
    HealthPort,
    Encryption,
    Node(u16),
    PublishedPort(Protocol, u16),
}

#[derive(Debug)]
pub(crate) struct Mesh {
    table: VersionedTable<MeshRow>,
    nodes: BTreeMap<u16, (Ipv4Addr, Vec<TunnelKey>)>,
    ports: BTreeMap<HostPort, PublishedPort>,
    services: BTreeMap<ServiceId, Vec<HostPort>>,
    health_port: u16,
    encryption: EncryptionSettings,
    /// The address blocks of unresponsive hosts, whose backends get no new connections.
    suspended_blocks: BTreeSet<u32>,
    /// The address blocks of faulty nodes, whose backends get connections only if no other healthy backend exists.
    avoided_blocks: BTreeSet<u32>,
    /// The addresses of unhealthy tasks, which get new connections only as a last resort.
    unhealthy_backends: BTreeSet<Ipv4Addr>,
    /// The addresses of tasks that have not passed a health check yet. Even unhealthy tasks are preferred to them.
    starting_backends: BTreeSet<Ipv4Addr>,
    /// The TCP ports on which a task is a last resort, because it is ejected or its health check has started to fail.
    avoided_ports: BTreeMap<Ipv4Addr, BTreeSet<u16>>,
    /// The ports whose new connections wait for a replacement task.
    held_ports: BTreeSet<HostPort>,
    /// Whether sending has started. Until the running tasks are known, agents keep the previous leader's table.
    is_sending: bool,
    next_send_at: Timestamp,
    /// The earliest time for a version that contains only node changes.
    next_node_send_at: Timestamp,
}

impl Mesh {
    pub fn new(epoch: u64) -> Self {
        Self {
            table: VersionedTable::new(epoch),
            nodes: BTreeMap::new(),
            ports: BTreeMap::new(),
            services: BTreeMap::new(),
            health_port: 0,
            encryption: EncryptionSettings::default(),
            suspended_blocks: BTreeSet::new(),
            avoided_blocks: BTreeSet::new(),
            unhealthy_backends: BTreeSet::new(),
            starting_backends: BTreeSet::new(),
            avoided_ports: BTreeMap::new(),
            held_ports: BTreeSet::new(),
            is_sending: false,
            next_send_at: Timestamp::ZERO,
            next_node_send_at: Timestamp::ZERO,
        }
    }

    /// Allows sending, once the leader has learned which tasks are running.
    pub fn start_sending(&mut self) {
        self.is_sending = true;
    }

    pub fn is_sending(&self) -> bool {
        self.is_sending
    }

    pub fn set_node(&mut self, index: u16, address: Ipv4Addr, keys: &[TunnelKey]) {
        let node = (address, keys.to_vec());
        if self.nodes.get(&index) != Some(&node) {
            self.nodes.insert(index, node);
            self.table.mark_dirty(MeshRow::Node(index));
        }
    }

    pub fn remove_node(&mut self, index: u16) {
        if self.nodes.remove(&index).is_some() {
            self.table.mark_dirty(MeshRow::Node(index));
        }
    }

    /// Sets the port for the health checks of load balancers. 0 disables it.
    pub fn set_health_port(&mut self, port: u16) {
        if std::mem::replace(&mut self.health_port, port) != port {
            self.table.mark_dirty(MeshRow::HealthPort);
        }
    }

    pub fn set_encryption(&mut self, encryption: EncryptionSettings) {
        if std::mem::replace(&mut self.encryption, encryption) != encryption {
            self.table.mark_dirty(MeshRow::Encryption);
        }
    }

    /// Sets the published ports of a service and the addresses of its running tasks.
    pub fn set_service(
        &mut self,
        service: ServiceId,
        ports: &[PortSpec],
        affinity: SessionAffinity,
        addresses: &[Ipv4Addr],
    ) {
        self.remove_service(service);
        for port in ports.iter().filter(|port| port.mode == PortMode::Ingress) {
            let Some(published) = port.published else { continue };
            let number = HostPort { protocol: port.protocol, published };
            let target = port.backend_port();
            let backends = addresses.iter().map(|address| SocketAddrV4::new(*address, target)).collect();
            let policy = PortPolicy { traffic: port.traffic, affinity, is_held: false };
            let host_ips = port.host_ips.clone();
            self.ports.insert(
                number,
                PublishedPort {
                    service: Some(service),
                    target,
                    policy,
                    host_ips,
                    backends,
                    ..PublishedPort::default()
                },
            );
            self.services.entry(service).or_default().push(number);
            self.table.mark_dirty(port_row(number));
        }
    }

    pub fn remove_service(&mut self, service: ServiceId) {
        for number in self.services.remove(&service).unwrap_or_default() {
            // Another service may have taken the port since.
            if self.ports.get(&number).is_some_and(|port| port.service == Some(service)) {
                self.ports.remove(&number);
                self.table.mark_dirty(port_row(number));
            }
        }
    }

    pub fn add_backend(&mut self, service: ServiceId, address: Ipv4Addr) {
        self.update_ports(service, |port| port.backends.insert(SocketAddrV4::new(address, port.target)));
    }

    pub fn remove_backend(&mut self, service: ServiceId, address: Ipv4Addr) {
        self.unhealthy_backends.remove(&address);
        self.starting_backends.remove(&address);
        self.avoided_ports.remove(&address);
        self.update_ports(service, |port| {
            port.target_port_overrides.remove(&address);
            port.backends.remove(&SocketAddrV4::new(address, port.target))
        });
    }

    /// Sets the target ports that the backend at `address` uses for the published ports.
    pub fn set_target_ports(&mut self, address: Ipv4Addr, ports: impl Iterator<Item = PortSpec>) {
        for spec in ports {
            let Some(published) = spec.published else { continue };
            let number = HostPort { protocol: spec.protocol, published };
            let Some(port) = self.ports.get_mut(&number) else { continue };
            let target = Some(spec.backend_port()).filter(|target| *target != port.target);
            let before = match target {
                Some(target) => port.target_port_overrides.insert(address, target),
                None => port.target_port_overrides.remove(&address),
            };
            if before != target {
                self.table.mark_dirty(port_row(number));
            }
        }
    }

    /// Records the health of a backend. Returns whether it changed.
    pub fn set_healthy(&mut self, service: ServiceId, address: Ipv4Addr, healthy: bool) -> bool {
        let changed = if healthy {
            self.unhealthy_backends.remove(&address)
        } else {
            self.unhealthy_backends.insert(address)
        };
        if changed {
            self.update_ports(service, |_| true);
        }
        changed
    }

    /// Returns whether the ports changed.
    pub fn set_avoided_ports(&mut self, service: ServiceId, address: Ipv4Addr, ports: BTreeSet<u16>) -> bool {
        let changed = self.avoided_ports.remove(&address).unwrap_or_default() != ports;
        self.avoided_ports.extend((!ports.is_empty()).then_some((address, ports)));
        if changed {
            self.update_ports(service, |_| true);
        }
        changed
    }

    pub fn set_held_ports(&mut self, ports: BTreeSet<HostPort>) {
        self.held_ports.symmetric_difference(&ports).for_each(|it| self.table.mark_dirty(port_row(*it)));
        self.held_ports = ports;
    }

    fn avoids_port(&self, address: Ipv4Addr, port: u16) -> bool {
        self.avoided_ports.get(&address).is_some_and(|it| it.contains(&port))
    }

    /// Returns the avoided ports behind a virtual IP. Each backend has its gateway address and its address in the network.
    pub fn avoided_network_ports(&self, backends: &[(Ipv4Addr, Ipv4Addr)]) -> BTreeSet<SocketAddrV4> {
        let mut by_port: BTreeMap<u16, Vec<SocketAddrV4>> = BTreeMap::new();
        for (own, address) in backends {
            for port in self.avoided_ports.get(own).into_iter().flatten().filter(|it| **it != ALL_PORTS) {
                by_port.entry(*port).or_default().push(SocketAddrV4::new(*address, *port));
            }
        }
        by_port.into_values().filter(|it| may_avoid(it.len(), backends.len())).flatten().collect()
    }

    /// Records whether a backend is still waiting for its first successful health check.
    pub fn set_starting(&mut self, service: ServiceId, address: Ipv4Addr, is_starting: bool) {
        let changed = if is_starting {
            self.starting_backends.insert(address)
        } else {
            self.starting_backends.remove(&address)
        };
        if changed {
            self.update_ports(service, |_| true);
        }
    }

    fn update_ports(&mut self, service: ServiceId, change: impl Fn(&mut PublishedPort) -> bool) {
        for number in self.services.get(&service).into_iter().flatten() {
            if self.ports.get_mut(number).is_some_and(&change) {
                self.table.mark_dirty(port_row(*number));
            }
        }
    }

    /// Stops or resumes traffic to all backends on the node that owns `address`. Returns whether that is a change.
    pub fn set_suspended(&mut self, address: Ipv4Addr, suspended: bool) -> bool {
        let node = Cluster::address_block_index(address);
        if suspended == self.suspended_blocks.contains(&node) {
            return false;
        }
        if suspended {
            self.suspended_blocks.insert(node);
        } else {
            self.suspended_blocks.remove(&node);
        }
        self.mark_blocks_dirty(&[node].into());
        true
    }

    pub fn is_avoided(&self, block: u32) -> bool {
        self.avoided_blocks.contains(&block)
    }

    pub fn set_avoided_blocks(&mut self, blocks: BTreeSet<u32>) {
        let changed = &self.avoided_blocks ^ &blocks;
        self.avoided_blocks = blocks;
        if !changed.is_empty() {
            self.mark_blocks_dirty(&changed);
        }
    }

    fn mark_blocks_dirty(&mut self, blocks: &BTreeSet<u32>) {
        let has_backend_in_blocks = |port: &PublishedPort| {
            port.backends.iter().any(|it| blocks.contains(&Cluster::address_block_index(*it.ip())))
        };
        for (number, _) in self.ports.iter().filter(|(_, port)| has_backend_in_blocks(port)) {
            self.table.mark_dirty(port_row(*number));
        }
    }

    /// Selects the backends that get connections.
    ///
    /// Each preference applies only if some backend meets it, because a doubtful backend is no worse than a refused
    /// connection. In order: the host responds, the task has started, the task is healthy, the node is not faulty.
    /// `address_of` returns the gateway address, which every task has.
    pub fn select_backends<T>(&self, backends: Vec<T>, address_of: impl Fn(&T) -> Ipv4Addr) -> Vec<T> {
        self.select_for_traffic(TrafficPolicy::Cluster, backends, address_of)
    }

    fn select_for_traffic<T>(
        &self,
        traffic: TrafficPolicy,
        mut offered: Vec<T>,
        address_of: impl Fn(&T) -> Ipv4Addr,
    ) -> Vec<T> {
        let mut prefer = |is_preferred: &dyn Fn(Ipv4Addr) -> bool| {
            if offered.iter().any(|it| is_preferred(address_of(it))) {
                offered.retain(|it| is_preferred(address_of(it)));
            }
        };
        prefer(&|address| !self.suspended_blocks.contains(&Cluster::address_block_index(address)));
        prefer(&|address| !self.starting_backends.contains(&address));
        prefer(&|address| !self.unhealthy_backends.contains(&address));
        // With local-only traffic, a faulty node keeps its backends, because it cannot use those of other nodes.
        prefer(&|address| {
            traffic == TrafficPolicy::LocalOnly || !self.is_avoided(Cluster::address_block_index(address))
        });
        remove_avoided(
            &mut offered,
            |it| stand_in_group(traffic, address_of(it)),
            |it| self.avoids_port(address_of(it), ALL_PORTS),
        );
        // An update can briefly exceed the limit that admission enforces, and nodes would then reject the whole table.
        offered.truncate(MAX_BACKENDS);
        offered
    }

    fn port_backends(&self, protocol: Protocol, port: &PublishedPort) -> Vec<SocketAddrV4> {
        let mut offered =
            self.select_for_traffic(port.policy.traffic, port.backend_addresses(), |it| *it.ip());
        let is_avoided =
            |it: &SocketAddrV4| protocol == Protocol::Tcp && self.avoids_port(*it.ip(), it.port());
        remove_avoided(&mut offered, |it| stand_in_group(port.policy.traffic, *it.ip()), is_avoided);
        offered
    }

    /// Returns the version that will contain every change made so far.
    pub fn pending_version(&self) -> u64 {
        self.table.pending_version()
    }

    /// Returns the node's acknowledged version and the newest version, or `None` if the node is not connected.
    pub fn sync_progress(&self, node: NodeId) -> Option<(u64, u64)> {
        self.table.sync_progress(node)
    }

    pub fn connect(&mut self, node: NodeId, session: SessionId) {
        self.table.connect(node, session);
    }

    pub fn is_connected(&self, node: NodeId) -> bool {
        self.table.is_connected(node)
    }

    pub fn disconnect(&mut self, node: NodeId) {
        self.table.disconnect(node);
    }

    pub fn resend_all(&mut self, node: NodeId) {
        self.table.resend_all(node);
    }

    pub fn acknowledge(&mut self, node: NodeId, version: TableVersion) {
        self.table.acknowledge(node, version);
    }

    /// Returns the version that every connected agent has applied, or `u64::MAX` if there is no agent.
    pub fn acknowledged_by_all(&self) -> u64 {
        self.table.acknowledged_by_all()
    }

    pub fn next_flush(&self) -> Option<Timestamp> {
        self.next_version_time().filter(|_| self.is_sending)
    }

    /// Returns the earliest time for the next version, or `None` if nothing changed.
    fn next_version_time(&self) -> Option<Timestamp> {
        self.table.last_dirty().map(|last| match last {
            MeshRow::PublishedPort(..) => self.next_send_at,
            MeshRow::HealthPort | MeshRow::Encryption | MeshRow::Node(_) => self.next_node_send_at,
        })
    }

    pub fn flush(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        if !self.is_sending {
            return;
        }
        if self.next_version_time().is_some_and(|due| now >= due) || self.table.has_no_version() {
            self.create_version(now);
        }
        let mut last: Option<(Option<u64>, MeshDelta)> = None;
        for Recipient { session, base_version } in self.table.take_recipients() {
            let delta = match &last {
                Some((known, delta)) if *known == base_version => delta.clone(),
                _ => self.build_delta(base_version),
            };
            last = Some((base_version, delta.clone()));
            effects.push(Effect::Session { session, message: ManagerMessage::Mesh(delta) });
        }
    }

    fn create_version(&mut self, now: Timestamp) {
        let changes = self.table.take_dirty();
        let entries = MESSAGE_OVERHEAD_ENTRIES + changes.iter().map(|row| self.row_size(*row)).sum::<u64>();
        let cost = entries * self.table.agent_count() as u64 * 1_000_000 / MAX_ENTRIES_PER_SECOND;
        let cost = Duration::from_micros(cost);
        self.next_send_at = now + cost.min(MAX_SEND_INTERVAL);
        self.next_node_send_at = now + (cost * NODE_INTERVAL_FACTOR).min(MAX_NODE_INTERVAL);
        let (nodes, ports) = (&self.nodes, &self.ports);
        self.table.create_version(changes, |row| match *row {
            MeshRow::HealthPort | MeshRow::Encryption => true,
            MeshRow::Node(index) => nodes.contains_key(&index),
            MeshRow::PublishedPort(protocol, published) => {
                ports.contains_key(&HostPort { protocol, published })
            }
        });
    }

    fn row_size(&self, row: MeshRow) -> u64 {
        match row {
            MeshRow::HealthPort | MeshRow::Encryption | MeshRow::Node(_) => 1,
            MeshRow::PublishedPort(protocol, published) => self
                .ports
                .get(&HostPort { protocol, published })
                .map_or(1, |port| 1 + port.backends.len() as u64),
        }
    }

    fn build_delta(&self, base: Option<u64>) -> MeshDelta {
        let mut delta = MeshDelta {
            base: base.map(|number| self.table.version(number)),
            version: self.table.newest_version(),
            ..MeshDelta::default()
        };
        match base {
            Some(base) => {
                for row in self.table.changed_since(base) {
                    self.add_row(*row, &mut delta);
                }
            }
            None => {
                let nodes = self.nodes.keys().map(|index| MeshRow::Node(*index));
                for row in [MeshRow::HealthPort, MeshRow::Encryption]
                    .into_iter()
                    .chain(nodes)
                    .chain(self.ports.keys().map(|number| port_row(*number)))
                {
                    self.add_row(row, &mut delta);
                }
            }
        }
        delta
    }

    /// Adds the current contents of a row. They may be newer than the delta's version; the next version repeats them.
    fn add_row(&self, row: MeshRow, delta: &mut MeshDelta) {
        match row {
            MeshRow::HealthPort => delta.health_port = Some(self.health_port),
            MeshRow::Encryption => delta.encryption = Some(self.encryption),
            MeshRow::Node(index) => {
                let node = self.nodes.get(&index);
                delta.nodes.insert(index, node.map(|(address, _)| *address));
                let keys = node.map(|(_, keys)| keys).filter(|keys| !keys.is_empty());
                delta.tunnel_keys.extend(keys.map(|keys| (index, keys.clone())));
            }
            MeshRow::PublishedPort(protocol, published) => {
                let port = self.ports.get(&HostPort { protocol, published });
                let is_held = self.held_ports.contains(&HostPort { protocol, published });
                let backends =
                    port.map(|it| if is_held { Vec::new() } else { self.port_backends(protocol, it) });
                delta.ports.insert((protocol, published), backends);
                let policy = port
                    .map(|port| PortPolicy { is_held, ..port.policy })
                    .filter(|policy| *policy != PortPolicy::default());
                delta.policies.extend(policy.map(|policy| ((protocol, published), policy)));
                if let Some(port) = port.filter(|port| !port.host_ips.is_empty()) {
                    delta.host_ips.insert((protocol, published), port.host_ips.clone());
                }
            }
        }
    }
}

/// With local-only traffic, only a task on the same node can stand in for another.
fn stand_in_group(traffic: TrafficPolicy, address: Ipv4Addr) -> Option<u32> {
    (traffic == TrafficPolicy::LocalOnly).then(|| Cluster::address_block_index(address))
}

fn port_row(number: HostPort) -> MeshRow {
    MeshRow::PublishedPort(number.protocol, number.published)
}
