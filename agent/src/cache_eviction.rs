//! Evicts unused images and build cache entries, oldest first, when bytes or inodes run low.

use std::sync::Arc;
use std::time::Duration;

use swarm_image::DiskSpace;
use swarm_image::eviction::{self, Extent};

use crate::core_queries::CoreQueries;
use crate::executor::{Cache, Executor};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The interval while the disk is filled by something else than caches.
const FUTILE_CHECK_INTERVAL: Duration = Duration::from_mins(1);
/// On a very small disk, a manager's reserve exceeds that of the images.
const MIN_FREE_BYTES: u64 = 80 << 20;
/// Each round evicts what has been unused for this long.
const ROUND_SECONDS: [u64; 5] = [86_400, 3_600, 300, 15, 0];

pub(crate) async fn run(executor: Arc<dyn Executor>, queries: CoreQueries) {
    let Some(directory) = executor.cache_directory() else { return std::future::pending().await };
    let Ok(mut requests) = eviction::subscribe(directory) else { return std::future::pending().await };
    let lacks = |reserves, bytes| {
        DiskSpace::for_path(directory).is_ok_and(|it| it.is_below(reserves) || it.free_bytes < bytes)
    };
    let is_below = |reserves| lacks(reserves, MIN_FREE_BYTES);
    let mut pause = CHECK_INTERVAL;
    loop {
        let request = tokio::time::timeout(pause, requests.recv()).await.ok().flatten();
        let (extent, is_urgent) = (request.as_ref().map(|it| it.extent), request.is_some() || is_below(1));
        // The build cache goes last, because without it an unchanged `up` makes a new image and restarts its services.
        for (cache, reserves) in [(Cache::Images, 3), (Cache::Builds, 2)] {
            for seconds in
                ROUND_SECONDS.into_iter().filter(|it| is_urgent || cache == Cache::Images && *it > 0)
            {
                let is_due = match extent {
                    Some(Extent::Everything) => seconds == 0,
                    Some(Extent::FreeBytes(bytes)) => lacks(0, bytes),
                    Some(Extent::Enough) | None => is_below(reserves),
                };
                if is_due && let Some(needed) = queries.needed_images().await {
                    executor.evict(cache, Duration::from_secs(seconds), needed).await;
                }
            }
        }
        pause = if is_below(3) { (pause * 2).min(FUTILE_CHECK_INTERVAL) } else { CHECK_INTERVAL };
    }
}
