//! Removes the tags that exceed the cluster's image retention.

use std::time::Duration;

use swarm_model::Timestamp;

use super::{Interval, Work, WorkQueue};
use crate::store::Store;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct ImageRetention(Interval);

impl ImageRetention {
    pub fn schedule(&mut self, queue: &mut WorkQueue, store: &Store, now: Timestamp) {
        let is_own = |work: &Work| matches!(work, Work::PruneImages(_));
        let kept = store.cluster().map_or(0, |it| it.image_retention);
        if kept > 0 && !queue.running().any(|it| is_own(it.0)) && self.0.tick(CHECK_INTERVAL, now) {
            let surplus = store.surplus_images(kept);
            if !surplus.is_empty() {
                queue.start(Work::PruneImages(surplus), now);
            }
        }
    }
}
