//! `volume restore` for a volume whose node is down or removed. All volumes that are mounted together are restored on another node
//! first. Only then does that node become their owner.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use swarm_proto::v1;
use tonic::Code;

use super::backup::instants;
use super::backup::{download, fetch_backups, report_restored};
use super::{get_any_volume, list_all};
use crate::client::Client;
use crate::commands::recovery::confirm;
use crate::failure::{Failure, Result};
use crate::older_managers::require_format_13;

const FEATURE_DESCRIPTION: &str = "restoring the volume of a lost node";
/// Time for the node to report the restored volumes, and for the managers to elect a leader.
const FINISH_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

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
pub async fn run_all(
    client: &Client,
    template: v1::RestoreVolume,
    empty: &[String],
    yes: bool,
) -> Result<()> {
    require_format_13(client, FEATURE_DESCRIPTION).await?;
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
        if let Err(failure) = restore_group(client, volume, &template, empty, yes, &mut done).await {
            if failure.code == crate::failure::FailureCode::Usage {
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
    template: &v1::RestoreVolume,
    empty: &[String],
    yes: bool,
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
    run(client, volume, v1::RestoreVolume { place, ..template.clone() }, empty, yes).await
}

async fn scheduled_location(client: &Client, name: &str) -> Result<Option<v1::BackupPlace>> {
    Ok(get_any_volume(client, name).await?.backups.and_then(|schedule| schedule.place))
}

/// Restores `requested`, and matching backups of the volumes that are mounted with it, except those in `empty`.
pub async fn run(
    client: &Client,
    volume: &v1::Volume,
    requested: v1::RestoreVolume,
    empty: Vec<String>,
    yes: bool,
) -> Result<()> {
    require_format_13(client, FEATURE_DESCRIPTION).await?;
    let name = volume.name.clone();
    let request =
        v1::PlanRestoreRequest { name: name.clone(), node: requested.node.clone(), empty: empty.clone() };
    let plan = client.volumes().plan_restore(request).await?.into_inner();
    if !requested.replace {
        check_no_old_copy(client, &plan).await?;
    }
    let requested = v1::RestoreVolume { node: plan.node_id.clone(), staged: true, ..requested };
    let restores = with_other_volumes(client, requested, &plan).await?;
    confirm_losses(&name, &plan, yes)?;
    let v1::RestorePlan { node_id: node, node_hostname: hostname, volumes: restored, .. } = plan;
    let retry = format!("repeat the command with --node {hostname} --force");
    let mut backups = Vec::new();
    for restore in restores {
        let volume = restore.name.clone();
        let backup = download(client, restore).await.map_err(|failure| {
            let failure = failure.with_subject(&format!("cannot restore volume {volume} on {hostname}"));
            if backups.is_empty() { failure } else { failure.hint(&retry) }
        })?;
        backups.push((volume, backup));
    }
    let request = v1::FinishRestoreRequest { name: name.clone(), node, restored, empty, epoch: volume.epoch };
    finish_restore(client, request).await.map_err(|failure| {
        failure
            .with_subject(&format!("the backup was copied to {hostname}, but the restore did not finish"))
            .hint(format!("check swarmctl volume ls; if the volume's node is still lost, {retry}"))
    })?;
    for (volume, backup) in &backups {
        report_restored(volume, backup);
    }
    println!("volume {name} is now on {hostname}, and its services start there");
    Ok(())
}

/// Returns the backups that `restore` may use: all of them, or the one that it names, even if that is unverified.
async fn candidates(client: &Client, restore: &v1::RestoreVolume) -> Result<Vec<v1::Backup>> {
    let v1::RestoreVolume { of: name, node, place, backup, .. } = restore.clone();
    let all = fetch_backups(client, v1::ListBackups { name, node, place, ..Default::default() }).await?;
    if backup.is_empty() {
        return Ok(all);
    }
    let named = all.into_iter().find(|it| it.name == backup);
    let named =
        named.ok_or_else(|| Failure::failed(format!("backup {backup} of {} not found", restore.of)))?;
    Ok(vec![v1::Backup { unverified: false, ..named }])
}

/// Adds a restore for each other volume in the plan, after checking that the volume has a backup. The location is that
/// of the volume's schedule, or else that of `named`. The backups are from one instant if possible.
async fn with_other_volumes(
    client: &Client,
    named: v1::RestoreVolume,
    plan: &v1::RestorePlan,
) -> Result<Vec<v1::RestoreVolume>> {
    let mut restores = Vec::from_iter(plan.volumes.contains(&named.name).then(|| named.clone()));
    let mut lists = Vec::new();
    for name in plan.volumes.iter().filter(|name| **name != named.name) {
        let place = scheduled_location(client, name).await?.or_else(|| named.place.clone());
        let list = v1::ListBackups {
            name: name.clone(),
            node: named.node.clone(),
            place: place.clone(),
            may_be_empty: true,
            ..Default::default()
        };
        let failed =
            |failure: Failure| failure.with_subject(&format!("cannot list the backups of volume {name}"));
        let (listed, problem) = match place {
            None => (Vec::new(), "the volume has no backup schedule, and --from is not set"),
            Some(_) => (
                fetch_backups(client, list).await.map_err(failed)?,
                "the backup location contains no backups of this volume",
            ),
        };
        if listed.is_empty() {
            return Err(Failure::failed(format!("found no backup of volume {name}")).cause(problem).hint(
                format!("if the volume has no backup, add --empty {name} to start with an empty volume"),
            ));
        }
        lists.push(listed);
        let (name, of) = (name.clone(), name.clone());
        restores.push(v1::RestoreVolume { name, of, place, backup: String::new(), ..named.clone() });
    }
    if restores.len() < 2 {
        return Ok(restores);
    }
    if restores.len() > lists.len() {
        lists.insert(0, candidates(client, &named).await?);
    }
    let lists: Vec<_> =
        restores.iter().zip(&lists).map(|(restore, list)| (&*restore.of, &list[..])).collect();
    // The operator may name a backup of any age.
    let mut max_lag = if named.backup.is_empty() { 0 } else { u64::MAX };
    for restore in &restores {
        max_lag = max_lag.max(instants::max_lag(&get_any_volume(client, &restore.name).await?));
    }
    let instants::Choice { backups: chosen, warnings, .. } = instants::choose(&lists, None, max_lag)?;
    warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    restores.iter_mut().zip(chosen).for_each(|(restore, backup)| restore.backup = backup.name);
    Ok(restores)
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

fn confirm_losses(name: &str, plan: &v1::RestorePlan, yes: bool) -> Result<()> {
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
    confirm(yes || (lost.is_empty() && plan.left_behind.is_empty()))
}

/// Assigns the volumes to the new node. Retries, because a new leader rejects this until the nodes report.
pub async fn finish_restore(client: &Client, request: v1::FinishRestoreRequest) -> Result<()> {
    let deadline = Instant::now() + FINISH_TIMEOUT;
    loop {
        match client.volumes().finish_restore(request.clone()).await {
            Err(status)
                if matches!(status.code(), Code::Unavailable | Code::FailedPrecondition)
                    && Instant::now() < deadline =>
            {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            response => return Ok(response.map(drop)?),
        }
    }
}
