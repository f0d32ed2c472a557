//! Operations that load, pull, push and save images of the cluster's store.

use std::collections::BTreeMap;
use std::future::Future;
use std::io::Read;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use swarm_image::{Credentials, Digest, Progress, Reference};
use swarm_model::{Image, Principal};
use swarm_proto::v1;
use tokio::sync::mpsc;

use super::{OperationError, Operations};
use crate::images::{ImageError, PinnedLayers, PullRequest};

/// The maximum number of queued progress updates. Updates may be dropped, because a newer one supersedes them.
const MAX_QUEUED_UPDATES: usize = 16;
/// The maximum number of queued 1 MiB chunks of an archive.
const MAX_QUEUED_CHUNKS: usize = 4;
const PROGRESS_INTERVAL_BYTES: u64 = 1 << 20;

#[derive(Debug)]
pub struct TransferProgress<T> {
    pub done_bytes: u64,
    pub total_bytes: u64,
    /// The result, which is present only in the final update.
    pub result: Option<T>,
}

type ProgressReceiver<T> = mpsc::Receiver<Result<TransferProgress<T>, OperationError>>;

impl Operations {
    /// Imports every named image of an archive. `source` is read on a separate thread and may block.
    pub async fn load_images(
        &self,
        by: Principal,
        source: impl Read + Send + 'static,
        keeps_untagged: bool,
        stack: &str,
    ) -> Result<Vec<Arc<Image>>, OperationError> {
        self.engine.check_disk_space().await?;
        Ok(self.images.for_stack(stack).load(by, source, keeps_untagged).await?)
    }

    /// Creates an image whose top layer is the tar archive in `source`.
    pub async fn add_image_layer(
        &self,
        by: Principal,
        image: v1::NewImage,
        source: impl Read + Send + 'static,
    ) -> Result<Arc<Image>, OperationError> {
        self.engine.check_disk_space().await?;
        Ok(self.images.add_layer(by, image, source).await?)
    }

    /// Imports the only image of an archive that a node has built, under `names`. The archive may omit `pinned` layers.
    pub async fn load_built_image(
        &self,
        by: Principal,
        (names, stack): (Vec<Reference>, &str),
        source: impl Read + Send + 'static,
        pinned: Option<PinnedLayers>,
    ) -> Result<Vec<Arc<Image>>, OperationError> {
        self.engine.check_disk_space().await?;
        Ok(self.images.for_stack(stack).load_built(by, source, names, pinned).await?)
    }

    /// Dropping the receiver cancels the pull. A lack of disk space fails at once; any other error is the last item.
    pub async fn pull_image(
        &self,
        by: Principal,
        request: PullRequest,
    ) -> Result<ProgressReceiver<Arc<Image>>, OperationError> {
        self.engine.check_disk_space().await?;
        let images = self.images.clone();
        Ok(spawn_transfer(async move |meter| {
            let image = images.pull(by, request, |step| meter.report(&step)).await?;
            Ok((image.total_bytes, image))
        }))
    }

    /// Starts a push, whose result is the digest in the registry. The push is cancelled when the receiver is dropped.
    pub fn push_image(
        &self,
        by: &Principal,
        name: String,
        login: Option<Credentials>,
    ) -> ProgressReceiver<Digest> {
        let images = self.images.for_caller(by);
        spawn_transfer(async move |meter| {
            let (digest, bytes) = images.push(&name, login, |step| meter.report(&step)).await?;
            Ok((bytes, digest))
        })
    }

    /// Streams an archive in chunks, until the receiver is dropped.
    pub fn save_images(
        &self,
        by: &Principal,
        names: Vec<String>,
        omits_names_of_ids: bool,
    ) -> mpsc::Receiver<Result<Bytes, OperationError>> {
        let (chunks, receiver) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let images = self.images.for_caller(by);
        tokio::spawn(async move {
            if let Err(error) = images.save(&names, omits_names_of_ids, chunks.clone()).await {
                let _ = chunks.send(Err(error.into())).await;
            }
        });
        receiver
    }
}

/// Runs a transfer until it finishes or the receiver is dropped. `act` returns the total bytes and the result.
fn spawn_transfer<T: Send + 'static, F>(act: impl FnOnce(ProgressMeter<T>) -> F) -> ProgressReceiver<T>
where
    F: Future<Output = Result<(u64, T), ImageError>> + Send + 'static,
{
    let (updates, receiver) = mpsc::channel(MAX_QUEUED_UPDATES);
    let transfer = act(ProgressMeter { updates: updates.clone(), totals: Mutex::default() });
    tokio::spawn(async move {
        let done = tokio::select! {
            done = transfer => done,
            () = updates.closed() => return,
        };
        let last = done.map(|(bytes, result)| TransferProgress {
            done_bytes: bytes,
            total_bytes: bytes,
            result: Some(result),
        });
        let _ = updates.send(last.map_err(OperationError::from)).await;
    });
    receiver
}

/// Sums the progress of individual blobs into updates for the whole image.
struct ProgressMeter<T> {
    updates: mpsc::Sender<Result<TransferProgress<T>, OperationError>>,
    totals: Mutex<BlobTotals>,
}

#[derive(Default)]
struct BlobTotals {
    sizes: BTreeMap<Digest, u64>,
    transferred: BTreeMap<Digest, u64>,
    reported_bytes: u64,
}

impl<T> ProgressMeter<T> {
    fn report(&self, progress: &Progress) {
        let mut done = self.totals.lock();
        let must_report = match progress {
            Progress::Started(blobs) => {
                // A retry reports its missing blobs again, so sizes are keyed by digest to count each blob once.
                done.sizes.extend(blobs.iter().map(|blob| (blob.digest, blob.size)));
                true
            }
            Progress::Transferred { digest, bytes } => {
                done.transferred.insert(*digest, *bytes);
                false
            }
            Progress::Stored(_) => true,
        };
        let sum: u64 = done.transferred.values().sum();
        if must_report || sum >= done.reported_bytes + PROGRESS_INTERVAL_BYTES {
            done.reported_bytes = sum;
            // If the queue is full, the update is dropped and the client gets a later one.
            let total_bytes = done.sizes.values().sum();
            let _ =
                self.updates.try_send(Ok(TransferProgress { done_bytes: sum, total_bytes, result: None }));
        }
    }
}
