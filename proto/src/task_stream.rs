//! Flow control for the streams between operators and tasks. Both ends respect the window, so relays buffer a bounded
//! amount, and a stalled reader blocks its writer.

use std::io::{self, Write};
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{Semaphore, mpsc};

pub const CHUNK_BYTES: usize = 32 << 10;
/// The limit for unacknowledged chunks in each direction: 512 KiB. That allows 100 MB/s at 5 ms latency, and bounds the
/// output that still arrives after an interrupt.
const WINDOW_CHUNKS: usize = 16;
/// The window for archives, which allows 19 MB/s at 100 ms. Nodes of earlier releases queue at most 64 chunks.
const ARCHIVE_WINDOW_CHUNKS: usize = 60;
/// The capacity of one direction's queue: its chunks, the acknowledgements for the other direction, and a few control
/// messages. The queue fills up only if the peer violates the window.
pub const QUEUE_CAPACITY: usize = 2 * ARCHIVE_WINDOW_CHUNKS + 8;
pub const MAX_BACKUP_GROUP: usize = swarm_model::BackupSchedule::MAX_GROUP;

/// The sender's flow-control window for one direction. Clones share the window.
#[derive(Debug, Clone)]
pub struct Window {
    permits: Arc<Semaphore>,
    chunks: usize,
}

impl Default for Window {
    fn default() -> Self {
        Self { permits: Arc::new(Semaphore::new(WINDOW_CHUNKS)), chunks: WINDOW_CHUNKS }
    }
}

impl Window {
    pub fn for_archive() -> Self {
        Self { permits: Arc::new(Semaphore::new(ARCHIVE_WINDOW_CHUNKS)), chunks: ARCHIVE_WINDOW_CHUNKS }
    }

    /// Ends all waits, because the peer is gone.
    pub fn close(&self) {
        self.permits.close();
    }

    pub fn is_closed(&self) -> bool {
        self.permits.is_closed()
    }

    /// Waits until another chunk may be sent.
    pub async fn acquire(&self) {
        if let Ok(permit) = self.permits.acquire().await {
            permit.forget();
        }
    }

    /// Records that the peer has consumed `chunks` chunks. A count above the unacknowledged chunks is capped.
    pub fn release(&self, chunks: u32) {
        let outstanding = self.chunks.saturating_sub(self.permits.available_permits());
        self.permits.add_permits(usize::try_from(chunks).unwrap_or(usize::MAX).min(outstanding));
    }
}

/// A blocking writer that sends an archive in chunks. Use it only on threads that may block.
pub struct ChunkWriter(pub mpsc::Sender<Bytes>);

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = bytes.len().min(CHUNK_BYTES);
        let chunk = Bytes::copy_from_slice(&bytes[..length]);
        self.0.blocking_send(chunk).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
