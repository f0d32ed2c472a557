//! `volume undo`: brings data back from the trash. The data that it replaces goes to the trash in turn.

use std::collections::BTreeSet;

use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;

use super::hold::Hold;
use super::moving;
use super::trash::{self, Trashed};
use crate::cli::{TrashSelection, UndoArgs};
use crate::connection::client::Client;
use crate::connection::task_stream::{copy, undo};
use crate::display::output::time_ago;
use crate::failure::{Failure, Result};

pub async fn run(client: &Client, args: &UndoArgs) -> Result<()> {
    // A removal through the Docker API returns before the nodes have moved the data to their trash.
    let removed = client.list_volumes().await?.into_iter().filter(|it| it.removed).collect();
    trash::Removal { volumes: removed, purge: false, quiet: true, detach: false }.await_nodes(client).await?;
    let volumes = super::list_all(client).await?;
    let entries = plan(client, args, &volumes).await?;
    let names: Vec<String> = entries.iter().map(|it| it.entry.volume.clone()).collect();
    for entry in &entries {
        check(client, entry, &volumes, &names).await.map_err(|it| it.with_subject("nothing was changed"))?;
    }
    let users = volumes.iter().filter(|it| names.contains(&it.name)).flat_map(|it| &it.services);
    let hold = Hold::plan(client, &users.collect(), args.timeout).await?;
    let options = [("--id", &args.selection.id), ("--node", &args.selection.node)];
    let request = v1::HoldVolumesRequest {
        operation: v1::VolumeOperation::Undo.into(),
        volumes: names.clone(),
        undone_ids: entries.iter().map(|it| it.terms.id.clone()).collect(),
        arguments: options
            .into_iter()
            .filter_map(|(flag, value)| Some([flag.to_owned(), value.clone()?]))
            .flatten()
            .collect(),
        ..Default::default()
    };
    let recover_all = async || {
        for entry in &entries {
            let subject = format!("cannot recover volume {} from ID {}", entry.entry.volume, entry.terms.id);
            recover(client, entry, &names).await.map_err(|failure| failure.with_subject(&subject))?;
        }
        Ok(())
    };
    hold.run(request, "run swarmctl volume undo --id ID, or add --as NEW VOLUME", recover_all).await
}

/// Returns the entries to recover, each with the name and settings of the volume that is to get its data.
async fn plan(client: &Client, args: &UndoArgs, volumes: &[v1::Volume]) -> Result<Vec<Trashed>> {
    let selection = &args.selection;
    let (mut found, is_complete) = trash::find(client, selection, false).await?;
    // An old copy never replaces the current data.
    if args.new_name.is_none() || found.iter().any(|it| !it.metadata.is_old_copy) {
        found.retain(|it| !it.metadata.is_old_copy);
    }
    let mut chosen = choose(&found, selection, volumes);
    let is_chosen = |name: &String| chosen.iter().any(|it| it.entry.volume == *name);
    let missing = selection.volumes.iter().find(|name| !is_chosen(name));
    if chosen.is_empty() || missing.is_some() {
        let subject = missing.map_or_else(|| "such data".to_owned(), |name| format!("data of volume {name}"));
        return Err(Failure::failed(format!("the trash has no {subject} that you can recover"))
            .hint("see swarmctl volume trash; an old copy needs --as NEW"));
    }
    if !is_complete && selection.volumes.is_empty() && chosen.iter().any(|it| !it.terms.stack.is_empty()) {
        let names: Vec<&str> = chosen.iter().map(|it| it.entry.volume.as_str()).collect();
        return Err(Failure::failed("a node that is not ready may have more of the stack's data")
            .hint(format!("wait for it, or add the volumes to recover now: {}", names.join(" "))));
    }
    let others = found.iter().filter(|it| chosen.iter().all(|own| own.entry.key != it.entry.key));
    for name in others.map(|it| &it.entry.volume).collect::<BTreeSet<_>>() {
        eprintln!("note: the trash also has older data of volume {name}; see swarmctl volume trash {name}");
    }
    if let Some(name) = &args.new_name {
        let ([only], false) = (&mut chosen[..], volumes.iter().any(|it| it.name == *name)) else {
            return Err(Failure::usage(
                "--as requires a name that is not in use, and the data of one volume on one node",
            )
            .hint("name the volume, and select its node with --node"));
        };
        (only.entry.volume, only.entry.host_path) = (name.clone(), String::new());
        only.metadata = v1::TrashMetadata { scope: v1::VolumeScope::Single.into(), ..Default::default() };
    }
    Ok(chosen)
}

/// Chooses the newest data of each volume. `found` and the result are sorted newest first, which also undoes the
/// replacement of nested directories in the right order.
///
/// For a whole stack, it chooses the volumes of the last command, and those that were missing after that command.
fn choose(found: &[Trashed], selection: &TrashSelection, volumes: &[v1::Volume]) -> Vec<Trashed> {
    let Some(last) = found.first().map(|it| &it.terms) else { return Vec::new() };
    let is_chosen = |it: &&Trashed| {
        let name = &it.entry.volume;
        let newest = found.iter().find(|other| other.entry.volume == *name);
        let existed =
            volumes.iter().any(|it| it.name == *name && it.meta.is_some_and(|it| it.created_at < last.at));
        let was_missing = it.entry.cause() == v1::TrashCause::Removal && !existed;
        newest.is_some_and(|newest| newest.terms.id == it.terms.id)
            && (!selection.volumes.is_empty() || it.terms.id == last.id || was_missing)
    };
    found.iter().filter(is_chosen).cloned().collect()
}

/// Rejects an entry before any service is stopped. Its node keeps it meanwhile.
async fn check(
    client: &Client,
    trashed: &Trashed,
    volumes: &[v1::Volume],
    together: &[String],
) -> Result<()> {
    let Trashed { entry, hostname, .. } = trashed;
    let request = v1::ImportVolume { dry_run: true, ..import_request(trashed, together) };
    copy::request(client, What::ImportVolume(request)).await?;
    let Some(volume) = volumes.iter().find(|it| it.name == entry.volume) else { return Ok(()) };
    let other_path =
        volume.directory.as_ref().filter(|it| !["", &it.path].contains(&entry.host_path.as_str()));
    let has_host_path = |it: &v1::Volume| {
        it.directory.is_some()
            && (it.name == volume.name || it.services.iter().any(|it| volume.services.contains(it)))
    };
    let obstacle = if volume.removed {
        "is still being removed from another node".to_owned()
    } else if volume.scope() == v1::VolumeScope::Single
        && trashed.metadata.scope() == v1::VolumeScope::PerNode
    {
        "is no longer a per-node volume".to_owned()
    } else if must_move(volume, trashed) && (volume.unregistered || volumes.iter().any(has_host_path)) {
        format!("cannot move to {hostname}, which has its earlier data")
    } else if let Some(other) = other_path {
        format!("is now {}, but the data came from {}", other.path, entry.host_path)
    } else {
        return Ok(());
    };
    Err(Failure::failed(format!("volume {} {obstacle}", volume.name)).hint(format!(
        "recover the data into another volume: swarmctl volume undo --id {} --node {hostname} --as NEW {}",
        trashed.terms.id, volume.name
    )))
}

fn must_move(volume: &v1::Volume, trashed: &Trashed) -> bool {
    volume.scope() == v1::VolumeScope::Single && !["", &trashed.node_id].contains(&volume.owner_id.as_str())
}

fn import_request(Trashed { node_id, entry, .. }: &Trashed, together: &[String]) -> v1::ImportVolume {
    v1::ImportVolume {
        name: entry.volume.clone(),
        node: node_id.clone(),
        replace: true,
        undo: undo::undo_options(false),
        together: together.to_vec(),
        trash_key: entry.key.clone(),
        ..Default::default()
    }
}

async fn recover(client: &Client, trashed: &Trashed, together: &[String]) -> Result<()> {
    let Trashed { node_id, entry: v1::TrashEntry { volume: name, .. }, metadata, terms, .. } = trashed;
    let volume = match super::find_existing(client, name).await? {
        Some(volume) => volume,
        None => create(client, trashed).await?,
    };
    // The present volume moves to the old data, because it is usually the smaller one.
    if must_move(&volume, trashed) {
        moving::run(
            client,
            moving::MoveOptions { name: name.clone(), node: node_id.clone(), ..Default::default() },
        )
        .await?;
    }
    let request = v1::ImportVolume { hold: undo::undo_id(), ..import_request(trashed, together) };
    copy::request(client, What::ImportVolume(request)).await?;
    println!("volume {name} has its data from {} again", time_ago(terms.at));
    // A schedule that was declared again is held, because its volume started empty.
    let schedule =
        volume.backups.map_or_else(|| metadata.backups.clone(), |it| Some(it).filter(|it| it.made_at == 0));
    if trashed.entry.cause() == v1::TrashCause::Removal {
        resume_schedule(client, name, schedule).await;
        let update = v1::UpdateVolumeRequest { name: name.clone(), warm_copies: metadata.warm_copies };
        if volume.warm_copies < update.warm_copies
            && let Err(status) = client.volumes().update(update).await
        {
            eprintln!("warning: cannot restore the warm copies of volume {name}: {}", status.message());
        }
    } else if trashed.entry.cause() == v1::TrashCause::Upload {
        eprintln!("warning: volume {name} now differs from the project's files, until the next up");
        crate::deploy::seed_volumes::forget_upload(client, name.clone()).await?;
    }
    Ok(())
}

async fn create(client: &Client, Trashed { node_id, entry, metadata, .. }: &Trashed) -> Result<v1::Volume> {
    let v1::TrashMetadata { labels, scope, warm_copies, .. } = metadata.clone();
    let v1::TrashEntry { volume: name, host_path: path, is_file, .. } = entry.clone();
    let request =
        v1::CreateVolumeRequest { name: name.clone(), labels, scope, warm_copies, ..Default::default() };
    let created = client.volumes().create(request).await?.into_inner();
    if path.is_empty() {
        return Ok(created);
    }
    let directory = Some(v1::VolumeDirectory { node_id: node_id.clone(), path, is_file });
    Ok(client
        .volumes()
        .set_directory(v1::SetVolumeDirectoryRequest { name, directory, dry_run: false })
        .await?
        .into_inner())
}

/// Sets a schedule again, because its volume now has the data that is worth a backup.
async fn resume_schedule(client: &Client, name: &str, backups: Option<v1::BackupSchedule>) {
    let request = v1::SetBackupsRequest { name: name.to_owned(), backups, is_recovered: true };
    if request.backups.is_some()
        && let Err(status) = client.volumes().set_backups(request).await
    {
        eprintln!("warning: cannot resume the backups of volume {name}: {}", status.message());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stack_gets_back_what_its_last_command_left_missing_or_replaced() {
        use v1::TrashCause::{Removal, Restore};
        let entry = |(name, cause, at): (&str, v1::TrashCause, u64)| Trashed {
            entry: v1::TrashEntry { volume: name.to_owned(), cause: cause.into(), ..Default::default() },
            terms: v1::TrashTerms { id: at.to_string(), at, ..Default::default() },
            ..Default::default()
        };
        let found =
            [("a", Removal, 9), ("b", Removal, 7), ("c", Removal, 5), ("d", Restore, 3), ("a", Restore, 3)];
        let volumes = [("a", 10), ("b", 10), ("c", 6), ("d", 1)].map(|(name, created_at)| v1::Volume {
            name: name.to_owned(),
            meta: Some(v1::Meta { created_at, ..Default::default() }),
            ..Default::default()
        });
        for (named, expected) in [("", "a9 b7"), ("a b c d", "a9 b7 c5 d3")] {
            let selection = TrashSelection {
                volumes: named.split_whitespace().map(Into::into).collect(),
                ..Default::default()
            };
            let chosen = choose(&found.map(entry), &selection, &volumes);
            let chosen: Vec<_> = chosen.iter().map(|it| it.entry.volume.clone() + &it.terms.id).collect();
            assert_eq!(chosen.join(" "), expected);
        }
    }
}
