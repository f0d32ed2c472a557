//! `/volumes`.

use std::time::Duration;

use axum::http::StatusCode;
use bollard_stubs::models as docker;
use swarm_proto::v1;
use tokio::time::Instant;
use tonic::Code;

use crate::call::ApiCall;
use crate::cluster::Cluster;
use crate::error::{Error, Result, none_if_not_found};
use crate::from_docker::{self, ANONYMOUS_VOLUME_LABEL};
use crate::response::{created, empty, json};
use crate::to_docker;

/// How long to wait until the nodes have deleted a removed volume, so that its name can be used again.
const DELETION_TIMEOUT: Duration = Duration::from_secs(30);
const DELETION_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the volume if it exists. Waits for a deletion in progress, as `up` may follow `down -v` at once.
pub async fn find_settled(cluster: &Cluster, name: &str) -> Result<Option<v1::Volume>> {
    let deadline = Instant::now() + DELETION_TIMEOUT;
    loop {
        let volume = cluster.volumes().get(v1::GetVolumeRequest { name: name.to_owned() }).await;
        let volume = none_if_not_found(volume)?.map(tonic::Response::into_inner);
        if volume.as_ref().is_none_or(|it| !it.removed) || Instant::now() > deadline {
            return Ok(volume.filter(|it| !it.removed));
        }
        tokio::time::sleep(DELETION_POLL_INTERVAL).await;
    }
}

async fn list_volumes(call: &ApiCall) -> Result<Vec<v1::Volume>> {
    let volumes = call.cluster().volumes().list(v1::ListVolumesRequest {}).await?.into_inner().volumes;
    Ok(volumes.into_iter().filter(|volume| !volume.removed).collect())
}

async fn get(call: &ApiCall, name: &str) -> Result<v1::Volume> {
    let volume = call.cluster().volumes().get(v1::GetVolumeRequest { name: name.to_owned() }).await;
    let volume = none_if_not_found(volume)?.map(tonic::Response::into_inner).filter(|volume| !volume.removed);
    volume.ok_or_else(|| Error::not_found(format!("get {name}: no such volume")))
}

/// Returns a conversion that gives the volumes on this node their `Mountpoint`. An outdated copy has none.
async fn describer(cluster: &Cluster) -> impl Fn(&v1::Volume) -> docker::Volume {
    let status = match cluster.volumes_directory {
        Some(_) => cluster.local().status(v1::LocalStatusRequest {}).await.ok(),
        None => None,
    };
    let local = cluster.volumes_directory.clone().zip(status.map(|it| it.into_inner().node_id));
    move |volume| {
        let mut described = to_docker::volume(volume);
        if let Some((directory, node)) = local.as_ref().filter(|_| volume.directory.is_none())
            && (volume.owner_id == *node || volume.scope() == v1::VolumeScope::PerNode)
        {
            described.mountpoint = directory.join(&volume.name).display().to_string();
        }
        described
    }
}

/// Completes a container's mount of a volume. In Compose, a project path is a bind mount.
pub async fn add_source(cluster: &Cluster, mount: &mut serde_json::Value, is_of_compose: bool) {
    let Some(name) = mount["Name"].as_str().filter(|_| cluster.volumes_directory.is_some()) else { return };
    let Ok(volume) = cluster.volumes().get(v1::GetVolumeRequest { name: name.to_owned() }).await else {
        return;
    };
    mount["Source"] = describer(cluster).await(volume.get_ref()).mountpoint.into();
    if is_of_compose && volume.get_ref().directory.is_some() {
        mount["Type"] = "bind".into();
        mount.as_object_mut().into_iter().for_each(|it| it.retain(|key, _| key != "Name" && key != "Driver"));
    }
}

pub async fn list(call: ApiCall) -> Result {
    let filters = call.filters(&["name", "label", "driver", "dangling"])?;
    let (name, dangling) = (filters.regex_filter("name")?, filters.flag("dangling")?);
    let matches = |volume: &&v1::Volume| {
        name.is_match(&volume.name)
            && filters.matches_labels("label", &volume.labels)
            && filters.matches_exact("driver", "local")
            && dangling.is_none_or(|dangling| dangling == volume.services.is_empty())
    };
    let describe = describer(call.cluster()).await;
    let volumes = list_volumes(&call).await?.iter().filter(matches).map(describe).collect();
    json(docker::VolumeListResponse { volumes: Some(volumes), warnings: Some(Vec::new()) })
}

pub async fn inspect(call: ApiCall) -> Result {
    let volume = get(&call, &call.id).await?;
    json(describer(call.cluster()).await(&volume))
}

/// As in Docker, an existing volume is returned unchanged, whatever the request's labels and options are.
pub async fn create(call: ApiCall) -> Result {
    let request = from_docker::volume_request(call.json().await?)?;
    let name = request.name.clone();
    if let Some(existing) = find_settled(call.cluster(), &name).await? {
        return created(to_docker::volume(&existing));
    }
    let volume = match call.cluster().volumes().create(request).await {
        Err(status) if status.code() == Code::AlreadyExists => get(&call, &name).await?,
        volume => volume?.into_inner(),
    };
    created(to_docker::volume(&volume))
}

pub async fn remove(call: ApiCall) -> Result {
    let v1::Volume { name, services, .. } = match get(&call, &call.id).await {
        Err(error) if error.is_not_found() && call.query_flag("force") => {
            return empty(StatusCode::NO_CONTENT);
        }
        volume => volume?,
    };
    match call.cluster().volumes().remove(v1::RemoveVolumeRequest { name: name.clone(), undo: None }).await {
        // Clients match on this text.
        Err(status) if status.code() == Code::FailedPrecondition && !services.is_empty() => {
            Err(Error::conflict(format!("remove {name}: volume is in use - [{}]", services.join(", "))))
        }
        Err(status) => Err(status.into()),
        Ok(_) => empty(StatusCode::NO_CONTENT),
    }
}

/// As in Docker, a volume with driver options is never pruned. Unlike in Docker, a named volume needs the filter `all` in
/// every API version, because it may hold the data of a stack that is down.
fn is_prunable(volume: &v1::Volume, all: bool) -> bool {
    let is_protected = volume.backups.is_some() || volume.warm_copies > 0 || volume.directory.is_some();
    let is_disposable = volume.labels.contains_key(ANONYMOUS_VOLUME_LABEL) && !is_protected;
    (all || is_disposable) && volume.services.is_empty() && volume.driver_options.is_empty()
}

pub async fn prune(call: ApiCall) -> Result {
    let filters = call.filters(&["all", "label", "label!"])?;
    let all = filters.flag("all")? == Some(true);
    let (mut deleted, mut bytes) = (Vec::new(), 0);
    for volume in list_volumes(&call).await? {
        if !is_prunable(&volume, all) || !filters.should_prune(&volume.labels) {
            continue;
        }
        let undo = Some(v1::UndoOptions { purge: true, ..Default::default() });
        match call
            .cluster()
            .volumes()
            .remove(v1::RemoveVolumeRequest { name: volume.name.clone(), undo })
            .await
        {
            Err(status) if matches!(status.code(), Code::FailedPrecondition | Code::NotFound) => {}
            Err(status) => return Err(status.into()),
            Ok(_) => {
                bytes += volume.copies.iter().filter_map(|copy| copy.bytes).sum::<u64>();
                deleted.push(volume.name);
            }
        }
    }
    json(docker::VolumePruneResponse {
        volumes_deleted: Some(deleted),
        space_reclaimed: Some(to_docker::to_signed(bytes)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prune_without_all_deletes_only_disposable_volumes() {
        let labels = [(ANONYMOUS_VOLUME_LABEL.to_owned(), String::new())].into();
        let anonymous = v1::Volume { labels, ..Default::default() };
        let driver_options = [("o".to_owned(), "bind".to_owned())].into();
        for (volume, expected) in [
            (anonymous.clone(), [true, true]),
            (v1::Volume::default(), [false, true]),
            (v1::Volume { backups: Some(v1::BackupSchedule::default()), ..anonymous.clone() }, [false, true]),
            (v1::Volume { warm_copies: 1, ..anonymous.clone() }, [false, true]),
            (v1::Volume { services: vec!["db".to_owned()], ..anonymous.clone() }, [false, false]),
            (v1::Volume { driver_options, ..anonymous }, [false, false]),
        ] {
            assert_eq!([false, true].map(|all| is_prunable(&volume, all)), expected, "{volume:?}");
        }
    }
}
