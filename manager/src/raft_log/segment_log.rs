//! The Raft log as preallocated segment files, overwritten in place with one `fdatasync` per group commit.
//!
//! Opening verifies every segment. A torn tail of the last segment is discarded. Any other damage stops the manager.

use std::path::Path;

use bytes::Bytes;
use swarm_manager_core::interface::LogEntry;

use super::disk::{Directory, DiskFile, LogDisk};
use super::frame::{self, DecodedFrame, Record, SEGMENT_HEADER_BYTES, SegmentHeader};
use super::spare_segments::SpareSegments;
use super::{LogError, LogStore, RecoveredLog};
use crate::keys::DataKey;

/// The size of a segment file. A single larger append gets a segment that fits it.
const SEGMENT_BYTES: u64 = 8 << 20;
/// The size limit for one append. The manager's batches of log entries are far smaller.
const MAX_FRAME_BYTES: u64 = 256 << 20;
const TEMPORARY_FILE: &str = "next.tmp";

#[derive(Debug)]
pub struct SegmentLog<D: LogDisk = Directory> {
    disk: D,
    key: DataKey,
    segment_bytes: u64,
    /// The number and highest entry index of each older segment, oldest first.
    closed_segments: Vec<(u64, u64)>,
    current: OpenSegment<D::File>,
    spares: SpareSegments,
    hard_state: Option<Bytes>,
    poisoned: bool,
}

#[derive(Debug)]
struct OpenSegment<F> {
    number: u64,
    file: F,
    size: u64,
    end: u64,
    durable_end: u64,
    /// The end of the last record that marks earlier data as synced (see [`SegmentLog::confirm_durable`]).
    confirmed_end: u64,
    last_index: u64,
}

impl SegmentLog {
    /// Opens or creates the log in `directory`, encrypted with `key`. A failure does not change the log's contents.
    pub fn open(directory: &Path, key: &DataKey) -> Result<(Self, RecoveredLog), LogError> {
        Self::open_on(open_directory(directory)?, SEGMENT_BYTES, key)
    }

    /// Frees some of the preallocated space, so that a manager can start on a full disk.
    pub fn release_reserve(directory: &Path) -> Result<(), LogError> {
        let disk = open_directory(directory)?;
        SpareSegments::remove_spare(&disk).map_err(|source| io_error(&disk, "remove", "", source))
    }

    pub fn exists(directory: &Path) -> Result<bool, LogError> {
        Ok(!list_segments(&open_directory(directory)?)?.is_empty())
    }
}

impl<D: LogDisk> SegmentLog<D> {
    pub(crate) fn open_on(
        disk: D,
        segment_bytes: u64,
        key: &DataKey,
    ) -> Result<(Self, RecoveredLog), LogError> {
        let numbers = list_segments(&disk)?;
        let mut replay = LogReplay::default();
        let mut closed_segments = Vec::new();
        let mut current: Option<OpenSegment<D::File>> = None;
        for &number in &numbers {
            if let Some(previous) = current.take() {
                closed_segments.push((previous.number, previous.last_index));
                let previous = (previous.number, previous.end);
                current = Some(load_segment(&disk, key, number, Some(previous), &mut replay)?);
            } else {
                current = Some(load_segment(&disk, key, number, None, &mut replay)?);
            }
        }
        let hard_state = replay.hard_state.clone();
        let mut spares = SpareSegments::find(&disk, segment_bytes)
            .map_err(|source| io_error(&disk, "list preallocated Raft log segments in", "", source))?;
        let current = match current {
            Some(current) => current,
            None => create_segment(&disk, &mut spares, 1, 0, segment_bytes)?,
        };
        let key = key.clone();
        let mut log =
            Self { disk, key, segment_bytes, closed_segments, current, spares, hard_state, poisoned: false };
        log.sync_recovered()?;
        log.wipe_tail()?;
        log.confirm_durable()?;
        Ok((log, RecoveredLog { hard_state: replay.hard_state, entries: replay.entries }))
    }

    /// Syncs the recovered data, because a killed process may have written it without syncing.
    fn sync_recovered(&mut self) -> Result<(), LogError> {
        let current = &mut self.current;
        current
            .file
            .sync()
            .map_err(|source| io_error(&self.disk, "sync", &segment_name(current.number), source))?;
        self.disk.sync_directory().map_err(|source| io_error(&self.disk, "sync", "", source))
    }

    /// Zeroes the remains of torn frames, so that no later crash can make them look valid. The first header's mark is
    /// cleared first, so that a power cut during the wipe does not make that frame look corrupt.
    fn wipe_tail(&mut self) -> Result<(), LogError> {
        let current = &mut self.current;
        let name = segment_name(current.number);
        let bytes = current.file.read_all().map_err(|source| io_error(&self.disk, "read", &name, source))?;
        let tail = bytes.get(usize::try_from(current.end).unwrap_or(usize::MAX)..).unwrap_or_default();
        let Some(dirty) = frame::last_nonzero(tail) else { return Ok(()) };
        let mark = frame::header_mark_offset(current.end);
        let mut wipe = || {
            if mark < bytes.len() as u64 {
                current.file.write_at(&[0], mark)?;
                current.file.sync()?;
            }
            current.file.write_at(&vec![0; dirty + 1], current.end)?;
            current.file.sync()
        };
        wipe().map_err(|source| io_error(&self.disk, "repair", &name, source))
    }

    /// Appends an empty frame that confirms that all earlier frames are durable. If it crosses a sector boundary, a
    /// second one follows, so that one lost sector cannot destroy both the data and its confirmation.
    fn confirm_durable(&mut self) -> Result<(), LogError> {
        let current = &self.current;
        let start = current.end;
        if current.durable_end <= current.confirmed_end
            || start + 2 * frame::max_frame_bytes(0) > current.size
        {
            return Ok(());
        }
        self.try_write(&[])?;
        let sector = |at: u64| at / frame::SECTOR_BYTES as u64;
        if sector(start) != sector(self.current.end - 1) {
            self.try_write(&[])?;
        }
        self.try_sync()?;
        self.current.confirmed_end = self.current.end;
        Ok(())
    }

    fn write(&mut self, records: &[Record]) -> Result<(), LogError> {
        if self.poisoned {
            return Err(LogError::Poisoned);
        }
        let written = self.try_write(records);
        self.poisoned = written.is_err();
        written
    }

    fn try_write(&mut self, records: &[Record]) -> Result<(), LogError> {
        let payload: u64 = records.iter().map(frame::record_bytes).sum();
        if payload > MAX_FRAME_BYTES {
            return Err(LogError::TooLarge { bytes: payload, limit: MAX_FRAME_BYTES });
        }
        if self.current.end + frame::max_frame_bytes(payload) > self.current.size {
            self.start_segment(payload)?;
        }
        let current = &mut self.current;
        let bytes = frame::encode(&self.key, current.number, current.end, current.durable_end, records);
        current
            .file
            .write_at(&bytes, current.end)
            .map_err(|source| io_error(&self.disk, "write", &segment_name(current.number), source))?;
        current.end += bytes.len() as u64;
        for record in records {
            match record {
                Record::Entry(entry) => current.last_index = current.last_index.max(entry.index),
                Record::HardState(state) => self.hard_state = Some(state.clone()),
                Record::Reset(_) => {}
            }
        }
        Ok(())
    }

    /// Starts a new segment. It begins with the hard state, so that older segments can be deleted.
    fn start_segment(&mut self, payload: u64) -> Result<(), LogError> {
        // The next segment's header records the end of this segment, which must therefore be durable first.
        self.try_sync()?;
        let state = self.hard_state.clone();
        let state_bytes = state.clone().map_or(0, |state| frame::record_bytes(&Record::HardState(state)));
        let needed_bytes =
            SEGMENT_HEADER_BYTES + frame::max_frame_bytes(payload) + frame::max_frame_bytes(state_bytes);
        let size = self.segment_bytes.max(needed_bytes);
        let next =
            create_segment(&self.disk, &mut self.spares, self.current.number + 1, self.current.end, size)?;
        let old = std::mem::replace(&mut self.current, next);
        self.closed_segments.push((old.number, old.last_index));
        match state {
            Some(state) => self.try_write(&[Record::HardState(state)]),
            None => Ok(()),
        }
    }

    fn try_sync(&mut self) -> Result<(), LogError> {
        let current = &mut self.current;
        if current.durable_end < current.end {
            current
                .file
                .sync()
                .map_err(|source| io_error(&self.disk, "sync", &segment_name(current.number), source))?;
            current.durable_end = current.end;
        }
        Ok(())
    }
}

impl<D: LogDisk> LogStore for SegmentLog<D> {
    fn append(&mut self, hard_state: Option<&Bytes>, entries: &[LogEntry]) -> Result<(), LogError> {
        let entries = entries.iter().cloned().map(Record::Entry);
        let records: Vec<Record> = entries.chain(hard_state.cloned().map(Record::HardState)).collect();
        if records.is_empty() { Ok(()) } else { self.write(&records) }
    }

    fn reset(&mut self, index: u64) -> Result<(), LogError> {
        self.write(&[Record::Reset(index)])
    }

    fn sync(&mut self) -> Result<(), LogError> {
        if self.poisoned {
            return Err(LogError::Poisoned);
        }
        let synced = self.try_sync();
        self.poisoned = synced.is_err();
        synced
    }

    fn close(&mut self) -> Result<(), LogError> {
        self.sync()?;
        let confirmed = self.confirm_durable();
        self.poisoned = confirmed.is_err();
        confirmed
    }

    /// Deletes whole segments, oldest first, but never the current segment.
    fn truncate(&mut self, up_to: u64) -> Result<(), LogError> {
        if self.poisoned {
            return Err(LogError::Poisoned);
        }
        // Syncs first, because the only durable hard state may be in a segment that is about to be deleted.
        self.sync()?;
        let count = self.closed_segments.iter().take_while(|(_, last_index)| *last_index <= up_to).count();
        for (number, _) in self.closed_segments.drain(..count) {
            let name = segment_name(number);
            self.disk.remove(&name).map_err(|source| io_error(&self.disk, "remove", &name, source))?;
            // Syncs after each removal, so that a crash never leaves a gap between segments.
            self.disk.sync_directory().map_err(|source| io_error(&self.disk, "sync", "", source))?;
        }
        Ok(())
    }

    fn preallocate(&mut self) -> bool {
        self.spares.create_spare(&self.disk, TEMPORARY_FILE)
    }
}

fn open_directory(path: &Path) -> Result<Directory, LogError> {
    Directory::open(path).map_err(|source| LogError::Io { action: "open", path: path.to_owned(), source })
}

/// Reads and verifies a segment. `previous` is the number and end offset of the previous segment.
fn load_segment<D: LogDisk>(
    disk: &D,
    key: &DataKey,
    number: u64,
    previous: Option<(u64, u64)>,
    replay: &mut LogReplay,
) -> Result<OpenSegment<D::File>, LogError> {
    let name = segment_name(number);
    let file = disk.open(&name).map_err(|source| io_error(disk, "open", &name, source))?;
    let bytes = Bytes::from(file.read_all().map_err(|source| io_error(disk, "read", &name, source))?);
    let damaged = |offset, reason: String| LogError::Damaged { path: disk.path(&name), offset, reason };
    let Some(header) = SegmentHeader::decode(&bytes).filter(|header| header.number == number) else {
        return Err(damaged(0, "invalid segment header".to_owned()));
    };
    if header.size != bytes.len() as u64 {
        let reason = format!("the file size is {} bytes, expected {}", bytes.len(), header.size);
        return Err(damaged(bytes.len() as u64, reason));
    }
    if let Some((previous, end)) = previous
        && (previous + 1 != number || end != header.previous_segment_end)
    {
        return Err(damaged(0, format!("this segment does not start where segment {} ends", number - 1)));
    }
    let mut end = SEGMENT_HEADER_BYTES;
    let mut confirmed_end = end;
    let mut last_index = 0;
    loop {
        let after = || format!("the record after {}", replay.describe_position());
        match frame::decode(number, &bytes, end) {
            DecodedFrame::Frame(found) => {
                let records = found.records(key, number, end).ok_or_else(|| {
                    damaged(end, format!("cannot decrypt {} with this manager's data key", after()))
                })?;
                if records.is_empty() {
                    confirmed_end = found.end;
                }
                for record in records {
                    last_index = replay.apply(record).map_err(|reason| damaged(end, reason))?.max(last_index);
                }
                end = found.end;
            }
            DecodedFrame::Unfinished if frame::was_durable(number, &bytes, end) => {
                return Err(damaged(end, format!("{} was synced to disk but is now missing", after())));
            }
            DecodedFrame::Unfinished => break,
            DecodedFrame::Corrupt => {
                return Err(damaged(end, format!("{} does not match its checksum", after())));
            }
        }
    }
    Ok(OpenSegment { number, file, size: header.size, end, durable_end: end, confirmed_end, last_index })
}

#[derive(Debug, Default)]
struct LogReplay {
    hard_state: Option<Bytes>,
    entries: Vec<LogEntry>,
}

impl LogReplay {
    /// Applies a record. Returns the entry's index, or 0 for other records.
    fn apply(&mut self, record: Record) -> Result<u64, String> {
        match record {
            Record::HardState(state) => self.hard_state = Some(state),
            Record::Reset(_) => self.entries.clear(),
            Record::Entry(entry) => {
                let index = entry.index;
                if let Some(first) = self.entries.first().map(|entry| entry.index) {
                    let keep = index.checked_sub(first).and_then(|keep| usize::try_from(keep).ok());
                    match keep {
                        Some(keep) if keep <= self.entries.len() => self.entries.truncate(keep),
                        Some(_) => return Err(format!("entries are missing before entry {index}")),
                        None => self.entries.clear(),
                    }
                }
                self.entries.push(entry);
                return Ok(index);
            }
        }
        Ok(0)
    }

    fn describe_position(&self) -> String {
        match self.entries.last() {
            Some(entry) => format!("entry {} of term {}", entry.index, entry.term),
            None => "the start of the log".to_owned(),
        }
    }
}

fn list_segments<D: LogDisk>(disk: &D) -> Result<Vec<u64>, LogError> {
    let names = disk.list().map_err(|source| io_error(disk, "list", "", source))?;
    let mut numbers: Vec<u64> = names
        .iter()
        .filter_map(|name| name.strip_suffix(".log"))
        .filter_map(|number| number.parse().ok())
        .collect();
    numbers.sort_unstable();
    if names.iter().any(|name| name == TEMPORARY_FILE) {
        disk.remove(TEMPORARY_FILE).map_err(|source| io_error(disk, "remove", TEMPORARY_FILE, source))?;
    }
    Ok(numbers)
}

/// Creates a segment durably. A temporary name is used first, so that every existing segment has its header.
fn create_segment<D: LogDisk>(
    disk: &D,
    spares: &mut SpareSegments,
    number: u64,
    previous_segment_end: u64,
    size: u64,
) -> Result<OpenSegment<D::File>, LogError> {
    let name = segment_name(number);
    let mut create = || {
        let spare = spares.claim(disk, size, TEMPORARY_FILE)?;
        let mut file = spare.map_or_else(|| disk.create(TEMPORARY_FILE, size), Ok)?;
        file.write_at(&SegmentHeader { number, previous_segment_end, size }.encode(), 0)?;
        file.sync()?;
        disk.rename(TEMPORARY_FILE, &name)?;
        disk.sync_directory()?;
        Ok(file)
    };
    let file = create().map_err(|source| io_error(disk, "create", &name, source))?;
    let end = SEGMENT_HEADER_BYTES;
    Ok(OpenSegment { number, file, size, end, durable_end: end, confirmed_end: end, last_index: 0 })
}

fn segment_name(number: u64) -> String {
    format!("{number:020}.log")
}

fn io_error<D: LogDisk>(disk: &D, action: &'static str, name: &str, source: std::io::Error) -> LogError {
    LogError::Io { action, path: disk.path(name), source }
}
