//! The sending side of a volume copy, which runs in rounds: passes that each send the changes since the last.
//!
//! A round lists its changes before it reads any file, so later writes belong to the next round. The sender keeps
//! hashes of the receiver's files, and sends only the parts whose hashes differ.

mod detect;
mod transfer;

use std::collections::{HashMap, HashSet};
use std::io;
use std::io::{Read, Write};
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustix::fs::{Mode, OFlags, fstat, open, stat};
use rustix::io::Errno;

use crate::extents::Extent;
use crate::hashes::{HashParams, MAX_DATA_BYTES, PartHashes};
use crate::memory_budget::MemoryBudget;
use crate::progress::Progress;
use crate::protocol::{CopyMessage, CopyResponse, MessageStream, SnapshotId, VERSION};
use crate::trace::WriteTrace;
use crate::tree::{self, FileKind, InodeId, Path, Time, Tree, TreeEntry};

/// Smaller files are faster to resend than to compare with the data of an interrupted copy.
const MIN_REUSE_BYTES: u64 = 1 << 20;
/// A file with a more recent ctime may change again without getting a new ctime: the kernel's file clock is coarse, and
/// the ctime is set before a long write finishes.
const CTIME_MARGIN_SECONDS: i64 = 3;

#[derive(Debug, Clone, Default)]
pub struct Options {
    pub detection: ChangeDetection,
    /// The read rate limit for the initial full copy, which would otherwise starve the service of disk bandwidth.
    pub first_round_bytes_per_second: Option<u64>,
    /// The memory budget that all senders of the process share.
    pub memory: MemoryBudget,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ChangeDetection {
    /// Uses the kernel's block trace where it works, and hashing elsewhere.
    #[default]
    Auto,
    /// Reads and hashes every file in every round.
    Hashing,
}

/// How changes to the volume are detected. With hashing, a move's downtime lasts as long as a full read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DetectionMethod {
    Trace,
    Hashing { reason: String },
}

#[derive(Debug, Clone, Copy)]
pub struct RoundStats {
    pub number: u32,
    pub duration: Duration,
    /// The part of `duration` spent reading and sending, before the receiver syncs its disk.
    pub send_duration: Duration,
    /// The bytes of file content sent.
    pub sent_bytes: u64,
    /// The number of device nodes, which are not copied.
    pub skipped_devices: u64,
}

/// The reason why a copy failed. The source volume is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum SendError {
    #[error("cannot read {path:?}")]
    Read {
        path: String,
        #[source]
        source: io::Error,
    },
    #[error("the volume's directory was replaced or removed during the transfer")]
    VolumeReplaced,
    #[error("cannot finish copying the volume: a process is still writing to {path:?}")]
    StillBeingWritten { path: String },
    #[error("the connection to the destination node failed")]
    Connection {
        #[source]
        source: io::Error,
    },
    #[error("the destination node aborted the transfer: {reason}")]
    Aborted { reason: String },
}

/// A volume copy in progress. Dropping it before [`Sender::commit`] leaves only data that a retry can reuse. Calls
/// block, so the stream needs timeouts. Allow minutes for a round's response: the receiver syncs its disk first.
#[derive(Debug)]
pub struct Sender<S> {
    path: PathBuf,
    root: OwnedFd,
    memory: MemoryBudget,
    stream: MessageStream<S>,
    write_trace: Option<WriteTrace>,
    detection_method: DetectionMethod,
    hash_params: HashParams,
    remote_tree: Tree,
    remote_files: HashMap<InodeId, RemoteFile>,
    progress: Arc<Progress>,
    round_count: u32,
    first_round_bytes_per_second: Option<u64>,
    sent_bytes: u64,
    read_bytes: u64,
    buffer: Vec<u8>,
}

/// The sender's record of the receiver's copy of one file.
#[derive(Debug, Default)]
struct RemoteFile {
    /// The file's ctime when it was sent. `None` forces another check in the next round.
    ctime: Option<Time>,
    size: u64,
    extents: Vec<Extent>,
    hashes: PartHashes,
    /// Whether a write to the file may have been missed, so that all of its content must be compared by hash.
    needs_full_compare: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WriterState {
    Running,
    /// The processes that write to the volume are paused and will resume.
    Frozen,
    Stopped,
}

/// A file that is checked for changes during one copy round.
struct FileCheck<'a> {
    path: &'a Path,
    entry: TreeEntry,
    /// The file's current extents and size, if they were queried in this round.
    layout: Option<FileLayout>,
    /// The byte ranges that may have changed.
    dirty_ranges: Vec<Range<u64>>,
}

/// The paths that one copy round affected by creating, removing or linking directory entries.
#[derive(Default)]
struct EntryChanges {
    changed_directories: HashSet<Path>,
    /// Symbolic links that could not be read, e.g. because a parent directory was being renamed.
    unread_links: HashSet<InodeId>,
    /// The existing paths of files that gained hard links.
    hard_linked: HashSet<Path>,
}

struct FileLayout {
    extents: Vec<Extent>,
    size: u64,
}

impl<S: Read + Write> Sender<S> {
    /// Starts tracking writes to the volume, and has the receiver check its free space.
    pub fn start(volume: impl Into<PathBuf>, stream: S, options: &Options) -> Result<Self, SendError> {
        let path = volume.into();
        let unreadable = |source: io::Error| SendError::Read { path: path.display().to_string(), source };
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let root = open(&path, flags, Mode::empty()).map_err(|error| unreadable(error.into()))?;
        let memory = options.memory.clone();
        let tree = tree::read(root.as_fd(), &memory).map_err(read_error)?;
        let files: HashMap<InodeId, u64> =
            tree.entries.values().map(|entry| (entry.id, entry.disk_bytes)).collect();
        let bytes = files.values().sum();
        let (write_trace, detection_method) = match detect::start_trace(&root, options.detection) {
            Ok(write_trace) => (Some(write_trace), DetectionMethod::Trace),
            Err(error) => (None, DetectionMethod::Hashing { reason: error.to_string() }),
        };
        drop(tree);
        let mut sender = Self {
            path,
            root,
            stream: MessageStream::new(stream),
            write_trace,
            detection_method,
            hash_params: HashParams::new(bytes, &memory, rand::random()),
            remote_tree: Tree::empty(&memory),
            memory,
            remote_files: HashMap::new(),
            progress: Arc::default(),
            round_count: 0,
            first_round_bytes_per_second: options.first_round_bytes_per_second,
            sent_bytes: 0,
            read_bytes: 0,
            buffer: vec![0; MAX_DATA_BYTES],
        };
        sender.request_ack(&CopyMessage::Start { version: VERSION, bytes })?;
        Ok(sender)
    }

    pub fn detection_method(&self) -> &DetectionMethod {
        &self.detection_method
    }

    pub fn progress(&self) -> Arc<Progress> {
        Arc::clone(&self.progress)
    }

    /// Copies the changes since the previous round, or everything in the first round, while the writers keep running.
    pub fn run_round(&mut self) -> Result<RoundStats, SendError> {
        self.copy_and_sync(WriterState::Running)
    }

    /// Buffers the remaining changes while all writers are frozen, without waiting for the receiver.
    /// [`Sender::end_interval`] sends them after the writers resume.
    ///
    /// After an error, only a new sender can continue the copy.
    pub fn run_frozen_round(&mut self) -> Result<RoundStats, SendError> {
        self.stream.defer_writes();
        self.send_changes(WriterState::Frozen)
    }

    /// Advances a warm copy ([`crate::receive_warm_copy`]) to the state of the preceding [`Sender::run_frozen_round`].
    /// Pass `None` if the writers were not frozen throughout; the copy then stays unchanged.
    pub fn end_interval(&mut self, snapshot: Option<SnapshotId>) -> Result<(), SendError> {
        self.request_ack(
            &snapshot.map_or(CopyMessage::EndRound, |snapshot| CopyMessage::EndInterval { snapshot }),
        )
    }

    /// Like [`Sender::end_interval`], but the copy advances only with [`Sender::commit_group`].
    pub fn prepare_interval(&mut self, snapshot: SnapshotId) -> Result<(), SendError> {
        self.request_ack(&CopyMessage::PrepareInterval { snapshot })
    }

    /// Call this on each of the `count` senders that have prepared a snapshot of this time. The first call decides for all.
    pub fn commit_group(&mut self, at_micros: u64, count: usize) -> Result<(), SendError> {
        self.request_ack(&CopyMessage::CommitGroup { at_micros, count })
    }

    /// Keeps the receiver from timing out between two rounds.
    pub fn keep_alive(&mut self) -> Result<(), SendError> {
        self.request_ack(&CopyMessage::Check)
    }

    /// Copies the remaining changes after all writers have stopped, and fails if a file is still being written.
    /// Afterwards the copy equals the volume and is on the receiver's disk.
    pub fn run_last_round(&mut self) -> Result<RoundStats, SendError> {
        self.copy_and_sync(WriterState::Stopped)
    }

    /// Has the receiver rename the copy to the volume's name. Call it only after [`Sender::run_last_round`]. Ownership
    /// of the volume is decided elsewhere.
    ///
    /// After an error, the receiver may still have committed.
    pub fn commit(mut self) -> Result<(), SendError> {
        self.request_ack(&CopyMessage::Commit)
    }

    fn copy_and_sync(&mut self, writers: WriterState) -> Result<RoundStats, SendError> {
        let started_at = Instant::now();
        let round = self.send_changes(writers)?;
        self.request_ack(&CopyMessage::EndRound)?;
        Ok(RoundStats { duration: started_at.elapsed(), ..round })
    }

    fn send_changes(&mut self, writers: WriterState) -> Result<RoundStats, SendError> {
        let started_at = Instant::now();
        let sent_before = self.sent_bytes;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_secs() as i64);
        let mut tree = tree::read(self.root.as_fd(), &self.memory).map_err(read_error)?;
        let EntryChanges { changed_directories, unread_links, hard_linked } =
            self.send_entry_changes(&tree)?;
        let mut checks = self.scan_files(&tree, writers)?;
        let writes = self.take_traced_writes(writers);
        for check in &mut checks {
            check.dirty_ranges = self.dirty_ranges(check, &writes);
        }
        let due = checks.iter().flat_map(|check| &check.dirty_ranges);
        self.progress.start_round(self.round_count, due.map(|range| range.end - range.start).sum());
        // Directories come last, because changing their entries changes their timestamps.
        let (directories, files): (Vec<_>, Vec<_>) =
            checks.into_iter().partition(|check| check.entry.id.kind == FileKind::Directory);
        for check in files.into_iter().chain(directories) {
            let (path, entry) = (check.path, check.entry);
            // Directories are identified by path. Below a renamed directory, the receiver's directory at this path was
            // just recreated or used to be a different one.
            let is_replaced = entry.id.kind == FileKind::Directory
                && self.remote_tree.entries.get(path).is_none_or(|there| there.id != entry.id);
            let force_update = is_replaced
                || changed_directories.contains(path)
                || self.remote_files.get(&entry.id).is_none_or(|remote| remote.ctime != Some(entry.ctime));
            // For a file with several hard links, the receiver cannot reuse the data of an interrupted copy.
            let is_large = check.layout.as_ref().is_some_and(|place| place.size >= MIN_REUSE_BYTES);
            if self.round_count == 0 && is_large && !hard_linked.contains(path) {
                let remote = self.query_reusable_hashes(path)?;
                self.remote_files.insert(entry.id, remote);
            }
            let sent = self.send_file(check, force_update, started_at)?;
            if !sent && writers == WriterState::Stopped {
                return Err(SendError::StillBeingWritten { path: shortened_path(path) });
            }
            let remote = self.remote_files.entry(entry.id).or_default();
            remote.needs_full_compare |= !sent;
            remote.ctime =
                Some(entry.ctime).filter(|changed| sent && changed.0 <= now - CTIME_MARGIN_SECONDS);
        }
        let ids: HashSet<InodeId> = tree.entries.values().map(|entry| entry.id).collect();
        self.remote_files.retain(|id, _| ids.contains(id) && !unread_links.contains(id));
        for entry in tree.entries.values_mut().filter(|entry| unread_links.contains(&entry.id)) {
            entry.id = entry.id.invalidated();
        }
        let skipped_devices = tree.skipped_devices;
        self.remote_tree = tree;
        self.check_not_replaced()?;
        let number = self.round_count;
        self.round_count += 1;
        let sent_bytes = self.sent_bytes - sent_before;
        let duration = started_at.elapsed();
        Ok(RoundStats { number, duration, send_duration: duration, sent_bytes, skipped_devices })
    }

    /// Fails if the volume's path no longer leads to the open directory. Removing or replacing a volume starts by
    /// renaming it, so success means that everything read so far is intact.
    fn check_not_replaced(&self) -> Result<(), SendError> {
        let opened = fstat(&self.root).map_err(|error| read_error((Path::new(), error.into())))?;
        match stat(&self.path) {
            Ok(named) if (named.st_dev, named.st_ino) == (opened.st_dev, opened.st_ino) => Ok(()),
            Ok(_) | Err(Errno::NOENT) => Err(SendError::VolumeReplaced),
            Err(error) => Err(read_error((Path::new(), error.into()))),
        }
    }

    fn request_ack(&mut self, message: &CopyMessage) -> Result<(), SendError> {
        self.request(message).map(drop)
    }

    fn request(&mut self, message: &CopyMessage) -> Result<CopyResponse, SendError> {
        self.stream.send(message, &[]).map_err(connection_error)?;
        self.stream.flush().map_err(connection_error)?;
        match self.stream.receive().map_err(connection_error)? {
            CopyResponse::Failed(reason) => Err(SendError::Aborted { reason }),
            response @ (CopyResponse::Done | CopyResponse::PartHashes { .. }) => Ok(response),
        }
    }
}

fn connection_error(source: io::Error) -> SendError {
    SendError::Connection { source }
}

fn read_error((path, source): (Path, io::Error)) -> SendError {
    SendError::Read { path: shortened_path(&path), source }
}

/// Keeps only the end of a long path, so that the rest of the error message stays visible.
fn shortened_path(path: &Path) -> String {
    const MAX_SHOWN_LENGTH: usize = 200;
    match path.len().checked_sub(MAX_SHOWN_LENGTH) {
        None | Some(0) => String::from_utf8_lossy(path).into_owned(),
        Some(cut) => format!("…{}", String::from_utf8_lossy(&path[cut..])),
    }
}

#[cfg(test)]
mod tests;
