//! Whether packets get through the tunnel between this node and each other one, there and back: for whoever looks for a fault.

use std::net::SocketAddrV4;
use std::time::Duration;

use futures_util::future::join_all;

use crate::questions::Questions;
use crate::reachability::lives;

/// Nodes that are asked.
const MAX_NODES: usize = 256;
/// A packet may be lost: the kernel sends the next one after a second.
const LIMIT: Duration = Duration::from_secs(3);

/// The way to one agent, which knows the other nodes.
#[derive(Debug, Clone)]
pub struct Tunnels(Questions);

impl Tunnels {
    pub(crate) fn new(questions: Questions) -> Self {
        Self(questions)
    }

    /// Ends of the tunnels through which no answer comes.
    pub async fn unanswered(&self) -> Vec<SocketAddrV4> {
        let neighbours = self.0.neighbours().await;
        let asked = neighbours.into_iter().take(MAX_NODES).map(|node| async move {
            let answers = tokio::time::timeout(LIMIT, lives(&[node.tunnel_address], node.port)).await;
            (answers != Ok(true)).then_some(SocketAddrV4::new(node.data_address, node.port.0))
        });
        join_all(asked).await.into_iter().flatten().collect()
    }
}
