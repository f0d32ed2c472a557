//! Runs a plan from the client, for clusters before state format 16.

use std::time::{Duration, Instant};

use swarm_model::VolumeHold;
use swarm_proto::v1;
use swarm_proto::v1::start_restore_request::Target;
use tokio::sync::Semaphore;
use tonic::Code;

use super::run::Restore;
use crate::commands::volume::backup::download;
use crate::commands::volume::undo::resume_schedule;
use crate::connection::client::Client;
use crate::connection::older_managers;
use crate::connection::task_stream::undo::undo_id;
use crate::failure::Result;

/// Time for the node to report the restored volumes, and for the managers to elect a leader.
const FINISH_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
static PARALLEL_RESTORES: Semaphore = Semaphore::const_new(4);

pub(super) async fn run(restore: &mut Restore<'_>) -> Result<()> {
    let _turn = PARALLEL_RESTORES.acquire().await;
    let (client, v1::StartRestoreRequest { steps, undo, identity, target, .. }) =
        (restore.client, restore.request.clone());
    let is_held = matches!(target, Some(Target::StopTimeout(_)))
        && older_managers::has_format(client, VolumeHold::FORMAT).await?;
    let restored: Vec<String> = steps.iter().map(|it| it.name.clone()).collect();
    for step in steps {
        let (staged, hold) =
            (matches!(target, Some(Target::NewOwner(_))), is_held.then(undo_id).unwrap_or_default());
        download(
            client,
            v1::RestoreVolume { identity: identity.clone(), undo: undo.clone(), staged, hold, ..step.into() },
        )
        .await?;
        restore.finished += 1;
    }
    if let Some(Target::NewOwner(v1::NewOwner { node, name, epoch, empty })) = target {
        return assign_volumes(client, v1::FinishRestoreRequest { name, node, restored, empty, epoch }).await;
    }
    for volume in client.list_volumes().await?.into_iter().filter(|it| restored.contains(&it.name)) {
        resume_schedule(client, &volume.name, volume.backups.filter(|it| it.is_paused || it.made_at == 0))
            .await;
    }
    Ok(())
}

/// Assigns the volumes to the new node. Retries, because a new leader rejects this until the nodes report.
async fn assign_volumes(client: &Client, request: v1::FinishRestoreRequest) -> Result<()> {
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
