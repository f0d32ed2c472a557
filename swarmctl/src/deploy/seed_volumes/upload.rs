//! Creates volumes and fills them from local paths.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::path::Path;
use std::time::Instant;

use swarm_model::{Stack, SystemFields};
use swarm_proto::v1;

use super::archive::{PROGRESS_INTERVAL, UploadProgress, directory_entries, pack};
use super::snapshot::{Snapshot, UploadedHashes};
use super::{
    DELETION_TIMEOUT, POLL_INTERVAL, VolumeSeed, Volumes, describe_source, display_path, is_missing,
    list_volumes, read_failure, record,
};
use crate::connection::client::Client;
use crate::connection::task_stream::copy;
use crate::deploy::directory_stats::content_digest;
use crate::failure::Result;

pub async fn fill_volumes(
    client: &Client,
    spec: &v1::StackSpec,
    seeds: Vec<VolumeSeed>,
    quiet: bool,
) -> Result<()> {
    for VolumeSeed { mut volume, path, stats, missing_directories, stamp, .. } in seeds {
        let started = Instant::now();
        volume.labels.insert(Stack::LABEL.to_owned(), spec.name.clone());
        let labels = content_labels(Path::new(&path), &missing_directories);
        volume.labels.extend(labels.map_err(|error| read_failure(&path, &error))?);
        volume.labels.set_upload_stamp(Some(&stamp.encode()));
        let uploaded = volume.labels.upload_hashes().map(|text| UploadedHashes::decode(text.as_bytes()));
        let name = volume.name.clone();
        let existing = list_volumes(client).await?;
        // The volume already exists if an earlier upload was interrupted.
        match existing.get(&name) {
            None => {
                let created = client.volumes().create(volume).await?.into_inner();
                if !created.owner_id.is_empty() {
                    eprintln!(
                        "warning: a node already has data for volume {name}, e.g. after a cluster \
                         restore; services will use that data instead of {}. To find the node: \
                         swarmctl volume inspect {name}",
                        display_path(&path)
                    );
                    continue;
                }
            }
            Some(current) if is_outdated(current, &volume) => recreate_volume(client, volume).await?,
            Some(_) => {}
        }
        let import = v1::ImportVolume { only_if_empty: true, ..import_request(spec, &name, &existing) };
        if !quiet {
            eprintln!("{name}: initializing volume from {}", describe_source(&path, &stats));
        }
        let progress = UploadProgress {
            volume: name.clone(),
            sent_bytes: 0,
            total_bytes: stats.bytes,
            next_report: (!quiet).then(|| started + PROGRESS_INTERVAL),
        };
        let filled = copy::import(client, import, move |writer| {
            pack(Path::new(&path), &missing_directories, writer, progress)
        })
        .await;
        filled.map_err(|failure| failure.with_subject(&format!("volume {name}")))?;
        if stamp.has_files && existing.contains_key(&name) {
            record::record_refill(client, name.clone(), uploaded, stamp).await?;
        }
        if !quiet {
            eprintln!("{name}: volume initialized in {:.1} s", started.elapsed().as_secs_f64());
        }
    }
    Ok(())
}

/// Puts the new volumes that a one-off container shares with its dependencies on the node of its transient mounts. The
/// dependencies start first, and could otherwise take the volumes to a node where the container cannot run.
pub async fn place_shared_volumes(client: &Client, spec: &v1::StackSpec) -> Result<()> {
    let transient = spec.volumes.iter().filter(|it| it.labels.is_transient());
    let tied: BTreeSet<&str> = transient.flat_map(|it| co_mounted_volumes(spec, &it.name).0).collect();
    for volume in spec.volumes.iter().filter(|it| it.directory.is_none() && tied.contains(it.name.as_str())) {
        let users = spec.services.iter().filter(|it| it.volume_mounts().any(|(_, name)| name == volume.name));
        let existing = list_volumes(client).await?;
        if users.count() < 2 || existing.get(&volume.name).is_some_and(|it| !it.owner_id.is_empty()) {
            continue;
        }
        if !existing.contains_key(&volume.name) {
            let mut request = volume.clone();
            request.labels.insert(Stack::LABEL.to_owned(), spec.name.clone());
            client.volumes().create(request).await?;
        }
        let import =
            v1::ImportVolume { only_if_empty: true, ..import_request(spec, &volume.name, &existing) };
        let empty = directory_entries(&[".".to_owned()].into())?.into_inner()?;
        copy::import(client, import, move |mut writer| writer.write_all(&empty)).await?;
    }
    Ok(())
}

/// Returns an import that keeps the volumes of one task on one node, where that task may run.
pub fn import_request(spec: &v1::StackSpec, volume: &str, existing: &Volumes) -> v1::ImportVolume {
    let (together, constraints) = co_mounted_volumes(spec, volume);
    let owners = together.iter().filter_map(|name| existing.get(*name)).map(|volume| &volume.owner_id);
    let mut planned = spec.volumes.iter().filter(|it| together.contains(it.name.as_str()));
    let of_host_path = planned.find_map(|it| Some(&it.directory.as_ref()?.node_id));
    let node = owners.filter(|node| !node.is_empty()).min().or(of_host_path).cloned().unwrap_or_default();
    let users = spec
        .services
        .iter()
        .filter(|it| node.is_empty() && it.volume_mounts().any(|it| together.contains(it.1)))
        .cloned()
        .collect();
    v1::ImportVolume { name: volume.to_owned(), node, constraints, users, ..Default::default() }
}

/// Whether an interrupted upload left this empty volume with the digest of older content. Labels are immutable.
fn is_outdated(current: &v1::Volume, desired: &v1::CreateVolumeRequest) -> bool {
    let is_empty = current.services.is_empty() && current.copies.iter().all(|copy| copy.bytes == Some(0));
    let is_untouched = current.warm_copies == 0 && current.backups.is_none();
    is_empty && is_untouched && current.labels.upload_digest() != desired.labels.upload_digest()
}

/// Removes and recreates an empty volume.
async fn recreate_volume(client: &Client, volume: v1::CreateVolumeRequest) -> Result<()> {
    client.volumes().remove(v1::RemoveVolumeRequest { name: volume.name.clone(), undo: None }).await?;
    let deadline = Instant::now() + DELETION_TIMEOUT;
    loop {
        match client.volumes().create(volume.clone()).await {
            Err(status) if status.code() == tonic::Code::FailedPrecondition && Instant::now() < deadline => {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            created => return Ok(created.map(drop)?),
        }
    }
}

/// Returns volume labels with hashes of the content, from which later deployments detect local edits.
fn content_labels(
    path: &Path,
    missing_directories: &BTreeSet<String>,
) -> io::Result<BTreeMap<String, String>> {
    let digest = if is_missing(path) { None } else { content_digest(path)? };
    let snapshot = if path.is_file() { None } else { Snapshot::from_directory(path, missing_directories)? };
    let mut labels = BTreeMap::new();
    labels.set_upload_digest(digest.as_ref());
    labels.set_upload_hashes(snapshot.map(|it| it.hashes().encode()).as_ref());
    Ok(labels)
}

/// Returns the volumes that are mounted together with `volume`, transitively, and their services' constraints.
fn co_mounted_volumes<'a>(spec: &'a v1::StackSpec, volume: &'a str) -> (BTreeSet<&'a str>, Vec<String>) {
    let (mut volumes, mut constraints) = (BTreeSet::from([volume]), BTreeSet::new());
    let tasks = || spec.services.iter().filter_map(|service| Some((service, service.task.as_ref()?)));
    loop {
        let before = volumes.len();
        for (service, task) in tasks() {
            let mounted: Vec<&str> = service.volume_mounts().map(|(_, name)| name).collect();
            if mounted.iter().any(|name| volumes.contains(name)) {
                volumes.extend(mounted);
                // A sidecar runs on its primary's node, so the primary's constraints apply too.
                let primary = task.container.as_ref().map_or("", |container| &container.network_of);
                let primary = spec.services.iter().find(|service| service.name == primary);
                let primary = primary.and_then(|service| service.task.as_ref()?.placement.as_ref());
                let placement = task.placement.iter().chain(primary);
                constraints.extend(placement.flat_map(|placement| placement.constraints.clone()));
            }
        }
        if volumes.len() == before {
            return (volumes, constraints.into_iter().collect());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(volumes: &[&str], constraint: &str) -> v1::ServiceSpec {
        let mount = |name: &&str| v1::Mount {
            kind: Some(v1::mount::Kind::VolumeName((*name).to_owned())),
            ..Default::default()
        };
        let mounts = volumes.iter().map(mount).collect();
        let placement = v1::Placement { constraints: vec![constraint.to_owned()], ..Default::default() };
        let container = Some(v1::ContainerSpec { mounts, ..Default::default() });
        let task = Some(v1::TaskSpec { container, placement: Some(placement), ..Default::default() });
        v1::ServiceSpec { name: constraint.to_owned(), task, ..Default::default() }
    }

    /// Regression test: `up` advised removing a volume that it had just filled.
    #[test]
    fn volume_of_an_interrupted_upload_is_recreated_if_the_content_changed() {
        let labels = |digest: &str| BTreeMap::from([("swarm.path.digest".to_owned(), digest.to_owned())]);
        let current = v1::Volume { labels: labels("1"), ..Default::default() };
        let desired = |digest: &str| v1::CreateVolumeRequest { labels: labels(digest), ..Default::default() };
        assert!(is_outdated(&current, &desired("2")) && !is_outdated(&current, &desired("1")));
        // A volume that may have data is kept.
        for bytes in [None, Some(1)] {
            let copies = vec![v1::VolumeCopy { bytes, ..Default::default() }];
            assert!(!is_outdated(&v1::Volume { copies, ..current.clone() }, &desired("2")));
        }
        let services = vec!["db".to_owned()];
        assert!(!is_outdated(&v1::Volume { services, ..current }, &desired("2")));
    }

    #[test]
    fn volumes_of_one_task_are_initialized_on_one_eligible_node() {
        let services = vec![service(&["c", "b"], "1"), service(&["a", "b"], "2"), service(&["d"], "3")];
        let spec = v1::StackSpec { services, ..Default::default() };
        assert_eq!(
            co_mounted_volumes(&spec, "a"),
            (["a", "b", "c"].into(), vec!["1".to_owned(), "2".to_owned()])
        );
        assert_eq!(co_mounted_volumes(&spec, "d"), (["d"].into(), vec!["3".to_owned()]));
    }
}
