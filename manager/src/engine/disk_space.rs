//! Monitors the manager's free disk space, and rejects new work before the disk is full.
//!
//! The reserve keeps elections, agent reports, reconciliation and removals working. Other programs may still use it up,
//! so the Raft log and the checkpoints preallocate their next segments. No restart is needed once space is freed.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use swarm_image::eviction::{self, Extent};
use swarm_manager_core::api::ApiError;
use tracing::{info, warn};

/// The space to keep free, 16 MiB each for: two log segments, one sled segment per checkpoint copy during a rewrite,
/// the changes of one checkpoint in both copies, and other users of the disk.
pub const RESERVE_BYTES: u64 = 64 << 20;
/// The free space at which new work is accepted again. The margin prevents flapping.
pub const RESUME_FREE_BYTES: u64 = RESERVE_BYTES + (8 << 20);
/// The maximum age of a free-space reading. The Raft log grows by only a few megabytes in that time.
const REFRESH_INTERVAL: Duration = Duration::from_millis(20);
const EVICTION_TIMEOUT: Duration = Duration::from_secs(10);

/// The free space that a manager needs at startup, when it writes some files of a few KiB.
const MIN_STARTUP_BYTES: u64 = 4 << 20;

/// Whether there is too little space to start.
pub fn is_too_full_to_start(directory: &Path) -> bool {
    free_bytes(directory).is_some_and(|free| free < MIN_STARTUP_BYTES)
}

/// Returns `None` if `statvfs` fails. The next write then reports the disk's error.
fn free_bytes(directory: &Path) -> Option<u64> {
    let space = rustix::fs::statvfs(directory).ok()?;
    Some(space.f_bavail.saturating_mul(space.f_frsize))
}

#[derive(Debug)]
pub struct DiskSpaceMonitor {
    directory: PathBuf,
    reading: Mutex<SpaceReading>,
}

#[derive(Debug, Default)]
struct SpaceReading {
    measured_at: Option<Instant>,
    free_bytes: u64,
    is_low: bool,
}

impl DiskSpaceMonitor {
    pub fn new(directory: &Path) -> Self {
        Self { directory: directory.to_owned(), reading: Mutex::default() }
    }

    /// Fails with a message for the operator if there is too little space for new data, even without the node's caches.
    pub async fn check(&self) -> Result<(), ApiError> {
        if self.check_reading().is_ok() {
            return Ok(());
        }
        let directory = self.directory.clone();
        let evicted = tokio::task::spawn_blocking(move || eviction::evict(&directory, Extent::Enough));
        drop(tokio::time::timeout(EVICTION_TIMEOUT, evicted).await);
        self.reading.lock().measured_at = None;
        self.check_reading()
    }

    fn check_reading(&self) -> Result<(), ApiError> {
        let mut reading = self.reading.lock();
        if reading.measured_at.is_none_or(|at| at.elapsed() >= REFRESH_INTERVAL) {
            self.refresh(&mut reading);
        }
        if reading.is_low { Err(self.low_space_error(reading.free_bytes)) } else { Ok(()) }
    }

    fn refresh(&self, reading: &mut SpaceReading) {
        reading.measured_at = Some(Instant::now());
        let Some(free_bytes) = free_bytes(&self.directory) else { return };
        reading.free_bytes = free_bytes;
        let limit = if reading.is_low { RESUME_FREE_BYTES } else { RESERVE_BYTES };
        let is_low = reading.free_bytes < limit;
        if is_low != reading.is_low {
            let (path, free_bytes) = (self.directory.display(), reading.free_bytes);
            if is_low {
                warn!(%path, free_bytes, "the manager's disk is nearly full; rejecting changes that need disk space");
            } else {
                info!(%path, free_bytes, "the manager's disk has enough free space again");
            }
        }
        reading.is_low = is_low;
    }

    fn low_space_error(&self, free_bytes: u64) -> ApiError {
        ApiError::FailedPrecondition(format!(
            "nothing was changed: the leader's disk is nearly full ({} MiB free in {}, {} MiB \
             reserved for essential writes); free up space on the leader and retry, e.g. with swarmctl \
             system df and swarmctl system prune --all; services, nodes and images can still be removed",
            free_bytes >> 20,
            self.directory.display(),
            RESERVE_BYTES >> 20,
        ))
    }
}
