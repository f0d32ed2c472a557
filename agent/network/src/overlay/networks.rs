//! Programs and repairs the overlay networks of a node, and joins tasks to them.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;

use super::desired::{Overlay, affinity_backends, changed_services, port_backends};
use super::member::{Attempts, FlowCleanup, OverlayMember, RemovedMember};
use super::primary::{PrimaryNetwork, Uplink};
use super::segment::OverlaySegment;
use super::underlay::{Underlay, Underlays, VxlanParams};
use crate::address_plan::tunnel_mac;
use crate::netlink::NetlinkError;
use crate::unanswered::SCAN_DELAY;
use crate::{OverlayError, TaskError};

/// The time limit for one check of the tasks' nftables rules, because the check blocks network changes.
const AUDIT_TIME_LIMIT: Duration = Duration::from_millis(20);

/// This node's overlay networks. Their lock blocks balancer updates, so callers run slow operations without it.
#[derive(Debug)]
pub struct Overlays {
    pub(super) params: VxlanParams,
    pub(super) underlays: Underlays,
    pub(super) segments: BTreeMap<u16, OverlaySegment>,
    pub(super) members: BTreeMap<String, OverlayMember>,
    /// The name of the task at which the last check of the tasks' nftables rules stopped.
    last_audited_task: String,
    /// The time at which to delete unanswered connections to recently removed backends, and those backends by network.
    removed_backends: Option<(Instant, BTreeMap<u16, BTreeSet<Ipv4Addr>>)>,
}

impl Overlays {
    pub fn new(params: VxlanParams, unencrypted: Underlay) -> Self {
        Self {
            params,
            underlays: Underlays { node_index: params.node_index, unencrypted, encrypted: None },
            segments: BTreeMap::new(),
            members: BTreeMap::new(),
            last_audited_task: String::new(),
            removed_backends: None,
        }
    }

    /// Updates the tunnel endpoints of the nodes for unencrypted networks.
    pub fn set_nodes(&mut self, nodes: BTreeMap<u16, Ipv4Addr>) -> Result<(), NetlinkError> {
        if self.underlays.unencrypted.nodes == nodes {
            return Ok(());
        }
        self.underlays.unencrypted.nodes = nodes;
        self.sync_remote_tasks()
    }

    /// Sets the WireGuard transport of encrypted networks. If `is_new`, their existing VXLAN interfaces are recreated.
    pub fn set_encrypted_underlay(&mut self, underlay: Underlay, is_new: bool) -> Result<(), NetlinkError> {
        self.underlays.encrypted = Some(underlay);
        if is_new {
            self.segments.values_mut().try_for_each(OverlaySegment::remove_encrypted_tunnel)?;
            self.repair()?;
        }
        self.sync_remote_tasks()
    }

    pub fn close_encrypted_underlay(&mut self) {
        self.underlays.encrypted = None;
    }

    /// Updates the tunnel endpoints of the nodes that have WireGuard keys.
    pub fn set_encrypted_nodes(&mut self, nodes: BTreeMap<u16, Ipv4Addr>) -> Result<(), NetlinkError> {
        match &mut self.underlays.encrypted {
            Some(underlay) if underlay.nodes != nodes => underlay.nodes = nodes,
            Some(_) | None => return Ok(()),
        }
        self.sync_remote_tasks()
    }

    fn sync_remote_tasks(&mut self) -> Result<(), NetlinkError> {
        for segment in self.segments.values_mut() {
            if let Some(overlay) = &segment.overlay {
                let remote = self.underlays.remote_tasks(overlay);
                segment.add_remote_tasks(&remote)?;
                segment.prune_remote_tasks(&remote)?;
            }
        }
        Ok(())
    }

    /// Takes over a network's namespace from an earlier process and returns the network's numeric ID. Returns `None` if
    /// `netns` is not an overlay namespace or this node already has the network.
    pub fn adopt(&mut self, netns: OwnedFd) -> Result<Option<u16>, OverlayError> {
        let Some(mut segment) = OverlaySegment::adopt(netns)? else { return Ok(None) };
        let number =
            segment.vni()?.and_then(|vni| u16::try_from(vni.checked_sub(self.params.base_vni)?).ok());
        let Some(number) = number.filter(|number| !self.segments.contains_key(number)) else {
            return Ok(None);
        };
        segment.remove_stale_tunnel(self.underlays.unencrypted.local_address)?;
        self.segments.insert(number, segment);
        Ok(Some(number))
    }

    /// Programs a network. Services are updated even if the tunnel fails, so that no client is sent to a removed task.
    pub fn apply(&mut self, number: u16, overlay: &Overlay) -> Result<(), OverlayError> {
        let mac = tunnel_mac(self.params.node_index);
        let segment = match self.segments.entry(number) {
            Entry::Occupied(existing) => existing.into_mut(),
            Entry::Vacant(vacant) => {
                let (underlay, vxlan, mtu) = self.underlays.tunnel_config(self.params, number, overlay)?;
                vacant.insert(OverlaySegment::create(&mut underlay.route_socket, vxlan, mac, mtu)?)
            }
        };
        segment.ipv6_subnet = overlay.ipv6_subnet;
        // Remote tasks are added before they become backends, and removed only after they stop being backends.
        let endpoints_changed =
            segment.overlay.as_ref().is_none_or(|before| before.endpoints != overlay.endpoints);
        let remote =
            (endpoints_changed || segment.needs_resync).then(|| self.underlays.remote_tasks(overlay));
        let tunnel_result =
            self.underlays.tunnel_config(self.params, number, overlay).and_then(|(underlay, vxlan, mtu)| {
                segment.connect_tunnel(&mut underlay.route_socket, vxlan, mac, mtu)?;
                Ok(remote.iter().try_for_each(|remote| segment.add_remote_tasks(remote).map(drop))?)
            });
        segment.needs_resync = tunnel_result.is_err();
        let services = changed_services(segment.overlay.as_ref(), overlay);
        let redirected = segment.take_reused_addresses(&services);
        segment.overlay = Some(match segment.overlay.take() {
            Some(before) => before.updated_to(overlay, endpoints_changed, &services),
            None => overlay.clone(),
        });
        let mut removed = BTreeSet::new();
        for (task, member) in self.members.iter_mut().filter(|(_, it)| it.bridge_ports.contains_key(&number))
        {
            let was_current = !member.balancer.is_stale();
            let chosen = affinity_backends(task, overlay, &services);
            let own = chosen.iter().map(|(address, backends)| (*address, Some(backends)));
            let ports = member.balancer.replace_ports(overlay.subnet, port_backends(task, overlay));
            let ports = ports.and(member.balancer.hold_ports(&overlay.held_ports));
            let ports = ports.and(member.block_clients(number, overlay));
            let applied = member.balancer.apply(&services.clone().into_iter().chain(own).collect());
            match ports.and(member.balancer.release_ports(overlay.subnet, &overlay.held_ports)).and(applied) {
                Ok(dropped) => removed.extend(dropped),
                // The task may have locked its tables. That harms only itself and must not block other tasks' updates.
                Err(error) if was_current => {
                    let error = &error as &dyn std::error::Error;
                    tracing::warn!(
                        task,
                        error,
                        "cannot update the task's load-balancing rules (nftables); its connections to \
                         services may fail"
                    );
                }
                Err(_) => {}
            }
            if !redirected.is_empty() {
                member.balancer.redirect_flows(&redirected);
            }
        }
        if !removed.is_empty() {
            let (_, later) =
                self.removed_backends.get_or_insert_with(|| (Instant::now() + SCAN_DELAY, BTreeMap::new()));
            later.entry(number).or_default().extend(removed);
        }
        tunnel_result?;
        Ok(remote.iter().try_for_each(|remote| segment.prune_remote_tasks(remote))?)
    }

    pub fn remove(&mut self, number: u16) -> Result<(), OverlayError> {
        for member in self.members.values_mut() {
            member.bridge_ports.remove(&number);
        }
        self.segments.remove(&number).map_or(Ok(()), OverlaySegment::remove)?;
        Ok(())
    }

    pub fn has_member(&self, task: &str) -> bool {
        self.members.contains_key(task)
    }

    /// Registers a task that has not joined any network yet.
    pub fn add_member(&mut self, task: &str, member: OverlayMember) {
        self.members.entry(task.to_owned()).or_insert(member);
    }

    /// Connects a task to a network. Returns the network's namespace, which keeps it alive across a swarmd restart.
    pub fn join(&mut self, task: &str, number: u16, address: Ipv4Addr) -> Result<OwnedFd, OverlayError> {
        let unknown = OverlayError::UnknownNetwork { number };
        let Some(segment) = self.segments.get_mut(&number) else { return Err(unknown) };
        let Some(overlay) = &segment.overlay else { return Err(unknown) };
        let (subnet, ipv6_subnet, mut services) =
            (overlay.subnet, overlay.ipv6_subnet, overlay.services.clone());
        let (ports, held_ports) = (port_backends(task, overlay), overlay.held_ports.clone());
        services.extend(affinity_backends(task, overlay, &changed_services(None, overlay)));
        let member =
            self.members.get_mut(task).ok_or_else(|| TaskError::NotAttached { name: task.to_owned() })?;
        member.addresses.insert(number, address);
        member.block_clients(number, overlay)?;
        let address = Ipv4Net::new(address, subnet.prefix_len()).expect("the length is that of a network");
        let port = segment.connect(&mut member.route_socket, member.netns.as_fd(), address)?;
        member.bridge_ports.insert(number, port);
        if let Some(subnet) = ipv6_subnet {
            member.balancer.add_ipv6(subnet)?;
        }
        member.balancer.replace_services(subnet, &services)?;
        member.balancer.replace_ports(subnet, ports)?;
        member.balancer.hold_ports(&held_ports)?;
        segment.netns.try_clone().map_err(OverlayError::Namespace)
    }

    /// Moves the task's default route to a network that it has joined with `address`.
    pub fn set_primary(
        &mut self,
        task: &str,
        number: u16,
        address: Ipv4Addr,
        gateway: Ipv4Addr,
        uplink: Uplink,
    ) -> Result<(), OverlayError> {
        let ipv6_subnet =
            self.segments.get(&number).ok_or(OverlayError::UnknownNetwork { number })?.ipv6_subnet;
        let member =
            self.members.get_mut(task).ok_or_else(|| TaskError::NotAttached { name: task.to_owned() })?;
        member.set_primary(PrimaryNetwork { uplink, address, gateway, ipv6_subnet })
    }

    /// Unregisters a task from all networks except `numbers`. The caller must delete the interfaces. Returns whether the
    /// task had a primary network with another address than `primary`.
    pub fn retain(
        &mut self,
        task: &str,
        numbers: &[u16],
        primary: Option<Ipv4Addr>,
    ) -> Result<bool, NetlinkError> {
        let Some(member) = self.members.get_mut(task) else { return Ok(false) };
        member.bridge_ports.retain(|number, _| numbers.contains(number));
        let subnet = |number| Some(self.segments.get(number)?.overlay.as_ref()?.subnet);
        member.balancer.retain_services(&numbers.iter().filter_map(subnet).collect::<Vec<_>>())?;
        Ok(member.primary_network.take_if(|it| Some(it.address) != primary).is_some())
    }

    /// Unregisters a task and returns its interfaces, which the caller must delete.
    pub fn leave(&mut self, task: &str) -> Option<RemovedMember> {
        let member = self.members.remove(task)?;
        let port =
            |(number, port): (&u16, &u32)| Some((Arc::clone(&self.segments.get(number)?.netns), *port));
        let bridge_ports = member.bridge_ports.iter().filter_map(port).collect();
        Some(RemovedMember { bridge_ports, member })
    }

    /// Restores the desired state of every network. Returns the number of remote tasks that were unreachable.
    pub fn repair(&mut self) -> Result<usize, NetlinkError> {
        let mut repaired = 0;
        for (&number, segment) in &mut self.segments {
            let Some(overlay) = &segment.overlay else { continue };
            let remote = self.underlays.remote_tasks(overlay);
            let config = self.underlays.tunnel_config(self.params, number, overlay);
            segment.bring_up()?;
            segment.refresh()?;
            if let Ok((underlay, vxlan, mtu)) = config {
                let mac = tunnel_mac(self.params.node_index);
                segment.connect_tunnel(&mut underlay.route_socket, vxlan, mac, mtu)?;
            }
            repaired += segment.add_remote_tasks(&remote)?;
            segment.prune_remote_tasks(&remote)?;
        }
        // Ignore errors, because each failed reload was already logged when the update first failed.
        self.members.values_mut().for_each(|member| drop(member.balancer.reload_if_stale()));
        self.audit_members();
        Ok(repaired)
    }

    /// Restores tables that tasks have flushed, as VPN software does on startup. Resumes where the last audit stopped.
    fn audit_members(&mut self) {
        let deadline = Instant::now() + AUDIT_TIME_LIMIT;
        let (later, earlier): (Vec<_>, Vec<_>) =
            self.members.iter_mut().partition(|(task, _)| **task > self.last_audited_task);
        for (task, member) in later.into_iter().chain(earlier) {
            if member.balancer.repair().is_ok_and(|was_changed| was_changed) {
                tracing::warn!(
                    task,
                    "a task changed the load-balancing rules (nftables) in its network namespace; swarmd \
                     restored them"
                );
            }
            if member.repair_primary().is_ok_and(|was_changed| was_changed) {
                tracing::warn!(
                    task,
                    "a task's routes or nftables rules for traffic outside the cluster were changed; \
                     swarmd restored them"
                );
            }
            if Instant::now() >= deadline {
                return self.last_audited_task.clone_from(task);
            }
        }
    }

    pub fn describe(&self) -> impl Iterator<Item = String> {
        self.segments.iter().map(|(number, segment)| {
            let members = self.members.iter().filter(|(_, member)| member.bridge_ports.contains_key(number));
            let members: Vec<&str> = members.map(|(task, _)| task.as_str()).collect();
            format!("{number:>4}  {segment}  local tasks: {}", members.join(" "))
        })
    }

    /// Returns the time at which [`Self::take_flow_cleanups`] next returns work.
    pub fn flow_cleanup_due(&self) -> Option<Instant> {
        self.removed_backends.as_ref().map(|(due, _)| *due)
    }

    pub fn is_member(&self, task: &str, network: u16) -> bool {
        self.members.get(task).is_some_and(|it| it.bridge_ports.contains_key(&network))
    }

    /// Returns a cleanup for each task that may be connecting to a removed backend, after [`SCAN_DELAY`].
    pub fn take_flow_cleanups(&mut self) -> Vec<FlowCleanup> {
        let Some((_, removed)) = self.removed_backends.take_if(|(due, _)| *due <= Instant::now()) else {
            return Vec::new();
        };
        let network_cleanups = |(number, tasks)| {
            let tasks = Arc::new(tasks);
            let members =
                self.members.values().filter(move |member| member.bridge_ports.contains_key(&number));
            members.map(move |member| member.flow_cleanup(Attempts::ToBackends(Arc::clone(&tasks))))
        };
        removed.into_iter().flat_map(network_cleanups).collect()
    }

    /// A task whose table cannot be read is left to the audit.
    pub fn reused_port_cleanups(&mut self) -> Vec<FlowCleanup> {
        let cleanup = |member: &mut OverlayMember| {
            let mut flows = member.balancer.misdirected_flows().ok()?;
            // The task may translate other connections itself.
            let overlays =
                || member.addresses.keys().filter_map(|it| self.segments.get(it)?.overlay.as_ref());
            flows.retain(|(address, _)| overlays().any(|it| it.subnet.contains(address)));
            (!flows.is_empty()).then(|| member.flow_cleanup(Attempts::FromReusedPorts(flows)))
        };
        self.members.values_mut().filter_map(cleanup).collect()
    }

    pub fn teardown(&mut self) -> Result<(), NetlinkError> {
        self.members.clear();
        while let Some((_, segment)) = self.segments.pop_first() {
            segment.remove()?;
        }
        Ok(())
    }
}
