//! Tracks peer distribution of images: one node pulls an image from its source, and the others fetch it from peers.
//!
//! Only chunk hashes pass through the tracker, never image content. The state is in memory, so a new leader starts
//! empty and nodes publish their hashes again. A node is admitted because its tasks need the image, and its ticket
//! proves that to its peers. A ticket grants access only to an image that its holder could already read.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::seq::IteratorRandom;
use swarm_image::Digest;
use swarm_manager_core::api::ImageUse;
use swarm_model::NodeId;

/// The maximum number of images that are distributed at once. Each takes up to 600 KiB for [`MAX_CHUNKS`] hashes.
const MAX_IMAGES: usize = 64;
/// The maximum number of chunks into which nodes split an image.
const MAX_CHUNKS: usize = 16_384;
/// The size of one entry in a hash list: a chunk's 4-byte index plus its 32-byte hash.
pub const HASH_ENTRY_BYTES: usize = 36;
const MAX_HASHES_PER_POLL: usize = 4_096;
/// The maximum number of peers in a response. More connections do not speed up distribution.
const MAX_PEERS: usize = 10;
/// If no node reports a new chunk hash for this long, one more node must pull from the image's source.
const PULL_STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// After a pull from the source has failed, all nodes pull directly for this long, so that each gets its own result.
const DIRECT_PULL_PERIOD: Duration = Duration::from_secs(10);
/// A node that has not polled for this long has stopped fetching. An image without polls is forgotten.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The average spacing between the polls of all nodes for one image, i.e. 200 polls per second.
const POLL_SPACING: Duration = Duration::from_millis(5);
const MIN_POLL_DELAY: Duration = Duration::from_millis(20);
const MAX_POLL_DELAY: Duration = Duration::from_secs(1);

/// An image's digest and platform. The same digest has different content on each platform.
pub type TrackedImageKey = (Digest, String);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DownloadStage {
    Fetching,
    Pulling,
    Complete,
    Failed,
}

#[derive(Debug)]
pub struct TrackerRequest<'a> {
    pub node: NodeId,
    pub stage: DownloadStage,
    pub ticket: &'a [u8],
    /// The number of chunk hashes that the node has already received from the tracker that issued `ticket`.
    pub received_hash_count: usize,
    /// The chunk hashes that the node reports, for the tracker to pass on to other nodes.
    pub hashes: &'a [u8],
    /// The number of chunks in the whole image, or 0 if the node does not know it yet.
    pub chunk_count: usize,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrackerResponse {
    pub ticket: [u8; 32],
    pub should_pull: bool,
    pub peers: Vec<(NodeId, u16)>,
    pub hashes: Vec<u8>,
    pub published_chunk_count: usize,
    pub poll_delay: Duration,
}

#[derive(Debug, Default)]
pub struct PeerTracker(BTreeMap<TrackedImageKey, TrackedImage>);

#[derive(Debug)]
struct TrackedImage {
    ticket: [u8; 32],
    nodes: BTreeMap<NodeId, TrackedNode>,
    /// The chunk hashes, in order of publication.
    hashes: Vec<u8>,
    /// The indexes of the chunks with a known hash. `chunk_count` is the image's total, or 0 if it is unknown.
    published_chunks: BTreeSet<[u8; 4]>,
    chunk_count: usize,
    pulling_node: Option<NodeId>,
    /// When a node last reported chunk hashes, or was assigned to pull from the image's source.
    last_progress: Instant,
    pull_failed_at: Option<Instant>,
    last_poll: Instant,
}

#[derive(Debug)]
struct TrackedNode {
    node_index: u16,
    is_complete: bool,
    last_poll: Instant,
}

impl PeerTracker {
    pub fn is_admitted(&self, key: &TrackedImageKey, node: NodeId) -> bool {
        self.0.get(key).is_some_and(|image| image.nodes.contains_key(&node))
    }

    /// Adds a node to an image's distribution. Returns false if [`MAX_IMAGES`] other images are already tracked.
    pub fn admit(&mut self, now: Instant, key: &TrackedImageKey, node: NodeId, image_use: &ImageUse) -> bool {
        self.0.retain(|_, image| now.duration_since(image.last_poll) < IDLE_TIMEOUT);
        if self.0.len() >= MAX_IMAGES && !self.0.contains_key(key) {
            return false;
        }
        let image = self.0.entry(key.clone()).or_insert_with(|| {
            let holders = image_use.nodes_with_image.iter();
            let holders = holders.map(|(id, index)| {
                (*id, TrackedNode { node_index: *index, is_complete: true, last_poll: now })
            });
            TrackedImage {
                ticket: rand::rng().random(),
                nodes: holders.collect(),
                hashes: Vec::new(),
                published_chunks: BTreeSet::new(),
                chunk_count: 0,
                pulling_node: None,
                last_progress: now,
                pull_failed_at: None,
                last_poll: now,
            }
        });
        image.nodes.insert(
            node,
            TrackedNode { node_index: image_use.node_index, is_complete: false, last_poll: now },
        );
        true
    }

    /// Records a node's progress and returns its peers. Returns `None` unless [`Self::admit`] added the node.
    pub fn handle_poll(
        &mut self,
        now: Instant,
        key: &TrackedImageKey,
        request: &TrackerRequest<'_>,
    ) -> Option<TrackerResponse> {
        let image = self.0.get_mut(key)?;
        let member = image.nodes.get_mut(&request.node)?;
        member.last_poll = now;
        member.is_complete |= request.stage == DownloadStage::Complete;
        image.last_poll = now;
        image.record_hashes(now, request);
        let should_pull = request.stage == DownloadStage::Fetching && image.assign_pull(now, request.node);
        image.nodes.retain(|_, it| it.is_complete || now.duration_since(it.last_poll) < IDLE_TIMEOUT);
        let received_bytes = if request.ticket == image.ticket {
            request.received_hash_count.saturating_mul(HASH_ENTRY_BYTES)
        } else {
            0
        };
        let new_hashes = image.hashes.get(received_bytes..).unwrap_or_default();
        let others = image.nodes.iter().filter(|(id, _)| **id != request.node);
        let fetching = image.nodes.values().filter(|it| !it.is_complete).count();
        let poll_delay = POLL_SPACING * u32::try_from(fetching).unwrap_or(u32::MAX);
        Some(TrackerResponse {
            ticket: image.ticket,
            should_pull,
            peers: others.map(|(id, it)| (*id, it.node_index)).sample(&mut rand::rng(), MAX_PEERS),
            hashes: new_hashes[..new_hashes.len().min(MAX_HASHES_PER_POLL * HASH_ENTRY_BYTES)].to_vec(),
            published_chunk_count: image.published_chunks.len(),
            poll_delay: poll_delay.clamp(MIN_POLL_DELAY, MAX_POLL_DELAY),
        })
    }
}

impl TrackedImage {
    fn record_hashes(&mut self, now: Instant, request: &TrackerRequest<'_>) {
        for hash in request.hashes.as_chunks::<HASH_ENTRY_BYTES>().0.iter().take(MAX_HASHES_PER_POLL) {
            let chunk = *hash.first_chunk().expect("a hash has its piece's number in front");
            // A duplicate hash also counts as progress, because the node that first reported it may be gone.
            self.last_progress = now;
            if self.published_chunks.len() < MAX_CHUNKS && self.published_chunks.insert(chunk) {
                self.hashes.extend_from_slice(hash);
            }
        }
        self.chunk_count = self.chunk_count.max(request.chunk_count.min(MAX_CHUNKS));
        if request.stage == DownloadStage::Failed {
            (self.pull_failed_at, self.pulling_node) = (Some(now), None);
        }
    }

    /// Whether `node` must pull from the source. One node does if none has the image, and another if progress stalls.
    fn assign_pull(&mut self, now: Instant, node: NodeId) -> bool {
        let is_published = self.chunk_count > 0 && self.published_chunks.len() >= self.chunk_count;
        let has_complete_node = self.nodes.values().any(|it| it.is_complete);
        if !has_complete_node
            && self.pull_failed_at.is_some_and(|at| now.duration_since(at) < DIRECT_PULL_PERIOD)
        {
            return true;
        }
        let is_progressing = is_published
            || (self.pulling_node.is_some() || has_complete_node)
                && now.duration_since(self.last_progress) < PULL_STALL_TIMEOUT;
        if !is_progressing {
            (self.pulling_node, self.last_progress) = (Some(node), now);
        }
        !is_progressing
    }
}

#[cfg(test)]
mod tests;
