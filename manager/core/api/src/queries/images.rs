//! The queries for images: which are stored, which nodes need them and which nodes have them.

use std::collections::BTreeSet;
use std::sync::Arc;

use swarm_model::{Image, ImageRef, NodeId, PullSource, ServiceSpec, Task};

use super::{GetMember, Query, QueryInput};
use crate::store::Store;
use crate::views::ApiError;
use crate::views::lookup::image_not_found;

#[derive(Debug, Clone)]
pub struct ListImages;

impl Query for ListImages {
    type Response = Vec<Arc<Image>>;
    const ANY_MANAGER_SERVES: bool = true;

    fn execute(self, input: &QueryInput<'_>) -> Result<Vec<Arc<Image>>, ApiError> {
        Ok(input.store.images().cloned().collect())
    }
}

/// Returns an image by its full name.
#[derive(Debug, Clone)]
pub struct GetImage(pub String);

impl Query for GetImage {
    type Response = Arc<Image>;
    const ANY_MANAGER_SERVES: bool = true;

    fn execute(self, input: &QueryInput<'_>) -> Result<Arc<Image>, ApiError> {
        input.store.image(&self.0).cloned().ok_or_else(|| image_not_found(input.store, &self.0))
    }
}

/// Lists the digests that image stores must keep: named images, and those of all stored service and stack revisions.
#[derive(Debug, Clone)]
pub struct GetImageRoots;

impl Query for GetImageRoots {
    type Response = Vec<String>;
    const ANY_MANAGER_SERVES: bool = true;

    fn execute(self, input: &QueryInput<'_>) -> Result<Vec<String>, ApiError> {
        let named = input.store.images().map(|image| image.digest.clone());
        let specs = input.store.services().flat_map(|service| service.revisions.values());
        let of_stacks = input.store.restorable_revisions();
        let specs = specs.chain(of_stacks.flat_map(|revision| revision.services.values()));
        let images = specs.map(|spec| &spec.task.container.image);
        let cluster_images = images.filter(|image| image.source == PullSource::Cluster);
        Ok(sorted_unique(named.chain(cluster_images.filter_map(|image| image.digest.clone()))))
    }
}

/// Lists the digests of the cluster-stored images that a node needs for its current and incoming tasks, and
/// for its stopped standalone containers.
#[derive(Debug, Clone)]
pub struct GetNodeImages(pub NodeId);

impl Query for GetNodeImages {
    type Response = Vec<String>;
    const ANY_MANAGER_SERVES: bool = true;

    fn execute(self, input: &QueryInput<'_>) -> Result<Vec<String>, ApiError> {
        let node = GetMember(self.0).execute(input)?.id;
        let cluster_images =
            images_on_node(input.store, node).filter(|image| image.source == PullSource::Cluster);
        Ok(sorted_unique(cluster_images.filter_map(|image| image.digest.clone())))
    }
}

/// Lists the domains of the registries that a node pulls from, for the same tasks as [`GetNodeImages`].
#[derive(Debug, Clone)]
pub struct GetNodeRegistries(pub NodeId);

impl Query for GetNodeRegistries {
    type Response = Vec<String>;
    const ANY_MANAGER_SERVES: bool = true;

    fn execute(self, input: &QueryInput<'_>) -> Result<Vec<String>, ApiError> {
        let node = GetMember(self.0).execute(input)?.id;
        let registry_images =
            images_on_node(input.store, node).filter(|image| image.source == PullSource::Registry);
        let domain = |image: &ImageRef| image.name.split('/').next().unwrap_or_default().to_owned();
        Ok(sorted_unique(registry_images.map(domain)))
    }
}

fn images_on_node(store: &Store, node: NodeId) -> impl Iterator<Item = &ImageRef> {
    let tasks = store.tasks_on_node(node).filter(|task| task.outcome.is_none() || holds_files(store, task));
    let specs =
        tasks.filter_map(|task| store.service_record(task.service)?.service.revisions.get(&task.revision));
    let incoming =
        store.volumes().filter(move |it| it.moving.as_ref().is_some_and(|moving| moving.to == node));
    let incoming = incoming.flat_map(|volume| store.services_mounting(&volume.name));
    // Include the newest spec's image, because a node pulls it before the old task stops.
    let next = store
        .tasks_on_node(node)
        .filter(|task| task.is_live())
        .filter_map(|task| store.service(task.service));
    specs.chain(incoming.chain(next).map(|service| &service.spec)).map(|spec| &spec.task.container.image)
}

/// Whether the task's node has the files of a standalone container. `docker cp`, `export` and `commit` need the image
/// there before the first start and after an exit.
fn holds_files(store: &Store, task: &Task) -> bool {
    let is_later = |other: &Arc<Task>| other.node.is_some() && other.created_at > task.created_at;
    store.service(task.service).is_some_and(|service| service.spec.is_standalone())
        && !store.tasks_of_service(task.service).any(is_later)
}

fn sorted_unique(texts: impl Iterator<Item = String>) -> Vec<String> {
    let mut texts: Vec<String> = texts.collect();
    texts.sort_unstable();
    texts.dedup();
    texts
}

/// Returns whether a node needs the image with this digest, and which other nodes have it.
#[derive(Debug, Clone)]
pub struct GetImageUse {
    pub node: NodeId,
    pub digest: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageUse {
    /// Whether one of the node's tasks uses the image.
    pub is_needed: bool,
    /// The requesting node's index, which selects its block of addresses in the gateway network.
    pub node_index: u16,
    /// Up to `MAX_SOURCE_NODES` other nodes that run a task with the image, each as (node ID, node index).
    pub nodes_with_image: Vec<(NodeId, u16)>,
}

/// The maximum number of nodes returned as sources of an image. A pulling node contacts fewer than this.
const MAX_SOURCE_NODES: usize = 64;

impl Query for GetImageUse {
    type Response = ImageUse;

    fn execute(self, input: &QueryInput<'_>) -> Result<ImageUse, ApiError> {
        let (store, leader) = (input.store, input.leader()?);
        let node = GetMember(self.node).execute(input)?;
        let uses_image = |spec: &ServiceSpec| spec.task.container.image.digest.as_ref() == Some(&self.digest);
        let services =
            store.services().filter(|service| service.revisions.values().any(|spec| uses_image(spec)));
        let tasks = services.flat_map(|service| {
            let runs = |task: &&Arc<Task>| {
                service.revisions.get(&task.revision).is_some_and(|spec| uses_image(spec))
                    && leader.is_running(task)
            };
            store.tasks_of_service(service.id).filter(runs)
        });
        let nodes = tasks.filter_map(|task| store.node(task.node?)).filter(|holder| holder.id != node.id);
        let holders: BTreeSet<_> = nodes.map(|node| (node.id, node.index)).take(MAX_SOURCE_NODES).collect();
        Ok(ImageUse {
            is_needed: images_on_node(store, node.id)
                .any(|image| image.digest.as_ref() == Some(&self.digest)),
            node_index: node.index,
            nodes_with_image: holders.into_iter().collect(),
        })
    }
}

/// Lists the IDs of the nodes that run an older version than the cluster. They get no new work.
#[derive(Debug, Clone)]
pub struct ListOutdatedBuilders;

impl Query for ListOutdatedBuilders {
    type Response = Vec<String>;

    fn execute(self, input: &QueryInput<'_>) -> Result<Vec<String>, ApiError> {
        let observed = input.leader()?.observed;
        let outdated = input.store.nodes().filter(|node| observed.is_outdated(node.id, input.store));
        Ok(outdated.map(|node| node.id.to_string()).collect())
    }
}

/// The platforms for an image of these services.
#[derive(Debug, Clone)]
pub struct GetBuildPlatforms(pub Vec<ServiceSpec>);

impl Query for GetBuildPlatforms {
    type Response = crate::store::BuildPlatforms;

    fn execute(self, input: &QueryInput<'_>) -> Result<Self::Response, ApiError> {
        Ok(input.store.build_platforms(&self.0))
    }
}

/// The number of tags that this retention would remove. It is 0 if the cluster has a retention.
#[derive(Debug, Clone)]
pub struct CountSurplusImages(pub u32);

impl Query for CountSurplusImages {
    type Response = usize;

    fn execute(self, input: &QueryInput<'_>) -> Result<usize, ApiError> {
        let is_unset = input.store.cluster().is_some_and(|it| it.image_retention == 0);
        Ok(if is_unset { input.store.surplus_images(self.0).len() } else { 0 })
    }
}
