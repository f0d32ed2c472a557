//! `volume restore` for a volume whose node is down or removed. All volumes that are mounted together are restored on another node
//! first. Only then does that node become their owner.

use std::collections::BTreeSet;

use swarm_model::restore::plan::Strictness;
use swarm_proto::v1;
use swarm_proto::v1::start_restore_request::Target;

use super::restore::RestoreOptions;
use super::{get_any_volume, list_all};
use crate::commands::restore::plan::{self, Source};
use crate::commands::restore::run::{CONTINUES_WARNING, Restore, report_restored};
use crate::connection::client::Client;
use crate::display::interrupt;
use crate::display::prompt::confirm;
use crate::failure::{Failure, FailureCode, Result};

/// Whether the node that holds the volume is down or removed.
pub fn is_lost(volume: &v1::Volume) -> bool {
    let is_reachable_owner = |copy: &v1::VolumeCopy| {
        copy.node_id == volume.owner_id
            && !copy.node_hostname.is_empty()
            && matches!(copy.node_state(), v1::NodeState::Ready | v1::NodeState::Unknown)
    };
    !volume.removed && !volume.owner_id.is_empty() && !volume.copies.iter().any(is_reachable_owner)
}

/// Restores all lost volumes. A failure for one group of volumes does not stop the others. `template` has the node, the location
/// for volumes without a schedule, and whether to overwrite.
pub(super) async fn run_all(
    client: &Client,
    template: v1::RestoreStep,
    empty: &[String],
    options: &RestoreOptions,
) -> Result<()> {
    let volumes = list_all(client).await?;
    let lost: Vec<&v1::Volume> = volumes.iter().filter(|volume| is_lost(volume)).collect();
    if let Some(other) = empty.iter().find(|name| lost.iter().all(|volume| volume.name != **name)) {
        return Err(Failure::usage(format!(
            "invalid --empty {other}: not a volume on a lost node (one that is down or removed)"
        )));
    }
    let (mut done, mut failed) = (BTreeSet::new(), Vec::new());
    for volume in &lost {
        if !done.insert(volume.name.clone()) {
            continue;
        }
        let before = done.clone();
        if let Err(failure) = restore_group(client, volume, &template, empty, options, &mut done).await {
            if failure.code == FailureCode::Usage {
                return Err(failure);
            }
            eprintln!("{}", failure.with_subject(&format!("volume {}", volume.name)));
            failed.extend(
                lost.iter()
                    .map(|it| it.name.as_str())
                    .filter(|it| *it == volume.name || (done.contains(*it) && !before.contains(*it))),
            );
        }
    }
    for volume in &volumes {
        let is_unknown = |copy: &&v1::VolumeCopy| {
            copy.node_id == volume.owner_id && copy.node_state() == v1::NodeState::Unknown
        };
        if let Some(owner) = volume.copies.iter().find(is_unknown).filter(|_| !is_lost(volume)) {
            eprintln!(
                "cannot restore volume {} yet: the managers do not know whether its node {} is down; retry shortly",
                volume.name, owner.node_hostname
            );
            failed.push(&volume.name);
        }
    }
    if !failed.is_empty() {
        return Err(Failure::failed(format!("volumes that were not restored: {}", failed.join(", ")))
            .hint("fix the errors above and repeat the command; until then, a service that uses these volumes can start only with fallback files"));
    }
    if lost.is_empty() {
        println!(
            "No volume is on a lost node (one that is down or removed), so there is nothing to restore."
        );
    }
    Ok(())
}

/// Restores the volumes that are mounted together with `volume`, and adds them to `done`.
async fn restore_group(
    client: &Client,
    volume: &v1::Volume,
    template: &v1::RestoreStep,
    empty: &[String],
    options: &RestoreOptions,
    done: &mut BTreeSet<String>,
) -> Result<()> {
    let name = volume.name.clone();
    let request =
        v1::PlanRestoreRequest { name: name.clone(), node: template.node.clone(), empty: Vec::new() };
    let group = client.volumes().plan_restore(request).await?.into_inner().volumes;
    done.extend(group.iter().cloned());
    let empty = empty.iter().filter(|name| group.contains(name)).cloned().collect();
    let mut place = template.place.clone();
    for name in &group {
        if place.is_none() {
            place = scheduled_location(client, name).await?;
        }
    }
    // The request has no volume name, so every volume in the group is restored from the newest shared instant.
    run(client, volume, v1::RestoreStep { place, ..template.clone() }, empty, options).await
}

async fn scheduled_location(client: &Client, name: &str) -> Result<Option<v1::BackupPlace>> {
    Ok(get_any_volume(client, name).await?.backups.and_then(|schedule| schedule.place))
}

/// Restores `requested`, and matching backups of the volumes that are mounted with it, except those in `empty`.
pub(super) async fn run(
    client: &Client,
    volume: &v1::Volume,
    requested: v1::RestoreStep,
    empty: Vec<String>,
    options: &RestoreOptions,
) -> Result<()> {
    let name = volume.name.clone();
    let request =
        v1::PlanRestoreRequest { name: name.clone(), node: requested.node.clone(), empty: empty.clone() };
    let plan = client.volumes().plan_restore(request).await?.into_inner();
    if !requested.replace {
        check_no_old_copy(client, &plan).await?;
    }
    let sources =
        find_backups(client, v1::RestoreStep { node: plan.node_id.clone(), ..requested }, &plan).await?;
    let (steps, hostname) = (plan::choose_all(&sources, Strictness::Lenient)?, &plan.node_hostname);
    eprintln!("These volumes will be restored on {hostname}, without the writes after their backups:");
    steps.iter().for_each(|step| eprintln!("{}", step.describe()));
    empty.iter().for_each(|name| eprintln!("  {name}  starts EMPTY"));
    confirm_losses(&name, &plan, options.yes || options.dry_run).await?;
    if options.dry_run {
        return plan::rehearse(client, &steps, &options.identity, options.purge).await;
    }
    let owner = v1::NewOwner { node: plan.node_id, name: name.clone(), epoch: volume.epoch, empty };
    let mut restore =
        Restore::new(client, &steps, Some(Target::NewOwner(owner)), &options.identity, options.purge);
    let result = tokio::select! {
        result = restore.run() => result,
        () = interrupt::wait_for_ctrl_c() => {
            if restore.end().await.is_err_and(|it| it.code == FailureCode::Unreachable) {
                eprintln!("{CONTINUES_WARNING}");
            }
            std::process::exit(interrupt::EXIT_INTERRUPTED)
        }
    };
    let retry = format!("repeat the command with --node {hostname} --force");
    result.map_err(|failure| match restore.failed_step() {
        _ if failure.has_hint() => failure,
        Some(step) => {
            let failure =
                failure.with_subject(&format!("cannot restore volume {} on {hostname}", step.request.name));
            if restore.finished_steps().is_empty() { failure } else { failure.hint(&retry) }
        }
        None => failure
            .with_subject(&format!("the backup was copied to {hostname}, but the restore did not finish"))
            .hint(format!("check swarmctl volume ls; if the volume's node is still lost, {retry}")),
    })?;
    steps.iter().for_each(|step| report_restored(&step.request.name, &step.backup));
    println!("volume {name} is now on {hostname}, and its services start there");
    Ok(())
}

/// Lists the backups of `named`, and then those of the plan's other volumes. Their location is that of their schedule, or
/// else that of `named`.
async fn find_backups(
    client: &Client,
    named: v1::RestoreStep,
    plan: &v1::RestorePlan,
) -> Result<Vec<Source>> {
    let (mut sources, specs) = (Vec::new(), client.list_service_specs().await?);
    for name in &plan.volumes {
        let volume = get_any_volume(client, name).await?;
        let own = plan::scheduled_request(&volume);
        let request = match *name == named.name {
            true => named.clone(),
            false => v1::RestoreStep {
                place: own.place.or_else(|| named.place.clone()),
                node: named.node.clone(),
                replace: named.replace,
                ..own
            },
        };
        let original = (request.of == *name).then_some(&volume);
        let source = Source::list(client, request).await?.for_volume(&volume, original, &specs);
        if source.facts.backups.is_empty() {
            let problem = match source.request.place {
                None => "the volume has no backup schedule, and --from is not set",
                Some(_) => "the backup location contains no backups of this volume",
            };
            return Err(Failure::failed(format!("found no backup of volume {}", source.request.of))
                .cause(problem)
                .hint(format!(
                    "if the volume has no backup, add --empty {name} to start with an empty volume"
                )));
        }
        sources.push(source);
    }
    sources.sort_by_key(|it| it.request.name != named.name);
    Ok(sources)
}

async fn check_no_old_copy(client: &Client, plan: &v1::RestorePlan) -> Result<()> {
    let host = &plan.node_hostname;
    for name in &plan.volumes {
        let is_old = |copy: &v1::VolumeCopy| copy.node_id == plan.node_id && copy.bytes != Some(0);
        if get_any_volume(client, name).await?.copies.iter().any(is_old) {
            return Err(Failure::failed(format!("{host} already has a copy of volume {name}"))
                .cause(
                    "that copy may contain data that was never backed up, unless an interrupted \
                     restore created it",
                )
                .hint(format!(
                    "save the copy with swarmctl volume export --node {host} {name}, then add \
                     --force to overwrite it"
                )));
        }
    }
    Ok(())
}

async fn confirm_losses(name: &str, plan: &v1::RestorePlan, yes: bool) -> Result<()> {
    let lost = &plan.lost_hostname;
    if !lost.is_empty() {
        println!(
            "{lost} is down and may have newer data in {}. The services will not use that data, \
             even if {lost} returns. The data is not deleted; to retrieve it later: swarmctl volume \
             export --node {lost} {name}",
            plan.volumes.join(", ")
        );
    }
    for data in &plan.left_behind {
        println!("{data} is not restored: the service starts WITHOUT that data.");
    }
    confirm(yes || (lost.is_empty() && plan.left_behind.is_empty())).await
}
