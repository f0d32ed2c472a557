//! One node's data path.
//!
//! The memory of what is programmed is the measure: an operation changes it, then makes the kernel equal, in one nf_tables
//! transaction. If the kernel refuses a change because somebody else has been at our tables, the tables are loaded anew
//! from memory, whole, in one transaction that established connections do not notice.

mod counters;
mod dump;
mod firewall_socket;
pub(crate) mod foreign_firewalls;
pub(crate) mod forwarding;
mod host_ips;
mod host_programs;
pub(crate) mod kernel_features;
pub(crate) mod kernel_probe;
mod kernel_state;
mod leftovers;
mod mesh;
mod netns_pool;
mod occupied_ports;
mod refusals;
mod repair;
mod repair_loop;
mod routing_entries;
mod ruleset;
mod sealed_device;
mod sealing;
mod set_elements;
mod task_networks;
mod tunnel;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use parking_lot::Mutex;
use swarm_model::{ClusterEncryption, TunnelKey};

use crate::address_plan::AddressPlan;
use crate::listeners::HostIps;
use crate::netlink::{NetlinkError, Socket, Subsystem};
use crate::netns;
use crate::nft::TABLE;
use crate::overlay::{
    LEAST_IPV6_MTU, Member, NameSockets, Numbers, Overlay, OverlayError, Overlays, Underlay,
};
use crate::tunnels::{self, Told, TunnelError, Tunnels};
use crate::{
    HostPort, Mesh, MeshError, NodeNetworkConfig, OpenError, OverlayReport, PortFigures, Protocol, Target,
    TaskError,
};
pub use firewall_socket::FirewallSocket;
use kernel_state::State;
use netns_pool::Pool;
pub use netns_pool::loopback_alone;
use repair_loop::Watcher;
pub(crate) use ruleset::{DEV_PROXY, LOOPBACK, SEALED, TUNNEL};
use ruleset::{NO_ROUTER, Parameters};
use tunnel::{TUNNEL_OVERHEAD, Tunnel, Wanted};

/// Every host has to take packets of this size (RFC 791), so no link is smaller.
const LEAST_MTU: u16 = 576;

/// Headers of TCP and IPv6 in a packet: 20 + 40 bytes.
const TCP_OVERHEAD: u16 = 60;

/// In place of a task's name, for what the node itself serves.
const SERVICE: &str = "node";

const NO_IPV6: &str = "IPv6 or IPv6 forwarding is disabled on this host, or the MTU is too small: this node serves \
     published ports over IPv4 only, and IPv6 connections that other nodes route to its tasks may \
     fail";

/// Everything that this node has in its kernel for the cluster. Dropping it leaves all of that in force, as the end of its
/// process does; only namespaces without a process go. The next one of the same version goes on with it.
#[derive(Debug)]
pub struct NodeNetwork {
    state: Arc<Mutex<State>>,
    /// With a lock of its own: a network with thousands of tasks holds up no other start. Taken after that of `state`, if both
    /// are.
    overlays: Arc<Mutex<Overlays>>,
    /// As `overlays` were told last. Its lock is taken before those above.
    tunnel_ends: Mutex<BTreeMap<u16, Ipv4Addr>>,
    /// To other nodes, for networks that are encrypted. Its lock is taken before those above.
    encrypted: Mutex<Encrypted>,
    watcher: Watcher,
    pool: Pool,
    warnings: Vec<String>,
    /// The node's own namespace.
    host: OwnedFd,
}

#[derive(Debug, Default)]
struct Encrypted {
    /// By the last mesh; `None`: there was none.
    told: Option<Told>,
    /// `None`: no network needs them.
    tunnels: Option<Tunnels>,
    /// Where they end, as the networks were told last.
    ends: BTreeMap<u16, Ipv4Addr>,
}

impl NodeNetwork {
    /// Creates or adopts the node's network in the calling thread's network namespace. What an earlier process of this
    /// node programmed stays in force until the first [`Self::apply_mesh`] and [`Self::sweep`]. From then on what other software
    /// changes about it is put right at once.
    pub fn open(config: NodeNetworkConfig, mut firewall: FirewallSocket) -> Result<Self, OpenError> {
        let plan = AddressPlan::new(config.pool)?;
        plan.check(config.index)?;
        if plan.pool().contains(&config.data_address) {
            return Err(OpenError::DataAddressInPool { address: config.data_address, pool: plan.pool() });
        }
        let mut route = Socket::open(Subsystem::Route)?;
        let chains = crate::nft::read::base_chains(firewall.socket())?;
        let mut was_no_router =
            NO_ROUTER.map(|name| chains.iter().any(|it| it.table == TABLE && it.name == name));
        was_no_router[0] |= forwarding::enable_forwarding()?;
        let mtu = tunnel_mtu(&config, &mut route)?;
        let ipv6 = config.ipv6.filter(|_| {
            mtu >= LEAST_IPV6_MTU
                && forwarding::has_ipv6()
                && forwarding::enable_ipv6_forwarding().inspect(|was_off| was_no_router[1] |= was_off).is_ok()
        });
        // Any peer may run WireGuard in userspace.
        let sealed_mtu = mtu
            .saturating_sub(TUNNEL_OVERHEAD + tunnels::OVERHEAD)
            .min(tunnels::MAX_USERSPACE_MTU - TUNNEL_OVERHEAD);
        let parameters = Parameters {
            plan,
            index: config.index,
            vni: config.vni,
            vxlan_port: config.vxlan_port,
            ipv6,
            encryption: ClusterEncryption::Off,
            sealed_segment: sealed_mtu.saturating_sub(TCP_OVERHEAD),
            open_metadata: config.open_metadata,
            was_no_router,
            egress_hook: config.egress_hook && kernel_probe::has_egress_hook()?,
        };
        let wanted = Wanted { parameters, data_address: config.data_address, mtu };
        let tunnel = Tunnel::open(&mut route, &wanted)?;
        let pool = Pool::start(config.prepared, mtu)?;
        let mut warnings = foreign_firewalls::obstacles(&mut route, firewall.socket(), plan)?;
        if ipv6.is_none() && config.ipv6.is_some() {
            warnings.push(NO_IPV6.to_owned());
        }
        for warning in &warnings {
            tracing::warn!(node.index = config.index, "{warning}");
        }
        let state = State::load(route, firewall, tunnel, &config)?;
        crate::conntrack::forget_resets_soon();
        crate::shared_tables::enlarge();
        let tunnel_ends = Mutex::new(state.ends());
        let underlay = Underlay {
            route: Socket::open(Subsystem::Route)?,
            local: config.data_address,
            mtu,
            nodes: state.ends(),
        };
        let numbers = Numbers { index: config.index, vni: config.vni, port: config.vxlan_port };
        let overlays = Arc::new(Mutex::new(Overlays::new(numbers, underlay)));
        let state = Arc::new(Mutex::new(state));
        let watcher = Watcher::start(Arc::clone(&state), Arc::clone(&overlays))?;
        let host = netns::current().map_err(OpenError::Watcher)?;
        Ok(Self { state, overlays, tunnel_ends, encrypted: Mutex::default(), watcher, pool, warnings, host })
    }

    /// Things of the machine that will keep traffic from flowing, each with what to do about it.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Makes the kernel's mesh equal to `mesh`; the kernel's work is proportional to what differs from the last one.
    pub fn apply_mesh(&self, mesh: &Mesh) -> Result<(), MeshError> {
        self.state.lock().apply_mesh(mesh)?;
        self.follow_tunnel_ends()?;
        let told = Told {
            nodes: mesh.nodes.clone(),
            keys: mesh.tunnel_keys.clone(),
            renew_before: mesh.renew_before,
            wants_sessions: mesh.encryption == ClusterEncryption::Starting,
        };
        let mut encrypted = self.encrypted.lock();
        encrypted.tunnels.iter_mut().for_each(|tunnels| tunnels.tell(&told));
        encrypted.told = Some(told);
        Ok(())
    }

    /// Tells the networks where the tunnels to other nodes end, if that is news: most changes of the mesh need not wait for them.
    fn follow_tunnel_ends(&self) -> Result<(), NetlinkError> {
        let mut told = self.tunnel_ends.lock();
        let ends = self.state.lock().ends();
        if *told != ends {
            told.clone_from(&ends);
            self.overlays.lock().set_nodes(ends)?;
        }
        Ok(())
    }

    /// Makes a namespace for [`Self::open_tunnels`], which the caller has somebody hold. Gives whether the kernel encrypts there; if not,
    /// a process has to ([`crate::tunnels::DEVICES`]).
    pub fn tunnel_namespace(&self) -> Result<(OwnedFd, bool), TunnelError> {
        tunnels::namespace(&mut self.state.lock().route)
    }

    /// From now on, networks that are encrypted reach other nodes, through this namespace. Gives whether the kernel encrypts there.
    pub fn open_tunnels(&self, netns: OwnedFd) -> Result<bool, TunnelError> {
        let mut encrypted = self.encrypted.lock();
        let (parameters, mtu) = {
            let state = self.state.lock();
            (state.tunnel.parameters, state.tunnel.mtu + TUNNEL_OVERHEAD - tunnels::OVERHEAD)
        };
        let port = parameters.vxlan_port.wrapping_add(1);
        let place = tunnels::Place { plan: parameters.plan, index: parameters.index, port, mtu };
        let mut tunnels = Tunnels::open(netns, place)?;
        encrypted.told.iter().for_each(|told| tunnels.tell(told));
        let is_new = !tunnels.has_keys();
        self.seal(&tunnels, is_new)?;
        encrypted.ends = tunnels.ends()?;
        let underlay = Underlay {
            route: tunnels.socket()?,
            local: Ipv4Addr::UNSPECIFIED,
            mtu: tunnels.mtu() - TUNNEL_OVERHEAD,
            nodes: encrypted.ends.clone(),
        };
        self.overlays.lock().set_encrypted(underlay, is_new)?;
        let is_kernels = tunnels.is_kernels();
        encrypted.tunnels = Some(tunnels);
        Ok(is_kernels)
    }

    /// Makes the way from this node's other tunnels into the encrypted ones.
    fn seal(&self, tunnels: &Tunnels, is_new: bool) -> Result<(), TunnelError> {
        let mtu = tunnels.mtu() - TUNNEL_OVERHEAD;
        Ok(self.state.lock().open_sealing(&mut tunnels.socket()?, self.host.as_fd(), mtu, is_new)?)
    }

    /// Does what is due about encrypted tunnels, which is to be asked for once a second. Gives this node's keys there, the oldest first;
    /// `None`: it has no such tunnels.
    pub fn tend_tunnels(&self) -> Result<Option<Vec<TunnelKey>>, TunnelError> {
        let mut encrypted = self.encrypted.lock();
        let Encrypted { tunnels: Some(tunnels), ends: told, .. } = &mut *encrypted else { return Ok(None) };
        let keys = tunnels.tend()?;
        if self.state.lock().sealing.device.is_none() {
            self.seal(tunnels, false)?;
        }
        let ends = tunnels.ends()?;
        if *told != ends {
            told.clone_from(&ends);
            self.overlays.lock().set_encrypted_nodes(ends)?;
        }
        if let Some(met) = tunnels.met() {
            self.state.lock().set_met(met.clone())?;
            self.follow_tunnel_ends()?;
        }
        Ok(Some(keys))
    }

    /// Numbers of the nodes to which this one still speaks in the clear, while encryption of everything starts; `None`: that does not.
    pub fn in_clear(&self) -> Option<BTreeSet<u16>> {
        self.state.lock().in_clear()
    }

    /// Whether frames to other nodes need the encrypted tunnels, whatever network they are of.
    pub fn encrypts_everything(&self) -> bool {
        self.state.lock().tunnel.parameters.encryption != ClusterEncryption::Off
    }

    /// Nothing is encrypted any more.
    pub fn close_tunnels(&self) -> Result<(), TunnelError> {
        self.encrypted.lock().tunnels = None;
        self.overlays.lock().close_encrypted();
        Ok(self.state.lock().close_sealing()?)
    }

    /// Makes the kernel's part of a network equal to this; `None`: no task of this node is on it any more. Connections to a task
    /// that a service lost go on.
    pub fn apply_overlay(&self, number: u16, overlay: Option<&Overlay>) -> Result<(), OverlayError> {
        let mut overlays = self.overlays.lock();
        let was_idle = overlays.release_due().is_none();
        let applied = match overlay {
            Some(overlay) => overlays.apply(number, overlay),
            None => overlays.remove(number),
        };
        if was_idle && overlays.release_due().is_some() {
            self.watcher.wake();
        }
        applied
    }

    /// Joins an attached task to a network with this address; it may have been joined already. Gives what keeps the network
    /// while this process is gone: something that lives as long as the task has to hold it, for [`Self::adopt_overlay`].
    pub fn join(&self, name: &str, number: u16, address: Ipv4Addr) -> Result<OwnedFd, OverlayError> {
        let netns = self.state.lock().netns(name)?;
        if !self.overlays.lock().has_member(name) {
            let member = Member::open(netns)?;
            self.overlays.lock().add_member(name, member);
            // It may have been detached meanwhile, and then nobody else takes it off.
            let is_attached = self.state.lock().tasks.contains_key(name);
            if !is_attached {
                self.detach(name)?;
            }
        }
        self.overlays.lock().join(name, number, address)
    }

    /// Takes over a network of an earlier process, with all that goes on in it. Gives its number; `None`: this node has it, or
    /// the file is something else.
    pub fn adopt_overlay(&self, netns: OwnedFd) -> Result<Option<u16>, OverlayError> {
        self.overlays.lock().adopt(netns)
    }

    /// Keeps an attached task from beginning anything through its gateway: published ports lead to it, and it answers.
    pub fn confine(&self, name: &str) -> Result<(), TaskError> {
        self.state.lock().confine(name)
    }

    /// A copy of an attached task's namespace.
    pub fn namespace(&self, name: &str) -> Result<OwnedFd, TaskError> {
        self.state.lock().netns(name)
    }

    /// Opens what a task that has joined a network asks for names.
    pub fn name_sockets(&self, name: &str) -> Result<NameSockets, TaskError> {
        let netns = self.state.lock().netns(name)?;
        NameSockets::open(&netns).map_err(|source| TaskError::Namespace { name: name.to_owned(), source })
    }

    /// Makes a network namespace for task `name`, with its gateway device holding `address`. The caller's copy of the
    /// namespace is for the container's processes; this keeps another until [`Self::detach`].
    pub fn attach(&self, name: &str, address: Ipv4Addr) -> Result<OwnedFd, TaskError> {
        self.state.lock().check_free(name, address)?;
        let prepared =
            self.pool.take().map_err(|source| TaskError::Prepare { name: name.to_owned(), source })?;
        self.state.lock().attach(name, address, prepared)
    }

    /// A closed UDP port at every node's service address. Other nodes test the tunnel with datagrams that it refuses.
    pub const PROBE_PORT: u16 = 9;

    /// Makes a namespace in which this node serves other nodes, which reach `ports` there through the tunnel, as they reach
    /// tasks: no firewall has to know of it. Tasks and the world outside do not reach it. It goes with the last one who
    /// holds it.
    pub fn attach_service(&self, ports: &[u16]) -> Result<(OwnedFd, Ipv4Addr), TaskError> {
        let parameters = self.state.lock().tunnel.parameters;
        let address = parameters.plan.service_address(parameters.index);
        self.detach(SERVICE)?;
        let netns = self.attach(SERVICE, address)?;
        let target = |port: &u16| Target { protocol: Protocol::Tcp, target_port: *port };
        let probe = Target { protocol: Protocol::Udp, target_port: Self::PROBE_PORT };
        self.set_targets(SERVICE, &ports.iter().map(target).chain([probe]).collect::<Vec<_>>())?;
        Ok((netns, address))
    }

    /// Makes a network namespace that reaches what tasks reach, and that nobody reaches. There is room for eight at a time.
    pub fn attach_outbound(&self, name: &str) -> Result<OwnedFd, TaskError> {
        // Build steps expect `eth0`, as in Docker.
        let prepared = self.create_namespace(name, "eth0")?;
        let mut state = self.state.lock();
        let parameters = state.tunnel.parameters;
        let mut addresses = parameters.plan.outbound_addresses(parameters.index);
        let free = addresses.find(|address| state.tasks.values().all(|task| task.address != *address));
        let address = free.ok_or_else(|| TaskError::Full { name: name.to_owned() })?;
        state.attach(name, address, prepared)
    }

    /// This node's address in the tunnel and in the namespace of the encrypted tunnels.
    pub fn tunnel_address(&self) -> Ipv4Addr {
        let parameters = self.state.lock().tunnel.parameters;
        parameters.plan.tunnel_address(parameters.index)
    }

    /// The only address on this node that may connect to the targets of tasks without a published port in between.
    pub fn proxy_address(&self) -> Ipv4Addr {
        let parameters = self.state.lock().tunnel.parameters;
        parameters.plan.proxy_address(parameters.index)
    }

    /// Where another node serves: see [`Self::attach_service`].
    pub fn service_address(&self, index: u16) -> Ipv4Addr {
        self.state.lock().tunnel.parameters.plan.service_address(index)
    }

    /// Takes over the network of a task that an earlier process of this node attached.
    pub fn adopt(&self, name: &str, address: Ipv4Addr, netns: OwnedFd) -> Result<(), TaskError> {
        self.state.lock().adopt(name, address, netns)
    }

    /// Replaces the list of ports of an attached task that other nodes may reach.
    pub fn set_targets(&self, name: &str, targets: &[Target]) -> Result<(), TaskError> {
        self.state.lock().set_targets(name, targets)
    }

    /// Replaces the list of this node's ports that lead to an attached task.
    pub fn set_host_ports(&self, name: &str, ports: &[HostPort]) -> Result<(), TaskError> {
        self.state.lock().set_host_ports(name, ports)
    }

    /// The addresses of the ports that are not published at all addresses.
    pub fn host_ips(&self) -> HostIps {
        self.state.lock().tables.restrictions.effective().clone()
    }

    /// Removes a task's rules at once and lets its namespace go. Unknown names are nothing to do.
    pub fn detach(&self, name: &str) -> Result<(), TaskError> {
        let detached = self.state.lock().detach(name);
        let left = self.overlays.lock().leave(name);
        detached.and(left.map_or(Ok(()), |left| left.disconnect(name)))
    }

    /// Removes the devices and rules of tasks that are neither attached nor adopted. Gives the number of devices.
    pub fn sweep(&self) -> Result<usize, TaskError> {
        self.state.lock().sweep()
    }

    /// How often something had to be restored that other software had changed.
    pub fn repairs(&self) -> u64 {
        self.state.lock().repairs
    }

    /// What the kernel lacks of the routing mesh and of what leads to tasks, in words: nothing, unless it cannot be restored.
    pub fn differences(&self) -> Result<Vec<String>, OpenError> {
        self.state.lock().differences()
    }

    /// Of every published port that this node serves.
    pub fn port_figures(&self) -> Result<Vec<PortFigures>, OpenError> {
        Ok(self.state.lock().figures()?)
    }

    /// How many tasks get this node's connections to a published port; `None`: it serves it at most on loopback.
    pub fn backends_of(&self, port: (Protocol, u16)) -> Option<usize> {
        self.state.lock().external_backends_of(port)
    }

    /// Where other nodes reach the tunnel of this one; `None`: the node is not known.
    pub fn data_address(&self, index: u16) -> Option<Ipv4Addr> {
        self.state.lock().tables.peers.get(&index).copied()
    }

    /// This node's number.
    pub fn index(&self) -> u16 {
        self.state.lock().tunnel.parameters.index
    }

    /// How this node does on a network that it has.
    pub fn examine_overlay(&self, number: u16) -> Result<OverlayReport, OverlayError> {
        let nodes = self.state.lock().tables.peers.clone();
        self.overlays.lock().examine(number, &nodes)
    }

    /// What is programmed, as text for people: the rules from memory, everything else from the kernel.
    pub fn dump(&self) -> Result<String, OpenError> {
        let mut text = self.state.lock().dump()?;
        text.push_str("\nnetworks\n");
        text.extend(self.overlays.lock().describe().map(|line| line + "\n"));
        Ok(text)
    }

    /// What a node has left in the calling thread's namespace, a line each: nothing after [`Self::teardown`].
    pub fn leftovers() -> Result<Vec<String>, OpenError> {
        leftovers::list()
    }

    /// Ends as [`Self::drop`] does, but leaves tables that belong to nobody: they stay without their socket, and every version
    /// can take them over. A flush of the machine's rules takes them away.
    pub fn hand_over(self) -> Result<(), OpenError> {
        drop(self.watcher);
        drop(self.pool);
        self.state.lock().hand_over()
    }

    /// Removes everything that this node made in the kernel, task networks included.
    pub fn teardown(self) -> Result<(), OpenError> {
        drop(self.watcher);
        drop(self.pool);
        self.overlays.lock().teardown()?;
        self.state.lock().teardown()
    }
}

fn tunnel_mtu(config: &NodeNetworkConfig, route: &mut Socket) -> Result<u16, OpenError> {
    let underlay = match config.mtu {
        Some(mtu) => mtu,
        None => kernel_features::underlay_mtu(route, config.data_address)?
            .ok_or(OpenError::NoDevice { address: config.data_address })?,
    };
    let least = LEAST_MTU + TUNNEL_OVERHEAD;
    if underlay < least {
        return Err(OpenError::MtuTooSmall { mtu: underlay, least });
    }
    Ok(underlay - TUNNEL_OVERHEAD)
}
