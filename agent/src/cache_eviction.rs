//! Evicts unused images and build cache entries, oldest first, when bytes or inodes run low.

use std::sync::Arc;
use std::time::Duration;

use swarm_image::DiskSpace;
use swarm_image::eviction::{self, Extent};

use crate::core_queries::CoreQueries;
use crate::executor::Executor;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The interval while the disk is filled by something else than caches.
const FUTILE_CHECK_INTERVAL: Duration = Duration::from_mins(1);
/// Each round evicts what has been unused for this long.
const ROUND_SECONDS: [u64; 5] = [86_400, 3_600, 300, 15, 0];

pub(crate) async fn run(executor: Arc<dyn Executor>, queries: CoreQueries) {
    let Some(directory) = executor.cache_directory() else { return std::future::pending().await };
    let Ok(mut requests) = eviction::subscribe(directory) else { return std::future::pending().await };
    let is_low = || DiskSpace::for_path(directory).is_ok_and(|it| it.is_low());
    let mut pause = CHECK_INTERVAL;
    loop {
        let request = tokio::time::timeout(pause, requests.recv()).await.ok().flatten();
        let extent = request.as_ref().map(|it| it.extent);
        // Without a waiting writer, the newest entries stay.
        for seconds in ROUND_SECONDS.into_iter().filter(|it| *it > 0 || extent.is_some()) {
            if (if extent == Some(Extent::Everything) { seconds == 0 } else { is_low() })
                && let Some(needed) = queries.needed_images().await
            {
                executor.evict_caches(Duration::from_secs(seconds), needed).await;
            }
        }
        pause = if is_low() { (pause * 2).min(FUTILE_CHECK_INTERVAL) } else { CHECK_INTERVAL };
    }
}
