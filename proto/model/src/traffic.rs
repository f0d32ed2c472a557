//! The requests that the proxies count.

use crate::ServiceId;

/// One proxy's requests for one route and revision since its previous report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouteTraffic {
    pub service: ServiceId,
    pub host: String,
    pub path: String,
    /// 0 for requests that reached no task.
    pub revision: u64,
    pub requests: Requests,
    /// The mean number of requests in flight, in thousandths.
    pub concurrency_millis: u64,
}

impl RouteTraffic {
    /// Entries in one report.
    pub const MAX_ENTRIES: usize = 10_000;
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Requests {
    /// By status class, from 1xx to 5xx.
    pub responses: [u64; 5],
    /// By the time until the response headers: see [`Requests::LATENCY_BOUNDS_MS`]. Not cumulative.
    pub latency: [u64; 12],
    pub latency_sum_micros: u64,
}

impl Requests {
    /// The upper bounds of the latency buckets. The last bucket has none.
    pub const LATENCY_BOUNDS_MS: [u32; 11] = [5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000];
}
