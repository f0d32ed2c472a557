//! Copies edits of a project directory to the volume that was filled from it, and records the upload.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};

use swarm_proto::v1;

use super::advice::format_paths;
use super::archive::directory_header;
use super::mirror::Mirror;
use super::record::UploadRecord;
use super::volume_mounts::VolumeMount;
use super::{display_path, read_failure};
use crate::connection::client::Client;
use crate::connection::task_stream::copy;
use crate::failure::Result;

/// The two zero blocks at the end of a tar archive.
const TAR_TRAILER_BYTES: u64 = 1024;

/// The local edits to copy to one volume. If `files` is empty, only the record of the last upload is updated.
pub struct PendingEdits {
    pub(super) volume: v1::Volume,
    pub(super) directory: String,
    pub(super) files: Vec<PathBuf>,
    pub(super) method: CopyMethod,
    pub(super) record: UploadRecord,
}

pub(super) enum CopyMethod {
    /// Copies through running tasks. Maps (task ID, mount target) to (path in the volume, path in the mount) pairs.
    Tasks(BTreeMap<(String, String), Vec<(PathBuf, PathBuf)>>),
    /// No container uses the volume, so its export is imported again with the files appended.
    Import(File),
    Mirror(Box<Mirror>),
}

impl CopyMethod {
    /// Assigns each file to a running task that can write it. The error is a file that no task can write.
    pub fn through_tasks<'a>(
        files: &'a [PathBuf],
        mounts: &[VolumeMount],
    ) -> std::result::Result<Self, &'a Path> {
        let mut copies: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for file in files {
            let copy = mounts.iter().find_map(|mount| {
                let below = mount.visible_path(file).filter(|below| !below.as_os_str().is_empty())?;
                Some(((mount.writer_task_id.clone()?, mount.target.clone()), below.to_owned()))
            });
            let (destination, below) = copy.ok_or(file.as_path())?;
            copies.entry(destination).or_default().push((file.clone(), below));
        }
        Ok(Self::Tasks(copies))
    }
}

impl PendingEdits {
    pub(super) fn record_only(volume: &v1::Volume, record: UploadRecord) -> Self {
        let method = CopyMethod::Tasks(BTreeMap::new());
        Self { volume: volume.clone(), directory: String::new(), files: Vec::new(), method, record }
    }

    /// Returns the line to show in a plan, or `None` if the volume already has the edits.
    pub fn summary(&self) -> Option<String> {
        let (name, directory) = (&self.volume.name, display_path(&self.directory));
        (!self.files.is_empty())
            .then(|| format!("  ~ volume {name}   copy from {directory}: {}", format_paths(&self.files)))
    }

    pub async fn apply(self, client: &Client) -> Result<Option<(String, v1::Delivery)>> {
        let Self { volume, directory, files, method, mut record } = self;
        let pack = |files: &[(PathBuf, PathBuf)]| {
            pack(Path::new(&directory), files).map_err(|error| read_failure(&directory, &error))
        };
        match method {
            CopyMethod::Tasks(copies) => {
                for ((task, target), files) in copies {
                    copy::unpack_in_task(client, &task, target, pack(&files)?).await?;
                }
            }
            CopyMethod::Mirror(mirror) => mirror.upload(client, directory, &mut record).await?,
            CopyMethod::Import(_) if files.is_empty() => {}
            CopyMethod::Import(mut export) => {
                let edits = pack(&files.into_iter().map(|file| (file.clone(), file)).collect::<Vec<_>>())?;
                export.rewind()?;
                let entries = export.metadata()?.len().saturating_sub(TAR_TRAILER_BYTES);
                let mut archive = export.take(entries).chain(io::Cursor::new(edits));
                let request =
                    v1::ImportVolume { name: volume.name.clone(), replace: true, ..Default::default() };
                copy::import(client, request, move |mut out| io::copy(&mut archive, &mut out).map(drop))
                    .await?;
            }
        }
        record.save(client, &volume).await?;
        let versions = record.stamp.replaced.zip(record.stamp.full_upload);
        Ok(versions.map(|(before, after)| {
            (volume.name, (&swarm_model::Delivery { before, after, rollback: 0 }).into())
        }))
    }
}

/// Archives `files`, given as (path in `directory`, name in the archive).
///
/// A path that does not exist is a missing mounted directory, and is archived as an empty directory.
fn pack(directory: &Path, files: &[(PathBuf, PathBuf)]) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    archive.follow_symlinks(false);
    archive.sparse(false);
    for (file, name) in files {
        let path = directory.join(file);
        match path.symlink_metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                archive.append_data(&mut directory_header(), name, io::empty())?;
            }
            _ => archive.append_path_with_name(path, name)?,
        }
    }
    archive.into_inner()
}

/// Returns the uploads that a rollback can undo, by volume name.
pub async fn copy_edits(
    client: &Client,
    edits: Vec<PendingEdits>,
    quiet: bool,
) -> Result<BTreeMap<String, v1::Delivery>> {
    let mut deliveries = BTreeMap::new();
    for edits in edits {
        edits.summary().filter(|_| !quiet).into_iter().for_each(|line| eprintln!("{line}"));
        deliveries.extend(edits.apply(client).await?);
    }
    Ok(deliveries)
}

/// Records that the uploads are in use, so that no later revision counts them as its own.
pub async fn confirm_deliveries(client: &Client, deliveries: &BTreeMap<String, v1::Delivery>) -> Result<()> {
    for name in deliveries.keys().cloned() {
        let volume = client.volumes().get(v1::GetVolumeRequest { name }).await?.into_inner();
        let mut record = UploadRecord::read(client, &volume).await?;
        record.stamp.replaced = None;
        record.save(client, &volume).await?;
    }
    Ok(())
}
