//! Copies several volumes as they are at one instant, while their tasks keep running.
//!
//! Each volume is copied to a temporary directory in rounds. Once a round is short, the tasks are paused for one more.
//! The copies then look like the volumes after a crash of the tasks, from which databases recover.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use swarm_errors::chain;
use swarm_volume::{LocalCopy, MemoryBudget, Options, SendError};

use super::host_path::{ReadableVolume, TemporaryDirectory};
use super::{RESERVED_FREE_BYTES, create_volumes_directory};

/// The longest pause. The tasks resume after it, even if the last round has not finished.
const MAX_PAUSE: Duration = Duration::from_secs(5);
/// The tasks are paused after a round that is this short, or after `MAX_ROUNDS`.
const SHORT_ROUND: Duration = Duration::from_millis(100);
const MAX_ROUNDS: usize = 6;
const MAX_ATTEMPTS: usize = 3;
/// An attempt that finds a starting task pauses nothing, so up to this many do not count.
const MAX_WAITS_FOR_START: usize = 120;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The tasks that mount volumes on this node.
pub trait VolumeWriters: Send + Sync {
    fn is_mounted(&self, volume: &str) -> bool;

    /// Runs `act` while all tasks that mount one of the volumes are paused, for `limit` at most. `act` does not run if
    /// they cannot be paused.
    fn while_paused(&self, volumes: &[&str], limit: Duration, act: &mut dyn FnMut()) -> Pause;

    /// Returns the memory budget that all volume copies share.
    fn copy_memory(&self) -> MemoryBudget;
}

#[derive(Debug, Default)]
pub struct Pause {
    pub duration: Duration,
    pub failure: Option<PauseFailure>,
}

#[derive(Debug, thiserror::Error)]
pub enum PauseFailure {
    #[error("a task that uses the volume started or stopped while the volume was being copied")]
    WritersChanged,
    #[error(
        "the tasks would have to pause for more than {} s: they write too much, or the file system is \
         neither ext4 nor XFS",
        .0.as_secs()
    )]
    TooLong(Duration),
    #[error("a task that uses the volume is still starting")]
    Starting,
    #[error("the copy of another volume on the node does not finish its pause")]
    Busy,
    #[error("task {task} cannot be paused: {reason}")]
    Unpausable { task: swarm_model::TaskId, reason: String },
}

/// The copy of one volume, which is deleted when this is dropped. Dropping blocks.
pub(crate) struct Snapshot {
    pub path: PathBuf,
    /// The longest pause of the tasks.
    pub pause: Duration,
    /// The reason why the copy does not show one instant.
    pub inconsistency: Option<String>,
    _directory: Option<TemporaryDirectory>,
}

pub(crate) struct SnapshotRequest<'a> {
    pub volumes: &'a [(&'a str, &'a ReadableVolume)],
    /// The node's directory of volumes, which also holds the copies.
    pub directory: &'a Path,
    /// For each volume, the space that the caller needs on that disk while its copy exists. Earlier volumes go first.
    pub extra_bytes: &'a [u64],
    pub cancelled: Arc<AtomicBool>,
}

/// Takes a snapshot of each volume, and blocks. An error is a reason for operators why that volume has no copy.
pub(crate) fn take(
    request: &SnapshotRequest<'_>,
    writers: &dyn VolumeWriters,
) -> Vec<Result<Snapshot, String>> {
    let options = Options { memory: writers.copy_memory(), ..Options::default() };
    let mut reserved = 0_u64;
    let start = |((_, volume), extra_bytes): (&(&str, &ReadableVolume), &u64)| {
        let needed = reserved.saturating_add(*extra_bytes);
        VolumeCopy::start(volume, needed, request, &options).inspect(|_| reserved = needed)
    };
    let mut copies: Vec<_> = request.volumes.iter().zip(request.extra_bytes).map(start).collect();
    let (mut pause, mut failure) = (Duration::ZERO, Some(PauseFailure::Starting));
    let (mut attempts, mut waits) = (0, 0);
    while attempts < MAX_ATTEMPTS && waits < MAX_WAITS_FOR_START && !request.cancelled.load(Ordering::Relaxed)
    {
        std::thread::sleep(if attempts + waits > 0 { RETRY_DELAY } else { Duration::ZERO });
        let attempt = copy_one_instant(request.volumes, &mut copies, writers);
        (pause, failure) = (pause.max(attempt.duration), attempt.failure);
        match failure {
            Some(PauseFailure::Starting) => waits += 1,
            _ => attempts += 1,
        }
        // Reading a whole volume again would not be faster.
        let is_futile = matches!(failure, Some(PauseFailure::TooLong(_)))
            && copies
                .iter()
                .flatten()
                .any(|copy| matches!(copy, VolumeCopy::Directory(copy, _) if copy.reads_everything()));
        if failure.is_none() || is_futile {
            break;
        }
    }
    let inconsistency = failure.map(|failure| failure.to_string());
    let finish = |copy: Result<VolumeCopy, String>| {
        let (path, _directory) = match copy? {
            VolumeCopy::Directory(copy, directory) => (copy.finish().map_err(copy_failure)?, Some(directory)),
            VolumeCopy::File(file) => (file.path().to_owned(), None),
        };
        Ok(Snapshot { path, pause, inconsistency: inconsistency.clone(), _directory })
    };
    copies.into_iter().map(finish).collect()
}

enum VolumeCopy {
    Directory(Box<LocalCopy>, TemporaryDirectory),
    /// A volume that is a single file, which has its own temporary copy.
    File(ReadableVolume),
}

impl VolumeCopy {
    /// Includes the first round, so that the next volume's check of the free space sees this copy.
    fn start(
        volume: &ReadableVolume,
        extra_bytes: u64,
        request: &SnapshotRequest<'_>,
        options: &Options,
    ) -> Result<Self, String> {
        if volume.is_file() {
            return Ok(Self::File(volume.clone()));
        }
        let directory = create_volumes_directory(request.directory)
            .and_then(|()| TemporaryDirectory::new(request.directory));
        let directory =
            directory.map_err(|error| format!("there is no directory for a temporary copy: {error}"))?;
        // Twice the reserve, so that the copies do not make the node report a full disk.
        let keep_free = (2 * RESERVED_FREE_BYTES).saturating_add(extra_bytes);
        let copy =
            LocalCopy::start(volume.path(), &directory.0, keep_free, options, Arc::clone(&request.cancelled));
        let mut copy = copy.map_err(copy_failure)?;
        // A full read is taken to be this many times faster than the first round, which also writes.
        if copy.catch_up().map_err(copy_failure)? > MAX_PAUSE * 4 && copy.reads_everything() {
            return Err(PauseFailure::TooLong(MAX_PAUSE).to_string());
        }
        Ok(Self::Directory(Box::new(copy), directory))
    }
}

/// Runs `step` on each copy that has not failed. A copy that fails is deleted, and the others continue.
fn for_each(
    copies: &mut [Result<VolumeCopy, String>],
    mut step: impl FnMut(&mut VolumeCopy) -> Result<(), String>,
) {
    for copy in copies {
        if let Ok(Err(reason)) = copy.as_mut().map(&mut step) {
            *copy = Err(reason);
        }
    }
}

fn copy_one_instant(
    volumes: &[(&str, &ReadableVolume)],
    copies: &mut [Result<VolumeCopy, String>],
    writers: &dyn VolumeWriters,
) -> Pause {
    let mut last_round = Duration::MAX;
    for _ in 0..MAX_ROUNDS {
        let previous = std::mem::take(&mut last_round);
        for_each(copies, |copy| match copy {
            VolumeCopy::Directory(copy, _) => {
                copy.catch_up().map(|took| last_round += took).map_err(copy_failure)
            }
            VolumeCopy::File(_) => Ok(()),
        });
        if last_round < SHORT_ROUND || last_round > previous {
            break;
        }
    }
    if last_round > MAX_PAUSE {
        return Pause { failure: Some(PauseFailure::TooLong(MAX_PAUSE)), ..Pause::default() };
    }
    let copied = volumes.iter().zip(&*copies).filter(|(_, copy)| copy.is_ok());
    let names: Vec<&str> = copied.map(|((name, _), _)| *name).collect();
    // Failed copies are deleted only after the pause.
    let mut results = Vec::new();
    let pause = writers.while_paused(&names, MAX_PAUSE, &mut || {
        results.extend(copies.iter_mut().flatten().map(|copy| match copy {
            VolumeCopy::Directory(copy, _) => copy.read_frozen().map_err(copy_failure),
            VolumeCopy::File(file) => {
                file.refresh().map_err(|error| format!("the file cannot be copied: {error}"))
            }
        }));
    });
    let mut results = results.into_iter();
    for_each(copies, |copy| match (results.next(), copy) {
        (Some(Err(reason)), _) => Err(reason),
        (_, VolumeCopy::Directory(copy, _)) => copy.store().map_err(copy_failure),
        (_, VolumeCopy::File(_)) => Ok(()),
    });
    pause
}

fn copy_failure(error: SendError) -> String {
    let reason = match error {
        SendError::Aborted { reason } => reason,
        other => chain(&other),
    };
    format!("the node cannot make a temporary copy of the volume: {reason}")
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::sync::atomic::AtomicUsize;

    use super::*;

    /// Writes the number of the attempt to every volume just before each pause, and `later` after it.
    struct FakeWriters {
        files: Vec<PathBuf>,
        failed_pauses: usize,
        pauses: AtomicUsize,
    }

    impl VolumeWriters for FakeWriters {
        fn is_mounted(&self, _: &str) -> bool {
            true
        }

        fn while_paused(&self, _: &[&str], _: Duration, act: &mut dyn FnMut()) -> Pause {
            let attempt = self.pauses.fetch_add(1, Ordering::Relaxed);
            let write = |text: &str| self.files.iter().for_each(|file| fs::write(file, text).unwrap());
            write(&attempt.to_string());
            act();
            write("later");
            Pause {
                failure: (attempt < self.failed_pauses).then_some(PauseFailure::WritersChanged),
                ..Pause::default()
            }
        }

        fn copy_memory(&self) -> MemoryBudget {
            MemoryBudget::default()
        }
    }

    /// Returns the content and inconsistency of each copy, or its error, for two directories and a single file.
    fn snapshot(failed_pauses: usize, extra_bytes: [u64; 3]) -> Vec<String> {
        let home = tempfile::tempdir().unwrap();
        let files = ["a/file", "b/file", "file"].map(|name| home.path().join(name));
        for file in &files {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, "earlier").unwrap();
        }
        let directory = home.path().join("volumes");
        let [a, b] = ["a", "b"].map(|name| ReadableVolume::from_store(home.path().join(name)));
        let source =
            swarm_model::HostSource { path: files[2].display().to_string(), is_file: true, beneath: None };
        let single = ReadableVolume::open(&source, &directory).unwrap();
        let writers = FakeWriters { files: files.to_vec(), failed_pauses, pauses: AtomicUsize::new(0) };
        let volumes = [("a", &a), ("b", &b), ("c", &single)];
        let request = SnapshotRequest {
            volumes: &volumes,
            directory: &directory,
            extra_bytes: &extra_bytes,
            cancelled: Arc::default(),
        };
        let describe = |taken: Result<Snapshot, String>| {
            taken.map_or_else(
                |reason| reason,
                |taken| {
                    fs::read_to_string(taken.path.join("file")).unwrap()
                        + taken.inconsistency.as_deref().unwrap_or_default()
                },
            )
        };
        let result = take(&request, &writers).into_iter().map(describe).collect();
        drop(single);
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 0, "temporary copies are left");
        result
    }

    #[test]
    fn all_volumes_are_copied_as_of_the_first_pause_that_held() {
        for failed_pauses in 0..2 {
            assert_eq!(snapshot(failed_pauses, [0; 3]), vec![failed_pauses.to_string(); 3]);
        }
        assert!(snapshot(MAX_ATTEMPTS, [0; 3]).iter().all(|it| it.contains("started or stopped")));
        let [a, b, single] = &snapshot(0, [u64::MAX; 3])[..] else { panic!() };
        assert!(a.contains("not enough disk space") && b.contains("not enough disk space"), "{a}, {b}");
        assert_eq!(single, "0", "a volume without a copy does not affect the others");
        for too_large in 0..2 {
            let copies = snapshot(0, std::array::from_fn(|it| if it == too_large { u64::MAX } else { 0 }));
            assert!(copies[too_large].contains("not enough disk space") && copies[1 - too_large] == "0");
        }
    }
}
