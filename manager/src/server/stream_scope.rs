//! Limits the requests of task streams to the caller's scope. The leader looks up the requested task as the caller.

use swarm_manager_core::api::KeepKnownTasks;
use swarm_model::Principal;
use swarm_proto::SCOPED_TRAILER;
use swarm_proto::v1::begin_task_stream::What;
use tonic::Status;
use tonic::metadata::MetadataValue;

use crate::operations::Operations;

/// Rejects the requests of a scoped caller that concern a whole node, and removes foreign tasks from the others.
pub(super) async fn limit_request(
    operations: &Operations,
    by: &Principal,
    what: &mut What,
) -> Result<(), Status> {
    let Some(scope) = by.scope() else { return Ok(()) };
    let action = match what {
        What::Stats(stats) => {
            let tasks = stats.task_ids.iter().filter_map(|id| id.parse().ok()).collect();
            let tasks = operations.query(by, KeepKnownTasks(tasks)).await?;
            stats.task_ids = tasks.iter().map(ToString::to_string).collect();
            return Ok(());
        }
        What::PruneNode(_) => "prune a node's caches",
        What::ExamineNetworks(_) => "examine a node's networks",
        What::ComparePaths(_) | What::CopyVolumeToHost(_) | What::Docker(_) => "access a node's paths",
        // These name one task.
        What::Exec(_)
        | What::Attach(_)
        | What::Kill(_)
        | What::Signal(_)
        | What::Restart(_)
        | What::Pause(_)
        | What::SetStopTimeout(_)
        | What::Connect(_)
        | What::CopyIn(_)
        | What::CopyOut(_)
        | What::Top(_)
        // The node shows only the entries of the caller.
        | What::ListTrash(_)
        // `backups` and `builds` limit these.
        | What::ExportVolume(_)
        | What::ImportVolume(_)
        | What::BackUpVolume(_)
        | What::ListBackups(_)
        | What::RestoreVolume(_)
        | What::Build(_)
        | What::FetchLayers(_) => return Ok(()),
    };
    let mut status = Status::permission_denied(format!("cannot {action}: your access is limited to {scope}"));
    status.metadata_mut().insert(SCOPED_TRAILER, MetadataValue::from_static("1"));
    Err(status)
}
