//! Replicates image content among the managers. The leader imports content and every other manager copies it, so that
//! it survives the loss of any manager. Content that is requested before it was copied is fetched on demand.
//!
//! Every fetched blob is verified against its digest.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use swarm_errors::chain;
use swarm_image::{Descriptor, Digest, IngestError};
use swarm_manager_core::interface::Leadership;
use swarm_model::NodeId;
use swarm_pki::DialError;
use swarm_proto::blob_stream::resuming;
use swarm_proto::v1;
use swarm_proto::v1::images_client::ImagesClient;
use tokio_util::io::StreamReader;
use tonic::Code;
use tracing::{debug, info};

use super::Images;
use super::garbage::{MAX_MANIFESTS, read_references};

/// The interval for polling the replicated image names. Each poll costs one round of Raft heartbeats.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After this many polls, missing content is requested again, because a manager that has it may have returned.
const POLLS_PER_RETRY: u32 = 30;

#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("cannot download image blob {digest} from manager {node}")]
    Download {
        node: NodeId,
        digest: Digest,
        #[source]
        status: tonic::Status,
    },
    #[error("cannot store image blob {digest} from manager {node}")]
    Ingest {
        node: NodeId,
        digest: Digest,
        #[source]
        source: IngestError,
    },
}

impl Images {
    /// Copies all images that names and services reference, for as long as the manager runs.
    pub async fn replicate(self) {
        let (mut complete, mut polls) = (BTreeSet::new(), 0);
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if self.0.peers.other_managers().is_empty() {
                continue;
            }
            let Ok(roots) = self.gc_roots().await else { continue };
            polls += 1;
            if roots == complete && polls < POLLS_PER_RETRY {
                continue;
            }
            let has_removals = !complete.is_subset(&roots);
            for root in roots.iter().filter(|root| polls >= POLLS_PER_RETRY || !complete.contains(root)) {
                self.fetch_image(*root).await;
            }
            (complete, polls) = (roots, 0);
            if has_removals {
                self.collect_garbage();
            }
        }
    }

    /// Fetches the manifest or index `root` and all content that it references.
    pub(super) async fn fetch_image(&self, root: Digest) {
        let _gc_guard = self.0.gc_lock.read().await;
        let (mut documents, mut seen) = (vec![root], BTreeSet::new());
        let mut copied = 0;
        while let Some(document) = documents.pop() {
            if !seen.insert(document) || seen.len() > MAX_MANIFESTS {
                continue;
            }
            copied += usize::from(self.ensure_blob(document).await.unwrap_or(false));
            let Some(named) = read_references(&self.0.content, &document) else { continue };
            for blob in named.blobs {
                copied += usize::from(self.ensure_blob(blob).await.unwrap_or(false));
            }
            documents.extend(named.documents);
        }
        if copied > 0 {
            info!(image.digest = %root, blobs = copied, "copied an image from another manager");
        }
    }

    /// Whether a blob belongs to one of the images `roots`. Fetches their manifests and indexes if they are missing.
    pub async fn is_blob_of_images(&self, blob: Digest, roots: &[Digest]) -> bool {
        let (mut documents, mut seen) = (roots.to_vec(), BTreeSet::new());
        while let Some(document) = documents.pop() {
            if document == blob {
                return true;
            }
            if !seen.insert(document)
                || seen.len() > MAX_MANIFESTS
                || self.ensure_blob(document).await.is_none()
            {
                continue;
            }
            let content = self.0.content.clone();
            let named = tokio::task::spawn_blocking(move || read_references(&content, &document)).await;
            let Ok(Some(named)) = named else { continue };
            if named.blobs.contains(&blob) {
                return true;
            }
            documents.extend(named.documents);
        }
        false
    }

    /// Fetches a missing blob from another manager. Returns whether it was fetched, or `None` if no manager has it.
    pub async fn ensure_blob(&self, digest: Digest) -> Option<bool> {
        if self.0.content.contains(&digest) {
            return Some(false);
        }
        let _permit = self.0.fetch_permits.acquire().await;
        // Tries the leader first: it gets new content first, and a manager that is down would cost a timeout per blob.
        let leader = match *self.0.engine.leadership().borrow() {
            Leadership::Follower { leader } => leader.and_then(|id| self.0.peers.address(id)),
            Leadership::Leader { .. } => None,
        };
        let mut others = self.0.peers.other_managers();
        others.sort_by_key(|(_, address)| Some(address) != leader.as_ref());
        for (node, address) in others {
            match self.fetch_blob_from(node, &address, digest).await {
                Ok(()) => return Some(true),
                Err(FetchError::Download { status, .. }) if status.code() == Code::NotFound => {}
                Err(error) => {
                    debug!(error = chain(&error), "cannot fetch an image blob from another manager")
                }
            }
        }
        None
    }

    #[expect(clippy::result_large_err, reason = "one result per download costs nothing")]
    async fn fetch_blob_from(&self, node: NodeId, address: &str, digest: Digest) -> Result<(), FetchError> {
        let download_error = |status| FetchError::Download { node, digest, status };
        let channel = self.0.peers.dial(node, address).await?;
        let request = v1::GetBlobRequest { digest: digest.to_string(), own_only: true, parts: Vec::new() };
        let chunks = ImagesClient::new(channel).get_blob(request).await.map_err(download_error)?;
        let mut chunks = chunks.into_inner();
        let Some(first) = chunks.message().await.map_err(download_error)? else {
            return Err(download_error(tonic::Status::data_loss("empty response from the other manager")));
        };
        let media_type = "application/octet-stream".to_owned();
        let expected = Descriptor { media_type, digest, size: first.total_bytes };
        let reopen = move |parts| async move {
            // A manager that is down must not delay the fetch from another one.
            let channel = self
                .0
                .peers
                .dial(node, address)
                .await
                .map_err(|error| tonic::Status::not_found(chain(&error)))?;
            let request = v1::GetBlobRequest { digest: digest.to_string(), own_only: true, parts };
            Ok(ImagesClient::new(channel).get_blob(request).await?.into_inner().boxed())
        };
        let data = resuming(stream::iter([Ok(first)]).chain(chunks).boxed(), expected.size, reopen);
        let reader = StreamReader::new(Box::pin(data.map_err(io::Error::other)));
        let ingested = self.0.content.ingest_async(&expected, reader, |_| {}).await;
        ingested.map(drop).map_err(|source| FetchError::Ingest { node, digest, source })
    }
}
