//! Maintains a warm copy: a replica that follows its volume and replaces it if the volume is lost.
//!
//! ```text
//! VOLUMES/NAME.held-ID/volume   the copy
//!                      moment   the snapshot that the copy represents; absent until the first interval ends
//!                      log/     incoming changes, one file per round; discarded unless renamed to next/
//!                      ready/   a complete interval that awaits the other volumes of its group
//!                      next/    a complete interval with its snapshot; applied now or after a restart
//! ```
//!
//! After its first interval, the copy therefore stays consistent across any interruption, and also while a new sender
//! compares it with the volume.

mod group;
mod snapshot_file;

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, OFlags, RenameFlags, renameat_with};
use swarm_remove::remove_tree;

use crate::hashes::{HashParams, MAX_DATA_BYTES};
use crate::partial_copy::{
    Destination, PartialCopy, VOLUME_DIR, check_free_space, create_private_dir, hash_parts,
    is_single_link_file,
};
use crate::protocol::{CopyMessage, CopyResponse, MessageStream, SnapshotId, VERSION};
use crate::receiver::{
    ReceiveError, apply_message, connection_error, hashes_response, needs_response, read_payload,
};
use crate::tree;
pub use group::CopySnapshot;
use snapshot_file::{read_snapshot, sync_directory, write_snapshot};

/// The separators between a volume's name and a copy's ID: for the copy, and for the volume that it replaced.
const COPY_INFIX: &str = ".held-";
const REPLACED_INFIX: &str = ".aside-";
const SNAPSHOT_FILE: &str = "moment";
const LOG_DIRECTORY: &str = "log";
const PENDING_LOG_DIRECTORY: &str = "next";
/// The changes logged between two snapshots may reach this multiple of the volume's size, plus `LOG_EXTRA_BYTES`.
const LOG_SIZE_FACTOR: u64 = 2;
const LOG_EXTRA_BYTES: u64 = 1 << 30;

/// Returns the snapshot that the warm copy represents, or `None` if the copy was never complete.
pub fn warm_copy_snapshot(to: Destination<'_>) -> io::Result<Option<SnapshotId>> {
    Ok(WarmCopy::open(to)?.snapshot)
}

/// Receives intervals into the warm copy with the ID `to.id`, and blocks until the connection ends. Calls `on_snapshot`
/// with the existing snapshot, if any, and then with each new one, also of the other copies in its group.
///
/// Always ends with an error. The copy then represents the last reported snapshot.
pub fn receive_warm_copy(
    stream: impl io::Read + io::Write,
    to: Destination<'_>,
    mut on_snapshot: impl FnMut(CopySnapshot),
) -> Result<(), ReceiveError> {
    let mut wire = MessageStream::new(stream);
    let mut warm_copy =
        WarmCopy::open(to).map_err(|error| format!("cannot open the volume's standby copy: {error}"));
    let (mut buffer, mut reported) = (vec![0; MAX_DATA_BYTES], None);
    loop {
        if let Ok(warm_copy) = &warm_copy
            && warm_copy.snapshot != reported
        {
            reported = warm_copy.snapshot;
            let own = |snapshot| CopySnapshot { volume: to.name.to_owned(), id: to.id.to_owned(), snapshot };
            reported.into_iter().map(own).for_each(&mut on_snapshot);
        }
        let message = wire.receive().map_err(connection_error)?;
        let data = read_payload(&message, &mut wire, &mut buffer)?;
        let asked = needs_response(&message);
        let response = warm_copy
            .as_mut()
            .map_err(|reason| reason.clone())
            .and_then(|warm_copy| warm_copy.handle_message(message, data));
        if let Err(reason) = &response {
            warm_copy = Err(reason.clone());
        }
        warm_copy.iter_mut().flat_map(|it| it.committed.drain(..)).for_each(&mut on_snapshot);
        if !asked {
            continue;
        }
        let failure = response.as_ref().err().cloned();
        wire.send(&response.unwrap_or_else(CopyResponse::Failed), &[])
            .and_then(|()| wire.flush())
            .map_err(connection_error)?;
        if let Some(reason) = failure {
            return Err(ReceiveError::Failed { reason });
        }
        // Apply the logged changes only after responding, so that the sender does not wait for them.
        if let Ok(copy) = &mut warm_copy
            && std::mem::take(&mut copy.has_pending_interval)
            && let Err(error) = copy.apply_interval(false)
        {
            warm_copy = Err(format!("cannot write to the volume's standby copy: {error}"));
        }
    }
}

/// Renames the warm copy, at its latest snapshot, to the volume's name. An existing volume is kept as `NAME.aside-ID`
/// and replaces earlier such directories. Idempotent. Fails if the copy was never complete.
pub fn promote_warm_copy(to: Destination<'_>) -> io::Result<()> {
    let path = warm_copy_path(to.directory, to.name, to.id);
    let volume = to.directory.join(to.name);
    if path.join(SNAPSHOT_FILE).exists() && !path.join(VOLUME_DIR).exists() && volume.exists() {
        return Ok(());
    }
    if !path.exists() || WarmCopy::open(to)?.snapshot.is_none() {
        return Err(io::Error::other("this node has no complete warm copy (standby copy) of the volume"));
    }
    if volume.exists() {
        remove_with_prefix(to.directory, &format!("{}{REPLACED_INFIX}", to.name))?;
        fs::rename(&volume, to.directory.join(format!("{}{REPLACED_INFIX}{}", to.name, to.id)))?;
    }
    renameat_with(CWD, path.join(VOLUME_DIR), CWD, &volume, RenameFlags::NOREPLACE)?;
    sync_directory(to.directory)
}

pub fn delete_warm_copy(directory: &Path, name: &str, id: &str) -> io::Result<()> {
    remove_tree(warm_copy_path(directory, name, id))
}

/// Deletes all warm copies of a removed volume, and the volumes that they replaced.
pub fn delete_copies(directory: &Path, name: &str) -> io::Result<()> {
    [COPY_INFIX, REPLACED_INFIX]
        .iter()
        .try_for_each(|infix| remove_with_prefix(directory, &format!("{name}{infix}")))
}

fn remove_with_prefix(directory: &Path, prefix: &str) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(prefix) {
            remove_tree(entry.path())?;
        }
    }
    Ok(())
}

fn warm_copy_path(directory: &Path, name: &str, id: &str) -> PathBuf {
    directory.join(warm_copy_name(name, id))
}

fn warm_copy_name(name: &str, id: &str) -> String {
    format!("{name}{COPY_INFIX}{id}")
}

struct WarmCopy<'a> {
    destination: Destination<'a>,
    path: PathBuf,
    snapshot: Option<SnapshotId>,
    stage: CopyStage,
    /// The volume's size, as the sender reported it at the start.
    volume_bytes: u64,
    has_pending_interval: bool,
    /// The copies that the last message has advanced. Their own connections may never learn of it.
    committed: Vec<CopySnapshot>,
}

enum CopyStage {
    /// No snapshot exists yet, so changes are written directly to the copy. `None` until a sender starts.
    Initial(Option<Box<PartialCopy>>),
    /// Changes go to the log. Holds the number of complete rounds in the log, and the current round's file.
    Incremental { rounds: u32, log: Option<MessageStream<File>> },
}

impl<'a> WarmCopy<'a> {
    fn open(destination: Destination<'a>) -> io::Result<Self> {
        let path = warm_copy_path(destination.directory, destination.name, destination.id);
        create_private_dir(&path)?;
        let (volume, promoted) = (path.join(VOLUME_DIR), destination.directory.join(destination.name));
        if path.join(SNAPSHOT_FILE).exists() && !volume.exists() && promoted.exists() {
            // The copy was promoted for a failover that then did not happen. Undo the promotion.
            fs::rename(promoted, volume)?;
        }
        remove_tree(path.join(LOG_DIRECTORY))?;
        group::recover(destination.directory, &path)?;
        let stage = CopyStage::Incremental { rounds: 0, log: None };
        let mut warm_copy = Self {
            destination,
            path,
            snapshot: None,
            stage,
            volume_bytes: 0,
            has_pending_interval: false,
            committed: Vec::new(),
        };
        if warm_copy.path.join(PENDING_LOG_DIRECTORY).exists()
            && let Err(error) = warm_copy.apply_interval(true)
        {
            if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::ReadOnlyFilesystem) {
                return Err(error);
            }
            // The copy is stuck between two snapshots, so mark it as incomplete. The next sender finds the differences.
            fs::remove_file(warm_copy.path.join(SNAPSHOT_FILE))?;
            remove_tree(warm_copy.path.join(PENDING_LOG_DIRECTORY))?;
        }
        warm_copy.snapshot = read_snapshot(&warm_copy.path.join(SNAPSHOT_FILE))?;
        if warm_copy.snapshot.is_none() {
            warm_copy.stage = CopyStage::Initial(None);
        }
        Ok(warm_copy)
    }

    fn start_partial_copy(&self) -> io::Result<PartialCopy> {
        let mut copy = PartialCopy::start(
            self.destination,
            &warm_copy_name(self.destination.name, self.destination.id),
        )?;
        copy.keep_for_retry();
        Ok(copy)
    }

    fn handle_message(&mut self, message: CopyMessage, data: &[u8]) -> Result<CopyResponse, String> {
        let unwritable = |error: io::Error| format!("cannot write to the volume's standby copy: {error}");
        if let CopyMessage::Start { bytes, .. } = &message {
            self.volume_bytes = *bytes;
        }
        if let (CopyStage::Initial(None), CopyMessage::Start { .. }) = (&self.stage, &message) {
            self.stage = CopyStage::Initial(Some(Box::new(self.start_partial_copy().map_err(unwritable)?)));
        }
        match (&mut self.stage, message) {
            (CopyStage::Initial(None), _) => {
                return Err("protocol error: the source node did not send the volume size first".to_owned());
            }
            (_, CopyMessage::PrepareInterval { snapshot }) => {
                self.prepare_interval(snapshot).map_err(unwritable)?
            }
            (_, CopyMessage::CommitGroup { at_micros, count }) => {
                self.commit_group(at_micros, count).map_err(unwritable)?
            }
            (CopyStage::Initial(Some(copy)), CopyMessage::EndInterval { snapshot }) => {
                copy.sync().map_err(unwritable)?;
                write_snapshot(&self.path, snapshot).map_err(unwritable)?;
                self.snapshot = Some(snapshot);
                self.stage = CopyStage::Incremental { rounds: 0, log: None };
            }
            (CopyStage::Initial(Some(copy)), CopyMessage::Reuse { path, part, hashing }) => {
                return Ok(hashes_response(copy.reuse_and_hash(&path, part, hashing)));
            }
            (CopyStage::Initial(Some(copy)), message) => apply_message(copy, message, data)?,
            (CopyStage::Incremental { .. }, CopyMessage::Start { version, .. }) if version != VERSION => {
                return Err(format!(
                    "volume transfer protocol mismatch: the destination node uses version {VERSION}, \
                     the source node version {version}"
                ));
            }
            (CopyStage::Incremental { .. }, CopyMessage::Commit) => {
                return Err("protocol error: the source node asked to finish a volume move, but this transfer only updates a standby copy".to_owned());
            }
            (CopyStage::Incremental { .. }, CopyMessage::Reuse { path, part, hashing }) => {
                return self.reuse_and_hash(path, part, hashing).map_err(unwritable);
            }
            (CopyStage::Incremental { .. }, CopyMessage::EndInterval { snapshot }) => {
                self.seal_log(snapshot, PENDING_LOG_DIRECTORY).map_err(unwritable)?;
                self.has_pending_interval = true;
            }
            (CopyStage::Incremental { .. }, message) => {
                if matches!(message, CopyMessage::Check | CopyMessage::EndRound) {
                    let Destination { directory, keep_free_bytes, free_up_space, .. } = self.destination;
                    check_free_space(directory, keep_free_bytes, free_up_space)?;
                    self.check_log_size().map_err(unwritable)??;
                }
                self.append_to_log(&message, data).map_err(unwritable)?;
            }
        }
        Ok(CopyResponse::Done)
    }

    /// Limits the log's size. Tasks that write faster than the copy can follow would otherwise fill this disk.
    fn check_log_size(&self) -> io::Result<Result<(), String>> {
        let Ok(rounds) = fs::read_dir(self.path.join(LOG_DIRECTORY)) else { return Ok(Ok(())) };
        let lengths = rounds.map(|round| Ok(round?.metadata()?.len()));
        let bytes = lengths.sum::<io::Result<u64>>()?;
        // After a restart, the first round may hold the whole volume, which exceeds `volume_bytes` if the source disk
        // compresses.
        let first = fs::metadata(self.path.join(LOG_DIRECTORY).join("0")).map_or(0, |round| round.len());
        let limit = LOG_SIZE_FACTOR * self.volume_bytes.max(first) + LOG_EXTRA_BYTES;
        Ok(if bytes <= limit {
            Ok(())
        } else {
            Err(format!(
                "the volume's standby copy cannot keep up: {} MiB were written to the volume since \
                 the last sync; restarting the copy",
                bytes >> 20
            ))
        })
    }

    fn append_to_log(&mut self, message: &CopyMessage, data: &[u8]) -> io::Result<()> {
        let CopyStage::Incremental { rounds, log } = &mut self.stage else { return Ok(()) };
        if log.is_none() {
            create_private_dir(&self.path.join(LOG_DIRECTORY))?;
            let file = self.path.join(LOG_DIRECTORY).join(rounds.to_string());
            *log = Some(MessageStream::new(
                OpenOptions::new().read(true).write(true).create_new(true).open(file)?,
            ));
        }
        if let Some(file) = log {
            file.send(message, data)?;
            if matches!(message, CopyMessage::EndRound) {
                file.flush()?;
                *log = None;
                *rounds += 1;
            }
        }
        Ok(())
    }

    /// Returns the hashes of the copy's version of a file, and logs that the file is reused when the log is applied.
    fn reuse_and_hash(&mut self, path: Vec<u8>, part: u64, hashing: HashParams) -> io::Result<CopyResponse> {
        let volume = File::open(self.path.join(VOLUME_DIR))?;
        let (parent, name) = tree::split_parent(&path);
        let plain = tree::open(volume.as_fd(), parent, OFlags::PATH | OFlags::DIRECTORY)
            .is_ok_and(|parent| is_single_link_file(parent.as_fd(), name));
        let hashed =
            if plain { hash_parts(volume.as_fd(), &path, part, hashing) } else { Ok((0, Vec::new())) };
        if part == 0 && hashed.as_ref().is_ok_and(|(_, hashes)| !hashes.is_empty()) {
            self.append_to_log(&CopyMessage::Reuse { path, part, hashing }, &[])?;
        }
        Ok(hashes_response(hashed))
    }

    /// Syncs the log of changes up to `snapshot`, and renames it to `directory`.
    fn seal_log(&mut self, snapshot: SnapshotId, directory: &str) -> io::Result<()> {
        self.append_to_log(&CopyMessage::EndRound, &[])?;
        let log = self.path.join(LOG_DIRECTORY);
        write_snapshot(&log, snapshot)?;
        for entry in fs::read_dir(&log)? {
            File::open(entry?.path())?.sync_all()?;
        }
        sync_directory(&log)?;
        fs::rename(&log, self.path.join(directory))?;
        self.stage = CopyStage::Incremental { rounds: 0, log: None };
        sync_directory(&self.path)
    }

    /// Applies the pending interval. Each round is synced and its file deleted before the next round starts.
    /// `is_replay` means that the first round may already be partly applied.
    fn apply_interval(&mut self, mut is_replay: bool) -> io::Result<()> {
        let next = self.path.join(PENDING_LOG_DIRECTORY);
        let names = fs::read_dir(&next)?.map(|entry| Ok(entry?.file_name()));
        let names = names.collect::<io::Result<Vec<_>>>()?;
        let mut rounds: Vec<u32> = names.iter().filter_map(|name| name.to_str()?.parse().ok()).collect();
        rounds.sort_unstable();
        for round in rounds {
            let file = next.join(round.to_string());
            self.apply_round(&file, std::mem::take(&mut is_replay))?;
            fs::remove_file(file)?;
        }
        if next.join(SNAPSHOT_FILE).exists() {
            fs::rename(next.join(SNAPSHOT_FILE), self.path.join(SNAPSHOT_FILE))?;
        }
        remove_tree(&next)?;
        sync_directory(&self.path)?;
        self.snapshot = read_snapshot(&self.path.join(SNAPSHOT_FILE))?;
        Ok(())
    }

    fn apply_round(&self, file: &Path, is_replay: bool) -> io::Result<()> {
        let mut wire = MessageStream::new(File::open(file)?);
        let mut buffer = vec![0; MAX_DATA_BYTES];
        let mut copy = None;
        loop {
            let message: CopyMessage = wire.receive()?;
            let data = read_payload(&message, &mut wire, &mut buffer).map_err(io::Error::other)?;
            if matches!(message, CopyMessage::Start { .. }) {
                // `Start` means that a new sender connected at this point of the log, and lists the whole volume again.
                copy = Some(self.start_partial_copy()?);
                continue;
            }
            let copy = match &mut copy {
                Some(copy) => copy,
                None => copy.insert(PartialCopy::resume(
                    self.destination,
                    &warm_copy_name(self.destination.name, self.destination.id),
                )?),
            };
            copy.keep_for_retry();
            if is_replay {
                copy.mark_as_replay();
            }
            match message {
                CopyMessage::Reuse { path, .. } if copy.reuse_earlier_file(&path)? => {}
                CopyMessage::Reuse { .. } => {
                    return Err(io::Error::other("a file is missing from the volume's standby copy"));
                }
                CopyMessage::EndRound => return copy.sync(),
                message => apply_message(copy, message, data).map_err(io::Error::other)?,
            }
        }
    }
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod stored_tests;
