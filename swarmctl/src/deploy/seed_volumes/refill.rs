//! Refills the volume of a project path that started empty after the loss of its node, once, if it is still empty.

use std::path::Path;

use swarm_compose::cluster;
use swarm_model::SystemFields;
use swarm_proto::v1;

use super::edits::PendingEdits;
use super::record::UploadRecord;
use super::stamp::{PathScan, UploadStamp};
use super::{VolumeSeed, Volumes, Workspace, has_entry, is_filled, is_missing, mirror, read_failure};
use crate::connection::client::Client;
use crate::deploy::directory_stats::DirectoryStats;
use crate::deploy::project_paths::MountHolds;
use crate::failure::Result;

pub async fn add_refills(
    client: &Client,
    workspace: &Workspace,
    (stack, spec): (&cluster::Stack, &v1::StackSpec),
    existing: &Volumes,
    seeds: &mut Vec<VolumeSeed>,
) -> Result<()> {
    for (path, it) in
        stack.project_paths.iter().filter(|(_, it)| it.volume.as_ref() == Some(&it.dedicated_volume))
    {
        let name = &it.dedicated_volume;
        let emptied =
            existing.get(name).filter(|it| it.emptied_at > 0 && it.directory.is_none() && !is_filled(it));
        let Some((current, volume)) =
            emptied.zip(spec.volumes.iter().find(|it| it.name == *name && it.directory.is_none()))
        else {
            continue;
        };
        // A mirror delivers such a directory without a restart.
        let is_mirrored = mirror::is_only_read(stack, name)
            && stack.volumes[name].seed_path.is_some()
            && Path::new(path).is_dir();
        if is_mirrored
            || is_missing(Path::new(path))
            || seeds.iter().any(|it| it.volume.name == *name)
            || UploadRecord::read(client, current).await?.written_micros > current.emptied_at
            || has_entry(client, current, |_| true).await?
        {
            continue;
        }
        let unreadable = |error| read_failure(path, &error);
        let stamp = PathScan::new(Some(Path::new(path)), workspace.location_hash, UploadStamp::default())
            .map_err(unreadable)?
            .current;
        let (stats, missing_directories) = (
            DirectoryStats::scan(Path::new(path)).map_err(unreadable)?,
            stack.volumes[name].missing_directories.clone(),
        );
        seeds.extend(stamp.has_files.then(|| VolumeSeed {
            volume: volume.clone(),
            path: path.clone(),
            stats,
            missing_directories,
            stamp,
            users: current.services.clone(),
        }));
    }
    Ok(())
}

/// Records that services have written to such volumes, so that they may empty them again.
pub(super) async fn record_filled(
    client: &Client,
    stack: &cluster::Stack,
    existing: &Volumes,
    edits: &mut Vec<PendingEdits>,
) -> Result<()> {
    let volumes = stack.volumes.keys().filter_map(|name| existing.get(name));
    for volume in
        volumes.filter(|it| it.emptied_at > 0 && it.labels.project_path().is_some() && is_filled(it))
    {
        let record = UploadRecord::read(client, volume).await?;
        if record.written_micros < volume.emptied_at && edits.iter().all(|it| it.volume.name != volume.name) {
            edits.push(PendingEdits::record_only(volume, record));
        }
    }
    Ok(())
}

/// Stops the services that run on the empty volumes, until the deployment is sent.
pub async fn hold_users(client: &Client, seeds: &[VolumeSeed], holds: &mut MountHolds) -> Result<()> {
    for seed in seeds.iter().filter(|it| !it.users.is_empty()) {
        let services = client.list_services().await?;
        let users: Vec<_> =
            services.iter().filter(|it| seed.users.iter().any(|name| name == it.name())).collect();
        holds.add(client, &seed.volume.name, &users).await?;
    }
    Ok(())
}
