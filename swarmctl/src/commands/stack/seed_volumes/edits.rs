//! Copies edits of a project directory to the volume that was filled from it.
//!
//! A file is replaced only if the volume still has the version that was uploaded. Nothing is deleted. A volume's labels are
//! immutable and describe the first upload, so a config with the volume's name describes the latest one.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek};
use std::path::{Path, PathBuf};

use swarm_compose::cluster;
use swarm_proto::v1;

use super::super::super::exec::copy;
use super::super::directory_survey::{MAX_COMPARED_BYTES, MAX_COMPARED_FILES, digest};
use super::snapshot::{Difference, Snapshot, Uploaded};
use super::{Beginning, DIGEST_LABEL, FILES_LABEL, Volumes, directory_header, shown, unreadable};
use crate::client::Client;
use crate::failure::{Failure, Result};

/// On the config: the creation time of its volume. The config does not apply to a later volume of that name.
const CREATED_LABEL: &str = "swarm.volume.created";
/// The largest volume that is downloaded for a comparison.
const MAX_VOLUME_BYTES: u64 = 1 << 30;
/// The two zero blocks at the end of a tar archive.
const TRAILER_BYTES: u64 = 1024;
/// Paths that a message lists.
const MAX_LISTED: usize = 5;

/// The pending edits of one directory.
pub struct Edits {
    volume: v1::Volume,
    directory: String,
    files: Vec<PathBuf>,
    route: Route,
    uploaded: Uploaded,
    /// The version of the volume's config, if it has one.
    record: Option<u64>,
}

enum Route {
    /// Through running tasks: the task, the mount's target, and the files by their paths in the volume and the mount.
    Tasks(BTreeMap<(String, String), Vec<(PathBuf, PathBuf)>>),
    /// No service uses the volume, so its export is imported again with the files appended.
    Import(File),
}

/// Finds the edited directories, and warns about those that cannot be compared.
pub async fn find(
    client: &Client,
    stack: &cluster::Stack,
    volumes: &Volumes,
    beginnings: &[Beginning],
) -> Result<Vec<Edits>> {
    let mut found = Vec::new();
    for (name, wanted) in &stack.volumes {
        let (Some(directory), Some(volume)) = (&wanted.begins_with, volumes.get(name)) else { continue };
        let path = Path::new(directory);
        if path.is_file() || beginnings.iter().any(|beginning| beginning.volume.name == *name) {
            continue;
        }
        let local = match Snapshot::of_directory(path, &wanted.missing_directories) {
            Ok(Some(local)) => local,
            Ok(None) => {
                let limit = format!(
                    "the directory exceeds {MAX_COMPARED_FILES} entries or {} MiB",
                    MAX_COMPARED_BYTES >> 20
                );
                warn_not_copied(directory, name, &limit);
                continue;
            }
            Err(error) => {
                warn_not_copied(directory, name, &error.to_string());
                continue;
            }
        };
        let (record, uploaded) = last_upload(client, volume).await?;
        // Volumes of earlier releases have only a digest of the whole directory.
        let has_same_digest = || {
            let first = volume.labels.get(DIGEST_LABEL).filter(|_| wanted.missing_directories.is_empty());
            first.is_some() && digest(path).ok().flatten().as_ref() == first
        };
        // Without a record, a local edit looks the same as a file that was never meant for this volume.
        let Some(uploaded) = uploaded else {
            if local.is_edited(&Uploaded::default()) && !has_same_digest() {
                let reason = "the volume has no record of the uploaded files, so local edits cannot be \
                     identified. Copy edits with `swarmctl cp`";
                warn_not_copied(directory, name, reason);
            }
            continue;
        };
        if local.is_edited(&uploaded) {
            let edits = compare(client, volume, directory, &local, &uploaded).await?;
            found.push(Edits { record, ..edits });
        }
    }
    Ok(found)
}

fn warn_not_copied(directory: &str, volume: &str, reason: &str) {
    eprintln!("warning: local changes in {} are not copied to volume {volume}: {reason}", shown(directory));
}

async fn last_upload(client: &Client, volume: &v1::Volume) -> Result<(Option<u64>, Option<Uploaded>)> {
    let first = volume.labels.get(FILES_LABEL).map(|text| Uploaded::decode(text.as_bytes()));
    let request = v1::GetFileRequest { kind: v1::FileKind::Config as i32, file: volume.name.clone() };
    let config = match client.files().get(request).await {
        Err(status) if status.code() == tonic::Code::NotFound => return Ok((None, first)),
        config => config?.into_inner(),
    };
    let Some(created) = config.labels.get(CREATED_LABEL) else { return Ok((None, first)) };
    let uploaded =
        if *created == created_at(volume) { Some(Uploaded::decode(&config.content)) } else { first };
    Ok((config.meta.map(|meta| meta.version), uploaded))
}

fn created_at(volume: &v1::Volume) -> String {
    volume.meta.map_or(0, |meta| meta.created_at).to_string()
}

async fn compare(
    client: &Client,
    volume: &v1::Volume,
    directory: &str,
    local: &Snapshot,
    uploaded: &Uploaded,
) -> Result<Edits> {
    let refusal = |cause: String, fix: &str| {
        let (directory, name) = (shown(directory), &volume.name);
        Failure::failed(format!("cannot copy local changes in {directory} to volume {name}")).why(cause).next(format!(
            "{fix}To keep the volume as it is, empty {directory}. To discard the volume's data: swarmctl down && \
             swarmctl volume rm {name} && swarmctl up"
        ))
    };
    if volume.scope() == v1::VolumeScope::PerNode {
        return Err(refusal(
            "each node has its own volume with this name, and `up` cannot update them all".to_owned(),
            "add :ro to the mount. ",
        ));
    }
    if is_being_removed(client, volume).await? {
        let cause = "the stack is being removed, and its tasks may still write to the volume".to_owned();
        return Err(refusal(cause, "wait for `swarmctl down` to finish, then run `swarmctl up` again. "));
    }
    let archive = export(client, &volume.name).await.map_err(|failure| refusal(failure.to_string(), ""))?;
    let stored = Snapshot::of_archive(BufReader::new(&archive))?;
    let Difference { mut edited, mut deleted, mut conflicts } = local.compare(uploaded, &stored);
    let mounts = mounts(client, volume).await?;
    if !mounts.is_empty() {
        for paths in [&mut edited, &mut deleted, &mut conflicts] {
            paths.retain(|path| mounts.iter().any(|mount| mount.shows(path).is_some()));
        }
    }
    if !conflicts.is_empty() {
        let cause = format!("files changed both locally and in the volume: {}", list(&conflicts));
        return Err(refusal(
            cause,
            "copy the version to keep with `swarmctl cp`, then run `swarmctl up` again. ",
        ));
    }
    if !deleted.is_empty() {
        let cause = format!(
            "files were deleted locally, but `up` never deletes files from a volume: {}",
            list(&deleted)
        );
        return Err(refusal(
            cause,
            "delete the files with `swarmctl exec SERVICE rm PATH`, then run `swarmctl up` again. ",
        ));
    }
    let route = if mounts.is_empty() {
        Route::Import(archive)
    } else {
        through_tasks(&edited, &mounts).map_err(|path| {
            let cause = format!(
                "cannot copy {} into the volume while it is in use: no running task can write that path",
                path.display()
            );
            refusal(cause, "run: swarmctl down && swarmctl up. ")
        })?
    };
    let (volume, directory) = (volume.clone(), directory.to_owned());
    Ok(Edits { volume, directory, files: edited, route, uploaded: local.uploaded(), record: None })
}

async fn is_being_removed(client: &Client, volume: &v1::Volume) -> Result<bool> {
    let Some(name) = volume.labels.get(swarm_model::Stack::LABEL).cloned() else { return Ok(false) };
    match client.stacks().get(v1::GetStackRequest { name }).await {
        Err(status) if status.code() == tonic::Code::NotFound => Ok(false),
        stack => Ok(stack?.into_inner().state() == v1::stack::State::Removing),
    }
}

/// Downloads the volume into a temporary file.
async fn export(client: &Client, name: &str) -> Result<File> {
    let mut archive = tempfile::tempfile()?;
    let mut writer = archive.try_clone()?;
    copy::read_volume(client, name.to_owned(), move |content| {
        if io::copy(&mut content.take(MAX_VOLUME_BYTES + 1), &mut writer)? > MAX_VOLUME_BYTES {
            return Err(io::Error::other(format!(
                "the volume exceeds {} GiB, the limit for comparing files",
                MAX_VOLUME_BYTES >> 30
            )));
        }
        Ok(())
    })
    .await?;
    archive.rewind()?;
    Ok(archive)
}

/// One service's mount of the volume.
struct VolumeMount {
    target: String,
    subpath: String,
    /// Other mounts of the service, relative to `target`.
    covered: Vec<PathBuf>,
    /// A running task that can write to the mount.
    writer: Option<String>,
}

impl VolumeMount {
    /// The path, relative to `target`, at which the service sees a path of the volume.
    fn shows<'a>(&self, path: &'a Path) -> Option<&'a Path> {
        let below = path.strip_prefix(&self.subpath).ok()?;
        (!self.covered.iter().any(|covered| below.starts_with(covered))).then_some(below)
    }
}

async fn mounts(client: &Client, volume: &v1::Volume) -> Result<Vec<VolumeMount>> {
    let kind = Some(v1::mount::Kind::VolumeName(volume.name.clone()));
    let mut mounts = Vec::new();
    for service in client.services().list(v1::ListServicesRequest {}).await?.into_inner().services {
        let Some(container) = service.spec.and_then(|spec| spec.task?.container) else { continue };
        for mount in container.mounts.iter().filter(|mount| mount.kind == kind) {
            let request = v1::ListTasksRequest { service_id: service.id.clone(), node_id: String::new() };
            let tasks = client.tasks().list(request).await?.into_inner().tasks;
            let is_writer = |task: &v1::Task| {
                !mount.read_only
                    && task.revision == service.revision
                    && task.status.as_ref().is_some_and(|status| status.state() == v1::TaskState::Running)
            };
            let targets = container.mounts.iter().map(|other| &other.target);
            let targets = targets.chain(container.files.iter().map(|file| &file.target));
            let below = targets.filter_map(|other| Path::new(other).strip_prefix(&mount.target).ok());
            mounts.push(VolumeMount {
                target: mount.target.clone(),
                subpath: mount.volume_subpath.clone(),
                covered: below.filter(|path| !path.as_os_str().is_empty()).map(Path::to_owned).collect(),
                writer: tasks.into_iter().find(is_writer).map(|task| task.id),
            });
        }
    }
    Ok(mounts)
}

/// The error is a file that no task can write.
fn through_tasks<'a>(files: &'a [PathBuf], mounts: &[VolumeMount]) -> std::result::Result<Route, &'a Path> {
    let mut copies: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for file in files {
        let copy = mounts.iter().find_map(|mount| {
            let below = mount.shows(file).filter(|below| !below.as_os_str().is_empty())?;
            Some(((mount.writer.clone()?, mount.target.clone()), below.to_owned()))
        });
        let (place, below) = copy.ok_or(file.as_path())?;
        copies.entry(place).or_default().push((file.clone(), below));
    }
    Ok(Route::Tasks(copies))
}

fn list(paths: &[PathBuf]) -> String {
    let names: Vec<_> = paths.iter().take(MAX_LISTED).map(|path| path.display().to_string()).collect();
    match paths.len().saturating_sub(MAX_LISTED) {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

impl Edits {
    /// The line of a plan, or `None` if the volume already has the edits.
    pub fn summary(&self) -> Option<String> {
        let (name, directory) = (&self.volume.name, shown(&self.directory));
        (!self.files.is_empty())
            .then(|| format!("  ~ volume {name}   copy from {directory}: {}", list(&self.files)))
    }

    pub async fn apply(self, client: &Client) -> Result<()> {
        let Self { volume, directory, files, route, uploaded, record } = self;
        let pack = |files: &[(PathBuf, PathBuf)]| {
            pack(Path::new(&directory), files).map_err(|error| unreadable(&directory, &error))
        };
        match route {
            Route::Tasks(copies) => {
                for ((task, target), files) in copies {
                    copy::unpack_in_task(client, &task, target, pack(&files)?).await?;
                }
            }
            Route::Import(_) if files.is_empty() => {}
            Route::Import(mut export) => {
                let edits = pack(&files.into_iter().map(|file| (file.clone(), file)).collect::<Vec<_>>())?;
                export.rewind()?;
                let entries = export.metadata()?.len().saturating_sub(TRAILER_BYTES);
                let archive = Box::new(export.take(entries).chain(io::Cursor::new(edits)));
                copy::import(client, archive, volume.name.clone(), String::new(), true).await?;
            }
        }
        save_upload(client, &volume, &uploaded, record).await
    }
}

/// Archives files of the directory under their second paths. A path that does not exist is a missing mounted directory.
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

async fn save_upload(
    client: &Client,
    volume: &v1::Volume,
    uploaded: &Uploaded,
    record: Option<u64>,
) -> Result<()> {
    let (kind, name) = (v1::FileKind::Config as i32, volume.name.clone());
    let labels = [(CREATED_LABEL.to_owned(), created_at(volume))].into();
    let content = uploaded.encode().into();
    if let Some(version) = record {
        let content = Some(content);
        client
            .files()
            .update(v1::UpdateFileRequest {
                unchanged_content: None,
                kind,
                file: name,
                version,
                labels,
                content,
                signal: String::new(),
            })
            .await?;
    } else {
        client
            .files()
            .create(v1::CreateFileRequest { kind, name, labels, content, is_template: false })
            .await?;
    }
    Ok(())
}
