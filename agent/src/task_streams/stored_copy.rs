//! Copies the directory of a transient mount into the volume store. The directory is only read.

use std::io;
use std::path::Path;
use std::time::UNIX_EPOCH;

use swarm_model::{DataRules, TrashCause, check_volume_name};
use swarm_proto::v1::from_task::Message as TaskReply;
use swarm_proto::v1::import_volume::StoredCopy;
use swarm_proto::v1::{HoldEvent, StoredCopyOutcome, StoredCopyResult};
use tonic::Status;

use super::import::{DataAccess, IfNotEmpty};
use super::volume::send_result;
use super::{StreamHalves, send_message};
use crate::volumes::host_path::ReadableVolume;
use crate::volumes::replace::{Content, Replacement};
use crate::volumes::trash::has_spare_space;

/// An optional copy delays the end of a CI job's command, so it should take only seconds.
const MAX_OPTIONAL_BYTES: u64 = 1 << 30;
const MAX_OPTIONAL_ENTRIES: u64 = 100_000;

pub async fn update(
    name: String,
    request: StoredCopy,
    data: DataAccess,
    halves: StreamHalves,
) -> Result<(), Status> {
    let copied = tokio::task::spawn_blocking(move || {
        check_volume_name(&name).map_err(io::Error::other)?;
        let since = data.store()?.written_since(&name).and_then(|it| it.duration_since(UNIX_EPOCH).ok());
        let written_since = since.and_then(|it| it.as_micros().try_into().ok());
        Ok(StoredCopyResult { outcome: copy(&name, request, &data)?.into(), written_since })
    });
    let result = copied.await.map_err(io::Error::other).flatten();
    if let Ok(result) = &result {
        send_message(&halves.1, TaskReply::StoredCopy(*result)).await;
    }
    send_result(result.map(drop), halves).await
}

fn copy(name: &str, request: StoredCopy, data: &DataAccess) -> io::Result<StoredCopyOutcome> {
    let store = data.store()?;
    let source =
        data.source.as_ref().ok_or_else(|| io::Error::other(format!("volume {name} has no host path")))?;
    data.executor.check_disk_mounted(source.path.as_ref())?;
    store.create_stored_copy(name)?;
    let keep = |outcome| data.hold.report_blocking(HoldEvent::Replaced, name).map(|()| outcome);
    let directory = match ReadableVolume::open(source, store.directory()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return keep(
                store.written_since(name).map_or(StoredCopyOutcome::Unchanged, |_| StoredCopyOutcome::Lost),
            );
        }
        opened => opened?,
    };
    let Some(output) = store.find_output(name, directory.path())? else {
        store.mark_copy_current(name, None)?;
        return keep(StoredCopyOutcome::Unchanged);
    };
    if request.is_optional && !(is_small(directory.path())? && has_spare_space(store.directory())?) {
        return Ok(StoredCopyOutcome::Skipped);
    }
    // Without rules, the earlier copy does not go to the trash.
    let rules = DataRules::default();
    let replacement = Replacement::new(name, None, &rules, TrashCause::Import);
    data.replace(&replacement, Content::CopyOf(directory.path()), IfNotEmpty::Replace)?;
    store.mark_copy_current(name, Some(&output)).map(|()| StoredCopyOutcome::Copied)
}

fn is_small(directory: &Path) -> io::Result<bool> {
    let (bytes, is_complete) = swarm_runtime::stored_bytes(directory, MAX_OPTIONAL_ENTRIES)?;
    Ok(is_complete && bytes <= MAX_OPTIONAL_BYTES)
}
