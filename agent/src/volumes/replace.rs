//! [`VolumeStore::replace`] is the only function that removes or replaces the data of a volume. See ADR 42.

mod deliveries;
mod location;
mod mirror;
mod swap;
mod sweep;
#[cfg(test)]
mod tests;

use std::fs;
use std::io::{self, BufWriter, Read};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use swarm_model::{DataRules, HostSource, TrashCause, TrashMetadata};
use swarm_proto::task_stream::CHUNK_BYTES;
use swarm_proto::v1::import_volume::Mirror;
use swarm_remove::remove_tree;
use swarm_volume::{delete_copies, incoming_dir_name, remove_stale_copies};

use super::directory::{Directory, rename};
use super::trash::{Claim, DataLayout, DataLocation, NEW, OLD, Phase, TrashRecord, has_spare_space};
use super::{VolumeStore, archive, volume_names};
pub(crate) use sweep::Disks;

/// The data that takes the place of the old data.
pub(crate) enum Content<'a> {
    /// Removes the volume's directory from the store.
    Nothing,
    Archive(Box<dyn Read + Send + 'a>),
    CopyOf(&'a Path),
    /// The key of a trash entry.
    Trashed(&'a str),
}

pub(crate) struct Replacement<'a> {
    pub volume: &'a str,
    /// The user's path that has the data. `None` selects the directory in the store.
    pub source: Option<&'a HostSource>,
    pub rules: &'a DataRules,
    pub cause: TrashCause,
    /// See [`TrashRecord::keep_as`].
    pub keep_as: Option<&'a Path>,
    pub mirror: Option<&'a Mirror>,
}

/// What became of the old data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OldData {
    /// There was none, or it has a new name outside the trash.
    NotRemoved,
    InTrash,
    Deleted,
}

impl<'a> Replacement<'a> {
    pub fn new(
        volume: &'a str,
        source: Option<&'a HostSource>,
        rules: &'a DataRules,
        cause: TrashCause,
    ) -> Self {
        Self { volume, source, rules, cause, keep_as: None, mirror: None }
    }
}

impl VolumeStore {
    /// Returns the location of the data, or the reason why [`Self::replace`] would refuse it. Changes nothing.
    pub(crate) fn check_replacement(&self, request: &Replacement<'_>) -> io::Result<DataLocation> {
        self.trash().await_settled(request.volume)?;
        let mut target = DataLocation::resolve(self.directory(), request)?;
        target.check_owner(self.directory(), &request.rules.protected_paths)?;
        if request.cause == TrashCause::Undo && !has_spare_space(target.container())? && !target.is_empty()? {
            return Err(io::Error::other(format!(
                "less than a fifth of the disk is free, so the undo would purge the present data of volume {}. \
                 Free some space within an hour, or add --as NEW",
                request.volume
            )));
        }
        if let Some(mirror) = request.mirror {
            if target.host_path.is_some() || target.layout != DataLayout::Directory {
                return Err(io::Error::other("the volume is a host path or a mount point"));
            }
            if self.delivered_version(request.volume).is_none() {
                mirror::check_unchanged(&target.path, mirror.uploaded_at, mirror.uploaded_bytes)?;
            }
            target.layout = DataLayout::Live(mirror.mount_points.iter().map(PathBuf::from).collect());
        }
        Ok(target)
    }

    /// Moves the volume's data to the trash, and puts `content` in its place. An error or a crash leaves the volume
    /// wholly old or wholly new. `lock` runs once the content is on disk, and its result is held during the renames.
    pub(crate) fn replace<G>(
        &self,
        request: &Replacement<'_>,
        content: Content<'_>,
        lock: impl FnOnce(&DataLocation) -> io::Result<G>,
    ) -> io::Result<OldData> {
        let target = self.check_replacement(request)?;
        let recovered = match content {
            Content::Trashed(key) => Some(self.trash().take(key, &request.rules.access)?),
            Content::Nothing | Content::Archive(_) | Content::CopyOf(_) => None,
        };
        let metadata = trash_metadata(request, recovered.as_ref());
        if matches!(content, Content::Nothing)
            && !self.trash().keeps(metadata.as_ref(), target.container())?
        {
            self.record_delivery(request, None);
            return self.purge(request.volume, &target).map(|()| OldData::Deleted);
        }
        let is_near = |it: &&Claim<'_>| {
            self.trash()
                .slot_path(&it.entry)
                .is_some_and(|slot| target.can_rename(&it.entry.record.target, &slot))
        };
        let mut claim = self.trash().begin(TrashRecord {
            volume: request.volume.to_owned(),
            slot_parents: target.slot_parents(),
            recovers: recovered.as_ref().filter(is_near).map(|it| it.entry.key.clone()),
            cause: request.cause,
            metadata,
            keep_as: request.keep_as.filter(|_| target.layout != DataLayout::MountPoint).map(Path::to_owned),
            target: target.clone(),
            upload: request.delivery().map(|it| self.delivered_version(request.volume).unwrap_or(it.before)),
        })?;
        let prepared = self.stage(&claim, content, recovered.as_ref()).and_then(|()| {
            // Staging may have taken hours.
            if self.check_replacement(request)?.path != target.path {
                return Err(io::Error::other(format!(
                    "{} was moved during the operation",
                    target.path.display()
                )));
            }
            let guard = lock(&target)?;
            claim.advance(Phase::Clearing).map(|()| guard).map_err(|error| match error.kind() {
                io::ErrorKind::NotFound => {
                    io::Error::other(format!("volume {} was removed during the operation", request.volume))
                }
                _ => error,
            })
        });
        let swapped = prepared.and_then(|_guard| self.swap(&mut claim)).inspect(|_| {
            self.record_delivery(request, recovered.as_ref().and_then(|it| it.entry.record.upload))
        });
        // An entry that was copied is deleted only now. The next sweep repeats a deletion that fails here.
        let is_unwanted = matches!(claim.entry.phase, Phase::Staging | Phase::Deleting);
        for unwanted in
            [is_unwanted.then_some(claim), recovered.filter(|_| swapped.is_ok())].into_iter().flatten()
        {
            if let Err(error) = unwanted.delete() {
                tracing::warn!(volume = request.volume, %error, "cannot delete data that is no longer needed");
            }
        }
        swapped
    }

    /// Writes the content to the slot, unless a rename can move it.
    fn stage(
        &self,
        claim: &Claim<'_>,
        content: Content<'_>,
        recovered: Option<&Claim<'_>>,
    ) -> io::Result<()> {
        let (slot, record) = (claim.create_slot()?, &claim.entry.record);
        let unpack = |mut input: &mut dyn Read| {
            let is_in_store = record.target.container() == self.directory().canonicalize()?;
            let new = if is_in_store {
                fs::create_dir(claim.import_path())?;
                Directory::open(&claim.import_path().canonicalize()?)?
            } else {
                slot.create_child(NEW)?
            };
            archive::unpack(&mut input, &new.join("."))?;
            // Consume the zero padding that may follow the archive's end marker.
            io::copy(input, &mut io::sink())?;
            record.target.check_content(&new)?;
            if is_in_store {
                rename(&claim.import_path(), &slot.join(NEW))?;
            }
            new.sync_file_system()
        };
        match (content, recovered.filter(|_| record.recovers.is_none())) {
            (Content::Archive(mut input), _) => unpack(&mut input),
            (Content::CopyOf(path), _) => copy(path, unpack),
            (Content::Trashed(_), Some(far)) => {
                copy(&self.trash().open_slot(&far.entry)?.child(OLD)?.join("."), unpack)
            }
            (Content::Trashed(_), None) | (Content::Nothing, _) => Ok(()),
        }
    }

    /// Deletes a directory of the store without a record, which a full disk has no space for.
    fn purge(&self, volume: &str, target: &DataLocation) -> io::Result<()> {
        self.forget_identity(volume)?;
        if target.layout == DataLayout::MountPoint {
            let directory = Directory::open(&target.path)?;
            return directory.data_names()?.try_for_each(|name| remove_entry(&directory.join(name?)));
        }
        let number = UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
        let renamed = self.directory().join(format!(".deleted-{volume}.{number}"));
        rename(&target.path, &renamed)?;
        // The periodic scan may have recorded the directory again.
        self.forget_identity(volume)?;
        remove_entry(&renamed)
    }

    /// Whether the store has data of the volume, or is about to get some.
    pub(crate) fn has_data(&self, volume: &str) -> bool {
        self.trash().scan().iter().any(|it| it.record.volume == volume && it.phase != Phase::Kept)
            || self.directory().join(volume).symlink_metadata().is_ok()
    }

    /// Removes a volume from the store. A host path is never touched.
    pub(crate) fn remove(&self, volume: &str, trash: Option<TrashMetadata>) -> io::Result<()> {
        // Cancel a running import, which would otherwise create the volume again. It may have just left this phase.
        let imports = self
            .trash()
            .scan()
            .into_iter()
            .filter(|it| it.phase == Phase::Staging && it.record.volume == volume);
        imports.for_each(|import| drop(self.trash().set_phase(&import, Phase::Deleting)));
        self.trash().await_settled(volume)?;
        if self.directory().join(volume).symlink_metadata().is_ok() {
            let rules = DataRules { trash, ..DataRules::default() };
            self.replace(
                &Replacement::new(volume, None, &rules, TrashCause::Removal),
                Content::Nothing,
                |_| Ok(()),
            )?;
        }
        Ok(())
    }

    /// Removes the other copies of a removed volume. Only those that a failover or conversion renamed are worth keeping.
    pub(crate) fn remove_copies(&self, volume: &str, trash: Option<&TrashMetadata>) -> io::Result<()> {
        let volumes = self.directory();
        if !volumes.exists() {
            return Ok(());
        }
        for name in volume_names(volumes)?.iter().filter(|it| it.starts_with(&format!("{volume}.aside-"))) {
            self.remove(name, trash.map(|it| TrashMetadata { is_old_copy: true, ..it.clone() }))?;
        }
        remove_stale_copies(volumes, |copy| !copy.starts_with(&incoming_dir_name(volume, "")))?;
        delete_copies(volumes, volume)?;
        for entry in fs::read_dir(volumes)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            // These are the remains of an interrupted purge, and of an import by a release before 0.3.0.
            if name.starts_with(&format!(".deleted-{volume}.")) || name == format!(".import-{volume}") {
                remove_entry(&volumes.join(name))?;
            }
        }
        // Sync, so that the volume does not reappear after a power loss.
        fs::File::open(volumes)?.sync_all()
    }
}

/// An undo can itself be undone, even if the trash was turned off after the removal.
fn trash_metadata(request: &Replacement<'_>, recovered: Option<&Claim<'_>>) -> Option<TrashMetadata> {
    let mut metadata = request.rules.trash.clone()?;
    if let Some(earlier) = recovered.and_then(|it| it.entry.record.metadata.as_ref()) {
        metadata.terms.retention = metadata.terms.retention.max(earlier.terms.retention);
    }
    Some(metadata).filter(|it| !it.terms.retention.is_zero())
}

fn copy(from: &Path, unpack: impl FnOnce(&mut dyn Read) -> io::Result<()>) -> io::Result<()> {
    let (mut reader, writer) = io::pipe()?;
    std::thread::scope(|scope| {
        let packing = scope.spawn(move || archive::pack(from, BufWriter::with_capacity(CHUNK_BYTES, writer)));
        let unpacked = unpack(&mut reader);
        drop(reader);
        match packing.join().map_err(|_| io::Error::other("internal error: cannot read the volume"))? {
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error),
            _ => unpacked,
        }
    })
}

/// Removes a directory, file or link, if it exists.
fn remove_entry(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::IsADirectory => remove_tree(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
