//! Backups in an S3-compatible store. An object is there when its last part has been confirmed, and not before.
//!
//! Requests that a busy or unreachable store does not answer are repeated for about half a minute.

use std::io::{self, Read, Write};
use std::time::Duration;

use bytes::Bytes;
use reqwest::header::{ETAG, HeaderMap, RANGE};
use reqwest::{Client, Method, Response, StatusCode, Url};
use rusty_s3::actions::{CompleteMultipartUploadResponse, CreateMultipartUpload, ListObjectsV2};
use rusty_s3::{S3Action, UrlStyle};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;

use crate::error_text::chain;
use crate::names::Backup;
use crate::{Credentials, Store, Upload};

/// Parts of an object: at the least this, and at the most so many. Two are in memory at a time.
const LEAST_PART_BYTES: u64 = 16 << 20;
const MAX_PARTS: u64 = 10_000;
/// A signature's life: longer than anything that is tried with it.
const SIGNED_FOR: Duration = Duration::from_secs(3600);
const CONNECT_LIMIT: Duration = Duration::from_secs(10);
/// For one part to go up.
const REQUEST_LIMIT: Duration = Duration::from_secs(600);
/// Between two pieces of an object that comes.
const IDLE_LIMIT: Duration = Duration::from_secs(60);
/// The first pause doubles each time: 31 s in all.
const RETRIES: u32 = 5;
const FIRST_PAUSE: Duration = Duration::from_secs(1);
/// Where nobody waits for it.
const ABORT_LIMIT: Duration = Duration::from_secs(10);
/// Of an answer that is no object. A list has 1,000 names.
const ANSWER_BYTES: usize = 4 << 20;
/// Backups of one name that are looked at.
const MAX_LISTED: usize = 100_000;

pub(crate) struct Bucket {
    bucket: rusty_s3::Bucket,
    credentials: rusty_s3::Credentials,
    /// In front of the names of files.
    prefix: String,
    part_bytes: usize,
    http: Client,
    runtime: Runtime,
}

impl Bucket {
    pub fn open(
        endpoint: Option<&str>,
        region: String,
        bucket: String,
        prefix: &str,
        name: &str,
        credentials: Credentials,
    ) -> io::Result<Self> {
        // Amazon wants the bucket in the host's name, for which a dot in it has no certificate. Others take it in the path.
        let style = match endpoint {
            None if !bucket.contains('.') => UrlStyle::VirtualHost,
            _ => UrlStyle::Path,
        };
        let amazon = || format!("https://s3.{region}.amazonaws.com");
        let endpoint = endpoint.map_or_else(amazon, str::to_owned);
        let wrong = |reason: String| io::Error::other(format!("{endpoint}, bucket {bucket}: {reason}"));
        let url: Url = endpoint.parse().map_err(|error| wrong(format!("{error}")))?;
        let found = rusty_s3::Bucket::new(url, style, bucket.clone(), region.clone());
        let Credentials { key, secret, token } = credentials;
        let credentials = match token {
            Some(token) => rusty_s3::Credentials::new_with_token(key, secret, token),
            None => rusty_s3::Credentials::new(key, secret),
        };
        let _ = rustls::crypto::ring::default_provider().install_default();
        let http = Client::builder()
            .user_agent(concat!("swarm/", env!("CARGO_PKG_VERSION")))
            .connect_timeout(CONNECT_LIMIT)
            // A signature is for one host.
            .redirect(reqwest::redirect::Policy::none())
            .referer(false);
        let prefix = [prefix.trim_matches('/'), name, ""].join("/");
        Ok(Self {
            bucket: found.map_err(|error| wrong(format!("{error}")))?,
            credentials,
            prefix: prefix.trim_start_matches('/').to_owned(),
            part_bytes: 0,
            http: http.build().map_err(|error| explain(&error.without_url()))?,
            runtime: Builder::new_multi_thread().worker_threads(1).enable_all().build()?,
        })
    }

    /// So that an object of this size fits.
    pub fn expect(mut self, bytes: u64) -> Self {
        // Some stores want all parts of a size. What does not compress gets a little longer.
        let part = (bytes / (MAX_PARTS * 9 / 10)).next_multiple_of(1 << 20).max(LEAST_PART_BYTES);
        self.part_bytes = usize::try_from(part).unwrap_or(usize::MAX);
        self
    }

    fn ask(&self, method: Method, url: Url, body: impl Into<Bytes>) -> io::Result<(HeaderMap, String)> {
        self.runtime.block_on(ask(self.http.clone(), method, url, body.into()))
    }
}

/// Sends a request until it is answered; with an answer's text.
async fn ask(http: Client, method: Method, url: Url, body: Bytes) -> io::Result<(HeaderMap, String)> {
    retry(|| {
        let request = http.request(method.clone(), url.clone()).timeout(REQUEST_LIMIT).body(body.clone());
        async move {
            let response = accept(request).await?;
            let headers = response.headers().clone();
            Ok((headers, text(response).await.map_err(Failure::Passing)?))
        }
    })
    .await
}

/// Why a request came to nothing.
enum Failure {
    /// It may be better in a moment.
    Passing(io::Error),
    Final(io::Error),
}

async fn retry<T, F>(attempt: impl Fn() -> F) -> io::Result<T>
where
    F: Future<Output = Result<T, Failure>>,
{
    let mut tried = 0;
    loop {
        match attempt().await {
            Ok(done) => return Ok(done),
            Err(Failure::Passing(_)) if tried < RETRIES => {
                tokio::time::sleep(FIRST_PAUSE * 2u32.pow(tried)).await;
                tried += 1;
            }
            Err(Failure::Passing(error) | Failure::Final(error)) => return Err(error),
        }
    }
}

async fn accept(request: reqwest::RequestBuilder) -> Result<Response, Failure> {
    let sent = request.send().await;
    // Its URL holds the signature.
    let response = sent.map_err(|error| Failure::Passing(explain(&error.without_url())))?;
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    let said = text(response).await.unwrap_or_default();
    let word = |name: &str| {
        let (_, rest) = said.split_once(&format!("<{name}>"))?;
        Some(rest.split_once('<')?.0.trim().to_owned()).filter(|text| !text.is_empty())
    };
    let reason = [word("Code"), word("Message")].into_iter().flatten().collect::<Vec<_>>().join(": ");
    let reason = if reason.is_empty() { status.to_string() } else { reason };
    let error = io::Error::other(format!("the S3 request failed: {reason}"));
    match status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
        true => Err(Failure::Passing(error)),
        false => Err(Failure::Final(error)),
    }
}

async fn text(mut response: Response) -> io::Result<String> {
    let mut bytes = Vec::new();
    while let Some(piece) = response.chunk().await.map_err(|error| explain(&error.without_url()))? {
        bytes.extend_from_slice(&piece);
        if bytes.len() > ANSWER_BYTES {
            return Err(io::Error::other("the S3 response exceeds the size limit"));
        }
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn explain(error: &reqwest::Error) -> io::Error {
    io::Error::other(format!("the S3 endpoint is unreachable: {}", chain(error)))
}

fn unreadable(error: impl std::fmt::Display) -> io::Error {
    io::Error::other(format!("invalid S3 response: {error}"))
}

impl Store for Bucket {
    fn list(&self) -> io::Result<Vec<Backup>> {
        let (mut found, mut next) = (Vec::new(), None);
        loop {
            let mut list = self.bucket.list_objects_v2(Some(&self.credentials));
            list.with_prefix(&self.prefix);
            if let Some(token) = next.take() {
                list.with_continuation_token(token);
            }
            let (_, answer) = self.ask(Method::GET, list.sign(SIGNED_FOR), Bytes::new())?;
            let answer = ListObjectsV2::parse_response(&answer).map_err(unreadable)?;
            let backup = |object: &rusty_s3::actions::list_objects_v2::ListObjectsContent| {
                Backup::of_file(object.key.strip_prefix(&self.prefix)?, object.size.unwrap_or(0))
            };
            found.extend(answer.contents.iter().filter_map(backup));
            next = answer.next_continuation_token;
            if next.is_none() || found.len() > MAX_LISTED {
                return Ok(found);
            }
        }
    }

    fn read(&self, file: &str) -> io::Result<Box<dyn Read + '_>> {
        let key = format!("{}{file}", self.prefix);
        let mut coming =
            Coming { store: self, key, taken: 0, response: None, piece: Bytes::new(), failures: 0 };
        coming.response = Some(coming.open()?);
        Ok(Box::new(coming))
    }

    fn write(&self, file: &str) -> io::Result<Box<dyn Upload + '_>> {
        let key = format!("{}{file}", self.prefix);
        let begin = self.bucket.create_multipart_upload(Some(&self.credentials), &key).sign(SIGNED_FOR);
        let (_, answer) = self.ask(Method::POST, begin, Bytes::new())?;
        let begun = CreateMultipartUpload::parse_response(&answer).map_err(unreadable)?;
        let (id, part) = (begun.upload_id().to_owned(), Vec::with_capacity(self.part_bytes));
        Ok(Box::new(Going {
            store: self,
            key,
            id,
            part,
            etags: Vec::new(),
            on_its_way: None,
            bytes: 0,
            is_done: false,
        }))
    }

    fn remove(&self, file: &str) -> io::Result<()> {
        let key = format!("{}{file}", self.prefix);
        let remove = self.bucket.delete_object(Some(&self.credentials), &key).sign(SIGNED_FOR);
        self.ask(Method::DELETE, remove, Bytes::new()).map(drop)
    }
}

/// An object that goes up in parts: one is sent while the next one is filled.
struct Going<'a> {
    store: &'a Bucket,
    key: String,
    id: String,
    part: Vec<u8>,
    etags: Vec<String>,
    on_its_way: Option<JoinHandle<io::Result<(HeaderMap, String)>>>,
    bytes: u64,
    is_done: bool,
}

impl Going<'_> {
    fn send_part(&mut self) -> io::Result<()> {
        self.await_part()?;
        let store = self.store;
        let number = u16::try_from(self.etags.len() + 1)
            .map_err(|_| io::Error::other("the backup has too many parts for an S3 multipart upload"))?;
        let part = store.bucket.upload_part(Some(&store.credentials), &self.key, number, &self.id);
        let (url, http) = (part.sign(SIGNED_FOR), store.http.clone());
        let body = Bytes::from(std::mem::replace(&mut self.part, Vec::with_capacity(store.part_bytes)));
        self.on_its_way = Some(store.runtime.spawn(ask(http, Method::PUT, url, body)));
        Ok(())
    }

    fn await_part(&mut self) -> io::Result<()> {
        let Some(sent) = self.on_its_way.take() else { return Ok(()) };
        let (headers, _) = self.store.runtime.block_on(sent).map_err(io::Error::other)??;
        let etag = headers.get(ETAG).and_then(|etag| etag.to_str().ok());
        self.etags.push(
            etag.ok_or_else(|| io::Error::other("the S3 endpoint returned no ETag for an uploaded part"))?
                .to_owned(),
        );
        Ok(())
    }
}

impl Write for Going<'_> {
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

impl Upload for Going<'_> {
    fn finish(&mut self) -> io::Result<u64> {
        self.send_part()?;
        self.await_part()?;
        let Bucket { bucket, credentials, .. } = self.store;
        let etags = || self.etags.iter().map(String::as_str);
        let complete = || bucket.complete_multipart_upload(Some(credentials), &self.key, &self.id, etags());
        let (_, answer) = self.store.ask(Method::POST, complete().sign(SIGNED_FOR), complete().body())?;
        // It may begin to answer before it knows.
        CompleteMultipartUploadResponse::parse(&answer).map_err(unreadable)?;
        self.is_done = true;
        Ok(self.bytes)
    }
}

impl Drop for Going<'_> {
    /// Parts that belong to nothing cost money, and no list shows them.
    fn drop(&mut self) {
        if self.is_done {
            return;
        }
        if let Some(sent) = self.on_its_way.take() {
            sent.abort();
        }
        let store = self.store;
        let abort = store.bucket.abort_multipart_upload(Some(&store.credentials), &self.key, &self.id);
        let gone = ask(store.http.clone(), Method::DELETE, abort.sign(SIGNED_FOR), Bytes::new());
        let _ = store.runtime.block_on(async { tokio::time::timeout(ABORT_LIMIT, gone).await });
    }
}

/// An object that comes. A connection that breaks is made again, and goes on from there.
struct Coming<'a> {
    store: &'a Bucket,
    key: String,
    taken: u64,
    response: Option<Response>,
    piece: Bytes,
    failures: u32,
}

impl Coming<'_> {
    fn open(&self) -> io::Result<Response> {
        let Bucket { bucket, credentials, http, runtime, .. } = self.store;
        let url = bucket.get_object(Some(credentials), &self.key).sign(SIGNED_FOR);
        runtime.block_on(retry(|| {
            let request = http.get(url.clone()).header(RANGE, format!("bytes={}-", self.taken));
            async move {
                let silent = || Failure::Passing(io::Error::other("timed out waiting for the S3 endpoint"));
                tokio::time::timeout(IDLE_LIMIT, accept(request)).await.map_err(|_| silent())?
            }
        }))
    }

    /// `None`: the connection broke.
    fn next(&mut self, mut response: Response) -> Option<Bytes> {
        let piece = async { tokio::time::timeout(IDLE_LIMIT, response.chunk()).await };
        let piece = self.store.runtime.block_on(piece).ok()?.ok()?;
        self.response = Some(response);
        Some(piece.unwrap_or_default())
    }
}

impl Read for Coming<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() {
            let response = match self.response.take() {
                Some(response) => response,
                None if self.failures > RETRIES => {
                    return Err(io::Error::other("the connection to the S3 endpoint failed repeatedly"));
                }
                None => self.open()?,
            };
            match self.next(response) {
                Some(end) if end.is_empty() => return Ok(0),
                Some(piece) => (self.piece, self.failures) = (piece, 0),
                None => self.failures += 1,
            }
        }
        let length = bytes.len().min(self.piece.len());
        bytes[..length].copy_from_slice(&self.piece.split_to(length));
        self.taken += length as u64;
        Ok(length)
    }
}
