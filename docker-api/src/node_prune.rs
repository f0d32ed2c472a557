//! Has nodes delete their unused images or build cache. The Docker API and `swarmctl` both use this.

use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::from_task::Message as Received;
use swarm_proto::v1::to_task::Message as Sent;
use tonic::{Code, Status};

use crate::cluster::Cluster;

const MAX_CONCURRENT_NODES: usize = 32;
/// Deleting millions of files can take minutes.
const NODE_TIMEOUT: Duration = Duration::from_secs(600);

pub enum NodePruneError {
    /// The node cannot take part, e.g. because it is down.
    Skipped(String),
    Failed(Status),
}

type NodeResult = Result<v1::PrunedNode, NodePruneError>;

/// Sends `request` to each of the nodes, and returns their results in the same order.
pub fn prune_nodes(
    cluster: Cluster,
    nodes: Vec<v1::Node>,
    request: v1::PruneNode,
) -> impl Stream<Item = (v1::Node, NodeResult)> + Unpin {
    let prune_in_time = move |node: v1::Node| {
        let (cluster, request) =
            (cluster.clone(), v1::PruneNode { node: node.id.clone(), ..request.clone() });
        async move {
            if matches!(node.state(), v1::NodeState::Down | v1::NodeState::Away) {
                return (node, Err(NodePruneError::Skipped("the node is down or away".to_owned())));
            }
            let result = tokio::time::timeout(NODE_TIMEOUT, prune_node(&cluster, request)).await;
            (
                node,
                result
                    .unwrap_or_else(|_| Err(NodePruneError::Failed(Status::deadline_exceeded("timed out")))),
            )
        }
    };
    stream::iter(nodes).map(prune_in_time).buffered(MAX_CONCURRENT_NODES)
}

async fn prune_node(cluster: &Cluster, request: v1::PruneNode) -> NodeResult {
    let to_error = |status: Status| match status.code() {
        // The node is not connected.
        Code::FailedPrecondition => NodePruneError::Skipped(status.message().to_owned()),
        // A scoped caller prunes its own objects, and leaves the caches that all stacks share.
        _ if status.metadata().contains_key(swarm_proto::SCOPED_TRAILER) => {
            NodePruneError::Skipped(status.message().to_owned())
        }
        _ => NodePruneError::Failed(status),
    };
    let begin = v1::BeginTaskStream { task: String::new(), what: Some(What::PruneNode(request)) };
    let (sender, outgoing) = tokio::sync::mpsc::channel(1);
    let _ = sender.try_send(v1::ToTask { message: Some(Sent::Begin(begin)) });
    let outgoing = tokio_stream::wrappers::ReceiverStream::new(outgoing);
    let mut inbound = cluster.task_streams().exec(outgoing).await.map_err(to_error)?.into_inner();
    let pruned = match inbound.message().await.map_err(to_error)?.and_then(|message| message.message) {
        Some(Received::Stdout(output)) => v1::PrunedNode::from_output(output),
        Some(Received::Refused(rejection)) => return Err(NodePruneError::Skipped(rejection.reason)),
        _ => None,
    };
    pruned.ok_or_else(|| NodePruneError::Failed(Status::internal("the node returned no result")))
}
