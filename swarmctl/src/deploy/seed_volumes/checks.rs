//! Rejects deployments that would hide or lose the data of a volume.

use swarm_compose::cluster;
use swarm_model::{Mount, MountKind, SystemFields};
use swarm_proto::v1;

use super::mirror::is_only_read;
use super::{Volumes, display_path, has_entry, is_filled};
use crate::connection::client::Client;
use crate::deploy::local_files;
use crate::failure::{Failure, Result};

/// Fails if an external volume does not exist, because an empty volume in its place would look like data loss.
pub fn check_external(stack: &cluster::Stack, existing: &Volumes) -> Result<()> {
    let mounted = stack.services.values().flat_map(|member| member.spec.task.container.volumes());
    let missing = |name: &&str| !stack.volumes.contains_key(*name) && !existing.contains_key(*name);
    match mounted.into_iter().find(missing) {
        Some(name) => Err(Failure::failed(format!("volume {name} not found"))
            .cause("the Compose file declares the volume as external, so it must already exist")
            .hint(format!("swarmctl volume ls   or create an empty volume: swarmctl volume create {name}"))),
        None => Ok(()),
    }
}

/// Fails if uploading a local file would hide the data that a service has written to its copy in a volume.
pub async fn check_hidden_data(client: &Client, stack: &cluster::Stack, existing: &Volumes) -> Result<()> {
    for volume in stack.files.keys().filter_map(|(_, name)| existing.get(name)) {
        let (name, Some(path)) = (&volume.name, volume.labels.project_path()) else { continue };
        if is_filled(volume) || has_entry(client, volume, |size| size > 0).await? {
            return Err(Failure::failed(format!("the local file {path} would hide the data in volume {name}"))
                .cause("a service has written to its copy of the file, which is stored in that volume")
                .hint(format!(
                    "to keep that data, add `x-swarm: {{storage: {{{path}: volume}}}}` to the Compose file; to discard it: swarmctl down && swarmctl volume rm {name} && swarmctl up"
                )));
        }
    }
    Ok(())
}

/// Fails if a writable uploaded directory would turn into a volume by accident, e.g. due to an editor's Git-ignored file.
///
/// Later changes to the directory would no longer be deployed.
pub async fn check_still_uploadable(
    client: &Client,
    stack: &cluster::Stack,
    existing: &Volumes,
) -> Result<()> {
    let path_of = |mount: &Mount| match &mount.kind {
        MountKind::Volume { name, subpath, .. } if subpath.is_empty() && !existing.contains_key(name) => {
            let path = stack.volumes.get(name)?.seed_path.clone();
            path.filter(|path| !stack.stated_storage.contains_key(path) && !is_only_read(stack, name))
        }
        _ => None,
    };
    let specs = stack.services.values().map(|member| &member.spec);
    let mounts = specs.flat_map(|spec| spec.task.container.mounts.iter().map(|mount| (&spec.name, mount)));
    let new: Vec<_> =
        mounts.filter_map(|(service, mount)| Some((service, &mount.target, path_of(mount)?))).collect();
    if new.is_empty() {
        return Ok(());
    }
    let services = client.list_services().await?;
    for (service, target, path) in new {
        let specs = services.iter().filter_map(|it| it.spec.as_ref()).filter(|spec| spec.name == *service);
        let mut mounts = specs.filter_map(v1::ServiceSpec::container).flat_map(|it| &it.mounts);
        let is_content = |it: &v1::Mount| it.read_only && matches!(it.kind, Some(v1::mount::Kind::Tmpfs(_)));
        if mounts.any(|mount| mount.target == *target && is_content(mount))
            && let Some(reason) = local_files::implicit_data_reason(&path)
        {
            let path = display_path(&path);
            return Err(Failure::failed(format!(
                "cannot deploy: the mounted directory {path} can no longer be uploaded with each \
                 deployment, and would become a volume \
                 instead of a read-only mount"
            ))
            .cause(reason)
            .hint(format!(
                "undo that change to the directory, or make it a writable volume: touch {path}/.gitkeep"
            )));
        }
    }
    Ok(())
}
