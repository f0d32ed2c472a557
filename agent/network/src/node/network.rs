//! Opens a node's network, applies mesh and overlay updates, reports its state, and removes it.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use parking_lot::Mutex;
use swarm_model::ClusterEncryption;

use super::kernel_state::NetworkState;
use super::netns_pool::{NetnsPool, PreparedNetns};
use super::repair_loop::RepairThread;
use super::ruleset::{DataPathParams, NO_TRANSIT_CHAINS};
use super::tunnel::{TUNNEL_OVERHEAD, Tunnel, TunnelSpec};
use super::{FirewallSocket, cleanup, foreign_firewalls, forwarding, kernel_features, kernel_probe};
use crate::address_plan::AddressPlan;
use crate::listeners::HostIps;
use crate::netlink::{NetlinkError, Socket, Subsystem};
use crate::nft::TABLE;
use crate::overlay::{MIN_IPV6_MTU, Overlay, OverlayMember, Overlays, Underlay, VxlanParams};
use crate::tunnels::{self, PeerConfig, WireguardTunnels};
use crate::{
    Mesh, MeshError, NodeNetworkConfig, OpenError, OverlayError, OverlayReport, PortStats, Protocol, netns,
};

/// The packet size that every IPv4 host must accept (RFC 791), in bytes.
const MIN_MTU: u16 = 576;

/// The size of the TCP and IPv6 headers: 20 + 40 bytes.
const TCP_OVERHEAD: u16 = 60;

const NO_IPV6_WARNING: &str = "IPv6 or IPv6 forwarding is disabled on this host, or the MTU is too small: this node serves \
     published ports over IPv4 only, and IPv6 connections that other nodes route to its tasks may \
     fail";

/// The cluster's network configuration in this node's kernel. It stays in effect after a drop or process exit, except
/// for namespaces without a process. The next daemon of the same version adopts it.
#[derive(Debug)]
pub struct NodeNetwork {
    pub(super) state: Arc<Mutex<NetworkState>>,
    /// The overlay networks. They have their own lock so that large ones do not delay task starts. Lock `state` first.
    pub(super) overlays: Arc<Mutex<Overlays>>,
    /// The tunnel endpoints last passed to `overlays`. Lock this before `state` and `overlays`.
    tunnel_endpoints: Mutex<BTreeMap<u16, Ipv4Addr>>,
    /// The WireGuard tunnels to other nodes. Lock this before all fields above.
    pub(super) wireguard: Mutex<WireguardState>,
    watcher: RepairThread,
    pub(super) pool: NetnsPool,
    /// A namespace for the next task with a primary network, whose interface order differs from the pool's. It is
    /// prepared when such a task ends, so that a request does not wait for it in a wake. Lock this before `state`.
    pub(super) spare_for_primary: Mutex<Option<(PreparedNetns, OverlayMember)>>,
    pub(super) host_netns: OwnedFd,
}

#[derive(Debug, Default)]
pub(super) struct WireguardState {
    /// The other nodes' addresses and keys from the last `apply_mesh`, or `None` before the first call.
    pub(super) peer_config: Option<PeerConfig>,
    /// The WireGuard tunnels, or `None` if no network needs them.
    pub(super) tunnels: Option<WireguardTunnels>,
    /// The endpoints of the WireGuard tunnels, as last passed to the overlay networks.
    pub(super) endpoints: BTreeMap<u16, Ipv4Addr>,
}

impl NodeNetwork {
    /// Creates or adopts the node's network in the calling thread's network namespace. The state of an earlier process
    /// stays in effect until the first [`Self::apply_mesh`] and [`Self::remove_strays`]. Changes by other software are
    /// repaired immediately from now on.
    pub fn open(config: NodeNetworkConfig, mut firewall: FirewallSocket) -> Result<Self, OpenError> {
        let address_plan = AddressPlan::new(config.pool)?;
        address_plan.check_node_index(config.index)?;
        if address_plan.pool().contains(&config.data_address) {
            let (address, pool) = (config.data_address, address_plan.pool());
            return Err(OpenError::DataAddressInPool { address, pool });
        }
        let mut route = Socket::open(Subsystem::Route)?;
        let chains = crate::nft::read::base_chains(firewall.socket())?;
        let mut forwarding_was_off =
            NO_TRANSIT_CHAINS.map(|name| chains.iter().any(|it| it.table == TABLE && it.name == name));
        forwarding_was_off[0] |= forwarding::enable_forwarding()?;
        let mtu = tunnel_mtu(&config, &mut route)?;
        let ipv6 = config.ipv6.filter(|_| {
            mtu >= MIN_IPV6_MTU
                && forwarding::has_ipv6()
                && forwarding::enable_ipv6_forwarding()
                    .inspect(|was_off| forwarding_was_off[1] |= was_off)
                    .is_ok()
        });
        // Limit the MTU to what userspace WireGuard supports, because any other node may be using it.
        let encrypted_mtu = mtu
            .saturating_sub(TUNNEL_OVERHEAD + tunnels::WIREGUARD_OVERHEAD)
            .min(tunnels::MAX_USERSPACE_MTU - TUNNEL_OVERHEAD);
        let parameters = DataPathParams {
            address_plan,
            node_index: config.index,
            vni: config.vni,
            vxlan_port: config.vxlan_port,
            ipv6,
            encryption: ClusterEncryption::Off,
            encrypted_mss: encrypted_mtu.saturating_sub(TCP_OVERHEAD),
            allow_metadata: config.allow_metadata,
            guards_public_addresses: config.guards_public_addresses,
            forwarding_was_off,
            egress_hook: config.use_egress_hook && kernel_probe::has_egress_hook()?,
        };
        let spec = TunnelSpec { parameters, data_address: config.data_address, mtu };
        let tunnel = Tunnel::open(&mut route, &spec)?;
        let pool = NetnsPool::start(config.spare_namespaces, mtu)?;
        let mut warnings = foreign_firewalls::find_conflicts(&mut route, firewall.socket(), address_plan)?;
        if ipv6.is_none() && config.ipv6.is_some() {
            warnings.push(NO_IPV6_WARNING.to_owned());
        }
        for warning in &warnings {
            tracing::warn!(node.index = config.index, "{warning}");
        }
        let state = NetworkState::load(route, firewall, tunnel, &config)?;
        crate::conntrack::shorten_close_timeout();
        crate::shared_tables::raise_limits();
        let tunnel_endpoints = Mutex::new(state.tunnel_endpoints());
        let underlay = Underlay {
            route_socket: Socket::open(Subsystem::Route)?,
            local_address: config.data_address,
            mtu,
            nodes: state.tunnel_endpoints(),
        };
        let numbers = VxlanParams { node_index: config.index, base_vni: config.vni, port: config.vxlan_port };
        let overlays = Arc::new(Mutex::new(Overlays::new(numbers, underlay)));
        let state = Arc::new(Mutex::new(state));
        let watcher = RepairThread::start(Arc::clone(&state), Arc::clone(&overlays))?;
        Ok(Self {
            state,
            overlays,
            tunnel_endpoints,
            wireguard: Mutex::default(),
            watcher,
            pool,
            spare_for_primary: Mutex::default(),
            host_netns: netns::current().map_err(OpenError::Watcher)?,
        })
    }

    /// Programs `mesh` into the kernel. The kernel's work is proportional to the changes since the last mesh.
    pub fn apply_mesh(&self, mesh: &Mesh) -> Result<(), MeshError> {
        self.state.lock().apply_mesh(mesh)?;
        self.sync_tunnel_endpoints()?;
        let latest = PeerConfig {
            nodes: mesh.nodes.clone(),
            keys: mesh.tunnel_keys.clone(),
            renew_before: mesh.rotate_keys_before,
            eager_handshakes: mesh.encryption == ClusterEncryption::Starting,
        };
        let mut wireguard = self.wireguard.lock();
        wireguard.tunnels.iter_mut().for_each(|tunnels| tunnels.set_peers(&latest));
        wireguard.peer_config = Some(latest);
        Ok(())
    }

    /// Passes the nodes' tunnel endpoints to the overlay networks, taking their lock only if the endpoints changed.
    pub(super) fn sync_tunnel_endpoints(&self) -> Result<(), NetlinkError> {
        let mut latest = self.tunnel_endpoints.lock();
        let endpoints = self.state.lock().tunnel_endpoints();
        if *latest != endpoints {
            latest.clone_from(&endpoints);
            self.overlays.lock().set_nodes(endpoints)?;
        }
        Ok(())
    }

    /// Programs the overlay network with this ID, or removes it if `overlay` is `None`. Open connections continue.
    pub fn apply_overlay(&self, number: u16, overlay: Option<&Overlay>) -> Result<(), OverlayError> {
        let mut overlays = self.overlays.lock();
        let was_idle = overlays.flow_cleanup_due().is_none();
        let applied = match overlay {
            Some(overlay) => overlays.apply(number, overlay),
            None => overlays.remove(number),
        };
        if was_idle && overlays.flow_cleanup_due().is_some() {
            self.watcher.wake();
        }
        applied
    }

    /// Takes over an earlier process's overlay network without interrupting its traffic, and returns its numeric ID.
    /// Returns `None` if this node already has the network or `netns` is not an overlay namespace.
    pub fn adopt_overlay(&self, netns: OwnedFd) -> Result<Option<u16>, OverlayError> {
        self.overlays.lock().adopt(netns)
    }

    /// This node's address in the tunnel and in the namespace of the encrypted tunnels.
    pub fn tunnel_address(&self) -> Ipv4Addr {
        let parameters = self.state.lock().tunnel.parameters;
        parameters.address_plan.tunnel_address(parameters.node_index)
    }

    /// Returns the address and TCP port at which the kernel of the node with this index answers through the tunnel.
    pub fn probe_target(&self, index: u16) -> (Ipv4Addr, swarm_model::DataPort) {
        let parameters = self.state.lock().tunnel.parameters;
        (parameters.address_plan.tunnel_address(index), swarm_model::DataPort(parameters.vxlan_port))
    }

    /// Returns the HTTP proxy's address, the only one on this node that may connect to task ports directly.
    pub fn proxy_address(&self) -> Ipv4Addr {
        let parameters = self.state.lock().tunnel.parameters;
        parameters.address_plan.proxy_address(parameters.node_index)
    }

    /// Returns the address at which the node with this index serves other nodes. See [`Self::attach_service`].
    pub fn service_address(&self, index: u16) -> Ipv4Addr {
        self.state.lock().tunnel.parameters.address_plan.service_address(index)
    }

    /// Returns the host addresses of the published ports that are restricted to certain addresses.
    pub fn host_ips(&self) -> HostIps {
        self.state.lock().tables.ip_restrictions.effective().clone()
    }

    pub fn repair_count(&self) -> u64 {
        self.state.lock().repair_count
    }

    /// Describes the parts of the mesh and task routing that are missing in the kernel. Empty unless a repair failed.
    pub fn describe_drift(&self) -> Result<Vec<String>, OpenError> {
        self.state.lock().describe_drift()
    }

    pub fn port_stats(&self) -> Result<Vec<PortStats>, OpenError> {
        Ok(self.state.lock().port_stats()?)
    }

    /// Counts a published port's backends. `None` if this node serves the port only on loopback or not at all.
    pub fn backend_count(&self, port: (Protocol, u16)) -> Option<usize> {
        self.state.lock().external_backend_count(port)
    }

    /// Returns the data address of the peer node with this index, if the node is known.
    pub fn data_address(&self, index: u16) -> Option<Ipv4Addr> {
        self.state.lock().tables.peers.get(&index).copied()
    }

    pub fn node_index(&self) -> u16 {
        self.state.lock().tunnel.parameters.node_index
    }

    /// Reports the health and connection counters of one of this node's overlay networks.
    pub fn inspect_overlay(&self, number: u16) -> Result<OverlayReport, OverlayError> {
        let nodes = self.state.lock().tables.peers.clone();
        self.overlays.lock().report(number, &nodes)
    }

    /// Formats the configuration as human-readable text. The rules come from memory, everything else from the kernel.
    pub fn dump(&self) -> Result<String, OpenError> {
        let mut text = self.state.lock().dump()?;
        text.push_str("\nnetworks\n");
        text.extend(self.overlays.lock().describe().map(|line| line + "\n"));
        Ok(text)
    }

    /// Lists a node's kernel objects in the calling thread's namespace. The list is empty after [`Self::teardown`].
    pub fn kernel_objects() -> Result<Vec<String>, OpenError> {
        cleanup::list_kernel_objects()
    }

    /// Stops repairs and releases the nftables tables, so that any swarmd version can take them over or flush them.
    pub fn hand_over(self) -> Result<(), OpenError> {
        drop(self.watcher);
        drop(self.pool);
        self.state.lock().hand_over()
    }

    /// Removes everything that this node created in the kernel, including task networks.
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
            .ok_or(OpenError::NoInterface { address: config.data_address })?,
    };
    let min_mtu = MIN_MTU + TUNNEL_OVERHEAD;
    if underlay < min_mtu {
        return Err(OpenError::MtuTooSmall { mtu: underlay, min_mtu });
    }
    Ok(underlay - TUNNEL_OVERHEAD)
}
