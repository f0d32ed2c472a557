//! Fills a new volume with the data of a transient mount. The node reads the directory, because the client may run on
//! another machine or lack the permission to read what containers wrote.

use std::fs::File;
use std::io::{self, BufReader, Seek, Write};
use std::path::Path;

use swarm_compose::cluster;
use swarm_model::{Stack, SystemFields};
use swarm_proto::task_stream::CHUNK_BYTES;
use swarm_proto::v1;

use super::archive::directory_entries;
use super::outputs::{MountPeriod, Outputs};
use super::pending_copies::{PendingCopy, warn_of_lost_schedule};
use super::snapshot::Snapshot;
use super::stamp::{PathScan, UploadStamp};
use super::{Workspace, has_entry, import_request, list_volumes};
use crate::client::Client;
use crate::failure::{Failure, Result};
use crate::task_stream::copy;

pub struct InheritedData {
    pub source: PendingCopy,
    desired: cluster::Volume,
    archive: File,
    schedule: Option<v1::BackupSchedule>,
}

impl InheritedData {
    /// Returns `None` if the directory is empty, or was deleted with its checkout.
    pub async fn read(
        client: &Client,
        volume: &v1::Volume,
        desired: &cluster::Volume,
        period: MountPeriod,
    ) -> Result<Option<Self>> {
        let Some(directory) = &volume.directory else { return Ok(None) };
        if !has_entry(client, volume, |_| true).await? {
            eprintln!(
                "warning: {} is empty or no longer exists, so volume {} starts without the data of earlier containers",
                directory.path, volume.name
            );
            return Ok(None);
        }
        eprintln!("{}: initializing volume from {}", volume.name, directory.path);
        let mut archive = tempfile::tempfile().map_err(|error| {
            Failure::failed(format!("cannot create a temporary file in {}", std::env::temp_dir().display()))
                .cause(error.to_string())
                .hint(format!("set TMPDIR to a directory with free space for a copy of {}", directory.path))
        })?;
        archive.write_all(directory_entries(&desired.missing_directories)?.get_ref())?;
        let mut writer = archive.try_clone()?;
        let read =
            copy::read_volume(client, volume.name.clone(), move |it| io::copy(it, &mut writer).map(drop));
        read.await.map_err(|it| it.with_subject(&format!("cannot copy {} to TMPDIR", directory.path)))?;
        archive.rewind()?;
        let schedule = manual_schedule(volume).cloned();
        let source = PendingCopy {
            volume: volume.name.clone(),
            labels: volume.labels.clone(),
            node_id: directory.node_id.clone(),
            path: directory.path.clone(),
            period,
            has_schedule: schedule.is_some(),
        };
        Ok(Some(Self { source, desired: desired.clone(), archive, schedule }))
    }

    pub async fn fill(self, client: &Client, workspace: &Workspace, spec: &v1::StackSpec) -> Result<()> {
        let Self { source: PendingCopy { volume: name, period, .. }, desired, archive, schedule } = self;
        let Some(mut volume) = spec.volumes.iter().find(|it| it.name == name).cloned() else { return Ok(()) };
        volume.labels.insert(Stack::LABEL.to_owned(), spec.name.clone());
        // A directory that the client cannot read gets no record, so deployments report that its edits are not copied.
        if let Some(path) = desired.seed_path.as_deref().map(Path::new) {
            let scan = PathScan::new(Some(path), workspace.location_hash, UploadStamp::default());
            volume.labels.set_upload_stamp(scan.ok().map(|it| it.current.encode()).as_ref());
            let outputs = Outputs::new(&path.to_string_lossy(), period);
            let is_output =
                |file: &Path| path.join(file).symlink_metadata().is_ok_and(|it| outputs.contains(file, &it));
            let snapshot = Snapshot::from_directory(path, &desired.missing_directories).ok().flatten();
            volume
                .labels
                .set_upload_hashes(snapshot.map(|it| it.hashes_with_outputs(is_output).encode()).as_ref());
        }
        client.volumes().create(volume).await?;
        let existing = list_volumes(client).await?;
        let import = v1::ImportVolume { only_if_empty: true, ..import_request(spec, &name, &existing) };
        let mut archive = BufReader::with_capacity(CHUNK_BYTES, archive);
        let filled =
            copy::import(client, import, move |mut writer| io::copy(&mut archive, &mut writer).map(drop));
        filled.await.map_err(|failure| failure.with_subject(&format!("volume {name}")))?;
        if schedule.is_some() {
            let request = v1::SetBackupsRequest { name: name.clone(), backups: schedule };
            if let Err(status) = client.volumes().set_backups(request).await {
                warn_of_lost_schedule(&name, status.message());
            }
        }
        Ok(())
    }
}

/// Returns the volume's active backup schedule, unless the Compose file declares it and so sets it again.
pub fn manual_schedule(volume: &v1::Volume) -> Option<&v1::BackupSchedule> {
    volume.backups.as_ref().filter(|it| it.declared_by.is_empty() && !it.is_paused)
}
