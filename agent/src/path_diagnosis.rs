//! Finds the cause when no traffic passes through the tunnel to another node. The join and the health checks share it.

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4, UdpSocket};
use std::time::Duration;

use crate::manager_connections::Managers;

const NAT_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) fn manager_hosts(managers: &Managers) -> BTreeSet<Ipv4Addr> {
    managers.addresses().iter().filter_map(|it| it.parse::<SocketAddrV4>().ok()).map(|it| *it.ip()).collect()
}

/// Returns the source address that the kernel chooses for `destination`. No packet is sent.
pub fn source_address(destination: Ipv4Addr) -> Option<Ipv4Addr> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect((destination, 9)).ok()?;
    if let IpAddr::V4(address) = socket.local_addr().ok()?.ip() { Some(address) } else { None }
}

/// Returns the address to which a router translates this node's connections, if one does. `None` if that is unknown.
pub(crate) async fn nat_address(managers: &Managers) -> Option<Option<IpAddr>> {
    let addresses = managers.addresses();
    let requests: FuturesUnordered<_> = addresses.iter().map(|it| swarm_pki::observed_address(it)).collect();
    let mut responses = requests.filter_map(std::future::ready);
    let seen = tokio::time::timeout(swarm_pki::connect_timeout(NAT_CHECK_TIMEOUT), responses.next())
        .await
        .ok()??;
    let own = tokio::task::spawn_blocking(swarm_network::host_addresses).await.ok()?.ok()?;
    Some(own.iter().all(|(_, it)| *it != seen).then_some(seen))
}

/// What this node knows about its own side of all tunnels.
pub(crate) struct LocalPath {
    is_congested: bool,
    nat_address: Option<IpAddr>,
}

impl LocalPath {
    pub async fn examine(managers: &Managers) -> Self {
        let is_congested = swarm_pki::was_link_slow();
        Self {
            is_congested,
            nat_address: if is_congested { None } else { nat_address(managers).await.flatten() },
        }
    }

    /// Completes "the tunnel drops …" with the cause and the fix. `None` leaves a blocked port as the likely cause.
    pub fn explain(&self, own: Ipv4Addr, peer: Ipv4Addr) -> Option<String> {
        if self.is_congested {
            return Some(format!(
                "or delays traffic, because the link of {own} is congested; this ends with the transfer that fills the link"
            ));
        }
        if let Some(public) = self.nat_address {
            return Some(format!(
                "all traffic, because {own} is behind NAT (as {public}); such a node needs WireGuard: run \
                 `swarmctl cluster update --encrypt-networks=true` on a manager, and allow its UDP ports on the other nodes"
            ));
        }
        let Some(source) = source_address(peer) else {
            return Some(format!("all traffic, because {own} has no IPv4 route to {peer}"));
        };
        (source != own).then(|| format!("all traffic, probably because the node advertises {own} but reaches {peer} from {source}, which a \
             reverse-path filter (rp_filter) or firewall rejects; run on that node: swarmctl cluster reconnect --advertise-addr {source}"))
    }
}
