//! One overlay network on this node: a bridge and a VXLAN interface in a dedicated namespace without addresses, routes
//! or firewall. Other software on the host cannot affect it, and the subnets of networks may overlap.
//!
//! There is no learning or flooding. The bridge and the VXLAN interface have static forwarding entries for all tasks,
//! and the VXLAN interface replies to ARP and NDP requests for remote tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display, Formatter};
use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use backon::{BlockingRetryable, ConstantBuilder};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use swarm_errors::ignore_not_found;
use swarm_model::embed_in_ipv6;

use super::Overlay;
use super::balancer::ServiceChanges;
use crate::netlink::address::Address;
use crate::netlink::link::{self, Ipv4Setting, Link, Mac, VethEnd, Vxlan};
use crate::netlink::neighbour::{self, Neighbour, VxlanFdbEntry};
use crate::netlink::{Batch, NetlinkError, Socket, Subsystem};
use crate::{OverlayError, netns};

const BRIDGE_NAME: &str = "br0";
const TUNNEL_INTERFACE: &str = "vx0";
/// The name templates of the bridge's and the task's end of a veth pair. The kernel substitutes the first free number.
const BRIDGE_PORT_TEMPLATE: &str = "task%d";
const TASK_VETH_TEMPLATE: &str = "eth%d";
/// The sysctl that passes bridged packets through iptables. It is on in new namespaces if the host has `br_netfilter`.
const BRIDGE_NETFILTER_SYSCTL: &str = "/proc/sys/net/bridge/bridge-nf-call-iptables";
/// How long to wait for a VNI to become free. The kernel destroys a namespace and its VXLAN interface asynchronously.
const VNI_RELEASE_TIMEOUT: Duration = Duration::from_millis(500);
const VNI_RETRY_DELAY: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub struct OverlaySegment {
    pub netns: Arc<OwnedFd>,
    /// A route netlink socket opened in the network's namespace.
    route_socket: Socket,
    bridge_index: u32,
    /// The index of the VXLAN interface, or `None` if it was deleted along with the namespace that it sends from.
    tunnel_index: Option<u32>,
    mtu: u16,
    pub ipv6_subnet: Option<Ipv6Net>,
    /// The network's last desired state, or `None` if it was taken over from an earlier process and not updated yet.
    pub overlay: Option<Overlay>,
    /// Whether the last update failed to make some remote tasks reachable.
    pub needs_resync: bool,
    /// The remote tasks that are programmed in the kernel, each with its node's tunnel endpoint.
    remote_tasks: BTreeMap<Ipv4Addr, Ipv4Addr>,
    /// Service addresses that belonged to a task and have had no backend since.
    former_task_addresses: BTreeSet<Ipv4Addr>,
}

pub fn task_mac(address: Ipv4Addr) -> Mac {
    let [a, b, c, d] = address.octets();
    [0x02, 0x42, a, b, c, d]
}

/// Returns the task's address on the network that `link` leads to, or `None` for any other interface of the task.
pub fn overlay_address(link: &Link) -> Option<Ipv4Addr> {
    let mac = link.mac.filter(|_| link.peer.is_some() && link.name.starts_with("eth"))?;
    let [_, _, a, b, c, d] = mac;
    Some(Ipv4Addr::new(a, b, c, d)).filter(|address| task_mac(*address) == mac)
}

impl OverlaySegment {
    /// Creates the network's namespace, bridge and tunnel. The tunnel sends from the namespace of `route`.
    pub fn create(route: &mut Socket, vxlan: Vxlan, mac: Mac, mtu: u16) -> Result<Self, OverlayError> {
        let created = netns::on_new_thread(|| {
            netns::enter_new()?;
            // The file is missing if the host has not loaded `br_netfilter`.
            ignore_not_found(fs::write(BRIDGE_NETFILTER_SYSCTL, "0"))?;
            Ok((netns::current()?, Socket::open(Subsystem::Route)))
        });
        let (netns, inside) = created.map_err(OverlayError::Namespace)?;
        let mut inside = inside?;
        let mut batch = Batch::new();
        link::add_bridge(&mut batch, BRIDGE_NAME, vxlan.vni);
        inside.execute(batch)?;
        let mut segment = Self::open(netns, inside)?.ok_or(OverlayError::InterfaceMissing)?;
        let mut batch = Batch::new();
        link::disable_ipv6_autoconf(&mut batch, segment.bridge_index);
        link::set_up(&mut batch, segment.bridge_index, true);
        segment.route_socket.execute(batch)?;
        segment.connect_tunnel(route, vxlan, mac, mtu)?;
        Ok(segment)
    }

    /// Creates the network's VXLAN interface if it is missing. The interface sends from the namespace of `route`.
    pub fn connect_tunnel(
        &mut self,
        route: &mut Socket,
        vxlan: Vxlan,
        mac: Mac,
        mtu: u16,
    ) -> Result<(), NetlinkError> {
        if self.tunnel_index.is_some() {
            return Ok(());
        }
        add_tunnel(route, vxlan, mac, mtu, self.netns.as_fd())?;
        // If the interface was deleted again, the next repair recreates it.
        let Some(created) = link::find(&mut self.route_socket, TUNNEL_INTERFACE)? else { return Ok(()) };
        let mut batch = Batch::new();
        link::disable_ipv6_autoconf(&mut batch, created.index);
        link::attach_to_bridge(&mut batch, created.index, self.bridge_index, true);
        link::set_up(&mut batch, created.index, true);
        self.route_socket.execute(batch)?;
        (self.tunnel_index, self.mtu) = (Some(created.index), mtu);
        self.remote_tasks.clear();
        Ok(())
    }

    /// Deletes the VXLAN interface if it used the closed WireGuard tunnels, without waiting for the kernel to do so.
    pub fn remove_encrypted_tunnel(&mut self) -> Result<(), NetlinkError> {
        let found = link::find(&mut self.route_socket, TUNNEL_INTERFACE)?;
        let is_encrypted = |link: &Link| link.vxlan.is_some_and(|vxlan| vxlan.local.is_unspecified());
        let mut batch = Batch::new();
        if let Some(found) = found.filter(is_encrypted) {
            link::delete(&mut batch, found.index);
            self.tunnel_index = None;
        }
        self.route_socket.execute(batch)
    }

    /// Deletes the VXLAN interface if it sends from a former data address of the node instead of `local`.
    pub fn remove_stale_tunnel(&mut self, local: Ipv4Addr) -> Result<(), NetlinkError> {
        let is_stale =
            |link: &Link| link.vxlan.is_some_and(|it| !it.local.is_unspecified() && it.local != local);
        let Some(stale) = link::find(&mut self.route_socket, TUNNEL_INTERFACE)?.filter(is_stale) else {
            return Ok(());
        };
        let mut batch = Batch::new();
        link::delete(&mut batch, stale.index);
        self.tunnel_index = None;
        self.route_socket.execute(batch)
    }

    /// Adopts a namespace that an earlier process created. Returns `None` if it is not an overlay namespace.
    pub fn adopt(netns: OwnedFd) -> Result<Option<Self>, OverlayError> {
        let inside = netns::within(netns.as_fd(), || Socket::open(Subsystem::Route));
        Ok(Self::open(netns, inside.map_err(OverlayError::Namespace)??)?)
    }

    fn open(netns: OwnedFd, mut route_socket: Socket) -> Result<Option<Self>, NetlinkError> {
        let links = link::list(&mut route_socket)?;
        let find = |name| links.iter().find(|link| link.name == name);
        let Some(bridge_index) = find(BRIDGE_NAME) else { return Ok(None) };
        let tunnel_index = find(TUNNEL_INTERFACE);
        let mtu = u16::try_from(tunnel_index.unwrap_or(bridge_index).mtu).unwrap_or(u16::MAX);
        let (bridge_index, tunnel_index) =
            (bridge_index.index, tunnel_index.map(|tunnel_index| tunnel_index.index));
        let (ipv6_subnet, overlay, remote_tasks) = (None, None, BTreeMap::new());
        let mut segment = Self {
            netns: Arc::new(netns),
            route_socket,
            bridge_index,
            tunnel_index,
            mtu,
            ipv6_subnet,
            overlay,
            needs_resync: false,
            former_task_addresses: BTreeSet::new(),
            remote_tasks,
        };
        segment.refresh()?;
        Ok(Some(segment))
    }

    /// Reads the network's VNI from the VXLAN interface, or from the bridge's group if that interface is missing.
    pub fn vni(&mut self) -> Result<Option<u32>, NetlinkError> {
        let links = link::list(&mut self.route_socket)?;
        let tunnel_vni = links.iter().find_map(|link| Some(link.vxlan?.vni));
        let bridge_vni = links.iter().find(|link| link.index == self.bridge_index).map(|bridge| bridge.group);
        Ok(tunnel_vni.or(bridge_vni.filter(|group| *group != 0)))
    }

    /// Reloads the VXLAN interface's index and the programmed remote tasks from the kernel.
    pub fn refresh(&mut self) -> Result<(), NetlinkError> {
        self.tunnel_index = link::find(&mut self.route_socket, TUNNEL_INTERFACE)?.map(|tunnel| tunnel.index);
        let ends = neighbour::vxlan_fdb_entries(&mut self.route_socket)?;
        let ends: BTreeMap<Mac, Ipv4Addr> = ends.into_iter().map(|end| (end.mac, end.remote)).collect();
        let neighbours = neighbour::list_neighbours(&mut self.route_socket)?;
        let addresses: BTreeSet<IpAddr> = neighbours.iter().map(|it| it.address).collect();
        let ipv6 = self.ipv6_subnet;
        let known = neighbours.iter().filter_map(|it| match it.address {
            IpAddr::V4(address) if it.mac == task_mac(address) => Some(address),
            IpAddr::V4(_) | IpAddr::V6(_) => None,
        });
        let has_ipv6_entry =
            |address| ipv6.is_none_or(|subnet| addresses.contains(&embed_in_ipv6(subnet, address).into()));
        let known = known.filter(|&address| has_ipv6_entry(address));
        self.remote_tasks =
            known.filter_map(|address| Some((address, *ends.get(&task_mac(address))?))).collect();
        Ok(())
    }

    pub fn bring_up(&mut self) -> Result<(), NetlinkError> {
        let mut batch = Batch::new();
        for name in [BRIDGE_NAME, TUNNEL_INTERFACE] {
            if let Some(down) = link::find(&mut self.route_socket, name)?.filter(|link| !link.up) {
                link::set_up(&mut batch, down.index, true);
            }
        }
        self.route_socket.execute(batch)
    }

    pub fn describe_drift(
        &mut self,
        wanted: &BTreeMap<Ipv4Addr, Ipv4Addr>,
    ) -> Result<Vec<String>, NetlinkError> {
        self.refresh()?;
        let links = link::list(&mut self.route_socket)?;
        let is_up = |interface| links.iter().any(|link| link.index == interface && link.up);
        let lost =
            wanted.iter().filter(|&(address, node)| self.remote_tasks.get(address) != Some(node)).count();
        let parts = [
            (!is_up(self.bridge_index), "the bridge is missing or down".to_owned()),
            (!self.tunnel_index.is_some_and(is_up), "the VXLAN interface is missing or down".to_owned()),
            (lost > 0, format!("forwarding entries for {lost} tasks on other nodes are missing")),
        ];
        Ok(parts.into_iter().filter_map(|(applies, text)| applies.then_some(text)).collect())
    }

    /// Returns the former task addresses that become service addresses with backends. Call it before `overlay` changes.
    pub fn take_reused_addresses(&mut self, changes: &ServiceChanges<'_>) -> BTreeSet<Ipv4Addr> {
        let mut redirected = BTreeSet::new();
        for (address, backends) in changes {
            let was_task = self.overlay.as_ref().is_some_and(|it| it.endpoints.contains_key(address));
            match backends.filter(|_| self.former_task_addresses.contains(address) || was_task) {
                Some(backends) if backends.is_empty() => self.former_task_addresses.insert(*address),
                Some(_) => redirected.insert(*address) && self.former_task_addresses.remove(address),
                None => self.former_task_addresses.remove(address),
            };
        }
        redirected
    }

    /// Makes the `wanted` remote tasks reachable. Returns the number of added or changed tasks.
    pub fn add_remote_tasks(&mut self, wanted: &BTreeMap<Ipv4Addr, Ipv4Addr>) -> Result<usize, NetlinkError> {
        let Some(tunnel) = self.tunnel_index else { return Ok(0) };
        let new = wanted.iter().filter(|&(address, node)| self.remote_tasks.get(address) != Some(node));
        let new: Vec<(Ipv4Addr, Ipv4Addr)> = new.map(|(&address, &node)| (address, node)).collect();
        let mut batch = Batch::new();
        for &(address, node) in &new {
            let (end, neighbours) = self.remote_task_entries(tunnel, address, node);
            end.set(&mut batch);
            neighbours.for_each(|neighbour| neighbour.set(&mut batch));
        }
        self.route_socket.execute(batch)?;
        let count = new.len();
        self.remote_tasks.extend(new);
        Ok(count)
    }

    /// Removes the entries of remote tasks that are not in `wanted`.
    pub fn prune_remote_tasks(&mut self, wanted: &BTreeMap<Ipv4Addr, Ipv4Addr>) -> Result<(), NetlinkError> {
        let Some(tunnel) = self.tunnel_index else { return Ok(()) };
        let mut batch = Batch::new();
        for (&address, &node) in self.remote_tasks.iter().filter(|(address, _)| !wanted.contains_key(address))
        {
            let (end, neighbours) = self.remote_task_entries(tunnel, address, node);
            neighbours.for_each(|neighbour| neighbour.delete(&mut batch));
            end.delete(&mut batch);
        }
        self.route_socket.execute(batch)?;
        self.remote_tasks.retain(|address, _| wanted.contains_key(address));
        Ok(())
    }

    /// Returns the forwarding entry and the neighbour entries for a remote task.
    fn remote_task_entries(
        &self,
        interface: u32,
        address: Ipv4Addr,
        node: Ipv4Addr,
    ) -> (VxlanFdbEntry, impl Iterator<Item = Neighbour> + use<>) {
        let mac = task_mac(address);
        let ipv6_address = self.ipv6_subnet.map(|subnet| embed_in_ipv6(subnet, address).into());
        let addresses = [Some(address.into()), ipv6_address].into_iter().flatten();
        let neighbours = addresses.map(move |address| Neighbour { interface, address, mac });
        (VxlanFdbEntry { interface, mac, remote: node }, neighbours)
    }

    /// Connects `netns` to the bridge if necessary, and returns the port's index. `inside` is a socket in `netns`.
    pub fn connect(
        &mut self,
        inside: &mut Socket,
        netns: BorrowedFd<'_>,
        address: Ipv4Net,
    ) -> Result<u32, OverlayError> {
        let mac = task_mac(address.addr());
        let find_task_end = |links: Vec<Link>| links.into_iter().find(|link| link.mac == Some(mac));
        let end = match find_task_end(link::list(inside)?) {
            Some(end) if self.has_port_for(&end)? => end,
            stray => {
                let mut batch = Batch::new();
                stray.iter().for_each(|stray| link::delete(&mut batch, stray.index));
                inside.execute(batch)?;
                self.add_port(netns, mac)?;
                find_task_end(link::list(inside)?).ok_or(OverlayError::InterfaceMissing)?
            }
        };
        let port = end.peer.ok_or(OverlayError::InterfaceMissing)?;
        let mut batch = Batch::new();
        link::disable_ipv6_autoconf(&mut batch, port);
        link::attach_to_bridge(&mut batch, port, self.bridge_index, false);
        neighbour::set_bridge_fdb(&mut batch, port, mac);
        link::set_up(&mut batch, port, true);
        self.route_socket.execute(batch)?;
        let mut batch = Batch::new();
        link::disable_ipv6_autoconf(&mut batch, end.index);
        // By default, a task does not route between its networks or reply to ARP for its addresses on other networks.
        let settings = [(Ipv4Setting::Forwarding, 0), (Ipv4Setting::ArpIgnore, 1)];
        link::set_ipv4_settings(&mut batch, end.index, &settings);
        Address { interface: end.index, address: address.into() }.add(&mut batch);
        link::set_up(&mut batch, end.index, true);
        if let Some(subnet) = self.ipv6_subnet {
            let (address, prefix_len) =
                (IpAddr::from(embed_in_ipv6(subnet, address.addr())), address.prefix_len());
            // Use the IPv4 subnet's size, so that a task cannot fill the neighbour table that all namespaces share.
            let address = IpNet::new(address, 96 + prefix_len)
                .expect("an IPv4 address has 32 bits, and an IPv6 one 128");
            Address { interface: end.index, address }.add(&mut batch);
        }
        inside.execute(batch)?;
        Ok(port)
    }

    fn has_port_for(&mut self, task_end: &Link) -> Result<bool, NetlinkError> {
        let Some(index) = task_end.peer else { return Ok(false) };
        let port = link::by_index(&mut self.route_socket, index)?;
        Ok(port.is_some_and(|port| port.peer == Some(task_end.index)))
    }

    fn add_port(&mut self, netns: BorrowedFd<'_>, mac: Mac) -> Result<(), NetlinkError> {
        let mut batch = Batch::new();
        let bridge_end = VethEnd { name: BRIDGE_PORT_TEMPLATE, mac: None, mtu: Some(self.mtu) };
        let task_end = VethEnd { name: TASK_VETH_TEMPLATE, mac: Some(mac), mtu: Some(self.mtu) };
        link::add_veth(&mut batch, bridge_end, task_end, netns, 0, Some(self.bridge_index));
        self.route_socket.execute(batch)
    }

    /// Deletes the interfaces, which frees the VNI immediately even if another process holds the namespace.
    pub fn remove(mut self) -> Result<(), NetlinkError> {
        let mut batch = Batch::new();
        self.tunnel_index
            .iter()
            .chain([&self.bridge_index])
            .for_each(|&interface| link::delete(&mut batch, interface));
        self.route_socket.execute(batch)
    }
}

impl Display for OverlaySegment {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        let remote = self.remote_tasks.len();
        match &self.overlay {
            Some(Overlay { subnet, services, .. }) => {
                write!(formatter, "{subnet}  services: {}  tasks on other nodes: {remote}", services.len())
            }
            None => {
                write!(formatter, "(subnet unknown since swarmd restarted)  tasks on other nodes: {remote}")
            }
        }
    }
}

fn add_tunnel(
    route: &mut Socket,
    vxlan: Vxlan,
    mac: Mac,
    mtu: u16,
    netns: BorrowedFd<'_>,
) -> Result<(), NetlinkError> {
    let deadline = Instant::now() + VNI_RELEASE_TIMEOUT;
    let add = || {
        let mut batch = Batch::new();
        link::add_vxlan(&mut batch, TUNNEL_INTERFACE, vxlan, mac, mtu, Some(netns));
        route.execute(batch)
    };
    let attempts = add.retry(ConstantBuilder::new().with_delay(VNI_RETRY_DELAY).without_max_times());
    attempts.when(|error| error.errno() == Some(libc::EEXIST) && Instant::now() < deadline).call()
}
