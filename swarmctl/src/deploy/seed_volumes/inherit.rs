//! Fills a new volume with the data of a transient mount. The node reads the directory, because the client may run on
//! another machine or lack the permission to read what containers wrote.

use std::fs::File;
use std::io::{self, BufReader, Seek, Write};
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use swarm_compose::cluster;
use swarm_model::{Stack, SystemFields};
use swarm_proto::task_stream::CHUNK_BYTES;
use swarm_proto::v1;

use super::archive::directory_entries;
use super::snapshot::Snapshot;
use super::stamp::{PathScan, UploadStamp};
use super::{Workspace, has_entry, import_request, list_volumes};
use crate::client::Client;
use crate::failure::Result;
use crate::task_stream::copy;

pub struct InheritedData {
    name: String,
    desired: cluster::Volume,
    archive: File,
    /// Files that were modified since this time count as the output of containers.
    mounted_since: SystemTime,
}

impl InheritedData {
    /// Returns `None` if the directory is empty, or was deleted with its checkout.
    pub async fn read(
        client: &Client,
        volume: &v1::Volume,
        desired: &cluster::Volume,
    ) -> Result<Option<Self>> {
        let Some(directory) = &volume.directory else { return Ok(None) };
        if !has_entry(client, volume, |_| true).await? {
            return Ok(None);
        }
        eprintln!("{}: initializing volume from {}", volume.name, directory.path);
        let mut archive = tempfile::tempfile()?;
        archive.write_all(directory_entries(&desired.missing_directories)?.get_ref())?;
        let mut writer = archive.try_clone()?;
        copy::read_volume(client, volume.name.clone(), move |it| io::copy(it, &mut writer).map(drop)).await?;
        archive.rewind()?;
        let mounted_since = UNIX_EPOCH + Duration::from_micros(volume.directory_since);
        Ok(Some(Self { name: volume.name.clone(), desired: desired.clone(), archive, mounted_since }))
    }

    pub async fn fill(self, client: &Client, workspace: &Workspace, spec: &v1::StackSpec) -> Result<()> {
        let Self { name, desired, archive, mounted_since } = self;
        let Some(mut volume) = spec.volumes.iter().find(|it| it.name == name).cloned() else { return Ok(()) };
        volume.labels.insert(Stack::LABEL.to_owned(), spec.name.clone());
        // A directory that the client cannot read gets no record, so deployments report that its edits are not copied.
        if let Some(path) = desired.seed_path.as_deref().map(Path::new) {
            let scan = PathScan::new(Some(path), workspace.location_hash, UploadStamp::default());
            volume.labels.set_upload_stamp(scan.ok().map(|it| it.current.encode()).as_ref());
            let is_output = |file: &Path| {
                let modified = path.join(file).symlink_metadata().and_then(|it| it.modified());
                modified.is_ok_and(|at| at >= mounted_since)
            };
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
        filled.await.map_err(|failure| failure.with_subject(&format!("volume {name}")))
    }
}
