//! Connects tasks to their node for published ports and external traffic, and programs their ports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::{AsFd, OwnedFd};

use super::kernel_state::{AttachedTask, NetworkState};
use super::mesh::record_stale_flows;
use super::netns_pool::{self, IPV6_NEXT_HOP, NODE_END_MAC, PreparedNetns, TASK_END_MAC, TASK_VETH_NAME};
use super::port_keys::Port;
use super::ruleset::{CONFINED_SET, HOST_ACCESS_SET, TASK_GROUP};
use super::set_elements::SetChanges;
use crate::conntrack::StaleFlows;
use crate::netlink::{Batch, NetlinkError, Socket, Subsystem, address, link};
use crate::overlay::Uplink;
use crate::{HostPort, TargetPort, TaskError, netns};

/// The kernel's limit for an interface alias, without the terminating NUL.
const MAX_ALIAS_BYTES: usize = 255;

fn task_error(name: &str) -> impl FnOnce(NetlinkError) -> TaskError {
    let name = name.to_owned();
    |source| TaskError::Netlink { name, source }
}

impl NetworkState {
    /// Fails if the name or address is in use, or if the address is not one that this node can attach.
    pub fn check_free(&self, name: &str, address: Ipv4Addr) -> Result<(), TaskError> {
        let name = || name.to_owned();
        let parameters = self.tunnel.parameters;
        if self.tasks.contains_key(&name()) {
            return Err(TaskError::AlreadyAttached { name: name() });
        }
        if !parameters.address_plan.is_attachable(parameters.node_index, address) {
            let block = parameters.address_plan.node_subnet(parameters.node_index);
            return Err(TaskError::ForeignAddress { name: name(), address, block });
        }
        match self.tasks.iter().find(|(_, task)| task.address == address) {
            Some((holder, _)) => {
                Err(TaskError::AddressInUse { name: name(), address, holder: holder.clone() })
            }
            None => Ok(()),
        }
    }

    pub fn attach(
        &mut self,
        name: &str,
        address: Ipv4Addr,
        prepared: PreparedNetns,
    ) -> Result<OwnedFd, TaskError> {
        self.attach_with_mac(name, address, TASK_END_MAC, prepared)
    }

    pub fn attach_with_mac(
        &mut self,
        name: &str,
        address: Ipv4Addr,
        mac: link::Mac,
        prepared: PreparedNetns,
    ) -> Result<OwnedFd, TaskError> {
        self.check_free(name, address)?;
        // Clear the address's firewall entries, which a task that exited while no agent ran may have left behind.
        let mut changes = SetChanges::default();
        self.reset_access(address, &mut changes);
        self.commit(&changes).map_err(task_error(name))?;
        let ipv6 = self.tunnel.parameters.ipv6;
        let (netns, interface) = prepared.assign(address, ipv6, mac).map_err(task_error(name))?;
        let copy =
            netns.try_clone().map_err(|source| TaskError::Namespace { name: name.to_owned(), source })?;
        self.add_task(name, AttachedTask { address, mac, interface, netns })?;
        Ok(copy)
    }

    /// Recreates a task's veth pair after other software deleted it.
    pub fn reconnect(&mut self, name: &str) -> Result<(), TaskError> {
        let (address, mac, netns) = (self.address_of(name)?, self.task(name)?.mac, self.netns(name)?);
        let inside = netns::within(netns.as_fd(), || Socket::open(Subsystem::Route));
        let inside = inside.map_err(|source| TaskError::Namespace { name: name.to_owned(), source })?;
        let inside = inside.map_err(task_error(name))?;
        let prepared = netns_pool::connect_veth(&mut self.route_socket, netns, inside, self.tunnel.mtu);
        let prepared = prepared.map_err(|source| TaskError::Prepare { name: name.to_owned(), source })?;
        let (netns, interface) =
            prepared.assign(address, self.tunnel.parameters.ipv6, mac).map_err(task_error(name))?;
        self.add_task(name, AttachedTask { address, mac, interface, netns })
    }

    pub fn adopt(&mut self, name: &str, address: Ipv4Addr, netns: OwnedFd) -> Result<(), TaskError> {
        self.check_free(name, address)?;
        let unusable = |source| TaskError::Namespace { name: name.to_owned(), source };
        let mut inside = netns::within(netns.as_fd(), || Socket::open(Subsystem::Route))
            .map_err(unusable)?
            .map_err(task_error(name))?;
        let missing = || TaskError::NoInterface { name: name.to_owned() };
        let (task_interface, interface) =
            netns_pool::veth_indexes(&mut inside).map_err(task_error(name))?.ok_or_else(missing)?;
        // The peer index could belong to another namespace, so check that the node's end points back to the task's end.
        let node_end = link::by_index(&mut self.route_socket, interface).map_err(task_error(name))?;
        if node_end.is_none_or(|end| end.group != TASK_GROUP || end.peer != Some(task_interface)) {
            return Err(missing());
        }
        let task_end = link::by_index(&mut inside, task_interface).map_err(task_error(name))?;
        let mac = task_end.and_then(|end| end.mac).unwrap_or(TASK_END_MAC);
        // Skip a task whose default route uses an overlay network: it lacks this address, and its routes must stay.
        let assigned = address::list_addresses(&mut inside).map_err(task_error(name))?;
        if let Some(subnet) = self.tunnel.parameters.ipv6
            && assigned.iter().any(|assigned| assigned.address.addr() == address)
            && let Err(error) = netns_pool::add_ipv6(&mut inside, task_interface, address, subnet)
        {
            let error = &error as &dyn std::error::Error;
            tracing::warn!(
                task = name,
                error,
                "cannot enable IPv6 for a task started by an older swarmd version"
            );
        }
        self.add_task(name, AttachedTask { address, mac, interface, netns })
    }

    fn add_task(&mut self, name: &str, task: AttachedTask) -> Result<(), TaskError> {
        let mut batch = Batch::new();
        let alias = &name[..name.floor_char_boundary(MAX_ALIAS_BYTES)];
        link::set_group_and_alias(&mut batch, task.interface, TASK_GROUP, alias);
        task.entries(&self.tunnel).iter().for_each(|entry| entry.set(&mut batch));
        self.route_socket.execute(batch).map_err(task_error(name))?;
        self.tasks.insert(name.to_owned(), task);
        Ok(())
    }

    fn task(&self, name: &str) -> Result<&AttachedTask, TaskError> {
        self.tasks.get(name).ok_or_else(|| TaskError::NotAttached { name: name.to_owned() })
    }

    fn address_of(&self, name: &str) -> Result<Ipv4Addr, TaskError> {
        Ok(self.task(name)?.address)
    }

    pub fn netns(&self, name: &str) -> Result<OwnedFd, TaskError> {
        let copy = self.task(name)?.netns.try_clone();
        copy.map_err(|source| TaskError::Namespace { name: name.to_owned(), source })
    }

    pub fn set_confined(&mut self, name: &str, is_confined: bool) -> Result<(), TaskError> {
        let address = self.address_of(name)?;
        let confined = &mut self.tables.confined_tasks;
        let has_changed = if is_confined { confined.insert(address) } else { confined.remove(&address) };
        if has_changed {
            let mut changes = SetChanges::default();
            changes.update_member(CONFINED_SET, address, !is_confined, is_confined);
            self.commit(&changes).map_err(task_error(name))?;
        }
        Ok(())
    }

    pub fn uplink(&self, name: &str) -> Result<Uplink, TaskError> {
        Ok(Uplink {
            interface: TASK_VETH_NAME,
            address: self.address_of(name)?,
            ipv6_subnet: self.tunnel.parameters.ipv6,
            ipv6_next_hop: IPV6_NEXT_HOP,
            egress_hook: self.tunnel.parameters.egress_hook,
            node_mac: NODE_END_MAC,
            node_address: self.data_address,
        })
    }

    pub fn allow_host_access(&mut self, name: &str) -> Result<(), TaskError> {
        let address = self.address_of(name)?;
        if self.tables.host_access.insert(address) {
            let mut changes = SetChanges::default();
            changes.update_member(HOST_ACCESS_SET, address, false, true);
            self.commit(&changes).map_err(task_error(name))?;
        }
        Ok(())
    }

    /// Removes the outbound block and host access of `address`, so that the next task with it inherits neither.
    pub(super) fn reset_access(&mut self, address: Ipv4Addr, changes: &mut SetChanges) {
        if self.tables.host_access.remove(&address) {
            changes.update_member(HOST_ACCESS_SET, address, true, false);
        }
        if self.tables.confined_tasks.remove(&address) {
            changes.update_member(CONFINED_SET, address, true, false);
        }
    }

    pub fn set_target_ports(&mut self, name: &str, targets: &[TargetPort]) -> Result<(), TaskError> {
        let address = self.address_of(name)?;
        let mut changes = SetChanges::default();
        self.change_targets(address, targets, &mut changes);
        self.commit(&changes).map_err(task_error(name))
    }

    pub(super) fn change_targets(
        &mut self,
        address: Ipv4Addr,
        targets: &[TargetPort],
        changes: &mut SetChanges,
    ) {
        let after: BTreeSet<_> =
            targets.iter().map(|target| (address, target.protocol, target.target_port)).collect();
        let before: BTreeSet<_> =
            self.tables.targets.iter().filter(|target| target.0 == address).copied().collect();
        for &target in before.difference(&after) {
            changes.update_target(target, true, false);
            self.tables.targets.remove(&target);
        }
        for &target in after.difference(&before) {
            changes.update_target(target, false, true);
            self.tables.targets.insert(target);
        }
    }

    pub fn set_host_ports(&mut self, name: &str, ports: &[HostPort]) -> Result<(), TaskError> {
        let address = self.address_of(name)?;
        for port in ports {
            if let Some(holder) = self.conflicting_task((port.protocol, port.published), address) {
                return Err(TaskError::PortInUse { name: name.to_owned(), port: port.published, holder });
            }
        }
        self.take_host_ports(name, ports)
    }

    pub fn take_host_ports(&mut self, name: &str, ports: &[HostPort]) -> Result<(), TaskError> {
        let address = self.address_of(name)?;
        if let Some((port, program)) = self.find_port_conflict(ports) {
            let (name, program) = (name.to_owned(), program.program_name());
            return Err(TaskError::PortUsedByProgram { name, port, program });
        }
        let mut changes = SetChanges::default();
        for port in ports {
            let number = (port.protocol, port.published);
            self.tables.ip_restrictions.set_host_mode(number, &port.host_ips, &mut changes);
        }
        let numbers: Vec<Port> = ports.iter().map(|port| (port.protocol, port.published)).collect();
        self.exempt_host_ports(&numbers, &mut changes);
        let stale_flows = self.change_host_ports(address, ports, &mut changes);
        self.commit(&changes).map_err(task_error(name))?;
        self.delete_stale_flows(stale_flows);
        Ok(())
    }

    /// Returns the address of another attached task that uses the host port.
    fn conflicting_task(&self, port: Port, address: Ipv4Addr) -> Option<Ipv4Addr> {
        let holder = *self.tables.host_ports.get(&port)?.ip();
        (holder != address && self.tasks.values().any(|task| task.address == holder)).then_some(holder)
    }

    pub(super) fn change_host_ports(
        &mut self,
        address: Ipv4Addr,
        ports: &[HostPort],
        changes: &mut SetChanges,
    ) -> StaleFlows {
        let mut stale_flows = StaleFlows::default();
        let after: BTreeMap<Port, SocketAddrV4> = ports
            .iter()
            .map(|port| ((port.protocol, port.published), SocketAddrV4::new(address, port.target)))
            .collect();
        let removed: Vec<(Port, SocketAddrV4)> = self
            .tables
            .host_ports
            .iter()
            .filter(|(port, target)| *target.ip() == address && !after.contains_key(port))
            .map(|(&port, &target)| (port, target))
            .collect();
        self.record_late_listeners(&removed.iter().map(|(port, _)| *port).collect::<Vec<_>>());
        for (port, target) in removed {
            self.tables.host_ports.remove(&port);
            self.tables.ip_restrictions.set_host_mode(port, &[], changes);
            changes.update_host_port(port, Some(target), None);
            record_stale_flows(&mut stale_flows, port, Some(&[target]), &[]);
        }
        for (port, target) in after {
            let before = self.tables.host_ports.insert(port, target);
            changes.update_host_port(port, before, Some(target));
            record_stale_flows(&mut stale_flows, port, before.as_ref().map(std::slice::from_ref), &[target]);
        }
        stale_flows
    }

    pub fn detach(&mut self, name: &str) -> Result<(), TaskError> {
        let Some(task) = self.tasks.remove(name) else { return Ok(()) };
        let mut changes = SetChanges::default();
        self.change_targets(task.address, &[], &mut changes);
        self.reset_access(task.address, &mut changes);
        let stale_flows = self.change_host_ports(task.address, &[], &mut changes);
        let committed = self.commit(&changes).map_err(task_error(name));
        // The interface lives until the last process leaves the namespace. Delete its routes now to free the address.
        let mut batch = Batch::new();
        task.entries(&self.tunnel).iter().rev().for_each(|entry| entry.delete(&mut batch));
        let routed = self.route_socket.execute(batch).map_err(task_error(name));
        self.delete_stale_flows(stale_flows);
        committed.and(routed)
    }
}
