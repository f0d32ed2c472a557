//! Queries for the objects that the cluster overview does not contain, such as stacks, volumes and routes.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::from_task::Message as TaskReply;
use tokio::time::timeout;

use crate::cluster_watch::{ClusterWatcher, QueryError};

/// A node lists backups from a NAS or an object store, which may be slow.
const BACKUP_LIST_TIMEOUT: Duration = Duration::from_secs(60);

/// An image that is in the cluster's store, or is used by services, or both.
#[derive(Debug, Default)]
pub struct ListedImage {
    /// The name without the prefix of Docker Hub.
    pub name: String,
    pub digest: String,
    pub stored: Option<v1::Image>,
    pub services: Vec<String>,
}

/// Returns the volumes by name, including those that only their nodes track.
pub async fn volumes(cluster: ClusterWatcher) -> Result<Vec<v1::Volume>, QueryError> {
    let mut client = cluster.api.volumes();
    let mut volumes = cluster.query(client.list(v1::ListVolumesRequest::default())).await?.volumes;
    volumes.extend(cluster.query(client.list_unregistered(v1::ListVolumesRequest::default())).await?.volumes);
    volumes.sort_by(|one, other| one.name.cmp(&other.name));
    volumes.dedup_by(|one, other| one.name == other.name);
    Ok(volumes)
}

pub async fn capacity(cluster: ClusterWatcher) -> Result<Vec<v1::CapacityReport>, QueryError> {
    let mut client = cluster.api.overview();
    Ok(vec![cluster.query(client.get_capacity(v1::GetCapacityRequest::default())).await?])
}

pub async fn routes(cluster: ClusterWatcher) -> Result<Vec<v1::ListedRoute>, QueryError> {
    let mut client = cluster.api.routes();
    Ok(cluster.query(client.list(v1::ListRoutesRequest::default())).await?.routes)
}

/// Returns the secrets by name. Managers never send their contents.
pub async fn secrets(cluster: ClusterWatcher) -> Result<Vec<v1::FileObject>, QueryError> {
    let mut client = cluster.api.files();
    let request = v1::ListFilesRequest { kind: v1::FileKind::Secret.into() };
    let mut secrets = cluster.query(client.list(request)).await?.files;
    secrets.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(secrets)
}

pub async fn images(cluster: ClusterWatcher) -> Result<Vec<ListedImage>, QueryError> {
    let mut client = cluster.api.images();
    let stored = cluster.query(client.list(v1::ListImagesRequest::default())).await?.images;
    let services = services(cluster).await?;
    let listed = |name: &str, digest: &str| {
        let name = name
            .strip_prefix("docker.io/library/")
            .or_else(|| name.strip_prefix("docker.io/"))
            .unwrap_or(name);
        ListedImage { name: name.to_owned(), digest: digest.to_owned(), ..Default::default() }
    };
    let mut images = BTreeMap::new();
    for image in stored {
        let entry = listed(&image.name, &image.digest);
        images.insert(entry.name.clone(), ListedImage { stored: Some(image), ..entry });
    }
    for spec in services.into_iter().filter_map(|service| service.spec) {
        if let Some(image) = spec.task.and_then(|task| task.container?.image) {
            let entry = listed(&image.name, &image.digest);
            images.entry(entry.name.clone()).or_insert(entry).services.push(spec.name);
        }
    }
    Ok(images.into_values().collect())
}

/// Returns the services by name.
pub async fn services(cluster: ClusterWatcher) -> Result<Vec<v1::Service>, QueryError> {
    let mut client = cluster.api.services();
    let mut services = cluster.query(client.list(v1::ListServicesRequest::default())).await?.services;
    services.sort_by(|one, other| one.name().cmp(other.name()));
    Ok(services)
}

/// Returns the stacks without their revisions.
pub async fn stacks(cluster: ClusterWatcher) -> Result<Vec<v1::Stack>, QueryError> {
    let mut client = cluster.api.stacks();
    Ok(cluster.query(client.list(v1::ListStacksRequest {})).await?.stacks)
}

pub async fn stack(cluster: ClusterWatcher, name: String) -> Result<v1::Stack, QueryError> {
    let mut client = cluster.api.stacks();
    cluster.query(client.get(v1::GetStackRequest { name })).await
}

/// Returns a service's revisions, oldest first.
pub async fn service_revisions(
    cluster: ClusterWatcher,
    service: String,
) -> Result<Vec<v1::ServiceRevision>, QueryError> {
    let mut client = cluster.api.services();
    Ok(cluster.query(client.list_revisions(v1::GetServiceRequest { service })).await?.revisions)
}

/// Returns a volume's backups in `place`, oldest first.
pub async fn backups(
    cluster: ClusterWatcher,
    name: String,
    place: Option<v1::BackupPlace>,
) -> Result<Vec<v1::Backup>, QueryError> {
    let what = What::ListBackups(v1::ListBackups { name, place, ..Default::default() });
    let begin = v1::BeginTaskStream { task: String::new(), what: Some(what) };
    let first = v1::ToTask { message: Some(v1::to_task::Message::Begin(begin)) };
    let mut client = cluster.api.task_streams();
    // The end of the request stream would cancel the request.
    let mut replies = cluster.query(client.copy(stream::iter([first]).chain(stream::pending()))).await?;
    let collect = async {
        let (mut found, mut reason) = (Vec::new(), String::new());
        while let Some(reply) = replies.message().await.map_err(|status| cluster.query_error(status))? {
            match reply.message {
                Some(TaskReply::Backup(backup)) => found.push(backup),
                Some(TaskReply::Stderr(text)) => reason.push_str(&String::from_utf8_lossy(&text)),
                Some(TaskReply::Refused(rejection)) => return Err(QueryError::Unavailable(rejection.reason)),
                Some(TaskReply::Ended(ended)) if ended.exit_code == 0 => return Ok(found),
                Some(TaskReply::Ended(_)) => return Err(QueryError::Unavailable(reason)),
                _ => {}
            }
        }
        Err(QueryError::Unavailable("the connection to the volume's node was lost".to_owned()))
    };
    timeout(BACKUP_LIST_TIMEOUT, collect).await.unwrap_or_else(|_| {
        let seconds = BACKUP_LIST_TIMEOUT.as_secs();
        Err(QueryError::Unavailable(format!("timed out after {seconds} s waiting for the volume's node")))
    })
}
