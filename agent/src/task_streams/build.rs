//! Builds images for operators: receives the build context, and sends the build events and the image.
//!
//! The Dockerfile is checked first, so that a mistake in it costs no upload.

use std::collections::BTreeMap;
use std::io::{self, BufWriter};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join3;
use futures_util::{StreamExt, stream};
use swarm_build::{NamedContext, PlanOutcome};
use swarm_errors::chain;
use swarm_image::archive::ReceiverInventory;
use swarm_image::{Digest, Platform, Reference};
use swarm_model::{ImageRef, PullSource};
use swarm_proto::task_stream::{CHUNK_BYTES, ChunkWriter};
use swarm_proto::v1 as wire;
use swarm_proto::v1::build_news::News;
use swarm_proto::v1::from_task::Message as TaskReply;
use swarm_proto::v1::task_streams_client::TaskStreamsClient;
use swarm_proto::v1::to_task::Message as TaskRequest;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::volume::{receive_archive, send_result, send_started};
use super::{StreamContext, StreamHalves, reject, send_message, start_rejection, wait_for_close};
use crate::builds::{
    BuildError, BuildEvent, BuildRequest, BuiltImage, CachedContext, PendingSshRequest, SshAgents,
};

/// The maximum number of build events queued for the operator. A full queue blocks the build.
const MAX_QUEUED_EVENTS: usize = 64;
/// The maximum number of cached file fingerprints in one message.
const MAX_FINGERPRINTS: usize = 8_192;
/// The maximum number of archive chunks queued between the thread that writes the image and the stream.
const MAX_QUEUED_CHUNKS: usize = 4;
/// How long a manager may take to list its missing layers. After a timeout, all layers are uploaded.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The wait before finished layers are uploaded during a build. If the build ends sooner, one upload is enough.
const EARLY_UPLOAD_DELAY: Duration = Duration::from_millis(500);

/// A client of the manager that relays the build. It resolves base images and receives the built image.
pub struct ManagerClient {
    pub client: TaskStreamsClient<Channel>,
    pub stream_id: String,
}

/// Runs a build until the image is sent, the build fails, or the operator disconnects, and then cleans up.
pub async fn build(
    node: &StreamContext,
    manager: ManagerClient,
    params: wire::BuildImage,
    halves: StreamHalves,
) -> Result<(), Status> {
    let executor = Arc::clone(&node.executor);
    let id = [params.cache_namespace.as_bytes(), &params.files_id[..]].concat();
    let files = tokio::task::spawn_blocking(move || executor.open_build_context(&id)).await;
    let files = match files.unwrap_or_else(|error| Err(io::Error::other(error))) {
        Ok(files) => files,
        Err(error) => {
            let reason = format!("cannot store the build context on {}: {error}", node.hostname);
            return reject(halves, start_rejection(reason)).await;
        }
    };
    let (mut inbound, outbound) = halves;
    let done = run(node, manager, params, files, (&mut inbound, &outbound)).await;
    let last = match done? {
        None => return Ok(()),
        Some(Ok(())) => TaskReply::Ended(wire::TaskCommandEnded { exit_code: 0 }),
        Some(Err(failure)) => TaskReply::Build(wire::BuildNews { news: Some(News::Failed(failure)) }),
    };
    send_message(&outbound, last).await;
    drop(outbound);
    wait_for_close(inbound).await;
    Ok(())
}

type BuildOutcome = Option<Result<(), wire::BuildFailure>>;

/// Receives the build context, builds the image and uploads it. Returns `None` if the operator disconnects.
async fn run(
    node: &StreamContext,
    mut manager: ManagerClient,
    params: wire::BuildImage,
    mut files: CachedContext,
    (inbound, outbound): (&mut Streaming<wire::ToTask>, &mpsc::Sender<wire::FromTask>),
) -> Result<BuildOutcome, Status> {
    send_started(node, params.names.first().map_or("", String::as_str), outbound).await;
    let (offered, offers) = watch::channel(Arc::default());
    let offered = params.tells_finished_layers.then_some(offered);
    let (agents, ssh_requests) = SshAgents::new(params.ssh_agents.iter().cloned().collect());
    let mut request = match convert_request(params, &files.root()) {
        Ok(request) => request,
        Err(reason) => return Ok(Some(Err(build_failure(0, reason)))),
    };
    request.images = match manager.resolve_base_images(&request.request).await {
        Ok(images) => images,
        Err(failure) => return Ok(Some(Err(failure))),
    };
    request.finished_layers = offered;
    request.ssh_agents = Some(agents);
    send_fingerprints(&files, outbound).await;
    let count = request.named_contexts.len() + 1;
    let update = move |chunks| files.update(chunks, count).map(|()| files);
    // Holding the files keeps other builds from using them until this build finishes.
    let _files = match receive_archive(inbound, outbound, update).await? {
        Some(Ok(files)) => files,
        Some(Err(error)) => {
            return Ok(Some(Err(build_failure(
                0,
                format!("cannot receive the build context: {}", chain(&error)),
            ))));
        }
        None => return Ok(None),
    };
    let (events, event_receiver) = mpsc::channel(MAX_QUEUED_EVENTS);
    let building = node.executor.build(request, events, CancellationToken::new());
    let work = async {
        let build_done = CancellationToken::new();
        let building = async {
            let _done_guard = build_done.drop_guard_ref();
            building.await
        };
        let early_upload = manager.upload_finished_layers(offers, &build_done, outbound);
        match join3(building, forward_events(event_receiver, outbound), early_upload).await.0 {
            Ok(image) => manager
                .upload_image(image, outbound)
                .await
                .map_err(|error| build_failure(0, error.to_string())),
            Err(error) => Err(to_wire_failure(error)),
        }
    };
    Ok(tokio::select! {
        done = work => Some(done),
        () = relay_ssh_requests(ssh_requests, inbound, outbound) => None,
    })
}

/// Sends the fingerprints of the cached context files, which the client need not upload again.
async fn send_fingerprints(files: &CachedContext, outbound: &mpsc::Sender<wire::FromTask>) {
    let fingerprints: Vec<u64> = files.fingerprints().collect();
    let parts = fingerprints
        .chunks(MAX_FINGERPRINTS)
        .map(|fingerprints| wire::BuildFiles { marks: fingerprints.to_vec(), ..Default::default() });
    for part in
        parts.chain([wire::BuildFiles { marks: Vec::new(), is_last: true, applies_run_options: true }])
    {
        send_message(outbound, TaskReply::Build(wire::BuildNews { news: Some(News::Files(part)) })).await;
    }
}

/// Relays the build's SSH agent requests to the operator, one at a time, until the operator disconnects.
async fn relay_ssh_requests(
    mut ssh_requests: mpsc::Receiver<PendingSshRequest>,
    inbound: &mut Streaming<wire::ToTask>,
    outbound: &mpsc::Sender<wire::FromTask>,
) {
    let mut waiting = None;
    loop {
        tokio::select! {
            Some((question, reply)) = ssh_requests.recv(), if waiting.is_none() => {
                waiting = Some(reply);
                send_message(outbound, TaskReply::Build(wire::BuildNews { news: Some(News::SshQuestion(question)) })).await;
            }
            heard = inbound.message() => match heard {
                Ok(Some(wire::ToTask { message: Some(TaskRequest::SshAnswer(answer)) })) => {
                    // The send may fail, because the build command that made the SSH request may have exited.
                    let _ = waiting.take().map(|reply| reply.send(answer));
                }
                Ok(Some(_)) => {}
                Ok(None) | Err(_) => return,
            },
        }
    }
}

/// Waits until the operator disconnects, and ignores all messages.
async fn wait_for_disconnect(inbound: &mut Streaming<wire::ToTask>) {
    while let Ok(Some(_)) = inbound.message().await {}
}

fn build_failure(line: u32, reason: String) -> wire::BuildFailure {
    wire::BuildFailure { line, reason, ..Default::default() }
}

fn to_wire_failure(error: BuildError) -> wire::BuildFailure {
    match error {
        BuildError::Dockerfile(swarm_build::Error { line, reason }) => build_failure(line, reason),
        BuildError::Step { line, step, reason, output, exit } => {
            let (command, exit_code) = exit.map(|exit| (exit.command, exit.code)).unwrap_or_default();
            wire::BuildFailure { line, reason: format!("{step}: {reason}"), output, exit_code, command }
        }
        error @ (BuildError::Image(_) | BuildError::Cancelled | BuildError::Node { .. }) => {
            build_failure(0, chain(&error))
        }
    }
}

/// Converts the wire request. `files` is the directory that will hold the build contexts.
fn convert_request(params: wire::BuildImage, files: &Path) -> Result<BuildRequest, String> {
    let wire::BuildImage {
        names,
        dockerfile,
        target_stage,
        arguments,
        labels,
        platform: _,
        directory_contexts,
        image_contexts,
        secrets,
        no_cache,
        files_id: _,
        tells_finished_layers: _,
        ssh_agents: _,
        is_for_deployment: _,
        is_part: _,
        without_network,
        extra_hosts,
        shm_bytes,
        stack: _,
        cache_namespace,
        is_for_preview,
    } = params;
    let normalize = |name: &String| name.parse::<Reference>().map(|name| name.to_string());
    let names = names.iter().map(normalize).collect::<Result<_, _>>().map_err(|error| chain(&error))?;
    let context = files.join(directory_contexts.len().to_string());
    let directory = |(number, name): (usize, String)| (name, files.join(number.to_string()));
    let named_contexts: BTreeMap<String, PathBuf> =
        directory_contexts.into_iter().enumerate().map(directory).collect();
    let directories = named_contexts.keys().map(|name| (name.clone(), NamedContext::Directory));
    let images = image_contexts.into_iter().map(|(name, image)| (name, NamedContext::Image(image)));
    let request = swarm_build::Request {
        dockerfile,
        target: Some(target_stage).filter(|target| !target.is_empty()),
        arguments,
        // The manager chose a node with the requested platform.
        platform: Platform::current().to_string(),
        labels,
        contexts: directories.chain(images).collect(),
    };
    let secrets = secrets.into_iter().map(|(id, secret)| (id, secret.to_vec())).collect();
    Ok(BuildRequest {
        request,
        context,
        named_contexts,
        images: BTreeMap::new(),
        secrets,
        ssh_agents: None,
        names,
        cache_namespace,
        is_for_preview,
        no_cache,
        without_network,
        extra_hosts: extra_hosts.into_iter().map(parse_extra_host).collect::<Result<_, _>>()?,
        shm_bytes: Some(shm_bytes).filter(|bytes| *bytes > 0),
        finished_layers: None,
    })
}

fn parse_extra_host((name, address): (String, String)) -> Result<(String, IpAddr), String> {
    let is_name = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_graphic());
    match address.parse() {
        Ok(address) if is_name => Ok((name, address)),
        _ => Err(format!("invalid extra host {name:?} with address {address:?}: must be NAME:IP")),
    }
}

impl ManagerClient {
    /// Resolves the base images that the Dockerfile itself names.
    async fn resolve_base_images(
        &mut self,
        request: &swarm_build::Request,
    ) -> Result<BTreeMap<String, ImageRef>, wire::BuildFailure> {
        let response = swarm_build::plan(request, &BTreeMap::new());
        let PlanOutcome::NeedsImages(names) =
            response.map_err(|error| build_failure(error.line, error.reason))?
        else {
            return Ok(BTreeMap::new());
        };
        let mut images = BTreeMap::new();
        for name in names {
            let params = wire::FindBaseImageRequest { stream_id: self.stream_id.clone(), name: name.clone() };
            let found = self.client.find_base_image(params).await;
            let found = found.map_err(|status| build_failure(0, status.message().to_owned()))?;
            images.insert(name, found.into_inner().into());
        }
        Ok(images)
    }

    /// Uploads the parts that the cluster lacks. There is no flow control, as no message has to overtake the upload.
    async fn upload_image(
        &mut self,
        image: BuiltImage,
        outbound: &mpsc::Sender<wire::FromTask>,
    ) -> io::Result<()> {
        let started_at = Instant::now();
        let present = self.query_inventory(&image).await.unwrap_or_default();
        let (writing, mut archive) = write_archive(Arc::new(image), present);
        while let Some(chunk) = archive.recv().await {
            send_message(outbound, TaskReply::Stdout(chunk)).await;
        }
        let sizes = writing.await??;
        tracing::info!(
            layers = sizes.len(),
            bytes = sizes.iter().sum::<u64>(),
            ms = started_at.elapsed().as_millis(),
            "uploaded missing image layers to the managers"
        );
        Ok(())
    }

    /// Uploads finished layers while the build runs, until `build_done` is cancelled. A started upload is completed,
    /// because the image needs it. After a failure, the final upload includes the layers.
    async fn upload_finished_layers(
        &mut self,
        mut offers: watch::Receiver<Arc<BuiltImage>>,
        build_done: &CancellationToken,
        outbound: &mpsc::Sender<wire::FromTask>,
    ) {
        loop {
            let next = async {
                offers.changed().await.ok()?;
                tokio::time::sleep(EARLY_UPLOAD_DELAY).await;
                Some(Arc::clone(&offers.borrow_and_update()))
            };
            let Some(Some(image)) = build_done.run_until_cancelled(next).await else { return };
            let present = self.query_inventory(&image).await.unwrap_or_default();
            let (_, archive) = write_archive(image, present);
            let first = wire::FinishedLayersPiece { stream_id: self.stream_id.clone(), data: Bytes::new() };
            let rest = ReceiverStream::new(archive)
                .map(|data| wire::FinishedLayersPiece { stream_id: String::new(), data });
            match self.client.load_finished_layers(stream::iter([first]).chain(rest)).await {
                Ok(image) => {
                    let news = Some(News::FinishedLayers(image.into_inner()));
                    send_message(outbound, TaskReply::Build(wire::BuildNews { news })).await;
                }
                Err(status) => {
                    return tracing::debug!(%status, "cannot upload image layers to the managers early; the build continues");
                }
            }
        }
    }

    /// Queries which layers and parts of layers the manager has. Returns `None` on failure.
    async fn query_inventory(&mut self, image: &BuiltImage) -> Option<ReceiverInventory> {
        let request = wire::FindMissingLayersRequest {
            stream_id: self.stream_id.clone(),
            layers: image.layers().map(|blob| blob.digest.to_string()).collect(),
            platform: Platform::current().to_string(),
            base_documents: image.base_documents.iter().map(|document| document.clone().into()).collect(),
        };
        let response =
            tokio::time::timeout(RESPONSE_TIMEOUT, self.client.find_missing_layers(request)).await.ok()?;
        let response = response.inspect_err(|status| tracing::debug!(%status, "cannot query the manager for missing layers; uploading all layers"));
        let wire::FindMissingLayersResponse { missing, frames } = response.ok()?.into_inner();
        let layers =
            image.layers().map(|blob| blob.digest).filter(|blob| !missing.contains(&blob.to_string()));
        let frames = frames.as_chunks().0.iter().copied().map(Digest::from);
        Some(ReceiverInventory { layers: layers.collect(), frames: frames.collect() })
    }
}

/// Writes the image as an archive on a blocking thread, and returns the receiver of the archive's chunks.
fn write_archive(
    image: Arc<BuiltImage>,
    present: ReceiverInventory,
) -> (JoinHandle<io::Result<Vec<u64>>>, mpsc::Receiver<Bytes>) {
    let (chunks, archive) = mpsc::channel(MAX_QUEUED_CHUNKS);
    let writing = tokio::task::spawn_blocking(move || {
        image.write(BufWriter::with_capacity(CHUNK_BYTES, ChunkWriter(chunks)), &present)
    });
    (writing, archive)
}

/// Pre-pulls the finished layers of an image that another node is building. Stops if the operator disconnects.
pub async fn fetch_layers(
    node: &StreamContext,
    params: wire::FetchLayers,
    halves: StreamHalves,
) -> Result<(), Status> {
    let (mut inbound, outbound) = halves;
    let image = ImageRef { source: PullSource::Cluster, ..params.image.unwrap_or_default().into() };
    let name = image.name.clone();
    let fetched = tokio::select! {
        fetched = node.executor.fetch_image(image) => fetched,
        () = wait_for_disconnect(&mut inbound) => return Ok(()),
    };
    if fetched.is_ok() {
        tracing::info!(image = name, "pre-pulled the finished layers of an image that is still being built");
    }
    send_result(fetched.map_err(io::Error::other), (inbound, outbound)).await
}

async fn forward_events(
    mut event_receiver: mpsc::Receiver<BuildEvent>,
    outbound: &mpsc::Sender<wire::FromTask>,
) {
    while let Some(event) = event_receiver.recv().await {
        send_message(outbound, TaskReply::Build(wire::BuildNews { news: Some(to_wire_event(event)) })).await;
    }
}

fn to_wire_event(event: BuildEvent) -> News {
    let number = |step: usize| u32::try_from(step).unwrap_or(u32::MAX);
    match event {
        BuildEvent::PullingImage { name, progress } => {
            News::Work(wire::BuildWork { what: format!("fetching image {name}"), progress })
        }
        BuildEvent::Started { step, total: _, line, name } => {
            News::Begun(wire::BuildStep { number: number(step), name, line })
        }
        BuildEvent::Cached { step } => {
            News::Ended(wire::BuildStepEnded { number: number(step), cached: true })
        }
        BuildEvent::Output { step, line, is_stderr } => {
            News::Output(wire::BuildOutput { number: number(step), line, is_stderr })
        }
        BuildEvent::Done { step } => {
            News::Ended(wire::BuildStepEnded { number: number(step), cached: false })
        }
        BuildEvent::Waiting => News::Work(wire::BuildWork {
            what: "waiting for other builds".to_owned(),
            progress: String::new(),
        }),
        BuildEvent::Packing => {
            News::Work(wire::BuildWork { what: "exporting the image".to_owned(), progress: String::new() })
        }
    }
}
