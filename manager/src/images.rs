//! The cluster's image store: blobs on this manager's disk, and names in the replicated state.
//!
//! A name is written only after a majority of the managers have all of the image's blobs on disk. Blobs that no name or
//! service references are garbage collected. A lock protects incoming content until it has a name.

mod add_layer;
mod backup;
mod by_id;
mod config;
mod credential_helper;
mod error;
mod export;
mod garbage;
mod majority;
pub mod peer_tracker;
mod platforms;
mod prune;
mod pull;
mod receive_built;
mod registries;
mod renew_logins;
mod replicate;
mod resolve;
mod retention;
mod retry;
mod scope;

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Instant;

use bytes::Bytes;
use swarm_image::archive::KnownLayers;
use swarm_image::{
    ContentStore, Digest, Platform, Reference, Registry, RegistryConfig, RegistryOptions, StoreError, archive,
};
use swarm_manager_core::api::{ApiError, GetImageUse, PutImage, RemoveImage};
use swarm_model::{Image, Principal};
use tokio::sync::{Mutex, RwLock, Semaphore};

use crate::engine::Engine;
use crate::raft_transport::Peers;
pub use backup::ImageSnapshot;
pub use error::ImageError;
pub use export::ImageDetails;
pub use garbage::collect_on_first_election;
use peer_tracker::{PeerTracker, TrackedImageKey, TrackerRequest, TrackerResponse};
pub use prune::TRANSFER_IN_PROGRESS;
pub use pull::PullRequest;
pub use receive_built::{PinnedLayers, UnnamedImage};
pub use registries::{ConfiguredRegistry, RegistryChange};
pub use resolve::{QueryRegistry, ResolvedImage};
use scope::Requester;

/// The maximum number of concurrent loads, saves, pulls and pushes. Each may hold hundreds of open files.
const MAX_IMAGE_TRANSFERS: usize = 4;

const MAX_BLOB_FETCHES: usize = 4;

/// The maximum number of layers whose list of separately compressed parts is cached. Each takes up to 2.3 MB.
const MAX_CACHED_FRAME_LISTS: usize = 16;

enum ImportNames {
    /// Uses the names in the archive, and skips unnamed images unless `keeps_untagged` is set.
    FromArchive { keeps_untagged: bool },
    /// Uses these names instead of the archive's. The archive must contain exactly one image.
    Explicit(Vec<Reference>),
}

/// A cloneable handle to this manager's image store, and the party for which the handle acts.
#[derive(Clone)]
pub struct Images(Arc<ImagesInner>, Requester);

struct ImagesInner {
    engine: Engine,
    content: ContentStore,
    directory: std::path::PathBuf,
    /// The registry options from this node's configuration.
    options: RegistryOptions,
    /// The registry client, and the cluster's registry settings that it was created with.
    registry: parking_lot::Mutex<(BTreeMap<String, RegistryConfig>, Registry)>,
    transfer_permits: Semaphore,
    peers: Peers,
    fetch_permits: Semaphore,
    /// Held for reading while unnamed content is imported or content is exported, and for writing during garbage
    /// collection. The collector never waits for the lock, because a reader may acquire it twice.
    gc_lock: Arc<RwLock<()>>,
    /// The digests of the [`UnnamedImage`]s, which garbage collection must keep.
    unnamed_digests: Mutex<Vec<Weak<Digest>>>,
    build_parts: Mutex<Vec<platforms::BuildPart>>,
    /// Serializes garbage collections.
    gc_run_lock: Mutex<()>,
    /// Held for reading from a deployment's image lookups until its commit, and for writing while a prune removes a name.
    deployment_lock: RwLock<()>,
    /// The names that are built for a deployment that has not started yet, with the start of their builds.
    reserved_names: Mutex<BTreeMap<String, Instant>>,
    peer_tracker: parking_lot::Mutex<PeerTracker>,
    /// For recently requested layers, the list of their separately compressed parts (frames), newest last.
    frame_cache: Mutex<Vec<(Digest, Bytes)>>,
    config_cache: parking_lot::Mutex<BTreeMap<String, Arc<swarm_image::ImageConfig>>>,
}

impl Images {
    pub fn open(
        directory: &Path,
        registries: RegistryOptions,
        engine: Engine,
        peers: Peers,
    ) -> Result<Self, StoreError> {
        Ok(Self(
            Arc::new(ImagesInner {
                engine,
                content: ContentStore::open(directory)?,
                directory: directory.to_owned(),
                registry: (BTreeMap::new(), Registry::new(registries.clone())).into(),
                options: registries,
                transfer_permits: Semaphore::new(MAX_IMAGE_TRANSFERS),
                peers,
                fetch_permits: Semaphore::new(MAX_BLOB_FETCHES),
                gc_lock: Arc::default(),
                unnamed_digests: Mutex::default(),
                gc_run_lock: Mutex::new(()),
                build_parts: Mutex::default(),
                deployment_lock: RwLock::default(),
                reserved_names: Mutex::default(),
                peer_tracker: parking_lot::Mutex::default(),
                frame_cache: Mutex::default(),
                config_cache: parking_lot::Mutex::default(),
            }),
            Requester { by: Principal::Manager, stack: None },
        ))
    }

    pub fn content(&self) -> &ContentStore {
        &self.0.content
    }

    /// Imports the images of an archive under their names in the archive. A rejected archive changes no name. `source`
    /// is read on a separate thread and may block.
    pub async fn load(
        &self,
        by: Principal,
        source: impl Read + Send + 'static,
        keeps_untagged: bool,
    ) -> Result<Vec<Arc<Image>>, ImageError> {
        let loaded = self
            .import(by, source, ImportNames::FromArchive { keeps_untagged }, KnownLayers::default())
            .await;
        // A name may now point to another image, or the imported content may have no name.
        self.collect_garbage();
        loaded
    }

    async fn import(
        &self,
        by: Principal,
        source: impl Read + Send + 'static,
        names: ImportNames,
        known: KnownLayers,
    ) -> Result<Vec<Arc<Image>>, ImageError> {
        let _gc_guard = self.0.gc_lock.read().await;
        let mut import = self.read_archive(source, known).await?;
        match (names, import.images.as_mut_slice()) {
            (ImportNames::Explicit(names), [only]) => only.names = names,
            (ImportNames::Explicit(_), images) => {
                return Err(ImageError::NotSingleImage { images: images.len() });
            }
            (ImportNames::FromArchive { keeps_untagged }, images) => {
                for image in images.iter_mut().filter(|image| keeps_untagged && image.names.is_empty()) {
                    image.names.push(parse_reference(Image::UNTAGGED_REPOSITORY)?);
                }
            }
        }
        let limited = self.for_caller(&by);
        for image in import.images.iter_mut().filter(|_| by.scope().is_some()) {
            // An index may list a manifest that the archive lacks, but that the store has for another stack.
            *image = self.with_own_target(image.clone()).await?;
            for name in &image.names {
                limited.check_name(name).await?;
            }
        }
        self.publish_all(by, &import.images).await
    }

    /// Names images of this manager's store, once a majority of the managers have them. The caller must hold `gc_lock`.
    async fn publish_all(
        &self,
        by: Principal,
        images: &[archive::ImportedImage],
    ) -> Result<Vec<Arc<Image>>, ImageError> {
        let named = images.iter().filter(|image| !image.names.is_empty());
        let roots: BTreeSet<Digest> = named.map(|image| image.target.digest).collect();
        self.copy_to_majority(roots.clone()).await?;
        let mut loaded = Vec::new();
        for image in images {
            for name in &image.names {
                loaded.push(self.store_name(by.clone(), platforms::describe(name, image)?).await?);
            }
        }
        // Copies again, because another manager may have garbage collected the blobs before the image was named.
        self.copy_to_majority(roots).await?;
        if loaded.is_empty() { Err(ImageError::Unnamed) } else { Ok(loaded) }
    }

    /// Imports an archive's content without naming it. The caller must protect the content from garbage collection.
    async fn read_archive(
        &self,
        source: impl Read + Send + 'static,
        known: KnownLayers,
    ) -> Result<archive::ImportResult, ImageError> {
        let _permit = self.0.transfer_permits.try_acquire().map_err(|_| ImageError::Busy)?;
        let store = self.0.content.clone();
        let import =
            tokio::task::spawn_blocking(move || archive::import_incremental(source, &store, known)).await;
        import.map_err(|_| ImageError::Interrupted)?.map_err(ImageError::Import)
    }

    /// Removes a name, or all names of an image ID, and then the unreferenced content. `force` is required if services
    /// use the image or if the ID has several names.
    pub async fn remove(&self, by: Principal, name: &str, force: bool) -> Result<(), ImageError> {
        let mut names: Vec<String> =
            self.for_caller(&by).find_by_id(name).await?.iter().map(|image| image.name.clone()).collect();
        if names.is_empty() {
            names.push(parse_reference(name)?.to_string());
        }
        if names.len() > 1 && !force {
            return Err(ImageError::SeveralNames { id: name.to_owned(), names });
        }
        for name in names {
            self.0.engine.command(by.clone(), RemoveImage { name, force }).await?;
        }
        self.collect_garbage();
        Ok(())
    }

    /// Writes a name. An image has its placeholder name ([`Image::untagged_name`]) only while it has no other name.
    async fn store_name(&self, by: Principal, mut image: Image) -> Result<Arc<Image>, ImageError> {
        (image.stack, image.is_private) = (self.1.stack.clone(), false);
        let placeholder = image.untagged_name();
        let mut existing = self.for_caller(&by).list().await?;
        existing.retain(|other| other.digest == image.digest);
        if Image::untagged_id(&image.name).is_some() {
            if let Some(same) = existing.pop() {
                return Ok(same);
            }
            image.name.clone_from(&placeholder);
        }
        let named = self.0.engine.command(by.clone(), PutImage(image)).await?;
        if existing.iter().any(|other| other.name == placeholder) {
            // Services that use the placeholder keep running the image, because their specs have its digest.
            match self.0.engine.command(by, RemoveImage { name: placeholder, force: true }).await {
                Ok(()) | Err(ApiError::NotFound { .. } | ApiError::Denied(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(named)
    }

    /// Handles a node's poll for peers that have an image. Returns `None` if the node must pull the image directly, or
    /// if neither its tasks nor its build need the image. Works only on the leader.
    pub async fn poll_peers(
        &self,
        key: &TrackedImageKey,
        request: &TrackerRequest<'_>,
        is_build_base: bool,
    ) -> Result<Option<TrackerResponse>, ImageError> {
        let tracker = || self.0.peer_tracker.lock();
        if !tracker().is_admitted(key, request.node) {
            let image_use = GetImageUse { node: request.node, digest: key.0.to_string() };
            let image_use = self.0.engine.query(image_use).await?;
            if !(image_use.is_needed || is_build_base)
                || !tracker().admit(Instant::now(), key, request.node, &image_use)
            {
                return Ok(None);
            }
        }
        Ok(tracker().handle_poll(Instant::now(), key, request))
    }

    /// Lists a blob's separately compressed parts in the `ListFrames` wire format. `None` if no manager has the blob.
    pub async fn list_frames(&self, blob: Digest) -> Option<Bytes> {
        self.ensure_blob(blob).await?;
        // The lock stays held, so that the list is computed only once when all nodes request it at the same time.
        let mut known = self.0.frame_cache.lock().await;
        if let Some((_, frames)) = known.iter().find(|(digest, _)| *digest == blob) {
            return Some(frames.clone());
        }
        let content = self.0.content.clone();
        let found = tokio::task::spawn_blocking(move || content.frames(&blob)).await.ok()?.ok()?;
        let written = found
            .iter()
            .flat_map(|frame| frame.bytes.to_be_bytes().into_iter().chain(frame.digest.to_bytes()));
        let frames: Bytes = written.collect::<Vec<u8>>().into();
        if known.len() == MAX_CACHED_FRAME_LISTS {
            known.remove(0);
        }
        known.push((blob, frames.clone()));
        Some(frames)
    }
}

/// Parses the name for a new image, which has a tag and must not have a digest.
pub fn parse_new_name(name: &str) -> Result<Reference, ImageError> {
    let reference = parse_reference(name)?;
    match reference.digest() {
        Some(_) => Err(ImageError::NamedByDigest { name: name.to_owned() }),
        None => Ok(reference),
    }
}

fn parse_reference(name: &str) -> Result<Reference, ImageError> {
    name.parse().map_err(|source| ImageError::InvalidName { source })
}

/// Parses a platform. An empty text means this manager's platform.
fn parse_platform(text: &str) -> Result<Platform, ImageError> {
    if text.is_empty() {
        return Ok(Platform::current());
    }
    text.parse::<Platform>().map_err(|error| ImageError::InvalidOption(error.to_string()))
}

fn model_platform(platform: &Platform) -> swarm_model::Platform {
    swarm_model::Platform {
        os: platform.os.clone(),
        arch: swarm_model::Platform::canonical_arch(&platform.architecture),
    }
}
