//! `--deploy`: the service's nodes prefetch finished layers while later build steps run.
//!
//! Prefetching is best effort. The service update pulls any layers that are still missing.

use std::collections::BTreeSet;
use std::convert::Infallible;

use futures_util::future::join_all;
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use tokio::sync::watch;

use crate::connection::client::Client;
use crate::connection::task_stream::new_request_stream;

/// The maximum number of nodes that prefetch layers. The remaining nodes later get the layers from these nodes.
const MAX_PREFETCH_NODES: usize = 64;

/// Prefetches layers until the future is dropped, which also stops the downloads on the nodes.
pub async fn fetch(
    client: &Client,
    service: Option<String>,
    mut layers: watch::Receiver<v1::ImageRef>,
) -> Infallible {
    if let Some(service_id) = service
        && layers.changed().await.is_ok()
        && let Ok(listed) =
            client.tasks().list(v1::ListTasksRequest { service_id, ..Default::default() }).await
    {
        let tasks = listed.into_inner().tasks.into_iter();
        let running =
            tasks.filter(|task| task.desired() == v1::DesiredState::Running && !task.node_id.is_empty());
        let nodes: BTreeSet<String> = running.map(|task| task.node_id).collect();
        join_all(
            nodes
                .into_iter()
                .take(MAX_PREFETCH_NODES)
                .map(|node| prefetch_on_node(client, node, layers.clone())),
        )
        .await;
    }
    std::future::pending().await
}

/// Makes `node` fetch the latest finished layers whenever its previous fetch has completed.
async fn prefetch_on_node(
    client: &Client,
    node: String,
    mut layers: watch::Receiver<v1::ImageRef>,
) -> Option<()> {
    loop {
        let image = Some(layers.borrow_and_update().clone());
        let what = Some(What::FetchLayers(v1::FetchLayers { node: node.clone(), image }));
        let (outbound, queue) = new_request_stream(v1::BeginTaskStream { task: String::new(), what }).await;
        let mut inbound = client.task_streams().fetch_layers(queue).await.ok()?.into_inner();
        inbound.message().await.ok()?;
        drop((outbound, inbound));
        layers.changed().await.ok()?;
    }
}
