//! Balances connections to service addresses over their backends, inside each client task's namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};

use ipnet::{Ipv4Net, Ipv6Net};
use swarm_model::{MAX_BACKENDS, Protocol};

use super::balancer_rules::{
    self, BACKENDS_MAP, BLOCKED_SET, CONNECTIONS_SET, HELD_SET, IPV6_SUBNETS, PORT_BACKENDS_MAP, REFUSED_SET,
    SERVED_KEYS, SERVED_MAP, SERVICES_SET, UDP_SERVICES,
};
use crate::backend_slots;
use crate::ip_protocol::protocol_number;
use crate::mesh::ConnectionCounters;
use crate::netlink::{IpFamily, NetlinkError, Socket};
use crate::nft::table::{ElementValue, concatenate, decode_address};
use crate::nft::{Element, SetChanges, Table, Transaction, read};
use crate::{conntrack, reused_ports};

pub type ServiceBackends = BTreeMap<Ipv4Addr, BTreeSet<Ipv4Addr>>;

/// The backends of the TCP ports that do not use all backends of their service address.
pub type PortBackends = BTreeMap<SocketAddrV4, Vec<Ipv4Addr>>;
/// The new backends of each changed service address, or `None` for a removed service.
pub type ServiceChanges<'a> = BTreeMap<Ipv4Addr, Option<&'a BTreeSet<Ipv4Addr>>>;

#[derive(Debug)]
pub struct Balancer {
    /// A netfilter socket opened in the task's namespace.
    pub(super) netfilter_socket: Socket,
    table: Table,
    /// The numbers of backends for which a load-balancing chain exists. Services with equally many share a chain.
    balancer_chain_sizes: BTreeSet<usize>,
    /// The backends of each service address, in the order of their indexes in the nftables map.
    services: BTreeMap<Ipv4Addr, Vec<Ipv4Addr>>,
    ports: PortBackends,
    held_ports: BTreeSet<SocketAddrV4>,
    blocked_clients: BTreeSet<Ipv4Addr>,
    /// The IPv6 subnets of the task's networks, as elements of [`IPV6_SUBNETS`].
    ipv6_subnets: BTreeSet<Element>,
    /// Whether the kernel's table may differ from this struct.
    stale: bool,
}

impl Balancer {
    /// Reads the state that an earlier process programmed, then reloads the table with this version's rules.
    pub fn open(mut netfilter_socket: Socket) -> Result<Self, NetlinkError> {
        let table = balancer_rules::balancer_table();
        let services = read_services(&mut netfilter_socket, &table)?;
        let ipv6_subnets = read::elements(&mut netfilter_socket, table.family, &table.name, IPV6_SUBNETS)?;
        let udp_services = read::elements(&mut netfilter_socket, table.family, &table.name, UDP_SERVICES)?;
        let (balancer_chain_sizes, ipv6_subnets) = (BTreeSet::new(), ipv6_subnets.into_iter().collect());
        let mut balancer = Self {
            netfilter_socket,
            table,
            balancer_chain_sizes,
            services,
            ports: PortBackends::new(),
            held_ports: BTreeSet::new(),
            blocked_clients: BTreeSet::new(),
            ipv6_subnets,
            stale: true,
        };
        balancer.load(udp_services.iter().filter_map(|element| decode_address(&element.key)).collect())?;
        Ok(balancer)
    }

    /// Balances connections to the IPv6 addresses of a network, too.
    pub fn add_ipv6(&mut self, subnet: Ipv6Net) -> Result<(), NetlinkError> {
        let element = Element { key: subnet.network().octets().to_vec(), value: ElementValue::None };
        if !self.ipv6_subnets.insert(element.clone()) {
            return Ok(());
        }
        let mut changes = SetChanges::default();
        changes.replace(IPV6_SUBNETS, None, Some(element));
        self.commit(&changes)
    }

    pub fn replace_services(
        &mut self,
        subnet: Ipv4Net,
        wanted: &ServiceBackends,
    ) -> Result<(), NetlinkError> {
        let existing = self.services.range(subnet.network()..=subnet.broadcast());
        let others = existing.filter(|(address, _)| !wanted.contains_key(address));
        let mut services: ServiceChanges<'_> = others.map(|(&address, _)| (address, None)).collect();
        services.extend(wanted.iter().map(|(&address, backends)| (address, Some(backends))));
        self.apply(&services).map(drop)
    }

    pub fn replace_ports(&mut self, subnet: Ipv4Net, wanted: PortBackends) -> Result<(), NetlinkError> {
        let before: PortBackends = self.ports.extract_if(.., |it, _| subnet.contains(it.ip())).collect();
        let mut changes = SetChanges::default();
        record_port_changes(&mut changes, &before, &wanted);
        self.ports.extend(wanted);
        if changes.is_empty() { Ok(()) } else { self.commit(&changes) }
    }

    /// Call this before backends are removed, so that no connection is refused in between.
    pub fn hold_ports(&mut self, ports: &BTreeSet<SocketAddrV4>) -> Result<(), NetlinkError> {
        let mut changes = SetChanges::default();
        for port in ports.iter().filter(|it| self.held_ports.insert(**it)) {
            changes.replace(HELD_SET, None, Some(held_element(port)));
        }
        if changes.is_empty() { Ok(()) } else { self.commit(&changes) }
    }

    /// Releases the ports in `subnet`, except those in `kept`. Call this after backends are added.
    pub fn release_ports(
        &mut self,
        subnet: Ipv4Net,
        kept: &BTreeSet<SocketAddrV4>,
    ) -> Result<(), NetlinkError> {
        let released = self.held_ports.extract_if(.., |it| subnet.contains(it.ip()) && !kept.contains(it));
        let released: Vec<Element> = released.map(|it| held_element(&it)).collect();
        crate::nft::delete_expiring(&mut self.netfilter_socket, &self.table, HELD_SET, &released)
            .or_else(|_| self.reload())
    }

    /// Replaces the blocked clients in `subnet`.
    pub fn block_clients(
        &mut self,
        subnet: Ipv4Net,
        wanted: &BTreeSet<Ipv4Addr>,
    ) -> Result<(), NetlinkError> {
        let mut changes = SetChanges::default();
        for it in self.blocked_clients.extract_if(.., |it| subnet.contains(it) && !wanted.contains(it)) {
            changes.replace(BLOCKED_SET, Some(address_element(it)), None);
        }
        for it in wanted.iter().filter(|it| self.blocked_clients.insert(**it)) {
            changes.replace(BLOCKED_SET, None, Some(address_element(*it)));
        }
        if changes.is_empty() { Ok(()) } else { self.commit(&changes) }
    }

    /// Removes the services outside `subnets`.
    pub fn retain_services(&mut self, subnets: &[Ipv4Net]) -> Result<(), NetlinkError> {
        let others = self.services.keys().filter(|address| !subnets.iter().any(|it| it.contains(*address)));
        let changes: ServiceChanges<'_> = others.map(|&address| (address, None)).collect();
        self.apply(&changes).map(drop)
    }

    /// Updates the services, deletes the UDP flows to their removed backends, and returns those backends.
    pub fn apply(&mut self, services: &ServiceChanges<'_>) -> Result<BTreeSet<Ipv4Addr>, NetlinkError> {
        let (mut changes, mut removed) = (SetChanges::default(), BTreeMap::new());
        for (&address, backends) in services {
            let Some(backends) = backends else {
                let backends = self.services.remove(&address);
                record_service_change(&mut changes, address, backends.as_deref(), None);
                removed.insert(address, backends.unwrap_or_default());
                continue;
            };
            let backends: Vec<Ipv4Addr> = backends.iter().copied().take(MAX_BACKENDS).collect();
            let before = self.services.get(&address);
            let is_same = |before: &Vec<Ipv4Addr>| {
                before.len() == backends.len() && before.iter().all(|it| backends.binary_search(it).is_ok())
            };
            if before.is_some_and(is_same) {
                continue;
            }
            let after = backend_slots::assign_slots(before.map_or(&[], Vec::as_slice), &backends);
            let dropped = before.into_iter().flatten().filter(|backend| !after.contains(backend));
            removed.insert(address, dropped.copied().collect());
            record_service_change(&mut changes, address, before.map(Vec::as_slice), Some(&after));
            self.services.insert(address, after);
        }
        self.commit(&changes)?;
        removed.retain(|_, tasks| !tasks.is_empty());
        if !removed.is_empty() {
            let udp_destinations = read::elements(
                &mut self.netfilter_socket,
                self.table.family,
                &self.table.name,
                UDP_SERVICES,
            )?;
            let udp_destinations =
                udp_destinations.iter().filter_map(|element| removed.get(&decode_address(&element.key)?));
            let (families, tasks) = (self.ip_families(), udp_destinations.flatten().copied().collect());
            if let Err(error) = conntrack::delete_udp_to(&mut self.netfilter_socket, families, &tasks) {
                warn_stale_conntrack(&error);
            }
        }
        Ok(removed.into_values().flatten().collect())
    }

    /// Deletes the UDP flows to `addresses`, former task addresses that now belong to services, to rebalance them.
    pub fn redirect_flows(&mut self, addresses: &BTreeSet<Ipv4Addr>) {
        let families = self.ip_families();
        if let Err(error) = conntrack::delete_untranslated(&mut self.netfilter_socket, families, addresses) {
            warn_stale_conntrack(&error);
        }
    }

    /// Returns the new connections that an old conntrack entry has sent to something other than a backend.
    pub fn misdirected_flows(&mut self) -> Result<reused_ports::Flows, NetlinkError> {
        let mut flows = reused_ports::recorded(&mut self.netfilter_socket, &self.table)?;
        flows.retain(|(address, _)| !self.services.values().any(|it| it.contains(address)));
        Ok(flows)
    }

    pub fn ip_families(&self) -> &'static [IpFamily] {
        IpFamily::in_use(!self.ipv6_subnets.is_empty())
    }

    /// Whether the kernel's table has the expected services and backends.
    pub fn is_intact(&mut self) -> Result<bool, NetlinkError> {
        Ok(!self.stale && read_services(&mut self.netfilter_socket, &self.table)? == self.services)
    }

    /// Adds this task's connection counters to `sums`, by service address.
    pub fn add_counts(
        &mut self,
        sums: &mut BTreeMap<Ipv4Addr, ConnectionCounters>,
    ) -> Result<(), NetlinkError> {
        let mut counts =
            |set| read::packet_counts(&mut self.netfilter_socket, self.table.family, &self.table.name, set);
        for (key, count) in counts(CONNECTIONS_SET)? {
            decode_address(&key).into_iter().for_each(|it| sums.entry(it).or_default().connections += count);
        }
        for (key, count) in counts(REFUSED_SET)? {
            decode_address(&key).into_iter().for_each(|it| sums.entry(it).or_default().refused += count);
        }
        Ok(())
    }

    pub fn is_stale(&self) -> bool {
        self.stale
    }

    /// Reloads the table if the task has modified it. Returns whether it was reloaded.
    pub fn repair(&mut self) -> Result<bool, NetlinkError> {
        if self.stale || self.is_intact()? {
            return Ok(false);
        }
        self.reload().map(|()| true)
    }

    /// Reloads the table if the last update failed.
    pub fn reload_if_stale(&mut self) -> Result<(), NetlinkError> {
        self.commit(&SetChanges::default())
    }

    fn commit(&mut self, changes: &SetChanges) -> Result<(), NetlinkError> {
        if self.stale {
            return self.reload();
        }
        if changes.is_empty() {
            return Ok(());
        }
        let chains = changes
            .backend_counts
            .difference(&self.balancer_chain_sizes)
            .map(|&count| balancer_rules::balancer_chain(count));
        // The task may have flushed its tables, so reload them if the change fails.
        if changes.commit(&mut self.netfilter_socket, &self.table, chains, |_| &self.table).is_err() {
            return self.reload();
        }
        self.balancer_chain_sizes.extend(&changes.backend_counts);
        Ok(())
    }

    /// Reloads a modified table. Its record of UDP destinations is lost, so every service is assumed to have UDP flows.
    fn reload(&mut self) -> Result<(), NetlinkError> {
        self.load(self.services.keys().copied().collect())
    }

    /// Atomically replaces the kernel's table. `udp_services` must list the service addresses with existing UDP flows,
    /// because the rules record only the first datagram of a flow.
    fn load(&mut self, udp_services: Vec<Ipv4Addr>) -> Result<(), NetlinkError> {
        self.stale = true;
        let mut changes = SetChanges::default();
        for (&address, backends) in &self.services {
            record_service_change(&mut changes, address, None, Some(backends));
        }
        record_port_changes(&mut changes, &PortBackends::new(), &self.ports);
        changes.add.insert(HELD_SET, self.held_ports.iter().map(held_element).collect());
        changes.add.insert(BLOCKED_SET, self.blocked_clients.iter().copied().map(address_element).collect());
        changes.add.insert(IPV6_SUBNETS, self.ipv6_subnets.iter().cloned().collect());
        changes.add.insert(UDP_SERVICES, udp_services.into_iter().map(address_element).collect());
        let mut transaction = Transaction::new();
        transaction.replace_table(&self.table);
        for &count in &changes.backend_counts {
            transaction.add_chain(&self.table, &balancer_rules::balancer_chain(count));
        }
        changes.add.iter().for_each(|(set, elements)| transaction.add_elements(&self.table, set, elements));
        transaction.commit(&mut self.netfilter_socket)?;
        self.balancer_chain_sizes = changes.backend_counts;
        self.stale = false;
        Ok(())
    }
}

/// Logs a failure to delete conntrack entries. It does not fail the update, because the entries eventually time out.
pub fn warn_stale_conntrack(error: &(dyn std::error::Error + 'static)) {
    tracing::warn!(
        error,
        "cannot delete the conntrack entries of removed tasks; open connections to them may hang"
    );
}

/// Records the change of a service address's backends. `None` means that the service does not exist.
fn record_service_change(
    changes: &mut SetChanges,
    address: Ipv4Addr,
    before: Option<&[Ipv4Addr]>,
    after: Option<&[Ipv4Addr]>,
) {
    changes.replace(
        SERVICES_SET,
        before.map(|_| address_element(address)),
        after.map(|_| address_element(address)),
    );
    let (before, after) = (before.unwrap_or_default(), after.unwrap_or_default());
    let backend = |list: &[Ipv4Addr], slot: usize| {
        let number = u32::try_from(slot).expect("a service has fewer than 2^32 backends");
        let key = concatenate(&[&address.octets(), &number.to_ne_bytes()]);
        Some(Element { key, value: ElementValue::Bytes(list.get(slot)?.octets().to_vec()) })
    };
    for slot in 0..before.len().max(after.len()) {
        changes.replace(BACKENDS_MAP, backend(before, slot), backend(after, slot));
    }
    let served = |list: &[Ipv4Addr]| {
        let value = ElementValue::Goto(balancer_rules::balancer_chain_name(list.len()));
        (list.len() > 1).then(|| Element { key: address.octets().to_vec(), value })
    };
    changes.replace(SERVED_MAP, served(before), served(after));
    let key = |list: &[Ipv4Addr]| list.first().map(|_| address_element(address));
    changes.replace(SERVED_KEYS, key(before), key(after));
    changes.backend_counts.extend(Some(after.len()).filter(|&count| count > 1));
}

fn record_port_changes(changes: &mut SetChanges, before: &PortBackends, after: &PortBackends) {
    for port in before.keys().chain(after.keys()).collect::<BTreeSet<_>>() {
        let element = |ports: &PortBackends, slot: u32| {
            let key = concatenate(&[&port.ip().octets(), &port.port().to_be_bytes(), &slot.to_ne_bytes()]);
            Some(Element {
                key,
                value: ElementValue::Bytes(ports.get(port)?.get(slot as usize)?.octets().to_vec()),
            })
        };
        let slots = (0..).map(|slot| (element(before, slot), element(after, slot)));
        for (old, new) in slots.take_while(|it| *it != (None, None)) {
            changes.replace(PORT_BACKENDS_MAP, old, new);
        }
    }
}

fn held_element(port: &SocketAddrV4) -> Element {
    let key =
        concatenate(&[&port.ip().octets(), &[protocol_number(Protocol::Tcp)], &port.port().to_be_bytes()]);
    Element { key, value: ElementValue::None }
}

fn address_element(address: Ipv4Addr) -> Element {
    Element { key: address.octets().to_vec(), value: ElementValue::None }
}

fn read_services(
    netfilter: &mut Socket,
    table: &Table,
) -> Result<BTreeMap<Ipv4Addr, Vec<Ipv4Addr>>, NetlinkError> {
    let mut elements = |set| read::elements(netfilter, table.family, &table.name, set);
    let mut slots: BTreeMap<Ipv4Addr, BTreeMap<u32, Ipv4Addr>> = elements(SERVICES_SET)?
        .iter()
        .filter_map(|it| Some((decode_address(&it.key)?, BTreeMap::new())))
        .collect();
    for element in elements(BACKENDS_MAP)? {
        let ElementValue::Bytes(backend) = &element.value else { continue };
        let slot = element.key.get(4..8).and_then(|slot| slot.try_into().ok()).map(u32::from_ne_bytes);
        if let (Some(service), Some(slot), Some(backend)) =
            (decode_address(&element.key), slot, decode_address(backend))
        {
            slots.entry(service).or_default().insert(slot, backend);
        }
    }
    Ok(slots.into_iter().map(|(service, slots)| (service, slots.into_values().collect())).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task_addresses(count: u8) -> Vec<Ipv4Addr> {
        (0..count).map(|i| Ipv4Addr::new(10, 128, 0, 10 + i)).collect()
    }

    fn counts(changes: &BTreeMap<&'static str, Vec<Element>>) -> Vec<(&'static str, usize)> {
        changes.iter().map(|(&set, elements)| (set, elements.len())).collect()
    }

    const SERVICE: Ipv4Addr = Ipv4Addr::new(10, 128, 0, 2);

    #[test]
    fn a_replaced_task_changes_one_slot() {
        let (before, mut after) = (task_addresses(3), task_addresses(3));
        after[1] = Ipv4Addr::new(10, 128, 0, 99);
        let mut changes = SetChanges::default();
        record_service_change(&mut changes, SERVICE, Some(&before), Some(&after));
        assert_eq!(counts(&changes.delete), [(BACKENDS_MAP, 1)]);
        assert_eq!(counts(&changes.add), [(BACKENDS_MAP, 1)]);
    }

    #[test]
    fn a_service_with_one_backend_adds_no_verdict_and_no_chain() {
        let mut changes = SetChanges::default();
        record_service_change(&mut changes, SERVICE, Some(&[]), Some(&task_addresses(1)));
        assert_eq!(counts(&changes.add), [(BACKENDS_MAP, 1), (SERVED_KEYS, 1)]);
        assert!(changes.backend_counts.is_empty());
    }

    #[test]
    fn a_service_without_tasks_keeps_its_address() {
        let mut changes = SetChanges::default();
        record_service_change(&mut changes, SERVICE, Some(&task_addresses(2)), Some(&[]));
        assert_eq!(counts(&changes.delete), [(BACKENDS_MAP, 2), (SERVED_MAP, 1), (SERVED_KEYS, 1)]);
        assert!(changes.add.is_empty());
    }
}
