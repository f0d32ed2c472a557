//! The images on this node. An image is fetched once for all waiting tasks, verified, and unpacked into shared layers.
//!
//! ```text
//! DIR/content/            blobs by digest
//! DIR/layers/             unpacked layers
//! DIR/images/<hex>.json   one record per ready image; its mtime is the time of last use
//! ```
//!
//! Only a lack of space is retried here. Verified blobs of a failed fetch are kept, so that the next fetch can resume.

mod from_managers;
mod from_registry;
mod garbage;
mod incremental_pull;
mod peer_distribution;
mod progress;
mod usage_records;

use std::collections::HashMap;
use std::fmt;
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared, WeakShared};
use parking_lot::Mutex;
use swarm_errors::chain;
use swarm_image::{
    ContentStore, Descriptor, Digest, ImageConfig, ImageLookup, ImageManifest, LayerError, LayerStore,
    MAX_DOCUMENT_BYTES, Platform, RegistryError, RegistryOptions, StoreError, eviction,
};
use swarm_model::{ImageRef, PullSource};
use swarm_pki::PeerTls;
use tokio::sync::{RwLock, watch};

use crate::manager_connections::Managers;
use crate::node_call::IncomingConnection;
use from_managers::stored_document;
pub(crate) use garbage::GcRoots;
use incremental_pull::IncrementalLayers;
use peer_distribution::{PeerDistribution, PeerTransport};
use progress::PullProgress;
use usage_records::ImageRecords;

/// Up to this size, downloading from a manager is faster than finding peers.
const MAX_DIRECT_FETCH_BYTES: u64 = 1 << 20;
const OTHER_PULLS_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(20);

/// The images of one node. Clones share the same store.
#[derive(Clone)]
pub(crate) struct Images {
    shared: Arc<ImageStore>,
}

struct ImageStore {
    content: ContentStore,
    layers: LayerStore,
    records: ImageRecords,
    /// The registry settings from this node's own configuration.
    registries: RegistryOptions,
    managers: Managers,
    distribution: Arc<PeerDistribution>,
    /// The fetches in progress. A fetch is cancelled when its last waiter is dropped.
    active_fetches: Mutex<HashMap<ImageRef, ActiveFetch>>,
    /// The images that this process has already checked and unpacked.
    ready_images: Mutex<HashMap<ImageRef, Arc<ReadyImage>>>,
    /// The incrementally pulled layers of ready images whose blobs are not written yet.
    unassembled_layers: Mutex<IncrementalLayers>,
    /// Read-locked while an image is being prepared, and write-locked during garbage collection.
    gc_lock: RwLock<()>,
    /// The maximum total size of the images that no task uses.
    unused_limit_bytes: u64,
}

struct ActiveFetch {
    future: WeakShared<BoxFuture<'static, FetchResult>>,
    progress: watch::Receiver<String>,
}

type FetchResult = Result<Arc<ReadyImage>, FetchError>;

#[derive(Debug)]
pub(crate) struct ReadyImage {
    pub manifest: ImageManifest,
    /// The layer directories, bottom layer first.
    pub layers: Vec<PathBuf>,
}

/// A failure to fetch or unpack an image. The message is shown to operators.
#[derive(Debug, Clone, thiserror::Error)]
#[error("image {name}: {cause}")]
pub(crate) struct ImageError {
    name: Arc<str>,
    cause: FetchError,
}

impl ImageError {
    /// Whether a prompt retry may succeed.
    pub fn is_transient(&self) -> bool {
        matches!(self.cause, FetchError::Transient(_))
    }

    /// The domain of the registry that denied access, if that is the cause.
    pub fn denied_registry(&self) -> Option<&str> {
        match &self.cause {
            FetchError::Denied { registry, .. } => Some(registry),
            FetchError::Transient(_) | FetchError::Permanent(_) => None,
        }
    }
}

#[derive(Debug, Clone, thiserror::Error)]
enum FetchError {
    /// A server did not respond, or a connection broke.
    #[error("{0}")]
    Transient(Arc<str>),
    #[error("{0}")]
    Permanent(Arc<str>),
    /// The registry needs a login, or rejected the credentials.
    #[error("{text}")]
    Denied { registry: Arc<str>, text: Arc<str> },
}

impl FetchError {
    fn permanent(cause: impl fmt::Display) -> Self {
        Self::Permanent(cause.to_string().into())
    }

    fn transient(cause: impl fmt::Display) -> Self {
        Self::Transient(cause.to_string().into())
    }

    fn from_registry(error: &RegistryError) -> Self {
        if let RegistryError::Unauthorized { registry, .. } | RegistryError::LoginRejected { registry, .. } =
            error
        {
            return Self::Denied { registry: registry.as_str().into(), text: chain(error).into() };
        }
        if error.is_transient() { Self::transient(chain(error)) } else { Self::permanent(chain(error)) }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum OpenImagesError {
    #[error("cannot open the image store")]
    Content(#[source] StoreError),
    #[error("cannot open the directory of unpacked image layers")]
    Layers(#[source] LayerError),
    #[error("cannot create {path}", path = path.display())]
    Records {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
}

impl Images {
    pub fn open(
        directory: &Path,
        managers: Managers,
        registry: RegistryOptions,
    ) -> Result<Self, OpenImagesError> {
        let content = ContentStore::open(directory.join("content")).map_err(OpenImagesError::Content)?;
        let layers = LayerStore::open(directory.join("layers")).map_err(OpenImagesError::Layers)?;
        let path = directory.join("images");
        let opened = ImageRecords::open(&path)
            .and_then(|records| Ok((records, swarm_image::DiskSpace::for_path(&path)?)));
        let (records, disk_space) = opened.map_err(|source| OpenImagesError::Records { path, source })?;
        let store = ImageStore {
            distribution: Arc::new(PeerDistribution::new(content.clone(), managers.clone())),
            content,
            layers,
            records,
            registries: registry,
            managers,
            active_fetches: Mutex::default(),
            ready_images: Mutex::default(),
            unassembled_layers: Mutex::default(),
            gc_lock: RwLock::default(),
            unused_limit_bytes: garbage::unused_limit_bytes(disk_space.total_bytes),
        };
        Ok(Self { shared: Arc::new(store) })
    }

    /// Enables image downloads from other nodes. `address_of` maps a node's index to its socket address.
    pub fn enable_peer_distribution(
        &self,
        tls: PeerTls,
        address_of: impl Fn(u16) -> Option<SocketAddr> + Send + Sync + 'static,
    ) {
        self.shared.distribution.set_transport(PeerTransport { tls, address_of: Arc::new(address_of) });
    }

    /// Serves another node's image request in the background. The transfer does not keep this store open.
    pub fn serve_peer(&self, call: IncomingConnection) {
        let serving = Arc::clone(&self.shared.distribution).serve(call);
        tokio::spawn(async move {
            if let Err(error) = serving.await {
                tracing::debug!(%error, "image transfer to another node ended with an error");
            }
        });
    }

    /// Fetches and unpacks the image if necessary, and reports status lines to `progress`. Dropping the future cancels
    /// the fetch, unless another caller also waits for the image.
    pub async fn ensure_ready(
        &self,
        image: &ImageRef,
        progress: impl Fn(String),
    ) -> Result<Arc<ReadyImage>, ImageError> {
        if let Some(ready) = self.shared.ready_images.lock().get(image) {
            return Ok(Arc::clone(ready));
        }
        let (future, mut messages) = self.join_fetch(image);
        tokio::pin!(future);
        loop {
            tokio::select! {
                biased;
                outcome = &mut future => {
                    let named = |cause| ImageError { name: image.name.as_str().into(), cause };
                    return outcome.map_err(named);
                }
                Ok(()) = messages.changed() => progress(messages.borrow_and_update().clone()),
            }
        }
    }

    pub fn config_of(&self, image: &ImageRef) -> Option<ImageConfig> {
        let digest = image.digest.as_deref()?.parse().ok()?;
        self.shared.load_manifest(&self.shared.records.find(&digest)?).map(|manifest| manifest.config)
    }

    /// Reads the image's raw configuration JSON from disk.
    pub fn config_document(&self, image: &ReadyImage) -> Result<String, StoreError> {
        let bytes = self.shared.content.read(&image.manifest.config_blob, MAX_DOCUMENT_BYTES)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Reads the image's raw index, manifest and configuration from disk.
    pub fn documents(&self, image: &ReadyImage) -> Result<Vec<Vec<u8>>, StoreError> {
        let documents = image.manifest.documents();
        documents.map(|document| self.shared.content.read(document, MAX_DOCUMENT_BYTES)).collect()
    }

    /// Opens a blob of a locally stored image. Blocks.
    pub fn open_blob(&self, digest: &Digest) -> io::Result<File> {
        let renewal = self.shared.unassembled_layers.lock().get(digest).cloned();
        if let Some(renewal) = renewal {
            renewal.assemble(&self.shared.content).map_err(|error| io::Error::other(chain(&error)))?;
        }
        self.shared.content.open_blob(digest).map_err(|error| io::Error::other(chain(&error)))
    }

    fn join_fetch(
        &self,
        image: &ImageRef,
    ) -> (Shared<BoxFuture<'static, FetchResult>>, watch::Receiver<String>) {
        let mut fetches = self.shared.active_fetches.lock();
        fetches.retain(|_, active| active.future.upgrade().is_some());
        if let Some(active) = fetches.get(image)
            && let Some(future) = active.future.upgrade()
        {
            return (future, active.progress.clone());
        }
        let (sender, progress) = watch::channel(String::new());
        let (store, requested) = (Arc::clone(&self.shared), image.clone());
        let future = async move { store.prepare_with_eviction(&requested, &sender).await }.boxed().shared();
        let weak = future.downgrade().expect("it was made just now and has not ended");
        fetches.insert(image.clone(), ActiveFetch { future: weak, progress: progress.clone() });
        (future, progress)
    }
}

/// An image whose blobs are all stored locally, except for those of `incremental_layers`.
struct FetchedImage {
    target: Descriptor,
    manifest: ImageManifest,
    incremental_layers: IncrementalLayers,
}

impl From<(Descriptor, ImageManifest)> for FetchedImage {
    fn from((target, manifest): (Descriptor, ImageManifest)) -> Self {
        Self { target, manifest, incremental_layers: IncrementalLayers::new() }
    }
}

#[derive(Debug, thiserror::Error)]
enum UnpackError {
    #[error(transparent)]
    Layer(#[from] LayerError),
    #[error("unpacking the image was interrupted")]
    Interrupted,
}

impl ImageStore {
    /// No image is evicted during a pull, so a pull that lacks space ends first.
    async fn prepare_with_eviction(
        self: Arc<Self>,
        image: &ImageRef,
        progress: &watch::Sender<String>,
    ) -> FetchResult {
        let shortages = eviction::shortage_count();
        match Arc::clone(&self).prepare(image, progress).await {
            Err(_) if eviction::shortage_count() > shortages => {
                drop(tokio::time::timeout(OTHER_PULLS_TIMEOUT, self.gc_lock.write()).await);
                let directory = self.layers.directory().to_owned();
                drop(
                    tokio::task::spawn_blocking(move || {
                        eviction::evict(&directory, eviction::Extent::Everything)
                    })
                    .await,
                );
                self.prepare(image, progress).await
            }
            result => result,
        }
    }

    async fn prepare(self: Arc<Self>, image: &ImageRef, progress: &watch::Sender<String>) -> FetchResult {
        let _gc_guard = self.gc_lock.read().await;
        let digest = image.digest.as_deref().map(str::parse::<Digest>).transpose();
        let digest = digest.map_err(|error| FetchError::permanent(chain(&error)))?;
        let FetchedImage { target, manifest, incremental_layers } =
            match digest.and_then(|digest| self.find_stored(&digest)) {
                Some(found) => found.into(),
                None => self.fetch(image, digest, progress).await?,
            };
        progress.send_replace("unpacking".to_owned());
        let mut layers = self.unpack(&manifest, incremental_layers.clone()).await;
        if let Err(error @ UnpackError::Layer(LayerError::Rebuild { .. })) = &layers {
            tracing::warn!(
                image = image.name,
                error = chain(error),
                "cannot pull only the changed parts of the image; pulling the full image"
            );
            self.fetch_from_source(image, digest, progress).await?;
            layers = self.unpack(&manifest, IncrementalLayers::new()).await;
        }
        let layers = layers.map_err(|error| FetchError::permanent(chain(&error)))?;
        // The record only avoids a later fetch and tracks the last use, so a failed write does not fail the pull.
        if let Err(error) = self.records.write(&image.name, &target) {
            tracing::warn!(image = image.name, %error, "cannot record when the image was last used; it may be removed as unused too early");
        }
        let ready = Arc::new(ReadyImage { manifest, layers });
        self.ready_images.lock().insert(image.clone(), Arc::clone(&ready));
        self.assemble_later(image.clone(), incremental_layers);
        Ok(ready)
    }

    async fn unpack(
        self: &Arc<Self>,
        image: &ImageManifest,
        incremental: IncrementalLayers,
    ) -> Result<Vec<PathBuf>, UnpackError> {
        let (this, image) = (Arc::clone(self), image.clone());
        let unpack = move || this.layers.unpack_incremental(&image, &this.content, &incremental);
        Ok(tokio::task::spawn_blocking(unpack).await.map_err(|_| UnpackError::Interrupted)??)
    }

    /// Loads an image's manifest and configuration from local content. The layer blobs may be missing.
    fn load_manifest(&self, target: &Descriptor) -> Option<ImageManifest> {
        match ImageManifest::look_up_documents(&self.content, target, &Platform::current()).ok()? {
            ImageLookup::Complete(image) => Some(*image),
            ImageLookup::Missing(_) => None,
        }
    }

    /// Returns the image if all of its content is stored locally.
    fn find_stored(&self, digest: &Digest) -> Option<(Descriptor, ImageManifest)> {
        let target = self.records.find(digest)?;
        let manifest = ImageManifest::load(&self.content, &target, &Platform::current()).ok()?;
        Some((target, manifest))
    }

    async fn fetch(
        self: &Arc<Self>,
        image: &ImageRef,
        digest: Option<Digest>,
        progress: &watch::Sender<String>,
    ) -> Result<FetchedImage, FetchError> {
        let Some(image_digest) = digest else {
            return Ok(self.fetch_from_source(image, digest, progress).await?.into());
        };
        let shared = self.distribution.track_image(image_digest);
        let _fetch_guard = shared.fetch_lock.lock().await;
        if let Ok(found) = self.find_fetched(image_digest) {
            return Ok(found.into());
        }
        if image.source == PullSource::Cluster {
            let outline = self.fetch_manifest(image_digest, progress).await?;
            let incremental_layers = self.pull_incrementally(&image.name, &outline).await;
            let mut missing = self.missing_layers(&outline);
            missing.retain(|blob| !incremental_layers.contains_key(&blob.digest));
            if missing.iter().map(|blob| blob.size).sum::<u64>() <= MAX_DIRECT_FETCH_BYTES {
                self.fetch_blobs(missing, &PullProgress::new(progress.clone())).await?;
                let target = outline.root_descriptor().clone();
                return Ok(FetchedImage { target, manifest: outline, incremental_layers });
            }
            // Write the incremental layers first, because peers would send every blob that the store lacks.
            self.assemble_blobs(incremental_layers).await;
        }
        Ok(self.fetch_with_peers(image, image_digest, progress).await?.into())
    }

    /// Fetches the image from peers, or from its source while sharing the chunks with peers.
    async fn fetch_with_peers(
        &self,
        image: &ImageRef,
        image_digest: Digest,
        progress: &watch::Sender<String>,
    ) -> Result<(Descriptor, ImageManifest), FetchError> {
        let Some(mut shared_fetch) = self.distribution.register_fetch(image_digest).await else {
            return self.fetch_from_source(image, Some(image_digest), progress).await;
        };
        if !shared_fetch.should_pull()
            && self.distribution.download(&mut shared_fetch, &PullProgress::new(progress.clone())).await
        {
            return self.find_fetched(image_digest);
        }
        let seeding = self.distribution.start_seeding(shared_fetch);
        let fetched = self.fetch_from_source(image, Some(image_digest), progress).await;
        seeding.finish(fetched.is_ok()).await;
        fetched
    }

    /// Loads an image that another fetch or a peer download has stored.
    fn find_fetched(&self, digest: Digest) -> Result<(Descriptor, ImageManifest), FetchError> {
        let target = stored_document(&self.content, digest);
        let target = target.ok_or_else(|| {
            FetchError::transient(format!(
                "image {digest} was removed from this node while it was being pulled"
            ))
        })?;
        let manifest = ImageManifest::load(&self.content, &target, &Platform::current());
        Ok((target, manifest.map_err(|error| FetchError::permanent(chain(&error)))?))
    }

    async fn fetch_from_source(
        &self,
        image: &ImageRef,
        digest: Option<Digest>,
        progress: &watch::Sender<String>,
    ) -> Result<(Descriptor, ImageManifest), FetchError> {
        match (image.source, digest) {
            (PullSource::Cluster, Some(digest)) => self.fetch_from_cluster(digest, progress).await,
            (PullSource::Cluster, None) => Err(FetchError::permanent(
                "cannot pull from the cluster's image store: the manager sent no image digest",
            )),
            (PullSource::Registry, digest) => self.fetch_from_registry(&image.name, digest, progress).await,
        }
    }
}
