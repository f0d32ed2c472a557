//! `POST /build` with Docker's classic builder protocol. A node builds the image, as for `swarmctl build`.

mod context;
mod options;
mod progress;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io::BufWriter;
use std::pin::pin;
use std::sync::Arc;

use serde_json::json;
use swarm_archive::{FileFingerprint, SpooledArchive};
use swarm_build::PlanOutcome;
use swarm_proto::task_stream::{CHUNK_BYTES, ChunkWriter};
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::build_news::News;
use swarm_proto::v1::from_task::Message as Received;
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::image_transfers::{Pull, progress_stream};
use super::registry_auth::registry_of;
use crate::call::ApiCall;
use crate::cluster::Cluster;
use crate::error::{Error, Result, none_if_not_found};
use crate::response::Output;
use crate::stored_image::StoredImage;
use crate::task_stream::{TaskSender, TaskStream};
use options::BuildOptions;
use progress::ClassicProgress;

/// The unsupported feature in the error for a BuildKit client.
pub const BUILDKIT: &str = "BuildKit (set DOCKER_BUILDKIT=0 to use the classic builder)";
/// Each build holds a thread and a temporary file.
const MAX_CONCURRENT_BUILDS: usize = 32;
const MAX_QUEUED_CHUNKS: usize = 4;

static BUILD_PERMITS: Semaphore = Semaphore::const_new(MAX_CONCURRENT_BUILDS);

pub async fn build(call: ApiCall) -> Result {
    let call = Arc::new(call);
    let started = start(&call).await;
    call.discard_body().await;
    started
}

async fn start(call: &Arc<ApiCall>) -> Result {
    let mut options = BuildOptions::parse(call)?;
    let permit = BUILD_PERMITS.try_acquire().map_err(|_| {
        Error::unavailable(format!(
            "the Docker API has reached its limit of {MAX_CONCURRENT_BUILDS} builds; retry later"
        ))
    })?;
    let (files, dockerfile) = context::receive(Arc::clone(call)).await?;
    let outline = swarm_build::outline(&dockerfile, Some(&options.request.target_stage))
        .map_err(|error| Error::invalid(format!("dockerfile parse error: {error}")))?;
    let unused = swarm_build::unused_build_args(&dockerfile, options.request.arguments.keys());
    options
        .warnings
        .extend(unused.into_iter().map(|name| format!("One or more build-args [{name}] were not consumed")));
    options.request.dockerfile = dockerfile;
    let cluster = call.cluster().clone();
    options.request.without_network |= is_internal(&cluster, options.network.as_deref()).await?;
    options.request.no_cache |= lacks_cache_sources(&cluster, &options.cache_from).await;
    progress_stream(|output| async move {
        let _permit = permit;
        let log = if options.is_quiet { Output::discard() } else { output.clone() };
        for warning in &options.warnings {
            log.send_json(json!({ "stream": format!("[Warning] {warning}\n") })).await;
        }
        pull_bases(&cluster, &mut options, &log).await?;
        let progress = ClassicProgress::new(outline, &options);
        run(&cluster, options.request, files, progress, &output).await
    })
}

/// Steps cannot join a network. For an internal one, they must not get the usual outbound access instead.
async fn is_internal(cluster: &Cluster, network: Option<&str>) -> Result<bool> {
    let Some(wanted) = network else { return Ok(false) };
    let networks = cluster.list_networks().await?;
    Ok(networks.iter().any(|it| it.internal && (it.name == wanted || it.id.starts_with(wanted))))
}

/// As in Docker, a build whose `cachefrom` images are all missing uses no cache.
async fn lacks_cache_sources(cluster: &Cluster, names: &[String]) -> bool {
    for name in names {
        if StoredImage::find(cluster, name).await.is_ok() {
            return false;
        }
    }
    !names.is_empty()
}

/// Pulls the base images that the node cannot fetch itself into the cluster's store: missing ones that need the client's
/// login, which thus never reaches a node, and stored ones that `pull` must refresh.
async fn pull_bases(cluster: &Cluster, options: &mut BuildOptions, log: &Output) -> Result<()> {
    let build = &mut options.request;
    let local_platform =
        || format!("linux/{}", swarm_model::Platform::canonical_arch(std::env::consts::ARCH));
    let request = swarm_build::Request {
        dockerfile: build.dockerfile.clone(),
        target: Some(build.target_stage.clone()),
        arguments: build.arguments.clone(),
        platform: if build.platform.is_empty() { local_platform() } else { build.platform.clone() },
        ..Default::default()
    };
    // The node reports an error in the Dockerfile.
    let Ok(PlanOutcome::NeedsImages(names)) = swarm_build::plan(&request, &BTreeMap::new()) else {
        return Ok(());
    };
    for name in names {
        let login = options.logins.get(registry_of(&name)).cloned();
        let is_pinned = name.contains("sha256:");
        let needs_pull = match none_if_not_found(StoredImage::find(cluster, &name).await) {
            // A stored copy would hide the registry's newer versions and other platforms from all later deployments.
            Ok(None) => login.is_some() && !resolves_without_login(cluster, &name).await,
            Ok(Some(_)) | Err(_) => options.wants_pull && !is_pinned,
        };
        if needs_pull {
            let request = v1::PullImageRequest { name, login, platform: build.platform.clone() };
            let image = Pull::start(cluster, request).await?.finish(log).await?;
            // The store has only this platform of the base image, so the node must have it too.
            if let Some(platform) = image.platform.filter(|_| build.platform.is_empty()) {
                build.platform = format!("{}/{}", platform.os, platform.arch);
            }
        }
    }
    Ok(())
}

async fn resolves_without_login(cluster: &Cluster, name: &str) -> bool {
    let request = v1::ResolveImageRequest { name: name.to_owned(), ..Default::default() };
    cluster.images().resolve(request).await.is_ok()
}

async fn run(
    cluster: &Cluster,
    request: v1::BuildImage,
    files: SpooledArchive,
    mut progress: ClassicProgress,
    output: &Output,
) -> Result<()> {
    let mut stream = TaskStream::open(cluster, "", What::Build(request)).await?;
    let (report_cached, cached) = oneshot::channel();
    let (mut marks, mut report_cached) = (Vec::new(), Some(report_cached));
    let sending = pin!(send_context(files, cached, stream.sender.clone()));
    let receiving = async {
        loop {
            let news = match stream.next().await? {
                Received::Build(v1::BuildNews { news: Some(news) }) => news,
                Received::Refused(rejection) => return Err(Error::failed(rejection.reason)),
                _ => continue,
            };
            if let News::Files(files) = &news {
                marks.extend(&files.marks);
                if let Some(report) = report_cached.take_if(|_| files.is_last) {
                    let _ = report.send(std::mem::take(&mut marks));
                }
            }
            let is_last = matches!(news, News::Built(_) | News::Failed(_));
            for message in progress.translate(news) {
                output.send_json(message).await;
            }
            if is_last {
                return Ok(());
            }
        }
    };
    tokio::select! {
        done = receiving => done,
        failed = sending => match failed? {},
    }
}

/// Replaces the files that the node has (`cached`) with the build context. Returns only on failure.
async fn send_context(
    files: SpooledArchive,
    cached: oneshot::Receiver<Vec<FileFingerprint>>,
    sender: TaskSender,
) -> Result<Infallible> {
    let Ok(cached) = cached.await else { return std::future::pending().await };
    let (chunks, mut archive) = mpsc::channel(MAX_QUEUED_CHUNKS);
    let packing = tokio::task::spawn_blocking(move || {
        files.pack(&cached, BufWriter::with_capacity(CHUNK_BYTES, ChunkWriter(chunks)))
    });
    while let Some(chunk) = archive.recv().await {
        sender.send_input(chunk).await;
    }
    let packed = packing.await.unwrap_or_else(|error| Err(std::io::Error::other(error)));
    packed.map_err(|error| Error::failed(format!("cannot send the build context: {error}")))?;
    sender.close_input().await;
    std::future::pending().await
}
