//! `volume convert`: copies a volume to a host path on the client's node, which then backs the volume.

use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use swarm_model::{Stack, SystemFields};
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;

use crate::connection::client::Client;
use crate::connection::local_node;
use crate::connection::task_stream::{copy, undo};
use crate::deploy::project;
use crate::failure::{Failure, Result};

pub async fn run(client: &Client, name: &str, path: Option<PathBuf>) -> Result<()> {
    let volume = super::get(client, name).await?;
    if let Some(directory) = &volume.directory {
        return Err(Failure::failed(format!("volume {name} is already backed by {}", directory.path)));
    }
    let path = std::path::absolute(path.map_or_else(|| project_path(&volume), Ok)?)?;
    // As in Compose, `..` does not follow symbolic links.
    let path = path_clean::clean(&path).to_string_lossy().into_owned();
    let nodes = client.list_nodes().await?;
    let mut nodes: Vec<&v1::Node> = nodes.iter().collect();
    nodes.sort_by_key(|node| node.id != volume.owner_id);
    let node = local_node::find(client, nodes, &[&path]).await?.ok_or_else(|| {
        Failure::failed(format!("cannot convert volume {name}: no ready node has {path}"))
            .hint("run the command on a node, as an admin")
    })?;
    let is_file = Path::new(&path).is_file();
    let directory = Some(v1::VolumeDirectory { node_id: node.id.clone(), path: path.clone(), is_file });
    let mut request = v1::SetVolumeDirectoryRequest { name: name.to_owned(), directory, dry_run: true };
    client.volumes().set_directory(request.clone()).await?;
    if !volume.owner_id.is_empty() {
        let keep_as = format!("{path}.before-convert-{}", UNIX_EPOCH.elapsed().unwrap_or_default().as_secs());
        let directory = request.directory.clone();
        copy::request(
            client,
            What::CopyVolumeToHost(v1::CopyVolumeToHost {
                name: name.to_owned(),
                directory,
                keep_as: keep_as.clone(),
                undo: undo::undo_options(false),
            }),
        )
        .await?;
        if Path::new(&keep_as).exists() {
            eprintln!("the previous contents of {path} are in {keep_as}");
        }
        eprintln!("at the next start, the node keeps its old copy as {name}.aside-N; see swarmctl volume ls");
    }
    request.dry_run = false;
    client.volumes().set_directory(request).await?;
    println!("{name}");
    Ok(())
}

/// Returns the path that the Compose file mounts, resolved against the project in the current directory.
fn project_path(volume: &v1::Volume) -> Result<PathBuf> {
    let path_required = |reason: &str| {
        Failure::usage(format!("cannot convert volume {}: {reason}", volume.name))
            .hint(format!("swarmctl volume convert {} PATH", volume.name))
    };
    let path = volume
        .labels
        .project_path()
        .ok_or_else(|| path_required("it was not created from a project path"))?;
    if let Some((below, home)) = path.strip_prefix("~/").zip(std::env::home_dir()) {
        return Ok(home.join(below));
    }
    let project =
        project::project_directory().filter(|(stack, _)| volume.labels.get(Stack::LABEL) == Some(stack));
    let (_, directory) =
        project.ok_or_else(|| path_required("its Compose project was not found in this directory"))?;
    Ok(Path::new(&directory).join(path))
}
