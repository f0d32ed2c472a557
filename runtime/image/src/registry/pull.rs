//! Pulls an image: resolves a reference and downloads verified blobs into a store.

use futures_util::{FutureExt, StreamExt, TryStreamExt};
use reqwest::Method;
use tokio_util::io::StreamReader;

use super::http::{self, HttpError, HttpRequest};
use super::source::ImageSource;
use super::{Progress, RegistryError, RegistryInner, ResolvedImage};
use crate::digest::truncate_for_error;
use crate::manifest::{self, Document, ImageLookup, MAX_DOCUMENT_BYTES};
use crate::media_type::{DOCKER_INDEX, DOCKER_MANIFEST, OCI_INDEX, OCI_MANIFEST};
use crate::{
    ContentStore, Descriptor, Digest, ImageConfig, ImageManifest, IngestError, ManifestError, MediaKind,
    Platform, Reference,
};

/// The number of parallel transfers, the same as in Docker. More connections only compete for bandwidth.
pub(super) const MAX_PARALLEL_TRANSFERS: usize = 3;
/// Bounds the fetch rounds of a pull: nested indexes, the manifest, then the configuration and layers.
const MAX_FETCH_ROUNDS: usize = 8;
/// The limit for the documents of one image that [`check_manifests`] reads.
const MAX_CHECKED_DOCUMENTS: usize = 64;

pub(super) async fn resolve(
    shared: &RegistryInner,
    reference: &Reference,
) -> Result<ResolvedImage, RegistryError> {
    shared.try_sources(reference, |source| async move { source.resolve().await }.boxed()).await
}

pub(super) async fn check_manifests(
    shared: &RegistryInner,
    reference: &Reference,
) -> Result<(), RegistryError> {
    shared.try_sources(reference, |source| async move { source.check_manifests().await }.boxed()).await
}

pub(super) async fn digest(shared: &RegistryInner, reference: &Reference) -> Result<Digest, RegistryError> {
    shared.try_sources(reference, |source| async move { source.digest().await }.boxed()).await
}

pub(super) async fn config(
    shared: &RegistryInner,
    reference: &Reference,
) -> Result<ImageConfig, RegistryError> {
    shared
        .try_sources(reference, |source| async move { source.config_for_any_platform().await }.boxed())
        .await
}

pub(super) async fn pull(
    shared: &RegistryInner,
    reference: &Reference,
    platform: &Platform,
    store: &ContentStore,
    progress: &(impl Fn(Progress) + Send + Sync),
) -> Result<ImageManifest, RegistryError> {
    let target = shared
        .try_sources(reference, |source| async move { source.store_root_document(store).await }.boxed())
        .await?;
    pull_resolved(shared, reference, &target, platform, store, progress).await
}

pub(super) async fn pull_resolved(
    shared: &RegistryInner,
    reference: &Reference,
    target: &Descriptor,
    platform: &Platform,
    store: &ContentStore,
    progress: &(impl Fn(Progress) + Send + Sync),
) -> Result<ImageManifest, RegistryError> {
    shared
        .try_sources(reference, |source| {
            async move { source.pull(target, platform, store, progress).await }.boxed()
        })
        .await
}

impl ImageSource<'_> {
    async fn resolve(&self) -> Result<ResolvedImage, RegistryError> {
        let (target, bytes) = self.fetch_root_document().await?;
        let platforms = match self.with_image_context(Document::parse(&bytes, &target))? {
            Document::Index(entries) => manifest::listed_platforms(&entries),
            Document::Manifest(manifest) => vec![self.fetch_config(&manifest.config).await?.platform],
        };
        Ok(ResolvedImage { target, platforms })
    }

    async fn check_manifests(&self) -> Result<(), RegistryError> {
        let (mut target, mut bytes) = self.fetch_root_document().await?;
        let mut pending: Vec<Descriptor> = Vec::new();
        for _ in 0..MAX_CHECKED_DOCUMENTS {
            if let Document::Index(entries) = self.with_image_context(Document::parse(&bytes, &target))? {
                pending.extend(
                    entries.into_iter().filter(manifest::IndexEntry::is_image).map(|it| it.descriptor),
                );
            }
            let Some(next) = pending.pop() else { return Ok(()) };
            bytes = self.fetch_document("manifests", &next, &next.media_type).await?;
            target = next;
        }
        Err(self.bad_response(format!("the index lists more than {MAX_CHECKED_DOCUMENTS} images")))
    }

    async fn store_root_document(&self, store: &ContentStore) -> Result<Descriptor, RegistryError> {
        let (target, bytes) = self.fetch_root_document().await?;
        self.with_image_context(Document::parse(&bytes, &target))?;
        store
            .write_bytes(&target.media_type, &bytes)
            .map_err(|source| RegistryError::Store { reference: Box::new(self.reference.clone()), source })
    }

    async fn pull(
        &self,
        target: &Descriptor,
        platform: &Platform,
        store: &ContentStore,
        progress: &(impl Fn(Progress) + Send + Sync),
    ) -> Result<ImageManifest, RegistryError> {
        for _ in 0..MAX_FETCH_ROUNDS {
            match self.with_image_context(ImageManifest::look_up(store, target, platform))? {
                ImageLookup::Complete(image) => return Ok(*image),
                ImageLookup::Missing(blobs) => {
                    progress(Progress::Started(blobs.clone()));
                    futures_util::stream::iter(blobs)
                        .map(|blob| self.fetch_blob(blob, store, progress))
                        .buffer_unordered(MAX_PARALLEL_TRANSFERS)
                        .try_collect::<()>()
                        .await?;
                }
            }
        }
        Err(self.bad_response("no image manifest was found in the multi-platform image index".into()))
    }

    /// Returns the document that the reference names. Docker Hub's quota counts GET requests but not HEAD requests.
    async fn fetch_root_document(&self) -> Result<(Descriptor, Vec<u8>), RegistryError> {
        // Query the registry even for a reference with a digest: the image or the permission to read it may be gone.
        let reported = self.head_digest().await?;
        let digest =
            reported.filter(|reported| self.reference.digest().is_none_or(|pinned| pinned == reported));
        match digest.and_then(|digest| self.shared.cache.document(&self.qualified_repository(), &digest)) {
            Some(found) => Ok(found),
            None => self.download_root_document().await,
        }
    }

    /// Returns the digest that the registry reports for a HEAD request, or `None` if a GET request is needed.
    async fn head_digest(&self) -> Result<Option<Digest>, RegistryError> {
        let request = HttpRequest { method: Method::HEAD, ..self.root_document_request()? };
        match self.call(&request).await {
            Ok(response) => {
                let reported = http::header(response.headers(), "docker-content-digest");
                Ok(reported.and_then(|reported| reported.parse().ok()))
            }
            // The registry may not support HEAD, and only the response to a GET contains an error message.
            Err(
                RegistryError::BadResponse { .. }
                | RegistryError::Unauthorized { .. }
                | RegistryError::Unavailable { retry_after: None, .. },
            ) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Downloads the referenced document and verifies it against the reference's digest, if any, and the registry's.
    async fn download_root_document(&self) -> Result<(Descriptor, Vec<u8>), RegistryError> {
        let response = self.call(&self.root_document_request()?).await?;
        let content_type = http::header(response.headers(), "content-type").unwrap_or_default();
        let media_type = content_type.split(';').next().unwrap_or_default().trim().to_owned();
        let reported = http::header(response.headers(), "docker-content-digest").map(str::to_owned);
        let body =
            http::read_body_with_timeout(response, MAX_DOCUMENT_BYTES, self.http_client().timeouts()).await;
        let bytes = body.map_err(|error| self.map_http_error(error))?;

        let digest = Digest::of(&bytes);
        if let Some(pinned) = self.reference.digest().filter(|pinned| **pinned != digest) {
            return Err(self.bad_response(format!("requested digest {pinned}, but received {digest}")));
        }
        let reported = reported.and_then(|reported| reported.parse::<Digest>().ok());
        if let Some(reported) = reported.filter(|reported| *reported != digest) {
            return Err(self.bad_response(format!(
                "the response declares digest {reported}, but its content has digest {digest}"
            )));
        }
        if !matches!(MediaKind::from_media_type(&media_type), MediaKind::Index | MediaKind::Manifest) {
            let media_type = truncate_for_error(&media_type);
            return Err(
                self.bad_response(format!("{media_type:?} is not the media type of an image or an index"))
            );
        }
        let target = Descriptor { media_type, digest, size: bytes.len() as u64 };
        self.with_image_context(Document::parse(&bytes, &target))?;
        self.shared.cache.add_document(self.qualified_repository(), &target, &bytes);
        Ok((target, bytes))
    }

    fn root_document_request(&self) -> Result<HttpRequest, RegistryError> {
        let digest = self.reference.digest().map(Digest::to_string);
        let name = digest.as_deref().or(self.reference.tag()).unwrap_or("latest");
        let accept = [OCI_INDEX, DOCKER_INDEX, OCI_MANIFEST, DOCKER_MANIFEST].join(", ");
        Ok(HttpRequest::get(self.url(&format!("manifests/{name}"))?, &accept))
    }

    async fn digest(&self) -> Result<Digest, RegistryError> {
        match self.head_digest().await? {
            Some(digest) => Ok(digest),
            // Not every registry reports the digest, so compute it from the document.
            None => Ok(self.download_root_document().await?.0.digest),
        }
    }

    async fn config_for_any_platform(&self) -> Result<ImageConfig, RegistryError> {
        let (mut target, mut bytes) = self.fetch_root_document().await?;
        for _ in 0..MAX_FETCH_ROUNDS {
            target = match self.with_image_context(Document::parse(&bytes, &target))? {
                Document::Manifest(manifest) => return self.fetch_config(&manifest.config).await,
                Document::Index(entries) => {
                    let host = Platform::current();
                    let images = entries.into_iter().filter(manifest::IndexEntry::is_image);
                    let image = images.min_by_key(|entry| entry.match_rank(&host).is_none());
                    image.ok_or_else(|| self.bad_response("the index lists no image".into()))?.descriptor
                }
            };
            bytes = self.fetch_document("manifests", &target, &target.media_type).await?;
        }
        Err(self.bad_response("no image manifest was found in the multi-platform image index".into()))
    }

    /// Downloads a manifest or configuration and verifies its digest.
    async fn fetch_document(
        &self,
        kind: &str,
        blob: &Descriptor,
        accept: &str,
    ) -> Result<Vec<u8>, RegistryError> {
        self.with_image_context(manifest::check_document_size(blob))?;
        if let Some((_, bytes)) = self.shared.cache.document(&self.qualified_repository(), &blob.digest) {
            return Ok(bytes);
        }
        let response = self.get(&format!("{kind}/{}", blob.digest), accept).await?;
        let body = http::read_body_with_timeout(response, blob.size, self.http_client().timeouts()).await;
        let bytes = body.map_err(|error| self.map_http_error(error))?;
        let (expected, actual) = (blob.digest, Digest::of(&bytes));
        if expected != actual {
            return Err(self.blob_error(IngestError::DigestMismatch { expected, actual }));
        }
        let verified = Descriptor { size: bytes.len() as u64, ..blob.clone() };
        self.shared.cache.add_document(self.qualified_repository(), &verified, &bytes);
        Ok(bytes)
    }

    async fn fetch_config(&self, config: &Descriptor) -> Result<ImageConfig, RegistryError> {
        let bytes = self.fetch_document("blobs", config, "*/*").await?;
        let malformed = |source| ManifestError::Malformed {
            document_kind: "configuration",
            digest: config.digest,
            source,
        };
        self.with_image_context(ImageConfig::parse(&bytes).map_err(malformed))
    }

    async fn fetch_blob(
        &self,
        blob: Descriptor,
        store: &ContentStore,
        progress: &(impl Fn(Progress) + Send + Sync),
    ) -> Result<(), RegistryError> {
        let digest = blob.digest;
        let (path, accept) = match blob.kind() {
            MediaKind::Index | MediaKind::Manifest => (format!("manifests/{digest}"), &*blob.media_type),
            MediaKind::Config | MediaKind::Layer(_) | MediaKind::Unknown => {
                (format!("blobs/{digest}"), "*/*")
            }
        };
        let request = HttpRequest::get(self.url(&path)?, accept);
        let response = self.call(&request).await?;
        let chunks = self.download(request, response);
        let received = |bytes| progress(Progress::Transferred { digest, bytes });
        let after = self.http_client().timeouts().for_body(blob.size);
        let ingest = store.ingest_async(&blob, StreamReader::new(chunks), received);
        match tokio::time::timeout(after, ingest).await {
            Ok(Ok(_)) => {
                progress(Progress::Stored(digest));
                Ok(())
            }
            Ok(Err(source)) => Err(self.blob_error(source)),
            Err(_) => Err(self.map_http_error(HttpError::TimedOut("send a blob", after))),
        }
    }
}
