//! The `Images` gRPC service. It receives archives as streams, and sends blobs to nodes in chunks.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use swarm_errors::chain;
use swarm_image::{Credentials, Digest, ImageConfig, StoreError};
use swarm_manager_core::api::{ApiError, GetNodeImages, GetService, ListImages, ListNodes, NodeView};
use swarm_model::{Availability, NodeId, NodeRole, NodeState, Principal};
use swarm_proto::v1;
use swarm_proto::v1::images_server::Images;
use swarm_proto::v1::share_image_request::Stage as WireStage;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status, Streaming};

use super::callers::{principal, split_principal};
use super::grpc_status::from_api_error;
use super::sessions::calling_member;
use super::{Reply, ResponseStream, stream_response, views};
use crate::images::peer_tracker::{DownloadStage, TrackerRequest};
use crate::images::{ImageDetails, PullRequest, QueryRegistry, TRANSFER_IN_PROGRESS};
use crate::operations::{OperationError, Operations, TransferProgress};

const CHUNK_BYTES: usize = 256 << 10;
const MAX_QUEUED_CHUNKS: usize = 4;
/// The time limit for the next chunk of an upload.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of blobs that are sent at once. Each holds an open file and up to 4 MiB.
const MAX_CONCURRENT_BLOBS: usize = 64;

const MAX_BYTE_RANGES: usize = 4_096;
/// The length limit for a platform name such as `linux/arm64/v8`.
const MAX_PLATFORM_BYTES: usize = 100;

pub struct ImageCalls {
    operations: Operations,
    blob_permits: Arc<Semaphore>,
}

impl ImageCalls {
    pub fn new(operations: Operations) -> Self {
        Self { operations, blob_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_BLOBS)) }
    }
}

impl Images for ImageCalls {
    type PullStream = ResponseStream<v1::PullImageProgress>;
    type PushStream = ResponseStream<v1::PushImageProgress>;
    type SaveStream = ResponseStream<v1::BlobChunk>;
    type GetBlobStream = ReceiverStream<Result<v1::BlobChunk, Status>>;

    async fn load(&self, request: Request<Streaming<v1::LoadImageRequest>>) -> Reply<v1::LoadImageResponse> {
        let (sender, archive) = Upload::channel();
        let by = principal(&request)?;
        let mut stream = request.into_inner();
        let first = start_upload(&mut stream).await?;
        let _ = sender.try_send(Ok(first.chunk));
        let uploading = tokio::spawn(receive_upload(stream, |request| request.chunk, sender));
        let loaded = self.operations.load_images(by, archive, first.keeps_untagged, &first.stack).await;
        uploading.abort();
        Ok(Response::new(v1::LoadImageResponse { images: views::wire_images(&loaded?) }))
    }

    async fn add_layer(&self, request: Request<Streaming<v1::AddLayerRequest>>) -> Reply<v1::Image> {
        let (by, mut stream) = (principal(&request)?, request.into_inner());
        let v1::AddLayerRequest { image, chunk, mut is_last } = start_upload(&mut stream).await?;
        let (sender, archive) = Upload::channel();
        let _ = sender.try_send(Ok(chunk));
        let _uploading = AbortOnDropHandle::new(tokio::spawn(async move {
            let data = |request: v1::AddLayerRequest| {
                is_last = request.is_last;
                request.chunk
            };
            receive_upload(stream, data, sender.clone()).await;
            // A tar archive that is cut off between two files looks complete.
            if !is_last {
                let _ = sender.send(Err("the upload was interrupted")).await;
            }
        }));
        let image = self.operations.add_image_layer(by, image.unwrap_or_default(), archive).await?;
        Ok(Response::new(image.as_ref().into()))
    }

    async fn pull(&self, request: Request<v1::PullImageRequest>) -> Reply<Self::PullStream> {
        let (by, v1::PullImageRequest { name, login, platform }) = split_principal(request)?;
        let request = PullRequest { name, platform, login: login.map(to_credentials) };
        Ok(stream_response(self.operations.pull_image(by, request).await?, |step| {
            let TransferProgress { done_bytes, total_bytes, result } = step?;
            let message = if result.is_some() { "done" } else { "pulling" }.to_owned();
            let image = result.map(|image| image.as_ref().into());
            Ok(v1::PullImageProgress { done_bytes, total_bytes, message, image })
        }))
    }

    async fn list(&self, request: Request<v1::ListImagesRequest>) -> Reply<v1::ListImagesResponse> {
        let by = principal(&request)?;
        let images = self.operations.query(&by, ListImages).await?;
        Ok(Response::new(v1::ListImagesResponse { images: views::wire_images(&images) }))
    }

    async fn remove(&self, request: Request<v1::RemoveImageRequest>) -> Reply<v1::RemoveImageResponse> {
        let (by, v1::RemoveImageRequest { name, force }) = split_principal(request)?;
        self.operations.images.remove(by, &name, force).await?;
        Ok(Response::new(v1::RemoveImageResponse {}))
    }

    async fn prune(&self, request: Request<v1::PruneImagesRequest>) -> Reply<v1::PruneImagesResponse> {
        let (by, request) = split_principal(request)?;
        Ok(Response::new(self.operations.images.prune(by, request.images).await?))
    }

    async fn collect_garbage(
        &self,
        _: Request<v1::CollectImageGarbageRequest>,
    ) -> Reply<v1::CollectImageGarbageResponse> {
        if !self.operations.images.collect_garbage_when_idle().await? {
            return Err(Status::failed_precondition(TRANSFER_IN_PROGRESS));
        }
        Ok(Response::new(v1::CollectImageGarbageResponse {}))
    }

    async fn inspect(&self, request: Request<v1::InspectImageRequest>) -> Reply<v1::InspectImageResponse> {
        let (by, request) = split_principal(request)?;
        let inspected = self.operations.images.for_caller(&by).inspect(&request.name).await;
        let ImageDetails { images, manifest, config } = inspected?;
        let (manifest, config) = (manifest.into(), config.into());
        Ok(Response::new(v1::InspectImageResponse { images: views::wire_images(&images), manifest, config }))
    }

    async fn resolve(&self, request: Request<v1::ResolveImageRequest>) -> Reply<v1::ResolveImageResponse> {
        let (images, (by, request)) = (&self.operations.images, split_principal(request)?);
        let login = request.login.map(to_credentials);
        let resolved = images.for_caller(&by).resolve_as(&request.name, QueryRegistry::Yes, login).await?;
        let volumes =
            if request.with_volumes { images.declared_volumes(&resolved.image).await? } else { None };
        let platforms = resolved.platforms.iter().map(Into::into).collect();
        Ok(Response::new(v1::ResolveImageResponse {
            digest: resolved.image.digest.unwrap_or_default(),
            platforms,
            volumes: volumes.unwrap_or_default(),
        }))
    }

    async fn get_defaults(&self, request: Request<v1::GetImageDefaultsRequest>) -> Reply<v1::ImageDefaults> {
        let by = principal(&request)?;
        let v1::GetImageDefaultsRequest { service_id, digest } = request.into_inner();
        let service = self.operations.query(&by, GetService(service_id)).await?.service;
        let mut images = service.revisions.values().map(|spec| &spec.task.container.image);
        let not_found = || Status::not_found("the service does not use an image with this digest");
        let image = images.find(|image| image.digest.as_ref() == Some(&digest)).ok_or_else(not_found)?;
        let config = Arc::unwrap_or_clone(self.operations.images.config(image).await?.ok_or_else(not_found)?);
        Ok(Response::new(to_defaults(config)))
    }

    async fn plan_build(&self, request: Request<v1::PlanBuildRequest>) -> Reply<v1::BuildPlan> {
        let (by, request) = split_principal(request)?;
        let plan = self
            .operations
            .query(
                &by,
                swarm_manager_core::api::GetBuildPlatforms(super::services::valid_specs(request.services)),
            )
            .await?;
        let [required, optional, unavailable] = [plan.required, plan.optional, plan.unavailable]
            .map(|all| all.iter().map(ToString::to_string).collect());
        Ok(Response::new(v1::BuildPlan { required, optional, unavailable }))
    }

    async fn combine(&self, request: Request<v1::CombineImagesRequest>) -> Reply<v1::LoadImageResponse> {
        let (by, v1::CombineImagesRequest { digests, names, stack, missing, required }) =
            split_principal(request)?;
        let names = names.iter().map(|it| crate::images::parse_new_name(it)).collect::<Result<_, _>>()?;
        let nodes = self.operations.query(&Principal::Manager, ListNodes).await?;
        let can_build = |it: &&NodeView| {
            it.state == NodeState::Ready && it.node.spec.availability == Availability::Active
        };
        // After a failed step, the earlier build would run outdated code.
        let keeps_earlier = !missing.is_empty()
            && !nodes
                .iter()
                .filter(can_build)
                .any(|it| missing.contains(&it.node.engine.platform.to_string()));
        let images = self
            .operations
            .images
            .for_stack(&stack)
            .combine(by, digests, names, keeps_earlier, &required)
            .await;
        self.operations.images.collect_garbage();
        Ok(Response::new(v1::LoadImageResponse { images: views::wire_images(&images?) }))
    }

    async fn tag(&self, request: Request<v1::TagImageRequest>) -> Reply<v1::Image> {
        let (by, v1::TagImageRequest { source, target }) = split_principal(request)?;
        let image = self.operations.images.tag(by, &source, &target).await?;
        Ok(Response::new(image.as_ref().into()))
    }

    async fn save(&self, request: Request<v1::SaveImagesRequest>) -> Reply<Self::SaveStream> {
        let (by, v1::SaveImagesRequest { names, omits_names_of_ids }) = split_principal(request)?;
        let chunks = self.operations.save_images(&by, names, omits_names_of_ids);
        Ok(stream_response(chunks, |chunk: Result<Bytes, OperationError>| {
            Ok(v1::BlobChunk { total_bytes: 0, data: chunk? })
        }))
    }

    async fn push(&self, request: Request<v1::PushImageRequest>) -> Reply<Self::PushStream> {
        let (by, v1::PushImageRequest { name, login }) = split_principal(request)?;
        Ok(stream_response(self.operations.push_image(&by, name, login.map(to_credentials)), |step| {
            let TransferProgress { done_bytes, total_bytes, result } = step?;
            let digest = result.map(|digest| digest.to_string()).unwrap_or_default();
            Ok(v1::PushImageProgress { done_bytes, total_bytes, digest })
        }))
    }

    async fn get_blob(&self, request: Request<v1::GetBlobRequest>) -> Reply<Self::GetBlobStream> {
        let (node, role) = calling_member(&request)?;
        let v1::GetBlobRequest { digest, own_only, parts } = request.into_inner();
        let digest: Digest = digest.parse().map_err(|error| Status::invalid_argument(format!("{error}")))?;
        self.check_blob_access(node, role, digest).await?;
        let images = &self.operations.images;
        if !own_only && images.ensure_blob(digest).await.is_none() {
            return Err(Status::not_found(format!("image blob {digest} not found on any manager")));
        }
        let permit =
            Arc::clone(&self.blob_permits).acquire_owned().await.expect("the semaphore is never closed");
        let content = images.content().clone();
        let opened = tokio::task::spawn_blocking(move || {
            content.open_blob(&digest).and_then(|file| Ok((file, content.size(&digest)?)))
        });
        let (file, total) = match opened.await {
            Ok(Ok(opened)) => opened,
            Ok(Err(error @ StoreError::NotFound { .. })) => return Err(Status::not_found(chain(&error))),
            Ok(Err(error)) => return Err(Status::internal(chain(&error))),
            Err(_) => {
                return Err(Status::internal(
                    "internal error: the manager stopped opening the image blob unexpectedly; retry",
                ));
            }
        };
        let file = RangeReader::new(file, total, &parts)?;
        let (chunks, stream) = mpsc::channel(MAX_QUEUED_CHUNKS);
        tokio::task::spawn_blocking(move || send_blob(file, &chunks, permit));
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn list_frames(&self, request: Request<v1::ListFramesRequest>) -> Reply<v1::ListFramesResponse> {
        let (node, role) = calling_member(&request)?;
        let digest = request.into_inner().digest;
        let digest: Digest = digest.parse().map_err(|error| Status::invalid_argument(format!("{error}")))?;
        self.check_blob_access(node, role, digest).await?;
        let frames = self.operations.images.list_frames(digest).await;
        let frames = frames
            .ok_or_else(|| Status::not_found(format!("image blob {digest} not found on any manager")))?;
        Ok(Response::new(v1::ListFramesResponse { frames }))
    }

    async fn share(&self, request: Request<v1::ShareImageRequest>) -> Reply<v1::ShareImageResponse> {
        let (node, _) = calling_member(&request)?;
        let request = request.into_inner();
        let digest = request.digest.parse().map_err(|error| Status::invalid_argument(format!("{error}")))?;
        if request.platform.len() > MAX_PLATFORM_BYTES {
            return Err(Status::invalid_argument("invalid platform: name is too long"));
        }
        let poll = TrackerRequest {
            node,
            stage: match request.stage() {
                WireStage::Fetching => DownloadStage::Fetching,
                WireStage::Pulling => DownloadStage::Pulling,
                WireStage::Complete => DownloadStage::Complete,
                WireStage::Failed => DownloadStage::Failed,
            },
            ticket: &request.ticket,
            received_hash_count: usize::try_from(request.known).unwrap_or(usize::MAX),
            hashes: &request.hashes,
            chunk_count: usize::try_from(request.pieces).unwrap_or(usize::MAX),
        };
        let bases = self.operations.task_streams.images_readable_by(node);
        let is_build_base = bases.iter().any(|base| base.digest == Some(digest));
        let key = (digest, request.platform.clone());
        let response = self.operations.images.poll_peers(&key, &poll, is_build_base).await?;
        let Some(response) = response else {
            return Err(Status::not_found(format!(
                "peer-to-peer download of image {digest} is not available to the requesting node"
            )));
        };
        let peers = response.peers.into_iter();
        let peers = peers.map(|(id, index)| v1::ImagePeer { node_id: id.to_string(), index: index.into() });
        Ok(Response::new(v1::ShareImageResponse {
            ticket: response.ticket.to_vec().into(),
            pull: response.should_pull,
            peers: peers.collect(),
            hashes: response.hashes.into(),
            total: u32::try_from(response.published_chunk_count).unwrap_or(u32::MAX),
            pause_ms: u32::try_from(response.poll_delay.as_millis()).unwrap_or(u32::MAX),
        }))
    }
}

impl ImageCalls {
    /// A worker may read only the images of its tasks and the base images of its builds. Managers may read all blobs.
    async fn check_blob_access(&self, node: NodeId, role: NodeRole, digest: Digest) -> Result<(), Status> {
        let mut roots = images_of_tasks(&self.operations, node).await?;
        let bases = self.operations.task_streams.images_readable_by(node).into_iter();
        roots.extend(bases.filter(|base| base.registry.is_none()).filter_map(|base| base.digest));
        if role == NodeRole::Manager || self.operations.images.is_blob_of_images(digest, &roots).await {
            return Ok(());
        }
        Err(Status::permission_denied(format!(
            "permission denied: no task or build on the requesting node uses {digest}"
        )))
    }
}

/// Returns the digests of the images in the cluster's store that the node's tasks use.
pub async fn images_of_tasks(operations: &Operations, node: NodeId) -> Result<Vec<Digest>, Status> {
    let images = operations.engine.query(GetNodeImages(node)).await.map_err(|error| match error {
        ApiError::NotFound { .. } => {
            Status::permission_denied("the requesting node is not a member of this cluster")
        }
        error => from_api_error(&error),
    })?;
    Ok(images.iter().filter_map(|image| image.parse().ok()).collect())
}

struct RangeReader {
    file: File,
    remaining_ranges: VecDeque<Range<u64>>,
}

impl RangeReader {
    /// `parts` holds pairs of offset and length. An empty list selects the whole file.
    fn new(file: File, total_bytes: u64, parts: &[u64]) -> Result<Self, Status> {
        let invalid_ranges = || {
            Status::invalid_argument(
                "protocol error: invalid byte ranges in a request to download an image blob",
            )
        };
        let (pairs, rest) = parts.as_chunks::<2>();
        if !rest.is_empty() || pairs.len() > MAX_BYTE_RANGES {
            return Err(invalid_ranges());
        }
        let part = |[offset, length]: &[u64; 2]| {
            let end = offset.checked_add(*length).filter(|end| *end <= total_bytes);
            end.map(|end| *offset..end).ok_or_else(invalid_ranges)
        };
        let whole = std::iter::once(0..total_bytes).filter(|_| pairs.is_empty());
        let remaining_ranges = pairs.iter().map(part).chain(whole.map(Ok)).collect::<Result<_, _>>()?;
        Ok(Self { file, remaining_ranges })
    }

    fn total_bytes(&self) -> u64 {
        self.remaining_ranges.iter().map(|part| part.end - part.start).sum()
    }
}

impl Read for RangeReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.remaining_ranges.front().is_some_and(Range::is_empty) {
            self.remaining_ranges.pop_front();
        }
        let Some(part) = self.remaining_ranges.front_mut() else { return Ok(0) };
        let length = usize::try_from(part.end - part.start).unwrap_or(usize::MAX).min(buffer.len());
        let read = self.file.read_at(&mut buffer[..length], part.start)?;
        part.start += read as u64;
        if read == 0 && length > 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(read) }
    }
}

/// Sends the blob in chunks until its end, or until the receiver is dropped.
fn send_blob(
    mut file: RangeReader,
    chunks: &mpsc::Sender<Result<v1::BlobChunk, Status>>,
    permit: OwnedSemaphorePermit,
) {
    let (mut first, total_bytes) = (true, file.total_bytes());
    loop {
        let mut data = Vec::new();
        let read = (&mut file).take(CHUNK_BYTES as u64).read_to_end(&mut data);
        let chunk = match read {
            Ok(0) if !first => break,
            Ok(_) => {
                Ok(v1::BlobChunk { total_bytes: if first { total_bytes } else { 0 }, data: data.into() })
            }
            Err(error) => Err(Status::internal(format!("cannot read the image blob: {error}"))),
        };
        first = false;
        let failed = chunk.is_err();
        if chunks.blocking_send(chunk).is_err() || failed {
            break;
        }
    }
    drop(permit);
}

pub type UploadChunk = Result<Bytes, &'static str>;

fn to_defaults(config: ImageConfig) -> v1::ImageDefaults {
    let health = config.healthcheck.as_ref();
    let nanos =
        |time: Option<Duration>| u64::try_from(time.unwrap_or_default().as_nanos()).unwrap_or(u64::MAX);
    v1::ImageDefaults {
        entrypoint: config.entrypoint,
        args: config.cmd,
        env: config.env,
        user: config.user,
        workdir: config.working_dir,
        exposed_ports: config.exposed_ports,
        labels: config.labels,
        volumes: config.volumes,
        stop_signal: config.stop_signal.unwrap_or_default(),
        health_test: health.map(|it| it.test.clone()).unwrap_or_default(),
        health_interval_nanos: nanos(health.and_then(|it| it.interval)),
        health_timeout_nanos: nanos(health.and_then(|it| it.timeout)),
        health_start_period_nanos: nanos(health.and_then(|it| it.start_period)),
        health_retries: health.and_then(|it| it.retries).unwrap_or(0),
    }
}

fn to_credentials(v1::RegistryLogin { username, password }: v1::RegistryLogin) -> Credentials {
    Credentials { username, password }
}

/// Returns the first message of an upload, which has its options. An upload without messages has the defaults.
async fn start_upload<T: Default>(stream: &mut Streaming<T>) -> Result<T, Status> {
    let first = tokio::time::timeout(UPLOAD_TIMEOUT, stream.message()).await;
    Ok(first
        .map_err(|_| Status::deadline_exceeded("timed out waiting for upload data"))??
        .unwrap_or_default())
}

/// Receives the uploaded archive from the caller, no faster than it is read.
pub async fn receive_upload<T>(
    mut stream: Streaming<T>,
    mut data: impl FnMut(T) -> Bytes,
    chunks: mpsc::Sender<UploadChunk>,
) {
    loop {
        let chunk = match tokio::time::timeout(UPLOAD_TIMEOUT, stream.message()).await {
            Ok(Ok(Some(request))) => Ok(data(request)),
            Ok(Ok(None)) => return,
            Ok(Err(_)) => Err("the upload was interrupted"),
            Err(_) => Err("timed out waiting for upload data"),
        };
        let failed = chunk.is_err();
        if chunks.send(chunk).await.is_err() || failed {
            return;
        }
    }
}

/// An upload as a blocking reader, for the thread that imports it.
pub struct Upload {
    chunks: mpsc::Receiver<UploadChunk>,
    unread: Bytes,
}

impl Upload {
    pub fn channel() -> (mpsc::Sender<UploadChunk>, Self) {
        let (sender, chunks) = mpsc::channel(MAX_QUEUED_CHUNKS);
        (sender, Self { chunks, unread: Bytes::new() })
    }
}

impl Read for Upload {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.is_empty() {
            match self.chunks.blocking_recv() {
                Some(Ok(chunk)) => self.unread = chunk,
                Some(Err(problem)) => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, problem)),
                None => return Ok(0),
            }
        }
        let length = self.unread.len().min(buffer.len());
        self.unread.copy_to_slice(&mut buffer[..length]);
        Ok(length)
    }
}
