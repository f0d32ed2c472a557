//! Images that several nodes need: one has it from its source, the others have it from that one and from each other, piece by
//! piece, while it still comes (docs/adr/0026).
//!
//! Managers say who has pieces and what their hashes are (`tracker`); pieces go from node to node (`wire`). Whatever fails there, the
//! image comes from its source as if this node were the only one. What other nodes send is believed only where the hashes
//! agree, and the whole of each layer is checked against the image's manifest.

mod announce;
mod download;
mod pieces;
mod serve;
mod tracker;
mod wire;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use swarm_image::{ContentStore, Descriptor, Digest, ImageManifest, Lookup, Platform};
use swarm_pki::Peers;
use swarm_proto::v1::share_image_request::Stage;
use tokio::sync::{Notify, Semaphore};
use tokio_util::task::AbortOnDropHandle;

use super::from_managers::stored_document;
use crate::manager_connections::Managers;
use pieces::{Layout, Stock};
use serve::MAX_GIVING;
use tracker::{News, Tracker};

/// Nodes that are answered at the same time: several times as many as managers tell of one.
const MAX_CALLS: usize = 64;
/// Images of which it is known how often each piece was given; up to 70 KiB each.
const MAX_IMAGES: usize = 64;
/// Between two questions to the managers whether a ticket is theirs.
const TICKET_PAUSE: Duration = Duration::from_secs(1);

/// How this node proves to others who it is, and where they serve, by the numbers of their address blocks.
#[derive(Clone)]
pub struct Way {
    pub peers: Peers,
    pub address_of: Arc<dyn Fn(u16) -> Option<SocketAddr> + Send + Sync>,
}

/// What this node gives other nodes, and has from them.
pub struct Spread {
    content: ContentStore,
    managers: Managers,
    /// `None`: other nodes are not reached.
    way: Mutex<Option<Way>>,
    images: Mutex<BTreeMap<Digest, Arc<SharedImage>>>,
    calls: Semaphore,
    giving: Semaphore,
}

/// An image that others may have from here.
pub struct SharedImage {
    digest: Digest,
    ticket: Mutex<Bytes>,
    /// When the managers were asked for the ticket.
    asked: tokio::sync::Mutex<Option<Instant>>,
    parts: OnceLock<Parts>,
    /// More pieces are here.
    changed: Notify,
    used: Mutex<Instant>,
    /// Held by who has it come. It may be wanted under several names at the same time.
    pub coming: tokio::sync::Mutex<()>,
}

/// What an image consists of, known once its documents are here.
struct Parts {
    /// The target first.
    documents: Vec<Descriptor>,
    layout: Layout,
    stock: Mutex<Stock>,
}

/// A fetch that the managers know of.
pub struct Joint {
    image: Arc<SharedImage>,
    tracker: Tracker,
    news: News,
}

/// An image that comes from its source, and goes on to others.
pub struct Giving {
    tracker: Tracker,
    announcing: AbortOnDropHandle<()>,
}

impl Giving {
    pub async fn end(mut self, is_here: bool) {
        if is_here {
            // The last pieces are yet to be told.
            self.announcing.detach();
        } else {
            drop(self.announcing);
            // If they are not told, they notice after a while.
            let _ = self.tracker.ask(Stage::Failed, 0, &[]).await;
        }
    }
}

impl Spread {
    pub fn new(content: ContentStore, managers: Managers) -> Self {
        Self {
            content,
            managers,
            way: Mutex::default(),
            images: Mutex::default(),
            calls: Semaphore::new(MAX_CALLS),
            giving: Semaphore::new(MAX_GIVING),
        }
    }

    /// Other nodes are reached so from now on.
    pub fn set_way(&self, way: Way) {
        *self.way.lock() = Some(way);
    }

    /// Tells the managers that this node needs an image. `None`: it is to see for itself.
    pub async fn join(&self, image: Digest) -> Option<Joint> {
        self.way.lock().as_ref()?;
        let mut tracker = Tracker::new(self.managers.clone(), image);
        let news = tracker.ask(Stage::Fetching, 0, &[]).await.ok()??;
        let image = self.remember(image);
        *image.ticket.lock() = tracker.ticket.clone();
        Some(Joint { image, tracker, news })
    }

    /// Gives other nodes what comes of the image from its source, from now on until the end is told or this is dropped.
    pub fn pull(self: &Arc<Self>, joint: Joint) -> Giving {
        let Joint { image, tracker, .. } = joint;
        if let Some(parts) = image.parts.get() {
            // What had come from other nodes of other layers is gone.
            *parts.stock.lock() = parts.layout.stock(&self.content);
        }
        let announcing = tokio::spawn(Arc::clone(self).announce(image, tracker.clone()));
        Giving { tracker, announcing: AbortOnDropHandle::new(announcing) }
    }

    /// What was removed from this node is forgotten here, too.
    pub fn forget_removed(&self) {
        self.images.lock().retain(|digest, _| self.content.contains(digest));
    }

    pub fn remember(&self, digest: Digest) -> Arc<SharedImage> {
        let mut images = self.images.lock();
        if images.len() >= MAX_IMAGES && !images.contains_key(&digest) {
            let oldest = images.iter().min_by_key(|(_, image)| *image.used.lock()).map(|(digest, _)| *digest);
            oldest.map(|oldest| images.remove(&oldest));
        }
        let image = images.entry(digest).or_insert_with(|| {
            Arc::new(SharedImage {
                digest,
                ticket: Mutex::default(),
                asked: tokio::sync::Mutex::default(),
                parts: OnceLock::new(),
                changed: Notify::new(),
                used: Instant::now().into(),
                coming: tokio::sync::Mutex::default(),
            })
        });
        *image.used.lock() = Instant::now();
        Arc::clone(image)
    }

    fn forget(&self, image: &SharedImage) {
        self.images.lock().remove(&image.digest);
    }

    /// An image that is here or comes in.
    fn image(&self, digest: Digest) -> Option<Arc<SharedImage>> {
        let known = self.images.lock().get(&digest).cloned();
        known.or_else(|| self.content.contains(&digest).then(|| self.remember(digest)))
    }

    /// Whether a ticket is that of the managers. They are asked where it is another one than this node had: they may have begun
    /// anew, and need to be told again what is here.
    async fn admits(self: &Arc<Self>, image: &Arc<SharedImage>, ticket: &[u8]) -> bool {
        // What is compared is hashed, so that the time that it takes says nothing.
        let is_it = || Digest::of(&image.ticket.lock()) == Digest::of(ticket);
        if is_it() {
            return true;
        }
        let mut asked = image.asked.lock().await;
        if is_it() || asked.is_some_and(|at| at.elapsed() < TICKET_PAUSE) {
            return is_it();
        }
        *asked = Some(Instant::now());
        let mut tracker = Tracker::new(self.managers.clone(), image.digest);
        let pieces = image.parts(&self.content).map_or(0, |parts| parts.layout.pieces());
        if let Ok(Some(news)) = tracker.ask(Stage::Pulling, pieces, &[]).await {
            *image.ticket.lock() = tracker.ticket.clone();
            if news.total < pieces {
                tokio::spawn(Arc::clone(self).announce(Arc::clone(image), tracker));
            }
        }
        is_it()
    }
}

impl SharedImage {
    /// Reads files until the image's documents are here.
    fn parts(&self, content: &ContentStore) -> Option<&Parts> {
        if self.parts.get().is_none() {
            let target = stored_document(content, self.digest)?;
            let outline = ImageManifest::outline(content, &target, &Platform::current());
            let Ok(Lookup::Complete(image)) = outline else { return None };
            let layout = Layout::of(&image)?;
            let stock = layout.stock(content).into();
            let documents = image.documents().cloned().collect();
            // Whoever was first has found the same.
            let _ = self.parts.set(Parts { documents, layout, stock });
        }
        self.parts.get()
    }
}
