//! Writes, lists and deletes the compressed files of the history.

use std::fs::{self, DirBuilder, DirEntry, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use swarm_errors::ignore_not_found;
use swarm_model::TaskId;

use super::live_file::Format;
use super::{blocks, micros, pack};

/// The fastest regular level of zstd, so that archiving keeps up with a container that floods its log.
const COMPRESSION_LEVEL: i32 = 1;
/// A segment counts as at least this size, so that the byte budget also limits the number of segments.
const MIN_SEGMENT_BYTES: u64 = 16 << 10;
/// A service with this many files gets its further small segments in packs.
const MAX_FILES_BEFORE_PACKING: usize = 16;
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
    /// The position in the file, if that is a pack.
    pub packed_at: Option<Range<u64>>,
}

impl Segment {
    /// Returns the compressed bytes.
    pub fn open(&self) -> io::Result<io::Take<File>> {
        let mut file = File::open(&self.path)?;
        let range = self.packed_at.clone().map_or_else(|| file.metadata().map(|it| 0..it.len()), Ok)?;
        file.seek(SeekFrom::Start(range.start))?;
        Ok(file.take(range.end - range.start))
    }

    fn all_in(service: &str, stack: Option<&str>, entry: &DirEntry) -> io::Result<Vec<Self>> {
        let (name, path) = (entry.file_name().to_string_lossy().into_owned(), entry.path());
        if !name.starts_with(pack::NAME_PREFIX) {
            return Ok(Vec::from_iter(Self::from_name(service, stack, &name, path)));
        }
        let packed = ignore_not_found(pack::list(&path))?.into_iter().filter_map(|(name, range)| {
            Some(Self { packed_at: Some(range), ..Self::from_name(service, stack, &name, path.clone())? })
        });
        Ok(packed.collect())
    }

    fn from_name(service: &str, stack: Option<&str>, name: &str, path: PathBuf) -> Option<Self> {
        let fields: Vec<&str> = name.split('.').collect();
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
            path,
            packed_at: None,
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
    open_packs: pack::OpenPacks,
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
        let (generation, used_bytes, directory_lock, open_packs) = Default::default();
        Self { directory, generation, used_bytes, directory_lock, open_packs }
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
        let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&temporary)?;
        let written = compress(origin.format(), lines, &file).and_then(|summary| {
            let Some([length, oldest, newest]) = summary else { return fs::remove_file(&temporary) };
            let directory = self.directory.join(match stack.filter(|stack| is_safe_name(stack)) {
                Some(stack) => format!("{}@{stack}", origin.service),
                None => origin.service.clone(),
            });
            let source =
                origin.task.map_or(format!("{ACCESS_SOURCE}.0"), |(task, slot)| format!("{task}.{slot}"));
            let (name, bytes) =
                (format!("{source}.{id}.{length}.{oldest}.{newest}.zst"), file.metadata()?.len());
            if origin.task.is_some() && bytes < MIN_SEGMENT_BYTES && has_many_files(&directory) {
                let mut compressed = vec![0; bytes as usize];
                file.read_exact_at(&mut compressed, 0)?;
                let create = |pack_name: &str, entry: &[u8]| {
                    file.write_all_at(entry, 0)?;
                    self.publish((&file, &temporary), &directory, pack_name)
                };
                self.open_packs.add(&directory, &pack::encode(&name, &compressed), create)?;
                ignore_not_found(fs::remove_file(&temporary))?;
            } else {
                self.publish((&file, &temporary), &directory, &name)?;
            }
            self.used_bytes.fetch_add(bytes.max(MIN_SEGMENT_BYTES), Ordering::SeqCst);
            self.generation.fetch_add(1, Ordering::SeqCst);
            Ok(())
        });
        written.inspect_err(|_| drop(fs::remove_file(&temporary)))
    }

    /// Syncs a temporary file, and gives it its final name.
    fn publish(&self, (file, temporary): (&File, &Path), directory: &Path, name: &str) -> io::Result<()> {
        file.sync_data()?;
        let _lock = self.directory_lock.lock();
        create_directory(directory)?;
        fs::rename(temporary, directory.join(name))
    }

    /// Lists the segments of the services for which `is_selected(service, stack)` is true.
    pub fn list(&self, is_selected: impl Fn(&str, Option<&str>) -> bool) -> io::Result<Vec<Segment>> {
        let mut segments = Vec::new();
        for directory in entries(&self.directory)? {
            let name = directory.file_name().to_string_lossy().into_owned();
            let (service, stack) = name.split_once('@').map_or((&*name, None), |(a, b)| (a, Some(b)));
            if is_selected(service, stack) && directory.file_type().is_ok_and(|kind| kind.is_dir()) {
                for file in entries(&directory.path())? {
                    segments.extend(Segment::all_in(service, stack, &file)?);
                }
            }
        }
        Ok(segments)
    }

    /// Lists the newest segment of each file, with the file's size that counts towards the budget.
    pub fn measure(&self) -> io::Result<Vec<(Segment, u64)>> {
        let counted_bytes = self.used_bytes();
        let with_size = |of_file: &[Segment]| {
            let newest = of_file.iter().max_by_key(|it| it.newest_micros)?;
            let bytes = fs::metadata(&newest.path).ok()?.len().max(MIN_SEGMENT_BYTES * of_file.len() as u64);
            Some((newest.clone(), bytes))
        };
        let listed = self.list(|_, _| true)?;
        let segments: Vec<_> = listed.chunk_by(|a, b| a.path == b.path).filter_map(with_size).collect();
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

/// Compresses `lines` into `file`. Returns the length, and the oldest and newest time.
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
    encoder.finish()?;
    Ok((oldest <= newest).then_some([length, oldest, newest]))
}

fn has_many_files(directory: &Path) -> bool {
    fs::read_dir(directory).is_ok_and(|mut files| files.nth(MAX_FILES_BEFORE_PACKING - 1).is_some())
}

fn create_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Lists a directory. A missing directory is empty.
fn entries(directory: &Path) -> io::Result<Vec<DirEntry>> {
    ignore_not_found(fs::read_dir(directory).and_then(Iterator::collect))
}
