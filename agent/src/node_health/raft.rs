//! Checks that a manager can connect to the other managers. Followers exchange no Raft messages until the leader fails.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use swarm_model::{FaultScope, NodeCheck, NodeFault, NodeRole};
use tokio::net::TcpStream;

use super::FAILURES;
use crate::manager_connections::Managers;

const CONNECT_LIMIT: Duration = Duration::from_millis(1_500);
const MAX_MANAGERS: usize = 16;

#[derive(Default)]
pub(super) struct Check {
    /// Consecutive failures, by address.
    failures: BTreeMap<String, u32>,
}

impl Check {
    pub async fn run(&mut self, managers: &Managers) -> Vec<NodeFault> {
        let is_manager = *managers.role().borrow() == Some(NodeRole::Manager);
        let addresses = if is_manager { managers.addresses() } else { Vec::new() };
        let probes = addresses.into_iter().take(MAX_MANAGERS).map(|address| async move {
            let connected = tokio::time::timeout(CONNECT_LIMIT, TcpStream::connect(&address)).await;
            (!matches!(connected, Ok(Ok(_)))).then_some(address)
        });
        let before = std::mem::take(&mut self.failures);
        for address in join_all(probes).await.into_iter().flatten() {
            let count = before.get(&address).map_or(1, |count| count.saturating_add(1));
            self.failures.insert(address, count);
        }
        let failed = self.failures.iter().filter(|(_, count)| **count >= FAILURES);
        let fault = |detail| NodeFault { check: NodeCheck::Raft, scope: FaultScope::Node, detail };
        failed.map(|(address, _)| fault(address.clone())).collect()
    }
}
