//! Creates task network namespaces in advance: creating one takes milliseconds, assigning its address microseconds.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::thread::JoinHandle;

use ipnet::{IpNet, Ipv6Net};
use parking_lot::{Condvar, Mutex};
use swarm_model::embed_in_ipv6;

use super::routing_entries::{InterfaceSettings, ReversePathFilter, RoutingEntry};
use super::ruleset::POOLED_GROUP;
use crate::error::PrepareError;
use crate::netlink::address::Address;
use crate::netlink::link::{self, LOOPBACK_INDEX, Mac, VethEnd};
use crate::netlink::neighbour::Neighbour;
use crate::netlink::route::{MAIN_TABLE, RTPROT_STATIC, Route, RouteTarget, default_destination};
use crate::netlink::{Batch, IpFamily, NetlinkError, Socket, Subsystem};
use crate::netns;
use crate::sysctl::Sysctl;

/// Each veth pair is a separate link, so all pairs can use the same two MAC addresses.
pub const NODE_END_MAC: Mac = [0x02, 0xfe, 0, 0, 0, 1];
pub const TASK_END_MAC: Mac = [0x02, 0xfe, 0, 0, 0, 2];
/// The name template of the node's end of a veth pair. The kernel substitutes the first free number.
const NODE_VETH_TEMPLATE: &str = "swt%d";
/// The wildcard that matches the node's end of every veth pair in firewall rules.
pub const NODE_VETH_PATTERN: &str = "swt*";
/// The name of the task's end of the veth pair.
pub const TASK_VETH_NAME: &str = "gw";
/// Programs often take the first interface that the kernel lists, so this index puts the task's end after its overlay
/// interfaces. Some kernels sort by the lowest byte of the index.
const GATEWAY_IFINDEX: u32 = 255;
/// The task's next hop. It is link-local, so it cannot collide with other addresses.
const NEXT_HOP: IpAddr = IpAddr::V4(Ipv4Addr::new(169, 254, 1, 1));
pub const IPV6_NEXT_HOP: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1));
/// Sysctls that allow unprivileged ping and binding to ports below 1024, as in Docker containers.
const NAMESPACE_SYSCTLS: [(&str, &str); 2] =
    [("net/ipv4/ip_unprivileged_port_start", "0"), ("net/ipv4/ping_group_range", "0 2147483647")];
/// Set to 0 so that router advertisements from other tasks cannot change a task's routes. Missing without IPv6.
const ACCEPT_RA_SYSCTL: &str = "net/ipv6/conf/default/accept_ra";

/// A task namespace that is fully configured except for its address.
#[derive(Debug)]
pub struct PreparedNetns {
    pub netns: OwnedFd,
    /// A route netlink socket opened inside the namespace.
    socket: Socket,
    /// The index of the task's end of the veth pair, inside the namespace.
    task_interface: u32,
    /// The index of the node's end of the veth pair.
    pub node_interface: u32,
}

impl PreparedNetns {
    /// Assigns `mac`, `address` and the derived IPv6 address. Returns the namespace and the host-side veth index.
    pub fn assign(
        mut self,
        address: Ipv4Addr,
        ipv6: Option<Ipv6Net>,
        mac: Mac,
    ) -> Result<(OwnedFd, u32), NetlinkError> {
        let mut batch = Batch::new();
        if mac != TASK_END_MAC {
            link::set_mac(&mut batch, self.task_interface, mac);
            Neighbour { interface: self.task_interface, address: NEXT_HOP, mac: NODE_END_MAC }
                .set(&mut batch);
        }
        Address { interface: self.task_interface, address: IpNet::from(IpAddr::V4(address)) }.add(&mut batch);
        self.socket.execute(batch)?;
        if let Some(subnet) = ipv6 {
            add_ipv6(&mut self.socket, self.task_interface, address, subnet)?;
        }
        Ok((self.netns, self.node_interface))
    }
}

/// Creates namespaces in a background thread and keeps some ready.
#[derive(Debug)]
pub struct NetnsPool {
    shared: Arc<PoolShared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct PoolShared {
    state: Mutex<PoolState>,
    changed: Condvar,
}

#[derive(Debug)]
struct PoolState {
    ready: VecDeque<PreparedNetns>,
    target_size: usize,
    waiter_count: usize,
    /// The error of the last attempt, which the next caller receives.
    error: Option<PrepareError>,
    closed: bool,
}

impl PoolState {
    fn has_work(&self) -> bool {
        self.ready.len() < self.target_size + self.waiter_count
            && (self.error.is_none() || self.waiter_count > 0)
    }
}

impl NetnsPool {
    /// Starts a thread that keeps `target_size` namespaces ready, connected to the calling thread's namespace.
    pub fn start(target_size: usize, mtu: u16) -> Result<Self, PrepareError> {
        let node_netns = netns::current().map_err(PrepareError::Namespace)?;
        let socket = Socket::open(Subsystem::Route)?;
        let state = PoolState {
            ready: VecDeque::with_capacity(target_size),
            target_size,
            waiter_count: 0,
            error: None,
            closed: false,
        };
        let shared = Arc::new(PoolShared { state: Mutex::new(state), changed: Condvar::new() });
        let worker = PoolWorker { node_netns, socket, mtu };
        let thread = std::thread::Builder::new()
            .name("netns-pool".to_owned())
            .spawn({
                let shared = Arc::clone(&shared);
                swarm_vital::thread("network namespace pool", move || worker.run(&shared))
            })
            .map_err(PrepareError::Namespace)?;
        Ok(Self { shared, thread: Some(thread) })
    }

    /// Takes a namespace from the pool, and blocks if none is ready.
    pub fn acquire(&self) -> Result<PreparedNetns, PrepareError> {
        let mut state = self.shared.state.lock();
        if state.ready.is_empty() {
            state.waiter_count += 1;
            state.error = None;
            self.shared.changed.notify_all();
            self.shared
                .changed
                .wait_while(&mut state, |state| state.ready.is_empty() && state.error.is_none());
            state.waiter_count -= 1;
        }
        let taken = state.ready.pop_front();
        self.shared.changed.notify_all();
        match (taken, state.error.take()) {
            (Some(prepared), _) => Ok(prepared),
            (None, Some(error)) => Err(error),
            (None, None) => unreachable!("the wait ends with a namespace or an error"),
        }
    }
}

impl Drop for NetnsPool {
    fn drop(&mut self) {
        self.shared.state.lock().closed = true;
        self.shared.changed.notify_all();
        if let Some(thread) = self.thread.take() {
            // The panic hook has already reported any panic of the thread.
            let _ = thread.join();
        }
    }
}

struct PoolWorker {
    node_netns: OwnedFd,
    /// A route netlink socket opened in the node's namespace.
    socket: Socket,
    mtu: u16,
}

impl PoolWorker {
    fn run(mut self, shared: &PoolShared) {
        loop {
            let mut state = shared.state.lock();
            shared.changed.wait_while(&mut state, |state| !state.closed && !state.has_work());
            if state.closed {
                return;
            }
            drop(state);
            let result = self.prepare();
            let mut state = shared.state.lock();
            match result {
                Ok(prepared) => state.ready.push_back(prepared),
                Err(error) => {
                    tracing::warn!(
                        error = &error as &dyn std::error::Error,
                        "cannot prepare a network namespace for tasks"
                    );
                    state.error = Some(error);
                }
            }
            shared.changed.notify_all();
        }
    }

    fn prepare(&mut self) -> Result<PreparedNetns, PrepareError> {
        let result = self.enter_and_prepare();
        // Leave the new namespace, or this thread would keep it alive after its task is removed.
        netns::enter(&self.node_netns).map_err(PrepareError::Namespace)?;
        result
    }

    fn enter_and_prepare(&mut self) -> Result<PreparedNetns, PrepareError> {
        let netns = enter_new()?;
        connect_veth(&mut self.socket, netns, Socket::open(Subsystem::Route)?, self.mtu)
    }
}

/// Connects `netns` to the node with a veth pair. `node` is a socket in the node's namespace, `socket` one in `netns`.
pub fn connect_veth(
    node: &mut Socket,
    netns: OwnedFd,
    mut socket: Socket,
    mtu: u16,
) -> Result<PreparedNetns, PrepareError> {
    let mut batch = Batch::new();
    let local_end = VethEnd { name: NODE_VETH_TEMPLATE, mac: Some(NODE_END_MAC), mtu: Some(mtu) };
    let peer_end = VethEnd { name: TASK_VETH_NAME, mac: Some(TASK_END_MAC), mtu: Some(mtu) };
    link::add_veth(&mut batch, local_end, peer_end, netns.as_fd(), POOLED_GROUP, None);
    node.execute(batch)?;
    let (task_interface, node_interface) = veth_indexes(&mut socket)?.ok_or(PrepareError::VethMissing)?;
    configure_veth(node, PreparedNetns { netns, socket, task_interface, node_interface })
}

/// Creates a task namespace on demand. Its veth end is named `interface` and sorts after overlay interfaces.
pub fn create(node_netns: BorrowedFd<'_>, mtu: u16, interface: &str) -> Result<PreparedNetns, PrepareError> {
    let create_netns = || {
        let mut node = Socket::open(Subsystem::Route)?;
        let netns = enter_new()?;
        let mut socket = Socket::open(Subsystem::Route)?;
        let mut batch = Batch::new();
        let local_end = VethEnd { name: interface, mac: Some(TASK_END_MAC), mtu: Some(mtu) };
        let peer_end = VethEnd { name: NODE_VETH_TEMPLATE, mac: Some(NODE_END_MAC), mtu: Some(mtu) };
        link::add_veth_with_index(&mut batch, GATEWAY_IFINDEX, local_end, peer_end, node_netns, POOLED_GROUP);
        socket.execute(batch)?;
        let node_interface = link::find(&mut socket, interface)?.and_then(|link| link.peer);
        let node_interface = node_interface.ok_or(PrepareError::VethMissing)?;
        configure_veth(
            &mut node,
            PreparedNetns { netns, socket, task_interface: GATEWAY_IFINDEX, node_interface },
        )
    };
    netns::within(node_netns, create_netns).map_err(PrepareError::Namespace)?
}

/// Configures both ends of a new pair, except for the task's address.
fn configure_veth(node: &mut Socket, mut prepared: PreparedNetns) -> Result<PreparedNetns, PrepareError> {
    let ifindex = prepared.node_interface;
    let mut batch = Batch::new();
    link::disable_ipv6_autoconf(&mut batch, ifindex);
    RoutingEntry::Interface(node_end_settings(ifindex)).set(&mut batch);
    node.execute(batch)?;
    configure_netns(&mut prepared.socket, prepared.task_interface)?;
    Ok(prepared)
}

pub const fn node_end_settings(index: u32) -> InterfaceSettings {
    // Strict reverse path filtering keeps a task from spoofing its source address.
    InterfaceSettings { index, path_filter: ReversePathFilter::Strict }
}

/// Returns the interface indexes of the task's end (in the socket's namespace) and of the node's end of the veth pair.
pub fn veth_indexes(socket: &mut Socket) -> Result<Option<(u32, u32)>, NetlinkError> {
    let task_end = link::find(socket, TASK_VETH_NAME)?;
    Ok(task_end.and_then(|link| Some((link.index, link.peer?))))
}

/// Moves the calling thread into a new namespace with the sysctls that containers expect.
fn enter_new() -> Result<OwnedFd, PrepareError> {
    netns::enter_new().map_err(PrepareError::Namespace)?;
    let sysctl = Sysctl::open().map_err(PrepareError::Namespace)?;
    for (path, value) in NAMESPACE_SYSCTLS {
        sysctl.set(path, value).map_err(|source| PrepareError::Setting { path, source })?;
    }
    match sysctl.set(ACCEPT_RA_SYSCTL, "0") {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            return Err(PrepareError::Setting { path: ACCEPT_RA_SYSCTL, source });
        }
        Ok(()) | Err(_) => {}
    }
    netns::current().map_err(PrepareError::Namespace)
}

pub fn loopback_only_netns() -> Result<OwnedFd, PrepareError> {
    let create_netns = || {
        let netns = enter_new()?;
        let mut batch = Batch::new();
        link::set_up(&mut batch, LOOPBACK_INDEX, true);
        Socket::open(Subsystem::Route)?.execute(batch)?;
        Ok(netns)
    };
    netns::on_new_thread(|| Ok(create_netns())).map_err(PrepareError::Namespace)?
}

/// Configures the interfaces and routes inside a namespace, but not its address.
fn configure_netns(socket: &mut Socket, ifindex: u32) -> Result<(), NetlinkError> {
    let mut batch = Batch::new();
    link::set_up(&mut batch, LOOPBACK_INDEX, true);
    link::disable_ipv6_autoconf(&mut batch, ifindex);
    link::set_up(&mut batch, ifindex, true);
    add_default_route(&mut batch, ifindex, NEXT_HOP);
    socket.execute(batch)
}

/// Returns the addresses and default routes to a task's gateway interface. `socket` is in the task's namespace.
pub fn restore_gateway(
    socket: &mut Socket,
    address: Ipv4Addr,
    ipv6: Option<Ipv6Net>,
) -> Result<(), NetlinkError> {
    // The repair loop recreates a missing interface.
    let Some((interface, _)) = veth_indexes(socket)? else { return Ok(()) };
    let mut batch = Batch::new();
    Address { interface, address: IpNet::from(IpAddr::V4(address)) }.add(&mut batch);
    add_default_route(&mut batch, interface, NEXT_HOP);
    socket.execute(batch)?;
    ipv6.map_or(Ok(()), |subnet| add_ipv6(socket, interface, address, subnet))
}

/// Adds a default route through `next_hop`, with its neighbour entry.
fn add_default_route(batch: &mut Batch, interface: u32, next_hop: IpAddr) {
    Neighbour { interface, address: next_hop, mac: NODE_END_MAC }.set(batch);
    let routes = [
        (next_hop.into(), RouteTarget::Interface(interface)),
        (default_destination(IpFamily::from_address(next_hop)), RouteTarget::Gateway(next_hop, interface)),
    ];
    for (destination, target) in routes {
        Route { destination, table: MAIN_TABLE, target, source: None, protocol: RTPROT_STATIC }
            .replace(batch);
    }
}

/// Adds the IPv6 address derived from `address` and a default route, idempotently. `socket` is in the task's namespace.
pub fn add_ipv6(
    socket: &mut Socket,
    interface: u32,
    address: Ipv4Addr,
    subnet: Ipv6Net,
) -> Result<(), NetlinkError> {
    let mut batch = Batch::new();
    Address { interface, address: IpNet::from(IpAddr::V6(embed_in_ipv6(subnet, address))) }.add(&mut batch);
    add_default_route(&mut batch, interface, IPV6_NEXT_HOP);
    socket.execute(batch)
}
