//! Delivers a changed directory that services only read, whatever its size. The node replaces the files while the tasks
//! run, and refuses if the volume has anything but its last upload.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use swarm_compose::cluster;
use swarm_model::{Delivery, FullUpload};
use swarm_proto::v1;
use swarm_proto::v1::begin_task_stream::What;

use super::Workspace;
use super::advice::VolumeAdvice;
use super::archive::{UploadProgress, pack};
use super::edits::{CopyMethod, PendingEdits};
use super::record::UploadRecord;
use super::snapshot::Snapshot;
use super::volume_mounts::{self, VolumeMount};
use crate::connection::client::Client;
use crate::connection::task_stream::copy;
use crate::connection::task_stream::undo::undo_options;
use crate::deploy::directory_stats::DirectoryStats;
use crate::failure::{Failure, Result};

pub fn is_only_read(stack: &cluster::Stack, volume: &str) -> bool {
    !stack.project_paths.values().any(|path| path.is_written && path.volume.as_deref() == Some(volume))
}

/// Reads the whole directory.
pub fn describe(path: &Path, missing_directories: &BTreeSet<String>) -> io::Result<FullUpload> {
    let stats = DirectoryStats::scan(path)?;
    let newest =
        stats.last_modified.and_then(|at| at.duration_since(std::time::UNIX_EPOCH).ok()).unwrap_or_default();
    let digest = Snapshot::digest(path, missing_directories)?;
    Ok(FullUpload {
        newest_micros: newest.as_micros().try_into().unwrap_or(u64::MAX),
        bytes: stats.bytes,
        digest,
    })
}

pub struct Mirror {
    request: v1::ImportVolume,
    last: Option<FullUpload>,
    /// The number of the rollback that this upload supersedes.
    rollback: u64,
    missing_directories: BTreeSet<String>,
}

impl Mirror {
    /// Fails if the node would refuse the upload.
    pub async fn plan(
        client: &Client,
        (volume, desired): (&v1::Volume, &cluster::Volume),
        last: Option<FullUpload>,
        mounts: &[VolumeMount],
    ) -> Result<Self> {
        let first = UploadRecord::first(volume).stamp;
        let mirror = v1::import_volume::Mirror {
            uploaded_at: last
                .map_or(first.taken_at.as_micros().try_into().unwrap_or(0), |it| it.newest_micros),
            uploaded_bytes: last.map(|it| it.bytes).or((!first.has_files).then_some(0)),
            mount_points: mounts.iter().flat_map(VolumeMount::mount_points).collect(),
            delivery: None,
        };
        let request = v1::ImportVolume {
            name: volume.name.clone(),
            replace: true,
            undo: undo_options(false),
            mirror: Some(mirror),
            ..Default::default()
        };
        copy::request(client, What::ImportVolume(v1::ImportVolume { dry_run: true, ..request.clone() }))
            .await?;
        let rollback = volume.file_rollback.map_or(0, |it| it.rollback);
        Ok(Self { request, last, rollback, missing_directories: desired.missing_directories.clone() })
    }

    pub async fn upload(self, client: &Client, directory: String, record: &mut UploadRecord) -> Result<()> {
        let Self { mut request, last, rollback, missing_directories } = self;
        let full = describe(Path::new(&directory), &missing_directories)?;
        (record.stamp.full_upload, record.stamp.replaced) = (Some(full), record.stamp.replaced.or(last));
        let delivery = last.map(|before| Delivery { before, after: full, rollback });
        request.mirror.get_or_insert_default().delivery = delivery.as_ref().map(Into::into);
        record.uploaded_hashes =
            Snapshot::from_directory(Path::new(&directory), &missing_directories)?.map(|it| it.hashes());
        let progress = UploadProgress {
            volume: request.name.clone(),
            sent_bytes: 0,
            total_bytes: full.bytes,
            next_report: None,
        };
        copy::import(client, request, move |out| {
            pack(Path::new(&directory), &missing_directories, out, progress)
        })
        .await
    }
}

/// Only the node knows whether it has restored the earlier files, so the directory is sent even if it is unchanged. The
/// deployment then ends the order in any case.
pub async fn plan_after_rollback(
    client: &Client,
    workspace: &Workspace,
    (volume, desired): (&v1::Volume, &cluster::Volume),
    order: v1::Delivery,
    mut record: UploadRecord,
) -> Result<PendingEdits> {
    let restored: FullUpload = order.after.and_then(|it| it.try_into().ok()).unwrap_or_default();
    let mounts = volume_mounts::list(client, volume).await?;
    let mut planned = Err(Failure::failed("a deployed service can write to the volume"));
    for last in [Some(restored), record.stamp.full_upload] {
        if planned.is_err() && mounts.iter().all(|it| it.is_read_only) {
            planned = Mirror::plan(client, (volume, desired), last, &mounts).await;
        }
    }
    (record.stamp.replaced, record.stamp.rollback) = (Some(restored), order.rollback);
    match planned {
        Ok(mirror) => {
            let (directory, method) =
                (desired.seed_path.clone().unwrap_or_default(), CopyMethod::Mirror(Box::new(mirror)));
            Ok(PendingEdits {
                volume: volume.clone(),
                directory,
                files: vec!["all files".into()],
                method,
                record,
            })
        }
        Err(rejection) => {
            let advice = VolumeAdvice { stack: &workspace.stack, volume };
            workspace.warn_undelivered(advice, &advice.not_copied(&rejection.to_one_line()));
            record.stamp.full_upload = Some(restored);
            record.forget_files();
            record.stamp.replaced = record.stamp.full_upload;
            Ok(PendingEdits::record_only(volume, record))
        }
    }
}
