//! Holds a route's requests while the data behind it fails over, because the application could only fail them.

use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use tokio::time::timeout;

use crate::routing::Route;
use crate::shared::ProxyState;

/// Bounds the wait whatever this node's clock says. Common load balancers give up after 60 s.
const MAX_WAIT: Duration = Duration::from_secs(50);

/// Returns how long a request that began to wait at `since` should still wait.
fn remaining_hold(route: &Route, since: Instant) -> Option<Duration> {
    let until = Duration::from_micros(route.spec.held_until_micros?);
    Some(until.checked_sub(UNIX_EPOCH.elapsed().ok()?)?.min(MAX_WAIT.checked_sub(since.elapsed())?))
}

/// Waits for the end of the failover. Requests above the route's quota do not wait.
pub async fn hold(route: &mut Arc<Route>, shared: &ProxyState) {
    let since = Instant::now();
    let Some(_permit) = route.meter.waiting_quota.acquire(shared.limits.waiting_per_route) else { return };
    loop {
        // Subscribe before reading the table, so that no change is missed.
        let changed = shared.table_changed.notified();
        let Some(current) = shared.routing.load().current_version(route).cloned() else { return };
        *route = current;
        let Some(remaining) = remaining_hold(route, since) else { return };
        let _ = timeout(remaining, changed).await;
    }
}
