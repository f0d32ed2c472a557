//! WireGuard tunnels to the other nodes, for encrypted networks and for cluster-wide encryption.
//!
//! The tunnels are in a dedicated namespace whose only exits are the WireGuard interfaces. Encrypted networks send and
//! receive their VXLAN packets there, so no routing or firewall mistake can leak a frame or admit a forged one. The
//! namespace reuses the gateway pool: the first address of a node's block is its destination address, and the next two
//! are its source addresses, one per key slot.
//!
//! During a key rotation, a node has two keys, each with a separate interface and port. Traffic to a peer switches to
//! the new key only after a handshake, so no packet waits for one ([`key_choice`]). Managers take no part in the
//! switch.

mod backend;
mod key_choice;
mod peers;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use ipnet::Ipv4Net;
use swarm_errors::ignore_not_found;
use swarm_model::TunnelKey;
use thiserror::Error;

use crate::address_plan::AddressPlan;
use crate::netlink::address::Address;
use crate::netlink::link::{self, LOOPBACK_INDEX};
use crate::netlink::route::{self, SWARM_PROTOCOL};
pub use crate::netlink::wireguard::{
    Key, Peer, PeerStatus, WireguardChange, WireguardIdentity, WireguardStatus,
};
use crate::netlink::{Batch, NetlinkError, Socket, Subsystem};
use crate::netns;
use backend::WireguardBackend;
pub use backend::{WIREGUARD_INTERFACES, WireguardResponse};
use key_choice::KeyCombination;
pub use peers::NatConfig;

/// The bytes that WireGuard over IPv4 adds: IP header, UDP header, and WireGuard's header and tag (20 + 8 + 32).
pub const WIREGUARD_OVERHEAD: u16 = 60;

/// The userspace WireGuard process drops packets that do not fit its 4,096-byte buffers.
pub const MAX_USERSPACE_MTU: u16 = 4_000;

/// The age at which a node rotates its key.
const KEY_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);
/// The maximum session lifetime (WireGuard's `REJECT_AFTER_TIME`). Packets for an old key may arrive for this long.
const SESSION_LIFETIME: Duration = Duration::from_secs(180);
/// The maintenance interval while a key rotation or handshake is pending.
const BUSY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The namespace's sysctls: no forwarding except on relays, no reverse path filter (source addresses have no routes), and
/// no IPv6, which would send unsolicited packets.
const NAMESPACE_SYSCTLS: [(&str, &str); 4] = [
    ("/proc/sys/net/ipv4/ip_forward", "0"),
    ("/proc/sys/net/ipv4/conf/all/rp_filter", "0"),
    ("/proc/sys/net/ipv4/conf/default/rp_filter", "0"),
    ("/proc/sys/net/ipv6/conf/default/disable_ipv6", "1"),
];

#[derive(Debug, Error)]
pub enum TunnelError {
    #[error("cannot access the network namespace of the WireGuard tunnels")]
    Namespace(#[source] io::Error),
    #[error("a WireGuard interface for encrypted networks is missing on this node")]
    InterfaceMissing,
    #[error("the userspace WireGuard process is not responding")]
    Process(#[source] io::Error),
    #[error("the userspace WireGuard process rejected the request: {0}")]
    Rejected(String),
    #[error("cannot generate a WireGuard key")]
    Key(#[source] io::Error),
    #[error("cannot set up WireGuard tunnels")]
    Netlink(#[from] NetlinkError),
}

#[derive(Debug, Clone, Copy)]
pub struct TunnelParams {
    pub plan: AddressPlan,
    pub node_index: u16,
    /// The UDP port of the first WireGuard interface. The second interface uses the next port.
    pub port: u16,
    /// The MTU of the WireGuard interfaces, in bytes.
    pub mtu: u16,
}

#[derive(Debug, Clone, Copy)]
struct LocalKey {
    public: TunnelKey,
    /// The creation time in seconds since the Unix epoch. It is stored as the interface's group for the next daemon.
    created_at: u32,
}

/// The peers and key policy that the managers send for the WireGuard tunnels.
#[derive(Debug, Clone, Default)]
pub struct PeerConfig {
    /// The data address of each node, by node index.
    pub nodes: BTreeMap<u16, Ipv4Addr>,
    /// The public keys of each node, oldest first.
    pub keys: BTreeMap<u16, Vec<TunnelKey>>,
    /// Local keys created before this time, in seconds since the Unix epoch, are rotated.
    pub renew_before: u32,
    /// Whether to establish a session with every node, even without traffic to send.
    pub eager_handshakes: bool,
}

#[derive(Debug)]
struct PeerNode {
    address: Ipv4Addr,
    keys: Vec<TunnelKey>,
}

#[derive(Debug)]
pub struct WireguardTunnels {
    params: TunnelParams,
    netns: OwnedFd,
    /// A route netlink socket opened in the tunnels' namespace.
    route_socket: Socket,
    backend: WireguardBackend,
    /// The indexes of the WireGuard interfaces. There are two, so that an old and a new key can coexist.
    interface_indexes: [u32; WIREGUARD_INTERFACES.len()],
    /// This node's keys, oldest first.
    local_keys: Vec<LocalKey>,
    /// The other nodes that have WireGuard keys. `None` until the first [`PeerConfig`] arrives.
    nodes: Option<BTreeMap<u16, PeerNode>>,
    /// Local keys created before this Unix time are rotated.
    renew_before: u32,
    eager_handshakes: bool,
    confirmed_keys: BTreeSet<KeyCombination>,
    /// The peers that have a session with the active keys, or `None` until the first [`PeerConfig`] is applied.
    session_peers: Option<BTreeSet<u16>>,
    next_check: Instant,
    nat: NatConfig,
    /// Whether this node forwards packets between its peers. `None` until the sysctl was set.
    is_relay: Option<bool>,
    own_address: Option<Ipv4Addr>,
    /// The peers whose address has changed since the last update, so that a learned endpoint is outdated.
    moved_peers: BTreeSet<u16>,
}

/// Creates the tunnels' namespace. `route` is a socket in the namespace that connects the nodes. Also returns whether
/// the kernel has WireGuard. If not, a userspace process must provide the interfaces.
pub fn create_namespace(route: &mut Socket) -> Result<(OwnedFd, bool), TunnelError> {
    let created = netns::on_new_thread(|| {
        netns::enter_new()?;
        for (path, value) in NAMESPACE_SYSCTLS {
            ignore_not_found(fs::write(path, value))?;
        }
        netns::current()
    });
    let netns = created.map_err(TunnelError::Namespace)?;
    let mut batch = Batch::new();
    WIREGUARD_INTERFACES.iter().for_each(|name| link::add_wireguard(&mut batch, name, netns.as_fd()));
    match route.execute(batch) {
        Ok(()) => Ok((netns, true)),
        Err(error) if error.errno() == Some(libc::EOPNOTSUPP) => Ok((netns, false)),
        Err(error) => Err(error.into()),
    }
}

impl WireguardTunnels {
    /// Opens a namespace that already has the WireGuard interfaces, and adopts their keys.
    pub fn open(netns: OwnedFd, mut index: TunnelParams) -> Result<Self, TunnelError> {
        let route_socket = netns::within(netns.as_fd(), || Socket::open(Subsystem::Route));
        let mut route_socket = route_socket.map_err(TunnelError::Namespace)??;
        let found = link::list(&mut route_socket)?;
        let mut interface_indexes = [0; WIREGUARD_INTERFACES.len()];
        let mut backend = WireguardBackend::open(&netns)?;
        if !matches!(backend, WireguardBackend::Kernel { .. }) {
            index.mtu = index.mtu.min(MAX_USERSPACE_MTU);
        }
        let mut local_keys = Vec::new();
        for (slot, name) in WIREGUARD_INTERFACES.iter().enumerate() {
            let link = found.iter().find(|link| link.name == *name).ok_or(TunnelError::InterfaceMissing)?;
            interface_indexes[slot] = link.index;
            if link.group != 0
                && let Some(key) = backend.read_state(slot)?.key
            {
                let index = u16::try_from(slot).expect("there are two");
                local_keys.push(LocalKey { public: TunnelKey { index, key }, created_at: link.group });
            }
        }
        local_keys.sort_by_key(|key| key.created_at);
        let mut batch = Batch::new();
        let addresses = [0, 1, 2].map(|offset| index.node_address(index.node_index, offset));
        for address in addresses {
            Address { interface: LOOPBACK_INDEX, address: Ipv4Net::from(address).into() }.add(&mut batch);
        }
        for interface in [LOOPBACK_INDEX].into_iter().chain(interface_indexes) {
            if interface != LOOPBACK_INDEX {
                link::set_mtu(&mut batch, interface, index.mtu);
            }
            link::set_up(&mut batch, interface, true);
        }
        route_socket.execute(batch)?;
        Ok(Self {
            params: index,
            netns,
            route_socket,
            backend,
            interface_indexes,
            local_keys,
            nodes: None,
            renew_before: 0,
            eager_handshakes: false,
            confirmed_keys: BTreeSet::new(),
            session_peers: None,
            next_check: Instant::now(),
            nat: NatConfig::default(),
            is_relay: None,
            own_address: None,
            moved_peers: BTreeSet::new(),
        })
    }

    pub fn has_keys(&self) -> bool {
        !self.local_keys.is_empty()
    }

    pub const fn session_peers(&self) -> Option<&BTreeSet<u16>> {
        self.session_peers.as_ref()
    }

    pub fn open_route_socket(&self) -> Result<Socket, TunnelError> {
        let socket = netns::within(self.netns.as_fd(), || Socket::open(Subsystem::Route));
        Ok(socket.map_err(TunnelError::Namespace)??)
    }

    /// Returns the MTU of the WireGuard interfaces, in bytes.
    pub const fn mtu(&self) -> u16 {
        self.params.mtu
    }

    pub const fn uses_kernel(&self) -> bool {
        matches!(self.backend, WireguardBackend::Kernel { .. })
    }

    /// Returns the VXLAN endpoint of each peer, by node index.
    pub fn endpoints(&mut self) -> Result<BTreeMap<u16, Ipv4Addr>, TunnelError> {
        if let Some(nodes) = &self.nodes {
            return Ok(nodes.keys().map(|index| (*index, self.params.node_address(*index, 0))).collect());
        }
        // The peers are not known yet, so read the routes that an earlier process left.
        let known = route::list_routes(&mut self.route_socket)?
            .into_iter()
            .filter(|route| route.protocol == SWARM_PROTOCOL);
        let ends = known.filter_map(|route| match route.destination.addr() {
            IpAddr::V4(address) => Some((self.params.plan.index_of(address), address)),
            IpAddr::V6(_) => None,
        });
        Ok(ends.collect())
    }

    pub fn set_peers(&mut self, config: &PeerConfig) {
        let others = config.nodes.iter().filter(|(index, _)| **index != self.params.node_index);
        let others = others.filter_map(|(index, address)| {
            Some((*index, PeerNode { address: *address, keys: config.keys.get(index)?.clone() }))
        });
        let moved =
            self.nodes.iter().flatten().filter(|(index, it)| config.nodes.get(index) != Some(&it.address));
        self.moved_peers.extend(moved.map(|(index, _)| *index));
        self.own_address = config.nodes.get(&self.params.node_index).copied();
        self.nodes = Some(others.collect());
        (self.renew_before, self.eager_handshakes) = (config.renew_before, config.eager_handshakes);
        self.next_check = Instant::now();
    }

    /// Rotates keys and updates peers if maintenance is due. Returns this node's keys, oldest first.
    pub fn maintain(&mut self) -> Result<Vec<TunnelKey>, TunnelError> {
        if Instant::now() >= self.next_check {
            self.next_check = Instant::now() + BUSY_CHECK_INTERVAL;
            let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            let now = u32::try_from(since.as_secs()).unwrap_or(u32::MAX);
            self.rotate_keys(now)?;
            let is_pending = self.sync_peers()?;
            if !is_pending && self.local_keys.len() == 1 {
                self.next_check = Instant::now() + IDLE_CHECK_INTERVAL;
            }
        }
        Ok(self.local_keys.iter().map(|key| key.public).collect())
    }

    fn rotate_keys(&mut self, now: u32) -> Result<(), TunnelError> {
        let age = |key: &LocalKey| Duration::from_secs(now.saturating_sub(key.created_at).into());
        match self.local_keys.as_slice() {
            [] => self.create_key(0, now),
            // Also rotate a key dated in the future: the clock was set back, so peers would reject handshakes as
            // replays.
            [only]
                if age(only) > KEY_LIFETIME
                    || only.created_at < self.renew_before
                    || only.created_at > now.max(self.renew_before) =>
            {
                let other = TunnelKey::MAX_PER_NODE - 1 - only.public.index;
                self.create_key(other, now.max(self.renew_before))
            }
            // After a restart, keep the old key until the peers are known.
            [old, new] if age(new) > SESSION_LIFETIME && self.nodes.is_some() => {
                let is_old = age(new) > KEY_LIFETIME * 7;
                let (old, new) = (old.public.index, new.public.index);
                if !is_old && self.is_old_key_needed(old, new)? { Ok(()) } else { self.drop_oldest_key() }
            }
            _ => Ok(()),
        }
    }

    fn create_key(&mut self, place: u16, now: u32) -> Result<(), TunnelError> {
        self.replace_key(place)?;
        let key = self.backend.read_state(place.into())?.key.ok_or(TunnelError::InterfaceMissing)?;
        self.store_creation_time(place, now)?;
        self.local_keys.push(LocalKey { public: TunnelKey { index: place, key }, created_at: now });
        tracing::info!(place, "generated a new WireGuard key for encrypted networks");
        Ok(())
    }

    /// Sets a new random key on the WireGuard interface `slot` and removes all its peers.
    fn replace_key(&mut self, slot: u16) -> Result<(), TunnelError> {
        let mut private_key = Key::default();
        File::open("/dev/urandom")
            .and_then(|mut it| it.read_exact(&mut private_key))
            .map_err(TunnelError::Key)?;
        let known = self.backend.read_state(slot.into())?.peers;
        let identity = Some(WireguardIdentity { private_key, port: self.params.port + slot });
        let remove = known.into_iter().map(|known| known.peer.key).collect();
        self.confirmed_keys.retain(|(identity, _)| *identity != slot);
        self.backend.apply_change(slot.into(), &WireguardChange { identity, remove, set: Vec::new() })
    }

    fn store_creation_time(&mut self, slot: u16, created_at: u32) -> Result<(), TunnelError> {
        let mut batch = Batch::new();
        link::set_group(&mut batch, self.interface_indexes[usize::from(slot)], created_at);
        Ok(self.route_socket.execute(batch)?)
    }

    /// Whether a peer that used the old key has no session with the new key yet, and so may not have received it.
    fn is_old_key_needed(&mut self, old: u16, new: u16) -> Result<bool, TunnelError> {
        let known = self.backend.read_state(old.into())?.peers;
        let has_handshake = |key: &TunnelKey| {
            let found = known.iter().find(|known| known.peer.key == key.key);
            found.is_some_and(|found| found.last_handshake.is_some())
        };
        let has_new_session = |key: &TunnelKey| self.confirmed_keys.contains(&(new, key.key));
        let mut nodes = self.nodes.iter().flat_map(BTreeMap::values);
        Ok(nodes.any(|node| node.keys.iter().any(has_handshake) && !node.keys.iter().any(has_new_session)))
    }

    fn drop_oldest_key(&mut self) -> Result<(), TunnelError> {
        let slot = self.local_keys[0].public.index;
        self.store_creation_time(slot, 0)?;
        self.local_keys.remove(0);
        self.replace_key(slot)
    }
}

impl TunnelParams {
    /// Returns a node's address inside the tunnels: offset 0 receives, and 1 and 2 are the sources for its two keys.
    fn node_address(&self, index: u16, offset: u16) -> Ipv4Addr {
        (self.plan.tunnel_address(index).to_bits() + u32::from(offset)).into()
    }
}
