//! Stores backups of the cluster state in a backup location, as an encrypted tar archive with the backup file and
//! the lists of its image layers and volumes.
//!
//! The file itself is not encrypted with the unlock key, so that rotating that key cannot make the backups unreadable.
//! It exists only in memory until the worker has encrypted it.

use std::io;
use std::path::PathBuf;

use swarm_backup::{
    Backup, BackupOperation, CLUSTER_PREFIX, Credentials, Destination, Job, Layer, LayerSource, PutResult,
    Retention, Worker,
};
use swarm_manager_core::api::{
    CaptureState, GetSecrets, ReadSecret, RecordClusterBackup, StateCapture, check_cluster_backup,
};
use swarm_model::{BackupContents, BackupLocation, BackupSchedule, Cluster, Principal};
use swarm_proto::task_stream::CHUNK_BYTES;
use swarm_proto::v1;
use tonic::Status;

use crate::backup;
use crate::images::ImageSnapshot;
use crate::operations::{OperationError, Operations};
use crate::server::grpc_status::from_convert_error;

const FILE_NAME: &str = "cluster.backup";

/// Only one backup runs at a time, so that none deletes a layer that another has just found in the location.
static BACKUP_LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

impl Operations {
    /// Converts the settings of a request. Images are included as in the schedule, and by default in a new schedule.
    pub(in crate::server) async fn cluster_backup_settings(
        &self,
        wire: v1::BackupSchedule,
    ) -> Result<BackupSchedule, Status> {
        let cluster = self.query(&Principal::Manager, GetSecrets).await?;
        let has_images =
            wire.images.or(cluster.backups.as_ref().map(|it| it.has_images)).unwrap_or(wire.every_ms > 0);
        Ok(BackupSchedule { has_images, ..wire.try_into().map_err(from_convert_error)? })
    }

    /// The first backup of a schedule is made before the schedule exists, so it cannot record the images that it lacks.
    pub(in crate::server) async fn with_missing_images(
        &self,
        mut schedule: BackupSchedule,
    ) -> Result<BackupSchedule, OperationError> {
        if schedule.has_images {
            let images = self.images.snapshot(&self.query(&Principal::Manager, CaptureState).await?).await?;
            schedule.inconsistency = Some(images.summary.incomplete.join(", ")).filter(|it| !it.is_empty());
        }
        Ok(schedule)
    }

    /// Stores a backup. If the location is that of the schedule, the backup counts as the schedule's last one.
    pub(in crate::server) async fn store_cluster_backup(
        &self,
        settings: &BackupSchedule,
    ) -> Result<v1::ClusterBackups, Status> {
        check_cluster_backup(settings).map_err(OperationError::from)?;
        let _only_backup = BACKUP_LOCK.lock().await;
        match self.try_cluster_backup(settings).await {
            // The second attempt fetches those blobs from other managers, or omits their images.
            Err(status) if self.images.discard_damaged_blobs(status.message()).await => {
                self.try_cluster_backup(settings).await
            }
            result => result,
        }
    }

    async fn try_cluster_backup(&self, settings: &BackupSchedule) -> Result<v1::ClusterBackups, Status> {
        let cluster = self.query(&Principal::Manager, GetSecrets).await?;
        let destination = self.backup_destination(&cluster, &settings.location).await?;
        let (mut capture, now) =
            (self.query(&Principal::Manager, CaptureState).await?, self.engine.clock().now());
        if settings.keep > 0 && BackupSchedule::INTERVAL_RANGE.contains(&settings.every) {
            capture = capture.with_cluster_backups(BackupSchedule {
                last_success_at: now,
                failure: None,
                ..settings.clone()
            });
        }
        let images = match settings.has_images {
            true => Some(self.images.snapshot(&capture).await.map_err(OperationError::from)?),
            false => None,
        };
        let BackupSchedule { keep: last, keep_daily: daily, keep_weekly: weekly, .. } = *settings;
        // An older backup may have the only copy of an image that the managers lack.
        let lacks_images = images.as_ref().is_some_and(|it| !it.summary.incomplete.is_empty());
        let last = if lacks_images && last > 0 { u32::MAX } else { last };
        let retention = (last > 0 && cluster.rebuild.is_none()).then_some(Retention { last, daily, weekly });
        let layers: Vec<LayerSource> =
            images.iter().flat_map(|it| layers_of(it, &settings.recipients)).collect();
        let listed = images.as_ref().map(|_| layers.iter().map(|it| it.layer.clone()).collect());
        let at_micros = now.as_micros();
        let incomplete = images.iter().flat_map(|it| it.summary.incomplete.clone()).collect();
        let task = BackupOperation::PutCluster {
            at_micros,
            retention,
            recipients: settings.recipients.clone(),
            layers,
        };
        let stored = store(&Job { destination, name: directory(&cluster), task }, move || {
            pack(&capture, listed, incomplete, at_micros)
        })
        .await;
        let stored = stored.map_err(|error| self.location_error(&error))?;
        let missing_images =
            images.map(|it| it.summary.incomplete.join(", ")).filter(|names| !names.is_empty());
        let missing = missing_images.as_ref().map(|names| {
            format!(
                "no older backup is deleted, because this one lacks images whose data no manager has: {names}"
            )
        });
        let warning = stored.undeleted.into_iter().chain(missing).collect::<Vec<_>>().join("; ");
        if !warning.is_empty() {
            tracing::warn!(warning, "backed up the cluster state with a warning");
        }
        if cluster.backups.as_ref().is_some_and(|schedule| schedule.location == settings.location) {
            self.command(Principal::Manager, RecordClusterBackup { failure: None, missing_images }).await?;
        }
        Ok(v1::ClusterBackups { warning, ..wire_backups(&cluster, vec![stored.backup]) })
    }

    /// Returns the schedule, and the backups in `location`.
    pub(in crate::server) async fn list_cluster_backups(
        &self,
        location: Option<BackupLocation>,
    ) -> Result<v1::ClusterBackups, Status> {
        let cluster = self.query(&Principal::Manager, GetSecrets).await?;
        let Some(location) = location else { return Ok(wire_backups(&cluster, Vec::new())) };
        let destination = self.backup_destination(&cluster, &location).await?;
        let job = Job { destination, name: directory(&cluster), task: BackupOperation::List };
        let listed = async { Worker::start(&job).await?.list().await };
        Ok(wire_backups(&cluster, listed.await.map_err(|error| self.location_error(&error))?))
    }

    async fn backup_destination(
        &self,
        cluster: &Cluster,
        location: &BackupLocation,
    ) -> Result<Destination, Status> {
        Ok(match location.clone() {
            BackupLocation::Directory { path } => Destination::Directory {
                path: path.into(),
                shared: cluster.bind_paths.iter().map(PathBuf::from).collect(),
                protected_path: "/".into(),
            },
            BackupLocation::Bucket { bucket, prefix, endpoint, region, secret } => {
                let content = self.query(&Principal::Manager, ReadSecret(secret.clone())).await?.0;
                let credentials = Credentials::parse(&content).map_err(|reason| {
                    Status::failed_precondition(format!(
                        "secret {secret} does not contain S3 credentials: {reason}"
                    ))
                })?;
                Destination::Bucket { endpoint, region, bucket, prefix, credentials }
            }
        })
    }

    fn location_error(&self, error: &io::Error) -> Status {
        Status::failed_precondition(format!("on the leader, {}: {error}", self.hostname))
    }
}

/// The name includes the cluster's ID, so that a new cluster never deletes the backups of a lost one.
fn directory(cluster: &Cluster) -> String {
    format!("{CLUSTER_PREFIX}{}", cluster.id)
}

fn layers_of(images: &ImageSnapshot, recipients: &[String]) -> impl Iterator<Item = LayerSource> {
    images.blobs.iter().map(|(digest, bytes)| {
        let path = images.content.path(digest);
        // The worker has another working directory.
        LayerSource {
            layer: Layer::new(digest.to_string(), *bytes, recipients),
            path: std::path::absolute(&path).unwrap_or(path),
        }
    })
}

async fn store(
    job: &Job,
    pack: impl FnOnce() -> io::Result<Vec<u8>> + Send + 'static,
) -> io::Result<PutResult> {
    let archive = tokio::task::spawn_blocking(pack).await??;
    let mut worker = Worker::start(job).await?;
    for chunk in archive.chunks(CHUNK_BYTES) {
        worker.send_chunk(chunk).await?;
    }
    worker.finish(None).await
}

/// The state comes first, because released clients read only the first file.
fn pack(
    capture: &StateCapture,
    layers: Option<Vec<Layer>>,
    missing_images: Vec<String>,
    at_micros: u64,
) -> io::Result<Vec<u8>> {
    let mut state = Vec::new();
    backup::write(capture, None, None, &mut |bytes| {
        state.extend(bytes);
        true
    })?;
    let layers = layers.map(|it| serde_json::to_vec(&it)).transpose()?;
    let contents = (BackupContents::FILE, serde_json::to_vec(&capture.contents(missing_images))?);
    let mut archive = tar::Builder::new(Vec::new());
    for (name, content) in
        [(FILE_NAME, state)].into_iter().chain(layers.map(|it| (Layer::LIST_FILE, it))).chain([contents])
    {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(at_micros / 1_000_000);
        archive.append_data(&mut header, name, &content[..])?;
    }
    archive.into_inner()
}

fn wire_backups(cluster: &Cluster, backups: Vec<Backup>) -> v1::ClusterBackups {
    let wire = |backup: Backup| v1::Backup {
        name: backup.name,
        at: backup.at_micros,
        bytes: backup.bytes,
        scheduled: backup.is_scheduled,
        unverified: backup.is_unverified,
        encrypted: backup.is_encrypted,
        ..Default::default()
    };
    v1::ClusterBackups {
        schedule: cluster.backups.as_deref().map(Into::into),
        backups: backups.into_iter().map(wire).collect(),
        directory: directory(cluster),
        warning: String::new(),
        rebuild: cluster.rebuild.as_ref().map(|it| v1::Rebuild {
            backup_at: it.backup_at.as_micros(),
            former_nodes: it.former_nodes.iter().map(Into::into).collect(),
            replacements: it
                .replacements
                .iter()
                .map(|(former, new)| (former.to_string(), new.to_string()))
                .collect(),
        }),
    }
}
