//! Completes a stack's mounts with the `VOLUME` paths of its images, and gets the managers' plan for the result.
//!
//! Only the managers resolve images. The first dry run therefore assumes the volumes that the services already have, and
//! returns the paths. A second dry run is needed only if they differ.

use std::collections::{BTreeMap, BTreeSet};

use swarm_compose::cluster;
use swarm_model::SystemFields;
use swarm_proto::v1;

use super::{data_loss, empty_volumes};
use crate::cli::Pull;
use crate::connection::client::Client;
use crate::deploy::project;
use crate::deploy::seed_volumes::{self, Volumes};
use crate::failure::Result;

/// Adds the images' `VOLUME` mounts to `stack` and `request`, and returns the managers' planned changes.
pub async fn dry_run(
    client: &Client,
    stack: &mut cluster::Stack,
    request: &mut v1::DeployStackRequest,
    pull: Pull,
    volumes: &Volumes,
) -> Result<v1::DeployStackResponse> {
    let v1::StackSpec { name, preview, .. } = request.spec.clone().unwrap_or_default();
    let warm: BTreeSet<String> = volumes
        .values()
        .filter(|volume| volume.warm_copies > 0 && volume.max_lag.is_none())
        .map(|volume| volume.name.clone())
        .collect();
    let translated = stack.clone();
    let complete = async |paths: &BTreeMap<String, Vec<String>>| -> Result<(cluster::Stack, v1::StackSpec)> {
        let mut stack = translated.clone();
        stack.resolve_volumes(paths, &warm).map_err(project::to_failure)?;
        seed_volumes::await_deletions(client, &stack, volumes).await?;
        let spec = v1::StackSpec { preview: preview.clone(), ..super::stack_spec(&name, &stack, pull)? };
        Ok((stack, spec))
    };
    let mut paths = anonymous_targets(client, volumes).await?;
    let spec = Some(complete(&paths).await?.1);
    let mut first =
        v1::DeployStackRequest { spec: spec.clone(), list_image_volumes: true, ..request.clone() };
    let mut response = send(client, &mut first, volumes).await?;
    request.unmount_volumes = first.unmount_volumes;
    let mut warnings = Vec::new();
    let mut unread = BTreeMap::new();
    for (service, v1::ImageVolumes { paths: listed, error }) in std::mem::take(&mut response.image_volumes) {
        if error.is_empty() {
            paths.insert(service, listed);
            continue;
        }
        warnings.push(format!(
            "cannot read the VOLUME paths of the image of service {service}: {error}. The service keeps its current \
             volumes. Data in any other VOLUME is deleted with each task, unless the Compose file mounts that path"
        ));
        unread.insert(service, error);
    }
    let (completed, completed_spec) = complete(&paths).await?;
    (*stack, request.spec) = (completed, Some(completed_spec));
    for service in stack.services.values().map(|member| &member.spec) {
        if let Some(error) = unread.get(&service.name) {
            data_loss::check_all_mounted(service, volumes, error)?;
        }
    }
    data_loss::check_task_volumes(client, stack, request, volumes).await?;
    if request.spec != spec {
        response = send(client, request, volumes).await?;
    }
    warnings.extend(request.spec.iter().flat_map(|spec| super::password_file_warnings(stack, &spec.files)));
    response.warnings.extend(warnings);
    Ok(response)
}

/// Sends a dry run. Its error and warnings name Compose keys instead of flags.
async fn send(
    client: &Client,
    request: &mut v1::DeployStackRequest,
    volumes: &Volumes,
) -> Result<v1::DeployStackResponse> {
    let response = empty_volumes::send_dry_run(client, request, volumes).await;
    let mut response = response.map_err(|failure| failure.reworded(cluster::flags_to_keys))?;
    response.warnings.iter_mut().for_each(|warning| *warning = cluster::flags_to_keys(warning));
    Ok(response)
}

/// Returns the targets at which each service mounts its anonymous volumes now, in sorted order.
async fn anonymous_targets(client: &Client, volumes: &Volumes) -> Result<BTreeMap<String, Vec<String>>> {
    let mut mounted: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for spec in client.list_service_specs().await? {
        for mount in spec.task.into_iter().filter_map(|task| task.container).flat_map(|it| it.mounts) {
            if let Some(v1::mount::Kind::VolumeName(name)) = mount.kind
                && volumes.get(&name).and_then(|volume| volume.labels.anonymous_owner()) == Some(&spec.name)
            {
                mounted.entry(spec.name.clone()).or_default().push(mount.target);
            }
        }
    }
    mounted.values_mut().for_each(|targets| targets.sort());
    Ok(mounted)
}
