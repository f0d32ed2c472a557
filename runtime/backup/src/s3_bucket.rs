//! Backups in an S3-compatible store. An object appears only when its multipart upload is complete.

mod download;
mod multipart;
mod request;
mod xml;

use std::cell::Cell;
use std::io::{self, Read};
use std::time::Duration;

use bytes::Bytes;
use jiff::Timestamp;
use reqwest::{Client, Url};
use rusty_s3::{Method, UrlStyle};
use swarm_errors::ignore_not_found;
use tokio::runtime::{Builder, Runtime};

use self::download::Download;
use self::multipart::Multipart;
use self::request::Request;
use crate::{Credentials, Store, Upload};

/// The minimum size of an upload part. Two parts are in memory at a time.
const MIN_PART_BYTES: u64 = 16 << 20;
const MAX_UPLOAD_PARTS: u64 = 10_000;
/// How long a signed URL is valid. It must outlast six attempts to upload a part over a slow link.
const SIGNATURE_LIFETIME: Duration = Duration::from_secs(24 * 3600);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// The maximum number of pages in a bucket listing. A page has up to 1,000 objects.
const MAX_LIST_PAGES: usize = 200;

pub(crate) struct Bucket {
    bucket: rusty_s3::Bucket,
    credentials: Credentials,
    /// The prefix of every object key, ending in `/`.
    prefix: String,
    part_bytes: usize,
    is_versioned: Cell<bool>,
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
        // Amazon prefers the bucket in the hostname, but its certificate does not cover bucket names with dots.
        let style = match endpoint {
            None if !bucket.contains('.') => UrlStyle::VirtualHost,
            _ => UrlStyle::Path,
        };
        let amazon = || format!("https://s3.{region}.amazonaws.com");
        let endpoint = endpoint.map_or_else(amazon, str::to_owned);
        let invalid = |reason: String| io::Error::other(format!("{endpoint}, bucket {bucket}: {reason}"));
        let url: Url = endpoint.parse().map_err(|error| invalid(format!("{error}")))?;
        let is_plain = url.scheme() == "http";
        let found = rusty_s3::Bucket::new(url, style, bucket.clone(), region.clone());
        swarm_tls::install_provider();
        let http = Client::builder()
            .user_agent(concat!("swarm/", env!("CARGO_PKG_VERSION")))
            .connect_timeout(CONNECT_TIMEOUT)
            // Do not follow redirects, because a signature is valid for only one host.
            .redirect(reqwest::redirect::Policy::none())
            .referer(false);
        // The default client fails to build on a host without CA certificates, which plain HTTP does not need.
        let http = if is_plain { http.tls_certs_only([]) } else { http };
        let prefix =
            [prefix.trim_matches('/'), name].into_iter().filter(|it| !it.is_empty()).flat_map(|it| [it, "/"]);
        Ok(Self {
            bucket: found.map_err(|error| invalid(format!("{error}")))?,
            credentials,
            prefix: prefix.collect(),
            is_versioned: Cell::new(false),
            part_bytes: 0,
            http: http.build().map_err(io::Error::other)?,
            runtime: Builder::new_multi_thread().worker_threads(1).enable_all().build()?,
        })
    }

    pub fn with_archive_size(mut self, bytes: u64) -> Self {
        // Fix the size now, as some stores require equal parts. Leave 10% of the parts for data that compression grows.
        let part = (bytes / (MAX_UPLOAD_PARTS * 9 / 10)).next_multiple_of(1 << 20).max(MIN_PART_BYTES);
        self.part_bytes = usize::try_from(part).unwrap_or(usize::MAX);
        self
    }

    fn url(&self, file: &str) -> Url {
        self.bucket.object_url(&format!("{}{file}", self.prefix))
    }

    fn signed_request(&self, method: Method, url: &Url, query: &[(&str, &str)], body: Bytes) -> Request {
        let mut query = query.to_vec();
        query.sort_unstable();
        let checksum = (method == Method::Put).then(|| request::content_md5(&body));
        let url = rusty_s3::signing::sign(
            &Timestamp::now(),
            method,
            url.clone(),
            &self.credentials.key,
            &self.credentials.secret,
            self.credentials.token.as_deref(),
            self.bucket.region(),
            SIGNATURE_LIFETIME.as_secs(),
            query.iter().copied(),
            checksum.as_deref().map(|value| (request::CONTENT_MD5, value)).into_iter(),
        );
        Request { http: self.http.clone(), method, url, checksum, body }
    }
}

impl Bucket {
    /// Lists the entries of one directory level whose names begin with `start`. Also returns whether those are all.
    pub fn entries(&self, start: &str, max_pages: usize) -> io::Result<(Vec<(String, u64)>, bool)> {
        self.list_pages(&[("delimiter", "/"), ("prefix", &format!("{}{start}", self.prefix))], max_pages)
    }

    fn list_pages(
        &self,
        filter: &[(&str, &str)],
        max_pages: usize,
    ) -> io::Result<(Vec<(String, u64)>, bool)> {
        let (mut found, mut next) = (Vec::new(), None::<String>);
        for _ in 0..max_pages {
            let mut query = [&[("list-type", "2"), ("encoding-type", "url")], filter].concat();
            query.extend(next.as_deref().map(|token| ("continuation-token", token)));
            let request = self.signed_request(Method::Get, self.bucket.base_url(), &query, Bytes::new());
            let page = self.runtime.block_on(request.send(|_, body| xml::parse_page(body)))?;
            for (key, bytes) in page.objects {
                found.extend(key.strip_prefix(&self.prefix).map(|file| (file.to_owned(), bytes)));
            }
            next = page.continuation_token;
            if next.is_none() {
                break;
            }
        }
        Ok((found, next.is_none()))
    }
}

impl Store for Bucket {
    fn files(&self) -> io::Result<Vec<(String, u64)>> {
        let (found, is_complete) = self.list_pages(&[("prefix", &self.prefix)], MAX_LIST_PAGES)?;
        is_complete.then_some(found).ok_or_else(|| io::Error::other(format!(
            "cannot list backups: too many S3 objects under {} (more than {MAX_LIST_PAGES} pages of results)",
            self.prefix
        )))
    }

    fn read(&self, file: &str) -> io::Result<Box<dyn Read + '_>> {
        Ok(Box::new(Download::start(self, self.url(file))?))
    }

    fn write(&self, file: &str) -> io::Result<Box<dyn Upload + '_>> {
        Ok(Box::new(Multipart::start(self, self.url(file))?))
    }

    fn write_small(&self, file: &str, content: &str) -> io::Result<()> {
        let request = self.signed_request(Method::Put, &self.url(file), &[], content.to_owned().into());
        self.runtime.block_on(request.send(|_, _| Ok(())))
    }

    fn remove(&self, file: &str) -> io::Result<()> {
        let request = self.signed_request(Method::Delete, &self.url(file), &[], Bytes::new());
        let is_marker =
            request.send(|headers, _| Ok(headers.get("x-amz-delete-marker").is_some_and(|it| it == "true")));
        ignore_not_found(
            self.runtime.block_on(is_marker).map(|it| self.is_versioned.set(it || self.is_versioned.get())),
        )
    }

    fn keeps_removed_files(&self) -> bool {
        self.is_versioned.get() && {
            let request =
                self.signed_request(Method::Get, self.bucket.base_url(), &[("lifecycle", "")], Bytes::new());
            let rules = self.runtime.block_on(request.send(|_, body| Ok(body.to_owned())));
            !rules.is_ok_and(|it| xml::expires_old_versions(&it, &self.prefix))
        }
    }
}
