//! Peer distribution of images that several nodes need. One node pulls the image from its source. The other nodes
//! download chunks from that node and from each other while the pull is still running (docs/internals/adr/0026).
//!
//! Managers report which nodes have chunks and what the chunk hashes are (`tracker`), and nodes exchange the chunks
//! (`wire`). After any failure, a node falls back to the image's source. Chunks from peers are verified against their
//! hashes, and each complete layer is verified against the image's manifest.

mod announce;
mod chunks;
mod download;
mod serve;
mod tracker;
mod wire;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use swarm_image::{ContentStore, Descriptor, Digest, ImageLookup, ImageManifest, Platform};
use swarm_pki::PeerTls;
use swarm_proto::v1::share_image_request::Stage;
use tokio::sync::{Notify, Semaphore};
use tokio_util::task::AbortOnDropHandle;

use super::from_managers::stored_document;
use crate::manager_connections::Managers;
use chunks::{ChunkInventory, ChunkLayout};
use serve::MAX_UPLOADS;
use tracker::{Tracker, TrackerUpdate};

/// The maximum number of peers served at once: several times as many as the managers direct to one node.
const MAX_PEER_CONNECTIONS: usize = 64;
/// The maximum number of images whose per-chunk upload counts are tracked. Each needs up to 70 KiB.
const MAX_TRACKED_IMAGES: usize = 64;
/// The minimum time between two requests to the managers for an image's ticket (its peer access token).
const TICKET_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// This node's credentials for peer connections, and a function that maps a node's index to its address.
#[derive(Clone)]
pub struct PeerTransport {
    pub tls: PeerTls,
    pub address_of: Arc<dyn Fn(u16) -> Option<SocketAddr> + Send + Sync>,
}

pub struct PeerDistribution {
    content: ContentStore,
    managers: Managers,
    /// The transport to peers. `None` disables peer distribution.
    transport: Mutex<Option<PeerTransport>>,
    images: Mutex<BTreeMap<Digest, Arc<SharedImage>>>,
    connection_permits: Semaphore,
    upload_permits: Semaphore,
}

pub struct SharedImage {
    digest: Digest,
    ticket: Mutex<Bytes>,
    ticket_checked_at: tokio::sync::Mutex<Option<Instant>>,
    chunks: OnceLock<ImageChunks>,
    /// Notified when more chunks become available.
    chunks_added: Notify,
    last_used: Mutex<Instant>,
    /// Held by the running fetch, because the image can be requested under several names at once.
    pub fetch_lock: tokio::sync::Mutex<()>,
}

/// An image's metadata and chunks, known once its manifest and configuration are stored.
struct ImageChunks {
    /// The image's index, manifest and configuration, top-level document first.
    documents: Vec<Descriptor>,
    layout: ChunkLayout,
    inventory: Mutex<ChunkInventory>,
}

/// A fetch that is registered with the managers for peer distribution.
pub struct SharedFetch {
    image: Arc<SharedImage>,
    tracker: Tracker,
    update: TrackerUpdate,
}

/// A pull from the image's source whose chunks are shared with peers.
pub struct SeedingPull {
    tracker: Tracker,
    announcer: AbortOnDropHandle<()>,
}

impl SeedingPull {
    pub async fn finish(mut self, succeeded: bool) {
        if succeeded {
            // The announcer must keep running to publish the last chunks.
            self.announcer.detach();
        } else {
            drop(self.announcer);
            // If this report is lost, the managers detect the failure after a timeout.
            let _ = self.tracker.report(Stage::Failed, 0, &[]).await;
        }
    }
}

/// Such a node uses no peers. It would delay those that fetch from it, and only a download from the source resumes.
fn has_slow_link() -> bool {
    swarm_pki::slow_link_reports()
        .borrow()
        .is_some_and(|at| at.elapsed() < swarm_model::NodeLossTimeouts::SLOW_LINK_PERIOD)
}

impl PeerDistribution {
    pub fn new(content: ContentStore, managers: Managers) -> Self {
        Self {
            content,
            managers,
            transport: Mutex::default(),
            images: Mutex::default(),
            connection_permits: Semaphore::new(MAX_PEER_CONNECTIONS),
            upload_permits: Semaphore::new(MAX_UPLOADS),
        }
    }

    pub fn set_transport(&self, transport: PeerTransport) {
        *self.transport.lock() = Some(transport);
    }

    /// Reports to the managers that this node needs an image. Returns `None` if the node must fetch it without peers.
    pub async fn register_fetch(&self, image: Digest) -> Option<SharedFetch> {
        self.transport.lock().as_ref().filter(|_| !has_slow_link())?;
        let mut tracker = Tracker::new(self.managers.clone(), image);
        let update = tracker.report(Stage::Fetching, 0, &[]).await.ok()??;
        let image = self.track_image(image);
        *image.ticket.lock() = tracker.ticket.clone();
        Some(SharedFetch { image, tracker, update })
    }

    /// Shares chunks with peers as they arrive from the source, until the result is finished or dropped.
    pub fn start_seeding(self: &Arc<Self>, shared_fetch: SharedFetch) -> SeedingPull {
        let SharedFetch { image, tracker, .. } = shared_fetch;
        if let Some(chunks) = image.chunks.get() {
            // Rebuild the chunk list, because chunks of incomplete layers that came from peers have been discarded.
            *chunks.inventory.lock() = chunks.layout.inventory(&self.content);
        }
        let announcer = tokio::spawn(Arc::clone(self).announce(image, tracker.clone()));
        SeedingPull { tracker, announcer: AbortOnDropHandle::new(announcer) }
    }

    /// Drops the state of images that were removed from the content store.
    pub fn prune_removed(&self) {
        self.images.lock().retain(|digest, _| self.content.contains(digest));
    }

    pub fn track_image(&self, digest: Digest) -> Arc<SharedImage> {
        let mut images = self.images.lock();
        if images.len() >= MAX_TRACKED_IMAGES && !images.contains_key(&digest) {
            let oldest =
                images.iter().min_by_key(|(_, image)| *image.last_used.lock()).map(|(digest, _)| *digest);
            oldest.map(|oldest| images.remove(&oldest));
        }
        let image = images.entry(digest).or_insert_with(|| {
            Arc::new(SharedImage {
                digest,
                ticket: Mutex::default(),
                ticket_checked_at: tokio::sync::Mutex::default(),
                chunks: OnceLock::new(),
                chunks_added: Notify::new(),
                last_used: Instant::now().into(),
                fetch_lock: tokio::sync::Mutex::default(),
            })
        });
        *image.last_used.lock() = Instant::now();
        Arc::clone(image)
    }

    fn untrack_image(&self, image: &SharedImage) {
        self.images.lock().remove(&image.digest);
    }

    /// Returns the state of an image that is stored locally or is being fetched.
    fn find_image(&self, digest: Digest) -> Option<Arc<SharedImage>> {
        let known = self.images.lock().get(&digest).cloned();
        known.or_else(|| self.content.contains(&digest).then(|| self.track_image(digest)))
    }

    /// Whether `ticket` is the image's current access token. On a mismatch the managers are queried, because they may
    /// have restarted and need this node's chunks announced again.
    async fn accepts_ticket(self: &Arc<Self>, image: &Arc<SharedImage>, ticket: &[u8]) -> bool {
        // Compare hashes, so that the comparison time does not leak the ticket.
        let ticket_matches = || Digest::of(&image.ticket.lock()) == Digest::of(ticket);
        if ticket_matches() {
            return true;
        }
        let mut checked_at = image.ticket_checked_at.lock().await;
        if ticket_matches() || checked_at.is_some_and(|at| at.elapsed() < TICKET_CHECK_INTERVAL) {
            return ticket_matches();
        }
        *checked_at = Some(Instant::now());
        let mut tracker = Tracker::new(self.managers.clone(), image.digest);
        let chunk_count = image.chunks(&self.content).map_or(0, |chunks| chunks.layout.chunk_count());
        if let Ok(Some(update)) = tracker.report(Stage::Pulling, chunk_count, &[]).await {
            *image.ticket.lock() = tracker.ticket.clone();
            if update.total_hashes < chunk_count {
                tokio::spawn(Arc::clone(self).announce(Arc::clone(image), tracker));
            }
        }
        ticket_matches()
    }
}

impl SharedImage {
    /// Returns the image's chunks, or `None` while its manifest or config is missing. Caches the first success.
    fn chunks(&self, content: &ContentStore) -> Option<&ImageChunks> {
        if self.chunks.get().is_none() {
            let target = stored_document(content, self.digest)?;
            let outline = ImageManifest::look_up_documents(content, &target, &Platform::current());
            let Ok(ImageLookup::Complete(image)) = outline else { return None };
            let layout = ChunkLayout::for_image(&image)?;
            let inventory = layout.inventory(content).into();
            let documents = image.documents().cloned().collect();
            // `set` fails only if a concurrent caller has already stored the same value.
            let _ = self.chunks.set(ImageChunks { documents, layout, inventory });
        }
        self.chunks.get()
    }
}
