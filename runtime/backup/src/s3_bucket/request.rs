//! Sends a signed S3 request, and retries temporary failures.

use std::io;
use std::time::Duration;

use backon::Retryable;
use base64::Engine;
use bytes::Bytes;
use md5::{Digest, Md5};
use reqwest::header::{CONTENT_LENGTH, HeaderMap, RANGE};
use reqwest::{Client, RequestBuilder, Response, StatusCode, Url};
use rusty_s3::Method;
use swarm_errors::chain;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::xml;
use crate::{backoff, progress};

pub(super) const CONTENT_MD5: &str = "content-md5";
/// The longest wait for the next chunk of an object.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// A request's body is sent in pieces of this size, each of which counts as progress.
const PIECE_BYTES: usize = 64 << 10;
/// The longest time without progress in one attempt. A store may take minutes to assemble the parts of an upload.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);
/// The size limit for responses other than objects. A listing has 1,000 keys of up to 1 KiB.
const MAX_RESPONSE_BYTES: usize = 4 << 20;

pub(super) struct Request {
    pub http: Client,
    pub method: Method,
    pub url: Url,
    pub checksum: Option<String>,
    pub body: Bytes,
}

impl Request {
    /// Sends the request with retries. A response that `parse` rejects is retried, because it may be truncated.
    pub async fn send<T>(self, parse: fn(&HeaderMap, &str) -> io::Result<T>) -> io::Result<T> {
        with_retries(|| self.send_once(parse)).await
    }

    /// Starts to download an object at `offset`. Returns the first chunk, and the response to read the rest from.
    pub async fn start_download(self, offset: u64) -> io::Result<(Bytes, Response)> {
        let open = || async { timeout(IDLE_TIMEOUT, self.open_once(offset)).await.map_err(|_| timed_out())? };
        with_retries(open).await
    }

    async fn send_once<T>(&self, parse: fn(&HeaderMap, &str) -> io::Result<T>) -> Result<T, RequestError> {
        let (sent, mut pieces) = watch::channel(());
        let mut exchange = std::pin::pin!(async {
            let response = self.build(sent).send().await?;
            Ok::<_, RequestError>((
                response.status(),
                response.headers().clone(),
                read_body(Vec::new(), response).await?,
            ))
        });
        let (status, headers, body) = loop {
            tokio::select! {
                done = timeout(REQUEST_TIMEOUT, &mut exchange) => break done.map_err(|_| timed_out())??,
                Ok(()) = pieces.changed() => progress::record(),
            }
        };
        progress::record();
        // S3 may send status 200 before the operation finishes, and then report an error in the body.
        if !status.is_success() || xml::parse_error(&body).is_some() {
            return Err(RequestError::from_response(status, &body));
        }
        parse(&headers, &body).map_err(RequestError::Temporary)
    }

    async fn open_once(&self, offset: u64) -> Result<(Bytes, Response), RequestError> {
        let mut response =
            self.build(watch::Sender::new(())).header(RANGE, format!("bytes={offset}-")).send().await?;
        let status = response.status();
        let first = response.chunk().await?.unwrap_or_default();
        let is_whole = status != StatusCode::PARTIAL_CONTENT;
        // A body that starts with `<` is an XML error despite its status, because a zstd file never starts that way.
        if !status.is_success() || (is_whole && first.trim_ascii_start().starts_with(b"<")) {
            return Err(RequestError::from_response(status, &read_body(first.to_vec(), response).await?));
        }
        if is_whole && offset > 0 {
            let reason = "cannot resume the download: the S3 endpoint does not support range requests";
            return Err(RequestError::Permanent(io::Error::other(reason)));
        }
        Ok((first, response))
    }

    /// `sent` is notified whenever the connection accepts another piece of the body.
    fn build(&self, sent: watch::Sender<()>) -> RequestBuilder {
        let body = self.body.clone();
        let pieces = (0..body.len()).step_by(PIECE_BYTES).map(move |at| {
            sent.send_replace(());
            Ok::<_, io::Error>(body.slice(at..body.len().min(at + PIECE_BYTES)))
        });
        let body = reqwest::Body::wrap_stream(futures_util::stream::iter(pieces));

        // hyper omits the length of an empty body, which Google rejects with status 411.
        let with_body = |request: RequestBuilder| request.header(CONTENT_LENGTH, self.body.len()).body(body);
        let url = self.url.clone();
        let request = match self.method {
            Method::Head => self.http.head(url),
            Method::Get => self.http.get(url),
            Method::Delete => self.http.delete(url),
            Method::Post => with_body(self.http.post(url)),
            Method::Put => with_body(self.http.put(url)),
        };
        match &self.checksum {
            Some(checksum) => request.header(CONTENT_MD5, checksum.as_str()),
            None => request,
        }
    }
}

fn timed_out() -> RequestError {
    RequestError::Temporary(io::Error::other("timed out waiting for the S3 endpoint"))
}

enum RequestError {
    Temporary(io::Error),
    Permanent(io::Error),
}

impl RequestError {
    fn from_response(status: StatusCode, body: &str) -> Self {
        let xml::ErrorBody { code, message } = xml::parse_error(body).unwrap_or_default();
        let reason = match (code.as_str(), message.as_str()) {
            ("", "") => format!("unexpected response with status {status}"),
            (only, "") | ("", only) => only.to_owned(),
            _ => format!("{code}: {message}"),
        };
        let text = format!("the S3 request failed: {reason}");
        match (code.as_str(), status.as_u16()) {
            ("NoSuchKey" | "NoSuchUpload", _) => {
                Self::Permanent(io::Error::new(io::ErrorKind::NotFound, text))
            }
            ("BadDigest" | "IncompleteBody" | "RequestTimeout", _) | (_, 200 | 408 | 429 | 500..=599) => {
                Self::Temporary(io::Error::other(text))
            }
            (_, 403) => Self::Permanent(io::Error::new(io::ErrorKind::PermissionDenied, text)),
            _ => Self::Permanent(io::Error::other(text)),
        }
    }
}

async fn with_retries<T, F: Future<Output = Result<T, RequestError>>>(
    attempt: impl FnMut() -> F,
) -> io::Result<T> {
    let attempts = attempt.retry(backoff::retry_delays()).sleep(sleep);
    let result = attempts.when(|error| matches!(error, RequestError::Temporary(_))).await;
    result.map_err(|(RequestError::Temporary(error) | RequestError::Permanent(error))| error)
}

impl From<reqwest::Error> for RequestError {
    fn from(error: reqwest::Error) -> Self {
        // Omit the URL, because it contains the signature.
        let reason = chain(&error.without_url());
        Self::Temporary(io::Error::other(format!("the S3 endpoint is unreachable: {reason}")))
    }
}

async fn read_body(mut bytes: Vec<u8>, mut response: Response) -> Result<String, RequestError> {
    while let Some(chunk) = response.chunk().await? {
        bytes.extend_from_slice(&chunk);
        if bytes.len() > MAX_RESPONSE_BYTES {
            return Err(RequestError::Permanent(io::Error::other("the S3 response exceeds the size limit")));
        }
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

pub(super) fn content_md5(body: &[u8]) -> String {
    base64::engine::general_purpose::STANDARD.encode(Md5::digest(body))
}
