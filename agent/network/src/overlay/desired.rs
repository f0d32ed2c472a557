//! The desired state of an overlay network, and the service changes between two such states.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};

use ipnet::{Ipv4Net, Ipv6Net};
use xxhash_rust::xxh3::xxh3_64;

use super::balancer::{PortBackends, ServiceBackends, ServiceChanges};
use crate::backend_slots;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Overlay {
    pub subnet: Ipv4Net,
    /// The IPv6 subnet (/96 or larger), if any. Each IPv6 address ends with the corresponding IPv4 address.
    pub ipv6_subnet: Option<Ipv6Net>,
    /// The MTU in bytes, or `None` for the largest that the tunnel between the nodes allows.
    pub mtu: Option<u16>,
    /// Whether traffic must use WireGuard. It is dropped if the tunnels are unavailable.
    pub encrypted: bool,
    /// The index of the node that runs each task, by the task's address.
    pub endpoints: BTreeMap<Ipv4Addr, u16>,
    /// Only the first 4,096 backends of a service address are used. A service without backends rejects connections.
    pub services: BTreeMap<Ipv4Addr, BTreeSet<Ipv4Addr>>,
    /// The service addresses with session affinity: a client task keeps its backend while that backend exists.
    pub affinity_services: BTreeSet<Ipv4Addr>,
    /// The backends' TCP ports that get new connections only if their service has no other backend.
    pub avoided_ports: BTreeSet<SocketAddrV4>,
    /// The TCP ports whose new connections wait. A hold ends by itself after [`swarm_model::NetworkService::MAX_HOLD_TIME`].
    pub held_ports: BTreeSet<SocketAddrV4>,
    /// The tasks from which a task accepts no new connections, by that task's address.
    pub blocked_clients: BTreeMap<Ipv4Addr, BTreeSet<Ipv4Addr>>,
}

impl Overlay {
    /// Updates `self` to equal `after` by copying only what differs, because cloning 10,000 endpoints is slow.
    pub(super) fn updated_to(self, after: &Self, copy_endpoints: bool, changes: &ServiceChanges<'_>) -> Self {
        let mut services = self.services;
        for (address, backends) in changes {
            match backends {
                Some(backends) => services.insert(*address, (*backends).clone()),
                None => services.remove(address),
            };
        }
        let endpoints = if copy_endpoints { after.endpoints.clone() } else { self.endpoints };
        Self {
            endpoints,
            services,
            affinity_services: after.affinity_services.clone(),
            avoided_ports: after.avoided_ports.clone(),
            held_ports: after.held_ports.clone(),
            blocked_clients: after.blocked_clients.clone(),
            ..*after
        }
    }
}

pub(super) fn changed_services<'a>(before: Option<&Overlay>, after: &'a Overlay) -> ServiceChanges<'a> {
    let is_same = |address: &Ipv4Addr, backends: &BTreeSet<Ipv4Addr>| {
        before.is_some_and(|before| {
            before.services.get(address) == Some(backends)
                && before.affinity_services.contains(address) == after.affinity_services.contains(address)
        })
    };
    let removed = before.into_iter().flat_map(|before| before.services.keys());
    let removed = removed.filter(|address| !after.services.contains_key(address));
    let new = after.services.iter().filter(|(address, backends)| !is_same(address, backends));
    removed.map(|&address| (address, None)).chain(new.map(|(&address, it)| (address, Some(it)))).collect()
}

/// Picks the single backend of `client` for each of `services` that has session affinity.
pub(super) fn affinity_backends(
    client: &str,
    overlay: &Overlay,
    services: &ServiceChanges<'_>,
) -> ServiceBackends {
    let pick_backend = |address: &Ipv4Addr| {
        let backends: Vec<Ipv4Addr> = (*services.get(address)?)?.iter().copied().collect();
        Some((*address, own_backend(client, &backends).into_iter().collect()))
    };
    overlay.affinity_services.iter().filter_map(pick_backend).collect()
}

fn own_backend(client: &str, backends: &[Ipv4Addr]) -> Option<Ipv4Addr> {
    backend_slots::choose_backend(xxh3_64(client.as_bytes()), backends, |backend: Ipv4Addr| {
        u64::from(backend.to_bits())
    })
}

/// Returns the remaining backends of each service port that has avoided ones, as `client` must use them.
pub(super) fn port_backends(client: &str, overlay: &Overlay) -> PortBackends {
    let mut ports = PortBackends::new();
    for avoided in &overlay.avoided_ports {
        for (service, all) in overlay.services.iter().filter(|(_, all)| all.contains(avoided.ip())) {
            ports.entry(SocketAddrV4::new(*service, avoided.port())).or_insert_with(|| {
                let is_preferred =
                    |it: &Ipv4Addr| !overlay.avoided_ports.contains(&SocketAddrV4::new(*it, avoided.port()));
                let preferred: Vec<Ipv4Addr> = all.iter().copied().filter(is_preferred).collect();
                if overlay.affinity_services.contains(service) {
                    own_backend(client, &preferred).into_iter().collect()
                } else {
                    preferred
                }
            });
        }
    }
    ports
}
