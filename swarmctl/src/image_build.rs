//! Sends the build context to a node and shows the build's progress. A manager stores the image.

pub mod context;
pub mod dry_run;
pub mod file_watch;
mod git;
mod platforms;
mod prefetch;
pub mod progress;
mod ssh;

use std::collections::{BTreeMap, HashSet};
use std::convert::Infallible;
use std::io::BufWriter;
use std::path::PathBuf;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use swarm_archive::FileFingerprint;
use swarm_compose::text_file::read_bytes;
use swarm_docker::to_docker::{familiar_name, split_tag};
use swarm_proto::task_stream::{CHUNK_BYTES, ChunkWriter, Window};
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::build_news::News;
use swarm_proto::v1::from_task::Message as TaskReply;
use swarm_proto::v1::to_task::{InputEnd, Message as TaskRequest};
use tokio::sync::{mpsc, oneshot, watch};

use crate::cli::{BuildArgs, BuildSecret, SecretSource};
use crate::connection::client::Client;
use crate::connection::task_stream::{TaskSender, disconnected_error, new_request_stream, send_to_task};
use crate::failure::{Failure, Result};
use context::BuildContext;
use progress::BuildDisplay;

const MAX_QUEUED_CHUNKS: usize = 4;
/// The size limit of one build secret, the same as for a cluster secret.
const MAX_SECRET_BYTES: usize = 500 << 10;
/// The size limit of all build secrets together, because they are sent in one message.
const MAX_TOTAL_SECRET_BYTES: usize = 2 << 20;
const MAX_CONCURRENT_BUILDS: usize = 4;
const REDRAW_INTERVAL: Duration = Duration::from_millis(100);
const IMAGE_CONTEXT_PREFIX: &str = "docker-image://";

/// Returns the images that a build starts from or copies from.
///
/// The list is empty if the Dockerfile cannot be read; the build itself reports that error.
pub fn base_images(args: &BuildArgs) -> Vec<String> {
    prepare_request(BuildArgs { secret: Vec::new(), ..args.clone() })
        .map(|(request, _)| dry_run::base_images(&request))
        .unwrap_or_default()
}

/// Pins `base`, one of the build's [`base_images`], to `digest`.
pub fn pin_base(args: &mut BuildArgs, base: &str, digest: &str) {
    let location = format!("{IMAGE_CONTEXT_PREFIX}{base}");
    let pinned = format!("{location}@{digest}");
    let uses = args.build_context.iter_mut().filter(|(_, it)| *it == location);
    uses.for_each(|(_, it)| it.clone_from(&pinned));
    args.build_context.push((base.to_owned(), pinned));
}

/// Builds several images concurrently and returns their digests. The names label the progress output.
pub async fn build_all(
    client: &Client,
    builds: Vec<(String, BuildArgs)>,
    is_for_deployment: bool,
) -> Result<Vec<String>> {
    let (screen, is_only) = (Rc::default(), builds.len() == 1);
    let images = builds.into_iter().map(|(name, args)| {
        let label = if is_only { String::new() } else { name.clone() };
        let mut display = BuildDisplay::with_screen(args.progress, args.quiet, label, &screen);
        async move {
            let built = build(client, args, is_for_deployment, &mut display).await;
            let built = built
                .map_err(|failure| failure.with_subject(&format!("cannot build the image for {name}")))?;
            let image = built.images.into_iter().next();
            let image =
                image.ok_or_else(|| Failure::failed(format!("{name}: the build produced no image")))?;
            Ok(image.digest)
        }
    });
    futures_util::stream::iter(images).buffered(MAX_CONCURRENT_BUILDS).try_collect().await
}

/// With `is_for_deployment`, `image prune` keeps the image until a deployment uses it.
pub async fn build(
    client: &Client,
    args: BuildArgs,
    is_for_deployment: bool,
    display: &mut BuildDisplay,
) -> Result<v1::BuiltImage> {
    let (mut request, source) = prepare_request(args.clone())?;
    request.is_for_deployment = is_for_deployment;
    if args.pull {
        warn_stored_bases(client, dry_run::base_images(&request)).await;
    }
    let mut users = args.users.clone();
    if let Some(service) = args.deploy.clone() {
        let spec = client.services().get(v1::GetServiceRequest { service }).await?.into_inner().spec;
        if args.tags.is_empty() {
            request
                .names
                .push(default_image_name(&spec.clone().unwrap_or_default(), &dry_run::base_images(&request)));
        }
        users.extend(spec);
    }

    for name in swarm_build::unused_build_args(&source.dockerfile, request.arguments.keys()) {
        display.print_notice(&format!(
            "warning: --build-arg {name} is unused: the Dockerfile has no ARG {name}"
        ));
    }
    let source = Arc::new(source);
    let build_one = async |request, display: &mut BuildDisplay| {
        build_on_node(client, &args, request, Arc::clone(&source), display).await
    };
    platforms::build_each(client, request, users, display, build_one).await
}

async fn build_on_node(
    client: &Client,
    args: &BuildArgs,
    request: v1::BuildImage,
    source: Arc<BuildContext>,
    display: &mut BuildDisplay,
) -> Result<v1::BuiltImage> {
    let (finished, layers) = watch::channel(v1::ImageRef::default());
    let mut prefetching = pin!(prefetch::fetch(client, args.deploy.clone(), layers));
    let (agents, text) = (ssh::SshAgents::open(&args.ssh).await?, source.dockerfile.clone());
    let begin = v1::BeginTaskStream { task: String::new(), what: Some(What::Build(request)) };
    let (outbound, queue) = new_request_stream(begin).await;
    let mut inbound = client.task_streams().build(queue).await?.into_inner();
    let window = Window::for_archive();
    let (cached_tx, cached) = oneshot::channel();
    let (mut marks, mut cached_tx) = (HashSet::new(), Some(cached_tx));
    let (ssh_tx, ssh_rx) = mpsc::channel(1);
    let mut ssh_server = pin!(agents.serve(ssh_rx, outbound.clone()));
    let mut sending = tokio::spawn(send_context(source, cached, outbound, window.clone()));
    let mut ticks = tokio::time::interval(REDRAW_INTERVAL);
    let built = loop {
        tokio::select! {
            message = inbound.message() => match message?.and_then(|message| message.message) {
                Some(TaskReply::Begun(begun)) => display.host = begun.node_hostname,
                Some(TaskReply::Taken(pieces)) => window.release(pieces),
                Some(TaskReply::Build(v1::BuildNews { news })) => match news {
                    Some(News::Files(files)) => {
                        marks.extend(files.marks);
                        if let Some(cached_tx) = cached_tx.take_if(|_| files.is_last) {
                            let _ = cached_tx.send(std::mem::take(&mut marks));
                        }
                    }
                    Some(News::Begun(step)) => display.start_step(step),
                    Some(News::Output(output)) => display.add_output(&output),
                    Some(News::Work(work)) => display.set_activity(work),
                    Some(News::Ended(step)) => display.finish_step(&step),
                    Some(News::FinishedLayers(image)) => drop(finished.send_replace(image)),
                    Some(News::SshQuestion(question)) => drop(ssh_tx.try_send(question)),
                    Some(News::Built(built)) => break built,
                    Some(News::Failed(failure)) => {
                        display.print_failure(&failure, &text);
                        return Err(build_failure(failure));
                    }
                    // Ignore a build message of an unknown type, which a newer node may send.
                    None => {}
                },
                Some(TaskReply::Notice(notice)) => display.print_notice(&notice),
                Some(TaskReply::Refused(refused)) => return Err(Failure::failed(refused.reason)),
                _ => return Err(disconnected_error()),
            },
            failed = &mut sending => match failed.map_err(|error| Failure::failed(error.to_string()))?? {},
            never = &mut prefetching => match never {},
            never = &mut ssh_server => match never {},
            _ = ticks.tick() => display.redraw(),
        }
    };
    display.finish();
    Ok(built)
}

/// Warns that `--pull` does not update base images in the cluster's image store, which overrides registries.
///
/// A build must not refresh stored images as a side effect, because services may follow their tags.
async fn warn_stored_bases(client: &Client, bases: Vec<String>) {
    for name in bases.into_iter().filter(|name| !name.contains('@')) {
        if client.images().inspect(v1::InspectImageRequest { name: name.clone() }).await.is_ok() {
            eprintln!(
                "warning: --pull does not update {name}, which is in the cluster's image store; run \
                 `swarmctl image pull {name}`"
            );
        }
    }
}

/// Returns the default name of a service's image.
///
/// The image store overrides registries, so a service `nginx` must not name its image `nginx` unless it already uses a
/// stored image of that name. The image must not replace one of its `bases` either.
fn default_image_name(service: &v1::ServiceSpec, bases: &[String]) -> String {
    let matches_service = |image: &str| {
        split_tag(familiar_name(image)) == (&service.name, Some("latest")) || image == service.name
    };
    let image = service.task.as_ref().and_then(|task| task.container.as_ref()?.image.clone());
    let image = swarm_model::ImageRef::from(image.unwrap_or_default());
    let uses_own_name = image.source == swarm_model::PullSource::Cluster && matches_service(&image.name);
    match uses_own_name && !bases.iter().any(|base| matches_service(base)) {
        true => service.name.clone(),
        false => format!("localhost/{}", service.name.to_lowercase().replace(['_', '.'], "-")),
    }
}

fn build_failure(failure: v1::BuildFailure) -> Failure {
    let v1::BuildFailure { line, reason, .. } = failure;
    Failure::failed(if line == 0 { reason } else { format!("line {line} of the Dockerfile: {reason}") })
}

/// Returns the build request, and the build context to send after the request.
fn prepare_request(args: BuildArgs) -> Result<(v1::BuildImage, BuildContext)> {
    let source = read_context(&args)?;
    let (mut images, mut names) = (BTreeMap::new(), Vec::new());
    for (name, location) in args.build_context {
        match location.strip_prefix(IMAGE_CONTEXT_PREFIX) {
            Some(image) => drop(images.insert(name, image.to_owned())),
            None => names.push(name),
        }
    }
    let arguments = args.build_arg.iter().flatten().filter_map(|argument| argument.split_once('='));
    let request = v1::BuildImage {
        names: args.tags,
        stack: args.stack.unwrap_or_default(),
        is_for_preview: args.is_for_preview,
        dockerfile: source.dockerfile.clone(),
        target_stage: args.target,
        arguments: arguments.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
        labels: args.label.into_iter().collect(),
        platform: args.platform,
        directory_contexts: names,
        image_contexts: images,
        secrets: read_secrets(args.secret)?,
        no_cache: args.no_cache,
        files_id: source.cache_id().into(),
        tells_finished_layers: args.deploy.is_some(),
        ssh_agents: args.ssh.into_iter().map(|agent| agent.id).collect(),
        ..Default::default()
    };
    Ok((request, source))
}

pub fn read_context(args: &BuildArgs) -> Result<BuildContext> {
    let locations = args.build_context.iter().map(|(_, location)| location);
    let directories =
        locations.filter(|location| !location.starts_with(IMAGE_CONTEXT_PREFIX)).map(PathBuf::from).collect();
    BuildContext::read(&args.path, args.file.as_deref(), directories)
}

fn read_secrets(secrets: Vec<BuildSecret>) -> Result<BTreeMap<String, Bytes>> {
    let mut read = BTreeMap::new();
    for BuildSecret { id, source } in secrets {
        let value = match source {
            SecretSource::File(path) => std::fs::File::open(&path)
                .and_then(|file| read_bytes(file, MAX_SECRET_BYTES))
                .map_err(|error| {
                    Failure::failed(format!("build secret {id}: cannot read {}", path.display()))
                        .cause(error.to_string())
                })?,
            SecretSource::Value(value) => value,
            SecretSource::Variable(name) => match std::env::var_os(&name) {
                Some(value) => value.into_encoded_bytes(),
                None => {
                    return Err(Failure::failed(format!(
                        "build secret {id}: environment variable {name} is not set"
                    )));
                }
            },
        };
        if value.len() > MAX_SECRET_BYTES {
            return Err(Failure::failed(format!(
                "build secret {id} ({} KiB) exceeds the limit of {} KiB",
                value.len() >> 10,
                MAX_SECRET_BYTES >> 10
            )));
        }
        read.insert(id, Bytes::from(value));
    }
    if read.values().map(Bytes::len).sum::<usize>() > MAX_TOTAL_SECRET_BYTES {
        return Err(Failure::failed("the total size of the build secrets exceeds the limit of 2 MiB"));
    }
    Ok(read)
}

/// Sends the build context, except for the files that the node already has (`cached`).
///
/// Returns only on failure, because dropping `outbound` would cancel the build.
async fn send_context(
    source: Arc<BuildContext>,
    cached: oneshot::Receiver<HashSet<FileFingerprint>>,
    outbound: TaskSender,
    window: Window,
) -> Result<Infallible> {
    let listed = tokio::task::spawn_blocking(move || (source.list(), source)).await;
    // Keep the `BuildContext` alive: dropping it deletes its temporary Git checkouts.
    let (listed, _source) = listed.map_err(|error| Failure::failed(error.to_string()))?;
    let listed = listed?;
    // The node never sent its list of cached files, so the build finished without needing the context.
    let Ok(cached) = cached.await else { return std::future::pending().await };
    let (chunks, mut archive) = mpsc::channel(MAX_QUEUED_CHUNKS);
    let packing = tokio::task::spawn_blocking(move || {
        listed.pack(&cached, BufWriter::with_capacity(CHUNK_BYTES, ChunkWriter(chunks)))
    });
    while let Some(chunk) = archive.recv().await {
        window.acquire().await;
        send_to_task(&outbound, TaskRequest::Input(chunk)).await;
    }
    packing.await.map_err(|error| Failure::failed(error.to_string()))??;
    send_to_task(&outbound, TaskRequest::InputEnd(InputEnd {})).await;
    std::future::pending().await
}
