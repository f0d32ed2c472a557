//! The in-memory copy of the node's network configuration, and the netlink sockets that apply it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::time::Instant;

use swarm_model::ClusterEncryption;

use super::encrypted_link::EncryptedLink;
use super::firewall_socket::FirewallSocket;
use super::host_programs::HostPrograms;
use super::port_keys::Port;
use super::routing_entries::RoutingEntry;
use super::ruleset::{self, DataPathParams, POOLED_GROUP, TASK_GROUP};
use super::set_elements::{SetChanges, SetContents, family_of_set};
use super::tunnel::Tunnel;
use crate::netlink::{Batch, NetlinkError, Socket, link};
use crate::nft::read::{self, TableFingerprint};
use crate::nft::{Family, Ownership, TABLE, Table, Transaction};
use crate::{NodeNetworkConfig, OpenError};

/// The nftables family of swarmd's table before IPv6 support. Before an upgrade or downgrade, swarmd leaves its rules
/// in an unowned table of this family, which every version can take over.
const LEGACY_FAMILY: Family = Family::Ipv4;

#[derive(Debug)]
pub struct NetworkState {
    pub(super) route_socket: Socket,
    pub(super) netfilter_socket: Socket,
    pub(super) tunnel: Tunnel,
    /// The interface that sends this node's VXLAN packets through WireGuard.
    pub(super) encrypted_link: EncryptedLink,
    pub(super) data_address: Ipv4Addr,
    /// The contents of the kernel's nftables sets and maps, unless `tables_stale` is set.
    pub(super) tables: SetContents,
    pub(super) tasks: BTreeMap<String, AttachedTask>,
    pub(super) inet_table: Table,
    pub(super) netdev_table: Table,
    /// The numbers of backends for which a load-balancing chain exists. Ports with equally many share a chain.
    balancer_chain_sizes: BTreeSet<usize>,
    /// The structure of the tables as they were loaded, used to detect changes by other software.
    pub(super) fingerprint: TableFingerprint,
    /// Whether the kernel's tables may differ from memory, because the last change failed or the rules changed.
    pub(super) tables_stale: bool,
    pub(super) host_programs: HostPrograms,
    /// Whether the kernel has the hash expression for session affinity, or `None` if it was not probed yet.
    pub(super) supports_hashing: Option<bool>,
    /// The time at which to delete unanswered connections to recently removed backends, and those backends.
    pub(super) removed_backends: Option<(Instant, BTreeSet<SocketAddrV4>)>,
    /// The ports that were added to the held set. They may have expired there.
    pub(super) held_ports: BTreeSet<Port>,
    pub repair_count: u64,
}

#[derive(Debug)]
pub struct AttachedTask {
    pub address: Ipv4Addr,
    /// The MAC address of the task's end of the veth pair.
    pub mac: crate::netlink::link::Mac,
    /// The index of the node's end of the veth pair.
    pub interface: u32,
    /// Keeps the namespace alive while no process of the task runs.
    pub(super) netns: OwnedFd,
}

impl AttachedTask {
    /// Returns the route, neighbour entry and interface settings that make the task's address reachable.
    pub fn entries(&self, tunnel: &Tunnel) -> Vec<RoutingEntry> {
        tunnel.task_entries(self.address, self.mac, self.interface)
    }
}

impl NetworkState {
    /// Reads the state that an earlier process programmed, then reloads the tables with this version's rules.
    pub fn load(
        mut route_socket: Socket,
        mut firewall: FirewallSocket,
        mut tunnel: Tunnel,
        config: &NodeNetworkConfig,
    ) -> Result<Self, OpenError> {
        let ownership = firewall.table_ownership(config.persistent_tables)?;
        let mut netfilter_socket = firewall.into_socket();
        let mut tables = SetContents::default();
        let mut encrypted_link = EncryptedLink::default();
        if let Some((encryption, family)) = find_existing_table(&mut netfilter_socket, tunnel.parameters)? {
            tunnel.parameters.encryption = encryption;
            tables = SetContents::read(&mut netfilter_socket, family)?;
            tables.peers = tunnel.peers(&mut route_socket)?.into_iter().collect();
            encrypted_link =
                EncryptedLink::from_kernel(&mut route_socket, &tunnel.parameters, &mut tables.peers)?;
        }
        let parameters = tunnel.parameters;
        tables.nodes = tables.node_addresses(config.data_address);
        tables.open_to_tasks.clone_from(&config.ports_open_to_tasks);
        let host_programs = HostPrograms::open(&tables)?;
        let mut state = Self {
            route_socket,
            netfilter_socket,
            tunnel,
            encrypted_link,
            data_address: config.data_address,
            tables,
            tasks: BTreeMap::new(),
            inet_table: Table { ownership, ..ruleset::inet_table(&parameters) },
            netdev_table: Table { ownership, ..ruleset::netdev_table(&parameters) },
            balancer_chain_sizes: BTreeSet::new(),
            fingerprint: TableFingerprint::new(),
            tables_stale: true,
            host_programs,
            supports_hashing: None,
            removed_backends: None,
            held_ports: BTreeSet::new(),
            repair_count: 0,
        };
        state.reload()?;
        Ok(state)
    }

    /// Applies `changes`, which `self.tables` already reflects, to the kernel. Falls back to a full reload.
    pub(super) fn commit(&mut self, changes: &SetChanges) -> Result<(), NetlinkError> {
        if self.tables_stale {
            return self.reload();
        }
        if changes.is_empty() {
            return Ok(());
        }
        let ipv6 = self.tunnel.parameters.ipv6;
        let chains = changes
            .backend_counts
            .difference(&self.balancer_chain_sizes)
            .map(|&count| ruleset::balancer_chain(count, ipv6));
        let table_of = |set: &str| table_for_set(set, &self.inet_table, &self.netdev_table);
        if let Err(error) = changes.commit(&mut self.netfilter_socket, &self.inet_table, chains, table_of) {
            tracing::warn!(
                error = &error as &dyn std::error::Error,
                "cannot apply a change to swarmd's nftables rules; reloading all of them instead"
            );
            return self.reload();
        }
        if !changes.backend_counts.is_subset(&self.balancer_chain_sizes) {
            self.balancer_chain_sizes.extend(&changes.backend_counts);
            // Record only the new chains, so that changes by other software to existing chains are still detected.
            let current = self.read_fingerprint()?;
            let added = current.into_iter().filter(|(part, _)| !self.fingerprint.contains_key(part));
            let added: Vec<_> = added.collect();
            self.fingerprint.extend(added);
        }
        Ok(())
    }

    /// Atomically replaces the kernel's tables with the in-memory state.
    pub(super) fn reload(&mut self) -> Result<(), NetlinkError> {
        self.tables_stale = true;
        let changes = SetChanges::from_contents(&self.tables);
        let mut transaction = Transaction::new();
        transaction.replace_table(&self.netdev_table);
        transaction.replace_table(&self.inet_table);
        transaction.remove_table(
            if self.inet_table.family == LEGACY_FAMILY { Family::Inet } else { LEGACY_FAMILY },
            TABLE,
        );
        for &count in &changes.backend_counts {
            transaction
                .add_chain(&self.inet_table, &ruleset::balancer_chain(count, self.tunnel.parameters.ipv6));
        }
        for (set, elements) in &changes.add {
            transaction.add_elements(table_for_set(set, &self.inet_table, &self.netdev_table), set, elements);
        }
        transaction.commit(&mut self.netfilter_socket)?;
        self.balancer_chain_sizes = changes.backend_counts;
        self.fingerprint = self.read_fingerprint()?;
        self.tables_stale = false;
        Ok(())
    }

    /// Returns the netlink port IDs that identify this process's own changes in kernel notifications.
    pub fn netlink_port_ids(&self) -> [u32; 2] {
        [self.route_socket.port(), self.netfilter_socket.port()]
    }

    pub(super) fn read_fingerprint(&mut self) -> Result<TableFingerprint, NetlinkError> {
        let mut structure = read::fingerprint(&mut self.netfilter_socket, Family::Inet, TABLE)?;
        structure.extend(read::fingerprint(&mut self.netfilter_socket, Family::Netdev, TABLE)?);
        Ok(structure)
    }

    /// Reloads the rules as unowned tables, which any later version can adopt without the firewall socket.
    pub fn hand_over(&mut self) -> Result<(), OpenError> {
        match self.tunnel.parameters.ipv6 {
            // Every version that supports IPv6 tasks can adopt the `inet` table.
            Some(_) => self.inet_table.ownership = Ownership::Shared,
            None => self.inet_table = self.inet_table.to_ipv4_only(),
        }
        self.netdev_table.ownership = Ownership::Shared;
        Ok(self.reload()?)
    }

    pub fn teardown(&mut self) -> Result<(), OpenError> {
        let mut transaction = Transaction::new();
        transaction.remove_table(Family::Inet, TABLE);
        transaction.remove_table(Family::Netdev, TABLE);
        transaction.commit(&mut self.netfilter_socket)?;
        self.close_encrypted_link()?;
        self.tunnel.remove(&mut self.route_socket)?;
        let mut batch = Batch::new();
        for group in [TASK_GROUP, POOLED_GROUP] {
            link::delete_group(&mut batch, group);
        }
        self.route_socket.execute(batch)?;
        Ok(())
    }
}

fn table_for_set<'a>(set: &str, inet: &'a Table, netdev: &'a Table) -> &'a Table {
    match family_of_set(set) {
        Family::Inet | Family::Ipv4 => inet,
        Family::Netdev => netdev,
    }
}

/// Returns the encryption mode and family of the table that an earlier process left, if its other parameters match.
fn find_existing_table(
    netfilter: &mut Socket,
    parameters: DataPathParams,
) -> Result<Option<(ClusterEncryption, Family)>, NetlinkError> {
    for family in [Family::Inet, LEGACY_FAMILY] {
        let Some(comment) = read::table_comment(netfilter, family, TABLE)? else { continue };
        let states = [ClusterEncryption::Off, ClusterEncryption::Starting, ClusterEncryption::On];
        let has_same_comment = |encryption: &ClusterEncryption| {
            DataPathParams { encryption: *encryption, ..parameters }.table_comment() == comment
        };
        if let Some(encryption) = states.into_iter().find(has_same_comment) {
            return Ok(Some((encryption, family)));
        }
    }
    Ok(None)
}
