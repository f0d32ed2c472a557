//! Uploads an object in parts. One part is sent while the next is filled.

use std::io::{self, Write};
use std::time::Duration;

use bytes::Bytes;
use reqwest::Url;
use reqwest::header::{ETAG, HeaderMap};
use rusty_s3::Method;
use swarm_errors::ignore_not_found;
use tokio::task::JoinHandle;

use super::{Bucket, MAX_UPLOAD_PARTS, xml};
use crate::Upload;

const ABORT_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Multipart<'a> {
    store: &'a Bucket,
    url: Url,
    id: String,
    part: Vec<u8>,
    etags: Vec<String>,
    in_flight_part: Option<JoinHandle<io::Result<String>>>,
    bytes: u64,
    is_done: bool,
}

impl<'a> Multipart<'a> {
    pub fn start(store: &'a Bucket, url: Url) -> io::Result<Self> {
        let request = store.signed_request(Method::Post, &url, &[("uploads", "")], Bytes::new());
        let id = store.runtime.block_on(request.send(|_, body| xml::parse_upload_id(body)))?;
        let part = Vec::with_capacity(store.part_bytes);
        Ok(Self { store, url, id, part, etags: Vec::new(), in_flight_part: None, bytes: 0, is_done: false })
    }

    fn send_part(&mut self) -> io::Result<()> {
        self.await_part()?;
        if self.etags.len() as u64 >= MAX_UPLOAD_PARTS {
            return Err(io::Error::other(
                "the backup is too large: it needs more parts than an S3 multipart upload allows",
            ));
        }
        let body = std::mem::replace(&mut self.part, Vec::with_capacity(self.store.part_bytes));
        let number = (self.etags.len() + 1).to_string();
        let query = [("partNumber", number.as_str()), ("uploadId", self.id.as_str())];
        let request = self.store.signed_request(Method::Put, &self.url, &query, body.into());
        self.in_flight_part = Some(self.store.runtime.spawn(request.send(|headers, _| etag(headers))));
        Ok(())
    }

    fn await_part(&mut self) -> io::Result<()> {
        if let Some(sent) = self.in_flight_part.take() {
            self.etags.push(self.store.runtime.block_on(sent).map_err(io::Error::other)??);
        }
        Ok(())
    }
}

fn etag(headers: &HeaderMap) -> io::Result<String> {
    let etag = headers.get(ETAG).and_then(|etag| etag.to_str().ok()).map(str::to_owned);
    etag.ok_or_else(|| {
        io::Error::other(
            "cannot upload the backup: the S3 endpoint did not confirm a part (no ETag in its response)",
        )
    })
}

impl Write for Multipart<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.part.len() >= self.store.part_bytes {
            self.send_part()?;
        }
        let length = bytes.len().min(self.store.part_bytes - self.part.len());
        self.part.extend_from_slice(&bytes[..length]);
        self.bytes += length as u64;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Upload for Multipart<'_> {
    fn finish(&mut self) -> io::Result<u64> {
        self.send_part()?;
        self.await_part()?;
        let body = xml::completion_request(&self.etags);
        let request = self.store.signed_request(
            Method::Post,
            &self.url,
            &[("uploadId", self.id.as_str())],
            body.into(),
        );
        // "Not found" may mean that an earlier try completed the upload. If it was aborted, verification fails later.
        ignore_not_found(self.store.runtime.block_on(request.send(|_, body| xml::check_completion(body))))?;
        self.is_done = true;
        Ok(self.bytes)
    }
}

impl Drop for Multipart<'_> {
    /// Aborts an unfinished upload. Its parts are billed, but object listings do not show them.
    fn drop(&mut self) {
        if self.is_done {
            return;
        }
        if let Some(sent) = self.in_flight_part.take() {
            sent.abort();
        }
        let request = self.store.signed_request(
            Method::Delete,
            &self.url,
            &[("uploadId", self.id.as_str())],
            Bytes::new(),
        );
        let abort = request.send(|_, _| Ok(()));
        let _ = self.store.runtime.block_on(async { tokio::time::timeout(ABORT_TIMEOUT, abort).await });
    }
}
