//! Reads the `VOLUME` paths of a resolved image, from the cluster's store or from its registry.

use std::sync::PoisonError;
use std::time::Duration;

use swarm_image::{ContentStore, Descriptor, ImageManifest};
use swarm_model::{ImageRef, PullSource};

use super::{ImageError, Images, parse};

const REGISTRY_TIMEOUT: Duration = Duration::from_secs(10);
/// Cached images. With the two limits below, the cache holds at most 16 MiB.
const MAX_CACHED: usize = 256;
/// Agents also ignore the paths beyond this number.
const MAX_PATHS: usize = 64;
const MAX_PATH_BYTES: usize = 1024;

impl Images {
    /// Returns `None` for an image without a digest, whose content is unknown until a node pulls it.
    ///
    /// # Errors
    /// The image's configuration cannot be read.
    pub async fn declared_volumes(&self, image: &ImageRef) -> Result<Option<Vec<String>>, ImageError> {
        let Some(digest) = &image.digest else { return Ok(None) };
        let cache = || self.0.declared_volumes.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(paths) = cache().get(digest) {
            return Ok(Some(paths.clone()));
        }
        let mut paths = match image.source {
            PullSource::Cluster => self.stored_volumes(digest).await?,
            PullSource::Registry => self.registry_volumes(&image.name, digest).await?,
        };
        paths.retain(|path| path.len() <= MAX_PATH_BYTES);
        paths.truncate(MAX_PATHS);
        let mut cache = cache();
        if cache.len() >= MAX_CACHED {
            cache.pop_first();
        }
        cache.insert(digest.clone(), paths.clone());
        Ok(Some(paths))
    }

    async fn stored_volumes(&self, digest: &str) -> Result<Vec<String>, ImageError> {
        let _collecting = self.0.collecting.read().await;
        let read = |content: &ContentStore, target: &Descriptor| {
            Ok(ImageManifest::load_any(content, target).map_err(ImageError::NotWhole)?.config.volumes)
        };
        self.with_all(digest, read).await
    }

    async fn registry_volumes(&self, name: &str, digest: &str) -> Result<Vec<String>, ImageError> {
        let name = name.split_once('@').map_or(name, |(name, _)| name);
        let reference = parse(&format!("{name}@{digest}"))?;
        let client = self.registry().await?;
        match tokio::time::timeout(REGISTRY_TIMEOUT, client.config(&reference)).await {
            Ok(Ok(config)) => Ok(config.volumes),
            Ok(Err(error)) => Err(ImageError::from_registry(&reference, error)),
            Err(_) => Err(ImageError::Unreachable {
                name: reference.familiar(),
                registry: reference.domain().to_owned(),
                candidates: Vec::new(),
                source: None,
            }),
        }
    }
}
