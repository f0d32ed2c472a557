//! Stores the applied state as incremental checkpoints in two sled databases.
//!
//! Acknowledgements do not wait for checkpoints: the Raft log keeps all entries until a checkpoint is durable in both
//! copies. The copies are never written at the same time, so a power cut leaves one copy as of its last sync, and the
//! log continues from there. A copy that is torn or corrupt is recreated from the other copy.

mod database;
mod error;
mod write_marker;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use swarm_errors::{chain, if_found, ignore_not_found};
use swarm_manager_core::interface::{Checkpoint, CheckpointState};
use tracing::{info, warn};

use database::{Database, SEGMENT_BYTES};
pub use error::CheckpointError;
use write_marker::{PendingWrite, WriteMarker};

use crate::durable_directories::{create_directory, sync_directory};
use crate::keys::DataKey;

/// Directories of the copies, in the order in which they are opened and written.
const COPY_DIRECTORIES: [&str; 2] = ["first", "second"];
const TEMPORARY_DIRECTORY: &str = "copy.tmp";

#[derive(Debug)]
pub struct CheckpointStore {
    first_copy: Database,
    second_copy: Database,
    write_marker: WriteMarker,
}

impl CheckpointStore {
    /// Opens or creates the store and reads the last checkpoint. Fails on an I/O error or if both copies are corrupt.
    pub fn open(directory: &Path, key: &DataKey) -> Result<(Self, Option<CheckpointState>), CheckpointError> {
        Self::open_with(directory, SEGMENT_BYTES, key)
    }

    fn open_with(
        directory: &Path,
        segment_bytes: usize,
        key: &DataKey,
    ) -> Result<(Self, Option<CheckpointState>), CheckpointError> {
        let io = |action| {
            let path = directory.to_owned();
            move |source| CheckpointError::Io { action, path, source }
        };
        create_directory(directory).map_err(io("create"))?;
        let [first_path, second_path] = COPY_DIRECTORIES.map(|name| directory.join(name));
        let copy = |from: &Path, to: &Path| {
            copy_directory(from, &directory.join(TEMPORARY_DIRECTORY), to).map_err(io("repair"))
        };
        let open = |path: &Path| Database::open(path, segment_bytes, key);
        for path in [&first_path, &second_path] {
            Database::release_reserved_space(path);
        }
        if let Some(write) = WriteMarker::read(directory)
            && let Err(error) = discard_interrupted_write(directory, write, open)
        {
            warn!(error = chain(&error), "cannot undo an interrupted checkpoint; trying both of its copies");
            remove_directory(&directory.join(TEMPORARY_DIRECTORY)).map_err(io("repair"))?;
        }
        // Opening a database writes to it, so the copies are opened one at a time.
        let first_copy = match open(&first_path) {
            Ok(first_copy) => first_copy,
            Err(error) if !error.is_damage() => return Err(error),
            Err(error) => {
                log_repair(&error);
                copy(&second_path, &first_path)?;
                open(&first_path).map_err(|second_copy| CheckpointError::BothDamaged {
                    path: directory.to_owned(),
                    second: chain(&second_copy),
                    first: Box::new(error),
                })?
            }
        };
        let index = |database: &Database| database.head().map(|head| head.index);
        let newest = index(&first_copy);
        let (first_copy, second_copy) = match open(&second_path) {
            Ok(second_copy) if index(&second_copy) == newest => (first_copy, second_copy),
            Err(error) if !error.is_damage() => return Err(error),
            // Both databases must be closed during the copy.
            Ok(second_copy) if index(&second_copy) > newest => {
                drop((first_copy, second_copy));
                copy(&second_path, &first_path)?;
                (open(&first_path)?, open(&second_path)?)
            }
            behind => {
                if let Err(error) = &behind {
                    log_repair(error);
                }
                drop((first_copy, behind));
                copy(&first_path, &second_path)?;
                (open(&first_path)?, open(&second_path)?)
            }
        };
        let write_marker = WriteMarker::create_cleared(directory)?;
        first_copy.reserve_space();
        second_copy.reserve_space();
        let state = first_copy.read()?;
        Ok((Self { first_copy, second_copy, write_marker }, state))
    }

    /// Adds a checkpoint durably. After an error, the previous checkpoint remains valid.
    pub fn write(&mut self, checkpoint: &Checkpoint) -> Result<(), CheckpointError> {
        self.update_both_copies(|copy| copy.write(checkpoint))
    }

    /// Durably replaces the whole state with a snapshot from another manager.
    pub fn replace(&mut self, state: &CheckpointState) -> Result<(), CheckpointError> {
        self.update_both_copies(|copy| copy.replace(state))
    }

    fn update_both_copies(
        &mut self,
        change: impl Fn(&mut Database) -> Result<(), CheckpointError>,
    ) -> Result<(), CheckpointError> {
        self.write_marker.set(Some(PendingWrite {
            copy_number: 0,
            other_copy_index: checkpoint_index(&self.second_copy),
        }))?;
        change(&mut self.first_copy)?;
        self.write_marker.set(Some(PendingWrite {
            copy_number: 1,
            other_copy_index: checkpoint_index(&self.first_copy),
        }))?;
        change(&mut self.second_copy)?;
        self.write_marker.set(None)
    }
}

fn checkpoint_index(database: &Database) -> u64 {
    database.head().map_or(0, |head| head.index)
}

/// Replaces the database copy whose write was interrupted with the other copy, unless that one is damaged.
fn discard_interrupted_write(
    directory: &Path,
    write: PendingWrite,
    open: impl Fn(&Path) -> Result<Database, CheckpointError>,
) -> Result<(), CheckpointError> {
    let [torn, other] = [write.copy_number, 1 - write.copy_number]
        .map(|copy| directory.join(COPY_DIRECTORIES[usize::from(copy)]));
    let temporary = directory.join(TEMPORARY_DIRECTORY);
    let failed = |source| CheckpointError::Io { action: "repair", path: directory.to_owned(), source };
    // Check the only good copy through a temporary duplicate, because sled writes to a database when opening it.
    remove_directory(&temporary).and_then(|()| copy_files(&other, &temporary)).map_err(failed)?;
    if checkpoint_index(&open(&temporary)?) != write.other_copy_index {
        let reason = "its last checkpoint is missing".to_owned();
        return Err(CheckpointError::Damaged { path: other, reason });
    }
    log_repair(&CheckpointError::Unfinished { path: torn.clone() });
    copy_directory(&other, &temporary, &torn).map_err(failed)
}

fn log_repair(error: &CheckpointError) {
    match error {
        CheckpointError::Unfinished { .. } => {
            info!("{error}; recreating the database from its second copy on this manager");
        }
        error => warn!(
            error = chain(error),
            "cannot read one copy of the manager's checkpoint (its saved cluster state); recreating \
             it from the other copy"
        ),
    }
}

/// Replaces `to` with a durable copy of `from`.
fn copy_directory(from: &Path, temporary: &Path, to: &Path) -> io::Result<()> {
    remove_directory(temporary)?;
    copy_files(from, temporary)?;
    remove_directory(to)?;
    fs::rename(temporary, to)?;
    to.parent().map_or(Ok(()), sync_directory)
}

fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    create_directory(to)?;
    let Some(entries) = if_found(fs::read_dir(from))? else { return Ok(()) };
    for entry in entries {
        let entry = entry?;
        let target: PathBuf = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_files(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), &target)?;
            fs::File::open(&target)?.sync_all()?;
        }
    }
    sync_directory(to)
}

fn remove_directory(path: &Path) -> io::Result<()> {
    ignore_not_found(fs::remove_dir_all(path))
}

#[cfg(test)]
mod tests;
