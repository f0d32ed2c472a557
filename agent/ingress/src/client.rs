//! Admits client connections, assigns each to a thread and tracks its activity.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use http::HeaderValue;
use parking_lot::Mutex;

use crate::proxy::Shared;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Scheme {
    Http,
    Https,
}

/// One connection. It counts against the limits until this value is dropped.
pub struct Client {
    pub shared: Arc<Shared>,
    pub thread: usize,
    pub scheme: Scheme,
    /// The client's IP address, formatted once.
    pub address: HeaderValue,
    network: IpAddr,
    /// The number of requests in flight.
    pub requests: AtomicU32,
    /// The number of responses that wait for the client to read.
    pub unread: AtomicU32,
    /// Changes when a request ends or a response makes progress.
    pub progress: AtomicU32,
}

impl Client {
    /// Returns `None` if a connection limit is reached.
    pub fn admit(shared: &Arc<Shared>, ip: IpAddr, scheme: Scheme) -> Option<Arc<Self>> {
        let address = HeaderValue::try_from(ip.to_string()).ok()?;
        let network = match ip {
            IpAddr::V4(_) => ip,
            IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & (u128::MAX << 64)).into(),
        };
        let mut counts = shared.census.0.lock();
        if counts.by_thread.iter().sum::<usize>() >= shared.limits.connections
            || counts.by_network.get(&network).is_some_and(|it| *it >= shared.limits.connections_per_client)
        {
            return None;
        }
        let thread = (0..shared.threads).min_by_key(|it| counts.by_thread[*it])?;
        counts.by_thread[thread] += 1;
        *counts.by_network.entry(network).or_default() += 1;
        let [requests, unread, progress] = [0; 3].map(AtomicU32::new);
        let shared = shared.clone();
        Some(Arc::new(Self { shared, thread, scheme, address, network, requests, unread, progress }))
    }

    pub fn is_draining(&self) -> bool {
        self.shared.draining.load(Relaxed)
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let mut counts = self.shared.census.0.lock();
        counts.by_thread[self.thread] -= 1;
        if let Some(count) = counts.by_network.remove(&self.network).filter(|it| *it > 1) {
            counts.by_network.insert(self.network, count - 1);
        }
    }
}

/// The number of open connections.
pub struct Census(Mutex<Counts>);

struct Counts {
    by_thread: Vec<usize>,
    by_network: HashMap<IpAddr, usize>,
}

impl Census {
    pub fn new(threads: usize) -> Self {
        Self(Mutex::new(Counts { by_thread: vec![0; threads], by_network: HashMap::new() }))
    }

    pub fn total(&self) -> usize {
        self.0.lock().by_thread.iter().sum()
    }
}
