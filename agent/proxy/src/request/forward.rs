//! Gets a response from a backend: waits for a usable one, connects and retries.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::header::{ACCEPT, CONTENT_LENGTH, HOST, TRANSFER_ENCODING};
use http::uri::{PathAndQuery, Scheme};
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri, Version};
use hyper::body::{Body, Incoming};
use tokio::time::timeout;

use super::attempt::Attempt;
use super::deadlines::{await_connection, await_response};
use super::headers::remove_hop_by_hop;
use super::record::{RequestRecord, has_grpc_error};
use super::response::LocalAnswer;
use super::{failover, wake};
use crate::balance::{RequestClass, RequestTarget};
use crate::endpoint::{BackendLease, Endpoint};
use crate::interim::InterimSender;
use crate::routing::{Affinity, Route, stable_hash};
use crate::upload::Upload;

/// The maximum number of times that a request is sent. Failed connection attempts do not count.
const MAX_SEND_ATTEMPTS: u32 = 3;
/// How often a waiting request checks whether a backend that was excluded after a failure is usable again.
const SKIP_POLL_INTERVAL: Duration = Duration::from_millis(100);

pub struct ForwardTarget {
    pub authority: HeaderValue,
    pub path: PathAndQuery,
    pub affinity: Affinity,
    pub interim: Option<InterimSender>,
}

/// Sends the request to a backend, with retries. On success, `record` keeps the backend connection in use.
pub async fn forward(
    request: Request<Upload>,
    target: &ForwardTarget,
    route: Arc<Route>,
    record: &mut RequestRecord,
) -> Result<Response<Incoming>, LocalAnswer> {
    if route.spec.held_until_micros.is_some() {
        Box::pin(failover::forward(request, target, route, record)).await
    } else {
        send(request, target, route, record).await
    }
}

pub(super) fn is_repeatable(request: &Request<Upload>) -> bool {
    matches!(*request.method(), Method::GET | Method::HEAD) && request.body().is_end_stream()
}

pub(super) async fn send(
    mut request: Request<Upload>,
    target: &ForwardTarget,
    mut route: Arc<Route>,
    record: &mut RequestRecord,
) -> Result<Response<Incoming>, LocalAnswer> {
    let replayable = request.method().is_idempotent() && request.body().is_end_stream();
    let mut class =
        if is_repeatable(&request) { RequestClass::Repeatable } else { RequestClass::Unrepeatable };
    let mut failed = None;
    for number in 0..MAX_SEND_ATTEMPTS {
        let (mut lease, mut attempt) =
            acquire_backend(&mut route, target.affinity, class, failed.as_ref(), record).await?;
        let class = std::mem::replace(&mut class, RequestClass::Retry);
        record.awaits_backend = false;
        attempt.set_target(classify_target(&request, &target.path));
        set_request_target(&mut request, target, &route).ok_or(StatusCode::BAD_REQUEST)?;
        let copy = replayable.then(|| copy_head(&request));
        relay_interim_responses(&mut request, target);
        let sent = await_response(pin!(lease.send(request)), &mut attempt, class, &route, record).await?;
        let mut error = match sent {
            Some(Ok(response)) if is_final(&response, &mut attempt, class, &route) => {
                (record.backend_lease, record.attempt) = (Some(lease), Some(attempt));
                return Ok(response);
            }
            Some(Ok(_)) | None => {
                (request, failed) = (copy.ok_or(StatusCode::BAD_GATEWAY)?, Some(lease.endpoint.clone()));
                continue;
            }
            Some(Err(error)) => error,
        };
        if let Some(status) = record.upload.as_ref().and_then(|it| it.failure()) {
            return Err(status.into());
        }
        let Some(retry) = error.take_message().or(copy).filter(|_| number + 1 < MAX_SEND_ATTEMPTS) else {
            let (address, error) = (lease.endpoint.address, error.into_error());
            record.client.shared.log.warn(format_args!("a request to {address} failed: {error}"));
            attempt.record_failure();
            break;
        };
        if !lease.is_reused {
            attempt.record_failure();
            attempt.count_retry();
        }
        request = retry;
        // The task may only have closed an idle connection, which must not end a sticky session.
        let is_sticky = target.affinity.task.is_some() || target.affinity.address_hash.is_some();
        failed = (number > 0 || !is_sticky).then(|| lease.endpoint.clone());
    }
    Err(StatusCode::BAD_GATEWAY.into())
}

fn classify_target(request: &Request<Upload>, path: &PathAndQuery) -> RequestTarget {
    let is_navigation =
        request.headers().get(ACCEPT).is_some_and(|it| it.as_bytes().starts_with(b"text/html"));
    if is_navigation || path == "/" {
        RequestTarget::Page
    } else {
        RequestTarget::Url(stable_hash(0, path.as_str().as_bytes()))
    }
}

/// Records a response, and returns whether the client gets it. If not, the request is repeated.
fn is_final(
    response: &Response<Incoming>,
    attempt: &mut Attempt,
    class: RequestClass,
    route: &Route,
) -> bool {
    if !response.status().is_server_error() && !has_grpc_error(response.headers()) {
        attempt.record_response();
        return true;
    }
    attempt.record_failure();
    !attempt.try_retry(class, route.rules.spec.retry && matches!(response.status().as_u16(), 500 | 502 | 503))
}

/// Chooses a backend and connects to it. `route` is replaced if the routing table changes meanwhile.
async fn acquire_backend(
    route: &mut Arc<Route>,
    affinity: Affinity,
    class: RequestClass,
    avoid: Option<&Arc<Endpoint>>,
    record: &mut RequestRecord,
) -> Result<(BackendLease, Attempt), LocalAnswer> {
    let client = record.client.clone();
    let (shared, thread) = (&client.shared, client.thread_index);
    let (mut held, mut waiting_since) = (None, None);
    let mut next_count = shared.limits.slow_response_after;
    loop {
        record.open_request = route.demand.as_ref().map(|it| it.open_request());
        if route.spec.held_until_micros.is_some() && !record.has_awaited_failover {
            Box::pin(failover::hold(route, record)).await;
            waiting_since = None;
        }
        if wake::is_needed(route)
            && let Some(lease) = Box::pin(wake::connect(route, affinity, record)).await?
        {
            return Ok(lease);
        }
        let now = Instant::now();
        if let Some(choice) = route.choose_backend(affinity, class, avoid, thread, now)
            && let mut attempt = Attempt::new(route.clone(), choice, thread, record.upload.clone(), now)
            && let Some(mut lease) = route.endpoints[choice.index].lease(thread)
        {
            record.set_backend(Some(route.spec.backends[choice.index]));
            if lease.reuse_connection(&route.transport) {
                return Ok((lease, attempt));
            }
            let connecting = lease.connect(&route.transport, shared.limits.connect_timeout);
            let Err(error) = Box::pin(await_connection(connecting, &mut attempt)).await else {
                return Ok((lease, attempt));
            };
            shared.log.warn(format_args!("cannot connect to {}: {error}", lease.endpoint.address));
            lease.endpoint.skip_for(shared.limits.skip_time);
            // Count the failure, because the fallback to the other revision would hide a bad release.
            match error.kind() {
                // These errors come from the network and are not the revision's fault.
                io::ErrorKind::TimedOut
                | io::ErrorKind::HostUnreachable
                | io::ErrorKind::NetworkUnreachable => {}
                io::ErrorKind::ConnectionRefused if route.spec.canary.is_some() => {
                    route.meter.count_refused(thread, record.revision())
                }
                _ => attempt.count_retry(),
            }
        }
        record.awaits_backend = true;
        // Subscribe before reading the table, so that no change is missed.
        let changed = shared.table_changed.notified();
        let status =
            if record.backend.is_some() { StatusCode::BAD_GATEWAY } else { StatusCode::SERVICE_UNAVAILABLE };
        *route = shared.routing.load().current_version(route).ok_or(status)?.clone();
        if route.spec.is_off && route.endpoints.is_empty() {
            return Err(StatusCode::SERVICE_UNAVAILABLE.into());
        }
        let waited = waiting_since.get_or_insert_with(Instant::now).elapsed();
        if waited >= next_count {
            route.meter.count_waiting(thread, record.revision());
            next_count = waited + shared.limits.slow_response_after;
        }
        let remaining = shared.limits.backend_wait_timeout.checked_sub(waited).ok_or(status)?;
        if wake::is_needed(route) || route.endpoints.iter().any(|it| it.is_usable()) {
            continue;
        }
        if held.is_none() {
            let permit = route.meter.waiting_quota.acquire(shared.limits.waiting_per_route);
            held = Some(permit.ok_or(StatusCode::SERVICE_UNAVAILABLE)?);
        }
        if record.backend.is_none() {
            record.set_backend(None);
        }
        let delay = if route.endpoints.is_empty() { remaining } else { remaining.min(SKIP_POLL_INTERVAL) };
        let _ = timeout(delay.min(next_count.saturating_sub(waited)), changed).await;
    }
}

/// Sets the parts of the request that depend on the backend's HTTP version.
fn set_request_target(request: &mut Request<Upload>, target: &ForwardTarget, route: &Route) -> Option<()> {
    if route.spec.h2c {
        let uri = Uri::builder()
            .scheme(if route.rules.spec.backend_tls { Scheme::HTTPS } else { Scheme::HTTP })
            .authority(target.authority.as_bytes());
        *request.uri_mut() = uri.path_and_query(target.path.clone()).build().ok()?;
        *request.version_mut() = Version::HTTP_2;
        request.headers_mut().remove(HOST);
    } else {
        *request.uri_mut() = target.path.clone().into();
        *request.version_mut() = Version::HTTP_11;
        request.headers_mut().insert(HOST, target.authority.clone());
        // Without this header, hyper omits a GET body of unknown length.
        if request.body().size_hint().exact().is_none() {
            request.headers_mut().insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
    }
    Some(())
}

/// Starts the upload on "100 Continue", and passes other interim responses to the client.
fn relay_interim_responses(request: &mut Request<Upload>, target: &ForwardTarget) {
    let Some(client) = target.interim.clone() else { return };
    let upload = request.body().progress();
    hyper::ext::on_informational(request, move |interim| {
        if interim.status() == StatusCode::CONTINUE {
            upload.iter().for_each(|it| it.start());
        } else if interim.status() != StatusCode::SWITCHING_PROTOCOLS {
            let mut response = Response::new(());
            (*response.status_mut(), *response.headers_mut()) = (interim.status(), interim.headers().clone());
            remove_hop_by_hop(response.headers_mut());
            response.headers_mut().remove(CONTENT_LENGTH);
            client.send(response);
        }
    });
}

pub(super) fn copy_head(request: &Request<Upload>) -> Request<Upload> {
    let mut copy = Request::new(Upload::default());
    *copy.method_mut() = request.method().clone();
    *copy.headers_mut() = request.headers().clone();
    copy
}
