//! `docker import` and `docker commit`, which both create an image from one new layer.

use bollard_stubs::models as docker;
use bytes::Bytes;
use futures_util::{Stream, TryStreamExt, stream};
use serde_json::json;
use swarm_client::ContainerState;
use swarm_proto::v1;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::archive::open_layer;
use super::image_transfers::{progress_stream, requested_platform, tagged_name, upload_chunks};
use super::live_changes::wait_for_report;
use crate::call::ApiCall;
use crate::cluster::Cluster;
use crate::container::Container;
use crate::error::{Error, Result};
use crate::response::created;
use crate::to_docker::{self, Catalog};
use crate::{go_json, image_defaults};

const MAX_CONFIG_BYTES: usize = 1 << 20;

pub async fn import(call: ApiCall) -> Result {
    if call.query_text("fromSrc") != Some("-") {
        // The request would come from a manager, and could reach addresses that the caller cannot.
        return Err(Error::invalid(
            "importing from a URL is not supported by this cluster; download the archive and run `docker import -`",
        ));
    }
    let image = v1::NewImage {
        comment: call.query_text("message").unwrap_or("Imported from -").to_owned(),
        platform: requested_platform(&call)?,
        ..new_image(&call)
    };
    let layer =
        stream::try_unfold(
            &call,
            |call| async move { Ok(call.next_chunk().await?.map(|chunk| (chunk, call))) },
        );
    let added = add_layer(call.cluster(), image, layer).await;
    call.discard_body().await;
    let id = added?.digest;
    progress_stream(|output| async move {
        output.send_json(json!({ "status": id })).await;
        Ok(())
    })
}

pub async fn commit(call: ApiCall) -> Result {
    let (cluster, requested) = (call.cluster(), read_config(&call).await?);
    let container = Container::find(cluster, call.required_query("container")?).await?;
    let defaults = image_defaults::for_container(cluster, &container).await;
    let request = to_docker::container::run::canonical(&to_docker::container::own_spec(&container));
    let details = to_docker::container::inspect(&container, request, &defaults, &Catalog::default(), None);
    let own = serde_json::from_value(details["Config"].clone())
        .map_err(|error| Error::failed(format!("cannot read the container's configuration: {error}")))?;
    let image = v1::NewImage {
        base: container.container_spec().image.clone(),
        configs: [own, requested].iter().map(|config| json!(config).to_string().into()).collect(),
        author: call.query_text("author").unwrap_or_default().to_owned(),
        comment: call.query_text("comment").unwrap_or_default().to_owned(),
        container_id: container.id().to_owned(),
        container_image: details["Config"]["Image"].as_str().unwrap_or_default().to_owned(),
        platform: node_platform(cluster, &container).await?,
        ..new_image(&call)
    };
    let pause = call.query_text("pause").is_none() || call.query_flag("pause");
    let layer =
        stream::try_unfold(open_layer(cluster, &container, pause).await?, |mut transfer| async move {
            Ok(transfer.next_chunk().await?.map(|chunk| (chunk, transfer)))
        });
    let id = add_layer(cluster, image, layer).await?.digest;
    if pause && container.state() == ContainerState::Running && !container.is_paused() {
        // The client's next request must not find the container paused. The image exists even if the report is late.
        let _ = wait_for_report(cluster, &container, |it| !it.is_paused()).await;
    }
    created(json!({ "Id": id }))
}

/// Reads the optional body of a commit. It is a container's configuration, of which an image keeps only some fields.
async fn read_config(call: &ApiCall) -> Result<docker::ImageConfig> {
    let mut body = Vec::new();
    while let Some(chunk) = call.next_chunk().await? {
        if body.len() + chunk.len() > MAX_CONFIG_BYTES {
            return Err(Error::invalid(format!(
                "the configuration exceeds the limit of {MAX_CONFIG_BYTES} bytes"
            )));
        }
        body.extend_from_slice(&chunk);
    }
    if matches!(body.trim_ascii(), b"" | b"null") {
        return Ok(docker::ImageConfig::default());
    }
    go_json::from_slice(&body)
        .map_err(|error| Error::invalid(format!("invalid JSON in the request body: {error}")))
}

/// Returns the platform of the container's node, which selects the base from a multi-platform image.
async fn node_platform(cluster: &Cluster, container: &Container) -> Result<String> {
    let Some(task) = container.task.as_ref().filter(|task| !task.node_id.is_empty()) else {
        return Ok(String::new());
    };
    let platform = cluster.node(&task.node_id).await?.engine.and_then(|engine| engine.platform);
    Ok(platform
        .map(|it| format!("{}/{}", it.os, swarm_model::Platform::canonical_arch(&it.arch)))
        .unwrap_or_default())
}

/// Reads the parameters that both requests have.
fn new_image(call: &ApiCall) -> v1::NewImage {
    v1::NewImage {
        name: call.query_text("repo").map(|repository| tagged_name(call, repository)).unwrap_or_default(),
        changes: call.query_values("changes").map(str::to_owned).collect(),
        ..Default::default()
    }
}

async fn add_layer(
    cluster: &Cluster,
    image: v1::NewImage,
    layer: impl Stream<Item = Result<Bytes>>,
) -> Result<v1::Image> {
    let (sender, requests) = mpsc::channel(1);
    let upload = async move {
        let mut layer = std::pin::pin!(layer);
        // Sending fails if the manager has rejected the request, and its response reports why.
        let _ = sender.send(v1::AddLayerRequest { image: Some(image), ..Default::default() }).await;
        while let Some(data) = layer.try_next().await? {
            for chunk in upload_chunks(data) {
                let _ = sender.send(v1::AddLayerRequest { chunk, ..Default::default() }).await;
            }
        }
        let _ = sender.send(v1::AddLayerRequest { is_last: true, ..Default::default() }).await;
        Ok::<_, Error>(())
    };
    let add = async { Ok(cluster.images().add_layer(ReceiverStream::new(requests)).await?) };
    Ok(tokio::try_join!(upload, add)?.1.into_inner())
}
