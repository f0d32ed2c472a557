//! Relays a node's image build to the operator, and imports the built image into the cluster's store. The image gets
//! the names that the operator chose, never names from the node.

use std::time::Instant;

use futures_util::stream::StreamExt;
use swarm_image::{MAX_LAYERS, Reference};
use swarm_manager_core::api::RecordFailedBuild;
use swarm_model::{Id, ImageRef, NodeId, Principal, PullSource};
use swarm_proto::task_stream::QUEUE_CAPACITY;
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::build_news::News;
use swarm_proto::v1::from_task::Message as TaskReply;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Response, Status, Streaming};

use super::images::{Upload, UploadChunk, images_of_tasks, receive_upload};
use super::{Reply, ResponseStream, views};
use crate::images::{QueryRegistry, ResolvedImage, parse_new_name};
use crate::operations::{OperationError, Operations};
use crate::task_streams::BaseImage;

type ImportResult = Result<v1::BuiltImage, OperationError>;

/// Gives a scoped operator's build its own caches, and lets that operator prefetch only the layers of such a build.
pub fn limit_to_scope(operations: &Operations, by: &Principal, what: &mut What) -> Result<(), Status> {
    match (what, by.scope()) {
        (What::Build(build), scope) => {
            // No pattern contains a space or a line break, so no namespace is a prefix of another.
            let namespace =
                scope.map(|it| format!("scope {} {}\n", it.stacks.join(","), it.images.join(",")));
            build.cache_namespace = namespace.unwrap_or_default();
            Ok(())
        }
        (What::FetchLayers(v1::FetchLayers { image, .. }), Some(_))
            if !image.as_ref().is_some_and(|image| operations.task_streams.is_being_built_by(by, image)) =>
        {
            Err(build_not_found())
        }
        _ => Ok(()),
    }
}

/// Relays the node's messages and imports the built image. Stops when the operator disconnects.
pub fn relay_build(
    operations: Operations,
    by: Principal,
    (build, v1::BuildImage { names, stack, is_part, .. }): (Id, v1::BuildImage),
    from_node: ResponseStream<v1::FromTask>,
) -> ResponseStream<v1::FromTask> {
    let (to_operator, receiver) = mpsc::channel(QUEUE_CAPACITY);
    tokio::spawn(async move {
        let images = operations.images.clone();
        let (auditor, actor, image_names) = (operations.clone(), by.clone(), names.clone());
        let note = |failure| record_build_failure(auditor, actor, image_names, failure);
        let load = |archive| import_image(operations, by, (build, names, stack), is_part, archive);
        tokio::select! {
            last = relay_messages(from_node, &to_operator, load, note) => if let Some(last) = last {
                let _ = to_operator.send(last).await;
            },
            () = to_operator.closed() => {}
        }
        // The build may have left unreferenced blobs, and garbage collection was blocked while it ran.
        images.collect_garbage();
    });
    ReceiverStream::new(receiver).boxed()
}

/// Relays messages until the node's stream ends or the image is stored. Returns the final message.
async fn relay_messages<L: Future<Output = ImportResult> + Send + 'static, N: Future<Output = ()>>(
    mut from_node: ResponseStream<v1::FromTask>,
    to_operator: &mpsc::Sender<Result<v1::FromTask, Status>>,
    load: impl FnOnce(Upload) -> L,
    record_failure: impl FnOnce(v1::BuildFailure) -> N,
) -> Option<Result<v1::FromTask, Status>> {
    let (chunks, archive) = Upload::channel();
    let mut load = Some((load, archive));
    let mut loading: Option<AbortOnDropHandle<ImportResult>> = None;
    loop {
        match from_node.next().await? {
            Ok(v1::FromTask { message: Some(TaskReply::Stdout(chunk)) }) => {
                // The import starts only with the first chunk, because only a few image transfers may run at once.
                if let Some((load, archive)) = load.take() {
                    loading = Some(AbortOnDropHandle::new(tokio::spawn(load(archive))));
                }
                if chunks.send(UploadChunk::Ok(chunk)).await.is_err() {
                    // The import has failed. Its error is reported below.
                    break;
                }
            }
            Ok(v1::FromTask { message: Some(TaskReply::Ended(_)) }) => break,
            Ok(v1::FromTask {
                message: Some(TaskReply::Build(v1::BuildNews { news: Some(News::Failed(failure)) })),
            }) => {
                record_failure(failure.clone()).await;
                let news = v1::BuildNews { news: Some(News::Failed(failure)) };
                return Some(Ok(v1::FromTask { message: Some(TaskReply::Build(news)) }));
            }
            Ok(message) => to_operator.send(Ok(message)).await.ok()?,
            broken => return Some(broken),
        }
    }
    drop(chunks);
    let loaded = loading?.await.map_err(|_| {
        Status::internal(
            "internal error: the manager stopped storing the built image unexpectedly; retry the build",
        )
    });
    Some(loaded.and_then(|loaded| Ok(loaded?)).map(|image| {
        let news = v1::BuildNews { news: Some(News::Built(image)) };
        v1::FromTask { message: Some(TaskReply::Build(news)) }
    }))
}

/// Records a failed build in the audit trail. The operator gets the build error even if recording fails.
async fn record_build_failure(
    operations: Operations,
    by: Principal,
    names: Vec<String>,
    failure: v1::BuildFailure,
) {
    let v1::BuildFailure { line, reason, .. } = failure;
    let reason = if line == 0 { reason } else { format!("line {line}: {reason}") };
    if let Err(error) = operations.command(by, RecordFailedBuild { names, reason }).await {
        tracing::debug!(%error, "cannot record a failed build in the audit trail");
    }
}

async fn import_image(
    operations: Operations,
    by: Principal,
    (build, names, stack): (Id, Vec<String>, String),
    is_part: bool,
    archive: Upload,
) -> ImportResult {
    let (started, pinned) = (Instant::now(), operations.task_streams.take_pinned_layers(build));
    if is_part {
        operations.engine.check_disk_space().await?;
        let digest = operations.images.load_part(&by, archive, pinned).await?.to_string();
        return Ok(v1::BuiltImage { images: vec![v1::Image { digest, ..Default::default() }] });
    }
    let names = names.iter().map(|name| parse_new_name(name)).collect::<Result<Vec<_>, _>>()?;
    let images = operations.load_built_image(by, (names, &stack), archive, pinned).await?;
    let image = images.first().map(|image| image.name.as_str());
    tracing::info!(image, ms = started.elapsed().as_millis(), "stored a built image");
    Ok(v1::BuiltImage { images: views::wire_images(&images) })
}

/// Resolves a base image for a build that this manager relays, and allows the build's node to read the image.
pub async fn find_base_image(
    operations: &Operations,
    node: NodeId,
    request: v1::FindBaseImageRequest,
) -> Reply<v1::ImageRef> {
    let v1::FindBaseImageRequest { stream_id, name } = request;
    let (build, _) = find_build(operations, &stream_id, node)?;
    let (by, stack) = operations.task_streams.build_owner(build).ok_or_else(build_not_found)?;
    let images = operations.images.for_caller(&by).for_stack(&stack);
    let found = images.resolve(&name, QueryRegistry::Yes).await.map_err(OperationError::from)?;
    let ResolvedImage { image, platforms: _ } = found;
    let registry = match image.source {
        PullSource::Cluster => None,
        PullSource::Registry => name.parse::<Reference>().ok().map(|name| name.domain().to_owned()),
    };
    let digest = image.digest.as_deref().and_then(|digest| digest.parse().ok());
    let kept = match digest {
        Some(digest) => Some(operations.images.keep_unnamed(digest).await),
        None => None,
    };
    if !operations.task_streams.allow_base_image(build, BaseImage { digest, registry }, kept) {
        return Err(Status::resource_exhausted(
            "cannot fetch a base image: the build has already ended, or uses too many base images",
        ));
    }
    Ok(Response::new((&image).into()))
}

/// Returns the layers of a finished image that the node must upload.
pub async fn find_missing_layers(
    operations: &Operations,
    node: NodeId,
    request: v1::FindMissingLayersRequest,
) -> Reply<v1::FindMissingLayersResponse> {
    let v1::FindMissingLayersRequest { stream_id, layers, platform, base_documents } = request;
    let (build, names) = find_build(operations, &stream_id, node)?;
    let platform = platform.parse().map_err(|error| Status::invalid_argument(format!("{error}")))?;
    let mut images = images_of_tasks(operations, node).await?;
    images
        .extend(operations.task_streams.images_readable_by(node).into_iter().filter_map(|base| base.digest));
    images.extend(operations.task_streams.finished_layers(build));
    let blobs = layers.iter().take(MAX_LAYERS).filter_map(|layer| layer.parse().ok()).collect();
    let pinned = operations.images.pin_layers((&names, blobs), images, base_documents, platform).await;
    let pinned = pinned.map_err(OperationError::from)?;
    let is_pinned = |layer: &String| layer.parse().is_ok_and(|layer| pinned.layers.contains(&layer));
    let missing = layers.into_iter().filter(|layer| !is_pinned(layer)).collect();
    let frames = pinned.layers.frame_digests().flat_map(|frame| frame.to_bytes()).collect();
    operations.task_streams.pin_layers(build, pinned);
    Ok(Response::new(v1::FindMissingLayersResponse { missing, frames }))
}

/// Imports the lower layers of an image that is still being built.
pub async fn load_finished_layers(
    operations: &Operations,
    node: NodeId,
    stream: &str,
    chunks: Streaming<v1::FinishedLayersPiece>,
) -> Reply<v1::ImageRef> {
    let (build, names) = find_build(operations, stream, node)?;
    operations.engine.check_disk_space().await.map_err(OperationError::from)?;
    let (sender, archive) = Upload::channel();
    let _uploading = AbortOnDropHandle::new(tokio::spawn(receive_upload(chunks, |chunk| chunk.data, sender)));
    let loaded =
        operations.images.load_unnamed(archive, operations.task_streams.take_pinned_layers(build)).await;
    let digest = loaded.map(|loaded| {
        let digest = loaded.digest.to_string();
        operations.task_streams.set_finished_layers(build, loaded).then_some(digest)
    });
    // Garbage collection was blocked during the import, and the layers are unused if the build has since ended.
    operations.images.collect_garbage();
    let digest = digest.map_err(OperationError::from)?;
    let digest = Some(digest.ok_or_else(build_not_found)?);
    let name = names.into_iter().next().unwrap_or_default();
    Ok(Response::new((&ImageRef { name, digest, source: PullSource::Cluster }).into()))
}

/// Returns the ID and image names of a build that runs on `node` and that this manager relays.
fn find_build(operations: &Operations, stream: &str, node: NodeId) -> Result<(Id, Vec<String>), Status> {
    let found = stream.parse().ok().and_then(|id| Some((id, operations.task_streams.build_names(id, node)?)));
    found.ok_or_else(build_not_found)
}

fn build_not_found() -> Status {
    Status::not_found("the image build was not found: it has finished or was cancelled")
}
