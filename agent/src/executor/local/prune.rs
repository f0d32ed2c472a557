//! Deletes unused images and build cache entries. Works on a full disk.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use swarm_agent_core::ImageRefKey;
use swarm_proto::v1::{PruneNode, PrunedNode};

use super::LocalNode;
use super::usage_meter::UsageMeter;
use crate::builds::Builds;
use crate::executor::Cache;
use crate::images::GcRoots;

/// How long to wait for running pulls, during which no image may be deleted.
const PULL_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_millis(200);

pub(super) async fn prune(
    node: Arc<LocalNode>,
    builds: Arc<Builds>,
    meter: Arc<UsageMeter>,
    request: PruneNode,
    mut needed: BTreeSet<ImageRefKey>,
) -> PrunedNode {
    let mut pruned = PrunedNode::default();
    let (min_unused, kept_bytes) =
        (Duration::from_secs(request.min_unused_seconds), request.kept_cache_bytes);
    if request.build_cache {
        match run_blocking(move || builds.clear_cache(min_unused, kept_bytes)).await {
            Ok(bytes) => pruned.build_cache_bytes = bytes,
            Err(error) => pruned.errors.push(format!("cannot delete the build cache: {error}")),
        }
    }
    if request.images {
        needed.extend(request.kept_images.into_iter().map(|image| ImageRefKey {
            name: image.name,
            digest: Some(image.digest).filter(|digest| !digest.is_empty()),
        }));
        match prune_images(&node, needed, min_unused, PULL_TIMEOUT).await {
            None => pruned.is_pulling = true,
            Some(Ok(bytes)) => pruned.image_bytes = bytes,
            Some(Err(error)) => pruned.errors.push(format!("cannot delete unused images: {error}")),
        }
    }
    let (image_bytes, build_cache_bytes) = (pruned.image_bytes, pruned.build_cache_bytes);
    tracing::info!(image_bytes, build_cache_bytes, "pruned this node at an operator's request");
    meter.refresh_after_prune().await;
    pruned
}

/// Does not wait for pulls, because one of them may be waiting for this eviction.
pub(super) async fn evict(
    node: &LocalNode,
    builds: Arc<Builds>,
    cache: Cache,
    min_unused: Duration,
    needed: BTreeSet<ImageRefKey>,
) {
    let freed = match cache {
        Cache::Builds => {
            run_blocking(move || builds.clear_cache(min_unused, 0)).await.map_err(|it| it.to_string())
        }
        Cache::Images => prune_images(node, needed, min_unused, Duration::ZERO).await.unwrap_or(Ok(0)),
    };
    match freed {
        Ok(0) => {}
        Ok(bytes) => tracing::info!(bytes, "evicted caches because the disk is filling up"),
        Err(error) => tracing::warn!(error, "cannot evict caches"),
    }
}

/// Returns the freed bytes, or `None` if a pull is still running after `timeout`.
async fn prune_images(
    node: &LocalNode,
    needed: BTreeSet<ImageRefKey>,
    unused_retention: Duration,
    timeout: Duration,
) -> Option<Result<u64, String>> {
    let deadline = Instant::now() + timeout;
    loop {
        let runtime = Arc::clone(&node.runtime);
        let layers = run_blocking(move || runtime.layers_in_use()).await;
        let roots = GcRoots { discarded: BTreeSet::new(), images: needed.clone(), unused_retention, layers };
        if let Some(result) = node.images.try_collect(roots).await {
            return Some(result.map(|removed| removed.bytes));
        }
        if Instant::now() >= deadline || !node.sleep_unless_stopped(RETRY_DELAY).await {
            return None;
        }
    }
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| Err(io::Error::other(error)))
}
