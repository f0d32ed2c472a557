//! The requests that the proxies count.

use crate::{Ejection, ServiceId};

/// One proxy's requests for one route and revision since its previous report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouteTraffic {
    pub service: ServiceId,
    pub host: String,
    pub path: String,
    /// The service revision that served the requests, or 0 for requests that reached no task.
    pub revision: u64,
    pub requests: RequestStats,
    /// The mean number of requests in flight, in thousandths.
    pub concurrency_millis: u64,
    /// All of the proxy's current ejections.
    pub ejections: Vec<Ejection>,
}

impl RouteTraffic {
    pub const MAX_ENTRIES: usize = 10_000;
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RequestStats {
    /// The number of responses per status class, from 1xx to 5xx.
    pub responses: [u64; 5],
    /// A non-cumulative histogram of the time until the response headers: see [`RequestStats::LATENCY_BOUNDS_MS`].
    pub latency: [u64; 12],
    pub latency_sum_micros: u64,
    /// Connections that a task refused. Counted only during a canary update.
    pub refused_connections: u64,
    /// Requests that have waited 5 s for the response headers, finished or not. Counted only during a canary update.
    pub stalled_requests: u64,
    /// The 5xx responses that the proxy generated itself, because no backend answered. Also part of `responses`.
    pub proxy_errors: u64,
    /// The backends' responses with status 503, such as a maintenance page.
    pub unavailable: u64,
    /// The requests that waited for a backend. Each counts once per 5 s of waiting, and again if its client leaves.
    pub waiting_requests: u64,
    /// The attempts that got response headers without a server error. A stream counts when it starts.
    pub answered: u64,
    /// The attempts that went badly and were repeated. They are not in `responses`.
    pub retried: u64,
    /// The attempts without response headers after both 250 ms and four times the route's median.
    pub late: u64,
    /// The late attempts that reached 5 s, or whose client gave up.
    pub unanswered: u64,
}

impl RequestStats {
    /// The upper bounds of the latency buckets. The last bucket has none.
    pub const LATENCY_BOUNDS_MS: [u32; 11] = [5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000];

    pub fn response_count(&self) -> u64 {
        self.responses.into_iter().fold(0, u64::saturating_add)
    }

    /// Counts responses, retries, refused connections and stalled requests. A stalled request counts again when it ends.
    pub fn attempt_count(&self) -> u64 {
        self.response_count()
            .saturating_add(self.refused_connections)
            .saturating_add(self.stalled_requests)
            .saturating_add(self.retried)
    }

    /// Counts the responses with a 5xx status.
    pub fn server_errors(&self) -> u64 {
        self.responses[4]
    }

    /// Counts the 5xx responses, including those that a retry has hidden from the client.
    pub fn failed_attempts(&self) -> u64 {
        self.server_errors().saturating_add(self.retried)
    }

    /// Counts the responses with a 4xx status, and the requests whose client left before the response.
    pub fn client_errors(&self) -> u64 {
        self.responses[3]
    }

    /// Counts the requests that took longer than the upper bound of the latency bucket with index `bucket`.
    pub fn count_slower_than(&self, bucket: usize) -> u64 {
        self.latency.into_iter().skip(bucket + 1).fold(0, u64::saturating_add)
    }

    /// Returns the index of the latency bucket that contains the `percent` percentile.
    pub fn percentile_bucket(&self, percent: u64) -> usize {
        let allowed = u128::from(self.response_count()) * u128::from(100 - percent.min(100)) / 100;
        let last = self.latency.len() - 1;
        (0..last).find(|bucket| u128::from(self.count_slower_than(*bucket)) <= allowed).unwrap_or(last)
    }

    pub fn add(&mut self, other: &Self) {
        let own = [
            &mut self.latency_sum_micros,
            &mut self.refused_connections,
            &mut self.stalled_requests,
            &mut self.proxy_errors,
            &mut self.unavailable,
            &mut self.waiting_requests,
            &mut self.answered,
            &mut self.retried,
            &mut self.late,
            &mut self.unanswered,
        ];
        let own = self.responses.iter_mut().chain(&mut self.latency).chain(own);
        let others = [
            &other.latency_sum_micros,
            &other.refused_connections,
            &other.stalled_requests,
            &other.proxy_errors,
            &other.unavailable,
            &other.waiting_requests,
            &other.answered,
            &other.retried,
            &other.late,
            &other.unanswered,
        ];
        for (sum, count) in own.zip(other.responses.iter().chain(&other.latency).chain(others)) {
            *sum = sum.saturating_add(*count);
        }
    }
}
