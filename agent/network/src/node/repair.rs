//! Compares the kernel's network configuration with the in-memory state, and reverts changes by other software.

use std::collections::BTreeSet;

use super::forwarding;
use super::kernel_state::NetworkState;
use super::routing_entries::{self, RoutingEntry};
use super::set_elements::{SetChanges, family_of_set};
use super::tunnel::{Tunnel, TunnelSpec};
use crate::OpenError;
use crate::netlink::{Batch, NetlinkError, link};
use crate::nft::{SetValue, TABLE, read};

/// The requests that restore the routing entries.
struct RoutingRepairs {
    faults: Batch,
    /// Reverts changes that cut no traffic. They are neither logged nor reported as drift.
    routine: Batch,
}

impl NetworkState {
    /// Restores the configuration, continuing after errors, and returns the steps. Must run in the node's namespace.
    pub fn repair(&mut self) -> Result<Vec<String>, OpenError> {
        let forwarding = |changed| match changed {
            true => vec!["enable IP forwarding".to_owned()],
            false => Vec::new(),
        };
        let ipv6 = if self.serves_ipv6() { forwarding::enable_ipv6_forwarding() } else { Ok(false) };
        let parts = [
            forwarding::enable_forwarding().map(forwarding),
            ipv6.map(forwarding),
            self.repair_routing(),
            self.repair_tables(),
        ];
        self.repair_count += u64::from(parts.iter().flatten().any(|restored| !restored.is_empty()));
        let restored: Vec<Vec<String>> = parts.into_iter().collect::<Result<_, _>>()?;
        Ok(restored.concat())
    }

    /// Describes the configuration that is missing in the kernel, without repairing it.
    pub fn describe_drift(&mut self) -> Result<Vec<String>, OpenError> {
        let links = link::list(&mut self.route_socket)?;
        self.encrypted_link.forget_if_deleted(&links);
        let mut drift = self.routing_repairs(&links)?.faults.actions();
        drift.extend(
            self.tasks_without_interface(&links)
                .iter()
                .map(|task| format!("recreate the interface of task {task}")),
        );
        if !self.tables_are_intact()? {
            drift.push("load the nftables tables".to_owned());
        }
        Ok(drift.iter().map(|action| format!("swarmd needs to {action}")).collect())
    }

    /// Whether tasks use IPv6 now. An operator may disable IPv6 at any time.
    fn serves_ipv6(&self) -> bool {
        self.tunnel.parameters.ipv6.is_some() && forwarding::has_ipv6()
    }

    fn repair_routing(&mut self) -> Result<Vec<String>, OpenError> {
        let mut restored = Vec::new();
        let mut links = link::list(&mut self.route_socket)?;
        let wanted = self.tunnel_spec();
        if !links.iter().any(|link| link.index == self.tunnel.interface && wanted.matches_link(link)) {
            self.tunnel = Tunnel::open(&mut self.route_socket, &wanted)?;
            restored.push("recreate the VXLAN interface".to_owned());
            links = link::list(&mut self.route_socket)?;
        }
        for task in self.tasks_without_interface(&links) {
            match self.reconnect(&task) {
                Ok(()) => restored.push(format!("recreate the interface of task {task}")),
                Err(error) => {
                    tracing::error!(
                        error = &error as &dyn std::error::Error,
                        "cannot recreate a task's missing network interface"
                    )
                }
            }
            links = link::list(&mut self.route_socket)?;
        }
        self.encrypted_link.forget_if_deleted(&links);
        let RoutingRepairs { faults, routine } = self.routing_repairs(&links)?;
        restored.extend(faults.actions());
        self.route_socket.execute(faults)?;
        self.route_socket.execute(routine)?;
        Ok(restored)
    }

    fn routing_repairs(&mut self, links: &[link::Link]) -> Result<RoutingRepairs, NetlinkError> {
        let entries = self.all_entries(|interface| links.iter().any(|link| link.index == interface));
        // On Debian 13, udev loosens the path filter of each new interface.
        let is_routine = |entry: &RoutingEntry| {
            let RoutingEntry::Interface(mut settings) = *entry else { return false };
            settings.path_filter = routing_entries::ReversePathFilter::Loose;
            links.iter().any(|link| settings.is_applied_to(link))
        };
        let (mut faults, mut routine) = (Batch::new(), Batch::new());
        for entry in routing_entries::missing_entries(&mut self.route_socket, entries, links)? {
            entry.set(if is_routine(&entry) { &mut routine } else { &mut faults });
        }
        Ok(RoutingRepairs { faults, routine })
    }

    fn tasks_without_interface(&self, links: &[link::Link]) -> Vec<String> {
        let existing: BTreeSet<u32> = links.iter().map(|link| link.index).collect();
        let missing = self.tasks.iter().filter(|(_, task)| !existing.contains(&task.interface));
        missing.map(|(name, _)| name.clone()).collect()
    }

    fn tunnel_spec(&self) -> TunnelSpec {
        let Tunnel { parameters, mtu, .. } = self.tunnel;
        TunnelSpec { parameters, data_address: self.data_address, mtu }
    }

    /// Returns all routing objects in dependency order. Skips tasks without an interface, which would cause errors.
    fn all_entries(&self, interface_exists: impl Fn(u32) -> bool) -> Vec<RoutingEntry> {
        let mut tunnel = self.tunnel;
        tunnel.parameters.ipv6 = tunnel.parameters.ipv6.filter(|_| self.serves_ipv6());
        let mut entries = tunnel.routing_entries();
        let link_entries = self.encrypted_link_entries();
        entries.extend(link_entries);
        for (&index, &address) in &self.tables.peers {
            entries.extend(self.peer_entries(index, address));
        }
        for task in self.tasks.values().filter(|task| interface_exists(task.interface)) {
            entries.extend(task.entries(&tunnel));
        }
        entries
    }

    fn repair_tables(&mut self) -> Result<Vec<String>, OpenError> {
        if self.tables_are_intact()? {
            return Ok(Vec::new());
        }
        self.reload()?;
        Ok(vec!["reload the nftables tables".to_owned()])
    }

    fn tables_are_intact(&mut self) -> Result<bool, NetlinkError> {
        Ok(!self.tables_stale && self.read_fingerprint()? == self.fingerprint && self.has_all_elements()?)
    }

    fn has_all_elements(&mut self) -> Result<bool, NetlinkError> {
        let mut wanted = SetChanges::from_contents(&self.tables).add;
        let tables = [&self.inet_table, &self.netdev_table];
        let sets = tables.into_iter().flat_map(|table| &table.sets);
        for set in sets.filter(|set| {
            !matches!(set.value, SetValue::Dynamic | SetValue::Expiring(_) | SetValue::Recent(_))
        }) {
            let wanted: BTreeSet<_> = wanted.remove(set.name).unwrap_or_default().into_iter().collect();
            let actual =
                read::elements(&mut self.netfilter_socket, family_of_set(set.name), TABLE, set.name)?;
            if actual.len() != wanted.len() || !actual.iter().all(|element| wanted.contains(element)) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
