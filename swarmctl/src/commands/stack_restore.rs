//! `stack restore`: restores the volumes of a stack from its own backups, or from those of another stack.

pub mod volumes;

use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;

use super::recovery::confirm;
use super::time_flag;
use super::volume::backup::{self, instants};
use super::volume::hold::Hold;
use crate::cli::StackRestoreArgs;
use crate::client::Client;
use crate::failure::{Failure, Result};
use crate::output::{rfc3339, time_ago};
use crate::task_stream::undo::CONTINUED_ID;
use crate::task_stream::{copy, undo};
use volumes::{Inventory, VolumePair};

/// The restore of one volume.
struct Step {
    request: v1::RestoreVolume,
    backup: v1::Backup,
    /// The volume's schedule, if it waits for an operator's decision because the volume started empty.
    held_schedule: Option<v1::BackupSchedule>,
    host_path: Option<String>,
}

pub async fn run(client: &Client, args: &StackRestoreArgs) -> Result<()> {
    crate::older_managers::require_format(client, 14, "stack restore").await?;
    let (target, source) = (&args.name, args.of.as_ref().unwrap_or(&args.name));
    let services = client.list_services().await?;
    let inventory = Inventory {
        specs: services.iter().filter_map(|service| service.spec.clone()).collect(),
        volumes: backup::all_volumes(client).await?,
    };
    let mut steps = plan(client, args, &inventory, source).await?;
    continue_unfinished_restore(&inventory.volumes, &mut steps);
    if steps.is_empty() {
        return Err(Failure::failed(format!(
            "no backups of stack {source} were found for stack {}",
            args.name
        ))
        .hint("check the name of the stack, or give the backups' location with --from PLACE"));
    }

    let is_user =
        |spec: &&v1::ServiceSpec| steps.iter().any(|step| volumes::mounts_volume(spec, &step.request.name));
    let users = inventory.specs.iter().filter(is_user).map(|it| &it.name).collect();
    let hold = Hold::plan(client, &users, args.timeout).await?;
    print_plan(target, &steps, &hold.services);
    for Step { request, .. } in &steps {
        backup::check_restorable(client, request).await.map_err(|failure| {
            failure.with_subject(&format!("nothing was changed; cannot restore volume {}", request.name))
        })?;
    }
    if args.dry_run {
        return Ok(());
    }
    confirm(args.yes)?;
    // Without --at, a second attempt could select a backup of the half-restored data.
    let newest = steps.iter().map(|step| step.backup.at).max().unwrap_or(0);
    let request = v1::HoldVolumesRequest {
        operation: v1::VolumeOperation::Restore.into(),
        volumes: steps.iter().map(|step| step.request.name.clone()).collect(),
        arguments: repeat_arguments(args, newest),
        ..Default::default()
    };
    let advice = format!("repeat the command with {}", at_flag(newest));
    hold.run(request, &advice, async |hold| restore_volumes(client, &steps, hold).await).await?;
    println!("stack {target} was restored from the backups of stack {source}");
    Ok(())
}

/// Adopts the ID of an interrupted restore of the same volumes, so that one undo takes back both attempts.
fn continue_unfinished_restore(volumes: &[v1::Volume], steps: &mut [Step]) {
    let is_restored = |volume: &v1::Volume| steps.iter().any(|step| step.request.name == volume.name);
    let Some(id) = volumes.iter().find(|it| is_restored(it)).map(|it| &it.unfinished_restore) else { return };
    if !id.is_empty() && volumes.iter().all(|it| is_restored(it) == (it.unfinished_restore == *id)) {
        let id = CONTINUED_ID.get_or_init(|| id.clone());
        steps.iter_mut().flat_map(|step| &mut step.request.undo).for_each(|undo| undo.id.clone_from(id));
    }
}

fn repeat_arguments(args: &StackRestoreArgs, at: u64) -> Vec<String> {
    let identity = args.identity.as_ref().map(|path| path.display().to_string());
    let store = &args.store;
    let options = [
        ("of", args.of.as_ref()),
        ("from", args.from.as_ref()),
        ("endpoint", Some(&store.endpoint)),
        ("region", Some(&store.region)),
        ("secret", Some(&store.secret)),
        ("identity", identity.as_ref()),
    ];
    let options = options
        .into_iter()
        .filter_map(|(name, value)| Some([format!("--{name}"), value.filter(|it| !it.is_empty())?.clone()]));
    let flags = format!(
        "{} {} --yes{}",
        args.name,
        at_flag(at),
        if args.allow_partial { " --allow-partial" } else { "" }
    );
    flags.split(' ').map(str::to_owned).chain(options.flatten()).collect()
}

fn print_plan(target: &str, steps: &[Step], running: &[String]) {
    println!("The data of these volumes of stack {target} will be replaced:");
    for Step { request, backup, .. } in steps {
        println!(
            "  {}  from backup {} of {} ({})",
            request.name,
            backup.name,
            request.of,
            time_ago(backup.at)
        );
    }
    if !running.is_empty() {
        println!("These services will be stopped meanwhile: {}", running.join(", "));
    }
}

/// Chooses a backup for each volume, and prints the reason for each volume that keeps its data.
async fn plan(
    client: &Client,
    args: &StackRestoreArgs,
    inventory: &Inventory,
    source: &str,
) -> Result<Vec<Step>> {
    let until = args
        .at
        .as_deref()
        .map(|at| time_flag::parse_micros("--at", at.trim_end_matches("-scheduled")))
        .transpose()?;
    let from = args.from.as_deref().map(|from| backup::parse_location(from, &args.store)).transpose()?;
    let identity = backup::read_identity(args.identity.as_deref())?;
    let (pairs, skipped) = inventory.pair_volumes(&args.name, source, args.allow_partial)?;
    skipped.iter().for_each(|reason| eprintln!("warning: {reason}"));
    let mut steps = Vec::new();
    for group in volumes::mounted_together(pairs) {
        let mut owners = group.iter().map(|pair| &pair.target.owner_id);
        let node = owners.find(|id| !id.is_empty()).cloned().unwrap_or_default();
        let (mut found, mut missing) = (Vec::new(), Vec::new());
        for pair in group {
            match find_backups(client, &pair, from.as_ref(), &node).await? {
                Some((_, backups))
                    if args.allow_partial && !backups.iter().any(|it| instants::is_usable(it, until)) =>
                {
                    missing.push(pair);
                }
                Some((place, mut backups)) => {
                    if until.is_none() {
                        skip_backups_of_new_data(&pair, &mut backups);
                    }
                    found.push((pair, place, backups));
                }
                None => missing.push(pair),
            }
        }
        report_missing(&missing, found.first().map(|it| &it.0).filter(|_| !args.allow_partial))?;
        let chosen = choose_backups(&found, until)?;
        for ((pair, place, _), backup) in found.into_iter().zip(chosen) {
            if backup.encrypted && identity.is_empty() {
                let text =
                    format!("the backup of {} from {} is encrypted", pair.source_name, rfc3339(backup.at));
                return Err(Failure::usage(text).hint("add --identity FILE, with the key from age-keygen"));
            }
            let request = v1::RestoreVolume {
                name: pair.target.name.clone(),
                node: node.clone(),
                place: Some(place),
                of: pair.source_name,
                backup: backup.name.clone(),
                replace: true,
                identity: identity.clone(),
                undo: undo::undo_options(args.purge),
                ..Default::default()
            };
            let held_schedule = pair.target.backups.clone().filter(|it| it.is_paused || it.made_at == 0);
            steps.push(Step {
                request,
                backup,
                held_schedule,
                host_path: pair.target.directory.as_ref().map(|it| it.path.clone()),
            });
        }
    }
    check_host_paths(client, steps, args.allow_partial).await
}

/// Warns about volumes without a backup. Fails if they are mounted together with `restored`.
fn report_missing(missing: &[VolumePair<'_>], restored: Option<&VolumePair<'_>>) -> Result<()> {
    for VolumePair { target, source_name, .. } in missing {
        if let Some(other) = restored {
            return Err(Failure::failed(format!(
                "volume {} is mounted together with {}, but no backup of {source_name} was found",
                target.name, other.target.name
            ))
            .hint(
                "nothing was changed; to restore only the volumes that have backups, add --allow-partial",
            ));
        }
        eprintln!("warning: volume {} keeps its data: no backup of {source_name} was found", target.name);
    }
    Ok(())
}

/// While a schedule is held, the volume has started empty, and manual backups made since then lack the earlier data.
fn skip_backups_of_new_data(pair: &VolumePair<'_>, backups: &mut Vec<v1::Backup>) {
    let is_held = |volume: &&v1::Volume| volume.backups.as_ref().is_some_and(|it| it.made_at == 0);
    let Some(created_at) =
        pair.source.filter(is_held).and_then(|it| it.meta.as_ref()).map(|it| it.created_at)
    else {
        return;
    };
    let is_of_new_data = |backup: &v1::Backup| !backup.scheduled && backup.at >= created_at;
    if backups.iter().any(is_of_new_data) && backups.iter().any(|it| it.at < created_at) {
        eprintln!(
            "warning: skipping the manual backups made since volume {} started empty; --at selects one",
            pair.source_name
        );
        backups.retain(|backup| !is_of_new_data(backup));
    }
}

/// Chooses the backups of volumes that are mounted together. Fails if their last shared instant is outdated.
fn choose_backups(
    found: &[(VolumePair<'_>, v1::BackupPlace, Vec<v1::Backup>)],
    until: Option<u64>,
) -> Result<Vec<v1::Backup>> {
    let lists: Vec<(&str, &[v1::Backup])> = found.iter().map(|it| (&*it.0.source_name, &it.2[..])).collect();
    let lags = found.iter().map(|(pair, ..)| instants::max_lag(pair.source.unwrap_or(pair.target)));
    let choice = instants::choose(&lists, until, lags.max().unwrap_or(0)).map_err(|failure| {
        failure.hint("see swarmctl volume backups VOLUME; with --allow-partial, such a volume keeps its data")
    })?;
    if let Some(at) = choice.outdated_instant {
        let names = lists.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
        return Err(Failure::failed(format!(
            "the last backups of volumes {names} from one instant are from {}, but much newer backups exist",
            rfc3339(at)
        ))
        .hint(format!(
            "nothing was changed; add {} to restore that instant, or use swarmctl volume restore for each volume",
            at_flag(at)
        )));
    }
    choice.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    Ok(choice.backups)
}

fn at_flag(micros: u64) -> String {
    format!("--at {}.{:06}", micros / 1_000_000, micros % 1_000_000)
}

/// Lists the backups for a volume, as `node` sees them. Returns `None` if there are none and no schedule promises any.
async fn find_backups(
    client: &Client,
    pair: &VolumePair<'_>,
    from: Option<&v1::BackupPlace>,
    node: &str,
) -> Result<Option<(v1::BackupPlace, Vec<v1::Backup>)>> {
    // If the source volume no longer exists, the target was probably deployed from the same Compose file.
    let scheduled = pair.source.unwrap_or(pair.target).backups.as_ref().and_then(|it| it.place.as_ref());
    let Some(place) = from.or(scheduled) else { return Ok(None) };
    let (name, node) = (pair.source_name.clone(), node.to_owned());
    let request =
        v1::ListBackups { name, node, place: Some(place.clone()), may_be_empty: true, ..Default::default() };
    let listed = backup::fetch_backups(client, request).await;
    let backups =
        listed.map_err(|it| it.with_subject(&format!("cannot list the backups of {}", pair.source_name)))?;
    let is_expected = pair.source.is_some_and(|source| source.backups.is_some());
    Ok((is_expected || !backups.is_empty()).then(|| (place.clone(), backups)))
}

async fn restore_volumes(client: &Client, steps: &[Step], hold: &str) -> Result<()> {
    for (done, Step { request, .. }) in steps.iter().enumerate() {
        let subject =
            format!("cannot restore volume {} ({done} of {} are restored)", request.name, steps.len());
        let restored =
            backup::download(client, v1::RestoreVolume { hold: hold.to_owned(), ..request.clone() }).await;
        backup::report_restored(&request.name, &restored.map_err(|failure| failure.with_subject(&subject))?);
    }
    for Step { request, held_schedule, .. } in steps {
        resume_schedule(client, &request.name, held_schedule.clone()).await;
    }
    Ok(())
}

/// Sets a schedule again, because its volume now has the data that is worth a backup.
pub async fn resume_schedule(client: &Client, name: &str, backups: Option<v1::BackupSchedule>) {
    if backups.is_some()
        && let Err(status) =
            client.volumes().set_backups(v1::SetBackupsRequest { name: name.to_owned(), backups }).await
    {
        eprintln!("warning: cannot resume the backups of volume {name}: {}", status.message());
    }
}

/// Sorts the steps so that a directory is restored before the volumes inside it, and asks the nodes whether each host
/// path may be replaced.
async fn check_host_paths(client: &Client, mut steps: Vec<Step>, allow_partial: bool) -> Result<Vec<Step>> {
    if steps.is_empty() || !crate::older_managers::has_format(client, swarm_model::TrashTerms::FORMAT).await?
    {
        return Ok(steps);
    }
    steps.sort_by(|one, other| other.host_path.cmp(&one.host_path));
    let mut accepted: Vec<Step> = Vec::new();
    for mut step in steps {
        step.request.together = accepted.iter().map(|it| it.request.name.clone()).collect();
        let v1::RestoreVolume { name, node, together, .. } = step.request.clone();
        let check = What::ImportVolume(v1::ImportVolume {
            name: name.clone(),
            node,
            together,
            dry_run: true,
            ..Default::default()
        });
        match if step.host_path.is_some() { copy::request(client, check).await.err() } else { None } {
            None => accepted.push(step),
            Some(failure) if allow_partial => {
                eprintln!("warning: volume {name} keeps its data: {}", failure.to_one_line())
            }
            Some(failure) => {
                return Err(failure
                    .with_subject(&format!("cannot restore volume {name}"))
                    .hint("nothing was changed; to restore the other volumes, add --allow-partial"));
            }
        }
    }
    if accepted.is_empty() {
        return Err(Failure::failed(
            "none of the volumes with a backup can be restored; nothing was changed",
        ));
    }
    accepted.sort_by(|one, other| one.host_path.cmp(&other.host_path));
    Ok(accepted)
}
