//! Reads the configuration of a resolved image, from the cluster's store or from its registry.

use std::sync::Arc;
use std::time::Duration;

use swarm_image::{ContentStore, Descriptor, ImageConfig, ImageManifest};
use swarm_model::{ImageRef, PullSource};

use super::{ImageError, Images, parse_reference};

const REGISTRY_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of cached configurations. With the limits below, the cache holds at most 32 MiB.
const MAX_CACHED_CONFIGS: usize = 256;
/// The maximum number of volume paths. Agents apply the same limit.
const MAX_VOLUME_PATHS: usize = 64;
const MAX_PATH_BYTES: usize = 1024;
const MAX_CONFIG_TEXT_BYTES: usize = 64 << 10;

impl Images {
    /// Returns `None` if the image has no digest, because its content is then unknown until a pull.
    pub async fn declared_volumes(&self, image: &ImageRef) -> Result<Option<Vec<String>>, ImageError> {
        Ok(self.config(image).await?.map(|config| config.volumes.clone()))
    }

    /// Like [`Self::declared_volumes`], but returns the whole configuration. Oversized lists are truncated.
    pub async fn config(&self, image: &ImageRef) -> Result<Option<Arc<ImageConfig>>, ImageError> {
        let Some(digest) = &image.digest else { return Ok(None) };
        let cache = || self.0.config_cache.lock();
        if let Some(config) = cache().get(digest) {
            return Ok(Some(Arc::clone(config)));
        }
        let config = Arc::new(truncate_config(match image.source {
            PullSource::Cluster => self.stored_config(digest).await?,
            PullSource::Registry => self.registry_config(&image.name, digest).await?,
        }));
        let mut cache = cache();
        if cache.len() >= MAX_CACHED_CONFIGS {
            cache.pop_first();
        }
        cache.insert(digest.clone(), Arc::clone(&config));
        Ok(Some(config))
    }

    async fn stored_config(&self, digest: &str) -> Result<ImageConfig, ImageError> {
        let _gc_guard = self.0.gc_lock.read().await;
        let read = |content: &ContentStore, target: &Descriptor| {
            Ok(ImageManifest::load_any_platform(content, target).map_err(ImageError::Incomplete)?.config)
        };
        self.with_image_content(digest, read).await
    }

    async fn registry_config(&self, name: &str, digest: &str) -> Result<ImageConfig, ImageError> {
        let name = name.split_once('@').map_or(name, |(name, _)| name);
        let reference = parse_reference(&format!("{name}@{digest}"))?;
        let client = self.registry_client().await?;
        match tokio::time::timeout(REGISTRY_TIMEOUT, client.fetch_config(&reference)).await {
            Ok(Ok(config)) => Ok(config),
            Ok(Err(error)) => Err(ImageError::from_registry(&reference, error)),
            Err(_) => Err(ImageError::Unreachable {
                scope_hint: "",
                name: reference.familiar_name(),
                registry: reference.domain().to_owned(),
                candidates: Vec::new(),
                source: None,
            }),
        }
    }
}

fn truncate_config(mut config: ImageConfig) -> ImageConfig {
    config.volumes.retain(|path| path.len() <= MAX_PATH_BYTES);
    config.volumes.truncate(MAX_VOLUME_PATHS);
    let mut left = MAX_CONFIG_TEXT_BYTES;
    let mut fits =
        |bytes: usize| left.checked_sub(bytes + size_of::<String>()).inspect(|rest| left = *rest).is_some();
    for text in [&mut config.user, &mut config.working_dir].into_iter().filter(|text| !fits(text.len())) {
        *text = String::new();
    }
    for list in [&mut config.exposed_ports, &mut config.entrypoint, &mut config.cmd, &mut config.env] {
        list.retain(|text| fits(text.len()));
        list.shrink_to_fit();
    }
    config.labels.retain(|name, value| fits(name.len() + value.len()));
    config.stop_signal.take_if(|signal| !fits(signal.len()));
    config.healthcheck.take_if(|check| !check.test.iter().all(|word| fits(word.len())));
    ImageConfig { shell: Vec::new(), diff_ids: Vec::new(), ..config }
}
