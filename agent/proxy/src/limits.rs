//! The proxy's limits and timeouts that tests can override. Other limits are constants beside their code.

use std::time::Duration;

#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The limit of client connections, including WebSockets. Further connections are closed at once.
    pub connections: usize,
    /// The limit of connections from one IPv4 address or IPv6 /64, unless it is a trusted proxy.
    pub connections_per_client: usize,
    /// The limit of a route's requests that are in flight or waiting for a backend. Further requests get 503.
    pub requests_per_route: usize,
    /// The limit of a route's requests that wait for a usable backend. Further requests get 503.
    pub waiting_per_route: usize,
    /// The longest wait for a usable backend.
    pub backend_wait_timeout: Duration,
    /// The longest wait for a sleeping service. Only `requests_per_route` limits the number of such requests.
    pub wake_timeout: Duration,
    /// The timeout for the TLS handshake. It applies again to the headers of the first request.
    pub handshake_timeout: Duration,
    /// The time from the end of a response until the next request's headers are complete.
    pub keep_alive_timeout: Duration,
    /// The longest pause of an upload before the response starts, or of a client that reads a response.
    pub stall_timeout: Duration,
    /// The longest wait for a backend's answer to `Expect: 100-continue`. The upload starts afterwards.
    pub continue_timeout: Duration,
    pub connect_timeout: Duration,
    /// A request without response headers after this time counts against its revision in a canary update. A
    /// request that waits for a backend is reported at this interval.
    pub slow_response_after: Duration,
    /// How long a backend gets no requests after a failed connection attempt.
    pub skip_time: Duration,
    /// How long an idle HTTP/1 connection stays open while the proxy drains.
    pub drain_idle_timeout: Duration,
    pub drain_timeout: Duration,
    /// The interval of traffic reports and of the checks for idle connections.
    pub tick_interval: Duration,
}

impl Limits {
    pub const DEFAULT: Self = Self {
        connections: 10_000,
        // This is a quarter of the total, because one address may be a CDN or a NAT gateway.
        connections_per_client: 2_500,
        requests_per_route: 4_096,
        waiting_per_route: 1_000,
        backend_wait_timeout: Duration::from_secs(15),
        // A database and then a slow application may have to start.
        wake_timeout: Duration::from_secs(120),
        handshake_timeout: Duration::from_secs(10),
        // This exceeds the 60 s of common load balancers, so that they close the connection first.
        keep_alive_timeout: Duration::from_secs(75),
        stall_timeout: Duration::from_secs(60),
        // curl and Go wait as long.
        continue_timeout: Duration::from_secs(1),
        connect_timeout: Duration::from_secs(2),
        slow_response_after: Duration::from_secs(5),
        skip_time: Duration::from_secs(3),
        drain_idle_timeout: Duration::from_secs(5),
        drain_timeout: Duration::from_secs(600),
        tick_interval: Duration::from_secs(1),
    };
}
