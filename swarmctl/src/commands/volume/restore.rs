//! `volume restore`. One volume on its own node is replaced by a single request, which changes nothing if it is interrupted.

use swarm_model::restore::plan::{StoredBackup, Strictness};
use swarm_proto::v1;

use super::backup::{BackupSource, download, parse_location, read_identity};
use super::create_backup::mounted_with;
use super::{create, find_existing, list_all, restore_lost};
use crate::cli::VolumeRestoreArgs;
use crate::commands::restore::plan::{self, Source, Step};
use crate::commands::restore::run::{cancel, report_restored, resume};
use crate::connection::client::Client;
use crate::connection::task_stream::undo::undo_options;
use crate::failure::{Failure, Result};

pub(super) struct RestoreOptions {
    pub identity: String,
    pub purge: bool,
    pub yes: bool,
    pub dry_run: bool,
}

pub async fn run(client: &Client, args: VolumeRestoreArgs) -> Result<()> {
    let VolumeRestoreArgs {
        name,
        backup,
        from,
        store,
        of,
        node,
        force: replace,
        empty,
        yes,
        purge,
        dry_run,
        ..
    } = args;
    let options = RestoreOptions { identity: read_identity(args.identity.as_deref())?, purge, yes, dry_run };
    if let Some(id) = args.cancel {
        return cancel(client, id).await;
    } else if let Some(id) = args.resume {
        return resume(client, id, options.identity).await;
    }
    let Some(name) = name else {
        let place = from.map(|from| parse_location(&from, &store)).transpose()?;
        return restore_lost::run_all(
            client,
            v1::RestoreStep { node, place, replace, ..Default::default() },
            &empty,
            &options,
        )
        .await;
    };
    let of = of.unwrap_or_else(|| name.clone());
    let place = Some(
        BackupSource { name: name.clone(), from, store, node: node.clone() }
            .resolve_location(client, &of)
            .await?,
    );
    let request =
        v1::RestoreStep { name: name.clone(), node, place, of, backup, replace, ..Default::default() };
    match find_existing(client, &name).await? {
        Some(volume) if restore_lost::is_lost(&volume) => {
            restore_lost::run(client, &volume, request, empty, &options).await
        }
        _ if !empty.is_empty() => Err(Failure::usage(format!(
            "--empty does not apply: volume {name} is not on a lost node (one that is down or removed)"
        ))),
        existing => restore_in_place(client, existing.as_ref(), request, options).await,
    }
}

async fn restore_in_place(
    client: &Client,
    existing: Option<&v1::Volume>,
    mut request: v1::RestoreStep,
    options: RestoreOptions,
) -> Result<()> {
    let name = request.name.clone();
    if let Some(volume) = existing.filter(|_| request.node.is_empty()) {
        request.node.clone_from(&volume.owner_id);
    }
    if options.dry_run {
        let step = choose(client, existing, request).await?;
        println!("The data of this volume would be replaced:\n{}", step.describe());
        for service in existing.iter().flat_map(|it| &it.services) {
            println!("Service {service} must be stopped for that.");
        }
        return plan::rehearse(client, &[step], &options.identity, options.purge).await;
    }
    // Otherwise the listing would come from the other volume's node, which may see another directory.
    if request.of == name || !request.node.is_empty() {
        request = choose(client, existing, request).await?.request;
    }
    if existing.is_none() {
        create(client, name.clone(), Vec::new(), false, 0).await?;
    }
    let request =
        v1::RestoreVolume { identity: options.identity, undo: undo_options(options.purge), ..request.into() };
    let backup = StoredBackup::from(download(client, request).await?);
    report_restored(&name, &backup);
    if let Some(volume) = existing.filter(|_| !backup.is_incomplete) {
        for other in mounted_with(volume, "", &list_all(client).await.unwrap_or_default()) {
            eprintln!(
                "note: volume {0}, which is mounted together with {name}, is unchanged. To restore it to the same \
                 instant: swarmctl volume restore --force {0} {1}",
                other.name, backup.name
            );
        }
    }
    Ok(())
}

async fn choose(client: &Client, existing: Option<&v1::Volume>, request: v1::RestoreStep) -> Result<Step> {
    let mut source = Source::list(client, request).await?;
    if let Some(volume) = existing.filter(|it| it.name == source.request.of) {
        source = source.for_volume(volume, Some(volume), &[]);
    }
    Ok(plan::choose_all(&[source], Strictness::Lenient)?.remove(0))
}
