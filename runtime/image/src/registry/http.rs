//! Sends HTTP requests with timeouts and limits on redirects and body size. TLS is never downgraded to plain HTTP.

use std::io;
use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{BoxStream, StreamExt, TryStreamExt, try_unfold};
use reqwest::header::{
    ACCEPT, AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, HeaderMap, HeaderValue, LOCATION, RANGE,
};
use reqwest::redirect::Policy;
use reqwest::{Body, Client, Method, RequestBuilder, Response, StatusCode, Url};

use super::Timeouts;

/// Registries redirect to a content delivery network: once, rarely twice.
const MAX_REDIRECTS: usize = 5;
const USER_AGENT: &str = concat!("swarm/", env!("CARGO_PKG_VERSION"));

/// The HTTP and HTTPS clients, each created on first use.
pub(super) struct HttpClient {
    timeouts: Timeouts,
    /// PEM certificates to trust in addition to the system's.
    certificates: String,
    plain: OnceLock<Client>,
    tls_client: OnceLock<Client>,
}

/// A request that can be sent repeatedly.
pub(super) struct HttpRequest {
    pub(super) method: Method,
    pub(super) url: Url,
    /// The `Accept` header of a GET or HEAD request, or else the `Content-Type`.
    pub(super) media_type: String,
    /// The request body, which is empty for GET and HEAD.
    pub(super) body: Vec<u8>,
    /// The first byte to download. A value other than 0 adds a `Range` header.
    pub(super) range_start: u64,
}

impl HttpRequest {
    pub(super) fn get(url: Url, accept: &str) -> Self {
        Self { method: Method::GET, url, media_type: accept.to_owned(), body: Vec::new(), range_start: 0 }
    }

    fn is_read(&self) -> bool {
        self.method == Method::GET || self.method == Method::HEAD
    }
}

#[derive(Debug)]
pub(super) enum HttpError {
    Unreachable(Box<dyn std::error::Error + Send + Sync>),
    TimedOut(&'static str, Duration),
    /// The response violates the protocol, with a description of the problem.
    Protocol(String),
}

impl HttpError {
    fn from_reqwest(error: reqwest::Error, timeouts: &Timeouts) -> Self {
        match (error.is_timeout(), error.is_connect()) {
            (true, true) => Self::TimedOut("accept a connection", timeouts.connect),
            (true, false) => Self::TimedOut("send more data", timeouts.idle),
            // Omit the URL, which may contain a storage service's signature that must not be logged.
            (false, _) => Self::Unreachable(Box::new(error.without_url())),
        }
    }
}

impl HttpClient {
    pub(super) fn new(timeouts: Timeouts, certificates: String) -> Self {
        Self { timeouts, certificates, plain: OnceLock::new(), tls_client: OnceLock::new() }
    }

    pub(super) fn timeouts(&self) -> &Timeouts {
        &self.timeouts
    }

    /// Sends a request, and follows redirects for GET and HEAD. `authorization` is sent only to the URL's own origin.
    pub(super) async fn send(
        &self,
        params: &HttpRequest,
        authorization: Option<&HeaderValue>,
    ) -> Result<Response, HttpError> {
        let (origin, mut url) = (params.url.origin(), params.url.clone());
        for _ in 0..=MAX_REDIRECTS {
            let request = self.client(&url)?.request(params.method.clone(), url.clone());
            let request = match (params.is_read(), params.range_start) {
                (true, 0) => request.header(ACCEPT, &params.media_type),
                (true, from) => {
                    request.header(ACCEPT, &params.media_type).header(RANGE, format!("bytes={from}-"))
                }
                // hyper omits the length of an empty body, and Google's registries then return 411.
                (false, _) => request
                    .header(CONTENT_TYPE, &params.media_type)
                    .header(CONTENT_LENGTH, params.body.len())
                    .body(params.body.clone()),
            };
            let same_origin_auth = authorization.filter(|_| url.origin() == origin);
            let response = self.send_with_timeout(with_authorization(request, same_origin_auth)).await?;
            match redirect_target(&url, &response)?.filter(|_| params.is_read()) {
                Some(next) => url = next,
                None => return Ok(response),
            }
        }
        Err(HttpError::Protocol(format!("more than {MAX_REDIRECTS} redirects")))
    }

    async fn send_with_timeout(&self, request: RequestBuilder) -> Result<Response, HttpError> {
        let limit = self.timeouts.response;
        let response = tokio::time::timeout(limit, request.send()).await;
        response
            .map_err(|_| HttpError::TimedOut("respond", limit))?
            .map_err(|error| HttpError::from_reqwest(error, &self.timeouts))
    }

    /// Uploads `size` bytes with a PUT request. The caller must apply a timeout.
    pub(super) async fn upload(
        &self,
        url: Url,
        size: u64,
        body: Body,
        authorization: Option<&HeaderValue>,
    ) -> Result<Response, HttpError> {
        let request = self.client(&url)?.put(url);
        let request = request.header(CONTENT_TYPE, "application/octet-stream").header(CONTENT_LENGTH, size);
        let sent = with_authorization(request.body(body), authorization).send().await;
        sent.map_err(|error| HttpError::from_reqwest(error, &self.timeouts))
    }

    fn client(&self, url: &Url) -> Result<&Client, HttpError> {
        match url.scheme() {
            "http" => self.get_or_build(&self.plain, || Ok(self.builder().tls_certs_only([]).no_proxy())),
            "https" => self.get_or_build(&self.tls_client, || {
                let tls = super::tls::config(&self.certificates)
                    .map_err(|error| HttpError::Unreachable(error.into()))?;
                Ok(self.builder().https_only(true).tls_backend_preconfigured(tls))
            }),
            other => Err(HttpError::Protocol(format!("URL scheme {other:?} is not supported"))),
        }
    }

    fn get_or_build<'a>(
        &self,
        client: &'a OnceLock<Client>,
        make: impl FnOnce() -> Result<reqwest::ClientBuilder, HttpError>,
    ) -> Result<&'a Client, HttpError> {
        match client.get() {
            Some(client) => Ok(client),
            None => {
                let built =
                    make()?.build().map_err(|error| HttpError::from_reqwest(error, &self.timeouts))?;
                Ok(client.get_or_init(|| built))
            }
        }
    }

    fn builder(&self) -> reqwest::ClientBuilder {
        swarm_tls::install_provider();
        Client::builder()
            .user_agent(USER_AGENT)
            .connect_timeout(self.timeouts.connect)
            .redirect(Policy::none())
            .referer(false)
    }
}

fn with_authorization(request: RequestBuilder, authorization: Option<&HeaderValue>) -> RequestBuilder {
    match authorization {
        Some(value) => request.header(AUTHORIZATION, value.clone()),
        None => request,
    }
}

fn redirect_target(from: &Url, response: &Response) -> Result<Option<Url>, HttpError> {
    match response.status() {
        StatusCode::MOVED_PERMANENTLY
        | StatusCode::FOUND
        | StatusCode::SEE_OTHER
        | StatusCode::TEMPORARY_REDIRECT
        | StatusCode::PERMANENT_REDIRECT => {}
        _ => return Ok(None),
    }
    let location = response.headers().get(LOCATION).and_then(|value| value.to_str().ok());
    let next = location.and_then(|location| from.join(location).ok());
    let next = next.ok_or_else(|| HttpError::Protocol("redirect without a valid Location header".into()))?;
    if from.scheme() == "https" && next.scheme() != "https" {
        return Err(HttpError::Protocol("redirect from HTTPS to an unencrypted URL".into()));
    }
    Ok(Some(next))
}

/// Returns a header's value if it is valid text.
pub(super) fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).and_then(|value| value.to_str().ok())
}

/// Reads a whole body of at most `limit` bytes.
pub(super) async fn read_body_with_timeout(
    response: Response,
    limit: u64,
    timeouts: &Timeouts,
) -> Result<Vec<u8>, HttpError> {
    let after = timeouts.for_body(limit);
    match tokio::time::timeout(after, read_body(response, limit, timeouts)).await {
        Ok(result) => result,
        Err(_) => Err(HttpError::TimedOut("send a complete response", after)),
    }
}

async fn read_body(response: Response, limit: u64, timeouts: &Timeouts) -> Result<Vec<u8>, HttpError> {
    let too_long = || HttpError::Protocol(format!("the response exceeds the limit of {limit} bytes"));
    if response.content_length().is_some_and(|length| length > limit) {
        return Err(too_long());
    }
    let (mut pieces, mut bytes) = (body_chunks(response, timeouts.idle), Vec::new());
    while let Some(chunk) = pieces.try_next().await.map_err(|error| match error.kind() {
        io::ErrorKind::TimedOut => HttpError::TimedOut("send more data", timeouts.idle),
        _ => HttpError::Unreachable(Box::new(error)),
    })? {
        if bytes.len() as u64 + chunk.len() as u64 > limit {
            return Err(too_long());
        }
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}

/// Returns a body as a stream of chunks. `idle` is the timeout between two chunks.
pub(super) fn body_chunks(response: Response, idle: Duration) -> BoxStream<'static, io::Result<Bytes>> {
    let next = move |mut response: Response| async move {
        match tokio::time::timeout(idle, response.chunk()).await {
            Ok(Ok(chunk)) => Ok(chunk.map(|chunk| (chunk, response))),
            // Omit the URL, which may contain a storage service's signature.
            Ok(Err(error)) => Err(io::Error::other(error.without_url())),
            Err(_) => {
                Err(io::Error::new(io::ErrorKind::TimedOut, "timed out waiting for data from the registry"))
            }
        }
    };
    try_unfold(response, next).boxed()
}
