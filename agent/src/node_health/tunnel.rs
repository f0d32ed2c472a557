//! Probes a bounded sample of other nodes through the tunnel.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use swarm_model::{FaultScope, NodeCheck, NodeFault};

use super::{FAILURES, Rotation};
use crate::questions::Neighbour;
use crate::reachability::lives;

/// Long enough for one retransmission.
const PROBE_LIMIT: Duration = Duration::from_millis(1_500);

pub(super) struct Check {
    rotation: Rotation,
    /// Consecutive failures, by node index.
    failures: BTreeMap<u16, u32>,
}

impl Check {
    /// Nodes start at different peers, so that a node that is cut off from all others is found in the first rounds.
    pub fn new() -> Self {
        Self { rotation: Rotation { next: rand::random::<u16>().into() }, failures: BTreeMap::new() }
    }

    pub async fn run(&mut self, peers: &[Neighbour]) -> Vec<NodeFault> {
        let before = std::mem::take(&mut self.failures);
        let chosen = self.rotation.choose(peers, |peer| before.contains_key(&peer.index));
        let probes = chosen.into_iter().map(|peer| async move {
            let reply = tokio::time::timeout(PROBE_LIMIT, lives(&[peer.tunnel_address], peer.port)).await;
            (reply != Ok(true)).then_some(peer.index)
        });
        for index in join_all(probes).await.into_iter().flatten() {
            self.failures.insert(index, before.get(&index).map_or(1, |count| count.saturating_add(1)));
        }
        let broken = self.failures.iter().filter(|(_, count)| **count >= FAILURES);
        let fault = |index| NodeFault {
            check: NodeCheck::Tunnel,
            scope: FaultScope::Peer(index),
            detail: String::new(),
        };
        broken.map(|(index, _)| fault(*index)).collect()
    }
}
