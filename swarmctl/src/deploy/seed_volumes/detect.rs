//! Decides whether each local change to a volume's project path is copied, rejected or reported with a warning.
//!
//! A file is replaced only if the volume still has the version that was uploaded. Files are deleted only from a
//! directory that services only read.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek};
use std::path::{Path, PathBuf};

use swarm_compose::cluster;
use swarm_model::{Stack, SystemFields};
use swarm_proto::v1;

use super::advice::{VolumeAdvice, format_paths};
use super::edits::{CopyMethod, PendingEdits};
use super::mirror::{self, Mirror};
use super::record::UploadRecord;
use super::snapshot::{Comparison, Snapshot, UploadedHashes};
use super::stamp::{PathScan, Uploader};
use super::volume_mounts::{self, VolumeMount, are_idle};
use super::{VolumeSeed, Volumes, Workspace, uploaded_volumes};
use crate::connection::client::Client;
use crate::connection::task_stream::copy;
use crate::deploy::directory_stats::{MAX_COMPARED_BYTES, MAX_COMPARED_FILES, content_digest};
use crate::failure::{Failure, Result};

/// The largest volume that is downloaded for a comparison.
const MAX_COMPARED_VOLUME_BYTES: u64 = 1 << 30;

/// Finds the edits to copy, and prints the warnings. Changes nothing in the cluster.
pub async fn find_local_changes(
    client: &Client,
    workspace: &Workspace,
    stack: &cluster::Stack,
    volumes: &Volumes,
    seeds: &[VolumeSeed],
) -> Result<Vec<PendingEdits>> {
    let mut found = Vec::new();
    for (name, desired) in uploaded_volumes(stack, volumes) {
        let is_filled_now = seeds.iter().any(|seed| seed.volume.name == *name);
        let Some(volume) = volumes.get(name).filter(|_| !is_filled_now) else { continue };
        let advice = VolumeAdvice { stack: &workspace.stack, volume };
        let mut record = UploadRecord::read(client, volume).await?;
        // `restart` may have superseded a rollback. A delivery without a change then ends the order.
        if volume.file_rollback.is_some_and(|it| it.rollback == record.stamp.rollback) {
            record.stamp.replaced = record.stamp.replaced.or(record.stamp.full_upload);
        }
        match PathScan::new(
            desired.seed_path.as_deref().map(Path::new),
            workspace.location_hash,
            record.stamp,
        ) {
            Ok(scan) => {
                let source = SyncedPath {
                    client,
                    workspace,
                    desired,
                    volume,
                    advice,
                    scan,
                    is_only_read: mirror::is_only_read(stack, name),
                };
                let unrecorded =
                    record.stamp.replaced.map(|_| PendingEdits::record_only(volume, record.clone()));
                found.extend(source.check(record).await?.or(unrecorded));
            }
            Err(error) => workspace.warn_undelivered(advice, &advice.not_copied(&error.to_string())),
        }
    }
    super::refill::record_filled(client, stack, volumes, &mut found).await?;
    Ok(found)
}

/// A local path of the Compose project, and the volume that holds its uploaded copy.
struct SyncedPath<'a> {
    client: &'a Client,
    workspace: &'a Workspace,
    desired: &'a cluster::Volume,
    volume: &'a v1::Volume,
    advice: VolumeAdvice<'a>,
    scan: PathScan,
    is_only_read: bool,
}

impl SyncedPath<'_> {
    /// Returns the local path. A missing path is represented by the empty path, which never exists.
    fn path(&self) -> &Path {
        Path::new(self.desired.seed_path.as_deref().unwrap_or_default())
    }

    async fn check(&self, mut record: UploadRecord) -> Result<Option<PendingEdits>> {
        record.stamp = self.scan.current;
        if self.path().is_file() {
            return self.check_file(record).await;
        }
        if let Some(order) = self
            .volume
            .file_rollback
            .filter(|it| it.rollback != record.stamp.rollback && self.scan.current.has_files)
        {
            let (volumes, Self { client, workspace, .. }) = ((self.volume, self.desired), self);
            return mirror::plan_after_rollback(client, workspace, volumes, order, record).await.map(Some);
        }
        let local = Snapshot::from_directory(self.path(), &self.desired.missing_directories);
        let mut reason = format!(
            "the directory is writable and exceeds {MAX_COMPARED_FILES} entries or {} MiB",
            MAX_COMPARED_BYTES >> 20
        );
        if let Ok(small) = &local
            && self.is_only_read
            && self.scan.current.has_files
        {
            match self.plan_mirror(&record, small.as_ref()).await {
                Ok(method) => {
                    let (volume, directory) = (self.volume.clone(), self.path().display().to_string());
                    return Ok(method.map(|method| PendingEdits {
                        volume,
                        directory,
                        files: vec!["all files".into()],
                        method,
                        record,
                    }));
                }
                Err(rejection) => reason = rejection.to_one_line(),
            }
        }
        let local = match local {
            Ok(Some(local)) => local,
            Ok(None) => return self.check_without_diff(record, &reason).await,
            Err(error) => return self.check_without_diff(record, &error.to_string()).await,
        };
        let is_emptied = self.is_emptied(&local, &record);
        if is_emptied {
            self.workspace.warn_undelivered(
                self.advice,
                &format!("{} was emptied or deleted locally", self.advice.path()),
            );
        }
        let is_rewritten = self.scan.is_same_workspace() && !self.scan.rewritten_files.is_empty();
        match record.uploaded_hashes.clone() {
            Some(uploaded) if local.is_edited(&uploaded) || is_rewritten || self.scan.is_replaced() => {
                self.check_directory(record, &local, &uploaded).await
            }
            // Volumes of earlier releases have only a digest of the whole directory.
            None if !is_emptied
                && local.is_edited(&UploadedHashes::default())
                && self.matches_first_upload() != Some(true) =>
            {
                let reason =
                    "the volume has no record of the uploaded files, so local edits cannot be identified";
                self.check_without_diff(record, reason).await
            }
            Some(_) | None => Ok(is_emptied.then(|| PendingEdits::record_only(self.volume, record))),
        }
    }

    /// Returns `None` if the directory is unchanged. `small` is its snapshot, unless it is too large for one.
    async fn plan_mirror(
        &self,
        record: &UploadRecord,
        small: Option<&Snapshot>,
    ) -> Result<Option<CopyMethod>> {
        let mut last = record.stamp.full_upload;
        // The volume starts empty after the loss of its node, but keeps its record.
        let is_wiped = last.is_some_and(|it| it.bytes > 0)
            && !self.volume.owner_id.is_empty()
            && !super::is_filled(self.volume)
            && matches!(super::has_entry(self.client, self.volume, |bytes| bytes > 0).await, Ok(false));
        if let Some(last) = last.as_mut().filter(|_| is_wiped) {
            last.bytes = 0;
        }
        let is_changed = match (last, small.zip(record.uploaded_hashes.as_ref())) {
            _ if is_wiped => true,
            _ if self.scan.is_untouched() => false,
            (Some(last), _) => {
                Snapshot::digest(self.path(), &self.desired.missing_directories)? != last.digest
            }
            (None, Some((local, uploaded))) => local.is_edited(uploaded),
            (None, None) => self.matches_first_upload() != Some(true),
        };
        if !is_changed {
            return Ok(None);
        }
        let mounts = volume_mounts::list(self.client, self.volume).await?;
        if self.volume.scope() == v1::VolumeScope::PerNode || !mounts.iter().all(|it| it.is_read_only) {
            return Err(Failure::failed(
                "a deployed service can write to the volume, or each node has its own",
            ));
        }
        let mirror = Mirror::plan(self.client, (self.volume, self.desired), last, &mounts).await?;
        Ok(Some(CopyMethod::Mirror(Box::new(mirror))))
    }

    fn is_emptied(&self, local: &Snapshot, record: &UploadRecord) -> bool {
        let lacks_uploads = record.uploaded_hashes.as_ref().is_some_and(|it| !it.is_subset(&local.hashes()));
        let is_unknown = self.scan.uploader() == Uploader::Unknown;
        self.scan.is_emptied() || is_unknown && !self.scan.current.has_files && lacks_uploads
    }

    /// Whether the path has the content of the first upload. `None` if it is, or was, too large to compare.
    fn matches_first_upload(&self) -> Option<bool> {
        let first = self.volume.labels.upload_digest()?;
        let now = content_digest(self.path()).ok()??;
        Some(now == *first && self.desired.missing_directories.is_empty())
    }

    async fn check_file(&self, record: UploadRecord) -> Result<Option<PendingEdits>> {
        let is_same = self.matches_first_upload();
        let is_restored = self.scan.is_same_workspace() && self.scan.is_replaced();
        if !is_restored && is_same.unwrap_or(self.scan.is_untouched()) {
            return Ok(None);
        }
        let edits = self.check_restore(record, "a data file is uploaded only once").await?;
        let state = if is_same == Some(false) || self.scan.is_same_workspace() { "has" } else { "may have" };
        self.workspace.warn_undelivered(self.advice, &format!(
            "{} {state} changed since it was uploaded, and is not copied again. If services only read the file, add \
             :ro to the mount",
            self.advice.path()
        ));
        Ok(edits)
    }

    /// Handles a directory whose files cannot be compared with the volume's.
    async fn check_without_diff(&self, record: UploadRecord, reason: &str) -> Result<Option<PendingEdits>> {
        if self.scan.is_untouched() {
            return Ok(None);
        }
        let edits = self.check_restore(record, reason).await?;
        self.workspace.warn_undelivered(self.advice, &self.advice.not_copied(reason));
        Ok(edits)
    }

    /// Fails if the path was replaced locally but services would start on the volume's old data instead.
    async fn check_restore(&self, record: UploadRecord, reason: &str) -> Result<Option<PendingEdits>> {
        if self.workspace.merges_into(self.volume) {
            return Ok(Some(PendingEdits::record_only(self.volume, record)));
        }
        let is_restored = match self.scan.uploader() {
            Uploader::ThisWorkspace => self.scan.is_replaced() || self.scan.is_newly_filled(),
            Uploader::Unknown => self.scan.is_newly_filled(),
            Uploader::OtherWorkspace => false,
        };
        if is_restored && are_idle(&volume_mounts::list(self.client, self.volume).await?) {
            return Err(self
                .advice
                .restore_failure(format!("services would not see the local data: {reason}")));
        }
        Ok(None)
    }

    async fn check_directory(
        &self,
        mut record: UploadRecord,
        local: &Snapshot,
        uploaded: &UploadedHashes,
    ) -> Result<Option<PendingEdits>> {
        let is_edited = local.is_edited(uploaded);
        let was_idle = are_idle(&volume_mounts::list(self.client, self.volume).await?);
        let archive = match self.download().await? {
            Ok(archive) => archive,
            Err((cause, fix)) if is_edited => return Err(self.advice.copy_failure(cause, fix)),
            Err((cause, _)) => return self.check_without_diff(record, &cause).await,
        };
        let stored = Snapshot::from_archive(BufReader::new(&archive))?;
        let mounts = volume_mounts::list(self.client, self.volume).await?;
        let mut diff = local.compare(uploaded, &stored);
        if !mounts.is_empty() {
            diff.retain(|path| mounts.iter().any(|mount| mount.visible_path(path).is_some()));
        }
        let is_replaced = self.is_replaced(local, uploaded, are_idle(&mounts));
        if is_replaced && !diff.changed_by_service.is_empty() {
            self.check_mixed_restore(&diff, is_edited, are_idle(&mounts))?;
        }
        self.check_copyable(&diff)?;
        // An import of the downloaded archive would undo the last writes of a service that stopped during the download.
        if are_idle(&mounts) && !was_idle && !diff.edited_paths.is_empty() {
            let cause = "its services stopped while the volume was being read".to_owned();
            return Err(self.advice.copy_failure(cause, "repeat the command. "));
        }
        let method = self.choose_copy_method(&diff.edited_paths, &mounts, archive)?;
        self.warn_ignored_changes(&diff, is_replaced);
        record.uploaded_hashes = Some(local.hashes_after(uploaded));
        let (volume, directory) = (self.volume.clone(), self.path().display().to_string());
        Ok(Some(PendingEdits { volume, directory, files: diff.edited_paths, method, record }))
    }

    fn is_replaced(&self, local: &Snapshot, uploaded: &UploadedHashes, is_idle: bool) -> bool {
        let scan = &self.scan;
        // Files rewritten with unchanged content mean that the directory was copied over. An editor does not do that.
        let is_copied_over = scan.is_same_workspace()
            && scan.is_fully_rewritten()
            && scan.rewritten_files.iter().any(|path| local.is_uploaded(path, uploaded));
        scan.is_replaced() || is_copied_over || is_idle && scan.is_newly_filled() && local.is_edited(uploaded)
    }

    /// Rejects a local restore that would mix with the volume's data.
    ///
    /// A new checkout or build output also replaces the directory, but while its services run, and with new
    /// modification times.
    fn check_mixed_restore(&self, diff: &Comparison, is_edited: bool, is_idle: bool) -> Result<()> {
        let is_restore = if self.scan.is_same_workspace() {
            is_idle || is_edited && self.scan.has_preserved_times
        } else {
            is_idle && is_edited
        };
        if is_restore && !self.workspace.merges_into(self.volume) {
            return Err(self.advice.restore_failure(format!(
                "services would see a mixture of the local files and their own changes to: {}",
                format_paths(&diff.changed_by_service)
            )));
        }
        Ok(())
    }

    fn check_copyable(&self, Comparison { conflicts, deleted_paths, .. }: &Comparison) -> Result<()> {
        if !conflicts.is_empty() {
            let cause = format!("files changed both locally and in the volume: {}", format_paths(conflicts));
            return Err(self
                .advice
                .copy_failure(cause, "copy the version to keep with `swarmctl cp`, then retry. "));
        }
        if !deleted_paths.is_empty() {
            let cause = format!(
                "files were deleted locally, but `up` never deletes files from a volume: {}",
                format_paths(deleted_paths)
            );
            let fix = "delete the files with `swarmctl exec SERVICE rm PATH`, then retry. ";
            return Err(self.advice.copy_failure(cause, fix));
        }
        Ok(())
    }

    fn choose_copy_method(
        &self,
        files: &[PathBuf],
        mounts: &[VolumeMount],
        archive: File,
    ) -> Result<CopyMethod> {
        if are_idle(mounts) {
            return Ok(CopyMethod::Import(archive));
        }
        CopyMethod::through_tasks(files, mounts).map_err(|path| {
            let cause = format!(
                "cannot copy {} into the volume while it is in use: no running task can write that path",
                path.display()
            );
            self.advice.copy_failure(
                cause,
                &format!("run `swarmctl stop {}`, then retry. ", self.volume.services.join(" ")),
            )
        })
    }

    fn warn_ignored_changes(&self, diff: &Comparison, is_replaced: bool) {
        let Comparison { changed_by_service, mode_mismatches, .. } = diff;
        let path = self.advice.path();
        let (change, files) = if is_replaced {
            (
                format!("{path} was replaced locally, but the volume keeps the services' changes to"),
                changed_by_service.clone(),
            )
        } else if diff.may_have_deletions {
            (
                format!("files were deleted from {path}, but the volume keeps the services' changes to"),
                changed_by_service.clone(),
            )
        } else {
            let is_rewritten =
                |file: &&PathBuf| self.scan.is_same_workspace() && self.scan.rewritten_files.contains(*file);
            let files =
                changed_by_service.iter().chain(mode_mismatches).filter(is_rewritten).cloned().collect();
            (
                format!(
                    "files in {path} were rewritten locally, but the volume keeps its content and mode of"
                ),
                files,
            )
        };
        if !files.is_empty() && !self.workspace.merge_local_files {
            self.workspace.warn_undelivered(self.advice, &format!("{change}: {}", format_paths(&files)));
        }
    }

    /// Downloads the volume to a temporary file. The inner error holds the reason why that is impossible, and the fix.
    async fn download(&self) -> Result<std::result::Result<File, (String, &'static str)>> {
        if self.volume.scope() == v1::VolumeScope::PerNode {
            let cause = "each node has its own volume with this name, and `up` cannot update them all";
            return Ok(Err((cause.to_owned(), "add :ro to the mount. ")));
        }
        if is_being_removed(self.client, self.volume).await? {
            let cause = "the stack is being removed, and its tasks may still write to the volume";
            return Ok(Err((cause.to_owned(), "wait for `swarmctl down` to finish, then retry. ")));
        }
        Ok(export(self.client, self.volume).await.map_err(|failure| (failure.to_one_line(), "")))
    }
}

async fn is_being_removed(client: &Client, volume: &v1::Volume) -> Result<bool> {
    let Some(name) = volume.labels.get(Stack::LABEL).cloned() else { return Ok(false) };
    match client.stacks().get(v1::GetStackRequest { name }).await {
        Err(status) if status.code() == tonic::Code::NotFound => Ok(false),
        stack => Ok(stack?.into_inner().state() == v1::stack::State::Removing),
    }
}

async fn export(client: &Client, volume: &v1::Volume) -> Result<File> {
    let too_large = || {
        format!("the volume exceeds {} GiB, the limit for comparing files", MAX_COMPARED_VOLUME_BYTES >> 30)
    };
    if volume
        .copies
        .iter()
        .any(|copy| copy.node_id == volume.owner_id && copy.bytes > Some(MAX_COMPARED_VOLUME_BYTES))
    {
        return Err(Failure::failed(too_large()));
    }
    let mut archive = tempfile::tempfile()?;
    let mut writer = archive.try_clone()?;
    copy::read_volume(client, volume.name.clone(), move |content| {
        if io::copy(&mut content.take(MAX_COMPARED_VOLUME_BYTES + 1), &mut writer)?
            > MAX_COMPARED_VOLUME_BYTES
        {
            return Err(io::Error::other(too_large()));
        }
        Ok(())
    })
    .await?;
    archive.rewind()?;
    Ok(archive)
}
