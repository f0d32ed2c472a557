//! Holds a route's requests while the data behind it fails over, because the application could only fail them.

use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use http::{Request, Response};
use hyper::body::Incoming;
use tokio::time::{sleep, timeout};

use super::forward::{ForwardTarget, copy_head, is_repeatable, send};
use super::record::RequestRecord;
use super::response::LocalAnswer;
use crate::routing::Route;
use crate::upload::Upload;

/// Bounds the wait whatever this node's clock says. Common load balancers give up after 60 s.
const MAX_WAIT: Duration = Duration::from_secs(50);
const MAX_RECOVERY_TIME: Duration = Duration::from_secs(8);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Sends the request after the failover. The database may then still replay its log, and the application's pool has dead
/// connections. Repeatable requests are therefore retried after a server error, and the others wait for them.
pub async fn forward(
    request: Request<Upload>,
    target: &ForwardTarget,
    mut route: Arc<Route>,
    record: &mut RequestRecord,
) -> Result<Response<Incoming>, LocalAnswer> {
    let meter = route.meter.clone();
    if !is_repeatable(&request) {
        if hold(&mut route, record).await {
            drop(timeout(MAX_RECOVERY_TIME, meter.recovery.write()).await);
        }
        return send(request, target, route, record).await;
    }
    let _unanswered = meter.recovery.try_read();
    let has_waited = hold(&mut route, record).await;
    let released_at = Instant::now();
    loop {
        let response = send(copy_head(&request), target, route.clone(), record).await?;
        if !has_waited
            || !response.status().is_server_error()
            || released_at.elapsed() + RETRY_DELAY > MAX_RECOVERY_TIME
        {
            return Ok(response);
        }
        drop((response, record.backend_lease.take(), record.attempt.take()));
        sleep(RETRY_DELAY).await;
    }
}

/// Returns how long a request that began to wait at `since` should still wait.
fn remaining_hold(route: &Route, since: Instant) -> Option<Duration> {
    let until = Duration::from_micros(route.spec.held_until_micros?);
    Some(until.checked_sub(UNIX_EPOCH.elapsed().ok()?)?.min(MAX_WAIT.checked_sub(since.elapsed())?))
}

/// Waits for the end of the failover. Returns false at once if the route's quota is used up.
pub async fn hold(route: &mut Arc<Route>, record: &mut RequestRecord) -> bool {
    record.has_awaited_failover = true;
    record.set_backend(None);
    let (shared, since) = (&record.client.shared, Instant::now());
    let Some(_permit) = route.meter.waiting_quota.acquire(shared.limits.waiting_per_route) else {
        return false;
    };
    loop {
        // Subscribe before reading the table, so that no change is missed.
        let changed = shared.table_changed.notified();
        let Some(current) = shared.routing.load().current_version(route).cloned() else { return true };
        *route = current;
        let Some(remaining) = remaining_hold(route, since) else { return true };
        let _ = timeout(remaining, changed).await;
    }
}
