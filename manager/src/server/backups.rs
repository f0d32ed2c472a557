//! Prepares the requests for volume backups, restores, exports and imports, which agents carry out.

mod node_request;
mod restores;
mod scheduled;

use swarm_manager_core::api::{
    AccessHold, AccessTarget, CheckBackupAccess, GetFile, GetSecrets, ReadSecret, Replacement,
    VolumeAccessKind,
};
use swarm_model::{BackupLocation, Constraint, FileKind, Principal};
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;
use tonic::Status;

use super::grpc_status::from_convert_error;
use crate::operations::{Operations, VolumeStreamRequest};

/// Converts a stream request that concerns a volume. Returns `None` for other requests.
pub fn volume_request(
    what: &What,
    stream: &str,
    manager: &str,
) -> Result<Option<VolumeStreamRequest>, Status> {
    let read = |backup_location: &Option<v1::BackupPlace>| -> Result<Option<BackupLocation>, Status> {
        let backup_location = backup_location
            .as_ref()
            .ok_or_else(|| Status::invalid_argument("a backup location is required"))?;
        Ok(Some(backup_location.try_into().map_err(from_convert_error)?))
    };
    let (volume, node, access, backup_location, pre_backup) = match what {
        What::ExportVolume(it) => (&it.name, &it.node, Some(VolumeAccessKind::Export), None, None),
        What::ImportVolume(it) if it.dry_run => (&it.name, &it.node, None, None, None),
        What::ListTrash(it) => (&String::new(), &it.node, None, None, None),
        What::ImportVolume(it) => (&it.name, &it.node, Some(VolumeAccessKind::Import), None, None),
        What::BackUpVolume(it) => {
            (&it.name, &it.node, Some(VolumeAccessKind::BackUp), read(&it.place)?, it.before.clone())
        }
        What::RestoreVolume(it) => {
            (&it.name, &it.node, Some(VolumeAccessKind::Restore), read(&it.place)?, None)
        }
        What::CopyVolumeToHost(v1::CopyVolumeToHost { name, directory, .. }) => {
            let directory =
                directory.as_ref().ok_or_else(|| Status::invalid_argument("a host path is required"))?;
            (name, &directory.node_id, Some(VolumeAccessKind::Export), None, None)
        }
        What::ListBackups(it) => (&it.name, &it.node, None, read(&it.place)?, None),
        What::Exec(_)
        | What::Attach(_)
        | What::Connect(_)
        | What::CopyOut(_)
        | What::CopyIn(_)
        | What::Stats(_)
        | What::Top(_)
        | What::ExamineNetworks(_)
        | What::ComparePaths(_)
        | What::Docker(_)
        | What::FetchLayers(_)
        | What::PruneNode(_)
        | What::Kill(_)
        | What::Signal(_)
        | What::Restart(_)
        | What::Pause(_)
        | What::SetStopTimeout(_)
        | What::Build(_) => return Ok(None),
    };
    Ok(Some(VolumeStreamRequest {
        volume: volume.clone(),
        node: node.clone(),
        access,
        is_staged_restore: matches!(what, What::RestoreVolume(it) if it.staged),
        replacement: replacement(what)?,
        hold: hold(what, stream),
        target: access_target(what)?,
        backups: backup_location.map(|location| CheckBackupAccess {
            volume: if let What::RestoreVolume(it) = what { it.of.clone() } else { volume.clone() },
            location,
        }),
        users: match what {
            What::ImportVolume(it) => super::services::valid_specs(it.users.clone()),
            _ => Vec::new(),
        },
        constraints: match what {
            What::ImportVolume(it) => parse_constraints(&it.constraints)?,
            _ => Vec::new(),
        },
        pre_backup_command: pre_backup.map(TryInto::try_into).transpose().map_err(from_convert_error)?,
        stream_id: stream.to_owned(),
        manager: manager.to_owned(),
    }))
}

fn access_target(what: &What) -> Result<AccessTarget, Status> {
    let What::ImportVolume(import) = what else { return Ok(AccessTarget::Volume) };
    match (&import.stored_copy, &import.mirror) {
        (None, None) => Ok(AccessTarget::Volume),
        (None, Some(_)) => Ok(AccessTarget::Files),
        (Some(_), None) if !import.dry_run => Ok(AccessTarget::StoredCopy),
        (Some(_), _) => {
            Err(Status::invalid_argument("stored_copy cannot be combined with mirror or dry_run"))
        }
    }
}

/// Returns the data that the request replaces, or whose replacement it checks.
fn replacement(what: &What) -> Result<Option<Replacement>, Status> {
    let (volume, undo, together) = match what {
        What::ImportVolume(it) => (&it.name, it.undo.clone(), it.together.clone()),
        What::RestoreVolume(it) => (&it.name, it.undo.clone(), it.together.clone()),
        What::CopyVolumeToHost(it) => (&it.name, it.undo.clone(), Vec::new()),
        What::ListBackups(it) if !it.restore_into.is_empty() => (&it.restore_into, None, it.together.clone()),
        _ => return Ok(None),
    };
    Ok(Some(Replacement { volume: volume.clone(), undo: super::volumes::undo_options(undo)?, together }))
}

/// A file-by-file import and a staged restore need no hold, because no task writes to their target.
fn hold(what: &What, stream: &str) -> Option<AccessHold> {
    let id = match what {
        What::ImportVolume(it) if !it.dry_run && it.mirror.is_none() => &it.hold,
        What::RestoreVolume(it) if !it.staged => &it.hold,
        _ => return None,
    };
    Some(if id.is_empty() { AccessHold::New(stream.to_owned()) } else { AccessHold::OfClient(id.clone()) })
}

fn parse_constraints(texts: &[String]) -> Result<Vec<Constraint>, Status> {
    let parsed = texts.iter().map(|text| Constraint::parse(text));
    parsed.collect::<Result<_, _>>().map_err(|error| Status::invalid_argument(error.to_string()))
}

/// Adds the credentials and allowed paths that the agent needs for the backup location, for this call only. Values from
/// the operator are overwritten.
pub async fn add_backup_access(
    operations: &Operations,
    by: &Principal,
    what: &mut What,
) -> Result<(), Status> {
    let location = match what {
        What::BackUpVolume(it) => {
            it.now = operations.engine.clock().now().as_micros();
            // A manual backup deletes nothing, and does not count towards the retention of the original cluster.
            if operations.query(&Principal::Manager, GetSecrets).await?.rebuild.is_some() {
                it.keep = 0;
            }
            &mut it.place
        }
        What::RestoreVolume(it) => &mut it.place,
        What::ListBackups(it) => &mut it.place,
        _ => return Ok(()),
    };
    let Some(location) = location else { return Ok(()) };
    location.bind_paths.clone_from(&operations.query(&Principal::Manager, GetSecrets).await?.bind_paths);
    location.credentials = match location.secret.as_str() {
        "" => Default::default(),
        secret => {
            let readable = operations.query(by, GetFile(FileKind::Secret, secret.to_owned())).await?.file;
            operations.query(&Principal::Manager, ReadSecret(readable.id.to_string())).await?.0
        }
    };
    Ok(())
}
