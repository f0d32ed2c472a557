//! The requests that replace a volume's data or use the trash. This module keeps containers away from the data meanwhile.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use swarm_model::{DataRules, HostSource, TrashCause, check_volume_name};
use swarm_proto::convert::WireField;
use swarm_proto::v1 as wire;
use swarm_proto::v1::from_task::Message as TaskReply;
use tokio::sync::mpsc;
use tonic::Status;

use super::volume::{receive_archive, send_result, send_started};
use super::{StreamContext, StreamHalves, send_message};
use crate::executor::Executor;
use crate::volumes::replace::{Content, OldData, Replacement};
use crate::volumes::trash::{DataLayout, DataLocation, Entry, spare_bytes};
use crate::volumes::{LockPurpose, MAX_COUNTED_FILES, VolumeStore};

/// After this long, a listing of the trash measures no further entries.
const MEASURE_TIME_BUDGET: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IfNotEmpty {
    Fail,
    Replace,
    /// Keep the existing content and report success.
    Skip,
}

/// The node, and the leader's instructions for the volume of a stream.
#[derive(Clone)]
pub struct DataAccess {
    pub executor: Arc<dyn Executor>,
    pub source: Option<HostSource>,
    pub rules: Box<DataRules>,
    pub hold: super::hold::HoldReporter,
}

impl DataAccess {
    pub fn replacement<'a>(&'a self, volume: &'a str, cause: TrashCause) -> Replacement<'a> {
        Replacement::new(volume, self.source.as_ref(), &self.rules, cause)
    }

    /// Returns the template for [`send_receipt`]. A client that sends no undo options may not know that reply.
    pub fn receipt(&self, volume: &str, undo: Option<&wire::UndoOptions>) -> Option<wire::TrashReceipt> {
        let retention = self.rules.trash.as_ref().map_or(Duration::ZERO, |it| it.terms.retention);
        let retention_ms = retention.as_millis().try_into().unwrap_or(u64::MAX);
        undo.map(|_| wire::TrashReceipt { volume: volume.to_owned(), is_kept: false, retention_ms })
    }

    pub fn store(&self) -> io::Result<&VolumeStore> {
        self.executor.volumes().ok_or_else(|| io::Error::other("volumes are not supported on this node"))
    }

    /// Runs the checks of [`Self::replace`] that do not depend on the volume's tasks.
    pub fn check(&self, request: &Replacement<'_>) -> io::Result<DataLocation> {
        check_volume_name(request.volume).map_err(io::Error::other)?;
        request.source.map_or(Ok(()), |it| self.executor.check_disk_mounted(it.path.as_ref()))?;
        self.store()?.check_replacement(request)
    }

    /// Like [`Self::check`]. Returns `None` if the disk cannot be examined, which does not prevent the restore.
    pub fn check_restore(&self, volume: &str) -> io::Result<Option<wire::TrashSpace>> {
        let target = self.check(&self.replacement(volume, TrashCause::Restore))?;
        let examine = || {
            Some(wire::TrashSpace {
                device: target.container().metadata().ok()?.dev(),
                spare_bytes: spare_bytes(target.container()).ok()?,
                incoming_bytes: 0,
                has_data: !target.is_empty().ok()?,
                is_trash_enabled: self.rules.trash.as_ref().is_some_and(|it| !it.terms.retention.is_zero()),
            })
        };
        Ok(examine())
    }

    pub fn replace(
        &self,
        request: &Replacement<'_>,
        content: Content<'_>,
        if_not_empty: IfNotEmpty,
    ) -> io::Result<OldData> {
        let (store, name) = (self.store()?, request.volume);
        let lock = self.executor.volume_locks().acquire(name, LockPurpose::Import)?;
        let target = self.check(request)?;
        if if_not_empty == IfNotEmpty::Skip
            && store.check_identity(name).and_then(|()| target.is_empty()).map(|it| !it)?
        {
            return Ok(OldData::NotRemoved);
        }
        let check_unused = |target: &DataLocation| {
            let in_store = store.directory().join(name);
            let paths = [&*target.path, &in_store, target.host_path.as_ref().map_or(&*in_store, Path::new)];
            let is_mounted = self
                .executor
                .mounted_sources()?
                .iter()
                .any(|it| paths.iter().any(|path| it.starts_with(path)));
            let rejection = if is_mounted && request.mirror.is_none() {
                "is in use by a running task: nothing was changed"
            } else if if_not_empty != IfNotEmpty::Replace && !target.is_empty()? {
                "is not empty; to replace its contents, add --force"
            } else {
                return Ok(());
            };
            Err(io::Error::other(format!("volume {name} {rejection}")))
        };
        check_unused(&target)?;
        let old_data = store.replace(request, content, |now| {
            let guard = request.mirror.is_none().then(|| lock.block_starts()).transpose()?;
            check_unused(now)?;
            self.hold.report_blocking(wire::HoldEvent::Replacing, name).map(|()| guard)
        })?;
        if let Err(error) = self.hold.report_blocking(wire::HoldEvent::Replaced, name) {
            tracing::warn!(volume = name, %error, "cannot report that a volume was replaced");
        }
        Ok(old_data)
    }

    fn list_trash(&self, request: &wire::ListTrash) -> io::Result<Vec<wire::TrashEntry>> {
        let Some(trash) = self.executor.volumes().map(VolumeStore::trash) else { return Ok(Vec::new()) };
        for key in &request.purge {
            let claim = trash.take(key, &self.rules.access)?;
            tracing::info!(
                volume = claim.entry.record.volume,
                "purging removed data at an operator's request"
            );
            claim.delete()?;
        }
        let started = Instant::now();
        let to_wire = |entry: Entry| {
            let slot = trash
                .slot_path(&entry)
                .filter(|_| request.with_sizes && started.elapsed() < MEASURE_TIME_BUDGET);
            let size = slot.and_then(|slot| swarm_runtime::stored_bytes(&slot, MAX_COUNTED_FILES).ok());
            wire::TrashEntry {
                volume: entry.record.volume.clone(),
                metadata: entry.record.metadata.to_wire(),
                cause: entry.record.cause.to_wire(),
                remaining_ms: entry.remaining(SystemTime::now()).as_millis().try_into().unwrap_or(u64::MAX),
                bytes: size.and_then(|(bytes, is_complete)| is_complete.then_some(bytes)),
                host_path: entry.record.target.host_path.to_wire(),
                is_file: entry.record.target.layout == DataLayout::File,
                key: entry.key,
            }
        };
        Ok(trash.list(&self.rules.access).into_iter().rev().map(to_wire).collect())
    }
}

/// Replaces the volume's content with the incoming archive, or with an entry of the trash.
pub async fn import(
    node: &StreamContext,
    request: wire::ImportVolume,
    data: DataAccess,
    (mut inbound, outbound): StreamHalves,
) -> Result<(), Status> {
    let wire::ImportVolume { name, replace, only_if_empty, undo, trash_key, dry_run, mirror, .. } = request;
    let if_not_empty = match (replace, only_if_empty) {
        (true, _) => IfNotEmpty::Replace,
        (false, true) => IfNotEmpty::Skip,
        (false, false) => IfNotEmpty::Fail,
    };
    send_started(node, &name, &outbound).await;
    let receipt = data.receipt(&name, undo.as_ref());
    let done = receive_archive(&mut inbound, &outbound, move |chunks| {
        let (cause, content) = match (&mirror, trash_key.as_str()) {
            (Some(_), _) => (TrashCause::Upload, Content::Archive(Box::new(chunks))),
            (None, "") => (TrashCause::Import, Content::Archive(Box::new(chunks))),
            (None, key) => (TrashCause::Undo, Content::Trashed(key)),
        };
        let request = Replacement { mirror: mirror.as_ref(), ..data.replacement(&name, cause) };
        if dry_run && cause == TrashCause::Undo {
            data.store()?.trash().hold(&trash_key, &data.rules.access)?;
        }
        match dry_run {
            true => data.check(&request).map(|_| OldData::NotRemoved),
            false => data.replace(&request, content, if_not_empty),
        }
    });
    let Some(done) = done.await? else { return Ok(()) };
    send_result(send_receipt(done, receipt, &outbound).await, (inbound, outbound)).await
}

pub async fn send_receipt(
    done: io::Result<OldData>,
    receipt: Option<wire::TrashReceipt>,
    outbound: &mpsc::Sender<wire::FromTask>,
) -> io::Result<()> {
    let old_data = done?;
    if let Some(receipt) = receipt.filter(|_| old_data != OldData::NotRemoved) {
        let receipt = wire::TrashReceipt { is_kept: old_data == OldData::InTrash, ..receipt };
        send_message(outbound, TaskReply::TrashReceipt(receipt)).await;
    }
    Ok(())
}

pub async fn list_trash(
    request: wire::ListTrash,
    data: DataAccess,
    halves: StreamHalves,
) -> Result<(), Status> {
    let listed = tokio::task::spawn_blocking(move || data.list_trash(&request))
        .await
        .map_err(io::Error::other)
        .flatten();
    for entry in listed.iter().flatten() {
        send_message(&halves.1, TaskReply::TrashEntry(entry.clone())).await;
    }
    send_result(listed.map(drop), halves).await
}
