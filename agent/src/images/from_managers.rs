//! Fetches images from the cluster's image store on the managers.
//!
//! Managers are tried in turn, starting with the session's manager. If a manager fails during a transfer, the
//! transfer continues from any manager. All content is verified against its digest.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use swarm_errors::chain;
use swarm_image::{
    ContentStore, Descriptor, Digest, ImageLookup, ImageManifest, MAX_DOCUMENT_BYTES, ManifestError,
    Platform, media_type_of,
};
use swarm_proto::blob_stream::{Chunks, resuming};
use swarm_proto::v1::GetBlobRequest;
use swarm_proto::v1::images_client::ImagesClient;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::io::StreamReader;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::progress::PullProgress;
use super::{FetchError, ImageStore};
use crate::manager_connections::Managers;

/// The number of blobs fetched at once: enough to saturate the network while managers read from disk.
const PARALLEL_BLOBS: usize = 3;
/// The wait for a blob's first chunk. The manager may have to fetch the blob from another manager first.
const FIRST_CHUNK_TIMEOUT: Duration = Duration::from_secs(60);
/// Limits manifest nesting: each fetch round downloads the blobs that the previous round's documents list.
const MAX_FETCH_ROUNDS: usize = 6;

impl ImageStore {
    pub(super) async fn fetch_from_cluster(
        &self,
        digest: Digest,
        progress: &watch::Sender<String>,
    ) -> Result<(Descriptor, ImageManifest), FetchError> {
        let target = fetch_document(&self.managers, &self.content, digest).await?;
        let manifest = self.fetch_missing(&target, ImageManifest::look_up, progress).await?;
        Ok((target, manifest))
    }

    /// Fetches an image's index, manifest and configuration, but not its layers.
    pub(super) async fn fetch_manifest(
        &self,
        digest: Digest,
        progress: &watch::Sender<String>,
    ) -> Result<ImageManifest, FetchError> {
        let target = fetch_document(&self.managers, &self.content, digest).await?;
        self.fetch_missing(&target, ImageManifest::look_up_documents, progress).await
    }

    /// Returns the image's layer blobs that are not stored locally, without duplicates.
    pub(super) fn missing_layers(&self, image: &ImageManifest) -> Vec<Descriptor> {
        let blobs: BTreeMap<_, _> = image.layers.iter().map(|it| (it.blob.digest, &it.blob)).collect();
        blobs.into_values().filter(|blob| !self.content.contains(&blob.digest)).cloned().collect()
    }

    pub(super) async fn fetch_blobs(
        &self,
        blobs: Vec<Descriptor>,
        meter: &PullProgress,
    ) -> Result<(), FetchError> {
        meter.add_blobs(&blobs);
        stream::iter(blobs)
            .map(|blob| fetch_blob(&self.managers, &self.content, blob, meter))
            .buffer_unordered(PARALLEL_BLOBS)
            .try_collect()
            .await
    }

    /// Fetches blobs until `look_up` reports that none is missing.
    async fn fetch_missing(
        &self,
        target: &Descriptor,
        look_up: impl Fn(&ContentStore, &Descriptor, &Platform) -> Result<ImageLookup, ManifestError>,
        progress: &watch::Sender<String>,
    ) -> Result<ImageManifest, FetchError> {
        let meter = PullProgress::new(progress.clone());
        for _ in 0..MAX_FETCH_ROUNDS {
            let missing = match look_up(&self.content, target, &Platform::current()) {
                Ok(ImageLookup::Complete(manifest)) => return Ok(*manifest),
                Ok(ImageLookup::Missing(missing)) => missing,
                Err(error) => return Err(FetchError::permanent(chain(&error))),
            };
            self.fetch_blobs(missing, &meter).await?;
        }
        Err(FetchError::permanent(format!(
            "invalid image: manifest {} has too many levels of nested manifest lists",
            target.digest
        )))
    }
}

/// Reads the descriptor of the index or manifest with this digest, if the document is stored locally.
pub(super) fn stored_document(content: &ContentStore, digest: Digest) -> Option<Descriptor> {
    let size = content.size(&digest).ok().filter(|size| *size <= MAX_DOCUMENT_BYTES)?;
    let bytes = content.read_part(&digest, 0, usize::try_from(size).ok()?).ok()?;
    Some(Descriptor { media_type: media_type_of(&bytes).ok()?, digest, size })
}

/// Fetches an index or manifest by its digest alone, and detects its media type.
async fn fetch_document(
    managers: &Managers,
    content: &ContentStore,
    digest: Digest,
) -> Result<Descriptor, FetchError> {
    if let Some(stored) = stored_document(content, digest) {
        return Ok(stored);
    }
    let bytes =
        fetch_from_any_manager(managers, digest, |channel| read_document(channel, digest).boxed()).await?;
    let media_type = media_type_of(&bytes);
    let media_type =
        media_type.map_err(|error| FetchError::permanent(format!("invalid manifest: {error}")))?;
    content.write_bytes(&media_type, &bytes).map_err(|error| FetchError::permanent(chain(&error)))
}

async fn read_document(channel: Channel, digest: Digest) -> Result<Vec<u8>, Status> {
    let mut chunks = open_blob_stream(channel, digest, Vec::new()).await?;
    let mut bytes = Vec::new();
    while let Some(chunk) =
        timeout(FIRST_CHUNK_TIMEOUT, chunks.try_next()).await.map_err(|_| timed_out(digest))??
    {
        bytes.extend_from_slice(&chunk.data);
        if bytes.len() as u64 > MAX_DOCUMENT_BYTES {
            return Err(Status::data_loss(format!("image manifest {digest} exceeds the size limit")));
        }
    }
    match Digest::of(&bytes) {
        actual if actual == digest => Ok(bytes),
        actual => Err(Status::data_loss(format!("digest mismatch: expected {digest}, received {actual}"))),
    }
}

async fn fetch_blob(
    managers: &Managers,
    content: &ContentStore,
    blob: Descriptor,
    meter: &PullProgress,
) -> Result<(), FetchError> {
    fetch_from_any_manager(managers, blob.digest, |channel| {
        download_blob(channel, managers, content, &blob, meter).boxed()
    })
    .await
}

async fn download_blob(
    channel: Channel,
    managers: &Managers,
    content: &ContentStore,
    blob: &Descriptor,
    meter: &PullProgress,
) -> Result<(), Status> {
    let digest = blob.digest;
    let reopen = move |parts: Vec<u64>| async move {
        managers.reset_content_channel();
        let opened =
            try_each_manager(managers, |channel| open_blob_stream(channel, digest, parts.clone()).boxed())
                .await;
        opened.map_err(Status::unavailable)?.ok_or_else(|| Status::not_found(format!("{digest} was removed")))
    };
    let data = resuming(open_blob_stream(channel, digest, Vec::new()).await?, blob.size, reopen);
    let reader = StreamReader::new(Box::pin(data.map_err(io::Error::other)));
    let received = |bytes| meter.set_received(blob.digest, bytes);
    let ingested = content.ingest_async(blob, reader, received).await;
    ingested.map(drop).map_err(|error| Status::data_loss(chain(&error)))
}

async fn open_blob_stream(channel: Channel, digest: Digest, parts: Vec<u64>) -> Result<Chunks, Status> {
    let request = GetBlobRequest { digest: digest.to_string(), own_only: false, parts };
    let response = timeout(FIRST_CHUNK_TIMEOUT, ImagesClient::new(channel).get_blob(request)).await;
    Ok(response.map_err(|_| timed_out(digest))??.into_inner().boxed())
}

fn timed_out(digest: Digest) -> Status {
    Status::deadline_exceeded(format!("timed out downloading {digest}"))
}

async fn fetch_from_any_manager<'a, T>(
    managers: &Managers,
    digest: Digest,
    attempt: impl Fn(Channel) -> BoxFuture<'a, Result<T, Status>>,
) -> Result<T, FetchError> {
    match try_each_manager(managers, attempt).await {
        Ok(Some(response)) => Ok(response),
        Ok(None) => Err(FetchError::permanent(format!(
            "no manager has the image data {digest}: build, load or pull the image again"
        ))),
        Err(failure) => Err(FetchError::transient(format!("cannot fetch {digest}: {failure}"))),
    }
}

/// Tries each manager in turn. Returns `None` if all respond "not found", or else the last error.
pub(super) async fn try_each_manager<'a, T>(
    managers: &Managers,
    attempt: impl Fn(Channel) -> BoxFuture<'a, Result<T, Status>>,
) -> Result<Option<T>, String> {
    let mut failure = None;
    for manager in managers.addresses() {
        let channel = match managers.dial_for_content(&manager).await {
            Ok(channel) => channel,
            Err(error) => {
                failure = Some(error.to_string());
                continue;
            }
        };
        match attempt(channel).await {
            Ok(response) => return Ok(Some(response)),
            Err(status) if status.code() == Code::NotFound => {}
            Err(status) => {
                managers.reset_content_channel();
                failure = Some(format!("manager {manager}: {}", status.message()));
            }
        }
    }
    failure.map_or(Ok(None), Err)
}
