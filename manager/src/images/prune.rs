//! `image prune`: removes unused names, waits until the managers have deleted their content, and reports the revisions
//! that keep other content.
//!
//! A prune never removes a name between a deployment's lookup of that name and its commit, nor between the build and
//! the deployment of one `up`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use swarm_errors::chain;
use swarm_image::{ContentStore, Digest};
use swarm_manager_core::api::{ApiError, ListServices, ListStacks, RemoveImage};
use swarm_model::{NodeId, Principal, PullSource, ServiceSpec};
use swarm_proto::v1;
use swarm_proto::v1::images_client::ImagesClient;
use swarm_proto::v1::prune_images_response::Holder;
use tokio::sync::{RwLockReadGuard, RwLockWriteGuard};

use super::garbage::stored_blobs;
use super::{ImageError, Images, ResolvedImage};

pub const TRANSFER_IN_PROGRESS: &str = "an image transfer is in progress";

/// How long a prune waits for running deployments or image transfers.
const BUSY_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// The time limit for another manager's collection.
const PEER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a name stays reserved if its deployment never starts.
const RESERVATION_TTL: Duration = Duration::from_hours(1);
const MAX_RESERVED_NAMES: usize = 1_024;
const MAX_RESERVED_NAME_BYTES: usize = 1_024;

/// The images of a service's or stack's earlier revisions.
struct RevisionImages {
    name: String,
    is_stack: bool,
    roots: BTreeMap<u64, BTreeSet<Digest>>,
}

impl Images {
    /// Protects a name from [`Self::prune`] until a deployment uses it.
    pub async fn reserve_for_deployment(&self, name: &str) {
        let mut reserved = self.0.reserved_names.lock().await;
        reserved.retain(|_, since| since.elapsed() < RESERVATION_TTL);
        if reserved.len() < MAX_RESERVED_NAMES && name.len() <= MAX_RESERVED_NAME_BYTES {
            reserved.extend(ResolvedImage::normalize_name(name).map(|name| (name, Instant::now())));
        }
    }

    /// Keeps [`Self::prune`] from removing names until the guard is dropped, and ends the reservations for `specs`.
    pub async fn guard_deployment(&self, specs: &[ServiceSpec]) -> RwLockReadGuard<'_, ()> {
        let guard = self.0.deployment_lock.read().await;
        self.end_reservations(specs).await;
        guard
    }

    pub async fn end_reservations(&self, specs: &[ServiceSpec]) {
        let mut reserved = self.0.reserved_names.lock().await;
        for name in specs.iter().filter_map(|it| ResolvedImage::normalize_name(&it.task.container.image.name))
        {
            reserved.remove(&name);
        }
    }

    /// Removes the names in `images` that still have the given digest and that no service uses.
    pub async fn prune(
        &self,
        by: Principal,
        mut images: BTreeMap<String, String>,
    ) -> Result<v1::PruneImagesResponse, ImageError> {
        let limited = self.for_caller(&by);
        if by.scope().is_some() {
            let readable: BTreeSet<String> = limited.list().await?.iter().map(|it| it.name.clone()).collect();
            images.retain(|name, _| readable.contains(name));
        }
        // Compare listings, because a background collection may delete some of the content first.
        let before = self.with_content(ContentStore::list).await??;
        let mut report = v1::PruneImagesResponse::default();
        for (name, digest) in images {
            let _no_deployments = self.wait_for_deployments().await?;
            if self.0.reserved_names.lock().await.get(&name).is_some_and(|it| it.elapsed() < RESERVATION_TTL)
            {
                report.reserved.push(name);
            } else if self.remove_if_unused(&by, &name, &digest).await? {
                report.removed.push(name);
            }
        }
        let peers = self.0.peers.other_managers();
        let on_peers = join_all(peers.iter().map(|(node, address)| self.collect_on_manager(*node, address)));
        let (collected, on_peers) = tokio::join!(self.collect_garbage_when_idle(), on_peers);
        if !collected? {
            report.warnings.push(format!("the leader has not freed the space yet: {TRANSFER_IN_PROGRESS}"));
        }
        report.warnings.extend(on_peers.into_iter().filter_map(Result::err));
        let freed = move |content: &ContentStore| {
            before.iter().filter(|(digest, _)| !content.contains(digest)).map(|(_, bytes)| bytes).sum::<u64>()
        };
        report.freed_bytes = self.with_content(freed).await?;
        let (current, earlier) = limited.list_references().await?;
        (report.retained_bytes, report.holders) =
            self.with_content(move |content| find_holders(content, current, earlier)).await?;
        Ok(report)
    }

    /// Deletes the unreferenced content. Returns `false` if a transfer is still running after [`BUSY_TIMEOUT`].
    pub async fn collect_garbage_when_idle(&self) -> Result<bool, ImageError> {
        let deadline = Instant::now() + BUSY_TIMEOUT;
        while !self.try_collect_garbage().await? {
            if Instant::now() >= deadline {
                return Ok(false);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Ok(true)
    }

    /// Polls for the lock, because a queued writer would make new deployments wait for a slow one.
    async fn wait_for_deployments(&self) -> Result<RwLockWriteGuard<'_, ()>, ApiError> {
        let deadline = Instant::now() + BUSY_TIMEOUT;
        while Instant::now() < deadline {
            if let Ok(guard) = self.0.deployment_lock.try_write() {
                return Ok(guard);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        let message = "timed out waiting for deployments to look up their images; repeat the command later";
        Err(ApiError::FailedPrecondition(message.to_owned()))
    }

    async fn remove_if_unused(&self, by: &Principal, name: &str, digest: &str) -> Result<bool, ApiError> {
        let removed = match self.get(name.to_owned()).await {
            Ok(image) if image.digest != digest => return Ok(false),
            Ok(_) => {
                self.0.engine.command(by.clone(), RemoveImage { name: name.to_owned(), force: false }).await
            }
            Err(error) => Err(error),
        };
        match removed {
            Ok(()) => Ok(true),
            Err(ApiError::NotFound { .. } | ApiError::FailedPrecondition(_)) => Ok(false),
            Err(ApiError::Denied(_)) if by.scope().is_some() => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// The error is a warning for the operator.
    async fn collect_on_manager(&self, node: NodeId, address: &str) -> Result<(), String> {
        let call = async {
            let channel = self.0.peers.dial(node, address).await.map_err(|error| chain(&error))?;
            let response =
                ImagesClient::new(channel).collect_garbage(v1::CollectImageGarbageRequest {}).await;
            response.map(drop).map_err(|status| status.message().to_owned())
        };
        let result =
            tokio::time::timeout(PEER_TIMEOUT, call).await.unwrap_or_else(|_| Err("timed out".to_owned()));
        result.map_err(|reason| format!("the manager at {address} has not freed the space yet: {reason}"))
    }

    /// Returns the images that have a name or belong to a current spec, and the images of earlier revisions.
    async fn list_references(&self) -> Result<(BTreeSet<Digest>, Vec<RevisionImages>), ApiError> {
        let root = |spec: &ServiceSpec| {
            let image = &spec.task.container.image;
            image.digest.as_ref().filter(|_| image.source == PullSource::Cluster)?.parse::<Digest>().ok()
        };
        let named = self.list().await?;
        let mut current: BTreeSet<Digest> = named.iter().filter_map(|it| it.digest.parse().ok()).collect();
        let mut earlier = Vec::new();
        for view in self.0.engine.query_as(&self.1.by, ListStacks).await? {
            let revisions = view.stack.revisions.iter();
            let roots = revisions
                .map(|(number, it)| (*number, it.services.values().filter_map(|spec| root(spec)).collect()));
            earlier.push(RevisionImages {
                name: view.stack.name.clone(),
                is_stack: true,
                roots: roots.collect(),
            });
        }
        for view in self.0.engine.query_as(&self.1.by, ListServices).await? {
            let service = &view.service;
            current.extend(root(&service.spec));
            let roots =
                service.revisions.iter().map(|(number, spec)| (*number, root(spec).into_iter().collect()));
            earlier.push(RevisionImages {
                name: service.spec.name.clone(),
                is_stack: false,
                roots: roots.collect(),
            });
        }
        Ok((current, earlier))
    }

    pub(super) async fn with_content<T: Send + 'static>(
        &self,
        read: impl FnOnce(&ContentStore) -> T + Send + 'static,
    ) -> Result<T, ImageError> {
        let content = self.0.content.clone();
        tokio::task::spawn_blocking(move || read(&content)).await.map_err(|_| ImageError::Interrupted)
    }
}

/// Returns the size of the content that `earlier` needs and `current` does not, and its holders, largest first.
fn find_holders(
    content: &ContentStore,
    current: BTreeSet<Digest>,
    earlier: Vec<RevisionImages>,
) -> (u64, Vec<Holder>) {
    let needed: BTreeMap<Digest, u64> = stored_blobs(content, current.clone()).into_iter().collect();
    let (mut retained, mut holders) = (BTreeMap::new(), Vec::new());
    for RevisionImages { name, is_stack, mut roots } in earlier {
        roots.retain(|_, images| !images.is_subset(&current));
        let mut blobs = stored_blobs(content, roots.values().flatten().copied().collect());
        blobs.retain(|(digest, _)| !needed.contains_key(digest));
        if !blobs.is_empty() {
            let bytes = blobs.iter().map(|(_, bytes)| bytes).sum();
            holders.push(Holder { name, is_stack, revisions: roots.into_keys().collect(), bytes });
            retained.extend(blobs);
        }
    }
    holders.sort_by_key(|holder| Reverse(holder.bytes));
    (retained.values().sum(), holders)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_content_that_no_current_image_shares_counts_as_retained() {
        let folder = tempfile::tempdir().unwrap();
        let content = ContentStore::open(folder.path()).unwrap();
        let put = |text: &str| content.write_bytes("application/json", text.as_bytes()).unwrap();
        let base = put(&"base".repeat(1_000)).digest;
        let [(old, old_bytes), (new, _)] = ["old", "newer"].map(|text| {
            let layer = put(text);
            let manifest =
                put(&format!(r#"{{"layers":[{{"digest":"{base}"}},{{"digest":"{}"}}]}}"#, layer.digest));
            (manifest.digest, manifest.size + layer.size)
        });
        let history = |name: &str, is_stack, images: &[Digest]| RevisionImages {
            name: name.to_owned(),
            is_stack,
            roots: (1..).zip(images.iter().map(|image| BTreeSet::from([*image]))).collect(),
        };
        let earlier = vec![
            history("app", true, &[old, new, old]),
            history("web", false, &[old, new]),
            history("db", false, &[new]),
        ];
        let (retained, holders) = find_holders(&content, BTreeSet::from([new]), earlier);
        assert_eq!(retained, old_bytes);
        let holder = |name: &str, is_stack, revisions| Holder {
            name: name.to_owned(),
            is_stack,
            revisions,
            bytes: old_bytes,
        };
        assert_eq!(holders, [holder("app", true, vec![1, 3]), holder("web", false, vec![1])]);
    }
}
