//! Inspects, tags, saves and pushes images of the cluster's store.
//!
//! Content that this manager does not have yet is first fetched from another manager.

use std::io::{self, BufWriter, Write};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use swarm_image::{
    ContentStore, Credentials, Descriptor, Digest, ImageBlobs, ImageManifest, MAX_DOCUMENT_BYTES,
    ManifestError, Progress, Reference, archive, media_type_of,
};
use swarm_model::{Image, Principal};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::retry::TransferRetry;
use super::{ImageError, Images, parse_new_name, parse_reference};

const CHUNK_BYTES: usize = 1 << 20;
/// The time limit for the client to accept one chunk, so that a stalled client cannot block other transfers.
const CHUNK_TIMEOUT: Duration = Duration::from_mins(1);

#[derive(Debug)]
pub struct ImageDetails {
    /// One entry for each name of the image.
    pub images: Vec<Arc<Image>>,
    /// The unmodified bytes from the registry or archive.
    pub manifest: Vec<u8>,
    pub config: Vec<u8>,
}

impl Images {
    /// Returns the entry for a name, or the entries for all names of an ID prefix.
    async fn find_entries(&self, text: &str) -> Result<Vec<Arc<Image>>, ImageError> {
        let found = self.find_by_id(text).await?;
        if !found.is_empty() {
            return Ok(found);
        }
        let reference = parse_reference(text)?;
        if let (None, Some(digest)) = (reference.tag(), reference.digest()) {
            // `NAME@DIGEST` also selects an image that is stored under a tag of that repository.
            let mut images = self.list().await?;
            images.retain(|image| {
                image.digest == digest.to_string()
                    && parse_reference(&image.name).is_ok_and(|name| name.name() == reference.name())
            });
            if !images.is_empty() {
                return Ok(images);
            }
        }
        let plain = reference.without_digest().unwrap_or_else(|| reference.clone());
        let image = self.get(plain.to_string()).await?;
        match reference.digest() {
            Some(digest) if digest.to_string() != image.digest => {
                Err(ImageError::DigestMismatch { name: plain.familiar_name(), digest: image.digest.clone() })
            }
            Some(_) | None => Ok(vec![image]),
        }
    }

    /// Fails if the image does not exist or no manager has it completely.
    pub async fn inspect(&self, name: &str) -> Result<ImageDetails, ImageError> {
        let digest = self.find_image(name).await?.digest.clone();
        let _gc_guard = self.0.gc_lock.read().await;
        let read = |content: &ContentStore, target: &Descriptor| {
            let image = ImageManifest::load_any_platform(content, target).map_err(ImageError::Incomplete)?;
            let read = |blob| content.read(blob, MAX_DOCUMENT_BYTES);
            Ok((read(&image.manifest)?, read(&image.config_blob)?))
        };
        let (manifest, config) = self.with_image_content(&digest, read).await?;
        let mut images = self.list().await?;
        images.retain(|image| image.digest == digest);
        Ok(ImageDetails { images, manifest, config })
    }

    pub async fn tag(&self, by: Principal, source: &str, target: &str) -> Result<Arc<Image>, ImageError> {
        let name = parse_new_name(target)?.to_string();
        let image = Image { name, ..Image::clone(self.for_caller(&by).find_image(source).await?.as_ref()) };
        let tagged = self.store_name(by, image).await?;
        // The name may have referred to another image before.
        self.collect_garbage();
        Ok(tagged)
    }

    /// Sends an archive with the images that have these names. An ID selects all names of its image, or none
    /// with `omits_names_of_ids`.
    pub async fn save<E: Send + 'static>(
        &self,
        names: &[String],
        omits_names_of_ids: bool,
        chunks: mpsc::Sender<Result<Bytes, E>>,
    ) -> Result<(), ImageError> {
        let _permit = self.0.transfer_permits.try_acquire().map_err(|_| ImageError::Busy)?;
        let _gc_guard = self.0.gc_lock.read().await;
        let mut images: Vec<(ImageBlobs, Vec<Reference>)> = Vec::new();
        for name in names {
            let named = self.find_entries(name).await?;
            let parts = self.image_blobs(&named[0].digest).await?;
            let omits_names = omits_names_of_ids && !self.find_by_id(name).await?.is_empty();
            let tagged =
                named.iter().filter(|image| !omits_names && Image::untagged_id(&image.name).is_none());
            let names = tagged.filter_map(|image| image.name.parse().ok());
            match images.iter_mut().find(|(known, _)| *known == parts) {
                Some((_, known)) => known.extend(names),
                None => images.push((parts, names.collect())),
            }
        }
        let (content, runtime) = (self.0.content.clone(), Handle::current());
        let write = move || {
            let out = BufWriter::with_capacity(CHUNK_BYTES, ChunkWriter { chunks, runtime });
            archive::save(out, &images, &content).map_err(ImageError::Save)
        };
        tokio::task::spawn_blocking(write).await.map_err(|_| ImageError::Interrupted)?
    }

    /// Pushes an image to the registry in its name. Returns the pushed digest and the size in bytes.
    pub async fn push(
        &self,
        name: &str,
        login: Option<Credentials>,
        progress: impl Fn(Progress) + Send + Sync,
    ) -> Result<(Digest, u64), ImageError> {
        let _permit = self.0.transfer_permits.try_acquire().map_err(|_| ImageError::Busy)?;
        let named = self.find_entries(name).await?;
        let [image] = named.as_slice() else {
            let names = named.iter().map(|image| image.name.clone()).collect();
            return Err(ImageError::AmbiguousPush { id: name.to_owned(), names });
        };
        let reference = parse_reference(&image.name)?;
        let _gc_guard = self.0.gc_lock.read().await;
        let parts = self.image_blobs(&image.digest).await?;
        let (registry, mut retry) =
            (self.registry_client_as(&reference, login).await?, TransferRetry::default());
        loop {
            let on_progress = |step| {
                retry.record_progress();
                progress(step);
            };
            let pushed = registry.push(&reference, &parts, &self.0.content, on_progress).await;
            match pushed {
                Ok(()) => break,
                Err(error) => match retry.next_delay(&error) {
                    Some(delay) => tokio::time::sleep(delay).await,
                    None => {
                        let denied = self.login_error(&reference, &error);
                        let (name, source) = (reference.familiar_name(), Box::new(error));
                        return Err(denied.unwrap_or(ImageError::PushFailed { name, source }));
                    }
                },
            }
        }
        Ok((parts.root_descriptor().digest, parts.blobs().iter().map(|blob| blob.size).sum()))
    }

    async fn find_image(&self, name: &str) -> Result<Arc<Image>, ImageError> {
        self.find_entries(name).await.map(|mut named| named.swap_remove(0))
    }

    pub(super) async fn image_blobs(&self, digest: &str) -> Result<ImageBlobs, ImageError> {
        self.with_image_content(digest, |content, target| {
            ImageBlobs::collect_from(content, target).map_err(ImageError::Incomplete)
        })
        .await
    }

    /// Fetches the image's missing content from the other managers, then runs `act` on a blocking thread.
    pub(super) async fn with_image_content<T: Send + 'static>(
        &self,
        digest: &str,
        act: impl FnOnce(&ContentStore, &Descriptor) -> Result<T, ImageError> + Send + 'static,
    ) -> Result<T, ImageError> {
        let digest: Digest = digest.parse().map_err(ImageError::Digest)?;
        self.fetch_image(digest).await;
        let content = self.0.content.clone();
        let acting = move || {
            let media_type = String::new();
            let unknown = Descriptor { media_type, digest, size: content.size(&digest)? };
            let document = content.read(&unknown, MAX_DOCUMENT_BYTES)?;
            let malformed = |source| ManifestError::Malformed { document_kind: "manifest", digest, source };
            let media_type =
                media_type_of(&document).map_err(|error| ImageError::Incomplete(malformed(error)))?;
            act(&content, &Descriptor { media_type, ..unknown })
        };
        tokio::task::spawn_blocking(acting).await.map_err(|_| ImageError::Interrupted)?
    }
}

struct ChunkWriter<E> {
    chunks: mpsc::Sender<Result<Bytes, E>>,
    runtime: Handle,
}

impl<E> Write for ChunkWriter<E> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sending = self.chunks.send(Ok(Bytes::copy_from_slice(bytes)));
        match self.runtime.block_on(async { timeout(CHUNK_TIMEOUT, sending).await }) {
            Ok(Ok(())) => Ok(bytes.len()),
            Ok(Err(_)) => Err(io::ErrorKind::BrokenPipe.into()),
            Err(_) => Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "timed out waiting for the client to read the image",
            )),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
