//! Keeps the output of tasks and the proxy's access log after rotation or removal has deleted the files.
//!
//! ```text
//! DIR/SERVICE@STACK/TASK.SLOT.ID.LENGTH.OLDEST.NEWEST.zst   one log file of a task; @STACK is optional
//! DIR/SERVICE/access.0.ID.LENGTH.OLDEST.NEWEST.zst          the service's lines of one access log file
//! DIR/SERVICE@STACK/pack.RANDOM.zst                         several small log files of tasks, each with such a name
//! ```
//!
//! The names are the only index, so any segment may be deleted at any time. A segment appears atomically before its
//! source is deleted, and has the ID of its source. Archiving can therefore be repeated after a crash, and a search
//! reads each line once. All methods block on file operations.

mod blocks;
mod eviction;
mod live_file;
mod maintenance;
mod pack;
mod pattern;
mod preload;
mod scanner;
mod search;
mod segment;
mod source;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use swarm_model::{Assignment, Scope, SystemFields, TaskId};
use swarm_runtime::logs::file_path;

use live_file::{Format, LiveFile, ROTATED_ACCESS_LOG};
use segment::SegmentStore;

pub(crate) use maintenance::maintain;
pub use pattern::InvalidPattern;
pub use search::{Query, Search};
pub use segment::Origin;
pub use source::SearchEvent;

/// The name of the history's directory in the agent's directory.
pub const LOG_HISTORY_DIRECTORY: &str = "log-history";
/// The proxy rotates its access log at 10 MiB. The proxy is not trusted, so a larger file is cut here.
const MAX_ACCESS_LOG_BYTES: u64 = 16 << 20;
/// The delay before a rotated file is archived again after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The limits of a node's log history. A limit of zero disables the history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoryLimits {
    pub max_age: Duration,
    /// The disk space for all services, after compression.
    pub max_bytes: u64,
}

impl Default for HistoryLimits {
    fn default() -> Self {
        Self { max_age: Duration::from_secs(14 * 86_400), max_bytes: 1 << 30 }
    }
}

impl HistoryLimits {
    fn is_enabled(self) -> bool {
        self.max_bytes > 0 && !self.max_age.is_zero()
    }

    /// Returns the time before which lines have expired, in microseconds since the Unix epoch.
    fn expiry_micros(self) -> u64 {
        micros(jiff::Timestamp::now()).saturating_sub(self.max_age.as_micros().try_into().unwrap_or(u64::MAX))
    }
}

/// A task whose container exists on this node.
#[derive(Debug, Clone)]
pub struct LiveTask {
    pub id: TaskId,
    pub service: String,
    pub stack: Option<String>,
    pub slot: u32,
    pub log_directory: PathBuf,
    /// Whether the output enters the history. It is false for the logging driver `none`, and in a preview.
    pub is_archived: bool,
}

impl LiveTask {
    pub(crate) fn new(assignment: &Assignment, log_directory: PathBuf) -> Self {
        let driver = assignment.spec.container.log_driver.as_ref();
        Self {
            id: assignment.task,
            service: assignment.service_name.clone(),
            stack: Scope::owner(&assignment.service_labels).map(str::to_owned),
            slot: assignment.slot,
            log_directory,
            is_archived: driver.is_none_or(|driver| driver.name != "none")
                && assignment.service_labels.preview().is_none(),
        }
    }

    fn origin(&self) -> Origin {
        Origin { service: self.service.clone(), task: Some((self.id, self.slot)) }
    }
}

#[derive(Clone, Copy)]
struct Rotation {
    /// The inode and modification time of the rotated file, which change with each rotation.
    stamp: (u64, i64, i64),
    /// The time of the next attempt, if archiving failed.
    retry_at: Option<Instant>,
}

pub struct LogHistory {
    store: SegmentStore,
    limits: HistoryLimits,
    proxy_directory: PathBuf,
    tasks: Mutex<BTreeMap<TaskId, LiveTask>>,
    /// The latest rotation that was handled for each task. The key `None` is the access log.
    rotations: Mutex<BTreeMap<Option<TaskId>, Rotation>>,
}

impl LogHistory {
    pub fn open(directory: PathBuf, proxy_directory: PathBuf, limits: HistoryLimits) -> Self {
        let (tasks, rotations) = Default::default();
        Self { store: SegmentStore::open(directory), limits, proxy_directory, tasks, rotations }
    }

    /// Makes a task's log files part of the history. Call it before the container starts.
    pub fn add_task(&self, task: LiveTask) {
        self.tasks.lock().insert(task.id, task);
    }

    /// Archives the remaining output of a task whose container is about to be removed. A failure is only logged,
    /// because the removal may be what frees the disk.
    pub fn remove_task(&self, id: TaskId) {
        let Some(task) = self.tasks.lock().get(&id).cloned() else { return };
        if let Err(error) = self.archive_task(&task, true) {
            tracing::warn!(task.id = %id, %error, "cannot add a removed task's output to the log history");
        }
        self.tasks.lock().remove(&id);
    }

    /// Archives the files that were rotated since the last call, until `is_stopping`. Returns whether there were any.
    pub fn archive_rotated(&self, is_stopping: impl Fn() -> bool) -> bool {
        let tasks: Vec<LiveTask> = self.tasks.lock().values().cloned().collect();
        self.rotations.lock().retain(|task, _| task.is_none_or(|id| self.tasks.lock().contains_key(&id)));
        let mut has_rotated = false;
        for task in tasks.iter().take_while(|_| !is_stopping()) {
            let rotated = file_path(&task.log_directory, 1);
            has_rotated |= self.handle_rotation(Some(task.id), &rotated, || self.archive_task(task, false));
        }
        let rotated = self.proxy_directory.join(ROTATED_ACCESS_LOG);
        self.handle_rotation(None, &rotated, || self.archive_access_log()) || has_rotated
    }

    /// Calls `archive` if the file `rotated` is new or a retry is due. Returns whether it was called.
    fn handle_rotation(
        &self,
        task: Option<TaskId>,
        rotated: &Path,
        archive: impl FnOnce() -> io::Result<()>,
    ) -> bool {
        let Ok(file) = fs::symlink_metadata(rotated) else { return false };
        let (stamp, last) =
            ((file.ino(), file.mtime(), file.mtime_nsec()), self.rotations.lock().get(&task).copied());
        if last.is_some_and(|last| last.stamp == stamp && last.retry_at.is_none_or(|at| Instant::now() < at))
        {
            return false;
        }
        let retry_at = archive().err().map(|error| {
            if last.is_none_or(|last| last.retry_at.is_none()) {
                tracing::warn!(path = %rotated.display(), %error, "cannot add a log file to the log history; retrying");
            }
            Instant::now() + RETRY_DELAY
        });
        self.rotations.lock().insert(task, Rotation { stamp, retry_at });
        true
    }

    /// Archives a task's rotated files. With `is_final`, also archives the current file and unfinished lines.
    fn archive_task(&self, task: &LiveTask, is_final: bool) -> io::Result<()> {
        if !task.is_archived || !self.limits.is_enabled() {
            return Ok(());
        }
        let (origin, stack) = (task.origin(), task.stack.as_deref());
        let files = live_file::open_output(&task.log_directory)?;
        let mut archived = BTreeSet::new();
        if files.iter().any(|file| file.is_rotated) {
            let segments = self.store.list(|service, _| service == task.service)?;
            archived.extend(segments.iter().filter(|it| it.origin == origin).map(|it| (it.id, it.length)));
        }
        let is_due = |file: &&LiveFile| {
            if file.is_rotated { !archived.contains(&(file.id, file.length)) } else { is_final }
        };
        for file in files.iter().filter(is_due) {
            self.store.write(&origin, stack, file.id, file.read_from(0)?)?;
        }
        let unfinished = if is_final { live_file::unfinished_lines(&task.log_directory) } else { Vec::new() };
        match Format::Output.file_id(&unfinished) {
            Some(id) => self.store.write(&origin, stack, id, &unfinished[..]),
            None => Ok(()),
        }
    }

    /// Splits the rotated access log by service, so that each line counts towards the share of its service.
    fn archive_access_log(&self) -> io::Result<()> {
        let files = live_file::open_access_log(&self.proxy_directory)?;
        let Some(file) = files.iter().find(|file| file.is_rotated && self.limits.is_enabled()) else {
            return Ok(());
        };
        let mut content = Vec::new();
        file.read_from(0)?.take(MAX_ACCESS_LOG_BYTES).read_to_end(&mut content)?;
        let mut by_service: BTreeMap<&str, Vec<u8>> = BTreeMap::new();
        for line in content.split_inclusive(|byte| *byte == b'\n') {
            if let Some(service) = live_file::routed_service(line) {
                by_service.entry(service).or_default().extend_from_slice(line);
            }
        }
        for segment in self.store.list(|service, _| by_service.contains_key(service))? {
            if segment.origin.task.is_none() && segment.id == file.id {
                by_service.remove(segment.origin.service.as_str());
            }
        }
        by_service.into_iter().try_for_each(|(service, lines)| {
            self.store.write(&Origin { service: service.to_owned(), task: None }, None, file.id, &lines[..])
        })
    }

    /// Deletes the segments that exceed the limits, and further segments until `shortfall_bytes` are freed.
    pub fn enforce_limits(&self, shortfall_bytes: u64) -> io::Result<()> {
        let segments = self.store.measure()?;
        let used_bytes: u64 = segments.iter().map(|(_, bytes)| bytes).sum();
        let budget = self.limits.max_bytes.min(used_bytes.saturating_sub(shortfall_bytes));
        self.store.delete(&eviction::select_evicted(segments, budget, self.limits.expiry_micros()))
    }
}

/// Converts a time to microseconds since the Unix epoch.
pub(crate) fn micros(time: jiff::Timestamp) -> u64 {
    time.as_microsecond().try_into().unwrap_or(0)
}
