//! A troubleshooting check of whether packets pass through the tunnel to each other node and back.

use std::net::SocketAddrV4;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::core_queries::{CoreQueries, Neighbour};
use crate::manager_connections::Managers;
use crate::node_health::tunnel::describe_lost_traffic;
use crate::path_diagnosis::{LocalPath, manager_hosts, source_address};
use crate::reachability::is_host_up;

const MAX_PROBED_NODES: usize = 256;
/// The probe timeout. It allows for a lost packet, which the kernel retransmits after one second.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The time for the other nodes to learn of a new node, and for a repeated WireGuard handshake.
const JOIN_TIMEOUT: Duration = Duration::from_secs(8);
const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The result of the test of a new node's tunnel. Each text completes "the tunnel drops …".
#[derive(Debug)]
pub enum PathTest {
    Passed,
    DropsSome(String),
    DropsAll(String),
    /// The node has not received the list of nodes.
    NoLeader,
}

#[derive(Debug, Clone)]
pub struct TunnelProber(CoreQueries);

impl TunnelProber {
    pub(crate) fn new(queries: CoreQueries) -> Self {
        Self(queries)
    }

    /// Sends packets through the tunnel to a manager, whose kernel replies through it. That tests both directions.
    pub async fn test_path(&self, managers: &Managers) -> PathTest {
        let (deadline, mut probes, mut peers) = (Instant::now() + JOIN_TIMEOUT, JoinSet::new(), Vec::new());
        while Instant::now() < deadline {
            let hosts = manager_hosts(managers);
            peers = self.0.other_nodes().await;
            // The managers' data addresses are unknown if they differ from the advertised ones.
            if peers.iter().any(|it| hosts.contains(&it.data_address)) {
                peers.retain(|it| hosts.contains(&it.data_address));
            }
            // Before its route exists, a probe would leave through the default route.
            let is_routed = |it: &&Neighbour| {
                source_address(it.tunnel_address).is_some_and(|source| source == it.own_tunnel_address)
            };
            for &peer in peers.iter().filter(is_routed).take(MAX_PROBED_NODES.saturating_sub(probes.len())) {
                probes.spawn(tokio::time::timeout(PROBE_TIMEOUT, async move {
                    is_host_up(&[peer.tunnel_address], peer.port).await.then_some(peer)
                }));
            }
            tokio::time::sleep(JOIN_POLL_INTERVAL).await;
            if let Some(peer) =
                std::iter::from_fn(|| probes.try_join_next()).flatten().flatten().flatten().next()
            {
                return describe_lost_traffic(&peer, None)
                    .await
                    .filter(|it| !it.is_empty())
                    .map_or(PathTest::Passed, PathTest::DropsSome);
            }
        }
        let Some(peer) = peers.first() else { return PathTest::NoLeader };
        let (own, other, port) = (peer.own_data_address, peer.data_address, peer.port.0);
        let blocked = || {
            format!(
                "all traffic; allow UDP ports {port} to {} between {own} and {other} in both directions",
                port + 2
            )
        };
        PathTest::DropsAll(LocalPath::examine(managers).await.explain(own, other).unwrap_or_else(blocked))
    }

    /// Returns the tunnel endpoints of the nodes that do not respond through the tunnel.
    pub async fn unreachable_peers(&self) -> Vec<SocketAddrV4> {
        let neighbours = self.0.other_nodes().await;
        let probes = neighbours.into_iter().take(MAX_PROBED_NODES).map(|node| async move {
            let is_up =
                tokio::time::timeout(PROBE_TIMEOUT, is_host_up(&[node.tunnel_address], node.port)).await;
            (is_up != Ok(true)).then_some(SocketAddrV4::new(node.data_address, node.port.0))
        });
        join_all(probes).await.into_iter().flatten().collect()
    }
}
