//! Updates services that follow their tag when the tag points to a new image, like `service update --image`.
//!
//! An image that was rolled back is not tried again until the tag moves.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use swarm_errors::chain;
use swarm_manager_core::api::{ListTagFollowers, UpdateService};
use swarm_manager_core::interface::Leadership;
use swarm_model::{ImageRef, Principal, PullSource, Scope, Service, ServiceId, ServiceSpec, UpdateState};
use tokio::time::Instant;
use tracing::{info, warn};

use super::Operations;
use crate::images::{QueryRegistry, ResolvedImage};

/// The interval for polling registries. The cluster's own store sends notifications instead.
const REGISTRY_POLL_INTERVAL: Duration = Duration::from_mins(1);
/// The wait after a tag changes, so that an operator's own `service update` precedes the automatic update.
const TAG_CHANGE_DELAY: Duration = Duration::from_secs(1);
const MAX_CONCURRENT_LOOKUPS: usize = 8;

/// Services with the same key share one lookup.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct LookupKey {
    name: String,
    digest: Option<String>,
    /// The service's stack, if the tag is in the cluster's store and may thus be private. Otherwise empty.
    stack: String,
}

fn lookup_key(service: &Service) -> LookupKey {
    let ImageRef { name, digest, source } = service.spec.task.container.image.clone();
    let stack = Scope::owner(&service.spec.labels).filter(|_| source == PullSource::Cluster);
    LookupKey { name, digest, stack: stack.unwrap_or_default().to_owned() }
}

impl Operations {
    /// Updates `--follow-tag` services whenever this manager is the leader, until it stops.
    pub async fn follow_tags(self) {
        let mut leadership = self.engine.leadership();
        let is_leader = |now: &Leadership| matches!(now, Leadership::Leader { .. });
        while leadership.wait_for(is_leader).await.is_ok() {
            tokio::select! {
                () = self.follow_while_leading() => {}
                _ = leadership.wait_for(|now| !is_leader(now)) => {}
            }
        }
    }

    async fn follow_while_leading(&self) {
        let mut next = Instant::now();
        let mut last_digests = BTreeMap::new();
        loop {
            let query_registry = tokio::select! {
                () = tokio::time::sleep_until(next) => QueryRegistry::Yes,
                () = self.images.wait_for_name_change() => {
                    tokio::time::sleep(TAG_CHANGE_DELAY).await;
                    QueryRegistry::No
                }
            };
            self.check_tags(query_registry, &mut last_digests).await;
            if query_registry == QueryRegistry::Yes {
                next = Instant::now() + REGISTRY_POLL_INTERVAL;
            }
        }
    }

    /// Updates the services whose tag has moved. `digests` holds each service's digest at the last check.
    async fn check_tags(&self, lookup: QueryRegistry, digests: &mut BTreeMap<ServiceId, Option<String>>) {
        // Without a quorum, this check is skipped and the next one retries.
        let Ok(services) = self.query(&Principal::Manager, ListTagFollowers).await else { return };
        let images: BTreeMap<LookupKey, ImageRef> =
            services.iter().map(|it| (lookup_key(it), it.spec.task.container.image.clone())).collect();
        let newer: BTreeMap<_, _> = stream::iter(images)
            .map(|(key, image)| self.find_newer_image(key, image, lookup))
            .buffer_unordered(MAX_CONCURRENT_LOOKUPS)
            .filter_map(std::future::ready)
            .collect()
            .await;
        for service in services {
            let Some(found) = newer.get(&lookup_key(&service)) else { continue };
            let digest = &found.image.digest;
            let has_moved = digests.insert(service.id, digest.clone()).is_some_and(|last| last != *digest);
            if !was_rolled_back(&service, &found.image)
                && (has_moved || !was_reverted(&service, &found.image))
            {
                self.update_image(&service, found).await;
            }
        }
    }

    async fn find_newer_image(
        &self,
        key: LookupKey,
        image: ImageRef,
        query_registry: QueryRegistry,
    ) -> Option<(LookupKey, ResolvedImage)> {
        let images = self.images.for_stack(&key.stack);
        let found = images.resolve_if_changed(&image, query_registry).await.unwrap_or_else(|error| {
            warn!(
                image = image.name,
                error = chain(&error),
                "cannot check whether a tag points to a new image; services with --follow-tag keep \
                 their current image"
            );
            None
        });
        let found = found?;
        if !key.stack.is_empty() && images.has_left_scope_of(&key.stack, &image.name).await.ok()? {
            warn!(
                image = image.name,
                stack = key.stack,
                "not following a tag of another stack, which a scoped deployer of this stack may not read; \
                 add the image to that scope"
            );
            return None;
        }
        Some((key, found))
    }

    async fn update_image(&self, service: &Service, found: &ResolvedImage) {
        let mut spec = ServiceSpec::clone(&service.spec);
        spec.task.container.image = found.image.clone();
        spec.task.placement.platforms.clone_from(&found.platforms);
        let (name, image) = (&service.spec.name, &found.image.name);
        let (version, spec) = (service.version, Arc::new(spec));
        let update = UpdateService { service: service.id.to_string(), version, spec, all_at_once: false };
        // Acting as the manager is safe: with host access, only admins can set `--follow-tag` or retag the stored
        // image.
        match self.command(Principal::Manager, update).await {
            Ok(_) => {
                info!(service.name = name, image, "updating a service because its tag points to a new image")
            }
            Err(error) => {
                warn!(
                    service.name = name,
                    image,
                    error = chain(&error),
                    "cannot update a service with --follow-tag to the new image that its tag points to"
                )
            }
        }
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
