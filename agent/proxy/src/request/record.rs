//! Tracks a request's resources and outcome. Dropping a record counts and logs the request, even after a disconnect.

use std::fmt;
use std::net::SocketAddrV4;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, Uri, Version};
use hyper::body::Frame;
use hyper::upgrade::OnUpgrade;
use serde::Serialize;
use tokio::sync::OwnedSemaphorePermit;

use super::attempt::Attempt;
use super::headers;
use crate::client::Client;
use crate::demand::OpenRequest;
use crate::endpoint::BackendLease;
use crate::origin::{self, Origin};
use crate::protocol::Backend;
use crate::routing::Route;
use crate::traffic::{Permit, RequestOutcome};
use crate::upload::UploadProgress;

/// The status that nginx logs if the client disconnects before the response.
const CLIENT_CLOSED: u16 = 499;
const SERVER_ERROR: u16 = 500;
static GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
/// The gRPC codes that OpenTelemetry counts as server errors: UNKNOWN, DEADLINE_EXCEEDED, UNIMPLEMENTED, INTERNAL,
/// UNAVAILABLE and DATA_LOSS.
const GRPC_SERVER_ERRORS: [&str; 6] = ["2", "4", "12", "13", "14", "15"];

pub struct RequestRecord {
    pub client: Arc<Client>,
    pub origin: Origin,
    /// Whether the cluster has trusted proxies. Without any, `origin` may be a CDN.
    pub has_trusted_proxies: bool,
    pub authority: Option<HeaderValue>,
    /// The user of basic authentication.
    pub user: Option<HeaderValue>,
    pub route: Option<Arc<Route>>,
    pub backend: Option<Backend>,
    pub permit: Option<Permit>,
    pub backend_lease: Option<BackendLease>,
    /// The attempt whose response is passed on. Its body may still fail.
    pub attempt: Option<Attempt>,
    /// Keeps a service that can sleep awake, until the response or the upgraded connection ends.
    pub open_request: Option<OpenRequest>,
    /// The request's turn at a service that has just woken.
    pub turn: Option<OwnedSemaphorePermit>,
    pub upload: Option<Arc<UploadProgress>>,
    /// The client's and the backend's side of an accepted upgrade.
    pub upgrades: Option<(OnUpgrade, OnUpgrade)>,
    pub response_bytes: u64,
    /// Whether the request is waiting because it found no backend or could not connect.
    pub awaits_backend: bool,
    pub has_awaited_failover: bool,
    /// Whether the proxy generated a 5xx response itself.
    pub is_proxy_error: bool,
    /// Whether the response has started, and its body has not reached its end.
    pub is_incomplete: bool,
    is_logged: bool,
    started_at: Instant,
    method: Method,
    uri: Uri,
    version: Version,
    /// The service revision whose count of requests in flight includes this request.
    counted_revision: Option<u64>,
    status: u16,
    latency: Option<Duration>,
    /// Whether the backend failed after the status was sent.
    backend_failed: bool,
}

#[derive(Serialize)]
struct AccessLogLine<'a> {
    time: fmt::Arguments<'a>,
    client: &'a str,
    method: &'a str,
    host: Option<&'a str>,
    path: &'a str,
    protocol: &'a str,
    status: u16,
    duration_ms: f64,
    bytes: u64,
    service: Option<&'a str>,
    revision: Option<u64>,
    backend: Option<SocketAddrV4>,
    scheme: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    service_name: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<&'a str>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    incomplete: bool,
}

impl RequestRecord {
    pub fn new<B>(client: Arc<Client>, request: &Request<B>) -> Self {
        client.active_requests.fetch_add(1, Relaxed);
        let routing = client.shared.routing.load();
        let trusted = &routing.options.trusted_proxies;
        let is_forwarded = origin::contains(trusted, client.peer.ip);
        Self {
            origin: if is_forwarded {
                client.peer.forwarded(request.headers(), trusted)
            } else {
                client.peer.clone()
            },
            has_trusted_proxies: !trusted.is_empty(),
            client,
            user: None,
            authority: headers::request_authority(request),
            route: None,
            backend: None,
            permit: None,
            backend_lease: None,
            attempt: None,
            open_request: None,
            turn: None,
            upload: None,
            upgrades: None,
            response_bytes: 0,
            awaits_backend: false,
            has_awaited_failover: false,
            is_proxy_error: false,
            is_incomplete: false,
            is_logged: true,
            started_at: Instant::now(),
            method: request.method().clone(),
            uri: request.uri().clone(),
            version: request.version(),
            counted_revision: None,
            status: CLIENT_CLOSED,
            latency: None,
            backend_failed: false,
        }
    }

    /// Returns a record for a request that the proxy sends on behalf of `parent`. It is not logged.
    pub fn subrequest<B>(parent: &Self, request: &Request<B>, route: Arc<Route>) -> Self {
        let mut record = Self::new(parent.client.clone(), request);
        (record.route, record.is_logged) = (Some(route), false);
        record
    }

    pub fn expects_body(&self) -> bool {
        self.method != Method::HEAD
    }

    /// Counts the request as in flight for the backend's service revision, or for revision 0 while it has no backend.
    pub fn set_backend(&mut self, backend: Option<Backend>) {
        self.backend = backend;
        let (Some(route), thread, revision) = (&self.route, self.client.thread_index, self.revision()) else {
            return;
        };
        match self.counted_revision.replace(revision) {
            None => route.meter.start_request(thread, revision, self.started_at),
            Some(previous) if previous == revision => {}
            Some(previous) => {
                let now = Instant::now();
                route.meter.end_request(thread, previous, now);
                route.meter.start_request(thread, revision, now);
            }
        }
    }

    pub fn record_response<B>(&mut self, response: &Response<B>) {
        self.status = response.status().as_u16();
        self.latency = Some(self.started_at.elapsed());
        self.check_grpc(response.headers());
    }

    pub fn record_frame(&mut self, frame: &Frame<Bytes>) {
        self.response_bytes += frame.data_ref().map_or(0, |it| it.len() as u64);
        if let Some(trailers) = frame.trailers_ref() {
            self.check_grpc(trailers);
        }
    }

    /// Blames the backend for an incomplete response, unless the client's upload failed or the task was stopped.
    pub fn record_body_error(&mut self) {
        let is_stopped = self.backend_lease.as_ref().is_some_and(|it| it.endpoint.is_removed());
        self.backend_failed |= !is_stopped && self.upload.as_ref().is_none_or(|it| it.failure().is_none());
    }

    fn check_grpc(&mut self, headers: &HeaderMap) {
        self.backend_failed |= has_grpc_error(headers);
    }

    pub fn revision(&self) -> u64 {
        self.backend.map_or(0, |it| it.revision)
    }

    fn log(&self, duration: Duration) {
        let line = AccessLogLine {
            time: format_args!("{:.3}", jiff::Timestamp::now()),
            client: self.origin.address.to_str().unwrap_or_default(),
            method: self.method.as_str(),
            host: self.authority.as_ref().and_then(|it| it.to_str().ok()),
            path: self.uri.path(),
            protocol: match self.version {
                Version::HTTP_2 => "HTTP/2.0",
                Version::HTTP_10 => "HTTP/1.0",
                _ => "HTTP/1.1",
            },
            status: self.status,
            duration_ms: duration.as_micros() as f64 / 1_000.0,
            bytes: self.response_bytes,
            service: self.route.as_ref().map(|it| it.spec.service.as_str()),
            service_name: self.route.as_ref().map_or("", |it| &it.spec.service_name),
            revision: self.backend.map(|it| it.revision),
            backend: self.backend.map(|it| it.address),
            scheme: self.origin.scheme.as_str(),
            user: self.user.as_ref().and_then(|it| str::from_utf8(it.as_bytes()).ok()),
            incomplete: self.is_incomplete,
        };
        self.client.shared.log.log_access(self.client.thread_index, &line);
    }
}

pub fn has_grpc_error(headers: &HeaderMap) -> bool {
    headers.get(&GRPC_STATUS).is_some_and(|it| GRPC_SERVER_ERRORS.iter().any(|code| it == code))
}

impl Drop for RequestRecord {
    fn drop(&mut self) {
        let (now, thread) = (Instant::now(), self.client.thread_index);
        let duration = now - self.started_at;
        if let Some(attempt) = self.attempt.as_mut().filter(|_| self.backend_failed) {
            attempt.record_failure();
        }
        if let Some(route) = &self.route {
            let status = if self.backend_failed { SERVER_ERROR } else { self.status };
            let latency = self.latency.unwrap_or(duration);
            let outcome = RequestOutcome { status, latency, is_proxy_error: self.is_proxy_error };
            route.meter.count_response(thread, self.revision(), now, outcome);
            if self.awaits_backend && self.latency.is_none() {
                route.meter.count_waiting(thread, self.revision());
            }
            if let Some(revision) = self.counted_revision {
                route.meter.end_request(thread, revision, now);
            }
        }
        if self.is_logged && self.route.as_ref().is_none_or(|route| !route.spec.is_unlogged) {
            self.log(duration);
        }
        self.client.progress_counter.fetch_add(1, Relaxed);
        self.client.active_requests.fetch_sub(1, Relaxed);
    }
}
