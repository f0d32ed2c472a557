//! Continues the download of an image blob at the offset where its connection failed.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt, TryStreamExt};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use crate::v1::BlobChunk;

/// The wait for one chunk. A manager's disk can hang while the manager still responds.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(90);
/// How long a download that has failed tries to continue, if it receives nothing.
const RESUME_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub type Chunks = BoxStream<'static, Result<BlobChunk, Status>>;

/// Returns the data of a blob with `size` bytes. `reopen` requests the given `GetBlobRequest::parts` of it.
pub fn resuming<F: Future<Output = Result<Chunks, Status>>>(
    chunks: Chunks,
    size: u64,
    reopen: impl Fn(Vec<u64>) -> F + Copy,
) -> impl Stream<Item = Result<Bytes, Status>> {
    stream::try_unfold((chunks, 0), move |(mut chunks, offset): (Chunks, u64)| async move {
        let mut failed_at = None;
        loop {
            let failure = match timeout(CHUNK_TIMEOUT, chunks.try_next()).await {
                Ok(Ok(None)) => return Ok(None),
                Ok(Ok(Some(BlobChunk { data, .. }))) => {
                    return Ok(Some((data.clone(), (chunks, offset + data.len() as u64))));
                }
                Ok(Err(status)) => status,
                Err(_) => Status::deadline_exceeded("timed out waiting for image data"),
            };
            if offset == 0
                || matches!(failure.code(), Code::NotFound | Code::PermissionDenied)
                || failed_at.get_or_insert_with(Instant::now).elapsed() > RESUME_TIMEOUT
            {
                return Err(failure);
            }
            drop(chunks);
            sleep(RETRY_DELAY).await;
            let reopened = reopen(vec![offset, size.saturating_sub(offset)]).await;
            chunks = reopened.unwrap_or_else(|status| stream::iter([Err(status)]).boxed());
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_download_continues_while_any_connection_makes_progress() {
        for (dies_at, expected) in [(10, Some((0..10).collect())), (6, None::<Vec<u8>>)] {
            // Each connection delivers one byte, and then fails or hangs.
            let open = |offset: u64| -> Chunks {
                let chunk = stream::iter(
                    (offset < dies_at)
                        .then(|| Ok(BlobChunk { total_bytes: 0, data: vec![offset as u8].into() })),
                );
                match offset {
                    9 => chunk.boxed(),
                    1 | 4 => chunk.chain(stream::pending()).boxed(),
                    _ => chunk.chain(stream::iter([Err(Status::unavailable("reset"))])).boxed(),
                }
            };
            let data = resuming(open(0), 10, |parts| std::future::ready(Ok(open(parts[0]))));
            assert_eq!(data.map_ok(Vec::from).try_concat().await.ok(), expected);
        }
    }
}
