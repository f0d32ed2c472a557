//! Stores backups of the cluster state in a backup location, as an encrypted tar archive with one backup file.
//!
//! The file itself is not encrypted with the unlock key, so that rotating that key cannot make the backups unreadable.
//! It exists only in memory until the worker has encrypted it.

use std::io;
use std::path::PathBuf;

use swarm_backup::{Backup, BackupOperation, Credentials, Destination, Job, Retention, Worker};
use swarm_manager_core::api::{
    CaptureState, GetSecrets, ReadSecret, RecordClusterBackup, check_cluster_backup,
};
use swarm_model::{BackupLocation, BackupSchedule, Cluster, Principal};
use swarm_proto::task_stream::CHUNK_BYTES;
use swarm_proto::v1;
use tonic::Status;

use crate::backup;
use crate::operations::{OperationError, Operations};

/// The start of the name under which the backups are stored. No volume name starts with an underscore.
pub const NAME_PREFIX: &str = "_cluster";
const FILE_NAME: &str = "cluster.backup";

impl Operations {
    /// Stores a backup. If the location is that of the schedule, the backup counts as the schedule's last one.
    pub(in crate::server) async fn store_cluster_backup(
        &self,
        settings: &BackupSchedule,
    ) -> Result<v1::ClusterBackups, Status> {
        check_cluster_backup(settings).map_err(OperationError::from)?;
        let cluster = self.query(&Principal::Manager, GetSecrets).await?;
        let destination = self.backup_destination(&cluster, &settings.location).await?;
        let capture = self.query(&Principal::Manager, CaptureState).await?;
        let at_micros = self.engine.clock().now().as_micros();
        let store = async {
            let pack = move || {
                let mut file = Vec::new();
                backup::write(&capture, None, None, &mut |bytes| {
                    file.extend(bytes);
                    true
                })?;
                pack(&file, at_micros)
            };
            let archive = tokio::task::spawn_blocking(pack).await??;
            let BackupSchedule { keep: last, keep_daily: daily, keep_weekly: weekly, .. } = *settings;
            let task = BackupOperation::Put {
                at_micros,
                retention: (last > 0).then_some(Retention { last, daily, weekly }),
                recipients: settings.recipients.clone(),
                expected_bytes: archive.len() as u64,
                is_incomplete: false,
            };
            let mut worker = Worker::start(&Job { destination, name: directory(&cluster), task }).await?;
            for chunk in archive.chunks(CHUNK_BYTES) {
                worker.send_chunk(chunk).await?;
            }
            worker.finish(None).await
        };
        let stored = store.await.map_err(|error| self.location_error(&error))?;
        if let Some(reason) = &stored.undeleted {
            tracing::warn!(reason, "backed up the cluster state, but cannot delete its old backups");
        }
        if cluster.backups.as_ref().is_some_and(|schedule| schedule.location == settings.location) {
            self.command(Principal::Manager, RecordClusterBackup(None)).await?;
        }
        let warning = stored.undeleted.unwrap_or_default();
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
    format!("{NAME_PREFIX}-{}", cluster.id)
}

fn pack(file: &[u8], at_micros: u64) -> io::Result<Vec<u8>> {
    let mut header = tar::Header::new_gnu();
    header.set_size(file.len() as u64);
    header.set_mode(0o600);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(at_micros / 1_000_000);
    let mut archive = tar::Builder::new(Vec::new());
    archive.append_data(&mut header, FILE_NAME, file)?;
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
    }
}
