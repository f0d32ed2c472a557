//! Lets any writer in this process that finds the disk nearly full wait until the caches on that disk are evicted.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::mpsc;

use crate::DiskSpace;

/// The bytes written between two free space checks. A check takes a microsecond.
const CHECK_INTERVAL_BYTES: u64 = 256 << 10;
/// The assumed disk usage of a small file.
const FILE_OVERHEAD_BYTES: u64 = 4 << 10;
const MAX_WAITING_WRITERS: usize = 256;
const TIMEOUT: Duration = Duration::from_mins(5);

/// With the device numbers of their caches.
static OWNERS: Mutex<Vec<(u64, mpsc::Sender<Request>)>> = Mutex::new(Vec::new());
static SHORTAGES: AtomicU64 = AtomicU64::new(0);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Extent {
    /// The oldest entries, until the disk has space.
    Enough,
    /// The oldest entries, until this many bytes are free.
    FreeBytes(u64),
    /// For a writer that has failed and removed its files, so that the free space says nothing.
    Everything,
}

/// The writer continues when this is dropped.
pub struct Request {
    pub extent: Extent,
    _waiting: std::sync::mpsc::Sender<()>,
}

/// Registers the owner of the caches in `directory`.
pub fn subscribe(directory: &Path) -> io::Result<mpsc::Receiver<Request>> {
    let (sender, requests) = mpsc::channel(MAX_WAITING_WRITERS);
    let mut owners = OWNERS.lock().unwrap_or_else(PoisonError::into_inner);
    owners.retain(|it| !it.1.is_closed());
    owners.push((directory.metadata()?.dev(), sender));
    Ok(requests)
}

/// Blocks until the caches on the directory's disk are evicted.
pub fn evict(directory: &Path, extent: Extent) {
    let (device, (waiting, finished)) =
        (directory.metadata().ok().map(|it| it.dev()), std::sync::mpsc::channel());
    for (_, owner) in
        OWNERS.lock().unwrap_or_else(PoisonError::into_inner).iter().filter(|it| Some(it.0) == device)
    {
        drop(owner.try_send(Request { extent, _waiting: waiting.clone() }));
    }
    drop(waiting);
    let wait = || finished.recv_timeout(TIMEOUT).unwrap_or_default();
    match Handle::try_current().map(|it| it.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(wait),
        Ok(_) | Err(_) => wait(),
    }
}

/// Blocks until this many bytes are free, or the caches on the directory's disk are empty.
pub fn free_up_space(directory: &Path, bytes: u64) {
    evict(directory, Extent::FreeBytes(bytes));
}

/// Fails if the disk is nearly full even after an eviction. May block.
pub fn ensure_free_space(directory: &Path) -> io::Result<()> {
    let shortage = || DiskSpace::for_path(directory).map(|it| it.shortage_message());
    if shortage()?.is_none() {
        return Ok(());
    }
    SHORTAGES.fetch_add(1, Ordering::Relaxed);
    evict(directory, Extent::Enough);
    shortage()?.map_or(Ok(()), |message| Err(io::Error::new(io::ErrorKind::StorageFull, message)))
}

/// Counts the shortages that writers have met. Work that fails while it rises is worth a retry.
pub fn shortage_count() -> u64 {
    SHORTAGES.load(Ordering::Relaxed)
}

/// Tracks the bytes that a writer produces, and fails before the disk is full.
#[derive(Debug)]
pub(crate) struct FreeSpaceGuard {
    directory: PathBuf,
    unchecked_bytes: u64,
}

impl FreeSpaceGuard {
    pub(crate) fn new(directory: &Path) -> Self {
        Self { directory: directory.to_owned(), unchecked_bytes: CHECK_INTERVAL_BYTES }
    }

    /// Accounts for a write and periodically checks the free space. Call it before creating or writing a file.
    pub(crate) fn check_write(&mut self, bytes: u64) -> io::Result<()> {
        self.unchecked_bytes += bytes + FILE_OVERHEAD_BYTES;
        if self.unchecked_bytes < CHECK_INTERVAL_BYTES {
            return Ok(());
        }
        self.unchecked_bytes = 0;
        ensure_free_space(&self.directory)
    }
}
