//! Waits for a backend's connection and response, reports lateness, and enforces the route's timeout.

use std::io;
use std::pin::{Pin, pin};
use std::time::{Duration, Instant};

use http::StatusCode;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

use super::attempt::Attempt;
use super::record::RequestRecord;
use super::wake;
use crate::balance::RequestClass;
use crate::client::Client;
use crate::routing::Route;
use crate::upload::UploadProgress;

/// Awaits a connection. A late trial gives up, because nothing was sent yet and another backend can take any request.
pub async fn await_connection(
    connecting: impl Future<Output = io::Result<()>>,
    attempt: &mut Attempt,
) -> io::Result<()> {
    let mut connecting = pin!(connecting);
    let connected = match attempt.until_late(connecting.as_mut()).await {
        Some(connected) => connected,
        None if attempt.try_retry(RequestClass::Repeatable, false) => Err(io::ErrorKind::TimedOut.into()),
        None => connecting.await,
    };
    connected.inspect_err(|_| attempt.record_failure())
}

/// Awaits the response headers. Returns `None` for a late trial that must be repeated.
pub async fn await_response<F: Future>(
    mut response: Pin<&mut F>,
    attempt: &mut Attempt,
    class: RequestClass,
    route: &Route,
    record: &mut RequestRecord,
) -> Result<Option<F::Output>, StatusCode> {
    let mut limit = Duration::from_millis(route.spec.timeout_ms);
    // Most responses arrive before they are late, and so need only that timer.
    if record.turn.is_none()
        && record.upload.is_none()
        && route.spec.canary.is_none()
        && attempt.late_after() < limit
    {
        let sent_at = Instant::now();
        if let Some(output) = attempt.until_late(response.as_mut()).await {
            return Ok(Some(output));
        }
        limit = limit.saturating_sub(sent_at.elapsed());
    }
    Box::pin(await_with_all_timers(response, limit, attempt, class, route, record)).await
}

async fn await_with_all_timers<F: Future>(
    response: Pin<&mut F>,
    limit: Duration,
    attempt: &mut Attempt,
    class: RequestClass,
    route: &Route,
    record: &mut RequestRecord,
) -> Result<Option<F::Output>, StatusCode> {
    let (turn, upload, limits) = (record.turn.take(), record.upload.as_deref(), &record.client.shared.limits);
    let timed = pin!(await_with_timeout(response, limit, limits.stall_timeout, upload));
    let mut timed = pin!(await_counting_stall(timed, turn, route, &record.client, record.revision()));
    let result = match attempt.until_late(timed.as_mut()).await {
        Some(result) => result,
        None if attempt.try_retry(class, false) => return Ok(None),
        None => match attempt.until_unanswered(timed.as_mut(), limits.slow_response_after).await {
            Some(result) => result,
            None => timed.await,
        },
    };
    if result.as_ref().is_err_and(StatusCode::is_server_error) {
        attempt.record_failure();
    }
    result.map(Some)
}

/// Awaits `response`, and ends the request's `turn`. On a route with a canary, counts the response as stalled once it
/// is slow, since it may never finish.
async fn await_counting_stall<F: Future>(
    mut response: Pin<&mut F>,
    turn: Option<OwnedSemaphorePermit>,
    route: &Route,
    client: &Client,
    revision: u64,
) -> F::Output {
    if let Some(_turn) = turn
        && let Ok(response) = timeout(wake::MAX_TURN, response.as_mut()).await
    {
        return response;
    }
    if route.spec.canary.is_some() {
        match timeout(client.shared.limits.slow_response_after, response.as_mut()).await {
            Ok(response) => return response,
            Err(_) => route.meter.count_stalled(client.thread_index, revision),
        }
    }
    response.await
}

/// Waits for `response` until `limit` after the end of the upload. The upload may pause for at most `stall` at a time.
async fn await_with_timeout<T>(
    response: impl Future<Output = T>,
    limit: Duration,
    stall: Duration,
    upload: Option<&UploadProgress>,
) -> Result<T, StatusCode> {
    let Some(upload) = upload else {
        return timeout(limit, response).await.map_err(|_| StatusCode::GATEWAY_TIMEOUT);
    };
    let (mut response, sent_at) = (pin!(response), Instant::now());
    loop {
        let remaining = upload.remaining_time(sent_at, limit, stall)?;
        if let Ok(response) = timeout(remaining.min(limit), response.as_mut()).await {
            return Ok(response);
        }
    }
}
