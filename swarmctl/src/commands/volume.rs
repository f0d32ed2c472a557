//! `volume create|update|ls|inspect|rm|prune|export|import|move|backup|backups|restore|trash|undo`.

pub mod backup;
mod convert;
mod create_backup;
pub mod drain;
pub mod hold;
pub mod moving;
mod remove;
mod restore;
pub mod restore_lost;
pub mod trash;
pub mod undo;
pub mod warm_copies;

use swarm_docker::inspect::Object;
use swarm_docker::to_docker;
use swarm_proto::v1;
use tonic::Code;

use super::{cp, for_each_name, print_list, print_objects};
use crate::cli::{ListArgs, VolumeCommand};
use crate::connection::client::Client;
use crate::connection::task_stream::copy;
use crate::display::output::{ANY_VALUE, Row, filter, format_size, rfc3339, time_ago};
use crate::failure::Result;

pub async fn run(client: &Client, command: VolumeCommand) -> Result<()> {
    match command {
        VolumeCommand::Create { name, label, per_node, warm_copy } => {
            create(client, name, label, per_node, warm_copy).await
        }
        VolumeCommand::Update { name, warm_copy } => {
            let request = v1::UpdateVolumeRequest { name, warm_copies: warm_copy };
            println!("{}", client.volumes().update(request).await?.into_inner().name);
            Ok(())
        }
        VolumeCommand::Convert { name, path } => convert::run(client, &name, path).await,
        VolumeCommand::Ls(args) => list(client, &args).await,
        VolumeCommand::Inspect { volumes, format } => {
            print_objects(inspect_all(client, &volumes).await?, format.as_ref())
        }
        VolumeCommand::Rm { volumes, force, purge, node: Some(node) } => {
            for_each_name(&volumes, async |name| remove::remove_copy(client, name, &node, force, purge).await)
                .await
        }
        VolumeCommand::Rm { volumes, force, purge, node: None } => {
            let all = list_all(client).await?;
            for_each_name(&volumes, async |name| match all.iter().find(|volume| volume.name == name) {
                Some(volume) => remove::remove(client, volume, purge).await,
                None if force => Ok(()),
                None => get(client, name).await.map(drop),
            })
            .await
        }
        VolumeCommand::Prune(args) => remove::prune(client, &args).await,
        VolumeCommand::Trash(args) => trash::run(client, &args).await,
        VolumeCommand::Undo(args) => undo::run(client, &args).await,
        VolumeCommand::Move { names, node, detach, max_pause, max_rate, force, adopt } => {
            for_each_name(&names, async |name| {
                let (name, node) = (name.to_owned(), node.clone());
                let options = moving::MoveOptions { name, node, detach, max_pause, max_rate, force, adopt };
                moving::run(client, options).await
            })
            .await
        }
        VolumeCommand::Backup(args) => create_backup::run(client, args).await,
        VolumeCommand::Backups { name, from, store, node, format, quiet } => match name {
            Some(name) => {
                backup::list(client, backup::BackupSource { name, from, store, node }, &format.format, quiet)
                    .await
            }
            None => backup::list_schedules(client, &format.format, quiet).await,
        },
        VolumeCommand::Restore(args) => restore::run(client, args).await,
        VolumeCommand::Export { name, node } => cp::export(client, name, node).await,
        VolumeCommand::Import { name, file, node, force, purge } => {
            let mut archive = cp::open_archive(&name, file.as_deref())?;
            if find_existing(client, &name).await?.is_none() {
                create(client, name.clone(), Vec::new(), false, 0).await?;
            }
            let request = v1::ImportVolume {
                name,
                node,
                replace: force,
                undo: crate::connection::task_stream::undo::undo_options(purge),
                ..Default::default()
            };
            copy::import(client, request, move |mut out| std::io::copy(&mut archive, &mut out).map(drop))
                .await
        }
    }
}

async fn inspect_all(client: &Client, names: &[String]) -> Result<Vec<serde_json::Value>> {
    let mut objects = Vec::new();
    for name in names {
        objects.push(inspect_json(&get_any_volume(client, name).await?));
    }
    Ok(objects)
}

pub(super) async fn get(client: &Client, name: &str) -> Result<v1::Volume> {
    Ok(client.volumes().get(v1::GetVolumeRequest { name: name.to_owned() }).await?.into_inner())
}

/// Lists all volumes by name, including those that only their nodes track, e.g. per-replica volumes.
async fn list_all(client: &Client) -> Result<Vec<v1::Volume>> {
    let mut api = client.volumes();
    let (volumes, unregistered) =
        tokio::join!(client.list_volumes(), api.list_unregistered(v1::ListVolumesRequest {}));
    let mut volumes = volumes?;
    volumes.extend(unregistered?.into_inner().volumes);
    volumes.sort_by(|one, other| one.name.cmp(&other.name));
    volumes.dedup_by(|one, other| one.name == other.name);
    Ok(volumes)
}

/// Like [`get`], but also finds volumes that only their nodes track.
async fn get_any_volume(client: &Client, name: &str) -> Result<v1::Volume> {
    match client.volumes().get(v1::GetVolumeRequest { name: name.to_owned() }).await {
        Err(status) if status.code() == Code::NotFound => {
            let found = list_all(client).await?.into_iter().find(|volume| volume.name == name);
            found.ok_or_else(|| status.into())
        }
        response => Ok(response?.into_inner()),
    }
}

/// Returns the volume, or `None` if the caller must create it. A per-replica volume counts as existing.
async fn find_existing(client: &Client, name: &str) -> Result<Option<v1::Volume>> {
    let mut volumes = list_all(client).await?.into_iter();
    Ok(volumes.find(|volume| volume.name == name && (!volume.unregistered || !volume.slot.is_empty())))
}

async fn create(
    client: &Client,
    name: String,
    labels: Vec<(String, String)>,
    per_node: bool,
    warm_copies: u32,
) -> Result<()> {
    let scope = if per_node { v1::VolumeScope::PerNode } else { v1::VolumeScope::Single } as i32;
    let labels = labels.into_iter().collect();
    let request = v1::CreateVolumeRequest { name, labels, scope, warm_copies, ..Default::default() };
    println!("{}", client.volumes().create(request).await?.into_inner().name);
    Ok(())
}

async fn list(client: &Client, args: &ListArgs) -> Result<()> {
    let volumes = list_all(client).await?;
    let any_old = volumes.iter().any(|volume| !stale_copy_hosts(volume).is_empty());
    let row = |volume: &v1::Volume| match any_old {
        true => volume_row(volume).column("OLD COPIES", "OldCopies", stale_copy_hosts(volume).join(", ")),
        false => volume_row(volume).field("OldCopies", ""),
    };
    let any_unmounted = volumes.iter().any(|volume| last_unmount(volume).is_some());
    let row = |volume: &v1::Volume| {
        let text =
            last_unmount(volume).map(|it| format!("{} at {}, {}", it.service, it.target, time_ago(it.at)));
        match any_unmounted {
            true => row(volume).column("LAST USED BY", "LastUsedBy", text.unwrap_or_default()),
            false => row(volume).field("LastUsedBy", ""),
        }
    };
    let any_schedule = volumes.iter().any(|volume| volume.backups.is_some());
    let with_backup = |volume: &v1::Volume| match any_schedule {
        true => row(volume).column("BACKUP", "Backup", backup::status_summary(volume.backups.as_ref())),
        false => row(volume),
    };
    let any_host_path = volumes.iter().any(|volume| volume.directory.is_some());
    let with_host_path = |volume: &v1::Volume| {
        let path = volume.directory.as_ref().map_or("", |directory| &directory.path).to_owned();
        match any_host_path {
            true => with_backup(volume).column("HOST PATH", "HostPath", path),
            false => with_backup(volume).field("HostPath", path),
        }
    };
    let rows = volumes.iter().map(with_host_path).collect();
    let keys = [
        ("name", "Name", ANY_VALUE),
        ("label", "Labels", ANY_VALUE),
        ("scope", "Scope", &["single", "per-node", "per-slot", "unregistered"][..]),
        ("dangling", "Dangling", &["true", "false"]),
    ];
    let rows = filter(rows, &args.filter, &keys)?;
    let headers = ["VOLUME NAME", "SCOPE", "NODE", "SERVICES", "SIZE", "WARM COPIES", "CREATED"];
    print_list(&rows, args, "Name", &headers)
}

fn volume_row(volume: &v1::Volume) -> Row {
    let created = volume.meta.map_or(0, |meta| meta.created_at);
    let services = match volume.slot.as_str() {
        _ if volume.removed => "(being deleted)".to_owned(),
        "" => volume.services.join(", "),
        slot => slot.to_owned(),
    };
    Row::default()
        .column("VOLUME NAME", "Name", volume.name.clone())
        .column("SCOPE", "Scope", scope_name(volume))
        .column("NODE", "Node", node_summary(volume))
        .column("SERVICES", "Services", services)
        .column("SIZE", "Size", total_size(volume))
        .column("WARM COPIES", "WarmCopies", warm_copies::summary(volume))
        .column(
            "CREATED",
            "CreatedSince",
            if volume.unregistered { String::new() } else { time_ago(created) },
        )
        .field("CreatedAt", rfc3339(created))
        .labels(&volume.labels)
        .field("Dangling", volume.services.is_empty())
}

/// Returns where and when a service last mounted the volume, if no service uses the volume now.
fn last_unmount(volume: &v1::Volume) -> Option<&v1::Unmount> {
    volume.last_unmount.as_ref().filter(|_| volume.services.is_empty() && !volume.removed)
}

fn scope_name(volume: &v1::Volume) -> &'static str {
    match volume.scope() {
        _ if !volume.slot.is_empty() => "per-slot",
        _ if volume.unregistered => "unregistered",
        v1::VolumeScope::Single => "single",
        v1::VolumeScope::PerNode => "per-node",
        v1::VolumeScope::Unspecified => "unknown",
    }
}

fn hostname(copy: &v1::VolumeCopy) -> &str {
    if copy.node_hostname.is_empty() { "a removed node" } else { &copy.node_hostname }
}

fn current_copies(volume: &v1::Volume) -> impl Iterator<Item = &v1::VolumeCopy> {
    let single = volume.scope() == v1::VolumeScope::Single && !volume.removed;
    volume.copies.iter().filter(move |copy| !single || copy.node_id == volume.owner_id)
}

/// Returns the host names of the nodes that still store data that the volume's tasks no longer use.
fn stale_copy_hosts(volume: &v1::Volume) -> Vec<&str> {
    let is_old = |copy: &&v1::VolumeCopy| {
        volume.scope() == v1::VolumeScope::Single
            && copy.node_id != volume.owner_id
            && !copy.being_deleted
            && !["", &volume.newer_copy_hostname].contains(&copy.node_hostname.as_str())
    };
    volume.copies.iter().filter(is_old).map(hostname).collect()
}

/// Returns the volume's node, the two nodes of its move, or its number of nodes.
fn node_summary(volume: &v1::Volume) -> String {
    let nodes: Vec<&str> = current_copies(volume).map(hostname).collect();
    match nodes[..] {
        [] => String::new(),
        [only] => match &volume.r#move {
            Some(moving) => format!("{only} -> {}", moving.to_hostname),
            None => only.to_owned(),
        },
        _ => format!("{} nodes", nodes.len()),
    }
}

/// Formats the volume's total size. Returns an empty string if no node has reported a size yet.
fn total_size(volume: &v1::Volume) -> String {
    if volume.directory.is_some() {
        return String::new();
    }
    let sizes: Vec<u64> = current_copies(volume).filter_map(|copy| copy.bytes).collect();
    let is_partial = current_copies(volume).any(|copy| copy.more || copy.bytes.is_none());
    match sizes.is_empty() {
        true => String::new(),
        false => format!("{}{}", format_size(sizes.iter().sum()), if is_partial { "+" } else { "" }),
    }
}

pub(super) fn inspect_json(volume: &v1::Volume) -> serde_json::Value {
    let copy = |copy: &v1::VolumeCopy| {
        Object::empty()
            .set("NodeID", &copy.node_id)
            .set("Node", &copy.node_hostname)
            .set(
                "NodeState",
                copy.node_state().as_str_name().trim_start_matches("NODE_STATE_").to_lowercase(),
            )
            .set("SizeBytes", copy.bytes)
            .set("IsWholeSize", copy.bytes.map(|_| !copy.more))
    };
    let last_used = |it: &v1::Unmount| serde_json::json!({ "Service": it.service, "Target": it.target, "Until": rfc3339(it.at) });
    Object::from_docker(to_docker::volume(volume))
        .set_if_absent("", &["CreatedAt"])
        .set("Scope", scope_name(volume))
        .set("Owner.NodeID", &volume.owner_id)
        .set("Owner.Epoch", volume.epoch)
        .set("Services", &volume.services)
        .set_list("Copies", volume.copies.iter().map(copy))
        .set("HostPath", volume.directory.as_ref().map(|directory| &directory.path))
        .set("OldCopies", stale_copy_hosts(volume))
        .set("LastUsedBy", last_unmount(volume).map(last_used))
        .set("NewerCopy", (!volume.newer_copy_hostname.is_empty()).then_some(&volume.newer_copy_hostname))
        .set("Slot", (!volume.slot.is_empty()).then_some(&volume.slot))
        .set("BeingDeleted", volume.removed)
        .set("Move", volume.r#move.as_ref().map(moving::inspect_json))
        .set("WarmCopies", warm_copies::copies_json(volume))
        .set("WarmProblem", (!volume.warm_problem.is_empty()).then_some(&volume.warm_problem))
        .set("TakeOver", volume.take_over.as_ref().map(warm_copies::failover_json))
        .set("Backups", volume.backups.as_ref().map(backup::inspect_json))
        .set("MoveFailure", (!volume.move_failure.is_empty()).then_some(&volume.move_failure))
        .into()
}
