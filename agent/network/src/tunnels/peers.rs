//! Programs the WireGuard peers and their routes, also for nodes behind NAT.
//!
//! A node behind NAT starts every session and keeps it open, and its peers learn its endpoint from its packets. Two such
//! nodes get no session with each other. Both then use the first manager that responds as their relay.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::AsFd;
use std::time::Instant;

use ipnet::Ipv4Net;

use super::key_choice::{KeyChoice, choose_keys};
use super::{
    Key, Peer, PeerNode, PeerStatus, SESSION_LIFETIME, TunnelError, WireguardChange, WireguardTunnels,
};
use crate::netlink::Batch;
use crate::netlink::route::{self, MAIN_TABLE, Route, RouteTarget, SWARM_PROTOCOL};
use crate::netns;

/// The keepalive interval that triggers handshake attempts until a session exists.
const HANDSHAKE_RETRY_SECONDS: u16 = 5;
/// Routers forget an idle UDP mapping after as little as 30 s.
const NAT_KEEPALIVE_SECONDS: u16 = 20;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NatConfig {
    pub is_behind_nat: bool,
    /// The addresses of the managers. A relay sees the traffic unencrypted, so no worker is one.
    pub relays: BTreeSet<Ipv4Addr>,
    /// The relays that do not respond. They are a last resort.
    pub dead_relays: BTreeSet<Ipv4Addr>,
}

/// The peers of each WireGuard interface.
type KnownPeers = BTreeMap<u16, Vec<PeerStatus>>;

struct PeerPlan<'a> {
    index: u16,
    node: &'a PeerNode,
    keys: KeyChoice,
    has_live_session: bool,
}

fn live_peer<'a>(known: &'a KnownPeers, slot: u16, key: &Key) -> Option<&'a Peer> {
    let status = known.get(&slot)?.iter().find(|it| it.peer.key == *key)?;
    status.last_handshake.is_some_and(|age| age < SESSION_LIFETIME).then_some(&status.peer)
}

impl WireguardTunnels {
    pub fn set_nat(&mut self, config: NatConfig) {
        if self.nat != config {
            (self.nat, self.next_check) = (config, Instant::now());
        }
    }

    /// Updates the WireGuard peers and routes from the known nodes. Returns whether a handshake is pending.
    pub(super) fn sync_peers(&mut self) -> Result<bool, TunnelError> {
        if self.nodes.is_none() {
            return Ok(false);
        }
        self.set_forwarding()?;
        let known = self.read_peers()?;
        let plans = self.plan_peers(&known);
        let relays = plans.iter().filter(|it| {
            self.nat.is_behind_nat && it.has_live_session && self.nat.relays.contains(&it.node.address)
        });
        let relay = relays.min_by_key(|it| self.nat.dead_relays.contains(&it.node.address));
        let (mut wanted, mut routes, mut established, mut is_pending) =
            (BTreeMap::new(), BTreeSet::new(), BTreeSet::new(), false);
        for plan in &plans {
            let has_session = self.confirmed_keys.contains(&plan.keys.active);
            let needs_session =
                self.eager_handshakes && !has_session || self.nat.is_behind_nat && !plan.has_live_session;
            let pending = plan.keys.pending.or(needs_session.then_some(plan.keys.active));
            is_pending |= pending.is_some();
            for (&slot, key) in
                known.keys().flat_map(|slot| plan.node.keys.iter().map(move |key| (slot, key)))
            {
                let learned =
                    live_peer(&known, slot, &key.key).filter(|_| !self.moved_peers.contains(&plan.index));
                let endpoint = learned
                    .map_or(SocketAddrV4::new(plan.node.address, self.params.port + key.index), |it| {
                        it.endpoint
                    });
                let idle = if self.nat.is_behind_nat { NAT_KEEPALIVE_SECONDS } else { 0 };
                let keepalive = if pending == Some((slot, key.key)) { HANDSHAKE_RETRY_SECONDS } else { idle };
                let source = (plan.has_live_session || relay.is_none())
                    .then(|| self.params.node_address(plan.index, 1 + key.index));
                wanted.insert(
                    (slot, key.key),
                    Peer { key: key.key, endpoint, keepalive, allowed: source.into_iter().collect() },
                );
            }
            established.extend((has_session || relay.is_some()).then_some(plan.index));
        }
        for plan in &plans {
            // A relay also gets the peer's source addresses, because it forwards the replies.
            let (via, offsets) =
                relay.filter(|_| !plan.has_live_session).map_or((plan, 0..1), |relay| (relay, 0..3));
            routes.insert(self.route_to(plan.index, via.keys.active.0));
            if let Some(peer) = wanted.get_mut(&via.keys.active) {
                peer.allowed.extend(offsets.map(|offset| self.params.node_address(plan.index, offset)));
            }
        }
        for (slot, known) in known {
            let change = peer_delta(
                &known,
                wanted.iter().filter(|(pair, _)| pair.0 == slot).map(|(_, it)| it.clone()).collect(),
            );
            if !(change.set.is_empty() && change.remove.is_empty()) {
                self.backend.apply_change(slot.into(), &change)?;
            }
        }
        self.set_routes(routes)?;
        (self.session_peers, self.moved_peers) = (Some(established), BTreeSet::new());
        Ok(is_pending)
    }

    fn read_peers(&mut self) -> Result<KnownPeers, TunnelError> {
        let mut found = BTreeMap::new();
        for slot in self.local_keys.iter().map(|key| key.public.index) {
            let known = self.backend.read_state(slot.into())?.peers;
            let established = known.iter().filter(|known| known.last_handshake.is_some());
            self.confirmed_keys.extend(established.map(|known| (slot, known.peer.key)));
            found.insert(slot, known);
        }
        Ok(found)
    }

    fn plan_peers(&self, known: &KnownPeers) -> Vec<PeerPlan<'_>> {
        let slots: Vec<u16> = self.local_keys.iter().map(|key| key.public.index).collect();
        let plans = self.nodes.iter().flatten().filter_map(|(&index, node)| {
            let keys = choose_keys(&slots, &node.keys, &self.confirmed_keys)?;
            Some(PeerPlan {
                index,
                node,
                has_live_session: live_peer(known, keys.active.0, &keys.active.1).is_some(),
                keys,
            })
        });
        plans.collect()
    }

    /// Changes nothing until the managers are known, so that a relay keeps forwarding while its daemon restarts.
    fn set_forwarding(&mut self) -> Result<(), TunnelError> {
        let is_relay = self.own_address.is_some_and(|it| self.nat.relays.contains(&it));
        if self.is_relay != Some(is_relay) && !self.nat.relays.is_empty() {
            let write = || std::fs::write("/proc/sys/net/ipv4/ip_forward", if is_relay { "1" } else { "0" });
            netns::within(self.netns.as_fd(), write).flatten().map_err(TunnelError::Namespace)?;
            self.is_relay = Some(is_relay);
        }
        Ok(())
    }

    fn route_to(&self, index: u16, slot: u16) -> Route {
        Route {
            destination: Ipv4Net::from(self.params.node_address(index, 0)).into(),
            table: MAIN_TABLE,
            target: RouteTarget::Interface(self.interface_indexes[usize::from(slot)]),
            source: Some(self.params.node_address(self.params.node_index, 1 + slot).into()),
            protocol: SWARM_PROTOCOL,
        }
    }

    fn set_routes(&mut self, wanted: BTreeSet<Route>) -> Result<(), TunnelError> {
        let known = route::list_routes(&mut self.route_socket)?
            .into_iter()
            .filter(|route| route.protocol == SWARM_PROTOCOL);
        let known: BTreeSet<Route> = known.filter_map(route::ListedRoute::into_route).collect();
        let mut batch = Batch::new();
        wanted.difference(&known).for_each(|route| route.replace(&mut batch));
        let exists = |route: &&Route| wanted.iter().any(|it| it.destination == route.destination);
        known.iter().filter(|route| !exists(route)).for_each(|route| route.delete(&mut batch));
        Ok(self.route_socket.execute(batch)?)
    }
}

/// Computes the peers to set and remove. Extra allowed IPs are kept, as packets use them until routes change.
fn peer_delta(known: &[PeerStatus], wanted: Vec<Peer>) -> WireguardChange {
    let known: BTreeMap<Key, &Peer> = known.iter().map(|known| (known.peer.key, &known.peer)).collect();
    let wanted_keys: BTreeSet<Key> = wanted.iter().map(|peer| peer.key).collect();
    let exists = |peer: &Peer| {
        known.get(&peer.key).is_some_and(|known| {
            (known.endpoint, known.keepalive) == (peer.endpoint, peer.keepalive)
                && known.allowed.is_superset(&peer.allowed)
        })
    };
    let remove = known.keys().filter(|key| !wanted_keys.contains(*key)).copied().collect();
    WireguardChange { identity: None, set: wanted.into_iter().filter(|peer| !exists(peer)).collect(), remove }
}
