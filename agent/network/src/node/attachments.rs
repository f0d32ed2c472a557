//! The operations of [`NodeNetwork`] on single tasks. They take the locks, and `task_networks` changes the kernel.

use std::net::Ipv4Addr;
use std::os::fd::{AsFd, OwnedFd};

use super::NodeNetwork;
use super::kernel_features::missing_feature;
use super::netns_pool::{self, PreparedNetns, TASK_VETH_NAME};
use crate::overlay::{DnsSockets, OverlayMember, RemovedMember};
use crate::{HostPort, OverlayError, Protocol, TargetPort, TaskError};

/// The task name used for the namespace in which the node itself serves other nodes.
const NODE_SERVICE_NAME: &str = "node";

impl NodeNetwork {
    /// Creates a network namespace for task `name` with `address` on its gateway interface. The returned descriptor is
    /// for the container's processes. The node keeps a duplicate until [`Self::detach`].
    pub fn attach(&self, name: &str, address: Ipv4Addr) -> Result<OwnedFd, TaskError> {
        self.attach_with_mac(name, address, netns_pool::TASK_END_MAC)
    }

    /// Like [`Self::attach`], with a chosen MAC address on the gateway interface.
    pub fn attach_with_mac(&self, name: &str, address: Ipv4Addr, mac: [u8; 6]) -> Result<OwnedFd, TaskError> {
        self.state.lock().check_free(name, address)?;
        let prepared =
            self.pool.acquire().map_err(|source| TaskError::Prepare { name: name.to_owned(), source })?;
        self.state.lock().attach_with_mac(name, address, mac, prepared)
    }

    /// Like [`Self::attach`], for a task whose default route will use an overlay network, which must be listed first.
    pub fn attach_for_primary(&self, name: &str, address: Ipv4Addr) -> Result<OwnedFd, TaskError> {
        self.state.lock().check_free(name, address)?;
        let spare = self.spare_for_primary.lock().take();
        // Other software may have deleted the spare's interface.
        if let Some((prepared, member)) = spare
            && let Ok(netns) = self.attach_prepared(name, address, prepared)
        {
            self.overlays.lock().add_member(name, member);
            return Ok(netns);
        }
        self.attach_prepared(name, address, self.create_namespace(name, TASK_VETH_NAME)?)
    }

    fn attach_prepared(
        &self,
        name: &str,
        address: Ipv4Addr,
        prepared: PreparedNetns,
    ) -> Result<OwnedFd, TaskError> {
        self.state.lock().attach(name, address, prepared)
    }

    /// Returns `None` after an error, which the next task meets again and reports.
    fn create_spare(&self, name: &str) -> Option<(PreparedNetns, OverlayMember)> {
        let prepared = self.create_namespace(name, TASK_VETH_NAME).ok()?;
        let member = OverlayMember::open(prepared.netns.try_clone().ok()?).ok()?;
        Some((prepared, member))
    }

    fn create_namespace(&self, name: &str, interface: &str) -> Result<PreparedNetns, TaskError> {
        let mtu = self.state.lock().tunnel.mtu;
        netns_pool::create(self.host_netns.as_fd(), mtu, interface)
            .map_err(|source| TaskError::Prepare { name: name.to_owned(), source })
    }

    /// Moves a task's default route and published ports to a network that it has joined with `address`. On a kernel
    /// that cannot redirect frames, they stay on the gateway interface and a warning is logged.
    pub fn set_primary_network(
        &self,
        name: &str,
        number: u16,
        address: Ipv4Addr,
        gateway: Ipv4Addr,
    ) -> Result<(), OverlayError> {
        let uplink = self.state.lock().uplink(name)?;
        let result = self.overlays.lock().set_primary(name, number, address, gateway, uplink);
        if let Err(OverlayError::Netlink(error)) = &result
            && let Some(option) = missing_feature(error)
        {
            tracing::warn!(
                task = name,
                "cannot make the overlay network the task's default route, so the task keeps its current \
                 one: the kernel lacks {option}"
            );
            return Ok(());
        }
        result
    }

    /// Lets an attached task connect to every program that listens on this node, except on loopback.
    pub fn allow_host_access(&self, name: &str) -> Result<(), TaskError> {
        self.state.lock().allow_host_access(name)
    }

    /// A UDP port on which no node listens. Other nodes test the tunnel by waiting for its ICMP error.
    pub const PROBE_PORT: u16 = 9;

    /// Creates the namespace in which this node serves `ports` to other nodes. They connect through the tunnel, so no
    /// firewall needs to be opened. Tasks and external hosts cannot reach the namespace. It lives until its last
    /// descriptor is closed.
    pub fn attach_service(&self, ports: &[u16]) -> Result<(OwnedFd, Ipv4Addr), TaskError> {
        let parameters = self.state.lock().tunnel.parameters;
        let address = parameters.address_plan.service_address(parameters.node_index);
        self.detach(NODE_SERVICE_NAME)?;
        let netns = self.attach(NODE_SERVICE_NAME, address)?;
        let target = |port: &u16| TargetPort { protocol: Protocol::Tcp, target_port: *port };
        let probe = TargetPort { protocol: Protocol::Udp, target_port: Self::PROBE_PORT };
        self.set_target_ports(
            NODE_SERVICE_NAME,
            &ports.iter().map(target).chain([probe]).collect::<Vec<_>>(),
        )?;
        Ok((netns, address))
    }

    /// Creates a namespace with the outbound access of a task and no inbound access. At most eight can exist at once.
    pub fn attach_outbound(&self, name: &str) -> Result<OwnedFd, TaskError> {
        // Build steps expect `eth0`, as in Docker.
        let prepared = self.create_namespace(name, "eth0")?;
        let mut state = self.state.lock();
        let parameters = state.tunnel.parameters;
        let mut addresses = parameters.address_plan.outbound_addresses(parameters.node_index);
        let free = addresses.find(|address| state.tasks.values().all(|task| task.address != *address));
        let address = free.ok_or_else(|| TaskError::NoFreeAddress { name: name.to_owned() })?;
        state.attach(name, address, prepared)
    }

    /// Takes over managing the network of a task that an earlier swarmd process on this node set up.
    pub fn adopt(&self, name: &str, address: Ipv4Addr, netns: OwnedFd) -> Result<(), TaskError> {
        self.state.lock().adopt(name, address, netns)
    }

    /// Connects an attached task to a network, unless it is already connected. Returns the network's namespace, which
    /// must stay open as long as the task lives, so that the next daemon can pass it to [`Self::adopt_overlay`].
    pub fn join_overlay(&self, name: &str, number: u16, address: Ipv4Addr) -> Result<OwnedFd, OverlayError> {
        let netns = self.state.lock().netns(name)?;
        if !self.overlays.lock().has_member(name) {
            let member = OverlayMember::open(netns)?;
            self.overlays.lock().add_member(name, member);
            // If the task was detached concurrently, no other caller will remove the new member.
            let is_attached = self.state.lock().tasks.contains_key(name);
            if !is_attached {
                self.detach(name)?;
            }
        }
        self.overlays.lock().join(name, number, address)
    }

    /// A confined task can connect only to its overlay networks. Its published ports keep working.
    pub fn set_confined(&self, name: &str, is_confined: bool) -> Result<(), TaskError> {
        self.state.lock().set_confined(name, is_confined)
    }

    /// Returns a duplicate of an attached task's namespace descriptor.
    pub fn task_netns(&self, name: &str) -> Result<OwnedFd, TaskError> {
        self.state.lock().netns(name)
    }

    /// Opens the sockets that receive the DNS queries of a task that has joined a network.
    pub fn open_dns_sockets(&self, name: &str) -> Result<DnsSockets, TaskError> {
        let netns = self.state.lock().netns(name)?;
        DnsSockets::open(&netns).map_err(|source| TaskError::Namespace { name: name.to_owned(), source })
    }

    /// Replaces the list of ports of an attached task that other nodes may reach.
    pub fn set_target_ports(&self, name: &str, targets: &[TargetPort]) -> Result<(), TaskError> {
        self.state.lock().set_target_ports(name, targets)
    }

    /// Replaces the host-mode ports of an attached task.
    pub fn set_host_ports(&self, name: &str, ports: &[HostPort]) -> Result<(), TaskError> {
        self.state.lock().set_host_ports(name, ports)
    }

    /// Like [`Self::set_host_ports`], but takes the ports from other tasks. Their open connections continue.
    pub fn take_host_ports(&self, name: &str, ports: &[HostPort]) -> Result<(), TaskError> {
        self.state.lock().take_host_ports(name, ports)
    }

    /// Removes a task's rules immediately and closes its namespace descriptor. Ignores unknown names.
    pub fn detach(&self, name: &str) -> Result<(), TaskError> {
        self.detach_and_notify(name, || {})
    }

    /// Like [`Self::detach`], but calls `on_free` as soon as another task can use the name, addresses and ports. The
    /// rest takes tens of milliseconds.
    pub fn detach_and_notify(&self, name: &str, on_free: impl FnOnce()) -> Result<(), TaskError> {
        let detached = self.state.lock().detach(name);
        let removed = self.overlays.lock().leave(name);
        let disconnected = removed.as_ref().map_or(Ok(()), |removed| removed.disconnect(name));
        on_free();
        let needs_spare = removed.as_ref().is_some_and(RemovedMember::had_primary_network);
        let deleted = removed.map_or(Ok(()), |removed| removed.delete_interfaces(name));
        if needs_spare && let spare @ None = &mut *self.spare_for_primary.lock() {
            *spare = self.create_spare(name);
        }
        detached.and(disconnected).and(deleted)
    }

    /// Removes the interfaces and rules of tasks that this process does not manage. Returns the interface count.
    pub fn remove_strays(&self) -> Result<usize, TaskError> {
        self.state.lock().remove_strays()
    }
}
