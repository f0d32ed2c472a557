//! The mounts of `compose run -v`. Files written to them appear on this machine, or their location is printed.

use std::time::{Duration, Instant};

use swarm_compose::cluster::Stack;
use swarm_compose::{Project, RunMount, RunMounts, RunSource};
use swarm_model::MountKind;
use swarm_proto::v1;

use super::seed_volumes::{self, Volumes};
use crate::cli::ProjectFiles;
use crate::connection::client::Client;
use crate::connection::local_node;
use crate::failure::{Failure, Result};

/// How long to wait for the one-off service to release a volume.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub async fn resolve_mounts(
    client: &Client,
    service: &str,
    mounts: &[String],
    mode: ProjectFiles,
) -> Result<RunMounts> {
    let has_path = mounts.iter().any(|mount| mount.starts_with(['/', '.', '~']) && mount.contains(':'));
    let is_on_node = has_path && mode != ProjectFiles::Upload && this_node(client).await?.is_some();
    Ok(RunMounts { service: service.to_owned(), mounts: mounts.to_vec(), is_on_node })
}

async fn this_node(client: &Client) -> Result<Option<v1::Node>> {
    let nodes = client.list_nodes().await?;
    let directory = std::env::current_dir()?;
    Ok(local_node::find(client, nodes.iter().collect(), &[&directory.to_string_lossy()]).await?.cloned())
}

/// Creates the missing named volumes of `-v`, as Docker does. They belong to no stack, so `down -v` keeps them.
pub async fn create_missing_volumes(client: &Client, project: &Project) -> Result<()> {
    for mount in &project.run_mounts {
        let RunSource::UndeclaredVolume(name) = &mount.source else { continue };
        match client.volumes().get(v1::GetVolumeRequest { name: name.clone() }).await {
            Err(status) if status.code() == tonic::Code::NotFound => {
                let scope = v1::VolumeScope::Single.into();
                client
                    .volumes()
                    .create(v1::CreateVolumeRequest { name: name.clone(), scope, ..Default::default() })
                    .await?;
                eprintln!("created volume {name}");
            }
            found => drop(found?),
        }
    }
    Ok(())
}

/// Checks the `-v` mounts before any upload. On a node, a writable path must be mounted directly, not copied.
pub async fn check(
    client: &Client,
    request: &RunMounts,
    project: &Project,
    stack: &Stack,
    volumes: &Volumes,
) -> Result<()> {
    let Some(member) = stack.services.get(&request.service) else { return Ok(()) };
    for RunMount { source, target, read_only } in &project.run_mounts {
        let mount = member.spec.task.container.mounts.iter().find(|mount| mount.target == *target);
        let volume = mount.and_then(|mount| match &mount.kind {
            MountKind::Volume { name, .. } => Some(name),
            _ => None,
        });
        let is_direct = |name: &String| {
            stack.volumes.get(name).is_some_and(|volume| volume.host_path.is_some())
                || volumes.get(name).is_some_and(|volume| volume.directory.is_some())
        };
        match source {
            RunSource::NodePath(path) => eprintln!(
                "warning: {path} is a path on the node that runs the container, not on this machine; to use a path of \
                 this machine, write it relative to the current directory"
            ),
            RunSource::ClientPath(_) if *read_only || volume.is_some_and(is_direct) => {}
            RunSource::ClientPath(path) if request.is_on_node => {
                let fix = match volume.filter(|name| volumes.contains_key(*name)) {
                    Some(name) => {
                        Some(format!("make this path the volume's data: swarmctl volume convert {name}"))
                    }
                    None => {
                        volume_move_advice(client, member.spec.task.container.volumes().collect(), volumes)
                            .await?
                    }
                };
                return Err(indirect_mount_failure(path, stack, fix));
            }
            RunSource::ClientPath(path) if volume.is_none() => eprintln!(
                "warning: {path} is uploaded, so the container cannot change it; for output, mount a new directory"
            ),
            RunSource::ClientPath(_)
            | RunSource::Volume
            | RunSource::UndeclaredVolume(_)
            | RunSource::SystemPath => {}
        }
    }
    Ok(())
}

fn indirect_mount_failure(path: &str, stack: &Stack, fix: Option<String>) -> Failure {
    let mut failure =
        Failure::failed(format!("cannot mount {path} from this node, so the output would not appear there"));
    let place = stack.project_paths.get(path).map(|path| &path.position);
    if let Some(note) = stack.notes.iter().rfind(|note| Some(&note.position) == place) {
        failure = failure.cause(note.text.clone());
    }
    let stream = "write the output to stdout and redirect it, e.g. swarmctl compose run -T SERVICE tar -c /data > data.tar";
    failure.hint(fix.map_or_else(|| stream.to_owned(), |fix| format!("{stream}; or {fix}")))
}

/// Returns the command that moves the `mounted` volumes to this node.
///
/// Returns `None` if the volumes are already on this node, or if a host path would have to move with them.
async fn volume_move_advice(
    client: &Client,
    mounted: Vec<&str>,
    volumes: &Volumes,
) -> Result<Option<String>> {
    let Some(node) = this_node(client).await? else { return Ok(None) };
    let is_elsewhere = |volume: &&v1::Volume| !volume.owner_id.is_empty() && volume.owner_id != node.id;
    let elsewhere: Vec<&v1::Volume> =
        mounted.iter().filter_map(|name| volumes.get(*name)).filter(is_elsewhere).collect();
    let mut moving = elsewhere.clone();
    let mut next = 0;
    while let Some(volume) = moving.get(next).copied() {
        for other in
            volumes.values().filter(|other| other.services.iter().any(|it| volume.services.contains(it)))
        {
            if moving.iter().all(|known| known.name != other.name) {
                moving.push(other);
            }
        }
        next += 1;
    }
    if elsewhere.is_empty() || moving.iter().any(|volume| volume.directory.is_some()) {
        return Ok(None);
    }
    let names: Vec<&str> = elsewhere.iter().map(|volume| volume.name.as_str()).collect();
    Ok(Some(format!("move the data to this node: swarmctl volume move {} {}", names.join(" "), node.id)))
}

/// The volumes that store the paths of `-v`, each with whether the container can write to it.
pub fn path_volumes<'a>(task: &'a v1::TaskSpec, mounts: &[String]) -> Vec<(&'a String, bool)> {
    let paths = mounts.iter().filter(|mount| mount.starts_with(['/', '.', '~']));
    let targets: Vec<&str> = paths.filter_map(|mount| mount.split(':').nth(1)).collect();
    let task_mounts = task.container.iter().flat_map(|container| &container.mounts);
    let added = task_mounts.filter(|mount| {
        targets.iter().any(|it| std::path::Path::new(it) == std::path::Path::new(&mount.target))
    });
    added
        .filter_map(|mount| match &mount.kind {
            Some(v1::mount::Kind::VolumeName(name)) => Some((name, !mount.read_only)),
            _ => None,
        })
        .collect()
}

/// Cleans up after the run: prints how to fetch the output of uploaded paths, and removes the volumes that were created
/// to mount real paths. Removing such a volume leaves the path's files in place.
pub async fn finish(client: &Client, used: &[(&String, bool)], before: &Volumes) {
    for (name, is_written) in used {
        let Ok(volume) = client.volumes().get(v1::GetVolumeRequest { name: (*name).clone() }).await else {
            continue;
        };
        let volume = volume.into_inner();
        let owner = volume.labels.get(swarm_model::Stack::LABEL);
        match (volume.directory.is_some(), before.contains_key(*name), owner) {
            (true, false, _) => remove_unused(client, &volume).await,
            // Print the data's location only for an existing volume. The deployment already printed it for a new one.
            (false, true, Some(stack)) if *is_written => {
                seed_volumes::print_locations(client, stack, &[(*name).clone()]).await;
            }
            _ => {}
        }
    }
}

/// Removes a volume, retrying while it is in use. Failure is ignored, because the volume is harmless.
async fn remove_unused(client: &Client, volume: &v1::Volume) {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    let request = v1::RemoveVolumeRequest { name: volume.name.clone(), undo: None };
    while client.volumes().remove(request.clone()).await.is_err() && Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
