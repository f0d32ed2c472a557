//! Keeps one piece of work running for each unfinished adoption. See ADR 55.

use std::time::Duration;

use swarm_model::Timestamp;

use super::{Interval, Work, WorkQueue};
use crate::store::Store;

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Adoptions(Interval);

impl Adoptions {
    pub fn schedule(&mut self, queue: &mut WorkQueue, store: &Store, now: Timestamp) {
        queue.cancel(|work| {
            matches!(work, Work::Adopt { stack, request } if store.adoption(stack).is_none_or(|it| it.request != *request))
        });
        let is_running =
            |name| queue.running().any(|it| matches!(it.0, Work::Adopt { stack, .. } if stack == name));
        let due = Vec::from_iter(
            store.adoptions().filter(|(name, it)| !it.phase.is_finished() && !is_running(*name)),
        );
        if !due.is_empty() && self.0.tick(RETRY_INTERVAL, now) {
            due.into_iter().for_each(|(name, it)| {
                queue.start(Work::Adopt { stack: name.clone(), request: it.request }, now)
            });
        }
    }
}
