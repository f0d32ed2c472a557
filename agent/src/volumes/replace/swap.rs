//! The renames that exchange old and new data. Each step can be repeated after a crash.

use std::io;

use swarm_model::TrashCause;

use super::{OldData, mirror};
use crate::volumes::VolumeStore;
use crate::volumes::directory::Directory;
use crate::volumes::trash::{Claim, DataLayout, DataLocation, NEW, OLD, Phase, Trash, TrashRecord};

impl VolumeStore {
    /// Takes an operation from [`Phase::Clearing`] or [`Phase::Filling`] to [`Phase::Kept`] or [`Phase::Deleting`].
    pub(super) fn swap(&self, claim: &mut Claim<'_>) -> io::Result<OldData> {
        let (slot, record) = (self.trash().open_slot(&claim.entry)?, claim.entry.record.clone());
        let failed =
            |error| io::Error::other(format!("cannot replace {}: {error}", record.target.path.display()));
        self.forget_identity(&record.volume)?;
        if claim.entry.phase == Phase::Clearing {
            if let Err(error) = clear(&record.target, &slot) {
                if !matches!(record.target.layout, DataLayout::Live(_)) {
                    fill(&record.target, &slot, OLD).map_err(failed)?;
                }
                return claim.advance(Phase::Deleting).and(Err(failed(error)));
            }
            claim.advance(Phase::Filling)?;
        }
        let mut kept = self.trash().scan().into_iter().filter(|it| it.phase == Phase::Kept);
        match kept.find(|it| Some(&it.key) == record.recovers.as_ref()) {
            Some(recovered) => {
                fill(&record.target, &self.trash().open_slot(&recovered)?, OLD).map_err(failed)?;
                self.trash().set_phase(&recovered, Phase::Deleting)?;
            }
            None => fill(&record.target, &slot, NEW).map_err(failed)?,
        }
        // The periodic scan may have recorded the old directory again.
        self.forget_identity(&record.volume)?;
        self.accept_host_path(&record.volume);
        if let Some(path) = &record.target.host_path {
            self.mark_all_as_output(&record.volume, path)?;
        }
        let old_data = dispose(self.trash(), &record, &slot).map_err(failed)?;
        claim.advance(if old_data == OldData::InTrash { Phase::Kept } else { Phase::Deleting })?;
        Ok(old_data)
    }
}

fn clear(target: &DataLocation, slot: &Directory) -> io::Result<()> {
    let (parent, name) = Directory::open_parent(&target.path)?;
    match &target.layout {
        _ if !parent.has(name)? => {}
        DataLayout::Directory => parent.move_entry(name, slot, OLD)?,
        DataLayout::File => {
            let old = slot.create_child(OLD)?;
            parent.move_entry(name, &old, name).and_then(|()| old.sync())?;
        }
        DataLayout::MountPoint => Directory::open(&target.path)?.move_entries(&slot.create_child(OLD)?)?,
        DataLayout::Live(_) => {
            mirror::link_tree(&Directory::open(&target.path)?, &slot.create_child(OLD)?, &[], slot)?
        }
    }
    slot.sync().and_then(|()| parent.sync())
}

/// Moves the directory `part` of a slot to the target, if it exists.
fn fill(target: &DataLocation, slot: &Directory, part: &str) -> io::Result<()> {
    let (parent, name) = Directory::open_parent(&target.path)?;
    match &target.layout {
        _ if !slot.has(part)? => {}
        DataLayout::Directory => slot.move_entry(part, &parent, name)?,
        DataLayout::File => slot.child(part)?.move_entry(name, &parent, name)?,
        DataLayout::MountPoint => slot.child(part)?.move_entries(&Directory::open(&target.path)?)?,
        DataLayout::Live(kept) => {
            mirror::link_tree(&slot.child(part)?, &Directory::open(&target.path)?, kept, slot)?
        }
    }
    parent.sync()
}

fn dispose(trash: &Trash, record: &TrashRecord, slot: &Directory) -> io::Result<OldData> {
    let is_empty = slot.child(OLD).and_then(|old| Ok(old.data_names()?.next().is_none())).unwrap_or(false);
    // An empty volume is worth keeping only to bring back its settings, or to reverse an undo.
    if !slot.has(OLD)? || is_empty && !matches!(record.cause, TrashCause::Removal | TrashCause::Undo) {
        return Ok(OldData::NotRemoved);
    }
    if let Some(new_name) = record.keep_as.as_ref().and_then(|it| it.file_name()) {
        let (parent, name) = Directory::open_parent(&record.target.path)?;
        match record.target.layout {
            DataLayout::File => slot.child(OLD)?.move_entry(name, &parent, new_name)?,
            DataLayout::Directory | DataLayout::MountPoint | DataLayout::Live(_) => {
                slot.move_entry(OLD, &parent, new_name)?
            }
        }
        return parent.sync().map(|()| OldData::NotRemoved);
    }
    Ok(if trash.keeps(record.metadata.as_ref(), &slot.join("."))? {
        OldData::InTrash
    } else {
        OldData::Deleted
    })
}
