//! `stack restore`: restores the volumes of a stack from its own backups, or from those of another stack.

pub mod volumes;

use swarm_model::Timestamp;
use swarm_model::restore::plan::{Strictness, mounted_together};
use swarm_proto::convert::WireField;
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use swarm_proto::v1::start_restore_request::Target;

use super::restore::plan::{self, Source, Step, at_flag};
use super::restore::run::{Restore, report_restored};
use super::time_flag;
use super::volume::backup;
use super::volume::hold::Hold;
use crate::cli::StackRestoreArgs;
use crate::connection::client::Client;
use crate::connection::task_stream::copy;
use crate::connection::task_stream::undo::CONTINUED_ID;
use crate::display::prompt::confirm;
use crate::failure::{Failure, FailureCode, Result};
use volumes::{Inventory, VolumePair};

pub async fn run(client: &Client, args: &StackRestoreArgs) -> Result<()> {
    let (target, source) = (&args.name, args.of.as_ref().unwrap_or(&args.name));
    let services = client.list_services().await?;
    let inventory = Inventory {
        specs: services.iter().filter_map(|service| service.spec.clone()).collect(),
        volumes: backup::all_volumes(client).await?,
    };
    let identity = backup::read_identity(args.identity.as_deref())?;
    let steps = plan(client, args, &inventory, source).await?;
    plan::check_identity(&steps, &identity).map_err(|mut failure| {
        failure.code = FailureCode::Usage;
        failure
    })?;
    let steps = check_host_paths(client, steps, &inventory.volumes, args.allow_partial).await?;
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
    plan::rehearse(client, &steps, &identity, args.purge).await?;
    if args.dry_run {
        return Ok(());
    }
    confirm(args.yes).await?;
    // An earlier restore may have advanced while the backups were read.
    continue_unfinished_restore(&client.list_volumes().await?, &steps);
    // Without --at, a second attempt could select a backup of the half-restored data.
    let newest = steps.iter().map(|step| step.backup.at).max().unwrap_or_default();
    let request = v1::HoldVolumesRequest {
        operation: v1::VolumeOperation::Restore.into(),
        volumes: steps.iter().map(|step| step.request.name.clone()).collect(),
        arguments: repeat_arguments(args, newest),
        ..Default::default()
    };
    let advice = format!("repeat the command with {}", at_flag(newest));
    let restore = Restore::new(
        client,
        &steps,
        Some(Target::StopTimeout(args.timeout.to_wire())),
        &identity,
        args.purge,
    );
    hold.run(request, &advice, async || restore_volumes(restore, steps.len()).await).await?;
    println!("stack {target} was restored from the backups of stack {source}");
    Ok(())
}

/// Adopts the ID of an interrupted restore of the same volumes, so that one undo takes back both attempts.
fn continue_unfinished_restore(volumes: &[v1::Volume], steps: &[Step]) {
    let is_restored = |volume: &v1::Volume| steps.iter().any(|step| step.request.name == volume.name);
    let Some(id) = volumes.iter().find(|it| is_restored(it)).map(|it| &it.unfinished_restore) else { return };
    if !id.is_empty() && volumes.iter().all(|it| is_restored(it) == (it.unfinished_restore == *id)) {
        CONTINUED_ID.get_or_init(|| id.clone());
    }
}

fn repeat_arguments(args: &StackRestoreArgs, at: Timestamp) -> Vec<String> {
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
    steps.iter().for_each(|step| println!("{}", step.describe()));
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
        .transpose()?
        .map(Timestamp::from_micros);
    let from = args.from.as_deref().map(|from| backup::parse_location(from, &args.store)).transpose()?;
    let (pairs, skipped) = inventory.pair_volumes(&args.name, source, args.allow_partial)?;
    skipped.iter().for_each(|reason| eprintln!("warning: {reason}"));
    let mut steps = Vec::new();
    for group in mounted_together(pairs, |it| &it.target.services) {
        let mut owners = group.iter().map(|pair| &pair.target.owner_id);
        let node = owners.find(|id| !id.is_empty()).cloned().unwrap_or_default();
        let (mut sources, mut missing, mut restored) = (Vec::new(), Vec::new(), None);
        for VolumePair { target, source_name, source } in &group {
            // If the source volume no longer exists, the target was probably deployed from the same Compose file.
            let place = from.clone().or(plan::scheduled_request(source.unwrap_or(target)).place);
            let request = v1::RestoreStep {
                name: target.name.clone(),
                of: source_name.clone(),
                node: node.clone(),
                place,
                replace: true,
                ..Default::default()
            };
            sources.push(Source::list(client, request).await?.for_volume(target, *source, &inventory.specs));
        }
        for ((pair, source), step) in
            group.into_iter().zip(&sources).zip(plan::choose(&sources, until, Strictness::Strict)?)
        {
            let is_expected =
                pair.source.is_some_and(|it| it.backups.is_some()) || !source.facts.backups.is_empty();
            match step {
                Some(step) => {
                    steps.push(step);
                    restored.get_or_insert(pair);
                }
                None if is_expected && !args.allow_partial => {
                    return Err(source.no_backup_error(until).hint("see swarmctl volume backups VOLUME; with --allow-partial, such a volume keeps its data"));
                }
                None => missing.push(pair),
            }
        }
        report_missing(&missing, restored.as_ref().filter(|_| !args.allow_partial))?;
    }
    Ok(steps)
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

async fn restore_volumes(mut restore: Restore<'_>, count: usize) -> Result<()> {
    let result = restore.run().await;
    let finished = restore.finished_steps();
    finished.iter().for_each(|step| report_restored(&step.request.name, &step.backup));
    result.map_err(|failure| match restore.failed_step().filter(|_| !failure.has_hint()) {
        Some(step) => failure.with_subject(&format!(
            "cannot restore volume {} ({} of {count} are restored)",
            step.request.name,
            finished.len()
        )),
        None => failure,
    })
}

/// Sorts the steps so that a directory is restored before the volumes inside it, and asks the nodes whether each host
/// path may be replaced.
async fn check_host_paths(
    client: &Client,
    mut steps: Vec<Step>,
    volumes: &[v1::Volume],
    allow_partial: bool,
) -> Result<Vec<Step>> {
    if steps.is_empty() {
        return Ok(steps);
    }
    let host_path =
        |step: &Step| Some(&volumes.iter().find(|it| it.name == step.request.name)?.directory.as_ref()?.path);
    steps.sort_by_key(|it| std::cmp::Reverse(host_path(it)));
    let mut accepted: Vec<Step> = Vec::new();
    for mut step in steps {
        step.request.together = accepted.iter().map(|it| it.request.name.clone()).collect();
        let v1::RestoreStep { name, node, together, .. } = step.request.clone();
        let check = What::ImportVolume(v1::ImportVolume {
            name: name.clone(),
            node,
            together,
            dry_run: true,
            ..Default::default()
        });
        match if host_path(&step).is_some() { copy::request(client, check).await.err() } else { None } {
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
    accepted.sort_by_key(host_path);
    Ok(accepted)
}
