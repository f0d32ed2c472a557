//! Holds a request until its sleeping service has a backend, and lets the held requests take turns to connect.
//!
//! All held requests at once would overflow the backend's listen backlog. The kernel then drops connection attempts,
//! and each costs a second.

use std::sync::Arc;
use std::time::{Duration, Instant};

use http::StatusCode;
use tokio::time::{sleep, timeout};

use super::attempt::Attempt;
use super::record::RequestRecord;
use super::response::LocalAnswer;
use crate::balance::RequestClass;
use crate::endpoint::BackendLease;
use crate::routing::{Affinity, Route};

/// A turn ends with the response headers, or after this time, so that slow responses do not block the queue.
pub const MAX_TURN: Duration = Duration::from_millis(25);
/// A slower connection attempt has probably met a full backlog. The timeout doubles with each attempt.
const FIRST_CONNECT_TIMEOUT: Duration = Duration::from_millis(200);
/// The delay after a failed attempt grows with the time since the first failure, within these bounds.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(2);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(100);
const RETRY_DELAY_DIVISOR: u32 = 8;

/// Whether the route's service is asleep, waking or warming up.
pub fn is_needed(route: &Route) -> bool {
    route.demand.as_ref().is_some_and(|it| route.endpoints.is_empty() || !it.is_warm())
}

/// Connects to a backend once there is one, and leaves the request's turn in `record`. `route` follows the routing
/// table. Returns `None` if its service can no longer sleep.
pub async fn connect(
    route: &mut Arc<Route>,
    affinity: Affinity,
    record: &mut RequestRecord,
) -> Result<Option<(BackendLease, Attempt)>, LocalAnswer> {
    let limits = record.client.shared.limits;
    let permit = route.meter.waiting_quota.acquire(limits.requests_per_route);
    let _permit = permit.ok_or(LocalAnswer::NotAwake("too many requests are waiting for it"))?;
    record.set_backend(None);
    let connected = timeout(limits.wake_timeout, connect_in_turn(route, affinity, record)).await;
    connected.unwrap_or(Err(LocalAnswer::NotAwake("timed out waiting for it to start")))
}

async fn connect_in_turn(
    route: &mut Arc<Route>,
    affinity: Affinity,
    record: &mut RequestRecord,
) -> Result<Option<(BackendLease, Attempt)>, LocalAnswer> {
    let client = record.client.clone();
    let (shared, thread) = (&client.shared, client.thread_index);
    let (mut turn, mut failed, mut failing_since) = (None, None, None);
    let (mut connect_timeout, mut next_count) = (FIRST_CONNECT_TIMEOUT, shared.limits.slow_response_after);
    loop {
        // Subscribe before reading the table, so that no change is missed.
        let changed = shared.table_changed.notified();
        *route = shared.routing.load().current_version(route).ok_or(StatusCode::SERVICE_UNAVAILABLE)?.clone();
        let Some(demand) = &route.demand else { return Ok(None) };
        record.open_request = Some(demand.open_request());
        if route.endpoints.is_empty() {
            // A draining proxy gets no more tables.
            if client.is_draining() {
                return Err(LocalAnswer::NotAwake("the proxy is restarting"));
            }
            (turn, record.awaits_backend) = (None, false);
            demand.request_wake();
            changed.await;
            continue;
        }
        let Some(own_turn) = turn.take() else {
            turn = Some(demand.take_turn().await);
            continue;
        };
        if let Some(choice) =
            route.choose_backend(affinity, RequestClass::Retry, failed.as_ref(), thread, Instant::now())
            && let Some(mut lease) = route.endpoints[choice.index].lease(thread)
        {
            record.set_backend(Some(route.spec.backends[choice.index]));
            let limit = connect_timeout.min(shared.limits.connect_timeout);
            if lease.reuse_connection(&route.transport)
                || lease.connect(&route.transport, limit).await.is_ok()
            {
                demand.record_connection();
                record.turn = Some(own_turn);
                return Ok(Some((
                    lease,
                    Attempt::new(route.clone(), choice, thread, record.upload.clone(), Instant::now()),
                )));
            }
            // The backend is not skipped, because it may be about to listen.
            (failed, connect_timeout) = (Some(lease.endpoint.clone()), limit * 2);
        }
        // Unlike a wake, a backend that accepts no connections is a fault that `status` must show.
        record.awaits_backend = true;
        let failing_for = failing_since.get_or_insert_with(Instant::now).elapsed();
        if failing_for >= next_count {
            route.meter.count_waiting(thread, record.revision());
            next_count = failing_for + shared.limits.slow_response_after;
        }
        sleep((failing_for / RETRY_DELAY_DIVISOR).clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY)).await;
    }
}
