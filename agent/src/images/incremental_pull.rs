//! Incremental pulls: builds a layer from an earlier local version, and fetches only the changed parts from a manager.
//!
//! Built layers consist of separately compressed parts (frames), most of which two versions share. The manager is
//! trusted to list a layer's frames, as it is to choose the image. Each frame that is read is verified against that
//! list.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use swarm_errors::chain;
use swarm_image::{
    Compression, Descriptor, Digest, Frame, FrameLocations, ImageManifest, IncrementalLayer, Layer, Reference,
};
use swarm_model::ImageRef;
use swarm_proto::v1::images_client::ImagesClient;
use swarm_proto::v1::{GetBlobRequest, ListFramesRequest};
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::ImageStore;
use super::from_managers::try_each_manager;
use super::progress::PullProgress;

/// The size limit for an image's changed parts, which are held in memory. Larger changes come from peers.
const MAX_CHANGED_BYTES: u64 = 16 << 20;
/// The wait for the managers' response. After a timeout, the whole layer is fetched, possibly from peers.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// An incremental pull does not pay off for smaller layers.
const MIN_LAYER_BYTES: u64 = 256 << 10;
/// The size limit for the older layers that are searched for reusable data, most recently used first.
const MAX_EARLIER_LAYER_BYTES: u64 = 4 << 30;
/// The size of a manager's frame list entry: the frame's length (4 bytes, big-endian) and its SHA-256.
const FRAME_ENTRY_BYTES: usize = 36;
/// The maximum number of frames (separately compressed parts of a layer) that a manager sends in one call.
const MAX_CHANGED_FRAMES: usize = 4_096;
/// Writing layer blobs waits this long so that tasks start first, unless over [`MAX_UNASSEMBLED_BLOBS`] wait.
const ASSEMBLE_DELAY: Duration = Duration::from_secs(5);
const MAX_UNASSEMBLED_BLOBS: usize = 8;

/// Incrementally pulled layers whose blobs are not assembled yet, by blob digest.
pub(super) type IncrementalLayers = BTreeMap<Digest, Arc<IncrementalLayer>>;

/// The local layers of an image's earlier versions, and the locations of their reusable compressed parts.
#[derive(Default)]
struct EarlierLayers {
    layers: BTreeMap<Digest, Layer>,
    frames: Arc<FrameLocations>,
}

struct ChangedFrame {
    offset: u64,
    frame: Frame,
}

impl ImageStore {
    pub(super) async fn pull_incrementally(
        self: &Arc<Self>,
        name: &str,
        image: &ImageManifest,
    ) -> IncrementalLayers {
        let is_candidate =
            |it: &&Descriptor| it.size >= MIN_LAYER_BYTES && !self.content.contains(&it.digest);
        let framed = image.layers.iter().filter(|layer| layer.compression == Compression::Gzip);
        let missing: Vec<Descriptor> =
            framed.map(|layer| &layer.blob).filter(is_candidate).cloned().collect();
        let mut incremental = IncrementalLayers::new();
        if missing.is_empty() {
            return incremental;
        }
        let (this, name) = (Arc::clone(self), name.to_owned());
        let earlier =
            tokio::task::spawn_blocking(move || this.earlier_layers(&name)).await.unwrap_or_default();
        let mut budget_bytes = MAX_CHANGED_BYTES;
        for layer in missing.iter().filter(|_| !earlier.frames.is_empty()) {
            match self.pull_changed_frames(layer, &earlier, budget_bytes).await {
                Ok(Some(renewal)) => {
                    let fetched: u64 = renewal.fetched_frames.values().map(|bytes| bytes.len() as u64).sum();
                    tracing::info!(layer = %layer.digest, bytes = layer.size, fetched, "pulled only the changed parts of an image layer, reusing an older version on \
                         this node");
                    budget_bytes -= fetched;
                    incremental.insert(layer.digest, Arc::new(renewal));
                }
                Ok(None) => {}
                Err(error) => {
                    // The managers would fail in the same way for the remaining layers.
                    tracing::debug!(layer = %layer.digest, error, "cannot pull only the changed parts of the image; pulling full layers");
                    break;
                }
            }
        }
        incremental
    }

    /// Indexes the local layers of other images from the same repository. Blocks.
    fn earlier_layers(&self, name: &str) -> EarlierLayers {
        let repository = |name: &str| name.parse::<Reference>().map(|it| it.name()).ok();
        let wanted = repository(name);
        let mut records = self.records.list().unwrap_or_default();
        records.retain(|(record, _)| wanted.is_some() && repository(&record.name) == wanted);
        records.sort_by_key(|(_, used)| std::cmp::Reverse(*used));
        let (mut layers, mut frames, mut budget_bytes) =
            (BTreeMap::new(), FrameLocations::new(), MAX_EARLIER_LAYER_BYTES);
        let images = records.iter().filter_map(|(record, _)| self.load_manifest(&record.target));
        for layer in images.flat_map(|it| it.layers).filter(|it| it.compression == Compression::Gzip) {
            let blob = layer.blob.digest;
            if layer.blob.size > budget_bytes || layers.contains_key(&blob) || !self.content.contains(&blob) {
                continue;
            }
            budget_bytes -= layer.blob.size;
            layers.insert(blob, layer);
            let mut offset = 0;
            for frame in self.content.frames(&blob).unwrap_or_default() {
                frames.entry(frame.digest).or_insert((blob, offset));
                offset += u64::from(frame.bytes);
            }
        }
        EarlierLayers { layers, frames: Arc::new(frames) }
    }

    /// Fetches the changed parts of a layer. Returns `None` if too little of the layer is stored locally.
    async fn pull_changed_frames(
        &self,
        blob: &Descriptor,
        earlier_version: &EarlierLayers,
        budget_bytes: u64,
    ) -> Result<Option<IncrementalLayer>, String> {
        let digest = blob.digest;
        let frames =
            with_timeout(try_each_manager(&self.managers, |channel| list_frames(channel, digest).boxed()))
                .await?;
        let frames = frames.unwrap_or_default();
        let (mut offset, mut new, mut shares) = (0, Vec::new(), BTreeMap::<Digest, u64>::new());
        for frame in &frames {
            match earlier_version.frames.get(&frame.digest) {
                Some((source, _)) => *shares.entry(*source).or_default() += u64::from(frame.bytes),
                None => new.push(ChangedFrame { offset, frame: *frame }),
            }
            offset += u64::from(frame.bytes);
        }
        let changed = new.iter().map(|part| u64::from(part.frame.bytes)).sum::<u64>();
        let is_worth_it = offset == blob.size
            && changed <= budget_bytes.min(blob.size / 2)
            && new.len() <= MAX_CHANGED_FRAMES;
        let base = shares.into_iter().max_by_key(|(_, bytes)| *bytes);
        let Some((base, _)) = base.filter(|_| is_worth_it) else { return Ok(None) };
        let fetch = |channel| fetch_frames(channel, digest, &new, changed).boxed();
        let fetched_frames = if new.is_empty() {
            Some(Vec::new())
        } else {
            with_timeout(try_each_manager(&self.managers, fetch)).await?
        };
        let mut fetched_frames = Bytes::from(
            fetched_frames.ok_or("no manager can send only the changed parts of the image layer")?,
        );
        let fetched_frames = new
            .iter()
            .map(|it| (it.frame.digest, fetched_frames.split_to(it.frame.bytes as usize)))
            .collect();
        let (local_frames, earlier_version) =
            (Arc::clone(&earlier_version.frames), earlier_version.layers[&base].clone());
        let blob = blob.clone();
        Ok(Some(IncrementalLayer { blob, frames, local_frames, fetched_frames, earlier_version }))
    }

    /// Writes the blobs of incrementally pulled layers. A blob that cannot be assembled stays missing.
    pub(super) async fn assemble_blobs(&self, incremental: IncrementalLayers) {
        for renewal in incremental.into_values() {
            let (content, layer) = (self.content.clone(), renewal.blob.digest);
            if let Ok(Err(error)) = tokio::task::spawn_blocking(move || renewal.assemble(&content)).await {
                tracing::warn!(%layer, error = chain(&error), "cannot store a pulled image layer: combining its changed parts with the older \
                     version on this node failed");
            }
        }
    }

    /// Writes the blobs in the background after the tasks start. Only builds, peers and incremental pulls need them.
    pub(super) fn assemble_later(self: &Arc<Self>, image: ImageRef, mut incremental: IncrementalLayers) {
        incremental.retain(|blob, _| !self.content.contains(blob));
        if incremental.is_empty() {
            return;
        }
        let is_over_limit = {
            let mut waiting = self.unassembled_layers.lock();
            waiting.extend(incremental.clone());
            waiting.len() > MAX_UNASSEMBLED_BLOBS
        };
        let store = Arc::downgrade(self);
        tokio::spawn(async move {
            tokio::time::sleep(if is_over_limit { Duration::ZERO } else { ASSEMBLE_DELAY }).await;
            let Some(store) = store.upgrade() else { return };
            let mut blobs: Vec<Descriptor> =
                incremental.values().map(|renewal| renewal.blob.clone()).collect();
            store.assemble_blobs(incremental).await;
            store
                .unassembled_layers
                .lock()
                .retain(|digest, _| blobs.iter().all(|blob| blob.digest != *digest));
            // Fetch the whole blob if its assembly failed, because the earlier version's data may be damaged.
            blobs.retain(|blob| !store.content.contains(&blob.digest));
            if !blobs.is_empty()
                && store.fetch_blobs(blobs, &PullProgress::new(watch::Sender::default())).await.is_err()
            {
                // The next use of the image repeats the whole fetch.
                store.ready_images.lock().remove(&image);
            }
        });
    }
}

async fn with_timeout<T>(request: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    timeout(RESPONSE_TIMEOUT, request)
        .await
        .unwrap_or_else(|_| Err("timed out waiting for the managers".to_owned()))
}

async fn list_frames(channel: Channel, digest: Digest) -> Result<Vec<Frame>, Status> {
    let request = ListFramesRequest { digest: digest.to_string() };
    let listed =
        ImagesClient::new(channel).list_frames(request).await.map_err(|status| match status.code() {
            Code::PermissionDenied => Status::not_found(status.message()),
            _ => status,
        });
    let frames = listed?.into_inner().frames;
    let frames = frames.as_chunks::<FRAME_ENTRY_BYTES>().0.iter().filter_map(|bytes| {
        let (length, hash) = bytes.split_first_chunk()?;
        let digest = <[u8; 32]>::try_from(hash).ok()?.into();
        Some(Frame { bytes: u32::from_be_bytes(*length), digest })
    });
    Ok(frames.collect())
}

/// Fetches the given byte ranges of a blob and returns their concatenated content.
async fn fetch_frames(
    channel: Channel,
    digest: Digest,
    parts: &[ChangedFrame],
    total: u64,
) -> Result<Vec<u8>, Status> {
    let ranges = parts.iter().flat_map(|part| [part.offset, part.frame.bytes.into()]).collect();
    let request = GetBlobRequest { digest: digest.to_string(), own_only: false, parts: ranges };
    let mut chunks = ImagesClient::new(channel).get_blob(request).await?.into_inner();
    let mut fetched = Vec::new();
    while let Some(chunk) = chunks.message().await? {
        if (fetched.len() + chunk.data.len()) as u64 > total {
            return Err(Status::not_found("the manager sent more than the requested parts of the layer"));
        }
        fetched.extend_from_slice(&chunk.data);
    }
    if fetched.len() as u64 == total {
        Ok(fetched)
    } else {
        Err(Status::data_loss("the download of the layer's changed parts is incomplete"))
    }
}
