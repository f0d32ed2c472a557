//! Queries many nodes concurrently for the state of their networks and published ports.

use std::time::Duration;

use futures_util::StreamExt;
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::from_task::Message as TaskReply;
use tokio::time::{Instant, timeout_at};

use crate::connection::client::Client;
use crate::connection::task_stream::new_request_stream;

const MAX_CONCURRENT_QUERIES: usize = 64;
/// The timeout per node, so that a hanging node does not delay the other queries for long.
const NODE_TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout for all nodes together. A thousand nodes take about 20 s.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(60);

/// A node's report, or the reason why the query failed.
pub type QueryResult = Result<v1::NodeNetworks, String>;

pub async fn query_nodes(
    client: &Client,
    nodes: Vec<v1::Node>,
    request: &v1::ExamineNetworks,
) -> Vec<(v1::Node, QueryResult)> {
    let deadline = Instant::now() + TOTAL_TIMEOUT;
    let query = |node: v1::Node| async move {
        let request = v1::ExamineNetworks { node: node.id.clone(), ..request.clone() };
        let until = deadline.min(Instant::now() + NODE_TIMEOUT);
        let result = timeout_at(until, query_node(client, request)).await;
        (node, result.unwrap_or_else(|_| Err("timed out waiting for the node to respond".to_owned())))
    };
    futures_util::stream::iter(nodes).map(query).buffer_unordered(MAX_CONCURRENT_QUERIES).collect().await
}

async fn query_node(client: &Client, request: v1::ExamineNetworks) -> QueryResult {
    let begin = v1::BeginTaskStream { task: String::new(), what: Some(What::ExamineNetworks(request)) };
    let (_outbound, queue) = new_request_stream(begin).await;
    let to_message = |status: tonic::Status| status.message().to_owned();
    let mut inbound = client.task_streams().stats(queue).await.map_err(to_message)?.into_inner();
    match inbound.message().await.map_err(to_message)?.and_then(|message| message.message) {
        Some(TaskReply::Networks(networks)) => Ok(networks),
        Some(TaskReply::Refused(refused)) => Err(refused.reason),
        _ => Err("the node did not return its network status".to_owned()),
    }
}
