//! `volume restore` for a volume whose node is down or removed. All volumes that are mounted together are restored on another node
//! first. Only then does that node become their owner.

use std::time::{Duration, Instant};

use swarm_proto::v1;
use tonic::Code;

use super::backup::{download, find, report_restored};
use super::get;
use crate::client::Client;
use crate::commands::recovery::confirm;
use crate::failure::{Failure, Result};

/// Time for the node to report the restored volumes, and for the managers to elect a leader.
const FINISH_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Whether the volume's owner is down or removed.
pub fn is_lost(volume: &v1::Volume) -> bool {
    let is_reachable_owner = |copy: &v1::VolumeCopy| {
        copy.node_id == volume.owner_id
            && !copy.node_hostname.is_empty()
            && matches!(copy.node_state(), v1::NodeState::Ready | v1::NodeState::Unknown)
    };
    !volume.removed && !volume.owner_id.is_empty() && !volume.copies.iter().any(is_reachable_owner)
}

/// Restores `wanted`, and the newest backups of the volumes that are mounted with it, except those in `empty`.
pub async fn run(
    client: &Client,
    volume: &v1::Volume,
    wanted: v1::RestoreVolume,
    empty: Vec<String>,
    yes: bool,
) -> Result<()> {
    let name = volume.name.clone();
    let request =
        v1::PlanRestoreRequest { name: name.clone(), node: wanted.node.clone(), empty: empty.clone() };
    let plan = client.volumes().plan_restore(request).await?.into_inner();
    let wanted = v1::RestoreVolume { node: plan.node_id.clone(), staged: true, ..wanted };
    let restores = with_other_volumes(client, wanted, &plan).await?;
    confirm_losses(&name, &plan, yes)?;
    let v1::RestorePlan { node_id: node, node_hostname: hostname, volumes: restored, .. } = plan;
    let retry = format!("repeat the command with --node {hostname} --force");
    let mut backups = Vec::new();
    for restore in restores {
        let volume = restore.name.clone();
        let backup = download(client, restore).await.map_err(|failure| {
            let failure = failure.about(&format!("cannot restore volume {volume} on {hostname}"));
            if backups.is_empty() { failure } else { failure.next(&retry) }
        })?;
        backups.push((volume, backup));
    }
    let request = v1::FinishRestoreRequest { name: name.clone(), node, restored, empty, epoch: volume.epoch };
    finish(client, request).await.map_err(|failure| {
        failure
            .about(&format!("the backup is on {hostname}, but the restore did not finish"))
            .next(format!("check swarmctl volume ls; if the volume's node is still lost, {retry}"))
    })?;
    for (volume, backup) in &backups {
        report_restored(volume, backup);
    }
    println!("volume {name} is now on {hostname}, and its services start there");
    Ok(())
}

/// Each other volume comes from its schedule's location, or else from the same location as `first`. Checks that it has a backup.
async fn with_other_volumes(
    client: &Client,
    first: v1::RestoreVolume,
    plan: &v1::RestorePlan,
) -> Result<Vec<v1::RestoreVolume>> {
    let mut restores = vec![first.clone()];
    for name in plan.volumes.iter().filter(|name| **name != first.name) {
        let scheduled = get(client, name).await?.backups.and_then(|schedule| schedule.place);
        let place = scheduled.or_else(|| first.place.clone());
        let list = v1::ListBackups { name: name.clone(), node: first.node.clone(), place: place.clone() };
        let problem = match find(client, list).await {
            Ok(backups) => backups.is_empty().then(|| "its backup location is empty".to_owned()),
            Err(failure) => Some(failure.in_a_line()),
        };
        if let Some(problem) = problem {
            let what =
                format!("found no backup of volume {name}, which is mounted together with {}", first.name);
            let next = format!("if it has no backup, add --empty {name} to start with an empty volume");
            return Err(Failure::failed(what).why(problem).next(next));
        }
        let (name, of) = (name.clone(), name.clone());
        restores.push(v1::RestoreVolume { name, of, place, backup: String::new(), ..first.clone() });
    }
    Ok(restores)
}

fn confirm_losses(name: &str, plan: &v1::RestorePlan, yes: bool) -> Result<()> {
    let lost = &plan.lost_hostname;
    if !lost.is_empty() {
        println!(
            "{lost} is down and may have newer data in {}. The services will not use that data, even if {lost} returns. It is \
             not deleted: swarmctl volume export --node {lost} {name}",
            plan.volumes.join(", ")
        );
    }
    for data in &plan.left_behind {
        println!("{data} is not restored: the service starts WITHOUT that data.");
    }
    confirm(yes || (lost.is_empty() && plan.left_behind.is_empty()))
}

/// Retries refusals too, because a new leader refuses until the nodes have reported to it.
async fn finish(client: &Client, request: v1::FinishRestoreRequest) -> Result<()> {
    let deadline = Instant::now() + FINISH_TIMEOUT;
    loop {
        match client.volumes().finish_restore(request.clone()).await {
            Err(status)
                if matches!(status.code(), Code::Unavailable | Code::FailedPrecondition)
                    && Instant::now() < deadline =>
            {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            answer => return Ok(answer.map(drop)?),
        }
    }
}
