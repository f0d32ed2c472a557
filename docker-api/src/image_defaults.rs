//! The command, labels and exposed ports that containers inherit from their images.
//!
//! The leader may have to query a registry for these values, so they are cached, and omitted if the lookup times out.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bollard_stubs::models::{HealthConfig, ImageConfig};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use swarm_proto::v1;
use tokio::time::Instant;

use crate::cluster::Cluster;
use crate::container::Container;
use crate::error::Result;
use crate::to_docker::{non_default, to_hash_map, to_signed};

const MAX_CACHED_IMAGES: usize = 256;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_AFTER: Duration = Duration::from_secs(30);

type Lookup = Shared<BoxFuture<'static, Option<Arc<ImageConfig>>>>;

/// The lookups of image configurations, each with its start time, by image digest.
static CACHE: Mutex<BTreeMap<String, (Instant, Lookup)>> = Mutex::new(BTreeMap::new());

/// Returns the defaults from a container's image. Environment values are not redacted.
pub async fn for_container(cluster: &Cluster, container: &Container) -> Arc<ImageConfig> {
    let digest = container.container_spec().image.as_ref().map_or("", |image| &image.digest);
    if digest.is_empty() {
        return Arc::default();
    }
    let (started, lookup) = cached_lookup(cluster, container, digest);
    tokio::time::timeout_at(started + LOOKUP_TIMEOUT, lookup).await.ok().flatten().unwrap_or_default()
}

/// Like [`for_container`], but fails instead of omitting the values.
pub async fn fetch(cluster: &Cluster, container: &Container) -> Result<ImageConfig> {
    let digest = container.container_spec().image.iter().map(|image| image.digest.as_str()).collect();
    let request = v1::GetImageDefaultsRequest { service_id: container.service.id.clone(), digest };
    Ok(to_image_config(cluster.images().get_defaults(request).await?.into_inner()))
}

fn cached_lookup(cluster: &Cluster, container: &Container, digest: &str) -> (Instant, Lookup) {
    let mut cache = CACHE.lock();
    if let Some((started, lookup)) = cache.get(digest)
        && (lookup.peek().is_some_and(Option::is_some) || started.elapsed() < RETRY_AFTER)
    {
        return (*started, lookup.clone());
    }
    if cache.len() >= MAX_CACHED_IMAGES {
        cache.pop_first();
    }
    let request =
        v1::GetImageDefaultsRequest { service_id: container.service.id.clone(), digest: digest.to_owned() };
    let mut images = cluster.images();
    let lookup =
        async move { Some(Arc::new(to_image_config(images.get_defaults(request).await.ok()?.into_inner()))) };
    let entry = (Instant::now(), lookup.boxed().shared());
    tokio::spawn(entry.1.clone());
    cache.insert(digest.to_owned(), entry.clone());
    entry
}

fn to_image_config(defaults: v1::ImageDefaults) -> ImageConfig {
    let nanos = |nanos: u64| non_default(&to_signed(nanos));
    ImageConfig {
        healthcheck: non_default(&HealthConfig {
            test: non_default(&defaults.health_test),
            interval: nanos(defaults.health_interval_nanos),
            timeout: nanos(defaults.health_timeout_nanos),
            start_period: nanos(defaults.health_start_period_nanos),
            retries: non_default(&defaults.health_retries.into()),
            start_interval: None,
        }),
        volumes: Some(defaults.volumes),
        stop_signal: non_default(&defaults.stop_signal),
        entrypoint: Some(defaults.entrypoint),
        cmd: Some(defaults.args),
        env: Some(defaults.env),
        user: Some(defaults.user),
        working_dir: Some(defaults.workdir),
        exposed_ports: Some(defaults.exposed_ports),
        labels: Some(to_hash_map(&defaults.labels)),
        ..Default::default()
    }
}
