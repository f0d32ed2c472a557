//! Encrypted tunnels to the other nodes: what networks that are encrypted send through, and all that nodes carry where the cluster asks for it.
//!
//! They are in a network namespace of their own, from which nothing leads out but the devices that encrypt. The tunnel devices of
//! encrypted networks send and receive there, so no mistake in a route or a firewall ever lets a frame of theirs out in the clear,
//! or a forged one in. Addresses are those of the gateway pool, which are free in there: of each node the first of its block is
//! where others send to, and the two after that are from where it sends, one for each place that a key may have.
//!
//! A node changes its key by having two for a while, each in a device with a port of its own. Another node is spoken to by the new one
//! once both have agreed on a session with it, which no packet waits for ([`key_choice`]). No manager has a part in that.

mod device;
mod key_choice;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use ipnet::Ipv4Net;
use swarm_model::TunnelKey;
use thiserror::Error;

use crate::address_plan::AddressPlan;
use crate::netlink::address::Address;
use crate::netlink::link::{self, LOOPBACK_INDEX};
use crate::netlink::route::{self, MAIN_TABLE, ORIGIN, Route, RouteTarget};
pub use crate::netlink::wireguard::{Change, Found, FoundPeer, Key, Own, Peer};
use crate::netlink::{Batch, NetlinkError, Socket, Subsystem};
use crate::netns;
use device::Devices;
pub use device::{Answer, DEVICES};
use key_choice::{Pair, choose};

/// WireGuard over IPv4 adds a header of IP, one of UDP and its own with a checksum: 20 + 8 + 32 bytes.
pub const OVERHEAD: u16 = 60;

/// The userspace WireGuard process drops packets that do not fit its 4,096-byte buffers.
pub const MAX_USERSPACE_MTU: u16 = 4_000;

/// A node has another key after this time.
const KEY_LIFE: Duration = Duration::from_secs(24 * 60 * 60);
/// The longest that a session lasts (`REJECT_AFTER_TIME` of the protocol): so long packets may come that were sent by an old key.
const SESSION_LIFE: Duration = Duration::from_secs(180);
/// Between two looks while keys change, and otherwise.
const CHANGING_PAUSE: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_secs(30);
/// While no session is there with a new key, another one is tried for so often.
const ATTEMPT_SECONDS: u16 = 5;

/// Of the namespace: no node is a way to another one, packets come from addresses that no route leads to, and nothing speaks of itself.
const SETTINGS: [(&str, &str); 4] = [
    ("/proc/sys/net/ipv4/ip_forward", "0"),
    ("/proc/sys/net/ipv4/conf/all/rp_filter", "0"),
    ("/proc/sys/net/ipv4/conf/default/rp_filter", "0"),
    ("/proc/sys/net/ipv6/conf/default/disable_ipv6", "1"),
];

/// Opening encrypted tunnels, or changing them.
#[derive(Debug, Error)]
pub enum TunnelError {
    #[error("cannot access the network namespace of the WireGuard tunnels")]
    Namespace(#[source] io::Error),
    #[error("a WireGuard interface for encrypted networks is missing on this node")]
    Vanished,
    #[error("the userspace WireGuard process is not responding")]
    Process(#[source] io::Error),
    #[error("the userspace WireGuard process rejected the request: {0}")]
    Refused(String),
    #[error("cannot generate a WireGuard key")]
    Key(#[source] io::Error),
    #[error("cannot set up WireGuard tunnels")]
    Netlink(#[from] NetlinkError),
}

/// How tunnels leave this node.
#[derive(Debug, Clone, Copy)]
pub struct Place {
    pub plan: AddressPlan,
    pub index: u16,
    /// That of the first key; the next one is that of the second.
    pub port: u16,
    /// Of the devices that encrypt, in bytes.
    pub mtu: u16,
}

/// A key of this node.
#[derive(Debug, Clone, Copy)]
struct OwnKey {
    public: TunnelKey,
    /// In seconds since the Unix epoch. The group of its device says so, for the next daemon.
    made_at: u32,
}

/// Who the other nodes are.
#[derive(Debug, Clone, Default)]
pub struct Told {
    /// Index of every node to its data address.
    pub nodes: BTreeMap<u16, Ipv4Addr>,
    /// Of those nodes, the oldest first.
    pub keys: BTreeMap<u16, Vec<TunnelKey>>,
    /// Keys of this node that are older are replaced, in seconds since the Unix epoch.
    pub renew_before: u32,
    /// With every node, whether anything is to be sent there or not.
    pub wants_sessions: bool,
}

#[derive(Debug)]
struct Node {
    address: Ipv4Addr,
    keys: Vec<TunnelKey>,
}

#[derive(Debug)]
pub struct Tunnels {
    place: Place,
    netns: OwnedFd,
    /// Opened inside.
    route: Socket,
    devices: Devices,
    /// By the places of keys.
    links: [u32; DEVICES.len()],
    /// The oldest first.
    own: Vec<OwnKey>,
    /// The others that have keys; `None`: nobody has told yet, and what an earlier process has set stays.
    nodes: Option<BTreeMap<u16, Node>>,
    /// Older keys are replaced.
    renew_before: u32,
    wants_sessions: bool,
    proven: BTreeSet<Pair>,
    /// Nodes with which there is a session by the keys in use; `None`: nobody has told yet who there is.
    met: Option<BTreeSet<u16>>,
    /// When to look again.
    due: Instant,
}

/// Makes a namespace for tunnels. `route`: a socket of the namespace through which the nodes reach each other. Gives whether the kernel
/// encrypts there; if not, a process has to.
pub fn namespace(route: &mut Socket) -> Result<(OwnedFd, bool), TunnelError> {
    let made = netns::apart(|| {
        netns::enter_new()?;
        for (path, value) in SETTINGS {
            match fs::write(path, value) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                other => other?,
            }
        }
        netns::current()
    });
    let netns = made.map_err(TunnelError::Namespace)?;
    let mut batch = Batch::new();
    DEVICES.iter().for_each(|name| link::add_wireguard(&mut batch, name, netns.as_fd()));
    match route.execute(batch) {
        Ok(()) => Ok((netns, true)),
        Err(error) if error.refusal() == Some(libc::EOPNOTSUPP) => Ok((netns, false)),
        Err(error) => Err(error.into()),
    }
}

impl Tunnels {
    /// Goes on with a namespace in which there are devices that encrypt.
    pub fn open(netns: OwnedFd, mut place: Place) -> Result<Self, TunnelError> {
        let route = netns::within(netns.as_fd(), || Socket::open(Subsystem::Route));
        let mut route = route.map_err(TunnelError::Namespace)??;
        let found = link::list(&mut route)?;
        let mut links = [0; DEVICES.len()];
        let mut devices = Devices::open(&netns)?;
        if !matches!(devices, Devices::Kernel { .. }) {
            place.mtu = place.mtu.min(MAX_USERSPACE_MTU);
        }
        let mut own = Vec::new();
        for (number, name) in DEVICES.iter().enumerate() {
            let link = found.iter().find(|link| link.name == *name).ok_or(TunnelError::Vanished)?;
            links[number] = link.index;
            if link.group != 0
                && let Some(key) = devices.look(number)?.key
            {
                let place = u16::try_from(number).expect("there are two");
                own.push(OwnKey { public: TunnelKey { place, key }, made_at: link.group });
            }
        }
        own.sort_by_key(|key| key.made_at);
        let mut batch = Batch::new();
        let addresses = [0, 1, 2].map(|offset| place.address(place.index, offset));
        for address in addresses {
            Address { device: LOOPBACK_INDEX, address: Ipv4Net::from(address).into() }.add(&mut batch);
        }
        for device in [LOOPBACK_INDEX].into_iter().chain(links) {
            if device != LOOPBACK_INDEX {
                link::set_mtu(&mut batch, device, place.mtu);
            }
            link::set_up(&mut batch, device, true);
        }
        route.execute(batch)?;
        Ok(Self {
            place,
            netns,
            route,
            devices,
            links,
            own,
            nodes: None,
            renew_before: 0,
            wants_sessions: false,
            proven: BTreeSet::new(),
            met: None,
            due: Instant::now(),
        })
    }

    /// `false`: nobody has used these tunnels yet.
    pub fn has_keys(&self) -> bool {
        !self.own.is_empty()
    }

    pub const fn met(&self) -> Option<&BTreeSet<u16>> {
        self.met.as_ref()
    }

    /// Opened inside their namespace.
    pub fn socket(&self) -> Result<Socket, TunnelError> {
        let socket = netns::within(self.netns.as_fd(), || Socket::open(Subsystem::Route));
        Ok(socket.map_err(TunnelError::Namespace)??)
    }

    /// Of the devices that encrypt, in bytes.
    pub const fn mtu(&self) -> u16 {
        self.place.mtu
    }

    pub const fn is_kernels(&self) -> bool {
        matches!(self.devices, Devices::Kernel { .. })
    }

    /// Where tunnel devices send to, by the number of the node.
    pub fn ends(&mut self) -> Result<BTreeMap<u16, Ipv4Addr>, TunnelError> {
        if let Some(nodes) = &self.nodes {
            return Ok(nodes.keys().map(|index| (*index, self.place.address(*index, 0))).collect());
        }
        // As an earlier process has left them.
        let known = route::routes(&mut self.route)?.into_iter().filter(|route| route.origin == ORIGIN);
        let ends = known.filter_map(|route| match route.destination.addr() {
            IpAddr::V4(address) => Some((self.place.plan.index_of(address), address)),
            IpAddr::V6(_) => None,
        });
        Ok(ends.collect())
    }

    pub fn tell(&mut self, told: &Told) {
        let others = told.nodes.iter().filter(|(index, _)| **index != self.place.index);
        let others = others.filter_map(|(index, address)| {
            Some((*index, Node { address: *address, keys: told.keys.get(index)?.clone() }))
        });
        self.nodes = Some(others.collect());
        (self.renew_before, self.wants_sessions) = (told.renew_before, told.wants_sessions);
        self.due = Instant::now();
    }

    /// Does what is due: makes and drops keys, and follows the other nodes'. Gives this node's keys, the oldest first.
    pub fn tend(&mut self) -> Result<Vec<TunnelKey>, TunnelError> {
        if Instant::now() >= self.due {
            self.due = Instant::now() + CHANGING_PAUSE;
            let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            let now = u32::try_from(since.as_secs()).unwrap_or(u32::MAX);
            self.change_keys(now)?;
            let waits = self.settle()?;
            if !waits && self.own.len() == 1 {
                self.due = Instant::now() + PAUSE;
            }
        }
        Ok(self.own.iter().map(|key| key.public).collect())
    }

    fn change_keys(&mut self, now: u32) -> Result<(), TunnelError> {
        let age = |key: &OwnKey| Duration::from_secs(now.saturating_sub(key.made_at).into());
        match self.own.as_slice() {
            [] => self.make_key(0, now),
            // A clock that was ahead: others refuse sessions that are older than the last one they know.
            [only]
                if age(only) > KEY_LIFE
                    || only.made_at < self.renew_before
                    || only.made_at > now.max(self.renew_before) =>
            {
                let other = TunnelKey::PLACES - 1 - only.public.place;
                self.make_key(other, now.max(self.renew_before))
            }
            // Who the others are is told after a restart.
            [old, new] if age(new) > SESSION_LIFE && self.nodes.is_some() => {
                let is_old = age(new) > KEY_LIFE * 7;
                let (old, new) = (old.public.place, new.public.place);
                if !is_old && self.is_needed(old, new)? { Ok(()) } else { self.drop_key() }
            }
            _ => Ok(()),
        }
    }

    fn make_key(&mut self, place: u16, now: u32) -> Result<(), TunnelError> {
        self.replace_key(place)?;
        let key = self.devices.look(place.into())?.key.ok_or(TunnelError::Vanished)?;
        self.mark(place, now)?;
        self.own.push(OwnKey { public: TunnelKey { place, key }, made_at: now });
        tracing::info!(place, "generated a new WireGuard key for encrypted networks");
        Ok(())
    }

    /// Gives a device a key that nobody knows yet, and nobody to speak to.
    fn replace_key(&mut self, place: u16) -> Result<(), TunnelError> {
        let mut private_key = Key::default();
        File::open("/dev/urandom")
            .and_then(|mut it| it.read_exact(&mut private_key))
            .map_err(TunnelError::Key)?;
        let known = self.devices.look(place.into())?.peers;
        let own = Some(Own { private_key, port: self.place.port + place });
        let remove = known.into_iter().map(|known| known.peer.key).collect();
        self.proven.retain(|(own, _)| *own != place);
        self.devices.change(place.into(), &Change { own, remove, set: Vec::new() })
    }

    fn mark(&mut self, place: u16, made_at: u32) -> Result<(), TunnelError> {
        let mut batch = Batch::new();
        link::set_group(&mut batch, self.links[usize::from(place)], made_at);
        Ok(self.route.execute(batch)?)
    }

    /// Whether a node that spoke by the old key once has had no session by the new one: it may not have heard of that.
    fn is_needed(&mut self, old: u16, new: u16) -> Result<bool, TunnelError> {
        let known = self.devices.look(old.into())?.peers;
        let speaks = |key: &TunnelKey| {
            let found = known.iter().find(|known| known.peer.key == key.key);
            found.is_some_and(|found| found.last_handshake.is_some())
        };
        let knows_new = |key: &TunnelKey| self.proven.contains(&(new, key.key));
        let mut nodes = self.nodes.iter().flat_map(BTreeMap::values);
        Ok(nodes.any(|node| node.keys.iter().any(speaks) && !node.keys.iter().any(knows_new)))
    }

    /// The oldest one.
    fn drop_key(&mut self) -> Result<(), TunnelError> {
        let place = self.own[0].public.place;
        self.mark(place, 0)?;
        self.own.remove(0);
        self.replace_key(place)
    }

    /// Makes devices and routes fit what is known of the other nodes. Gives whether a session is awaited.
    fn settle(&mut self) -> Result<bool, TunnelError> {
        let Some(nodes) = &self.nodes else { return Ok(false) };
        let places: Vec<u16> = self.own.iter().map(|key| key.public.place).collect();
        let mut found = BTreeMap::new();
        for &place in &places {
            let known = self.devices.look(place.into())?.peers;
            let met = known.iter().filter(|known| known.last_handshake.is_some());
            self.proven.extend(met.map(|known| (place, known.peer.key)));
            found.insert(place, known);
        }
        let (mut wanted, mut routes, mut waits) = (BTreeMap::<u16, Vec<Peer>>::new(), BTreeSet::new(), false);
        let mut met = BTreeSet::new();
        for (&index, node) in nodes {
            let Some(choice) = choose(&places, &node.keys, &self.proven) else { continue };
            let is_met = self.proven.contains(&choice.used);
            if is_met {
                met.insert(index);
            }
            let awaited = choice.awaited.or((self.wants_sessions && !is_met).then_some(choice.used));
            waits |= awaited.is_some();
            routes.insert(self.route_to(index, choice.used.0));
            for &place in &places {
                let peer = |key: &TunnelKey| {
                    let pair = (place, key.key);
                    let end = (choice.used == pair).then(|| self.place.address(index, 0));
                    let source = self.place.address(index, 1 + key.place);
                    Peer {
                        key: key.key,
                        endpoint: SocketAddrV4::new(node.address, self.place.port + key.place),
                        keepalive: if awaited == Some(pair) { ATTEMPT_SECONDS } else { 0 },
                        allowed: end.into_iter().chain([source]).collect(),
                    }
                };
                wanted.entry(place).or_default().extend(node.keys.iter().map(peer));
            }
        }
        for (place, known) in found {
            let change = difference(&known, wanted.remove(&place).unwrap_or_default());
            if !(change.set.is_empty() && change.remove.is_empty()) {
                self.devices.change(place.into(), &change)?;
            }
        }
        self.set_routes(routes)?;
        self.met = Some(met);
        Ok(waits)
    }

    fn route_to(&self, index: u16, place: u16) -> Route {
        Route {
            destination: Ipv4Net::from(self.place.address(index, 0)).into(),
            table: MAIN_TABLE,
            target: RouteTarget::Device(self.links[usize::from(place)]),
            source: Some(self.place.address(self.place.index, 1 + place).into()),
            origin: ORIGIN,
        }
    }

    fn set_routes(&mut self, wanted: BTreeSet<Route>) -> Result<(), TunnelError> {
        let known = route::routes(&mut self.route)?.into_iter().filter(|route| route.origin == ORIGIN);
        let known: BTreeSet<Route> = known.filter_map(route::ListedRoute::known).collect();
        let mut batch = Batch::new();
        wanted.difference(&known).for_each(|route| route.replace(&mut batch));
        let is_there = |route: &&Route| wanted.iter().any(|it| it.destination == route.destination);
        known.iter().filter(|route| !is_there(route)).for_each(|route| route.delete(&mut batch));
        Ok(self.route.execute(batch)?)
    }
}

impl Place {
    /// Of a node: 0 is where others send to, 1 and 2 from where it sends by its first and its second key.
    fn address(&self, index: u16, offset: u16) -> Ipv4Addr {
        (self.plan.tunnel_address(index).to_bits() + u32::from(offset)).into()
    }
}

/// An address that a peer has besides stays with it: until the routes are changed, packets still go there.
fn difference(known: &[FoundPeer], wanted: Vec<Peer>) -> Change {
    let known: BTreeMap<Key, &Peer> = known.iter().map(|known| (known.peer.key, &known.peer)).collect();
    let named: BTreeSet<Key> = wanted.iter().map(|peer| peer.key).collect();
    let is_there = |peer: &Peer| {
        known.get(&peer.key).is_some_and(|known| {
            (known.endpoint, known.keepalive) == (peer.endpoint, peer.keepalive)
                && known.allowed.is_superset(&peer.allowed)
        })
    };
    let remove = known.keys().filter(|key| !named.contains(*key)).copied().collect();
    Change { own: None, set: wanted.into_iter().filter(|peer| !is_there(peer)).collect(), remove }
}
