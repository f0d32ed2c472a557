//! The anonymous volumes of standalone containers. `docker start` creates a new task, and a task's anonymous volumes
//! are deleted with it. A standalone container therefore gets cluster volumes that are named after its ID.

use std::path::Path;

use swarm_model::SystemFields;
use swarm_proto::v1;
use swarm_proto::v1::mount::Kind;

use crate::cluster::Cluster;
use crate::container::Container;
use crate::error::{Result, none_if_not_found};

/// Names the spec's anonymous volumes after the container, and adds the image's `VOLUME`s that no mount covers.
pub async fn assign_names(cluster: &Cluster, id: &str, spec: &mut v1::ServiceSpec) -> Result<()> {
    let container = spec.task.get_or_insert_default().container.get_or_insert_default();
    let request = v1::ResolveImageRequest {
        name: container.image.get_or_insert_default().name.clone(),
        with_volumes: true,
        login: None,
    };
    for path in cluster.images().resolve(request).await?.into_inner().volumes {
        let target = path.trim_end_matches('/').to_owned();
        if target.starts_with('/')
            && !container.mounts.iter().any(|it| Path::new(&target).starts_with(&it.target))
        {
            container.mounts.push(v1::Mount {
                target,
                kind: Some(Kind::VolumeName(String::new())),
                ..Default::default()
            });
        }
    }
    for (number, mount) in container.mounts.iter_mut().enumerate() {
        if mount.kind == Some(Kind::VolumeName(String::new())) {
            mount.kind = Some(Kind::VolumeName(format!("{id}-{number}")));
        }
    }
    Ok(())
}

/// Removes the anonymous volumes of a removed container. As in Docker, a volume that is in use elsewhere is kept.
pub async fn remove(cluster: &Cluster, container: &Container) -> Result<()> {
    let volumes = match container.is_of_compose() {
        true => cluster.volumes().list(v1::ListVolumesRequest::default()).await?.into_inner().volumes,
        false => Vec::new(),
    };
    let is_of_replica = |name: &String| {
        volumes.iter().any(|it| {
            it.name == *name && it.labels.anonymous_owner().is_some_and(|it| it == container.service.name())
        })
    };
    for mount in &container.container_spec().mounts {
        if let Some(Kind::VolumeName(name)) = &mount.kind
            && (name.starts_with(container.id()) || is_of_replica(name))
        {
            match cluster.volumes().remove(v1::RemoveVolumeRequest { name: name.clone(), undo: None }).await {
                Err(status) if status.code() == tonic::Code::FailedPrecondition => {}
                result => drop(none_if_not_found(result)?),
            }
        }
    }
    Ok(())
}
