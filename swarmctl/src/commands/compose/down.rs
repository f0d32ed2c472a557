//! `down`: removes the stack, or only some of its services if others must stay.

use std::collections::BTreeSet;

use swarm_client::container::is_one_off;
use swarm_model::SystemFields;
use swarm_proto::v1;

use super::deployed::DeployedServices;
use super::lifecycle;
use super::remove::{anonymous_volumes, remove_services};
use crate::cli::{DownArgs, RemovedImages, VolumeCommand};
use crate::commands::stack::removal;
use crate::commands::volume;
use crate::connection::client::Client;
use crate::deploy::project;
use crate::failure::{Failure, Result};
use crate::services::stop_timeout;

pub async fn run(client: &Client, mut args: DownArgs) -> Result<()> {
    args.volumes |= args.project_volumes || args.project.preview.is_some() && args.services.is_empty();
    // With a project name, the Compose files are not read: they may be on another machine, or deleted.
    let deployed = lifecycle::select(client, &args.project, &args.services).await?;
    let images = args.rmi.map(|kind| images_to_remove(&args, kind)).transpose()?.unwrap_or_default();
    let (stack, removed) = (&deployed.state.stack, services_to_remove(&deployed, &args)?);
    stop_timeout::set(client, &removed, args.stop).await?;
    let is_removed = |service: &&v1::Service| removed.iter().any(|name| name == service.name());
    let (one_offs, members): (Vec<_>, Vec<_>) = deployed.state.services.iter().partition(|it| is_one_off(it));
    if args.services.is_empty() && members.iter().all(is_removed) {
        let (gone, kept): (Vec<_>, Vec<_>) = one_offs.into_iter().partition(is_removed);
        remove_services(client, &Vec::from_iter(gone.iter().map(|it| it.name().to_owned())), &args.wait)
            .await?;
        // A one-off container that stays, or another project, keeps the volumes that it mounts.
        let has_other_user = |volume: &v1::Volume| volume.services.iter().any(|name| !removed.contains(name));
        let is_blocked = args.volumes
            && args.project.mode.keeps_one_offs
            && args.project.preview.is_none()
            && (!kept.is_empty() || removal::volumes_of(client, stack).await?.iter().any(has_other_user));
        let volumes = if is_blocked {
            deletable_volumes(client, &deployed, &removed, &args).await?
        } else {
            Vec::new()
        };
        args.volumes &= !is_blocked;
        removal::down(client, stack, &args).await?;
        remove_volumes(client, volumes, args.purge).await?;
    } else {
        let mut copies = removal::project_volumes(client, stack).await?;
        copies.retain(|it| args.services.is_empty() || it.services.iter().any(|name| removed.contains(name)));
        let mut volumes = if args.volumes {
            deletable_volumes(client, &deployed, &removed, &args).await?
        } else {
            Vec::new()
        };
        if args.project_volumes {
            volumes.extend(
                copies.into_iter().filter(|it| removal::check_unused(it, &removed)).map(|it| it.name),
            );
        } else if args.volumes && !args.wait.quiet {
            removal::print_project_volumes_hint(&copies);
        }
        remove_services(client, &removed, &args.wait).await?;
        remove_volumes(client, volumes, args.purge).await?;
    }
    for name in images {
        match client.images().remove(v1::RemoveImageRequest { name: name.clone(), force: false }).await {
            Ok(_) if args.wait.quiet => {}
            Ok(_) => eprintln!("removed image {name}"),
            Err(status) if status.code() == tonic::Code::NotFound => {}
            Err(status) => {
                eprintln!("warning: image {name} is kept: {}", Failure::from(status).to_one_line())
            }
        }
    }
    Ok(())
}

/// Returns full names. In exact mode, one-off containers and the services that are not selected need `--remove-orphans`.
fn services_to_remove(deployed: &DeployedServices, args: &DownArgs) -> Result<Vec<String>> {
    let mode = args.project.mode;
    let is_removed = |service: &&v1::Service| {
        // A native `compose run` in the foreground removes its container itself.
        let is_kept = service.spec.as_ref().is_some_and(|spec| spec.labels.docker_container().is_some());
        let includes_one_off = if mode.keeps_one_offs { args.remove_orphans } else { is_kept };
        deployed.is_selected(service) && (!is_one_off(service) || includes_one_off)
    };
    let mut names: BTreeSet<_> =
        deployed.state.services.iter().filter(is_removed).map(|it| it.name().to_owned()).collect();
    // Compose also removes the dependencies of a named service that depend on another named service.
    while let Some(files) = &deployed.files
        && let Some(between) = deployed.state.services.iter().find(|service| {
            let mut dependencies = service.spec.iter().flat_map(|spec| &spec.depends_on);
            files.entries("services").any(|(name, _)| name == deployed.state.short_name(service))
                && !names.contains(service.name())
                && dependencies.any(|it| names.contains(&it.service))
        })
    {
        names.insert(between.name().to_owned());
    }
    // After `-p` without `-f`, the files in this directory may belong to another project.
    let has_own_files = args.project.project_name.is_none() || !args.project.file.is_empty();
    if args.remove_orphans
        && (deployed.files.is_some()
            || !mode.selects_from_files && !args.services.is_empty() && has_own_files)
    {
        names.extend(deployed.orphans(&project::open(&args.project)?));
    }
    Ok(names.into_iter().collect())
}

/// Returns the anonymous volumes of the `removed` services, and the declared volumes that no other service mounts.
async fn deletable_volumes(
    client: &Client,
    deployed: &DeployedServices,
    removed: &[String],
    args: &DownArgs,
) -> Result<Vec<String>> {
    let mut names = anonymous_volumes(client, removed).await?;
    let reads_files = deployed.files.is_none() && removal::has_compose_files(&args.project)?;
    let all_files = reads_files.then(|| project::open(&args.project)).transpose()?;
    for volume in removal::volumes_of(client, &deployed.state.stack).await? {
        let is_declared = match &deployed.files {
            Some(files) => removal::declares_volume(files, &volume.name),
            None => {
                (args.services.is_empty() || volume.services.iter().any(|name| removed.contains(name)))
                    && all_files.as_ref().is_none_or(|files| removal::declares_volume(files, &volume.name))
            }
        };
        let is_named = volume.labels.project_path().is_none() && volume.labels.anonymous_owner().is_none();
        if !is_declared || !is_named || volume.removed {
            continue;
        }
        if removal::check_unused(&volume, removed) {
            names.push(volume.name);
        }
    }
    Ok(names)
}

async fn remove_volumes(client: &Client, volumes: Vec<String>, purge: bool) -> Result<()> {
    if volumes.is_empty() {
        return Ok(());
    }
    volume::run(client, VolumeCommand::Rm { volumes, force: true, node: None, purge }).await
}

fn images_to_remove(args: &DownArgs, kind: RemovedImages) -> Result<BTreeSet<String>> {
    // The managers remove the images of a preview.
    if args.project.preview.is_some() {
        return Ok(BTreeSet::new());
    }
    let files = project::open_selected(&args.project, &args.services)?;
    let selected = files
        .entries("services")
        .filter(|(name, _)| args.services.is_empty() || args.services.contains(name));
    let images = selected.filter_map(|(name, service)| match service.text_of("image") {
        "" => Some(format!("{}-{name}", files.project_name)),
        image => (kind == RemovedImages::All).then(|| image.to_owned()),
    });
    Ok(images.collect())
}
