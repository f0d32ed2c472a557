//! Finds the empty volumes that a deployment unmounts, so that the managers do not reject it as data loss.
//!
//! The managers cannot determine that a volume is empty, because nodes report sizes with a delay.

use std::io;

use swarm_model::{Stack, SystemFields};
use swarm_proto::v1;

use crate::connection::client::Client;
use crate::connection::task_stream::copy;
use crate::deploy::seed_volumes::Volumes;
use crate::failure::Result;

const MAX_CHECKED_VOLUMES: usize = 32;

/// Sends a dry run. If it is rejected, retries with permission to unmount the omitted volumes that are empty.
pub async fn send_dry_run(
    client: &Client,
    request: &mut v1::DeployStackRequest,
    volumes: &Volumes,
) -> Result<v1::DeployStackResponse> {
    let rejection = match client.plan_stack(request).await {
        Err(status) if status.code() == tonic::Code::FailedPrecondition => status,
        result => return Ok(result?),
    };
    let mut empty = Vec::new();
    for volume in volumes
        .values()
        .filter(|volume| may_be_empty_and_unmounted(volume, request))
        .take(MAX_CHECKED_VOLUMES)
    {
        if is_empty(client, &volume.name).await {
            empty.push(volume.name.clone());
        }
    }
    if empty.is_empty() {
        return Err(rejection.into());
    }
    request.unmount_volumes.extend(empty);
    Ok(client.plan_stack(request).await?)
}

fn may_be_empty_and_unmounted(volume: &v1::Volume, request: &v1::DeployStackRequest) -> bool {
    let Some(spec) = &request.spec else { return false };
    volume.labels.get(Stack::LABEL) == Some(&spec.name)
        && (volume.labels.anonymous_owner().is_some() || volume.labels.project_path().is_some())
        && !volume.owner_id.is_empty()
        && spec.volumes.iter().all(|declared| declared.name != volume.name)
        && !request.unmount_volumes.contains(&volume.name)
}

/// Whether the volume contains only directories. Returns false if the volume cannot be read.
async fn is_empty(client: &Client, volume: &str) -> bool {
    let read = copy::read_volume(client, volume.to_owned(), |archive| {
        for entry in tar::Archive::new(&mut *archive).entries()? {
            if !entry?.header().entry_type().is_dir() {
                return Err(io::ErrorKind::DirectoryNotEmpty.into());
            }
        }
        io::copy(archive, &mut io::sink()).map(drop)
    });
    read.await.is_ok()
}
