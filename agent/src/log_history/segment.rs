//! Writes, lists and deletes the compressed files of the history.

use std::fs::{self, DirBuilder, DirEntry, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use swarm_errors::ignore_not_found;
use swarm_model::TaskId;

use super::live_file::Format;
use super::{blocks, micros};

/// The fastest regular level of zstd, so that archiving keeps up with a container that floods its log.
const COMPRESSION_LEVEL: i32 = 1;
/// A segment counts as at least this size, so that the byte budget also limits the number of files.
const MIN_SEGMENT_BYTES: u64 = 16 << 10;
const MAX_NAME_BYTES: usize = 127;
const TEMPORARY_PREFIX: &str = ".new-";
const ACCESS_SOURCE: &str = "access";

/// The writer of a log line.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Origin {
    pub service: String,
    /// The task and its slot, or `None` for the proxy's access log.
    pub task: Option<(TaskId, u32)>,
}

impl Origin {
    pub(super) fn format(&self) -> Format {
        if self.task.is_some() { Format::Output } else { Format::Access }
    }
}

/// The compressed copy of one log file.
#[derive(Debug, Clone)]
pub struct Segment {
    pub origin: Origin,
    pub stack: Option<String>,
    /// The ID of the log file.
    pub id: u64,
    /// The size before compression. A copy of a file that was still growing is shorter than the file.
    pub length: u64,
    pub oldest_micros: u64,
    pub newest_micros: u64,
    pub path: PathBuf,
}

impl Segment {
    fn from_entry(service: &str, stack: Option<&str>, entry: &DirEntry) -> Option<Self> {
        let name = entry.file_name();
        let fields: Vec<&str> = name.to_str()?.split('.').collect();
        let [source, slot, id, length, oldest, newest, "zst"] = fields[..] else { return None };
        let task =
            if source == ACCESS_SOURCE { None } else { Some((source.parse().ok()?, slot.parse().ok()?)) };
        Some(Self {
            origin: Origin { service: service.to_owned(), task },
            stack: stack.map(str::to_owned),
            id: id.parse().ok()?,
            length: length.parse().ok()?,
            oldest_micros: oldest.parse().ok()?,
            newest_micros: newest.parse().ok()?,
            path: entry.path(),
        })
    }
}

/// Whether a service or stack name can be part of a directory name. A stack's name is a label, which can be any text.
pub fn is_safe_name(name: &str) -> bool {
    let is_safe = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte);
    (1..=MAX_NAME_BYTES).contains(&name.len()) && !name.starts_with('.') && name.bytes().all(is_safe)
}

pub struct SegmentStore {
    pub directory: PathBuf,
    /// The number of segments that this process has written.
    generation: AtomicU64,
    /// The size at the last measurement, adjusted for this process's later changes.
    used_bytes: AtomicU64,
    /// Keeps an empty directory from being removed just before a segment is moved into it.
    directory_lock: Mutex<()>,
}

impl SegmentStore {
    /// Opens the store, and deletes the temporary files that a crash left.
    pub fn open(directory: PathBuf) -> Self {
        for entry in entries(&directory).unwrap_or_default() {
            if entry.file_name().to_string_lossy().starts_with(TEMPORARY_PREFIX) {
                // The next start tries again.
                let _ = fs::remove_file(entry.path());
            }
        }
        let (generation, used_bytes, directory_lock) = Default::default();
        Self { directory, generation, used_bytes, directory_lock }
    }

    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::SeqCst)
    }

    pub fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Ordering::SeqCst)
    }

    /// Stores `lines` as a segment. Stores nothing if no line is valid.
    pub fn write(&self, origin: &Origin, stack: Option<&str>, id: u64, lines: impl Read) -> io::Result<()> {
        if !is_safe_name(&origin.service) {
            return Err(io::Error::other(format!("invalid service name {:?}", origin.service)));
        }
        create_directory(&self.directory)?;
        let temporary = self.directory.join(format!("{TEMPORARY_PREFIX}{:016x}", rand::random::<u64>()));
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?;
        let written = compress(origin.format(), lines, &file).and_then(|summary| {
            let Some([length, oldest, newest]) = summary else { return fs::remove_file(&temporary) };
            let directory = self.directory.join(match stack.filter(|stack| is_safe_name(stack)) {
                Some(stack) => format!("{}@{stack}", origin.service),
                None => origin.service.clone(),
            });
            let source =
                origin.task.map_or(format!("{ACCESS_SOURCE}.0"), |(task, slot)| format!("{task}.{slot}"));
            let bytes = file.metadata()?.len().max(MIN_SEGMENT_BYTES);
            let _lock = self.directory_lock.lock();
            create_directory(&directory)?;
            fs::rename(&temporary, directory.join(format!("{source}.{id}.{length}.{oldest}.{newest}.zst")))?;
            self.used_bytes.fetch_add(bytes, Ordering::SeqCst);
            self.generation.fetch_add(1, Ordering::SeqCst);
            Ok(())
        });
        written.inspect_err(|_| drop(fs::remove_file(&temporary)))
    }

    /// Lists the segments of the services for which `is_selected(service, stack)` is true.
    pub fn list(&self, is_selected: impl Fn(&str, Option<&str>) -> bool) -> io::Result<Vec<Segment>> {
        let mut segments = Vec::new();
        for directory in entries(&self.directory)? {
            let name = directory.file_name().to_string_lossy().into_owned();
            let (service, stack) = name.split_once('@').map_or((&*name, None), |(a, b)| (a, Some(b)));
            if is_selected(service, stack) && directory.file_type().is_ok_and(|kind| kind.is_dir()) {
                let files = entries(&directory.path())?;
                segments.extend(files.iter().filter_map(|file| Segment::from_entry(service, stack, file)));
            }
        }
        Ok(segments)
    }

    /// Lists all segments, each with the size that counts towards the budget.
    pub fn measure(&self) -> io::Result<Vec<(Segment, u64)>> {
        let counted_bytes = self.used_bytes();
        let with_size = |segment: Segment| {
            let bytes = fs::metadata(&segment.path).ok()?.len().max(MIN_SEGMENT_BYTES);
            Some((segment, bytes))
        };
        let segments: Vec<_> = self.list(|_, _| true)?.into_iter().filter_map(with_size).collect();
        // A segment that was written meanwhile may count twice, which only causes an early measurement.
        self.used_bytes.fetch_add(segments.iter().map(|(_, bytes)| bytes).sum(), Ordering::SeqCst);
        self.used_bytes.fetch_sub(counted_bytes, Ordering::SeqCst);
        Ok(segments)
    }

    /// Deletes segments of the last measurement, and all empty directories.
    pub fn delete(&self, segments: &[(Segment, u64)]) -> io::Result<()> {
        let mut result = Ok(());
        for (segment, bytes) in segments {
            match fs::remove_file(&segment.path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => result = Err(error),
                Ok(()) | Err(_) => {
                    self.used_bytes.fetch_sub(*bytes, Ordering::SeqCst);
                }
            }
        }
        for directory in entries(&self.directory)? {
            let _lock = self.directory_lock.lock();
            // This fails for every directory that still has segments.
            let _ = fs::remove_dir(directory.path());
        }
        result
    }
}

/// Compresses `lines` into `file` and syncs it. Returns the length, and the oldest and newest time.
fn compress(format: Format, lines: impl Read, file: &File) -> io::Result<Option<[u64; 3]>> {
    let mut encoder = zstd::Encoder::new(file, COMPRESSION_LEVEL)?;
    encoder.include_checksum(true)?;
    let (mut length, mut oldest, mut newest) = (0, u64::MAX, 0);
    blocks::for_each(lines, |block| {
        let (mut start, mut previous_time) = (0, &[][..]);
        // Every line is checked, because the clock may have been set back.
        for end in memchr::memchr_iter(b'\n', block) {
            if let Some(entry) = format.split(&block[start..end]).filter(|entry| entry.time != previous_time)
                && let Some(time) = entry.parse_time().map(micros)
            {
                (oldest, newest, previous_time) = (oldest.min(time), newest.max(time), entry.time);
            }
            start = end + 1;
        }
        length += block.len() as u64;
        encoder.write_all(block)
    })?;
    encoder.finish()?.sync_data()?;
    Ok((oldest <= newest).then_some([length, oldest, newest]))
}

fn create_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Lists a directory. A missing directory is empty.
fn entries(directory: &Path) -> io::Result<Vec<DirEntry>> {
    ignore_not_found(fs::read_dir(directory).and_then(Iterator::collect))
}
