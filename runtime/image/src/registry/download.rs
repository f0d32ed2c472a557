//! Streams a blob, and resumes at the current offset if the connection breaks. The caller verifies the digest.

use std::io;
use std::time::Duration;

use backon::{ExponentialBuilder, Retryable};
use bytes::Bytes;
use futures_util::stream::{BoxStream, StreamExt, TryStreamExt, try_unfold};
use reqwest::header::CONTENT_RANGE;
use reqwest::{Response, StatusCode};

use super::http::{self, HttpRequest};
use super::source::ImageSource;

/// With exponential backoff, the retries span about 6 s, enough for a registry restart or a local address change.
const MAX_RESUME_RETRIES: usize = 5;
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(200);

struct Download<'a> {
    source: &'a ImageSource<'a>,
    request: HttpRequest,
    chunks: BoxStream<'static, io::Result<Bytes>>,
    received_bytes: u64,
    /// The offset at which the current connection started.
    start_offset: u64,
}

impl<'a> ImageSource<'a> {
    /// Returns the body of `response` as a stream that resumes by repeating `request`.
    pub(super) fn download(
        &'a self,
        request: HttpRequest,
        response: Response,
    ) -> BoxStream<'a, io::Result<Bytes>> {
        let chunks = http::body_chunks(response, self.http_client().timeouts().idle);
        let download = Download { source: self, request, chunks, received_bytes: 0, start_offset: 0 };
        let next = |mut it: Download<'a>| async move { Ok(it.next_chunk().await?.map(|chunk| (chunk, it))) };
        try_unfold(download, next).boxed()
    }
}

impl Download<'_> {
    async fn next_chunk(&mut self) -> io::Result<Option<Bytes>> {
        loop {
            match self.chunks.try_next().await {
                Ok(chunk) => {
                    self.received_bytes += chunk.as_ref().map_or(0, |chunk| chunk.len() as u64);
                    return Ok(chunk);
                }
                // Fail if the connection delivered nothing. Resuming it could loop forever.
                Err(broken) if self.received_bytes == self.start_offset => return Err(broken),
                Err(broken) => self.resume().await.ok_or(broken)?,
            }
        }
    }

    /// Reconnects at the current offset. Returns `None` if the registry is unreachable or does not support ranges.
    async fn resume(&mut self) -> Option<()> {
        self.request.range_start = self.received_bytes;
        let delays =
            ExponentialBuilder::new().with_min_delay(INITIAL_RETRY_DELAY).with_max_times(MAX_RESUME_RETRIES);
        let attempts = (|| self.source.call(&self.request)).retry(delays).sleep(tokio::time::sleep);
        let response = attempts
            .when(|it| it.is_transient())
            .await
            .ok()
            .filter(|it| starts_at(it, self.received_bytes))?;
        self.chunks = http::body_chunks(response, self.source.http_client().timeouts().idle);
        self.start_offset = self.received_bytes;
        Some(())
    }
}

fn starts_at(response: &Response, offset: u64) -> bool {
    let range = http::header(response.headers(), CONTENT_RANGE.as_str());
    let start = range.and_then(|range| range.strip_prefix("bytes ")?.split('-').next()?.parse::<u64>().ok());
    response.status() == StatusCode::PARTIAL_CONTENT && start == Some(offset)
}
