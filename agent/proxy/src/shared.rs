//! The state that all threads use.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use arc_swap::ArcSwap;
use tokio::sync::Notify;

use crate::certificates::Certificates;
use crate::connection_counter::ConnectionCounter;
use crate::limits::Limits;
use crate::log::Log;
use crate::routing::RoutingTable;
use crate::rules::{LoginQueue, RateLimiter};
use crate::tls_acceptor::TlsAcceptor;
use crate::traffic::Quota;

pub(crate) struct ProxyState {
    pub limits: Limits,
    pub threads: usize,
    pub routing: ArcSwap<RoutingTable>,
    /// Wakes the requests that wait for a backend when the table changes.
    pub table_changed: Notify,
    pub certificates: Arc<Certificates>,
    pub tls: TlsAcceptor,
    pub connections: ConnectionCounter,
    pub rate_limiter: RateLimiter,
    pub logins: LoginQueue,
    /// Counts the responses that are being compressed.
    pub compression_quota: Quota,
    pub draining: AtomicBool,
    pub log: Arc<Log>,
}
