//! Updates services that follow their tag when the tag points to a new image, like `service update --image`.
//!
//! An image that was rolled back is not tried again until the tag moves.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use swarm_model::{
    ImageRef, Platform, PullSource, Scope, Service, ServiceId, ServiceSpec, Timestamp, UpdateState,
};

use super::{Interval, Work, WorkQueue};
use crate::api::{AnyCommand, UpdateService};
use crate::store::Store;

/// The interval for polling registries. The cluster's own store sends notifications instead.
const REGISTRY_POLL_INTERVAL: Duration = Duration::from_mins(1);
/// The wait after a tag changes, so that an operator's own `service update` precedes the automatic update.
const TAG_CHANGE_DELAY: Duration = Duration::from_secs(1);
const MAX_CONCURRENT_LOOKUPS: usize = 8;

#[derive(Default)]
pub(super) struct Tags {
    poll: Interval,
    changed_at: Option<Timestamp>,
    /// The lookups of the current round that have not started.
    pending: Vec<Work>,
    /// The digest that each service's tag had when it last differed from the service's image.
    digests: BTreeMap<ServiceId, Option<String>>,
}

/// Services with the same key share one lookup. The stack counts only for the cluster's store, whose tags may be private.
fn lookup_key(service: &Service) -> (&ImageRef, &str) {
    let image = &service.spec.task.container.image;
    (
        image,
        Scope::owner(&service.spec.labels)
            .filter(|_| image.source == PullSource::Cluster)
            .unwrap_or_default(),
    )
}

impl Tags {
    pub fn image_changed(&mut self, now: Timestamp) {
        self.changed_at.get_or_insert(now);
    }

    pub fn schedule(&mut self, queue: &mut WorkQueue, store: &Store, now: Timestamp) {
        let running = queue.running().filter(|(work, _)| matches!(work, Work::ResolveTag { .. })).count();
        if running == 0 && self.pending.is_empty() {
            let queries_registry = self.poll.tick(REGISTRY_POLL_INTERVAL, now);
            if self.changed_at.take_if(|at| now.since(*at) >= TAG_CHANGE_DELAY).is_none() && !queries_registry
            {
                return;
            }
            self.digests.retain(|id, _| store.service(*id).is_some());
            let mut keys: Vec<_> =
                store.services().filter(|it| it.spec.follow_tag).map(|it| lookup_key(it)).collect();
            keys.sort_by_key(|(image, stack)| (&image.name, &image.digest, *stack));
            keys.dedup();
            self.pending.extend(keys.into_iter().map(|(image, stack)| Work::ResolveTag {
                image: image.clone(),
                stack: stack.to_owned(),
                queries_registry,
            }));
        }
        let first = self.pending.len().saturating_sub(MAX_CONCURRENT_LOOKUPS - running);
        self.pending.drain(first..).for_each(|work| queue.start(work, now));
    }

    /// Returns the updates for a tag that points to `image`. They may run as the manager: with host access, only admins
    /// can set `--follow-tag` or retag the stored image.
    pub fn updates(
        &mut self,
        key: (&ImageRef, &str),
        image: &ImageRef,
        platforms: &[Platform],
        store: &Store,
    ) -> Vec<AnyCommand> {
        let mut updates = Vec::new();
        for service in store.services().filter(|it| it.spec.follow_tag && lookup_key(it) == key) {
            let has_moved = self
                .digests
                .insert(service.id, image.digest.clone())
                .is_some_and(|last| last != image.digest);
            if !was_rolled_back(service, image) && (has_moved || !was_reverted(service, image)) {
                tracing::info!(
                    service.name = service.spec.name,
                    image = image.name,
                    "updating a service because its tag points to a new image"
                );
                let mut spec = ServiceSpec::clone(&service.spec);
                (spec.task.container.image, spec.task.placement.platforms) =
                    (image.clone(), platforms.to_vec());
                let (service, version) = (service.id.to_string(), service.version);
                updates.push(
                    UpdateService { service, version, spec: Arc::new(spec), all_at_once: false }.into(),
                );
            }
        }
        updates
    }
}

/// Whether the service was ever reverted from `image` to an earlier image, regardless of later updates.
fn was_reverted(service: &Service, image: &ImageRef) -> bool {
    let digests: Vec<_> = service.revisions.values().map(|spec| &spec.task.container.image.digest).collect();
    let left = digests.iter().rposition(|digest| **digest == image.digest);
    left.is_some_and(|at| digests.get(at + 1).is_some_and(|next| digests[..at].contains(next)))
}

fn was_rolled_back(service: &Service, image: &ImageRef) -> bool {
    service.update.as_ref().is_some_and(|update| match update.state {
        UpdateState::Updating | UpdateState::Paused | UpdateState::Completed => false,
        UpdateState::RollbackStarted | UpdateState::RollbackPaused | UpdateState::RollbackCompleted => {
            let left = service.revisions.get(&update.from_revision);
            left.is_some_and(|left| left.task.container.image.digest == image.digest)
        }
    })
}
