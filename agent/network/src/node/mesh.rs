//! Programs the routing mesh: peer nodes, published ports and their backends.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Instant;

use swarm_model::{MAX_BACKENDS, Protocol};

use super::kernel_state::NetworkState;
use super::port_keys::{Port, port_element};
use super::routing_entries::RoutingEntry;
use super::ruleset::{self, AFFINITY_SLOT_COUNT, BACKENDS_MAP, HELD_SET, NODES_SET};
use super::set_elements::SetChanges;
use crate::backend_slots;
use crate::conntrack::{self, StaleFlows};
use crate::netlink::{Batch, IpFamily, NetlinkError};
use crate::nft::{Ownership, Table, Transaction, delete_expiring};
use crate::unanswered::SCAN_DELAY;
use crate::{Mesh, MeshError, reused_ports};

impl NetworkState {
    pub fn apply_mesh(&mut self, mesh: &Mesh) -> Result<(), MeshError> {
        self.check_mesh(mesh)?;
        // Set the encryption mode before adding nodes, so that no traffic to a new node is sent unencrypted by mistake.
        self.set_encryption(mesh.encryption)?;
        let mut changes = SetChanges::default();
        let (additions, removals) = self.change_peers(&mesh.nodes, &mut changes);
        // Add routes to nodes before their backends are used, and remove the routes only after the backends.
        self.route_socket.execute(additions)?;
        self.store_peers(&mesh.nodes, &mut changes);
        let mut stale_flows = self.restrict_mesh(mesh, &mut changes);
        self.yield_occupied_ports(&mesh.ports, &mut changes);
        self.change_affinity(&mesh.affinity_ports, &mut changes)?;
        self.change_ports(&mesh.ports, &mut changes, &mut stale_flows);
        let served = mesh.held_ports.iter().filter(|it| self.tables.ports.contains_key(it));
        for port in served.filter(|it| self.held_ports.insert(**it)) {
            changes.replace(HELD_SET, None, Some(port_element(*port)));
        }
        self.commit(&changes)?;
        self.release_ports(&mesh.held_ports)?;
        self.route_socket.execute(removals)?;
        self.delete_stale_flows(stale_flows);
        Ok(())
    }

    fn release_ports(&mut self, kept: &BTreeSet<Port>) -> Result<(), NetlinkError> {
        let released: Vec<_> =
            self.held_ports.extract_if(.., |it| !kept.contains(it)).map(port_element).collect();
        delete_expiring(&mut self.netfilter_socket, &self.inet_table, HELD_SET, &released)
            .or_else(|_| self.reload())
    }

    /// Limits ports to their host addresses and returns the conntrack entries to delete. A port whose addresses change
    /// is removed, so that the caller adds it as a new port: other host programs may conflict with it now.
    fn restrict_mesh(&mut self, mesh: &Mesh, changes: &mut SetChanges) -> StaleFlows {
        let mut stale_flows = StaleFlows::default();
        for port in self.tables.ip_restrictions.set_mesh(&mesh.host_ips, changes) {
            self.host_programs.occupied_ports.remove(&port);
            if self.tables.loopback_ports.remove(&port) {
                changes.update_loopback(port, true, false);
            }
            if mesh.ports.contains_key(&port)
                && let Some(slots) = self.tables.ports.remove(&port)
            {
                changes.update_port(port, self.tables.affinity_ports.contains(&port), Some(&slots), None);
                if port.0 == Protocol::Udp {
                    stale_flows.udp_backends.extend(slots);
                }
            }
        }
        stale_flows
    }

    fn check_mesh(&self, mesh: &Mesh) -> Result<(), MeshError> {
        for &index in mesh.nodes.keys() {
            self.tunnel.parameters.address_plan.check_node_index(index).map_err(MeshError::Node)?;
        }
        match mesh.ports.iter().find(|(_, backends)| backends.len() > MAX_BACKENDS) {
            Some((&(_, port), backends)) => {
                Err(MeshError::TooManyBackends { port, count: backends.len(), limit: MAX_BACKENDS })
            }
            None => Ok(()),
        }
    }

    fn peers<'a>(
        &self,
        nodes: &'a BTreeMap<u16, Ipv4Addr>,
    ) -> impl Iterator<Item = (&'a u16, &'a Ipv4Addr)> + use<'a> {
        let local_index = self.tunnel.parameters.node_index;
        nodes.iter().filter(move |&(&index, _)| index != local_index)
    }

    /// Returns one batch that makes new or moved nodes reachable, and another that removes former nodes.
    fn change_peers(&self, nodes: &BTreeMap<u16, Ipv4Addr>, changes: &mut SetChanges) -> (Batch, Batch) {
        let (mut additions, mut removals) = (Batch::new(), Batch::new());
        let before = &self.tables.peers;
        // Delete old addresses first, because another node may use them now.
        for (&index, &old) in
            before.iter().filter(|(index, old)| nodes.get(index).is_some_and(|new| new != *old))
        {
            let has_old_address =
                |entry: &&RoutingEntry| matches!(entry, RoutingEntry::Neighbour(it) if it.address == old);
            self.peer_entries(index, old)
                .iter()
                .filter(has_old_address)
                .for_each(|entry| entry.delete(&mut additions));
        }
        for (&index, &address) in self.peers(nodes) {
            if before.get(&index) != Some(&address) {
                self.peer_entries(index, address).iter().for_each(|entry| entry.set(&mut additions));
                changes.update_peer(index, before.contains_key(&index), true);
            }
        }
        for (&index, &address) in before.iter().filter(|(index, _)| !nodes.contains_key(index)) {
            let entries = self.peer_entries(index, address);
            entries.iter().rev().for_each(|entry| entry.delete(&mut removals));
            changes.update_peer(index, true, false);
        }
        (additions, removals)
    }

    /// Stores the peer nodes and updates the set of node addresses.
    fn store_peers(&mut self, nodes: &BTreeMap<u16, Ipv4Addr>, changes: &mut SetChanges) {
        if self.peers(nodes).eq(&self.tables.peers) {
            return;
        }
        self.tables.peers = self.peers(nodes).map(|(&index, &address)| (index, address)).collect();
        let after = self.tables.node_addresses(self.data_address);
        for &address in after.difference(&self.tables.nodes) {
            changes.update_member(NODES_SET, address, false, true);
        }
        for &address in self.tables.nodes.difference(&after) {
            changes.update_member(NODES_SET, address, true, false);
        }
        self.tables.nodes = after;
    }

    /// Updates the backends of published ports, and adds the conntrack entries to delete afterwards to `stale_flows`.
    fn change_ports(
        &mut self,
        wanted: &BTreeMap<Port, Vec<SocketAddrV4>>,
        changes: &mut SetChanges,
        stale_flows: &mut StaleFlows,
    ) {
        for (&port, backends) in
            wanted.iter().filter(|(port, _)| !self.host_programs.occupied_ports.contains_key(port))
        {
            let before = self.tables.ports.get(&port);
            if before == Some(backends) {
                continue;
            }
            let by_client = self.tables.affinity_ports.contains(&port);
            let after = if by_client {
                backend_slots::affinity_table(backends)
            } else {
                backend_slots::assign_slots(before.map_or(&[], Vec::as_slice), backends)
            };
            if before != Some(&after) {
                record_stale_flows(stale_flows, port, before.map(Vec::as_slice), &after);
                changes.update_port(port, by_client, before.map(Vec::as_slice), Some(&after));
                self.tables.ports.insert(port, after);
            }
        }
        let by_client = &self.tables.affinity_ports;
        self.tables.ports.retain(|&port, before| {
            let stays = wanted.contains_key(&port);
            if !stays {
                record_stale_flows(stale_flows, port, Some(before), &[]);
                changes.update_port(port, by_client.contains(&port), Some(before), None);
            }
            stays
        });
    }

    /// Removes the ports whose session affinity changes, so that `change_ports` adds them again in the new mode.
    fn change_affinity(
        &mut self,
        wanted: &BTreeSet<Port>,
        changes: &mut SetChanges,
    ) -> Result<(), NetlinkError> {
        let wanted = if wanted.is_empty() || self.can_hash()? { wanted.clone() } else { BTreeSet::new() };
        for port in self.tables.affinity_ports.symmetric_difference(&wanted) {
            if let Some(slots) = self.tables.ports.remove(port) {
                changes.update_port(*port, self.tables.affinity_ports.contains(port), Some(&slots), None);
            }
        }
        self.tables.affinity_ports = wanted;
        Ok(())
    }

    /// Probes whether the kernel can hash client addresses. A kernel that cannot would reject the whole table.
    fn can_hash(&mut self) -> Result<bool, NetlinkError> {
        if let Some(cached) = self.supports_hashing {
            return Ok(cached);
        }
        let sets = self
            .inet_table
            .sets
            .iter()
            .filter(|set| [BACKENDS_MAP, ruleset::CONNECTIONS_SET].contains(&set.name));
        let probe = Table {
            name: "swarm-probe".to_owned(),
            ownership: Ownership::Shared,
            sets: sets.cloned().collect(),
            chains: vec![ruleset::balancer_chain(AFFINITY_SLOT_COUNT, self.tunnel.parameters.ipv6)],
            ..self.inet_table.clone()
        };
        let mut transaction = Transaction::new();
        transaction.replace_table(&probe);
        transaction.remove_table(probe.family, &probe.name);
        let is_supported = match transaction.commit(&mut self.netfilter_socket) {
            Ok(()) => true,
            Err(error) if error.errno().is_some() => {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(error, "session affinity is disabled: the kernel lacks CONFIG_NFT_HASH");
                false
            }
            Err(error) => return Err(error),
        };
        self.supports_hashing = Some(is_supported);
        Ok(is_supported)
    }

    /// Deletes stale conntrack entries so that their clients are balanced again: UDP entries at once, TCP entries later
    /// in the watcher thread. A failure is only logged, because the entries eventually time out.
    pub(super) fn delete_stale_flows(&mut self, stale_flows: StaleFlows) {
        let families = self.ip_families();
        if let Err(error) = conntrack::delete_udp(&mut self.netfilter_socket, families, &stale_flows) {
            warn_stale_conntrack(&error);
        }
        if !stale_flows.unreplied_backends.is_empty() {
            let (_, removed) =
                self.removed_backends.get_or_insert_with(|| (Instant::now() + SCAN_DELAY, BTreeSet::new()));
            removed.extend(stale_flows.unreplied_backends);
        }
    }

    /// Returns the new connections that an old conntrack entry has sent to a former backend on another node.
    pub(super) fn misdirected_flows(&mut self) -> Result<reused_ports::Flows, NetlinkError> {
        let mut flows = reused_ports::recorded(&mut self.netfilter_socket, &self.inet_table)?;
        let (plan, own) = (self.tunnel.parameters.address_plan, self.tunnel.parameters.node_index);
        flows.retain(|(address, _)| {
            plan.pool().contains(address)
                && plan.index_of(*address) != own
                && !self.tables.ports.values().flatten().any(|it| it.ip() == address)
        });
        Ok(flows)
    }

    pub(super) fn ip_families(&self) -> &'static [IpFamily] {
        IpFamily::in_use(self.tunnel.parameters.ipv6.is_some())
    }

    /// Returns the time at which [`Self::take_removed_backends`] next returns backends.
    pub fn flow_cleanup_due(&self) -> Option<Instant> {
        self.removed_backends.as_ref().map(|(due, _)| *due)
    }

    /// Takes the removed backends once [`SCAN_DELAY`] has passed.
    pub fn take_removed_backends(&mut self) -> Option<(&'static [IpFamily], BTreeSet<SocketAddrV4>)> {
        let (_, removed) = self.removed_backends.take_if(|(due, _)| *due <= Instant::now())?;
        Some((self.ip_families(), removed))
    }
}

pub fn warn_stale_conntrack(error: &NetlinkError) {
    let error = error as &dyn std::error::Error;
    tracing::warn!(
        error,
        "cannot delete the conntrack entries of tasks that no longer serve a published port; open \
         connections to them may hang"
    );
}

/// Records the flows that become stale when a port's backends change. `before` is `None` for a new port.
pub fn record_stale_flows(
    stale_flows: &mut StaleFlows,
    port: Port,
    before: Option<&[SocketAddrV4]>,
    after: &[SocketAddrV4],
) {
    let kept: BTreeSet<_> = after.iter().collect();
    let removed = before.unwrap_or_default().iter().filter(|backend| !kept.contains(backend));
    match port.0 {
        Protocol::Tcp => stale_flows.unreplied_backends.extend(removed),
        Protocol::Udp => {
            stale_flows.udp_backends.extend(removed);
            // Local senders got an untranslated conntrack entry while the port had no backend, so delete those entries.
            if before.is_none_or(<[_]>::is_empty) {
                stale_flows.untranslated_ports.insert(port.1);
            }
        }
    }
}
