//! `--deploy`: the nodes that run the service fetch the layers that are finished while later steps run. Nothing depends on it: what they
//! lack in the end comes with the update.

use std::collections::BTreeSet;
use std::convert::Infallible;

use futures_util::future::join_all;
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use tokio::sync::watch;

use crate::client::Client;
use crate::commands::exec::begin_with;

/// Each has a stream of its own. The others get the layers from these.
const MAX_NODES: usize = 64;

/// Until it is dropped, and then the nodes stop.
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
        join_all(nodes.into_iter().take(MAX_NODES).map(|node| follow(client, node, layers.clone()))).await;
    }
    std::future::pending().await
}

/// Each time the newest, once it has those before.
async fn follow(client: &Client, node: String, mut layers: watch::Receiver<v1::ImageRef>) -> Option<()> {
    loop {
        let image = Some(layers.borrow_and_update().clone());
        let what = Some(What::FetchLayers(v1::FetchLayers { node: node.clone(), image }));
        let (says, queue) = begin_with(v1::BeginTaskStream { task: String::new(), what }).await;
        let mut hears = client.task_streams().fetch_layers(queue).await.ok()?.into_inner();
        hears.message().await.ok()?;
        drop((says, hears));
        layers.changed().await.ok()?;
    }
}
