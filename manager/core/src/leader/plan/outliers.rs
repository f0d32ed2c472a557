//! Replaces the tasks that stay ejected, for services that ask for it. The replacement runs before the old task stops.

use std::time::Duration;

use swarm_model::{Service, Timestamp};

use super::Planner;
use crate::observed::ObservedState;
use crate::placement::replacement_obstacle;
use crate::store::Store;

/// The pause after each replacement is twice the previous one, up to this time. It resets after twice as long.
const MAX_BACKOFF: Duration = Duration::from_hours(1);
/// If the other replicas fail more requests, the cause is not in the ejected task alone.
const MAX_PEER_FAILURE_PERCENT: u64 = 20;

/// The last replacement of a service's outlier.
#[derive(Debug, Clone, Copy)]
pub(super) struct Replacements {
    last_at: Timestamp,
    backoff: Duration,
}

impl Planner {
    pub(super) fn replace_outliers(&mut self, observed: &ObservedState, store: &Store, now: Timestamp) {
        self.replaced_outliers.retain(|_, it| now.since(it.last_at) < MAX_BACKOFF * 2);
        for (task, ejected) in observed.ejections.tasks(store) {
            let Some(service) = store.service(task.service) else { continue };
            let Some(delay) = service.spec.replace_outliers.filter(|it| now.since(ejected.since) >= *it)
            else {
                continue;
            };
            let previous = self.replaced_outliers.get(&service.id).copied();
            if previous.is_some_and(|it| now.since(it.last_at) < it.backoff)
                || store
                    .tasks_of_service(service.id)
                    .any(|it| self.state.rebalancing_tasks.contains_key(&it.id))
                || replacement_obstacle(task, service, store, observed).is_some()
                || !are_peers_well(service, observed, store)
            {
                continue;
            }
            tracing::info!(task.id = %task.id, "replacing a task that serves worse than the other replicas");
            let backoff = (previous.map_or(delay, |it| it.backoff) * 2).min(MAX_BACKOFF);
            self.replaced_outliers.insert(service.id, Replacements { last_at: now, backoff });
            self.state.rebalancing_tasks.insert(task.id, now);
            self.mark_dirty(task);
        }
    }
}

fn are_peers_well(service: &Service, observed: &ObservedState, store: &Store) -> bool {
    let responds = observed.traffic.responses.get(&service.id).is_some_and(|it| {
        let (failed, attempts) = it.total.counts();
        failed.saturating_mul(100) <= attempts.saturating_mul(MAX_PEER_FAILURE_PERCENT)
            && !it.total.is_unanswered()
    });
    let mut peers = store
        .tasks_of_service(service.id)
        .filter(|it| it.is_live() && observed.ejections.evidence(it).next().is_none());
    responds
        && observed.serving.running_count(service.id) == service.replicas()
        && peers.all(|it| !observed.tasks.is_unhealthy(it.id))
}
