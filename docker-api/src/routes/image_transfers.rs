//! Moves images into and out of the cluster's store: pull, push, load and save.

use axum::http::StatusCode;
use bytes::Bytes;
use serde_json::{Value, json};
use swarm_proto::v1;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::registry_auth::request_login;
use crate::call::ApiCall;
use crate::cluster::Cluster;
use crate::error::{Error, Result};
use crate::response::{JSON_CONTENT_TYPE, Output, TAR_CONTENT_TYPE, json, stream};
use crate::stored_image::is_untagged;
use crate::to_docker::{familiar_name, split_tag};

/// The largest chunk of an image upload that the managers accept in one gRPC message.
const MAX_CHUNK_BYTES: usize = 1 << 20;
/// The architectures that a `platform` parameter may name without an operating system.
const ARCHITECTURES: [&str; 7] = ["386", "amd64", "arm", "arm64", "ppc64le", "riscv64", "s390x"];

/// Applies the `tag` parameter, which holds a tag or a digest, to an image name.
pub fn tagged_name(call: &ApiCall, name: &str) -> String {
    let repository = split_tag(name.split('@').next().unwrap_or(name)).0;
    match call.query_text("tag") {
        Some(digest) if digest.contains(':') => format!("{repository}@{digest}"),
        Some(tag) => format!("{repository}:{tag}"),
        None => name.to_owned(),
    }
}

/// Returns the `platform` parameter as `os/architecture[/variant]`, or an empty string for the default.
pub fn requested_platform(call: &ApiCall) -> Result<String> {
    let text = call.query_text("platform").unwrap_or("linux").to_lowercase();
    let mut parts: Vec<&str> = text.split('/').collect();
    if parts == ["linux"] {
        return Ok(String::new());
    }
    if parts.len() == 1 {
        parts.insert(0, "linux");
    }
    let architecture = swarm_model::Platform::canonical_arch(parts[1]);
    if !text.contains('/') && !ARCHITECTURES.contains(&architecture.as_str()) {
        return Err(Error::invalid(format!(
            "invalid platform {text:?}: unknown operating system or architecture"
        )));
    }
    parts[1] = &architecture;
    Ok(parts.join("/"))
}

/// The last message of a progress stream that failed.
pub fn error_message(message: &str) -> Value {
    json!({ "errorDetail": { "message": message }, "error": message })
}

/// Responds with progress messages. An error becomes the last message, because the status is already sent.
pub fn progress_stream<F>(produce: impl FnOnce(Output) -> F) -> Result
where
    F: Future<Output = Result<()>> + Send + 'static,
{
    stream(JSON_CONTENT_TYPE, |output| {
        let producing = produce(output.clone());
        async move {
            if let Err(error) = producing.await {
                output.send_json(error_message(&error.message)).await;
            }
            Ok(())
        }
    })
}

pub fn upload_chunks(mut data: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || (!data.is_empty()).then(|| data.split_to(data.len().min(MAX_CHUNK_BYTES))))
}

async fn send_progress(output: &Output, status: &str, name: &str, (current, total): (u64, u64)) {
    let detail = json!({ "current": current, "total": total });
    output.send_json(json!({ "status": status, "id": name, "progressDetail": detail })).await;
}

/// A pull whose download has started.
pub struct Pull {
    name: String,
    /// The digest that the name had before.
    earlier_digest: Option<String>,
    next: Option<v1::PullImageProgress>,
    steps: tonic::Streaming<v1::PullImageProgress>,
}

impl Pull {
    /// Waits until the download starts, because clients expect a missing image or a bad login as an HTTP error.
    pub async fn start(cluster: &Cluster, request: v1::PullImageRequest) -> Result<Self> {
        let name = request.name.clone();
        let earlier = cluster.images().inspect(v1::InspectImageRequest { name: name.clone() }).await.ok();
        let earlier_digest = earlier.and_then(|it| it.into_inner().images.pop()).map(|image| image.digest);
        let mut steps = cluster.images().pull(request).await?.into_inner();
        let mut next = steps.message().await?;
        while next.as_ref().is_some_and(|step| step.total_bytes == 0 && step.image.is_none()) {
            next = steps.message().await?;
        }
        Ok(Self { name, earlier_digest, next, steps })
    }

    pub async fn finish(mut self, output: &Output) -> Result<v1::Image> {
        let name = familiar_name(&self.name);
        while let Some(step) = self.next {
            if let Some(image) = step.image {
                let is_same = self.earlier_digest.as_ref() == Some(&image.digest);
                let outcome = if is_same { "Image is up to date" } else { "Downloaded newer image" };
                output.send_json(json!({ "status": format!("Digest: {}", image.digest) })).await;
                output.send_json(json!({ "status": format!("Status: {outcome} for {name}") })).await;
                return Ok(image);
            }
            send_progress(output, "Downloading", name, (step.done_bytes, step.total_bytes)).await;
            self.next = self.steps.message().await?;
        }
        Err(Error::unavailable("the manager closed the connection during the pull"))
    }
}

pub async fn pull(call: ApiCall) -> Result {
    let name = tagged_name(&call, call.required_query("fromImage")?);
    let wants_all_tags = !name.contains('@') && split_tag(&name).1.is_none();
    let request =
        v1::PullImageRequest { name, login: request_login(&call), platform: requested_platform(&call)? };
    let pull = Pull::start(call.cluster(), request).await?;
    progress_stream(|output| async move {
        if wants_all_tags {
            let warning = "Warning: pulling all tags is not supported by this cluster; pulling only latest";
            output.send_json(json!({ "status": warning })).await;
        }
        pull.finish(&output).await.map(drop)
    })
}

/// Pushes one tag, or all tags of the repository if the request names none.
pub async fn push(call: &ApiCall, name: &str) -> Result {
    let (cluster, login, wanted) = (call.cluster().clone(), request_login(call), tagged_name(call, name));
    if wanted.contains('@') {
        return Err(Error::invalid("cannot push a digest reference"));
    }
    // Pushing every platform instead could publish content that the client meant to keep private.
    crate::from_docker::reject_if_set(&[(
        "pushing a single platform",
        call.query_text("platform").is_some(),
    )])?;
    let wanted = familiar_name(&wanted).to_owned();
    let mut images = cluster.list_images().await?;
    images.retain(|image| {
        let name = familiar_name(&image.name);
        matches!(split_tag(name), (repository, Some(_)) if repository == wanted || name == wanted)
    });
    progress_stream(|output| async move {
        let repository = images.first().map_or(wanted.as_str(), |image| &image.name);
        let repository = split_tag(repository).0;
        output.send_json(json!({ "status": format!("The push refers to repository [{repository}]") })).await;
        if images.is_empty() {
            return Err(Error::not_found(format!("An image does not exist locally with the tag: {wanted}")));
        }
        for image in images {
            push_tag(&cluster, v1::PushImageRequest { name: image.name, login: login.clone() }, &output)
                .await?;
        }
        Ok(())
    })
}

async fn push_tag(cluster: &Cluster, request: v1::PushImageRequest, output: &Output) -> Result<()> {
    let name = request.name.clone();
    let found = cluster.images().inspect(v1::InspectImageRequest { name: name.clone() }).await?;
    let (size, tag) = (found.into_inner().manifest.len(), split_tag(&name).1.unwrap_or_default());
    let mut steps = cluster.images().push(request).await?.into_inner();
    let mut has_uploaded = false;
    while let Some(v1::PushImageProgress { done_bytes, total_bytes, digest }) = steps.message().await? {
        if !digest.is_empty() {
            // Ansible reports a change only if it sees the status "Pushing" or "Pushed".
            let status = if has_uploaded { "Pushed" } else { "Layer already exists" };
            output.send_json(json!({ "status": status, "id": tag, "progressDetail": {} })).await;
            output.send_json(json!({ "status": format!("{tag}: digest: {digest} size: {size}") })).await;
            let aux = json!({ "Tag": tag, "Digest": digest, "Size": size });
            output.send_json(json!({ "progressDetail": {}, "aux": aux })).await;
            return Ok(());
        }
        if total_bytes > 0 {
            has_uploaded = true;
            send_progress(output, "Pushing", tag, (done_bytes, total_bytes)).await;
        }
    }
    Err(Error::unavailable("the manager closed the connection during the push"))
}

pub async fn save(call: ApiCall) -> Result {
    stream_archive(call.cluster(), call.query_values("names").map(str::to_owned).collect()).await
}

pub async fn stream_archive(cluster: &Cluster, names: Vec<String>) -> Result {
    let request = v1::SaveImagesRequest { names, omits_names_of_ids: true };
    let mut chunks = cluster.images().save(request).await?.into_inner();
    let mut next = chunks.message().await?;
    stream(TAR_CONTENT_TYPE, |output| async move {
        while let Some(chunk) = next {
            output.send_bytes(chunk.data).await;
            next = chunks.message().await?;
        }
        Ok(())
    })
}

pub async fn load(call: ApiCall) -> Result {
    let (sender, chunks) = mpsc::channel(1);
    let (mut images, call) = (call.cluster().images(), &call);
    let upload = async move {
        while let Some(data) = call.next_chunk().await? {
            for chunk in upload_chunks(data) {
                // Sending fails if the manager has already read all the data that it needs.
                let _ = sender
                    .send(v1::LoadImageRequest { chunk, keeps_untagged: true, ..Default::default() })
                    .await;
            }
        }
        Ok::<_, Error>(())
    };
    let loaded = match tokio::try_join!(upload, async { Ok(images.load(ReceiverStream::new(chunks)).await?) })
    {
        Ok(((), loaded)) => loaded.into_inner().images,
        Err(error) => {
            call.discard_body().await;
            // Docker reports an invalid archive in the progress stream, unless the client wants no progress.
            let is_in_stream = error.status == StatusCode::BAD_REQUEST && !call.query_flag("quiet");
            return if is_in_stream { json(error_message(&error.message)) } else { Err(error) };
        }
    };
    progress_stream(|output| async move {
        for image in loaded {
            let line = match is_untagged(&image) {
                true => format!("Loaded image ID: {}\n", image.digest),
                false => format!("Loaded image: {}\n", familiar_name(&image.name)),
            };
            output.send_json(json!({ "stream": line })).await;
        }
        Ok(())
    })
}
