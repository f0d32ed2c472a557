//! `volume rm` and `volume prune`.

use std::collections::BTreeMap;

use swarm_proto::v1;

use super::trash::Removal;
use super::{get_any_volume, hostname, node_summary, total_size, volume_row};
use crate::cli::PruneArgs;
use crate::connection::client::Client;
use crate::connection::task_stream::undo::undo_options;
use crate::display::output::{ANY_VALUE, filter, format_size};
use crate::display::prompt::confirm;
use crate::failure::{Failure, Result};

pub async fn remove(client: &Client, volume: &v1::Volume, purge: bool) -> Result<()> {
    client
        .volumes()
        .remove(v1::RemoveVolumeRequest { name: volume.name.clone(), undo: undo_options(purge) })
        .await?;
    println!("{}", volume.name);
    Removal { volumes: vec![volume.clone()], purge, quiet: false, detach: false }.report(client).await
}

pub async fn remove_copy(client: &Client, name: &str, node: &str, force: bool, purge: bool) -> Result<()> {
    let mut volume = get_any_volume(client, name).await?;
    if volume.unregistered {
        return Err(Failure::usage(format!(
            "--node cannot be used with volume {name}: this volume can only be deleted from all nodes at once"
        )));
    }
    if !force {
        println!(
            "The old copy on {node} may have data that the current volume lacks. The copies of {name} are:"
        );
        for copy in &volume.copies {
            let role = if copy.node_id == volume.owner_id { "current" } else { "old" };
            println!(
                "  {}  {role}  {}",
                hostname(copy),
                copy.bytes.map_or_else(|| "size unknown".to_owned(), format_size)
            );
        }
        confirm(false).await?;
    }
    let request =
        v1::RemoveCopyRequest { name: name.to_owned(), node: node.to_owned(), undo: undo_options(purge) };
    let after = client.volumes().remove_copy(request).await?.into_inner();
    println!("{name}");
    volume.copies.retain(|copy| after.copies.iter().all(|it| it.node_id != copy.node_id || it.being_deleted));
    Removal { volumes: vec![volume], purge, quiet: false, detach: false }.report(client).await
}

pub async fn prune(client: &Client, args: &PruneArgs) -> Result<()> {
    let all = client.list_volumes().await?;
    let mut volumes: BTreeMap<&str, &v1::Volume> =
        all.iter().map(|volume| (volume.name.as_str(), volume)).collect();
    let rows = filter(all.iter().map(volume_row).collect(), &args.filter, &[("label", "Labels", ANY_VALUE)])?;
    let matching: Vec<String> = rows.iter().filter_map(|row| row.field_text("Name")).collect();
    volumes.retain(|name, volume| {
        volume.services.is_empty() && !volume.removed && matching.iter().any(|matching| matching == name)
    });
    if volumes.is_empty() {
        println!("Every volume is used by a service.");
        return Ok(());
    }
    if args.all {
        println!("No service uses these volumes. Their data will be deleted:");
    } else {
        // Like Docker, `volume prune` deletes named volumes only with `--all`.
        println!(
            "Nothing was removed: named volumes require --all, and anonymous volumes are deleted \
             with their tasks. Unused named volumes:"
        );
    }
    for volume in volumes.values() {
        let detail =
            volume.directory.as_ref().map_or_else(|| total_size(volume), |it| format!("(keeps {})", it.path));
        println!("  {}  {} {detail}", volume.name, node_summary(volume));
    }
    if !args.all {
        println!("  next: to delete these volumes and their data, run swarmctl volume prune --all");
        return Ok(());
    }
    confirm(args.force).await?;
    for volume in volumes.values() {
        remove(client, volume, true).await?;
    }
    Ok(())
}
